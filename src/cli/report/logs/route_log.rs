//! Turns what the logs have shown about one route into the report on that route.
//!
//! The report rates a route with the first of these that applies:
//!
//! - *Problem*: the logs show one, such as a suspected duplicate or an ignored key.
//! - *Observed*: shadow mode has logged a *stored success*, which is a request with a key whose 2xx
//!   or 3xx response was stored.
//! - *Unverified*: nothing shows that the route works.
//!
//! The successes of an enforcing route are not counted from logs, so only a warning makes such a
//! route appear here.

use oncegate_core::idempotency::{policy::Mode, shadow::ShadowStats};

use crate::report::{Examples, Finding, IGNORED_KEYS_FOR_PROBLEM, RouteReport, Shown, rejections};

/// What the logs have shown about one route in one mode.
#[derive(Default)]
pub(super) struct RouteLog {
    /// The counts of shadow mode's predictions, or `None` if the logs have no prediction.
    pub(super) shadow: Option<ShadowStats>,
    /// Whether shadow mode has logged a stored success.
    pub(super) has_success: bool,
    /// The number of warnings that a retry seems to have executed again under another credential.
    pub(super) suspected_duplicates: u64,
    /// The warnings that clients send their key in a header that the route ignores. This holds
    /// their number, and a few of the header names.
    pub(super) ignored_key_warnings: Examples,
}

impl RouteLog {
    /// Returns the report on the route. `mode_name` is its mode as the logs spell it.
    pub(super) fn into_report(self, name: String, mode_name: String) -> RouteReport {
        let mode = self.mode_for_rating();
        let evidence = self.evidence_of_success();

        let mut report = RouteReport {
            name,
            mode: mode_name,
            ..RouteReport::default()
        };
        report.add_suspected_duplicates(self.suspected_duplicates);

        // The proxy does not log each ignored key. It logs one warning when their count reaches
        // `IGNORED_KEYS_FOR_PROBLEM`, so each warning stands for at least that many requests.
        let warnings = &self.ignored_key_warnings;
        let ignored_keys = warnings.count() * IGNORED_KEYS_FOR_PROBLEM;
        report.add_ignored_keys(ignored_keys, warnings);

        if let Some(stats) = self.shadow {
            report.add_shadow(stats);
        }

        // `add_shadow` has filled in the request counts. The logs cannot supply the one for
        // requests without a key, because those are logged only if the route requires a key.
        if let Some(counts) = &mut report.requests {
            counts.without_key = None;
        }

        // This sets the rating, so it must follow the addition of all problems.
        report.conclude(mode, evidence);
        report
    }

    /// Returns the mode that the rating assumes, which is inferred from the kinds of log line.
    fn mode_for_rating(&self) -> Mode {
        match self.shadow {
            Some(_) => Mode::Shadow,
            // The route has only warnings. Its rating is then "problem" in both shadow and enforce
            // mode, so either will do.
            None => Mode::Enforce,
        }
    }

    /// Returns whether the logs show a stored success on this route, or else the likely causes.
    fn evidence_of_success(&self) -> Shown {
        if self.has_success {
            return Shown::Success;
        }
        let Some(stats) = &self.shadow else {
            return Shown::NoSuccess(Vec::new());
        };

        // Each problem type with which requests would have been rejected becomes one cause.
        let mut causes = rejections(&stats.would_reject, Mode::Shadow);
        if causes.is_empty() {
            let message = "the logs have no request with a key that got a stored 2xx or 3xx";
            causes.push(Finding::new("no-success", message));
        }
        Shown::NoSuccess(causes)
    }
}
