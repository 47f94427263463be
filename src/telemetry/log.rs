//! Logging to standard error as text or JSON, with a reloadable level and format.
//!
//! A dedicated thread does the writing, so that a stalled log collector cannot block lease
//! renewals. When the queue is full, lines are dropped and the number dropped is logged.
//!
//! Third-party crates log only at `warn` and above, because their verbose logs can include
//! credentials from headers.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    error::Error,
    fmt,
    io::{self, BufWriter, IsTerminal, Write},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    time::Duration,
};

use serde_json::{Map, Value};
use tracing::{Event, Level, Subscriber, field::Field, level_filters::LevelFilter};
use tracing_appender::non_blocking::{ErrorCounter, NonBlocking, NonBlockingBuilder};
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
    is_json: Arc<AtomicBool>,
}

/// Installs the global logger and a panic hook that logs through it.
///
/// # Errors
/// Fails if a global logger is already installed.
pub fn install(settings: Settings) -> Result<(Log, FlushGuard), TryInitError> {
    let (queue, flush_guard) = start_writer(io::stderr());
    let use_color = has_color(&io::stderr());
    let (subscriber, log) = subscriber(settings, use_color, queue);

    subscriber.try_init()?;
    log_panics();

    Ok((log, flush_guard))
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

/// Returns the filter for `log.level`.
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

/// Returns whether `stream` is a terminal, and `NO_COLOR` is unset or empty (no-color.org).
pub(crate) fn has_color(stream: &impl IsTerminal) -> bool {
    stream.is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// Installs a panic hook. It logs only literal panic messages, because formatted ones may contain
/// client data.
fn log_panics() {
    std::panic::set_hook(Box::new(|panic| {
        let message = panic.payload().downcast_ref::<&'static str>().copied();
        let location = panic
            .location()
            .map(ToString::to_string)
            .unwrap_or_default();

        let captured = Backtrace::capture();
        let backtrace = if captured.status() == BacktraceStatus::Captured {
            Some(tracing::field::display(&captured))
        } else {
            None
        };

        tracing::error!(location, reason = message, backtrace, "a task panicked");
    }));
}

/// Selects tracing-subscriber's text or JSON format for each event.
///
/// [`write_text_field`] and [`write_json_line`] escape and truncate the values, so that any value
/// is safe to log. The stock text format writes line feeds unchanged, which would let a client
/// forge log lines. Neither format limits the size of a value or escapes all terminal control
/// characters.
struct TextOrJson {
    is_json: Arc<AtomicBool>,
}

impl<S, N> FormatEvent<S, N> for TextOrJson
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        cx: &FmtContext<'_, S, N>,
        mut out: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let timer: fn(&mut Writer<'_>) -> fmt::Result = write_current_time;
        let format = format::format().with_timer(timer);

        if !self.is_json.load(Ordering::Relaxed) {
            return format.with_target(false).format_event(cx, out, event);
        }

        let json_format = format
            .json()
            .flatten_event(true)
            .with_current_span(false)
            .with_span_list(false);
        let mut line = String::with_capacity(512);
        json_format.format_event(cx, Writer::new(&mut line), event)?;

        write_json_line(&mut out, line)
    }
}

fn write_current_time(out: &mut Writer<'_>) -> fmt::Result {
    out.write_str(&timestamp::rfc3339(timestamp::now()))
}

/// Longer values are truncated to bound memory: a request line can be 64 KiB, and thousands of
/// lines can be queued.
const MAX_FIELD_BYTES: usize = 2048;

/// Writes one field of a text line.
fn write_text_field(out: &mut Writer<'_>, field: &Field, value: &dyn fmt::Debug) -> fmt::Result {
    if field.name() != "message" {
        write!(out, "{field}=")?;
    }

    let mut value = format!("{value:?}");
    let was_truncated = truncate(field.name(), &mut value);
    if was_truncated && value.starts_with('"') {
        // The closing quote was cut off.
        value.push('"');
    }

    write_escaped(out, &value)
}

/// Writes a formatted JSON line. The stock format has no hook for values, so the rare long line is
/// parsed again.
fn write_json_line(out: &mut Writer<'_>, mut line: String) -> fmt::Result {
    if line.len() > MAX_FIELD_BYTES {
        let mut fields: Map<String, Value> = serde_json::from_str(&line).map_err(|_| fmt::Error)?;
        for (name, value) in &mut fields {
            if let Value::String(text) = value {
                truncate(name, text);
            }
        }
        line = Value::Object(fields).to_string();
    }

    write_escaped(out, line.trim_end())?;
    writeln!(out)
}

/// Shortens the value of the field `name` to [`MAX_FIELD_BYTES`]. Returns whether it did.
fn truncate(name: &str, value: &mut String) -> bool {
    // Backtraces are rare and not client-controlled.
    if value.len() <= MAX_FIELD_BYTES || name == "backtrace" {
        return false;
    }

    value.truncate(value.floor_char_boundary(MAX_FIELD_BYTES));
    value.push('…');
    true
}

/// Writes `text`, with JSON escapes for the characters that could forge or disguise a line.
fn write_escaped(out: &mut Writer<'_>, text: &str) -> fmt::Result {
    if !text.contains(needs_escape) {
        return out.write_str(text);
    }

    for character in text.chars() {
        if character == '\n' {
            out.write_str("\\n")?;
        } else if needs_escape(character) {
            write!(out, "\\u{:04x}", u32::from(character))?;
        } else {
            out.write_char(character)?;
        }
    }
    Ok(())
}

fn needs_escape(character: char) -> bool {
    let is_line_separator = matches!(character, '\u{2028}' | '\u{2029}');
    let changes_text_direction = matches!(
        character,
        '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
    );

    character.is_control() || is_line_separator || changes_text_direction
}

/// The maximum number of queued lines: a few megabytes, or several seconds of heavy traffic.
const QUEUE_CAPACITY: usize = 8192;

/// Linux's `PIPE_BUF`. A larger write to a pipe can be interleaved with the output of another
/// process.
const BATCH_BYTES: usize = 4096;

/// Returns a queue whose lines a new thread writes to `out`.
fn start_writer(out: impl Write + Send + 'static) -> (NonBlocking, FlushGuard) {
    let (acknowledge, flushed) = mpsc::channel();
    let dropped = Arc::new(OnceLock::new());
    let output = Output {
        out: BufWriter::with_capacity(BATCH_BYTES, out),
        acknowledge,
        dropped: Arc::clone(&dropped),
        reported: 0,
        lines_written: 0,
    };

    let (queue, worker_guard) = NonBlockingBuilder::default()
        .buffered_lines_limit(QUEUE_CAPACITY)
        .thread_name("log")
        .finish(output);
    dropped.get_or_init(|| queue.error_counter());

    // The library's own guard must never be dropped. If the queue is full, its destructor prints to
    // stdout. With `2>&1`, stdout is the same stalled pipe, so that would block the exit
    // indefinitely. `FlushGuard` does the final flush instead.
    std::mem::forget(worker_guard);

    let flush_guard = FlushGuard {
        queue: queue.clone(),
        flushed,
    };
    (queue, flush_guard)
}

/// When dropped, waits up to 250 ms for queued lines to be written. Keep it until the process
/// exits.
#[derive(Debug)]
#[must_use]
pub struct FlushGuard {
    queue: NonBlocking,
    flushed: mpsc::Receiver<()>,
}

impl Drop for FlushGuard {
    fn drop(&mut self) {
        const ATTEMPTS: u32 = 5;
        const WAIT_PER_ATTEMPT: Duration = Duration::from_millis(50);

        // An empty line requests a flush. It is repeated because a full queue drops it.
        for _ in 0..ATTEMPTS {
            let _ = self.queue.write(&[]);

            let acknowledgement = self.flushed.recv_timeout(WAIT_PER_ATTEMPT);
            if acknowledgement.is_ok() {
                return;
            }
        }
    }
}

/// The writer thread's destination, which also reports dropped lines. The thread calls `write_all`
/// for each line and `flush` whenever the queue is empty, and ignores errors.
struct Output<W: Write> {
    out: BufWriter<W>,
    /// Tells [`FlushGuard`] that the flush it requested with an empty line is done.
    acknowledge: mpsc::Sender<()>,
    /// The queue's count of dropped lines. It is set later, because the queue is built from this
    /// `Output`.
    dropped: Arc<OnceLock<ErrorCounter>>,
    /// The number of dropped lines at the last warning.
    reported: usize,
    lines_written: usize,
}

impl<W: Write> Output<W> {
    fn report_dropped_lines(&mut self) {
        let total = self.dropped.get().map_or(0, ErrorCounter::dropped_lines);
        let lost = total - self.reported;
        self.reported = total;

        if lost > 0 {
            // This warning uses the same queue. If it is dropped too, the next one still has the
            // correct total.
            tracing::warn!(
                lost,
                total,
                "log lines were dropped: standard error is read too slowly"
            );
        }
    }
}

impl<W: Write> Write for Output<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.write_all(line)?;
        Ok(line.len())
    }

    fn write_all(&mut self, line: &[u8]) -> io::Result<()> {
        // This is the request of a `FlushGuard`.
        if line.is_empty() {
            let flushed = self.out.flush();
            let _ = self.acknowledge.send(());
            return flushed;
        }

        // Also report periodically, because under sustained overload the queue is never empty and
        // `flush` never runs.
        self.lines_written = self.lines_written.wrapping_add(1);
        if self.lines_written.is_multiple_of(QUEUE_CAPACITY) {
            self.report_dropped_lines();
        }

        self.out.write_all(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.report_dropped_lines();
        self.out.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};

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
                "listening"
            );
        });
        assert_eq!(
            lines,
            [concat!(
                r#"{"timestamp":"TIME","level":"INFO","#,
                r#""message":"listening","address":"127.0.0.1:8080","#,
                r#""count":3,"negative":-3,"ok":true,"#,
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
        let malicious = "a\n{\"level\":\"info\"}\r\x1b[2J\u{9b}31m\u{7f}\0\u{202e}\u{2028}\"\\";
        let emit = |_: &Log| tracing::info!(malicious, displayed = %malicious, "{}", malicious);

        for format in [Format::Text, Format::Json] {
            let lines = logged(format, emit);
            assert_eq!(lines.len(), 1, "{lines:?}");

            let inner = lines[0].strip_suffix('\n').expect("a line feed at the end");
            assert!(!inner.chars().any(char::is_control), "{inner:?}");
            assert!(!inner.contains(['\u{202e}', '\u{2028}']), "{inner:?}");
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

    /// Nothing reads the pipe until the end, so the pipe and then the queue fill up. Logging must
    /// drop lines instead of waiting, and the lines that were queued must arrive in order.
    #[test]
    fn stalled_writer_blocks_neither_logging_nor_exit() {
        const LINES: usize = 20_000;
        let (reader, pipe) = io::pipe().unwrap();
        let (mut queue, flush_guard) = start_writer(pipe);

        for number in 0..LINES {
            queue
                .write_all(format!("{number:0200}\n").as_bytes())
                .unwrap();
        }
        let queued = LINES - queue.error_counter().dropped_lines();
        assert!((QUEUE_CAPACITY..LINES).contains(&queued), "{queued}");

        drop(flush_guard);

        let written: Vec<usize> = BufReader::new(reader)
            .lines()
            .take(queued)
            .map(|line| line.unwrap().parse().unwrap())
            .collect();
        assert_eq!(written[0], 0);
        assert_eq!(written.len(), queued);
        assert!(written.is_sorted());
    }
}
