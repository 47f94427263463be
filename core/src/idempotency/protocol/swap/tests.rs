//! Tests for `RecordSlot::swap`: single transitions, the full transition table, timing, and
//! invariants over random sequences of writes.

use std::{sync::LazyLock, time::Duration};

use bytes::Bytes;
use http::StatusCode;
use proptest::prelude::*;

use super::*;
use crate::idempotency::{
    Claim, Disposition, Policy, StoredBody, StoredResponse, UnknownReason, samples,
};

const LEASE: Duration = Duration::from_secs(30);
const RETENTION: Duration = Duration::from_secs(24 * 3600);
const TICK: Duration = Duration::from_nanos(1);
const MINE: u8 = 1;
const OTHER: u8 = 2;

fn claim(owner: u8) -> Claim {
    // Cached, because building a policy would dominate the run time of the property test.
    static POLICY: LazyLock<Policy> = LazyLock::new(|| Policy {
        lease: LEASE,
        retention: RETENTION,
        ..samples::policy()
    });
    samples::claim(owner, &POLICY)
}

fn token(owner: u8) -> ClaimToken {
    claim(owner).token
}

/// Returns a response whose body identifies `owner`.
fn response(owner: u8) -> StoredResponse {
    StoredResponse {
        status: Some(StatusCode::CREATED),
        headers: Vec::new(),
        body: StoredBody::Full {
            bytes: Bytes::from(vec![owner]),
            trailers: Vec::new(),
        },
    }
}

fn claim_write(owner: u8) -> Write {
    claim(owner).acquire()
}

fn renew(owner: u8) -> Write {
    claim(owner).renew()
}

fn complete(owner: u8) -> Write {
    claim(owner).finish(Disposition::Complete(response(owner)))
}

fn mark_unknown(owner: u8) -> Write {
    claim(owner).finish(Disposition::Unknown {
        reason: UnknownReason::ResponseLost,
        response: None,
    })
}

/// Returns the write that aborts a takeover and restores the record of `owner`.
fn restore(owner: u8) -> Write {
    let previous = Some(Box::new(claim(owner).record(State::Claimed)));
    Claim {
        previous,
        ..claim(MINE)
    }
    .finish(Disposition::Release)
}

/// Time of the first write. Nonzero, so that arithmetic mistakes are not masked.
const START: StoreTime = StoreTime(Duration::from_secs(1_000));

fn after(idle: Duration) -> StoreTime {
    StoreTime(START.0 + idle)
}

fn slot_with(write: &Write) -> RecordSlot {
    RecordSlot::new(
        write.record().expect("a write with a record").clone(),
        START,
    )
}

fn claimed(owner: u8) -> RecordSlot {
    slot_with(&claim_write(owner))
}

fn completed(owner: u8) -> RecordSlot {
    slot_with(&complete(owner))
}

fn unknown(owner: u8) -> RecordSlot {
    slot_with(&mark_unknown(owner))
}

fn state(slot: &RecordSlot) -> Option<State> {
    slot.entry.as_ref().map(|(record, _)| record.state.clone())
}

fn written_at(slot: &RecordSlot) -> StoreTime {
    slot.entry.as_ref().expect("a record").1
}

// Single transitions

#[test]
fn absent_record_can_be_claimed() {
    let mut slot = RecordSlot::default();
    assert_eq!(
        slot.swap(Expect::Absent, &claim_write(MINE), START),
        SwapResult::Applied
    );
    assert_eq!(
        slot,
        RecordSlot::new(claim(MINE).record(State::Claimed), START)
    );
}

#[test]
fn holder_renews_live_claim() {
    let mut slot = claimed(MINE);
    let now = after(LEASE / 3);
    assert_eq!(
        slot.swap(Expect::HeldBy(token(MINE)), &renew(MINE), now),
        SwapResult::Applied
    );
    assert_eq!(
        slot,
        RecordSlot::new(claim(MINE).record(State::Claimed), now)
    );
}

#[test]
fn holder_releases_claim() {
    let mut slot = claimed(MINE);
    let write = claim(MINE).finish(Disposition::Release);
    assert_eq!(
        slot.swap(Expect::HeldBy(token(MINE)), &write, START),
        SwapResult::Applied
    );
    assert_eq!(slot, RecordSlot::default());
}

#[test]
fn holder_completes_claim() {
    let mut slot = claimed(MINE);
    let now = after(TICK);
    assert_eq!(
        slot.swap(Expect::HeldBy(token(MINE)), &complete(MINE), now),
        SwapResult::Applied
    );
    assert_eq!(
        slot,
        RecordSlot::new(claim(MINE).record(State::Completed(response(MINE))), now)
    );
}

#[test]
fn lost_response_marks_claim_unknown() {
    let mut slot = claimed(MINE);
    let now = after(TICK);
    assert_eq!(
        slot.swap(Expect::HeldBy(token(MINE)), &mark_unknown(MINE), now),
        SwapResult::Applied
    );
    assert_eq!(
        state(&slot),
        Some(State::Unknown {
            reason: UnknownReason::ResponseLost,
            response: None
        })
    );
    assert_eq!(written_at(&slot), now);
}

#[test]
fn any_instance_can_mark_expired_lease_unknown() {
    let mut slot = claimed(OTHER);
    let now = after(LEASE + TICK);
    let current = slot
        .get(now)
        .expect("the record is retained after its lease expires");
    assert_eq!(
        slot.swap(
            Expect::OutcomeUnknown(token(OTHER)),
            &Write::MarkUnknown(current.record.with_lease_expired()),
            now
        ),
        SwapResult::Applied
    );
    let expected = claim(OTHER).record(State::Unknown {
        reason: UnknownReason::LeaseExpired,
        response: None,
    });
    assert_eq!(slot, RecordSlot::new(expected, now));
}

#[test]
fn late_response_completes_expired_claim() {
    let mut slot = claimed(MINE);
    assert_eq!(
        slot.swap(
            Expect::HeldBy(token(MINE)),
            &complete(MINE),
            after(LEASE + TICK)
        ),
        SwapResult::Applied
    );
    assert_eq!(state(&slot), Some(State::Completed(response(MINE))));
}

#[test]
fn late_response_completes_unknown_record() {
    let mut slot = unknown(MINE);
    assert_eq!(
        slot.swap(
            Expect::HeldBy(token(MINE)),
            &complete(MINE),
            after(LEASE * 5)
        ),
        SwapResult::Applied
    );
    assert_eq!(state(&slot), Some(State::Completed(response(MINE))));
}

#[test]
fn operator_completes_unknown_record() {
    let mut slot = unknown(OTHER);
    assert_eq!(
        slot.swap(
            Expect::OutcomeUnknown(token(OTHER)),
            &complete(OTHER),
            START
        ),
        SwapResult::Applied
    );
    assert_eq!(state(&slot), Some(State::Completed(response(OTHER))));
}

#[test]
fn holder_or_operator_deletes_unknown_record() {
    for expect in [
        Expect::HeldBy(token(MINE)),
        Expect::OutcomeUnknown(token(MINE)),
        Expect::AnyState(token(MINE)),
    ] {
        let mut slot = unknown(MINE);
        assert_eq!(
            slot.swap(expect, &Write::Delete, START),
            SwapResult::Applied,
            "{expect:?}"
        );
        assert_eq!(slot.entry, None, "{expect:?}");
    }
}

#[test]
fn expired_claim_and_unknown_record_can_be_taken_over() {
    for (mut slot, now) in [
        (claimed(OTHER), after(LEASE + TICK)),
        (unknown(OTHER), START),
    ] {
        assert_eq!(
            slot.swap(
                Expect::OutcomeUnknown(token(OTHER)),
                &claim_write(MINE),
                now
            ),
            SwapResult::Applied
        );
        assert_eq!(
            slot.entry,
            RecordSlot::new(claim(MINE).record(State::Claimed), now).entry
        );
    }
}

#[test]
fn second_takeover_conflicts() {
    let mut slot = unknown(OTHER);
    assert_eq!(
        slot.swap(
            Expect::OutcomeUnknown(token(OTHER)),
            &claim_write(MINE),
            START
        ),
        SwapResult::Applied
    );
    let current = slot.get(START);
    assert_eq!(
        slot.swap(Expect::OutcomeUnknown(token(OTHER)), &claim_write(3), START),
        SwapResult::Conflict { current }
    );
    assert_eq!(slot.entry, claimed(MINE).entry);
}

#[test]
fn aborted_takeover_restores_previous_record() {
    let stored = Some(response(OTHER));
    let bad_gateway = claim(OTHER).record(State::Unknown {
        reason: UnknownReason::UpstreamStatus(StatusCode::BAD_GATEWAY),
        response: stored,
    });
    for (previous, restored) in [
        (claim(OTHER).record(State::Claimed), None),
        (bad_gateway.clone(), Some(bad_gateway)),
    ] {
        let now = after(LEASE + TICK);
        let mut slot = RecordSlot::new(previous.clone(), START);
        let mine = Claim {
            previous: Some(Box::new(previous.clone())),
            ..claim(MINE)
        };
        assert_eq!(
            slot.swap(Expect::OutcomeUnknown(token(OTHER)), &mine.acquire(), now),
            SwapResult::Applied
        );
        let release = mine.release();
        assert_eq!(
            slot.swap(Expect::HeldBy(token(MINE)), &release.clone(), now),
            SwapResult::Applied
        );
        assert_eq!(
            slot.entry,
            RecordSlot::new(
                restored.unwrap_or_else(|| previous.with_lease_expired()),
                now
            )
            .entry
        );
        // Repeating the release conflicts with the restored record.
        let SwapResult::Conflict { current } =
            slot.swap(Expect::HeldBy(token(MINE)), &release.clone(), now)
        else {
            panic!("the record was restored twice");
        };
        assert!(release.is_already_released(current.as_ref()) && release.is_release());
        // The original claim holder can still store its outcome.
        assert_eq!(
            slot.swap(Expect::HeldBy(token(OTHER)), &complete(OTHER), now),
            SwapResult::Applied
        );
    }
}

#[test]
fn release_is_needed_until_the_record_is_gone_or_restored() {
    // The last columns tell whether the write is obsolete with no record, the claim of `MINE`, and
    // that of `OTHER`.
    for (write, is_release, is_obsolete) in [
        (Write::Delete, true, [true, false, false]),
        (restore(OTHER), true, [true, false, true]),
        (renew(MINE), false, [false; 3]),
        (complete(MINE), false, [false; 3]),
        (mark_unknown(MINE), false, [false; 3]),
    ] {
        assert_eq!(write.is_release(), is_release, "{write:?}");
        let slots = [RecordSlot::default(), claimed(MINE), claimed(OTHER)];
        assert_eq!(
            slots.map(|slot| write.is_already_released(slot.get(START).as_ref())),
            is_obsolete,
            "{write:?}"
        );
    }
}

#[test]
fn response_size_is_zero_without_a_response() {
    let writes = [complete(MINE), mark_unknown(MINE), Write::Delete];
    assert_eq!(writes.map(|write| write.response_size()), [1, 0, 0]);
}

#[test]
fn claims_and_outcomes_need_replication_and_only_claims_start_an_execution() {
    use WriteKind::*;
    for (kinds, expected) in [
        (&[Claim, Takeover][..], (true, true)),
        (
            &[Completion, MarkUnknown, MarkExpired, Resolution],
            (true, false),
        ),
        (
            &[Renewal, Release, Restore, OperatorRelease, Purge],
            (false, false),
        ),
    ] {
        for kind in kinds {
            assert_eq!(
                (kind.needs_replication(), kind.starts_execution()),
                expected,
                "{kind:?}"
            );
        }
    }
}

#[test]
fn only_operator_deletes_completed_record() {
    let mut slot = completed(MINE);
    for expect in [
        Expect::Absent,
        Expect::HeldBy(token(MINE)),
        Expect::OutcomeUnknown(token(MINE)),
    ] {
        let current = slot.get(START);
        assert_eq!(
            slot.swap(expect, &Write::Delete, START),
            SwapResult::Conflict { current },
            "{expect:?}"
        );
    }
    assert_eq!(
        slot.swap(Expect::AnyState(token(MINE)), &Write::Delete, START),
        SwapResult::Applied
    );
    assert_eq!(slot.entry, None);
}

#[test]
fn holder_recreates_lost_record() {
    for write in [renew(MINE), complete(MINE), mark_unknown(MINE)] {
        let mut slot = RecordSlot::default();
        let expected = slot_with(&write);
        assert_eq!(
            slot.swap(Expect::HeldBy(token(MINE)), &write, START),
            SwapResult::Recreated
        );
        assert_eq!(slot, expected);
    }
}

// Full transition table

/// Returns the name, initial slot and swap time for each row of `TABLE`.
fn initial_slots() -> Vec<(&'static str, RecordSlot, StoreTime)> {
    let mut all = vec![("absent", RecordSlot::default(), START)];
    for (owner_name, owner) in [("mine", MINE), ("other", OTHER)] {
        for (name, slot, now) in [
            ("expired claim", claimed(owner), after(RETENTION)),
            ("expired unknown", unknown(owner), after(RETENTION)),
            ("expired completed", completed(owner), after(RETENTION)),
            ("live lease", claimed(owner), after(LEASE)),
            ("expired lease", claimed(owner), after(LEASE + TICK)),
            ("unknown", unknown(owner), after(LEASE)),
            ("completed", completed(owner), after(LEASE * 3)),
        ] {
            all.push((
                Box::leak(format!("{name}, {owner_name}").into_boxed_str()),
                slot,
                now,
            ));
        }
    }
    all
}

/// The expected result for each initial state (rows), precondition (columns) and write.
///
/// The six writes in a column are Claim (`L`), Renew (`R`), Complete (`C`), MarkUnknown (`U`),
/// Delete (`D`) and Restore (`S`). All preconditions use the token `MINE`. Results are `P` applied,
/// `R` recreated, `K` no-op and `.` conflict.
#[rustfmt::skip]
const TABLE: [(&str, &str, &str, &str, &str); 15] = [
    //                           Absent    HeldBy    Unknown   AnyState
    //                           LRCUDS    LRCUDS    LRCUDS    LRCUDS
    ("absent",                    "P.....", ".RRR..", "......", "......"),
    ("expired claim, mine",       "P.....", ".RRR..", "......", "......"),
    ("expired unknown, mine",     "P.....", ".RRR..", "......", "......"),
    ("expired completed, mine",   "P.....", ".RRR..", "......", "......"),
    ("live lease, mine",          "......", ".PPPPP", "......", "....P."),
    ("expired lease, mine",       "......", "..PPPP", "P.PPP.", "....P."),
    ("unknown, mine",             "......", "..PPPP", "P.P.P.", "....P."),
    ("completed, mine",           "......", "..K...", "......", "....P."),
    ("expired claim, other",      "P.....", ".RRR..", "......", "......"),
    ("expired unknown, other",    "P.....", ".RRR..", "......", "......"),
    ("expired completed, other",  "P.....", ".RRR..", "......", "......"),
    ("live lease, other",         "......", "......", "......", "......"),
    ("expired lease, other",      "......", "......", "......", "......"),
    ("unknown, other",            "......", "......", "......", "......"),
    ("completed, other",          "......", "......", "......", "......"),
];

#[test]
fn expect_unreadable_always_conflicts() {
    for (name, before, now) in initial_slots() {
        for write in [
            claim_write(MINE),
            renew(MINE),
            complete(MINE),
            mark_unknown(MINE),
            Write::Delete,
            restore(OTHER),
        ] {
            let mut slot = before.clone();
            let result = slot.swap(Expect::Unreadable, &write, now);
            assert_eq!(
                result,
                SwapResult::Conflict {
                    current: before.get(now)
                },
                "{name}"
            );
            assert_eq!(slot, before, "{name}");
        }
    }
}

#[test]
fn all_transitions_match_table() {
    let initial_slots = initial_slots();
    assert_eq!(initial_slots.len(), TABLE.len());
    let mut checked = 0;
    for ((name, before, now), row) in initial_slots.into_iter().zip(TABLE) {
        assert_eq!(name, row.0);
        for (expect, codes) in [
            (Expect::Absent, row.1),
            (Expect::HeldBy(token(MINE)), row.2),
            (Expect::OutcomeUnknown(token(MINE)), row.3),
            (Expect::AnyState(token(MINE)), row.4),
        ] {
            let writes = [
                claim_write(MINE),
                renew(MINE),
                complete(MINE),
                mark_unknown(MINE),
                Write::Delete,
                restore(OTHER),
            ];
            assert_eq!(codes.len(), writes.len());
            for (write, code) in writes.into_iter().zip(codes.chars()) {
                let case = format!("{write:?} expecting {expect:?} on {name}");
                let mut slot = before.clone();
                let written = write.record().map_or_else(RecordSlot::default, |record| {
                    RecordSlot::new(record.clone(), now)
                });
                let result = slot.swap(expect, &write, now);
                let (expected_result, expected_slot) = match code {
                    'P' => (SwapResult::Applied, written),
                    'R' => (SwapResult::Recreated, written),
                    'K' => (SwapResult::Applied, before.clone()),
                    '.' => (
                        SwapResult::Conflict {
                            current: before.get(now),
                        },
                        before.clone(),
                    ),
                    other => panic!("invalid result code {other} in TABLE"),
                };
                // A write ends someone else's claim unless it comes from the holder or keeps the
                // record unknown.
                let ends_claim = code == 'P'
                    && !matches!(expect, Expect::Absent | Expect::HeldBy(_))
                    && !matches!(write, Write::MarkUnknown(_));
                assert_eq!(
                    slot.tombstones,
                    Vec::from_iter(ends_claim.then(|| token(MINE))),
                    "{case}"
                );
                assert_eq!(
                    (result, slot.entry),
                    (expected_result, expected_slot.entry),
                    "{case}"
                );
                checked += 1;
            }
        }
    }
    assert_eq!(checked, 15 * 4 * 6);
}

// Timing

#[test]
fn record_expires_exactly_at_retention() {
    let slot = completed(MINE);
    let last = after(RETENTION - TICK);
    assert_eq!(
        slot.get(last).map(|current| current.idle),
        Some(RETENTION - TICK)
    );
    assert_eq!(slot.get(after(RETENTION)), None);
}

#[test]
fn expired_record_can_be_claimed() {
    for slot in [claimed(OTHER), unknown(OTHER), completed(OTHER)] {
        for (now, expected) in [
            (
                after(RETENTION - TICK),
                SwapResult::Conflict {
                    current: slot.get(after(RETENTION - TICK)),
                },
            ),
            (after(RETENTION), SwapResult::Applied),
        ] {
            assert_eq!(
                slot.clone().swap(Expect::Absent, &claim_write(MINE), now),
                expected
            );
        }
    }
}

#[test]
fn lease_expires_strictly_after_its_duration() {
    let slot = claimed(OTHER);
    assert!(
        !slot
            .get(after(LEASE))
            .expect("the claim")
            .is_outcome_unknown()
    );
    assert!(
        slot.get(after(LEASE + TICK))
            .expect("the claim")
            .is_outcome_unknown()
    );

    let take_over = |now| {
        slot.clone().swap(
            Expect::OutcomeUnknown(token(OTHER)),
            &claim_write(MINE),
            now,
        )
    };
    assert_eq!(
        take_over(after(LEASE)),
        SwapResult::Conflict {
            current: slot.get(after(LEASE))
        }
    );
    assert_eq!(take_over(after(LEASE + TICK)), SwapResult::Applied);

    let renewal = |now| claimed(MINE).swap(Expect::HeldBy(token(MINE)), &renew(MINE), now);
    assert_eq!(renewal(after(LEASE)), SwapResult::Applied);
    assert_eq!(
        renewal(after(LEASE + TICK)),
        SwapResult::Conflict {
            current: claimed(MINE).get(after(LEASE + TICK))
        }
    );
}

#[test]
fn unknown_for_requires_minimum_age() {
    let settle = LEASE * 2;
    // The age starts at lease expiry for a claim, and at the last write for an unknown record.
    for (slot, since) in [(claimed(OTHER), LEASE), (unknown(OTHER), Duration::ZERO)] {
        let take_over = |now| {
            slot.clone().swap(
                Expect::UnknownFor(token(OTHER), settle),
                &claim_write(MINE),
                now,
            )
        };
        let early = after(since + settle - TICK);
        assert_eq!(
            take_over(early),
            SwapResult::Conflict {
                current: slot.get(early)
            }
        );
        assert_eq!(take_over(after(since + settle)), SwapResult::Applied);
        let wrong_token = slot.clone().swap(
            Expect::UnknownFor(token(MINE), settle),
            &claim_write(MINE),
            after(since + settle),
        );
        assert_eq!(
            wrong_token,
            SwapResult::Conflict {
                current: slot.get(after(since + settle))
            }
        );
        // `UnknownFor` allows only a takeover.
        for write in [
            renew(OTHER),
            complete(OTHER),
            mark_unknown(OTHER),
            Write::Delete,
        ] {
            let result = slot.clone().swap(
                Expect::UnknownFor(token(OTHER), settle),
                &write,
                after(since + settle),
            );
            assert_eq!(
                result,
                SwapResult::Conflict {
                    current: slot.get(after(since + settle))
                }
            );
        }
    }
    // Marking the record unknown resets the age, even if the lease expired earlier.
    let mut slot = claimed(OTHER);
    let late = after(LEASE + settle);
    assert_eq!(
        slot.swap(Expect::HeldBy(token(OTHER)), &mark_unknown(OTHER), late),
        SwapResult::Applied
    );
    let conflict = SwapResult::Conflict {
        current: slot.get(late),
    };
    assert_eq!(
        slot.swap(
            Expect::UnknownFor(token(OTHER), settle),
            &claim_write(MINE),
            late
        ),
        conflict
    );
    // Live, completed and absent records never match, even with a minimum age of zero.
    for slot in [claimed(OTHER), completed(OTHER), RecordSlot::default()] {
        let result = slot.clone().swap(
            Expect::UnknownFor(token(OTHER), Duration::ZERO),
            &claim_write(MINE),
            after(LEASE),
        );
        assert_eq!(
            result,
            SwapResult::Conflict {
                current: slot.get(after(LEASE))
            }
        );
    }
}

#[test]
fn expired_lease_does_not_free_key() {
    for now in [
        after(LEASE + TICK),
        after(LEASE * 100),
        after(RETENTION - TICK),
    ] {
        let mut slot = claimed(OTHER);
        let current = slot.get(now);
        assert_eq!(
            slot.swap(Expect::Absent, &claim_write(MINE), now),
            SwapResult::Conflict { current }
        );
    }
}

#[test]
fn renewal_restarts_lease_and_retention() {
    let mut slot = claimed(MINE);
    let renewed = after(LEASE);
    assert_eq!(
        slot.swap(Expect::HeldBy(token(MINE)), &renew(MINE), renewed),
        SwapResult::Applied
    );
    let lease_end = StoreTime(renewed.0 + LEASE);
    assert!(!slot.get(lease_end).expect("the claim").is_outcome_unknown());
    assert!(
        slot.get(StoreTime(lease_end.0 + TICK))
            .expect("the claim")
            .is_outcome_unknown()
    );
    assert!(slot.get(after(RETENTION)).is_some());
    assert_eq!(slot.get(StoreTime(renewed.0 + RETENTION)), None);
}

#[test]
fn state_change_restarts_retention() {
    let finished = after(RETENTION - TICK);
    for write in [complete(MINE), mark_unknown(MINE)] {
        let mut slot = claimed(MINE);
        assert_eq!(
            slot.swap(Expect::HeldBy(token(MINE)), &write, finished),
            SwapResult::Applied
        );
        assert!(slot.get(StoreTime(finished.0 + RETENTION - TICK)).is_some());
        assert_eq!(slot.get(StoreTime(finished.0 + RETENTION)), None);
    }
}

#[test]
fn replays_and_repeated_completions_do_not_extend_retention() {
    let mut slot = completed(MINE);
    let before = slot.clone();
    for minutes in 1..100 {
        let now = after(Duration::from_secs(60 * minutes));
        let current = slot.get(now);
        assert_eq!(
            current.as_ref().map(|current| current.idle),
            Some(Duration::from_secs(60 * minutes))
        );
        assert_eq!(
            slot.swap(Expect::Absent, &claim_write(OTHER), now),
            SwapResult::Conflict { current }
        );
        assert_eq!(
            slot.swap(Expect::HeldBy(token(MINE)), &complete(MINE), now),
            SwapResult::Applied
        );
    }
    assert_eq!(slot, before);
    assert_eq!(slot.get(after(RETENTION)), None);
}

#[test]
fn record_uses_its_own_lease_and_retention() {
    let mut long = claim(OTHER);
    long.request.lease = LEASE * 10;
    long.request.retention = RETENTION * 7;
    let slot = RecordSlot::new(long.record(State::Claimed), START);
    assert!(
        !slot
            .get(after(LEASE * 10))
            .expect("the claim")
            .is_outcome_unknown()
    );
    assert!(slot.get(after(RETENTION)).is_some());
    assert_eq!(slot.get(after(RETENTION * 7)), None);
}

#[test]
fn clock_going_backwards_expires_nothing() {
    let slot = claimed(OTHER);
    let current = slot.get(StoreTime(Duration::ZERO)).expect("the claim");
    assert_eq!(current.idle, Duration::ZERO);
    assert!(!current.is_outcome_unknown());
}

#[test]
fn holder_cannot_overwrite_completion() {
    let mut slot = completed(MINE);
    let before = slot.clone();
    let other_response = claim(MINE).finish(Disposition::Complete(response(99)));
    assert_eq!(
        slot.swap(Expect::HeldBy(token(MINE)), &other_response, after(TICK)),
        SwapResult::Applied
    );
    assert_eq!(slot, before);
}

#[test]
fn only_holder_can_overwrite_unknown_reason() {
    let mut slot = slot_with(&Write::MarkUnknown(
        claim(MINE).record(State::Claimed).with_lease_expired(),
    ));
    let stored = Some(response(MINE));
    let reason = UnknownReason::UpstreamStatus(StatusCode::BAD_GATEWAY);
    let own = claim(MINE).finish(Disposition::Unknown {
        reason,
        response: stored.clone(),
    });
    assert_eq!(
        slot.swap(Expect::HeldBy(token(MINE)), &own, START),
        SwapResult::Applied
    );
    let current = slot.get(START);
    let mark_expired = Write::MarkUnknown(claim(MINE).record(State::Claimed).with_lease_expired());
    assert_eq!(
        slot.swap(Expect::OutcomeUnknown(token(MINE)), &mark_expired, START),
        SwapResult::Conflict { current }
    );
    assert_eq!(
        state(&slot),
        Some(State::Unknown {
            reason,
            response: stored
        })
    );
}

// Random sequences of writes

/// A delay followed by a swap.
#[derive(Clone, Debug)]
struct Step {
    elapsed: Duration,
    expect: Expect,
    write: Write,
}

fn any_expect() -> impl Strategy<Value = Expect> {
    (0..6_u8, 1..4_u8).prop_map(|(kind, owner)| match kind {
        0 => Expect::Absent,
        1 => Expect::HeldBy(token(owner)),
        2 => Expect::OutcomeUnknown(token(owner)),
        3 => Expect::UnknownFor(token(owner), LEASE / 3),
        4 => Expect::Unreadable,
        _ => Expect::AnyState(token(owner)),
    })
}

/// Generates realistic swaps: the written record has the expected token, except in a takeover or
/// restore.
fn any_step() -> impl Strategy<Value = Step> {
    let elapsed = prop_oneof![
        4 => Just(Duration::ZERO),
        3 => Just(LEASE / 3),
        2 => Just(LEASE),
        2 => Just(LEASE + TICK),
        1 => Just(RETENTION - TICK),
        1 => Just(RETENTION),
    ];
    (elapsed, any_expect(), 0..6_u8, 1..4_u8).prop_map(|(elapsed, expect, kind, owner)| {
        let owner = match (expect, kind) {
            (Expect::HeldBy(token) | Expect::AnyState(token), _) => token.0[0],
            (Expect::OutcomeUnknown(token) | Expect::UnknownFor(token, _), 1..) => token.0[0],
            (Expect::OutcomeUnknown(_) | Expect::UnknownFor(..), 0)
            | (Expect::Absent | Expect::Unreadable, _) => owner,
        };
        let write = match kind {
            0 => claim_write(owner),
            1 => renew(owner),
            2 => complete(owner),
            3 => mark_unknown(owner),
            4 => restore(owner % 3 + 1),
            _ => Write::Delete,
        };
        Step {
            elapsed,
            expect,
            write,
        }
    })
}

fn is_operator_delete(step: &Step) -> bool {
    matches!(
        (step.expect, &step.write),
        (Expect::AnyState(_), Write::Delete)
    )
}

/// Returns the writer's own token, if the step creates a claim or is made by a claim holder.
fn writer_token(step: &Step) -> Option<ClaimToken> {
    match step.expect {
        Expect::HeldBy(token) => Some(token),
        Expect::Absent => step.write.record().map(|record| record.token),
        Expect::OutcomeUnknown(_)
        | Expect::UnknownFor(..)
        | Expect::AnyState(_)
        | Expect::Unreadable => None,
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, ..ProptestConfig::default() })]

    #[test]
    fn random_histories_preserve_invariants(steps in prop::collection::vec(any_step(), 1..40)) {
        let mut slot = RecordSlot::default();
        let mut now = START;
        for step in steps {
            now = StoreTime(now.0 + step.elapsed);
            let before = slot.clone();
            let current = before.get(now);
            let result = slot.swap(step.expect, &step.write.clone(), now);

            // The slot contains the written record unless the swap conflicted or was a no-op.
            let unchanged = matches!(result, SwapResult::Applied) && slot == before && slot != RecordSlot::default();
            match &result {
                SwapResult::Conflict { current: reported } => {
                    prop_assert_eq!(&slot, &before);
                    prop_assert_eq!(reported, &current);
                }
                SwapResult::Recreated => prop_assert!(current.is_none()),
                SwapResult::Applied if unchanged => {}
                SwapResult::Applied => {
                    let written = step.write.record().map(|record| (record.clone(), now));
                    prop_assert_eq!(&slot.entry, &written);
                }
            }
            let Some(current) = current else { continue };
            let old_record = &current.record;

            // Only expiry or an operator's release removes a completed record.
            if matches!(old_record.state, State::Completed(_)) && !is_operator_delete(&step) {
                prop_assert_eq!(&slot, &before);
            }
            // A superseded or unsuccessful token cannot change another token's record.
            if writer_token(&step).is_some_and(|writer_token| writer_token != old_record.token) {
                prop_assert_eq!(&slot, &before);
            }
            // Only its holder or an operator can change a live claim.
            if matches!(old_record.state, State::Claimed) && !current.is_outcome_unknown() && slot != before {
                prop_assert!(step.expect == Expect::HeldBy(old_record.token) || is_operator_delete(&step));
            }
            // `UnknownFor` enforces its minimum age.
            if let (Expect::UnknownFor(_, min_age), true) = (step.expect, slot != before) {
                prop_assert!(current.unknown_for().is_some_and(|time| time >= min_age));
                prop_assert!(matches!(step.write, Write::Claim(_)));
            }
            // A renewal never turns an unknown outcome back into a live claim.
            if current.is_outcome_unknown() && matches!(step.write, Write::Renew(_)) {
                prop_assert_eq!(&slot, &before);
            }
        }
    }
}

#[test]
fn only_matching_claim_and_late_completion_need_response() {
    let written = |write: &Write| write.record().expect("a write with a record").clone();
    let same = |owner| Record {
        fingerprint: claim(MINE).fingerprint,
        caller: claim(MINE).caller,
        ..written(&complete(owner))
    };
    let found = same(OTHER);
    assert!(
        claim_write(MINE).needs_response(&found),
        "needed for replay"
    );
    assert!(
        complete(MINE).needs_response(&found),
        "needed for comparison with an operator's resolution"
    );
    for write in [renew(MINE), mark_unknown(MINE), Write::Delete] {
        assert!(!write.needs_response(&found), "{write:?}");
    }
    for write in [claim_write(MINE), complete(MINE)] {
        assert!(
            !write.needs_response(&same(MINE)),
            "the writer's own record: {write:?}"
        );
        assert!(
            !write.needs_response(&written(&claim_write(OTHER)))
                && !write.needs_response(&written(&mark_unknown(OTHER))),
            "{write:?}"
        );
    }
    let another = Record {
        fingerprint: crate::idempotency::Fingerprint([0xFF; 32]),
        ..found.clone()
    };
    assert!(
        !claim_write(MINE).needs_response(&another),
        "another request"
    );
    let another = Record {
        caller: crate::idempotency::CallerTag([0xFF; 32]),
        ..found
    };
    assert!(
        !claim_write(MINE).needs_response(&another),
        "another caller"
    );
}

#[test]
fn cancellation_completes_only_its_own_existing_claim() {
    let cancel = claim(MINE).finish(Disposition::Complete(StoredResponse::cancellation()));
    let apply =
        |mut slot: RecordSlot, idle| slot.swap(Expect::HeldBy(token(MINE)), &cancel, after(idle));

    assert_eq!(apply(claimed(MINE), TICK), SwapResult::Applied);
    assert_eq!(apply(claimed(MINE), LEASE + TICK), SwapResult::Applied);
    assert_eq!(apply(unknown(MINE), TICK), SwapResult::Applied);

    let missing = SwapResult::Conflict { current: None };
    assert_eq!(apply(RecordSlot::default(), TICK), missing);
    assert_eq!(apply(claimed(MINE), RETENTION), missing);
    assert!(matches!(
        apply(claimed(OTHER), TICK),
        SwapResult::Conflict { .. }
    ));
}
