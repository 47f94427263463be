//! Tests for the JWKS cache lifetime.

use http::HeaderValue;

use super::*;

fn seconds(lines: &[&'static str]) -> u64 {
    let line = |value: &&'static str| (header::CACHE_CONTROL, HeaderValue::from_static(value));
    cache_ttl(&lines.iter().map(line).collect()).as_secs()
}

#[test]
fn ttl_follows_max_age_within_bounds() {
    assert_eq!(seconds(&[]), 300);
    assert_eq!(seconds(&["public, max-age=120, must-revalidate"]), 120);
    assert_eq!(seconds(&["Max-Age=\"120\""]), 120);
    assert_eq!(seconds(&["max-age=1"]), 60);
    assert_eq!(seconds(&["max-age=86400"]), 600);
    assert_eq!(seconds(&["max-age=86400", "no-cache"]), 60);
    assert_eq!(seconds(&["no-store"]), 60);
    assert_eq!(seconds(&["max-age=-1"]), 300);
    assert_eq!(seconds(&["max-age=99999999999999999999"]), 300);
    assert_eq!(seconds(&["s-maxage=70, max-age=500, max-age=90"]), 90);
}
