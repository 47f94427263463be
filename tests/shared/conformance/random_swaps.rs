//! Applies random swaps to each store and to the `RecordSlot` model, and compares the results.
//!
//! Each step advances real time by a few milliseconds and model time by an hour. Leases and
//! retentions last either one millisecond or 1,000 hours, so they expire at the same step on both
//! clocks.

use std::collections::HashMap;

use oncegate_core::idempotency::{Record, RecordSlot, State, StoreTime};

use super::*;

store_tests! {
    random_swaps_match_the_model,
}

store_tests!(encrypted: random_swaps_match_the_model);
store_tests!(cluster: random_swaps_match_the_model);

const MIN_STEPS: u32 = 300;
/// With an unlucky seed, the test continues up to this many steps until every kind of result has
/// occurred.
const MAX_STEPS: u32 = 3000;
/// Long enough for a one-millisecond lease to expire on a clock with millisecond resolution.
const STEP_DELAY: Duration = Duration::from_millis(3);

/// A seeded xorshift64* generator.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 33) % limit
    }

    fn chance(&mut self, one_in: u64) -> bool {
        self.below(one_in) == 0
    }

    fn record(&mut self, number: u64, owner: u8) -> Claim {
        let brief = Duration::from_millis(1);
        let mut claim = claim(number, owner);
        claim.request.lease = if self.chance(3) { brief } else { 1000 * HOUR };
        claim.request.retention = if self.chance(12) { brief } else { 1000 * HOUR };
        claim
    }

    fn swap(&mut self, step: u32) -> (RecordId, Expect, Write) {
        // Records tend to end up completed, so move to new ones every 20 steps.
        let number = u64::from(step / 20) * 3 + self.below(3);
        let owner = u8::try_from(self.below(3)).unwrap() + 1;
        let claim = self.record(number, owner);
        // Usually expect the writer's own token, and sometimes another.
        let expected = if self.chance(3) {
            token(u8::try_from(self.below(3)).unwrap() + 1)
        } else {
            claim.token
        };
        let expect = match self.below(10) {
            0 | 1 => Expect::Absent,
            2..=4 => Expect::HeldBy(expected),
            5 => Expect::OutcomeUnknown(expected),
            // Either already elapsed or never reached, on both clocks.
            6 => Expect::UnknownFor(
                expected,
                if self.chance(2) {
                    Duration::ZERO
                } else {
                    900 * HOUR
                },
            ),
            7 | 8 => Expect::Completed(expected),
            _ if self.chance(4) => Expect::Unreadable,
            _ => Expect::AnyState(expected),
        };
        let write = match self.below(11) {
            0..=3 => claim.acquire(),
            4 | 5 => claim.renew(),
            6 => complete(&claim, self.below(1000).to_string()),
            7 | 8 => mark_unknown(&claim),
            9 => Write::Restore(claim.record(State::Claimed).with_lease_expired()),
            _ => Write::Delete,
        };
        (claim.id, expect, write)
    }
}

/// Returns the parts of a swap result that must match. The record's age is excluded.
fn comparable(swapped: &SwapResult) -> (&'static str, Option<(&Record, bool)>) {
    match swapped {
        SwapResult::Applied => ("done", None),
        SwapResult::Recreated => ("recreated", None),
        SwapResult::Conflict { current: stored } => {
            // Stores need not report the age of a completed record.
            (
                "refused",
                stored
                    .as_ref()
                    .map(|stored| (&stored.record, stored.is_outcome_unknown())),
            )
        }
    }
}

async fn random_swaps_match_the_model(store: Instances) {
    let seed = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap()
        .as_nanos() as u64
        | 1;

    println!("seed: {seed}");
    let mut random = Random(seed);
    let mut slots: HashMap<RecordId, RecordSlot> = HashMap::new();
    let mut coverage = [0u32; 6];
    for step in 0..MAX_STEPS {
        if step >= MIN_STEPS && !coverage.contains(&0) {
            break;
        }
        let now = StoreTime(HOUR * (step + 1));
        let (id, expect, write) = random.swap(step);
        let slot = slots.entry(id).or_default();
        let expected = slot.swap(expect, &write, now);
        let found = store.swap(&id, expect, &write.clone()).await.unwrap();
        assert_eq!(
            comparable(&found),
            comparable(&expected),
            "step {step} of seed {seed}: {expect:?} {write:?}"
        );

        coverage[match &expected {
            SwapResult::Applied => 0,
            SwapResult::Recreated => 1,
            SwapResult::Conflict { current: None } => 2,
            SwapResult::Conflict {
                current: Some(stored),
            } => match stored.record.state {
                State::Claimed => 3,
                State::Completed(_) => 4,
                State::Unknown { .. } => 5,
            },
        }] += 1;

        tokio::time::sleep(STEP_DELAY).await;
        let later = StoreTime(now.0 + HOUR / 2);
        let stored = store.read(&id).await.unwrap();
        let expected = slots[&id].get(later);
        assert_eq!(
            stored
                .as_ref()
                .map(|stored| (&stored.record, stored.is_outcome_unknown())),
            expected
                .as_ref()
                .map(|stored| (&stored.record, stored.is_outcome_unknown())),
            "after step {step} of seed {seed}: {expect:?} {write:?}"
        );
    }

    assert!(
        coverage.iter().all(|&count| count > 0),
        "seed {seed} did not produce every kind of result: {coverage:?}"
    );
}
