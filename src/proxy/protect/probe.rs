//! Resolves an unknown outcome by querying the upstream (`unknown = "probe"`).
//!
//! A probe is a GET request whose response shows whether the operation was executed. If it was,
//! that response is stored and replayed, provided that a control does not get the same verdict.
//! If not, the retry claims the key and is executed, provided that `probe.settle` has passed and
//! the probe has passed its [`check`]. A probe holds no claim, so a crash during it leaves the
//! record unchanged.

pub(crate) mod check;
mod lookup;
pub(crate) mod release_check;
mod subject;
mod table;

use oncegate_core::idempotency::{
    Overload, ProbePlan,
    protocol::acquire::{Event, ProbeOutcome},
    record::FirstAttempt,
};

pub(super) use self::table::ProbeGuard;
use self::{
    lookup::{Failure, Probed, run_for_client},
    subject::read_subject,
};
pub(crate) use self::{
    lookup::{Proof, run_for_operator},
    subject::Subject,
    table::ProbeTable,
};
use super::operation::Operation;
use crate::runtime::{boot_time::BootTime, shutdown::Phase};

/// Probes the upstream, or waits for another request's probe of the same record. `read_started` is
/// when this request began its latest read of the record.
///
/// Hold the returned guard until the store reflects the probe's result.
pub(super) async fn probe<'a>(
    operation: &Operation<'a>,
    attempt: FirstAttempt,
    read_started: BootTime,
) -> (Event, Option<ProbeGuard<'a>>) {
    let Operation { context, route, .. } = *operation;
    let inconclusive = Event::Probed(ProbeOutcome::Inconclusive);
    let Some(plan) = route.policy.probe() else {
        return (inconclusive, None);
    };
    match context
        .proxy
        .probes
        .try_begin(operation.claim_request.id, read_started)
    {
        Ok(guard) => (
            Event::Probed(send_probe(operation, plan, attempt).await),
            Some(guard),
        ),
        Err(mut other_probe) => {
            // If the channel closes without `true`, the other probe may have changed the record.
            let is_unchanged = other_probe
                .wait_for(|inconclusive| *inconclusive)
                .await
                .is_ok();
            (
                if is_unchanged {
                    inconclusive
                } else {
                    Event::Conflict
                },
                None,
            )
        }
    }
}

/// Sends the probe, and logs why it leaves the outcome unknown.
async fn send_probe(
    operation: &Operation<'_>,
    plan: &ProbePlan,
    attempt: FirstAttempt,
) -> ProbeOutcome {
    let Operation { context, route, .. } = *operation;
    let (proxy, config, record_id) = (&context.proxy, &context.config, operation.claim_request.id);
    // This yields `Ok(None)` if the runtime is shutting down.
    let run = async {
        let Some(subject) = read_subject(operation, attempt).await else {
            return Ok(None);
        };
        let permit = config
            .probe_upstream(route)
            .acquire_permit(config.permit_share(&route.name))
            .await;
        let permit = permit.ok_or(Failure::Overloaded(Overload::UpstreamConnections))?;

        let inbound = &context.inbound;
        let probed = run_for_client(proxy, config, inbound, route, subject, Some(&permit)).await;
        check::record_control(proxy, config, route, probed.control);
        probed.outcome.map(Some)
    };
    let result = tokio::select! {
        result = run => result,
        () = proxy.shutdown.reached(Phase::GraceExpired) => return ProbeOutcome::Inconclusive,
    };
    match result {
        Ok(Some(Proof::NotExecuted)) => {
            let reason = match plan.settle {
                None => Some("probe.settle is not set"),
                Some(_) if plan.verify => proxy.probe_checks.distrust(route),
                Some(_) => None,
            };
            let Some(reason) = reason else {
                return ProbeOutcome::NotExecuted;
            };
            tracing::warn!(
                %record_id, route = %route.name, reason,
                "probe did not find the operation, but the retry is not executed; the outcome \
                 remains unknown"
            );
            ProbeOutcome::Inconclusive
        }
        Ok(Some(Proof::Executed(replay))) => ProbeOutcome::Executed(replay),
        Ok(None) => ProbeOutcome::Inconclusive,
        Err(Failure::Overloaded(limit)) => ProbeOutcome::Overloaded(limit),
        Err(error) => {
            tracing::warn!(
                %record_id, route = %route.name, %error,
                "probe was inconclusive; the outcome remains unknown"
            );
            ProbeOutcome::Inconclusive
        }
    }
}
