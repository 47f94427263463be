//! Tests for slot marker keys and slot state.

use super::*;
use crate::store::redis::topology::slots::{SLOTS, slot};

#[test]
fn marker_keys_hash_to_their_slot() {
    for number in (0..SLOTS).step_by(97).chain([SLOTS - 1]) {
        let SlotMarker { key, quarantine_key, .. } = SlotMarker::new("payments", number);
        assert_eq!((slot(&key), slot(&quarantine_key)), (number, number), "{key} {quarantine_key}");
        assert!(key.starts_with("payments:{") && key != quarantine_key);
    }
}

#[test]
fn quarantine_is_never_shortened() {
    let mut states = SlotQuarantines::default();
    let now = Instant::now();
    assert!(!states.is_quarantined(5) && !states.is_any_quarantined());
    states.quarantine(&[5, SLOTS - 1], now + Duration::from_secs(60));
    states.quarantine(&[5], now);
    assert!(
        states.is_quarantined(5)
            && states.is_quarantined(SLOTS - 1)
            && !states.is_quarantined(6)
            && states.is_any_quarantined()
    );
    let mut expired = SlotQuarantines::default();
    expired.quarantine(&[5], now);
    assert!(!expired.is_quarantined(5) && !expired.is_any_quarantined());
}
