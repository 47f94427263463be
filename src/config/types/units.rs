//! Parses and formats durations (`250ms`, `7d`) and sizes (`512B`, `8GiB`): an integer followed by one unit.
//!
//! humantime and bytesize convert the values, but only after a syntax check, because they accept likely mistakes: `15M`
//! is 15 months, `1 5s` is 15 seconds, `256` is 256 bytes and `64KB` is 64,000 bytes. Their formatters are not used,
//! because a hint has to show an exact value in the accepted syntax.

use std::time::Duration;

use bytesize::ByteSize;

use crate::config::{suggest::quoted_list, value::ParseError};

/// Ten years. A longer duration is probably a typo and could overflow time arithmetic.
pub(in crate::config) const MAX_DURATION: Duration = Duration::from_secs(3650 * 24 * 60 * 60);

const DURATION_UNITS: [(&str, u64); 5] =
    [("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 60 * 60_000), ("d", 24 * 60 * 60_000)];
const SIZE_UNITS: [(&str, u64); 4] = [("B", 1), ("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30)];

/// Parses a duration of at most [`MAX_DURATION`].
pub(in crate::config) fn parse_duration(text: &str) -> Result<Duration, ParseError> {
    check_syntax(text, &DURATION_UNITS, "s", |unit| {
        u64::try_from(humantime::parse_duration(&format!("1{unit}")).ok()?.as_millis()).ok()
    })?;
    let duration = humantime::parse_duration(text).ok().filter(|duration| *duration <= MAX_DURATION);
    duration.ok_or_else(|| ParseError::new(format!("`{text}` is too long: at most {}", format_duration(MAX_DURATION))))
}

/// Parses a size and returns it in bytes.
pub(in crate::config) fn parse_size(text: &str) -> Result<u64, ParseError> {
    // Rounding up suggests `KiB` for `KB`.
    check_syntax(text, &SIZE_UNITS, "MiB", |unit| {
        format!("1{unit}").parse::<ByteSize>().ok()?.0.checked_next_power_of_two()
    })?;
    // bytesize saturates on overflow.
    let bytes = text.parse().ok().map(|ByteSize(bytes)| bytes).filter(|bytes| *bytes < u64::MAX);
    bytes.ok_or_else(|| ParseError::new(format!("`{text}` is too large")))
}

/// Formats a duration in configuration syntax, using the largest exact unit.
pub(crate) fn format_duration(duration: Duration) -> String {
    format_amount(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX), &DURATION_UNITS, "s")
}

/// Formats a size in configuration syntax, using the largest exact unit.
pub(crate) fn format_size(bytes: u64) -> String {
    format_amount(bytes, &SIZE_UNITS, "B")
}

fn format_amount(amount: u64, units: &[(&str, u64)], zero_unit: &str) -> String {
    let largest_unit = units.iter().rev().find(|(_, factor)| amount != 0 && amount.is_multiple_of(*factor));
    largest_unit.map_or_else(|| format!("0{zero_unit}"), |(unit, factor)| format!("{}{unit}", amount / factor))
}

/// Checks that `text` is an integer followed by one of `units`. `factor_of` recognizes other spellings of a unit, such
/// as `sec`, for the hint.
fn check_syntax(
    text: &str,
    units: &[(&str, u64)],
    suggested_unit: &str,
    factor_of: fn(&str) -> Option<u64>,
) -> Result<(), ParseError> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let names: Vec<_> = units.iter().map(|(name, _)| *name).collect();
    let syntax = || format!("use an integer followed by one of {}", quoted_list(&names));
    let (message, hint) = match (number, unit) {
        ("", "") => ("the value is empty".to_owned(), syntax()),
        ("", _) => (format!("`{text}` does not begin with a number"), syntax()),
        (_, "") => (format!("`{text}` has no unit"), format!("did you mean `{text}{suggested_unit}`?")),
        _ if names.contains(&unit) => return Ok(()),
        _ if unit.starts_with(['.', ',']) => (format!("`{text}` is not a whole number"), "use a smaller unit".into()),
        _ if unit.contains(|c: char| c.is_ascii_digit()) => (format!("`{unit}` is not a unit"), syntax()),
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
mod tests;
