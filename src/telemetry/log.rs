//! Logging to standard error as text or JSON, with a reloadable level and format.
//!
//! A dedicated thread does the writing, so that a stalled log collector cannot block lease
//! renewals. Lines are lost if the queue is full or a write fails, and their number is logged.
//!
//! Third-party crates log only at `warn` and above, because their verbose logs can include
//! credentials from headers.

mod line;
mod queue;

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    error::Error,
    io::{self, IsTerminal, Write as _},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use anstream::{AutoStream, ColorChoice, stream::RawStream};
use tracing::{Level, Subscriber, level_filters::LevelFilter};
use tracing_subscriber::{
    Registry,
    field::MakeExt,
    filter::Targets,
    fmt::{MakeWriter, format},
    layer::SubscriberExt,
    reload,
    util::{SubscriberInitExt, TryInitError},
};

pub use self::queue::FlushGuard;
use self::{
    line::{TextOrJson, write_text_field},
    queue::{Queue, Receipt, start_writer},
};

/// The queue of the global logger.
static QUEUE: OnceLock<Queue> = OnceLock::new();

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
    is_json: Arc<AtomicBool>,
}

/// Installs the global logger and a panic hook that logs through it.
///
/// # Errors
/// Fails if a global logger is already installed.
pub fn install(settings: Settings) -> Result<(Log, FlushGuard), TryInitError> {
    let (queue, flush_guard) = start_writer(io::stderr());
    let use_color = has_color(&io::stderr());
    let (subscriber, log) = subscriber(settings, use_color, queue.clone());

    subscriber.try_init()?;
    QUEUE.get_or_init(|| queue);
    log_panics();

    Ok((log, flush_guard))
}

/// A line that was logged, but may not have been written yet.
#[must_use]
pub(crate) struct PendingLine(Option<Receipt>);

impl PendingLine {
    /// Calls `log`, which must log one line at a level that is enabled.
    pub(crate) fn new(log: impl FnOnce()) -> Self {
        let Some(queue) = QUEUE.get() else {
            log();
            return Self(None);
        };
        Self(Some(queue.track(log)))
    }

    /// Waits up to a second for the line, but not while the log stays stalled. A process without
    /// the global logger, such as the demo, has no log that could lack it.
    pub(crate) async fn may_be_lost(self) -> bool {
        match self.0 {
            Some(receipt) => !receipt.wait_until_written().await,
            None => false,
        }
    }
}

fn subscriber<W>(settings: Settings, color: bool, writer: W) -> (impl Subscriber + Send + Sync, Log)
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    let (filter_layer, filter) = reload::Layer::new(targets(settings.level));

    let is_json = Arc::new(AtomicBool::new(is_json(settings.format)));
    let event_format = TextOrJson {
        is_json: Arc::clone(&is_json),
    };
    let field_format = format::debug_fn(write_text_field).delimited(" ");
    let format_layer = tracing_subscriber::fmt::layer()
        .with_ansi(color)
        .with_writer(writer)
        .fmt_fields(field_format)
        .event_format(event_format);

    let subscriber = tracing_subscriber::registry()
        .with(filter_layer)
        .with(format_layer);
    (subscriber, Log { filter, is_json })
}

impl Log {
    /// Applies a new level and format to subsequent events.
    pub fn reload(&self, settings: Settings) {
        self.is_json
            .store(is_json(settings.format), Ordering::Relaxed);

        // This fails only if the subscriber has been dropped.
        let _ = self.filter.reload(targets(settings.level));
    }
}

/// Formats an error with its source chain, skipping sources that the message already includes.
///
/// Log errors as `error = with_sources(&error)`. The formats omit the sources of a `&dyn Error`
/// field.
pub(crate) fn with_sources(error: &dyn Error) -> String {
    let mut text = error.to_string();

    let mut next_source = error.source();
    while let Some(source) = next_source {
        let message = source.to_string();
        if !text.contains(&message) {
            text = format!("{text}: {message}");
        }
        next_source = source.source();
    }

    text
}

fn targets(level: Level) -> Targets {
    let own_level = LevelFilter::from_level(level);
    // A greater filter is a more verbose one. `min` thus lets dependencies log nothing more verbose
    // than warnings. `max` ensures that audit events, which are `info`, are always written.
    let dependency_level = own_level.min(LevelFilter::WARN);
    let audit_level = own_level.max(LevelFilter::INFO);

    Targets::new()
        .with_default(dependency_level)
        .with_target(env!("CARGO_CRATE_NAME"), own_level)
        .with_target(AUDIT_TARGET, audit_level)
}

/// The log target for operator actions. Its events are written regardless of `log.level`.
pub const AUDIT_TARGET: &str = concat!(env!("CARGO_CRATE_NAME"), "::audit");

fn is_json(format: Format) -> bool {
    match format {
        Format::Auto => !io::stderr().is_terminal(),
        Format::Text => false,
        Format::Json => true,
    }
}

/// Returns whether to use colors on `stream`, by the same rules as `--help`.
pub(crate) fn has_color(stream: &impl RawStream) -> bool {
    AutoStream::choice(stream) != ColorChoice::Never
}

/// Installs a panic hook. It logs only literal panic messages, because formatted ones may contain
/// client data.
fn log_panics() {
    std::panic::set_hook(Box::new(|panic| {
        let message = panic.payload().downcast_ref::<&'static str>().copied();
        let location = panic.location().map_or_default(ToString::to_string);

        // The tests fail if they find this line. It bypasses the queue, which drops lines when it
        // is full and loses them when a test kills the process.
        if cfg!(debug_assertions) {
            let reason = message.unwrap_or_default();
            let line = format!("a task panicked at {location}: {reason}\n");
            let _ = io::stderr().write_all(line.as_bytes());
        }

        let captured = Backtrace::capture();
        let backtrace = if captured.status() == BacktraceStatus::Captured {
            Some(tracing::field::display(&captured))
        } else {
            None
        };

        tracing::error!(location, reason = message, backtrace, "a task panicked");
    }));
}

#[cfg(test)]
mod tests {
    use serde_json::Value;
    use tracing::subscriber::with_default;

    use super::*;

    /// Returns the lines that `emit` logs, with each timestamp replaced by `TIME`.
    fn logged(format: Format, emit: impl FnOnce(&Log)) -> Vec<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        let settings = Settings {
            level: Level::INFO,
            format,
        };
        let use_color = false;
        let (subscriber, log) = subscriber(settings, use_color, file.reopen().unwrap());

        with_default(subscriber, || emit(&log));

        let text = std::fs::read_to_string(file.path()).unwrap();
        let timestamp = regex::Regex::new(r"[0-9-]{10}T[0-9:]{8}\.[0-9]{3}Z").unwrap();
        text.split_inclusive('\n')
            .map(|line| timestamp.replace(line, "TIME").into_owned())
            .collect()
    }

    #[test]
    fn json_line_has_flat_typed_fields() {
        let lines = logged(Format::Json, |_| {
            tracing::info!(
                address = "127.0.0.1:8080",
                count = 3_u64,
                negative = -3_i64,
                ok = true,
                whole = 2.0,
                infinite = f64::INFINITY,
                "listening"
            );
        });
        assert_eq!(
            lines,
            [concat!(
                r#"{"timestamp":"TIME","level":"INFO","#,
                r#""message":"listening","address":"127.0.0.1:8080","#,
                r#""count":3,"negative":-3,"ok":true,"whole":2.0,"infinite":null,"#,
                r#""target":"oncegate::telemetry::log::tests"}"#,
                "\n"
            )]
        );
    }

    #[test]
    fn text_line_has_message_and_fields() {
        let lines = logged(Format::Text, |_| {
            tracing::warn!(route = "pay", reason = "two words", empty = "", "refused")
        });
        assert_eq!(
            lines,
            ["TIME  WARN refused route=\"pay\" reason=\"two words\" empty=\"\"\n"]
        );
    }

    #[test]
    fn control_characters_are_escaped() {
        let malicious =
            "a\n{\"level\":\"info\"}\r\t\x1b[2J\u{9b}31m\u{7f}\0\u{202e}\u{2028}\u{e0041}\"\\";
        let emit = |_: &Log| tracing::info!(malicious, displayed = %malicious, "{}", malicious);

        for format in [Format::Text, Format::Json] {
            let lines = logged(format, emit);
            assert_eq!(lines.len(), 1, "{lines:?}");

            let inner = lines[0].strip_suffix('\n').expect("a line feed at the end");
            assert!(!inner.chars().any(char::is_control), "{inner:?}");
            assert!(inner.is_ascii(), "{inner:?}");
        }

        let lines = logged(Format::Json, emit);
        let value: Value = serde_json::from_str(&lines[0]).expect("valid JSON");
        assert_eq!(value["malicious"], malicious);
        assert_eq!(value["message"], malicious);
    }

    #[test]
    fn error_sources_are_logged_once() {
        #[derive(Debug, thiserror::Error)]
        #[error("outer")]
        struct Outer(#[source] io::Error);

        #[derive(Debug, thiserror::Error)]
        #[error("outer: {0}")]
        struct IncludesSource(#[source] io::Error);

        #[derive(Debug, thiserror::Error)]
        #[error("outer: {0}. Do this")]
        struct IncludesSourceAndHint(#[source] io::Error);

        let inner = || io::Error::other("inner");
        let errors: [(Box<dyn Error>, &str); 3] = [
            (Box::new(Outer(inner())), "outer: inner"),
            (Box::new(IncludesSource(inner())), "outer: inner"),
            (
                Box::new(IncludesSourceAndHint(inner())),
                "outer: inner. Do this",
            ),
        ];

        for (error, expected) in errors {
            let lines = logged(Format::Text, |_| {
                tracing::error!(error = with_sources(&*error), "failed")
            });
            assert_eq!(lines, [format!("TIME ERROR failed error=\"{expected}\"\n")]);
        }
    }

    #[test]
    fn reload_changes_level_and_format() {
        let lines = logged(Format::Json, |log| {
            log.reload(Settings {
                level: Level::DEBUG,
                format: Format::Text,
            });
            tracing::debug!("first");

            log.reload(Settings {
                level: Level::WARN,
                format: Format::Json,
            });
            tracing::info!("below the level");
            tracing::warn!("second");
        });

        let [first, second] = lines.as_slice() else {
            panic!("{lines:?}")
        };
        assert_eq!(first, "TIME DEBUG first\n");
        assert!(second.contains(r#""message":"second""#), "{second}");
    }

    /// `é` has two bytes, so 1024 of them fit in `MAX_FIELD_BYTES`. In the text format, the opening
    /// quote takes one byte, which leaves room for 1023.
    #[test]
    fn long_value_is_truncated_at_char_boundary() {
        let long = "é".repeat(5000);

        let lines = logged(Format::Json, |_| tracing::info!(path = long, "m"));
        let value: Value = serde_json::from_str(&lines[0]).expect("valid JSON");
        assert_eq!(value["path"], format!("{}…", "é".repeat(1024)));

        let lines = logged(Format::Text, |_| {
            tracing::info!(path = long, status = 200, "m")
        });
        assert_eq!(
            lines,
            [format!(
                "TIME  INFO m path=\"{}…\" status=200\n",
                "é".repeat(1023)
            )]
        );
    }

    #[test]
    fn dependency_logs_below_warn_are_filtered() {
        let lines = logged(Format::Text, |_| {
            tracing::info!(target: "h2::hpack", "authorization: secret");
            tracing::warn!(target: "h2", "w");
            tracing::debug!("below the level");
            tracing::info!("ours");
        });

        assert_eq!(lines, ["TIME  WARN w\n", "TIME  INFO ours\n"]);

        assert!(!targets(Level::TRACE).would_enable("h2::hpack", &Level::INFO));
        assert!(!targets(Level::ERROR).would_enable("h2::hpack", &Level::WARN));
    }
}
