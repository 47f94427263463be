//! A bounded queue of finished spans, exported in batches by a background task.
//!
//! Ending a span never blocks. Spans are dropped and counted if the queue is full or the export fails, and a warning is
//! logged at most once per minute.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use opentelemetry::Context;
use opentelemetry_otlp::SpanExporter;
use opentelemetry_sdk::{
    error::OTelSdkResult,
    trace::{Span, SpanData, SpanExporter as _, SpanProcessor},
};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep_until, timeout},
};

use super::{env_var, http_client::LastError};

#[derive(Clone, Copy, Debug)]
pub(super) struct BatchConfig {
    queue_size: usize,
    batch_size: usize,
    delay: Duration,
}

impl BatchConfig {
    /// Reads the `OTEL_BSP_*` variables, falling back to the OpenTelemetry defaults.
    pub(super) fn from_environment() -> Self {
        let number = |name: &str, default: usize| {
            let given = env_var(name).and_then(|value| value.parse::<usize>().ok());
            given.filter(|number| (1..=1 << 20).contains(number)).unwrap_or(default)
        };
        let queue_size = number("OTEL_BSP_MAX_QUEUE_SIZE", 2048);
        let delay = number("OTEL_BSP_SCHEDULE_DELAY", 5000);
        Self {
            queue_size,
            batch_size: number("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", 512).min(queue_size),
            delay: Duration::from_millis(u64::try_from(delay).unwrap_or(u64::MAX)),
        }
    }
}

/// The numbers of exported and dropped spans.
#[derive(Debug, Default)]
pub(super) struct Counts {
    pub(super) exported: AtomicU64,
    pub(super) queue_full: AtomicU64,
    /// Spans in batches whose export failed.
    pub(super) undelivered: AtomicU64,
}

impl Counts {
    fn dropped(&self) -> u64 {
        self.queue_full.load(Relaxed).saturating_add(self.undelivered.load(Relaxed))
    }
}

/// A request to export all queued spans, acknowledged when done.
pub(super) type Flush = oneshot::Sender<()>;

/// The sending side of the queue.
#[derive(Debug)]
pub(super) struct Queue {
    spans: mpsc::Sender<SpanData>,
    counts: Arc<Counts>,
}

/// Creates the queue and spawns the export task, which ends when the queue is dropped.
pub(super) fn start(
    config: BatchConfig,
    exporter: SpanExporter,
    export_timeout: Duration,
    last_error: LastError,
    counts: &Arc<Counts>,
) -> (Queue, mpsc::Sender<Flush>) {
    let (spans, receiver) = mpsc::channel(config.queue_size);
    let (flush, flushes) = mpsc::channel(1);
    let task = ExportTask {
        exporter,
        export_timeout,
        last_error,
        counts: Arc::clone(counts),
        logged_drops: 0,
        next_warning: Instant::now(),
    };
    tokio::spawn(task.run(config, receiver, flushes));
    (Queue { spans, counts: Arc::clone(counts) }, flush)
}

impl SpanProcessor for Queue {
    fn on_start(&self, _: &mut Span, _: &Context) {}

    fn on_end(&self, span: SpanData) {
        if span.span_context.is_sampled() && self.spans.try_send(span).is_err() {
            self.counts.queue_full.fetch_add(1, Relaxed);
        }
    }

    fn force_flush(&self) -> OTelSdkResult {
        Ok(())
    }

    fn shutdown_with_timeout(&self, _: Duration) -> OTelSdkResult {
        Ok(())
    }
}

struct ExportTask {
    exporter: SpanExporter,
    export_timeout: Duration,
    last_error: LastError,
    counts: Arc<Counts>,
    /// The drop count at the time of the last warning.
    logged_drops: u64,
    next_warning: Instant,
}

impl ExportTask {
    async fn run(
        mut self,
        config: BatchConfig,
        mut receiver: mpsc::Receiver<SpanData>,
        mut flushes: mpsc::Receiver<Flush>,
    ) {
        let mut batch = Vec::with_capacity(config.batch_size);
        let mut due = None;
        let mut may_flush = true;
        loop {
            let remaining = config.batch_size - batch.len();
            tokio::select! {
                biased;
                flush = flushes.recv(), if may_flush => {
                    may_flush = flush.is_some();
                    let Some(flush) = flush else { continue };
                    loop {
                        while batch.len() < config.batch_size && let Ok(span) = receiver.try_recv() {
                            batch.push(span);
                        }
                        if batch.is_empty() {
                            break;
                        }
                        self.export(&mut batch).await;
                    }
                    due = None;
                    let _ = flush.send(());
                }
                received = receiver.recv_many(&mut batch, remaining) => {
                    due.get_or_insert_with(|| Instant::now() + config.delay);
                    if received == 0 || batch.len() == config.batch_size {
                        self.export(&mut batch).await;
                        due = None;
                    }
                    if received == 0 {
                        return;
                    }
                }
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                    self.export(&mut batch).await;
                    due = None;
                }
            }
        }
    }

    async fn export(&mut self, batch: &mut Vec<SpanData>) {
        if batch.is_empty() {
            return;
        }
        let spans = std::mem::take(batch);
        let count = u64::try_from(spans.len()).unwrap_or(u64::MAX);
        let error = match timeout(self.export_timeout, self.exporter.export(spans)).await {
            Ok(Ok(())) => {
                self.counts.exported.fetch_add(count, Relaxed);
                None
            }
            Ok(Err(error)) => Some(self.last_error.take().unwrap_or_else(|| error.to_string())),
            Err(_) => Some(self.last_error.take().unwrap_or_else(|| "export timed out".to_owned())),
        };
        if error.is_some() {
            self.counts.undelivered.fetch_add(count, Relaxed);
        }
        self.warn_if_dropped(error.as_deref());
    }

    fn warn_if_dropped(&mut self, error: Option<&str>) {
        const MINUTE: Duration = Duration::from_secs(60);
        let (dropped, now) = (self.counts.dropped(), Instant::now());
        if dropped > self.logged_drops && now >= self.next_warning {
            tracing::warn!(
                spans = dropped - self.logged_drops,
                error = error.unwrap_or("export queue is full (see OTEL_BSP_MAX_QUEUE_SIZE)"),
                "trace spans were dropped; requests are unaffected (logged at most once per minute)"
            );
            (self.logged_drops, self.next_warning) = (dropped, now + MINUTE);
        }
    }
}
