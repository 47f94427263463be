//! Applies `outcome.release_if` and `outcome.unknown_if` to a response.
//!
//! Some APIs report failures inside a 200. `release_if` names the failures that have no effect, so
//! that the key is released. `unknown_if` names those that may have one.
//!
//! A condition is `FIELD`, such as `json:/errors`, which holds if the field is present, or
//! `FIELD=VALUE`, such as `json:/code=Busy`. It has three results: true (it *holds*), false, and
//! unreadable, for example if the body is truncated. `json:/code=Busy` is also false for
//! `[{"code": "Busy"}]`, where an array hides the field. A condition is *certainly false* if it is
//! false and no array can hide its field.
//!
//! A response's status selects its [`StatusClass`]: the response is stored, releases the key, or
//! makes the outcome unknown. The conditions can change only the class `Store`, which 200 has by
//! default:
//!
//! | `release_if` | `unknown_if` | Class |
//! |---|---|---|
//! | One holds. | Every `FIELD=VALUE` is certainly false. | Release |
//! | One holds. | Some `FIELD=VALUE` is not certainly false. | Unknown |
//! | None holds. | One holds. | Unknown |
//! | None holds. | None holds. | Store |
//!
//! In the first two rows, a bare `FIELD` in `unknown_if` is ignored. It is a general rule, to which
//! `release_if` makes exceptions. For example, `unknown_if` may list `json:/errors`, and
//! `release_if` the one error that is known to have no effect. `FIELD!=VALUE` names no error, so it
//! makes no such exception.
//!
//! A pattern counts as a value: `~=` follows the rules of `=`, and `!~=` those of `!=`.
//!
//! The API can report the same failures in a response to a probe. Such a response is therefore
//! proof only if every condition is false.

use std::sync::LazyLock;

use http::{HeaderMap, StatusCode, header};
use serde::de::IgnoredAny;

use super::{
    Mode, Policy, StatusClass,
    condition::{Condition, Test},
};
use crate::idempotency::{
    message::{ExtractError, FieldSource, Message, fields::Fields, xml::XmlPath},
    record::response::is_replayable,
};

/// The condition that holds for an HTML page that is also well-formed XML.
static HTML_ROOT: LazyLock<Condition> =
    LazyLock::new(|| "xml:/html".parse().expect("the condition is valid"));

/// The usual starts of an HTML page, which need not be well-formed XML.
const HTML_OPENINGS: [&[u8]; 2] = [b"<!doctype html", b"<html"];

const BYTE_ORDER_MARK: &[u8] = b"\xEF\xBB\xBF";

/// The parts of a response that conditions read.
#[derive(Clone, Copy)]
pub struct ResponseFields<'a> {
    /// The headers as the upstream sent them.
    pub headers: &'a HeaderMap,
    /// The complete body without content coding, or `None` if the body is truncated, is too large
    /// or cannot be decoded.
    pub content: Option<&'a [u8]>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Truth {
    True,
    False,
    Unreadable,
}

impl Truth {
    fn of(condition: &Condition, message: &Message<'_>) -> Self {
        match condition.holds(message) {
            Ok(true) => Self::True,
            Ok(false) => Self::False,
            // The body is not in the format that the condition reads. If it is a JSON or XML
            // document, the field is certainly absent: JSON has no XML fields, and XML has no JSON
            // fields. Any other format, such as an event stream, can embed either, so the field is
            // unreadable there.
            Err(ExtractError::OtherFormat) if is_json_or_xml(message) => Self::False,
            Err(_) => Self::Unreadable,
        }
    }

    /// Evaluates a `FIELD!=VALUE` on the body.
    fn of_negated(condition: &Condition, message: &Message<'_>) -> Self {
        if condition.holds(message) == Ok(false) {
            return Self::False;
        }

        // A forger can choose the charset with `Accept`, and a real success may be in one that is
        // not supported. The bytes therefore decide, without any label of their encoding.
        let text = String::from_utf8_lossy(trim_start(message.body));
        let after_declaration = text
            .strip_prefix("<?xml")
            .and_then(|rest| rest.split_once("?>"))
            .filter(|_| matches!(condition.field, FieldSource::Xml(_)));
        let body = match (&condition.field, condition.pattern()) {
            (FieldSource::Body, Some(_)) => message.body,
            _ => after_declaration
                .map_or(&*text, |(_, rest)| rest)
                .as_bytes(),
        };
        let unlabelled = Message {
            headers: &HeaderMap::new(),
            query: "",
            body,
        };

        match condition.holds(&unlabelled) {
            Ok(false) => Self::False,
            // A pattern accepts many values, so the sender may read a success in this one.
            Err(ExtractError::NotText) if condition.pattern().is_some() => Self::Unreadable,
            // The sender cannot read a success there either.
            Ok(true)
            | Err(ExtractError::Malformed | ExtractError::OtherFormat | ExtractError::NotText) => {
                Self::True
            }
            // The sender may read a success, for example in a repeated field.
            Err(_) => Self::Unreadable,
        }
    }
}

/// Returns whether the body is a well-formed JSON or XML document, other than an HTML page.
fn is_json_or_xml(message: &Message<'_>) -> bool {
    // An HTML page may be the error page of a server in front of the API, and then says nothing
    // about the operation. It is excluded first, because it is often well-formed XML too.
    if HTML_ROOT.holds(message) == Ok(true) {
        return false;
    }

    if serde_json::from_slice::<IgnoredAny>(message.body).is_ok() {
        return true;
    }

    // Extracting any XML field parses the whole document, and succeeds only if that is well-formed.
    // The value is not needed, so the path is one that selects nothing.
    let no_field = FieldSource::Xml(XmlPath::default());
    no_field.extract(message).is_ok()
}

impl ResponseFields<'_> {
    fn test(self, condition: &Condition) -> Truth {
        if !condition.field.reads_body() {
            let head = Message {
                headers: self.headers,
                query: "",
                body: &[],
            };
            return Truth::of(condition, &head);
        }

        let Some(content) = self.content else {
            return Truth::Unreadable;
        };

        // Only `Content-Type` is passed on, for the format and charset. `Content-Encoding` must be
        // left out, because the content is already decoded.
        let mut headers = HeaderMap::new();
        if let Some(content_type) = self.headers.get(header::CONTENT_TYPE) {
            headers.insert(header::CONTENT_TYPE, content_type.clone());
        }
        let message = Message {
            headers: &headers,
            query: "",
            body: content,
        };
        if condition.is_negated() {
            Truth::of_negated(condition, &message)
        } else {
            Truth::of(condition, &message)
        }
    }

    fn first_match(self, conditions: &[Condition]) -> Option<&Condition> {
        conditions
            .iter()
            .find(|condition| self.test(condition) == Truth::True)
    }

    fn rule_out<'c>(
        self,
        conditions: impl Iterator<Item = &'c Condition>,
    ) -> Result<(), PossibleFailure> {
        for condition in conditions {
            match self.test(condition) {
                Truth::False => {}
                Truth::True => return Err(PossibleFailure::Matches(condition.clone())),
                Truth::Unreadable => return Err(PossibleFailure::Unreadable(condition.clone())),
            }
        }
        Ok(())
    }

    fn is_certainly_false(self, condition: &Condition) -> bool {
        self.test(condition) == Truth::False && !self.array_may_hide_field(condition)
    }

    /// Returns whether a JSON array is where the pointer of `condition` needs an object. The field
    /// then counts as absent, but may be inside the array. For example, an API may send one error
    /// as `{"error": {"code": 1}}` and several as `{"error": [{"code": 1}, …]}`, where
    /// `json:/error/code` finds nothing.
    fn array_may_hide_field(self, condition: &Condition) -> bool {
        let headers = HeaderMap::new();
        let message = Message {
            headers: &headers,
            query: "",
            body: self.content.unwrap_or_default(),
        };

        let fields = Fields::read(&message, [&condition.field]);
        fields.get(&condition.field).is_member_of_array
    }

    /// Returns whether the body is HTML that need not be a whole page, like PHP's error output. It
    /// must start with a tag, because many applications label every response as `text/html`.
    fn is_html_fragment(self) -> bool {
        let starts_with_tag = trim_start(self.content.unwrap_or_default()).starts_with(b"<");

        let is_labelled_html = self.headers.get(header::CONTENT_TYPE).is_some_and(|value| {
            value
                .as_bytes()
                .to_ascii_lowercase()
                .starts_with(b"text/html")
        });

        starts_with_tag && is_labelled_html
    }
}

fn trim_start(content: &[u8]) -> &[u8] {
    let content = content.trim_prefix(BYTE_ORDER_MARK);
    content.trim_ascii_start()
}

fn is_html_page(content: &[u8]) -> bool {
    for opening in HTML_OPENINGS {
        let start = content.get(..opening.len());
        if start.is_some_and(|start| start.eq_ignore_ascii_case(opening)) {
            return true;
        }
    }

    // An XHTML page can start with an XML declaration or a comment.
    let message = Message {
        headers: &HeaderMap::new(),
        query: "",
        body: content,
    };
    HTML_ROOT.holds(&message) == Ok(true)
}

/// Why a response released its key.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum ReleaseCause {
    /// The route releases the key for this status.
    #[display("status {}", _0.as_u16())]
    Status(StatusCode),
    /// This condition in `release_if` holds.
    #[display("the condition `{_0}` in outcome.release_if")]
    Condition(Condition),
}

/// What the conditions say about an error in the response to a lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LookupError {
    /// A condition with a value in `unknown_if` holds, such as one for an internal error.
    Failure,
    /// A condition in `release_if` holds, such as one for an expired session.
    Refusal,
    /// Only a bare field in `unknown_if` holds, so the error can be either.
    Unspecified,
}

/// Why a response may report a failure. The messages never quote it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PossibleFailure {
    /// This condition holds.
    #[error("the response matches `{0}` in outcome.unknown_if or outcome.release_if")]
    Matches(Condition),
    /// The field of this condition cannot be read.
    #[error("the response cannot be read for `{0}` in outcome.unknown_if or outcome.release_if")]
    Unreadable(Condition),
    /// A probe's 200 is empty, or is HTML on a route with conditions on the body.
    #[error("the body is empty or an HTML page, which does not show a success")]
    NoDocument,
}

impl Policy {
    /// Returns the class that the conditions give a response whose status has the class `Store`, or
    /// `None` if they do not change it. This is the table in the module's documentation.
    pub fn class_by_conditions(&self, response: ResponseFields<'_>) -> Option<StatusClass> {
        let holds = |condition: &&Condition| response.test(condition) == Truth::True;
        let mut releasing: Vec<_> = self.release_if.iter().filter(holds).collect();

        let is_unknown = response.first_match(&self.unknown_if).is_some();
        if is_unknown {
            releasing.retain(|condition| !condition.is_negated());
        }

        if releasing.is_empty() {
            is_unknown.then_some(StatusClass::Unknown)
        } else if self.may_override_release(response) {
            Some(StatusClass::Unknown)
        } else {
            Some(StatusClass::Release)
        }
    }

    /// Returns whether a condition in `unknown_if` may hold and take precedence over `release_if`.
    fn may_override_release(&self, response: ResponseFields<'_>) -> bool {
        self.unknown_if
            .iter()
            .filter(|condition| condition.test != Test::Present)
            // Shadow mode never reads the body, and ignores the conditions on it.
            .filter(|condition| self.mode != Mode::Shadow || !condition.field.reads_body())
            .any(|condition| !response.is_certainly_false(condition))
    }

    /// Returns why a response released its key. The caller must know that it did.
    pub fn release_cause(&self, status: StatusCode, response: ResponseFields<'_>) -> ReleaseCause {
        let condition = match self.outcome.class(status, response.headers) {
            StatusClass::Store => response.first_match(&self.release_if),
            // The conditions do not apply to these classes, so they cannot be the cause.
            StatusClass::Release | StatusClass::Unknown => None,
        };

        match condition {
            Some(condition) => ReleaseCause::Condition(condition.clone()),
            None => ReleaseCause::Status(status),
        }
    }

    /// Returns whether a `response` that has left its outcome unknown may match `unknown_if`.
    ///
    /// A record does not say why its response was inconclusive. But only a condition can make a
    /// status unknown that is otherwise stored, so that case needs neither headers nor a body.
    pub fn may_have_reported_failure(
        &self,
        status: StatusCode,
        response: ResponseFields<'_>,
    ) -> bool {
        match self.outcome.class(status, response.headers) {
            StatusClass::Store | StatusClass::Release => true,
            // A body in another format, such as a gateway's error page, is not the API's report.
            StatusClass::Unknown => self.unknown_if.iter().any(|condition| {
                let is_stored = if let FieldSource::Header(name) = &condition.field {
                    is_replayable(name, &self.replay)
                } else {
                    response.content.is_some()
                };
                !is_stored || response.test(condition) == Truth::True
            }),
        }
    }

    /// Returns the error that the response to a lookup reports. The conditions have the same
    /// precedence as for an operation. A negated one names no error, and would hold for any response
    /// but an event's acknowledgement.
    pub fn error_of_lookup(&self, response: ResponseFields<'_>) -> Option<LookupError> {
        let holds = |one: &Condition| !one.is_negated() && response.test(one) == Truth::True;
        let has_value = |one: &&Condition| one.test != Test::Present;
        let is_bare = |one: &&Condition| !has_value(one);

        if self.unknown_if.iter().filter(has_value).any(holds) {
            Some(LookupError::Failure)
        } else if self.release_if.iter().any(holds) {
            Some(LookupError::Refusal)
        } else if self.unknown_if.iter().filter(is_bare).any(holds) {
            Some(LookupError::Unspecified)
        } else {
            None
        }
    }

    /// Fails unless every condition in `unknown_if` and `release_if` is false.
    pub(crate) fn rule_out_failure(
        &self,
        response: ResponseFields<'_>,
    ) -> Result<(), PossibleFailure> {
        response.rule_out(self.unknown_if.iter().chain(&self.release_if))
    }

    /// Returns all conditions but `FIELD!=VALUE`, because a probe does not acknowledge an event.
    fn probe_conditions(&self) -> impl Iterator<Item = &Condition> {
        let conditions = self.unknown_if.iter().chain(&self.release_if);
        conditions.filter(|condition| !condition.is_negated())
    }

    /// Checks the headers of any response to one of a probe's requests.
    ///
    /// # Errors
    /// Fails unless every condition on a header is false.
    pub fn check_probe_headers(&self, headers: &HeaderMap) -> Result<(), PossibleFailure> {
        let response = ResponseFields {
            headers,
            content: None,
        };
        let conditions = self.probe_conditions();
        response.rule_out(conditions.filter(|condition| !condition.field.reads_body()))
    }

    /// Checks that the body of a response to one of a probe's requests can serve as proof.
    ///
    /// # Errors
    /// Fails unless every condition on the body is false, and a 200 has a document.
    pub fn check_probe_body(
        &self,
        status: StatusCode,
        response: ResponseFields<'_>,
    ) -> Result<(), PossibleFailure> {
        let reads_body = |condition: &Condition| condition.field.reads_body();
        response.rule_out(
            self.probe_conditions()
                .filter(|condition| reads_body(condition)),
        )?;

        // Servers send 200 by default, even for a handler that has crashed. Another status, such as
        // 204, is deliberate.
        let (StatusCode::OK, Some(content)) = (status, response.content.map(trim_start)) else {
            return Ok(());
        };

        // An HTML error page can make every condition false, although it does not show a success.
        let may_be_error_page = self.probe_conditions().any(reads_body)
            && (is_html_page(content) || response.is_html_fragment());
        if content.is_empty() || may_be_error_page {
            return Err(PossibleFailure::NoDocument);
        }
        Ok(())
    }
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
        static HEADERS: LazyLock<HeaderMap> = LazyLock::new(|| {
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
            ("header:busy!=1", None, Truth::False),
            ("header:absent!=1", None, Truth::True),
            ("header:twice!=1", None, Truth::Unreadable),
            ("body!=ok", None, Truth::Unreadable),
        ] {
            let truth = response(content).test(&condition(text));
            assert_eq!(truth, expected, "{text} in {content:?}");
        }
    }

    #[test]
    fn negated_condition_holds_unless_the_bytes_are_the_value() {
        use Truth::{False, True, Unreadable};

        let in_gbk = b"<?xml version='1.0' encoding='GBK'?><r><a>ok</a>\xB7\xF1</r>";
        for (text, charset, content, expected) in [
            ("body!=ok", "UTF-8", &b" ok\n"[..], False),
            ("body!=ok", "UTF-16", b"ok", False),
            ("body!=ok", "\"", b"ok", False),
            ("body!=ok", "UTF-16", b"\xFE\xFF\0n\0o", True),
            ("body!=ok", "UTF-8", b"", True),
            ("body!=ok", "UTF-8", b"<?xml version='1.0'?>ok", True),
            ("json:/a!=1", "GBK", b"{\"a\":1,\"b\":\"\xB7\xF1\"}", False),
            ("json:/a!=1", "UTF-16", b"{}", True),
            ("json:/a!=1", "UTF-8", br#"{"a":1"#, True),
            ("json:/a!=1", "UTF-8", b"error", True),
            ("json:/a!=1", "UTF-8", br#"{"a":1,"a":1}"#, Unreadable),
            ("xml:/r/a!=ok", "GBK", in_gbk, False),
            ("xml:/r/a!=yes", "GBK", in_gbk, True),
            ("xml:/a!=é", "latin1", b"<a>\xE9</a>", False),
            ("xml:/a!=ok", "UTF-16LE", b"<\0a\0/\0>\0", True),
            ("xml:/a!=ok", "UTF-8", b"<a><b/></a>", True),
        ] {
            let content_type = format!("text/plain; charset={charset}").parse().unwrap();
            let response = ResponseFields {
                headers: &HeaderMap::from_iter([(header::CONTENT_TYPE, content_type)]),
                content: Some(content),
            };

            let truth = response.test(&condition(text));
            assert_eq!(truth, expected, "{text} in {}", content.escape_ascii());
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
        // Every response has `Busy: 1`, so `header:busy=1` holds and `header:busy=2` does not. A
        // `content` of `None` is an unreadable body. An `expected` of `None` means that the
        // response stays stored.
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
            ("body!=ok", Some("{}"), Some(Release)),
            ("body!=ok", Some(r#"{"errors": 1}"#), Some(Unknown)),
        ] {
            let class = policy(&[release_if], &unknown_if).class_by_conditions(response(content));
            assert_eq!(class, expected, "{release_if} and {content:?}");
        }
    }

    #[test]
    fn named_failure_of_a_lookup_takes_precedence_over_a_refusal() {
        use LookupError::{Failure, Refusal, Unspecified};

        let policy = policy(&["json:/a=1", "body!=ok"], &["json:/a", "json:/b=1"]);
        for (content, expected) in [
            (Some(r#"{"a": 1, "b": 1}"#), Some(Failure)),
            (Some(r#"{"a": 1}"#), Some(Refusal)),
            (Some(r#"{"a": 2}"#), Some(Unspecified)),
            (Some("{}"), None),
            (None, None),
        ] {
            let error = policy.error_of_lookup(response(content));
            assert_eq!(error, expected, "{content:?}");
        }
    }

    #[test]
    fn only_a_header_overrides_a_release_in_shadow_mode() {
        for (unknown_if, expected) in [
            ("json:/a=1", StatusClass::Release),
            ("header:twice=1", StatusClass::Unknown),
        ] {
            let shadow = Policy {
                mode: Mode::Shadow,
                ..policy(&["header:busy=1"], &[unknown_if])
            };
            assert_eq!(shadow.class_by_conditions(response(None)), Some(expected));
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
    fn status_or_response_shows_a_reported_failure() {
        for (unknown_if, status, content, expected) in [
            ("json:/a", 200, Some("{}"), true),
            ("json:/a", 429, Some("{}"), true),
            ("json:/a", 503, Some(r#"{"a": 1}"#), true),
            ("json:/a", 503, None, true),
            ("json:/a", 503, Some("{}"), false),
            ("json:/a", 502, Some("<html><hr></html>"), false),
            ("header:busy", 503, Some("{}"), true),
            ("header:absent", 503, None, false),
            ("header:retry-after", 503, Some("{}"), true),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            let actual =
                policy(&[], &[unknown_if]).may_have_reported_failure(status, response(content));
            assert_eq!(actual, expected, "{unknown_if} in {status} {content:?}");
        }
    }

    #[test]
    fn probe_needs_every_condition_on_a_header_to_be_false() {
        for (text, is_accepted) in [
            ("header:busy=1", false),
            ("header:twice=1", false),
            ("header:busy=2", true),
            ("header:busy!=2", true),
            ("json:/a=1", true),
        ] {
            for policy in [policy(&[text], &[]), policy(&[], &[text])] {
                let result = policy.check_probe_headers(response(None).headers);
                assert_eq!(result.is_ok(), is_accepted, "{text}");
            }
        }
    }

    #[test]
    fn failure_is_ruled_out_if_every_condition_is_false() {
        use PossibleFailure::{Matches, Unreadable};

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

    /// Judges a probe's response on a route that has the one condition `unknown_if`.
    fn probe(unknown_if: &str, status: u16, content: &str) -> Result<(), PossibleFailure> {
        let status = StatusCode::from_u16(status).unwrap();
        policy(&[], &[unknown_if]).check_probe_body(status, response(Some(content)))
    }

    #[test]
    fn markup_that_is_labelled_as_html_is_no_document() {
        let judge = |content_type: &str, content: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::CONTENT_TYPE, content_type.parse().unwrap());
            let response = ResponseFields {
                headers: &headers,
                content: Some(content.as_bytes()),
            };
            policy(&["body=fail"], &[]).check_probe_body(StatusCode::OK, response)
        };

        let php_error = "\u{FEFF}\n<br /><b>Fatal error</b>";
        assert_eq!(
            judge("Text/HTML; charset=UTF-8", php_error),
            Err(PossibleFailure::NoDocument)
        );
        assert_eq!(judge("text/html", r#"{"id": 1}"#), Ok(()));
        assert_eq!(judge("text/xml", "<payment/>"), Ok(()));
    }

    #[test]
    fn probe_needs_a_document_in_a_200() {
        for (unknown_if, content) in [
            ("header:busy", ""),
            ("json:/errors", ""),
            ("json:/errors", "<HTML></HTML>"),
            ("xml:/r/error", ""),
            ("xml:/r/error", "<html><p>Sorry</p></html>"),
            ("xml:/r/error", "<?xml version='1.0'?><html/>"),
            ("body=fail", "\u{FEFF} \r\n"),
            ("body=fail", "\n<!DOCTYPE html><p>Sorry<br>"),
            ("body=fail", "<html lang=en><p>Sorry<br>"),
        ] {
            let result = probe(unknown_if, 200, content);
            let expected = Err(PossibleFailure::NoDocument);
            assert_eq!(result, expected, "{unknown_if} in {content:?}");
        }
    }

    #[test]
    fn probe_accepts_a_document_that_reports_no_failure() {
        for (unknown_if, content) in [
            ("json:/errors", r#"{"note": "<html>"}"#),
            ("xml:/r/error", "<r><html/></r>"),
            ("xml:/r/error", "{}"),
            ("body=fail", "ok"),
            ("body!=success", "{}"),
        ] {
            assert_eq!(probe(unknown_if, 200, content), Ok(()), "{content}");
        }

        let failure = PossibleFailure::Matches(condition("body=fail"));
        assert_eq!(probe("body=fail", 200, "fail"), Err(failure));
    }

    #[test]
    fn probe_needs_no_document_for_another_status_or_without_conditions_on_the_body() {
        assert_eq!(probe("json:/errors", 204, ""), Ok(()));
        assert_eq!(probe("header:busy", 200, "<html/>"), Ok(()));
    }
}
