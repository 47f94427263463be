//! Resolves an unknown outcome by querying the upstream (`unknown = "probe"`).
//!
//! A probe is a GET request whose response shows whether the operation was executed:
//!
//! - If it was, that response is stored and replayed. First, the *control* repeats the probe for an
//!   operation that does not exist. If that also says "executed", the probe is inconclusive.
//! - If it was not, the retry claims the key and is executed, on two conditions:
//!   1. The outcome has been unknown for `probe.settle`. Until then, the upstream may still be
//!      processing the first request. The state machine in `protocol::acquire` compares the times.
//!      Without that setting, this file reports "not executed" to it as inconclusive.
//!   2. The route's probe has passed its *checks*, unless `probe.verify = false`. A [`check`]
//!      probes for an operation that has just executed, and must find it.
//! - If the probe is *inconclusive*, the outcome remains unknown.
//!
//! A probe holds no claim, so a crash during it leaves the record unchanged.

pub(crate) mod check;
mod fetched;
mod lookup;
mod proof;
pub(crate) mod release_check;
mod requester;
mod start;
mod subject;
mod table;

use oncegate_core::idempotency::{
    Overload, ProbePlan,
    protocol::acquire::{Event, ProbeOutcome},
    record::FirstAttempt,
};

pub(super) use self::table::ProbeGuard;
use self::{
    proof::Failure,
    start::{Probed, run_for_client},
    subject::read_subject,
    table::Turn,
};
pub(crate) use self::{proof::Proof, start::run_for_operator, subject::Subject, table::ProbeTable};
use super::operation::Operation;
use crate::runtime::{boot_time::BootTime, shutdown::Phase};

/// The result of [`probe`].
#[must_use]
pub(super) struct ProbeResult<'a> {
    /// What to report to the state machine.
    pub(super) event: Event,
    /// Set if this request sent the probe. Other requests for the record wait until it is dropped,
    /// so hold it until the probe's result is in the store.
    pub(super) guard: Option<ProbeGuard<'a>>,
}

/// Probes the upstream, or waits for another request's probe of the same record. A process sends
/// only one probe per record at a time.
///
/// `attempt` describes the request that created the record, which is the one to look for.
/// `read_started` is when this request began its latest read of the record.
pub(super) async fn probe<'a>(
    operation: &Operation<'a>,
    attempt: FirstAttempt,
    read_started: BootTime,
) -> ProbeResult<'a> {
    let Some(plan) = operation.route.policy.probe() else {
        return ProbeResult {
            event: Event::Probed(ProbeOutcome::Inconclusive),
            guard: None,
        };
    };

    let probes = &operation.context.proxy.probes;
    let is_record_unchanged = match probes.try_begin(operation.claim_request.id, read_started) {
        Turn::Granted(guard) => {
            let outcome = send_probe(operation, plan, attempt).await;
            return ProbeResult {
                event: Event::Probed(outcome),
                guard: Some(guard),
            };
        }
        // Another request is probing. If its probe is inconclusive, the record stays as it is.
        Turn::Taken(other_probe) => other_probe.ends_inconclusive().await,
        // Another request's probe has ended since `read_started`, and may have changed the record.
        Turn::StaleRead => false,
    };

    // `Conflict` tells the state machine that the record may have changed since it was read.
    let event = if is_record_unchanged {
        Event::Probed(ProbeOutcome::Inconclusive)
    } else {
        Event::Conflict
    };
    ProbeResult { event, guard: None }
}

/// Sends the probe, and converts its result for the state machine. Gives up when `shutdown_grace`
/// expires.
async fn send_probe(
    operation: &Operation<'_>,
    plan: &ProbePlan,
    attempt: FirstAttempt,
) -> ProbeOutcome {
    let shutdown = &operation.context.proxy.shutdown;
    let result = tokio::select! {
        result = find_proof(operation, attempt) => result,
        () = shutdown.reached(Phase::GraceExpired) => None,
    };
    let Some(result) = result else {
        // The process is shutting down.
        return ProbeOutcome::Inconclusive;
    };

    let record_id = operation.claim_request.id;
    let route = &operation.route.name;
    match result {
        Ok(Proof::Executed(replay)) => ProbeOutcome::Executed(replay),
        Ok(Proof::NotExecuted) => match reason_not_to_execute(operation, plan) {
            None => ProbeOutcome::NotExecuted,
            Some(reason) => {
                tracing::warn!(
                    %record_id, %route, reason,
                    "probe did not find the operation, but the retry is not executed; the outcome \
                     remains unknown"
                );
                ProbeOutcome::Inconclusive
            }
        },
        Err(Failure::Overloaded(limit)) => ProbeOutcome::Overloaded(limit),
        Err(error @ (Failure::Inconclusive(_) | Failure::UnreadableReplay { .. })) => {
            tracing::warn!(
                %record_id, %route, %error,
                "probe was inconclusive; the outcome remains unknown"
            );
            ProbeOutcome::Inconclusive
        }
    }
}

/// Waits for one of the `upstream.max_connections` permits, and runs the probe. Returns `None` if
/// the runtime is shutting down.
async fn find_proof(
    operation: &Operation<'_>,
    attempt: FirstAttempt,
) -> Option<Result<Proof, Failure>> {
    let Operation { context, route, .. } = *operation;
    let proxy = &context.proxy;
    let config = &context.config;

    // The subject has the values that identify the operation, such as `{key}` in `probe.path`.
    let subject = read_subject(operation, attempt).await?;

    let Some(permit) = config
        .probe_upstream(route)
        .acquire_permit(config.permit_share(&route.name))
        .await
    else {
        return Some(Err(Failure::Overloaded(Overload::UpstreamConnections)));
    };

    let inbound = &context.inbound;
    let probed = run_for_client(proxy, config, inbound, route, subject, Some(&permit)).await;

    // The control's verdict is kept only for the report and the metrics. If it was "executed",
    // `probed.outcome` is already a failure.
    check::record_control(proxy, config, route, probed.control);

    Some(probed.outcome)
}

/// Returns why a retry must not be executed although the probe did not find its operation, or
/// `None` if it may be.
fn reason_not_to_execute(operation: &Operation<'_>, plan: &ProbePlan) -> Option<&'static str> {
    if plan.settle.is_none() {
        return Some("probe.settle is not set");
    }
    // With `probe.verify = false` there are no checks, and the probe is trusted.
    if !plan.verify {
        return None;
    }

    let checks = &operation.context.proxy.probe_checks;
    checks.reason_to_distrust(operation.route)
}
