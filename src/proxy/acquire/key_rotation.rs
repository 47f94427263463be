//! Locates a request's record during an encryption key rotation.
//!
//! Record IDs are derived from one of the encryption keys, the *naming key*. If several keys are configured, the record
//! may still be stored under an ID from a previous one, so those IDs are read first. New records always use the current
//! naming key, which all instances share.

use crate::{
    idempotency::{ClaimRequest, StoreFailure, acquire::Event},
    proxy::Proxy,
    store::StoreError,
};

/// An operation whose record ID and hashes are derived from one of the configured encryption keys.
pub(super) struct LocatedRecord {
    pub(super) request: ClaimRequest,
    key_index: usize,
}

impl LocatedRecord {
    fn with_key(proxy: &Proxy, unkeyed: &ClaimRequest, key_index: usize) -> Self {
        let key = proxy.naming_keys.keys().get(key_index);
        Self { request: key.map_or_else(|| unkeyed.clone(), |key| unkeyed.clone().keyed(key)), key_index }
    }

    /// Returns whether the ID comes from a previous encryption key. No new record may be created under such an ID.
    pub(super) fn uses_previous_key(&self, proxy: &Proxy) -> bool {
        self.key_index != proxy.naming_keys.current()
    }

    /// Reads the record. Returns the state machine's first event, or `None` if this ID has no record.
    async fn find(&self, proxy: &Proxy) -> Result<Option<Event>, StoreError> {
        match proxy.store.read(&self.request.id).await {
            Ok(stored) => Ok(stored.map(|stored| Event::Found(Some(Box::new(stored))))),
            // An unreadable record still shows that this ID is in use. The next store operation reports the error.
            Err(StoreError::Corrupt(_)) => Ok(Some(Event::FoundUnreadable)),
            Err(error) => Err(error),
        }
    }
}

/// Selects the request's record ID. Uses the current encryption key, unless a record exists under a previous one.
///
/// Also returns the state machine's first event. That is a failure if a previous ID cannot be read and no other ID has
/// a record, since the operation may already have executed.
pub(super) async fn locate(proxy: &Proxy, unkeyed: &ClaimRequest) -> (LocatedRecord, Event) {
    let (key_count, current) = (proxy.naming_keys.keys().len(), proxy.naming_keys.current());
    let with_key = |key_index| LocatedRecord::with_key(proxy, unkeyed, key_index);
    let mut read_failure = None;
    for key_index in (0..key_count).filter(|key_index| *key_index != current) {
        let located = with_key(key_index);
        match located.find(proxy).await {
            Ok(Some(found)) => return (located, found),
            Ok(None) => {}
            Err(error) => {
                tracing::warn!(
                    record_id = %located.request.id, %error,
                    "failed to check for a record under a previous encryption key"
                );
                read_failure = Some(stricter(read_failure, error.failure()));
            }
        }
    }
    let located = with_key(current);
    let Some(failure) = read_failure else { return (located, Event::Found(None)) };
    let is_executing = |key_index| proxy.in_flight.local_execution(&with_key(key_index).request.id).is_some();
    // In a cluster the current ID may be on a reachable node. If it has a record, the failed read does not matter.
    let event = match located.find(proxy).await {
        Ok(Some(found)) => found,
        Err(StoreError::MemoryLimit) => Event::FoundUnreadable,
        // This process is executing the same operation, so the request must not bypass the store.
        Ok(None) | Err(_) if (0..key_count).any(is_executing) => Event::StoreFailed(StoreFailure::Indeterminate),
        Ok(None) => Event::StoreFailed(failure),
        Err(error) => Event::StoreFailed(stricter(Some(failure), error.failure())),
    };
    (located, event)
}

/// Combines two failures. The result permits `store_down = "bypass"` only if both do.
fn stricter(previous: Option<StoreFailure>, latest: StoreFailure) -> StoreFailure {
    previous.filter(|previous| *previous != StoreFailure::NotApplied).unwrap_or(latest)
}
