//! The templates in a probe's settings, such as `/payments/{key}`, and the rules for filling them
//! with values from a request.

use std::fmt;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::idempotency::policy::{Written, placeholder::Placeholder};

/// Percent-encodes all but the unreserved characters (RFC 3986 §2.3).
pub fn escape(value: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'.')
        .remove(b'_')
        .remove(b'~');
    utf8_percent_encode(value, ESCAPED).to_string()
}

/// A function that returns the value of a placeholder, or `None` if it is missing or unreadable.
pub type Values<'a> = &'a (dyn Fn(&Placeholder) -> Option<String> + Sync);

/// Text with placeholders, such as `/shops/{shop}/payments?order_id={json:/order_id}`. `Display`
/// uses this syntax.
///
/// The values come from the client, so they are escaped, and a value that could change the meaning
/// of a probe is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Template {
    parts: Vec<Part>,
    suffix: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Part {
    prefix: String,
    /// The text between the braces, as configured.
    name: String,
    placeholder: Placeholder,
}

/// Prepares a value for its position in a template. The arguments are the text so far, and the
/// value. An error, such as "is not a single path segment", is appended to the placeholder's name.
type Encode = fn(&str, String) -> Result<String, &'static str>;

impl Template {
    /// Parses `text`.
    ///
    /// # Errors
    /// Returns a message if a brace is not part of a valid placeholder.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut parts = Vec::new();
        let mut rest = text;

        while let Some(brace) = rest.find(['{', '}']) {
            let (prefix, braced) = rest.split_at(brace);
            let (name, after) = split_braced(braced).ok_or("the braces are not balanced")?;
            let placeholder = Placeholder::parse(name)
                .map_err(|error| format!("invalid placeholder `{{{name}}}`: {error}"))?;

            parts.push(Part {
                prefix: prefix.to_owned(),
                name: name.to_owned(),
                placeholder,
            });
            rest = after;
        }

        Ok(Self {
            parts,
            suffix: rest.to_owned(),
        })
    }

    /// Returns the placeholders, in order.
    pub fn placeholders(&self) -> impl Iterator<Item = &Placeholder> {
        self.parts.iter().map(|part| &part.placeholder)
    }

    /// Returns whether the template has no placeholder, and so is the same for every operation.
    pub(crate) fn is_constant(&self) -> bool {
        self.parts.is_empty()
    }

    /// Returns `(name, placeholder)` pairs, in order. The name is the text between the braces.
    pub fn named_placeholders(&self) -> impl Iterator<Item = (&str, &Placeholder)> {
        self.parts
            .iter()
            .map(|part| (part.name.as_str(), &part.placeholder))
    }

    /// Replaces each placeholder with its value, without escaping.
    ///
    /// # Errors
    /// Returns a message, which quotes no request data, if a value is missing, empty, `.` or `..`.
    pub(crate) fn text(&self, values: Values<'_>) -> Result<String, String> {
        self.fill(values, |_, value| Ok(value))
    }

    fn fill(&self, values: Values<'_>, encode: Encode) -> Result<String, String> {
        let mut text = String::new();

        for part in &self.parts {
            text.push_str(&part.prefix);

            let value = usable_value(values, &part.name, &part.placeholder)?;
            let encoded =
                encode(&text, value).map_err(|problem| format!("{{{}}} {problem}", part.name))?;
            text.push_str(&encoded);
        }

        text.push_str(&self.suffix);
        Ok(text)
    }
}

impl fmt::Display for Template {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Part { prefix, name, .. } in &self.parts {
            write!(f, "{prefix}{{{name}}}")?;
        }
        f.write_str(&self.suffix)
    }
}

fn split_braced(text: &str) -> Option<(&str, &str)> {
    let (name, rest) = text.strip_prefix('{')?.split_once('}')?;
    if name.contains('{') {
        return None;
    }

    Some((name, rest))
}

/// Returns the value of the `placeholder` with `name`, if it may have it. An API may ignore an empty
/// filter, and escaping does not neutralize a dot segment (RFC 3986 §6.2.2.2).
pub(super) fn usable_value(
    values: Values<'_>,
    name: &str,
    placeholder: &Placeholder,
) -> Result<String, String> {
    let value = values(placeholder).filter(|value| !value.is_empty() && !is_dot_segment(value));
    value.ok_or_else(|| format!("{{{name}}} is missing, unreadable, empty or a dot segment"))
}

fn is_dot_segment(segment: &str) -> bool {
    segment == "." || segment == ".."
}

/// The path and optional query of a probe.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub struct ProbePath(pub Template);

impl ProbePath {
    /// Parses a template such as `/payments/{key}`.
    ///
    /// # Errors
    /// Returns a message if `text` is not an absolute path.
    pub fn parse(text: &str) -> Result<Self, String> {
        let template = Template::parse(text)?;
        if !text.starts_with('/') {
            return Err("the path must start with `/`".to_owned());
        }

        // A harmless value in each placeholder leaves only the literal text to be validated.
        let sample = template.text(&|_| Some("x".to_owned()))?;
        let mut characters = sample.char_indices();
        if let Some((offset, invalid)) = characters.find(|&(_, one)| !is_allowed_in_target(one)) {
            let is_in_query = sample[..offset].contains('?');
            let place = if is_in_query { "query" } else { "path" };
            let escaped = escape(&invalid.to_string());
            return Err(format!(
                "`{invalid}` is not allowed in the {place}; percent-encode it as `{escaped}`"
            ));
        }
        if has_dot_segment(&sample) {
            return Err("the path must not contain a `.` or `..` segment".to_owned());
        }

        Ok(Self(template))
    }

    /// Returns whether a placeholder is in the query.
    pub fn has_query_placeholder(&self) -> bool {
        // A prefix is followed by a placeholder, so a `?` in any prefix puts one in the query.
        self.0.parts.iter().any(|part| part.prefix.contains('?'))
    }

    /// Returns the placeholders before the `?`.
    pub fn placeholders_before_query(&self) -> impl Iterator<Item = &Placeholder> {
        let parts = self.0.parts.iter();
        parts
            .take_while(|part| !part.prefix.contains('?'))
            .map(|part| &part.placeholder)
    }

    /// Returns the request target, in which each value is percent-encoded.
    ///
    /// # Errors
    /// Returns a message, which quotes no request data, if a value is missing or could select
    /// another endpoint.
    pub fn target(&self, values: Values<'_>) -> Result<String, String> {
        self.0.fill(values, |text_so_far, value| {
            let is_in_query = text_so_far.contains('?');
            if is_in_query || is_one_segment(&value) {
                Ok(escape(&value))
            } else {
                Err("is not a single path segment; put it in the query instead")
            }
        })
    }
}

impl Written<ProbePath> {
    /// Returns the [target](ProbePath::target), which is printed with the references of the path.
    ///
    /// # Errors
    /// Fails if there is no target.
    pub fn fill(&self, values: Values<'_>) -> Result<Written<String>, String> {
        let replacements = self.expanded().0.parts.iter().filter_map(|part| {
            let value = values(&part.placeholder)?;
            Some((format!("{{{}}}", part.name), escape(&value)))
        });
        Ok(self.filled(self.expanded().target(values)?, replacements))
    }
}

/// Returns whether a path or query may contain `character` (RFC 3986 §3.3 and §3.4).
fn is_allowed_in_target(character: char) -> bool {
    character.is_ascii_alphanumeric() || "-._~!$&'()*+,;=:@/?%".contains(character)
}

/// Returns whether the path of `target` has a `.` or `..` segment, even a percent-encoded one.
fn has_dot_segment(target: &str) -> bool {
    let (path, _query) = target.split_once('?').unwrap_or((target, ""));
    let decoded = path.to_ascii_lowercase().replace("%2e", ".");

    decoded.split('/').any(is_dot_segment)
}

/// Returns whether servers take `value` as one ordinary path segment, once it is percent-encoded.
fn is_one_segment(value: &str) -> bool {
    // Many servers decode `%2F` and `%5C` before routing.
    let has_separator = value.contains(['/', '\\']);
    // Servlet containers ignore what follows a `;`, so they take `..;x` for `..`.
    let hides_dot_segment = value.trim_start_matches('.').starts_with(';');

    !has_separator && !hides_dot_segment
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the target of `path` with `value` in every placeholder. Also checks that `path` is
    /// displayed as it was written.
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
                let error = target(path, value).unwrap_err();
                assert!(error.starts_with("{key} is missing"), "{path} {value}");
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
                let error = target(path, value).unwrap_err();
                assert!(
                    error.contains("not a single path segment"),
                    "{path} {value}"
                );
            }
        }
    }

    #[test]
    fn placeholders_in_the_query_are_told_apart() {
        // `in_path` is the number of placeholders before the query. A `?` inside braces does not
        // start the query.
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
        for (text, expected) in [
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
            let error = ProbePath::parse(text).unwrap_err();
            assert!(error.contains(expected), "{text}");
        }
    }
}
