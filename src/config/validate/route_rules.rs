//! Checks the rules of one route, or of `[defaults]`, for conflicts with each other and with the
//! global sections, and resolves the keys that determine a request's caller.

use std::time::Duration;

use http::{Method, header};
use oncegate_core::idempotency::{
    message::{JsonPointer, xml::XmlPath},
    policy::{
        BodyFormat, CallerHeaders, ForwardAuth, KeyRules, KeySource, Mode, ScopeRules, ScopeSource,
    },
};

use super::distinct_values;
use crate::{
    config::{
        file::{ConfigFile, Upstream},
        report::Report,
        route_section::{Fingerprint, Replay, Rules},
        types::units::format_duration,
        value::{Located, Span, later_span},
    },
    proxy::ListenAddress,
    tls::server::ClientAuth,
};

/// Reports an error for each conflict in `rules`.
pub(super) fn check(rules: &Rules, file: &ConfigFile, report: &mut Report) {
    check_durations(rules, file, report);
    check_scope(rules, file, report);
    check_ignore(rules, report);
    check_replay(rules, report);
}

/// Returns the shortest `lease` that leaves time to renew it when each store command can take
/// `timeout`.
pub(crate) fn min_lease(timeout: Duration) -> Duration {
    timeout.saturating_mul(4)
}

fn check_durations(rules: &Rules, file: &ConfigFile, report: &mut Report) {
    let (lease, timeout) = (&rules.lease, &file.store.timeout);
    let minimum = min_lease(timeout.value.0);
    if lease.value.0 < minimum {
        let [lease_text, timeout_text] = [lease.value.0, timeout.value.0].map(format_duration);
        let message = format!(
            "`lease` ({lease_text}) is shorter than four times `store.timeout` ({timeout_text})"
        );
        let span = lease.span.clone().or_else(|| timeout.span.clone());
        let hint = format!(
            "set `lease` to at least {} so that it can be renewed in time",
            format_duration(minimum)
        );
        report.error(span, message).hint(hint);
    }
    let (retention, execution) = (&rules.retention, &file.upstream.max_execution);
    if retention.value.0 <= execution.value.0 {
        let [retention_text, limit] = [retention.value.0, execution.value.0].map(format_duration);
        let message = format!(
            "`retention` ({retention_text}) must be longer than `upstream.max_execution` ({limit})"
        );
        let hint = "if a record expires while its request is running, a retry executes again; \
             increase `retention`";
        let span = retention.span.clone().or_else(|| execution.span.clone());
        report.error(span, message).hint(hint);
    }
    if let Some(timeout) = rules.response_timeout.value
        && rules.mode.value != Mode::Off
    {
        check_response_timeout(
            timeout.0,
            rules.response_timeout.span.clone(),
            &file.upstream,
            report,
        );
    }
}

/// Checks the `response_timeout` of a route or of `[upstream]`.
pub(super) fn check_response_timeout(
    timeout: Duration,
    span: Option<Span>,
    upstream: &Upstream,
    report: &mut Report,
) {
    if timeout > upstream.max_execution.value.0 {
        let (timeout, limit) = (
            format_duration(timeout),
            format_duration(upstream.max_execution.value.0),
        );
        let message = format!(
            "`response_timeout` ({timeout}) is longer than `upstream.max_execution` ({limit})"
        );
        let hint =
            "`max_execution` limits the whole request; increase it or shorten `response_timeout`";
        report.error(span, message).hint(hint);
    }
}

/// Checks that each credential listed in `scope` is usable.
fn check_scope(rules: &Rules, file: &ConfigFile, report: &mut Report) {
    let is_jwt = |source: &ScopeSource| matches!(source, ScopeSource::Jwt(_));
    if rules.scope.value.iter().any(|source| is_jwt(&source.value))
        && let Some(source) = rules
            .scope
            .value
            .iter()
            .find(|source| source.value.is_authorization())
    {
        let message = "`header:Authorization` cannot be combined with `jwt:CLAIM`: a refreshed \
             token would count as a different credential";
        let hint =
            "remove `header:Authorization`; `jwt:CLAIM` already verifies the token in that header";
        report.error(source.span.clone(), message).hint(hint);
    }
    let is_trusted =
        |source: &&Located<ScopeSource>| matches!(source.value, ScopeSource::TrustedHeader(_));
    let (proxies, listen) = (&file.server.trusted_proxies, &file.server.listen);
    // Peers on a Unix socket are always trusted. An invalid list already has an error, so it does
    // not get a second one.
    let no_trusted_peers = proxies.value.is_empty()
        && !report.is_invalid(proxies)
        && matches!(listen.value, ListenAddress::Tcp(_));
    if no_trusted_peers && let Some(source) = rules.scope.value.iter().find(is_trusted) {
        let span = later_span(source.span.as_ref(), proxies.span.as_ref());
        let message = format!("`{}` requires `server.trusted_proxies`", source.value);
        let hint = "in `[server]`, list the proxies that set this header: `trusted_proxies = \
             [\"10.0.0.7/32\"]`";
        report.error(span, message).hint(hint);
    }
    let is_certificate = |source: &&Located<ScopeSource>| source.value == ScopeSource::ClientCert;
    let client_auth = &file.server.tls.client_auth;
    if client_auth.value == ClientAuth::None
        && !report.is_invalid(client_auth)
        && let Some(source) = rules.scope.value.iter().find(is_certificate)
    {
        let hint =
            "set `client_ca = \"ca.crt\"` and `client_auth = \"required\"` in `[server.tls]`";
        let message = "`client-cert` requires `server.tls.client_auth`";
        report.error(source.span.clone(), message).hint(hint);
    }
}

fn check_ignore(rules: &Rules, report: &mut Report) {
    let Fingerprint { body, ignore, .. } = &rules.fingerprint;
    let Some(first) = ignore.value.first() else {
        return;
    };
    match body.value {
        BodyFormat::Auto | BodyFormat::Raw | BodyFormat::Multipart | BodyFormat::None => {
            let span =
                later_span(ignore.span.as_ref(), body.span.as_ref()).or_else(|| first.span.clone());
            let hint = "change `body`, or set `ignore = []` to clear an inherited list";
            report
                .error(
                    span,
                    "`ignore` requires `body = \"json\"`, `\"xml\"` or `\"form\"`",
                )
                .hint(hint);
        }
        BodyFormat::Json | BodyFormat::Xml | BodyFormat::Form => {
            for entry in &ignore.value {
                let Some((message, hint)) = ignore_error(body.value, &entry.value) else {
                    continue;
                };
                report.error(entry.span.clone(), message).hint(hint);
            }
        }
    }
}

/// Returns a message and a hint unless `text` names a part, and not the whole, of a body in
/// `format`.
fn ignore_error(format: BodyFormat, text: &str) -> Option<(&'static str, &'static str)> {
    const USE_NONE: &str = "use `body = \"none\"` to disable body comparison";
    Some(match (format, text) {
        (BodyFormat::Form, "") => (
            "empty field name in `ignore`",
            "use the name of a form field",
        ),
        (BodyFormat::Json, "") => (
            "an empty JSON Pointer would ignore the whole body",
            USE_NONE,
        ),
        (BodyFormat::Json, _) if !text.starts_with('/') => (
            "invalid JSON Pointer",
            "start with `/`, for example `/metadata/sent_at`",
        ),
        (BodyFormat::Json, _) if JsonPointer::parse(text).is_err() => (
            "invalid JSON Pointer",
            "in member names, escape `~` as `~0` and `/` as `~1`",
        ),
        (BodyFormat::Xml, _) if XmlPath::parse(text).is_err() => (
            "invalid XML path",
            "use names without prefixes, for example `/Envelope/Header/Timestamp`",
        ),
        (BodyFormat::Xml, _) if !text[1..].contains('/') => {
            ("this path would ignore the whole document", USE_NONE)
        }
        _ => return None,
    })
}

fn check_replay(rules: &Rules, report: &mut Report) {
    let Replay {
        drop_headers,
        keep_headers,
        authorize: _,
        echo: _,
    } = &rules.replay;
    for keep in &keep_headers.value {
        let dropped = drop_headers
            .value
            .iter()
            .find(|dropped| dropped.value == keep.value);
        if let Some(dropped) = dropped {
            let message = format!(
                "`{}` is in both `drop_headers` and `keep_headers`",
                keep.value
            );
            report.error(
                later_span(keep.span.as_ref(), dropped.span.as_ref()),
                message,
            );
        }
        if matches!(
            keep.value.as_str(),
            "date" | "idempotency-status" | "idempotent-replayed"
        ) {
            let message = format!(
                "`{}` cannot be in `keep_headers`: oncegate sets it on every replay",
                keep.value
            );
            report.error(keep.span.clone(), message);
        }
    }
}

pub(super) fn resolve_scope(
    rules: &Rules,
    key_sources: &[KeySource],
    report: &mut Report,
) -> ScopeRules {
    ScopeRules {
        sources: distinct_values(&rules.scope),
        anonymous: rules.anonymous.value,
        uniqueness: rules.key.uniqueness.value,
        forward_auth: resolve_forward_auth(rules, report),
        caller_headers: resolve_caller_headers(rules, key_sources, report),
    }
}

fn resolve_forward_auth(rules: &Rules, report: &mut Report) -> Option<ForwardAuth> {
    let entry = rules
        .scope
        .value
        .iter()
        .find(|source| source.value == ScopeSource::ForwardAuth)?;
    for source in rules
        .scope
        .value
        .iter()
        .filter(|source| source.value.is_authorization())
    {
        let message = "`header:Authorization` cannot be combined with `forward-auth`: a refreshed \
             token would count as a different caller";
        let hint = "remove `header:Authorization`; `forward-auth` already sends that header to the \
             upstream";
        report.error(source.span.clone(), message).hint(hint);
    }
    let table = &rules.forward_auth;
    let (Some(request), Some(identity)) = (&table.request.value, &table.identity.value) else {
        if !report.is_invalid(&table.request) && !report.is_invalid(&table.identity) {
            let message =
                "`forward-auth` requires `forward_auth.request` and `forward_auth.identity`";
            let hint =
                "for example `forward_auth = { request = \"GET /me\", identity = \"json:/id\" }`";
            report.error(entry.span.clone(), message).hint(hint);
        }
        return None;
    };
    if request.method == Method::HEAD && identity.0.reads_body() {
        let span = later_span(table.request.span.as_ref(), table.identity.span.as_ref());
        let message =
            "the response to a HEAD request has no body to read `forward_auth.identity` from";
        report
            .error(span, message)
            .hint("use GET, or `identity = \"header:NAME\"`");
    }
    Some(ForwardAuth {
        request: request.clone(),
        identity: identity.0.clone(),
        headers: distinct_values(&table.headers),
        cache_ttl: table.cache_ttl.value.0,
    })
}

/// Chooses the headers outside `scope` that are hashed into the caller tag, so that a retry in
/// which one differs is refused. Tenant and credential headers are recognized by name; `include`
/// and `exclude` adjust that.
fn resolve_caller_headers(
    rules: &Rules,
    key_sources: &[KeySource],
    report: &mut Report,
) -> CallerHeaders {
    let table = &rules.caller_headers;
    let mut exclude = distinct_values(&table.exclude);
    for name in table
        .include
        .value
        .iter()
        .chain(&table.exclude.value)
        .chain(&rules.forward_auth.headers.value)
    {
        if name.value.as_str().contains('*') {
            report
                .error(name.span.clone(), "wildcards are not supported here")
                .hint("list each header by name");
        }
    }
    for name in table
        .include
        .value
        .iter()
        .filter(|name| exclude.contains(&name.value))
    {
        let message = format!(
            "`{}` is in both `caller_headers.include` and `caller_headers.exclude`",
            name.value
        );
        report
            .error(name.span.clone(), message)
            .hint("remove it from one list");
    }
    // Fingerprint headers and key headers are already compared as part of the request.
    exclude.extend(distinct_values(&rules.fingerprint.headers));
    exclude.extend(
        KeyRules {
            sources: key_sources.to_vec(),
            ..KeyRules::default()
        }
        .headers()
        .cloned(),
    );
    // Two users of one API key can send identical requests, which have the same `request-hash`.
    // Unless `scope` tells users apart, their cookies may be the only difference.
    let identifies_user = |source: &Located<ScopeSource>| {
        !matches!(source.value, ScopeSource::Header(_) | ScopeSource::Query(_))
    };
    let compares_cookies = key_sources.contains(&KeySource::RequestHash)
        && !rules.scope.value.iter().any(identifies_user)
        && !exclude.contains(&header::COOKIE);
    CallerHeaders {
        include: distinct_values(&table.include),
        exclude,
        compares_cookies,
    }
}
