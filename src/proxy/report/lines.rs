//! Chooses the problems and notes that get a line of their own.

use crate::{
    plural::pluralize,
    report::{Checks, Kind, Line, Notice, RouteReport, Severity, UNKNOWN_REMEDY, View},
};

/// Returns the lines below the parties: unknown outcomes, and the other problems.
pub(super) fn present(checks: &Checks, routes: &[RouteReport]) -> Vec<Line> {
    let problem = |notice| line(notice, Severity::Problem);

    let mut lines = Vec::from_iter(unknown_outcomes(checks));
    lines.extend(checks.problems.iter().filter_map(problem));
    for route in routes {
        lines.extend(route.problems.iter().filter_map(problem).map(|line| Line {
            route: Some(route.name.clone()),
            ..line
        }));
    }
    lines
}

pub(super) fn notes(notes: &[Notice]) -> Vec<Line> {
    notes
        .iter()
        .filter_map(|note| line(note, Severity::Note))
        .collect()
}

/// Counts the unknown outcomes, unless the problem `unresolved` does.
fn unknown_outcomes(checks: &Checks) -> Option<Line> {
    let is_problem = checks
        .problems
        .iter()
        .any(|problem| problem.kind == Kind::Unresolved);
    if checks.unknown_records == 0 || is_problem {
        return None;
    }

    let outcomes = pluralize(checks.unknown_records, "unknown outcome");
    let notice = Notice::new(Kind::Unresolved, format!("{outcomes} to resolve"));
    line(&notice.remedy(UNKNOWN_REMEDY), Severity::Warning)
}

fn line(notice: &Notice, severity: Severity) -> Option<Line> {
    let view = match notice.kind {
        // A party's trouble says the same, and names the cause.
        Kind::StoreUnavailable
        | Kind::RequestsFailing
        | Kind::UpstreamUnreachable
        | Kind::StillRunning => return None,
        Kind::Unresolved => Some(View::Unknown),
        Kind::ServerErrors => Some(View::Errors),
        Kind::OutOfDescriptors
        | Kind::DataLoss
        | Kind::Bypassed
        | Kind::ShadowDuplicates
        | Kind::ProbeMissed
        | Kind::ProbeControl
        | Kind::ProbeInconclusive
        | Kind::ReleasedButExecuted
        | Kind::ReferenceMissing
        | Kind::StampMissing
        | Kind::HealthCheck
        | Kind::StoreNotDurable
        | Kind::AllOff
        | Kind::UnparsableRequests
        | Kind::SuspectedDuplicates
        | Kind::UnprotectedMethod
        | Kind::UndecidedRequests
        | Kind::SharedScope
        | Kind::ReleasedStatus
        | Kind::IgnoredBody
        | Kind::RetriedUnknown
        | Kind::UnverifiedProbe
        | Kind::StoreBypass => None,
    };

    Some(Line {
        severity,
        route: None,
        message: notice.message.clone(),
        remedy: notice.remedy.clone(),
        view,
    })
}
