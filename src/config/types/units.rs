//! Parses and formats durations (`250ms`, `7d`) and sizes (`512B`, `8GiB`): an integer followed by
//! one unit.
//!
//! humantime and bytesize convert the values, but only after a syntax check, because they accept
//! likely mistakes: `15M` is 15 months, `1 5s` is 15 seconds, `256` is 256 bytes and `64KB` is
//! 64,000 bytes. Their formatters are not used, because a hint has to show an exact value in the
//! accepted syntax.

use std::time::Duration;

use bytesize::ByteSize;

use crate::config::{suggest::quoted_list, value::ParseError};

/// Ten years. A longer duration is probably a typo and could overflow time arithmetic.
pub(in crate::config) const MAX_DURATION: Duration = Duration::from_secs(3650 * 24 * 60 * 60);

/// Each unit's name and factor, from smallest to largest. Durations count milliseconds, and sizes
/// count bytes.
const DURATION_UNITS: [(&str, u64); 5] = [
    ("ms", 1),
    ("s", 1_000),
    ("m", 60_000),
    ("h", 60 * 60_000),
    ("d", 24 * 60 * 60_000),
];
const SIZE_UNITS: [(&str, u64); 4] = [
    ("B", 1),
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
];

/// Parses a duration of at most [`MAX_DURATION`].
pub(in crate::config) fn parse_duration(text: &str) -> Result<Duration, ParseError> {
    check_syntax(text, &DURATION_UNITS, "s", |unit| {
        u64::try_from(
            humantime::parse_duration(&format!("1{unit}"))
                .ok()?
                .as_millis(),
        )
        .ok()
    })?;
    let duration = humantime::parse_duration(text)
        .ok()
        .filter(|duration| *duration <= MAX_DURATION);
    duration.ok_or_else(|| {
        ParseError::new(format!(
            "`{text}` is too long: at most {}",
            format_duration(MAX_DURATION)
        ))
    })
}

/// Parses a size and returns it in bytes.
pub(in crate::config) fn parse_size(text: &str) -> Result<u64, ParseError> {
    // Rounding the factor up to a power of two makes the hint suggest `KiB` (1024) for `KB` (1000).
    check_syntax(text, &SIZE_UNITS, "MiB", |unit| {
        format!("1{unit}")
            .parse::<ByteSize>()
            .ok()?
            .0
            .checked_next_power_of_two()
    })?;
    // bytesize saturates on overflow.
    let bytes = text
        .parse()
        .ok()
        .map(|ByteSize(bytes)| bytes)
        .filter(|bytes| *bytes < u64::MAX);
    bytes.ok_or_else(|| ParseError::new(format!("`{text}` is too large")))
}

/// Formats a duration in configuration syntax, using the largest exact unit.
pub(crate) fn format_duration(duration: Duration) -> String {
    format_amount(
        u64::try_from(duration.as_millis()).unwrap_or(u64::MAX),
        &DURATION_UNITS,
        "s",
    )
}

/// Formats a size in configuration syntax, using the largest exact unit.
pub(crate) fn format_size(bytes: u64) -> String {
    format_amount(bytes, &SIZE_UNITS, "B")
}

fn format_amount(amount: u64, units: &[(&str, u64)], zero_unit: &str) -> String {
    let largest_unit = units
        .iter()
        .rev()
        .find(|(_, factor)| amount != 0 && amount.is_multiple_of(*factor));
    largest_unit.map_or_else(
        || format!("0{zero_unit}"),
        |(unit, factor)| format!("{}{unit}", amount / factor),
    )
}

/// Checks that `text` is an integer followed by one of `units`. The other arguments are for hints:
/// `suggested_unit` completes a bare number, and `factor_of` returns the factor of another spelling
/// of a unit, such as `sec`.
fn check_syntax(
    text: &str,
    units: &[(&str, u64)],
    suggested_unit: &str,
    factor_of: fn(&str) -> Option<u64>,
) -> Result<(), ParseError> {
    let (number, unit) = text.split_at(
        text.find(|c: char| !c.is_ascii_digit())
            .unwrap_or(text.len()),
    );
    let names: Vec<_> = units.iter().map(|(name, _)| *name).collect();
    let syntax = || format!("use an integer followed by one of {}", quoted_list(&names));
    let (message, hint) = match (number, unit) {
        ("", "") => ("the value is empty".to_owned(), syntax()),
        ("", _) => (format!("`{text}` does not begin with a number"), syntax()),
        (_, "") => (
            format!("`{text}` has no unit"),
            format!("did you mean `{text}{suggested_unit}`?"),
        ),
        _ if names.contains(&unit) => return Ok(()),
        _ if unit.starts_with(['.', ',']) => (
            format!("`{text}` is not a whole number"),
            "use a smaller unit".into(),
        ),
        _ if unit.contains(|c: char| c.is_ascii_digit()) => {
            (format!("`{unit}` is not a unit"), syntax())
        }
        _ => {
            let factor = factor_of(&unit.trim().to_ascii_lowercase());
            let hint = match units.iter().find(|(_, known)| Some(*known) == factor) {
                Some((name, _)) => format!("did you mean `{number}{name}`?"),
                None => format!("the units are {}", quoted_list(&names)),
            };
            (format!("`{unit}` is not a unit"), hint)
        }
    };
    Err(ParseError::new(message).hint(hint))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn message_and_hint<T: std::fmt::Debug>(
        result: Result<T, ParseError>,
    ) -> (String, Option<String>) {
        let error = result.unwrap_err();
        (error.message, error.hint)
    }

    #[test]
    fn parses_durations() {
        for (text, millis) in [
            ("0s", 0),
            ("0ms", 0),
            ("250ms", 250),
            ("30s", 30_000),
            ("15m", 900_000),
            ("24h", 86_400_000),
            ("7d", 604_800_000),
            ("007s", 7_000),
            ("3650d", 315_360_000_000),
        ] {
            assert_eq!(
                parse_duration(text).unwrap(),
                Duration::from_millis(millis),
                "{text}"
            );
        }
    }

    #[test]
    fn parses_sizes() {
        for (text, bytes) in [
            ("0B", 0),
            ("512B", 512),
            ("64KiB", 65_536),
            ("1MiB", 1_048_576),
            ("8GiB", 8_589_934_592),
        ] {
            assert_eq!(parse_size(text).unwrap(), bytes, "{text}");
        }
    }

    #[test]
    fn invalid_duration_has_message_and_hint() {
        for (text, message, hint) in [
            (
                "",
                "the value is empty",
                "use an integer followed by one of `ms`, `s`, `m`, `h`, `d`",
            ),
            ("30", "`30` has no unit", "did you mean `30s`?"),
            (
                "s",
                "`s` does not begin with a number",
                "use an integer followed by one of `ms`, `s`, `m`, `h`, `d`",
            ),
            (
                "-1s",
                "`-1s` does not begin with a number",
                "use an integer followed by one of `ms`, `s`, `m`, `h`, `d`",
            ),
            ("1.5s", "`1.5s` is not a whole number", "use a smaller unit"),
            ("30 sec", "` sec` is not a unit", "did you mean `30s`?"),
            ("2hours", "`hours` is not a unit", "did you mean `2h`?"),
            (
                "1h30m",
                "`h30m` is not a unit",
                "use an integer followed by one of `ms`, `s`, `m`, `h`, `d`",
            ),
            (
                "1w",
                "`w` is not a unit",
                "the units are `ms`, `s`, `m`, `h`, `d`",
            ),
            (
                "3é",
                "`é` is not a unit",
                "the units are `ms`, `s`, `m`, `h`, `d`",
            ),
        ] {
            assert_eq!(
                message_and_hint(parse_duration(text)),
                (message.to_owned(), Some(hint.to_owned())),
                "{text}"
            );
        }
        // The sum overflows inside humantime, so the syntax check has to come first.
        assert!(parse_duration("18446744073709551615s 1000ms").is_err());
        for text in ["3651d", "99999999999999999999s", "18446744073709551615d"] {
            assert_eq!(
                message_and_hint(parse_duration(text)).0,
                format!("`{text}` is too long: at most 3650d")
            );
        }
    }

    #[test]
    fn invalid_size_has_message_and_hint() {
        assert_eq!(
            message_and_hint(parse_size("64KB")),
            (
                "`KB` is not a unit".to_owned(),
                Some("did you mean `64KiB`?".to_owned())
            )
        );
        assert_eq!(
            message_and_hint(parse_size("1M")).1.unwrap(),
            "did you mean `1MiB`?"
        );
        assert_eq!(
            message_and_hint(parse_size("1024")).1.unwrap(),
            "did you mean `1024MiB`?"
        );
        assert_eq!(
            message_and_hint(parse_size("1TiB")).1.unwrap(),
            "the units are `B`, `KiB`, `MiB`, `GiB`"
        );
        assert_eq!(
            message_and_hint(parse_size("99999999999999GiB")).0,
            "`99999999999999GiB` is too large"
        );
    }

    #[test]
    fn formats_with_largest_exact_unit() {
        let duration = |millis| format_duration(Duration::from_millis(millis));
        assert_eq!(
            [
                duration(0),
                duration(250),
                duration(1_500),
                duration(90_000),
                duration(5_400_000),
                duration(172_800_000)
            ],
            ["0s", "250ms", "1500ms", "90s", "90m", "2d"].map(str::to_owned)
        );
        assert_eq!(
            [
                format_size(0),
                format_size(1),
                format_size(1024),
                format_size(1_572_864),
                format_size(1 << 40)
            ],
            ["0B", "1B", "1KiB", "1536KiB", "1024GiB"].map(str::to_owned)
        );
    }

    proptest! {
        #[test]
        fn format_and_parse_round_trip(millis in 0..=MAX_DURATION.as_millis() as u64, bytes in 0..u64::MAX) {
            let original = Duration::from_millis(millis);
            prop_assert_eq!(parse_duration(&format_duration(original)).unwrap(), original);
            prop_assert_eq!(parse_size(&format_size(bytes)).unwrap(), bytes);
        }

        #[test]
        fn parsers_never_panic(text in "[0-9.,smhdKMGiB é]{0,30}") {
            let _ = parse_duration(&text);
            let _ = parse_size(&text);
        }
    }

    #[test]
    fn durations_and_sizes_use_config_syntax() {
        for (millis, text) in [
            (0, "0s"),
            (250, "250ms"),
            (1500, "1500ms"),
            (30_000, "30s"),
            (90_000, "90s"),
            (604_800_000, "7d"),
        ] {
            assert_eq!(format_duration(Duration::from_millis(millis)), text);
        }
        for (bytes, text) in [
            (0, "0B"),
            (1500, "1500B"),
            (1024, "1KiB"),
            (1 << 20, "1MiB"),
            (3 << 30, "3GiB"),
        ] {
            assert_eq!(format_size(bytes), text);
        }
    }
}
