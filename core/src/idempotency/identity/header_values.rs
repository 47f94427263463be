//! Takes the compared parts from the headers of which not every byte counts.

use std::sync::LazyLock;

use http::{HeaderMap, HeaderName, HeaderValue, header};
use regex::bytes::Regex;

use super::caller::cookies;
use crate::idempotency::{
    message::request::{split_unquoted, trim_ows},
    policy::ScopeRules,
};

/// Broader patterns would also match the cookies of analytics and chat widgets, which change often.
static SESSION_COOKIE: LazyLock<Regex> = LazyLock::new(|| {
    let pattern = r"(?ix-u) \A (?: __Host- | __Secure- )? (?:
        session | session_?id | sid | connect\.sid | JSESSIONID | PHPSESSID | ASP\.NET_SessionId
        | \.ASPXAUTH | \.AspNetCore\.Cookies.* | \.AspNetCore\.Identity\.Application.*
        | laravel[_-]session | _.*_session | wordpress_logged_in_.* | wp_woocommerce_session_.*
        | .*session-token.* | sb-.*-auth-token.* | _oauth2_proxy
        | access_token | auth_token | token | jwt
    ) \z";
    Regex::new(pattern).expect("invariant: the pattern is valid")
});

/// Returns the values of a compared header. Of `Forwarded` (RFC 7239), only the hosts count by
/// default, because a retry may come from another address.
pub(super) fn compared_values<'a>(
    rules: &ScopeRules,
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> Vec<&'a [u8]> {
    let lines = headers.get_all(name).iter().map(HeaderValue::as_bytes);
    if name != header::FORWARDED || rules.caller_headers.include.contains(name) {
        return lines.map(trim_ows).collect();
    }

    // Quotes do not protect a separator, so that a client cannot hide what a proxy appends.
    lines
        .flat_map(|line| line.split(|byte| b",;".contains(byte)))
        .filter_map(forwarded_host)
        .collect()
}

fn forwarded_host(parameter: &[u8]) -> Option<&[u8]> {
    const PREFIX: &[u8] = b"host=";

    let (prefix, value) = trim_ows(parameter).split_at_checked(PREFIX.len())?;
    let ([b'"', host @ .., b'"'] | host) = value;
    prefix.eq_ignore_ascii_case(PREFIX).then_some(host)
}

/// Returns the name and value of each session cookie that has a value, sorted.
pub(super) fn session_cookies(headers: &HeaderMap) -> Vec<[&[u8]; 2]> {
    let mut found: Vec<_> = cookies(headers)
        .filter(|cookie| !cookie.value.is_empty() && SESSION_COOKIE.is_match(cookie.name))
        .map(|cookie| [cookie.name, cookie.value])
        .collect();
    found.sort_unstable();
    found
}

/// Returns the parts of Envoy's `X-Forwarded-Client-Cert` that identify the client.
///
/// In a service mesh, each pod has its own certificate, and a retry may pass through another pod.
/// An element that has a `URI` therefore counts without its certificate and the hash of that.
pub(super) fn certificate_identity(line: &[u8]) -> Vec<&[u8]> {
    const PER_CERTIFICATE: [&[u8]; 3] = [b"Hash=", b"Cert=", b"Chain="];

    let mut identity = Vec::new();
    for element in split_unquoted(line, b',').unwrap_or_else(|| vec![line]) {
        let mut pairs = split_unquoted(element, b';').unwrap_or_else(|| vec![element]);

        let has_uri = |pair: &&[u8]| {
            pair.strip_prefix(b"URI=")
                .is_some_and(|uri| !uri.is_empty())
        };
        if pairs.iter().any(has_uri) {
            pairs.retain(|pair| !PER_CERTIFICATE.iter().any(|key| pair.starts_with(key)));
        }
        identity.extend(pairs);
    }
    identity
}
