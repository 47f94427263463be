//! The location of one value in a JSON document, such as `/data/items/0/id`.

use super::{ExtractError, Message, ParseSourceError, RawJson, check_length, json};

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
        if !text.is_empty() && !text.starts_with('/') {
            return Err(ParseSourceError::Pointer);
        }

        let mut after_tildes = text.split('~').skip(1);
        if !after_tildes.all(|rest| rest.starts_with(['0', '1'])) {
            return Err(ParseSourceError::Pointer);
        }

        let escaped_segments = text.split('/').skip(1);
        let segments = escaped_segments
            .map(|segment| segment.replace("~1", "/").replace("~0", "~"))
            .collect();
        Ok(Self {
            text: text.to_owned(),
            segments,
        })
    }

    /// Returns the pointer as configured.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the unescaped member names or array indices, from the root.
    pub(crate) fn segments(&self) -> &[String] {
        &self.segments
    }

    /// Returns the value that the pointer selects in `document`, or `None` if there is none.
    ///
    /// # Errors
    /// Fails if a member on the way is repeated, or could be confused with one whose name cannot be
    /// decoded.
    pub fn select<'a>(&self, document: RawJson<'a>) -> Result<Option<RawJson<'a>>, ExtractError> {
        let target = json::select_all(document, None, &[self.segments()])
            .pop()
            .transpose()?;
        Ok(target.and_then(json::Target::value))
    }

    /// Returns whether the body of `message` certainly says that there is no value: it is empty, is
    /// `{}`, or has `null` on the pointer's path, as `{"user": null}` has for `/user/id`. A member
    /// that is absent from any other object does not count.
    pub fn is_blank_in(&self, message: &Message<'_>) -> bool {
        if message.body.trim_ascii().is_empty() {
            return true;
        }
        let Ok(document) = message.typed_body().and_then(|body| body.json()) else {
            return false;
        };

        let bytes = document.text().bytes();
        if bytes.filter(|byte| !byte.is_ascii_whitespace()).eq(*b"{}") {
            return true;
        }

        let prefixes: Vec<_> = (0..=self.segments.len())
            .map(|length| &self.segments[..length])
            .collect();
        json::select_all(document, None, &prefixes)
            .into_iter()
            .filter_map(|target| target.ok()?.value())
            .any(|value| value.text() == "null")
    }

    pub(crate) fn split_last(&self) -> Option<(Self, &str)> {
        let (last, segments) = self.segments.split_last()?;
        let parent = Self {
            text: self.text.rsplit_once('/')?.0.to_owned(),
            segments: segments.to_vec(),
        };
        Some((parent, last))
    }

    /// Returns the string that the pointer selects in `document`, or the number or boolean as it is
    /// written. Returns `None` for any other value, and instead of an error.
    pub fn scalar(&self, document: RawJson<'_>) -> Option<String> {
        let value = self.select(document).ok().flatten()?;
        scalar(value)
    }
}

/// Returns a string decoded, an integer as it is written, and `None` for `null`.
///
/// # Errors
/// Fails if the value has another type or exceeds 1 MiB.
pub(super) fn text(value: RawJson<'_>) -> Result<Option<String>, ExtractError> {
    let json = value.text();
    check_length(json.as_bytes())?;

    // An integer is copied instead of parsed, because it may be too large for any number type.
    let unsigned = json.trim_start_matches('-');
    if unsigned.bytes().all(|byte| byte.is_ascii_digit()) {
        return Ok(Some(json.to_owned()));
    }

    serde_json::from_str(json).map_err(|_| ExtractError::NotText)
}

/// Returns a string decoded, and a number or boolean as it is written. Returns `None` for an
/// object, an array or `null`.
pub(super) fn scalar(value: RawJson<'_>) -> Option<String> {
    let json = value.text();
    if json.starts_with('"') {
        return value.decode_string().map(String::from);
    }
    if json.starts_with(['{', '[']) || json == "null" {
        return None;
    }
    Some(json.to_owned())
}

#[cfg(test)]
mod tests {
    use http::HeaderMap;

    use super::*;

    #[test]
    fn only_an_empty_body_or_null_on_the_path_is_blank() {
        let pointer = JsonPointer::parse("/user/id").unwrap();
        let is_blank = |body: &str| {
            pointer.is_blank_in(&Message {
                headers: &HeaderMap::new(),
                query: "",
                body: body.as_bytes(),
            })
        };

        for body in [
            "",
            "\n",
            "{}",
            " {\n} ",
            "null\n",
            "\u{feff}null",
            r#"{"user": null, "csrf": "a"}"#,
            r#"{"user": {"id": null}}"#,
        ] {
            assert!(is_blank(body), "{body}");
        }

        for body in [
            "[]",
            "false",
            "<html>",
            r#""null""#,
            r#"{"user": {}}"#,
            r#"{"account": null}"#,
            r#"{"user": {"uid": 7, "name": null}}"#,
            r#"{"user": {"id": 7}}"#,
            r#"{"user": null, "user": {"id": 7}}"#,
            r#"{"user": null"#,
        ] {
            assert!(!is_blank(body), "{body}");
        }
    }
}
