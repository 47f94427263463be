//! Keeps a waiting request without a key from executing an operation that has run meanwhile.
//!
//! Operations that differ only in their other headers take turns with one record. A request that
//! waits reads that record only now and then, so an identical request can have its turn between two
//! reads, and be replaced by the next operation. Each record therefore lists its *predecessors*.

use super::{claim::ClaimRequest, rejection::Rejection};
use crate::idempotency::record::{ClaimToken, Record};

/// What one request has seen of the operations that have had its record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Turns {
    latest: Option<Turn>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Turn {
    token: ClaimToken,
    operation_id: u32,
}

impl Turns {
    /// Notes that `request` has found `record`.
    ///
    /// # Errors
    /// Fails if the request's own operation has had the record since the previous call, and another
    /// operation has it now. The request would then execute its operation a second time.
    pub fn observe(&mut self, request: &ClaimRequest, record: &Record) -> Result<(), Rejection> {
        let Some(own_headers) = request.other_headers.filter(|_| request.has_window()) else {
            return Ok(());
        };
        let own_id = own_headers.operation_id();

        let other = record
            .attempt_headers()
            .filter(|_| request.is_other_operation(record));
        let earlier = self.latest.replace(Turn {
            token: record.token,
            operation_id: other.map_or(own_id, |other| other.hashes.operation_id()),
        });

        let (Some(earlier), Some(other)) = (earlier, other) else {
            return Ok(());
        };
        if earlier.token == record.token {
            return Ok(());
        }

        for id in other.predecessors {
            if id == own_id {
                return Err(Rejection::WindowEnded);
            }
            // The remaining ones are older than the previous read, or there are no more.
            if id == earlier.operation_id || id == 0 {
                return Ok(());
            }
        }

        // The list is too short to tell. Only a request that has seen its own operation has a
        // reason to think that it is a retry.
        if earlier.operation_id == own_id {
            return Err(Rejection::WindowEnded);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::idempotency::{State, StoredResponse, samples};

    const OWN: u8 = 0;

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
        assert_eq!(turns.observe(&request(OWN), &record_after(first)), Ok(()));

        turns.observe(&request(OWN), &record_after(second)).is_err()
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
