//! Takes the compared parts from the headers of which not every byte counts.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::{HeaderMap, HeaderName, HeaderValue, header};

use super::header_names::{SENDER_COOKIE, SESSION_COOKIE};
use crate::idempotency::{
    message::request::{cookies, forwarded_values, split_unquoted, trim_ows},
    policy::ScopeRules,
};

/// Returns the values of a compared header. Of `Forwarded` (RFC 7239), only the hosts count by
/// default, because a retry may come from another address.
pub(super) fn compared_values<'a>(
    rules: &ScopeRules,
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> Vec<&'a [u8]> {
    if name != header::FORWARDED || rules.caller_headers.include.contains(name) {
        let lines = headers.get_all(name).iter().map(HeaderValue::as_bytes);
        return lines.map(trim_ows).collect();
    }
    forwarded_values(headers, "host").collect()
}

/// Returns the name and value of each cookie in the session hash, sorted.
pub(super) fn session_cookies(headers: &HeaderMap) -> Vec<[&[u8]; 2]> {
    cookies_with_value(headers, |[name, _]| SESSION_COOKIE.is_match(name))
}

/// Returns the session cookies that the sender hash covers: all of them, unless the request also
/// has a session hash.
pub(super) fn sender_cookies(headers: &HeaderMap, has_session_hash: bool) -> Vec<[&[u8]; 2]> {
    cookies_with_value(headers, |cookie @ [name, _]| {
        if SESSION_COOKIE.is_match(name) {
            return !has_session_hash;
        }
        SENDER_COOKIE.is_match(&cookie.join(&b'='))
    })
}

fn cookies_with_value(
    headers: &HeaderMap,
    is_wanted: impl Fn(&[&[u8]; 2]) -> bool,
) -> Vec<[&[u8]; 2]> {
    let mut found: Vec<_> = cookies(headers)
        .filter(|cookie| !cookie.value.is_empty())
        .map(|cookie| [cookie.name, cookie.value])
        .filter(is_wanted)
        .collect();
    found.sort_unstable();
    found
}

/// Returns whether `test` or `sandbox` is one of the first two words of a credential, as in
/// `sk_test_…`. A scheme does not count as a word, and both halves of Basic are credentials.
pub(super) fn is_test_credential(value: &[u8]) -> bool {
    let has_marker = |credential: &[u8]| {
        let words = credential.split(|byte| !byte.is_ascii_alphanumeric());
        let mut first_two = words.filter(|word| !word.is_empty()).take(2);
        first_two
            .any(|word| word.eq_ignore_ascii_case(b"test") || word.eq_ignore_ascii_case(b"sandbox"))
    };

    let value = trim_ows(value);
    let (scheme, credential) = value.split_at(memchr::memchr(b' ', value).unwrap_or(0));
    if scheme.eq_ignore_ascii_case(b"basic")
        && let Ok(pair) = STANDARD.decode(trim_ows(credential))
    {
        return pair.splitn(2, |&byte| byte == b':').any(has_marker);
    }
    has_marker(scheme) || has_marker(credential)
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
