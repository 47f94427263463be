//! Collects what the stages of one request have found out. Only its [`Emitter`] writes it anywhere.

mod call_log;
mod client_ids;
mod emitter;

use std::{sync::Arc, time::Duration};

use http::StatusCode;
use oncegate_core::{idempotency::RecordId, routes::Route};

pub(crate) use self::emitter::Emitter;
pub(super) use self::{call_log::CallLog, client_ids::ClientIds};
use super::{
    observe::tally::Counters,
    reply::problem::{Problem, cause},
    request::InboundHead,
};
use crate::{
    answer::{Answer, IdempotencyStatus, ProblemType},
    fault::Cause,
    telemetry::{metrics::RouteMetrics, otlp::RequestSpan, trace_context::TraceId},
    upstream::LastAddress,
};

/// Time a request spent waiting, by cause.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Timings {
    pub(super) upload: Duration,
    /// Waiting for another request with the same key, or for an upstream that is down. It is logged
    /// as `waited_ms`.
    pub(super) waited: Duration,
    pub(super) upstream: Duration,
    pub(super) store: Duration,
}

impl Timings {
    /// Returns the time spent waiting for anything but the store, which counts as part of oncegate.
    pub(super) fn external(&self) -> Duration {
        self.upload + self.waited + self.upstream
    }
}

/// What is known about one request. Each of its stages fills in what it finds out.
#[derive(Default)]
pub(crate) struct AccessLog {
    pub(super) client_ids: ClientIds,
    /// The server span, which is inactive if the request is not traced.
    pub(super) span: RequestSpan,
    pub(super) route: Option<Arc<Route>>,
    pub(super) route_metrics: Option<Arc<RouteMetrics>>,
    /// Where the answer is counted for the report, or `None` if the request has no key.
    pub(crate) recent_answers: Option<Arc<Counters<Answer>>>,
    /// Whether the request is unprotected because `request-hash` has found no caller.
    has_no_caller: bool,
    pub(super) record_id: Option<RecordId>,
    pub(super) upstream: Option<LastAddress>,
    pub(super) is_cancellation: bool,
    /// Whether the request went to the upstream without a claim.
    pub(super) is_passed_through: bool,
    /// Whether the request was refused because of an earlier attempt.
    pub(super) is_refused_repeat: bool,
    /// Whether oncegate stopped waiting because the client had closed its side. That still produces
    /// an error response, which the answer leaves out.
    pub(super) is_abandoned: bool,
    /// The header of the response, if it has one.
    pub(super) idempotency_status: Option<IdempotencyStatus>,
    pub(super) problem: Option<ProblemType>,
    /// Why the request has its `problem` or, without one, why it is unprotected or denied.
    pub(super) cause: Option<Cause>,
    /// Time since the request's existing record was last written.
    pub(super) age: Option<Duration>,
    pub(super) timings: Timings,
    /// The size of the request body, once all of it has been buffered.
    pub(super) request_bytes: Option<usize>,
}

impl AccessLog {
    /// Records that the request is unprotected because `request-hash` has found no caller.
    pub(super) fn set_no_caller(&mut self) {
        self.has_no_caller = true;
        self.cause = Some(cause::NO_CALLER);
    }

    pub(super) fn set_problem(&mut self, problem: &Problem) {
        self.problem = Some(problem.kind);
        self.cause = problem.cause;
    }

    /// Blames the lookup if the upstream's `status` refuses a caller whom it has just accepted.
    pub(super) fn explain_refusal(&mut self, inbound: &InboundHead, status: StatusCode) {
        if inbound.is_refused_after_lookup(status) {
            self.cause = Some(cause::USED_UP_BY_LOOKUP);
        }
    }

    /// Returns what names this request in the warning about a failed upstream call.
    pub(super) fn call_log(&self) -> CallLog {
        CallLog {
            route: self.route.clone(),
            record_id: self.record_id,
            address: self.upstream.clone(),
        }
    }

    /// Returns the trace ID of the server span or, if the request is not traced, the client's.
    pub(super) fn trace_id(&self) -> Option<TraceId> {
        let of_client = self.client_ids.trace.map(|context| context.trace);
        self.span.trace_id().or(of_client)
    }
}
