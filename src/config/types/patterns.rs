//! Adds hints to `oncegate_core`'s parsers of the patterns and templates of routes, keys and
//! probes.
//!
//! The calls of `Self::parse` below are not recursive. They reach the type's own parser, because an
//! inherent method takes precedence over `FromText::parse`.

use oncegate_core::{
    idempotency::{
        message::JsonPointer,
        policy::{
            KeyPattern,
            probe_plan::{ProbePath, Template},
        },
    },
    routes::{HostPattern, PathTemplate},
};

use crate::config::value::{FromText, ParseError};

impl FromText for HostPattern {
    const EXPECTED: &'static str = "a host like \"api.example.com\" or \"*.example.com\"";

    fn parse(text: &str) -> Result<Self, ParseError> {
        Self::parse(text).map_err(ParseError::new)
    }
}

impl FromText for PathTemplate {
    const EXPECTED: &'static str = "a path template like \"/accounts/{id}/transfers\"";
    const PATTERN: &'static str = "^/";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let template = match Self::parse(text) {
            Ok(template) => template,
            Err(reason) => {
                let mut error = ParseError::new(reason);
                let with_slash = format!("/{text}");
                if !text.starts_with('/') && Self::parse(&with_slash).is_ok() {
                    error = error.hint(format!("did you mean `{with_slash}`?"));
                } else if text.contains('?') {
                    // A query may hold a secret, so the hint does not quote it.
                    error = error.hint(
                        "remove the query, and match it with `when = [\"query:NAME=VALUE\"]`",
                    );
                }
                return Err(error);
            }
        };

        // A segment such as `:id` is a valid literal here, but was almost certainly meant as a
        // wildcard.
        let respelled = respell_wildcards(text);
        if respelled != text {
            let message = "only braces make a wildcard, so this route would miss its requests";
            return Err(ParseError::new(message).hint(format!("did you mean `{respelled}`?")));
        }

        Ok(template)
    }
}

/// Rewrites the segments of `path` that are wildcards in other routers, so that they use braces.
fn respell_wildcards(path: &str) -> String {
    let last_index = path.matches('/').count();

    let mut segments = Vec::new();
    for (index, segment) in path.split('/').enumerate() {
        let respelled = if let Some(inner) = strip_brackets(segment) {
            respell_bracketed(inner)
        } else if segment.starts_with([':', '*']) {
            respell_prefixed(segment, index, last_index)
        } else {
            segment.to_owned()
        };
        segments.push(respelled);
    }
    segments.join("/")
}

fn strip_brackets(segment: &str) -> Option<&str> {
    segment.strip_circumfix(['<', '['], ['>', ']'])
}

/// Respells a segment such as `<int:id>`, `<path:file>`, `[id]` or `[...rest]`, given the text
/// between its brackets.
fn respell_bracketed(inner: &str) -> String {
    let name = inner.rsplit([':', '.']).next().unwrap_or(inner);

    let matches_rest = inner.starts_with("path:") || inner.starts_with("...");
    if matches_rest {
        format!("{{*{name}}}")
    } else {
        format!("{{{name}}}")
    }
}

/// Respells a segment such as `:id`, `:id.json`, `*`, `**` or `*rest`, which is at `index` in its
/// path.
fn respell_prefixed(segment: &str, index: usize, last_index: usize) -> String {
    let unprefixed = segment.trim_start_matches([':', '*']);
    let is_name_byte = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
    let name_len = unprefixed.bytes().take_while(is_name_byte).count();
    let (name, suffix) = unprefixed.split_at(name_len);

    // Only a final `*`, `**` or `*name` stands for the rest of the path. Any other wildcard matches
    // one segment. One without a name is called after its position, as in `{part2}`.
    let matches_rest = segment.starts_with('*') && index == last_index && suffix.is_empty();
    if matches_rest && name.is_empty() {
        "{*rest}".to_owned()
    } else if matches_rest {
        format!("{{*{name}}}")
    } else if name.is_empty() {
        format!("{{part{index}}}{suffix}")
    } else {
        format!("{{{name}}}{suffix}")
    }
}

impl FromText for KeyPattern {
    const EXPECTED: &'static str = "a regular expression";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let error = match Self::new(text) {
            Ok(pattern) => return Ok(pattern),
            Err(error) => error.to_string(),
        };

        // Only the last line of a regex error gives the cause. The earlier lines quote the pattern.
        let last_line = error.lines().next_back().unwrap_or_default();
        let reason = last_line.trim_prefix("error: ");
        Err(ParseError::new(format!(
            "the regular expression is not valid: {reason}"
        )))
    }
}

impl FromText for ProbePath {
    const EXPECTED: &'static str = "a path like \"/payments/{key}\"";
    const PATTERN: &'static str = "^/";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let hint =
            "for example `/payments/{key}`, or `/payments?reference={stamp}` with `probe.match`";
        Self::parse(text).map_err(|message| ParseError::new(message).hint(hint))
    }
}

impl FromText for Template {
    const EXPECTED: &'static str = "a value like \"{json:/order_id}\"";

    fn parse(text: &str) -> Result<Self, ParseError> {
        Self::parse(text).map_err(ParseError::new)
    }
}

impl FromText for JsonPointer {
    const EXPECTED: &'static str = "a location like \"json:/items\"";

    fn parse(text: &str) -> Result<Self, ParseError> {
        if let Some(location) = text.strip_prefix("json:")
            && let Ok(pointer) = Self::parse(location)
        {
            return Ok(pointer);
        }

        let message = "expected `json:/POINTER`, or `json:` for the whole body";
        Err(ParseError::new(message))
    }
}
