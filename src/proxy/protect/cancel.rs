//! Ends the claim of a cancellation, a request with `Idempotency-Cancel`, without sending it.

use oncegate_core::idempotency::{Disposition, Rejection, StoredResponse};
use tokio::time::Instant;

use super::claim::ClaimGuard;
use crate::proxy::{access_log::AccessLog, reply::IdempotencyStatus};

/// Completes the claim as cancelled, and returns the answer for the client. Both answers are
/// problem documents, and so a `Rejection`: `Cancelled` (410) is the success, and
/// `StoreUnavailable` (503) is the failure.
///
/// The request is never sent, so dropping this future releases the claim. The key is then as it was
/// before, unless the store has already applied the cancellation.
pub(super) async fn cancel(guard: Box<ClaimGuard>, access: &mut AccessLog) -> Rejection {
    let started = Instant::now();
    let disposition = Disposition::Complete(StoredResponse::cancellation());

    // The stored 410 is not a buffered response, so it has no share of the memory budget.
    let response_reservation = None;
    let status = guard.finish(disposition, response_reservation).await;
    access.timings.store += started.elapsed();

    // Until the store has the outcome, the claim can expire, and a retry can then take it over and
    // execute. The client repeats the cancellation to learn which of the two happened.
    //
    // `finish` reports every stored completion as `Executed`, including a cancellation.
    let is_acknowledged = status == IdempotencyStatus::Executed;
    if is_acknowledged {
        Rejection::Cancelled
    } else {
        Rejection::StoreUnavailable
    }
}
