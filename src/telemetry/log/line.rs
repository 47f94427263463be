//! Formats a log event as one line of text or JSON, with its values escaped and truncated.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use serde::ser::{SerializeMap as _, Serializer as _};
use serde_json::{Map, Value};
use tracing::{Event, Subscriber, field::Field};
use tracing_log::NormalizeEvent as _;
use tracing_serde::SerdeMapVisitor;
use tracing_subscriber::{
    fmt::{
        FmtContext, FormatEvent, FormatFields,
        format::{self, Writer},
    },
    registry::LookupSpan,
};

use crate::telemetry::{
    timestamp,
    unsafe_text::{JsonEscape, is_unsafe},
};

/// Selects the text or JSON format for each event.
///
/// [`write_text_field`] and [`write_json_line`] escape and truncate the values, so that any value
/// is safe to log. The stock text format writes line feeds unchanged, which would let a client
/// forge log lines. Neither format limits the size of a value or escapes all terminal control
/// characters.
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
            let json = to_json(event).map_err(|_| fmt::Error)?;
            let line = String::from_utf8(json).map_err(|_| fmt::Error)?;
            return write_json_line(&mut out, line);
        }

        let timer: fn(&mut Writer<'_>) -> fmt::Result = write_current_time;
        let format = format::format().with_timer(timer).with_target(false);
        format.format_event(cx, out, event)
    }
}

/// Gives the same object as tracing-subscriber's flattened JSON format, which is slower because
/// it validates each piece as UTF-8.
fn to_json(event: &Event<'_>) -> serde_json::Result<Vec<u8>> {
    // An event from the `log` crate has its target in a field.
    let normalized = event.normalized_metadata();
    let metadata = normalized.as_ref().unwrap_or(event.metadata());

    let mut serializer = serde_json::Serializer::new(Vec::with_capacity(1024));
    let mut object = serializer.serialize_map(None)?;
    object.serialize_entry("timestamp", &timestamp::rfc3339(timestamp::now()))?;
    object.serialize_entry("level", metadata.level().as_str())?;

    let mut fields = SerdeMapVisitor::new(object);
    event.record(&mut fields);

    let mut object = fields.take_serializer()?;
    object.serialize_entry("target", metadata.target())?;
    object.end()?;
    Ok(serializer.into_inner())
}

fn write_current_time(out: &mut Writer<'_>) -> fmt::Result {
    out.write_str(&timestamp::rfc3339(timestamp::now()))
}

/// Longer values are truncated to bound memory: a request line can be 64 KiB, and thousands of
/// lines can be queued.
const MAX_FIELD_BYTES: usize = 2048;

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

    write_escaped(out, &value)
}

/// Writes a formatted JSON line. The serializer has no hook for values, so the rare long line is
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
    // Unlike `all`, `fold` has no early exit, so the compiler can test many bytes at once.
    let is_plain_ascii = text.bytes().fold(true, |is_plain, byte| {
        is_plain & matches!(byte, b' '..=b'~')
    });
    if is_plain_ascii {
        return out.write_str(text);
    }

    for character in text.chars() {
        if character == '\n' {
            out.write_str("\\n")?;
        } else if is_unsafe(character) {
            write!(out, "{}", JsonEscape(character))?;
        } else {
            out.write_char(character)?;
        }
    }
    Ok(())
}
