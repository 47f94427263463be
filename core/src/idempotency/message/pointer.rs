//! The location of one value in a JSON document.

use serde_json::value::RawValue;

use super::{ExtractError, ParseSourceError, bounded, json, only};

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
        let mut segments = text
            .split('/')
            .map(|name| name.replace("~1", "/").replace("~0", "~"));
        let has_valid_escapes = text
            .split('~')
            .skip(1)
            .all(|rest| rest.starts_with(['0', '1']));
        // Consume the text before the first `/`, which must be empty and is not a segment.
        let is_valid = has_valid_escapes && segments.next().is_some_and(|first| first.is_empty());
        is_valid
            .then(|| Self {
                text: text.to_owned(),
                segments: segments.collect(),
            })
            .ok_or(ParseSourceError::Pointer)
    }

    /// Returns the pointer as configured.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the unescaped member names or array indices, from the root.
    pub(crate) fn segments(&self) -> &[String] {
        &self.segments
    }

    /// Returns the value that the pointer selects in `value`.
    pub fn select<'a>(&self, value: &'a RawValue) -> Result<Option<&'a RawValue>, ExtractError> {
        descend(value, &self.segments)
    }

    /// Returns the value that would contain the selected one, and the pointer's last segment.
    pub(crate) fn select_parent<'a>(
        &self,
        value: &'a RawValue,
    ) -> Result<Option<(&'a RawValue, &str)>, ExtractError> {
        let Some((name, parents)) = self.segments.split_last() else {
            return Ok(None);
        };
        Ok(descend(value, parents)?.map(|parent| (parent, name.as_str())))
    }

    /// Returns the string or integer that the pointer selects in `document`. `null` counts as
    /// absent.
    pub fn text(&self, document: &RawValue) -> Result<Option<String>, ExtractError> {
        let Some(value) = self.select(document)?.map(RawValue::get) else {
            return Ok(None);
        };
        bounded(value.as_bytes())?;
        if value
            .trim_start_matches('-')
            .bytes()
            .all(|byte| byte.is_ascii_digit())
        {
            return Ok(Some(value.to_owned()));
        }
        serde_json::from_str::<Option<String>>(value).map_err(|_| ExtractError::NotText)
    }

    /// Returns the string that the pointer selects in `document`, or the number or boolean as it is
    /// written.
    pub fn scalar(&self, document: &RawValue) -> Option<String> {
        scalar(self.select(document).ok()??)
    }
}

fn descend<'a>(
    value: &'a RawValue,
    segments: &[String],
) -> Result<Option<&'a RawValue>, ExtractError> {
    let target = only(json::select_all(value, &[segments]))?;
    Ok(target.value())
}

pub(super) fn scalar(value: &RawValue) -> Option<String> {
    match value.get().as_bytes().first()? {
        b'"' => serde_json::from_str(value.get()).ok(),
        b'{' | b'[' | b'n' => None,
        _ => Some(value.get().to_owned()),
    }
}
