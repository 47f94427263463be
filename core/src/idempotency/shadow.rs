//! Decisions and statistics for shadow mode.
//!
//! A shadow route forwards every request, and records the decision that enforce mode would have
//! made. To recognize duplicates, it writes *shadow records*, which hold only the status of a
//! response and which enforcing routes never read.
//!
//! `proxy::shadow` observes the requests, and the admin API and `oncegate report` show the totals.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use http::{HeaderMap, Method, StatusCode};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{
    RequestHead,
    identity::{
        caller::{Caller, RecordId},
        digest::Digest,
        fingerprint::{Fingerprint, MAX_DETECTED_JSON_BYTES, is_multipart, may_detect_json},
        key::IdempotencyKey,
    },
    policy::{BodyFormat, FingerprintRules, Policy},
    protocol::{claim::ClaimRequest, decide::Decision, rejection::Rejection},
    record::{
        RouteName,
        response::{NotStored, StoredBody, StoredResponse, is_success},
    },
};

/// The decision that enforce mode would have made for a request.
#[derive(Clone, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", prefix = "would_")]
pub enum ShadowDecision {
    /// Execute the request, because its key is new or was released, or the route retries unknown
    /// outcomes.
    Execute,
    /// Replay the first response.
    Replay {
        /// The status of the first response, if its record has one.
        first_status: Option<StatusCode>,
    },
    /// Wait or reject, because the first request was still executing.
    Block,
    /// Reject the request, with this [`Rejection::label`].
    Reject(&'static str),
}

impl ShadowDecision {
    /// Converts the result of [`on_existing`](super::protocol::decide::on_existing).
    pub fn from_decision(decision: &Decision) -> Self {
        match decision {
            // The first outcome is unknown, and the route allows executing again.
            Decision::TryClaim(_) => Self::Execute,
            Decision::Wait | Decision::Reject(Rejection::InProgress { .. }) => Self::Block,
            Decision::Replay(stored) => Self::Replay {
                first_status: stored.status,
            },
            // Shadow records store only the status. Enforce mode would have stored the response and
            // replayed it.
            Decision::Reject(Rejection::ResponseNotStored { original_status }) => Self::Replay {
                first_status: *original_status,
            },
            Decision::Reject(rejection) => Self::Reject(rejection.label()),
            Decision::MarkUnknown | Decision::Probe { .. } => Self::Reject(OUTCOME_UNKNOWN),
        }
    }

    /// Returns the name used in logs and metrics.
    pub fn label(&self) -> &'static str {
        self.into()
    }

    /// Returns the rejection label, or an empty string if the request would not have been rejected.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Reject(reason) => reason,
            Self::Execute | Self::Replay { .. } | Self::Block => "",
        }
    }

    /// Returns the first request's outcome as seen by this duplicate: a status, `running` or
    /// `unknown`. Returns an empty string if the request is not a duplicate.
    pub fn first_outcome(&self) -> String {
        let outcome = match self {
            Self::Replay {
                first_status: Some(status),
            } => status.as_str(),
            Self::Replay { first_status: None } | Self::Reject(OUTCOME_UNKNOWN) => "unknown",
            Self::Block => "running",
            Self::Execute | Self::Reject(_) => "",
        };
        outcome.to_owned()
    }
}

/// The [`Rejection::label`] for a retry of an unknown outcome.
const OUTCOME_UNKNOWN: &str = "outcome-unknown";

/// The log target for shadow decisions, which `oncegate report` filters on.
pub const LOG_TARGET: &str = concat!(env!("CARGO_CRATE_NAME"), "::shadow");

/// The label used in place of a decision when a request could not be observed.
pub const NOT_OBSERVED: &str = "not_observed";

/// Shadow mode counters for one route.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ShadowStats {
    /// Requests that would have been executed.
    pub would_execute: u64,
    /// Requests that would have received the stored response.
    pub would_replay: u64,
    /// Duplicates that arrived while the first request was executing.
    pub would_block: u64,
    /// Requests that would have been rejected, by reason.
    pub would_reject: BTreeMap<String, u64>,
    /// Requests without a key on a route that does not require one.
    pub without_key: u64,
    /// Requests that were skipped because the store was slow or unavailable, or too many were being
    /// observed.
    pub not_observed: u64,
    /// Counts of duplicates that reached the upstream. Each map key is the first request's outcome
    /// followed by the duplicate's status, such as `201 -> 201`.
    pub duplicates: BTreeMap<String, u64>,
    /// Repeated requests that reached the upstream, and that it did not [refuse](is_refused). This
    /// includes retries with a changed credential. The report shows even one as a problem.
    #[serde(skip)]
    pub accepted_duplicates: u64,
}

/// Bounds the size of `duplicates`, since the upstream chooses the statuses. Further pairs are
/// counted as `other`.
const MAX_STATUS_PAIRS: usize = 64;

impl ShadowStats {
    /// Counts one request. The arguments are the fields of its log line, so that `oncegate report`
    /// can also count the requests in a log:
    ///
    /// - `decision` is a [`ShadowDecision::label`] or [`NOT_OBSERVED`].
    /// - `reason` is a [`ShadowDecision::reason`].
    /// - `first_outcome` is a [`ShadowDecision::first_outcome`].
    /// - `status` is that of the upstream's response, if there was one.
    ///
    /// Returns `false` and counts nothing if `decision` is not recognized.
    pub fn add(
        &mut self,
        decision: &str,
        reason: &str,
        first_outcome: &str,
        status: Option<u16>,
    ) -> bool {
        match decision {
            "would_execute" => self.would_execute += 1,
            "would_replay" => self.would_replay += 1,
            "would_block" => self.would_block += 1,
            "would_reject" => *self.would_reject.entry(reason.to_owned()).or_default() += 1,
            NOT_OBSERVED => self.not_observed += 1,
            _ => return false,
        }

        let is_duplicate = !first_outcome.is_empty();
        if is_duplicate {
            self.count_duplicate(first_outcome, status);
        }

        let is_repeated = is_duplicate || reason == Rejection::CallerChanged.label();
        if is_repeated && !is_refused(first_outcome, status) {
            self.accepted_duplicates += 1;
        }
        true
    }

    fn count_duplicate(&mut self, first_outcome: &str, status: Option<u16>) {
        let mut pair = match status {
            Some(status) => format!("{first_outcome} -> {status}"),
            None => format!("{first_outcome} -> no response"),
        };

        let is_full = self.duplicates.len() >= MAX_STATUS_PAIRS;
        if is_full && !self.duplicates.contains_key(&pair) {
            pair = "other".to_owned();
        }
        *self.duplicates.entry(pair).or_default() += 1;
    }

    /// Returns the number of requests that were counted as executed, replayed, blocked or rejected.
    pub fn observed(&self) -> u64 {
        let would_reject: u64 = self.would_reject.values().sum();
        self.would_execute + self.would_replay + self.would_block + would_reject
    }

    /// Returns the number of duplicates that reached the upstream.
    pub fn total_duplicates(&self) -> u64 {
        self.duplicates.values().sum()
    }
}

/// Returns whether the upstream answered a repeated request with a 4xx, and is not known to have
/// accepted the first one. A stranger with invented credentials can cause that, so it is not
/// reported as a problem.
fn is_refused(first_outcome: &str, status: Option<u16>) -> bool {
    let first_has_succeeded = first_outcome.parse().is_ok_and(is_success);
    !first_has_succeeded && matches!(status, Some(400..500))
}

/// Derives the ID of a shadow record. Its namespace contains a newline, which no configured
/// namespace can, so enforcing routes never read shadow records.
pub fn record_id(namespace: &str, caller: &Caller, key: &IdempotencyKey) -> RecordId {
    let shadow_namespace = format!("{namespace}\n{}", RouteName::SHADOW);
    RecordId::derive(&shadow_namespace, caller, key)
}

/// Returns the length in bytes up to which the fingerprint needs the whole body, or `None` if it
/// never does. Any other body is hashed while it streams.
pub fn buffer_limit(rules: &FingerprintRules, headers: &HeaderMap) -> Option<u64> {
    let detects_multipart = rules.body == BodyFormat::Auto && is_multipart(headers);

    if rules.body.names_a_format() || detects_multipart || rules.echo.is_some() {
        Some(u64::MAX)
    } else if may_detect_json(rules, headers) {
        Some(MAX_DETECTED_JSON_BYTES as u64)
    } else {
        None
    }
}

/// Hashes a request body while it streams to the upstream.
#[derive(Clone, Debug, Default)]
pub struct BodyHasher(Sha256);

impl BodyHasher {
    /// Adds the next chunk of the body.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns the request's fingerprint. It is comparable only with other fingerprints from a
    /// `BodyHasher`.
    #[must_use]
    pub fn fingerprint(self, rules: &FingerprintRules, head: &RequestHead<'_>) -> Fingerprint {
        let bodiless = FingerprintRules {
            body: BodyFormat::None,
            ..rules.clone()
        };
        let head_fingerprint = Fingerprint::compute(&bodiless, head, b"");

        let mut digest = Digest::new("oncegate/fingerprint/shadow/v1");
        digest.part(&head_fingerprint.0);
        if rules.body == BodyFormat::None {
            digest.number(0);
        } else {
            digest.part(&self.0.finalize());
        }
        Fingerprint(digest.finish())
    }
}

/// Returns the response stored in a shadow record: a status without headers or body. `TooLarge` is
/// only a placeholder.
pub fn status_only(status: StatusCode) -> StoredResponse {
    StoredResponse {
        status: Some(status),
        headers: Vec::new(),
        body: StoredBody::NotStored(NotStored::TooLarge),
    }
}

/// Adapts a claim request for shadow mode. Shadow claims are never renewed, so the lease is
/// extended to cover `max_execution`.
pub fn claim_request(
    request: ClaimRequest,
    policy: &Policy,
    max_execution: Duration,
) -> ClaimRequest {
    let extended_lease = max_execution.max(policy.lease);

    ClaimRequest {
        lease: extended_lease.min(policy.retention),
        route: RouteName::from(RouteName::SHADOW),
        ..request
    }
}

/// The most paths that have a count at one time.
const MAX_COUNTED: usize = 1000;

/// The number of paths that [`UnmatchedPaths::busiest`] returns.
const MAX_LISTED: usize = 20;

// The client chooses the method and the path, so longer ones are truncated.
const MAX_METHOD_CHARACTERS: usize = 20;
const MAX_PATH_CHARACTERS: usize = 200;

/// Counts the requests that match no route, by method and path, such as `POST /payments`.
///
/// The counts are a Misra-Gries summary, which finds frequent items in bounded memory. They are
/// exact up to 1,000 different paths. Beyond that, a count can be too low by a thousandth of all
/// requests.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct UnmatchedPaths {
    counts: BTreeMap<String, u64>,
}

impl UnmatchedPaths {
    /// Counts a request, unless its method is safe (RFC 9110 §9.2.1) and so needs no route.
    pub fn add(&mut self, method: &str, path: &str) {
        let is_safe = method.parse().is_ok_and(|method: Method| method.is_safe());
        if is_safe {
            return;
        }

        let request = format!("{method:.MAX_METHOD_CHARACTERS$} {path:.MAX_PATH_CHARACTERS$}");
        if self.counts.len() < MAX_COUNTED || self.counts.contains_key(&request) {
            *self.counts.entry(request).or_default() += 1;
            return;
        }

        // The map is full. Dropping this request and one of each counted path evicts the rare
        // paths.
        self.counts.retain(|_, count| {
            *count -= 1;
            *count > 0
        });
    }

    /// Returns the 20 highest counts.
    pub fn busiest(&self) -> BTreeMap<String, u64> {
        let mut by_count: Vec<_> = self.counts.iter().collect();
        by_count.sort_by_key(|(_, count)| Reverse(**count));

        by_count
            .into_iter()
            .take(MAX_LISTED)
            .map(|(request, count)| (request.clone(), *count))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use http::header;

    use super::*;
    use crate::idempotency::{
        identity::caller::VerifiedIdentity,
        protocol::decide::on_existing,
        record::{State, StoredRecord, UnknownReason},
        samples,
    };

    /// Returns the decision for a retry that finds a record in `state`, which was last written
    /// `idle` ago.
    fn decision_for(state: State, idle: Duration) -> ShadowDecision {
        let policy = samples::policy();
        let first = samples::claim(1, &policy);
        let retry = samples::claim(2, &policy);
        let existing = StoredRecord {
            record: first.record(state),
            idle,
        };

        let decision = on_existing(&policy, retry.caller, retry.fingerprint, &existing);
        ShadowDecision::from_decision(&decision)
    }

    #[test]
    fn completed_record_would_replay() {
        let completed = State::Completed(status_only(StatusCode::CREATED));

        let decision = decision_for(completed, Duration::ZERO);

        let first_status = Some(StatusCode::CREATED);
        assert_eq!(decision, ShadowDecision::Replay { first_status });
        assert_eq!(decision.label(), "would_replay");
        assert_eq!(decision.reason(), "");
        assert_eq!(decision.first_outcome(), "201");
    }

    #[test]
    fn live_claim_would_block_and_unknown_would_reject() {
        let live = decision_for(State::Claimed, Duration::ZERO);
        assert_eq!(live.label(), "would_block");
        assert_eq!(live.first_outcome(), "running");

        let response_lost = State::Unknown {
            reason: UnknownReason::ResponseLost,
            response: None,
        };
        let unknown = decision_for(response_lost, Duration::ZERO);
        let expired = decision_for(State::Claimed, Duration::from_secs(3600));

        for decision in [expired, unknown] {
            assert_eq!(decision.label(), "would_reject");
            assert_eq!(decision.reason(), "outcome-unknown");
            assert_eq!(decision.first_outcome(), "unknown");
        }
    }

    #[test]
    fn stats_count_decisions_and_duplicates() {
        let mut stats = ShadowStats::default();
        for (decision, reason, first_outcome, status, is_counted) in [
            ("would_execute", "", "", Some(201), true),
            ("would_replay", "", "201", Some(201), true),
            ("would_replay", "", "201", Some(409), true),
            ("would_block", "", "running", None, true),
            ("would_reject", "key-reused", "", Some(201), true),
            ("something", "", "201", Some(201), false),
        ] {
            let result = stats.add(decision, reason, first_outcome, status);
            assert_eq!(result, is_counted, "{decision}");
        }

        assert_eq!(stats.observed(), 5);
        assert_eq!(stats.total_duplicates(), 3);
        let expected_pairs = BTreeMap::from([
            ("201 -> 201".to_owned(), 1),
            ("201 -> 409".to_owned(), 1),
            ("running -> no response".to_owned(), 1),
        ]);
        assert_eq!(stats.duplicates, expected_pairs);

        // The report's JSON has this count only as a problem.
        stats.accepted_duplicates = 0;
        let text = serde_json::to_string(&stats).unwrap();
        assert_eq!(serde_json::from_str::<ShadowStats>(&text).unwrap(), stats);
    }

    #[test]
    fn status_pairs_are_bounded() {
        let mut stats = ShadowStats::default();
        for status in 100..900 {
            stats.add("would_replay", "", "201", Some(status));
        }

        // The additional entry is `other`.
        assert_eq!(stats.duplicates.len(), MAX_STATUS_PAIRS + 1);
        assert_eq!(stats.total_duplicates(), 800);
    }

    #[test]
    fn body_hash_ignores_chunk_boundaries() {
        let headers = HeaderMap::new();
        let head = RequestHead {
            method: &Method::POST,
            authority: "a",
            target: "/",
            headers: &headers,
        };
        let fingerprint = |rules: &FingerprintRules, chunks: &[&[u8]]| {
            let mut hasher = BodyHasher::default();
            for chunk in chunks {
                hasher.update(chunk);
            }
            hasher.fingerprint(rules, &head)
        };

        let raw = samples::policy().fingerprint;
        assert_eq!(
            fingerprint(&raw, &[b"abc", b"", b"def"]),
            fingerprint(&raw, &[b"abcdef"])
        );
        assert_ne!(fingerprint(&raw, &[b"abc"]), fingerprint(&raw, &[b"abd"]));

        let none = FingerprintRules {
            body: BodyFormat::None,
            ..raw
        };
        assert_eq!(fingerprint(&none, &[b"abc"]), fingerprint(&none, &[b"abd"]));
    }

    #[test]
    fn body_is_buffered_only_as_far_as_it_is_normalized() {
        for (body, content_type, expected) in [
            (BodyFormat::Auto, "application/json", Some(65_536)),
            (BodyFormat::Auto, "multipart/x; boundary=b", Some(u64::MAX)),
            (BodyFormat::Auto, "text/plain", None),
            (BodyFormat::Json, "text/plain", Some(u64::MAX)),
            (BodyFormat::Raw, "application/json", None),
            (BodyFormat::Raw, "multipart/x; boundary=b", None),
        ] {
            let rules = FingerprintRules {
                body,
                ..samples::policy().fingerprint
            };
            let mut headers = HeaderMap::new();
            headers.insert(header::CONTENT_TYPE, content_type.parse().unwrap());

            let limit = buffer_limit(&rules, &headers);
            assert_eq!(limit, expected, "{body} {content_type}");
        }
    }

    #[test]
    fn shadow_records_have_separate_ids() {
        let policy = samples::policy();
        let key = IdempotencyKey::parse(b"k", &policy.key).unwrap();
        let mut headers = HeaderMap::new();
        headers.insert(header::AUTHORIZATION, "Bearer a".parse().unwrap());
        let verified = VerifiedIdentity::default();
        let caller = Caller::identify(&policy.scope, &headers, "", &verified).unwrap();

        let shadow_id = record_id("oncegate", &caller, &key);
        let enforced_id = RecordId::derive("oncegate", &caller, &key);
        assert_ne!(shadow_id, enforced_id);
    }

    #[test]
    fn busy_path_is_found_among_invented_ones_in_bounded_memory() {
        let mut paths = UnmatchedPaths::default();
        let long_segment = "x".repeat(1000);

        for number in 0..10_000 {
            paths.add("POST", &format!("/{number}/{long_segment}"));
            // The busy path gets 100 requests, and only after the map has filled up.
            if number >= 5000 && number % 50 == 0 {
                paths.add("POST", "/pay");
            }
            assert!(paths.counts.len() <= MAX_COUNTED);
        }

        let busiest = paths.busiest();
        assert!((90..=100).contains(&busiest["POST /pay"]));
        assert!(busiest.len() <= MAX_LISTED);

        let max_length = "POST ".len() + 200;
        assert!(
            paths
                .counts
                .keys()
                .all(|request| request.len() <= max_length)
        );
    }

    #[test]
    fn duplicate_that_only_ever_got_refusals_is_not_accepted() {
        for (decision, reason, first, status, expected) in [
            ("would_execute", "", "", Some(201), 0),
            ("would_replay", "", "201", Some(201), 1),
            ("would_replay", "", "201", Some(409), 1),
            ("would_replay", "", "400", Some(201), 1),
            ("would_replay", "", "400", Some(400), 0),
            ("would_block", "", "running", Some(401), 0),
            ("would_block", "", "running", Some(500), 1),
            ("would_block", "", "running", None, 1),
            ("would_reject", "caller-changed", "", Some(201), 1),
            ("would_reject", "caller-changed", "", Some(403), 0),
        ] {
            let mut stats = ShadowStats::default();
            stats.add(decision, reason, first, status);

            assert_eq!(stats.accepted_duplicates, expected, "{stats:?}");
        }
    }
}
