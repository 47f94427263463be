//! The body of a message, with what its `Content-Type` and its first bytes say about its format.

use super::{
    ExtractError, RawJson,
    request::{at_most_one, trim_ows, unquote},
    to_text,
};

/// The deepest nesting of a JSON body. serde_json needs one byte of memory for each level.
/// Frozen: see `docs/upgrading.md`.
pub(super) const MAX_JSON_DEPTH: usize = 1 << 20;

/// An uncompressed body and its `Content-Type`.
pub struct Body<'a> {
    /// The body without a UTF-8 byte order mark.
    pub(crate) content: &'a [u8],
    pub(crate) has_byte_order_mark: bool,
    /// The media type in lowercase, such as `text/xml`. It is empty if the header is absent.
    pub(crate) media_type: Vec<u8>,
    /// The parameters of the media type as sent, such as `charset="utf-8"`.
    pub(super) parameters: Vec<&'a [u8]>,
}

impl<'a> Body<'a> {
    /// Parses the content as JSON, whatever the media type is.
    ///
    /// # Errors
    /// Fails with `Malformed` if the content is invalid but seems to be meant as JSON, with
    /// `OtherFormat` if it does not, and with `TooLarge` if it is nested too deeply.
    pub(crate) fn json(&self) -> Result<RawJson<'a>, ExtractError> {
        // The depth is checked before parsing, to bound the parser's memory.
        if self.resembles_json() && is_nested_too_deeply(self.content) {
            return Err(ExtractError::TooLarge);
        }

        match RawJson::from_bytes(self.content) {
            Some(document) => Ok(document),
            None if self.is_meant_as_json() => Err(ExtractError::Malformed),
            None => Err(ExtractError::OtherFormat),
        }
    }

    pub(super) fn trimmed_text(&self) -> Result<Option<String>, ExtractError> {
        // The bytes of UTF-16 text can also be valid UTF-8. Without this check, such a body would
        // be read as other text, and a condition such as `body=fail` would wrongly be false.
        self.check_charset()?;

        let trimmed = self.content.trim_ascii();
        if trimmed.is_empty() {
            return Ok(None);
        }
        to_text(trimmed).map(Some)
    }

    pub(crate) fn parameter(&self, name: &str) -> Result<Option<String>, ExtractError> {
        parameter(&self.parameters, name)
    }

    /// Fails if the `charset` parameter is malformed, or names a charset in which ASCII characters
    /// may be other bytes.
    pub(crate) fn check_charset(&self) -> Result<(), ExtractError> {
        match self.parameter("charset")? {
            Some(charset) if !extends_ascii(&charset) => Err(ExtractError::Encoded),
            Some(_) | None => Ok(()),
        }
    }

    fn is_meant_as_json(&self) -> bool {
        self.resembles_json() || (self.media_type.ends_with(b"json") && !self.resembles_xml())
    }

    /// Returns whether a lenient parser could read the content as a JSON object or array. Such
    /// parsers accept comments, which start with `/`.
    pub(crate) fn resembles_json(&self) -> bool {
        matches!(self.first_significant_byte(), Some(b'{' | b'[' | b'/'))
    }

    pub(crate) fn resembles_xml(&self) -> bool {
        self.first_significant_byte() == Some(b'<')
    }

    /// Returns the first byte that is not whitespace. Many parsers detect UTF-16 and UTF-32, so
    /// this also skips the zero bytes and the byte order marks of those encodings.
    fn first_significant_byte(&self) -> Option<u8> {
        let is_padding =
            |byte: u8| byte.is_ascii_whitespace() || matches!(byte, 0x00 | 0xFE | 0xFF);
        self.content.iter().copied().find(|&byte| !is_padding(byte))
    }
}

/// Returns the unquoted value of the parameter `name`, or `None` if it is absent. Each of a
/// header's `parameters` has the form `NAME=VALUE` (RFC 9110 §5.6.6).
///
/// # Errors
/// Fails if the parameter is repeated, has malformed quotes or is not UTF-8.
pub(super) fn parameter(parameters: &[&[u8]], name: &str) -> Result<Option<String>, ExtractError> {
    let values = parameters
        .iter()
        .filter_map(|parameter| value_if_named(parameter, name));
    let Some(value) = at_most_one(values).map_err(|_| ExtractError::Malformed)? else {
        return Ok(None);
    };

    let unquoted = unquote(value).ok_or(ExtractError::Malformed)?;
    let text = String::from_utf8(unquoted).map_err(|_| ExtractError::Malformed)?;
    Ok(Some(text))
}

fn value_if_named<'a>(parameter: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let equals_sign = parameter.iter().position(|&byte| byte == b'=')?;
    let own_name = trim_ows(&parameter[..equals_sign]);
    if !own_name.eq_ignore_ascii_case(name.as_bytes()) {
        return None;
    }
    Some(trim_ows(&parameter[equals_sign + 1..]))
}

/// Returns whether `charset` is known to encode ASCII characters as ASCII does.
fn extends_ascii(charset: &str) -> bool {
    const PREFIXES: [&str; 11] = [
        "utf-8",
        "utf8",
        "us-ascii",
        "ascii",
        "iso-8859-",
        "latin",
        "windows-",
        "shift_jis",
        "euc-",
        "gb",
        "big5",
    ];

    let charset = charset.to_ascii_lowercase();
    PREFIXES.iter().any(|&prefix| charset.starts_with(prefix))
}

fn is_nested_too_deeply(json: &[u8]) -> bool {
    // Each level takes at least one byte.
    if json.len() <= MAX_JSON_DEPTH {
        return false;
    }

    let mut depth = 0_usize;
    let mut is_in_string = false;
    let mut is_escaped = false;
    for byte in json {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'"' => is_in_string = !is_in_string,
            b'[' | b'{' if !is_in_string => depth += 1,
            b']' | b'}' if !is_in_string => depth = depth.saturating_sub(1),
            _ => {}
        }
        if depth > MAX_JSON_DEPTH {
            return true;
        }
    }
    false
}
