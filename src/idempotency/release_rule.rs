//! Responses that release the key although their status is stored: `outcome.release_if`, and trailing slash redirects.
//!
//! Some APIs, notably GraphQL ones, report throttling and other refusals with a status that is otherwise stored.

use std::str::FromStr;

use http::{HeaderMap, StatusCode, header};
use serde_json::value::RawValue;

use super::{
    Policy, RequestHead,
    extract::{FieldSource, Message},
    request::normalize_authority,
};

/// One entry of `outcome.release_if`, written as `header:NAME=VALUE` or `json:/POINTER=VALUE`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReleaseRule {
    /// Where the response has the value.
    pub source: FieldSource,
    value: String,
}

impl ReleaseRule {
    /// Returns whether any of `rules` reads the response body.
    pub fn any_reads_body(rules: &[Self]) -> bool {
        rules.iter().any(|rule| rule.source.reads_body())
    }

    /// Returns whether a response has exactly the rule's value. `json` is its body, or `None` if that is unreadable. A
    /// repeated header or member does not match.
    pub(super) fn matches(&self, headers: &HeaderMap, json: Option<&RawValue>) -> bool {
        if let FieldSource::Json(pointer) = &self.source {
            return json.and_then(|json| pointer.scalar(json)).is_some_and(|found| found == self.value);
        }
        let found = self.source.extract(&Message { headers, query: "", body: &[] });
        matches!(found, Ok(Some(value)) if value == self.value)
    }
}

impl FromStr for ReleaseRule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_valid = |(source, value): &(&str, &str)| {
            let is_trimmed = source.trim() == *source && value.trim() == *value;
            is_trimmed && !value.is_empty() && (source.starts_with("header:") || source.starts_with("json:"))
        };
        let parts = text.split_once('=').filter(is_valid);
        let (source, value) = parts.ok_or("expected `header:NAME=VALUE` or `json:/POINTER=VALUE`, without padding")?;
        Ok(Self { source: source.parse::<FieldSource>().map_err(|error| error.to_string())?, value: value.to_owned() })
    }
}

/// Returns whether a response releases the key because it is a 301 to the request's own URL, except for a
/// trailing slash. Such a response comes from a router, such as Django's, before any handler has run.
///
/// A 302 never counts, because a handler sends it too: it saves `POST /orders` and redirects to the list `/orders/`.
pub(super) fn is_slash_redirect(
    policy: &Policy,
    request: &RequestHead<'_>,
    status: StatusCode,
    headers: &HeaderMap,
) -> bool {
    // This applies only to a 301 that the route's `outcome` does not classify itself.
    if !policy.outcome.is_default_redirect(status) {
        return false;
    }
    let mut lines = headers.get_all(header::LOCATION).iter();
    let (Some(Ok(location)), None) = (lines.next().map(|line| line.to_str()), lines.next()) else { return false };
    // Ignore the scheme of an absolute URL: behind a TLS terminator, the request's own scheme is not known.
    let (authority, target) = match ["http://", "https://", "//"].iter().find_map(|start| location.strip_prefix(start))
    {
        Some(rest) => rest.split_at(rest.find('/').unwrap_or(rest.len())),
        None => (request.authority, location),
    };
    let [(old_path, old_query), (new_path, new_query)] =
        [request.target, target].map(|target| target.split_once('?').unwrap_or((target, "")));
    normalize_authority(authority) == normalize_authority(request.authority)
        && old_query == new_query
        && new_path.starts_with('/')
        && (new_path.strip_suffix('/') == Some(old_path) || old_path.strip_suffix('/') == Some(new_path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_value_is_compared_exactly() {
        for (rule, body, expected) in [
            ("json:/a=x=y", r#"{"a": "x\u003dy"}"#, true),
            ("json:/a=429", r#"{"a": 429}"#, true),
            ("json:/a=false", r#"{"a": false}"#, true),
            ("json:/a=x", r#"{"a": "X"}"#, false),
            ("json:/a=x", r#"{"a": "xy"}"#, false),
            ("json:/a=x", r#"{"a": ["x"]}"#, false),
            ("json:/a=x", r#"{"a": "y", "a": "x"}"#, false),
            ("json:/a=null", r#"{"a": null}"#, false),
        ] {
            let rule: ReleaseRule = rule.parse().unwrap();
            assert_eq!(rule.matches(&HeaderMap::new(), serde_json::from_str(body).ok()), expected, "{body}");
        }
    }

    #[test]
    fn invalid_rule_is_rejected() {
        for text in ["json:/a", "json:/a=", "json:/a = x", "json:a=x", "header:=x", "query:a=x", "form:a=x", "a=x"] {
            assert!(text.parse::<ReleaseRule>().is_err(), "{text}");
        }
    }
}
