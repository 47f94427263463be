//! Resolves `caller_headers.from_body`, and checks the other settings of a route against its
//! credentials in the body.

use http::{HeaderName, header};
use oncegate_core::idempotency::{
    FieldSource, Policy, ProbePlan,
    identity::{header_names::selects_operation, received::is_set_by_proxies},
    message::{BodyField, request::is_same_name},
    policy::{BodyHeader, KeyRules, Mode, ScopeSource, Uniqueness, probe_plan::Placeholder},
    protocol::cancel::CANCEL_HEADER,
};

use super::Credentials;
use crate::config::{
    file::Rules,
    sink::Sink,
    value::{FromText, Located, ParseError, later_span},
};

/// Returns the valid entries of `caller_headers.from_body`, sorted by name.
pub(super) fn resolve_headers(
    rules: &Rules,
    key: &KeyRules,
    credentials: &Credentials<'_>,
    sink: &mut Sink,
) -> Vec<BodyHeader> {
    let mut headers: Vec<BodyHeader> = Vec::new();

    for (text, field) in &rules.caller_headers.from_body {
        match parse_name(text, rules, key, credentials) {
            Ok(name) if headers.iter().any(|earlier| earlier.name == name) => {
                let message = format!("`{name}` appears twice in `caller_headers.from_body`");
                let hint = "header names ignore case; remove one of them";
                sink.error(field.span.clone(), message).hint(hint);
            }
            Ok(name) => headers.push(BodyHeader {
                name,
                field: field.value.clone(),
            }),
            Err(error) => sink.parse_error(field.span.clone(), error),
        }
    }

    headers.sort_by(|one, other| one.name.as_str().cmp(other.name.as_str()));
    headers
}

/// Parses the name of a header whose value any client can choose, and which oncegate then sends in
/// its own requests to the upstream.
fn parse_name(
    text: &str,
    rules: &Rules,
    key: &KeyRules,
    credentials: &Credentials<'_>,
) -> Result<HeaderName, ParseError> {
    let name = HeaderName::parse(text)?;
    // Some upstreams treat `_` in a header name like `-`.
    let with_hyphens = HeaderName::parse(&text.replace('_', "-"))?;

    let is_trusted = credentials.scope.iter().any(|source| {
        matches!(source, ScopeSource::TrustedHeader(trusted)
            if is_same_name(trusted.as_str(), name.as_str()))
    });
    let describes_request =
        with_hyphens.as_str().starts_with("content-") || selects_operation(name.as_str());

    let mut fingerprinted = rules.fingerprint.headers.value.iter();

    let reason = if is_trusted {
        "only a trusted proxy may set it"
    } else if is_set_by_proxies(&with_hyphens) {
        "it is a forwarding header"
    } else if describes_request {
        "it describes the request, and not its caller"
    } else if key.headers().any(|header| header == name) || name == CANCEL_HEADER {
        "oncegate reads the key and cancellations only from real headers"
    } else if fingerprinted.any(|listed| listed.value == name) {
        "the fingerprint covers only real headers, so list it in `caller_headers.include` instead"
    } else if name == header::COOKIE {
        "every other cookie of the client would contradict it"
    } else {
        return Ok(name);
    };

    let message = format!("a field of the body cannot stand for `{name}`: {reason}");
    Err(ParseError::new(message).hint("name the header in which your API accepts this credential"))
}

/// Checks `policy`, which was built from `rules`.
pub(super) fn check(rules: &Rules, policy: &Policy, sink: &mut Sink) {
    check_uniqueness(rules, policy, sink);
    check_authorization(rules, policy, sink);

    for credential in rules.body_credentials() {
        check_other_uses(&credential, rules, policy, sink);
    }

    if let Some(plan) = policy.probe()
        && policy.mode != Mode::Off
    {
        check_fetched_path(plan, rules, policy, sink);
        check_renewable_placeholders(plan, rules, policy, sink);
        check_probe_knows_caller(plan, rules, policy, sink);
    }
}

/// Without a credential in `scope`, a retry with a renewed one has another body, and is refused.
/// With it, the retry has another caller, and by default executes again.
fn check_uniqueness(rules: &Rules, policy: &Policy, sink: &mut Sink) {
    let uniqueness = &rules.key.uniqueness;
    if uniqueness.span.is_some() || sink.is_invalid(uniqueness) {
        return;
    }

    let scope = &policy.scope;
    let in_caller: Vec<&BodyField> = scope
        .body_sources()
        .chain(scope.fields_for_scope_headers())
        .collect();

    let mut credentials = rules.body_credentials();
    if let Some(first) = credentials.find(|field| in_caller.contains(&field.value)) {
        let message = format!(
            "`{}` identifies the caller, so `key.uniqueness` must be set",
            first.value
        );
        let limit = if policy.key.has_request_hash() {
            "so does another caller whose request differs only in that secret"
        } else {
            "keys must be random"
        };
        let hint = format!(
            "set it to \"caller\" only for a secret that never changes, because a retry with a \
             new one executes again; otherwise set it to \"global\", with which that retry gets \
             409, and {limit}"
        );
        sink.error(first.span, message).hint(hint);
    }
}

/// The request of `replay.authorize` has no body, so the upstream would deny every replay.
fn check_authorization(rules: &Rules, policy: &Policy, sink: &mut Sink) {
    let scope = &policy.scope;
    let has_only_fields = scope.reads_body()
        && scope.caller_headers.from_body.is_empty()
        && scope.body_sources().count() == scope.sources.len();

    if has_only_fields && policy.replay.authorize.is_some() {
        let message = "`replay.authorize` cannot carry the credential in the body";
        let hint = "name a header for it in `caller_headers.from_body`, or set \
                    `replay.authorize = \"\"`";
        let span = later_span(
            rules.scope.span.as_ref(),
            rules.replay.authorize.span.as_ref(),
        );
        sink.error(span, message).hint(hint);
    }
}

/// Reports a credential that is also the key, the stamp or the echoed field. The module `reference`
/// checks the references.
fn check_other_uses(
    credential: &Located<&BodyField>,
    rules: &Rules,
    policy: &Policy,
    sink: &mut Sink,
) {
    let field = credential.value.source();
    let echo = policy.fingerprint.echo.clone().map(FieldSource::Json);

    let (role, span) = if policy.key.fields().any(|key| key.is_same_field(field)) {
        ("a key", &rules.key.sources.span)
    } else if policy.stamp.as_ref() == Some(field) {
        ("the `stamp`", &rules.stamp.span)
    } else if echo.as_ref() == Some(field) {
        ("`replay.echo`", &rules.replay.echo.span)
    } else {
        return;
    };

    let span = later_span(credential.span.as_ref(), span.as_ref());
    let message = format!("`{field}` cannot be both a credential and {role}");
    let hint = "a credential is a secret that only identifies the caller; use another field";
    sink.error(span, message).hint(hint);
}

fn reads(placeholder: &Placeholder, credential: &BodyField) -> bool {
    matches!(placeholder, Placeholder::Field(field) if field.is_same_field(credential.source()))
}

fn check_fetched_path(plan: &ProbePlan, rules: &Rules, policy: &Policy, sink: &mut Sink) {
    let Some(fetch) = plan.fetch() else {
        return;
    };

    for field in policy.scope.body_fields() {
        let mut in_path = fetch.placeholders_before_query();
        if in_path.any(|placeholder| reads(placeholder, field)) {
            let message = format!("`{{{field}}}` is a credential, and cannot be in this path");
            let hint = "the path is stored as the replay's `Location`; put it after the `?`";
            sink.error(rules.probe.fetch.span.clone(), message)
                .hint(hint);
        }
    }
}

/// A credential that a retry may renew can authenticate a probe, but cannot select its operation.
fn check_renewable_placeholders(plan: &ProbePlan, rules: &Rules, policy: &Policy, sink: &mut Sink) {
    for field in &policy.fingerprint.credentials {
        let mut conditions = rules.probe.conditions.values();
        let comparison = conditions.find(|template| {
            let mut used = template.value.placeholders();
            used.any(|placeholder| reads(placeholder, field))
        });
        let is_in_path = plan
            .path
            .expanded()
            .placeholders_before_query()
            .any(|placeholder| reads(placeholder, field));
        let span = match comparison {
            Some(template) => &template.span,
            None if is_in_path => &rules.probe.path.span,
            None => continue,
        };

        let message = format!("`{{{field}}}` is not covered by the fingerprint");
        let hint = "a retry with a renewed credential would probe for another operation; use it \
                    only after the `?`, or in `probe.body`";
        sink.error(span.clone(), message).hint(hint);
    }
}

/// A probe carries a field in `scope` only through a placeholder. If two callers can use one key, it
/// could otherwise find the operation of the other.
fn check_probe_knows_caller(plan: &ProbePlan, rules: &Rules, policy: &Policy, sink: &mut Sink) {
    let scope = &policy.scope;
    if scope.body_sources().next().is_none() || scope.uniqueness == Uniqueness::Global {
        return;
    }

    let mut identifying = vec![Placeholder::Stamp, Placeholder::RecordId];
    for field in scope.body_sources() {
        identifying.push(Placeholder::Field(field.source().clone()));
    }
    if !plan.placeholders().any(|used| identifying.contains(used)) {
        let message = "the probe does not carry the credential in the body, and could find the \
                       operation of another caller";
        let hint = "put that field in `probe.body` or the query of `probe.path`, look for \
                    `{stamp}` or `{record_id}`, or set `key.uniqueness = \"global\"`";
        sink.error(rules.probe.path.span.clone(), message)
            .hint(hint);
    }
}
