//! Exports OpenTelemetry traces of protected requests over OTLP/HTTP.
//!
//! Requires the `otlp` cargo feature. Without it, the same types exist as no-ops. Unprotected
//! requests are not traced, and their `traceparent` is forwarded unchanged.
//!
//! The OpenTelemetry crates provide spans, sampling, batching and encoding. [`crate::http_client`]
//! sends the batches.

use std::time::Duration;

use http::{Method, Version};
use tokio::time::Instant;

use super::trace_context::TraceContext;

#[cfg(feature = "otlp")]
mod exporter;
#[cfg(not(feature = "otlp"))]
mod noop;
#[cfg(feature = "otlp")]
mod spans;
#[cfg(feature = "otlp")]
mod tracer;

#[cfg(not(feature = "otlp"))]
pub use noop::Tracer;
#[cfg(not(feature = "otlp"))]
pub(crate) use noop::{RequestSpan, SpanParent, UpstreamSpan};
#[cfg(feature = "otlp")]
pub(crate) use spans::{RequestSpan, SpanParent, UpstreamSpan};
#[cfg(feature = "otlp")]
pub use tracer::Tracer;

/// Whether this binary can export traces.
pub(crate) const BUILT_IN: bool = cfg!(feature = "otlp");

/// The `[telemetry]` section of the configuration. `OTEL_*` variables take precedence.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// The collector's base URL, without `/v1/traces`.
    pub endpoint: Option<String>,
}

/// The server that receives the traces.
pub(crate) struct Collector {
    pub(crate) host: String,
    /// The time limit for one export.
    pub(crate) timeout: Duration,
}

const TRACES_ENDPOINT_VAR: &str = "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT";

/// The environment variables that set the collector's URL, in order of precedence. The second holds
/// a base URL.
pub(crate) const ENDPOINT_VARS: [&str; 2] = [TRACES_ENDPOINT_VAR, "OTEL_EXPORTER_OTLP_ENDPOINT"];

fn endpoint_variable() -> Option<&'static str> {
    if is_disabled() {
        return None;
    }

    ENDPOINT_VARS
        .into_iter()
        .find(|name| env_var(name).is_some())
}

fn is_disabled() -> bool {
    let is_set_to = |name: &str, expected: &str| {
        env_var(name).is_some_and(|value| value.eq_ignore_ascii_case(expected))
    };

    is_set_to("OTEL_SDK_DISABLED", "true") || is_set_to("OTEL_TRACES_EXPORTER", "none")
}

/// Reads an environment variable, treating an empty value as unset as the OpenTelemetry
/// specification requires.
fn env_var(name: &str) -> Option<String> {
    std::env::var(name)
        .ok()
        .map(|value| value.trim().to_owned())
        .filter(|value| !value.is_empty())
}

/// The data needed to start a request's span.
#[derive(Debug)]
pub struct RequestInfo<'a> {
    /// The request method.
    pub method: &'a Method,
    /// The client's trace context, if the span should continue that trace.
    pub parent: Option<TraceContext>,
    /// The route name.
    pub route: &'a str,
    /// The route's path template, if any.
    pub template: Option<&'a str>,
    /// Whether the client connected over TLS.
    pub is_tls: bool,
    /// The client's HTTP version.
    pub version: Version,
    /// When the request headers were received.
    pub started: Instant,
}
