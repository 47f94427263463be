//! The characters with which a client or the API could forge a line, control a terminal, or hide or
//! reorder the text around them.

use std::fmt;

pub(crate) fn is_unsafe(character: char) -> bool {
    character.is_control() || is_invisible(character)
}

fn is_invisible(character: char) -> bool {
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
