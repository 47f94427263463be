//! The spans of a protected request and their attributes.
//!
//! ```text
//! SERVER "POST create-payment"   from the request headers to the last response byte
//! ├─ INTERNAL "claim"            claiming the key, including any wait
//! ├─ CLIENT "POST"               the upstream request; parent of the upstream's own spans
//! └─ INTERNAL "finish"           storing the outcome; can outlive the server span
//! ```
//!
//! Attributes follow the stable HTTP semantic conventions, plus `oncegate.*`. They omit data that
//! could identify a caller: keys, credentials, client addresses, queries and paths (the route
//! template is used instead).

use std::time::SystemTime;

use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Version};
use oncegate_core::idempotency::{RecordId, message::request::filter_headers};
use opentelemetry::{
    Context, KeyValue, SpanId, TraceFlags, TraceId as OtelTraceId,
    trace::{
        Span as _, SpanContext, SpanKind, Status, TraceContextExt as _, TraceState, Tracer as _,
    },
};
use opentelemetry_sdk::trace::{SdkTracer, Span};
use tokio::time::Instant;

use super::RequestInfo;
use crate::{
    answer::Answer,
    telemetry::trace_context::{TRACEPARENT, TraceContext, TraceId},
};

const TRACESTATE: HeaderName = HeaderName::from_static("tracestate");

/// The server span of a request. A no-op if tracing is disabled.
#[derive(Debug, Default)]
pub struct RequestSpan(Option<Box<RequestSpanInner>>);

#[derive(Debug)]
struct RequestSpanInner {
    span: Span,
    as_parent: SpanParentInner,
}

/// A handle for creating child spans, which can outlive the request. A no-op if tracing is
/// disabled.
#[derive(Clone, Debug, Default)]
pub struct SpanParent(Option<Box<SpanParentInner>>);

#[derive(Clone, Debug)]
struct SpanParentInner {
    tracer: SdkTracer,
    span: SpanContext,
    /// Whether the span continues the client's trace, in which case `tracestate` is forwarded.
    continues_trace: bool,
}

/// The client span of an upstream request, ended on drop. A no-op if tracing is disabled.
#[derive(Debug, Default)]
pub struct UpstreamSpan(Option<Box<UpstreamSpanInner>>);

#[derive(Debug)]
struct UpstreamSpanInner {
    span: Span,
    continues_trace: bool,
}

impl RequestSpan {
    pub(super) fn start(tracer: &SdkTracer, request: &RequestInfo<'_>) -> Self {
        let continues_trace = request.parent.is_some();
        let context = match &request.parent {
            Some(parent) => Context::new().with_remote_span_context(to_span_context(parent)),
            None => Context::new(),
        };

        let method = method_attribute(request.method);
        let scheme = if request.is_tls { "https" } else { "http" };
        let version = version_attribute(request.version);
        let mut attributes = vec![
            KeyValue::new("http.request.method", method),
            KeyValue::new("url.scheme", scheme),
            KeyValue::new("network.protocol.version", version),
            KeyValue::new("oncegate.route", request.route.to_owned()),
        ];
        if let Some(template) = request.template {
            attributes.push(KeyValue::new("http.route", template.to_owned()));
        }

        let builder = tracer
            .span_builder(format!("{} {}", method_span_name(method), request.route))
            .with_kind(SpanKind::Server)
            .with_start_time(to_system_time(request.started))
            .with_attributes(attributes);
        let span = tracer.build_with_context(builder, &context);

        let as_parent = SpanParentInner {
            tracer: tracer.clone(),
            span: span.span_context().clone(),
            continues_trace,
        };
        Self(Some(Box::new(RequestSpanInner { span, as_parent })))
    }

    /// Returns the trace ID, if tracing is enabled.
    pub fn trace_id(&self) -> Option<TraceId> {
        let inner = self.0.as_ref()?;
        let trace_id = inner.as_parent.span.trace_id();
        Some(TraceId(trace_id.to_bytes()))
    }

    /// Returns a handle for creating child spans.
    pub fn as_parent(&self) -> SpanParent {
        match &self.0 {
            Some(inner) => SpanParent(Some(Box::new(inner.as_parent.clone()))),
            None => SpanParent(None),
        }
    }

    /// Links a replay's span to `origin`, the [`SpanParent::link_context`] of the original request.
    pub fn link_to(&mut self, origin: &TraceContext) {
        if let Some(inner) = &mut self.0 {
            inner.span.add_link(to_span_context(origin), Vec::new());
        }
    }

    /// Ends the span after the response has been sent or the client has disconnected.
    pub(crate) fn end(&mut self, answer: &Answer, record_id: Option<RecordId>) {
        let Some(mut inner) = self.0.take() else {
            return;
        };
        if !inner.span.is_recording() {
            return;
        }

        let span = &mut inner.span;
        if let Some(status) = answer.status {
            set_status(span, status, status.is_server_error());
        }
        span.set_attribute(KeyValue::new("oncegate.outcome", answer.logged_outcome()));
        if let Some(problem) = answer.logged_problem() {
            span.set_attribute(KeyValue::new("oncegate.problem", problem));
        }
        if let Some(record_id) = record_id {
            span.set_attribute(KeyValue::new("oncegate.record_id", record_id.to_string()));
        }

        span.end();
    }
}

impl SpanParent {
    /// Records the child span `name` (`claim` or `finish`) from `started` until now. `value` says
    /// how that step ended, and becomes the attribute `oncegate.<name>`.
    pub fn record_step(&self, name: &'static str, started: Instant, value: &'static str) {
        let Some(inner) = self.if_sampled() else {
            return;
        };

        let started = to_system_time(started);
        let attributes = vec![KeyValue::new(format!("oncegate.{name}"), value)];
        let mut span = inner.start(name.to_owned(), SpanKind::Internal, started, attributes);
        span.end();
    }

    /// Starts the span for an upstream request. `upstream` returns its host and port.
    pub fn start_upstream(
        &self,
        method: &Method,
        upstream: impl FnOnce() -> (String, Option<u16>),
    ) -> UpstreamSpan {
        // Even an unsampled request needs this span, because it supplies `traceparent`.
        let Some(inner) = &self.0 else {
            return UpstreamSpan(None);
        };

        let method = method_attribute(method);
        let (address, port) = upstream();
        let mut attributes = vec![
            KeyValue::new("http.request.method", method),
            KeyValue::new("server.address", address),
        ];
        if let Some(port) = port {
            attributes.push(KeyValue::new("server.port", i64::from(port)));
        }

        let span = inner.start(
            method_span_name(method).to_owned(),
            SpanKind::Client,
            SystemTime::now(),
            attributes,
        );
        UpstreamSpan(Some(Box::new(UpstreamSpanInner {
            span,
            continues_trace: inner.continues_trace,
        })))
    }

    /// Returns this request's trace context, so that the spans of later replays can link to it.
    /// Returns `None` if the span is not sampled.
    pub fn link_context(&self) -> Option<TraceContext> {
        let inner = self.if_sampled()?;
        Some(to_trace_context(&inner.span))
    }

    fn if_sampled(&self) -> Option<&SpanParentInner> {
        self.0.as_deref().filter(|inner| inner.span.is_sampled())
    }
}

impl SpanParentInner {
    fn start(
        &self,
        name: String,
        kind: SpanKind,
        at: SystemTime,
        attributes: Vec<KeyValue>,
    ) -> Span {
        let builder = self
            .tracer
            .span_builder(name)
            .with_kind(kind)
            .with_start_time(at)
            .with_attributes(attributes);

        // Despite its name, this call only sets the parent from its IDs. The parent is local, but
        // its `Span` may already have ended.
        let context = Context::new().with_remote_span_context(self.span.clone());
        self.tracer.build_with_context(builder, &context)
    }
}

impl UpstreamSpan {
    /// Sets `traceparent` to this span. Removes `tracestate` unless the client's trace is continued
    /// (W3C Trace Context §3.3).
    pub fn inject_headers(&self, headers: &mut HeaderMap) {
        let Some(inner) = &self.0 else { return };

        let context = to_trace_context(inner.span.span_context());
        let Ok(traceparent) = HeaderValue::from_str(&context.to_string()) else {
            return;
        };

        if !inner.continues_trace && headers.contains_key(TRACESTATE) {
            // `HeaderMap::remove` would change the order of the other headers.
            *headers = filter_headers(headers, |name| name != TRACESTATE);
        }

        // If the header map is full, send the request without `traceparent` instead of failing it.
        let _ = headers.try_insert(TRACEPARENT, traceparent);
    }

    /// Ends the span with the upstream's status. 4xx and 5xx are marked as errors.
    pub fn end_with_status(&mut self, status: StatusCode) {
        let Some(inner) = &mut self.0 else { return };

        let is_error = status.is_client_error() || status.is_server_error();
        set_status(&mut inner.span, status, is_error);
        inner.span.end();
    }

    /// Ends the span after a missing or incomplete response.
    pub fn end_with_error(&mut self, error_type: &'static str) {
        let Some(inner) = &mut self.0 else { return };
        inner
            .span
            .set_attribute(KeyValue::new("error.type", error_type));
        inner.span.set_status(Status::error(""));
        inner.span.end();
    }
}

fn set_status(span: &mut Span, status: StatusCode, is_error: bool) {
    span.set_attribute(KeyValue::new(
        "http.response.status_code",
        i64::from(status.as_u16()),
    ));
    if is_error {
        span.set_attribute(KeyValue::new("error.type", status.as_str().to_owned()));
        span.set_status(Status::error(""));
    }
}

fn to_span_context(context: &TraceContext) -> SpanContext {
    let flags = if context.sampled {
        TraceFlags::SAMPLED
    } else {
        TraceFlags::default()
    };
    let trace = OtelTraceId::from_bytes(context.trace.0);
    let span = SpanId::from_bytes(context.parent);

    let is_remote = true;
    SpanContext::new(trace, span, flags, is_remote, TraceState::default())
}

fn to_trace_context(span: &SpanContext) -> TraceContext {
    TraceContext {
        trace: TraceId(span.trace_id().to_bytes()),
        parent: span.span_id().to_bytes(),
        sampled: span.is_sampled(),
    }
}

fn to_system_time(instant: Instant) -> SystemTime {
    let now = SystemTime::now();
    now.checked_sub(instant.elapsed()).unwrap_or(now)
}

/// Maps nonstandard methods to `_OTHER`, as the HTTP semantic conventions require to bound
/// cardinality.
fn method_attribute(method: &Method) -> &'static str {
    const KNOWN: [&str; 9] = [
        "GET", "HEAD", "POST", "PUT", "DELETE", "CONNECT", "OPTIONS", "TRACE", "PATCH",
    ];
    KNOWN
        .into_iter()
        .find(|known| *known == method.as_str())
        .unwrap_or("_OTHER")
}

/// Returns the method as a span's name has it. The conventions use `HTTP` there for `_OTHER`.
fn method_span_name(method: &'static str) -> &'static str {
    if method == "_OTHER" { "HTTP" } else { method }
}

fn version_attribute(version: Version) -> &'static str {
    match version {
        Version::HTTP_2 => "2",
        Version::HTTP_10 => "1.0",
        _ => "1.1",
    }
}
