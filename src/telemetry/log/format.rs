//! Formats a log event as one line, escaping values to prevent log forging and terminal escape injection.

use std::{
    error::Error,
    fmt::{self, Write as _},
};

use tracing::{
    Event, Level,
    field::{Field, Visit},
};

use crate::{idempotency::WallMillis, telemetry::timestamp::rfc3339};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Style {
    /// `2026-12-01T04:18:48.123Z INFO listening address=127.0.0.1:8080`
    Text {
        /// Whether level and field names are coloured.
        color: bool,
    },
    /// `{"timestamp":"…","level":"INFO","target":"oncegate::app","message":"listening","address":"127.0.0.1:8080"}`
    Json,
}

/// Renders an event, line feed included.
pub(super) fn render(event: &Event<'_>, style: Style, at: WallMillis) -> String {
    let mut fields = Fields { target: event.metadata().target().to_owned(), ..Fields::default() };
    event.record(&mut fields);
    let level = *event.metadata().level();
    match style {
        Style::Json => json(&fields, level, at),
        Style::Text { color } => text(&fields, level, at, color),
    }
}

/// Formats an error with its source chain, skipping sources that the message already includes.
pub(crate) fn with_sources(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        let message = error.to_string();
        if !text.contains(&message) {
            let _ = write!(text, ": {message}");
        }
        source = error.source();
    }
    text
}

/// The fields of an event in order.
#[derive(Default)]
struct Fields {
    target: String,
    message: String,
    rest: Vec<(&'static str, Value)>,
}

enum Value {
    Text(String),
    /// A JSON number or boolean.
    Literal(String),
}

/// Longer values are truncated to bound memory: a request line can be 64 KiB, and thousands of lines can be queued.
const MAX_FIELD_BYTES: usize = 2048;

impl Fields {
    fn text(&mut self, field: &Field, mut value: String) {
        // Backtraces are rare and not client-controlled, so they are not truncated.
        if value.len() > MAX_FIELD_BYTES && field.name() != "backtrace" {
            value.truncate(value.floor_char_boundary(MAX_FIELD_BYTES));
            value.push('…');
        }
        match field.name() {
            "message" => self.message = value,
            // tracing adds the `log.*` fields to events that come from the `log` crate.
            "log.target" => self.target = value,
            "log.module_path" | "log.file" => {}
            name => self.rest.push((name, Value::Text(value))),
        }
    }

    fn literal(&mut self, field: &Field, value: String) {
        if field.name() != "log.line" {
            self.rest.push((field.name(), Value::Literal(value)));
        }
    }
}

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.text(field, value.to_owned());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.text(field, format!("{value:?}"));
    }

    fn record_error(&mut self, field: &Field, value: &(dyn Error + 'static)) {
        self.text(field, with_sources(value));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.literal(field, value.to_string());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.literal(field, value.to_string());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.literal(field, value.to_string());
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        if value.is_finite() { self.literal(field, value.to_string()) } else { self.text(field, value.to_string()) }
    }
}

fn json(fields: &Fields, level: Level, at: WallMillis) -> String {
    let mut line = String::with_capacity(256);
    let _ = write!(line, "{{\"timestamp\":\"{}\",\"level\":\"{}\"", rfc3339(at), level.as_str());
    for (field, value) in [("target", &fields.target), ("message", &fields.message)] {
        let _ = write!(line, ",\"{field}\":");
        quote(&mut line, value);
    }
    for (field, value) in &fields.rest {
        line.push(',');
        // Append an underscore to field names that would duplicate a built-in JSON member.
        match *field {
            "timestamp" | "level" | "target" => quote(&mut line, &format!("{field}_")),
            field => quote(&mut line, field),
        }
        line.push(':');
        match value {
            Value::Text(text) => quote(&mut line, text),
            Value::Literal(literal) => line.push_str(literal),
        }
    }
    line.push_str("}\n");
    line
}

fn text(fields: &Fields, level: Level, at: WallMillis, color: bool) -> String {
    let paint = |code: &'static str| if color { code } else { "" };
    let (dim, reset) = (paint("\x1b[2m"), paint("\x1b[0m"));
    let level_color = paint(match level {
        Level::ERROR => "\x1b[31m",
        Level::WARN => "\x1b[33m",
        Level::INFO => "\x1b[32m",
        _ => "\x1b[34m",
    });
    let mut line = String::with_capacity(160);
    let _ = write!(line, "{dim}{}{reset} {level_color}{:<5}{reset} ", rfc3339(at), level.as_str());
    escape(&mut line, &fields.message);
    for (field, value) in &fields.rest {
        let _ = write!(line, " {dim}{field}={reset}");
        match value {
            Value::Text(text) if is_plain(text) => line.push_str(text),
            Value::Text(text) => quote(&mut line, text),
            Value::Literal(literal) => line.push_str(literal),
        }
    }
    line.push('\n');
    line
}

/// Returns whether a value can be written without quotes in the text format.
fn is_plain(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_alphanumeric() || "-_./:@+%*?&#~,[]".contains(c))
}

/// Appends `text` as a JSON string. The text format uses the same quoting.
fn quote(out: &mut String, text: &str) {
    out.push('"');
    for c in text.chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            c => push_escaped(out, c),
        }
    }
    out.push('"');
}

fn escape(out: &mut String, text: &str) {
    text.chars().for_each(|c| push_escaped(out, c));
}

/// Appends `c`, JSON-escaping control characters (C0, DEL, C1), line separators and bidirectional overrides.
fn push_escaped(out: &mut String, c: char) {
    let needs_escape = c.is_control()
        || matches!(c, '\u{2028}' | '\u{2029}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    match c {
        '\n' => out.push_str("\\n"),
        '\r' => out.push_str("\\r"),
        '\t' => out.push_str("\\t"),
        c if needs_escape => {
            let _ = write!(out, "\\u{:04x}", u32::from(c));
        }
        c => out.push(c),
    }
}
