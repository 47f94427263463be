//! The text of a JSON value.
//!
//! serde_json's `RawValue` needs the feature `raw_value`, which gives a special meaning to one
//! member name in every document. `deny.toml` therefore bans that feature.

use std::{borrow::Cow, iter, ops::Range};

use serde::de::IgnoredAny;

/// One valid JSON value (RFC 8259) as it is written, without surrounding whitespace. It is a slice
/// of its document.
///
/// Unlike `serde_json::Value`, it keeps large integers and repeated members. No method recurses,
/// however deeply the value is nested.
#[derive(Clone, Copy, Debug)]
pub struct RawJson<'a>(&'a str);

impl<'a> RawJson<'a> {
    /// Validates a whole document.
    ///
    /// # Errors
    /// Fails unless `document` is exactly one JSON value.
    pub fn parse(document: &'a str) -> serde_json::Result<Self> {
        serde_json::from_str::<IgnoredAny>(document)?;
        Ok(Self(document.trim_ascii()))
    }

    /// Validates a whole document. Returns `None` unless it is exactly one JSON value in UTF-8.
    pub(crate) fn from_bytes(document: &'a [u8]) -> Option<Self> {
        Self::parse(str::from_utf8(document).ok()?).ok()
    }

    /// Returns the text, which includes the quotes and escapes of a string.
    pub fn text(self) -> &'a str {
        self.0
    }

    /// Decodes a string. Returns `None` for any other value, and for a string with an unpaired
    /// surrogate.
    pub(super) fn decode_string(self) -> Option<Cow<'a, str>> {
        let content = self.0.strip_circumfix('"', '"')?;
        if content.contains('\\') {
            return serde_json::from_str(self.0).ok().map(Cow::Owned);
        }
        Some(Cow::Borrowed(content))
    }

    /// Returns the elements of an array, or `None` for any other value.
    pub fn elements(self) -> Option<impl Iterator<Item = Self>> {
        self.0.strip_prefix('[').map(children)
    }

    /// Returns the name and value of each member of an object, or `None` for any other value.
    pub(super) fn members(self) -> Option<impl Iterator<Item = (Self, Self)>> {
        let mut children = children(self.0.strip_prefix('{')?);
        Some(iter::from_fn(move || children.next().zip(children.next())))
    }
}

/// A valid JSON document, and the members at its top level. Finding a field in it needs no second
/// pass over the other members.
pub(crate) struct Outline<'a> {
    text: &'a str,
    /// The positions of each name and value. It is empty unless the document is an object.
    members: Vec<(Range<usize>, Range<usize>)>,
}

impl<'a> Outline<'a> {
    /// An object with this many members is read again instead. Their positions take several times
    /// the memory of their text, which `limits.body_memory` does not count.
    const MAX_MEMBERS: usize = 4096;

    /// Starts the outline of `text`. The caller must discard it unless that proves to be valid.
    pub(crate) fn new(text: &'a str) -> Self {
        const USUAL_MEMBERS: usize = 16;

        Self {
            text,
            members: Vec::with_capacity(USUAL_MEMBERS),
        }
    }

    /// Adds a member. Its `name` and `value` may include whitespace around them.
    pub(crate) fn add_member(&mut self, name: Range<usize>, value: Range<usize>) {
        if self.members.len() < Self::MAX_MEMBERS {
            self.members.push((name, value));
        }
    }

    pub(super) fn document(&self) -> RawJson<'a> {
        RawJson(self.text.trim_ascii())
    }

    /// Like [`RawJson::members`], but also `None` if the outline has reached its limit.
    pub(super) fn members(&self) -> Option<impl Iterator<Item = (RawJson<'a>, RawJson<'a>)>> {
        let part = |range: &Range<usize>| RawJson(self.text[range.clone()].trim_ascii());
        let members = self
            .members
            .iter()
            .map(move |(name, value)| (part(name), part(value)));

        let is_complete = self.members.len() < Self::MAX_MEMBERS;
        (is_complete && self.document().0.starts_with('{')).then_some(members)
    }
}

/// Returns the names and values in `rest`, which is a valid object or array without its first byte.
fn children(mut rest: &str) -> impl Iterator<Item = RawJson<'_>> {
    iter::from_fn(move || {
        rest = rest.trim_ascii_start();
        rest = rest.trim_prefix([',', ':']).trim_ascii_start();
        if rest.starts_with([']', '}']) {
            return None;
        }

        let (child, after) = rest.split_at_checked(first_value_length(rest)?)?;
        rest = after;
        Some(RawJson(child))
    })
}

/// Returns the length of the valid value with which `text` starts.
fn first_value_length(text: &str) -> Option<usize> {
    // Most values are strings without escapes, whose end is found much faster without a parser.
    if let [b'"', content @ ..] = text.as_bytes()
        && let Some(end) = memchr::memchr2(b'"', b'\\', content)
        && content[end] == b'"'
    {
        return Some(end + 2);
    }

    let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    Some(values.byte_offset())
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALUES: [&str; 9] = [
        "0",
        "-1.50e999",
        "null",
        "true",
        r#""""#,
        r#""é\",:]}\ud800""#,
        "[]",
        "[ [1], 2 ]",
        r#"{"$serde_json::private::RawValue": "["}"#,
    ];

    #[test]
    fn children_keep_their_text() {
        for value in VALUES {
            for space in ["", " \t\r\n"] {
                let array = ["", "[", value, ",", value, "]", ""].join(space);
                let elements = RawJson::parse(&array).unwrap().elements().unwrap();
                assert_eq!(Vec::from_iter(elements.map(RawJson::text)), [value; 2]);

                let member = [r#""a""#, ":", value].join(space);
                let object = ["", "{", &member, ",", &member, "}", ""].join(space);
                let members = RawJson::parse(&object).unwrap().members().unwrap();
                let texts = members.map(|(name, value)| (name.text(), value.text()));
                assert_eq!(Vec::from_iter(texts), [(r#""a""#, value); 2]);
            }
        }
    }

    #[test]
    fn only_one_whole_value_in_utf8_is_valid() {
        for document in ["", "[1,]", "[1:2]", r#"{"a",1}"#, "{1:2}", "1 2", "\x0C1"] {
            assert!(RawJson::parse(document).is_err(), "{document}");
        }
        assert!(RawJson::from_bytes(b"[\"\xE9\"]").is_none());
    }

    #[test]
    fn nesting_takes_no_stack() {
        let document = "[".repeat(100_000) + &"]".repeat(100_000);

        let elements = RawJson::parse(&document).unwrap().elements().unwrap();

        assert_eq!(elements.count(), 1);
    }
}
