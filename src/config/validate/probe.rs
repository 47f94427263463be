//! Checks the `probe` settings, and builds a route's `unknown` policy. A probe that can give a
//! wrong answer loses or repeats an operation, so the checks report errors rather than warnings.

mod placeholders;

use std::ops::RangeInclusive;

use http::StatusCode;
use oncegate_core::{
    idempotency::{
        FieldSource, ProbePlan,
        message::JsonPointer,
        policy::{
            KeySource, Mode, OnUnknown, StatusPattern,
            probe_plan::{MatchCondition, Placeholder, ProbePath, Search},
        },
    },
    routes::PathTemplate,
};

use super::{
    distinct_values, json_templates,
    key_sources::{self, only_source},
};
use crate::config::{
    file::{ConfigFile, Probe, Rules},
    sink::Sink,
    types::WhenUnknown,
    value::{List, Located, Span, later_span},
};

/// Every status that `executed` and `not_executed` can list.
pub(super) const LISTABLE_STATUSES: RangeInclusive<u16> = 200..=999;

/// Builds the `unknown` policy of the route with `route_path`, or of `[defaults]` if that is
/// `None`.
pub(super) fn resolve(
    rules: &Rules,
    route_path: Option<&PathTemplate>,
    file: &ConfigFile,
    sink: &mut Sink,
) -> OnUnknown {
    check_lists_are_disjoint(&rules.probe, sink);

    match rules.unknown.value {
        WhenUnknown::Hold => OnUnknown::Hold,
        WhenUnknown::Retry => OnUnknown::Retry,
        WhenUnknown::Probe => match resolve_plan(rules, route_path, file, sink) {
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
    sink: &mut Sink,
) -> Option<ProbePlan> {
    let probe = &rules.probe;
    let Some(probe_path) = &probe.path.value else {
        // An invalid path is `None` too, but it has its own error.
        if !sink.is_invalid(&probe.path) {
            let span = later_span(rules.unknown.span.as_ref(), probe.path.span.as_ref());
            let message = "`unknown = \"probe\"` requires `probe.path`";
            let hint = "set the path to query and what to find there, as in docs/guides/probes.md";
            sink.error(span, message).hint(hint);
        }
        return None;
    };

    let search = resolve_search(probe, probe_path, sink);

    let is_parameter = |name: &str| route_path.is_some_and(|path| path.has_parameter(name));
    let body = if probe.body.is_set() {
        json_templates::parse(&probe.body, &is_parameter, sink)
    } else {
        None
    };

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
        sink.error(status_lists_span(probe), message).hint(hint);
    }

    let status = resolve_replay_status(probe, sink);

    match rules.mode.value {
        Mode::Enforce | Mode::Shadow => {
            let key_sources = key_sources::effective(rules, file).value;
            placeholders::check(rules, body.as_ref(), route_path, &key_sources, sink);
            check_identifies_attempt(probe, probe_path, &key_sources, sink);
        }
        Mode::Off => {}
    }

    let lookup_service = probe.upstream.value.as_ref();
    Some(ProbePlan {
        upstream: lookup_service.map(|service| service.0.to_string()),
        path: sink.written(probe_path.clone(), &probe.path.span),
        body: body.map(|body| Box::new(sink.written(body, &probe.body.0.span))),
        executed,
        not_executed,
        search: search.map(Box::new),
        status,
        settle: probe.settle.value.map(|settle| settle.0),
        verify: probe.verify.value,
    })
}

fn check_lists_are_disjoint(probe: &Probe, sink: &mut Sink) {
    for status in LISTABLE_STATUSES {
        if lists_status(&probe.executed, status) && lists_status(&probe.not_executed, status) {
            let message = format!("{status} is in both `executed` and `not_executed`");
            let hint = "remove it from one list";
            sink.error(status_lists_span(probe), message).hint(hint);
            return;
        }
    }
}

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
fn resolve_replay_status(probe: &Probe, sink: &mut Sink) -> Option<StatusCode> {
    /// The value of `probe.status` that keeps the status of the probe's response.
    const KEEP_PROBE_STATUS: u16 = 0;

    match u16::try_from(probe.status.value.0) {
        Ok(KEEP_PROBE_STATUS) => None,
        Ok(code @ 200..=203) => StatusCode::from_u16(code).ok(),
        Ok(_) | Err(_) => {
            let message = "invalid `probe.status`";
            let hint = "the replay has a body, so use 200 to 203, or 0 to keep the probe's status";
            sink.error(probe.status.span.clone(), message).hint(hint);
            None
        }
    }
}

/// Returns how to find the operation in the response's body, or `None` if `probe` is not a search.
fn resolve_search(probe: &Probe, probe_path: &ProbePath, sink: &mut Sink) -> Option<Search> {
    check_total_and_fetch(probe, sink);

    if !probe.is_search() {
        reject_search_settings(probe, probe_path, sink);
        return None;
    }
    Some(build_search(probe, sink))
}

fn check_total_and_fetch(probe: &Probe, sink: &mut Sink) {
    if let Some(total) = &probe.total.value {
        let span = &probe.total.span;

        // An invalid `results` is `None` too, but it has its own error.
        if probe.results.value.is_none() && !sink.is_invalid(&probe.results) {
            let message = "`probe.total` requires `probe.results`";
            let hint = "set `results` to the array in the response, such as \"json:/items\"";
            sink.error(span.clone(), message).hint(hint);
        }

        if matches!(total.0, FieldSource::Xml(_)) {
            let message = "a probe cannot read XML";
            let hint = "use `json:/POINTER` or `header:NAME`";
            sink.error(span.clone(), message).hint(hint);
        }
    }

    if let Some(ProbePath(template)) = &probe.fetch.value
        && template.placeholders().count() == 0
    {
        let message = "`probe.fetch` needs a placeholder";
        let hint = "select the operation's result, as in \"/payments/{result:/id}\"";
        sink.error(probe.fetch.span.clone(), message).hint(hint);
    }

    if probe.fetch.value.is_some() && probe.response.is_set() {
        let span = later_span(probe.fetch.span.as_ref(), probe.response.0.span.as_ref());
        let message = "`probe.response` cannot be combined with `probe.fetch`";
        let hint = "keep one; `fetch = \"\"` or `response = {}` clears an inherited value";
        sink.error(span, message).hint(hint);
    }
}

/// Reports the first setting that requires `probe.match`, in a probe that has none.
fn reject_search_settings(probe: &Probe, probe_path: &ProbePath, sink: &mut Sink) {
    // `match` may be empty only because its entries were invalid, which has been reported.
    if sink.has_errors() {
        return;
    }

    // An API may ignore a filter in the query and still answer 200, so its status proves nothing. A
    // lookup service is exempt, because it is written for this probe.
    let asks_api = probe.upstream.value.is_none();
    let (cause, span) = if probe.results.value.is_some() {
        ("`probe.results`", &probe.results.span)
    } else if probe.timestamp.value.is_some() {
        ("`probe.timestamp`", &probe.timestamp.span)
    } else if probe.fetch.value.is_some() {
        ("`probe.fetch`", &probe.fetch.span)
    } else if probe.body.is_set() {
        ("`probe.body`", &probe.body.0.span)
    } else if probe.response.is_set() {
        ("`probe.response`", &probe.response.0.span)
    } else if asks_api && probe_path.has_query_placeholder() {
        ("a placeholder in the query", &probe.path.span)
    } else {
        return;
    };

    let message = format!("{cause} requires `probe.match`");
    let hint = "an API may ignore a filter and still return 200, so name the members that \
                identify a successful operation, for example \
                `match = { \"/reference\" = \"{stamp}\", \"/status\" = \"paid\" }`";
    sink.error(span.clone(), message).hint(hint);
}

fn build_search(probe: &Probe, sink: &mut Sink) -> Search {
    let mut conditions = Vec::new();
    for (member, template) in &probe.conditions {
        let Ok(pointer) = JsonPointer::parse(member) else {
            let message = format!("`{member}` in `probe.match` is not a JSON Pointer");
            let hint = "start with `/`, as in \"/order_id\"";
            sink.error(template.span.clone(), message).hint(hint);
            continue;
        };

        conditions.push(MatchCondition {
            pointer,
            value: sink.written(template.value.clone(), &template.span),
        });
    }

    Search {
        results: probe.results.value.clone(),
        conditions,
        timestamp: probe.timestamp.value.clone().map(|pointer| pointer.0),
        total: probe.total.value.clone().map(|field| field.0),
        fetch: sink.optional(&probe.fetch),
        response: json_templates::resolve_probe_response(&probe.response, sink),
    }
}

/// A probe that matches only the amount and the customer would find last week's payment of the same
/// amount, and take it for this attempt.
fn check_identifies_attempt(
    probe: &Probe,
    probe_path: &ProbePath,
    key_sources: &[Located<KeySource>],
    sink: &mut Sink,
) {
    if identifies_attempt(probe, probe_path, key_sources) {
        return;
    }
    // An earlier error may be about the very setting that was meant to identify the attempt.
    if sink.has_errors() {
        return;
    }

    let place = if probe.is_search() {
        "in `probe.match`"
    } else if probe_path.has_query_placeholder() {
        "before the `?` in `probe.path`"
    } else {
        "in `probe.path`"
    };
    let hint = format!(
        "an older operation with the same values would be reported as a success. Do one of \
         these:\n\
         - put `{{stamp}}`, `{{record_id}}` or `{{key}}` {place}; \
         `stamp = \"json:/reference\"` adds a stamp\n\
         - put all fields of the route's only key source (`key.sources`) {place}\n\
         - set `probe.timestamp` to the time of a result, such as \"/created_at\""
    );

    let span = match probe.conditions.values().next() {
        Some(first_condition) => &first_condition.span,
        None => &probe.path.span,
    };
    let message = "the probe cannot tell this attempt from another operation";
    sink.error(span.clone(), message).hint(hint);
}

/// Returns whether the probe compares at least one of these:
///
/// - The time of a result, which excludes operations from before the first attempt.
/// - A value that is unique to the operation: `{stamp}`, `{record_id}` or `{key}`.
/// - Every field of the route's only key source, which together are the key.
fn identifies_attempt(
    probe: &Probe,
    probe_path: &ProbePath,
    key_sources: &[Located<KeySource>],
) -> bool {
    if probe.timestamp.value.is_some() {
        return true;
    }

    let compared = compared_placeholders(probe, probe_path);
    let unique = [Placeholder::Stamp, Placeholder::RecordId, Placeholder::Key];
    if unique
        .iter()
        .any(|placeholder| compared.contains(&placeholder))
    {
        return true;
    }

    let is_compared = |field: &FieldSource| compared.contains(&&Placeholder::Field(field.clone()));
    match only_source(key_sources) {
        Some(KeySource::Field(field)) => is_compared(field),
        Some(KeySource::Combined(fields)) => fields.iter().all(is_compared),
        Some(KeySource::RequestHash) | None => false,
    }
}

/// Returns the placeholders on which the probe's answer certainly depends.
///
/// For a search, these are the placeholders in `probe.match`. Otherwise they are those of the path.
/// The query never counts, because the upstream may ignore a filter.
fn compared_placeholders<'p>(probe: &'p Probe, probe_path: &'p ProbePath) -> Vec<&'p Placeholder> {
    if !probe.is_search() {
        return probe_path.placeholders_before_query().collect();
    }

    let templates = probe.conditions.values();
    templates
        .flat_map(|template| template.value.placeholders())
        .collect()
}
