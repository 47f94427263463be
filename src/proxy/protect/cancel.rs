//! Ends the claim of a cancellation, a request with `Idempotency-Cancel`, without sending it.

use oncegate_core::idempotency::{Disposition, Rejection, StoredResponse};
use tokio::time::Instant;

use super::claim::ClaimGuard;
use crate::{
    proxy::{
        access_log::AccessLog,
        body::Upload,
        error::{ProxyError, problem_reply},
        reply::{IdempotencyStatus, Reply, problem::Problem},
        request::RequestContext,
    },
    telemetry::metrics::RequestOutcome,
};

/// Completes the claim as cancelled, and returns the 410 once the store has acknowledged that.
///
/// The request is never sent, so dropping this future releases the claim. The key is then as it was
/// before, unless the store has already applied the cancellation.
pub(super) async fn cancel(
    context: &RequestContext,
    guard: Box<ClaimGuard>,
    upload: &mut impl Upload,
    access: &mut AccessLog,
) -> Result<Reply, ProxyError> {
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
    if status != IdempotencyStatus::Executed {
        return Err(Rejection::StoreUnavailable.into());
    }

    let reply = problem_reply(
        Problem::cancelled(),
        RequestOutcome::Cancelled,
        &context.config,
        &context.inbound.parts,
        upload,
        access,
    );
    Ok(reply.await)
}
