//! Checks the rules of one route, or of `[defaults]`, for conflicts with each other and with the
//! global sections, and resolves the settings that determine a request's caller.
//!
//! Each setting is a `Located`: a value and its *span*, which is where it is written. A setting
//! that failed to parse has been reported and replaced by its default. `Report::is_invalid` detects
//! that, so that the setting is not also reported as missing.

use std::time::Duration;

use http::{Method, header};
use oncegate_core::idempotency::{
    message::{JsonPointer, xml::XmlPath},
    policy::{
        BodyFormat, CallerHeaders, ForwardAuth, KeyRules, KeySource, Mode, ScopeRules, ScopeSource,
    },
};

use super::{distinct_values, span_or_fallback};
use crate::{
    config::{
        file::{ConfigFile, Upstream},
        report::Report,
        route_section::{Fingerprint, Rules},
        types::units::format_duration,
        value::{Located, ParseError, Span, later_span},
    },
    proxy::ListenAddress,
    tls::server::ClientAuth,
};

/// The response headers that oncegate sets on every replay.
const REPLAY_HEADERS: [&str; 3] = ["date", "idempotency-status", "idempotent-replayed"];

/// Reports an error for each conflict in `rules`.
pub(super) fn check(rules: &Rules, file: &ConfigFile, report: &mut Report) {
    check_lease(rules, file, report);
    check_retention(rules, file, report);
    if let Some(timeout) = rules.response_timeout.value
        && rules.mode.value != Mode::Off
    {
        let span = rules.response_timeout.span.clone();
        check_response_timeout(timeout.0, span, &file.upstream, report);
    }

    check_jwt_scope(rules, report);
    check_trusted_header_scope(rules, file, report);
    check_client_cert_scope(rules, file, report);

    check_ignore(&rules.fingerprint, report);
    check_replay(rules, report);
}

/// Returns the shortest `lease` that leaves time to renew it when each store command can take
/// `timeout`.
///
/// A lease is renewed three times per period. With the factor four, the time between two renewals
/// is longer than one store command can take.
pub(crate) fn min_lease(timeout: Duration) -> Duration {
    timeout.saturating_mul(4)
}

fn check_lease(rules: &Rules, file: &ConfigFile, report: &mut Report) {
    let lease = rules.lease.value.0;
    let store_timeout = file.store.timeout.value.0;
    let minimum = min_lease(store_timeout);
    if lease >= minimum {
        return;
    }

    let span = span_or_fallback(&rules.lease, &file.store.timeout);
    let message = format!(
        "`lease` ({}) is shorter than four times `store.timeout` ({})",
        format_duration(lease),
        format_duration(store_timeout)
    );
    let hint = format!(
        "set `lease` to at least {} so that it can be renewed in time",
        format_duration(minimum)
    );
    report.error(span, message).hint(hint);
}

fn check_retention(rules: &Rules, file: &ConfigFile, report: &mut Report) {
    let retention = rules.retention.value.0;
    let max_execution = file.upstream.max_execution.value.0;
    if retention > max_execution {
        return;
    }

    let span = span_or_fallback(&rules.retention, &file.upstream.max_execution);
    let message = format!(
        "`retention` ({}) must be longer than `upstream.max_execution` ({})",
        format_duration(retention),
        format_duration(max_execution)
    );
    let hint = "if a record expires while its request is running, a retry executes again; \
                increase `retention`";
    report.error(span, message).hint(hint);
}

/// Checks the `response_timeout` of a route or of `[upstream]`.
pub(super) fn check_response_timeout(
    timeout: Duration,
    span: Option<Span>,
    upstream: &Upstream,
    report: &mut Report,
) {
    let max_execution = upstream.max_execution.value.0;
    if timeout <= max_execution {
        return;
    }

    let message = format!(
        "`response_timeout` ({}) is longer than `upstream.max_execution` ({})",
        format_duration(timeout),
        format_duration(max_execution)
    );
    let hint =
        "`max_execution` limits the whole request; increase it or shorten `response_timeout`";
    report.error(span, message).hint(hint);
}

/// Returns the first entry of `scope` for which `is_wanted` holds.
fn find_in_scope(
    rules: &Rules,
    is_wanted: fn(&ScopeSource) -> bool,
) -> Option<&Located<ScopeSource>> {
    rules
        .scope
        .value
        .iter()
        .find(|entry| is_wanted(&entry.value))
}

fn check_jwt_scope(rules: &Rules, report: &mut Report) {
    let claim = find_in_scope(rules, |source| matches!(source, ScopeSource::Jwt(_)));
    let authorization = find_in_scope(rules, ScopeSource::is_authorization);

    if claim.is_some()
        && let Some(entry) = authorization
    {
        let message = "`header:Authorization` cannot be combined with `jwt:CLAIM`: a refreshed \
                       token would count as a different credential";
        let hint =
            "remove `header:Authorization`; `jwt:CLAIM` already verifies the token in that header";
        report.error(entry.span.clone(), message).hint(hint);
    }
}

fn check_trusted_header_scope(rules: &Rules, file: &ConfigFile, report: &mut Report) {
    let is_trusted_header = |source: &ScopeSource| matches!(source, ScopeSource::TrustedHeader(_));
    let Some(entry) = find_in_scope(rules, is_trusted_header) else {
        return;
    };

    let proxies = &file.server.trusted_proxies;
    let has_trusted_peers = match file.server.listen.value {
        ListenAddress::Tcp(_) => !proxies.value.is_empty(),
        // Peers on a Unix socket are always trusted.
        ListenAddress::Unix(_) => true,
    };

    if !has_trusted_peers && !report.is_invalid(proxies) {
        let span = later_span(entry.span.as_ref(), proxies.span.as_ref());
        let message = format!("`{}` requires `server.trusted_proxies`", entry.value);
        let hint = "in `[server]`, list the proxies that set this header: \
                    `trusted_proxies = [\"10.0.0.7/32\"]`";
        report.error(span, message).hint(hint);
    }
}

fn check_client_cert_scope(rules: &Rules, file: &ConfigFile, report: &mut Report) {
    let Some(entry) = find_in_scope(rules, |source| *source == ScopeSource::ClientCert) else {
        return;
    };

    let client_auth = &file.server.tls.client_auth;
    if client_auth.value == ClientAuth::None && !report.is_invalid(client_auth) {
        let message = "`client-cert` requires `server.tls.client_auth`";
        let hint =
            "set `client_ca = \"ca.crt\"` and `client_auth = \"required\"` in `[server.tls]`";
        report.error(entry.span.clone(), message).hint(hint);
    }
}

/// Checks that each entry of `fingerprint.ignore` names a part of the body, and not all of it.
fn check_ignore(fingerprint: &Fingerprint, report: &mut Report) {
    let Fingerprint { body, ignore, .. } = fingerprint;

    for entry in &ignore.value {
        let result = match body.value {
            BodyFormat::Json => check_ignored_pointer(&entry.value),
            BodyFormat::Xml => check_ignored_xml_path(&entry.value),
            BodyFormat::Form => check_ignored_form_field(&entry.value),
            BodyFormat::Auto | BodyFormat::Raw | BodyFormat::Multipart | BodyFormat::None => {
                // The problem is the format and not this entry, so it is reported only once.
                let conflict_span = later_span(ignore.span.as_ref(), body.span.as_ref());
                let span = conflict_span.or_else(|| entry.span.clone());
                let message = "`ignore` requires `body = \"json\"`, `\"xml\"` or `\"form\"`";
                let hint = "change `body`, or set `ignore = []` to clear an inherited list";
                report.error(span, message).hint(hint);
                return;
            }
        };

        if let Err(error) = result {
            report.parse_error(entry.span.clone(), error);
        }
    }
}

const IGNORE_BODY_HINT: &str = "use `body = \"none\"` to disable body comparison";

fn check_ignored_pointer(pointer: &str) -> Result<(), ParseError> {
    if pointer.is_empty() {
        let message = "an empty JSON Pointer would ignore the whole body";
        return Err(ParseError::new(message).hint(IGNORE_BODY_HINT));
    }
    if !pointer.starts_with('/') {
        let hint = "start with `/`, for example `/metadata/sent_at`";
        return Err(ParseError::new("invalid JSON Pointer").hint(hint));
    }
    if JsonPointer::parse(pointer).is_err() {
        let hint = "in member names, escape `~` as `~0` and `/` as `~1`";
        return Err(ParseError::new("invalid JSON Pointer").hint(hint));
    }
    Ok(())
}

fn check_ignored_xml_path(path: &str) -> Result<(), ParseError> {
    if XmlPath::parse(path).is_err() {
        let hint = "use names without prefixes, for example `/Envelope/Header/Timestamp`";
        return Err(ParseError::new("invalid XML path").hint(hint));
    }

    // A valid path starts with a slash.
    let names_root_element = !path[1..].contains('/');
    if names_root_element {
        let message = "this path would ignore the whole document";
        return Err(ParseError::new(message).hint(IGNORE_BODY_HINT));
    }
    Ok(())
}

fn check_ignored_form_field(name: &str) -> Result<(), ParseError> {
    if name.is_empty() {
        let hint = "use the name of a form field";
        return Err(ParseError::new("empty field name in `ignore`").hint(hint));
    }
    Ok(())
}

fn check_replay(rules: &Rules, report: &mut Report) {
    let drop_headers = &rules.replay.drop_headers.value;

    for kept in &rules.replay.keep_headers.value {
        let name = &kept.value;

        if let Some(dropped) = drop_headers.iter().find(|dropped| dropped.value == name) {
            let span = later_span(kept.span.as_ref(), dropped.span.as_ref());
            let message = format!("`{name}` is in both `drop_headers` and `keep_headers`");
            report.error(span, message);
        }

        if REPLAY_HEADERS.contains(&name.as_str()) {
            let message =
                format!("`{name}` cannot be in `keep_headers`: oncegate sets it on every replay");
            report.error(kept.span.clone(), message);
        }
    }
}

/// Checks and builds the rules that determine a request's caller.
pub(super) fn resolve_scope(rules: &Rules, key: &KeyRules, report: &mut Report) -> ScopeRules {
    let forward_auth = resolve_forward_auth(rules, report);
    check_caller_headers(rules, report);

    ScopeRules {
        sources: distinct_values(&rules.scope),
        anonymous: rules.anonymous.value,
        uniqueness: rules.key.uniqueness.value,
        forward_auth,
        caller_headers: caller_headers(rules, key),
    }
}

/// Builds the settings of the scope `forward-auth`, with which oncegate asks the upstream who the
/// caller is. Returns `None` if `scope` does not list it, or if its settings are incomplete.
fn resolve_forward_auth(rules: &Rules, report: &mut Report) -> Option<ForwardAuth> {
    let scope_entry = find_in_scope(rules, |source| *source == ScopeSource::ForwardAuth)?;

    for entry in &rules.scope.value {
        if entry.value.is_authorization() {
            let message = "`header:Authorization` cannot be combined with `forward-auth`: a \
                           refreshed token would count as a different caller";
            let hint = "remove `header:Authorization`; `forward-auth` already sends that header \
                        to the upstream";
            report.error(entry.span.clone(), message).hint(hint);
        }
    }

    let table = &rules.forward_auth;
    let (Some(request), Some(identity)) = (&table.request.value, &table.identity.value) else {
        if !report.is_invalid(&table.request) && !report.is_invalid(&table.identity) {
            let message =
                "`forward-auth` requires `forward_auth.request` and `forward_auth.identity`";
            let hint =
                "for example `forward_auth = { request = \"GET /me\", identity = \"json:/id\" }`";
            report.error(scope_entry.span.clone(), message).hint(hint);
        }
        return None;
    };

    if request.method == Method::HEAD && identity.0.reads_body() {
        let span = later_span(table.request.span.as_ref(), table.identity.span.as_ref());
        let message =
            "the response to a HEAD request has no body to read `forward_auth.identity` from";
        let hint = "use GET, or `identity = \"header:NAME\"`";
        report.error(span, message).hint(hint);
    }

    Some(ForwardAuth {
        request: request.clone(),
        identity: identity.0.clone(),
        headers: distinct_values(&table.headers),
        cache_ttl: table.cache_ttl.value.0,
    })
}

/// Checks the names in `caller_headers` and `forward_auth.headers`.
fn check_caller_headers(rules: &Rules, report: &mut Report) {
    let include = &rules.caller_headers.include.value;
    let exclude = &rules.caller_headers.exclude.value;

    for list in [include, exclude, &rules.forward_auth.headers.value] {
        for name in list {
            if name.value.as_str().contains('*') {
                let message = "wildcards are not supported here";
                let hint = "list each header by name";
                report.error(name.span.clone(), message).hint(hint);
            }
        }
    }

    for name in include {
        if exclude.iter().any(|excluded| excluded.value == name.value) {
            let message = format!(
                "`{}` is in both `caller_headers.include` and `caller_headers.exclude`",
                name.value
            );
            let hint = "remove it from one list";
            report.error(name.span.clone(), message).hint(hint);
        }
    }
}

/// Chooses the headers outside `scope` that are hashed into the caller tag, so that a retry in
/// which one differs is refused. Tenant and credential headers are recognized by name; `include`
/// and `exclude` adjust that.
fn caller_headers(rules: &Rules, key: &KeyRules) -> CallerHeaders {
    // Fingerprint headers and key headers are already compared as part of the request.
    let mut exclude = distinct_values(&rules.caller_headers.exclude);
    exclude.extend(distinct_values(&rules.fingerprint.headers));
    exclude.extend(key.headers().cloned());

    // With `request-hash`, two users of one API key who send identical requests get the same
    // record. Unless `scope` tells users apart, their cookies may be the only difference. The
    // cookies are therefore compared, so that one user does not get the other's response.
    let tells_users_apart = find_in_scope(rules, identifies_user).is_some();
    let compares_cookies = key.sources.contains(&KeySource::RequestHash)
        && !tells_users_apart
        && !exclude.contains(&header::COOKIE);

    CallerHeaders {
        include: distinct_values(&rules.caller_headers.include),
        exclude,
        compares_cookies,
    }
}

/// Returns whether `source` identifies one user, unlike an API key that several users may share.
fn identifies_user(source: &ScopeSource) -> bool {
    match source {
        ScopeSource::Header(_) | ScopeSource::Query(_) => false,
        ScopeSource::Cookie(_)
        | ScopeSource::TrustedHeader(_)
        | ScopeSource::Jwt(_)
        | ScopeSource::ClientCert
        | ScopeSource::ForwardAuth => true,
    }
}
