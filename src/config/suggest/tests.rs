//! Tests for typo suggestions.

use super::*;

#[test]
fn suggests_closest_key_for_typo() {
    let known = ["listen", "retention", "wait_timeout", "url", "x-forwarded"];
    let suggest = |name: &str| closest_match(name, known);
    assert_eq!(suggest("lisen"), Some("listen"));
    assert_eq!(suggest("Listen"), Some("listen"));
    assert_eq!(suggest("retension"), Some("retention"));
    assert_eq!(suggest("wait-timeout"), Some("wait_timeout"));
    assert_eq!(suggest("ulr"), Some("url"));
    assert_eq!(suggest("xforwarded"), Some("x-forwarded"));
    assert_eq!(suggest("retention_time"), Some("retention"));
    for name in ["", "a", "zzz", "completely_different", &"l".repeat(1000)] {
        assert_eq!(suggest(name), None, "{name}");
    }
}
