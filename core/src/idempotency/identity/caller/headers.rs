//! Decides which headers outside `scope` belong to the caller.
//!
//! A tenant or credential header can change whom the upstream acts for even if `scope` does not
//! list it. Such a header is hashed into the caller tag, but not into the record ID. A retry in
//! which it differs therefore finds the record and is refused: neither replayed nor executed again.
//! These headers are called *compared* headers.
//!
//! The first row that matches a header decides:
//!
//! | The header | Compared |
//! |---|---|
//! | Is listed in `scope`, and so identifies the caller already. | No |
//! | Is listed in `caller_headers.include`. | Yes |
//! | Has a name that suggests neither a tenant nor a credential. | No |
//! | Is listed in `caller_headers.exclude` or `fingerprint.headers`, or carries the key. | No |
//! | Is listed in `forward_auth.headers`, so that the endpoint verifies it. | No |
//! | Names a tenant. | Yes |
//! | Is a credential, and `scope` is empty or has a verified identity in its place. | No |
//! | Is any other credential. | Yes |
//!
//! The tests of the parent module cover this file.

use http::{HeaderMap, HeaderName, header};

use super::header_names::{Kind, classify, is_credential_header};
use crate::idempotency::policy::{ScopeRules, ScopeSource};

/// Returns whether the upstream may use the header `name` to determine the caller or tenant. Unlike
/// the [`compared_headers`], this includes the headers in `scope` and those that may differ in a
/// retry.
pub(crate) fn is_caller_header(rules: &ScopeRules, name: &HeaderName) -> bool {
    if rules.caller_headers.include.contains(name) || is_in_scope(rules, name) {
        return true;
    }

    // The `forward-auth` request carries the cookies and `forward_auth.headers`, so the endpoint
    // may identify the caller by them.
    if let Some(auth) = &rules.forward_auth
        && (*name == header::COOKIE || auth.headers.contains(name))
    {
        return true;
    }

    classify(name).is_some()
}

/// Returns the request's tenant and credential headers that are not listed in `scope` and must not
/// differ in a retry, sorted by name.
pub fn compared_headers<'a>(rules: &ScopeRules, headers: &'a HeaderMap) -> Vec<&'a HeaderName> {
    let mut names: Vec<&HeaderName> = headers
        .keys()
        .filter(|name| is_compared(rules, headers, name))
        .collect();

    names.sort_unstable_by(|one, other| one.as_str().cmp(other.as_str()));
    names
}

/// Returns whether `name` is one of the [`compared_headers`], by the table in the module's
/// documentation.
fn is_compared(rules: &ScopeRules, headers: &HeaderMap, name: &HeaderName) -> bool {
    if is_in_scope(rules, name) {
        return false;
    }
    if rules.caller_headers.include.contains(name) {
        return true;
    }
    let Some(kind) = kind_on_route(rules, name) else {
        return false;
    };

    // This list also has `fingerprint.headers` and the key's headers.
    if rules.caller_headers.exclude.contains(name) {
        return false;
    }
    if let Some(auth) = &rules.forward_auth
        && auth.headers.contains(name)
    {
        return false;
    }

    match kind {
        Kind::Tenant => true,
        // With an empty `scope`, the route does not tell callers apart by their credentials.
        Kind::Credential if rules.sources.is_empty() => false,
        Kind::Credential => {
            let mut sources = rules.sources.iter();
            !sources.any(|source| replaces_credential(source, headers, name))
        }
    }
}

/// Like [`classify`], but `X-Forwarded-Host` names a tenant on a route with `forward-auth`. The
/// endpoint receives that header, and the same user ID can mean different users on two hosts.
fn kind_on_route(rules: &ScopeRules, name: &HeaderName) -> Option<Kind> {
    if rules.forward_auth.is_some() && name.as_str() == "x-forwarded-host" {
        return Some(Kind::Tenant);
    }
    classify(name)
}

/// Returns whether `scope` lists `name` as `header:NAME` or `trusted-header:NAME`.
fn is_in_scope(rules: &ScopeRules, name: &HeaderName) -> bool {
    rules.sources.iter().any(|source| match source {
        ScopeSource::Header(listed) | ScopeSource::TrustedHeader(listed) => listed == name,
        ScopeSource::Cookie(_)
        | ScopeSource::Query(_)
        | ScopeSource::Jwt(_)
        | ScopeSource::ClientCert
        | ScopeSource::ForwardAuth => false,
    })
}

/// Returns whether `source` provides a verified identity in place of the credential header `name`.
/// The caller is then known without that header, so a retry may carry a renewed credential in it.
fn replaces_credential(source: &ScopeSource, headers: &HeaderMap, name: &HeaderName) -> bool {
    match source {
        ScopeSource::Jwt(_) => *name == header::AUTHORIZATION,
        // The `forward-auth` endpoint does not say which credential it has checked. It is assumed
        // to check `Authorization`. Another header counts as checked only if the request has no
        // other credential that could have identified the user.
        ScopeSource::ForwardAuth => {
            *name == header::AUTHORIZATION || !has_other_credential(headers, name)
        }
        // If a trusted proxy has named the user, that name replaces every credential header.
        ScopeSource::TrustedHeader(trusted) => {
            let user = headers.get(trusted);
            user.is_some_and(|value| !value.as_bytes().trim_ascii().is_empty())
        }
        ScopeSource::Header(_)
        | ScopeSource::Cookie(_)
        | ScopeSource::Query(_)
        | ScopeSource::ClientCert => false,
    }
}

/// Returns whether the request has a cookie or a credential header besides `name`.
fn has_other_credential(headers: &HeaderMap, name: &HeaderName) -> bool {
    headers
        .keys()
        .filter(|other| *other != name)
        .any(|other| *other == header::COOKIE || is_credential_header(other))
}
