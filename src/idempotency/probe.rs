//! Probe settings: how to query the upstream about an unknown outcome, and how to interpret the response.
//!
//! A probe is answered either by its status or, with `probe.results`, by a list of search results. `proxy::probe` sends
//! the requests.

use std::{fmt, time::Duration};

use http::StatusCode;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::value::RawValue;

use super::{
    extract::{FieldSource, JsonPointer},
    status::StatusPattern,
};

/// A route's `probe` settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbePlan {
    /// The target of the `GET` request.
    pub path: ProbePath,
    /// Statuses meaning that the operation was executed or, for a search, that the body has the results.
    pub executed: Vec<StatusPattern>,
    /// Statuses meaning that the operation was not executed. They are trusted only after the outcome has been unknown
    /// for `settle`. Empty for a search.
    pub not_executed: Vec<StatusPattern>,
    /// How to read the response if `path` is a search.
    pub search: Option<Box<Search>>,
    /// The status to replay in place of the probe's own.
    pub status: Option<StatusCode>,
    /// The longest time for which the upstream may keep processing a request after its connection closes.
    pub settle: Duration,
}

/// How to find an operation in the JSON response of a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Search {
    /// `probe.results`: the location of the array.
    pub results: JsonPointer,
    /// `probe.match`: the members that the operation's element has, and their values.
    pub conditions: Vec<(JsonPointer, Template)>,
    /// `probe.fetch`: the target whose response is replayed instead of the element.
    pub fetch: Option<ProbePath>,
}

impl Search {
    /// Returns the JSON text of the only element in `body` that matches, or `None` if the array is empty.
    ///
    /// # Errors
    /// Returns the reason, which quotes no data, if the response proves nothing. In particular, an array without a
    /// match may be one page of a list whose filter the API ignored.
    pub fn find<'b>(&self, body: &'b [u8], values: Values<'_>) -> Result<Option<&'b RawValue>, String> {
        let expected = self.conditions.iter().map(|(pointer, value)| Ok((pointer, value.fill(values, |text| text)?)));
        let expected: Vec<_> = expected.collect::<Result<_, String>>()?;
        let document = serde_json::from_slice(body).map_err(|_| "the response is not JSON")?;
        let array = self.results.select(document).ok().flatten();
        let elements: Vec<&RawValue> = array
            .and_then(|array| serde_json::from_str(array.get()).ok())
            .ok_or("the response has no array at probe.results")?;
        let is_match = |element: &&RawValue| expected.iter().all(|(pointer, text)| pointer.has_text(element, text));
        match elements.iter().copied().filter(is_match).collect::<Vec<_>>()[..] {
            [] if elements.is_empty() => Ok(None),
            [element] => Ok(Some(element)),
            ref matches => Err(format!("{} of {} results satisfy probe.match", matches.len(), elements.len())),
        }
    }
}

/// All but the unreserved characters (RFC 3986 §2.3), so that a value stays one path segment or query value.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// A value in braces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Placeholder {
    /// `{key}`: the idempotency key.
    Key,
    /// `{record_id}`: the record ID, which the upstream receives in `Idempotency-Record-Id`.
    RecordId,
    /// `{NAME}`: a parameter of the route's path.
    Parameter(String),
    /// `{json:/POINTER}`, `{form:NAME}`, `{query:NAME}` or `{header:NAME}`: a value in the request.
    Field(FieldSource),
    /// `{result:/POINTER}`: a value in the element that a search found.
    Result(JsonPointer),
}

/// Returns the value of a placeholder, or `None` if it is missing or unreadable.
pub type Values<'a> = &'a (dyn Fn(&Placeholder) -> Option<String> + Sync);

/// Text with placeholders, such as `/shops/{shop}/payments?order_id={json:/order_id}`. `Display` uses this syntax.
///
/// The values come from the client, so they are escaped, and a value that could change the meaning of a probe is
/// refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Template {
    /// The text before each placeholder, the placeholder's name, and its meaning.
    parts: Vec<(String, String, Placeholder)>,
    end: String,
}

impl Template {
    /// Parses `text`.
    ///
    /// # Errors
    /// Returns a message if a brace is not part of a valid placeholder.
    pub fn parse(mut text: &str) -> Result<Self, String> {
        let mut parts = Vec::new();
        while let Some(start) = text.find(['{', '}']) {
            let braced = text[start..].strip_prefix('{').and_then(|rest| rest.split_once('}'));
            let (name, rest) = braced.filter(|(name, _)| !name.contains('{')).ok_or("the braces are not balanced")?;
            let placeholder = match (name, name.split_once(':')) {
                ("key", _) => Ok(Placeholder::Key),
                ("record_id", _) => Ok(Placeholder::RecordId),
                (_, None) => Ok(Placeholder::Parameter(name.to_owned())),
                (_, Some(("result", pointer))) => JsonPointer::parse(pointer).map(Placeholder::Result),
                (_, Some(_)) => name.parse().map(Placeholder::Field),
            };
            let placeholder = placeholder.map_err(|error| format!("invalid placeholder `{{{name}}}`: {error}"))?;
            parts.push((text[..start].to_owned(), name.to_owned(), placeholder));
            text = rest;
        }
        Ok(Self { parts, end: text.to_owned() })
    }

    /// Returns the name and meaning of each placeholder.
    pub fn placeholders(&self) -> impl Iterator<Item = (&str, &Placeholder)> {
        self.parts.iter().map(|(_, name, placeholder)| (name.as_str(), placeholder))
    }

    /// Replaces each placeholder with its value, after passing that through `escape`.
    fn fill(&self, values: Values<'_>, escape: fn(String) -> String) -> Result<String, String> {
        let mut text = String::new();
        for (before, name, placeholder) in &self.parts {
            // An API may ignore an empty filter, and escaping does not neutralize a dot segment (RFC 3986 §6.2.2.2).
            let value = values(placeholder).filter(|value| !matches!(value.as_str(), "" | "." | ".."));
            let value = value.ok_or_else(|| format!("{{{name}}} is missing, unreadable, empty or a dot segment"))?;
            text.extend([before.as_str(), &escape(value)]);
        }
        Ok(text + &self.end)
    }
}

impl fmt::Display for Template {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.parts.iter().try_for_each(|(before, name, _)| write!(f, "{before}{{{name}}}"))?;
        f.write_str(&self.end)
    }
}

/// The path and optional query of a probe, with at least one placeholder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbePath(pub Template);

impl ProbePath {
    /// Parses a template such as `/payments/{key}`.
    ///
    /// # Errors
    /// Returns a message if `text` is not an absolute path with a placeholder.
    pub fn parse(text: &str) -> Result<Self, String> {
        let template = Template::parse(text)?;
        // Validate the literal text by filling the placeholders with a harmless value.
        let sample = template.fill(&|_| Some("x".to_owned()), |value| value)?;
        // RFC 3986 §3.3 and §3.4.
        let is_allowed = |c: &char| c.is_ascii_alphanumeric() || "-._~!$&'()*+,;=:@/?%".contains(*c);
        let path = sample.split('?').next().unwrap_or_default().to_ascii_lowercase().replace("%2e", ".");
        if !text.starts_with('/') {
            Err("the path must start with `/`".to_owned())
        } else if let Some(character) = sample.chars().find(|c| !is_allowed(c)) {
            Err(format!("`{character}` is not allowed in a path; percent-encode it"))
        } else if template.parts.is_empty() {
            Err("the path needs a placeholder that identifies the operation".to_owned())
        } else if path.split('/').any(|segment| matches!(segment, "." | "..")) {
            Err("the path must not contain a `.` or `..` segment".to_owned())
        } else {
            Ok(Self(template))
        }
    }

    /// Returns whether a placeholder is in the query.
    #[must_use]
    pub fn has_query_placeholder(&self) -> bool {
        self.0.parts.iter().any(|(before, ..)| before.contains('?'))
    }

    /// Returns the request target, in which each value is percent-encoded.
    ///
    /// # Errors
    /// Returns a message, which quotes no request data, if a value is missing, empty, `.` or `..`.
    pub fn target(&self, values: Values<'_>) -> Result<String, String> {
        self.0.fill(values, |value| utf8_percent_encode(&value, ESCAPED).to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(results: &str, body: &str) -> Result<Option<String>, String> {
        let condition = |at, text| (JsonPointer::parse(at).unwrap(), Template::parse(text).unwrap());
        let conditions = vec![condition("/order", "{key}"), condition("/paid", "true")];
        let search = Search { results: JsonPointer::parse(results).unwrap(), conditions, fetch: None };
        let found = search.find(body.as_bytes(), &|_| Some("12345678901234567890123".to_owned()))?;
        Ok(found.map(|element| element.get().to_owned()))
    }

    #[test]
    fn element_is_compared_exactly_and_returned_unchanged() {
        let element = r#"{ "order": 12345678901234567890123, "paid": true, "amount": 1.10 }"#;
        let others =
            r#"{"order": 12345678901234567890124, "paid": true}, {"order": "12345678901234567890123"}, 1, null"#;
        assert_eq!(find("", &format!("[{others}, {element}]")), Ok(Some(element.to_owned())));
        assert_eq!(find("", &format!("[{others}]")).unwrap_err(), "0 of 4 results satisfy probe.match");
    }

    #[test]
    fn only_an_unambiguous_empty_array_is_a_miss() {
        assert_eq!(find("/a/b", r#" {"a": {"b": [ ]}} "#), Ok(None));
        for body in ["", "[]", "{}", r#"{"a": null}"#, r#"{"a": {}}"#, r#"{"a": "[]"}"#, r#"{"a": [1], "a": []}"#] {
            assert!(find("/a", body).is_err(), "{body}");
        }
    }

    fn target(path: &str, value: &str) -> Result<String, String> {
        let parsed = ProbePath::parse(path).expect(path);
        assert_eq!(parsed.0.to_string(), path);
        parsed.target(&|_| Some(value.to_owned()))
    }

    #[test]
    fn value_is_percent_encoded_as_one_segment() {
        for (path, value, expected) in [
            ("/payments/{key}", "abc-DEF_1.2~3", "/payments/abc-DEF_1.2~3"),
            ("/payments/{key}", "%2F", "/payments/%252F"),
            ("/payments/{key}", "%2e%2e", "/payments/%252e%252e"),
            ("/payments/{key}", "...", "/payments/..."),
            ("/payments/{key}", "a b?c#d&e=f+g;h,i", "/payments/a%20b%3Fc%23d%26e%3Df%2Bg%3Bh%2Ci"),
            ("/payments/{key}", "\"\\{}|^`<>ü\n", "/payments/%22%5C%7B%7D%7C%5E%60%3C%3E%C3%BC%0A"),
            ("/payments/{id}/state", "../../admin", "/payments/..%2F..%2Fadmin/state"),
            ("/payments?by=key&key={json:/a b?}", "a&b=c", "/payments?by=key&key=a%26b%3Dc"),
            ("/{record_id}/{result:}", "x", "/x/x"),
        ] {
            assert_eq!(target(path, value).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn empty_value_or_dot_segment_is_refused() {
        for value in ["", ".", ".."] {
            for path in ["/payments/{key}", "/payments/.{key}", "/payments?key={key}"] {
                assert!(target(path, value).unwrap_err().starts_with("{key} is missing"), "{path} {value}");
            }
        }
    }

    #[test]
    fn invalid_path_is_rejected() {
        for (text, error) in [
            ("", "start with `/`"),
            ("{key}/a", "start with `/`"),
            ("http://api/{key}", "start with `/`"),
            ("/payments", "needs a placeholder"),
            ("/payments/{key", "not balanced"),
            ("/payments/key}", "not balanced"),
            ("/payments/{{key}}", "not balanced"),
            ("/payments/{xml:/id}", "invalid placeholder"),
            ("/payments/{result:id}", "JSON Pointer"),
            ("/pay ments/{key}", "` ` is not allowed"),
            ("/payments/{key}#x", "`#` is not allowed"),
            ("/ü/{key}", "`ü` is not allowed"),
            ("/a/../{key}", "`..` segment"),
            ("/a/%2e%2E/{key}", "`..` segment"),
        ] {
            assert!(ProbePath::parse(text).unwrap_err().contains(error), "{text}");
        }
    }
}
