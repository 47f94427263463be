//! Turns what the logs have shown about one route into the report on that route.
//!
//! A *stored success* is a request with a key whose 2xx or 3xx response was stored. A route without
//! one is *unverified*, unless it has a problem.

use oncegate_core::idempotency::{policy::Mode, shadow::ShadowStats};

use crate::report::{Examples, Finding, IGNORED_KEYS_FOR_PROBLEM, RouteReport, Shown, rejections};

/// What the logs have shown about one route in one mode.
#[derive(Default)]
pub(super) struct RouteLog {
    pub(super) shadow: Option<ShadowStats>,
    /// Whether a request in shadow mode has had a stored 2xx or 3xx.
    pub(super) has_success: bool,
    /// The number of warnings about suspected duplicates.
    pub(super) suspected_duplicates: u64,
    /// The number of warnings about ignored keys, and the headers that they have named.
    pub(super) ignored_key_warnings: Examples,
}

impl RouteLog {
    pub(super) fn into_report(self, name: String, mode_name: String) -> RouteReport {
        let mode = self.mode_for_rating();
        let shown = self.shown();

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

        // The number of requests without a key is unknown, because they are not logged unless the
        // route requires a key.
        if let Some(counts) = &mut report.requests {
            counts.without_key = None;
        }

        report.conclude(mode, shown);
        report
    }

    /// Returns the mode in which the route is rated as observed, unverified or a problem.
    fn mode_for_rating(&self) -> Mode {
        match self.shadow {
            Some(_) => Mode::Shadow,
            // Without predictions, the route is in the logs only because of a warning. That makes
            // it a problem in either mode, so the choice does not matter.
            None => Mode::Enforce,
        }
    }

    /// Returns whether the logs show a stored success on this route, or else the likely causes.
    fn shown(&self) -> Shown {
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
