//! Retries a swap with the same claim token until it has a definite result or a deadline passes.

use std::time::Duration;

use tokio::time::Instant;

use super::{Store, StoreError};
use crate::idempotency::{Expect, RecordId, SwapResult, Write};

/// The retry deadline, as a multiple of `store.timeout`.
const MAX_TIMEOUTS: u32 = 4;

/// The result of [`swap_with_retry`].
#[derive(Debug)]
pub struct RetriedSwap {
    /// The result of the last attempt.
    pub swapped: SwapResult,
    /// Whether an earlier attempt got no reply and could still be applied later.
    pub delayed_write: bool,
}

/// Retries an indeterminate or busy swap for up to four times `timeout`. The claim token makes the swap idempotent.
///
/// # Errors
/// Returns the last error. An earlier [`StoreError::Indeterminate`] takes precedence over all errors except `Corrupt`
/// and `UnsafeClaim`, because a later failure does not prove that the earlier write was not applied.
pub async fn swap_with_retry(
    store: &Store,
    id: &RecordId,
    expect: Expect,
    write: &Write,
    timeout: Duration,
) -> Result<RetriedSwap, StoreError> {
    let deadline = Instant::now() + timeout * MAX_TIMEOUTS;
    // The latest error that left a write in doubt.
    let mut indeterminate = None;
    loop {
        match store.swap(id, expect, write).await {
            Ok(swapped) => return Ok(RetriedSwap { swapped, delayed_write: indeterminate.is_some() }),
            // Both are definite: the record is unreadable, or the claim was written but must be released unused.
            Err(error @ (StoreError::Corrupt(_) | StoreError::UnsafeClaim(_))) => return Err(error),
            // A record was found, but its response could not be loaded. If an earlier attempt is in doubt, report that,
            // so that the caller releases any claim that it wrote.
            Err(error @ (StoreError::MemoryLimit | StoreError::Disappeared)) => {
                return Err(indeterminate.unwrap_or(error));
            }
            Err(StoreError::Busy) if Instant::now() >= deadline => {
                return Err(indeterminate.unwrap_or(StoreError::Busy));
            }
            Err(StoreError::Busy) => {}
            // Definitely not applied. Fail fast instead of queueing requests for a store that is down.
            Err(
                error @ (StoreError::NotSent(_)
                | StoreError::Refused(_)
                | StoreError::Suspended(_)
                | StoreError::Frozen(_)),
            ) if indeterminate.is_none() => return Err(error),
            // An earlier attempt is still in doubt, so keep trying to learn its result.
            Err(StoreError::NotSent(_) | StoreError::Refused(_) | StoreError::Suspended(_) | StoreError::Frozen(_)) => {
            }
            Err(error @ StoreError::Indeterminate(_)) => indeterminate = Some(error),
        }
        if Instant::now() >= deadline
            && let Some(error) = indeterminate
        {
            return Err(error);
        }
        // Avoid a busy loop when attempts fail immediately. Boxed because retries are rare.
        Box::pin(tokio::time::sleep(Duration::from_millis(10))).await;
    }
}
