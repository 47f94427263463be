//! Ends the claim of a cancellation, a request with `Idempotency-Cancel`, without sending it.

use oncegate_core::idempotency::{Disposition, Rejection, StoredResponse};
use tokio::time::Instant;

use super::claim::ClaimGuard;
use crate::proxy::{access_log::AccessLog, reply::IdempotencyStatus};

/// Completes the claim as cancelled, and returns the answer for the client.
///
/// The claim is never dispatched, so dropping this future releases it. The key is then untouched,
/// or cancelled if the store applies the write first.
pub(super) async fn cancel(guard: Box<ClaimGuard>, access: &mut AccessLog) -> Rejection {
    let started = Instant::now();
    let disposition = Disposition::Complete(StoredResponse::cancellation());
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
