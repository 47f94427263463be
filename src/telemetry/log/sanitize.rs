//! Escapes and truncates the values in tracing-subscriber's output, so that any value is safe to log.
//!
//! The stock text format writes line feeds unchanged, which would let a client forge log lines. Neither format limits
//! the size of a value or escapes all terminal control characters.

use std::fmt;

use serde_json::{Map, Value};
use tracing::field::Field;
use tracing_subscriber::fmt::format::Writer;

/// Longer values are truncated to bound memory: a request line can be 64 KiB, and thousands of lines can be queued.
const MAX_FIELD_BYTES: usize = 2048;

/// Writes one field of a text line.
pub(super) fn write_text_field(out: &mut Writer<'_>, field: &Field, value: &dyn fmt::Debug) -> fmt::Result {
    if field.name() != "message" {
        write!(out, "{field}=")?;
    }
    let mut value = format!("{value:?}");
    if truncate(field.name(), &mut value) && value.starts_with('"') {
        value.push('"');
    }
    write_escaped(out, &value)
}

/// Writes a formatted JSON line. The stock format has no hook for values, so the rare long line is parsed again.
pub(super) fn write_json_line(out: &mut Writer<'_>, mut line: String) -> fmt::Result {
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

/// Returns whether the value was truncated.
fn truncate(name: &str, value: &mut String) -> bool {
    // Backtraces are rare and not client-controlled.
    let is_too_long = value.len() > MAX_FIELD_BYTES && name != "backtrace";
    if is_too_long {
        value.truncate(value.floor_char_boundary(MAX_FIELD_BYTES));
        value.push('…');
    }
    is_too_long
}

/// Writes `text`, JSON-escaping control characters (C0, DEL, C1), line separators and bidirectional overrides.
fn write_escaped(out: &mut Writer<'_>, text: &str) -> fmt::Result {
    let needs_escape = |c: char| {
        c.is_control() || matches!(c, '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
    };
    if !text.contains(needs_escape) {
        return out.write_str(text);
    }
    text.chars().try_for_each(|c| match c {
        '\n' => out.write_str("\\n"),
        c if needs_escape(c) => write!(out, "\\u{:04x}", u32::from(c)),
        c => out.write_char(c),
    })
}
