//! Notices a failed attempt to connect, even if nobody waits for its error.

use std::time::Duration;

use tokio::time::Instant;

/// An attempt to connect has failed if it is given up after this long, or after a quarter of
/// `connect_timeout`. A shorter one had no chance, because its request had little time left or was
/// cancelled.
pub(super) const MIN_ATTEMPT_TIME: Duration = Duration::from_millis(200);

/// An attempt to connect. It reports its failure when it is dropped, because a stopped container
/// does not answer, and any of the callers' timeouts can end the wait.
pub(super) struct Attempt<F: Fn()> {
    on_failure: F,
    /// From when on the attempt counts as failed.
    failed_from: Option<Instant>,
}

impl<F: Fn()> Attempt<F> {
    pub(super) fn begin(connect_timeout: Duration, on_failure: F) -> Self {
        Self {
            on_failure,
            failed_from: Some(Instant::now() + MIN_ATTEMPT_TIME.min(connect_timeout / 4)),
        }
    }

    pub(super) fn end(mut self, has_failed: bool) {
        self.failed_from = has_failed.then(Instant::now);
    }
}

impl<F: Fn()> Drop for Attempt<F> {
    fn drop(&mut self) {
        if self.failed_from.is_some_and(|time| time <= Instant::now()) {
            (self.on_failure)();
        }
    }
}
