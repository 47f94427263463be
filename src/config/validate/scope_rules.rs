//! Checks and resolves the keys that determine a request's caller.

use http::{Method, header};

use crate::{
    config::{
        report::Report,
        route_section::Rules,
        value::{List, Located, later_span},
    },
    idempotency::policy::{CallerHeaders, ForwardAuth, KeyRules, KeySource, ScopeRules, ScopeSource},
};

/// Builds the scope rules. `sources` is the `scope` list without duplicates.
pub(super) fn resolve(
    rules: &Rules,
    key_sources: &[KeySource],
    sources: Vec<ScopeSource>,
    report: &mut Report,
) -> ScopeRules {
    ScopeRules {
        sources,
        anonymous: rules.anonymous.value,
        uniqueness: rules.key.uniqueness.value,
        forward_auth: resolve_forward_auth(rules, report),
        caller_headers: resolve_caller_headers(rules, key_sources, report),
    }
}

fn resolve_forward_auth(rules: &Rules, report: &mut Report) -> Option<ForwardAuth> {
    let entry = rules.scope.value.iter().find(|source| source.value == ScopeSource::ForwardAuth)?;
    for source in &rules.scope.value {
        if matches!(&source.value, ScopeSource::Header(name) if name.0 == header::AUTHORIZATION) {
            let message = "`header:Authorization` cannot be combined with `forward-auth`: a refreshed token would \
                 count as a different caller";
            let hint = "remove `header:Authorization`; `forward-auth` already sends that header to the upstream";
            report.error(source.span.clone(), message).hint(hint);
        }
    }
    let table = &rules.forward_auth;
    let (Some(request), Some(identity)) = (&table.request.value, &table.identity.value) else {
        if !report.is_invalid(&table.request) && !report.is_invalid(&table.identity) {
            let message = "`forward-auth` requires `forward_auth.request` and `forward_auth.identity`";
            let hint = "for example `forward_auth = { request = \"GET /me\", identity = \"json:/id\" }`";
            report.error(entry.span.clone(), message).hint(hint);
        }
        return None;
    };
    if request.method == Method::HEAD && identity.0.reads_body() {
        let span = later_span(table.request.span.as_ref(), table.identity.span.as_ref());
        let message = "the response to a HEAD request has no body to read `forward_auth.identity` from";
        report.error(span, message).hint("use GET, or `identity = \"header:NAME\"`");
    }
    Some(ForwardAuth {
        request: request.clone(),
        identity: identity.0.clone(),
        headers: values(&table.headers),
        cache_ttl: table.cache_ttl.value.0,
    })
}

fn resolve_caller_headers(rules: &Rules, key_sources: &[KeySource], report: &mut Report) -> CallerHeaders {
    let table = &rules.caller_headers;
    let mut exclude = values(&table.exclude);
    for name in table.include.value.iter().chain(&table.exclude.value).chain(&rules.forward_auth.headers.value) {
        if name.value.as_str().contains('*') {
            report.error(name.span.clone(), "wildcards are not supported here").hint("list each header by name");
        }
    }
    for name in table.include.value.iter().filter(|name| exclude.contains(&name.value)) {
        let message = format!("`{}` is in both `caller_headers.include` and `caller_headers.exclude`", name.value);
        report.error(name.span.clone(), message).hint("remove it from one list");
    }
    // These are already compared as part of the request.
    exclude.extend(values(&rules.fingerprint.headers));
    exclude.extend(KeyRules { sources: key_sources.to_vec(), ..KeyRules::default() }.headers().cloned());
    // A hash is not secret like a key, so a cookie may be all that distinguishes two users of one API key.
    let identifies_user =
        |source: &Located<ScopeSource>| !matches!(source.value, ScopeSource::Header(_) | ScopeSource::Query(_));
    let compares_cookies = key_sources.contains(&KeySource::RequestHash)
        && !rules.scope.value.iter().any(identifies_user)
        && !exclude.contains(&header::COOKIE);
    CallerHeaders { include: values(&table.include), exclude, compares_cookies }
}

fn values<T: Clone>(list: &List<T>) -> Vec<T> {
    list.value.iter().map(|item| item.value.clone()).collect()
}
