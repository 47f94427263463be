//! Decides what happens to a request whose key already has a record.
//!
//! A *retry* has the same caller tag, fingerprint and other headers as the record. The state of the
//! record decides what it gets:
//!
//! | Record | Setting | Decision |
//! |---|---|---|
//! | Completed | | Replay. Reject if it is cancelled or its response was not stored. |
//! | Claim whose lease has not expired (*live*) | `in_flight` | Wait, or reject as in progress. |
//! | Unknown outcome | `unknown = "hold"` | Reject. An expired claim is first marked unknown. |
//! | Unknown outcome | `unknown = "retry"` | Take over. |
//! | Unknown outcome | `unknown = "probe"` | Probe. |
//!
//! A retry without a key gets no response that an operator has supplied ([`may_be_new_order`]).
//!
//! Any other request is rejected, with one exception for webhooks ([`on_mismatch`]) and one for
//! requests without a key ([`on_other_operation`]).

use std::time::Duration;

use crate::idempotency::{
    identity::other_headers::Difference,
    policy::{InFlight, OnUnknown, Policy, probe_plan::ProbePlan},
    protocol::{claim::ClaimRequest, rejection::Rejection, swap::Expect},
    record::{
        Record, Resolver, State, StoredRecord, WallMillis,
        response::{StoredBody, StoredResponse},
    },
};

/// The next step after a claim attempt conflicts with the current record.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub enum Decision {
    /// Take over the record with this precondition. Its outcome is unknown, and the route allows
    /// executing again.
    TakeOver(Expect),
    /// Replace this completed record with a claim. The request has no key, and is another operation
    /// with the same record ID.
    ///
    /// If the record were deleted first, a waiting retry of it could find the key free and execute
    /// again. For the same reason, releasing the claim restores the record. Its `retention` here is
    /// therefore the part of its window that was left.
    EndWindow(Box<Record>),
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
    Probe(Settlement),
}

/// Whether an outcome has been unknown for at least `probe.settle`. That is the time after which
/// the upstream is assumed to have finished the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Settlement {
    /// The time has not passed, or the route does not set it. The upstream may still be processing
    /// the request, so a probe's "not executed" cannot be trusted.
    Unsettled,
    /// The time has passed.
    Settled {
        /// How long the outcome had been unknown when the record was read.
        unknown_for: Duration,
    },
}

/// Decides the next step for a request that found another request's record.
pub fn on_existing(policy: &Policy, request: &ClaimRequest, current: &StoredRecord) -> Decision {
    let record = &current.record;

    if record.caller != request.caller {
        return on_mismatch(policy, current, Rejection::CallerChanged);
    }
    if record.fingerprint != request.fingerprint {
        return on_mismatch(policy, current, Rejection::KeyReused);
    }

    match request.difference_from(record) {
        Some(Difference::User) => return Decision::Reject(Rejection::CallerChanged),
        Some(Difference::Operation) if request.has_window() => {
            return on_other_operation(policy, current);
        }
        Some(Difference::Operation) => return Decision::Reject(Rejection::KeyReused),
        None => {}
    }

    match &record.state {
        State::Completed(_) if may_be_new_order(policy, request, record) => {
            Decision::Reject(Rejection::ResponseNotStored {
                original_status: None,
            })
        }
        State::Completed(response) => on_completed(response, record.token.resolver()),
        State::Claimed if !current.is_outcome_unknown() => on_in_flight(policy, record.started_at),
        State::Claimed | State::Unknown { .. } => on_unknown_outcome(policy, current),
    }
}

/// Returns whether an operator's response in `record` could confirm an order that is never made.
///
/// A verdict comes long after `key.window`, so an identical request without a key need not be a
/// retry. The admin API cannot always refuse such a response, because a record does not say where
/// its key came from.
fn may_be_new_order(policy: &Policy, request: &ClaimRequest, record: &Record) -> bool {
    request.has_window()
        && !policy.outcome.is_webhook()
        && record.token.resolver() == Some(Resolver::Operator)
}

/// Handles a request whose caller or fingerprint differs from that of the record. It is never
/// replayed, and usually gets `rejection`.
///
/// The exception is a route with `outcome = "webhook"`. Anyone can send it a forged delivery with
/// the key of a real event, and that must not block the real delivery. While the record has no
/// response from the upstream, it may be such a forgery. The request is then handled like a retry
/// if the claim is live, or if the outcome is unknown and the route has `unknown = "retry"`.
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
            OnUnknown::Retry => Decision::TakeOver(Expect::OutcomeUnknown(record.token)),
            OnUnknown::Hold | OnUnknown::Probe(_) => Decision::Reject(rejection),
        },
    }
}

/// Handles a request without a key that differs from the record's only in its other headers.
///
/// It may still be a retry in which an unknown hop has changed a header. It therefore executes only
/// once the first request has completed, or if a retry would execute too.
fn on_other_operation(policy: &Policy, current: &StoredRecord) -> Decision {
    let record = &current.record;

    match &record.state {
        State::Completed(_) => Decision::EndWindow(Box::new(Record {
            retention: record.retention.saturating_sub(current.idle),
            ..record.clone()
        })),
        State::Claimed if !current.is_outcome_unknown() => on_in_flight(policy, record.started_at),
        State::Claimed | State::Unknown { .. } => match policy.unknown {
            OnUnknown::Hold | OnUnknown::Retry => on_unknown_outcome(policy, current),
            // A probe that found the first request would let this one execute after it.
            OnUnknown::Probe(_) => Decision::Reject(Rejection::OutcomeUnknown {
                since: Some(record.started_at),
            }),
        },
    }
}

fn on_completed(response: &StoredResponse, resolver: Option<Resolver>) -> Decision {
    if response.is_cancellation() {
        return Decision::Reject(Rejection::Cancelled);
    }

    let has_body = match response.body {
        StoredBody::Full { .. } => true,
        StoredBody::NotStored(_) | StoredBody::NotLoaded => false,
    };
    // The status is `None` if an operator resolved the record without a response.
    if has_body && response.status.is_some() {
        // The type is not stored, so that a verdict still equals the file that it came from.
        let mut replay = response.clone();
        if resolver == Some(Resolver::Operator) {
            replay.add_missing_type();
        }
        return Decision::Replay(replay);
    }

    Decision::Reject(Rejection::ResponseNotStored {
        original_status: response.status,
    })
}

fn on_unknown_outcome(policy: &Policy, current: &StoredRecord) -> Decision {
    let record = &current.record;
    match &policy.unknown {
        OnUnknown::Hold if record.state == State::Claimed => Decision::MarkUnknown,
        OnUnknown::Hold => Decision::Reject(Rejection::OutcomeUnknown {
            since: Some(record.started_at),
        }),
        OnUnknown::Retry => Decision::TakeOver(Expect::OutcomeUnknown(record.token)),
        // An expired lease is not marked unknown here, because that write would restart the
        // `probe.settle` period.
        OnUnknown::Probe(plan) => Decision::Probe(settlement(plan, current)),
    }
}

fn settlement(plan: &ProbePlan, current: &StoredRecord) -> Settlement {
    if let Some(settle) = plan.settle
        && let Some(unknown_for) = current.unknown_for()
        && unknown_for >= settle
    {
        Settlement::Settled { unknown_for }
    } else {
        Settlement::Unsettled
    }
}

fn on_in_flight(policy: &Policy, started_at: WallMillis) -> Decision {
    match policy.in_flight {
        InFlight::Wait { .. } => Decision::Wait,
        InFlight::Reject => Decision::Reject(Rejection::InProgress { started_at }),
    }
}

/// The state of the original request, if it is running in this process.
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
    /// Adjusts the decision about a retry while this process is still running the original request.
    ///
    /// The record may then show an unknown outcome only because a store outage has kept the
    /// original from renewing its lease. In two cases, the retry is handled as if the claim were
    /// live.
    pub(crate) fn with_local_execution(
        self,
        policy: &Policy,
        current: &StoredRecord,
        local: LocalExecution,
    ) -> Self {
        let is_in_progress = match &self {
            // A takeover would execute the operation again, while the original holds the claim.
            Self::TakeOver(_) => match local {
                LocalExecution::Executing | LocalExecution::Persisting => true,
                LocalExecution::ClaimLost => false,
            },
            // These treat the outcome as unknown, which is premature if it is being stored.
            Self::MarkUnknown | Self::Probe(_) | Self::Reject(Rejection::OutcomeUnknown { .. }) => {
                local == LocalExecution::Persisting
            }
            Self::EndWindow(_) | Self::Wait | Self::Replay(_) | Self::Reject(_) => false,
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
    use strum::VariantArray as _;

    use super::{Settlement::Unsettled, *};
    use crate::idempotency::{
        CallerTag, Fingerprint, NotStored, SwapResult, UnknownReason, policy::Preset,
        protocol::acquire::Event, samples,
    };

    // `samples::claim` makes a claim's token from one of these bytes. The records have `OTHER`.
    const MINE: u8 = 1;
    const OTHER: u8 = 2;

    const TICK: Duration = Duration::from_nanos(1);
    /// The `probe.settle` of the tests. A probe's "not executed" is also called a *miss*.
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
        on_existing(policy, &samples::claim_request(policy), current)
    }

    #[derive(Clone, Copy, Debug, strum::VariantArray)]
    enum Found {
        FreshClaim,
        ClaimAtEndOfLease,
        ExpiredClaim,
        FreshUnknown,
        SettledUnknownWithResponse,
        Completed,
        CompletedWithEmptyBody,
        BodyTooLarge,
        BodyBroken,
        ResolvedWithoutResponse,
        ResolvedWithoutStatus,
    }

    impl Found {
        fn record(self) -> StoredRecord {
            let lease = samples::policy().lease;
            let fresh = |state| stored(state, Duration::ZERO);
            let completed = |code, body| State::Completed(response(code, body));
            let not_stored = |code, reason| completed(code, StoredBody::NotStored(reason));
            let bad_gateway = State::Unknown {
                reason: UnknownReason::UpstreamStatus(StatusCode::BAD_GATEWAY),
                response: Some(response(Some(502), full_body(b"bad gateway"))),
            };

            match self {
                Self::FreshClaim => fresh(State::Claimed),
                Self::ClaimAtEndOfLease => stored(State::Claimed, lease),
                Self::ExpiredClaim => stored(State::Claimed, lease + TICK),
                Self::FreshUnknown => fresh(RESPONSE_LOST),
                Self::SettledUnknownWithResponse => stored(bad_gateway, SETTLE),
                Self::Completed => stored(completed(Some(201), full_body(b"paid")), lease * 2),
                Self::CompletedWithEmptyBody => fresh(completed(Some(204), full_body(b""))),
                Self::BodyTooLarge => fresh(not_stored(Some(200), NotStored::TooLarge)),
                Self::BodyBroken => fresh(not_stored(Some(200), NotStored::Broken)),
                Self::ResolvedWithoutResponse => fresh(not_stored(None, NotStored::Resolved)),
                Self::ResolvedWithoutStatus => fresh(completed(None, full_body(b"?"))),
            }
        }
    }

    fn settled(unknown_for: Duration) -> Settlement {
        Settlement::Settled { unknown_for }
    }

    fn probe() -> OnUnknown {
        OnUnknown::Probe(samples::probe_plan(Some(SETTLE)))
    }

    /// One kind of record, found under one combination of `in_flight` and `unknown`.
    struct Case {
        policy: Policy,
        found: Found,
        current: StoredRecord,
    }

    impl Case {
        fn all() -> Vec<Self> {
            let wait = InFlight::Wait {
                timeout: Duration::from_secs(10),
            };

            let mut cases = Vec::new();
            for (in_flight, unknown) in [
                (InFlight::Reject, OnUnknown::Hold),
                (InFlight::Reject, OnUnknown::Retry),
                (InFlight::Reject, probe()),
                (wait, OnUnknown::Hold),
                (wait, OnUnknown::Retry),
            ] {
                let policy = Policy {
                    in_flight,
                    unknown,
                    ..samples::policy()
                };
                for &found in Found::VARIANTS {
                    cases.push(Self {
                        policy: policy.clone(),
                        found,
                        current: found.record(),
                    });
                }
            }
            cases
        }

        fn name(&self) -> String {
            let Policy {
                in_flight, unknown, ..
            } = &self.policy;
            format!("{:?} under {in_flight:?} and {unknown:?}", self.found)
        }

        fn decide(&self, caller: CallerTag, fingerprint: Fingerprint) -> Decision {
            let request = ClaimRequest {
                caller,
                fingerprint,
                ..samples::claim_request(&self.policy)
            };
            on_existing(&self.policy, &request, &self.current)
        }

        fn expected(&self) -> Decision {
            let takeover = Decision::TakeOver(Expect::OutcomeUnknown(self.current.record.token));
            let still_unknown = Decision::Reject(Rejection::OutcomeUnknown {
                since: Some(STARTED_AT),
            });
            let not_stored = |original_status| {
                Decision::Reject(Rejection::ResponseNotStored { original_status })
            };

            match self.found {
                Found::FreshClaim | Found::ClaimAtEndOfLease => match self.policy.in_flight {
                    InFlight::Reject => IN_PROGRESS,
                    InFlight::Wait { .. } => Decision::Wait,
                },

                Found::ExpiredClaim => match self.policy.unknown {
                    OnUnknown::Hold => Decision::MarkUnknown,
                    OnUnknown::Retry => takeover,
                    OnUnknown::Probe(_) => Decision::Probe(Unsettled),
                },
                Found::FreshUnknown => match self.policy.unknown {
                    OnUnknown::Hold => still_unknown,
                    OnUnknown::Retry => takeover,
                    OnUnknown::Probe(_) => Decision::Probe(Unsettled),
                },
                Found::SettledUnknownWithResponse => match self.policy.unknown {
                    OnUnknown::Hold => still_unknown,
                    OnUnknown::Retry => takeover,
                    OnUnknown::Probe(_) => Decision::Probe(settled(SETTLE)),
                },

                Found::Completed => Decision::Replay(response(Some(201), full_body(b"paid"))),
                Found::CompletedWithEmptyBody => {
                    Decision::Replay(response(Some(204), full_body(b"")))
                }
                Found::BodyTooLarge | Found::BodyBroken => not_stored(Some(StatusCode::OK)),
                Found::ResolvedWithoutResponse | Found::ResolvedWithoutStatus => not_stored(None),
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

            let is_like_retry = match case.found {
                Found::FreshClaim | Found::ClaimAtEndOfLease => true,
                Found::ExpiredClaim | Found::FreshUnknown => {
                    case.policy.unknown == OnUnknown::Retry
                }
                Found::SettledUnknownWithResponse
                | Found::Completed
                | Found::CompletedWithEmptyBody
                | Found::BodyTooLarge
                | Found::BodyBroken
                | Found::ResolvedWithoutResponse
                | Found::ResolvedWithoutStatus => false,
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

        for (state, idle, expected) in [
            (State::Claimed, policy.lease + SETTLE - TICK, Unsettled),
            (State::Claimed, policy.lease + SETTLE, settled(SETTLE)),
            (RESPONSE_LOST, SETTLE - TICK, Unsettled),
            (RESPONSE_LOST, SETTLE, settled(SETTLE)),
            (RESPONSE_LOST, SETTLE * 2, settled(SETTLE * 2)),
        ] {
            let current = stored(state, idle);

            let decision = on_retry(&policy, &current);
            assert_eq!(decision, Decision::Probe(expected), "{current:?}");
        }
    }

    #[test]
    fn takeover_requires_retry_policy() {
        for case in Case::all() {
            let decision = on_retry(&case.policy, &case.current);

            let takes_over = matches!(decision, Decision::TakeOver(_));
            let may_take_over =
                case.policy.unknown == OnUnknown::Retry && case.current.is_outcome_unknown();
            assert_eq!(takes_over, may_take_over, "{}", case.name());
        }
    }

    #[test]
    fn local_execution_is_never_taken_over() {
        use LocalExecution::{ClaimLost, Executing, Persisting};

        let policy = samples::policy();
        let expired = stored(State::Claimed, policy.lease + Duration::from_secs(1));
        let adjust = |decision: &Decision, local| {
            decision
                .clone()
                .with_local_execution(&policy, &expired, local)
        };

        let takeover = Decision::TakeOver(Expect::OutcomeUnknown(expired.record.token));
        assert_eq!(adjust(&takeover, Executing), IN_PROGRESS);
        assert_eq!(adjust(&takeover, Persisting), IN_PROGRESS);
        assert_eq!(adjust(&takeover, ClaimLost), takeover);

        for unknown in [
            Decision::Reject(Rejection::OutcomeUnknown { since: None }),
            Decision::MarkUnknown,
            Decision::Probe(Unsettled),
        ] {
            assert_eq!(adjust(&unknown, Executing), unknown);
            assert_eq!(adjust(&unknown, ClaimLost), unknown);
            assert_eq!(adjust(&unknown, Persisting), IN_PROGRESS);
        }

        for unaffected in [Decision::Wait, Decision::Reject(Rejection::KeyReused)] {
            assert_eq!(adjust(&unaffected, Persisting), unaffected);
        }
    }
}
