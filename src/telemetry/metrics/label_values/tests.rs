//! Tests for metric label values.

use super::*;
use crate::idempotency::record::UnknownReasonKind;

fn assert_unique<L: VariantArray + Copy + Into<&'static str>>() {
    let mut seen = std::collections::BTreeSet::new();
    for value in L::VARIANTS.iter().map(|&variant| variant.into()) {
        assert!(seen.insert(value), "{value} is used twice");
    }
}

#[test]
fn label_values_are_unique() {
    assert_unique::<Outcome>();
    assert_unique::<UnknownReasonKind>();
    assert_unique::<ResolvedBy>();
    assert_unique::<CodeClass>();
    assert_unique::<UpstreamPhase>();
    assert_unique::<StoreOp>();
    assert_unique::<StoreErrorKind>();
    assert_unique::<Limit>();
}

#[test]
fn replays_and_conflicts_count_as_prevented_duplicates() {
    let prevented: Vec<_> =
        Outcome::VARIANTS.iter().filter(|outcome| outcome.is_prevented_duplicate()).map(<&str>::from).collect();
    assert_eq!(prevented, ["replayed", "waited", "conflict", "unknown_blocked", "not_stored", "caller_changed"]);
}
