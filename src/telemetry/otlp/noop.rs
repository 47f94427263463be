//! No-op tracing types for builds without the `otlp` feature. They mirror the signatures of the
//! real ones in `tracer.rs` and `spans.rs`, so callers need no `cfg` attributes.

#![allow(missing_docs, reason = "the methods are documented on the real types")]

use std::time::Duration;

use http::{HeaderMap, Method, StatusCode};
use oncegate_core::idempotency::RecordId;
use tokio::time::Instant;

use super::{Collector, RequestInfo, Settings, endpoint_variable};
use crate::{
    answer::Answer,
    telemetry::{
        metrics::Sample,
        trace_context::{TraceContext, TraceId},
    },
};

/// A tracer that creates no spans.
#[derive(Clone, Debug, Default)]
pub struct Tracer(());

/// A placeholder for a request's span.
#[derive(Clone, Debug, Default)]
pub struct RequestSpan(());

/// A placeholder for the handle that creates child spans.
#[derive(Clone, Debug, Default)]
pub struct SpanParent(());

/// A placeholder for an upstream request's span.
#[derive(Clone, Debug, Default)]
pub struct UpstreamSpan(());

impl Tracer {
    /// Warns if an `OTEL_*` endpoint is set. Configuration validation already rejects
    /// `telemetry.otlp_endpoint`.
    pub fn start(_settings: &Settings, _previous: &Self) -> Self {
        if let Some(variable) = endpoint_variable() {
            tracing::warn!(
                variable,
                "trace export disabled: this binary was built without the `otlp` feature. Use a \
                 release binary or `cargo build --release --features otlp`"
            );
        }
        Self(())
    }

    pub(crate) fn collector(_settings: &Settings) -> Option<Collector> {
        None
    }

    pub fn start_request<'a>(
        &self,
        _request_info: impl FnOnce() -> RequestInfo<'a>,
    ) -> RequestSpan {
        RequestSpan(())
    }

    pub fn samples(&self) -> Vec<Sample> {
        Vec::new()
    }

    pub async fn flush(&self, _within: Duration) {}
}

impl RequestSpan {
    pub fn trace_id(&self) -> Option<TraceId> {
        None
    }

    pub fn as_parent(&self) -> SpanParent {
        SpanParent(())
    }

    pub fn link_to(&mut self, _origin: &TraceContext) {}

    pub(crate) fn end(&mut self, _answer: &Answer, _record_id: Option<RecordId>) {}
}

impl SpanParent {
    pub fn record_step(&self, _name: &'static str, _started: Instant, _value: &'static str) {}

    pub fn start_upstream(
        &self,
        _method: &Method,
        _upstream: impl FnOnce() -> (String, Option<u16>),
    ) -> UpstreamSpan {
        UpstreamSpan(())
    }

    pub fn link_context(&self) -> Option<TraceContext> {
        None
    }
}

impl UpstreamSpan {
    pub fn inject_headers(&self, _headers: &mut HeaderMap) {}

    pub fn end_with_status(&mut self, _status: StatusCode) {}

    pub fn end_with_error(&mut self, _error_type: &'static str) {}
}
