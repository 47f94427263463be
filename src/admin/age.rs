//! The value of the filters `older_than` and `newer_than`.

use std::{fmt, str::FromStr, time::Duration};

use oncegate_core::idempotency::WallMillis;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::telemetry::timestamp;

/// humantime panics if the parts of a duration add up to 2^64 seconds, which takes a longer text.
const MAX_DURATION_LENGTH: usize = 16;

/// A duration such as `30m`, or a time in RFC 3339.
#[derive(Clone, Copy, Debug, PartialEq, Eq, JsonSchema)]
#[schemars(with = "String")]
pub(crate) enum Age {
    Ago(Duration),
    At(WallMillis),
}

impl Age {
    pub(crate) fn to_time(self, now: WallMillis) -> WallMillis {
        match self {
            Self::Ago(duration) => now.before(duration),
            Self::At(time) => time,
        }
    }
}

impl FromStr for Age {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Some(time) = WallMillis::from_rfc3339(text) {
            return Ok(Self::At(time));
        }

        if text.len() <= MAX_DURATION_LENGTH
            && let Ok(duration) = humantime::parse_duration(text)
        {
            return Ok(Self::Ago(duration));
        }
        Err("expected a duration such as 30m or 12h, or a time such as 2026-12-01T03:00:00Z")
    }
}

impl fmt::Display for Age {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Ago(duration) => humantime::format_duration(duration).fmt(f),
            Self::At(time) => f.write_str(&timestamp::rfc3339(time)),
        }
    }
}

impl Serialize for Age {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Age {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_or_time_becomes_a_time_in_utc() {
        let now = WallMillis::from_rfc3339("2026-12-01T04:00:00.250Z").unwrap();

        for (text, expected) in [
            ("30m", "2026-12-01T03:30:00.250Z"),
            ("1000years", "1970-01-01T00:00:00.000Z"),
            ("2026-12-01T03:00:00Z", "2026-12-01T03:00:00.000Z"),
            ("2026-12-01T03:00:00.1239+02:00", "2026-12-01T01:00:00.123Z"),
            ("1900-01-01T00:00:00Z", "1970-01-01T00:00:00.000Z"),
        ] {
            let time = text.parse::<Age>().unwrap().to_time(now);
            assert_eq!(Age::At(time).to_string(), expected);
        }
    }

    #[test]
    fn overflow_is_an_error() {
        assert!("18446744073709551615s1000ms".parse::<Age>().is_err());
    }

    #[test]
    fn number_needs_a_unit_and_time_needs_an_offset() {
        for text in ["", "30", "-1h", "2026-12-01", "2026-12-01T03:00:00"] {
            assert!(text.parse::<Age>().is_err(), "{text}");
        }
    }
}
