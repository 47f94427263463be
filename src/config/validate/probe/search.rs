//! Checks and builds a *search*, which is a probe that finds the operation in the response's body.
//!
//! | Setting | Meaning |
//! |---|---|
//! | `match` (the field `conditions`) | The JSON members that identify the operation's result. |
//! | `results` | Where the body has the array of results. |
//! | `total` | Where the response has the number of results on all pages. |
//! | `timestamp` | Where a result has its time. |
//! | `fetch` | A second path, whose response is replayed instead of the result. |
//!
//! A probe without `match` is not a search: the response's status is its answer.

use oncegate_core::idempotency::{
    FieldSource,
    message::JsonPointer,
    policy::probe_plan::{MatchCondition, ProbePath, Search},
};

use crate::config::{report::Report, route_section::Probe};

/// Returns how to find the operation in the response's body, or `None` if `probe` is not a search.
pub(super) fn resolve(
    probe: &Probe,
    probe_path: &ProbePath,
    report: &mut Report,
) -> Option<Search> {
    check_total_and_fetch(probe, report);

    if !probe.is_search() {
        refuse_search_settings(probe, probe_path, report);
        return None;
    }
    Some(build_search(probe, report))
}

/// Checks `probe.total` and `probe.fetch`.
fn check_total_and_fetch(probe: &Probe, report: &mut Report) {
    if let Some(total) = &probe.total.value {
        let span = &probe.total.span;

        // An invalid `results` is `None` too, but it has its own error.
        if probe.results.value.is_none() && !report.is_invalid(&probe.results) {
            let message = "`probe.total` requires `probe.results`";
            let hint = "set `results` to the array in the response, such as \"json:/items\"";
            report.error(span.clone(), message).hint(hint);
        }

        if matches!(total.0, FieldSource::Xml(_)) {
            let message = "a probe cannot read XML";
            let hint = "use `json:/POINTER` or `header:NAME`";
            report.error(span.clone(), message).hint(hint);
        }
    }

    if let Some(ProbePath(template)) = &probe.fetch.value
        && template.placeholders().count() == 0
    {
        let message = "`probe.fetch` needs a placeholder";
        let hint = "select the operation's result, as in \"/payments/{result:/id}\"";
        report.error(probe.fetch.span.clone(), message).hint(hint);
    }
}

/// Reports the first setting that requires `probe.match`, in a probe that has none.
fn refuse_search_settings(probe: &Probe, probe_path: &ProbePath, report: &mut Report) {
    // `match` may be empty only because its entries were invalid, which has been reported.
    if report.has_errors() {
        return;
    }

    // An API may ignore a filter in the query and still answer 200, so its status proves nothing. A
    // lookup service is exempt, because it is written for this probe. `probe.upstream` names such
    // a service.
    let asks_api = probe.upstream.value.is_none();
    let (cause, span) = if probe.results.value.is_some() {
        ("`probe.results`", &probe.results.span)
    } else if probe.timestamp.value.is_some() {
        ("`probe.timestamp`", &probe.timestamp.span)
    } else if probe.fetch.value.is_some() {
        ("`probe.fetch`", &probe.fetch.span)
    } else if asks_api && probe_path.has_query_placeholder() {
        ("a placeholder in the query", &probe.path.span)
    } else {
        return;
    };

    let message = format!("{cause} requires `probe.match`");
    let hint = "an API may ignore a filter and still return 200, so name the members that \
                identify the operation, for example `match = { \"/reference\" = \"{stamp}\" }`";
    report.error(span.clone(), message).hint(hint);
}

/// Builds the search, and reports each member of `probe.match` that is not a JSON Pointer.
fn build_search(probe: &Probe, report: &mut Report) -> Search {
    let mut conditions = Vec::new();
    for (member, template) in &probe.conditions {
        let Ok(pointer) = JsonPointer::parse(member) else {
            let message = format!("`{member}` in `probe.match` is not a JSON Pointer");
            let hint = "start with `/`, as in \"/order_id\"";
            report.error(template.span.clone(), message).hint(hint);
            continue;
        };

        conditions.push(MatchCondition {
            pointer,
            value: template.value.clone(),
        });
    }

    Search {
        results: probe.results.value.clone(),
        conditions,
        timestamp: probe.timestamp.value.clone().map(|pointer| pointer.0),
        total: probe.total.value.clone().map(|field| field.0),
        fetch: probe.fetch.value.clone(),
    }
}
