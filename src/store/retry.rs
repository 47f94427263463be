//! Retries a swap with the same claim token until it has a definite result or a deadline passes.

use std::time::Duration;

use oncegate_core::idempotency::{Expect, RecordId, SwapResult, Write};
use tokio::time::Instant;

use super::{Store, StoreError};

/// The retry deadline, as a multiple of `store.timeout`.
const TIMEOUT_FACTOR: u32 = 4;

/// The pause between two attempts, which avoids a busy loop when they fail immediately.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// The longest pause between the background attempts to end a claim, after its request gave up.
pub(crate) const MAX_BACKGROUND_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct RetriedSwap {
    /// The result of the last attempt.
    pub swapped: SwapResult,
    /// Whether an earlier attempt got no reply and could still be applied later.
    pub delayed_write: bool,
}

/// Retries an indeterminate or busy swap until four times `timeout` has passed. Repeating the swap
/// is safe, because every attempt has the same claim token, by which it recognizes the write of an
/// earlier one.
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
    let deadline = Instant::now() + timeout * TIMEOUT_FACTOR;
    // This holds the latest error after which the write may still be applied.
    let mut in_doubt = None;

    loop {
        let error = match store.swap(id, expect, write).await {
            Ok(swapped) => {
                return Ok(RetriedSwap {
                    swapped,
                    delayed_write: in_doubt.is_some(),
                });
            }
            Err(error) => error,
        };

        let should_retry = match error {
            // These errors describe what the store holds now, so they replace the doubt about an
            // earlier attempt.
            StoreError::Corrupt(_) | StoreError::UnsafeClaim(_) => return Err(error),
            // The swap found a record, but could not load its response. This is not retried: if the
            // record has been deleted since, a claim would succeed and execute the operation again.
            StoreError::NotLoaded(_) => false,
            StoreError::Indeterminate(_) | StoreError::Busy(_) => true,
            // Requests must not queue for a store that is down, so these errors are retried only
            // to learn the result of an earlier attempt.
            StoreError::Unreachable(_)
            | StoreError::Refused(_)
            | StoreError::Frozen(_)
            | StoreError::Suspended(_) => in_doubt.is_some(),
        };
        if !should_retry || Instant::now() >= deadline {
            return Err(in_doubt.unwrap_or(error));
        }

        if let StoreError::Indeterminate(_) = error {
            in_doubt = Some(error);
        }
        // Retries are rare, so the timer is boxed to keep this future small.
        Box::pin(tokio::time::sleep(RETRY_DELAY)).await;
    }
}
