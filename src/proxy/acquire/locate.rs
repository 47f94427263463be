//! Locates a request's record after an encryption key rotation or a configuration change.
//!
//! Record IDs depend on the route's settings and on one of the encryption keys, the *naming key*. The record may still
//! be stored under an ID from previous settings or a previous key, so those IDs are read first. New records always use
//! the store's current settings and naming key, which all instances share.

use super::other_configs::previous_ids;
use crate::{
    idempotency::{ClaimRequest, Rejection, State, StoreFailure, acquire::Event},
    proxy::{Proxy, operation::Operation},
    store::{
        StoreError,
        admission::SuspendReason,
        naming::{NamingView, Revision},
    },
};

/// An operation under one of the IDs that its record may have.
pub(super) struct LocatedRecord {
    pub(super) request: ClaimRequest,
    /// Whether a new record may be created under this ID.
    pub(super) may_create: bool,
    /// The store's configuration when the ID was selected.
    revision: Option<Revision>,
}

impl LocatedRecord {
    fn new(proxy: &Proxy, view: &NamingView, unkeyed: &ClaimRequest, key_index: usize) -> Self {
        let key = proxy.naming.keys().get(key_index);
        let request = key.map_or_else(|| unkeyed.clone(), |key| unkeyed.clone().keyed(key));
        Self { request, may_create: false, revision: view.revision }
    }

    /// Returns whether the store's configuration has changed since the ID was selected.
    pub(super) fn is_outdated(&self, proxy: &Proxy) -> bool {
        self.revision != proxy.naming.view().revision
    }

    /// Returns whether `event` reports a completed record of this caller and request.
    fn is_completed_in(&self, event: &Event) -> bool {
        let Event::Found(Some(stored)) = event else { return false };
        matches!(stored.record.state, State::Completed(_))
            && stored.record.caller == self.request.caller
            && stored.record.fingerprint == self.request.fingerprint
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

/// Selects the request's record ID: the current one, unless a record exists under a previous ID.
///
/// Also returns the state machine's first event. That is a failure if no record was found, but one may exist or may
/// still be created under a previous ID.
///
/// # Errors
/// Fails if the store's configuration derives another ID for this request.
pub(super) async fn locate(operation: &Operation<'_>) -> Result<(LocatedRecord, Event), Rejection> {
    let proxy = &*operation.context.proxy;
    let view = proxy.naming.view();
    if view.others.is_empty() && view.suspension.is_none() && proxy.naming.keys().len() == 1 {
        let located = LocatedRecord::new(proxy, &view, &operation.claim_request, view.key_index);
        return Ok((LocatedRecord { may_create: true, ..located }, Event::Found(None)));
    }
    Box::pin(search(operation, &view)).await
}

async fn search(operation: &Operation<'_>, view: &NamingView) -> Result<(LocatedRecord, Event), Rejection> {
    if view.suspension == Some(SuspendReason::ConfigMismatch) {
        return Err(Rejection::ConfigConflict);
    }
    let (proxy, own) = (&*operation.context.proxy, &operation.claim_request);
    let previous = previous_ids(operation, &view.others).await?;
    let may_create = !previous.is_changing && view.suspension.is_none();
    let current = LocatedRecord { may_create, ..LocatedRecord::new(proxy, view, own, view.key_index) };
    let mut candidates = Vec::new();
    for unkeyed in [own].into_iter().chain(&previous.requests) {
        candidates.extend((0..proxy.naming.keys().len()).map(|index| LocatedRecord::new(proxy, view, unkeyed, index)));
    }
    let ids: Vec<_> = candidates.iter().map(|located| located.request.id).collect();
    candidates.retain(|located| located.request.id != current.request.id);

    let mut read_failure = (!may_create).then_some(StoreFailure::ClaimsSuspended);
    for located in candidates {
        match located.find(proxy).await {
            Ok(Some(found)) if located.is_completed_in(&found) => return Ok((located, found)),
            // This record may be newer than one under the current ID. Another route can still derive the previous ID,
            // and an instance can stop before it releases an outdated claim.
            Ok(Some(found)) => {
                return Ok(match current.find(proxy).await {
                    Ok(Some(own)) if current.is_completed_in(&own) => {
                        (LocatedRecord { may_create: false, ..current }, own)
                    }
                    Ok(_) | Err(_) => (located, found),
                });
            }
            Ok(None) => {}
            Err(error) => {
                tracing::warn!(
                    record_id = %located.request.id, %error,
                    "failed to check for a record under a previous encryption key or configuration"
                );
                read_failure = Some(stricter(read_failure, error.failure()));
            }
        }
    }
    let Some(failure) = read_failure else { return Ok((current, Event::Found(None))) };
    let is_executing = || ids.iter().any(|id| proxy.in_flight.local_execution(id).is_some());
    // In a cluster the current ID may be on a reachable node. If it has a record, the failed read does not matter.
    let event = match current.find(proxy).await {
        Ok(Some(found)) => found,
        Err(StoreError::MemoryLimit) => Event::FoundUnreadable,
        // This process is executing the same operation, so the request must not bypass the store.
        Ok(None) | Err(_) if is_executing() => Event::StoreFailed(StoreFailure::Indeterminate),
        Ok(None) => Event::StoreFailed(failure),
        Err(error) => Event::StoreFailed(stricter(Some(failure), error.failure())),
    };
    Ok((current, event))
}

/// Combines two failures. The result permits `store_down = "bypass"` only if both do.
fn stricter(previous: Option<StoreFailure>, latest: StoreFailure) -> StoreFailure {
    previous.filter(|previous| *previous != StoreFailure::NotApplied).unwrap_or(latest)
}
