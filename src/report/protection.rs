//! Decides whether a route protects anything, and whether `oncegate report --check` passes.
//!
//! A list of known faults is never complete. A route therefore counts as protected only if traffic
//! has shown that it is.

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
    /// It enforces, and a request with a key has got a stored or replayed 2xx or 3xx.
    Protected,
    /// Like `Protected`, but in shadow mode.
    Observed,
    /// No request has shown that it works.
    #[default]
    Unverified,
}

/// What a route's traffic has shown.
pub(crate) enum Shown {
    /// A request with a key has got a stored or replayed 2xx or 3xx.
    Success,
    /// No request has, for these causes.
    NoSuccess(Vec<Finding>),
}

impl RouteReport {
    /// Sets `protection`. Call this last, when all problems have been added.
    pub(crate) fn conclude(&mut self, mode: Mode, shown: Shown) {
        let has_problem = !self.problems.is_empty();
        self.protection = match (mode, &shown) {
            (Mode::Off, _) => Protection::Off,
            (Mode::Enforce | Mode::Shadow, _) if has_problem => Protection::Problem,
            (Mode::Enforce, Shown::Success) => Protection::Protected,
            (Mode::Shadow, Shown::Success) => Protection::Observed,
            (Mode::Enforce | Mode::Shadow, Shown::NoSuccess(_)) => Protection::Unverified,
        };

        // A route that has protected nothing states no guarantee, whether or not it has a problem.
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
    /// `[defaults]` may be unverified, because all traffic can match a `[[route]]`. That exception
    /// does not apply if it is one of the `named` routes, which the user expects to have traffic.
    #[must_use]
    pub(crate) fn check(&self, named: &[String]) -> Vec<String> {
        let mut failures = Vec::new();
        let mut has_evidence = false;

        for route in &self.routes {
            let name = route.name.escape_debug();
            if !route.problems.is_empty() {
                failures.push(format!("route `{name}` has a problem"));
            }

            let needs_evidence = route.name != RouteName::DEFAULTS || named.contains(&route.name);
            match route.protection {
                Protection::Protected | Protection::Observed => has_evidence = true,
                Protection::Unverified if needs_evidence => {
                    failures.push(format!("route `{name}` is unverified"));
                }
                Protection::Unverified | Protection::Problem | Protection::Off => {}
            }
        }

        if failures.is_empty() && !has_evidence {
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

            let lacks_evidence = !traffic.has_success && mode != Mode::Off;
            assert_eq!(report.lost_response.is_none(), lacks_evidence, "{report:?}");
            assert_eq!(report.causes.len(), usize::from(lacks_evidence));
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
