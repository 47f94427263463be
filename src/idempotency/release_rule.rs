//! `outcome.release_if`: a header or JSON member with which a response says that its request was not executed.
//!
//! Some APIs, notably GraphQL ones, report throttling and other refusals with a status that is otherwise stored.

use std::str::FromStr;

use http::HeaderMap;
use serde_json::value::RawValue;

use super::extract::{FieldSource, Message};

/// One entry of `outcome.release_if`, written as `header:NAME=VALUE` or `json:/POINTER=VALUE`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReleaseRule {
    /// Where the response has the value.
    pub source: FieldSource,
    value: String,
}

impl ReleaseRule {
    /// Returns whether a response has exactly the rule's value. `json` is its body, or `None` if that is unreadable. A
    /// repeated header or member does not match.
    #[must_use]
    pub fn matches(&self, headers: &HeaderMap, json: Option<&RawValue>) -> bool {
        if let FieldSource::Json(pointer) = &self.source {
            return json.is_some_and(|json| pointer.has_text(json, &self.value));
        }
        self.source.extract(&Message { headers, query: "", body: &[] }).ok().flatten().as_ref() == Some(&self.value)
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
