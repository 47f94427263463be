//! Decisions for shadow mode.
//!
//! A shadow route forwards every request, and records the decision that enforce mode would have
//! made. To recognize duplicates, it writes *shadow records*, which hold only the status of a
//! response and which enforcing routes never read. For a duplicate, the *first* request is the one
//! that wrote the shadow record.
//!
//! `proxy::shadow` observes the requests, and the admin API and `oncegate report` show the totals.

pub mod duplicate;
mod unmatched_paths;

use std::time::Duration;

use http::{HeaderMap, StatusCode};
use sha2::{Digest as _, Sha256};

pub use self::unmatched_paths::UnmatchedPaths;
use super::{
    RequestHead,
    identity::{
        digest::Digest,
        fingerprint::{Fingerprint, MAX_DETECTED_JSON_BYTES, is_multipart, may_detect_json},
    },
    policy::{BodyFormat, FingerprintRules, Policy},
    protocol::{claim::ClaimRequest, decide::Decision, rejection::Rejection},
    record::{
        RouteName,
        response::{NotStored, StoredBody, StoredResponse},
    },
};

/// The decision that enforce mode would have made for a request.
#[derive(Clone, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", prefix = "would_")]
pub enum ShadowDecision {
    /// Execute the request, because it is a new operation, its key was released, or the route
    /// retries unknown outcomes.
    Execute,
    /// Replay the first response.
    Replay {
        /// The status of the first response, if its record has one.
        first_status: Option<StatusCode>,
    },
    /// Make the request wait, or reject it as in progress, because the first is still executing.
    Block,
    /// Reject the request.
    Reject(Rejection),
}

impl ShadowDecision {
    /// Converts the result of [`on_existing`](super::protocol::decide::on_existing).
    pub fn from_decision(decision: &Decision) -> Self {
        match decision {
            Decision::TakeOver(_) | Decision::EndWindow(_) => Self::Execute,
            Decision::Wait | Decision::Reject(Rejection::InProgress { .. }) => Self::Block,
            Decision::Replay(stored) => Self::Replay {
                first_status: stored.status,
            },
            // Shadow records store only the status. Enforce mode would have stored the response and
            // replayed it.
            Decision::Reject(Rejection::ResponseNotStored { original_status }) => Self::Replay {
                first_status: *original_status,
            },
            Decision::Reject(rejection) => Self::Reject(rejection.clone()),
            // Enforce mode takes these steps if the first request's outcome is unknown. Shadow mode
            // sends no probe, so it predicts the rejection for an outcome that stays unknown.
            Decision::MarkUnknown | Decision::Probe(_) => {
                Self::Reject(Rejection::OutcomeUnknown { since: None })
            }
        }
    }

    /// Returns the name used in logs and metrics.
    pub fn label(&self) -> &'static str {
        self.into()
    }

    /// Returns the `reason` field of the request's log line: the rejection label, or an empty
    /// string if the request would not have been rejected.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Reject(rejection) => rejection.label(),
            Self::Execute | Self::Replay { .. } | Self::Block => "",
        }
    }

    /// Returns the outcome of the first request if this one is a duplicate, which means that
    /// enforce mode would have stopped it because of that outcome.
    pub fn first_outcome(&self) -> Option<FirstOutcome> {
        match self {
            Self::Replay { first_status } => {
                Some(first_status.map_or(FirstOutcome::Unknown, FirstOutcome::Completed))
            }
            Self::Reject(Rejection::OutcomeUnknown { .. }) => Some(FirstOutcome::Unknown),
            Self::Block => Some(FirstOutcome::Running),
            Self::Execute | Self::Reject(_) => None,
        }
    }
}

/// What had become of the first request when its duplicate arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FirstOutcome {
    /// It had got a response with this status.
    Completed(StatusCode),
    /// It was still executing.
    Running,
    /// It may or may not have executed.
    Unknown,
}

impl FirstOutcome {
    /// Returns the name used in the log and the report, such as `201` or `running`.
    pub fn as_str(&self) -> &str {
        match self {
            Self::Completed(status) => status.as_str(),
            Self::Running => "running",
            Self::Unknown => "unknown",
        }
    }
}

/// The log target for shadow decisions. It names the binary and not this crate, so that log filters
/// match it.
pub const LOG_TARGET: &str = "oncegate::shadow";

/// The label used in place of a [`ShadowDecision::label`] if no decision could be predicted.
pub const NOT_OBSERVED: &str = "not_observed";

/// Returns the namespace of shadow records. It contains a newline, which no configured namespace
/// can, so enforcing routes never read shadow records.
pub fn namespace(configured: &str) -> String {
    format!("{configured}\n{}", RouteName::SHADOW)
}

/// How much of a request body shadow mode keeps in memory. A body that is not buffered is hashed
/// while it streams, by a [`BodyHasher`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Buffering {
    /// The body is buffered whatever its length.
    Always,
    /// The body is buffered unless it has more than this many bytes.
    UpTo(u64),
    /// The body is only hashed.
    Never,
}

impl Buffering {
    /// Returns whether a body is buffered once `length` bytes of it have arrived.
    pub fn applies_to(self, length: u64) -> bool {
        match self {
            Self::Always => true,
            Self::UpTo(limit) => length <= limit,
            Self::Never => false,
        }
    }
}

/// Returns the buffering that the fingerprint of a request needs. A body is buffered only if the
/// fingerprint may parse it.
pub fn buffering_for_fingerprint(rules: &FingerprintRules, headers: &HeaderMap) -> Buffering {
    let has_fixed_format = rules.body.names_a_format();
    let detects_multipart = rules.body == BodyFormat::Auto && is_multipart(headers);
    let omits_a_field = rules.echo.is_some();

    if has_fixed_format || detects_multipart || omits_a_field {
        Buffering::Always
    } else if may_detect_json(rules, headers) {
        Buffering::UpTo(MAX_DETECTED_JSON_BYTES as u64)
    } else {
        Buffering::Never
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

    /// Returns the request's fingerprint. It combines separate hashes of the head and the body, so
    /// it differs from the result of [`Fingerprint::compute`] for the same request. It is
    /// comparable only with other fingerprints from a `BodyHasher`.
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

/// Returns the response stored in a shadow record: a status without headers or body.
///
/// The record format requires a reason for a missing body, and has none for shadow mode. `TooLarge`
/// is only a placeholder, and says nothing about the size of the response.
pub fn status_only(status: StatusCode) -> StoredResponse {
    StoredResponse {
        status: Some(status),
        headers: Vec::new(),
        body: StoredBody::NotStored(NotStored::TooLarge),
    }
}

/// Turns the claim that enforce mode would request into the claim of a shadow record, which has the
/// route name [`RouteName::SHADOW`].
///
/// Shadow claims are never renewed. The lease is therefore extended to `max_execution`, the longest
/// wait for the upstream, but not beyond the retention.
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

#[cfg(test)]
mod tests {
    use http::{Method, header};

    use super::*;
    use crate::idempotency::{
        Caller, IdempotencyKey, RecordId,
        identity::caller::{BodyCredentials, VerifiedIdentity},
        protocol::decide::on_existing,
        record::{State, StoredRecord, UnknownReason},
        samples,
    };

    fn decision_for(state: State, idle: Duration) -> ShadowDecision {
        let policy = samples::policy();
        let first = samples::claim(1, &policy);
        let retry = samples::claim(2, &policy);
        let existing = StoredRecord {
            record: first.record(state),
            idle,
        };

        let decision = on_existing(&policy, &retry, &existing);
        ShadowDecision::from_decision(&decision)
    }

    #[test]
    fn log_target_belongs_to_the_binary() {
        assert_eq!(LOG_TARGET, "oncegate::shadow");
    }

    #[test]
    fn completed_record_would_replay() {
        let completed = State::Completed(status_only(StatusCode::CREATED));

        let decision = decision_for(completed, Duration::ZERO);

        let first_status = Some(StatusCode::CREATED);
        assert_eq!(decision, ShadowDecision::Replay { first_status });
        assert_eq!(decision.label(), "would_replay");
        assert_eq!(decision.reason(), "");
        assert_eq!(decision.first_outcome().unwrap().as_str(), "201");
    }

    #[test]
    fn live_claim_would_block_and_unknown_would_reject() {
        let live = decision_for(State::Claimed, Duration::ZERO);
        assert_eq!(live.label(), "would_block");
        assert_eq!(live.first_outcome().unwrap().as_str(), "running");

        let response_lost = State::Unknown {
            reason: UnknownReason::ResponseLost,
            response: None,
        };
        let unknown = decision_for(response_lost, Duration::ZERO);
        let expired = decision_for(State::Claimed, Duration::from_secs(3600));

        for decision in [expired, unknown] {
            assert_eq!(decision.label(), "would_reject");
            assert_eq!(decision.reason(), "outcome-unknown");
            assert_eq!(decision.first_outcome().unwrap().as_str(), "unknown");
        }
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
        use Buffering::{Always, Never, UpTo};

        // 65,536 is `MAX_DETECTED_JSON_BYTES`.
        for (body, content_type, expected) in [
            (BodyFormat::Auto, "application/json", UpTo(65_536)),
            (BodyFormat::Auto, "multipart/x; boundary=b", Always),
            (BodyFormat::Auto, "text/plain", Never),
            (BodyFormat::Json, "text/plain", Always),
            (BodyFormat::Raw, "application/json", Never),
            (BodyFormat::Raw, "multipart/x; boundary=b", Never),
        ] {
            let rules = FingerprintRules {
                body,
                ..samples::policy().fingerprint
            };
            let mut headers = HeaderMap::new();
            headers.insert(header::CONTENT_TYPE, content_type.parse().unwrap());

            let buffering = buffering_for_fingerprint(&rules, &headers);
            assert_eq!(buffering, expected, "{body} {content_type}");
        }
    }

    #[test]
    fn buffering_ends_only_beyond_its_limit() {
        assert!(Buffering::Always.applies_to(u64::MAX));
        assert!(Buffering::UpTo(5).applies_to(5));
        assert!(!Buffering::UpTo(5).applies_to(6));
        assert!(!Buffering::Never.applies_to(0));
    }

    #[test]
    fn shadow_records_have_separate_ids() {
        let policy = samples::policy();
        let key = IdempotencyKey::parse(b"k", &policy.key).unwrap();
        let mut headers = HeaderMap::new();
        headers.insert(header::AUTHORIZATION, "Bearer a".parse().unwrap());
        let verified = VerifiedIdentity::default();
        let caller = Caller::identify(
            &policy.scope,
            &headers,
            "",
            BodyCredentials::NONE,
            &verified,
        )
        .unwrap();

        let shadow_id = RecordId::derive(&namespace("oncegate"), &caller, &key);
        let enforced_id = RecordId::derive("oncegate", &caller, &key);
        assert_ne!(shadow_id, enforced_id);
    }
}
