//! Types of configuration values: bounded numbers, enumerations, methods, header names and status
//! codes. Submodules parse the values that have a syntax of their own.
//!
//! Each type implements [`FromText`], which parses it and describes it for the JSON Schema. In a
//! schema, `x-type` is the name of the type in the configuration reference.
//!
//! `EXPECTED` completes the error message "expected …", and any `CHOICES` are appended to it.
//! `PATTERN` is a regular expression for the schema.

mod address;
pub(super) mod encryption_key;
pub(super) mod outcome;
mod patterns;
mod probe;
mod scope_source;
pub(super) mod store_url;
pub(super) mod strings;
pub(super) mod units;

use std::{ops::RangeInclusive, str::FromStr, time::Duration};

use http::{HeaderName, Method, StatusCode, uri::PathAndQuery};
use oncegate_core::idempotency::policy::{
    Anonymous, AuthorizeRequest, BodyFormat, KeySource, Mode, OnStoreDown, ParseStatusError,
    Preset, StatusPattern, Uniqueness,
};
use schemars::{Schema, json_schema};
use strum::{EnumString, VariantNames};

use super::{
    suggest::{closest_match, quoted_list},
    value::{FromText, LIST_MARK, ParseError},
};
use crate::{
    telemetry::log::Format,
    tls::server::ClientAuth,
    upstream::{ForwardedStyle, HostPolicy, HttpVersion},
};

impl FromText for String {
    const EXPECTED: &'static str = "a string";

    fn parse(text: &str) -> Result<Self, ParseError> {
        Ok(text.to_owned())
    }
}

impl FromText for bool {
    const EXPECTED: &'static str = "true or false";

    fn parse(text: &str) -> Result<Self, ParseError> {
        text.parse().map_err(|_| ParseError::new("not a boolean"))
    }

    fn schema() -> Schema {
        json_schema!({ "type": "boolean" })
    }
}

/// An integer in `MIN..=MAX`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct BoundedInt<const MIN: u64, const MAX: u64>(pub(super) u64);

impl<const MIN: u64, const MAX: u64> BoundedInt<MIN, MAX> {
    /// Converts to `usize`, saturating on overflow.
    pub(super) fn as_usize(self) -> usize {
        usize::try_from(self.0).unwrap_or(usize::MAX)
    }
}

impl<const MIN: u64, const MAX: u64> FromText for BoundedInt<MIN, MAX> {
    const EXPECTED: &'static str = "an integer";

    fn parse(text: &str) -> Result<Self, ParseError> {
        parse_integer(text, MIN..=MAX).map(Self)
    }

    fn schema() -> Schema {
        json_schema!({ "type": "integer", "minimum": MIN, "maximum": MAX })
    }
}

fn parse_integer(text: &str, range: RangeInclusive<u64>) -> Result<u64, ParseError> {
    if let Ok(number) = text.parse()
        && range.contains(&number)
    {
        return Ok(number);
    }

    let hint = format!("use a value from {} to {}", range.start(), range.end());
    Err(ParseError::new(format!("{text} is out of range")).hint(hint))
}

const MAX_REPLICAS: u64 = 100;

/// The value of `store.wait_replicas`, or `None` for the empty string, which means that it is not
/// set.
#[derive(Clone, Copy)]
pub(super) struct ReplicaCount(pub(super) Option<u32>);

impl FromText for ReplicaCount {
    const EXPECTED: &'static str = "an integer";

    fn parse(text: &str) -> Result<Self, ParseError> {
        if text.is_empty() {
            return Ok(Self(None));
        }

        let count = parse_integer(text, 0..=MAX_REPLICAS)?;
        // The count is at most `MAX_REPLICAS`, so the conversion cannot fail.
        Ok(Self(u32::try_from(count).ok()))
    }

    fn schema() -> Schema {
        let count = BoundedInt::<0, MAX_REPLICAS>::schema();
        let empty_string = json_schema!({ "type": "string", "maxLength": 0 });
        json_schema!({ "anyOf": [count, empty_string] })
    }
}

/// A setting that also accepts the string `"auto"`.
#[derive(Clone, Copy)]
pub(super) enum OrAuto<T> {
    /// A default that depends on other settings.
    Auto,
    Value(T),
}

impl<T: FromText> FromText for OrAuto<T> {
    const EXPECTED: &'static str = T::EXPECTED;

    fn parse(text: &str) -> Result<Self, ParseError> {
        if text == "auto" {
            return Ok(Self::Auto);
        }

        let value = T::parse(text).map_err(|error| error.hint("the default is \"auto\""))?;
        Ok(Self::Value(value))
    }

    fn schema() -> Schema {
        json_schema!({ "anyOf": [T::schema(), { "type": "string", "enum": ["auto"] }] })
    }
}

/// A duration from `MIN` milliseconds to ten years.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct BoundedDuration<const MIN: u64>(pub(super) Duration);

impl<const MIN: u64> FromText for BoundedDuration<MIN> {
    const EXPECTED: &'static str = "a duration like \"250ms\"";
    const PATTERN: &'static str = "^[0-9]+(ms|s|m|h|d)$";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let duration = units::parse_duration(text)?;

        let minimum = Duration::from_millis(MIN);
        if duration < minimum {
            let hint = format!("use at least {}", units::format_duration(minimum));
            return Err(ParseError::new(format!("`{text}` is too short")).hint(hint));
        }

        Ok(Self(duration))
    }

    fn schema() -> Schema {
        let type_name = if MIN == 0 {
            "duration, may be 0"
        } else {
            "duration"
        };
        json_schema!({ "type": "string", "x-type": type_name })
    }
}

/// The `MAX` of a size that has no practical upper limit: 1 PiB.
pub(super) const UNLIMITED_SIZE: u64 = 1 << 50;

/// A size in `MIN..=MAX` bytes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct BoundedSize<const MIN: u64, const MAX: u64>(pub(super) u64);

impl<const MIN: u64, const MAX: u64> FromText for BoundedSize<MIN, MAX> {
    const EXPECTED: &'static str = "a size like \"1MiB\"";
    const PATTERN: &'static str = "^[0-9]+(B|KiB|MiB|GiB)$";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let bytes = units::parse_size(text)?;

        if !(MIN..=MAX).contains(&bytes) {
            let min = units::format_size(MIN);
            let max = units::format_size(MAX);
            let hint = format!("use a size from {min} to {max}");
            return Err(ParseError::new(format!("`{text}` is out of range")).hint(hint));
        }

        Ok(Self(bytes))
    }

    fn schema() -> Schema {
        let min = units::format_size(MIN);
        let max = units::format_size(MAX);

        let type_name = if MAX == UNLIMITED_SIZE {
            format!("size, at least {min}")
        } else if MIN == 0 {
            format!("size, up to {max}")
        } else {
            format!("size, {min} to {max}")
        };
        json_schema!({ "type": "string", "x-type": type_name })
    }
}

/// An enum that is configured by the name of a variant.
pub(super) trait Choice: FromStr + VariantNames {}

impl Choice for Anonymous {}
impl Choice for BodyFormat {}
impl Choice for ClientAuth {}
impl Choice for Format {}
impl Choice for ForwardedStyle {}
impl Choice for HostPolicy {}
impl Choice for HttpVersion {}
impl Choice for Mode {}
impl Choice for OnStoreDown {}
impl Choice for Preset {}
impl Choice for Uniqueness {}
impl Choice for WhenInFlight {}
impl Choice for WhenUnknown {}

impl<T: Choice> FromText for T {
    const EXPECTED: &'static str = "one of";
    const CHOICES: &'static [&'static str] = T::VARIANTS;

    fn parse(text: &str) -> Result<Self, ParseError> {
        text.parse().map_err(|_| unknown_choice(text, T::VARIANTS))
    }
}

impl FromText for tracing::Level {
    const EXPECTED: &'static str = "one of";
    const CHOICES: &'static [&'static str] = &["error", "warn", "info", "debug", "trace"];

    fn parse(text: &str) -> Result<Self, ParseError> {
        // `Level::from_str` also accepts numbers and uppercase names.
        if !Self::CHOICES.contains(&text) {
            return Err(unknown_choice(text, Self::CHOICES));
        }

        text.parse()
            .map_err(|_| unknown_choice(text, Self::CHOICES))
    }
}

/// Returns an error that suggests the closest choice, or lists all choices.
fn unknown_choice(text: &str, choices: &[&str]) -> ParseError {
    let hint = match closest_match(text, choices.iter().copied()) {
        Some(suggestion) => format!("did you mean `{suggestion}`?"),
        None => format!("use one of {}", quoted_list(choices)),
    };
    ParseError::new(format!("unknown value `{text}`")).hint(hint)
}

/// The value of the `unknown` key. It selects how a retry is handled when the original request's
/// outcome is unknown.
#[derive(Clone, Copy, PartialEq, Eq, EnumString, VariantNames)]
#[strum(serialize_all = "kebab-case")]
pub(super) enum WhenUnknown {
    Hold,
    Retry,
    Probe,
}

/// The value of the `in_flight` key. It selects how a duplicate is handled while the original
/// request is running.
#[derive(Clone, Copy, PartialEq, Eq, EnumString, VariantNames)]
#[strum(serialize_all = "kebab-case")]
pub(super) enum WhenInFlight {
    Reject,
    Wait,
}

impl FromText for Method {
    const EXPECTED: &'static str = "a method like \"POST\"";
    const PATTERN: &'static str = "^[A-Z][A-Z0-9-]*$";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let Ok(method) = Self::from_bytes(text.as_bytes()) else {
            let hint = "use an HTTP method such as `POST`";
            return Err(ParseError::new(format!("`{text}` is not a method")).hint(hint));
        };

        let uppercase = text.to_ascii_uppercase();
        if uppercase != text {
            let hint = format!("did you mean `{uppercase}`?");
            return Err(ParseError::new(format!("method `{text}` must be uppercase")).hint(hint));
        }

        if matches!(method, Self::CONNECT | Self::TRACE) {
            let message =
                format!("`{text}` cannot be protected: oncegate never forwards this method");
            return Err(ParseError::new(message));
        }

        Ok(method)
    }
}

impl FromText for AuthorizeRequest {
    const EXPECTED: &'static str = "a request like \"GET /me\"";
    // The setting is optional, and the empty string clears it.
    const PATTERN: &'static str = "^$|^(GET|HEAD) /";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let invalid = |message: &str| ParseError::new(message).hint("for example `GET /me`");

        let Some((method_name, path)) = text.split_once(' ') else {
            return Err(invalid("expected a method and a path"));
        };
        let method = match method_name {
            "GET" => Method::GET,
            "HEAD" => Method::HEAD,
            _ => return Err(invalid("the authorization request must use GET or HEAD")),
        };

        // The parser silently drops a fragment, which the comparison with `path` detects.
        if let Ok(target) = path.parse::<PathAndQuery>()
            && path.starts_with('/')
            && target.as_str() == path
        {
            return Ok(Self { method, target });
        }

        let message = "the request target must be a percent-encoded path starting with `/`";
        Err(invalid(message))
    }
}

/// Framing, routing and hop-by-hop headers (RFC 9110 §7.6.1). Proxies may change them, so the
/// configuration cannot refer to them.
const FRAMING_HEADERS: [&str; 11] = [
    "connection",
    "content-length",
    "expect",
    "host",
    "keep-alive",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "via",
];

/// Rejects [`FRAMING_HEADERS`].
impl FromText for HeaderName {
    const EXPECTED: &'static str = "a header name";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let name = Self::from_bytes(text.as_bytes())
            .map_err(|_| ParseError::new(format!("`{text}` is not a valid header name")))?;

        if FRAMING_HEADERS.contains(&name.as_str()) {
            let hint =
                "framing, routing and hop-by-hop headers can change in transit; use another header";
            return Err(ParseError::new(format!("`{text}` cannot be used here")).hint(hint));
        }

        Ok(name)
    }
}

impl FromText for KeySource {
    const EXPECTED: &'static str = "a source like \"header:Idempotency-Key\" or \"json:/id\"";
    const PATTERN: &'static str = "^(request-hash|(header|json|xml|form|query):.+)$";

    fn parse(text: &str) -> Result<Self, ParseError> {
        if let Some(list) = text.strip_prefix(LIST_MARK) {
            return parse_combined_key(list);
        }

        let source = text.parse::<Self>().map_err(|error| {
            let mut hint = error.to_string();
            if !text.contains(':') {
                hint.push_str(", or `request-hash`");
            }
            ParseError::new(format!("`{text}` is not a key source")).hint(hint)
        })?;

        // The parser in `oncegate_core` accepts any header name. This one refuses
        // `FRAMING_HEADERS`.
        if let Some(name) = source.as_header() {
            HeaderName::parse(name.as_str())?;
        }

        Ok(source)
    }

    fn schema() -> Schema {
        let single = json_schema!({ "type": "string" });
        let combined = json_schema!({
            "type": "array",
            "items": { "type": "string", "title": Self::EXPECTED },
        });
        json_schema!({ "anyOf": [single, combined], "x-type": "source" })
    }
}

/// Parses a key that combines several fields. It is written as a nested list in `key.sources`, and
/// arrives here as text with [`LIST_MARK`] between the elements.
fn parse_combined_key(list: &str) -> Result<KeySource, ParseError> {
    // The error quotes no element, because one may be a secret from `${…}`.
    let invalid = || {
        let hint = "use `header:NAME`, `json:/POINTER`, `xml:/PATH`, `form:NAME` or `query:NAME` \
                    for each";
        ParseError::new("a combined key must list two or more fields").hint(hint)
    };

    let mut fields = Vec::new();
    for element in list.split(LIST_MARK) {
        let Ok(KeySource::Field(field)) = KeySource::parse(element) else {
            return Err(invalid());
        };
        fields.push(field);
    }

    if fields.len() < 2 {
        return Err(invalid());
    }
    Ok(KeySource::Combined(fields))
}

/// The status returned when a key is reused for a different request: 422 or 409.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct MismatchStatus(pub(super) StatusCode);

impl FromText for MismatchStatus {
    const EXPECTED: &'static str = "422 or 409";

    fn parse(text: &str) -> Result<Self, ParseError> {
        match text {
            "422" => Ok(Self(StatusCode::UNPROCESSABLE_ENTITY)),
            "409" => Ok(Self(StatusCode::CONFLICT)),
            _ => Err(ParseError::new("`mismatch_status` must be 422 or 409")),
        }
    }

    fn schema() -> Schema {
        json_schema!({ "type": "integer", "enum": [422, 409] })
    }
}

/// The status of a final response, which excludes 1xx.
type StatusNumber = BoundedInt<200, 999>;

impl FromText for StatusPattern {
    const EXPECTED: &'static str = "a status like 404, \"4xx\" or \"411-415\"";

    fn parse(text: &str) -> Result<Self, ParseError> {
        // A number outside the range gets the error that names the range, which is more helpful
        // than one about the syntax. `i128` also covers negative and very large numbers.
        if text.parse::<i128>().is_ok() {
            StatusNumber::parse(text)?;
        }

        text.parse()
            .map_err(|error: ParseStatusError| ParseError::new(error.message).hint(error.hint))
    }

    fn schema() -> Schema {
        let class_or_range = json_schema!({
            "type": "string",
            "pattern": "^([2-9]xx|[2-9][0-9]{2}-[2-9][0-9]{2})$",
        });
        json_schema!({ "anyOf": [StatusNumber::schema(), class_or_range], "x-type": "status" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::value::{NO_SPAN, parse_value};

    fn parse<T: FromText>(text: &str) -> Result<T, ParseError> {
        T::parse(text)
    }

    fn error_for<T: FromText>(text: &str) -> ParseError {
        T::parse(text).err().unwrap()
    }

    fn hint_for<T: FromText>(text: &str) -> String {
        error_for::<T>(text).hint.unwrap()
    }

    #[test]
    fn unknown_choice_suggests_closest_or_lists_all() {
        assert_eq!(parse::<Mode>("off"), Ok(Mode::Off));

        let suggestion =
            ParseError::new("unknown value `enforced`").hint("did you mean `enforce`?");
        assert_eq!(error_for::<Mode>("enforced"), suggestion);
        assert_eq!(
            hint_for::<tracing::Level>("warning"),
            "did you mean `warn`?"
        );
        assert_eq!(hint_for::<BodyFormat>("JSON"), "did you mean `json`?");

        let list =
            ParseError::new("unknown value `x`").hint("use one of `enforce`, `shadow`, `off`");
        assert_eq!(error_for::<Mode>("x"), list);
    }

    #[test]
    fn every_choice_parses() {
        /// Asserts that each choice parses, and that a redacted error still lists it.
        fn check_choices<T: FromText>() {
            // `redacted` is the message that is shown if the value may be a secret.
            let error = parse_value::<T>("?", NO_SPAN).err().unwrap();
            let redacted = error.redacted.unwrap();

            for choice in T::CHOICES {
                assert!(T::parse(choice).is_ok(), "{choice}");
                assert!(redacted.contains(choice));
            }
        }

        check_choices::<Mode>();
        check_choices::<Anonymous>();
        check_choices::<BodyFormat>();
        check_choices::<WhenUnknown>();
        check_choices::<OnStoreDown>();
        check_choices::<HostPolicy>();
        check_choices::<ForwardedStyle>();
        check_choices::<HttpVersion>();
        check_choices::<ClientAuth>();
        check_choices::<Format>();
        check_choices::<tracing::Level>();
        check_choices::<WhenInFlight>();
        check_choices::<Preset>();
    }

    #[test]
    fn enforces_duration_and_size_bounds() {
        type AtLeastOneSecond = BoundedDuration<1000>;
        type OneToTwoKib = BoundedSize<1024, 2048>;

        let shortest = parse::<AtLeastOneSecond>("1s").unwrap();
        assert_eq!(shortest.0, Duration::from_secs(1));
        let too_short = ParseError::new("`999ms` is too short").hint("use at least 1s");
        assert_eq!(error_for::<AtLeastOneSecond>("999ms"), too_short);

        let largest = parse::<OneToTwoKib>("2KiB").unwrap();
        assert_eq!(largest.0, 2048);
        for text in ["1023B", "2049B"] {
            let message = format!("`{text}` is out of range");
            let expected = ParseError::new(message).hint("use a size from 1KiB to 2KiB");
            assert_eq!(error_for::<OneToTwoKib>(text), expected);
        }
    }

    #[test]
    fn methods_must_be_uppercase_and_forwardable() {
        let propfind = Method::from_bytes(b"PROPFIND").unwrap();
        assert_eq!(parse("POST"), Ok(Method::POST));
        assert_eq!(parse("PROPFIND"), Ok(propfind));

        assert_eq!(hint_for::<Method>("Post"), "did you mean `POST`?");
        for text in ["", "A B", "é", "CONNECT", "TRACE"] {
            assert!(parse::<Method>(text).is_err(), "{text}");
        }
    }

    #[test]
    fn parses_status_codes_ranges_and_classes() {
        for (text, pattern) in [
            ("404", StatusPattern::Exact(404)),
            ("411-415", StatusPattern::Range(411, 415)),
            ("600-999", StatusPattern::Range(600, 999)),
            ("500-500", StatusPattern::Range(500, 500)),
            ("4xx", StatusPattern::FirstDigit(4)),
            ("5XX", StatusPattern::FirstDigit(5)),
            ("9xx", StatusPattern::FirstDigit(9)),
        ] {
            assert_eq!(parse::<StatusPattern>(text).unwrap(), pattern, "{text}");
        }

        for text in [
            "",
            "4",
            "40",
            "4x",
            "xxx",
            "0xx",
            "1xx",
            "199",
            "1000",
            "415-411",
            "411-",
            "-411",
            "411-415-420",
            "+404",
            "4.4",
            "é",
        ] {
            assert!(parse::<StatusPattern>(text).is_err(), "{text}");
        }
    }

    #[test]
    fn rejects_framing_and_invalid_header_names() {
        assert_eq!(HeaderName::parse("X-Custom").unwrap().as_str(), "x-custom");

        for name in [
            "",
            "a b",
            "Host",
            "content-length",
            "Transfer-Encoding",
            "CONNECTION",
            "TE",
            "Via",
            "é",
        ] {
            assert!(HeaderName::parse(name).is_err(), "{name}");
        }
    }
}
