//! Counts the decisions of a shadow route, and the duplicates that reached the upstream.
//!
//! A request is a *duplicate* if enforce mode would have stopped it because of the first request
//! with its key:
//!
//! | The first request | Decision for the duplicate |
//! |---|---|
//! | Has completed. | `would_replay` |
//! | Is still executing. | `would_block` |
//! | Has an unknown outcome. | `would_reject`, with the reason `outcome-unknown` |
//!
//! A request that reuses a key with other credentials is not counted as a duplicate, but it too may
//! execute an operation again. A *repeat* is either such a request or a duplicate.

use std::collections::BTreeMap;

use http::StatusCode;
use serde::{Deserialize, Serialize};

use super::ShadowDecision;
use crate::idempotency::{protocol::rejection::Rejection, record::response::is_success};

/// How many different pairs of statuses, such as `201 -> 409`, are counted for duplicates. The
/// upstream chooses the statuses, so their number needs a limit. Further pairs count as `other`.
const MAX_STATUS_PAIRS: usize = 64;

/// Shadow mode counters for one route.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ShadowStats {
    /// Requests that would have been executed.
    pub would_execute: u64,
    /// Requests that would have received the stored response.
    pub would_replay: u64,
    /// Concurrent retries: those that arrived while the first request was executing.
    pub would_block: u64,
    /// Requests that would have been rejected, by reason.
    pub would_reject: BTreeMap<String, u64>,
    /// Requests without a key on a route that does not require one.
    pub without_key: u64,
    /// Requests that were forwarded without a decision, for example because the store was slow or
    /// unavailable, or too many requests were being observed.
    pub not_observed: u64,
    /// Counts of duplicates that reached the upstream. Each map key is the first request's outcome
    /// followed by the duplicate's status, such as `201 -> 201`.
    pub duplicates: BTreeMap<String, u64>,
    /// Repeats whose key was a `request-hash`. Each may also be a second, intended operation.
    pub repeated_hashes: u64,
    /// Repeats that reached the upstream, except for those that it denied both times. The report
    /// lists a problem if there are any. It has no JSON member for this count.
    #[serde(skip)]
    pub accepted_repeats: u64,
}

impl ShadowStats {
    /// Counts a request. `status` is that of the upstream's response, if there was one.
    pub fn add(&mut self, decision: &ShadowDecision, status: Option<StatusCode>) {
        let mut has_first_succeeded = false;
        match *decision {
            ShadowDecision::Execute => self.would_execute += 1,
            ShadowDecision::Replay { first_status } => {
                self.would_replay += 1;
                has_first_succeeded = first_status.is_some_and(is_success);
            }
            ShadowDecision::Block => self.would_block += 1,
            ShadowDecision::Reject(reason) => {
                *self.would_reject.entry(reason.to_owned()).or_default() += 1;
            }
        }

        let is_duplicate = !decision.first_outcome().is_empty();
        if is_duplicate {
            self.count_duplicate(decision.first_outcome(), status.map(u16::from));
        }

        // Anyone can be denied twice, by inventing credentials. A denial after a success does
        // count, because enforce mode would have replayed the success.
        let is_repeat = is_duplicate || decision.reason() == Rejection::CallerChanged.label();
        let is_refused = status.is_some_and(|status| status.is_client_error());
        if is_repeat && (has_first_succeeded || !is_refused) {
            self.accepted_repeats += 1;
        }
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

#[cfg(test)]
mod tests {
    use super::{ShadowDecision::*, *};

    fn status(code: u16) -> Option<StatusCode> {
        StatusCode::from_u16(code).ok()
    }

    fn replay(code: u16) -> ShadowDecision {
        Replay {
            first_status: status(code),
        }
    }

    #[test]
    fn stats_count_decisions_and_duplicates() {
        let mut stats = ShadowStats::default();
        stats.add(&Execute, status(201));
        stats.add(&replay(201), status(201));
        stats.add(&replay(201), status(409));
        stats.add(&Block, None);
        stats.add(&Reject("key-reused"), status(201));

        assert_eq!(stats.observed(), 5);
        assert_eq!(stats.total_duplicates(), 3);
        let expected_pairs = BTreeMap::from([
            ("201 -> 201".to_owned(), 1),
            ("201 -> 409".to_owned(), 1),
            ("running -> no response".to_owned(), 1),
        ]);
        assert_eq!(stats.duplicates, expected_pairs);

        // `accepted_repeats` is not serialized, so it would not survive the round trip.
        stats.accepted_repeats = 0;
        let text = serde_json::to_string(&stats).unwrap();
        assert_eq!(serde_json::from_str::<ShadowStats>(&text).unwrap(), stats);
    }

    #[test]
    fn status_pairs_are_bounded() {
        let mut stats = ShadowStats::default();
        for code in 100..900 {
            stats.add(&replay(201), status(code));
        }

        // The additional entry is `other`.
        assert_eq!(stats.duplicates.len(), MAX_STATUS_PAIRS + 1);
        assert_eq!(stats.total_duplicates(), 800);
    }

    #[test]
    fn duplicate_that_only_ever_got_refusals_is_not_accepted() {
        for (decision, status, expected) in [
            (Execute, status(201), 0),
            (replay(201), status(201), 1),
            (replay(201), status(409), 1),
            (replay(400), status(201), 1),
            (replay(400), status(400), 0),
            (Block, status(401), 0),
            (Block, status(500), 1),
            (Block, None, 1),
            (Reject("caller-changed"), status(201), 1),
            (Reject("caller-changed"), status(403), 0),
        ] {
            let mut stats = ShadowStats::default();
            stats.add(&decision, status);

            assert_eq!(stats.accepted_repeats, expected, "{stats:?}");
        }
    }
}
