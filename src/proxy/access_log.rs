//! Collects the access log line, request metrics and server span for one request.
//!
//! Keys, credentials, queries and bodies are never logged. The route template is logged instead of
//! the path, which could contain any of them, unless `log.path` is set.

use std::{net::IpAddr, sync::Arc, time::Duration};

use http::{HeaderMap, HeaderName, Method, Request, StatusCode, request::Parts};
use memchr::memmem;
use oncegate_core::{
    idempotency::{Admission, FieldSource, RecordId, Rejection, policy::KeyRules},
    routes::Route,
};
use tokio::time::Instant;

use super::{
    ConfigSnapshot, Proxy,
    reply::{IdempotencyStatus, problem::ProblemType},
    request::{InboundHead, RequestContext, client, is_trusted},
};
use crate::telemetry::{
    metrics::{RequestOutcome, RouteMetrics},
    otlp::{RequestInfo, RequestSpan, ResponseInfo},
    trace_context::{TraceContext, TraceId},
};

const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

/// The access log entry, request metrics and server span of one request. Each stage of the request
/// adds what it knows. All three are completed on drop: after the last response byte, or when the
/// client disconnects.
#[derive(Debug)]
pub(crate) struct AccessLog {
    started: Instant,
    method: Method,
    /// The start of the request's path, if `log.path` is set.
    path: Option<String>,
    /// `None` for a Unix socket peer that did not name its client.
    client: Option<IpAddr>,
    /// The client's `traceparent`, if it is valid and safe to log.
    trace: Option<TraceContext>,
    /// The server span. Inactive if the request is not traced.
    pub(super) span: RequestSpan,
    /// The client's `X-Request-Id`, if it is valid and safe to log.
    request_id: Option<String>,
    route: Option<Arc<Route>>,
    route_metrics: Arc<RouteMetrics>,
    pub(super) record_id: Option<RecordId>,
    /// Whether the request has an `Idempotency-Cancel` header.
    pub(super) is_cancellation: bool,
    /// The `outcome` label for request metrics.
    pub(super) outcome: RequestOutcome,
    idempotency_status: Option<IdempotencyStatus>,
    /// The problem type, if the response is a problem document.
    problem: Option<&'static str>,
    /// Time since the request's existing record was last written.
    pub(super) age: Option<Duration>,
    pub(super) timings: Timings,
    status: Option<StatusCode>,
    /// Response body bytes sent so far.
    bytes: u64,
}

/// Time a request spent waiting, by cause.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Timings {
    /// Waiting for the request body.
    pub(super) upload: Duration,
    /// Waiting for another request with the same key.
    pub(super) waited: Duration,
    /// Waiting for the upstream.
    pub(super) upstream: Duration,
    /// Waiting for the store.
    pub(super) store: Duration,
}

impl Timings {
    /// Returns the time spent outside the proxy and its store.
    pub(super) fn external(&self) -> Duration {
        self.upload + self.waited + self.upstream
    }

    /// Returns the part of `total` spent in the proxy and its store.
    fn overhead(&self, total: Duration) -> Duration {
        total.saturating_sub(self.external())
    }
}

impl AccessLog {
    /// Starts an entry. The request counts as unrouted in metrics until a route is set.
    pub(crate) fn new<B>(request: &Request<B>, proxy: &Proxy, peer: Option<IpAddr>) -> Self {
        let config = proxy.config.load();
        Self {
            started: Instant::now(),
            method: request.method().clone(),
            path: config
                .settings
                .log_path
                .then(|| format!("{:.1024}", request.uri().path())),
            client: client::find_address(peer, request.headers(), |address| {
                is_trusted(&config, address)
            }),
            trace: None,
            span: RequestSpan::default(),
            request_id: None,
            route: None,
            route_metrics: Arc::clone(&proxy.unrouted_metrics),
            record_id: None,
            is_cancellation: false,
            // A later stage sets the real outcome, unless the client disconnects first.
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
    pub(super) fn set_route(
        &mut self,
        route: &Arc<Route>,
        config: &ConfigSnapshot,
        InboundHead { parts, .. }: &InboundHead,
        admission: &Admission,
    ) {
        if parts.headers.contains_key(REQUEST_ID) || parts.headers.contains_key(TRACEPARENT) {
            let keys = sent_keys(&route.policy.key, parts, admission);
            self.request_id = keys
                .as_ref()
                .and_then(|keys| request_id(&parts.headers, keys));
            self.trace = keys.as_ref().and_then(|keys| trace(&parts.headers, keys));
        }
        self.route = Some(Arc::clone(route));
        self.route_metrics = Arc::clone(config.route_metrics(route));
    }

    /// Starts the server span for a protected request, if tracing is enabled.
    pub(super) fn start_span(&mut self, route: &Route, context: &RequestContext) {
        let (started, parent, parts) = (self.started, self.trace, &context.inbound.parts);
        self.span = context.config.tracer.start_request(|| RequestInfo {
            method: &parts.method,
            parent,
            route: &route.name.0,
            template: route.template(),
            is_tls: context.client.is_encrypted(),
            version: parts.version,
            started,
        });
    }

    pub(super) fn request_id(&self) -> Option<&str> {
        self.request_id.as_deref()
    }

    pub(super) fn trace_id(&self) -> Option<TraceId> {
        self.span
            .trace_id()
            .or(self.trace.map(|context| context.trace))
    }

    pub(super) fn set_problem(&mut self, problem: ProblemType, outcome: RequestOutcome) {
        self.outcome = outcome;
        self.problem = Some(problem.into());
    }

    /// Returns the problem type, if the response is a problem document.
    pub(super) fn problem_type(&self) -> Option<&'static str> {
        self.problem
    }

    /// Records an unprotected upstream call. `Execution` records protected calls itself.
    pub(super) fn record_upstream_call(&mut self, status: Option<StatusCode>, elapsed: Duration) {
        self.timings.upstream += elapsed;
        self.route_metrics
            .upstream
            .get(status.into())
            .observe(elapsed);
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

    /// Records the status and the proxy's overhead, just before the response head is sent.
    pub(crate) fn record_response(&mut self, status: StatusCode) {
        self.status = Some(status);
        self.route_metrics
            .record_outcome(self.outcome, self.timings.overhead(self.started.elapsed()));
    }

    pub(crate) fn record_body_bytes(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_add(bytes as u64);
    }

    /// Returns the `outcome` field of the log line.
    fn outcome_label(&self) -> Option<&'static str> {
        match (self.idempotency_status, self.outcome) {
            // The client disconnected, so it never received the response status.
            (_, RequestOutcome::Abandoned) => Some("abandoned"),
            (Some(idempotency_status), _) => Some(idempotency_status.as_str()),
            (None, RequestOutcome::Passthrough) => Some("unprotected"),
            // A rejected request without a key. The `problem` field gives the cause.
            (None, _) => None,
        }
    }

    fn write(&self, total: Duration, outcome: Option<&'static str>) {
        let millis = |duration: Duration| (duration.as_secs_f64() * 1e6).round() / 1e3;
        let unless_zero =
            |duration: Duration| (duration > Duration::ZERO).then(|| millis(duration));
        let route = self.route.as_ref();
        let is_abandoned = self.outcome == RequestOutcome::Abandoned;
        tracing::info!(
            target: "oncegate::access",
            client = self.client.map(tracing::field::display),
            method = %self.method,
            route = route.map_or("-", |route| &*route.name.0),
            path = self.path.as_deref().or_else(|| route?.template()),
            status = self.status.filter(|_| !is_abandoned).map(|status| status.as_u16()),
            outcome,
            problem = self.problem.filter(|_| !is_abandoned),
            cancellation = self.is_cancellation.then_some(true),
            age_seconds = self.age.map(|age| (age.as_secs_f64() * 1e3).round() / 1e3),
            record_id = self.record_id.map(tracing::field::display),
            duration_ms = millis(total),
            upstream_ms = unless_zero(self.timings.upstream),
            store_ms = unless_zero(self.timings.store),
            waited_ms = unless_zero(self.timings.waited),
            bytes = self.bytes,
            trace_id = self.trace_id().map(tracing::field::display),
            request_id = self.request_id,
            "request"
        );
    }
}

/// Returns the values that the client sent as keys, or `None` if the body may contain one that has
/// not been extracted.
fn sent_keys(rules: &KeyRules, parts: &Parts, admission: &Admission) -> Option<Vec<Vec<u8>>> {
    let mut keys = Vec::new();
    for field in rules.fields() {
        match field {
            FieldSource::Header(name) => {
                keys.extend(
                    parts
                        .headers
                        .get_all(name)
                        .iter()
                        .map(|line| line.as_bytes().to_vec()),
                );
            }
            FieldSource::Query(name) => {
                let pairs =
                    form_urlencoded::parse(parts.uri.query().unwrap_or_default().as_bytes());
                keys.extend(
                    pairs
                        .filter(|(found, _)| found == name)
                        .map(|(_, value)| value.as_bytes().to_vec()),
                );
            }
            FieldSource::Json(_)
            | FieldSource::Xml(_)
            | FieldSource::Form(_)
            | FieldSource::Body => match admission {
                Admission::Protect(key) | Admission::Shadow(Ok(key)) => {
                    keys.extend(
                        key.parts()
                            .filter(|_| !key.is_request_hash())
                            .map(|part| part.as_bytes().to_vec()),
                    );
                }
                Admission::Passthrough(_) | Admission::Reject(Rejection::KeyMissing) => {}
                Admission::Reject(_) | Admission::Shadow(Err(_)) | Admission::NeedsBody => {
                    return None;
                }
            },
        }
    }
    Some(keys)
}

/// Returns `X-Request-Id`, unless logging it would reveal the idempotency key. Some clients use one
/// value for both.
fn request_id(headers: &HeaderMap, keys: &[Vec<u8>]) -> Option<String> {
    const MAX_LENGTH: usize = 128;
    let id = headers.get(REQUEST_ID)?.to_str().ok()?;
    let is_valid =
        !id.is_empty() && id.len() <= MAX_LENGTH && id.bytes().all(|byte| byte.is_ascii_graphic());
    let min_key_length = 0;
    (is_valid && !reveals_key(id, min_key_length, keys)).then(|| id.to_owned())
}

/// Returns the client's trace context, unless logging it would reveal the idempotency key.
fn trace(headers: &HeaderMap, keys: &[Vec<u8>]) -> Option<TraceContext> {
    /// Shorter keys often occur in a random trace ID by chance.
    const MIN_KEY_LENGTH: usize = 8;
    let context = TraceContext::from_headers(headers)?;
    let text = context.to_string();
    // The format is `version-traceid-parentid-flags`. Only the two IDs can hold a key.
    let mut ids = text.split('-').skip(1).take(2);
    if ids.any(|id| reveals_key(id, MIN_KEY_LENGTH, keys)) {
        None
    } else {
        Some(context)
    }
}

/// Returns whether `value` is part of one of `keys`, or contains a key of at least `min_key_length`
/// characters. Ignores case and punctuation, because UUIDs are written both with and without
/// dashes.
fn reveals_key(value: &str, min_key_length: usize, keys: &[Vec<u8>]) -> bool {
    let normalize = |text: &[u8]| {
        let alphanumeric = text.iter().filter(|byte| byte.is_ascii_alphanumeric());
        alphanumeric.map(u8::to_ascii_lowercase).collect::<Vec<_>>()
    };
    keys.iter().any(|key| {
        let (value, key) = (normalize(value.as_bytes()), normalize(key));
        memmem::find(&key, &value).is_some()
            || (key.len() >= min_key_length && memmem::find(&value, &key).is_some())
    })
}

impl Drop for AccessLog {
    fn drop(&mut self) {
        let total = self.started.elapsed();
        if self.status.is_none() {
            self.outcome = RequestOutcome::Abandoned;
            self.route_metrics
                .record_outcome(RequestOutcome::Abandoned, self.timings.overhead(total));
        }
        self.route_metrics
            .durations
            .get(self.outcome)
            .observe(total);
        let outcome = self.outcome_label();
        self.write(total, outcome);
        let is_abandoned = self.outcome == RequestOutcome::Abandoned;
        self.span.end(|| ResponseInfo {
            status: self.status.filter(|_| !is_abandoned),
            outcome,
            problem: self.problem.filter(|_| !is_abandoned),
            record_id: self.record_id,
        });
    }
}
