//! Parses and checks the `probe` settings, and builds a route's `unknown` policy. A probe that can
//! give a wrong answer loses or repeats an operation, so the checks report errors rather than
//! warnings.
//!
//! A probe's path is a template whose placeholders, such as `{key}` or `{json:/order_id}`, are
//! filled in from the retry. Without `probe.match`, the response's status is the answer. With it,
//! the probe is a *search*: the operation must be found in the response's body.
//!
//! `probe.match` is the field `conditions` here. A *lookup service* is a separate server, named by
//! `probe.upstream`, that answers probes instead of the API. `probe.settle` is how long an outcome
//! must have been unknown before "not executed" lets a retry execute.
//!
//! In a search, `probe.results` selects the array of results, `probe.total` their number on all
//! pages, and `probe.timestamp` the time of a result. `probe.fetch` is a second path, whose
//! response is replayed instead of the result that was found.
//!
//! A setting that failed to parse has been reported and replaced by its default.
//! `Report::is_invalid` detects that, so that the setting is not also reported as missing.

use std::{collections::BTreeMap, ops::RangeInclusive, path::Path};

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

use super::{distinct_values, is_listener, is_within, key_sources, resolve_socket_path};
use crate::{
    config::{
        file::ConfigFile,
        report::Report,
        route_section::{Fingerprint, Probe, Rules},
        types::WhenUnknown,
        value::{FromText, List, Located, ParseError, Span, later_span},
    },
    proxy::ListenAddress,
    upstream::{self, HttpVersion},
};

/// Every status that `executed` and `not_executed` can list.
pub(super) const LISTABLE_STATUSES: RangeInclusive<u16> = 200..=999;

impl FromText for ProbePath {
    const EXPECTED: &'static str = "a path like \"/payments/{key}\"";
    const PATTERN: &'static str = "^/";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let hint =
            "for example `/payments/{key}`, or `/payments?reference={stamp}` with `probe.match`";
        // Here and below, `Self::parse` is the type's own parser in `oncegate_core`, not this
        // method.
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
        if let Some(location) = text.strip_prefix("json:")
            && let Ok(pointer) = Self::parse(location)
        {
            return Ok(pointer);
        }

        let message = "expected `json:/POINTER`, or `json:` for the whole body";
        Err(ParseError::new(message))
    }
}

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
        if !report.is_invalid(&probe.path) {
            let span = later_span(rules.unknown.span.as_ref(), probe.path.span.as_ref());
            let message = "`unknown = \"probe\"` requires `probe.path`";
            let hint = "set the lookup path, for example `probe = { path = \"/payments/{key}\" }`";
            report.error(span, message).hint(hint);
        }
        return None;
    };

    check_total_and_fetch(probe, report);
    let search = if probe.is_search() {
        Some(resolve_search(probe, report))
    } else {
        refuse_search_settings(probe, probe_path, report);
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
        report.error(status_lists_span(probe), message).hint(hint);
    }

    let status = resolve_replay_status(probe, report);

    match rules.mode.value {
        Mode::Enforce | Mode::Shadow => {
            let key_sources = key_sources::effective(rules, file).value;
            check_placeholders(rules, route_path, &key_sources, report);
            check_identifies_attempt(probe, probe_path, &key_sources, report);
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

/// Returns the client settings of each `probe.upstream` that is in use, by its URL. They have the
/// timeouts and limits of `api`, which is the `[upstream]` section. Reports a lookup service whose
/// address is oncegate's own.
pub(super) fn resolve_lookup_services(
    file: &ConfigFile,
    api: &upstream::Settings,
    listen: &ListenAddress,
    base_dir: &Path,
    report: &mut Report,
) -> BTreeMap<String, upstream::Settings> {
    let mut services = BTreeMap::new();

    for rules in file.all_rules() {
        if rules.unknown.value != WhenUnknown::Probe {
            continue;
        }
        let setting = &rules.probe.upstream;
        let Some(service) = &setting.value else {
            continue;
        };

        let target = resolve_socket_path(&service.0, base_dir);
        if is_listener(listen, &target) {
            let message = "`probe.upstream` equals `server.listen`";
            let hint = "name the lookup service, or remove `probe.upstream` to ask your API";
            report.error(setting.span.clone(), message).hint(hint);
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

/// Checks `probe.total` and `probe.fetch`.
fn check_total_and_fetch(probe: &Probe, report: &mut Report) {
    if let Some(total) = &probe.total.value {
        let span = &probe.total.span;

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
    // lookup service is exempt, because it is written for this probe. `check_identifies_attempt`
    // still requires that the part before the `?` identifies the operation.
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

/// Returns how to find the operation in the response's body.
fn resolve_search(probe: &Probe, report: &mut Report) -> Search {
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

/// Checks that the probe can tell the *attempt*, which is the request whose outcome is unknown,
/// from an earlier operation with the same values.
///
/// For example, a probe that matches only the amount and the customer would find last week's
/// payment of the same amount, and report the attempt as executed.
fn check_identifies_attempt(
    probe: &Probe,
    probe_path: &ProbePath,
    key_sources: &[Located<KeySource>],
    report: &mut Report,
) {
    if identifies_attempt(probe, probe_path, key_sources) {
        return;
    }
    // A setting that identifies the attempt may have been invalid, which has been reported.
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
/// A search gets its answer by comparing members of the body, so these are the placeholders in
/// `probe.match`. Otherwise they are those of the path. The query never counts, because the
/// upstream may ignore a filter.
fn compared_placeholders<'p>(probe: &'p Probe, probe_path: &'p ProbePath) -> Vec<&'p Placeholder> {
    if !probe.is_search() {
        return probe_path.placeholders_before_query().collect();
    }

    let templates = probe.conditions.values();
    templates
        .flat_map(|template| template.value.placeholders())
        .collect()
}

/// Returns the key source of a route that has exactly one.
fn only_source(key_sources: &[Located<KeySource>]) -> Option<&KeySource> {
    match key_sources {
        [only] => Some(&only.value),
        _ => None,
    }
}

/// Checks that each placeholder can be filled in, and that it has the same value in a retry as in
/// the request that the upstream received. Otherwise the probe would look for another operation.
fn check_placeholders(
    rules: &Rules,
    route_path: Option<&PathTemplate>,
    key_sources: &[Located<KeySource>],
    report: &mut Report,
) {
    let checker = PlaceholderChecker {
        rules,
        route_path,
        key_sources,
        lacks_stamp: rules.stamp.value.is_none() && !report.is_invalid(&rules.stamp),
    };
    let probe = &rules.probe;

    for condition in probe.conditions.values() {
        checker.check(&condition.value, Place::Match, &condition.span, report);
    }
    if let Some(ProbePath(template)) = &probe.path.value {
        checker.check(template, Place::Path, &probe.path.span, report);
    }
    if let Some(ProbePath(template)) = &probe.fetch.value {
        checker.check(template, Place::Fetch, &probe.fetch.span, report);
    }
}

/// The setting of `probe` that contains a template.
#[derive(Clone, Copy, PartialEq)]
enum Place {
    Match,
    Path,
    Fetch,
}

/// The settings of a route that determine which placeholders its probe can use.
struct PlaceholderChecker<'r> {
    rules: &'r Rules,
    route_path: Option<&'r PathTemplate>,
    key_sources: &'r [Located<KeySource>],
    /// Whether `stamp` is not set. An invalid `stamp` counts as set, because it has its own error.
    lacks_stamp: bool,
}

/// Why a placeholder cannot be used.
struct PlaceholderProblem {
    /// The rest of a message that starts with the placeholder.
    description: &'static str,
    hint: &'static str,
}

impl PlaceholderChecker<'_> {
    /// Reports each placeholder that `template`, which is written at `span`, cannot use.
    fn check(&self, template: &Template, place: Place, span: &Option<Span>, report: &mut Report) {
        for (name, placeholder) in template.named_placeholders() {
            if let Some(problem) = self.problem(name, placeholder, place) {
                let message = format!("`{{{name}}}` {}", problem.description);
                report.error(span.clone(), message).hint(problem.hint);
            }
        }
    }

    /// Returns why `placeholder` cannot be used, if it cannot. `name` is the text between its
    /// braces.
    fn problem(
        &self,
        name: &str,
        placeholder: &Placeholder,
        place: Place,
    ) -> Option<PlaceholderProblem> {
        use Placeholder::{Field, Key, Parameter, RecordId, Since, Stamp};

        if self.is_withheld(placeholder) {
            return Some(PlaceholderProblem {
                description: "never reaches the upstream, because `key.forward` is false",
                hint: "every probe would miss; use `{stamp}` or `{record_id}`",
            });
        }

        let is_route_parameter = self.route_path.is_some_and(|path| path.has_parameter(name));
        let has_only_request_hash = only_source(self.key_sources) == Some(&KeySource::RequestHash);

        match placeholder {
            Key | RecordId | Stamp | Since if is_route_parameter => Some(PlaceholderProblem {
                description: "is also a parameter of the route",
                hint: "rename the parameter in the route's `path`",
            }),
            Key | RecordId if has_only_request_hash => Some(PlaceholderProblem {
                description: "requires a key that the client sends",
                hint: "identical requests share a request hash; use `{stamp}`",
            }),
            Stamp if self.lacks_stamp => Some(PlaceholderProblem {
                description: "requires the route's `stamp` setting",
                hint: "name a spare field, as in `stamp = \"json:/reference\"`",
            }),
            Key if self.has_combined_key() => Some(PlaceholderProblem {
                description: "cannot stand for a combined key",
                hint: "use its fields, such as `{form:txn_id}`",
            }),
            Parameter(_) if !is_route_parameter => Some(PlaceholderProblem {
                description: "is not a parameter of the route",
                hint: "use `{stamp}`, `{key}`, a one-segment parameter of `path`, or a source \
                       like `{json:/order_id}`",
            }),
            Placeholder::Result(_) if place != Place::Fetch => Some(PlaceholderProblem {
                description: "is allowed only in `probe.fetch`",
                hint: "use a value in the request, such as `{json:/order_id}`",
            }),
            Field(field) if self.may_differ_in_retry(field) => Some(PlaceholderProblem {
                description: "is not covered by the fingerprint",
                hint: "a retry could change it and probe for another operation; include it in \
                       `fingerprint`",
            }),
            Key | RecordId | Stamp | Since | Parameter(_) | Field(_) | Placeholder::Result(_) => {
                None
            }
        }
    }

    /// Returns whether `placeholder` may read a key header that `key.forward = false` removes from
    /// the upstream request.
    fn is_withheld(&self, placeholder: &Placeholder) -> bool {
        if self.rules.key.forward.value {
            return false;
        }

        let mut key_headers = self
            .key_sources
            .iter()
            .flat_map(|source| source.value.fields())
            .filter(|field| matches!(field, FieldSource::Header(_)));

        match placeholder {
            Placeholder::Key => key_headers.count() > 0,
            Placeholder::Field(field) => key_headers.any(|header| header == field),
            Placeholder::RecordId
            | Placeholder::Stamp
            | Placeholder::Since
            | Placeholder::Parameter(_)
            | Placeholder::Result(_) => false,
        }
    }

    fn has_combined_key(&self) -> bool {
        self.key_sources
            .iter()
            .any(|source| source.value.fields().len() > 1)
    }

    /// Returns whether a retry can have another value in `field`, and still be accepted as a retry.
    fn may_differ_in_retry(&self, field: &FieldSource) -> bool {
        // A field of the only key source cannot differ, because that would be another key.
        if let Some(source) = only_source(self.key_sources)
            && source.fields().contains(field)
        {
            return false;
        }

        !is_fingerprinted(field, self.rules)
    }
}

/// Returns whether the fingerprint covers `field`, so that a retry in which it differs is rejected
/// with `key-reused`.
///
/// This does not consider `replay.echo`, whose value the fingerprint also leaves out. The module
/// `echo` refuses the settings that could read that value.
pub(super) fn is_fingerprinted(field: &FieldSource, rules: &Rules) -> bool {
    use FieldSource::{Body, Form, Header, Json, Query, Xml};

    match field {
        // The query is part of every fingerprint.
        Query(_) => true,
        // So is a header that selects the operation, such as `SOAPAction` or a method override.
        Header(name) => {
            let headers = &rules.fingerprint.headers.value;
            selects_operation(name.as_str()) || headers.iter().any(|header| header.value == name)
        }
        Json(_) | Xml(_) | Form(_) | Body => covers_body_field(&rules.fingerprint, field),
    }
}

/// Returns whether `fingerprint` covers `field`, which is read from the body.
fn covers_body_field(fingerprint: &Fingerprint, field: &FieldSource) -> bool {
    use FieldSource::{Form, Json, Xml};

    let ignored = &fingerprint.ignore.value;

    match (field, fingerprint.body.value) {
        (_, BodyFormat::None) => false,

        // The field has the same format as the entries of `ignore`, so they can be compared.
        (Json(_), BodyFormat::Json) | (Xml(_), BodyFormat::Xml) => !ignored
            .iter()
            .any(|entry| is_within(field.name(), &entry.value)),
        (Form(name), BodyFormat::Form) => !ignored.iter().any(|entry| entry.value == *name),

        // No body is both JSON and XML. A body that has this field is therefore not in the
        // configured format, and `ignore` does not apply to it.
        (Json(_), BodyFormat::Xml) | (Xml(_), BodyFormat::Json) => true,

        // The same bytes can be read both as a form and as JSON or XML, so any ignored part might
        // contain the field. With any other format, such as `raw`, `ignore` must be empty.
        _ => ignored.is_empty(),
    }
}
