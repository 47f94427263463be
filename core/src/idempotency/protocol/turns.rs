//! Keeps a waiting request without a key from executing an operation that has run meanwhile.
//!
//! Operations that differ only in their other headers take turns with one record. A request that
//! waits reads that record only now and then, so an identical request can have its turn between two
//! reads, and be replaced by the next operation. Each record therefore lists its *predecessors*.

use super::{claim::ClaimRequest, decide::Decision, rejection::Rejection};
use crate::idempotency::record::{ClaimToken, Record};

/// The ID of a record's operation, followed by its predecessors. Unused places are zero.
type History = [u32; 8];

/// What one request has seen of the operations that have had its record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Turns {
    latest: Option<Turn>,
    has_run: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Turn {
    token: ClaimToken,
    history: History,
}

impl Turns {
    /// Notes that `request` has found `record`, and returns the `decision` about that, unless it
    /// could execute the request's operation a second time.
    pub fn observe(
        &mut self,
        request: &ClaimRequest,
        record: &Record,
        decision: Decision,
    ) -> Decision {
        let Some(own_headers) = request.other_headers.filter(|_| request.has_window()) else {
            return decision;
        };
        let own_id = own_headers.operation_id();

        let mut history = History::default();
        history[0] = own_id;
        if let Some(other) = record
            .attempt_headers()
            .filter(|_| request.is_other_operation(record))
        {
            history[0] = other.hashes.operation_id();
            history[1..].copy_from_slice(&other.predecessors);
        }

        let token = record.token;
        let earlier = self.latest.replace(Turn { token, history });
        if !request.is_other_operation(record) {
            return decision;
        }
        if let Some(earlier) = earlier.filter(|earlier| earlier.token != token) {
            self.has_run |= may_have_run(own_id, &earlier.history, &history);
        }

        // The running operation may be released. That restores the previous record, which may be
        // the one that this request can replay.
        if self.has_run && decision != Decision::Wait {
            return Decision::Reject(Rejection::WindowEnded);
        }
        decision
    }

    /// Returns whether the request's operation may have run and been replaced since the request
    /// first read the record. It must then never claim the key.
    pub(super) fn has_run(&self) -> bool {
        self.has_run
    }
}

/// Returns whether the operation `own_id` may have had the record between two reads, of which the
/// `current` one has found another operation.
fn may_have_run(own_id: u32, earlier: &History, current: &History) -> bool {
    // It was running, so it has completed, unless it was released. A full list may have lost it.
    if earlier[0] == own_id {
        return current.contains(&own_id) || !current.contains(&0);
    }

    // The new operations have shifted the earlier list. An operation can recur, so several shifts
    // may fit, and the largest includes the others. After a release, none fits.
    let fits = |&shift: &usize| earlier.starts_with(&current[shift..]);
    let shift = (0..current.len()).rfind(fits).unwrap_or(current.len());
    current[..shift].contains(&own_id)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::idempotency::{State, StoredResponse, samples};

    const OWN: u8 = 0;
    const REFUSED: Decision = Decision::Reject(Rejection::WindowEnded);

    fn request(operation: u8) -> ClaimRequest {
        ClaimRequest {
            window: Some(Duration::from_secs(10)),
            other_headers: Some(samples::other_headers(operation)),
            ..samples::claim_request(&samples::policy())
        }
    }

    /// Returns the record after each of `operations` has ended the window of the one before it.
    fn record_after(operations: &[u8]) -> Record {
        let mut record = None;
        for (token, &operation) in (0..).zip(operations) {
            let claim = request(operation).to_claim(ClaimToken([token; 16]), record.map(Box::new));
            record = Some(claim.record(State::Completed(StoredResponse::cancellation())));
        }
        record.unwrap()
    }

    /// Returns whether a request of `OWN` is refused, after it has found the records that these two
    /// sequences of operations leave.
    fn is_refused(first: &[u8], second: &[u8]) -> bool {
        let mut turns = Turns::default();
        assert_eq!(observe(&mut turns, first, Decision::Wait), Decision::Wait);

        observe(&mut turns, second, Decision::MarkUnknown) == REFUSED
    }

    fn observe(turns: &mut Turns, operations: &[u8], decision: Decision) -> Decision {
        turns.observe(&request(OWN), &record_after(operations), decision)
    }

    #[test]
    fn later_turn_of_the_operation_that_was_seen_hides_nothing() {
        assert!(is_refused(&[1], &[1, OWN, 1, 2]));
        assert!(is_refused(&[2, 1], &[2, 1, OWN, 2, 1, 3]));
        assert!(!is_refused(&[OWN, 1], &[OWN, 1, 2, 1, 3]));
    }

    #[test]
    fn request_is_refused_if_any_alignment_contains_its_operation() {
        let toggles = [OWN, 1].repeat(4);
        assert!(is_refused(&toggles, &[&toggles[..], &[2]].concat()));

        let distinct = [1, 2, 3, 4, 5, OWN, 6, 7];
        assert!(!is_refused(&distinct, &[&distinct[..], &[8]].concat()));
    }

    #[test]
    fn retry_waits_for_the_operation_that_has_replaced_its_record() {
        let mut turns = Turns::default();
        for operations in [&[OWN][..], &[OWN, 1], &[OWN, 1]] {
            assert_eq!(
                observe(&mut turns, operations, Decision::Wait),
                Decision::Wait
            );
            assert_eq!(turns.has_run(), operations.len() > 1);
        }

        let replay = Decision::Replay(StoredResponse::cancellation());
        assert_eq!(observe(&mut turns.clone(), &[OWN], replay.clone()), replay);
        for operations in [&[OWN, 1][..], &[OWN, 1, 2]] {
            assert_eq!(
                observe(&mut turns, operations, Decision::MarkUnknown),
                REFUSED
            );
        }
    }

    #[test]
    fn request_is_refused_if_its_operation_was_replaced_since_its_last_read() {
        assert!(is_refused(&[OWN], &[OWN, 1]));
        assert!(is_refused(&[OWN], &[OWN, 1, 2, 3, 4, 5, 6, 7, 8]));
        assert!(is_refused(&[1], &[1, OWN, 2]));
        assert!(is_refused(&[1], &[1, OWN, 1]));
        assert!(is_refused(&[1], &[1, OWN, 2, 3, 4, 5, 6, 7, 8]));
    }

    #[test]
    fn other_turns_do_not_refuse_a_request() {
        assert!(!is_refused(&[1], &[1, OWN]));
        assert!(!is_refused(&[1], &[1, 2, 3]));
        assert!(!is_refused(&[1], &[1, 2, 3, 4, 5, 6, 7, 8, 9]));
        assert!(!is_refused(&[OWN, 1], &[OWN, 1]));
        assert!(!is_refused(&[OWN, 1], &[OWN, 1, 2]));
    }

    #[test]
    fn retry_of_a_released_operation_is_not_refused() {
        assert!(!is_refused(&[1, OWN], &[1]));
        assert!(!is_refused(&[1, OWN], &[1, 2]));
    }
}
