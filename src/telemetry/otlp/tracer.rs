//! Sets up trace export from the configuration and the `OTEL_*` environment variables.
//!
//! A mistake in these settings never prevents the proxy from starting. An invalid endpoint or CA
//! file turns export off, and other invalid values are ignored.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use http::Uri;
use opentelemetry::{Context, InstrumentationScope, Key, KeyValue, trace::TracerProvider as _};
use opentelemetry_sdk::{
    Resource,
    error::OTelSdkResult,
    trace::{
        BatchConfig, BatchConfigBuilder, BatchSpanProcessor, SdkTracer, SdkTracerProvider, Span,
        SpanData, SpanProcessor,
    },
};
use tokio::{sync::Semaphore, task::spawn_blocking, time::timeout};

use super::{
    Collector, RequestInfo, RequestSpan, Settings, TRACES_ENDPOINT_VAR, endpoint_variable, env_var,
    exporter::{Counts, Exporter},
    is_disabled,
};
use crate::{file_error, telemetry::metrics::Sample, text_file, tls};

/// A batch processor that counts the spans that overflow its queue, and does not wait for its final
/// export.
///
/// The SDK shuts a processor down on the thread that drops its last tracer or span. After a reload,
/// that can be a thread that serves requests, which a slow collector would block for five seconds.
#[derive(Debug)]
struct Processor {
    batches: BatchSpanProcessor,
    /// One permit for each free place in the SDK's queue, which would drop spans in silence. The
    /// [`Exporter`] returns the permits.
    queue_space: Arc<Semaphore>,
    counts: Arc<Counts>,
}

impl SpanProcessor for Processor {
    fn on_start(&self, span: &mut Span, context: &Context) {
        self.batches.on_start(span, context);
    }

    fn on_end(&self, span: SpanData) {
        let Ok(place) = self.queue_space.try_acquire() else {
            self.counts.overflowed.fetch_add(1, Relaxed);
            return;
        };

        place.forget();
        self.batches.on_end(span);
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.batches.force_flush()
    }

    fn shutdown_with_timeout(&self, _: Duration) -> OTelSdkResult {
        // The processor's thread still exports the queued spans before it exits.
        self.batches.shutdown_with_timeout(Duration::ZERO)
    }
}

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
        let Some(endpoint) = Endpoint::find(settings) else {
            return Self(None);
        };
        let counts = match &previous.0 {
            Some(inner) => Arc::clone(&inner.counts),
            None => Arc::default(),
        };

        let source = endpoint.source;
        match Self::try_start(&endpoint.url, &counts) {
            Ok(tracer) => {
                // Only the host is logged, because the path may contain a secret.
                tracing::info!(host = endpoint.host(), source, "trace export enabled");
                tracer
            }
            Err(error) => {
                tracing::error!(source, error, "trace export disabled: invalid settings");
                Self(None)
            }
        }
    }

    /// Returns the collector that [`Self::start`] would export to, if any.
    pub(crate) fn collector(settings: &Settings) -> Option<Collector> {
        let uri: Uri = Endpoint::find(settings)?.url.parse().ok()?;
        Some(Collector {
            host: uri.host()?.to_owned(),
            timeout: export_timeout(),
        })
    }

    fn try_start(url: &str, counts: &Arc<Counts>) -> Result<Self, String> {
        let uses_tls = check_url(url)?;
        warn_about_unsupported_variables();

        let ca = read_ca()?;
        let mut tls = None;
        if uses_tls {
            let settings = tls::ClientSettings {
                ca,
                ..tls::ClientSettings::default()
            };
            tls = Some(tls::Client::new(settings).map_err(|error| error.reason)?);
        }

        let queue_size = bounded_number("OTEL_BSP_MAX_QUEUE_SIZE", 2048);
        let queue_space = Arc::new(Semaphore::new(queue_size));
        let exporter = Exporter::new(
            url,
            tls.as_ref(),
            export_timeout(),
            &resource(),
            Arc::clone(counts),
            Arc::clone(&queue_space),
        )?;
        let processor = Processor {
            batches: BatchSpanProcessor::new(exporter, batch_config(queue_size)),
            queue_space,
            counts: Arc::clone(counts),
        };
        let provider = SdkTracerProvider::builder()
            .with_span_processor(processor)
            .build();

        let scope = InstrumentationScope::builder("oncegate")
            .with_version(env!("CARGO_PKG_VERSION"))
            .build();
        let inner = Inner {
            tracer: provider.tracer_with_scope(scope),
            provider,
            counts: Arc::clone(counts),
        };
        Ok(Self(Some(Arc::new(inner))))
    }

    /// Starts a request's span. `request_info` is called only if tracing is enabled.
    #[inline]
    pub fn start_request<'a>(&self, request_info: impl FnOnce() -> RequestInfo<'a>) -> RequestSpan {
        match &self.0 {
            Some(inner) => RequestSpan::start(&inner.tracer, &request_info()),
            None => RequestSpan::default(),
        }
    }

    /// Returns the exported and dropped span counters, or no samples if tracing is disabled.
    pub fn samples(&self) -> Vec<Sample> {
        let Some(inner) = &self.0 else {
            return Vec::new();
        };

        let counts = &inner.counts;
        let dropped = |reason: &'static str, count: &AtomicU64| {
            let help = "Trace spans that the collector did not receive or accept";
            Sample::counter("oncegate_spans_dropped", help, count.load(Relaxed) as f64)
                .with_label("reason", reason)
        };
        vec![
            Sample::counter(
                "oncegate_spans_exported",
                "Trace spans accepted by the collector",
                counts.exported.load(Relaxed) as f64,
            ),
            dropped("not-delivered", &counts.undelivered),
            dropped("rejected", &counts.rejected),
            dropped("queue-full", &counts.overflowed),
        ]
    }

    /// Exports the queued spans, waiting no longer than `within`.
    pub async fn flush(&self, within: Duration) {
        let Some(inner) = &self.0 else { return };

        let provider = inner.provider.clone();
        let flushing = spawn_blocking(move || provider.force_flush());

        let finished = timeout(within, flushing).await;
        if finished.is_err() {
            tracing::warn!("final trace export timed out; remaining spans were dropped");
        }
    }
}

struct Endpoint {
    url: String,
    /// The name of the variable or setting that gave it.
    source: &'static str,
}

impl Endpoint {
    /// Returns the endpoint from the environment or else from `settings`, unless export is off.
    /// It is off if neither names an endpoint, or a variable such as `OTEL_SDK_DISABLED` says so.
    fn find(settings: &Settings) -> Option<Self> {
        if is_disabled() {
            return None;
        }

        let Some(variable) = endpoint_variable() else {
            let base = settings.endpoint.as_ref()?;
            return Some(Self {
                url: traces_url(base),
                source: "telemetry.otlp_endpoint",
            });
        };

        let value = env_var(variable).unwrap_or_default();
        let url = if variable == TRACES_ENDPOINT_VAR {
            value
        } else {
            traces_url(&value)
        };
        Some(Self {
            url,
            source: variable,
        })
    }

    fn host(&self) -> Option<String> {
        let uri: Uri = self.url.parse().ok()?;
        uri.authority().map(ToString::to_string)
    }
}

fn traces_url(base: &str) -> String {
    format!("{}/v1/traces", base.trim_end_matches('/'))
}

/// Checks the collector's URL, and returns whether it needs TLS.
fn check_url(url: &str) -> Result<bool, String> {
    // An invalid URL becomes the default `Uri`, which has no scheme and is therefore rejected.
    let uri: Uri = url.parse().unwrap_or_default();
    let uses_tls = match uri.scheme_str() {
        Some("http") => false,
        Some("https") => true,
        Some(_) | None => return Err("the endpoint must be an http or https URL".to_owned()),
    };

    let has_credentials = uri
        .authority()
        .is_some_and(|authority| authority.as_str().contains('@'));
    if has_credentials {
        let message = "the endpoint must not contain credentials: use OTEL_EXPORTER_OTLP_HEADERS";
        return Err(message.to_owned());
    }

    Ok(uses_tls)
}

/// Reads an option of the exporter. The variable for traces takes precedence over the general one.
fn exporter_var(option: &str) -> Option<String> {
    env_var(&format!("OTEL_EXPORTER_OTLP_TRACES_{option}"))
        .or_else(|| env_var(&format!("OTEL_EXPORTER_OTLP_{option}")))
}

fn warn_about_unsupported_variables() {
    if let Some(protocol) = exporter_var("PROTOCOL")
        && protocol != "http/protobuf"
    {
        tracing::warn!(
            protocol,
            "ignoring OTEL_EXPORTER_OTLP_PROTOCOL: only http/protobuf is supported"
        );
    }

    if let Some(compression) = exporter_var("COMPRESSION")
        && compression != "none"
    {
        tracing::warn!(
            compression,
            "ignoring OTEL_EXPORTER_OTLP_COMPRESSION: compression is not supported"
        );
    }
}

fn read_ca() -> Result<Option<Vec<u8>>, String> {
    let Some(file) = exporter_var("CERTIFICATE") else {
        return Ok(None);
    };

    let pem = text_file::read_keys(&file)
        .map_err(|error| format!("cannot read {file}: {}", file_error::describe(&error)))?;
    Ok(Some(pem))
}

fn export_timeout() -> Duration {
    const DEFAULT_MILLIS: u64 = 10_000;
    // Zero means no limit, for which the specification allows this stand-in of 24 days.
    const UNLIMITED_MILLIS: u64 = (1 << 31) - 1;

    let millis = match exporter_var("TIMEOUT").and_then(|value| value.parse().ok()) {
        Some(0) => UNLIMITED_MILLIS,
        Some(millis) => millis,
        None => DEFAULT_MILLIS,
    };
    Duration::from_millis(millis)
}

/// Builds the OpenTelemetry resource (the attributes that describe this service) from the
/// environment. The service name and version default to oncegate's own.
fn resource() -> Resource {
    // Each builder reads the environment. A builder cannot be inspected, so one is built to see
    // what it finds.
    let detected = Resource::builder().build();
    let mut builder = Resource::builder();

    // Without a configured name, the SDK reports one that starts with `unknown_service`.
    let detected_name = detected.get(&Key::from_static_str("service.name"));
    let is_unnamed = detected_name.is_none_or(|name| name.as_str().starts_with("unknown_service"));

    // The specification gives OTEL_SERVICE_NAME precedence over OTEL_RESOURCE_ATTRIBUTES, but the
    // SDK does the reverse, so the variable is applied again here.
    if let Some(name) = env_var("OTEL_SERVICE_NAME") {
        builder = builder.with_service_name(name);
    } else if is_unnamed {
        builder = builder.with_service_name("oncegate");
    }

    let detected_version = detected.get(&Key::from_static_str("service.version"));
    if detected_version.is_none() {
        let version = KeyValue::new("service.version", env!("CARGO_PKG_VERSION"));
        builder = builder.with_attribute(version);
    }

    builder.build()
}

/// Reads the batch span processor's `OTEL_BSP_*` variables, within bounds. The SDK accepts any
/// number, but a delay of zero causes a busy loop, and the whole queue is allocated at startup.
fn batch_config(queue_size: usize) -> BatchConfig {
    let batch_size = bounded_number("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", 512);
    let delay_millis = bounded_number("OTEL_BSP_SCHEDULE_DELAY", 5000);

    BatchConfigBuilder::default()
        .with_max_queue_size(queue_size)
        .with_max_export_batch_size(batch_size)
        .with_scheduled_delay(Duration::from_millis(delay_millis as u64))
        .build()
}

fn bounded_number(variable: &str, default: usize) -> usize {
    const MAX: usize = 1 << 20;

    let Some(value) = env_var(variable) else {
        return default;
    };

    match value.parse() {
        Ok(number @ 1..=MAX) => number,
        Ok(_) | Err(_) => {
            tracing::warn!("ignoring {variable}: expected a number from 1 to {MAX}");
            default
        }
    }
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
        let url = format!("http://{}/", collector.local_addr().unwrap());
        let tracer = Tracer::try_start(&url, &Arc::default()).unwrap();
        let span = tracer.0.as_ref().unwrap().tracer.start("queued");
        drop(span);

        let started = Instant::now();
        drop(tracer);
        // The collector never responds, so a blocking shutdown would take the SDK's whole timeout.
        assert!(started.elapsed() < Duration::from_secs(5));

        // The queued span is still exported, so the exporter connects.
        timeout(Duration::from_secs(60), collector.accept())
            .await
            .unwrap()
            .unwrap();
    }
}
