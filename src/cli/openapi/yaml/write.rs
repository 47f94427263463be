//! Writes a [`Value`] as YAML or JSON.
//!
//! A string that starts with the marker [`VERBATIM`] was read without quotes, like a number or a
//! date. It is written as it was read, without the marker.

use std::sync::LazyLock;

use regex::Regex;
use serde_json::Value;

use super::{VERBATIM, is_ambiguous};

/// Formats a document that was read from JSON, turning [`VERBATIM`] strings back into numbers,
/// booleans and `null`.
pub(in crate::cli::openapi) fn to_json(root: &Value) -> String {
    // serde_json writes each marked scalar as a string. The pattern matches such a string if it
    // starts a line (an array item) or follows `: ` (an object value). The replacement keeps that
    // prefix (`$1`) and the text (`$2`), and drops the quotes and the marker.
    static QUOTED: LazyLock<Regex> = LazyLock::new(|| {
        Regex::new(r#"(?m)(^ *|: )"\u{FFFF}([\w.+-]+)""#).expect("the pattern is valid")
    });

    let json = format!("{root:#}\n");
    QUOTED.replace_all(&json, "$1$2").into_owned()
}

/// Formats a document as YAML in block style.
pub(in crate::cli::openapi) fn to_yaml(root: &Value) -> String {
    format!("{}\n", format_value(root, "\n").trim_start())
}

/// Formats `value` as the text that follows a `:` or `-`, so it starts with a space or a new line.
/// `line_start` is a line break followed by the indentation of the value's lines.
fn format_value(value: &Value, line_start: &str) -> String {
    let format_child = |child| format_value(child, &format!("{line_start}  "));

    match value {
        Value::Object(map) if !map.is_empty() => map
            .iter()
            .map(|(key, value)| {
                let key = format_string(key);
                format!("{line_start}{key}:{}", format_child(value))
            })
            .collect(),
        // An item starts on the line of its `-`, even if it is a collection.
        Value::Array(items) if !items.is_empty() => items
            .iter()
            .map(|item| format!("{line_start}- {}", format_child(item).trim_start()))
            .collect(),
        Value::String(text) if text.starts_with(VERBATIM) => {
            format!(" {}", text.trim_start_matches(VERBATIM))
        }
        Value::String(text) if is_paragraph(text) => literal_block(text, line_start),
        Value::String(text) => format!(" {}", format_string(text)),
        // These, including the empty collections, look the same in YAML and JSON.
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Array(_) | Value::Object(_) => {
            format!(" {value}")
        }
    }
}

/// Formats `text` as a literal block, in which each line break is kept.
fn literal_block(text: &str, line_start: &str) -> String {
    // The indicator `-` removes the line break at the end of the block.
    let header = if text.ends_with('\n') { " |" } else { " |-" };

    let mut block = header.to_owned();
    for line in text.lines() {
        // An empty line gets no indentation, which would be trailing whitespace.
        block += if line.is_empty() { "\n" } else { line_start };
        block += line;
    }
    block
}

/// Returns whether `text` has several lines, and a literal block (`|`) without further indicators
/// preserves it.
fn is_paragraph(text: &str) -> bool {
    let lines = text.strip_suffix('\n').unwrap_or(text);
    let has_outer_whitespace = lines.trim() != lines;
    let has_escapes = lines.contains(|character| character != '\n' && needs_escape(character));

    lines.contains('\n') && !has_outer_whitespace && !has_escapes
}

fn needs_escape(character: char) -> bool {
    // These are the line and paragraph separators, the byte order mark and two noncharacters.
    const SPECIAL: [char; 5] = ['\u{2028}', '\u{2029}', '\u{FEFF}', '\u{FFFE}', '\u{FFFF}'];

    character.is_control() || SPECIAL.contains(&character)
}

/// Formats a string on one line, with quotes if it needs them.
fn format_string(text: &str) -> String {
    let has_syntax = text.contains(": ")
        || text.contains(" #")
        || text.ends_with(|last: char| last == ':' || last.is_whitespace());
    // An ambiguous text, such as `on` or `1.0`, might not be read back as a string without quotes.
    if !has_syntax && !is_ambiguous(text) && !text.contains(needs_escape) {
        return text.to_owned();
    }

    // A JSON string is a double-quoted YAML string, except that YAML needs more escapes.
    let json = Value::from(text).to_string();
    let mut quoted = String::new();
    for character in json.chars() {
        if needs_escape(character) {
            quoted += &format!("\\u{:04x}", u32::from(character));
        } else {
            quoted.push(character);
        }
    }
    quoted
}
