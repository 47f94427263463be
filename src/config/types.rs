//! Types of configuration values: bounded numbers, enumerations, methods, header names and status codes. Submodules
//! parse the values that have a syntax of their own.

pub(super) mod encryption_key;
pub(super) mod outcome;
pub(super) mod store_url;
pub(super) mod strings;
pub(super) mod units;

use std::{ops::RangeInclusive, time::Duration};

use http::{HeaderName, Method};
use toml::de::DeValue;

use super::{
    de::{FromText, Interpolation, ParseError, Reader, TomlValue, Value},
    schema::{Shape, closest_match},
};
use crate::{
    idempotency::policy::{Anonymous, BodyFormat, Mode, OnStoreDown, StatusPattern},
    telemetry::log::Format,
    tls::server::ClientAuth,
    upstream::{ForwardedStyle, HostPolicy, HttpVersion},
};

impl Value for bool {
    fn shape() -> Shape {
        Shape::Boolean
    }

    fn read(found: &TomlValue<'_>, reader: &mut Reader<'_>) -> Option<Self> {
        read_scalar(found, reader, "true or false", |value| match value {
            DeValue::Boolean(value) => Some(Ok(*value)),
            DeValue::String(text) => Some(text.parse().map_err(|_| ParseError::new("not a boolean"))),
            DeValue::Integer(_) | DeValue::Float(_) | DeValue::Datetime(_) | DeValue::Array(_) | DeValue::Table(_) => {
                None
            }
        })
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

impl<const MIN: u64, const MAX: u64> Value for BoundedInt<MIN, MAX> {
    fn shape() -> Shape {
        Shape::Integer { min: MIN, max: MAX }
    }

    fn read(found: &TomlValue<'_>, reader: &mut Reader<'_>) -> Option<Self> {
        read_scalar(found, reader, "an integer", |value| parse_integer(value, MIN..=MAX)).map(Self)
    }
}

/// Deserializes a number or boolean. A string is accepted only if it was interpolated, because `${VAR}` has to be
/// written as a string. `read` returns `None` for a type mismatch.
fn read_scalar<T>(
    found: &TomlValue<'_>,
    reader: &mut Reader<'_>,
    expected: &str,
    read: impl Fn(&DeValue<'_>) -> Option<Result<T, ParseError>>,
) -> Option<T> {
    let (value, span) = (found.get_ref(), found.span());
    let interpolation = reader.interpolation(&span).cloned();
    let error = match (interpolation, value) {
        (Some(Interpolation::Failed), _) => return None,
        (Some(Interpolation::Expanded(expression)), _) => match read(value) {
            Some(Ok(value)) => return Some(value),
            Some(Err(_)) | None => ParseError::new(format!("invalid value from `{expression}`: expected {expected}")),
        },
        (None, DeValue::String(_)) => return reader.wrong_type(expected, value, span),
        (None, _) => match read(value) {
            Some(Ok(value)) => return Some(value),
            Some(Err(error)) => error,
            None => return reader.wrong_type(expected, value, span),
        },
    };
    reader.error(span, error.message, error.hint);
    None
}

/// Parses an integer or a string of digits and checks it against `range`.
fn parse_integer(value: &DeValue<'_>, range: RangeInclusive<u64>) -> Option<Result<u64, ParseError>> {
    let (parsed, literal) = match value {
        DeValue::Integer(number) => (i128::from_str_radix(number.as_str(), number.radix()).ok(), number.to_string()),
        DeValue::String(text) => (text.parse().ok(), String::new()),
        DeValue::Float(_) | DeValue::Boolean(_) | DeValue::Datetime(_) | DeValue::Array(_) | DeValue::Table(_) => {
            return None;
        }
    };
    let (min, max) = (range.start(), range.end());
    let out_of_range = || {
        let error = ParseError::new(format!("{literal} is out of range"));
        Err(if *max == u64::MAX {
            error.hint(format!("use at least {min}"))
        } else {
            error.hint(format!("use a value from {min} to {max}"))
        })
    };
    let in_range = parsed.and_then(|number| u64::try_from(number).ok()).filter(|number| range.contains(number));
    Some(in_range.map_or_else(out_of_range, Ok))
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
            return Err(ParseError::new(format!("`{text}` is too short")).hint(format!("use at least {minimum}")));
        }
        Ok(Self(duration))
    }
}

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
        let range = format!("use a size from {} to {}", units::format_size(MIN), units::format_size(MAX));
        Err(ParseError::new(format!("`{text}` is out of range")).hint(range))
    }
}

/// Implements [`FromText`] for an enum from `"string" => value` pairs.
macro_rules! choice {
    ($choice:ty { $first:literal => $first_value:expr, $( $text:literal => $value:expr, )* }) => {
        impl FromText for $choice {
            const EXPECTED: &'static str = concat!("one of `", $first, "`" $(, ", `", $text, "`")*);
            const CHOICES: &'static [&'static str] = &[$first $(, $text)*];

            fn parse(text: &str) -> Result<Self, ParseError> {
                match text {
                    $first => Ok($first_value),
                    $( $text => Ok($value), )*
                    _ => Err(unknown_choice(text, Self::CHOICES)),
                }
            }
        }
    };
}

/// Returns an error that suggests the closest choice, or lists all choices.
pub(super) fn unknown_choice(text: &str, choices: &[&str]) -> ParseError {
    let listed = choices.iter().map(|choice| format!("`{choice}`")).collect::<Vec<_>>().join(", ");
    let hint = match closest_match(text, choices.iter().copied()) {
        Some(suggestion) => format!("did you mean `{suggestion}`?"),
        None => format!("use one of {listed}"),
    };
    ParseError::new(format!("unknown value `{text}`")).hint(hint)
}

choice!(Mode { "enforce" => Self::Enforce, "shadow" => Self::Shadow, "off" => Self::Off, });
choice!(Anonymous { "reject" => Self::Reject, "share" => Self::Share, });
choice!(BodyFormat {
    "raw" => Self::Raw,
    "json" => Self::Json,
    "form" => Self::Form,
    "multipart" => Self::Multipart,
    "none" => Self::None,
});
/// The value of the `unknown` key. It selects how a retry is handled when the original request's outcome is unknown.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WhenUnknown {
    Hold,
    Retry,
    Probe,
}

choice!(WhenUnknown { "hold" => Self::Hold, "retry" => Self::Retry, "probe" => Self::Probe, });
choice!(OnStoreDown { "reject" => Self::Reject, "bypass" => Self::Bypass, });
choice!(HostPolicy { "preserve" => Self::Preserve, "upstream" => Self::Upstream, });
choice!(HttpVersion { "auto" => Self::Auto, "1.1" => Self::Http1, "2" => Self::Http2, });
choice!(ForwardedStyle {
    "x-forwarded" => Self::XForwarded,
    "forwarded" => Self::Forwarded,
    "both" => Self::Both,
    "none" => Self::None,
});
choice!(ClientAuth { "none" => Self::None, "optional" => Self::Optional, "required" => Self::Required, });
choice!(Format { "auto" => Self::Auto, "text" => Self::Text, "json" => Self::Json, });
choice!(tracing::Level {
    "error" => Self::ERROR,
    "warn" => Self::WARN,
    "info" => Self::INFO,
    "debug" => Self::DEBUG,
    "trace" => Self::TRACE,
});

/// The value of the `in_flight` key. It selects how a duplicate is handled while the original request is running.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WhenInFlight {
    Reject,
    Wait,
}

choice!(WhenInFlight { "reject" => Self::Reject, "wait" => Self::Wait, });

/// A predefined status classification for the `outcome` key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Preset {
    Stripe,
    SuccessOnly,
}

choice!(Preset { "stripe" => Self::Stripe, "success-only" => Self::SuccessOnly, });

impl FromText for Method {
    const EXPECTED: &'static str = "a method like \"POST\"";
    const PATTERN: &'static str = "^[A-Z][A-Z0-9-]*$";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let method = Self::from_bytes(text.as_bytes()).map_err(|_| {
            ParseError::new(format!("`{text}` is not a method")).hint("use an HTTP method such as `POST`")
        })?;
        let upper = text.to_ascii_uppercase();
        if upper != text {
            let error = ParseError::new(format!("method `{text}` must be uppercase"));
            return Err(error.hint(format!("did you mean `{upper}`?")));
        }
        if matches!(method, Self::CONNECT | Self::TRACE) {
            return Err(ParseError::new(format!("`{text}` cannot be protected: oncegate never forwards this method")));
        }
        Ok(method)
    }
}

/// Framing, routing and hop-by-hop headers (RFC 9110 §7.6.1). Proxies may change them, so the configuration cannot
/// refer to them.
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

/// Parses a header name, rejecting [`FRAMING_HEADERS`].
pub(super) fn parse_header_name(text: &str) -> Result<HeaderName, ParseError> {
    let name = HeaderName::from_bytes(text.as_bytes())
        .map_err(|_| ParseError::new(format!("`{text}` is not a valid header name")))?;
    if FRAMING_HEADERS.contains(&name.as_str()) {
        let hint = "framing, routing and hop-by-hop headers can change in transit; use another header";
        return Err(ParseError::new(format!("`{text}` cannot be used here")).hint(hint));
    }
    Ok(name)
}

impl FromText for HeaderName {
    const EXPECTED: &'static str = "a header name";

    fn parse(text: &str) -> Result<Self, ParseError> {
        parse_header_name(text)
    }
}

/// The status returned when a key is reused for a different request: 422 or 409.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct MismatchStatus(pub(super) http::StatusCode);

impl Value for MismatchStatus {
    fn shape() -> Shape {
        Shape::IntegerEnum(&[422, 409])
    }

    fn read(found: &TomlValue<'_>, reader: &mut Reader<'_>) -> Option<Self> {
        read_scalar(found, reader, "422 or 409", |value| {
            let status = match parse_integer(value, 0..=u64::MAX)? {
                Ok(422) => http::StatusCode::UNPROCESSABLE_ENTITY,
                Ok(409) => http::StatusCode::CONFLICT,
                Ok(_) | Err(_) => return Some(Err(ParseError::new("`mismatch_status` must be 422 or 409"))),
            };
            Some(Ok(Self(status)))
        })
    }
}

impl Value for StatusPattern {
    fn shape() -> Shape {
        let text =
            Shape::Text { expected: EXPECTED_STATUS, choices: &[], pattern: "^([2-9]xx|[2-9][0-9]{2}-[2-9][0-9]{2})$" };
        Shape::Either(Box::new(Shape::Integer { min: 200, max: 999 }), Box::new(text))
    }

    fn read(found: &TomlValue<'_>, reader: &mut Reader<'_>) -> Option<Self> {
        if let Some(text) = found.get_ref().as_str() {
            return reader.parse::<StatusText>(text, found.span()).map(|text| text.0);
        }
        let status = read_scalar(found, reader, EXPECTED_STATUS, |value| parse_integer(value, 200..=999))?;
        u16::try_from(status).ok().map(Self::Exact)
    }
}

const EXPECTED_STATUS: &str = "a status like 404, \"4xx\" or \"411-415\"";

/// A status pattern in string form: `"404"`, `"4xx"` or `"411-415"`.
#[derive(Clone, PartialEq)]
struct StatusText(StatusPattern);

impl FromText for StatusText {
    const EXPECTED: &'static str = EXPECTED_STATUS;

    fn parse(text: &str) -> Result<Self, ParseError> {
        let invalid =
            || ParseError::new(format!("`{text}` is not a status")).hint("for example 404, \"4xx\" or \"411-415\"");
        let status = |text: &str| {
            let digits = text.len() == 3 && text.bytes().all(|byte| byte.is_ascii_digit());
            let status = digits.then(|| text.parse::<u16>().ok()).flatten().ok_or_else(invalid)?;
            if status < 200 {
                return Err(ParseError::new(format!("{status} is out of range")).hint("use a status from 200 to 999"));
            }
            Ok(status)
        };
        if let Some((first, last)) = text.split_once('-') {
            let (first, last) = (status(first)?, status(last)?);
            if first > last {
                let error = ParseError::new(format!("the range `{text}` is reversed"));
                return Err(error.hint(format!("did you mean \"{last}-{first}\"?")));
            }
            return Ok(Self(StatusPattern::Range(first, last)));
        }
        match text.as_bytes() {
            [digit @ b'2'..=b'9', b'x' | b'X', b'x' | b'X'] => Ok(Self(StatusPattern::Class(digit - b'0'))),
            [b'1', b'x' | b'X', b'x' | b'X'] => Err(invalid().hint("use a status from 200 to 999")),
            _ => status(text).map(|status| Self(StatusPattern::Exact(status))),
        }
    }
}

#[cfg(test)]
mod tests;
