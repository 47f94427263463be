//! Logging to standard error as text or JSON, with a reloadable level and format.
//!
//! A dedicated thread does the writing, so that a stalled log collector cannot block lease renewals. When the queue is
//! full, lines are dropped and the number dropped is logged.
//!
//! Third-party crates log only at `warn` and above, because their verbose logs can include credentials from headers.

mod sanitize;
mod writer;

use std::{
    error::Error,
    fmt,
    io::IsTerminal,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use tracing::{Event, Level, Subscriber, level_filters::LevelFilter};
use tracing_subscriber::{
    Registry,
    field::MakeExt,
    filter::Targets,
    fmt::{
        FmtContext, FormatEvent, FormatFields, MakeWriter,
        format::{self, Writer},
    },
    layer::SubscriberExt,
    registry::LookupSpan,
    reload,
    util::{SubscriberInitExt, TryInitError},
};

pub use self::writer::FlushGuard;
use super::timestamp;

/// The `[log]` section of the configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The least severe level that is written.
    pub level: Level,
    /// The output format.
    pub format: Format,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::VariantNames)]
#[strum(serialize_all = "kebab-case")]
pub enum Format {
    /// Text on a terminal, JSON otherwise.
    Auto,
    /// One line of text.
    Text,
    /// One JSON object per line.
    Json,
}

/// A handle for reconfiguring the global logger.
#[derive(Clone, Debug)]
pub struct Log {
    filter: reload::Handle<Targets, Registry>,
    json: Arc<AtomicBool>,
}

/// Installs the global logger and a panic hook that logs through it.
///
/// # Errors
/// Fails if a global logger is already installed.
pub fn install(settings: Settings) -> Result<(Log, FlushGuard), TryInitError> {
    let (queue, flush_guard) = writer::start(std::io::stderr());
    let (subscriber, log) = subscriber(settings, use_color(), queue);
    subscriber.try_init()?;
    log_panics();
    Ok((log, flush_guard))
}

fn subscriber<W>(settings: Settings, color: bool, writer: W) -> (impl Subscriber + Send + Sync, Log)
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    let (filter_layer, filter) = reload::Layer::new(targets(settings.level));
    let json = Arc::new(AtomicBool::new(is_json(settings.format)));
    let format_layer = tracing_subscriber::fmt::layer()
        .with_ansi(color)
        .with_writer(writer)
        .fmt_fields(format::debug_fn(sanitize::write_text_field).delimited(" "))
        .event_format(TextOrJson { json: Arc::clone(&json) });
    (tracing_subscriber::registry().with(filter_layer).with(format_layer), Log { filter, json })
}

impl Log {
    /// Applies a new level and format to subsequent events.
    pub fn reload(&self, settings: Settings) {
        self.json.store(is_json(settings.format), Ordering::Relaxed);
        // Fails only if the subscriber has been dropped.
        let _ = self.filter.reload(targets(settings.level));
    }
}

/// Formats an error with its source chain, skipping sources that the message already includes.
///
/// Log errors as `error = with_sources(&error)`. The formats omit the sources of a `&dyn Error` field.
pub(crate) fn with_sources(error: &dyn Error) -> String {
    let mut text = error.to_string();
    for source in std::iter::successors(error.source(), |&error| error.source()) {
        let message = source.to_string();
        if !text.contains(&message) {
            text = format!("{text}: {message}");
        }
    }
    text
}

fn targets(level: Level) -> Targets {
    let filter = LevelFilter::from_level(level);
    Targets::new()
        .with_default(filter.min(LevelFilter::WARN))
        .with_target(env!("CARGO_CRATE_NAME"), filter)
        .with_target(AUDIT_TARGET, filter.max(LevelFilter::INFO))
}

/// The log target for operator actions. Its events are written regardless of `log.level`.
pub const AUDIT_TARGET: &str = concat!(env!("CARGO_CRATE_NAME"), "::audit");

fn is_json(format: Format) -> bool {
    match format {
        Format::Auto => !std::io::stderr().is_terminal(),
        Format::Text => false,
        Format::Json => true,
    }
}

fn use_color() -> bool {
    std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// Installs a panic hook. It logs only literal panic messages, because formatted ones may contain client data.
fn log_panics() {
    std::panic::set_hook(Box::new(|panic| {
        let message = panic.payload().downcast_ref::<&'static str>().copied();
        let location = panic.location().map(ToString::to_string).unwrap_or_default();
        let backtrace = std::backtrace::Backtrace::capture();
        let captured = backtrace.status() == std::backtrace::BacktraceStatus::Captured;
        let backtrace = captured.then(|| tracing::field::display(&backtrace));
        tracing::error!(location, reason = message, backtrace, "a task panicked");
    }));
}

/// Selects tracing-subscriber's text or JSON format for each event.
struct TextOrJson {
    json: Arc<AtomicBool>,
}

impl<S, N> FormatEvent<S, N> for TextOrJson
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, cx: &FmtContext<'_, S, N>, mut out: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let timer: fn(&mut Writer<'_>) -> fmt::Result = |out| out.write_str(&timestamp::rfc3339(timestamp::now()));
        let format = format::format().with_timer(timer);
        if !self.json.load(Ordering::Relaxed) {
            return format.with_target(false).format_event(cx, out, event);
        }
        let format = format.json().flatten_event(true).with_current_span(false).with_span_list(false);
        let mut line = String::with_capacity(512);
        format.format_event(cx, Writer::new(&mut line), event)?;
        sanitize::write_json_line(&mut out, line)
    }
}

#[cfg(test)]
mod tests;
