//! Parses and checks the `probe` settings, and builds a route's `unknown` policy. A probe that can give a wrong answer
//! loses or repeats an operation, so the checks report errors rather than warnings.

use http::StatusCode;

use super::{distinct_values, key_sources};
use crate::{
    config::{
        file::ConfigFile,
        report::Report,
        route_section::{Probe, Rules},
        types::WhenUnknown,
        value::{FromText, List, ParseError, Span, later_span},
    },
    idempotency::{
        ProbePlan,
        extract::{FieldSource, JsonPointer},
        policy::{BodyFormat, Mode, OnUnknown, StatusPattern},
        probe::{Placeholder, ProbePath, Search, Template},
    },
    routes::PathTemplate,
};

impl FromText for ProbePath {
    const EXPECTED: &'static str = "a path like \"/payments/{key}\"";
    const PATTERN: &'static str = "^(/.*\\{.+\\}.*)?$";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let hint = "for example `/payments/{key}`, or `/payments?order_id={json:/order_id}` with `probe.results`";
        Self::parse(text).map_err(|message| ParseError::new(message).hint(hint))
    }
}

impl FromText for Template {
    const EXPECTED: &'static str = "a value like \"{json:/order_id}\"";

    fn parse(text: &str) -> Result<Self, ParseError> {
        Self::parse(text).map_err(ParseError::new)
    }
}

impl FromText for JsonPointer {
    const EXPECTED: &'static str = "a location like \"json:/items\"";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let pointer = text.strip_prefix("json:").and_then(|pointer| Self::parse(pointer).ok());
        pointer.ok_or_else(|| ParseError::new("expected `json:/POINTER`, or `json:` for the whole body"))
    }
}

/// Builds the `unknown` policy of a route with the given `path`, or of `[defaults]`. Problems are added to `report`.
pub(super) fn resolve(rules: &Rules, path: Option<&PathTemplate>, file: &ConfigFile, report: &mut Report) -> OnUnknown {
    let Probe { executed, not_executed, status, .. } = &rules.probe;
    let lists_span = later_span(executed.span.as_ref(), not_executed.span.as_ref());
    let in_list = |list: &List<StatusPattern>, status| list.value.iter().any(|pattern| pattern.value.covers(status));
    if let Some(status) = (200..=999).find(|&status| in_list(executed, status) && in_list(not_executed, status)) {
        let message = format!("{status} is in both `executed` and `not_executed`");
        report.error(lists_span.clone(), message).hint("remove it from one list");
    }
    match rules.unknown.value {
        WhenUnknown::Hold => return OnUnknown::Hold,
        WhenUnknown::Retry => return OnUnknown::Retry,
        WhenUnknown::Probe => {}
    }
    let Some(target) = rules.probe.path.value.clone() else {
        if !report.is_invalid(&rules.probe.path) {
            let span = later_span(rules.unknown.span.as_ref(), rules.probe.path.span.as_ref());
            let hint = "set the lookup path, for example `probe = { path = \"/payments/{key}\" }`";
            report.error(span, "`unknown = \"probe\"` requires `probe.path`").hint(hint);
        }
        return OnUnknown::Hold;
    };
    let search = resolve_search(&rules.probe, &target, report);
    // A search reports "not executed" with an empty list of results instead of a status.
    let not_executed = if search.is_some() { Vec::new() } else { distinct_values(not_executed) };
    if executed.value.is_empty() && not_executed.is_empty() {
        let hint = "list at least one status, or use `unknown = \"hold\"`";
        report.error(lists_span, "`executed` and `not_executed` are both empty").hint(hint);
    }
    let code = u16::try_from(status.value.as_usize()).ok().filter(|code| matches!(code, 200..=203));
    if code.is_none() && status.value.as_usize() != 0 {
        let hint = "the replay has a body, so use 200 to 203, or 0 to keep the probe's status";
        report.error(status.span.clone(), "invalid `probe.status`").hint(hint);
    }
    if rules.mode.value != Mode::Off {
        check_placeholders(rules, path, file, report);
    }
    OnUnknown::Probe(ProbePlan {
        path: target,
        executed: distinct_values(executed),
        not_executed,
        search,
        status: code.and_then(|code| StatusCode::from_u16(code).ok()),
        settle: rules.probe.settle.value.0,
    })
}

/// Returns how to find the operation in a list of results, or `None` if `probe.results` is not set. `target` is the
/// value of `probe.path`.
fn resolve_search(probe: &Probe, target: &ProbePath, report: &mut Report) -> Option<Box<Search>> {
    let Probe { path, results, conditions, fetch, trust_status, .. } = probe;
    let Some(pointer) = results.value.clone() else {
        if report.is_invalid(results) {
            return None;
        }
        let fetch_span = fetch.value.as_ref().map(|_| &fetch.span);
        if let Some(span) = conditions.values().map(|value| &value.span).chain(fetch_span).next() {
            let hint = "set `results` to the array in the search response, such as \"json:/items\"";
            report.error(span.clone(), "`probe.match` and `probe.fetch` require `probe.results`").hint(hint);
        } else if target.has_query_placeholder() && !trust_status.value {
            let hint = "a search returns 200 even if it finds nothing; set `trust_status = true` only if this endpoint \
                        returns a `not_executed` status instead";
            report.error(path.span.clone(), "a placeholder in the query requires `probe.results`").hint(hint);
        }
        return None;
    };
    if trust_status.value {
        let span = later_span(results.span.as_ref(), trust_status.span.as_ref());
        report.error(span, "`probe.results` and `probe.trust_status` are both set").hint("remove `trust_status`");
    }
    let has_placeholder = conditions.values().any(|value| value.value.placeholders().next().is_some());
    // An invalid `match` entry has been dropped, so an earlier error could be the cause.
    if !has_placeholder && !report.has_errors() {
        let hint = "APIs ignore unknown filters, so add for example `match = { \"/order_id\" = \"{json:/order_id}\" }`";
        report.error(results.span.clone(), "`probe.results` requires a `probe.match` with a placeholder").hint(hint);
    }
    let mut parsed = Vec::new();
    for (member, template) in conditions {
        if let Ok(member_pointer) = JsonPointer::parse(member) {
            parsed.push((member_pointer, template.value.clone()));
        } else {
            let message = format!("`{member}` in `probe.match` is not a JSON Pointer");
            report.error(template.span.clone(), message).hint("start with `/`, as in \"/order_id\"");
        }
    }
    Some(Box::new(Search { results: pointer, conditions: parsed, fetch: fetch.value.clone() }))
}

/// Checks that each placeholder has the same value in a retry as in the request that the upstream received.
fn check_placeholders(rules: &Rules, path: Option<&PathTemplate>, file: &ConfigFile, report: &mut Report) {
    let Probe { path: target, conditions, fetch, .. } = &rules.probe;
    let sources = key_sources::effective(rules, file).value;
    // The key headers that `key.forward = false` removes from the upstream request.
    let withheld = || {
        sources
            .iter()
            .flat_map(|source| source.value.fields())
            .filter(|field| matches!(field, FieldSource::Header(_)) && !rules.key.forward.value)
    };
    let is_parameter = |name| path.is_some_and(|path| path.has_parameter(name));
    // A field of the only key source cannot differ in a retry, because that would be another key.
    let is_in_key = |field| matches!(&sources[..], [only] if only.value.fields().contains(field));
    let mut templates: Vec<(&Template, &Option<Span>)> =
        conditions.values().map(|condition| (&condition.value, &condition.span)).collect();
    templates.extend([target, fetch].into_iter().filter_map(|path| Some((&path.value.as_ref()?.0, &path.span))));
    for (template, span) in templates {
        let is_fetch_template = *span == fetch.span;
        for (name, placeholder) in template.placeholders() {
            let is_withheld = match placeholder {
                Placeholder::Key => withheld().next().is_some(),
                Placeholder::Field(field) => withheld().any(|header| header == field),
                Placeholder::RecordId | Placeholder::Parameter(_) | Placeholder::Result(_) => false,
            };
            let (problem, hint) = match placeholder {
                _ if is_withheld => (
                    "never reaches the upstream, because `key.forward` is false",
                    "every probe would miss; use `{record_id}` or a value in the request, such as `{json:/order_id}`",
                ),
                Placeholder::Key | Placeholder::RecordId if is_parameter(name) => {
                    ("is also a parameter of the route", "rename the parameter in the route's `path`")
                }
                Placeholder::Key if sources.iter().any(|source| source.value.fields().len() > 1) => {
                    ("cannot stand for a combined key", "use its fields, such as `{form:txn_id}`")
                }
                Placeholder::Parameter(_) if !is_parameter(name) => (
                    "is not a parameter of the route",
                    "use `{key}`, `{record_id}`, a one-segment parameter of `path`, or a source like `{json:/order_id}`",
                ),
                Placeholder::Result(_) if !is_fetch_template => {
                    ("is allowed only in `probe.fetch`", "use a value in the request, such as `{json:/order_id}`")
                }
                Placeholder::Field(field) if !is_fingerprinted(field, rules) && !is_in_key(field) => (
                    "is not covered by the fingerprint",
                    "a retry could change it and probe for another operation; include it in `fingerprint`",
                ),
                Placeholder::Key
                | Placeholder::RecordId
                | Placeholder::Parameter(_)
                | Placeholder::Field(_)
                | Placeholder::Result(_) => continue,
            };
            report.error(span.clone(), format!("`{{{name}}}` {problem}")).hint(hint);
        }
    }
}

/// Returns whether a retry in which `field` differs is rejected with `key-reused`.
fn is_fingerprinted(field: &FieldSource, rules: &Rules) -> bool {
    let mut ignored = rules.fingerprint.ignore.value.iter().map(|entry| entry.value.as_str());
    match (field, rules.fingerprint.body.value) {
        (FieldSource::Query(_), _) => true,
        (FieldSource::Header(name), _) => rules.fingerprint.headers.value.iter().any(|header| header.value == name),
        (_, BodyFormat::None) => false,
        (FieldSource::Json(pointer), BodyFormat::Json) => {
            !ignored.any(|parent| format!("{}/", pointer.as_str()).starts_with(&format!("{parent}/")))
        }
        (FieldSource::Form(name), BodyFormat::Form) => !ignored.any(|other| other == name),
        // A body can be valid in both formats, so any ignored part might contain the field.
        (FieldSource::Json(_) | FieldSource::Form(_), _) => ignored.next().is_none(),
    }
}
