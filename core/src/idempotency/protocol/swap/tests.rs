//! Tests for `RecordSlot::swap`: single transitions, the full transition table, timing, and
//! invariants over random sequences of writes.

use std::{sync::LazyLock, time::Duration};

use bytes::Bytes;
use http::StatusCode;
use proptest::{prelude::*, sample::select, test_runner::TestCaseResult};

use super::*;
use crate::idempotency::{
    CallerTag, Claim, Disposition, Fingerprint, Policy, StoredBody, UnknownReason, samples,
};

const LEASE: Duration = Duration::from_secs(30);
const RETENTION: Duration = Duration::from_secs(24 * 3600);
const TICK: Duration = Duration::from_nanos(1);

/// The time of the first write. It is not zero, so that arithmetic mistakes are not masked.
const START: StoreTime = StoreTime(Duration::from_secs(1_000));

// The owners of claims. Each is the byte that its token repeats.
const MINE: u8 = 1;
const OTHER: u8 = 2;
const THIRD: u8 = 3;

fn after(elapsed: Duration) -> StoreTime {
    StoreTime(START.0 + elapsed)
}

fn claim(owner: u8) -> Claim {
    // The policy is cached, because building it would dominate the run time of the property test.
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

fn held_by(owner: u8) -> Expect {
    Expect::HeldBy(token(owner))
}

fn outcome_unknown(owner: u8) -> Expect {
    Expect::OutcomeUnknown(token(owner))
}

fn any_state(owner: u8) -> Expect {
    Expect::AnyState(token(owner))
}

fn acquire(owner: u8) -> Write {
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

/// Returns the `Write::Restore` with which `MINE` releases a takeover. It puts back the record of
/// `owner`, which the takeover replaced.
fn restore(owner: u8) -> Write {
    let takeover = takeover_of(claim(owner).record(State::Claimed));
    takeover.finish(Disposition::Release)
}

fn takeover_of(previous: Record) -> Claim {
    Claim {
        previous: Some(Box::new(previous)),
        ..claim(MINE)
    }
}

fn record_of(write: &Write) -> Record {
    write.record().expect("a write with a record").clone()
}

// Slots that were last written at `START`

fn slot_with(write: &Write) -> RecordSlot {
    RecordSlot::new(record_of(write), START)
}

fn claimed(owner: u8) -> RecordSlot {
    slot_with(&acquire(owner))
}

fn completed(owner: u8) -> RecordSlot {
    slot_with(&complete(owner))
}

fn unknown(owner: u8) -> RecordSlot {
    slot_with(&mark_unknown(owner))
}

impl RecordSlot {
    #[track_caller]
    fn assert_applies(&mut self, expect: Expect, write: &Write, now: StoreTime) {
        let result = self.swap(expect, write, now);
        assert_eq!(result, SwapResult::Applied, "{expect:?} {write:?}");
    }

    /// Asserts that the swap reports a conflict with the current record, and changes nothing.
    #[track_caller]
    fn assert_conflicts(&self, expect: Expect, write: &Write, now: StoreTime) {
        let conflict = SwapResult::Conflict {
            current: self.get(now),
        };

        let mut slot = self.clone();
        let result = slot.swap(expect, write, now);

        assert_eq!(result, conflict, "{expect:?} {write:?}");
        assert_eq!(&slot, self, "{expect:?} {write:?}");
    }

    fn state(&self) -> &State {
        let (record, _) = self.entry.as_ref().expect("a record");
        &record.state
    }

    fn is_outcome_unknown_at(&self, now: StoreTime) -> bool {
        self.get(now).expect("a record").is_outcome_unknown()
    }
}

// Single transitions

#[test]
fn absent_record_can_be_claimed() {
    let mut slot = RecordSlot::default();

    slot.assert_applies(Expect::Absent, &acquire(MINE), START);

    let expected = claim(MINE).record(State::Claimed);
    assert_eq!(slot, RecordSlot::new(expected, START));
}

#[test]
fn holder_renews_live_claim() {
    let mut slot = claimed(MINE);
    let now = after(LEASE / 3);

    slot.assert_applies(held_by(MINE), &renew(MINE), now);

    let expected = claim(MINE).record(State::Claimed);
    assert_eq!(slot, RecordSlot::new(expected, now));
}

#[test]
fn holder_releases_claim() {
    let mut slot = claimed(MINE);
    let release = claim(MINE).finish(Disposition::Release);

    slot.assert_applies(held_by(MINE), &release, START);

    assert_eq!(slot, RecordSlot::default());
}

#[test]
fn holder_completes_claim() {
    let mut slot = claimed(MINE);
    let now = after(TICK);

    slot.assert_applies(held_by(MINE), &complete(MINE), now);

    let expected = claim(MINE).record(State::Completed(response(MINE)));
    assert_eq!(slot, RecordSlot::new(expected, now));
}

#[test]
fn lost_response_marks_claim_unknown() {
    let mut slot = claimed(MINE);
    let now = after(TICK);

    slot.assert_applies(held_by(MINE), &mark_unknown(MINE), now);

    let expected = claim(MINE).record(State::Unknown {
        reason: UnknownReason::ResponseLost,
        response: None,
    });
    assert_eq!(slot, RecordSlot::new(expected, now));
}

#[test]
fn any_instance_can_mark_expired_lease_unknown() {
    let mut slot = claimed(OTHER);
    let now = after(LEASE + TICK);
    let current = slot.get(now).expect("the record outlasts its lease");

    let mark_expired = Write::MarkUnknown(current.record.with_lease_expired());
    slot.assert_applies(outcome_unknown(OTHER), &mark_expired, now);

    let expected = claim(OTHER).record(State::Unknown {
        reason: UnknownReason::LeaseExpired,
        response: None,
    });
    assert_eq!(slot, RecordSlot::new(expected, now));
}

#[test]
fn late_response_completes_expired_claim() {
    let mut slot = claimed(MINE);

    slot.assert_applies(held_by(MINE), &complete(MINE), after(LEASE + TICK));

    assert_eq!(slot.state(), &State::Completed(response(MINE)));
}

#[test]
fn late_response_completes_unknown_record() {
    let mut slot = unknown(MINE);

    slot.assert_applies(held_by(MINE), &complete(MINE), after(LEASE * 5));

    assert_eq!(slot.state(), &State::Completed(response(MINE)));
}

#[test]
fn operator_completes_unknown_record() {
    let mut slot = unknown(OTHER);

    slot.assert_applies(outcome_unknown(OTHER), &complete(OTHER), START);

    assert_eq!(slot.state(), &State::Completed(response(OTHER)));
}

#[test]
fn holder_or_operator_deletes_unknown_record() {
    for expect in [held_by(MINE), outcome_unknown(MINE), any_state(MINE)] {
        let mut slot = unknown(MINE);

        slot.assert_applies(expect, &Write::Delete, START);

        assert_eq!(slot.entry, None, "{expect:?}");
    }
}

#[test]
fn expired_claim_and_unknown_record_can_be_taken_over() {
    for (mut slot, now) in [
        (claimed(OTHER), after(LEASE + TICK)),
        (unknown(OTHER), START),
    ] {
        slot.assert_applies(outcome_unknown(OTHER), &acquire(MINE), now);

        let expected = claim(MINE).record(State::Claimed);
        assert_eq!(slot.entry, Some((expected, now)));
    }
}

#[test]
fn second_takeover_conflicts() {
    let mut slot = unknown(OTHER);

    slot.assert_applies(outcome_unknown(OTHER), &acquire(MINE), START);
    slot.assert_conflicts(outcome_unknown(OTHER), &acquire(THIRD), START);

    assert_eq!(slot.entry, claimed(MINE).entry);
}

#[test]
fn aborted_takeover_restores_previous_record() {
    let now = after(LEASE + TICK);
    let expired_claim = claim(OTHER).record(State::Claimed);
    let bad_gateway = claim(OTHER).record(State::Unknown {
        reason: UnknownReason::UpstreamStatus(StatusCode::BAD_GATEWAY),
        response: Some(response(OTHER)),
    });

    // `with_lease_expired` turns a claim into the state `Unknown`. Restoring the claim unchanged
    // would restart its lease.
    for (previous, restored) in [
        (expired_claim.clone(), expired_claim.with_lease_expired()),
        (bad_gateway.clone(), bad_gateway),
    ] {
        let mut slot = RecordSlot::new(previous.clone(), START);
        let takeover = takeover_of(previous);
        slot.assert_applies(outcome_unknown(OTHER), &takeover.acquire(), now);

        let release = takeover.release();
        assert!(release.is_release());
        slot.assert_applies(held_by(MINE), &release, now);
        assert_eq!(slot.entry, Some((restored, now)));

        // Repeating the release conflicts with the restored record.
        slot.assert_conflicts(held_by(MINE), &release, now);
        assert!(release.is_already_released(slot.get(now).as_ref()));

        // The original claim holder can still store its outcome.
        slot.assert_applies(held_by(OTHER), &complete(OTHER), now);
    }
}

#[test]
fn release_is_needed_until_the_record_is_gone_or_restored() {
    let mine = claimed(MINE).get(START);
    let other = claimed(OTHER).get(START);

    let delete = Write::Delete;
    assert!(delete.is_release());
    assert!(delete.is_already_released(None));
    assert!(!delete.is_already_released(mine.as_ref()));
    assert!(!delete.is_already_released(other.as_ref()));

    let restore_other = restore(OTHER);
    assert!(restore_other.is_release());
    assert!(restore_other.is_already_released(None));
    assert!(!restore_other.is_already_released(mine.as_ref()));
    assert!(restore_other.is_already_released(other.as_ref()));

    for write in [renew(MINE), complete(MINE), mark_unknown(MINE)] {
        assert!(!write.is_release(), "{write:?}");
        for current in [None, mine.as_ref(), other.as_ref()] {
            assert!(!write.is_already_released(current), "{write:?}");
        }
    }
}

#[test]
fn response_size_is_zero_without_a_response() {
    // The test response has no headers, and a body of one byte.
    assert_eq!(complete(MINE).response_size(), 1);
    assert_eq!(mark_unknown(MINE).response_size(), 0);
    assert_eq!(Write::Delete.response_size(), 0);
}

#[test]
fn only_matching_claim_and_late_completion_need_response() {
    let completed_by_other = record_of(&complete(OTHER));

    // A retry replays the stored response. A former holder that finishes late compares its own
    // response with it.
    for write in [acquire(MINE), complete(MINE)] {
        assert!(write.needs_response(&completed_by_other), "{write:?}");
    }
    for write in [renew(MINE), mark_unknown(MINE), Write::Delete] {
        assert!(!write.needs_response(&completed_by_other), "{write:?}");
    }

    // These are the writer's own record, and two records without a response.
    for current in [complete(MINE), acquire(OTHER), mark_unknown(OTHER)] {
        for write in [acquire(MINE), complete(MINE)] {
            assert!(!write.needs_response(&record_of(&current)), "{write:?}");
        }
    }

    let other_request = Record {
        fingerprint: Fingerprint([0xFF; 32]),
        ..completed_by_other.clone()
    };
    assert!(!acquire(MINE).needs_response(&other_request));

    let other_caller = Record {
        caller: CallerTag([0xFF; 32]),
        ..completed_by_other
    };
    assert!(!acquire(MINE).needs_response(&other_caller));
}

#[test]
fn refused_claim_needs_the_references_of_a_record_that_may_be_written_again() {
    let mut completed = record_of(&complete(OTHER));
    assert!(!acquire(MINE).needs_references(&completed));

    let cancelled = Record {
        state: State::Completed(StoredResponse::cancellation()),
        ..completed.clone()
    };
    completed.set_other_headers(samples::other_headers(9), Default::default());
    let (running, unknown) = (record_of(&acquire(OTHER)), record_of(&mark_unknown(OTHER)));

    for current in [cancelled, completed, running, unknown] {
        assert!(acquire(MINE).needs_references(&current), "{current:?}");
    }
}

#[test]
fn claims_and_outcomes_need_replication_and_only_claims_start_an_execution() {
    use WriteKind::*;

    for kind in [Claim, Takeover] {
        assert!(kind.needs_replication(), "{kind:?}");
        assert!(kind.starts_execution(), "{kind:?}");
    }
    for kind in [Completion, MarkUnknown, MarkExpired, Resolution] {
        assert!(kind.needs_replication(), "{kind:?}");
        assert!(!kind.starts_execution(), "{kind:?}");
    }
    for kind in [Renewal, Release, Restore, OperatorRelease, Purge] {
        assert!(!kind.needs_replication(), "{kind:?}");
        assert!(!kind.starts_execution(), "{kind:?}");
    }
}

#[test]
fn only_operator_deletes_completed_record() {
    let mut slot = completed(MINE);
    for expect in [Expect::Absent, held_by(MINE), outcome_unknown(MINE)] {
        slot.assert_conflicts(expect, &Write::Delete, START);
    }

    slot.assert_applies(any_state(MINE), &Write::Delete, START);
    assert_eq!(slot.entry, None);
}

#[test]
fn holder_recreates_lost_record() {
    for write in [renew(MINE), complete(MINE), mark_unknown(MINE)] {
        let mut slot = RecordSlot::default();

        let result = slot.swap(held_by(MINE), &write, START);

        assert_eq!(result, SwapResult::Recreated);
        assert_eq!(slot, slot_with(&write));
    }
}

/// A repeated completion is reported as applied, but the first response stays.
#[test]
fn holder_cannot_overwrite_completion() {
    let mut slot = completed(MINE);
    let other_response = claim(MINE).finish(Disposition::Complete(response(OTHER)));

    slot.assert_applies(held_by(MINE), &other_response, after(TICK));

    assert_eq!(slot, completed(MINE));
}

#[test]
fn only_holder_can_overwrite_unknown_reason() {
    let expired = claim(MINE).record(State::Claimed).with_lease_expired();
    let mark_expired = Write::MarkUnknown(expired);
    let mut slot = slot_with(&mark_expired);

    let reason = UnknownReason::UpstreamStatus(StatusCode::BAD_GATEWAY);
    let response = Some(response(MINE));
    let own_outcome = claim(MINE).finish(Disposition::Unknown {
        reason,
        response: response.clone(),
    });
    slot.assert_applies(held_by(MINE), &own_outcome, START);
    slot.assert_conflicts(outcome_unknown(MINE), &mark_expired, START);

    assert_eq!(slot.state(), &State::Unknown { reason, response });
}

#[test]
fn cancellation_completes_only_its_own_existing_claim() {
    let cancel = claim(MINE).finish(Disposition::Complete(StoredResponse::cancellation()));

    claimed(MINE).assert_applies(held_by(MINE), &cancel, after(TICK));
    claimed(MINE).assert_applies(held_by(MINE), &cancel, after(LEASE + TICK));
    unknown(MINE).assert_applies(held_by(MINE), &cancel, after(TICK));

    RecordSlot::default().assert_conflicts(held_by(MINE), &cancel, after(TICK));
    claimed(MINE).assert_conflicts(held_by(MINE), &cancel, after(RETENTION));
    claimed(OTHER).assert_conflicts(held_by(MINE), &cancel, after(TICK));
}

// Full transition table

/// The expected result for each initial state (rows), precondition (columns) and write.
///
/// An "old" record is one whose retention has ended. "Mine" and "other" name the owner of the
/// record's token. All preconditions use the token `MINE`.
///
/// Each cell has one character for each of six writes: 1 is `Claim`, 2 `Renew`, 3 `Complete`,
/// 4 `MarkUnknown`, 5 `Delete` and 6 `Restore`. The character is the result:
///
/// - `A`: the write is applied.
/// - `+`: the record is recreated.
/// - `=`: the write is reported as applied, but the record is kept as it is.
/// - `.`: the write conflicts.
///
/// For example, `.+++..` under `HeldBy` says that `Renew`, `Complete` and `MarkUnknown` recreate
/// the record, and that the other three writes conflict.
///
/// The column `Unknown` is `Expect::OutcomeUnknown`. `UnknownFor` and `Unreadable` have tests of
/// their own.
#[rustfmt::skip]
const TABLE: [(&str, [&str; 5]); 15] = [
    //                             Absent    HeldBy    Unknown   AnyState  Completed
    //                             123456    123456    123456    123456    123456
    ("absent",                   ["A.....", ".+++..", "......", "......", "......"]),
    ("old claim, mine",          ["A.....", ".+++..", "......", "......", "......"]),
    ("old unknown, mine",        ["A.....", ".+++..", "......", "......", "......"]),
    ("old completed, mine",      ["A.....", ".+++..", "......", "......", "......"]),
    ("live lease, mine",         ["......", ".AAAAA", "......", "....A.", "......"]),
    ("expired lease, mine",      ["......", "..AAAA", "A.AAA.", "....A.", "......"]),
    ("unknown, mine",            ["......", "..AAAA", "A.A.A.", "....A.", "......"]),
    ("completed, mine",          ["......", "..=...", "......", "....A.", "A.A.A."]),
    ("old claim, other",         ["A.....", ".+++..", "......", "......", "......"]),
    ("old unknown, other",       ["A.....", ".+++..", "......", "......", "......"]),
    ("old completed, other",     ["A.....", ".+++..", "......", "......", "......"]),
    ("live lease, other",        ["......", "......", "......", "......", "......"]),
    ("expired lease, other",     ["......", "......", "......", "......", "......"]),
    ("unknown, other",           ["......", "......", "......", "......", "......"]),
    ("completed, other",         ["......", "......", "......", "......", "......"]),
];

struct Row {
    name: String,
    slot: RecordSlot,
    now: StoreTime,
}

fn table_rows() -> Vec<Row> {
    let mut rows = vec![Row {
        name: "absent".to_owned(),
        slot: RecordSlot::default(),
        now: START,
    }];

    for (owner_name, owner) in [("mine", MINE), ("other", OTHER)] {
        for (state_name, slot, now) in [
            ("old claim", claimed(owner), after(RETENTION)),
            ("old unknown", unknown(owner), after(RETENTION)),
            ("old completed", completed(owner), after(RETENTION)),
            ("live lease", claimed(owner), after(LEASE)),
            ("expired lease", claimed(owner), after(LEASE + TICK)),
            ("unknown", unknown(owner), after(LEASE)),
            ("completed", completed(owner), after(LEASE * 3)),
        ] {
            let name = format!("{state_name}, {owner_name}");
            rows.push(Row { name, slot, now });
        }
    }
    rows
}

fn table_writes() -> [Write; 6] {
    [
        acquire(MINE),
        renew(MINE),
        complete(MINE),
        mark_unknown(MINE),
        Write::Delete,
        restore(OTHER),
    ]
}

fn check_swap(row: &Row, expect: Expect, write: &Write, code: char) {
    let case = format!("{write:?} expecting {expect:?} on {}", row.name);
    let written = write.record().map(|record| (record.clone(), row.now));
    let unchanged = row.slot.entry.clone();
    let current = row.slot.get(row.now);

    let (expected_result, expected_entry) = match code {
        'A' => (SwapResult::Applied, written),
        '+' => (SwapResult::Recreated, written),
        '=' => (SwapResult::Applied, unchanged),
        '.' => (SwapResult::Conflict { current }, unchanged),
        other => panic!("invalid result code {other} in TABLE"),
    };

    // A write that ends someone else's claim leaves a tombstone for the precondition's token, which
    // is always `MINE` here. Marking an expired lease as unknown does not end the claim.
    let is_own_claim = matches!(expect, Expect::Absent | Expect::HeldBy(_));
    let only_marks_unknown = matches!(write, Write::MarkUnknown(_));
    let mut expected_tombstones = Vec::new();
    if code == 'A' && !is_own_claim && !only_marks_unknown {
        expected_tombstones.push(token(MINE));
    }

    let mut slot = row.slot.clone();
    let result = slot.swap(expect, write, row.now);

    assert_eq!(result, expected_result, "{case}");
    assert_eq!(slot.entry, expected_entry, "{case}");
    assert_eq!(slot.tombstones, expected_tombstones, "{case}");
}

#[test]
fn all_transitions_match_table() {
    let rows = table_rows();
    let writes = table_writes();
    let preconditions = [
        Expect::Absent,
        held_by(MINE),
        outcome_unknown(MINE),
        any_state(MINE),
        Expect::Completed(token(MINE)),
    ];
    assert_eq!(rows.len(), TABLE.len());

    let mut checked = 0;
    for (row, (name, columns)) in rows.iter().zip(TABLE) {
        assert_eq!(row.name, name);

        for (expect, codes) in preconditions.into_iter().zip(columns) {
            assert_eq!(codes.len(), writes.len());

            for (write, code) in writes.iter().zip(codes.chars()) {
                check_swap(row, expect, write, code);
                checked += 1;
            }
        }
    }
    assert_eq!(checked, 15 * 5 * 6);
}

#[test]
fn expect_unreadable_always_conflicts() {
    for row in table_rows() {
        for write in table_writes() {
            check_swap(&row, Expect::Unreadable, &write, '.');
        }
    }
}

// Timing

#[test]
fn record_expires_exactly_at_retention() {
    let slot = completed(MINE);

    let just_before = slot.get(after(RETENTION - TICK)).expect("the record");
    assert_eq!(just_before.idle, RETENTION - TICK);
    assert_eq!(slot.get(after(RETENTION)), None);
}

#[test]
fn expired_record_can_be_claimed() {
    for mut slot in [claimed(OTHER), unknown(OTHER), completed(OTHER)] {
        slot.assert_conflicts(Expect::Absent, &acquire(MINE), after(RETENTION - TICK));
        slot.assert_applies(Expect::Absent, &acquire(MINE), after(RETENTION));
    }
}

#[test]
fn lease_expires_strictly_after_its_duration() {
    let last_moment = after(LEASE);
    let expired = after(LEASE + TICK);

    assert!(!claimed(OTHER).is_outcome_unknown_at(last_moment));
    assert!(claimed(OTHER).is_outcome_unknown_at(expired));

    claimed(OTHER).assert_conflicts(outcome_unknown(OTHER), &acquire(MINE), last_moment);
    claimed(OTHER).assert_applies(outcome_unknown(OTHER), &acquire(MINE), expired);

    claimed(MINE).assert_applies(held_by(MINE), &renew(MINE), last_moment);
    claimed(MINE).assert_conflicts(held_by(MINE), &renew(MINE), expired);
}

#[test]
fn unknown_for_requires_minimum_age() {
    let min_age = LEASE * 2;
    let unknown_long_enough = Expect::UnknownFor(token(OTHER), min_age);
    let wrong_token = Expect::UnknownFor(token(MINE), min_age);

    // The age starts at lease expiry for a claim, and at the last write for an unknown record.
    for (mut slot, unknown_since) in [(claimed(OTHER), LEASE), (unknown(OTHER), Duration::ZERO)] {
        let too_early = after(unknown_since + min_age - TICK);
        let old_enough = after(unknown_since + min_age);

        slot.assert_conflicts(unknown_long_enough, &acquire(MINE), too_early);
        slot.assert_conflicts(wrong_token, &acquire(MINE), old_enough);

        // `UnknownFor` allows only a takeover.
        for write in [
            renew(OTHER),
            complete(OTHER),
            mark_unknown(OTHER),
            Write::Delete,
        ] {
            slot.assert_conflicts(unknown_long_enough, &write, old_enough);
        }
        slot.assert_applies(unknown_long_enough, &acquire(MINE), old_enough);
    }

    // Marking the record unknown resets the age, even if the lease expired earlier.
    let mut slot = claimed(OTHER);
    let late = after(LEASE + min_age);
    slot.assert_applies(held_by(OTHER), &mark_unknown(OTHER), late);
    slot.assert_conflicts(unknown_long_enough, &acquire(MINE), late);

    // Live, completed and absent records never match, even with a minimum age of zero.
    let any_age = Expect::UnknownFor(token(OTHER), Duration::ZERO);
    for slot in [claimed(OTHER), completed(OTHER), RecordSlot::default()] {
        slot.assert_conflicts(any_age, &acquire(MINE), after(LEASE));
    }
}

#[test]
fn expired_lease_does_not_free_key() {
    for idle in [LEASE + TICK, LEASE * 100, RETENTION - TICK] {
        claimed(OTHER).assert_conflicts(Expect::Absent, &acquire(MINE), after(idle));
    }
}

#[test]
fn renewal_restarts_lease_and_retention() {
    let mut slot = claimed(MINE);
    let renewed = LEASE;

    slot.assert_applies(held_by(MINE), &renew(MINE), after(renewed));

    assert!(!slot.is_outcome_unknown_at(after(renewed + LEASE)));
    assert!(slot.is_outcome_unknown_at(after(renewed + LEASE + TICK)));
    assert!(slot.get(after(RETENTION)).is_some());
    assert_eq!(slot.get(after(renewed + RETENTION)), None);
}

#[test]
fn state_change_restarts_retention() {
    let finished = RETENTION - TICK;

    for write in [complete(MINE), mark_unknown(MINE)] {
        let mut slot = claimed(MINE);

        slot.assert_applies(held_by(MINE), &write, after(finished));

        assert!(slot.get(after(finished + RETENTION - TICK)).is_some());
        assert_eq!(slot.get(after(finished + RETENTION)), None);
    }
}

#[test]
fn replays_and_repeated_completions_do_not_extend_retention() {
    let mut slot = completed(MINE);

    for minutes in 1..100 {
        let idle = Duration::from_secs(60 * minutes);
        let now = after(idle);
        assert_eq!(slot.get(now).expect("the record").idle, idle);

        slot.assert_conflicts(Expect::Absent, &acquire(OTHER), now);
        slot.assert_applies(held_by(MINE), &complete(MINE), now);
    }

    assert_eq!(slot, completed(MINE));
    assert_eq!(slot.get(after(RETENTION)), None);
}

#[test]
fn record_uses_its_own_lease_and_retention() {
    let mut long = claim(OTHER);
    long.request.lease = LEASE * 10;
    long.request.retention = RETENTION * 7;
    let slot = slot_with(&long.acquire());

    assert!(!slot.is_outcome_unknown_at(after(LEASE * 10)));
    assert!(slot.get(after(RETENTION)).is_some());
    assert_eq!(slot.get(after(RETENTION * 7)), None);
}

#[test]
fn clock_going_backwards_expires_nothing() {
    let before_start = StoreTime(Duration::ZERO);

    let current = claimed(OTHER).get(before_start).expect("the claim");

    assert_eq!(current.idle, Duration::ZERO);
    assert!(!current.is_outcome_unknown());
}

// Random sequences of writes

#[derive(Clone, Debug)]
struct Step {
    elapsed: Duration,
    expect: Expect,
    write: Write,
}

impl Step {
    fn is_operator_delete(&self) -> bool {
        matches!(self.expect, Expect::AnyState(_)) && self.write == Write::Delete
    }

    /// Returns the writer's own token, if the step creates a claim or is made by a claim holder.
    fn writer_token(&self) -> Option<ClaimToken> {
        match self.expect {
            Expect::HeldBy(token) => Some(token),
            Expect::Absent => self.write.record().map(|record| record.token),
            Expect::OutcomeUnknown(_)
            | Expect::UnknownFor(..)
            | Expect::Completed(_)
            | Expect::AnyState(_)
            | Expect::Unreadable => None,
        }
    }
}

fn any_expect() -> impl Strategy<Value = Expect> {
    let mut preconditions = Vec::new();
    for owner in MINE..=THIRD {
        preconditions.extend([
            Expect::Absent,
            held_by(owner),
            outcome_unknown(owner),
            Expect::UnknownFor(token(owner), LEASE / 3),
            Expect::Completed(token(owner)),
            any_state(owner),
            Expect::Unreadable,
        ]);
    }
    select(preconditions)
}

/// Returns one write of each kind, with the owner that a real writer would use with `expect`.
///
/// That is usually the owner of the token in `expect`. It is `newcomer` if `expect` has no token,
/// and for the claim of a takeover.
fn realistic_writes(expect: Expect, newcomer: u8) -> [Write; 6] {
    let holder = match expect.token() {
        Some(ClaimToken([owner, ..])) => owner,
        None => newcomer,
    };
    let is_takeover = matches!(
        expect,
        Expect::OutcomeUnknown(_) | Expect::UnknownFor(..) | Expect::Completed(_)
    );
    let claimant = if is_takeover { newcomer } else { holder };
    // A restore puts back the record of another owner. Any other will do, so this takes the next.
    let previous_holder = if holder == THIRD { MINE } else { holder + 1 };

    [
        acquire(claimant),
        renew(holder),
        complete(holder),
        mark_unknown(holder),
        restore(previous_holder),
        Write::Delete,
    ]
}

prop_compose! {
    fn any_step()(
        elapsed in prop_oneof![
            4 => Just(Duration::ZERO),
            3 => Just(LEASE / 3),
            2 => Just(LEASE),
            2 => Just(LEASE + TICK),
            1 => Just(RETENTION - TICK),
            1 => Just(RETENTION),
        ],
        expect in any_expect(),
        newcomer in MINE..=THIRD,
        choice in any::<prop::sample::Index>(),
    ) -> Step {
        let write = choice.get(&realistic_writes(expect, newcomer)).clone();
        Step { elapsed, expect, write }
    }
}

fn check_step(slot: &mut RecordSlot, step: &Step, now: StoreTime) -> TestCaseResult {
    let before = slot.clone();
    let current = before.get(now);

    let result = slot.swap(step.expect, &step.write, now);
    let has_changed = *slot != before;

    match result {
        SwapResult::Conflict { current: reported } => {
            prop_assert!(!has_changed);
            prop_assert_eq!(&reported, &current);
        }
        SwapResult::Recreated => prop_assert!(current.is_none()),
        // A repeated completion is reported as applied, but changes nothing. That cannot happen in
        // an empty slot, which is left to the next arm.
        SwapResult::Applied if !has_changed && before != RecordSlot::default() => {}
        SwapResult::Applied => {
            let written = step.write.record().map(|record| (record.clone(), now));
            prop_assert_eq!(&slot.entry, &written);
        }
    }

    if has_changed && let Some(replaced) = current {
        check_replacement(step, &replaced)?;
    }
    Ok(())
}

/// Checks that `step` was entitled to overwrite or delete a record.
fn check_replacement(step: &Step, replaced: &StoredRecord) -> TestCaseResult {
    let record = &replaced.record;

    // Only expiry, an operator or the end of its window removes a completed record.
    if record.state.is_completed() {
        prop_assert!(step.is_operator_delete() || step.expect == Expect::Completed(record.token));
    }

    // A holder changes only its own record, and a new claim never overwrites another's.
    if let Some(writer_token) = step.writer_token() {
        prop_assert_eq!(writer_token, record.token);
    }

    // Only its holder or an operator can change a live claim.
    if record.state == State::Claimed && !replaced.is_outcome_unknown() {
        prop_assert!(step.expect == Expect::HeldBy(record.token) || step.is_operator_delete());
    }

    if let Expect::UnknownFor(_, min_age) = step.expect {
        prop_assert!(replaced.unknown_for().is_some_and(|age| age >= min_age));
        prop_assert!(matches!(step.write, Write::Claim(_)));
    }

    // A renewal never turns an unknown outcome back into a live claim.
    if let Write::Renew(_) = step.write {
        prop_assert!(!replaced.is_outcome_unknown());
    }

    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, ..ProptestConfig::default() })]

    #[test]
    fn random_histories_preserve_invariants(steps in prop::collection::vec(any_step(), 1..40)) {
        let mut slot = RecordSlot::default();
        let mut now = START;

        for step in steps {
            now = StoreTime(now.0 + step.elapsed);
            check_step(&mut slot, &step, now)?;
        }
    }
}

/// The Redis scripts and the SQL function compare these names, and the embedded store writes them.
#[test]
fn phase_names_are_stable_across_versions() {
    for (phase, name) in [
        (RecordPhase::Absent, "absent"),
        (RecordPhase::Released, "released"),
        (RecordPhase::Running, "running"),
        (RecordPhase::LeaseExpired, "lease_expired"),
        (RecordPhase::Unknown, "unknown"),
        (RecordPhase::Completed, "completed"),
    ] {
        assert_eq!(<&str>::from(phase), name);
    }
}
