//! Parses and checks the `probe` settings, and builds a route's `unknown` policy. A probe that can
//! give a wrong answer loses or repeats an operation, so the checks report errors rather than
//! warnings.

use std::{collections::BTreeMap, path::Path};

use http::StatusCode;
use oncegate_core::{
    idempotency::{
        FieldSource, ProbePlan,
        identity::fingerprint::selects_operation,
        message::JsonPointer,
        policy::{
            BodyFormat, KeySource, Mode, OnUnknown, StatusPattern,
            probe_plan::{MatchCondition, Placeholder, ProbePath, Search, Template},
        },
    },
    routes::PathTemplate,
};

use super::{distinct_values, is_listener, key_sources, resolve_socket_path};
use crate::{
    config::{
        file::ConfigFile,
        report::Report,
        route_section::{Probe, Rules},
        types::WhenUnknown,
        value::{FromText, List, ParseError, Span, later_span},
    },
    proxy::ListenAddress,
    upstream::{self, HttpVersion},
};

impl FromText for ProbePath {
    const EXPECTED: &'static str = "a path like \"/payments/{key}\"";
    const PATTERN: &'static str = "^/";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let hint =
            "for example `/payments/{key}`, or `/payments?reference={stamp}` with `probe.match`";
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
        let pointer = text
            .strip_prefix("json:")
            .and_then(|pointer| Self::parse(pointer).ok());
        pointer.ok_or_else(|| {
            ParseError::new("expected `json:/POINTER`, or `json:` for the whole body")
        })
    }
}

/// Builds the `unknown` policy of a route with the given `path`, or of `[defaults]`. Problems are
/// added to `report`.
pub(super) fn resolve(
    rules: &Rules,
    path: Option<&PathTemplate>,
    file: &ConfigFile,
    report: &mut Report,
) -> OnUnknown {
    let Probe {
        executed,
        not_executed,
        status,
        ..
    } = &rules.probe;
    let lists_span = later_span(executed.span.as_ref(), not_executed.span.as_ref());
    let in_list = |list: &List<StatusPattern>, status| {
        list.value
            .iter()
            .any(|pattern| pattern.value.covers(status))
    };
    if let Some(status) =
        (200..=999).find(|&status| in_list(executed, status) && in_list(not_executed, status))
    {
        let message = format!("{status} is in both `executed` and `not_executed`");
        report
            .error(lists_span.clone(), message)
            .hint("remove it from one list");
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
            report
                .error(span, "`unknown = \"probe\"` requires `probe.path`")
                .hint(hint);
        }
        return OnUnknown::Hold;
    };
    let search = resolve_search(&rules.probe, &target, report);
    // A search reports "not executed" in its body. A 404 could come from a router whose application
    // is down.
    let not_executed = if search.is_some() {
        Vec::new()
    } else {
        distinct_values(not_executed)
    };
    if executed.value.is_empty() && not_executed.is_empty() {
        let hint = "list at least one status, or use `unknown = \"hold\"`";
        report
            .error(lists_span, "`executed` and `not_executed` are both empty")
            .hint(hint);
    }
    let code = u16::try_from(status.value.as_usize())
        .ok()
        .filter(|code| matches!(code, 200..=203));
    if code.is_none() && status.value.as_usize() != 0 {
        let hint = "the replay has a body, so use 200 to 203, or 0 to keep the probe's status";
        report
            .error(status.span.clone(), "invalid `probe.status`")
            .hint(hint);
    }
    if rules.mode.value != Mode::Off {
        check_placeholders(rules, path, file, report);
        check_identifies_attempt(rules, &target, file, report);
    }
    OnUnknown::Probe(ProbePlan {
        upstream: rules
            .probe
            .upstream
            .value
            .as_ref()
            .map(|service| service.0.to_string()),
        path: target,
        executed: distinct_values(executed),
        not_executed,
        search,
        status: code.and_then(|code| StatusCode::from_u16(code).ok()),
        settle: rules.probe.settle.value.map(|settle| settle.0),
        verify: rules.probe.verify.value,
    })
}

/// Returns the client settings of each `probe.upstream` that is in use, by its URL. They have the
/// limits of `api`.
pub(super) fn resolve_lookup_services(
    file: &ConfigFile,
    api: &upstream::Settings,
    listen: &ListenAddress,
    base_dir: &Path,
    report: &mut Report,
) -> BTreeMap<String, upstream::Settings> {
    let mut services = BTreeMap::new();
    for Rules { probe, .. } in file
        .all_rules()
        .filter(|rules| rules.unknown.value == WhenUnknown::Probe)
    {
        let Some(service) = &probe.upstream.value else {
            continue;
        };
        let target = resolve_socket_path(&service.0, base_dir);
        if is_listener(listen, &target) {
            let hint = "name the lookup service, or remove `probe.upstream` to ask your API";
            report
                .error(
                    probe.upstream.span.clone(),
                    "`probe.upstream` equals `server.listen`",
                )
                .hint(hint);
        }
        let settings = upstream::Settings {
            targets: vec![target],
            http: HttpVersion::Http1,
            tls: None,
            ..api.clone()
        };
        services.insert(service.0.to_string(), settings);
    }
    services
}

/// Returns how to find the operation in the response's body, or `None` if `probe.match` is not set.
/// `target` is the value of `probe.path`.
fn resolve_search(probe: &Probe, target: &ProbePath, report: &mut Report) -> Option<Box<Search>> {
    let Probe {
        path,
        results,
        conditions,
        timestamp,
        total,
        fetch,
        ..
    } = probe;
    if total.value.is_some() && results.value.is_none() && !report.is_invalid(results) {
        let hint = "set `results` to the array in the response, such as \"json:/items\"";
        report
            .error(total.span.clone(), "`probe.total` requires `probe.results`")
            .hint(hint);
    }
    if total
        .value
        .as_ref()
        .is_some_and(|total| matches!(total.0, FieldSource::Xml(_)))
    {
        report
            .error(total.span.clone(), "a probe cannot read XML")
            .hint("use `json:/POINTER` or `header:NAME`");
    }
    if fetch
        .value
        .as_ref()
        .is_some_and(|fetch| fetch.0.placeholders().next().is_none())
    {
        let hint = "select the operation's result, as in \"/payments/{result:/id}\"";
        report
            .error(fetch.span.clone(), "`probe.fetch` needs a placeholder")
            .hint(hint);
    }
    if conditions.is_empty() {
        let needs_match = [
            ("`probe.results`", results.value.is_some(), &results.span),
            (
                "`probe.timestamp`",
                timestamp.value.is_some(),
                &timestamp.span,
            ),
            ("`probe.fetch`", fetch.value.is_some(), &fetch.span),
            // A lookup service is written for this probe, and its path identifies the operation.
            (
                "a placeholder in the query",
                target.has_query_placeholder() && probe.upstream.value.is_none(),
                &path.span,
            ),
        ];
        // An invalid `match` entry has been dropped, so an earlier error could be the cause.
        if let Some((cause, _, span)) = needs_match
            .into_iter()
            .find(|(_, is_set, _)| *is_set && !report.has_errors())
        {
            let hint = "an API may ignore a filter and still return 200, so name the members that \
                 identify the operation, for example `match = { \"/reference\" = \"{stamp}\" }`";
            report
                .error(span.clone(), format!("{cause} requires `probe.match`"))
                .hint(hint);
        }
        return None;
    }
    let mut parsed = Vec::new();
    for (member, template) in conditions {
        if let Ok(member_pointer) = JsonPointer::parse(member) {
            parsed.push(MatchCondition {
                pointer: member_pointer,
                value: template.value.clone(),
            });
        } else {
            let message = format!("`{member}` in `probe.match` is not a JSON Pointer");
            report
                .error(template.span.clone(), message)
                .hint("start with `/`, as in \"/order_id\"");
        }
    }
    Some(Box::new(Search {
        results: results.value.clone(),
        conditions: parsed,
        timestamp: timestamp.value.clone().map(|pointer| pointer.0),
        total: total.value.clone().map(|field| field.0),
        fetch: fetch.value.clone(),
    }))
}

/// Checks that the probe can tell the attempt from an earlier operation with the same business
/// values.
fn check_identifies_attempt(
    rules: &Rules,
    target: &ProbePath,
    file: &ConfigFile,
    report: &mut Report,
) {
    let Probe {
        path,
        conditions,
        timestamp,
        ..
    } = &rules.probe;

    // The upstream may ignore a filter. The query therefore never counts, and with `match`, neither
    // does the path.
    let compared: Vec<&Placeholder> = if conditions.is_empty() {
        target.placeholders_before_query().collect()
    } else {
        conditions
            .values()
            .flat_map(|template| template.value.placeholders())
            .collect()
    };
    let has = |wanted: Placeholder| compared.contains(&&wanted);

    let has_key_fields = match &key_sources::effective(rules, file).value[..] {
        [only] if only.value != KeySource::RequestHash => only
            .value
            .fields()
            .iter()
            .all(|field| has(Placeholder::Field(field.clone()))),
        _ => false,
    };
    let is_unique = [Placeholder::Stamp, Placeholder::RecordId, Placeholder::Key]
        .into_iter()
        .any(has);
    // An invalid setting has been dropped, so an earlier error could be the cause.
    if is_unique || has_key_fields || timestamp.value.is_some() || report.has_errors() {
        return;
    }

    let place = if !conditions.is_empty() {
        "in `probe.match`"
    } else if target.has_query_placeholder() {
        "before the `?` in `probe.path`"
    } else {
        "in `probe.path`"
    };
    let hint = format!(
        "an older operation with the same values would be reported as a success. Do one of \
         these:\n- put `{{stamp}}`, `{{record_id}}` or `{{key}}` {place}; `stamp = \
         \"json:/reference\"` adds a stamp\n- put all fields of the route's only key source \
         (`key.sources`) {place}\n- set `probe.timestamp` to the time of a result, such as \
         \"/created_at\""
    );

    let first_condition = conditions.values().next();
    let span = first_condition.map_or(&path.span, |condition| &condition.span);
    let message = "the probe cannot tell this attempt from another operation";
    report.error(span.clone(), message).hint(hint);
}

/// Checks that each placeholder has the same value in a retry as in the request that the upstream
/// received.
fn check_placeholders(
    rules: &Rules,
    path: Option<&PathTemplate>,
    file: &ConfigFile,
    report: &mut Report,
) {
    let Probe {
        path: target,
        conditions,
        fetch,
        ..
    } = &rules.probe;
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
    let has_only_hash = matches!(&sources[..], [only] if only.value == KeySource::RequestHash);
    let mut templates: Vec<(&Template, &Option<Span>)> = conditions
        .values()
        .map(|condition| (&condition.value, &condition.span))
        .collect();
    templates.extend(
        [target, fetch]
            .into_iter()
            .filter_map(|path| Some((&path.value.as_ref()?.0, &path.span))),
    );
    for (template, span) in templates {
        let is_fetch_template = *span == fetch.span;
        for (name, placeholder) in template.named_placeholders() {
            let is_withheld = withheld().any(|header| {
                *placeholder == Placeholder::Key
                    || matches!(placeholder, Placeholder::Field(field) if field == header)
            });
            let (problem, hint) = match placeholder {
                _ if is_withheld => (
                    "never reaches the upstream, because `key.forward` is false",
                    "every probe would miss; use `{stamp}` or `{record_id}`",
                ),
                Placeholder::Key
                | Placeholder::RecordId
                | Placeholder::Stamp
                | Placeholder::Since
                    if is_parameter(name) =>
                {
                    (
                        "is also a parameter of the route",
                        "rename the parameter in the route's `path`",
                    )
                }
                Placeholder::Key | Placeholder::RecordId if has_only_hash => (
                    "requires a key that the client sends",
                    "identical requests share a request hash; use `{stamp}`",
                ),
                Placeholder::Stamp
                    if rules.stamp.value.is_none() && !report.is_invalid(&rules.stamp) =>
                {
                    (
                        "requires the route's `stamp` setting",
                        "name a spare field, as in `stamp = \"json:/reference\"`",
                    )
                }
                Placeholder::Key
                    if sources.iter().any(|source| source.value.fields().len() > 1) =>
                {
                    (
                        "cannot stand for a combined key",
                        "use its fields, such as `{form:txn_id}`",
                    )
                }
                Placeholder::Parameter(_) if !is_parameter(name) => (
                    "is not a parameter of the route",
                    "use `{stamp}`, `{key}`, a one-segment parameter of `path`, or a source like \
                     `{json:/order_id}`",
                ),
                Placeholder::Result(_) if !is_fetch_template => (
                    "is allowed only in `probe.fetch`",
                    "use a value in the request, such as `{json:/order_id}`",
                ),
                Placeholder::Field(field)
                    if !is_fingerprinted(field, rules) && !is_in_key(field) =>
                {
                    (
                        "is not covered by the fingerprint",
                        "a retry could change it and probe for another operation; include it in \
                         `fingerprint`",
                    )
                }
                Placeholder::Key
                | Placeholder::RecordId
                | Placeholder::Stamp
                | Placeholder::Since
                | Placeholder::Parameter(_)
                | Placeholder::Field(_)
                | Placeholder::Result(_) => continue,
            };
            report
                .error(span.clone(), format!("`{{{name}}}` {problem}"))
                .hint(hint);
        }
    }
}

/// Returns whether a retry in which `field` differs is rejected with `key-reused`. The module
/// `echo` checks the field in `replay.echo`.
pub(super) fn is_fingerprinted(field: &FieldSource, rules: &Rules) -> bool {
    let mut ignored = rules
        .fingerprint
        .ignore
        .value
        .iter()
        .map(|entry| entry.value.as_str());
    match (field, rules.fingerprint.body.value) {
        (FieldSource::Query(_), _) => true,
        (FieldSource::Header(name), _) if selects_operation(name.as_str()) => true,
        (FieldSource::Header(name), _) => rules
            .fingerprint
            .headers
            .value
            .iter()
            .any(|header| header.value == name),
        (_, BodyFormat::None) => false,
        (FieldSource::Json(_), BodyFormat::Json) | (FieldSource::Xml(_), BodyFormat::Xml) => {
            !ignored.any(|parent| format!("{}/", field.name()).starts_with(&format!("{parent}/")))
        }
        (FieldSource::Form(name), BodyFormat::Form) => !ignored.any(|other| other == name),
        (FieldSource::Json(_), BodyFormat::Xml) | (FieldSource::Xml(_), BodyFormat::Json) => true,
        // A body can be valid in both formats, so any ignored part might contain the field.
        (
            FieldSource::Json(_) | FieldSource::Xml(_) | FieldSource::Form(_) | FieldSource::Body,
            _,
        ) => ignored.next().is_none(),
    }
}
