//! Conditions on a request or response, as in `when`, `outcome.release_if` and
//! `outcome.unknown_if`.

mod pattern;

use std::{fmt, str::FromStr};

pub use self::pattern::Pattern;
use crate::idempotency::message::{
    ExtractError, FieldSource, Message, ParseSourceError,
    fields::{Fields, Reading},
};

/// A test of one field of a request or response.
///
/// `FromStr` and `Display` use the configuration syntax.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Condition {
    /// The field to test.
    pub field: FieldSource,
    /// What is required of the field.
    pub test: Test,
}

/// The form of a [`Condition`]. A value is never empty, and is compared exactly.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Test {
    /// `FIELD`. A JSON `null`, `false` or `[]` does not count as present.
    Present,
    /// `!FIELD`, where the field is a header or a query parameter. An empty one is present.
    Absent,
    /// `FIELD=VALUE`.
    Equals(String),
    /// `FIELD!=VALUE`, where the value is how a webhook handler acknowledges an event.
    Differs(String),
    /// `FIELD~=PATTERN`, where the field is `json:`, `xml:` or `body`.
    Matches(Pattern),
    /// `FIELD!~=PATTERN`, which is to `~=` what `!=` is to `=`.
    Mismatches(Pattern),
}

impl Condition {
    /// Returns whether this is a `FIELD!=VALUE` or a `FIELD!~=PATTERN`.
    pub fn is_negated(&self) -> bool {
        match self.test {
            Test::Differs(_) | Test::Mismatches(_) => true,
            Test::Present | Test::Absent | Test::Equals(_) | Test::Matches(_) => false,
        }
    }

    /// Returns the pattern of a `FIELD~=PATTERN` or a `FIELD!~=PATTERN`.
    pub fn pattern(&self) -> Option<&Pattern> {
        match &self.test {
            Test::Matches(pattern) | Test::Mismatches(pattern) => Some(pattern),
            Test::Present | Test::Absent | Test::Equals(_) | Test::Differs(_) => None,
        }
    }

    /// Tests this condition alone on `message`.
    ///
    /// # Errors
    /// Fails if the field cannot be read.
    pub fn holds(&self, message: &Message<'_>) -> Result<bool, ExtractError> {
        // A pattern can describe a body that is blank or is not UTF-8, which no value can.
        if let (FieldSource::Body, Some(pattern)) = (&self.field, self.pattern()) {
            return Ok(pattern.matches(message.trimmed_body()?) != self.is_negated());
        }

        let fields = Fields::read(message, [&self.field]);
        self.holds_for(fields.get(&self.field))
    }

    pub(crate) fn holds_for(&self, reading: &Reading) -> Result<bool, ExtractError> {
        let found = reading.scalar.as_ref().map_err(|error| *error);
        match &self.test {
            Test::Present => reading.is_present,
            Test::Absent => Ok(!reading.is_present?),
            Test::Equals(value) => Ok(found?.as_ref() == Some(value)),
            Test::Differs(value) => Ok(found?.as_ref() != Some(value)),
            // An object, an array or a string with an unpaired surrogate has no text to test, but
            // may contain what the pattern describes.
            Test::Matches(_) | Test::Mismatches(_)
                if found == Ok(&None) && reading.is_present == Ok(true) =>
            {
                Err(ExtractError::NotText)
            }
            Test::Matches(pattern) => Ok(found?.as_ref().is_some_and(|text| pattern.matches(text))),
            Test::Mismatches(pattern) => {
                Ok(found?.as_ref().is_none_or(|text| !pattern.matches(text)))
            }
        }
    }

    /// Returns the error in the part of `reading` that this condition tests.
    pub(crate) fn error_for(&self, reading: &Reading) -> Option<ExtractError> {
        match self.test {
            Test::Present | Test::Absent => reading.is_present.err(),
            Test::Equals(_) | Test::Differs(_) | Test::Matches(_) | Test::Mismatches(_) => {
                reading.scalar.as_ref().err().copied()
            }
        }
    }

    /// Returns whether the two conditions require different values of one field, or both its
    /// presence and its absence. Any two patterns are assumed to have a value in common.
    ///
    /// The stored ID settings depend on the result, so it must never change.
    pub fn contradicts(&self, other: &Self) -> bool {
        if !self.field.is_same_field(&other.field) {
            return false;
        }

        match (&self.test, &other.test) {
            (Test::Equals(value), Test::Equals(other_value)) => value != other_value,
            (Test::Equals(value), Test::Matches(pattern))
            | (Test::Matches(pattern), Test::Equals(value)) => !pattern.matches(value),
            (Test::Absent, Test::Present | Test::Equals(_))
            | (Test::Present | Test::Equals(_), Test::Absent) => true,
            _ => false,
        }
    }

    /// Returns whether `other` holds whenever this condition does. The result is `false` for two
    /// different patterns.
    ///
    /// If their XML paths differ in a `[1]`, `other` may be unreadable instead. That too keeps a
    /// request from every later route.
    pub(crate) fn implies(&self, other: &Self) -> bool {
        if !self.field.is_same_field(&other.field) {
            return false;
        }

        match (&self.test, &other.test) {
            // A JSON `false` counts as absent.
            (Test::Equals(value), Test::Present) => value != "false",
            (Test::Matches(pattern), Test::Present) => !pattern.matches("false"),
            (Test::Equals(value), Test::Matches(pattern)) => pattern.matches(value),
            (test, other_test) => test == other_test,
        }
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let field = &self.field;
        match &self.test {
            Test::Present => write!(formatter, "{field}"),
            Test::Absent => write!(formatter, "!{field}"),
            Test::Equals(value) => write!(formatter, "{field}={value}"),
            Test::Differs(value) => write!(formatter, "{field}!={value}"),
            Test::Matches(pattern) => write!(formatter, "{field}~={pattern}"),
            Test::Mismatches(pattern) => write!(formatter, "{field}!~={pattern}"),
        }
    }
}

impl FromStr for Condition {
    /// A message for the operator.
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (field, test) = match text.split_once('=') {
            None => match text.strip_prefix('!') {
                Some(field) => (field, Test::Absent),
                None => (text, Test::Present),
            },
            Some(_) if text.starts_with('!') => {
                return Err("`!FIELD` takes no value; it holds if the field is absent".to_owned());
            }
            Some((before, value)) => parse_comparison(before, value)?,
        };

        let has_invalid_value = text
            .split_once('=')
            .is_some_and(|(_, value)| value.is_empty() || is_padded(value));
        if is_padded(field) || has_invalid_value {
            let message = "expected `FIELD`, `!FIELD`, or a field with `=`, `!=`, `~=` or `!~=` \
                           and a value that is not empty or padded";
            return Err(message.to_owned());
        }

        let field = parse_field(field)?;
        if test == Test::Absent && field.reads_body() {
            let message = "`!` cannot test the body; use `!header:NAME` or `!query:NAME` in `when`";
            return Err(message.to_owned());
        }
        Ok(Self { field, test })
    }
}

/// Returns the field and the test of a condition, given the texts around its first `=`.
fn parse_comparison<'t>(before: &'t str, value: &str) -> Result<(&'t str, Test), String> {
    // The name of a header, query parameter or form field can end in `~`, and no other field can.
    let may_end_in_tilde = ["header:", "query:", "form:"]
        .iter()
        .any(|kind| before.starts_with(kind));

    let Some(before) = before.strip_suffix('~').filter(|_| !may_end_in_tilde) else {
        return Ok(match before.strip_suffix('!') {
            Some(field) => (field, Test::Differs(value.to_owned())),
            None => (before, Test::Equals(value.to_owned())),
        });
    };

    let pattern = Pattern::new(value).map_err(|error| error.to_string())?;
    Ok(match before.strip_suffix('!') {
        Some(field) => (field, Test::Mismatches(pattern)),
        None => (before, Test::Matches(pattern)),
    })
}

/// Parses the field of a condition. `FieldSource::from_str` does not accept `body`, because only a
/// condition can name the whole body.
fn parse_field(text: &str) -> Result<FieldSource, String> {
    if text == "body" {
        return Ok(FieldSource::Body);
    }

    match text.parse() {
        Ok(field) => Ok(field),
        Err(error @ ParseSourceError::UnknownKind) => {
            Err(format!("{error}, or `body` for a response"))
        }
        Err(error) => Err(error.to_string()),
    }
}

fn is_padded(text: &str) -> bool {
    text.trim() != text
}

#[cfg(test)]
mod tests {
    use http::HeaderMap;

    use super::{ExtractError::*, *};

    /// Tests `condition` on a message that has `content` as both its query and its body.
    fn holds(condition: &str, content: &str) -> Result<bool, ExtractError> {
        let message = Message {
            headers: &HeaderMap::new(),
            query: content,
            body: content.as_bytes(),
        };
        condition.parse::<Condition>().unwrap().holds(&message)
    }

    #[test]
    fn value_is_compared_exactly() {
        for (condition, content, expected) in [
            ("json:/a=x=y", r#"{"a": "x\u003dy"}"#, Ok(true)),
            ("json:/a=429", r#"{"a": 429}"#, Ok(true)),
            ("json:/a=1.5", r#"{"a": 1.5}"#, Ok(true)),
            ("json:/a=false", r#"{"a": false}"#, Ok(true)),
            ("json:/a=x", r#"{"a": "X"}"#, Ok(false)),
            ("json:/a=x", r#"{"a": "xy"}"#, Ok(false)),
            ("json:/a=x", r#"{"a": ["x"]}"#, Ok(false)),
            ("json:/a=null", r#"{"a": null}"#, Ok(false)),
            ("json:/a=x", r#"{"a": "y", "a": "x"}"#, Err(Ambiguous)),
            ("xml:/r/a=x", "<r><a> x </a></r>", Ok(true)),
            ("xml:/r/a=x", "<r><a>x</a><a>x</a></r>", Err(Ambiguous)),
            ("query:a=x y", "a=x+y", Ok(true)),
            ("query:a=x", "a=x&a=x", Err(Ambiguous)),
        ] {
            let actual = holds(condition, content);
            assert_eq!(actual, expected, "{condition} in {content}");
        }
    }

    #[test]
    fn pattern_tests_the_decoded_value() {
        for (condition, content, expected) in [
            ("json:/a~=x|y", r#"{"a": "\u0079"}"#, Ok(true)),
            ("json:/a~=x|y", r#"{"a": "xy"}"#, Ok(false)),
            ("json:/a~=4..", r#"{"a": 429}"#, Ok(true)),
            ("json:/a~=.*", r#"{"a": ""}"#, Ok(true)),
            ("json:/a~=.*", r#"{"a": ["x"]}"#, Err(NotText)),
            ("json:/a~=.*", r#"{"a": []}"#, Ok(false)),
            ("json:/a~=.*", r#"{"a": null}"#, Ok(false)),
            ("json:/a~=.*", "{}", Ok(false)),
            ("json:/a!~=.*", "{}", Ok(true)),
            ("json:/a!~=x", r#"{"a": "x"}"#, Ok(false)),
            ("json:/a~=x", r#"{"a": "x", "a": "x"}"#, Err(Ambiguous)),
            ("json:/a!~=x", r#"{"a": "x", "a": "x"}"#, Err(Ambiguous)),
            ("xml:/r/a[2]~=x.", "<r><a/><a> x&amp; </a></r>", Ok(true)),
            ("body~=OK.*", "\u{FEFF} OK7\nmore\n", Ok(true)),
            ("body!~=OK.*", "", Ok(true)),
            ("body!~=(OK)?", " \n", Ok(false)),
        ] {
            let actual = holds(condition, content);
            assert_eq!(actual, expected, "{condition} in {content}");
        }
    }

    #[test]
    fn tilde_is_an_operator_only_where_it_had_no_meaning() {
        for (text, field, value) in [
            ("header:a~=x", "header:a~", "x"),
            ("query:a!~=(", "query:a!~", "("),
            ("form:a~=x", "form:a~", "x"),
            ("json:/a~0=x", "json:/a~0", "x"),
            ("json:/a=b~=c", "json:/a", "b~=c"),
            ("json:/a=~b", "json:/a", "~b"),
        ] {
            let expected = Condition {
                field: field.parse().unwrap(),
                test: Test::Equals(value.to_owned()),
            };
            assert_eq!(text.parse(), Ok(expected));
        }
    }

    #[test]
    fn only_null_false_and_an_empty_array_are_absent() {
        for value in ["null", "false", "[]", "[ \n]"] {
            let content = format!(r#"{{"a": {value}}}"#);
            assert_eq!(holds("json:/a", &content), Ok(false), "{value}");
        }

        for value in ["true", "0", r#""""#, r#""false""#, "{}", "[null]", "[[]]"] {
            let content = format!(r#"{{"a": {value}}}"#);
            assert_eq!(holds("json:/a", &content), Ok(true), "{value}");
        }

        for (condition, content, expected) in [
            ("json:/a", "{}", Ok(false)),
            ("json:/a", r#"{"a": 1, "a": 1}"#, Err(Ambiguous)),
            ("xml:/r/a", "<r><a/></r>", Ok(true)),
            ("xml:/r/a", "<r><a><b/></a><a/></r>", Ok(true)),
            ("xml:/r/a/b", "<r><a><b/></a><a/></r>", Err(Ambiguous)),
            ("xml:/r/b", "<r><a><b/></a></r>", Ok(false)),
            ("query:a", "a", Ok(true)),
            ("query:a", "a=%FF", Ok(true)),
            ("query:a", "a&a", Err(Ambiguous)),
            ("!query:a", "b=1", Ok(true)),
            ("!query:a", "a=", Ok(false)),
            ("!query:a", "a&a", Err(Ambiguous)),
        ] {
            let actual = holds(condition, content);
            assert_eq!(actual, expected, "{condition} in {content}");
        }
    }

    #[test]
    fn body_is_the_whole_trimmed_text() {
        for (condition, content, expected) in [
            ("body=fail", "fail", true),
            ("body=fail", "\u{FEFF} fail\r\n", true),
            ("body=not ok", "not ok", true),
            ("body=fail", "failure", false),
            ("body=fail", "FAIL", false),
            ("body=fail", r#""fail""#, false),
            ("body=fail", "", false),
            ("body", "null", true),
            ("body", " \n", false),
        ] {
            let found = holds(condition, content);
            assert_eq!(found, Ok(expected), "{condition} in {content:?}");
        }
    }

    #[test]
    fn body_that_is_not_utf_8_cannot_be_compared() {
        let condition: Condition = "body=no".parse().unwrap();
        for (content_type, body, expected) in [
            ("text/plain; charset=GBK", &b"no"[..], Ok(true)),
            // These two bytes are one Chinese character in GBK, and are not valid UTF-8.
            ("text/plain; charset=GBK", b"\xB7\xF1", Err(NotText)),
            ("text/plain; charset=UTF-16LE", b"n\0o\0", Err(Encoded)),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("content-type", content_type.parse().unwrap());
            let message = Message {
                headers: &headers,
                query: "",
                body,
            };

            assert_eq!(condition.holds(&message), expected, "{content_type}");
        }
    }

    #[test]
    fn only_an_unknown_kind_of_field_suggests_body() {
        let error = |text: &str| text.parse::<Condition>().unwrap_err();
        assert!(error("text=fail").contains("`body`"));
        assert!(!error("json:a=fail").contains("`body`"));
    }

    /// The external DTD is never loaded, and could give `a` a default value wherever the element
    /// has no unprefixed `a`. A path ignores prefixes, so `p:a` makes the attribute present.
    #[test]
    fn attribute_that_a_dtd_could_supply_is_unreadable() {
        for (condition, root, expected) in [
            ("xml:/r/@a=x", "<r a='x'/>", Ok(true)),
            ("xml:/r/@a=x", "<r a='y'/>", Ok(false)),
            ("xml:/r/@a=x", "<r/>", Err(DependsOnDtd)),
            ("xml:/r/@a", "<r/>", Err(DependsOnDtd)),
            ("xml:/r/@a=x", "<r p:a='y'/>", Err(DependsOnDtd)),
            ("xml:/r/@a", "<r p:a='y'/>", Ok(true)),
            // A DTD cannot supply an element.
            ("xml:/r/e/@a", "<r/>", Ok(false)),
            ("xml:/r/e", "<r/>", Ok(false)),
        ] {
            let content = format!("<!DOCTYPE r SYSTEM 'r.dtd'>{root}");
            let actual = holds(condition, &content);
            assert_eq!(actual, expected, "{condition} in {root}");
        }

        // Without a DTD, the absence of an attribute is certain.
        assert_eq!(holds("xml:/r/@a", "<r/>"), Ok(false));
    }

    #[test]
    fn contradiction_and_implication_need_the_same_field() {
        // The flags say whether `one` contradicts `other`, and whether `one` implies `other`.
        for (one, other, contradicts, implies) in [
            ("json:/a=x", "json:/a=y", true, false),
            ("json:/a=x", "json:/a=x", false, true),
            ("json:/a=x", "json:/a", false, true),
            ("json:/a=false", "json:/a", false, false),
            ("json:/a", "json:/a=x", false, false),
            ("json:/a", "json:/a", false, true),
            ("json:/a=x", "json:/b=y", false, false),
            ("json:/a=x", "json:/b", false, false),
            ("json:/a=x", "json:/a~=x|y", false, true),
            ("json:/a=z", "json:/a~=x|y", true, false),
            ("json:/a~=x|y", "json:/a=z", true, false),
            ("json:/a~=x|y", "json:/a=x", false, false),
            ("json:/a~=x|y", "json:/a~=x|y", false, true),
            ("json:/a~=x|y", "json:/a~=z", false, false),
            ("json:/a~=x|y", "json:/a", false, true),
            ("json:/a~=f.*", "json:/a", false, false),
            ("!query:a", "query:a", true, false),
            ("query:a=x", "!query:a", true, false),
            ("!query:a", "!query:a", false, true),
            ("!query:a", "query:b", false, false),
        ] {
            let one: Condition = one.parse().unwrap();
            let other: Condition = other.parse().unwrap();

            assert_eq!(one.contradicts(&other), contradicts, "{one}, {other}");
            assert_eq!(one.implies(&other), implies, "{one}, {other}");
        }
    }

    #[test]
    fn conditions_round_trip_and_invalid_ones_are_refused() {
        for text in [
            "json:/a",
            "json:/a=x=y",
            "header:a=\"b\"",
            "xml:/a/@b=c:d",
            "form:a",
            "!header:a",
            "!query:a",
            "body",
            "body=a=b",
            "body=a!=b",
            "body!=a=b",
            "body~=a=b",
            "body!~=a~=b",
            "xml:/a/b[2]/@c~=(?i)d",
        ] {
            assert_eq!(text.parse::<Condition>().unwrap().to_string(), text);
        }

        for text in [
            "",
            "json:/a=",
            "json:/a!=",
            "json:/a !=x",
            "json:/a = x",
            "json:/a ",
            "json:a=x",
            "header:=x",
            "a=x",
            "body:a=x",
            "!",
            "! header:a",
            "!!header:a",
            "!header:a=x",
            "!header:a!=x",
            "!json:/a",
            "!xml:/a",
            "!form:a",
            "!body",
            "body~=",
            "body~= a",
            "body ~=a",
            "body~!=a",
            "body~=(",
            "!body~=a",
        ] {
            assert!(text.parse::<Condition>().is_err(), "{text}");
        }
    }
}
