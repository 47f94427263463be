//! The report's findings about a route's probe.
//!
//! A probe asks the API whether an operation has executed. This instance tests it in two ways, and
//! keeps the results in a [`History`]:
//!
//! - A *check* probes for an operation that has just executed. It should *find* the operation, and
//!   otherwise *misses* it or is inconclusive. `probe.verify = false` turns checks off.
//! - A *control* probes for an operation that does not exist. It *fails* if it says "executed", and
//!   *shows absence* if it says "not executed". If it is inconclusive, absence is *not shown*: for
//!   example, a list without a total cannot prove that an operation is missing from it.
//!
//! Recovery from a lost response is *automatic* if the probe's "not executed" lets the retry
//! execute. Otherwise the probe *only confirms* the operations that did execute.

use oncegate_core::idempotency::{ProbePlan, policy::response_conditions::ReleaseCause};

use crate::{
    proxy::protect::probe::check::{Absence, History},
    report::{Finding, RouteReport},
    runtime::boot_time::BootTime,
};

/// This many inconclusive checks in a row are a problem. Fewer may be due to a restart of the
/// upstream.
const INCONCLUSIVE_CHECKS: u32 = 3;

/// What the checks and controls say about a probe. If several variants apply, the first one counts.
#[derive(Clone, Copy, Debug)]
enum Standing {
    /// A control has failed in the last hour, or the latest checks were all inconclusive.
    Failing,
    /// A check has missed its operation in the last hour.
    Missed,
    /// Checks are on, but none has found its operation yet.
    AwaitingFirstFind,
    /// Nothing speaks against the probe.
    Trusted,
}

impl Standing {
    fn of(plan: &ProbePlan, history: &History, now: BootTime) -> Self {
        let are_checks_on = plan.verify;

        if history.has_failed_control(now) || history.inconclusive_in_a_row >= INCONCLUSIVE_CHECKS {
            Self::Failing
        } else if history.has_missed(now) {
            Self::Missed
        } else if are_checks_on && !history.has_found {
            Self::AwaitingFirstFind
        } else {
            Self::Trusted
        }
    }
}

/// Returns what happens after a lost response on a route with this probe.
///
/// `probe.settle` is how long an outcome must have been unknown before the verdict "not executed"
/// lets a retry execute. Without it, that verdict never does. [`Absence`] is the result of the
/// latest control that did not fail, or `Untested` if there was none.
///
/// | [`Standing`]        | `probe.settle` | [`Absence`]           | Finding         |
/// |---------------------|----------------|-----------------------|-----------------|
/// | `Failing`           | any            | any                   | `operator`      |
/// | `Missed`            | any            | any                   | `confirms-only` |
/// | `AwaitingFirstFind` | any            | any                   | `unchecked`     |
/// | `Trusted`           | not set        | any                   | `confirms-only` |
/// | `Trusted`           | set            | `NotShown`            | `confirms-only` |
/// | `Trusted`           | set            | `Shown` or `Untested` | `automatic`     |
pub(super) fn lost_response(plan: &ProbePlan, history: &History, now: BootTime) -> Finding {
    match Standing::of(plan, history, now) {
        Standing::Failing => {
            let message = "an operator decides, because the probe fails its checks";
            Finding::new("operator", message)
        }
        Standing::Missed => confirms_only("a check has missed"),
        Standing::AwaitingFirstFind => {
            let message = "the probe is not checked yet, so no retry executes again";
            Finding::new("unchecked", message)
        }
        Standing::Trusted => match plan.settle {
            None => trusted_without_settle(history.absence),
            Some(_) => trusted_with_settle(plan, history.absence),
        },
    }
}

/// Returns the finding for a trusted probe on a route without `probe.settle`.
fn trusted_without_settle(absence: Absence) -> Finding {
    match absence {
        Absence::NotShown => {
            confirms_only("probe.settle is not set, and its control cannot show absence")
        }
        Absence::Shown | Absence::Untested => confirms_only("probe.settle is not set"),
    }
}

/// Returns the finding for a trusted probe on a route with `probe.settle`.
fn trusted_with_settle(plan: &ProbePlan, absence: Absence) -> Finding {
    let are_checks_on = plan.verify;

    match absence {
        Absence::NotShown => {
            let remedy = "set probe.total for a list, or probe.not_executed for a probe by status";
            confirms_only("its control cannot show absence").remedy(remedy)
        }
        Absence::Shown => Finding::new("automatic", "recovery is automatic"),
        // A check has found its operation, or the probe would not be trusted. A control would have
        // followed that check, so this probe has none.
        Absence::Untested if are_checks_on => {
            let message = "recovery is automatic if the probe can show absence, which it has no \
                 control to test";
            Finding::new("automatic", message)
        }
        Absence::Untested => {
            let message = "recovery is automatic, but the probe is never checked, because \
                 probe.verify = false";
            Finding::new("automatic", message)
        }
    }
}

/// Returns the finding that a probe can confirm an execution, but never allows another one.
fn confirms_only(cause: &str) -> Finding {
    let message = format!("the probe only confirms executions, because {cause}");
    Finding::new("confirms-only", message)
}

/// Adds a problem for each way in which the probe's checks and controls have gone wrong.
pub(super) fn add_failed_tests(report: &mut RouteReport, history: &History, now: BootTime) {
    let problems = &mut report.problems;

    if history.has_missed(now) {
        let message =
            "in the last hour, a check of the probe missed an operation that had just executed";
        let remedy = "if the API reports failures inside a 2xx, also in `result` or `data`, list \
             them in outcome.unknown_if; otherwise correct probe.path and probe.match, and use a \
             lookup that reads committed rows";
        problems.push(Finding::new("probe-missed", message).remedy(remedy));
    }

    if history.has_failed_control(now) {
        let message = "in the last hour, the probe's control said \"executed\" for an operation \
             that does not exist";
        let remedy =
            "correct probe.path, or set probe.match so that the body decides instead of the status";
        problems.push(Finding::new("probe-control", message).remedy(remedy));
    }

    let inconclusive = history.inconclusive_in_a_row;
    if inconclusive >= INCONCLUSIVE_CHECKS {
        let message = format!("the last {inconclusive} checks of the probe were inconclusive");
        let remedy = "find the cause in the log, under \"check of the probe was inconclusive\", \
             and correct the probe";
        problems.push(Finding::new("probe-inconclusive", message).remedy(remedy));
    }
}

/// Adds how a *recovered* response differs from the API's real response. A recovered response is
/// the one that a probe stores for replay when it finds an operation. A check compares the two.
///
/// Some difference is normal if the probe asks the API itself, so that is only a note. A *lookup
/// service* is a separate server that was written to answer probes with the real response. If its
/// response lacks something, that is a problem.
pub(super) fn add_replay_difference(report: &mut RouteReport, plan: &ProbePlan, history: &History) {
    let Some(difference) = &history.replay_difference else {
        return;
    };

    let description = &difference.description;
    let message = format!("compared with the API's response, a recovered response {description}");
    let finding = Finding::new("replay-differs", message);

    let uses_lookup_service = plan.upstream.is_some();
    if uses_lookup_service && difference.is_lacking {
        let remedy = "make the lookup service return what the API does, with its Content-Type \
             (docs/guides/lookup-service.md)";
        report.problems.push(finding.remedy(remedy));
    } else {
        let remedy = "if clients depend on that, set probe.status or probe.fetch";
        report.notes.push(finding.remedy(remedy));
    }
}

/// Adds a problem for each of `causes`. Each is a status or condition that made oncegate release a
/// key, although a probe then found that the operation had executed.
pub(super) fn add_wrong_releases(report: &mut RouteReport, causes: &[ReleaseCause]) {
    for cause in causes {
        let message = format!(
            "{cause} released the key of an operation that had executed, so a retry executes again"
        );
        let remedy = match cause {
            ReleaseCause::Status(_) => "list that status in outcome.unknown or outcome.store",
            ReleaseCause::Condition(_) => "move that condition to outcome.unknown_if",
        };

        let finding = Finding::new("released-but-executed", message).remedy(remedy);
        report.problems.push(finding);
    }
}
