//! Detects a record that disappears between two reads by the same request.
//!
//! If a stored outcome vanishes without expiring or being released, the store has lost data. Treating the key as new
//! could then execute the operation twice.

use crate::{
    idempotency::{RecordId, Rejection, StoredRecord},
    runtime::boot_time::BootTime,
    store::Store,
};

/// The result of a request's most recent read of its record.
#[derive(Debug, Default)]
pub(crate) struct ObservedRecord {
    exists: bool,
    /// A stored outcome that should remain until it expires, and when the read that returned it started.
    outcome: Option<Box<(StoredRecord, BootTime)>>,
}

impl ObservedRecord {
    /// Saves the record returned by a read that started at `read_at`.
    pub(crate) fn set_found(&mut self, stored: &StoredRecord, read_at: BootTime) {
        self.exists = true;
        self.outcome = stored.record.has_recorded_outcome().then(|| Box::new((stored.clone(), read_at)));
    }

    /// Records an empty read. An outcome seen earlier is retained for [`Self::check_missing`].
    pub(crate) fn set_absent(&mut self) {
        self.exists = false;
    }

    /// Returns whether a read showed that the key is in use, in which case the request must not bypass the store.
    pub(crate) fn key_was_used(&self) -> bool {
        self.exists || self.outcome.is_some()
    }

    /// Checks that a previously seen outcome has expired or was released. Call this before executing a request whose
    /// record is absent.
    ///
    /// # Errors
    /// Fails if the store lost the record, or cannot rule that out.
    pub(crate) async fn check_missing(&mut self, store: &dyn Store, record_id: &RecordId) -> Result<(), Rejection> {
        let Some(outcome) = self.outcome.take() else { return Ok(()) };
        let (stored, read_at) = &*outcome;
        if stored.may_have_expired(read_at.elapsed()) {
            return Ok(());
        }
        let checked = store.check_missing(record_id, &stored.record, read_at.elapsed()).await;
        checked.map_err(|error| {
            tracing::warn!(
                %record_id, %error,
                "record disappeared while a retry was being handled; rejecting the retry with 503"
            );
            self.outcome = Some(outcome);
            Rejection::StoreUnavailable
        })
    }
}
