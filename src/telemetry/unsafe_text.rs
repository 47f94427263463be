//! The characters with which a client or the API could forge a line, control a terminal, or hide or
//! reorder the text around them.

use std::fmt;

pub(crate) fn is_unsafe(character: char) -> bool {
    character.is_control() || is_invisible(character)
}

pub(crate) fn is_invisible(character: char) -> bool {
    matches!(
        character,
        '\u{00AD}' // Soft hyphen
        | '\u{061C}' // Arabic letter mark
        | '\u{180E}' // Mongolian vowel separator
        | '\u{200B}'..='\u{200F}' // Zero-width characters and direction marks
        | '\u{2028}'..='\u{202E}' // Line and paragraph separators, and direction overrides
        | '\u{2060}'..='\u{206F}' // Word joiner, invisible operators and direction isolates
        | '\u{FEFF}' // Byte order mark
        | '\u{E0000}'..='\u{E007F}' // Tags, which mirror ASCII
    )
}

/// Displays a character as a JSON escape, such as `\u001b`.
pub(crate) struct JsonEscape(pub(crate) char);

impl fmt::Display for JsonEscape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for unit in self.0.encode_utf16(&mut [0; 2]) {
            write!(f, "\\u{unit:04x}")?;
        }
        Ok(())
    }
}

/// Replaces each unsafe character with U+FFFD.
pub(crate) fn printable(text: &str) -> String {
    text.replace(is_unsafe, "\u{FFFD}")
}

/// Writes each unsafe character as JSON does, such as `\u001b`, except for tabs and line feeds. If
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
