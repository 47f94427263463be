//! Counts the decisions of a shadow route, and the duplicates that reached the upstream.
//!
//! A *duplicate* is a request that enforce mode would have replayed, blocked, or rejected because
//! the first outcome is unknown. Shadow mode forwards it anyway. A *repeated* request is a
//! duplicate, or a request that reuses a key with other credentials.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::NOT_OBSERVED;
use crate::idempotency::{protocol::rejection::Rejection, record::response::is_success};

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
    /// Repeated requests that reached the upstream, and that it did not [refuse](is_refused).
    /// Despite the name, this counts not only duplicates but also retries with a changed
    /// credential. The report shows even one as a problem, and its JSON omits the count itself.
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
    /// - `decision` is a decision's [label](super::ShadowDecision::label) or [`NOT_OBSERVED`].
    /// - `reason` is a decision's [reason](super::ShadowDecision::reason).
    /// - `first_outcome` is a decision's [first outcome](super::ShadowDecision::first_outcome).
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

        // `first_outcome` is the earlier request's status, `running` or `unknown` for a duplicate,
        // and empty for any other request.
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
/// accepted the first one.
///
/// Anyone can cause that by sending a request twice with invented credentials, so it is not
/// reported as a problem.
fn is_refused(first_outcome: &str, status: Option<u16>) -> bool {
    // A success is a 2xx or 3xx. `running`, `unknown` and an empty string do not parse as a status.
    let first_has_succeeded = first_outcome.parse().is_ok_and(is_success);
    !first_has_succeeded && matches!(status, Some(400..500))
}

#[cfg(test)]
mod tests {
    use super::*;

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

        // `accepted_duplicates` is not serialized, so it would not survive the round trip.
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
    fn duplicate_that_only_ever_got_refusals_is_not_accepted() {
        // The last column is the number of accepted duplicates.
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
