//! Types of configuration values: bounded numbers, enumerations, methods, header names and status
//! codes. Submodules parse the values that have a syntax of their own.

pub(super) mod encryption_key;
pub(super) mod outcome;
pub(super) mod store_url;
pub(super) mod strings;
pub(super) mod units;

use std::{ops::RangeInclusive, str::FromStr, time::Duration};

use http::{HeaderName, Method};
use oncegate_core::idempotency::policy::{
    Anonymous, BodyFormat, KeySource, Mode, OnStoreDown, ParseStatusError, Preset, StatusPattern,
    Uniqueness,
};
use schemars::{Schema, json_schema};
use strum::{EnumString, VariantNames};

use super::{
    suggest::{closest_match, quoted_list},
    value::{FromText, ParseError},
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

/// The value of `store.wait_replicas`, or `None` for the empty string, which means that it is not
/// set.
#[derive(Clone, Copy)]
pub(super) struct ReplicaCount(pub(super) Option<u32>);

impl FromText for ReplicaCount {
    const EXPECTED: &'static str = "an integer";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let count = Option::<BoundedInt<0, 100>>::parse(text)?;
        Ok(Self(count.and_then(|count| u32::try_from(count.0).ok())))
    }

    fn schema() -> Schema {
        let count = BoundedInt::<0, 100>::schema();
        json_schema!({ "anyOf": [count, { "type": "string", "maxLength": 0 }] })
    }
}

/// A value, or `None` for `auto`: a default that depends on other settings.
#[derive(Clone, Copy)]
pub(super) struct Auto<T>(pub(super) Option<T>);

impl<T: FromText> FromText for Auto<T> {
    const EXPECTED: &'static str = T::EXPECTED;

    fn parse(text: &str) -> Result<Self, ParseError> {
        if text == "auto" {
            return Ok(Self(None));
        }
        T::parse(text)
            .map(|value| Self(Some(value)))
            .map_err(|error| error.hint("the default is \"auto\""))
    }

    fn schema() -> Schema {
        json_schema!({ "anyOf": [T::schema(), { "type": "string", "enum": ["auto"] }] })
    }
}

fn parse_integer(text: &str, range: RangeInclusive<u64>) -> Result<u64, ParseError> {
    text.parse()
        .ok()
        .filter(|number| range.contains(number))
        .ok_or_else(|| {
            let hint = format!("use a value from {} to {}", range.start(), range.end());
            ParseError::new(format!("{text} is out of range")).hint(hint)
        })
}

/// A duration from `MIN` milliseconds to ten years.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct BoundedDuration<const MIN: u64>(pub(super) Duration);

impl<const MIN: u64> FromText for BoundedDuration<MIN> {
    const EXPECTED: &'static str = "a duration like \"250ms\"";
    const PATTERN: &'static str = "^[0-9]+(ms|s|m|h|d)$";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let (duration, minimum) = (units::parse_duration(text)?, Duration::from_millis(MIN));
        if duration < minimum {
            let minimum = units::format_duration(minimum);
            return Err(ParseError::new(format!("`{text}` is too short"))
                .hint(format!("use at least {minimum}")));
        }
        Ok(Self(duration))
    }

    fn schema() -> Schema {
        json_schema!({ "type": "string", "x-type": if MIN == 0 { "duration, may be 0" } else { "duration" } })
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
        if (MIN..=MAX).contains(&bytes) {
            return Ok(Self(bytes));
        }
        let range = format!(
            "use a size from {} to {}",
            units::format_size(MIN),
            units::format_size(MAX)
        );
        Err(ParseError::new(format!("`{text}` is out of range")).hint(range))
    }

    fn schema() -> Schema {
        let (min, max) = (units::format_size(MIN), units::format_size(MAX));
        let name = match (MIN, MAX) {
            (_, UNLIMITED_SIZE) => format!("size, at least {min}"),
            (0, _) => format!("size, up to {max}"),
            _ => format!("size, {min} to {max}"),
        };
        json_schema!({ "type": "string", "x-type": name })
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
        text.parse()
            .ok()
            .filter(|_| Self::CHOICES.contains(&text))
            .ok_or_else(|| unknown_choice(text, Self::CHOICES))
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
        let method = Self::from_bytes(text.as_bytes()).map_err(|_| {
            ParseError::new(format!("`{text}` is not a method"))
                .hint("use an HTTP method such as `POST`")
        })?;
        let upper = text.to_ascii_uppercase();
        if upper != text {
            let error = ParseError::new(format!("method `{text}` must be uppercase"));
            return Err(error.hint(format!("did you mean `{upper}`?")));
        }
        if matches!(method, Self::CONNECT | Self::TRACE) {
            return Err(ParseError::new(format!(
                "`{text}` cannot be protected: oncegate never forwards this method"
            )));
        }
        Ok(method)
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
        if let Some(list) = text.strip_prefix(super::value::LIST_MARK) {
            // A nested list is a combined key. It arrives as text, with `LIST_MARK` before each
            // element. The error omits that text, because an element may be a secret from `${…}`.
            let error = ParseError::new("a combined key must list two or more fields").hint(
                "use `header:NAME`, `json:/POINTER`, `xml:/PATH`, `form:NAME` or `query:NAME` \
                     for each",
            );
            let field = |text| Self::parse(text).ok()?.fields().first().cloned();
            let fields: Option<Vec<_>> = list.split(super::value::LIST_MARK).map(field).collect();
            return fields
                .filter(|fields| fields.len() > 1)
                .map(Self::Combined)
                .ok_or(error);
        }
        let source = text.parse::<Self>().map_err(|error| {
            let alternative = if text.contains(':') {
                ""
            } else {
                ", or `request-hash`"
            };
            ParseError::new(format!("`{text}` is not a key source"))
                .hint(format!("{error}{alternative}"))
        })?;
        if let Some(name) = source.as_header() {
            HeaderName::parse(name.as_str())?;
        }
        Ok(source)
    }

    fn schema() -> Schema {
        let combined = json_schema!({ "type": "array", "items": { "type": "string", "title": Self::EXPECTED } });
        json_schema!({ "anyOf": [{ "type": "string" }, combined], "x-type": "source" })
    }
}

/// The status returned when a key is reused for a different request: 422 or 409.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct MismatchStatus(pub(super) http::StatusCode);

impl FromText for MismatchStatus {
    const EXPECTED: &'static str = "422 or 409";

    fn parse(text: &str) -> Result<Self, ParseError> {
        match text {
            "422" => Ok(Self(http::StatusCode::UNPROCESSABLE_ENTITY)),
            "409" => Ok(Self(http::StatusCode::CONFLICT)),
            _ => Err(ParseError::new("`mismatch_status` must be 422 or 409")),
        }
    }

    fn schema() -> Schema {
        json_schema!({ "type": "integer", "enum": [422, 409] })
    }
}

impl FromText for StatusPattern {
    const EXPECTED: &'static str = "a status like 404, \"4xx\" or \"411-415\"";

    fn schema() -> Schema {
        let text = json_schema!({ "type": "string", "pattern": "^([2-9]xx|[2-9][0-9]{2}-[2-9][0-9]{2})$" });
        json_schema!({ "anyOf": [BoundedInt::<200, 999>::schema(), text], "x-type": "status" })
    }

    fn parse(text: &str) -> Result<Self, ParseError> {
        // For any number, the valid range is a better hint than the syntax.
        if text.parse::<i128>().is_ok() {
            parse_integer(text, 200..=999)?;
        }
        text.parse()
            .map_err(|error: ParseStatusError| ParseError::new(error.message).hint(error.hint))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::value::parse_value;

    fn parse<T: FromText>(text: &str) -> Result<T, (String, Option<String>)> {
        <T as FromText>::parse(text).map_err(|error| (error.message, error.hint))
    }

    #[test]
    fn unknown_choice_suggests_closest_or_lists_all() {
        assert_eq!(parse::<Mode>("off"), Ok(Mode::Off));
        assert_eq!(
            parse::<Mode>("enforced"),
            Err((
                "unknown value `enforced`".into(),
                Some("did you mean `enforce`?".into())
            ))
        );
        let hint = Some("use one of `enforce`, `shadow`, `off`".into());
        assert_eq!(parse::<Mode>("x"), Err(("unknown value `x`".into(), hint)));
        assert_eq!(
            parse::<tracing::Level>("warning").unwrap_err().1.unwrap(),
            "did you mean `warn`?"
        );
        assert_eq!(
            parse::<BodyFormat>("JSON").unwrap_err().1.unwrap(),
            "did you mean `json`?"
        );
    }

    #[test]
    fn every_choice_parses() {
        fn all<T: FromText>() {
            for choice in T::CHOICES {
                assert!(<T as FromText>::parse(choice).is_ok(), "{choice}");
                assert!(
                    parse_value::<T>("?", None)
                        .err()
                        .unwrap()
                        .redacted
                        .unwrap()
                        .contains(choice)
                );
            }
        }
        all::<Mode>();
        all::<Anonymous>();
        all::<BodyFormat>();
        all::<WhenUnknown>();
        all::<OnStoreDown>();
        all::<HostPolicy>();
        all::<ForwardedStyle>();
        all::<HttpVersion>();
        all::<ClientAuth>();
        all::<Format>();
        all::<tracing::Level>();
        all::<WhenInFlight>();
        all::<Preset>();
    }

    #[test]
    fn enforces_duration_and_size_bounds() {
        assert_eq!(
            parse::<BoundedDuration<1000>>("1s").unwrap().0,
            Duration::from_secs(1)
        );
        assert_eq!(
            parse::<BoundedDuration<1000>>("999ms").map(|_| ()),
            Err((
                "`999ms` is too short".into(),
                Some("use at least 1s".into())
            ))
        );
        assert_eq!(parse::<BoundedSize<1024, 2048>>("2KiB").unwrap().0, 2048);
        for text in ["1023B", "2049B"] {
            let expected = (
                format!("`{text}` is out of range"),
                Some("use a size from 1KiB to 2KiB".to_owned()),
            );
            assert_eq!(
                parse::<BoundedSize<1024, 2048>>(text).map(|_| ()),
                Err(expected)
            );
        }
    }

    #[test]
    fn methods_must_be_uppercase_and_forwardable() {
        assert_eq!(parse("POST"), Ok(Method::POST));
        assert_eq!(
            parse("PROPFIND"),
            Ok(Method::from_bytes(b"PROPFIND").unwrap())
        );
        assert_eq!(
            parse::<Method>("Post").unwrap_err().1.unwrap(),
            "did you mean `POST`?"
        );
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
            ("4xx", StatusPattern::Class(4)),
            ("5XX", StatusPattern::Class(5)),
            ("9xx", StatusPattern::Class(9)),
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
