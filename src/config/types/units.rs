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
const MAX_DURATION: Duration = Duration::from_secs(3650 * 24 * 60 * 60);

const DURATION: Quantity = Quantity {
    units: &[
        Unit::new("ms", 1),
        Unit::new("s", 1_000),
        Unit::new("m", 60_000),
        Unit::new("h", 60 * 60_000),
        Unit::new("d", 24 * 60 * 60_000),
    ],
    zero: "0s",
    suggested_unit: "s",
    guess_factor: guess_duration_factor,
};

const SIZE: Quantity = Quantity {
    units: &[
        Unit::new("B", 1),
        Unit::new("KiB", 1 << 10),
        Unit::new("MiB", 1 << 20),
        Unit::new("GiB", 1 << 30),
    ],
    zero: "0B",
    suggested_unit: "MiB",
    guess_factor: guess_size_factor,
};

/// Parses a duration of at most [`MAX_DURATION`].
pub(super) fn parse_duration(text: &str) -> Result<Duration, ParseError> {
    DURATION.check_syntax(text)?;

    if let Ok(duration) = humantime::parse_duration(text)
        && duration <= MAX_DURATION
    {
        return Ok(duration);
    }

    let max = format_duration(MAX_DURATION);
    Err(ParseError::new(format!(
        "`{text}` is too long: at most {max}"
    )))
}

/// Parses a size and returns it in bytes.
pub(super) fn parse_size(text: &str) -> Result<u64, ParseError> {
    SIZE.check_syntax(text)?;

    // bytesize saturates on overflow.
    if let Ok(ByteSize(bytes)) = text.parse()
        && bytes < u64::MAX
    {
        return Ok(bytes);
    }

    Err(ParseError::new(format!("`{text}` is too large")))
}

/// Formats a duration in configuration syntax, using the largest exact unit.
pub(crate) fn format_duration(duration: Duration) -> String {
    let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    DURATION.format(millis)
}

/// Formats a size in configuration syntax, using the largest exact unit.
pub(crate) fn format_size(bytes: u64) -> String {
    SIZE.format(bytes)
}

/// How durations or sizes are written.
struct Quantity {
    /// The accepted units, from the smallest to the largest.
    units: &'static [Unit],
    /// The text for an amount of zero, which every unit would divide.
    zero: &'static str,
    /// The unit that a hint suggests for a number without one.
    suggested_unit: &'static str,
    /// Returns the factor of a unit in a spelling that is not accepted, such as `sec`.
    guess_factor: fn(&str) -> Option<u64>,
}

impl Quantity {
    /// Formats an `amount` of milliseconds or bytes.
    fn format(&self, amount: u64) -> String {
        for unit in self.units.iter().rev() {
            if amount != 0 && amount.is_multiple_of(unit.factor) {
                return format!("{}{}", amount / unit.factor, unit.name);
            }
        }
        self.zero.to_owned()
    }

    /// Checks that `text` is an integer followed by one of the units.
    fn check_syntax(&self, text: &str) -> Result<(), ParseError> {
        if text.is_empty() {
            return Err(ParseError::new("the value is empty").hint(self.syntax_hint()));
        }

        let digit_count = text.bytes().take_while(u8::is_ascii_digit).count();
        let (number, unit) = text.split_at(digit_count);

        if number.is_empty() {
            let message = format!("`{text}` does not begin with a number");
            return Err(ParseError::new(message).hint(self.syntax_hint()));
        }
        if unit.is_empty() {
            let hint = format!("did you mean `{text}{}`?", self.suggested_unit);
            return Err(ParseError::new(format!("`{text}` has no unit")).hint(hint));
        }
        if unit.starts_with(['.', ',']) {
            let message = format!("`{text}` is not a whole number");
            return Err(ParseError::new(message).hint("use a smaller unit"));
        }
        if !self.units.iter().any(|known| known.name == unit) {
            let hint = self.unknown_unit_hint(number, unit);
            return Err(ParseError::new(format!("`{unit}` is not a unit")).hint(hint));
        }

        Ok(())
    }

    fn unknown_unit_hint(&self, number: &str, unit: &str) -> String {
        // The value has several parts, as in `1h30m`.
        if unit.bytes().any(|byte| byte.is_ascii_digit()) {
            return self.syntax_hint();
        }

        let spelling = unit.trim().to_ascii_lowercase();
        let factor = (self.guess_factor)(&spelling);
        match self.units.iter().find(|known| Some(known.factor) == factor) {
            Some(known) => format!("did you mean `{number}{}`?", known.name),
            None => format!("the units are {}", self.unit_list()),
        }
    }

    fn syntax_hint(&self) -> String {
        format!("use an integer followed by one of {}", self.unit_list())
    }

    fn unit_list(&self) -> String {
        let names: Vec<_> = self.units.iter().map(|unit| unit.name).collect();
        quoted_list(&names)
    }
}

struct Unit {
    name: &'static str,
    /// The unit's value in milliseconds or bytes.
    factor: u64,
}

impl Unit {
    const fn new(name: &'static str, factor: u64) -> Self {
        Self { name, factor }
    }
}

fn guess_duration_factor(unit: &str) -> Option<u64> {
    let one_unit = humantime::parse_duration(&format!("1{unit}")).ok()?;
    u64::try_from(one_unit.as_millis()).ok()
}

fn guess_size_factor(unit: &str) -> Option<u64> {
    let ByteSize(bytes) = format!("1{unit}").parse().ok()?;
    // Rounding up to a power of two makes the hint suggest `KiB` (1024) for `KB` (1000).
    bytes.checked_next_power_of_two()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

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
        let syntax = "use an integer followed by one of `ms`, `s`, `m`, `h`, `d`";
        let units = "the units are `ms`, `s`, `m`, `h`, `d`";

        for (text, message, hint) in [
            ("", "the value is empty", syntax),
            ("30", "`30` has no unit", "did you mean `30s`?"),
            ("s", "`s` does not begin with a number", syntax),
            ("-1s", "`-1s` does not begin with a number", syntax),
            ("1.5s", "`1.5s` is not a whole number", "use a smaller unit"),
            ("30 sec", "` sec` is not a unit", "did you mean `30s`?"),
            ("2hours", "`hours` is not a unit", "did you mean `2h`?"),
            ("1h30m", "`h30m` is not a unit", syntax),
            ("1w", "`w` is not a unit", units),
            ("3é", "`é` is not a unit", units),
        ] {
            let expected = ParseError::new(message).hint(hint);
            assert_eq!(parse_duration(text), Err(expected), "{text}");
        }

        // The first number is `u64::MAX`. Adding the second part would overflow inside humantime,
        // so the syntax check has to reject the text first.
        assert!(parse_duration("18446744073709551615s 1000ms").is_err());

        for text in ["3651d", "99999999999999999999s", "18446744073709551615d"] {
            let error = parse_duration(text).unwrap_err();
            assert_eq!(
                error.message,
                format!("`{text}` is too long: at most 3650d")
            );
        }
    }

    #[test]
    fn invalid_size_has_message_and_hint() {
        let decimal_unit = ParseError::new("`KB` is not a unit").hint("did you mean `64KiB`?");
        assert_eq!(parse_size("64KB"), Err(decimal_unit));

        for (text, hint) in [
            ("1M", "did you mean `1MiB`?"),
            ("1024", "did you mean `1024MiB`?"),
            ("1TiB", "the units are `B`, `KiB`, `MiB`, `GiB`"),
        ] {
            let error = parse_size(text).unwrap_err();
            assert_eq!(error.hint.unwrap(), hint);
        }

        let overflow = parse_size("99999999999999GiB").unwrap_err();
        assert_eq!(overflow.message, "`99999999999999GiB` is too large");
    }

    #[test]
    fn formats_with_largest_exact_unit() {
        for (millis, text) in [
            (0, "0s"),
            (250, "250ms"),
            (1_500, "1500ms"),
            (90_000, "90s"),
            (5_400_000, "90m"),
            (172_800_000, "2d"),
        ] {
            assert_eq!(format_duration(Duration::from_millis(millis)), text);
        }

        for (bytes, text) in [
            (0, "0B"),
            (1, "1B"),
            (1024, "1KiB"),
            (1_572_864, "1536KiB"),
            (1 << 40, "1024GiB"),
        ] {
            assert_eq!(format_size(bytes), text);
        }
    }

    proptest! {
        #[test]
        fn format_and_parse_round_trip(
            millis in 0..=MAX_DURATION.as_millis() as u64,
            bytes in 0..u64::MAX,
        ) {
            let duration = Duration::from_millis(millis);
            prop_assert_eq!(parse_duration(&format_duration(duration)).unwrap(), duration);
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
