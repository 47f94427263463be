//! Checks and resolves the settings that determine a request's caller: `scope`, `forward_auth` and
//! `caller_headers`.

use http::{Method, header};
use oncegate_core::idempotency::policy::{
    BodyHeader, CallerHeaders, ForwardAuth, KeyRules, ScopeRules, ScopeSource,
    json_template::JsonTemplate,
};

use super::{Credentials, body_credentials, distinct_values, json_templates};
use crate::{
    config::{
        file::{ConfigFile, Rules},
        sink::Sink,
        value::{Located, later_span},
    },
    tls::server::ClientAuth,
};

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

/// Checks that the `jwt:CLAIM` and `client-cert` entries of `scope` fit the others and `[server]`.
pub(super) fn check_sources(rules: &Rules, file: &ConfigFile, sink: &mut Sink) {
    check_jwt_scope(rules, sink);
    check_issuer_scope(rules, sink);
    check_client_cert_scope(rules, file, sink);
}

fn check_jwt_scope(rules: &Rules, sink: &mut Sink) {
    let claim = find_in_scope(rules, |source| matches!(source, ScopeSource::Jwt(_)));
    let authorization = find_in_scope(rules, ScopeSource::is_authorization);

    if claim.is_some()
        && let Some(entry) = authorization
    {
        let message = "`header:Authorization` cannot be combined with `jwt:CLAIM`: a refreshed \
                       token would count as a different credential";
        let hint =
            "remove `header:Authorization`; `jwt:CLAIM` already verifies the token in that header";
        sink.error(entry.span.clone(), message).hint(hint);
    }
}

fn check_issuer_scope(rules: &Rules, sink: &mut Sink) {
    let is_issuer =
        |source: &ScopeSource| matches!(source, ScopeSource::Jwt(name) if name == "iss");
    let is_other_claim =
        |source: &ScopeSource| matches!(source, ScopeSource::Jwt(name) if name != "iss");

    let Some(entry) = find_in_scope(rules, is_issuer) else {
        return;
    };

    if find_in_scope(rules, is_other_claim).is_some() {
        let message = "with `jwt:iss`, a retry whose token has another issuer executes again";
        let hint = "keep it only if tenants differ by the path of their issuer, and a user's \
                    issuer never changes";
        sink.warning(entry.span.clone(), message).hint(hint);
    } else {
        let message = "`iss` alone cannot identify a caller: it is the same for all callers";
        let hint = "add a per-caller claim such as `jwt:sub`";
        sink.error(entry.span.clone(), message).hint(hint);
    }
}

fn check_client_cert_scope(rules: &Rules, file: &ConfigFile, sink: &mut Sink) {
    let Some(entry) = find_in_scope(rules, |source| *source == ScopeSource::ClientCert) else {
        return;
    };

    let client_auth = &file.server.tls.client_auth;
    if client_auth.value == ClientAuth::None && !sink.is_invalid(client_auth) {
        let message = "`client-cert` requires `server.tls.client_auth`";
        let hint =
            "set `client_ca = \"ca.crt\"` and `client_auth = \"required\"` in `[server.tls]`";
        sink.error(entry.span.clone(), message).hint(hint);
    }
}

pub(super) fn resolve(
    rules: &Rules,
    key: &KeyRules,
    credentials: &Credentials<'_>,
    sink: &mut Sink,
) -> ScopeRules {
    let forward_auth = resolve_forward_auth(rules, sink);
    check_caller_headers(rules, sink);
    let from_body = body_credentials::resolve_headers(rules, key, credentials, sink);

    ScopeRules {
        sources: distinct_values(&rules.scope),
        anonymous: rules.anonymous.value,
        uniqueness: rules.key.uniqueness.value,
        forward_auth,
        caller_headers: choose_caller_headers(rules, key, from_body),
    }
}

/// Returns `None` if `scope` does not list `forward-auth`, or if its settings are incomplete.
fn resolve_forward_auth(rules: &Rules, sink: &mut Sink) -> Option<ForwardAuth> {
    let scope_entry = find_in_scope(rules, |source| *source == ScopeSource::ForwardAuth)?;

    for entry in &rules.scope.value {
        if entry.value.is_authorization() {
            let message = "`header:Authorization` cannot be combined with `forward-auth`: a \
                           refreshed token would count as a different caller";
            let hint = "remove `header:Authorization`; `forward-auth` already sends that header \
                        to the upstream";
            sink.error(entry.span.clone(), message).hint(hint);
        }
    }

    let table = &rules.forward_auth;
    let (Some(request), Some(identity)) = (&table.request.value, &table.identity.value) else {
        if !sink.is_invalid(&table.request) && !sink.is_invalid(&table.identity) {
            let message =
                "`forward-auth` requires `forward_auth.request` and `forward_auth.identity`";
            let hint =
                "for example `forward_auth = { request = \"GET /me\", identity = \"json:/id\" }`";
            sink.error(scope_entry.span.clone(), message).hint(hint);
        }
        return None;
    };

    let request = sink.written(request.0.clone(), &table.request.span);
    if request.expanded().method == Method::HEAD && identity.0.reads_body() {
        let span = later_span(table.request.span.as_ref(), table.identity.span.as_ref());
        let message =
            "the response to a HEAD request has no body to read `forward_auth.identity` from";
        let hint = "use GET, or `identity = \"header:NAME\"`";
        sink.error(span, message).hint(hint);
    }

    Some(ForwardAuth {
        body: resolve_lookup_body(rules, &request.expanded().method, sink),
        request,
        identity: identity.0.clone(),
        headers: distinct_values(&table.headers),
        cache_ttl: table.cache_ttl.value.0,
    })
}

fn resolve_lookup_body(rules: &Rules, method: &Method, sink: &mut Sink) -> Option<JsonTemplate> {
    let (request, body) = (&rules.forward_auth.request, &rules.forward_auth.body);
    let span = later_span(request.span.as_ref(), body.0.span.as_ref());

    if method != Method::POST {
        if body.is_set() {
            let message = "`forward_auth.body` requires `POST` in `forward_auth.request`";
            let hint =
                "change the method, or set `forward_auth.body = {}` to clear an inherited body";
            sink.error(span, message).hint(hint);
        }
        return None;
    }

    // An empty table counts if it was written, because some endpoints need only the headers.
    if body.0.span.is_none() {
        let message = "`POST` in `forward_auth.request` requires `forward_auth.body`";
        let hint = "for example `forward_auth.body = { query = \"{ me { id } }\" }`";
        sink.error(span, message).hint(hint);
        return None;
    }
    json_templates::parse(body, &|_| false, sink)
}

fn check_caller_headers(rules: &Rules, sink: &mut Sink) {
    let include = &rules.caller_headers.include.value;
    let exclude = &rules.caller_headers.exclude.value;

    for list in [include, exclude, &rules.forward_auth.headers.value] {
        for name in list {
            if name.value.as_str().contains('*') {
                let message = "wildcards are not supported here";
                let hint = "list each header by name";
                sink.error(name.span.clone(), message).hint(hint);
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
            sink.error(name.span.clone(), message).hint(hint);
        }
    }
}

/// Chooses the headers outside `scope` that are hashed into the caller tag, so that a retry in
/// which one differs is rejected.
///
/// The tag covers each header whose name suggests a tenant or credential, such as `X-Tenant-Id`.
/// The result lists only the exceptions to that rule.
fn choose_caller_headers(
    rules: &Rules,
    key: &KeyRules,
    from_body: Vec<BodyHeader>,
) -> CallerHeaders {
    // The fingerprint may omit the field that stands for a header, so that header is never exempt.
    let mut exclude = distinct_values(&rules.caller_headers.exclude);
    exclude.retain(|name| from_body.iter().all(|header| header.name != name));

    // With `request-hash`, two users of one API key who send identical requests get the same
    // record. Unless `scope` tells users apart, their cookies may be the only difference. The
    // cookies are therefore compared, so that one user does not get the other's response.
    let tells_users_apart = find_in_scope(rules, |source| source.proof().identifies_user).is_some();
    let fingerprinted = distinct_values(&rules.fingerprint.headers);
    let exempts_cookies = exclude
        .iter()
        .chain(&fingerprinted)
        .chain(key.headers())
        .any(|name| name == header::COOKIE);
    let compares_cookies = key.has_request_hash() && !tells_users_apart && !exempts_cookies;

    CallerHeaders {
        include: distinct_values(&rules.caller_headers.include),
        exclude,
        compares_cookies,
        from_body,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `tests/tiers/it/store/frozen.rs` pins the other sources, which need no keys to configure.
    #[test]
    fn verified_sources_still_identify_a_user() {
        for source in [ScopeSource::Jwt("sub".to_owned()), ScopeSource::ClientCert] {
            assert!(
                source.proof().identifies_user,
                "{source}: this changes caller tags; see \"Frozen values\" in docs/upgrading.md"
            );
        }
    }
}
