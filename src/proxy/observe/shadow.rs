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
//! With `unknown = "retry"`, the repeat of an unknown outcome counts too, although it would execute.
//!
//! A request that reuses a key with other credentials is not counted as a duplicate, but it too may
//! execute an operation again. A *repeat* is either such a request or a duplicate.

use std::collections::BTreeMap;

use http::{HeaderMap, StatusCode};
use oncegate_core::idempotency::{
    Policy, Rejection,
    record::response::is_success,
    shadow::{FirstOutcome, ShadowDecision, duplicate::Duplicate},
};

use crate::{
    answer::ProblemType,
    proxy::reply::problem::{Problem, detail::ClientKey},
};

/// How many different pairs of statuses, such as `201 -> 409`, are counted for duplicates. The
/// upstream chooses the statuses, so their number needs a limit. Further pairs count as `other`.
const MAX_STATUS_PAIRS: usize = 64;

/// The counts of one route since the start.
#[derive(Clone, Debug, Default)]
pub(crate) struct ShadowStats {
    pub(crate) would_execute: u64,
    pub(crate) would_replay: u64,
    pub(crate) would_block: u64,
    pub(crate) would_reject: BTreeMap<ProblemType, u64>,
    pub(crate) not_observed: u64,
    pub(crate) duplicates: BTreeMap<StatusPair, u64>,
    pub(crate) unlisted: BTreeMap<Unlisted, u64>,
    pub(crate) repeated_hashes: u64,
    /// Repeats that reached the upstream, except for those that it denied both times.
    pub(crate) accepted_repeats: u64,
}

/// Why a duplicate is counted, but missing from `oncegate keys duplicates`. Statuses hold the names,
/// so they must never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display, strum::EnumString)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum Unlisted {
    Refused,
    NotSent,
    Limit,
    StoreHalfFull,
    StoreSuspended,
    StoreFailed,
}

/// The original's outcome, and what its duplicate has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub(crate) enum StatusPair {
    #[display("{} -> {}", _0.as_str(), _1.as_str())]
    Answered(FirstOutcome, StatusCode),
    #[display("{} -> no response", _0.as_str())]
    Unanswered(FirstOutcome),
    #[display("other")]
    Other,
}

impl StatusPair {
    /// Reads the text that [`Display`](std::fmt::Display) writes.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let Some((first, second)) = text.split_once(" -> ") else {
            return (text == "other").then_some(Self::Other);
        };

        let first = match first {
            "running" => FirstOutcome::Running,
            "unknown" => FirstOutcome::Unknown,
            status => FirstOutcome::Completed(status.parse().ok()?),
        };
        Some(match second {
            "no response" => Self::Unanswered(first),
            status => Self::Answered(first, status.parse().ok()?),
        })
    }
}

impl ShadowStats {
    /// Counts a request. `status` is that of the upstream's response, if there was one.
    pub(super) fn add(
        &mut self,
        policy: &Policy,
        decision: &ShadowDecision,
        status: Option<StatusCode>,
    ) {
        match decision {
            ShadowDecision::Execute => self.would_execute += 1,
            ShadowDecision::Replay { .. } => self.would_replay += 1,
            ShadowDecision::Block => self.would_block += 1,
            ShadowDecision::Reject(rejection) => {
                let problem =
                    Problem::rejection(rejection, policy, &HeaderMap::new(), ClientKey::Absent);
                *self.would_reject.entry(problem.kind).or_default() += 1;
            }
        }

        // Anyone can be denied twice, by inventing credentials. A denial after a success does
        // count, because enforce mode would have replayed the success.
        let first = decision.first_outcome();
        let is_repeat =
            first.is_some() || *decision == ShadowDecision::Reject(Rejection::CallerChanged);
        let has_first_succeeded =
            matches!(first, Some(FirstOutcome::Completed(status)) if is_success(status));
        let is_refused = status.is_some_and(|status| status.is_client_error());
        if is_repeat && (has_first_succeeded || !is_refused) {
            self.accepted_repeats += 1;
        }
    }

    pub(super) fn add_duplicate(&mut self, duplicate: &Duplicate, unlisted: Option<Unlisted>) {
        self.count_pair(duplicate.original, duplicate.status);
        if let Some(reason) = unlisted {
            *self.unlisted.entry(reason).or_default() += 1;
        }
    }

    fn count_pair(&mut self, original: FirstOutcome, status: Option<StatusCode>) {
        let mut pair = match status {
            Some(status) => StatusPair::Answered(original, status),
            None => StatusPair::Unanswered(original),
        };

        let is_full = self.duplicates.len() >= MAX_STATUS_PAIRS;
        if is_full && !self.duplicates.contains_key(&pair) {
            pair = StatusPair::Other;
        }
        *self.duplicates.entry(pair).or_default() += 1;
    }
}

#[cfg(test)]
mod tests {
    use oncegate_core::idempotency::samples::policy;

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
    fn stats_count_decisions() {
        let mut stats = ShadowStats::default();
        stats.add(&policy(), &Execute, status(201));
        stats.add(&policy(), &replay(201), status(201));
        stats.add(&policy(), &replay(201), status(409));
        stats.add(&policy(), &Block, None);
        stats.add(&policy(), &Reject(Rejection::KeyReused), status(201));

        assert_eq!(
            [stats.would_execute, stats.would_replay, stats.would_block],
            [1, 2, 1]
        );
        assert_eq!(stats.would_reject, [(ProblemType::KeyReused, 1)].into());
    }

    #[test]
    fn stats_count_duplicates_by_their_statuses() {
        let completed = FirstOutcome::Completed(StatusCode::CREATED);
        let mut stats = ShadowStats::default();
        stats.count_pair(completed, status(201));
        stats.count_pair(completed, status(409));
        stats.count_pair(FirstOutcome::Running, None);

        let pairs = stats
            .duplicates
            .iter()
            .map(|(pair, count)| (pair.to_string(), *count));
        let expected_pairs = BTreeMap::from([
            ("201 -> 201".to_owned(), 1),
            ("201 -> 409".to_owned(), 1),
            ("running -> no response".to_owned(), 1),
        ]);
        assert_eq!(BTreeMap::from_iter(pairs), expected_pairs);
    }

    #[test]
    fn duplicate_is_read_as_it_is_written() {
        for text in [
            "201 -> 409",
            "running -> 201",
            "unknown -> no response",
            "other",
        ] {
            assert_eq!(StatusPair::parse(text).unwrap().to_string(), text);
        }
    }

    #[test]
    fn status_pairs_are_bounded() {
        let mut stats = ShadowStats::default();
        for code in 100..900 {
            stats.count_pair(FirstOutcome::Running, status(code));
        }

        // The additional entry is `other`.
        assert_eq!(stats.duplicates.len(), MAX_STATUS_PAIRS + 1);
        assert_eq!(stats.duplicates.values().sum::<u64>(), 800);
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
            (Reject(Rejection::CallerChanged), status(201), 1),
            (Reject(Rejection::CallerChanged), status(403), 0),
        ] {
            let mut stats = ShadowStats::default();
            stats.add(&policy(), &decision, status);

            assert_eq!(stats.accepted_repeats, expected, "{stats:?}");
        }
    }
}
