//! Tests for the memory thresholds.

use super::*;

#[test]
fn claims_stop_above_85_percent_and_resume_at_80() {
    for (used, was_full, is_full) in [(85, false, false), (86, false, true), (81, true, true), (80, true, false)] {
        assert_eq!(check(&format!("used_memory:{used}\nmaxmemory:100"), was_full).is_some(), is_full, "{used}");
    }
}

#[test]
fn node_without_a_known_limit_does_not_stay_full() {
    assert_eq!(check("used_memory:99\nmaxmemory:0", true), None);
    assert_eq!(check("redis_version:7.0.0", true), None);
}
