//! Wall-clock timestamps in RFC 3339 format, for display only. Leases and expiry use the store's
//! clock.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use oncegate_core::idempotency::WallMillis;

/// Returns the current wall-clock time, clamped to 1970 or later.
pub(crate) fn now() -> WallMillis {
    let since_epoch = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    WallMillis(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
}

/// Formats `at` as `2026-12-01T04:18:48.123Z` (RFC 3339 §5.6), clamped to the end of the year 9999.
pub(crate) fn rfc3339(at: WallMillis) -> String {
    humantime::format_rfc3339_millis(clamp(at)).to_string()
}

/// Returns the current time in Unix seconds.
pub(crate) fn now_seconds() -> i64 {
    i64::try_from(now().0 / 1000).unwrap_or(i64::MAX)
}

/// Like [`rfc3339`], without milliseconds: `2026-12-01T04:18:48Z`.
pub(crate) fn rfc3339_seconds(at: WallMillis) -> String {
    humantime::format_rfc3339_seconds(clamp(at)).to_string()
}

/// Like [`rfc3339_seconds`], for a time in Unix seconds. A time before 1970 is clamped.
pub(crate) fn format_unix(seconds: i64) -> String {
    let seconds = u64::try_from(seconds).unwrap_or_default();
    let at = WallMillis(seconds.saturating_mul(1000));
    rfc3339_seconds(at)
}

/// Formatting a time after the year 9999 would panic, and a stored record can contain any value.
fn clamp(at: WallMillis) -> SystemTime {
    const END_OF_9999: u64 = 253_402_300_799_999;
    UNIX_EPOCH + Duration::from_millis(at.0.min(END_OF_9999))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_utc_with_milliseconds() {
        for (millis, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (951_868_799_999, "2000-02-29T23:59:59.999Z"),
            (951_868_800_000, "2000-03-01T00:00:00.000Z"),
            (1_796_098_728_123, "2026-12-01T04:18:48.123Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000Z"),
            (4_107_542_399_000, "2100-02-28T23:59:59.000Z"),
            (u64::MAX, "9999-12-31T23:59:59.999Z"),
        ] {
            assert_eq!(rfc3339(WallMillis(millis)), text);
            assert_eq!(
                rfc3339_seconds(WallMillis(millis)),
                format!("{}Z", &text[..19])
            );
        }
    }
}
