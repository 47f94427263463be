//! Collects the access log line, request metrics, recent answer and server span for one request.
//!
//! Idempotency keys, credentials, queries and bodies are never logged. A path can contain secrets
//! too, so unless `log.path` is set, the line has the route's template instead, such as
//! `/orders/{id}`.

mod call_log;
mod client_ids;

use std::{net::IpAddr, sync::Arc, time::Duration};

use http::{HeaderMap, Method, Request, StatusCode};
use oncegate_core::{
    idempotency::{Admission, PassthroughReason, RecordId, Rejection},
    routes::Route,
};
use tokio::time::Instant;

pub(super) use self::call_log::CallLog;
use self::client_ids::{ClientIds, has_client_ids};
use super::{
    ConfigSnapshot, Proxy, Settings,
    observe::tally::Counters,
    reply::problem::{Problem, cause},
    request::{InboundHead, RequestContext, client},
};
use crate::{
    answer::{Answer, IdempotencyStatus, ProblemType},
    fault::Cause,
    telemetry::{
        metrics::RouteMetrics,
        otlp::{RequestInfo, RequestSpan},
        timestamp,
        trace_context::TraceId,
    },
    upstream::LastAddress,
};

const TARGET: &str = "oncegate::access";

/// A longer path is cut to this many characters.
const MAX_PATH_LENGTH: usize = 1024;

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

    /// Returns the part of `total` that oncegate has added: its own work and that of its store.
    fn overhead(&self, total: Duration) -> Duration {
        total.saturating_sub(self.external())
    }
}

/// The access log entry, request metrics and server span of one request. Each stage of the request
/// adds what it knows. All three are completed on drop: after the last response byte, or when the
/// client disconnects.
#[derive(Debug)]
pub(crate) struct AccessLog {
    pub(super) started: Instant,
    method: Method,
    /// The start of the request's path, if `log.path` is set.
    path: Option<String>,
    /// The client's address. It is `None` if the request came over a Unix socket, and no header
    /// gives the address.
    client: Option<IpAddr>,
    client_ids: ClientIds,
    /// The server span, which is inactive if the request is not traced.
    pub(super) span: RequestSpan,
    route: Option<Arc<Route>>,
    route_metrics: Arc<RouteMetrics>,
    /// Where the answer is counted, or `None` if the request has no key.
    recent_answers: Option<Arc<Counters<Answer>>>,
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
    problem: Option<ProblemType>,
    /// Why the request has its `problem` or, without one, why it is unprotected or denied.
    pub(super) cause: Option<Cause>,
    /// Time since the request's existing record was last written.
    pub(super) age: Option<Duration>,
    pub(super) timings: Timings,
    /// The response status, once the response head is ready.
    status: Option<StatusCode>,
    /// Whether the client had closed its side before the response began.
    pub(crate) client_closed: bool,
    /// The size of the request body, once all of it has been buffered.
    pub(super) request_bytes: Option<usize>,
    /// Response body bytes sent so far.
    bytes: u64,
}

impl AccessLog {
    /// Starts an entry. The request counts as unrouted in metrics until a route is set.
    pub(crate) fn new<B>(request: &Request<B>, proxy: &Proxy, peer: Option<IpAddr>) -> Self {
        let config = proxy.config.load();
        let started = Instant::now();

        let path = config
            .settings
            .log_path
            .then(|| format!("{:.MAX_PATH_LENGTH$}", request.uri().path()));
        let is_trusted_proxy = |address| config.settings.trusts(address);
        let client = client::find_address(peer, request.headers(), is_trusted_proxy);

        Self {
            started,
            method: request.method().clone(),
            path,
            client,
            client_ids: ClientIds::default(),
            span: RequestSpan::default(),
            route: None,
            route_metrics: Arc::clone(&proxy.unrouted_metrics),
            recent_answers: None,
            has_no_caller: false,
            record_id: None,
            upstream: None,
            is_cancellation: false,
            is_passed_through: false,
            is_refused_repeat: false,
            is_abandoned: false,
            idempotency_status: None,
            problem: None,
            cause: None,
            age: None,
            timings: Timings::default(),
            status: None,
            client_closed: false,
            request_bytes: None,
            bytes: 0,
        }
    }

    /// Returns whether the log level lets the line be written.
    pub(crate) fn is_enabled() -> bool {
        tracing::enabled!(target: TARGET, tracing::Level::INFO)
    }

    /// Records the route, and the client's IDs unless they would reveal the key. If the route or
    /// the key depends on the body, this is called again once that has been read.
    pub(super) fn set_route(
        &mut self,
        route: &Arc<Route>,
        config: &ConfigSnapshot,
        inbound: &InboundHead,
        admission: &Admission,
    ) {
        self.route = Some(Arc::clone(route));
        self.route_metrics = Arc::clone(config.route_metrics(route));

        if has_client_ids(&inbound.parts.headers) {
            self.client_ids = ClientIds::loggable(&route.policy.key, &inbound.parts, admission);
        }
    }

    /// Decides whether the request counts as a recent answer of `route` when it ends. This replaces
    /// an earlier decision.
    pub(super) fn set_admission(
        &mut self,
        route: &Route,
        config: &ConfigSnapshot,
        headers: &HeaderMap,
        admission: &Admission,
    ) {
        let is_counted = is_counted(admission, &config.settings, headers);
        self.recent_answers = is_counted.then(|| Arc::clone(config.recent_answers(route)));
    }

    /// Records that the request is unprotected because `request-hash` has found no caller.
    pub(super) fn set_no_caller(&mut self) {
        self.has_no_caller = true;
        self.cause = Some(cause::NO_CALLER);
    }

    /// Records that a drill has got a simulated error. That is neither an unknown outcome nor a
    /// client's fault, so the report leaves it out.
    pub(super) fn set_simulated(&mut self) {
        self.problem = Some(ProblemType::CancelUnsupported);
        self.cause = Some(cause::DRILL);
        self.recent_answers = None;
    }

    /// Returns whether the request counts as a recent answer. One that is passed through does so if
    /// it has a header from which any route reads its key, or if its hash lacks only a caller.
    pub(crate) fn is_counted(&self) -> bool {
        self.recent_answers.is_some()
    }

    /// Starts the server span for a protected request, if tracing is enabled.
    pub(super) fn start_span(&mut self, route: &Route, context: &RequestContext) {
        let request = &context.inbound.parts;
        self.span = context.config.tracer.start_request(|| RequestInfo {
            method: &request.method,
            parent: self.client_ids.trace,
            route: &route.name.0,
            template: route.template(),
            is_tls: context.client.is_encrypted(),
            version: request.version,
            started: self.started,
        });
    }

    /// Returns what names this request in the warning about a failed upstream call.
    pub(super) fn call_log(&self) -> CallLog {
        CallLog {
            route: self.route.clone(),
            record_id: self.record_id,
            address: self.upstream.clone(),
        }
    }

    pub(super) fn request_id(&self) -> Option<&str> {
        self.client_ids.request_id.as_deref()
    }

    /// Returns the trace ID of the server span or, if the request is not traced, the client's.
    pub(super) fn trace_id(&self) -> Option<TraceId> {
        if let Some(id) = self.span.trace_id() {
            return Some(id);
        }
        self.client_ids.trace.map(|context| context.trace)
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

    /// Records the duration of an unprotected request's upstream call. A protected request does not
    /// use this: its call can outlive this entry, so the execution's task records the metric.
    pub(super) fn record_upstream_call(&mut self, status: Option<StatusCode>, elapsed: Duration) {
        self.timings.upstream += elapsed;

        let histogram = self.route_metrics.upstream.get(status.into());
        histogram.observe(elapsed);
    }

    /// Returns whether the idempotency rules produced the response, as opposed to forwarding the
    /// request unchanged.
    pub(crate) fn is_protected(&self) -> bool {
        self.idempotency_status
            .is_some_and(|status| status != IdempotencyStatus::Unprotected)
    }

    /// Records the status, and counts the request's outcome and overhead in the metrics. It is
    /// called just before the response head is sent.
    pub(crate) fn record_response(&mut self, status: StatusCode) {
        self.status = Some(status);

        let answer = self.answer();
        let overhead = self.timings.overhead(self.started.elapsed());
        self.route_metrics.record_answer(&answer, overhead);
    }

    pub(crate) fn has_response(&self) -> bool {
        self.status.is_some()
    }

    pub(crate) fn record_body_bytes(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_add(bytes as u64);
    }

    fn answer(&self) -> Answer {
        if self.status.is_none() || self.is_abandoned {
            return Answer {
                client_closed: self.client_closed,
                ..Answer::default()
            };
        }

        let outcome = match self.idempotency_status {
            Some(header) => header,
            None if self.problem.is_some() && !self.is_passed_through => {
                IdempotencyStatus::NotExecuted
            }
            None => IdempotencyStatus::Unprotected,
        };
        Answer {
            status: self.status,
            outcome: Some(outcome),
            problem: self.problem,
            cause: self.cause,
            client_closed: self.client_closed,
            is_protected: self.is_protected(),
            repeat: self.is_refused_repeat || outcome == IdempotencyStatus::Replayed,
            has_no_caller: self.has_no_caller,
        }
    }

    fn logged_path(&self) -> Option<&str> {
        match &self.path {
            Some(path) => Some(path),
            None => self.route.as_ref()?.template(),
        }
    }

    fn write(&self, answer: &Answer, total: Duration) {
        tracing::info!(
            target: TARGET,
            client = self.client.map(tracing::field::display),
            method = %self.method,
            route = self.route.as_ref().map_or("-", |route| &*route.name.0),
            path = self.logged_path(),
            status = answer.status.map(|status| status.as_u16()),
            outcome = answer.logged_outcome(),
            problem = answer.logged_problem(),
            cause = answer.cause.map(Cause::text).as_deref(),
            cancellation = self.is_cancellation.then_some(true),
            age_seconds = self.age.map(seconds),
            record_id = self.record_id.map(tracing::field::display),
            upstream = self.upstream.as_ref().and_then(LastAddress::get).as_deref(),
            duration_ms = millis(total),
            upstream_ms = millis_unless_zero(self.timings.upstream),
            store_ms = millis_unless_zero(self.timings.store),
            waited_ms = millis_unless_zero(self.timings.waited),
            request_bytes = self.request_bytes,
            bytes = self.bytes,
            client_closed = self.client_closed.then_some(true),
            trace_id = self.trace_id().map(tracing::field::display),
            request_id = self.client_ids.request_id,
            "request"
        );
    }
}

impl Drop for AccessLog {
    fn drop(&mut self) {
        let total = self.started.elapsed();
        let answer = self.answer();

        // If the client has disconnected before `record_response`, the request is not counted yet.
        if self.status.is_none() {
            let overhead = self.timings.overhead(total);
            self.route_metrics.record_answer(&answer, overhead);
        }
        self.route_metrics.record_duration(&answer, total);

        if let Some(recent_answers) = &self.recent_answers {
            recent_answers.add(answer, timestamp::now());
        }

        self.write(&answer, total);
        self.span.end(&answer, self.record_id);
    }
}

/// Returns whether a request has a key, may have one in a body that has not been parsed, would have
/// one if it had a caller, or is refused. Only those are counted.
fn is_counted(admission: &Admission, settings: &Settings, headers: &HeaderMap) -> bool {
    match admission {
        Admission::Protect(_)
        | Admission::Reject(_)
        | Admission::NeedsBody
        | Admission::Passthrough(PassthroughReason::NoCaller)
        | Admission::Shadow(Ok(_) | Err(Rejection::KeyInvalid(_))) => true,
        Admission::Passthrough(_) | Admission::Shadow(Err(_)) => settings.has_key_header(headers),
    }
}

fn seconds(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 1e3).round() / 1e3
}

fn millis(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 1e6).round() / 1e3
}

fn millis_unless_zero(duration: Duration) -> Option<f64> {
    (!duration.is_zero()).then(|| millis(duration))
}
