//! Sets up trace export from the configuration and the `OTEL_*` environment variables.
//!
//! Invalid values are logged and ignored, so that a tracing mistake never prevents the proxy from
//! starting.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use opentelemetry::{Context, InstrumentationScope, Key, KeyValue, trace::TracerProvider as _};
use opentelemetry_sdk::{
    Resource,
    error::OTelSdkResult,
    trace::{
        BatchConfig, BatchConfigBuilder, BatchSpanProcessor, SdkTracer, SdkTracerProvider, Span,
        SpanData, SpanProcessor,
    },
};
use tokio::{task::spawn_blocking, time::timeout};

use super::{
    RequestInfo, RequestSpan, Settings, endpoint_variable, env_var,
    exporter::{Counts, Exporter},
    is_disabled,
};
use crate::{telemetry::metrics::Sample, tls};

/// Creates and exports spans, unless export is off. Cheap to clone. Dropping the last clone exports
/// queued spans.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Tracer({})", if _0.is_some() { "on" } else { "off" })]
pub struct Tracer(Option<Arc<Inner>>);

struct Inner {
    tracer: SdkTracer,
    provider: SdkTracerProvider,
    counts: Arc<Counts>,
}

impl Tracer {
    /// Starts exporting if an endpoint is configured, and logs the result. Span counters carry over
    /// from `previous`, the tracer before a reload.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub fn start(settings: &Settings, previous: &Self) -> Self {
        let counts = previous
            .0
            .as_ref()
            .map(|inner| Arc::clone(&inner.counts))
            .unwrap_or_default();
        let (endpoint, source) = if let Some(name) = endpoint_variable() {
            let value = env_var(name).unwrap_or_default();
            let is_full_url = name == super::ENDPOINT_VARS[0];
            (
                if is_full_url {
                    value
                } else {
                    traces_url(&value)
                },
                name,
            )
        } else if let Some(base) = &settings.endpoint
            && !is_disabled()
        {
            (traces_url(base), "telemetry.otlp_endpoint")
        } else {
            return Self(None);
        };
        match Self::try_start(&endpoint, &counts) {
            Ok(tracer) => {
                // Log only the host, because the URL path may contain a secret.
                let host = endpoint
                    .parse::<http::Uri>()
                    .ok()
                    .and_then(|uri| uri.authority().map(ToString::to_string));
                tracing::info!(host, source, "trace export enabled");
                tracer
            }
            Err(error) => {
                tracing::error!(source, error, "trace export disabled: invalid settings");
                Self(None)
            }
        }
    }

    fn try_start(endpoint: &str, counts: &Arc<Counts>) -> Result<Self, String> {
        let uri = endpoint.parse::<http::Uri>().ok();
        let use_tls = match uri.as_ref().and_then(http::Uri::scheme_str) {
            Some("http") => false,
            Some("https") => true,
            Some(_) | None => return Err("the endpoint must be an http or https URL".to_owned()),
        };
        if uri
            .as_ref()
            .and_then(http::Uri::authority)
            .is_some_and(|authority| authority.as_str().contains('@'))
        {
            return Err(
                "the endpoint must not contain credentials: use OTEL_EXPORTER_OTLP_HEADERS"
                    .to_owned(),
            );
        }
        let exporter_var = |name: &str| {
            env_var(&format!("OTEL_EXPORTER_OTLP_TRACES_{name}"))
                .or_else(|| env_var(&format!("OTEL_EXPORTER_OTLP_{name}")))
        };
        if let Some(protocol) =
            exporter_var("PROTOCOL").filter(|protocol| protocol != "http/protobuf")
        {
            tracing::warn!(
                protocol,
                "ignoring OTEL_EXPORTER_OTLP_PROTOCOL: only http/protobuf is supported"
            );
        }
        if let Some(compression) =
            exporter_var("COMPRESSION").filter(|compression| compression != "none")
        {
            tracing::warn!(
                compression,
                "ignoring OTEL_EXPORTER_OTLP_COMPRESSION: compression is not supported"
            );
        }
        let export_timeout = exporter_var("TIMEOUT")
            .and_then(|millis| millis.parse().ok())
            .map_or(DEFAULT_EXPORT_TIMEOUT, Duration::from_millis);
        let ca = match exporter_var("CERTIFICATE") {
            Some(file) => {
                Some(std::fs::read(&file).map_err(|error| format!("cannot read {file}: {error}"))?)
            }
            None => None,
        };
        let tls = use_tls.then(|| {
            tls::Client::new(tls::ClientSettings {
                ca,
                ..tls::ClientSettings::default()
            })
        });
        let tls = tls.transpose().map_err(|error| error.reason)?;
        let exporter = Exporter::new(
            endpoint,
            tls.as_ref(),
            export_timeout,
            &resource(),
            Arc::clone(counts),
        )?;
        let processor = NonBlockingShutdown(BatchSpanProcessor::new(exporter, batch_config()));
        let provider = SdkTracerProvider::builder()
            .with_span_processor(processor)
            .build();
        let scope = InstrumentationScope::builder("oncegate")
            .with_version(env!("CARGO_PKG_VERSION"))
            .build();
        let tracer = provider.tracer_with_scope(scope);
        Ok(Self(Some(Arc::new(Inner {
            tracer,
            provider,
            counts: Arc::clone(counts),
        }))))
    }

    /// Starts a request's span. `request_info` is called only if tracing is enabled.
    #[inline]
    pub fn start_request<'a>(&self, request_info: impl FnOnce() -> RequestInfo<'a>) -> RequestSpan {
        self.0.as_ref().map_or_else(RequestSpan::default, |inner| {
            RequestSpan::start(&inner.tracer, &request_info())
        })
    }

    /// Returns the exported and dropped span counters, or no samples if tracing is disabled.
    pub fn samples(&self) -> Vec<Sample> {
        let Some(inner) = &self.0 else {
            return Vec::new();
        };
        let exported = inner.counts.exported.load(Relaxed) as f64;
        let undelivered = inner.counts.undelivered.load(Relaxed) as f64;
        vec![
            Sample::counter(
                "oncegate_spans_exported",
                "Trace spans accepted by the collector",
                exported,
            ),
            Sample::counter(
                "oncegate_spans_dropped",
                "Trace spans dropped because the export failed",
                undelivered,
            )
            .with_label("reason", "not-delivered"),
        ]
    }

    /// Exports the queued spans, waiting no longer than `within`.
    pub async fn flush(&self, within: Duration) {
        let Some(inner) = &self.0 else { return };
        let provider = inner.provider.clone();
        if timeout(within, spawn_blocking(move || provider.force_flush()))
            .await
            .is_err()
        {
            tracing::warn!("final trace export timed out; remaining spans were dropped");
        }
    }
}

/// A batch processor that does not wait for its final export.
///
/// The SDK shuts a processor down on the thread that drops its last tracer or span. After a reload,
/// that can be a thread that serves requests, which a slow collector would block for five seconds.
#[derive(Debug)]
struct NonBlockingShutdown(BatchSpanProcessor);

impl SpanProcessor for NonBlockingShutdown {
    fn on_start(&self, span: &mut Span, context: &Context) {
        self.0.on_start(span, context);
    }

    fn on_end(&self, span: SpanData) {
        self.0.on_end(span);
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.0.force_flush()
    }

    fn shutdown_with_timeout(&self, _: Duration) -> OTelSdkResult {
        // The processor's thread still exports the queued spans before it exits.
        self.0.shutdown_with_timeout(Duration::ZERO)
    }
}

/// Reads the batch span processor's `OTEL_BSP_*` variables, within bounds. The SDK accepts any
/// number, but a delay of zero causes a busy loop, and the whole queue is allocated at startup.
fn batch_config() -> BatchConfig {
    const MAX: usize = 1 << 20;
    let number = |name: &str, default: usize| {
        let Some(value) = env_var(name) else {
            return default;
        };
        value
            .parse()
            .ok()
            .filter(|number| (1..=MAX).contains(number))
            .unwrap_or_else(|| {
                tracing::warn!("ignoring {name}: expected a number from 1 to {MAX}");
                default
            })
    };
    BatchConfigBuilder::default()
        .with_max_queue_size(number("OTEL_BSP_MAX_QUEUE_SIZE", 2048))
        .with_max_export_batch_size(number("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", 512))
        .with_scheduled_delay(Duration::from_millis(
            number("OTEL_BSP_SCHEDULE_DELAY", 5000) as u64,
        ))
        .build()
}

/// The default for `OTEL_EXPORTER_OTLP_TIMEOUT`, which includes retries.
const DEFAULT_EXPORT_TIMEOUT: Duration = Duration::from_secs(10);

fn traces_url(base: &str) -> String {
    format!("{}/v1/traces", base.trim_end_matches('/'))
}

/// Builds the OpenTelemetry resource (the attributes that describe this service) from the
/// environment. The service name and version default to oncegate's own.
fn resource() -> Resource {
    let detected = Resource::builder().build();
    let mut builder = Resource::builder();
    // The specification gives OTEL_SERVICE_NAME precedence over OTEL_RESOURCE_ATTRIBUTES, but the
    // SDK does the reverse.
    let name = detected.get(&Key::from_static_str("service.name"));
    let is_unnamed = name.is_none_or(|name| name.as_str().starts_with("unknown_service"));
    if let Some(name) =
        env_var("OTEL_SERVICE_NAME").or_else(|| is_unnamed.then(|| "oncegate".to_owned()))
    {
        builder = builder.with_service_name(name);
    }
    if detected
        .get(&Key::from_static_str("service.version"))
        .is_none()
    {
        builder =
            builder.with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")));
    }
    builder.build()
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use opentelemetry::trace::Tracer as _;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn drop_exports_queued_spans_without_blocking() {
        let collector = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let tracer = Tracer::try_start(
            &format!("http://{}/", collector.local_addr().unwrap()),
            &Arc::default(),
        )
        .unwrap();
        drop(tracer.0.as_ref().unwrap().tracer.start("queued"));
        let started = Instant::now();
        drop(tracer);
        // The collector never responds, so a blocking shutdown would take the SDK's whole timeout.
        assert!(started.elapsed() < Duration::from_secs(5));
        timeout(Duration::from_secs(60), collector.accept())
            .await
            .unwrap()
            .unwrap();
    }
}
