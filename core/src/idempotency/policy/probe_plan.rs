//! Probe settings: how to query the upstream about an unknown outcome.
//!
//! A probe is answered either by its status or, with `probe.match`, by its JSON body.

use std::{fmt, time::Duration};

use http::StatusCode;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::StatusPattern;
use crate::idempotency::message::{FieldSource, JsonPointer};

/// A route's `probe` settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbePlan {
    /// The URL of the lookup service that gets the requests instead of the API.
    pub upstream: Option<String>,
    /// The target of the `GET` request.
    pub path: ProbePath,
    /// Statuses meaning that the operation was executed or, for a search, that the body has the
    /// results.
    pub executed: Vec<StatusPattern>,
    /// Statuses meaning that the operation was not executed. Empty for a search.
    pub not_executed: Vec<StatusPattern>,
    /// How to read the body, or `None` for a probe by status.
    pub search: Option<Box<Search>>,
    /// The status to replay in place of the probe's own.
    pub status: Option<StatusCode>,
    /// How long an outcome must have been unknown before "not executed" lets a retry execute. If
    /// `None`, it never does.
    pub settle: Option<Duration>,
    /// Whether the probe is checked against real traffic, and must have passed before a retry
    /// executes.
    pub verify: bool,
}

/// How to find an operation in a JSON response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Search {
    /// `probe.results`: the location of the array of elements, or `None` if the body is the only
    /// element.
    pub results: Option<JsonPointer>,
    /// `probe.match`: the members that the operation's element has, and their values.
    pub conditions: Vec<(JsonPointer, Template)>,
    /// `probe.timestamp`: the member with the time at which an element was created or changed.
    pub timestamp: Option<JsonPointer>,
    /// `probe.total`: the location of the number of elements on all pages.
    pub total: Option<FieldSource>,
    /// `probe.fetch`: the target whose response is replayed instead of the element.
    pub fetch: Option<ProbePath>,
}

impl ProbePlan {
    /// Returns the placeholders that the verdict depends on: those of `probe.path` and
    /// `probe.match`.
    pub fn placeholders(&self) -> impl Iterator<Item = &Placeholder> {
        let conditions = self
            .search
            .iter()
            .flat_map(|search| &search.conditions)
            .map(|(_, template)| template);
        conditions
            .chain([&self.path.0])
            .flat_map(Template::placeholders)
            .map(|(_, placeholder)| placeholder)
    }

    /// Returns `probe.fetch`.
    pub fn fetch(&self) -> Option<&ProbePath> {
        self.search.as_ref()?.fetch.as_ref()
    }

    /// Returns whether `status` is in `probe.executed`.
    pub fn is_executed_status(&self, status: StatusCode) -> bool {
        self.executed
            .iter()
            .any(|pattern| pattern.covers(status.as_u16()))
    }

    pub fn depends_on_time(&self) -> bool {
        self.search
            .as_ref()
            .is_some_and(|search| search.timestamp.is_some())
            || self
                .placeholders()
                .any(|placeholder| *placeholder == Placeholder::Since)
    }
}

/// Percent-encodes all but the unreserved characters (RFC 3986 §2.3).
pub fn escape(value: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'.')
        .remove(b'_')
        .remove(b'~');
    utf8_percent_encode(value, ESCAPED).to_string()
}

/// A value in braces.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Placeholder {
    /// `{key}`: the idempotency key.
    Key,
    /// `{record_id}`: the record ID, which the upstream receives in `Idempotency-Record-Id`.
    RecordId,
    /// `{stamp}`: the record's [stamp](crate::idempotency::identity::stamp).
    Stamp,
    /// `{since}`: shortly before the record's first attempt (`probe::verdict::since`), in RFC 3339
    /// format.
    Since,
    /// `{NAME}`: a parameter of the route's path.
    Parameter(String),
    /// A field, such as `{json:/POINTER}` or `{header:NAME}`: a value in the request.
    Field(FieldSource),
    /// `{result:/POINTER}`: a value in the element that a search found.
    Result(JsonPointer),
}

/// Returns the value of a placeholder, or `None` if it is missing or unreadable.
pub type Values<'a> = &'a (dyn Fn(&Placeholder) -> Option<String> + Sync);

/// Text with placeholders, such as `/shops/{shop}/payments?order_id={json:/order_id}`. `Display`
/// uses this syntax.
///
/// The values come from the client, so they are escaped, and a value that could change the meaning
/// of a probe is refused.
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
            let braced = text[start..]
                .strip_prefix('{')
                .and_then(|rest| rest.split_once('}'));
            let (name, rest) = braced
                .filter(|(name, _)| !name.contains('{'))
                .ok_or("the braces are not balanced")?;
            let placeholder = match (name, name.split_once(':')) {
                ("key", _) => Ok(Placeholder::Key),
                ("record_id", _) => Ok(Placeholder::RecordId),
                ("stamp", _) => Ok(Placeholder::Stamp),
                ("since", _) => Ok(Placeholder::Since),
                (_, None) => Ok(Placeholder::Parameter(name.to_owned())),
                (_, Some(("result", pointer))) => {
                    JsonPointer::parse(pointer).map(Placeholder::Result)
                }
                (_, Some(_)) => name.parse().map(Placeholder::Field),
            };
            let placeholder = placeholder
                .map_err(|error| format!("invalid placeholder `{{{name}}}`: {error}"))?;
            parts.push((text[..start].to_owned(), name.to_owned(), placeholder));
            text = rest;
        }
        Ok(Self {
            parts,
            end: text.to_owned(),
        })
    }

    /// Returns the name and meaning of each placeholder.
    pub fn placeholders(&self) -> impl Iterator<Item = (&str, &Placeholder)> {
        self.parts
            .iter()
            .map(|(_, name, placeholder)| (name.as_str(), placeholder))
    }

    /// Replaces each placeholder with its value.
    pub fn text(&self, values: Values<'_>) -> Result<String, String> {
        self.fill(values, |_, value| Ok(value))
    }

    /// Replaces each placeholder with the result of `escape`, which is given the text so far and
    /// the value.
    fn fill(
        &self,
        values: Values<'_>,
        escape: fn(&str, String) -> Result<String, &'static str>,
    ) -> Result<String, String> {
        let mut text = String::new();
        for (before, name, placeholder) in &self.parts {
            text += before;
            // An API may ignore an empty filter, and escaping does not neutralize a dot segment
            // (RFC 3986 §6.2.2.2).
            let value =
                values(placeholder).filter(|value| !matches!(value.as_str(), "" | "." | ".."));
            let value = value.ok_or("is missing, unreadable, empty or a dot segment");
            text += &value
                .and_then(|value| escape(&text, value))
                .map_err(|problem| format!("{{{name}}} {problem}"))?;
        }
        Ok(text + &self.end)
    }
}

impl fmt::Display for Template {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.parts
            .iter()
            .try_for_each(|(before, name, _)| write!(f, "{before}{{{name}}}"))?;
        f.write_str(&self.end)
    }
}

/// The path and optional query of a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbePath(pub Template);

impl ProbePath {
    /// Parses a template such as `/payments/{key}`.
    ///
    /// # Errors
    /// Returns a message if `text` is not an absolute path.
    pub fn parse(text: &str) -> Result<Self, String> {
        let template = Template::parse(text)?;
        // Validate the literal text by filling the placeholders with a harmless value.
        let sample = template.text(&|_| Some("x".to_owned()))?;
        // RFC 3986 §3.3 and §3.4.
        let is_allowed =
            |c: &char| c.is_ascii_alphanumeric() || "-._~!$&'()*+,;=:@/?%".contains(*c);
        let path = sample
            .split('?')
            .next()
            .unwrap_or_default()
            .to_ascii_lowercase()
            .replace("%2e", ".");
        if !text.starts_with('/') {
            Err("the path must start with `/`".to_owned())
        } else if let Some(character) = sample.chars().find(|c| !is_allowed(c)) {
            Err(format!(
                "`{character}` is not allowed in a path; percent-encode it"
            ))
        } else if path.split('/').any(|segment| matches!(segment, "." | "..")) {
            Err("the path must not contain a `.` or `..` segment".to_owned())
        } else {
            Ok(Self(template))
        }
    }

    /// Returns whether a placeholder is in the query.
    pub fn has_query_placeholder(&self) -> bool {
        self.0.parts.iter().any(|(before, ..)| before.contains('?'))
    }

    /// Returns the placeholders before the `?`.
    pub fn placeholders_before_query(&self) -> impl Iterator<Item = &Placeholder> {
        let parts = self.0.parts.iter();
        parts
            .take_while(|(before, ..)| !before.contains('?'))
            .map(|(_, _, placeholder)| placeholder)
    }

    /// Returns the request target, in which each value is percent-encoded.
    ///
    /// # Errors
    /// Returns a message, which quotes no request data, if a value is missing or could select
    /// another endpoint.
    pub fn target(&self, values: Values<'_>) -> Result<String, String> {
        self.0.fill(values, |before, value| {
            // Many servers decode `%2F` and `%5C` before routing. Servlet containers ignore what
            // follows a `;`.
            let is_one_segment =
                !value.contains(['/', '\\']) && !value.trim_start_matches('.').starts_with(';');
            if before.contains('?') || is_one_segment {
                Ok(escape(&value))
            } else {
                Err("is not a single path segment; put it in the query instead")
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(path: &str, value: &str) -> Result<String, String> {
        let parsed = ProbePath::parse(path).expect(path);
        assert_eq!(parsed.0.to_string(), path);
        parsed.target(&|_| Some(value.to_owned()))
    }

    #[test]
    fn value_is_percent_encoded_as_one_segment() {
        for (path, value, expected) in [
            (
                "/payments/{key}",
                "abc-DEF_1.2~3",
                "/payments/abc-DEF_1.2~3",
            ),
            ("/payments/{key}", "%2F", "/payments/%252F"),
            ("/payments/{key}", "%2e%2e", "/payments/%252e%252e"),
            ("/payments/{key}", "...", "/payments/..."),
            (
                "/payments/{key}",
                "a b?c#d&e=f+g;h,i",
                "/payments/a%20b%3Fc%23d%26e%3Df%2Bg%3Bh%2Ci",
            ),
            (
                "/payments/{key}",
                "\"{}|^`<>ü\n",
                "/payments/%22%7B%7D%7C%5E%60%3C%3E%C3%BC%0A",
            ),
            ("/payments?id={id}", "../\\", "/payments?id=..%2F%5C"),
            (
                "/payments?by=key&key={json:/a b?}",
                "a&b=c",
                "/payments?by=key&key=a%26b%3Dc",
            ),
            ("/{record_id}/{result:}", "x", "/x/x"),
        ] {
            assert_eq!(target(path, value).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn empty_value_or_dot_segment_is_refused() {
        for value in ["", ".", ".."] {
            for path in ["/payments/{key}", "/payments/.{key}", "/payments?key={key}"] {
                assert!(
                    target(path, value)
                        .unwrap_err()
                        .starts_with("{key} is missing"),
                    "{path} {value}"
                );
            }
        }
    }

    #[test]
    fn value_that_could_leave_its_segment_is_refused() {
        for value in [
            "INV/2026/0042",
            "../../../internal/config",
            "a\\b",
            "..;",
            ";a",
        ] {
            for path in ["/payments/{key}", "/payments/{key}/state?a={key}"] {
                assert!(
                    target(path, value)
                        .unwrap_err()
                        .contains("not a single path segment"),
                    "{path} {value}"
                );
            }
        }
    }

    #[test]
    fn placeholders_in_the_query_are_told_apart() {
        for (text, in_path) in [
            ("/a/{key}", 1),
            ("/a/{key}?b=c", 1),
            ("/a/{json:/b?}/{key}?c={stamp}", 2),
            ("/a?b={key}&c={stamp}", 0),
        ] {
            let path = ProbePath::parse(text).unwrap();
            assert_eq!(path.placeholders_before_query().count(), in_path, "{text}");
        }
    }

    #[test]
    fn invalid_path_is_rejected() {
        for (text, error) in [
            ("", "start with `/`"),
            ("{key}/a", "start with `/`"),
            ("http://api/{key}", "start with `/`"),
            ("/payments/{key", "not balanced"),
            ("/payments/key}", "not balanced"),
            ("/payments/{{key}}", "not balanced"),
            ("/payments/{yaml:/id}", "invalid placeholder"),
            ("/payments/{result:id}", "JSON Pointer"),
            ("/pay ments/{key}", "` ` is not allowed"),
            ("/payments/{key}#x", "`#` is not allowed"),
            ("/ü/{key}", "`ü` is not allowed"),
            ("/a/../{key}", "`..` segment"),
            ("/a/%2e%2E/{key}", "`..` segment"),
        ] {
            assert!(
                ProbePath::parse(text).unwrap_err().contains(error),
                "{text}"
            );
        }
    }
}
