//! Decides whether a route protects anything, and whether `oncegate report --check` passes.
//!
//! A *problem* is a fault that the report has found in a route, such as suspected duplicates. No
//! list of faults is complete, so the absence of problems does not prove that a route works. It
//! counts as protected only after a *success*: a request with a key has got a 2xx or 3xx response
//! that was stored or replayed.
//!
//! A route's *guarantee* is what happens to a retry after a lost response. The report states it in
//! [`RouteReport::lost_response`], but only if the route has had a success or is off.

use oncegate_core::idempotency::{RouteName, policy::Mode};
use serde::{Deserialize, Serialize};

use super::{Finding, Report, RouteReport};

/// Whether a route protects anything.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum Protection {
    /// Its mode is `off`.
    Off,
    /// It has a problem.
    Problem,
    /// It enforces, has had a success, and has no problem.
    Protected,
    /// Like `Protected`, but in shadow mode.
    Observed,
    /// It has no problem, but has not had a success either.
    #[default]
    Unverified,
}

/// Whether a route's traffic has shown that it works, which takes one success. The caller of
/// [`RouteReport::conclude`] works this out from a running instance's counts or from logs.
pub(crate) enum Shown {
    /// There has been at least one success.
    Success,
    /// There has been no success. The findings say what arrived instead, such as requests without a
    /// key.
    NoSuccess(Vec<Finding>),
}

impl RouteReport {
    /// Completes the report on a route. Call this last, when all problems have been added.
    ///
    /// It always sets `protection`. If the route has had no success and is not off, it also sets
    /// `causes` to the reasons for that, and clears the guarantee in `lost_response`.
    pub(crate) fn conclude(&mut self, mode: Mode, shown: Shown) {
        let has_problem = !self.problems.is_empty();
        self.protection = match (mode, &shown) {
            (Mode::Off, _) => Protection::Off,
            (Mode::Enforce | Mode::Shadow, _) if has_problem => Protection::Problem,
            (Mode::Enforce, Shown::Success) => Protection::Protected,
            (Mode::Shadow, Shown::Success) => Protection::Observed,
            (Mode::Enforce | Mode::Shadow, Shown::NoSuccess(_)) => Protection::Unverified,
        };

        // The guarantee follows from the route's settings. Without a success, nothing shows that
        // they apply to any request, so it is removed, whether or not there is a problem.
        if let Shown::NoSuccess(causes) = shown
            && mode != Mode::Off
        {
            self.causes = causes;
            self.lost_response = None;
        }
    }
}

impl Report {
    /// Returns the reasons for which `--check` fails, or none if it passes.
    ///
    /// It passes if no route has a problem or is unverified, and at least one is protected or
    /// observed.
    ///
    /// `[defaults]`, the route for requests that match no `[[route]]`, may be unverified, because
    /// there may be no such requests. That exception does not apply if it is in `named`, the routes
    /// that the user has asked for by name and so expects to have traffic.
    #[must_use]
    pub(crate) fn check(&self, named: &[String]) -> Vec<String> {
        let mut failures = Vec::new();
        let mut has_working_route = false;

        for route in &self.routes {
            let name = route.name.escape_debug();
            if !route.problems.is_empty() {
                failures.push(format!("route `{name}` has a problem"));
            }

            let needs_success = route.name != RouteName::DEFAULTS || named.contains(&route.name);
            match route.protection {
                Protection::Protected | Protection::Observed => has_working_route = true,
                Protection::Unverified if needs_success => {
                    failures.push(format!("route `{name}` is unverified"));
                }
                Protection::Unverified | Protection::Problem | Protection::Off => {}
            }
        }

        if failures.is_empty() && !has_working_route {
            failures.push("no route is protected or observed".to_owned());
        }
        failures
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finding() -> Finding {
        Finding::new("kind", "message")
    }

    /// What a route's requests have shown.
    #[derive(Clone, Copy)]
    struct Traffic {
        has_success: bool,
        has_problem: bool,
    }

    const NOTHING: Traffic = Traffic {
        has_success: false,
        has_problem: false,
    };
    const SUCCESS: Traffic = Traffic {
        has_success: true,
        has_problem: false,
    };
    const PROBLEM: Traffic = Traffic {
        has_success: false,
        has_problem: true,
    };
    const SUCCESS_AND_PROBLEM: Traffic = Traffic {
        has_success: true,
        has_problem: true,
    };

    /// Returns the concluded report on a route that had a guarantee to state.
    fn concluded(name: &str, mode: Mode, traffic: Traffic) -> RouteReport {
        let mut report = RouteReport {
            name: name.to_owned(),
            lost_response: Some(finding()),
            ..RouteReport::default()
        };
        if traffic.has_problem {
            report.problems.push(finding());
        }

        let shown = if traffic.has_success {
            Shown::Success
        } else {
            Shown::NoSuccess(vec![finding()])
        };
        report.conclude(mode, shown);
        report
    }

    #[test]
    fn protection_needs_a_success_and_no_problem() {
        for (mode, traffic, expected) in [
            (Mode::Off, NOTHING, Protection::Off),
            (Mode::Off, PROBLEM, Protection::Off),
            (Mode::Enforce, SUCCESS_AND_PROBLEM, Protection::Problem),
            (Mode::Shadow, PROBLEM, Protection::Problem),
            (Mode::Enforce, SUCCESS, Protection::Protected),
            (Mode::Shadow, SUCCESS, Protection::Observed),
            (Mode::Enforce, NOTHING, Protection::Unverified),
            (Mode::Shadow, NOTHING, Protection::Unverified),
        ] {
            let report = concluded("pay", mode, traffic);
            assert_eq!(report.protection, expected, "{report:?}");

            // Without a success, one cause takes the place of the guarantee.
            let lacks_success = !traffic.has_success && mode != Mode::Off;
            assert_eq!(report.lost_response.is_none(), lacks_success, "{report:?}");
            assert_eq!(report.causes.len(), usize::from(lacks_success));
        }
    }

    fn check(routes: Vec<RouteReport>, named: &[String]) -> Vec<String> {
        let report = Report {
            routes,
            ..Report::default()
        };
        report.check(named)
    }

    #[test]
    fn check_needs_evidence_from_every_route_but_the_defaults() {
        let protected = || concluded("pay", Mode::Enforce, SUCCESS);
        let unverified = |name| concluded(name, Mode::Enforce, NOTHING);
        let off = || concluded("imports", Mode::Off, NOTHING);

        let healthy = || vec![protected(), off(), unverified("_defaults")];
        assert!(check(healthy(), &[]).is_empty());
        assert_eq!(
            check(healthy(), &["_defaults".to_owned()]),
            ["route `_defaults` is unverified"]
        );
        assert_eq!(
            check(vec![protected(), unverified("refund")], &[]),
            ["route `refund` is unverified"]
        );
        assert_eq!(
            check(vec![off(), unverified("_defaults")], &[]),
            ["no route is protected or observed"]
        );

        let problem = concluded("_defaults", Mode::Enforce, SUCCESS_AND_PROBLEM);
        assert_eq!(
            check(vec![protected(), problem], &[]),
            ["route `_defaults` has a problem"]
        );
    }
}
