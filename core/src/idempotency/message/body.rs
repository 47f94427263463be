//! The body of a message, with what its `Content-Type` and its first bytes say about its format.

use serde_json::value::RawValue;

use super::{
    ExtractError, at_most_one,
    request::{trim_ows, unquote},
    text,
};

/// An uncompressed body and its `Content-Type`.
pub struct Body<'a> {
    /// The body without a UTF-8 byte order mark.
    pub(crate) content: &'a [u8],
    pub(crate) has_byte_order_mark: bool,
    /// In lowercase. Empty if the header is absent.
    pub(crate) media_type: Vec<u8>,
    pub(crate) parameters: &'a [&'a [u8]],
}

impl<'a> Body<'a> {
    /// Parses the content as JSON. `serde_json::Value` is unsuitable, because it rounds large
    /// integers and hides duplicate members.
    pub(crate) fn json(&self) -> Result<&'a RawValue, ExtractError> {
        if self.resembles_json() && is_nested_too_deeply(self.content) {
            return Err(ExtractError::TooLarge);
        }
        serde_json::from_slice(self.content).map_err(|_| {
            let is_json = self.resembles_json()
                || (self.media_type.ends_with(b"json") && !self.resembles_xml());
            if is_json {
                ExtractError::Malformed
            } else {
                ExtractError::OtherFormat
            }
        })
    }

    /// Returns whether a lenient parser could read the content as a JSON object or array. Such
    /// parsers accept comments.
    pub(crate) fn resembles_json(&self) -> bool {
        matches!(self.first_byte(), Some(b'{' | b'[' | b'/'))
    }

    /// Returns whether the content starts like an XML document.
    pub(crate) fn resembles_xml(&self) -> bool {
        self.first_byte() == Some(b'<')
    }

    /// Returns the first byte that is not whitespace, even in UTF-16 or UTF-32, which many parsers
    /// detect.
    fn first_byte(&self) -> Option<u8> {
        let is_padding =
            |byte: u8| byte.is_ascii_whitespace() || matches!(byte, 0x00 | 0xFE | 0xFF);
        self.content.iter().copied().find(|&byte| !is_padding(byte))
    }
}

/// Returns the unquoted value of one of the `parameters` of a header.
pub(crate) fn parameter(parameters: &[&[u8]], name: &str) -> Result<Option<String>, ExtractError> {
    let values = parameters.iter().filter_map(|parameter| {
        let mut halves = parameter.splitn(2, |&byte| byte == b'=').map(trim_ows);
        let (found, value) = (halves.next()?, halves.next()?);
        found.eq_ignore_ascii_case(name.as_bytes()).then_some(value)
    });
    let Some(value) = at_most_one(values).map_err(|_| ExtractError::Malformed)? else {
        return Ok(None);
    };
    unquote(value)
        .and_then(|value| String::from_utf8(value).ok())
        .map(Some)
        .ok_or(ExtractError::Malformed)
}

/// Returns whether `charset` is known to encode ASCII characters as ASCII does.
pub(super) fn extends_ascii(charset: &str) -> bool {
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

/// Returns the content without surrounding whitespace, or `None` if nothing else is left.
pub(super) fn whole_text(body: &Body<'_>) -> Result<Option<String>, ExtractError> {
    // UTF-16 text can also be valid UTF-8, and would then differ from every configured value.
    let charset = parameter(body.parameters, "charset")?;
    if charset.is_some_and(|charset| !extends_ascii(&charset)) {
        return Err(ExtractError::Encoded);
    }

    let trimmed = body.content.trim_ascii();
    if trimmed.is_empty() {
        return Ok(None);
    }
    text(trimmed).map(Some)
}

/// Returns whether `json` has more than about a million levels. serde_json needs one byte for each.
fn is_nested_too_deeply(json: &[u8]) -> bool {
    const MAX_DEPTH: usize = 1 << 20;
    let (mut depth, mut is_string, mut is_escaped) = (0_usize, false, false);
    json.len() > MAX_DEPTH
        && json.iter().any(|byte| {
            match byte {
                _ if is_escaped => is_escaped = false,
                b'\\' => is_escaped = true,
                b'"' => is_string = !is_string,
                b'[' | b'{' if !is_string => depth += 1,
                b']' | b'}' if !is_string => depth = depth.saturating_sub(1),
                _ => {}
            }
            depth > MAX_DEPTH
        })
}
