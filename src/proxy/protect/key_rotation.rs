//! Locates a request's record during an encryption key rotation.
//!
//! Record IDs are derived from one of the encryption keys, the *naming key*. If several keys are configured, the record
//! may still be stored under an ID from a previous one, so those IDs are read first. New records always use the current
//! naming key, which all instances share.

use crate::{
    idempotency::{ClaimRequest, StoreFailure},
    proxy::{Proxy, acquire::missing_record::ObservedRecord},
    runtime::{boot_time::BootTime, boxed::boxed},
    store::StoreError,
};

/// The record ID that a request must use, and the naming key that it was derived from.
pub(crate) struct LocatedRecord {
    /// The operation to claim, with its ID and hashes derived from that key.
    pub(crate) claim_request: ClaimRequest,
    /// The index of the key in the keyring.
    pub(crate) key_index: usize,
    /// The record found while locating it, if any.
    pub(crate) observed: ObservedRecord,
}

impl LocatedRecord {
    fn with_key(proxy: &Proxy, unkeyed: &ClaimRequest, key_index: usize) -> Self {
        let key = proxy.naming_keys.keys().get(key_index);
        let claim_request = key.map_or_else(|| unkeyed.clone(), |key| unkeyed.clone().keyed(key));
        Self { claim_request, key_index, observed: ObservedRecord::default() }
    }

    /// Returns whether the ID comes from a previous naming key. No new record may be created under such an ID.
    pub(crate) fn uses_previous_key(&self, proxy: &Proxy) -> bool {
        self.key_index != proxy.naming_keys.current()
    }

    /// Reads the record, saves it in `observed`, and returns whether it exists.
    async fn exists(&mut self, proxy: &Proxy) -> Result<bool, StoreError> {
        let sent_at = BootTime::now();
        match proxy.store.read(&self.claim_request.id).await {
            Ok(Some(stored)) => {
                self.observed.set_found(&stored, sent_at);
                Ok(true)
            }
            // An unreadable record still shows that the idempotency key was used.
            Err(StoreError::Corrupt(_)) => Ok(true),
            Ok(None) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

/// Returns the ID from a previous naming key if it has a record, and otherwise the ID from the current key.
///
/// # Errors
/// Fails if a previous ID cannot be read and no other ID has a record, since the operation may already have executed.
pub(crate) async fn locate(proxy: &Proxy, unkeyed: &ClaimRequest) -> Result<LocatedRecord, StoreFailure> {
    if proxy.naming_keys.keys().len() <= 1 {
        return Ok(LocatedRecord::with_key(proxy, unkeyed, proxy.naming_keys.current()));
    }
    // Boxed because this path runs only during a key rotation.
    boxed(|| locate_among_keys(proxy, unkeyed)).await
}

async fn locate_among_keys(proxy: &Proxy, unkeyed: &ClaimRequest) -> Result<LocatedRecord, StoreFailure> {
    let (keys, current) = (proxy.naming_keys.keys(), proxy.naming_keys.current());
    let with_key = |key_index: usize| LocatedRecord::with_key(proxy, unkeyed, key_index);
    let mut read_failure = None;
    for key_index in (0..keys.len()).filter(|key_index| *key_index != current) {
        let mut located = with_key(key_index);
        match located.exists(proxy).await {
            Ok(true) => return Ok(located),
            Ok(false) => {}
            Err(error) => {
                tracing::warn!(
                    record_id = %located.claim_request.id, %error,
                    "failed to check for a record under a previous encryption key"
                );
                read_failure = Some(stricter(read_failure, error.failure()));
            }
        }
    }
    let mut located = with_key(current);
    let Some(failure) = read_failure else { return Ok(located) };
    // In a cluster the current ID may be on a reachable node. If it has a record, the failed read does not matter.
    match located.exists(proxy).await {
        Ok(true) | Err(StoreError::MemoryLimit) => Ok(located),
        // This process is executing the key, so the request must not bypass the store.
        Ok(false) | Err(_)
            if (0..keys.len()).any(|key_index| proxy.in_flight.is_executing(&with_key(key_index).claim_request.id)) =>
        {
            Err(StoreFailure::Indeterminate)
        }
        Ok(false) => Err(failure),
        Err(error) => Err(stricter(Some(failure), error.failure())),
    }
}

/// Combines two failures. The result permits `store_down = "bypass"` only if both do.
fn stricter(previous: Option<StoreFailure>, latest: StoreFailure) -> StoreFailure {
    previous.filter(|previous| *previous != StoreFailure::NotApplied).unwrap_or(latest)
}
