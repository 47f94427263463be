//! Wall-clock timestamps in RFC 3339 format, for display only. Leases and expiry use the store's clock.

use std::time::{SystemTime, UNIX_EPOCH};

use crate::idempotency::WallMillis;

/// Returns the current wall-clock time, clamped to 1970 or later.
#[must_use]
pub fn now() -> WallMillis {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    WallMillis(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

/// Formats `at` as `2026-12-01T04:18:48.123Z` (RFC 3339 §5.6), clamped to the end of the year 9999.
#[must_use]
pub fn rfc3339(at: WallMillis) -> String {
    let millis = at.0.min(MAX_MILLIS);
    format!("{}.{:03}Z", format_date_time(millis), millis % 1000)
}

/// Like [`rfc3339`], without milliseconds: `2026-12-01T04:18:48Z`.
#[must_use]
pub fn rfc3339_seconds(at: WallMillis) -> String {
    format!("{}Z", format_date_time(at.0.min(MAX_MILLIS)))
}

/// The last millisecond of the year 9999.
const MAX_MILLIS: u64 = 253_402_300_799_999;

fn format_date_time(millis: u64) -> String {
    let (days, millis_of_day) = (millis / 86_400_000, millis % 86_400_000);
    let (year, month, day) = civil_from_days(days);
    let (hour, minute, second) = (millis_of_day / 3_600_000, millis_of_day / 60_000 % 60, millis_of_day / 1000 % 60);
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}")
}

/// Converts days since 1970-01-01 to year, month and day in the proleptic Gregorian calendar.
///
/// Counts from 1 March 0000, so that a leap day is the last day of its year. A 400-year era has 146,097 days.
fn civil_from_days(days_since_1970: u64) -> (u64, u64, u64) {
    let days = days_since_1970 + 719_468;
    let (era, day_of_era) = (days / 146_097, days % 146_097);
    let year_of_era = (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month_from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = if month_from_march < 10 { month_from_march + 3 } else { month_from_march - 9 };
    (400 * era + year_of_era + u64::from(month <= 2), month, day)
}

#[cfg(test)]
mod tests;
