//! No-op tracing types for builds without the `otlp` feature. They mirror the signatures of the real ones.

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
    /// Warns if an `OTEL_*` endpoint is set. Configuration validation already rejects `telemetry.otlp_endpoint`.
    pub fn start(_: &Settings, _: &Self) -> Self {
        if let Some(variable) = endpoint_variable() {
            tracing::warn!(
                variable,
                "trace export disabled: this binary was built without the `otlp` feature. Use the container image or \
                 `cargo build --release --features otlp`"
            );
        }
        Self(())
    }

    /// Returns a no-op span.
    #[inline]
    pub fn start_request<'a>(&self, _: impl FnOnce() -> RequestInfo<'a>) -> RequestSpan {
        RequestSpan(())
    }

    /// Returns no samples.
    pub fn samples(&self) -> Vec<Sample> {
        Vec::new()
    }

    /// Returns immediately.
    pub async fn flush(&self, _: Duration) {}
}

impl RequestSpan {
    /// Always returns `None`.
    #[inline]
    pub fn trace_id(&self) -> Option<TraceId> {
        None
    }

    /// Returns a no-op handle.
    #[inline]
    pub fn as_parent(&self) -> SpanParent {
        SpanParent(())
    }

    /// Does nothing.
    #[inline]
    pub fn link_to(&mut self, _: &TraceContext) {}

    /// Does nothing.
    #[inline]
    pub fn end(&mut self, _: impl FnOnce() -> ResponseInfo) {}
}

impl SpanParent {
    /// Does nothing.
    #[inline]
    pub fn record_step(&self, _: &'static str, _: Instant, _: &'static str) {}

    /// Returns a no-op span.
    #[inline]
    pub fn start_upstream(&self, _: &Method, _: impl FnOnce() -> (String, Option<u16>)) -> UpstreamSpan {
        UpstreamSpan(())
    }

    /// Always returns `None`.
    #[inline]
    pub fn link_context(&self) -> Option<TraceContext> {
        None
    }
}

impl UpstreamSpan {
    /// Leaves the headers unchanged.
    #[inline]
    pub fn inject_headers(&self, _: &mut HeaderMap) {}

    /// Does nothing.
    #[inline]
    pub fn end_with_status(&mut self, _: StatusCode) {}

    /// Does nothing.
    #[inline]
    pub fn end_with_error(&mut self, _: &'static str) {}
}
