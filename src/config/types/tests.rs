//! Tests for the basic configuration value types.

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
        Err(("unknown value `enforced`".into(), Some("did you mean `enforce`?".into())))
    );
    let hint = Some("use one of `enforce`, `shadow`, `off`".into());
    assert_eq!(parse::<Mode>("x"), Err(("unknown value `x`".into(), hint)));
    assert_eq!(parse::<tracing::Level>("warning").unwrap_err().1.unwrap(), "did you mean `warn`?");
    assert_eq!(parse::<BodyFormat>("JSON").unwrap_err().1.unwrap(), "did you mean `json`?");
}

#[test]
fn every_choice_parses() {
    fn all<T: FromText>() {
        for choice in T::CHOICES {
            assert!(<T as FromText>::parse(choice).is_ok(), "{choice}");
            assert!(parse_value::<T>("?", None).err().unwrap().redacted.unwrap().contains(choice));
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
    assert_eq!(parse::<BoundedDuration<1000>>("1s").unwrap().0, Duration::from_secs(1));
    assert_eq!(
        parse::<BoundedDuration<1000>>("999ms").map(|_| ()),
        Err(("`999ms` is too short".into(), Some("use at least 1s".into())))
    );
    assert_eq!(parse::<BoundedSize<1024, 2048>>("2KiB").unwrap().0, 2048);
    for text in ["1023B", "2049B"] {
        let expected = (format!("`{text}` is out of range"), Some("use a size from 1KiB to 2KiB".to_owned()));
        assert_eq!(parse::<BoundedSize<1024, 2048>>(text).map(|_| ()), Err(expected));
    }
}

#[test]
fn methods_must_be_uppercase_and_forwardable() {
    assert_eq!(parse("POST"), Ok(Method::POST));
    assert_eq!(parse("PROPFIND"), Ok(Method::from_bytes(b"PROPFIND").unwrap()));
    assert_eq!(parse::<Method>("Post").unwrap_err().1.unwrap(), "did you mean `POST`?");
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
    assert_eq!(parse_header_name("X-Custom").unwrap().as_str(), "x-custom");
    for name in ["", "a b", "Host", "content-length", "Transfer-Encoding", "CONNECTION", "TE", "Via", "é"] {
        assert!(parse_header_name(name).is_err(), "{name}");
    }
}
