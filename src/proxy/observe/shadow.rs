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

use std::{cmp::Reverse, collections::BTreeMap};

use http::{HeaderMap, StatusCode};
use oncegate_core::idempotency::{
    Policy, Rejection,
    record::response::is_success,
    shadow::{FirstOutcome, ShadowDecision},
};

use crate::{
    proxy::reply::problem::{Problem, ProblemType},
    report::{AnswerClass, Card, Count, ShadowCounts},
};

/// How many different pairs of statuses, such as `201 -> 409`, are counted for duplicates. The
/// upstream chooses the statuses, so their number needs a limit. Further pairs count as `other`.
const MAX_STATUS_PAIRS: usize = 64;

/// What the names of some problem types mean for somebody who is about to enforce.
const HINTS: [(ProblemType, &str); 6] = [
    (ProblemType::KeyReused, "same key, different request"),
    (
        ProblemType::KeyMissing,
        "key.required; for a browser's form, see docs/guides/html-forms.md",
    ),
    (
        ProblemType::CallerUnknown,
        "no credential listed in `scope`, or an invalid token",
    ),
    (
        ProblemType::CallerChanged,
        "key first used with a different credential or tenant header",
    ),
    (
        ProblemType::OutcomeUnknown,
        "the original may or may not have executed",
    ),
    (ProblemType::RequestTooLarge, "max_request_body"),
];

/// The counts of one route since the start. See [`ShadowCounts`].
#[derive(Debug, Default)]
pub(super) struct ShadowStats {
    pub(super) would_execute: u64,
    pub(super) would_replay: u64,
    pub(super) would_block: u64,
    pub(super) would_reject: BTreeMap<ProblemType, u64>,
    pub(super) not_observed: u64,
    duplicates: BTreeMap<Duplicate, u64>,
    pub(super) repeated_hashes: u64,
    /// Repeats that reached the upstream, except for those that it denied both times.
    pub(super) accepted_repeats: u64,
}

/// The first request's outcome, and what its duplicate has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
enum Duplicate {
    #[display("{} -> {}", _0.as_str(), _1.as_str())]
    Answered(FirstOutcome, StatusCode),
    #[display("{} -> no response", _0.as_str())]
    Unanswered(FirstOutcome),
    #[display("other")]
    Other,
}

impl Duplicate {
    fn has_probably_executed_twice(self) -> bool {
        let confirms = |status: StatusCode| matches!(status.as_u16(), 200..300 | 302 | 303);

        match self {
            Self::Answered(FirstOutcome::Completed(first), second) => {
                // A first request keeps a 307 or 308 only if its route stores that status.
                let is_stored_redirect = matches!(first.as_u16(), 307 | 308) && second == first;
                is_stored_redirect || (confirms(first) && confirms(second))
            }
            Self::Answered(FirstOutcome::Running | FirstOutcome::Unknown, second) => {
                confirms(second)
            }
            Self::Unanswered(_) | Self::Other => false,
        }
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
                let problem = Problem::rejection(rejection, policy, &HeaderMap::new());
                *self.would_reject.entry(problem.kind).or_default() += 1;
            }
        }

        let first = decision.first_outcome();
        if let Some(first) = first {
            self.count_duplicate(first, status);
        }

        // Anyone can be denied twice, by inventing credentials. A denial after a success does
        // count, because enforce mode would have replayed the success.
        let is_repeat =
            first.is_some() || *decision == ShadowDecision::Reject(Rejection::CallerChanged);
        let has_first_succeeded =
            matches!(first, Some(FirstOutcome::Completed(status)) if is_success(status));
        let is_refused = status.is_some_and(|status| status.is_client_error());
        if is_repeat && (has_first_succeeded || !is_refused) {
            self.accepted_repeats += 1;
        }
    }

    fn count_duplicate(&mut self, first: FirstOutcome, status: Option<StatusCode>) {
        let mut duplicate = match status {
            Some(status) => Duplicate::Answered(first, status),
            None => Duplicate::Unanswered(first),
        };

        let is_full = self.duplicates.len() >= MAX_STATUS_PAIRS;
        if is_full && !self.duplicates.contains_key(&duplicate) {
            duplicate = Duplicate::Other;
        }
        *self.duplicates.entry(duplicate).or_default() += 1;
    }

    pub(super) fn counts(&self, without_key: u64) -> ShadowCounts {
        ShadowCounts {
            would_execute: self.would_execute,
            would_replay: self.would_replay,
            would_block: self.would_block,
            would_reject: by_name(&self.would_reject),
            without_key,
            not_observed: self.not_observed,
            duplicates: by_name(&self.duplicates),
            repeated_hashes: self.repeated_hashes,
        }
    }

    /// Says what enforcing would have refused, unless no request has been evaluated.
    pub(super) fn prediction(&self) -> Option<String> {
        let refused: u64 = self.would_reject.values().sum();
        let evaluated = self.would_execute + self.would_replay + self.would_block + refused;
        if evaluated == 0 {
            return None;
        }

        let mut reasons = Vec::from_iter(&self.would_reject);
        reasons.sort_by_key(|(_, count)| Reverse(**count));
        let reasons = Vec::from_iter(reasons.iter().map(|(problem, _)| problem.to_string()));

        let mut text = format!("would have refused {refused} of {evaluated} since the start");
        if !reasons.is_empty() {
            text += &format!(": {}", reasons.join(", "));
        }
        if self.not_observed > 0 {
            text += &format!(" ({} more could not be evaluated)", self.not_observed);
        }
        Some(text)
    }

    pub(super) fn card(&self, without_key: u64) -> Card {
        let mut card = Card::default();
        for (count, label) in [
            (without_key, "without a key"),
            (self.not_observed, "not evaluated"),
        ] {
            card.counts
                .extend(Count::new(count, label, AnswerClass::Unprotected, None));
        }

        let mut predict = |count, verdict: &str, class, hint| {
            let label = format!("would have been {verdict}");
            card.predictions
                .extend(Count::new(count, &label, class, hint));
        };
        let (first_use, running) = ("first use of the key", "original still in progress");
        predict(
            self.would_execute,
            "executed",
            AnswerClass::Executed,
            Some(first_use),
        );
        predict(self.would_replay, "replayed", AnswerClass::Repeat, None);
        predict(
            self.would_block,
            "blocked",
            AnswerClass::Repeat,
            Some(running),
        );
        for (&problem, &count) in &self.would_reject {
            let hint = HINTS
                .iter()
                .find_map(|&(known, hint)| (known == problem).then_some(hint));
            predict(
                count,
                &format!("rejected: {problem}"),
                problem.class(),
                hint,
            );
        }

        let twice = match self.repeated_hashes {
            0 => "probably executed twice",
            _ => "probably executed twice, or two intended orders",
        };
        for (duplicate, &count) in &self.duplicates {
            let (class, hint) = if duplicate.has_probably_executed_twice() {
                (AnswerClass::ExecutedTwice, Some(twice))
            } else {
                (AnswerClass::Other, None)
            };
            card.duplicates
                .extend(Count::new(count, &duplicate.to_string(), class, hint));
        }
        card
    }
}

/// Converts the keys of `counts` for JSON.
pub(super) fn by_name(counts: &BTreeMap<impl ToString, u64>) -> BTreeMap<String, u64> {
    counts
        .iter()
        .map(|(key, count)| (key.to_string(), *count))
        .collect()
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
    fn stats_count_decisions_and_duplicates() {
        let mut stats = ShadowStats::default();
        stats.add(&policy(), &Execute, status(201));
        stats.add(&policy(), &replay(201), status(201));
        stats.add(&policy(), &replay(201), status(409));
        stats.add(&policy(), &Block, None);
        stats.add(&policy(), &Reject(Rejection::KeyReused), status(201));

        let card = stats.card(0);
        let predictions = Vec::from_iter(card.predictions.iter().map(|row| row.count));
        assert_eq!(predictions, [1, 2, 1, 1]);

        let expected_pairs = BTreeMap::from([
            ("201 -> 201".to_owned(), 1),
            ("201 -> 409".to_owned(), 1),
            ("running -> no response".to_owned(), 1),
        ]);
        assert_eq!(stats.counts(0).duplicates, expected_pairs);
    }

    #[test]
    fn prediction_starts_with_the_most_frequent_reason() {
        let stats = ShadowStats {
            would_execute: 1,
            would_reject: [(ProblemType::KeyMissing, 2), (ProblemType::KeyReused, 7)].into(),
            not_observed: 5,
            ..ShadowStats::default()
        };

        assert_eq!(
            stats.prediction().unwrap(),
            "would have refused 9 of 10 since the start: key-reused, key-missing (5 more could \
             not be evaluated)"
        );
    }

    #[test]
    fn status_pairs_are_bounded() {
        let mut stats = ShadowStats::default();
        for code in 100..900 {
            stats.add(&policy(), &replay(201), status(code));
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
