//! Logging to standard error as text or JSON, with a reloadable level and format.
//!
//! A dedicated thread does the writing, so that a stalled log collector cannot block lease renewals. When the queue is
//! full, lines are dropped and the number dropped is logged.
//!
//! Third-party crates log only at `warn` and above, because their verbose logs can include credentials from headers.

mod format;
mod queue;

use std::{
    io::{IsTerminal, Write},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use tracing::{Event, Level, Subscriber, level_filters::LevelFilter};
use tracing_subscriber::{
    Registry,
    filter::Targets,
    layer::{Context, Layer, SubscriberExt},
    reload,
    util::SubscriberInitExt,
};

pub(crate) use self::format::with_sources;
use self::{format::Style, queue::Queue};

/// The `[log]` section of the configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The least severe level that is written.
    pub level: Level,
    /// The output format.
    pub format: Format,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Text on a terminal, JSON otherwise.
    Auto,
    /// One line of text.
    Text,
    /// One JSON object per line.
    Json,
}

/// A cloneable handle for reconfiguring and flushing the global logger.
#[derive(Clone, Debug)]
pub struct Log {
    filter: reload::Handle<Targets, Registry>,
    json: Arc<AtomicBool>,
    queue: Queue,
}

/// The error returned when a global logger is already installed.
#[derive(Debug, thiserror::Error)]
#[error("a global logger is already installed")]
pub struct AlreadyInstalled;

/// Installs the global logger and a panic hook that logs through it.
///
/// # Errors
/// Fails if a global logger is already installed.
pub fn install(settings: Settings) -> Result<Log, AlreadyInstalled> {
    let queue = Queue::start(|bytes| {
        // Keep serving if stderr is broken. The error cannot be reported anywhere.
        let _ = std::io::stderr().write_all(bytes);
    });
    let (filter, handle) = reload::Layer::new(targets(settings.level));
    let json = Arc::new(AtomicBool::new(is_json(settings.format)));
    let layer = LineLayer { json: Arc::clone(&json), color: use_color(), queue: queue.clone() };
    tracing_subscriber::registry().with(filter).with(layer).try_init().map_err(|_| AlreadyInstalled)?;
    log_panics();
    Ok(Log { filter: handle, json, queue })
}

impl Log {
    /// Applies a new level and format to subsequent events.
    pub fn reload(&self, settings: Settings) {
        self.json.store(is_json(settings.format), Ordering::Relaxed);
        // Fails only if the subscriber has been dropped.
        let _ = self.filter.reload(targets(settings.level));
    }

    /// Blocks for up to 250 ms until queued lines are written. Call this before the process exits.
    pub fn flush(&self) {
        self.queue.flush();
    }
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

/// A tracing layer that formats events and queues them for the writer thread.
struct LineLayer {
    json: Arc<AtomicBool>,
    color: bool,
    queue: Queue,
}

impl<S: Subscriber> Layer<S> for LineLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let style = match (self.json.load(Ordering::Relaxed), self.color) {
            (true, _) => Style::Json,
            (false, color) => Style::Text { color },
        };
        self.queue.write(format::render(event, style, super::timestamp::now()));
    }
}

#[cfg(test)]
mod tests;
