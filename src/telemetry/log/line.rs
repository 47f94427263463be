//! Formats a log event as one line of text or JSON, with its values escaped and truncated.

use std::{
    fmt::{self, Write},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use serde_json::Number;
use tracing::{
    Event, Subscriber,
    field::{Field, Visit},
};
use tracing_log::NormalizeEvent as _;
use tracing_subscriber::{
    fmt::{
        FmtContext, FormatEvent, FormatFields,
        format::{self, Writer},
    },
    registry::LookupSpan,
};

use crate::telemetry::{timestamp, unsafe_text};

/// Longer values are truncated to bound memory: a request line can be 64 KiB, and thousands of
/// lines can be queued.
const MAX_FIELD_BYTES: usize = 2048;

/// Selects the text or JSON format for each event.
///
/// The stock text format writes line feeds unchanged, which would let a client forge log lines.
/// Neither stock format limits the size of a value or escapes all terminal control characters.
pub(super) struct TextOrJson {
    pub(super) is_json: Arc<AtomicBool>,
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
        if self.is_json.load(Ordering::Relaxed) {
            return out.write_str(&JsonLine::of(event));
        }

        let timer: fn(&mut Writer<'_>) -> fmt::Result =
            |out| out.write_str(&timestamp::rfc3339(timestamp::now()));
        let format = format::format().with_timer(timer).with_target(false);
        format.format_event(cx, out, event)
    }
}

pub(super) fn write_text_field(
    out: &mut Writer<'_>,
    field: &Field,
    value: &dyn fmt::Debug,
) -> fmt::Result {
    if field.name() != "message" {
        write!(out, "{field}=")?;
    }

    let mut value = format!("{value:?}");
    let was_truncated = truncate(field.name(), &mut value);
    if was_truncated && value.starts_with('"') {
        // The closing quote was cut off.
        value.push('"');
    }

    out.write_str(&escape(&value))
}

/// The object of tracing-subscriber's flattened JSON format. Every request has a line, and that
/// format takes longer, because it escapes each name and value byte by byte.
struct JsonLine(String);

impl JsonLine {
    fn of(event: &Event<'_>) -> String {
        // An event from the `log` crate has its target in a field.
        let normalized = event.normalized_metadata();
        let metadata = normalized.as_ref().unwrap_or(event.metadata());

        let mut line = Self(String::with_capacity(1024));
        line.0 += "{\"timestamp\":\"";
        line.0 += &timestamp::rfc3339(timestamp::now());
        line.0 += "\"";
        line.add_string("level", |text| *text += metadata.level().as_str());
        event.record(&mut line);
        line.add_string("target", |text| *text += metadata.target());
        line.0 + "}\n"
    }

    /// A name is a literal in the source, so it needs no escapes.
    fn add_name(&mut self, name: &str) {
        self.0 += ",\"";
        self.0 += name;
        self.0 += "\":";
    }

    fn add_literal(&mut self, field: &Field, value: impl fmt::Display) {
        self.add_name(field.name());
        let _ = write!(self.0, "{value}");
    }

    /// Lets `append` write the value in place, and replaces it only if it is long or needs escapes.
    fn add_string(&mut self, name: &str, append: impl FnOnce(&mut String)) {
        self.add_name(name);
        self.0 += "\"";
        let start = self.0.len();
        append(&mut self.0);

        // Unlike `all`, `fold` has no early exit, so the compiler can test many bytes at once.
        let value = &self.0.as_bytes()[start..];
        let is_plain = value.iter().fold(true, |is_plain, &byte| {
            is_plain & matches!(byte, b' '..=b'~') & (byte != b'"') & (byte != b'\\')
        });
        if !is_plain || value.len() > MAX_FIELD_BYTES {
            let mut value = self.0.split_off(start);
            truncate(name, &mut value);
            self.0 += &escape(&value.replace('\\', r"\\").replace('"', r#"\""#));
        }
        self.0 += "\"";
    }
}

impl Visit for JsonLine {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.add_string(field.name(), |text| *text += value);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.add_string(field.name(), |text| _ = write!(text, "{value:?}"));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add_literal(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add_literal(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add_literal(field, value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        match Number::from_f64(value) {
            Some(number) => self.add_literal(field, number),
            None => self.add_literal(field, "null"),
        }
    }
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

/// Returns `text` with JSON escapes for the characters that could forge or disguise a line.
fn escape(text: &str) -> String {
    unsafe_text::escaped(text)
        .replace('\n', r"\n")
        .replace('\t', r"\t")
}
