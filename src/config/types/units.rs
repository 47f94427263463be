//! Parses and formats durations (`250ms`, `7d`) and sizes (`512B`, `8GiB`): an integer followed by one unit.

use std::time::Duration;

use crate::config::de::ParseError;

/// Ten years. A longer duration is probably a typo and could overflow time arithmetic.
pub(in crate::config) const MAX_DURATION: Duration = Duration::from_secs(3650 * 24 * 60 * 60);

const DURATION_UNITS: [(&str, u64); 5] =
    [("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 60 * 60_000), ("d", 24 * 60 * 60_000)];
const SIZE_UNITS: [(&str, u64); 4] = [("B", 1), ("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30)];

/// Parses a duration of at most [`MAX_DURATION`].
pub(in crate::config) fn parse_duration(text: &str) -> Result<Duration, ParseError> {
    let too_long = || ParseError::new(format!("`{text}` is too long: at most {}", format_duration(MAX_DURATION)));
    let millis = parse_amount(text, &DURATION_UNITS, "s")?.ok_or_else(too_long)?;
    let duration = Duration::from_millis(millis);
    if duration > MAX_DURATION { Err(too_long()) } else { Ok(duration) }
}

/// Parses a size and returns it in bytes.
pub(in crate::config) fn parse_size(text: &str) -> Result<u64, ParseError> {
    parse_amount(text, &SIZE_UNITS, "MiB")?.ok_or_else(|| ParseError::new(format!("`{text}` is too large")))
}

/// Formats a duration in configuration syntax, using the largest exact unit.
pub(in crate::config) fn format_duration(duration: Duration) -> String {
    format_amount(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX), &DURATION_UNITS, "s")
}

/// Formats a size in configuration syntax, using the largest exact unit.
pub(in crate::config) fn format_size(bytes: u64) -> String {
    format_amount(bytes, &SIZE_UNITS, "B")
}

fn format_amount(amount: u64, units: &[(&str, u64)], zero_unit: &str) -> String {
    let largest_unit = units.iter().rev().find(|(_, factor)| amount != 0 && amount.is_multiple_of(*factor));
    largest_unit.map_or_else(|| format!("0{zero_unit}"), |(unit, factor)| format!("{}{unit}", amount / factor))
}

/// Returns the amount in the smallest unit, or `None` on overflow.
fn parse_amount(text: &str, units: &[(&str, u64)], suggested_unit: &str) -> Result<Option<u64>, ParseError> {
    let digits = text.len() - text.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    let (number, unit) = text.split_at(digits);
    let names = || units.iter().map(|(name, _)| format!("`{name}`")).collect::<Vec<_>>().join(", ");
    if text.is_empty() {
        return Err(
            ParseError::new("the value is empty").hint(format!("use an integer followed by one of {}", names()))
        );
    }
    if number.is_empty() {
        let hint = format!("use an integer followed by one of {}", names());
        return Err(ParseError::new(format!("`{text}` does not begin with a number")).hint(hint));
    }
    if unit.is_empty() {
        return Err(
            ParseError::new(format!("`{text}` has no unit")).hint(format!("did you mean `{text}{suggested_unit}`?"))
        );
    }
    if unit.starts_with(['.', ',']) {
        return Err(ParseError::new(format!("`{text}` is not a whole number")).hint("use a smaller unit"));
    }
    let Some((_, factor)) = units.iter().find(|(name, _)| *name == unit) else {
        let suggestion = units.iter().find(|(name, _)| is_unit_alias(name, unit)).map(|(name, _)| *name);
        let hint = match suggestion {
            Some(suggestion) => format!("did you mean `{number}{suggestion}`?"),
            None if unit.contains(|c: char| c.is_ascii_digit()) => {
                format!("use an integer followed by one of {}", names())
            }
            None => format!("the units are {}", names()),
        };
        return Err(ParseError::new(format!("`{unit}` is not a unit")).hint(hint));
    };
    Ok(number.parse::<u64>().ok().and_then(|number| number.checked_mul(*factor)))
}

/// Returns whether `found` is a common alternative spelling of the unit `name`, such as `sec` or `KB`.
fn is_unit_alias(name: &str, found: &str) -> bool {
    let found = found.trim().to_ascii_lowercase();
    let aliases: &[&str] = match name {
        "ms" => &["ms", "msec", "msecs", "millis", "millisecond", "milliseconds"],
        "s" => &["s", "sec", "secs", "second", "seconds"],
        "m" => &["m", "min", "mins", "minute", "minutes"],
        "h" => &["h", "hr", "hrs", "hour", "hours"],
        "d" => &["d", "day", "days"],
        "B" => &["b", "byte", "bytes"],
        "KiB" => &["k", "kb", "kib", "ki"],
        "MiB" => &["m", "mb", "mib", "mi"],
        "GiB" => &["g", "gb", "gib", "gi"],
        _ => &[],
    };
    aliases.contains(&found.as_str())
}

#[cfg(test)]
mod tests;
