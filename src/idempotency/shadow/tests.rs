//! Tests for shadow decisions and statistics.

use http::{HeaderMap, Method, StatusCode};

use super::*;
use crate::idempotency::{
    decide::on_existing,
    record::{State, StoredRecord, UnknownReason},
    samples,
    scope::VerifiedIdentity,
};

fn decision_for(state: State, idle_for: std::time::Duration) -> ShadowDecision {
    let (policy, first, second) =
        (samples::policy(), samples::claim(1, &samples::policy()), samples::claim(2, &samples::policy()));
    let current = StoredRecord { record: first.record(state), idle: idle_for };
    ShadowDecision::from_decision(&on_existing(&policy, second.caller, second.fingerprint, &current))
}

#[test]
fn completed_record_would_replay() {
    let decision = decision_for(State::Completed(status_only(StatusCode::CREATED)), std::time::Duration::ZERO);
    assert_eq!(decision, ShadowDecision::Replay { first_status: Some(StatusCode::CREATED) });
    assert_eq!((decision.label(), decision.reason(), decision.first_outcome().as_str()), ("would_replay", "", "201"));
}

#[test]
fn live_claim_would_block_and_unknown_would_reject() {
    let decision = decision_for(State::Claimed, std::time::Duration::ZERO);
    assert_eq!((decision.label(), decision.first_outcome().as_str()), ("would_block", "running"));
    let expired = decision_for(State::Claimed, std::time::Duration::from_secs(3600));
    let unknown =
        decision_for(State::Unknown { reason: UnknownReason::ResponseLost, response: None }, std::time::Duration::ZERO);
    for decision in [expired, unknown] {
        let labels = (decision.label(), decision.reason(), decision.first_outcome());
        assert_eq!(labels, ("would_reject", "outcome-unknown", "unknown".to_owned()));
    }
}

#[test]
fn stats_count_decisions_and_duplicates() {
    let mut stats = ShadowStats::default();
    assert!(stats.add("would_execute", "", "", Some(201)));
    assert!(stats.add("would_replay", "", "201", Some(201)));
    assert!(stats.add("would_replay", "", "201", Some(409)));
    assert!(stats.add("would_block", "", "running", None));
    assert!(stats.add("would_reject", "key-reused", "", Some(201)));
    assert!(!stats.add("something", "", "201", Some(201)));
    assert_eq!((stats.observed(), stats.total_duplicates()), (5, 3));
    let pairs: Vec<_> = stats.duplicates.iter().map(|(pair, count)| (pair.as_str(), *count)).collect();
    assert_eq!(pairs, [("201 -> 201", 1), ("201 -> 409", 1), ("running -> no response", 1)]);
    let text = serde_json::to_string(&stats).unwrap();
    assert_eq!(serde_json::from_str::<ShadowStats>(&text).unwrap(), stats);
}

#[test]
fn status_pairs_are_bounded() {
    let mut stats = ShadowStats::default();
    for status in 100..900 {
        stats.add("would_replay", "", "201", Some(status));
    }
    assert_eq!(stats.duplicates.len(), MAX_STATUS_PAIRS + 1);
    assert_eq!(stats.total_duplicates(), 800);
}

#[test]
fn body_hash_ignores_chunk_boundaries() {
    let headers = HeaderMap::new();
    let head = RequestHead { method: &Method::POST, authority: "a", target: "/", headers: &headers };
    let fingerprint = |rules: &FingerprintRules, chunks: &[&[u8]]| {
        let mut hasher = BodyHasher::default();
        chunks.iter().for_each(|chunk| hasher.update(chunk));
        hasher.fingerprint(rules, &head)
    };
    let raw = samples::policy().fingerprint;
    assert_eq!(fingerprint(&raw, &[b"abc", b"", b"def"]), fingerprint(&raw, &[b"abcdef"]));
    assert_ne!(fingerprint(&raw, &[b"abc"]), fingerprint(&raw, &[b"abd"]));
    let none = FingerprintRules { body: BodyFormat::None, ..raw };
    assert_eq!(fingerprint(&none, &[b"abc"]), fingerprint(&none, &[b"abd"]));
}

#[test]
fn shadow_records_have_separate_ids() {
    let key = IdempotencyKey::parse(b"k", &samples::policy().key).unwrap();
    let headers = HeaderMap::from_iter([(http::header::AUTHORIZATION, "Bearer a".parse().unwrap())]);
    let caller = Caller::identify(&samples::policy().scope, &headers, "", &VerifiedIdentity::default()).unwrap();
    assert_ne!(record_id("oncegate", &caller, &key), RecordId::derive("oncegate", &caller, &key));
}
