//! Decides what happens to a request whose key already has a record.

use std::time::Duration;

use crate::idempotency::{
    identity::{caller::CallerTag, fingerprint::Fingerprint},
    policy::{InFlight, OnUnknown, Policy, probe_plan::ProbePlan},
    protocol::{rejection::Rejection, swap::Expect},
    record::{
        State, StoredRecord, WallMillis,
        response::{StoredBody, StoredResponse},
    },
};

/// The next step after a claim attempt conflicts with the current record.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub enum Decision {
    /// Take over the record with this precondition. Its outcome is unknown, and the route allows
    /// executing again.
    TryClaim(Expect),
    /// Wait for the execution in progress (`in_flight = "wait"`).
    Wait,
    /// Replay the stored response.
    Replay(StoredResponse),
    /// Reject the request.
    Reject(Rejection),
    /// The lease expired and the route does not allow executing again. Mark the record unknown,
    /// then reject the request.
    MarkUnknown,
    /// The outcome is unknown. Query the upstream with the route's probe.
    Probe {
        /// How long the outcome has been unknown, or `None` unless `probe.settle` has passed. Until
        /// then the upstream may still be processing the request, so a "not executed" result cannot
        /// be trusted.
        unknown_for: Option<Duration>,
    },
}

/// Decides the next step for a request that found another request's record.
///
/// The caller tag, a hash of the credentials, is compared first, then the fingerprint. The record's
/// state matters only if both match, except with `outcome = "webhook"`.
pub fn on_existing(
    policy: &Policy,
    caller: CallerTag,
    fingerprint: Fingerprint,
    current: &StoredRecord,
) -> Decision {
    let record = &current.record;

    if record.caller != caller {
        return on_mismatch(policy, current, Rejection::CallerChanged);
    }
    if record.fingerprint != fingerprint {
        return on_mismatch(policy, current, Rejection::KeyReused);
    }

    match &record.state {
        State::Completed(response) => on_completed(response),
        State::Claimed if !current.is_outcome_unknown() => on_in_flight(policy, record.started_at),
        State::Claimed | State::Unknown { .. } => on_unknown_outcome(policy, current),
    }
}

/// Handles a request whose caller or fingerprint differs from that of the record. It is never
/// replayed, and usually gets `rejection`.
///
/// The exception is a webhook route, while the record has no response from the upstream. The
/// earlier delivery may have been forged with the real event's key, and must not block the real
/// delivery. The request is therefore treated like a retry: as a duplicate while the claim is live,
/// and as a takeover if the outcome is unknown and the route has `unknown = "retry"`.
fn on_mismatch(policy: &Policy, current: &StoredRecord, rejection: Rejection) -> Decision {
    if !policy.outcome.is_webhook() {
        return Decision::Reject(rejection);
    }

    let record = &current.record;
    match &record.state {
        State::Completed(_)
        | State::Unknown {
            response: Some(_), ..
        } => Decision::Reject(rejection),
        State::Claimed if !current.is_outcome_unknown() => on_in_flight(policy, record.started_at),
        State::Claimed | State::Unknown { response: None, .. } => match policy.unknown {
            OnUnknown::Retry => Decision::TryClaim(Expect::OutcomeUnknown(record.token)),
            OnUnknown::Hold | OnUnknown::Probe(_) => Decision::Reject(rejection),
        },
    }
}

/// Handles a retry of an operation that was completed with `response`.
fn on_completed(response: &StoredResponse) -> Decision {
    if response.is_cancellation() {
        return Decision::Reject(Rejection::Cancelled);
    }

    let has_body = match response.body {
        StoredBody::Full { .. } => true,
        StoredBody::NotStored(_) | StoredBody::NotLoaded => false,
    };
    // The status is `None` if an operator resolved the record without a response.
    if has_body && response.status.is_some() {
        return Decision::Replay(response.clone());
    }

    Decision::Reject(Rejection::ResponseNotStored {
        original_status: response.status,
    })
}

/// Handles a retry whose record is marked unknown, or is a claim with an expired lease.
fn on_unknown_outcome(policy: &Policy, current: &StoredRecord) -> Decision {
    let record = &current.record;
    match &policy.unknown {
        OnUnknown::Hold if record.state == State::Claimed => Decision::MarkUnknown,
        OnUnknown::Hold => Decision::Reject(Rejection::OutcomeUnknown {
            since: Some(record.started_at),
        }),
        OnUnknown::Retry => Decision::TryClaim(Expect::OutcomeUnknown(record.token)),
        // An expired lease is not marked unknown here, because that write would restart the
        // `probe.settle` period.
        OnUnknown::Probe(plan) => Decision::Probe {
            unknown_for: unknown_for_if_settled(plan, current),
        },
    }
}

/// Returns how long the outcome has been unknown, provided that `probe.settle` has passed.
///
/// `probe.settle` is the time after which the upstream is assumed to have finished a request whose
/// outcome is unknown. Without that setting, a probe's "not executed" is never trusted.
fn unknown_for_if_settled(plan: &ProbePlan, current: &StoredRecord) -> Option<Duration> {
    let settle = plan.settle?;
    let unknown_for = current.unknown_for()?;

    if unknown_for >= settle {
        Some(unknown_for)
    } else {
        None
    }
}

/// Handles a duplicate of a request that is executing, or whose outcome has not been stored yet.
fn on_in_flight(policy: &Policy, started_at: WallMillis) -> Decision {
    match policy.in_flight {
        InFlight::Wait { .. } => Decision::Wait,
        InFlight::Reject => Decision::Reject(Rejection::InProgress { started_at }),
    }
}

/// The state of another execution of the same key in this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalExecution {
    /// It holds the claim and is waiting for the upstream.
    Executing,
    /// It holds the claim and is writing its outcome.
    Persisting,
    /// It is still running, but its claim was replaced or deleted.
    ClaimLost,
}

impl Decision {
    /// Adjusts how a duplicate is handled while this instance is still executing the original
    /// request, whose lease may have expired during a store outage.
    ///
    /// The duplicate never takes over the original's claim. If the original only has to store its
    /// result, it is reported as in progress rather than unknown.
    pub(crate) fn with_local_execution(
        self,
        policy: &Policy,
        current: &StoredRecord,
        local: LocalExecution,
    ) -> Self {
        let is_in_progress = match &self {
            Self::TryClaim(_) => true,
            Self::MarkUnknown
            | Self::Probe { .. }
            | Self::Reject(Rejection::OutcomeUnknown { .. }) => local == LocalExecution::Persisting,
            Self::Wait | Self::Replay(_) | Self::Reject(_) => false,
        };

        if is_in_progress {
            on_in_flight(policy, current.record.started_at)
        } else {
            self
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http::StatusCode;

    use super::*;
    use crate::idempotency::{
        NotStored, Record, SwapResult, UnknownReason, policy::Preset, protocol::acquire::Event,
        samples,
    };

    // The owners of claims. See `samples::claim`.
    const MINE: u8 = 1;
    const OTHER: u8 = 2;

    /// The smallest step of time, for testing boundaries.
    const TICK: Duration = Duration::from_nanos(1);
    /// The `probe.settle` of the tests: how long an outcome must have been unknown before a probe's
    /// "not executed", also called a *miss*, is trusted.
    const SETTLE: Duration = Duration::from_secs(60);
    const STARTED_AT: WallMillis = WallMillis(1_600_000_000_000);
    const OTHER_CALLER: CallerTag = CallerTag([0xEE; 32]);
    const OTHER_FINGERPRINT: Fingerprint = Fingerprint([0xEE; 32]);

    const RESPONSE_LOST: State = State::Unknown {
        reason: UnknownReason::ResponseLost,
        response: None,
    };
    const IN_PROGRESS: Decision = Decision::Reject(Rejection::InProgress {
        started_at: STARTED_AT,
    });

    fn status(code: u16) -> StatusCode {
        StatusCode::from_u16(code).unwrap()
    }

    fn response(code: Option<u16>, body: StoredBody) -> StoredResponse {
        StoredResponse {
            status: code.map(status),
            headers: Vec::new(),
            body,
        }
    }

    fn full_body(bytes: &'static [u8]) -> StoredBody {
        StoredBody::Full {
            bytes: Bytes::from_static(bytes),
            trailers: Vec::new(),
        }
    }

    /// Returns a record of another request with the same key, which was last written `idle` ago.
    fn stored(state: State, idle: Duration) -> StoredRecord {
        let claim = samples::claim(OTHER, &samples::policy());
        let record = Record {
            started_at: STARTED_AT,
            ..claim.record(state)
        };
        StoredRecord { record, idle }
    }

    /// Returns the decision for a request with the same caller and fingerprint as `current`.
    fn on_retry(policy: &Policy, current: &StoredRecord) -> Decision {
        let record = &current.record;
        on_existing(policy, record.caller, record.fingerprint, current)
    }

    /// Returns a named record in each state.
    fn records() -> Vec<(&'static str, StoredRecord)> {
        let lease = samples::policy().lease;
        let fresh = |state| stored(state, Duration::ZERO);
        let completed = |code, body| State::Completed(response(code, body));
        let not_stored = |code, reason| completed(code, StoredBody::NotStored(reason));

        let bad_gateway = State::Unknown {
            reason: UnknownReason::UpstreamStatus(StatusCode::BAD_GATEWAY),
            response: Some(response(Some(502), full_body(b"bad gateway"))),
        };
        let paid = completed(Some(201), full_body(b"paid"));
        let empty = completed(Some(204), full_body(b""));
        let too_large = not_stored(Some(200), NotStored::TooLarge);
        let body_alone = completed(None, full_body(b"?"));

        vec![
            ("claimed", fresh(State::Claimed)),
            ("claimed, at end of lease", stored(State::Claimed, lease)),
            ("lease expired", stored(State::Claimed, lease + TICK)),
            ("unknown", fresh(RESPONSE_LOST)),
            ("unknown with response", stored(bad_gateway, SETTLE)),
            ("completed", stored(paid, lease * 2)),
            ("completed, empty", fresh(empty)),
            ("too large", fresh(too_large)),
            ("broken", fresh(not_stored(Some(200), NotStored::Broken))),
            ("resolved", fresh(not_stored(None, NotStored::Resolved))),
            ("resolved with a body alone", fresh(body_alone)),
        ]
    }

    fn probe() -> OnUnknown {
        OnUnknown::Probe(samples::probe_plan(Some(SETTLE)))
    }

    /// Returns policies that are named after their `in_flight` and `unknown` settings.
    fn policies() -> Vec<(&'static str, Policy)> {
        let policy = |in_flight, unknown| Policy {
            in_flight,
            unknown,
            ..samples::policy()
        };
        let wait = InFlight::Wait {
            timeout: Duration::from_secs(10),
        };

        vec![
            ("reject, hold", policy(InFlight::Reject, OnUnknown::Hold)),
            ("reject, retry", policy(InFlight::Reject, OnUnknown::Retry)),
            ("reject, probe", policy(InFlight::Reject, probe())),
            ("wait, hold", policy(wait, OnUnknown::Hold)),
            ("wait, retry", policy(wait, OnUnknown::Retry)),
        ]
    }

    /// One of the [`records`], found under one of the [`policies`].
    struct Case {
        policy_name: &'static str,
        policy: Policy,
        record_name: &'static str,
        current: StoredRecord,
    }

    impl Case {
        fn all() -> Vec<Self> {
            let mut cases = Vec::new();
            for (policy_name, policy) in policies() {
                for (record_name, current) in records() {
                    cases.push(Self {
                        policy_name,
                        policy: policy.clone(),
                        record_name,
                        current,
                    });
                }
            }
            cases
        }

        fn name(&self) -> String {
            format!("{} under {}", self.record_name, self.policy_name)
        }

        fn decide(&self, caller: CallerTag, fingerprint: Fingerprint) -> Decision {
            on_existing(&self.policy, caller, fingerprint, &self.current)
        }

        /// Returns the decision that a retry must get.
        fn expected(&self) -> Decision {
            let takeover = Decision::TryClaim(Expect::OutcomeUnknown(self.current.record.token));
            let still_unknown = Decision::Reject(Rejection::OutcomeUnknown {
                since: Some(STARTED_AT),
            });
            let not_stored = |original_status| {
                Decision::Reject(Rejection::ResponseNotStored { original_status })
            };

            let (in_flight, unknown) = self.policy_name.split_once(", ").unwrap();
            match (self.record_name, in_flight, unknown) {
                ("claimed" | "claimed, at end of lease", "reject", _) => IN_PROGRESS,
                ("claimed" | "claimed, at end of lease", "wait", _) => Decision::Wait,

                ("lease expired", _, "hold") => Decision::MarkUnknown,
                ("unknown" | "unknown with response", _, "hold") => still_unknown,
                ("lease expired" | "unknown" | "unknown with response", _, "retry") => takeover,
                ("lease expired" | "unknown", _, "probe") => Decision::Probe { unknown_for: None },
                ("unknown with response", _, "probe") => Decision::Probe {
                    unknown_for: Some(SETTLE),
                },

                ("completed", ..) => Decision::Replay(response(Some(201), full_body(b"paid"))),
                ("completed, empty", ..) => Decision::Replay(response(Some(204), full_body(b""))),
                ("too large" | "broken", ..) => not_stored(Some(StatusCode::OK)),
                ("resolved" | "resolved with a body alone", ..) => not_stored(None),

                other => panic!("{other:?} is not in the table"),
            }
        }
    }

    #[test]
    fn retry_decision_for_every_state_and_policy() {
        for case in Case::all() {
            let decision = on_retry(&case.policy, &case.current);
            assert_eq!(decision, case.expected(), "{}", case.name());
        }
    }

    #[test]
    fn conflict_without_a_record_is_not_a_success() {
        let claim = samples::claim(MINE, &samples::policy());

        let event = Event::from_claim(&claim, SwapResult::Conflict { current: None });
        assert_eq!(event, Event::Found(None));
    }

    #[test]
    fn own_token_is_recognized_in_every_state() {
        for case in Case::all() {
            let holder = samples::claim(OTHER, &case.policy);
            let conflict = SwapResult::Conflict {
                current: Some(case.current.clone()),
            };

            let event = Event::from_claim(&holder, conflict);
            assert_eq!(event, Event::Done, "{}", case.name());
        }
    }

    #[test]
    fn changed_credential_is_rejected_before_other_checks() {
        let rejected = Decision::Reject(Rejection::CallerChanged);

        for case in Case::all() {
            for fingerprint in [case.current.record.fingerprint, OTHER_FINGERPRINT] {
                let decision = case.decide(OTHER_CALLER, fingerprint);
                assert_eq!(decision, rejected, "{}", case.name());
            }
        }
    }

    #[test]
    fn different_request_is_rejected_in_every_state() {
        let rejected = Decision::Reject(Rejection::KeyReused);

        for case in Case::all() {
            let decision = case.decide(case.current.record.caller, OTHER_FINGERPRINT);
            assert_eq!(decision, rejected, "{}", case.name());
        }
    }

    #[test]
    fn different_webhook_delivery_is_rejected_only_after_a_response_or_without_retry() {
        for mut case in Case::all() {
            case.policy.outcome = Preset::Webhook.into();
            assert_eq!(on_retry(&case.policy, &case.current), case.expected());

            let is_like_retry = match case.record_name {
                "claimed" | "claimed, at end of lease" => true,
                "lease expired" | "unknown" => case.policy.unknown == OnUnknown::Retry,
                _ => false,
            };
            let first = &case.current.record;

            for (caller, fingerprint, rejection) in [
                (OTHER_CALLER, first.fingerprint, Rejection::CallerChanged),
                (first.caller, OTHER_FINGERPRINT, Rejection::KeyReused),
            ] {
                let expected = if is_like_retry {
                    case.expected()
                } else {
                    Decision::Reject(rejection)
                };

                let decision = case.decide(caller, fingerprint);
                assert_eq!(decision, expected, "{}", case.name());
            }
        }
    }

    #[test]
    fn expiry_uses_lease_stored_in_record() {
        let stored_lease = samples::policy().lease;
        let live_claim = stored(State::Claimed, stored_lease);
        let shorter_lease = Policy {
            lease: stored_lease / 10,
            ..samples::policy()
        };

        assert_eq!(on_retry(&shorter_lease, &live_claim), IN_PROGRESS);
    }

    #[test]
    fn probe_miss_is_trusted_only_after_settle_period() {
        let policy = Policy {
            unknown: probe(),
            ..samples::policy()
        };

        for (state, idle, unknown_for) in [
            (State::Claimed, policy.lease + SETTLE - TICK, None),
            (State::Claimed, policy.lease + SETTLE, Some(SETTLE)),
            (RESPONSE_LOST, SETTLE - TICK, None),
            (RESPONSE_LOST, SETTLE, Some(SETTLE)),
            (RESPONSE_LOST, SETTLE * 2, Some(SETTLE * 2)),
        ] {
            let current = stored(state, idle);

            let decision = on_retry(&policy, &current);
            assert_eq!(decision, Decision::Probe { unknown_for }, "{current:?}");
        }
    }

    #[test]
    fn takeover_requires_retry_policy() {
        for case in Case::all() {
            let decision = on_retry(&case.policy, &case.current);

            let takes_over = matches!(decision, Decision::TryClaim(_));
            let may_take_over =
                case.policy.unknown == OnUnknown::Retry && case.current.is_outcome_unknown();
            assert_eq!(takes_over, may_take_over, "{}", case.name());
        }
    }

    #[test]
    fn local_execution_is_never_taken_over() {
        use LocalExecution::{Executing, Persisting};

        let policy = samples::policy();
        let expired = stored(State::Claimed, policy.lease + Duration::from_secs(1));
        let adjust = |decision: &Decision, local| {
            decision
                .clone()
                .with_local_execution(&policy, &expired, local)
        };

        let takeover = Decision::TryClaim(Expect::OutcomeUnknown(expired.record.token));
        assert_eq!(adjust(&takeover, Executing), IN_PROGRESS);

        for unknown in [
            Decision::Reject(Rejection::OutcomeUnknown { since: None }),
            Decision::MarkUnknown,
            Decision::Probe { unknown_for: None },
        ] {
            assert_eq!(adjust(&unknown, Executing), unknown);
            assert_eq!(adjust(&unknown, Persisting), IN_PROGRESS);
        }

        for unaffected in [Decision::Wait, Decision::Reject(Rejection::KeyReused)] {
            assert_eq!(adjust(&unaffected, Persisting), unaffected);
        }
    }
}
