//! Tests for metric label values.

use super::*;

fn assert_ordered<L: LabelValue + std::fmt::Debug>() {
    let mut seen = std::collections::BTreeSet::new();
    for (index, value) in L::ALL.iter().enumerate() {
        assert_eq!(value.index(), index, "{value:?}");
        assert!(seen.insert(value.as_str()), "{value:?} duplicates another label value");
    }
}

#[test]
fn label_values_are_ordered_and_unique() {
    assert_ordered::<Outcome>();
    assert_ordered::<UnknownReasonLabel>();
    assert_ordered::<ResolvedBy>();
    assert_ordered::<CodeClass>();
    assert_ordered::<UpstreamPhase>();
    assert_ordered::<StoreOp>();
    assert_ordered::<StoreErrorKind>();
    assert_ordered::<Limit>();
}

#[test]
fn unknown_reasons_match_in_metrics_and_logs() {
    let bad_gateway = UnknownReason::UpstreamStatus(StatusCode::BAD_GATEWAY);
    for reason in [
        UnknownReason::ResponseLost,
        UnknownReason::UpstreamTimeout,
        bad_gateway,
        UnknownReason::LeaseExpired,
        UnknownReason::Shutdown,
        UnknownReason::InternalError,
    ] {
        assert_eq!(UnknownReasonLabel::from(reason).as_str(), reason.label());
    }
}

#[test]
fn replays_and_conflicts_count_as_prevented_duplicates() {
    let prevented: Vec<_> = Outcome::ALL
        .iter()
        .filter(|outcome| outcome.is_prevented_duplicate())
        .map(|outcome| outcome.as_str())
        .collect();
    assert_eq!(prevented, ["replayed", "waited", "conflict", "unknown_blocked", "not_stored", "caller_changed"]);
}
