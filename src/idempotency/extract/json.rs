//! Finds the value at a JSON Pointer. `serde_json::Value` is unsuitable, because it rounds large integers and hides
//! duplicate members.

use std::fmt;

use serde::de::{Deserializer as _, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::{
    ParseSourceError,
    message::{Body, ExtractError},
};

/// A JSON Pointer (RFC 6901).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct JsonPointer {
    text: String,
    segments: Vec<String>,
}

impl JsonPointer {
    /// Parses `text`. The empty pointer selects the whole document.
    ///
    /// # Errors
    /// Fails if `text` does not start with `/` or has an invalid `~` escape.
    pub fn parse(text: &str) -> Result<Self, ParseSourceError> {
        let mut segments = text.split('/').map(|name| name.replace("~1", "/").replace("~0", "~"));
        let has_valid_escapes = text.split('~').skip(1).all(|rest| rest.starts_with(['0', '1']));
        let is_valid = has_valid_escapes && segments.next().is_some_and(|first| first.is_empty());
        is_valid.then(|| Self { text: text.to_owned(), segments: segments.collect() }).ok_or(ParseSourceError::Pointer)
    }

    /// Returns the pointer as configured.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the value that the pointer selects in `value`.
    pub(crate) fn select<'a>(&self, mut value: &'a RawValue) -> Result<Option<&'a RawValue>, ExtractError> {
        for segment in &self.segments {
            if !value.get().starts_with(['{', '[']) {
                return Ok(None);
            }
            let mut parser = serde_json::Deserializer::from_str(value.get());
            let child = parser.deserialize_any(Child(segment)).map_err(|_| ExtractError::Malformed)??;
            let Some(child) = child else { return Ok(None) };
            value = child;
        }
        Ok(Some(value))
    }

    /// Returns the string or integer that the pointer selects in `document`. `null` counts as absent.
    pub(crate) fn text(&self, document: &RawValue) -> Result<Option<String>, ExtractError> {
        let Some(value) = self.select(document)?.map(RawValue::get) else { return Ok(None) };
        if value.trim_start_matches('-').bytes().all(|byte| byte.is_ascii_digit()) {
            return Ok(Some(value.to_owned()));
        }
        serde_json::from_str::<Option<String>>(value).map_err(|_| ExtractError::NotText)
    }

    /// Returns whether the pointer selects the string `expected`, or a number or boolean that is written that way.
    pub(crate) fn has_text(&self, document: &RawValue, expected: &str) -> bool {
        let Ok(Some(value)) = self.select(document) else { return false };
        let is_literal = || value.get() == expected && !expected.starts_with(['{', '[', 'n']);
        serde_json::from_str::<String>(value.get()).map_or_else(|_| is_literal(), |text| text == expected)
    }
}

/// Returns the string or integer at `pointer`.
pub(super) fn find(body: &Body<'_>, pointer: &JsonPointer) -> Result<Option<String>, ExtractError> {
    let Ok(document) = serde_json::from_slice::<&RawValue>(body.content) else {
        let is_json = body.media_type.ends_with(b"json") || body.resembles_json();
        return Err(if is_json { ExtractError::Malformed } else { ExtractError::OtherFormat });
    };
    pointer.text(document)
}

/// Selects the member or element that one pointer segment names.
struct Child<'a>(&'a str);

impl<'de> Visitor<'de> for Child<'_> {
    type Value = Result<Option<&'de RawValue>, ExtractError>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object or array")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Self::Value, A::Error> {
        let (mut found, mut is_repeated) = (None, false);
        while let Some((name, value)) = members.next_entry::<String, &'de RawValue>()? {
            if name == self.0 {
                is_repeated |= found.replace(value).is_some();
            }
        }
        Ok(if is_repeated { Err(ExtractError::Ambiguous) } else { Ok(found) })
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Self::Value, A::Error> {
        // An index has no sign or leading zeros (RFC 6901 §4).
        let wanted = self.0.parse::<usize>().ok().filter(|index| index.to_string() == self.0);
        let (mut found, mut index) = (None, 0);
        while let Some(value) = elements.next_element::<&'de RawValue>()? {
            if wanted == Some(index) {
                found = Some(value);
            }
            index += 1;
        }
        Ok(Ok(found))
    }
}
