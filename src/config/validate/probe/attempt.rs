//! Checks that a probe can tell the *attempt*, which is the request whose outcome is unknown, from
//! an earlier operation with the same values.
//!
//! For example, a probe that matches only the amount and the customer would find last week's
//! payment of the same amount, and report the attempt as executed.
//!
//! A probe is a *search* if it sets `probe.match` (the field `conditions`). Its answer then comes
//! from the response body, and otherwise from the status. Both `probe.match` and `probe.path` can
//! contain *placeholders*, such as `{key}`, which are filled with the attempt's values.

use oncegate_core::idempotency::{
    FieldSource,
    policy::{
        KeySource,
        probe_plan::{Placeholder, ProbePath},
    },
};

use crate::config::{
    report::Report, route_section::Probe, validate::key_sources::only_source, value::Located,
};

/// Reports an error unless the probe identifies the attempt. `key_sources` are the route's.
pub(super) fn check(
    probe: &Probe,
    probe_path: &ProbePath,
    key_sources: &[Located<KeySource>],
    report: &mut Report,
) {
    if identifies_attempt(probe, probe_path, key_sources) {
        return;
    }
    // An earlier error may be about the very setting that was meant to identify the attempt.
    if report.has_errors() {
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
    report.error(span.clone(), message).hint(hint);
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
