//! What the health checks have found out about one address.

use std::{sync::Arc, time::Duration};

use http::StatusCode;
use tokio::time::Instant;

use super::request::{CheckAnswer, CheckResult, SLOW_AFTER};
use crate::upstream::Endpoint;

/// An address is not up until its first check has ended or turned out to be slow. From then on,
/// each answer marks it up or down. It is also up while it gets the *overruled* answer, which a
/// trial has disproved.
#[derive(Debug)]
pub(super) struct Address {
    pub(super) endpoint: Arc<Endpoint>,
    is_marked_up: bool,
    answer: Option<CheckAnswer>,
    is_slow: bool,
    /// Whether the check has ever got a 2xx, which shows that its path exists.
    has_passed: bool,
    /// Since when every answer has been a 2xx.
    passing_since: Option<Instant>,
}

impl Address {
    pub(super) fn new(endpoint: Arc<Endpoint>) -> Self {
        Self {
            endpoint,
            is_marked_up: false,
            answer: None,
            is_slow: false,
            has_passed: false,
            passing_since: None,
        }
    }

    pub(super) fn is_up(&self, overruled: Option<&CheckAnswer>) -> bool {
        self.is_marked_up || overruled.is_some_and(|answer| self.fails_with(answer))
    }

    /// Returns whether the address is marked down, and `answer` is its latest.
    pub(super) fn fails_with(&self, answer: &CheckAnswer) -> bool {
        !self.is_marked_up && self.answer.as_ref() == Some(answer)
    }

    /// Returns for how long every answer has been a 2xx.
    pub(super) fn passing_for(&self) -> Duration {
        self.passing_since.map_or_default(|since| since.elapsed())
    }

    /// Returns what an operator should see of the checks, if there has been one. A failure matters
    /// more than its delay.
    pub(super) fn result(&self) -> Option<CheckResult> {
        let answer = if self.is_slow && self.answer.as_ref().is_none_or(CheckAnswer::is_success) {
            CheckAnswer::Slow
        } else {
            self.answer.clone()?
        };

        let endpoint = Arc::clone(&self.endpoint);
        Some(CheckResult { endpoint, answer })
    }

    /// Returns the answer that a trial could disprove. Where a check cannot even connect, a trial
    /// could not either.
    pub(super) fn disputable_answer(&self) -> Option<&CheckAnswer> {
        self.answer.as_ref().filter(|last| !last.is_unreachable())
    }

    fn is_failure(&self, answer: &CheckAnswer) -> bool {
        match answer.status() {
            // A server that has not deployed the application yet answers 404 to everything.
            Some(StatusCode::NOT_FOUND) => self.has_passed,
            Some(status) => status.is_server_error(),
            None => true,
        }
    }

    /// Forgets the answers, which belong to another `health_uri`. Without one, the address is up.
    pub(super) fn reset(&mut self, is_checked: bool) {
        *self = Self {
            is_marked_up: self.is_marked_up || !is_checked,
            ..Self::new(Arc::clone(&self.endpoint))
        };
    }

    /// Records what a check has got after running for `elapsed`.
    pub(super) fn record(
        &mut self,
        answer: CheckAnswer,
        elapsed: Duration,
        overruled: Option<&CheckAnswer>,
    ) {
        self.is_slow = elapsed >= SLOW_AFTER && !answer.is_unreachable();
        self.has_passed |= answer.is_success();

        if answer == CheckAnswer::Slow {
            self.record_slow_check();
        } else if self.answer.as_ref() != Some(&answer) {
            self.log_change(&answer, overruled);
            self.is_marked_up = !self.is_failure(&answer);
            self.passing_since = answer
                .is_success()
                .then(|| self.passing_since.unwrap_or_else(Instant::now));
            self.answer = Some(answer);
        }
    }

    /// A slow check marks nothing down, because a busy API causes it too.
    fn record_slow_check(&mut self) {
        match self.answer {
            None => self.is_marked_up = true,
            // This check has connected, so the address can have a trial.
            Some(CheckAnswer::Unreachable(_)) => self.answer = Some(CheckAnswer::Slow),
            Some(
                CheckAnswer::Status(_)
                | CheckAnswer::Loop
                | CheckAnswer::ConnectionLost
                | CheckAnswer::Slow,
            ) => {}
        }
    }

    fn log_change(&self, answer: &CheckAnswer, overruled: Option<&CheckAnswer>) {
        let address = &self.endpoint;
        let was_down = !self.is_up(overruled) && self.answer.is_some();
        let was_passing = self.answer.as_ref().is_none_or(CheckAnswer::is_success);

        if self.is_failure(answer) {
            if overruled == Some(answer) {
                self.log_overruled(answer);
            } else if !was_down {
                self.log_down(answer);
            }
        } else if !answer.is_success() {
            tracing::warn!(
                %address, health_check = %answer, remedy = answer.remedy(),
                "an upstream address is up, but its health check gets no 2xx"
            );
        } else if !was_passing {
            tracing::info!(%address, health_check = %answer, "an upstream address is up");
        }
    }

    pub(super) fn log_down(&self, answer: &CheckAnswer) {
        let address = &self.endpoint;
        tracing::warn!(%address, health_check = %answer, "an upstream address is down");
    }

    pub(super) fn log_overruled(&self, answer: &CheckAnswer) {
        tracing::warn!(
            address = %self.endpoint, health_check = %answer,
            "an upstream address is up, because a trial was executed although the health check \
             fails; check upstream.health_uri"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::upstream::{Target, tests::settings};

    const REFUSED: CheckAnswer = CheckAnswer::Unreachable(String::new());

    fn status(code: u16) -> CheckAnswer {
        CheckAnswer::Status(code.try_into().unwrap())
    }

    fn after<const N: usize>(answers: [CheckAnswer; N]) -> Address {
        let target = Target::Unix("api".into());
        let endpoint = Endpoint::new(&target, None, &settings(target.clone()));

        let mut address = Address::new(endpoint.into());
        for answer in answers {
            address.record(answer, Duration::ZERO, None);
        }
        address
    }

    #[test]
    fn each_answer_marks_the_address_up_or_down() {
        let mut address = after([]);
        assert!(!address.is_up(None));

        for (answer, is_up) in [
            (CheckAnswer::Slow, true),
            (status(500), false),
            (CheckAnswer::Slow, false),
            (status(404), true),
            (CheckAnswer::Slow, true),
            (CheckAnswer::ConnectionLost, false),
            (status(301), true),
            (REFUSED, false),
            (CheckAnswer::Slow, false),
            (status(200), true),
            (status(404), false),
            (status(400), true),
        ] {
            address.record(answer.clone(), Duration::ZERO, None);
            assert_eq!(address.is_up(None), is_up, "{answer}");
        }
    }

    #[test]
    fn pass_counts_only_for_its_own_uri() {
        let mut address = after([status(200), status(404)]);

        address.reset(true);
        assert!(!address.is_up(None));

        address.record(status(404), Duration::ZERO, None);
        assert!(address.is_up(None));
    }

    #[test]
    fn late_answer_counts_and_a_late_success_is_reported_as_slow() {
        let mut address = after([status(200)]);

        for (answer, elapsed, is_up, reported) in [
            (status(503), SLOW_AFTER, false, status(503)),
            (status(200), SLOW_AFTER, true, CheckAnswer::Slow),
            (status(200), Duration::ZERO, true, status(200)),
        ] {
            address.record(answer, elapsed, None);
            assert_eq!(address.is_up(None), is_up);
            assert_eq!(address.result().unwrap().answer, reported);
        }
    }

    #[test]
    fn trial_overrules_an_answer_until_a_later_one_differs() {
        let mut address = after([status(500), CheckAnswer::Slow]);
        assert_eq!(address.disputable_answer(), Some(&status(500)));
        let overruled = Some(&status(500));

        for answer in [status(500), CheckAnswer::Slow, status(500)] {
            address.record(answer, Duration::ZERO, overruled);
            assert!(address.is_up(overruled));
        }

        address.record(status(502), Duration::ZERO, overruled);
        assert!(!address.is_up(overruled));
    }

    #[test]
    fn check_that_hangs_after_a_restart_can_be_overruled() {
        assert_eq!(after([REFUSED]).disputable_answer(), None);

        let mut address = after([REFUSED, CheckAnswer::Slow]);
        let answer = address.disputable_answer().unwrap().clone();
        let overruled = Some(&answer);
        address.record(CheckAnswer::Slow, SLOW_AFTER, overruled);
        assert!(address.is_up(overruled));

        address.record(REFUSED, Duration::ZERO, overruled);
        assert!(!address.is_up(overruled));
    }
}
