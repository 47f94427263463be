//! The types of configuration values, each of which implements [`FromText`].

mod address;
mod bounded;
mod choice;
pub(super) mod encryption_key;
pub(super) mod fields;
mod http_values;
pub(super) mod json_table;
mod jwks_location;
mod key_source;
mod origin;
mod patterns;
mod pem;
mod scope_source;
pub(super) mod store_url;
pub(super) mod strings;
pub(super) mod units;

use schemars::{Schema, json_schema};

pub(super) use self::{
    address::LookupService,
    bounded::{BoundedDuration, BoundedInt, BoundedSize, ReplicaCount, UNLIMITED_SIZE},
    choice::{WhenInFlight, WhenUnknown},
    http_values::{ConflictStatus, LookupRequest, MismatchStatus},
    jwks_location::JwksLocation,
    origin::Origin,
    pem::{Pem, PemSource},
};
use super::value::{FromText, ParseError};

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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use http::{HeaderName, Method};
    use oncegate_core::idempotency::policy::{
        Anonymous, BodyFormat, Mode, OnStoreDown, Preset, StatusPattern,
    };

    use super::*;
    use crate::{
        config::value::ValueError,
        telemetry::log::Format,
        tls::server::ClientAuth,
        upstream::{ForwardedStyle, HostPolicy, HttpVersion},
    };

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
            let error = ValueError::new::<T>(error_for::<T>("?"));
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
    fn methods_cannot_be_patterns() {
        for text in [
            "*", "ANY", "ALL", "any", "POST|PUT", "POST,PUT", "P.*", "!GET",
        ] {
            let hint = hint_for::<Method>(text);
            assert!(hint.starts_with("list the methods"), "{text}: {hint}");
        }

        for text in ["M-SEARCH", "RPC_IN_DATA", "V2", "ALLOW"] {
            assert_eq!(parse::<Method>(text).unwrap(), text);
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
