//! Applies `outcome.release_if` and `outcome.unknown_if` to a response.
//!
//! A field can be unreadable, so a condition has three results. An unreadable field never releases
//! a key, and never lets a probe prove anything.

use http::{HeaderMap, StatusCode, header};
use serde::de::IgnoredAny;

use super::{Policy, StatusClass, condition::Condition};
use crate::idempotency::message::{
    ExtractError, FieldSource, Message, fields::Fields, xml::XmlPath,
};

/// The parts of a response that conditions read.
#[derive(Clone, Copy)]
pub struct ResponseFields<'a> {
    pub headers: &'a HeaderMap,
    /// The complete body without content coding. `None` if it is truncated, too large or cannot be
    /// decoded.
    pub content: Option<&'a [u8]>,
}

/// The result of one condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Truth {
    True,
    False,
    Unreadable,
}

/// Why a response released its key.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum ReleaseCause {
    #[display("status {}", _0.as_u16())]
    Status(StatusCode),
    #[display("the condition `{_0}` in outcome.release_if")]
    Condition(Condition),
}

/// Why the body of a probe's response proves nothing. The messages quote only the configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PossibleFailure {
    #[error("the body matches `{0}` in outcome.unknown_if or outcome.release_if")]
    Matches(Condition),
    #[error("the body cannot be read for `{0}` in outcome.unknown_if or outcome.release_if")]
    Unreadable(Condition),
}

impl Policy {
    /// Returns the class that the conditions give a response whose status is stored, or `None` if
    /// they leave it stored.
    pub fn class_by_conditions(&self, response: ResponseFields<'_>) -> Option<StatusClass> {
        let mut unknown_if = self.unknown_if.iter();

        if self.matching_release_condition(response).is_none() {
            let is_unknown = unknown_if.any(|condition| response.test(condition) == Truth::True);
            return is_unknown.then_some(StatusClass::Unknown);
        }

        // A condition without a value is less specific than `release_if`, so it cannot override it.
        let is_certainly_harmless = unknown_if
            .filter(|condition| condition.value.is_some())
            .all(|condition| {
                response.test(condition) == Truth::False && !response.has_array_for(condition)
            });
        if is_certainly_harmless {
            Some(StatusClass::Release)
        } else {
            Some(StatusClass::Unknown)
        }
    }

    /// Returns the cause for a response that is known to have released its key.
    pub fn release_cause(&self, status: StatusCode, response: ResponseFields<'_>) -> ReleaseCause {
        let condition = match self.outcome.class(status, response.headers) {
            StatusClass::Store => self.matching_release_condition(response),
            StatusClass::Release | StatusClass::Unknown => None,
        };

        match condition {
            Some(condition) => ReleaseCause::Condition(condition.clone()),
            None => ReleaseCause::Status(status),
        }
    }

    /// Checks that the body of a probe's response does not report a failure.
    ///
    /// # Errors
    /// Fails unless every condition on the body, in both lists, is certainly false.
    pub fn rule_out_failure(&self, response: ResponseFields<'_>) -> Result<(), PossibleFailure> {
        let conditions = self.unknown_if.iter().chain(&self.release_if);

        for condition in conditions.filter(|condition| condition.field.reads_body()) {
            match response.test(condition) {
                Truth::False => {}
                Truth::True => return Err(PossibleFailure::Matches(condition.clone())),
                Truth::Unreadable => return Err(PossibleFailure::Unreadable(condition.clone())),
            }
        }
        Ok(())
    }

    fn matching_release_condition(&self, response: ResponseFields<'_>) -> Option<&Condition> {
        self.release_if
            .iter()
            .find(|condition| response.test(condition) == Truth::True)
    }
}

impl ResponseFields<'_> {
    fn test(self, condition: &Condition) -> Truth {
        let reads_body = condition.field.reads_body();
        if reads_body && self.content.is_none() {
            return Truth::Unreadable;
        }

        // The content is already decoded, so it is read without `Content-Encoding`.
        let mut body_headers = HeaderMap::new();
        if reads_body && let Some(content_type) = self.headers.get(header::CONTENT_TYPE) {
            body_headers.insert(header::CONTENT_TYPE, content_type.clone());
        }
        let message = Message {
            headers: if reads_body {
                &body_headers
            } else {
                self.headers
            },
            query: "",
            body: self.content.unwrap_or_default(),
        };

        match condition.holds(&message) {
            Ok(true) => Truth::True,
            Ok(false) => Truth::False,
            // JSON has no XML fields, and XML has no JSON fields. Any other format, such as an
            // event stream or a multipart body, can contain either.
            Err(ExtractError::OtherFormat) if is_json_or_xml(&message) => Truth::False,
            Err(_) => Truth::Unreadable,
        }
    }

    /// Returns whether a JSON array is where the pointer of `condition` needs an object. An API may
    /// send one error as an object and several as an array, like a repeated XML element.
    fn has_array_for(self, condition: &Condition) -> bool {
        let headers = HeaderMap::new();
        let message = Message {
            headers: &headers,
            query: "",
            body: self.content.unwrap_or_default(),
        };

        let fields = Fields::read(&message, [&condition.field]);
        fields.get(&condition.field).is_member_of_array
    }
}

/// Returns whether the body is a well-formed JSON or XML document, other than an HTML page.
fn is_json_or_xml(message: &Message<'_>) -> bool {
    // The error page of a server in front of the API is often well-formed.
    let html_root = "xml:/html".parse::<Condition>();
    if html_root.is_ok_and(|root| root.holds(message) == Ok(true)) {
        return false;
    }

    // The default path selects nothing, but checks the whole document.
    let any_xml = FieldSource::Xml(XmlPath::default());

    serde_json::from_slice::<IgnoredAny>(message.body).is_ok() || any_xml.extract(message).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::idempotency::samples;

    fn condition(text: &str) -> Condition {
        text.parse().unwrap()
    }

    fn policy(release_if: &[&str], unknown_if: &[&str]) -> Policy {
        Policy {
            release_if: release_if.iter().copied().map(condition).collect(),
            unknown_if: unknown_if.iter().copied().map(condition).collect(),
            ..samples::policy()
        }
    }

    /// Returns a response with the headers `Busy: 1`, `Twice: 1` and `Twice: 2`.
    fn response(content: Option<&str>) -> ResponseFields<'_> {
        static HEADERS: std::sync::LazyLock<HeaderMap> = std::sync::LazyLock::new(|| {
            let mut headers = HeaderMap::new();
            headers.append("busy", 1.into());
            headers.append("twice", 1.into());
            headers.append("twice", 2.into());
            headers
        });

        ResponseFields {
            headers: &HEADERS,
            content: content.map(str::as_bytes),
        }
    }

    #[test]
    fn unreadable_field_is_neither_true_nor_false() {
        for (text, content, expected) in [
            ("json:/a=1", Some(r#"{"a": 1}"#), Truth::True),
            ("json:/a=1", Some(r#"{"a": 2}"#), Truth::False),
            ("json:/a=1", Some(""), Truth::False),
            ("json:/a=1", Some("<a>1</a>"), Truth::False),
            ("xml:/a=1", Some(r#"{"a": 1}"#), Truth::False),
            ("json:/a=1", None, Truth::Unreadable),
            ("json:/a=1", Some(r#"{"a": 2"#), Truth::Unreadable),
            ("json:/a=1", Some(r#"{"a": 2, "a": 3}"#), Truth::Unreadable),
            ("json:/a=1", Some("data: {\"a\": 1}\n\n"), Truth::Unreadable),
            ("json:/a=1", Some("<p>Sorry<br></p>"), Truth::Unreadable),
            ("json:/a", Some("<!DOCTYPE html><html/>"), Truth::Unreadable),
            ("header:busy=1", None, Truth::True),
            ("header:busy=2", None, Truth::False),
            ("header:twice=3", None, Truth::Unreadable),
        ] {
            let truth = response(content).test(&condition(text));
            assert_eq!(truth, expected, "{text} in {content:?}");
        }
    }

    #[test]
    fn content_is_read_with_its_charset_and_without_its_coding() {
        let mut headers = HeaderMap::new();
        let content_type = "text/xml; charset=ISO-8859-1";
        headers.insert(header::CONTENT_TYPE, content_type.parse().unwrap());
        headers.insert(header::CONTENT_ENCODING, "gzip".parse().unwrap());

        let response = ResponseFields {
            headers: &headers,
            content: Some(b"<a>\xE9</a>"),
        };
        assert_eq!(response.test(&condition("xml:/a=é")), Truth::True);
    }

    #[test]
    fn release_needs_every_unknown_condition_with_a_value_to_be_false() {
        use StatusClass::{Release, Unknown};

        let unknown_if = ["json:/errors", "json:/a=1", "json:/b=1"];
        for (release_if, content, expected) in [
            ("header:busy=1", Some("{}"), Some(Release)),
            ("header:busy=1", Some(r#"{"errors": 1}"#), Some(Release)),
            ("header:busy=1", Some(r#"{"b": 1}"#), Some(Unknown)),
            ("header:busy=1", Some(r#"{"b": 2, "b": 2}"#), Some(Unknown)),
            ("header:busy=1", None, Some(Unknown)),
            ("header:busy=1", Some(r#"[{"b": 1}]"#), Some(Unknown)),
            ("header:busy=2", Some(r#"[{"b": 1}]"#), None),
            ("header:busy=2", Some(r#"{"errors": 1}"#), Some(Unknown)),
            ("header:busy=2", Some(r#"{"b": 1}"#), Some(Unknown)),
            ("header:busy=2", Some("{}"), None),
            ("header:twice=1", None, None),
        ] {
            let class = policy(&[release_if], &unknown_if).class_by_conditions(response(content));
            assert_eq!(class, expected, "{release_if} and {content:?}");
        }
    }

    #[test]
    fn condition_is_the_cause_only_if_the_status_is_stored() {
        let policy = policy(&["json:/a=1", "json:/a=2"], &[]);

        for (status, content, expected) in [
            (
                200,
                r#"{"a": 2}"#,
                "the condition `json:/a=2` in outcome.release_if",
            ),
            (429, r#"{"a": 2}"#, "status 429"),
            (301, "", "status 301"),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            let cause = policy.release_cause(status, response(Some(content)));
            assert_eq!(cause.to_string(), expected);
        }
    }

    #[test]
    fn failure_is_ruled_out_by_the_conditions_on_the_body() {
        use PossibleFailure::{Matches, Unreadable};

        let on_headers = policy(&["header:busy=1"], &["header:twice"]);
        assert_eq!(on_headers.rule_out_failure(response(None)), Ok(()));

        let on_body = policy(&["json:/a=1"], &["json:/b"]);
        for (content, expected) in [
            (Some("{}"), Ok(())),
            (Some(r#"{"a": 1}"#), Err(Matches(condition("json:/a=1")))),
            (Some(r#"{"b": 1}"#), Err(Matches(condition("json:/b")))),
            (None, Err(Unreadable(condition("json:/b")))),
        ] {
            assert_eq!(on_body.rule_out_failure(response(content)), expected);
        }
    }
}
