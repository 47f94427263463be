//! The report's notices about a route's probe.
//!
//! Recovery after no answer is *automatic* if the probe's "not executed" lets the retry
//! execute. Otherwise the probe *only confirms* the operations that did execute.

use oncegate_core::idempotency::{ProbePlan, policy::response_conditions::ReleaseCause};

use crate::{
    proxy::protect::probe::verification::{Absence, History},
    report::{Kind, Notice, Recovery, RouteReport},
    runtime::boot_time::BootTime,
};

/// This many inconclusive verifications in a row are a problem. Fewer may be due to a restart of
/// the upstream.
const INCONCLUSIVE_VERIFICATIONS: u32 = 3;

/// What the verifications and controls say about a probe. If several variants apply, the first one
/// counts.
#[derive(Clone, Copy, Debug)]
enum Standing {
    Failing,
    Missed,
    AwaitingFirstFind,
    Trusted,
}

impl Standing {
    fn of(plan: &ProbePlan, history: &History, now: BootTime) -> Self {
        if history.has_failed_control(now)
            || history.inconclusive_in_a_row >= INCONCLUSIVE_VERIFICATIONS
        {
            Self::Failing
        } else if history.has_missed(now) {
            Self::Missed
        } else if plan.verify && !history.has_found {
            Self::AwaitingFirstFind
        } else {
            Self::Trusted
        }
    }
}

/// Returns what happens after no answer on a route with this probe.
pub(super) fn lost_response(
    plan: &ProbePlan,
    history: &History,
    now: BootTime,
) -> Notice<Recovery> {
    match Standing::of(plan, history, now) {
        Standing::Failing => {
            let message = "an operator decides, because the probe fails its checks";
            Notice::new(Recovery::Operator, message)
        }
        Standing::Missed => confirms_only("a check has missed"),
        Standing::AwaitingFirstFind => {
            let message = "the probe is not checked yet, so no retry executes again";
            Notice::new(Recovery::Unchecked, message)
        }
        Standing::Trusted => match plan.settle {
            None => trusted_without_settle(history.absence),
            Some(_) => trusted_with_settle(plan, history.absence),
        },
    }
}

fn trusted_without_settle(absence: Absence) -> Notice<Recovery> {
    match absence {
        Absence::NotShown => {
            confirms_only("probe.settle is not set, and its control cannot show absence")
        }
        Absence::Shown | Absence::Untested => confirms_only("probe.settle is not set"),
    }
}

fn trusted_with_settle(plan: &ProbePlan, absence: Absence) -> Notice<Recovery> {
    match absence {
        Absence::NotShown => {
            let remedy = "set probe.total for a list, or probe.not_executed for a probe by status";
            confirms_only("its control cannot show absence").remedy(remedy)
        }
        Absence::Shown => Notice::new(Recovery::Automatic, "recovery is automatic"),
        // A verification has found its operation, or the probe would not be trusted. A control
        // would have followed that verification, so this probe has none.
        Absence::Untested if plan.verify => {
            let message = "recovery is automatic if the probe can show absence, which it has no \
                 control to test";
            Notice::new(Recovery::Automatic, message)
        }
        Absence::Untested => {
            let message = "recovery is automatic, but the probe is never checked, because \
                 probe.verify = false";
            Notice::new(Recovery::Automatic, message)
        }
    }
}

fn confirms_only(cause: &str) -> Notice<Recovery> {
    let message = format!("the probe only confirms executions, because {cause}");
    Notice::new(Recovery::ConfirmsOnly, message)
}

pub(super) fn add_failed_tests(report: &mut RouteReport, history: &History, now: BootTime) {
    let problems = &mut report.problems;

    if history.has_missed(now) {
        let message =
            "in the last hour, a check of the probe missed an operation that had just executed";
        let remedy = "if the API reports failures inside a 2xx, also in `result` or `data`, list \
             them in outcome.unknown_if; otherwise correct probe.path and probe.match, and use a \
             query that reads committed rows";
        problems.push(Notice::new(Kind::ProbeMissed, message).remedy(remedy));
    }

    if history.has_failed_control(now) {
        let message = "in the last hour, the probe's control said \"executed\" for an operation \
             that does not exist";
        let remedy =
            "correct probe.path, or set probe.match so that the body decides instead of the status";
        problems.push(Notice::new(Kind::ProbeControl, message).remedy(remedy));
    }

    let inconclusive = history.inconclusive_in_a_row;
    if inconclusive >= INCONCLUSIVE_VERIFICATIONS {
        let message = format!("the last {inconclusive} checks of the probe were inconclusive");
        let remedy = "find the cause in the log, under \"check of the probe was inconclusive\", \
             and correct the probe";
        problems.push(Notice::new(Kind::ProbeInconclusive, message).remedy(remedy));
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

        let notice = Notice::new(Kind::ReleasedButExecuted, message).remedy(remedy);
        report.problems.push(notice);
    }
}
