//! Tests of `telemetry::timestamp`.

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
        assert_eq!(rfc3339_seconds(WallMillis(millis)), format!("{}Z", &text[..19]));
    }
}
