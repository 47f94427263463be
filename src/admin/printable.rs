//! Disarms the [unsafe characters](crate::telemetry::unsafe_text) in text for an operator.

use crate::telemetry::unsafe_text::{JsonEscape, is_unsafe};

/// Replaces each such character with U+FFFD.
pub(super) fn printable(text: &str) -> String {
    text.replace(is_unsafe, "\u{FFFD}")
}

/// Writes each such character as JSON does, such as `\u001b`, except for tabs and line feeds. If
/// `text` is JSON without carriage returns, the result has the same value.
pub(crate) fn escaped(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if !is_unsafe(character) || matches!(character, '\t' | '\n') {
            escaped.push(character);
        } else {
            escaped += &JsonEscape(character).to_string();
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const HOSTILE: &str = "é\t\n\0\r\x1b[2J\x7f\u{9b}\u{202e}\u{2066}\u{e0041}";

    #[test]
    fn only_tabs_and_line_feeds_stay_unescaped() {
        let expected = "é\t\n\\u0000\\u000d\\u001b[2J\\u007f\\u009b\\u202e\\u2066\\udb40\\udc41";
        assert_eq!(escaped(HOSTILE), expected);
    }

    #[test]
    fn escaped_json_keeps_its_value() {
        let value = json!({ "body": format!("\\{HOSTILE}\\\u{9b}") });

        let text = escaped(&format!("{value:#}"));

        assert_eq!(text.parse::<serde_json::Value>().unwrap(), value);
    }
}
