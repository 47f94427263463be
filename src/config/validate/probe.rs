//! Checks the `probe` settings, and builds a route's `unknown` policy. A probe that can give a
//! wrong answer loses or repeats an operation, so the checks report errors rather than warnings.
//!
//! A probe's path is a template whose placeholders, such as `{key}` or `{json:/order_id}`, are
//! filled in from the retry. Without `probe.match`, the response's status is the answer. With it,
//! the probe is a *search*: the operation must be found in the response's body.
//!
//! `probe.executed` and `probe.not_executed` list the statuses that give each answer. No status may
//! be in both. With `unknown = "probe"`, these checks follow:
//!
//! 1. `probe.path` is set.
//! 2. The settings of a search fit together (`search`).
//! 3. Some status gives an answer, and `probe.status` is valid for a replay.
//! 4. Unless the route is off, each placeholder can be used (`placeholders`), and the probe cannot
//!    mistake an earlier operation with the same values for this one (`attempt`).

mod attempt;
mod placeholders;
mod search;

use std::ops::RangeInclusive;

use http::StatusCode;
use oncegate_core::{
    idempotency::{
        ProbePlan,
        policy::{Mode, OnUnknown, StatusPattern},
    },
    routes::PathTemplate,
};

use super::{distinct_values, key_sources};
use crate::config::{
    file::ConfigFile,
    report::Report,
    route_section::{Probe, Rules},
    types::WhenUnknown,
    value::{List, Span, later_span},
};

/// Every status that `executed` and `not_executed` can list.
pub(super) const LISTABLE_STATUSES: RangeInclusive<u16> = 200..=999;

/// Builds the `unknown` policy of the route with `route_path`, or of `[defaults]` if that is
/// `None`.
pub(super) fn resolve(
    rules: &Rules,
    route_path: Option<&PathTemplate>,
    file: &ConfigFile,
    report: &mut Report,
) -> OnUnknown {
    check_lists_are_disjoint(&rules.probe, report);

    match rules.unknown.value {
        WhenUnknown::Hold => OnUnknown::Hold,
        WhenUnknown::Retry => OnUnknown::Retry,
        WhenUnknown::Probe => match resolve_plan(rules, route_path, file, report) {
            Some(plan) => OnUnknown::Probe(plan),
            // An error has been reported, so this policy is never used.
            None => OnUnknown::Hold,
        },
    }
}

/// Returns `None`, after an error has been reported, if there is no valid `probe.path`.
fn resolve_plan(
    rules: &Rules,
    route_path: Option<&PathTemplate>,
    file: &ConfigFile,
    report: &mut Report,
) -> Option<ProbePlan> {
    let probe = &rules.probe;
    let Some(probe_path) = &probe.path.value else {
        // An invalid path is `None` too, but it has its own error.
        if !report.is_invalid(&probe.path) {
            let span = later_span(rules.unknown.span.as_ref(), probe.path.span.as_ref());
            let message = "`unknown = \"probe\"` requires `probe.path`";
            let hint = "set the lookup path, for example `probe = { path = \"/payments/{key}\" }`";
            report.error(span, message).hint(hint);
        }
        return None;
    };

    let search = search::resolve(probe, probe_path, report);

    let executed = distinct_values(&probe.executed);
    // A search ignores `probe.not_executed`: only its body can show that the operation is absent. A
    // status such as 404 could also come from a router whose application is down.
    let not_executed = match search {
        Some(_) => Vec::new(),
        None => distinct_values(&probe.not_executed),
    };
    if executed.is_empty() && not_executed.is_empty() {
        let message = "`executed` and `not_executed` are both empty";
        let hint = "list at least one status, or use `unknown = \"hold\"`";
        report.error(status_lists_span(probe), message).hint(hint);
    }

    let status = resolve_replay_status(probe, report);

    match rules.mode.value {
        Mode::Enforce | Mode::Shadow => {
            let key_sources = key_sources::effective(rules, file).value;
            placeholders::check(rules, route_path, &key_sources, report);
            attempt::check(probe, probe_path, &key_sources, report);
        }
        Mode::Off => {}
    }

    let lookup_service = probe.upstream.value.as_ref();
    Some(ProbePlan {
        upstream: lookup_service.map(|service| service.0.to_string()),
        path: probe_path.clone(),
        executed,
        not_executed,
        search: search.map(Box::new),
        status,
        settle: probe.settle.value.map(|settle| settle.0),
        verify: probe.verify.value,
    })
}

fn check_lists_are_disjoint(probe: &Probe, report: &mut Report) {
    for status in LISTABLE_STATUSES {
        if lists_status(&probe.executed, status) && lists_status(&probe.not_executed, status) {
            let message = format!("{status} is in both `executed` and `not_executed`");
            let hint = "remove it from one list";
            report.error(status_lists_span(probe), message).hint(hint);
            return;
        }
    }
}

/// Returns whether a pattern in `list` covers `status`.
pub(super) fn lists_status(list: &List<StatusPattern>, status: u16) -> bool {
    list.value
        .iter()
        .any(|pattern| pattern.value.covers(status))
}

/// Returns where to report a problem that involves both `executed` and `not_executed`.
fn status_lists_span(probe: &Probe) -> Option<Span> {
    later_span(
        probe.executed.span.as_ref(),
        probe.not_executed.span.as_ref(),
    )
}

/// Returns the status with which a probe's result is replayed, or `None` to keep the probe's own.
fn resolve_replay_status(probe: &Probe, report: &mut Report) -> Option<StatusCode> {
    /// The value of `probe.status` that keeps the status of the probe's response.
    const KEEP_PROBE_STATUS: u16 = 0;

    match u16::try_from(probe.status.value.0) {
        Ok(KEEP_PROBE_STATUS) => None,
        Ok(code @ 200..=203) => StatusCode::from_u16(code).ok(),
        Ok(_) | Err(_) => {
            let message = "invalid `probe.status`";
            let hint = "the replay has a body, so use 200 to 203, or 0 to keep the probe's status";
            report.error(probe.status.span.clone(), message).hint(hint);
            None
        }
    }
}
