//! The recent requests of one route, as the report reads them.

use oncegate_core::idempotency::policy::Mode;

use crate::{
    fault::Cause,
    proxy::recent::{Answer, Tally},
};

pub(super) struct Traffic<'a> {
    pub(super) route: &'a str,
    pub(super) mode: Mode,
    /// Whether this is a `[[route]]` that is not off, and has had no request.
    pub(super) is_unused: bool,
    pub(super) answers: Vec<(Answer, Tally)>,
    /// The requests that shadow mode has evaluated, and those that it has skipped for some cause.
    pub(super) evaluations: Vec<(Result<(), Cause>, Tally)>,
}

/// Adds up those answers of all `routes` that `is_included` accepts.
pub(super) fn total(routes: &[Traffic<'_>], is_included: impl Fn(&Answer) -> bool) -> Tally {
    routes
        .iter()
        .flat_map(|route| &route.answers)
        .filter(|(answer, _)| is_included(answer))
        .map(|(_, tally)| *tally)
        .sum()
}

#[cfg(test)]
pub(super) mod samples {
    use http::StatusCode;
    use oncegate_core::idempotency::WallMillis;

    use super::*;
    use crate::proxy::{IdempotencyStatus, recent::Counter};

    /// This is 30 seconds after the start of a minute.
    pub(crate) const NOW: WallMillis = WallMillis(6_030_000);

    pub(crate) fn ago(seconds: u64) -> WallMillis {
        WallMillis(NOW.0 - seconds * 1000)
    }

    pub(crate) fn answer(status: u16, outcome: IdempotencyStatus) -> Answer {
        Answer {
            status: StatusCode::from_u16(status).ok(),
            outcome: Some(outcome),
            repeat: outcome == IdempotencyStatus::Replayed,
            ..Answer::default()
        }
    }

    /// Returns an enforcing route that gave each answer so many times, at that time.
    pub(in crate::proxy::report) fn route(
        answers: &[(u64, Answer, WallMillis)],
    ) -> Traffic<'static> {
        let answers = answers.iter().map(|&(count, answer, time)| {
            let mut counter = Counter::default();
            for _ in 0..count {
                counter.add(time);
            }
            (answer, counter.read(NOW))
        });

        Traffic {
            route: "pay",
            mode: Mode::Enforce,
            is_unused: false,
            answers: answers.collect(),
            evaluations: Vec::new(),
        }
    }
}
