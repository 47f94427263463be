//! No-op tracing types for builds without the `otlp` feature. They mirror the signatures of the
//! real ones.

#![allow(missing_docs, reason = "the methods are documented on the real types")]

use std::time::Duration;

use http::{HeaderMap, Method, StatusCode};
use tokio::time::Instant;

use super::{RequestInfo, ResponseInfo, Settings, endpoint_variable};
use crate::telemetry::{
    metrics::Sample,
    trace_context::{TraceContext, TraceId},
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
    pub fn start(_: &Settings, _: &Self) -> Self {
        if let Some(variable) = endpoint_variable() {
            tracing::warn!(
                variable,
                "trace export disabled: this binary was built without the `otlp` feature. Use a \
                 release binary or `cargo build --release --features otlp`"
            );
        }
        Self(())
    }

    pub fn start_request<'a>(&self, _: impl FnOnce() -> RequestInfo<'a>) -> RequestSpan {
        RequestSpan(())
    }

    pub fn samples(&self) -> Vec<Sample> {
        Vec::new()
    }

    pub async fn flush(&self, _: Duration) {}
}

impl RequestSpan {
    pub fn trace_id(&self) -> Option<TraceId> {
        None
    }

    pub fn as_parent(&self) -> SpanParent {
        SpanParent(())
    }

    pub fn link_to(&mut self, _: &TraceContext) {}

    pub fn end(&mut self, _: impl FnOnce() -> ResponseInfo) {}
}

impl SpanParent {
    pub fn record_step(&self, _: &'static str, _: Instant, _: &'static str) {}

    pub fn start_upstream(
        &self,
        _: &Method,
        _: impl FnOnce() -> (String, Option<u16>),
    ) -> UpstreamSpan {
        UpstreamSpan(())
    }

    pub fn link_context(&self) -> Option<TraceContext> {
        None
    }
}

impl UpstreamSpan {
    pub fn inject_headers(&self, _: &mut HeaderMap) {}

    pub fn end_with_status(&mut self, _: StatusCode) {}

    pub fn end_with_error(&mut self, _: &'static str) {}
}
