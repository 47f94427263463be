//! Sets up trace export from the configuration and the `OTEL_*` environment variables.
//!
//! A mistake in these settings never prevents the proxy from starting. An invalid endpoint or CA
//! file turns export off, and other invalid values are ignored.

mod endpoint;
mod options;

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use opentelemetry::{Context, InstrumentationScope, trace::TracerProvider as _};
use opentelemetry_sdk::{
    error::OTelSdkResult,
    trace::{BatchSpanProcessor, SdkTracer, SdkTracerProvider, Span, SpanData, SpanProcessor},
};
use tokio::{task::spawn_blocking, time::timeout};

use self::{
    endpoint::{Endpoint, check_url},
    options::{batch_config, export_timeout, read_ca, resource, warn_about_unsupported_variables},
};
use super::{
    RequestInfo, RequestSpan, Settings,
    exporter::{Counts, Exporter},
};
use crate::{telemetry::metrics::Sample, tls};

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

/// Creates and exports spans, unless export is off. Cheap to clone. Dropping the last clone exports
/// queued spans.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Tracer({})", if _0.is_some() { "on" } else { "off" })]
pub struct Tracer(Option<Arc<Inner>>);

/// The state of a tracer whose export is on.
struct Inner {
    tracer: SdkTracer,
    /// Owns the queue of spans that `tracer` fills.
    provider: SdkTracerProvider,
    /// How many spans have been exported or dropped.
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

        let exporter = Exporter::new(
            url,
            tls.as_ref(),
            export_timeout(),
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
        let flushing = spawn_blocking(move || provider.force_flush());

        let finished = timeout(within, flushing).await;
        if finished.is_err() {
            tracing::warn!("final trace export timed out; remaining spans were dropped");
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
