//! Wall-clock timestamps in RFC 3339 format, for display only. Leases and expiry use the store's clock.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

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
    humantime::format_rfc3339_millis(clamp(at)).to_string()
}

/// Like [`rfc3339`], without milliseconds: `2026-12-01T04:18:48Z`.
#[must_use]
pub fn rfc3339_seconds(at: WallMillis) -> String {
    humantime::format_rfc3339_seconds(clamp(at)).to_string()
}

/// Formatting a time after the year 9999 would panic, and a stored record can contain any value.
fn clamp(at: WallMillis) -> SystemTime {
    const END_OF_9999: u64 = 253_402_300_799_999;
    UNIX_EPOCH + Duration::from_millis(at.0.min(END_OF_9999))
}

#[cfg(test)]
mod tests;
