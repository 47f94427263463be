//! What the health checks have found out about one address.

use std::{sync::Arc, time::Duration};

use http::StatusCode;

use super::request::{Answer, CheckResult, SLOW_AFTER};
use crate::upstream::Endpoint;

/// An address is not up until its first check has ended or turned out to be slow. From then on,
/// each answer that differs from the previous one marks it up or down. A trial can therefore
/// overrule an answer for as long as that stays the same.
#[derive(Debug)]
pub(super) struct Address {
    pub(super) endpoint: Arc<Endpoint>,
    is_up: bool,
    answer: Option<Answer>,
    is_slow: bool,
    /// Whether the check has ever got a 2xx, which shows that its path exists.
    has_passed: bool,
}

impl Address {
    pub(super) fn new(endpoint: Arc<Endpoint>) -> Self {
        Self {
            endpoint,
            is_up: false,
            answer: None,
            is_slow: false,
            has_passed: false,
        }
    }

    pub(super) fn is_up(&self) -> bool {
        self.is_up
    }

    /// Returns what an operator should see of the checks, if there has been one. A failure matters
    /// more than its delay.
    pub(super) fn result(&self) -> Option<CheckResult> {
        let answer = if self.is_slow && self.answer.as_ref().is_none_or(Answer::is_success) {
            Answer::Slow
        } else {
            self.answer.clone()?
        };

        let endpoint = Arc::clone(&self.endpoint);
        Some(CheckResult { endpoint, answer })
    }

    /// Returns the answer that a trial could disprove. Where a check cannot even connect, a trial
    /// could not either.
    pub(super) fn disputable_answer(&self) -> Option<&Answer> {
        self.answer.as_ref().filter(|last| !last.is_unreachable())
    }

    /// Returns the failing answer in spite of which the address is up, if any.
    pub(super) fn overruled_answer(&self) -> Option<&Answer> {
        let answer = self.answer.as_ref()?;
        (self.is_up && self.is_failure(answer)).then_some(answer)
    }

    fn is_failure(&self, answer: &Answer) -> bool {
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
            is_up: self.is_up || !is_checked,
            ..Self::new(Arc::clone(&self.endpoint))
        };
    }

    /// Records what a check has got after running for `elapsed`.
    pub(super) fn record(&mut self, answer: Answer, elapsed: Duration) {
        self.is_slow = elapsed >= SLOW_AFTER && !answer.is_unreachable();
        self.has_passed |= answer.is_success();

        if answer == Answer::Slow {
            self.record_slow_check();
        } else if self.answer.as_ref() != Some(&answer) {
            self.log_change(&answer);
            self.is_up = !self.is_failure(&answer);
            self.answer = Some(answer);
        }
    }

    /// A slow check marks nothing down, because a busy API causes it too.
    fn record_slow_check(&mut self) {
        match self.answer {
            None => self.is_up = true,
            // This check has connected, so the address can have a trial.
            Some(Answer::Unreachable(_)) => self.answer = Some(Answer::Slow),
            Some(Answer::Status(_) | Answer::ConnectionLost | Answer::Slow) => {}
        }
    }

    fn log_change(&self, answer: &Answer) {
        let address = &self.endpoint;
        let was_down = !self.is_up && self.answer.is_some();
        let was_passing = self.answer.as_ref().is_none_or(Answer::is_success);

        if self.is_failure(answer) {
            if !was_down {
                tracing::warn!(%address, health_check = %answer, "an upstream address is down");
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

    /// Marks the address up if its check gets the `answer` that a trial has disproved.
    pub(super) fn overrule(&mut self, answer: &Answer) {
        if self.is_up || self.answer.as_ref() != Some(answer) {
            return;
        }

        self.is_up = true;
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

    const REFUSED: Answer = Answer::Unreachable(String::new());

    fn status(code: u16) -> Answer {
        Answer::Status(code.try_into().unwrap())
    }

    fn after<const N: usize>(answers: [Answer; N]) -> Address {
        let target = Target::Unix("api".into());
        let endpoint = Endpoint::new(&target, None, &settings(target.clone()));

        let mut address = Address::new(endpoint.into());
        for answer in answers {
            address.record(answer, Duration::ZERO);
        }
        address
    }

    #[test]
    fn each_answer_marks_the_address_up_or_down() {
        let mut address = after([]);
        assert!(!address.is_up());

        for (answer, is_up) in [
            (Answer::Slow, true),
            (status(500), false),
            (Answer::Slow, false),
            (status(404), true),
            (Answer::Slow, true),
            (Answer::ConnectionLost, false),
            (status(301), true),
            (REFUSED, false),
            (Answer::Slow, false),
            (status(200), true),
            (status(404), false),
            (status(400), true),
        ] {
            address.record(answer.clone(), Duration::ZERO);
            assert_eq!(address.is_up(), is_up, "{answer}");
        }
    }

    #[test]
    fn pass_counts_only_for_its_own_uri() {
        let mut address = after([status(200), status(404)]);

        address.reset(true);
        assert!(!address.is_up());

        address.record(status(404), Duration::ZERO);
        assert!(address.is_up());
    }

    #[test]
    fn late_answer_counts_and_a_late_success_is_reported_as_slow() {
        let mut address = after([status(200)]);

        for (answer, elapsed, is_up, reported) in [
            (status(503), SLOW_AFTER, false, status(503)),
            (status(200), SLOW_AFTER, true, Answer::Slow),
            (status(200), Duration::ZERO, true, status(200)),
        ] {
            address.record(answer, elapsed);
            assert_eq!(address.is_up(), is_up);
            assert_eq!(address.result().unwrap().answer, reported);
        }
    }

    #[test]
    fn trial_overrules_an_answer_until_a_later_one_differs() {
        let mut address = after([status(500), Answer::Slow]);
        assert_eq!(address.disputable_answer(), Some(&status(500)));
        address.overrule(&status(500));

        for answer in [status(500), Answer::Slow, status(500)] {
            address.record(answer, Duration::ZERO);
            assert!(address.is_up());
        }

        address.record(status(502), Duration::ZERO);
        assert!(!address.is_up());
    }

    #[test]
    fn check_that_hangs_after_a_restart_can_be_overruled() {
        assert_eq!(after([REFUSED]).disputable_answer(), None);

        let mut address = after([REFUSED, Answer::Slow]);
        let answer = address.disputable_answer().unwrap().clone();
        address.overrule(&answer);
        address.record(Answer::Slow, SLOW_AFTER);
        assert!(address.is_up());

        address.record(REFUSED, Duration::ZERO);
        assert!(!address.is_up());
    }
}
