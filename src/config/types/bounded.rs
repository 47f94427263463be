//! Integers, durations and sizes whose allowed range is part of their type.

use std::{ops::RangeInclusive, time::Duration};

use schemars::{Schema, json_schema};

use super::units;
use crate::config::value::{FromText, ParseError};

/// An integer in `MIN..=MAX`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::config) struct BoundedInt<const MIN: u64, const MAX: u64>(pub(in crate::config) u64);

impl<const MIN: u64, const MAX: u64> BoundedInt<MIN, MAX> {
    pub(in crate::config) fn as_usize(self) -> usize {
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
pub(in crate::config) struct ReplicaCount(pub(in crate::config) Option<u32>);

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

/// A duration from `MIN` milliseconds to ten years.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::config) struct BoundedDuration<const MIN: u64>(pub(in crate::config) Duration);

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
pub(in crate::config) const UNLIMITED_SIZE: u64 = 1 << 50;

/// A size in `MIN..=MAX` bytes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::config) struct BoundedSize<const MIN: u64, const MAX: u64>(pub(in crate::config) u64);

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
