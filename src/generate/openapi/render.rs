//! Formats values as block-style YAML or as JSON for insertion into a document.

use serde_json::Value;

/// The formatting conventions of a document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Layout {
    /// One level of indentation.
    pub(super) indent_unit: String,
    /// LF or CRLF.
    pub(super) newline: &'static str,
    /// Whether the document is single-line JSON.
    pub(super) minified: bool,
    /// The quote character for YAML keys that need quoting.
    pub(super) quote: char,
}

/// Formats `entries` as a YAML block mapping, with each line prefixed by `indent`.
pub(super) fn block_entries(entries: &[(String, Value)], indent: &str, layout: &Layout) -> String {
    let mut text = String::new();
    for (key, value) in entries {
        let key = key_in_block(key, layout.quote);
        match value {
            Value::Object(map) if !map.is_empty() => {
                text += &format!("{indent}{key}:{}", layout.newline);
                let entries: Vec<_> = map.iter().map(|(key, value)| (key.clone(), value.clone())).collect();
                text += &block_entries(&entries, &format!("{indent}{}", layout.indent_unit), layout);
            }
            Value::Array(items) if items.iter().any(Value::is_object) => {
                text += &format!("{indent}{key}:{}", layout.newline);
                for item in items {
                    text += &block_item(item, &format!("{indent}{}", layout.indent_unit), layout);
                }
            }
            Value::Object(_) | Value::Array(_) | Value::String(_) | Value::Number(_) | Value::Bool(_) | Value::Null => {
                text += &format!("{indent}{key}: {}{}", scalar(value), layout.newline)
            }
        }
    }
    text
}

/// Formats one YAML block sequence item, with its dash prefixed by `indent`.
pub(super) fn block_item(item: &Value, indent: &str, layout: &Layout) -> String {
    let Value::Object(map) = item else { return format!("{indent}- {}{}", scalar(item), layout.newline) };
    let entries: Vec<_> = map.iter().map(|(key, value)| (key.clone(), value.clone())).collect();
    let inner = format!("{indent}  ");
    let lines = block_entries(&entries, &inner, layout);
    match lines.strip_prefix(&inner) {
        Some(rest) => format!("{indent}- {rest}"),
        None => lines,
    }
}

/// Formats a YAML key, quoting it if necessary.
fn key_in_block(key: &str, quote: char) -> String {
    if is_plain(key) || ["application/problem+json", "$ref"].contains(&key) {
        key.to_owned()
    } else {
        format!("{quote}{key}{quote}")
    }
}

/// Formats a scalar or a list of scalars as one line of YAML.
fn scalar(value: &Value) -> String {
    match value {
        Value::String(text) if is_plain(text) => text.clone(),
        Value::String(_) | Value::Object(_) | Value::Array(_) | Value::Number(_) | Value::Bool(_) | Value::Null => {
            inline(value, false)
        }
    }
}

/// Returns whether `text` can be left unquoted in every YAML version.
fn is_plain(text: &str) -> bool {
    const RESERVED_WORDS: [&str; 11] = ["true", "false", "null", "yes", "no", "on", "off", "y", "n", "nan", "inf"];
    let lower = text.to_ascii_lowercase();
    text.starts_with(|first: char| first.is_ascii_alphabetic())
        && !text.ends_with(' ')
        && !RESERVED_WORDS.contains(&lower.as_str())
        && text.chars().all(|character| character.is_ascii_alphanumeric() || " _-./(),".contains(character))
}

/// Formats single-line JSON, with spaces unless `minified`.
pub(super) fn inline(value: &Value, minified: bool) -> String {
    let (comma, colon) = if minified { (",", ":") } else { (", ", ": ") };
    match value {
        Value::Object(map) => {
            let entries = map.iter().map(|(key, value)| entry(key, &inline(value, minified), colon));
            format!("{{{}}}", entries.collect::<Vec<_>>().join(comma))
        }
        Value::Array(items) => {
            format!("[{}]", items.iter().map(|item| inline(item, minified)).collect::<Vec<_>>().join(comma))
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => value.to_string(),
    }
}

/// Formats multi-line JSON. Every line after the first is prefixed by `indent`.
pub(super) fn pretty(value: &Value, indent: &str, layout: &Layout) -> String {
    let inner = format!("{indent}{}", layout.indent_unit);
    let newline = layout.newline;
    let lines: Vec<String> = match value {
        Value::Object(map) if !map.is_empty() => {
            map.iter().map(|(key, value)| entry(key, &pretty(value, &inner, layout), ": ")).collect()
        }
        Value::Array(items) if !items.is_empty() => items.iter().map(|item| pretty(item, &inner, layout)).collect(),
        Value::Object(_) | Value::Array(_) | Value::String(_) | Value::Number(_) | Value::Bool(_) | Value::Null => {
            return inline(value, false);
        }
    };
    let (open, close) = if value.is_object() { ('{', '}') } else { ('[', ']') };
    let body = lines.join(&format!(",{newline}{inner}"));
    format!("{open}{newline}{inner}{body}{newline}{indent}{close}")
}

/// Formats a JSON object member from a key and an already formatted value.
pub(super) fn entry(key: &str, value: &str, colon: &str) -> String {
    format!("{}{colon}{value}", Value::from(key))
}
