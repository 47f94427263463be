//! The state of one running execution, shared with other requests in this process.
//!
//! The store is normally the source of truth. This state covers the case where the store has lost the record of a
//! running execution: a duplicate can see that the key is in use and request an immediate renewal, which recreates the
//! record.

use std::time::Duration;

use tokio::{
    sync::{Notify, watch},
    time::timeout,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The upstream call is running and the lease is being renewed.
    Executing,
    /// The outcome is being written. The record may be absent because the claim was just released.
    Persisting,
    /// Another request or an operator has replaced or deleted the claim.
    ClaimLost,
    Finished,
}

#[derive(Clone, Copy, Debug)]
struct Progress {
    stage: Stage,
    /// Number of renewals that the store has acknowledged.
    renewals: u64,
}

/// The progress of one execution, and a signal to request an immediate lease renewal.
#[derive(Debug)]
pub(crate) struct InFlightState {
    progress: watch::Sender<Progress>,
    renewal_requested: Notify,
}

impl InFlightState {
    pub(crate) fn new() -> Self {
        let progress = watch::Sender::new(Progress { stage: Stage::Executing, renewals: 0 });
        Self { progress, renewal_requested: Notify::new() }
    }

    /// Returns whether the execution still holds its claim, based on the store's replies so far.
    pub(crate) fn holds_claim(&self) -> bool {
        matches!(self.progress.borrow().stage, Stage::Executing | Stage::Persisting)
    }

    /// Returns whether the upstream call has ended and only the outcome write remains.
    pub(crate) fn is_persisting(&self) -> bool {
        self.progress.borrow().stage == Stage::Persisting
    }

    /// Waits for a call to [`Self::renew_now`].
    pub(crate) async fn renewal_requested(&self) {
        self.renewal_requested.notified().await;
    }

    /// Records that the store acknowledged a renewal.
    pub(crate) fn confirm_renewal(&self) {
        self.progress.send_modify(|progress| progress.renewals += 1);
    }

    pub(crate) fn mark_claim_lost(&self) {
        self.advance_to(Stage::ClaimLost);
    }

    /// Call before writing the outcome, since that write may delete the record.
    pub(crate) fn mark_persisting(&self) {
        self.advance_to(Stage::Persisting);
    }

    pub(crate) fn mark_finished(&self) {
        self.progress.send_modify(|progress| progress.stage = Stage::Finished);
    }

    /// Changes the stage, unless the claim is already lost or the execution has finished.
    fn advance_to(&self, stage: Stage) {
        self.progress.send_modify(|progress| {
            if matches!(progress.stage, Stage::Executing | Stage::Persisting) {
                progress.stage = stage;
            }
        });
    }

    /// Requests a renewal and waits up to `max_wait` for the store's reply or the end of the execution.
    pub(crate) async fn renew_now(&self, max_wait: Duration) {
        let before = self.progress.borrow().renewals;
        self.renewal_requested.notify_one();
        let mut progress = self.progress.subscribe();
        let acknowledged = progress.wait_for(|current| match current.stage {
            Stage::Executing => current.renewals > before,
            Stage::Persisting => false,
            Stage::ClaimLost | Stage::Finished => true,
        });
        // A timeout needs no handling, because the caller reads the record again either way.
        drop(timeout(max_wait, acknowledged).await);
    }
}

#[cfg(test)]
mod tests;
