//! Tests for value formatting in the generated policy.

use std::time::Duration;

use super::*;

#[test]
fn durations_and_sizes_use_largest_exact_unit() {
    for (millis, expected) in [
        (250, "250 milliseconds"),
        (1000, "1 second"),
        (90_000, "90 seconds"),
        (3_600_000, "1 hour"),
        (604_800_000, "7 days"),
    ] {
        assert_eq!(humanize::duration(Duration::from_millis(millis)), expected);
    }
    for (bytes, expected) in [(1, "1 byte"), (1500, "1500 bytes"), (65_536, "64 KiB"), (1 << 20, "1 MiB")] {
        assert_eq!(humanize::size(bytes), expected);
    }
}

#[test]
fn header_names_are_capitalized() {
    for (name, expected) in
        [("idempotency-key", "Idempotency-Key"), ("x-api-key", "X-API-Key"), ("x-request-id", "X-Request-ID")]
    {
        assert_eq!(humanize::header(&http::HeaderName::from_static(name)), expected);
    }
}

#[test]
fn inline_code_handles_backticks() {
    assert_eq!(inline_code("[0-9]+"), "`[0-9]+`");
    assert_eq!(inline_code("a`b"), "``a`b``");
    assert_eq!(inline_code("`"), "`` ` ``");
}
