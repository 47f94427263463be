//! Sends batches of spans to the collector, and counts and logs failures.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use http::{Request, Response};
use opentelemetry_http::HttpError;
use opentelemetry_otlp::{Protocol, WithExportConfig as _, WithHttpConfig as _};
use opentelemetry_sdk::{
    Resource,
    error::{OTelSdkError, OTelSdkResult},
    trace::{SpanData, SpanExporter},
};
use tokio::runtime::Handle;

use crate::{
    http_client::{HttpClient, Limits, RequestError},
    telemetry::LogLimiter,
    tls,
};

const MAX_RESPONSE_BYTES: usize = 64 << 10;

#[derive(Debug, Default)]
pub(super) struct Counts {
    pub(super) exported: AtomicU64,
    pub(super) undelivered: AtomicU64,
}

/// Runs the OTLP exporter on a Tokio runtime, because the SDK calls `export` from a thread that has
/// none.
#[derive(Debug)]
pub(super) struct Exporter {
    otlp: Arc<opentelemetry_otlp::SpanExporter>,
    runtime: Handle,
    /// The timeout for one batch, including retries.
    timeout: Duration,
    counts: Arc<Counts>,
    /// Why the current batch's last attempt failed. Set by [`Transport`].
    last_error: Arc<ArcSwapOption<RequestError>>,
    error_log: LogLimiter<60>,
}

impl Exporter {
    /// Creates an exporter that uses the current runtime.
    pub(super) fn new(
        endpoint: &str,
        tls: Option<&tls::Client>,
        timeout: Duration,
        resource: &Resource,
        counts: Arc<Counts>,
    ) -> Result<Self, String> {
        let limits = Limits {
            timeout,
            max_body_bytes: MAX_RESPONSE_BYTES,
        };
        let last_error = Arc::new(ArcSwapOption::empty());
        let transport = Transport {
            client: HttpClient::new(tls, limits),
            last_error: Arc::clone(&last_error),
        };

        let mut otlp = opentelemetry_otlp::SpanExporter::builder()
            .with_http()
            .with_http_client(transport)
            .with_protocol(Protocol::HttpBinary)
            .with_endpoint(endpoint)
            .with_timeout(timeout)
            .build()
            .map_err(|error| error.to_string())?;
        otlp.set_resource(resource);

        Ok(Self {
            otlp: Arc::new(otlp),
            runtime: Handle::current(),
            timeout,
            counts,
            last_error,
            error_log: LogLimiter::new(),
        })
    }

    fn warn(&self, spans: u64, error: &OTelSdkError) {
        if !self.error_log.allow() {
            return;
        }

        let error = match self.last_error.load().as_deref() {
            Some(cause @ RequestError::Tls(_)) => {
                format!("{cause} (set OTEL_EXPORTER_OTLP_CERTIFICATE to trust a private CA)")
            }
            Some(cause) => cause.to_string(),
            None => error.to_string(),
        };
        tracing::warn!(
            spans,
            error,
            "trace spans were dropped; requests are unaffected (logged at most once per minute)"
        );
    }
}

impl SpanExporter for Exporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let spans = batch.len() as u64;
        self.last_error.store(None);

        let otlp = Arc::clone(&self.otlp);
        let timeout = self.timeout;
        let task = self.runtime.spawn(async move {
            match tokio::time::timeout(timeout, otlp.export(batch)).await {
                Ok(result) => result,
                Err(_) => Err(OTelSdkError::Timeout(timeout)),
            }
        });
        // Unless it panics, the task fails only because the runtime has shut down.
        let result = task.await.map_err(|_| OTelSdkError::AlreadyShutdown)?;

        match &result {
            Ok(()) => {
                self.counts.exported.fetch_add(spans, Relaxed);
            }
            Err(error) => {
                self.counts.undelivered.fetch_add(spans, Relaxed);
                self.warn(spans, error);
            }
        }
        result
    }
}

#[derive(Debug)]
struct Transport {
    client: HttpClient,
    /// The error of the last attempt. The OTLP exporter replaces it with a generic "network error".
    last_error: Arc<ArcSwapOption<RequestError>>,
}

#[async_trait::async_trait]
impl opentelemetry_http::HttpClient for Transport {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let result = self.client.send(request).await.map_err(Arc::new);

        let error = result.as_ref().err().cloned();
        self.last_error.store(error);

        result.map_err(HttpError::from)
    }
}
