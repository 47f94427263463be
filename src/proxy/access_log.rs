//! Collects the access log line, request metrics and server span for one request.
//!
//! Idempotency keys, credentials, queries and bodies are never logged. A path can contain secrets
//! too, so unless `log.path` is set, the line has the route's template instead, such as
//! `/orders/{id}`. Some clients use their idempotency key as a request ID or trace ID too, so those
//! IDs are logged only if they do not reveal the key.
//!
//! Here an *outcome* is how the request ended for its client, and not what its record stores. The
//! metrics label it with a [`RequestOutcome`]. The log line and the span mostly use the response's
//! `Idempotency-Status` instead. In all three, `abandoned` means that the client has disconnected.

mod client_ids;

use std::{net::IpAddr, sync::Arc, time::Duration};

use http::{Method, Request, StatusCode};
use oncegate_core::{
    idempotency::{Admission, RecordId},
    routes::Route,
};
use tokio::time::Instant;

use self::client_ids::ClientIds;
use super::{
    ConfigSnapshot, Proxy,
    reply::{IdempotencyStatus, problem::ProblemType},
    request::{InboundHead, RequestContext, client, is_trusted},
};
use crate::telemetry::{
    metrics::{RequestOutcome, RouteMetrics},
    otlp::{RequestInfo, RequestSpan, ResponseInfo},
    trace_context::TraceId,
};

/// A longer path is cut to this many characters.
const MAX_PATH_LENGTH: usize = 1024;

/// Time a request spent waiting, by cause.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Timings {
    /// Waiting for the request body.
    pub(super) upload: Duration,
    /// Waiting for another request with the same key. It is logged as `waited_ms`.
    pub(super) waited: Duration,
    /// Waiting for the upstream.
    pub(super) upstream: Duration,
    /// Waiting for the store.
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
    started: Instant,
    method: Method,
    /// The start of the request's path, if `log.path` is set.
    path: Option<String>,
    /// The client's address. It is `None` if the request came over a Unix socket, and no header
    /// gives the address.
    client: Option<IpAddr>,
    /// The client's request ID and trace context, as far as they are safe to log.
    client_ids: ClientIds,
    /// The server span, which is inactive if the request is not traced.
    pub(super) span: RequestSpan,
    route: Option<Arc<Route>>,
    route_metrics: Arc<RouteMetrics>,
    pub(super) record_id: Option<RecordId>,
    /// Whether the request has an `Idempotency-Cancel` header.
    pub(super) is_cancellation: bool,
    /// The `outcome` label of the request metrics. It starts as `Abandoned`, because a disconnect
    /// can drop the request at any point. Every other ending overwrites it.
    pub(super) outcome: RequestOutcome,
    /// The value for the response's `Idempotency-Status` header, such as `replayed`.
    idempotency_status: Option<IdempotencyStatus>,
    /// The problem type, if the response is one of oncegate's own errors (RFC 9457).
    problem: Option<&'static str>,
    /// Time since the request's existing record was last written.
    pub(super) age: Option<Duration>,
    pub(super) timings: Timings,
    /// The response status, once the response head is ready.
    status: Option<StatusCode>,
    /// Response body bytes sent so far.
    bytes: u64,
}

impl AccessLog {
    /// Starts an entry. The request counts as unrouted in metrics until a route is set.
    pub(crate) fn new<B>(request: &Request<B>, proxy: &Proxy, peer: Option<IpAddr>) -> Self {
        let config = proxy.config.load();
        let started = Instant::now();

        let path = if config.settings.log_path {
            Some(format!("{:.MAX_PATH_LENGTH$}", request.uri().path()))
        } else {
            None
        };
        let is_trusted_proxy = |address| is_trusted(&config, address);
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
            record_id: None,
            is_cancellation: false,
            outcome: RequestOutcome::Abandoned,
            idempotency_status: None,
            problem: None,
            age: None,
            timings: Timings::default(),
            status: None,
            bytes: 0,
        }
    }

    /// Records the matched route, the request ID and the trace ID. Omits an ID that would reveal
    /// the idempotency key.
    ///
    /// `admission` is the decision to protect, reject or just forward the request, and holds the
    /// key if one was found. If the route or the key depends on the body, this function is called
    /// twice: before and after the body is read.
    pub(super) fn set_route(
        &mut self,
        route: &Arc<Route>,
        config: &ConfigSnapshot,
        inbound: &InboundHead,
        admission: &Admission,
    ) {
        self.route = Some(Arc::clone(route));
        self.route_metrics = Arc::clone(config.route_metrics(route));

        if client_ids::has_any(&inbound.parts.headers) {
            self.client_ids = ClientIds::loggable(&route.policy.key, &inbound.parts, admission);
        }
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

    pub(super) fn set_problem(&mut self, problem: ProblemType, outcome: RequestOutcome) {
        self.outcome = outcome;
        self.problem = Some(problem.into());
    }

    /// Returns the problem type, if the response is a problem document.
    pub(super) fn problem_type(&self) -> Option<&'static str> {
        self.problem
    }

    /// Records the duration of an unprotected request's upstream call. A protected request does not
    /// use this: its call can outlive this entry, so the execution's task records the metric.
    pub(super) fn record_upstream_call(&mut self, status: Option<StatusCode>, elapsed: Duration) {
        self.timings.upstream += elapsed;

        let histogram = self.route_metrics.upstream.get(status.into());
        histogram.observe(elapsed);
    }

    pub(super) fn set_idempotency_status(&mut self, idempotency_status: IdempotencyStatus) {
        self.idempotency_status = Some(idempotency_status);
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

        let overhead = self.timings.overhead(self.started.elapsed());
        self.route_metrics.record_outcome(self.outcome, overhead);
    }

    pub(crate) fn record_body_bytes(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_add(bytes as u64);
    }

    /// Returns the `outcome` field of the log line and the span, which is usually the response's
    /// `Idempotency-Status`.
    fn logged_outcome(&self) -> Option<&'static str> {
        if self.outcome == RequestOutcome::Abandoned {
            return Some("abandoned");
        }

        match self.idempotency_status {
            Some(idempotency_status) => Some(idempotency_status.as_str()),
            None if self.outcome == RequestOutcome::Passthrough => Some("unprotected"),
            // The request had no key and was rejected. The `problem` field gives the cause.
            None => None,
        }
    }

    /// Returns the `path` field of the log line: the request's path if `log.path` is set, and
    /// otherwise the route's template.
    fn logged_path(&self) -> Option<&str> {
        match &self.path {
            Some(path) => Some(path),
            None => self.route.as_ref()?.template(),
        }
    }

    /// Writes the log line. Fields that are `None` are omitted.
    fn write(&self, total: Duration) {
        tracing::info!(
            target: "oncegate::access",
            client = self.client.map(tracing::field::display),
            method = %self.method,
            route = self.route.as_ref().map_or("-", |route| &*route.name.0),
            path = self.logged_path(),
            status = self.status.map(|status| status.as_u16()),
            outcome = self.logged_outcome(),
            problem = self.problem,
            cancellation = self.is_cancellation.then_some(true),
            age_seconds = self.age.map(seconds),
            record_id = self.record_id.map(tracing::field::display),
            duration_ms = millis(total),
            upstream_ms = millis_unless_zero(self.timings.upstream),
            store_ms = millis_unless_zero(self.timings.store),
            waited_ms = millis_unless_zero(self.timings.waited),
            bytes = self.bytes,
            trace_id = self.trace_id().map(tracing::field::display),
            request_id = self.client_ids.request_id,
            "request"
        );
    }
}

impl Drop for AccessLog {
    fn drop(&mut self) {
        let total = self.started.elapsed();

        // If the client has disconnected before `record_response`, the request is not counted yet.
        if self.status.is_none() {
            self.outcome = RequestOutcome::Abandoned;
            let overhead = self.timings.overhead(total);
            self.route_metrics.record_outcome(self.outcome, overhead);
        }
        let histogram = self.route_metrics.durations.get(self.outcome);
        histogram.observe(total);

        // A disconnect during the upload still produces an error response. The client never
        // receives that response, so its status and problem type are left out.
        if self.outcome == RequestOutcome::Abandoned {
            self.status = None;
            self.problem = None;
        }
        self.write(total);

        let outcome = self.logged_outcome();
        self.span.end(|| ResponseInfo {
            status: self.status,
            outcome,
            problem: self.problem,
            record_id: self.record_id,
        });
    }
}

/// Returns `duration` in seconds, with three decimals.
fn seconds(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 1e3).round() / 1e3
}

/// Returns `duration` in milliseconds, with three decimals.
fn millis(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 1e6).round() / 1e3
}

fn millis_unless_zero(duration: Duration) -> Option<f64> {
    if duration.is_zero() {
        None
    } else {
        Some(millis(duration))
    }
}
