//! Resolves an unknown outcome by querying the upstream (`unknown = "probe"`).
//!
//! A probe is a request that only reads, and whose response shows whether the operation was executed:
//!
//! - If it was, that response is stored and replayed. First, the *control* repeats the probe for an
//!   operation that does not exist. If that also says "executed", the probe is inconclusive. So is
//!   one that cannot tell a success from a [failure that the API has reported](reported_failure).
//! - If it was not, the retry claims the key and is executed, on two conditions:
//!   1. The outcome has been unknown for `probe.settle`. Until then, the upstream may still be
//!      processing the first request. The state machine in `protocol::acquire` compares the times.
//!      Without that setting, this file reports "not executed" to it as inconclusive.
//!   2. The route's probe has passed its *verifications*, unless `probe.verify = false`. A
//!      [`verification`] probes for an operation that has just executed, and must find it.
//! - If the probe is *inconclusive*, the outcome remains unknown.
//!
//! The addresses of the API can disagree during a deploy. All requests of a probe, and the retry
//! that it allows, therefore go to one address.
//!
//! A probe holds no claim, so a crash during it leaves the record unchanged.

mod query;
pub(crate) mod release_verification;
mod reported_failure;
mod requester;
mod subject;
mod table;
pub(crate) mod verification;

use std::sync::Arc;

use http::{HeaderMap, request::Parts};
use oncegate_core::{
    idempotency::{
        Overload, PeerKind, ProbePlan, ReceivedRequest, Record, StoredResponse,
        probe::{control::Control, verdict::InconclusiveReason},
        protocol::acquire::{Event, ProbeOutcome},
        record::FirstAttempt,
    },
    routes::Route,
};

pub(super) use self::table::ProbeGuard;
use self::{query::Probe, requester::Requester, subject::read_subject, table::Turn};
pub(crate) use self::{subject::Subject, table::ProbeTable};
use super::operation::Operation;
use crate::{
    proxy::{ConfigSnapshot, Proxy, random::random_pseudonym, request::InboundHead},
    runtime::{boot_time::BootTime, memory_budget::MemoryBudget, shutdown::Phase},
    upstream::{
        self, Destination, Upstream, UpstreamPermit, WaitState,
        headers::{self, ClientHop, RequestKind},
    },
};

#[must_use]
pub(super) struct ProbeResult<'a> {
    pub(super) event: Event,
    /// Set if this request sent the probe. Other requests for the record wait until it is dropped,
    /// so hold it until the probe's result is in the store.
    pub(super) guard: Option<ProbeGuard<'a>>,
    /// The address of the API that has answered. A lookup service has none.
    pub(super) address: Option<Destination>,
}

impl From<Event> for ProbeResult<'_> {
    fn from(event: Event) -> Self {
        Self {
            event,
            guard: None,
            address: None,
        }
    }
}

/// Probes the upstream, or waits for another request's probe of the same record. A process sends
/// only one probe per record at a time.
///
/// `read_started` is when this request began its latest read of `record`.
pub(super) async fn probe<'a>(
    operation: &Operation<'a>,
    record: &Record,
    wait: &WaitState,
    read_started: BootTime,
) -> ProbeResult<'a> {
    let Some(plan) = operation.route.policy.probe() else {
        return Event::Probed(ProbeOutcome::Inconclusive).into();
    };

    let probes = &operation.context.proxy.probes;
    let is_record_unchanged = match probes.try_begin(operation.claim_request.id, read_started) {
        Turn::Granted(guard) => return send_probe(operation, plan, record, wait, guard).await,
        Turn::Taken(other_probe) => other_probe.ends_inconclusive().await,
        Turn::StaleRead => false,
    };

    // `Conflict` tells the state machine that the record may have changed since it was read.
    if is_record_unchanged {
        Event::Probed(ProbeOutcome::Inconclusive).into()
    } else {
        Event::Conflict.into()
    }
}

/// Sends the probe, and converts its result for the state machine. Gives up when `shutdown_grace`
/// expires.
async fn send_probe<'a>(
    operation: &Operation<'a>,
    plan: &ProbePlan,
    record: &Record,
    wait: &WaitState,
    guard: ProbeGuard<'a>,
) -> ProbeResult<'a> {
    let shutdown = &operation.context.proxy.shutdown;
    let probed = tokio::select! {
        probed = find_proof(operation, record.first_attempt(), wait) => probed,
        () = shutdown.reached(Phase::GraceExpired) => None,
    };

    let (outcome, address) = match probed {
        Some(probed) => (
            to_outcome(operation, plan, record, probed.outcome).await,
            probed.address,
        ),
        // The process is shutting down.
        None => (ProbeOutcome::Inconclusive, None),
    };

    // A stale probe has no result to store. Its guard is dropped before the next read, or the table
    // would report that read as older than the probe, and refuse the next one.
    let guard = (outcome != ProbeOutcome::Stale).then_some(guard);
    ProbeResult {
        event: Event::Probed(outcome),
        guard,
        address,
    }
}

async fn to_outcome(
    operation: &Operation<'_>,
    plan: &ProbePlan,
    record: &Record,
    result: Result<Proof, Failure>,
) -> ProbeOutcome {
    let attempt = record.first_attempt();
    let record_id = operation.claim_request.id;
    let route = &operation.route.name;

    match result {
        Ok(Proof::Executed(_))
            if !plan.tests_state()
                && reported_failure::may_be_in(record, operation.route).await =>
        {
            tracing::warn!(
                %record_id, %route,
                "probe found the operation, but it may have failed, because its response matched \
                 outcome.unknown_if; the outcome remains unknown; add the state of a success to \
                 probe.match (docs/reference/probes.md#failed-and-pending-operations)"
            );
            ProbeOutcome::Inconclusive
        }
        Ok(Proof::Executed(replay)) => ProbeOutcome::Executed(replay),
        Ok(Proof::NotExecuted) => match reason_not_to_execute(operation, plan, attempt) {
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
        Err(Failure::Stale) => ProbeOutcome::Stale,
        Err(Failure::Overloaded(limit)) => ProbeOutcome::Overloaded(limit),
        Err(error @ (Failure::Inconclusive(_) | Failure::OtherState(_))) => {
            tracing::warn!(
                %record_id, %route, %error,
                "probe was inconclusive; the outcome remains unknown"
            );
            ProbeOutcome::Inconclusive
        }
    }
}

async fn find_proof(
    operation: &Operation<'_>,
    attempt: FirstAttempt,
    wait: &WaitState,
) -> Option<Probed> {
    let Operation { context, route, .. } = *operation;
    let proxy = &context.proxy;
    let config = &context.config;

    let subject = read_subject(operation, attempt).await?;

    let Some(permit) = config
        .probe_upstream(route)
        .acquire_permit(config.permit_share(&route.name))
        .await
    else {
        return Some(Probed {
            outcome: Err(Failure::Overloaded(Overload::UpstreamConnections)),
            control: None,
            address: None,
        });
    };

    let client = (&*context.inbound, operation.request.headers);
    let probed = run_for_client(proxy, config, client, route, subject, Some(&permit), wait).await;

    // The control's verdict is kept only for the report and the metrics. If it was "executed",
    // `probed.outcome` is already a failure.
    verification::record_control(proxy, config, route, probed.control);

    Some(probed)
}

/// Returns why a retry must not be executed although the probe did not find its operation, or
/// `None` if it may be.
fn reason_not_to_execute(
    operation: &Operation<'_>,
    plan: &ProbePlan,
    attempt: FirstAttempt,
) -> Option<&'static str> {
    if plan.settle.is_none() {
        return Some("probe.settle is not set");
    }
    if !attempt.has_sender && operation.request.select().may_select_tenant() {
        return Some(
            "the retry has a forwarded host or path that its record does not cover, so the probe \
             may have asked another tenant",
        );
    }
    if !plan.verify {
        return None;
    }

    let checks = &operation.context.proxy.verifications;
    checks.reason_to_distrust(operation.route)
}

#[must_use]
pub(crate) enum Proof {
    /// The operation was executed, and this response is to be replayed.
    Executed(StoredResponse),
    /// The operation has not been executed so far.
    NotExecuted,
}

/// Why a probe has no result. The messages contain no value from a request or response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("{0}")]
    Inconclusive(String),
    /// The probe has found the operation, and its control has passed. But the operation has failed,
    /// or has not succeeded yet.
    #[error("{0}")]
    OtherState(InconclusiveReason),
    /// See [`ProbeOutcome::Stale`].
    #[error("an address of the API failed during the probe")]
    Stale,
    #[error("a resource limit was reached")]
    Overloaded(Overload),
}

impl Failure {
    fn inconclusive(reason: &str) -> Self {
        Self::Inconclusive(reason.to_owned())
    }

    fn of_request(label: &str, cause: &str) -> Self {
        Self::Inconclusive(format!("{label}: {cause}"))
    }
}

impl From<String> for Failure {
    fn from(reason: String) -> Self {
        Self::Inconclusive(reason)
    }
}

impl From<InconclusiveReason> for Failure {
    fn from(reason: InconclusiveReason) -> Self {
        Self::Inconclusive(reason.to_string())
    }
}

struct Probed {
    outcome: Result<Proof, Failure>,
    control: Option<Control>,
    address: Option<Destination>,
}

/// Runs the probe of `route` with the credentials of `inbound`, for a retry or a verification.
/// `permit` counts its requests towards `upstream.max_connections`. A verification has none, and is
/// not counted.
async fn run_for_client(
    proxy: &Proxy,
    config: &ConfigSnapshot,
    (inbound, caller_headers): (&InboundHead, &HeaderMap),
    route: &Arc<Route>,
    subject: Subject,
    permit: Option<&UpstreamPermit>,
    wait: &WaitState,
) -> Probed {
    let rewrite = &|head| inbound.rewrite_own_request(proxy, config, head).ok();
    let upstream = config.probe_upstream(route);
    let requester = Requester {
        upstream,
        permit,
        destination: wait.destination(upstream),
        times_down: upstream.times_down(),
        is_refused: false,
        memory: &proxy.memory,
        route,
        head: &inbound.parts,
        caller_headers,
        rewrite,
        trace: None,
    };
    let mut probe = Probe::new(requester);

    let outcome = probe.run(subject).await;
    let is_stale = probe.requester.is_stale();
    let outcome = match outcome {
        Ok(Proof::NotExecuted) | Err(Failure::Inconclusive(_)) if is_stale => Err(Failure::Stale),
        outcome => outcome,
    };

    Probed {
        outcome,
        control: probe.control(),
        address: probe.requester.address(),
    }
}

/// Runs the probe of `route` as if a local client had sent `head` to the host `authority`, and adds
/// lines for the operator to `trace` that describe each step.
///
/// The requests go to `destination`, which is the route's lookup service or else the upstream.
/// Either way, their headers are rewritten with the upstream's settings, `api`.
pub(crate) async fn run_for_operator(
    api: &upstream::Settings,
    destination: &upstream::Settings,
    route: &Route,
    head: &Parts,
    authority: &str,
    subject: Subject,
    trace: &mut Vec<String>,
) -> Result<Proof, Failure> {
    // A trusted peer keeps the forwarding headers in `head`, such as `X-Forwarded-For`.
    let pseudonym = random_pseudonym();
    let hop = ClientHop {
        peer: None,
        received: &ReceivedRequest::of_headers(HeaderMap::new(), PeerKind::Trusted, &[]),
        scheme: "http",
        authority,
        pseudonym: &pseudonym,
    };
    let rewrite = &|head| headers::rewrite_request(head, &hop, RequestKind::Protected, api).ok();

    let unlimited_memory = MemoryBudget::new(u64::MAX);
    let upstream = Upstream::new(destination.clone());
    let requester = Requester {
        upstream: &upstream,
        permit: None,
        destination: Destination::Any,
        times_down: 0,
        is_refused: false,
        memory: &unlimited_memory,
        route: &Arc::new(route.clone()),
        head,
        caller_headers: &head.headers,
        rewrite,
        trace: Some(trace),
    };
    let mut probe = Probe::new(requester);

    probe.run(subject).await
}
