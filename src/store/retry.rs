//! Retries a swap with the same claim token until it has a definite result or a deadline passes.

use std::time::Duration;

use oncegate_core::idempotency::{Expect, RecordId, SwapResult, Write};
use tokio::time::Instant;

use super::{Store, StoreError};

/// The retry deadline, as a multiple of `store.timeout`.
const MAX_TIMEOUTS: u32 = 4;

/// The result of [`swap_with_retry`].
#[derive(Debug)]
pub(crate) struct RetriedSwap {
    /// The result of the last attempt.
    pub swapped: SwapResult,
    /// Whether an earlier attempt got no reply and could still be applied later.
    pub delayed_write: bool,
}

/// Retries an indeterminate or busy swap for up to four times `timeout`. The claim token makes the
/// swap idempotent.
///
/// # Errors
/// Returns the last error. An earlier [`StoreError::Indeterminate`] takes precedence over all
/// errors except `Corrupt` and `UnsafeClaim`, because a later failure does not prove that the
/// earlier write was not applied.
pub(crate) async fn swap_with_retry(
    store: &Store,
    id: &RecordId,
    expect: Expect,
    write: &Write,
    timeout: Duration,
) -> Result<RetriedSwap, StoreError> {
    let deadline = Instant::now() + timeout * MAX_TIMEOUTS;
    // The latest error that left a write in doubt.
    let mut in_doubt = None;
    loop {
        let error = match store.swap(id, expect, write).await {
            Ok(swapped) => {
                return Ok(RetriedSwap {
                    swapped,
                    delayed_write: in_doubt.is_some(),
                });
            }
            // Both say what became of any earlier attempt.
            Err(error @ (StoreError::Corrupt(_) | StoreError::UnsafeClaim(_))) => {
                return Err(error);
            }
            // A repeated claim would succeed if the record that was found has been deleted.
            Err(error @ StoreError::NotLoaded(_)) => return Err(in_doubt.unwrap_or(error)),
            Err(error) => error,
        };
        // Other errors fail at once, instead of queueing requests for a store that is down.
        let should_retry =
            in_doubt.is_some() || matches!(error, StoreError::Indeterminate(_) | StoreError::Busy);
        if !should_retry || Instant::now() >= deadline {
            return Err(in_doubt.unwrap_or(error));
        }
        if let StoreError::Indeterminate(_) = error {
            in_doubt = Some(error);
        }
        // Avoid a busy loop when attempts fail immediately. Boxed because retries are rare.
        Box::pin(tokio::time::sleep(Duration::from_millis(10))).await;
    }
}
