//! Counts the decisions of a shadow route, and the duplicates that reached the upstream.
//!
//! A shadow route forwards every request, and notes what enforce mode would have done. A request is
//! a *duplicate* if enforce mode would have stopped it because of the first request with its key:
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

use super::NOT_OBSERVED;
use crate::idempotency::{protocol::rejection::Rejection, record::response::is_success};

/// How many different pairs of statuses, such as `201 -> 409`, are counted for duplicates. The
/// upstream chooses the statuses, so their number needs a limit. Further pairs count as `other`.
const MAX_STATUS_PAIRS: usize = 64;

/// One request on a shadow route, as its log line describes it. The fields are text, so that
/// `oncegate report` can also count the requests in a log.
#[derive(Clone, Copy, Debug)]
pub struct LoggedRequest<'a> {
    /// The [label](super::ShadowDecision::label) of the decision, or [`NOT_OBSERVED`].
    pub decision: &'a str,
    /// For a rejection, its [reason](super::ShadowDecision::reason), such as `key-reused`.
    pub reason: &'a str,
    /// For a duplicate, the [outcome](super::ShadowDecision::first_outcome) of the first request
    /// with its key: a status, `running` or `unknown`. It is empty for any other request.
    pub first_outcome: &'a str,
    /// The status of the upstream's response, if there was one.
    pub status: Option<u16>,
}

impl LoggedRequest<'_> {
    fn is_duplicate(&self) -> bool {
        !self.first_outcome.is_empty()
    }

    fn is_repeat(&self) -> bool {
        self.is_duplicate() || self.reason == Rejection::CallerChanged.label()
    }

    /// Returns whether the upstream refused this repeat with a 4xx, and the first request is not
    /// known to have succeeded. Anyone can cause that by sending a request twice with invented
    /// credentials, so it is not reported as a problem.
    ///
    /// A 4xx after a success is not harmless: enforce mode would have replayed the success.
    fn is_harmless(&self) -> bool {
        let first_status = self.first_outcome.parse::<StatusCode>();
        let first_has_succeeded = first_status.is_ok_and(is_success);
        let is_refused = matches!(self.status, Some(400..500));

        is_refused && !first_has_succeeded
    }
}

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
    /// Requests that were forwarded without a decision, for example because the store was slow or
    /// unavailable, or too many requests were being observed.
    pub not_observed: u64,
    /// Counts of duplicates that reached the upstream. Each map key is the first request's outcome
    /// followed by the duplicate's status, such as `201 -> 201`.
    pub duplicates: BTreeMap<String, u64>,
    /// Repeats that reached the upstream, except for [harmless](LoggedRequest::is_harmless) ones.
    /// The report lists a problem if there are any. It has no JSON member for this count.
    #[serde(skip)]
    pub accepted_repeats: u64,
}

impl ShadowStats {
    /// Counts `request`. Returns `false` and counts nothing if its decision is not recognized.
    pub fn add(&mut self, request: LoggedRequest<'_>) -> bool {
        match request.decision {
            "would_execute" => self.would_execute += 1,
            "would_replay" => self.would_replay += 1,
            "would_block" => self.would_block += 1,
            "would_reject" => {
                let reason = request.reason.to_owned();
                *self.would_reject.entry(reason).or_default() += 1;
            }
            NOT_OBSERVED => self.not_observed += 1,
            _ => return false,
        }

        if request.is_duplicate() {
            self.count_duplicate(request.first_outcome, request.status);
        }
        if request.is_repeat() && !request.is_harmless() {
            self.accepted_repeats += 1;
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
            let result = stats.add(LoggedRequest {
                decision,
                reason,
                first_outcome,
                status,
            });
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

        // `accepted_repeats` is not serialized, so it would not survive the round trip.
        stats.accepted_repeats = 0;
        let text = serde_json::to_string(&stats).unwrap();
        assert_eq!(serde_json::from_str::<ShadowStats>(&text).unwrap(), stats);
    }

    #[test]
    fn status_pairs_are_bounded() {
        let mut stats = ShadowStats::default();
        for status in 100..900 {
            stats.add(LoggedRequest {
                decision: "would_replay",
                reason: "",
                first_outcome: "201",
                status: Some(status),
            });
        }

        // The additional entry is `other`.
        assert_eq!(stats.duplicates.len(), MAX_STATUS_PAIRS + 1);
        assert_eq!(stats.total_duplicates(), 800);
    }

    #[test]
    fn duplicate_that_only_ever_got_refusals_is_not_accepted() {
        // The last column is 1 for a repeat that is not harmless.
        for (decision, reason, first_outcome, status, expected) in [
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
            stats.add(LoggedRequest {
                decision,
                reason,
                first_outcome,
                status,
            });

            assert_eq!(stats.accepted_repeats, expected, "{stats:?}");
        }
    }
}
