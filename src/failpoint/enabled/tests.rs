//! Tests for failpoint name parsing and triggering.

use super::{Plan, Trigger, names, parse_point, point_name};
use crate::failpoint::{Defect, Operation, Point, Stage};

fn trigger(text: &str) -> Trigger {
    Trigger::parse("VARIABLE", text).unwrap()
}

#[test]
fn point_names_are_unique_and_round_trip() {
    let mut seen = std::collections::BTreeSet::new();
    for label in names() {
        assert_eq!(parse_point(&label).map(point_name), Some(label.clone()));
        assert!(seen.insert(label.clone()), "duplicate failpoint name {label}");
    }
    assert_eq!(parse_point("claim-sent"), Some(Point::Store(Operation::Claim, Stage::Sent)));
    // Must not be parsed as the `-sent` stage of a store operation.
    assert_eq!(parse_point("response-sent"), Some(Point::ResponseSent));
}

#[test]
fn trigger_fires_once_on_nth_hit() {
    let trigger = trigger("dispatched:2");
    let reached: Vec<bool> = [Point::Dispatched, Point::Dispatch, Point::Dispatched, Point::Dispatched]
        .into_iter()
        .map(|point| trigger.fires_at(point))
        .collect();
    assert_eq!(reached, [false, false, true, false]);
}

#[test]
fn sequence_fires_at_last_step() {
    let trigger = trigger("before-commit,dispatched:2");
    assert!(!trigger.fires_at(Point::Dispatched), "hits before the first step must not count");
    assert!(!trigger.fires_at(Point::BeforeCommit));
    assert!(!trigger.fires_at(Point::Dispatched));
    assert!(trigger.fires_at(Point::Dispatched));
}

#[test]
fn invalid_names_are_rejected() {
    for text in ["", "before", "before-lunch", "claim", "dispatched:0", "dispatched:x", "dispatched,", "claim-sent:"] {
        assert!(Trigger::parse("VARIABLE", text).is_err(), "{text:?}");
    }
    let plan = |name: &'static str, value: &'static str| {
        Plan::parse(move |variable| (variable == name).then(|| value.to_owned())).map(|plan| plan.defect)
    };
    assert_eq!(plan("ONCEGATE_DEFECT", "ttl-is-lease"), Ok(Some(Defect::TtlIsLease)));
    assert!(plan("ONCEGATE_DEFECT", "ttl").is_err());
    assert!(plan("ONCEGATE_CRASH_AT", "nowhere").is_err());
    assert!(plan("ONCEGATE_PANIC_AT", "nowhere").is_err());
    assert_eq!(plan("OTHER", "nowhere"), Ok(None));
}
