//! Recognizes tenant and credential headers by name, and removes spoofed `trusted-header:` values.
//!
//! A tenant or credential header can change whom the upstream acts for even if `scope` does not
//! list it. Such a header is hashed into the caller tag, but not into the record ID. A retry in
//! which it differs therefore finds the record and is refused: neither replayed nor executed again.
//! These headers are called *compared* headers.
//!
//! The word lists are documented in `docs/reference/callers.md`.

use http::{HeaderMap, HeaderName, header};

use crate::idempotency::{
    message::request::{is_same_name, remove_headers},
    policy::{ScopeRules, ScopeSource},
};

/// Words that mark a credential at the end of a name, as in `X-Auth-Token`.
#[rustfmt::skip]
const CREDENTIAL_ENDINGS: &[&str] = &[
    "assertion", "auth", "authentication", "authorization", "credential", "credentials", "jwt",
    "key", "password", "secret", "session", "sig", "sign", "ticket", "token",
];

/// Words that mark a credential anywhere in a name, as in `X-Hub-Signature-256`.
const CREDENTIAL_WORDS: &[&str] = &["hmac", "signature", "wsse"];

/// Words that mark a tenant at the end of a name, as in `Stripe-Account`.
#[rustfmt::skip]
const TENANT_ENDINGS: &[&str] = &[
    "account", "actas", "appid", "applicationid", "business", "clientid", "company", "consumer",
    "customer", "database", "environment", "group", "impersonate", "merchant", "namespace",
    "onbehalfof", "org", "organisation", "organization", "partner", "principal", "profile",
    "project", "realm", "role", "runas", "seller", "shop", "site", "store", "stripecontext",
    "subscription", "sudo", "team", "tenant", "user", "workspace",
];

/// Words that may follow an ending, as in `X-Tenant-Id`.
#[rustfmt::skip]
const QUALIFIERS: &[&str] = &[
    "code", "context", "domain", "email", "guid", "id", "identifier", "key", "name", "number",
    "sid", "slug", "uuid",
];

/// Words that mark a value that belongs to one attempt rather than to the caller, as in
/// `X-CSRF-Token`.
#[rustfmt::skip]
const PER_REQUEST_WORDS: &[&str] = &[
    "antiforgery", "captcha", "correlation", "csrf", "idempoten", "nonce", "proxyauthorization",
    "requestkey", "requesttoken", "requestverification", "secfetch", "trace", "turnstile", "xsrf",
];

/// Words that mark a CSRF token anywhere in a name.
const CSRF_WORDS: &[&str] = &["antiforgery", "csrf", "nonce", "requesttoken", "xsrf"];

/// Only this many letters and digits at the end of a name are examined, which bounds the work for a
/// very long name.
const MAX_EXAMINED_LETTERS: usize = 64;

/// What a header says about the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// It names the account or user that the request acts for.
    Tenant,
    /// It proves who sent the request.
    Credential,
}

/// Classifies a header by the letters and digits of its name, so that `X-Tenant-Id` and `TenantId`
/// are alike. Returns `None` if the name suggests neither a tenant nor a credential.
fn classify(name: &HeaderName) -> Option<Kind> {
    // Almost every request has these headers. The rules below would also return `None` for them,
    // but are slower.
    let is_common = matches!(
        name.as_str(),
        "host"
            | "user-agent"
            | "connection"
            | "accept"
            | "accept-encoding"
            | "accept-language"
            | "content-type"
            | "content-length"
            | "idempotency-key"
            | "cookie"
            | "traceparent"
    );
    if is_common {
        return None;
    }

    let mut all_letters = name.as_str().to_owned();
    all_letters.retain(|letter| letter.is_ascii_alphanumeric());
    let start = all_letters.len().saturating_sub(MAX_EXAMINED_LETTERS);
    let letters = &all_letters[start..];

    let kind = if has_ending(letters, TENANT_ENDINGS) {
        Kind::Tenant
    } else if has_ending(letters, CREDENTIAL_ENDINGS) || contains_any(letters, CREDENTIAL_WORDS) {
        Kind::Credential
    } else {
        return None;
    };

    // A name such as `X-CSRF-Token` looks like a credential, but its value may change in a retry.
    if contains_any(letters, PER_REQUEST_WORDS) {
        return None;
    }
    Some(kind)
}

/// Returns whether `name` ends with one of `endings`, which one of the [`QUALIFIERS`] may follow.
fn has_ending(name: &str, endings: &'static [&'static str]) -> bool {
    let ends_with_one = |text: &str| stems(text, endings).next().is_some();

    stems(name, QUALIFIERS).any(ends_with_one) || ends_with_one(name)
}

/// Returns `name` without its ending, once for each of `endings` that it ends with. For example,
/// `xtenantid` and the ending `id` give `xtenant`.
fn stems<'a>(name: &'a str, endings: &'static [&'static str]) -> impl Iterator<Item = &'a str> {
    // Comparing the last byte first avoids most calls to `memcmp`.
    let last_byte = name.as_bytes().last();

    endings
        .iter()
        .filter(move |ending| ending.as_bytes().last() == last_byte)
        .filter_map(move |ending| name.strip_suffix(*ending))
}

fn contains_any(name: &str, words: &[&str]) -> bool {
    words.iter().any(|word| name.contains(*word))
}

/// Returns whether the header's name marks it as a credential, as opposed to a tenant ID.
pub fn is_credential_header(name: &HeaderName) -> bool {
    classify(name) == Some(Kind::Credential)
}

/// Returns whether the header is a CSRF token, such as WordPress's `X-WP-Nonce`, without which the
/// upstream may ignore a session cookie.
pub fn is_csrf_header(name: &HeaderName) -> bool {
    contains_any(name.as_str(), CSRF_WORDS)
}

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

/// Returns whether `name` is one of the [`compared_headers`].
fn is_compared(rules: &ScopeRules, headers: &HeaderMap, name: &HeaderName) -> bool {
    if is_in_scope(rules, name) {
        return false;
    }

    // The operator can add headers with `caller_headers.include`. The list `exclude`, which is
    // tested below, has `caller_headers.exclude`, `fingerprint.headers` and the key's headers.
    if rules.caller_headers.include.contains(name) {
        return true;
    }

    // The `forward-auth` request carries `X-Forwarded-Host`. The same user ID can mean different
    // users on two hosts, so that header is treated like a tenant header.
    let selects_host = rules.forward_auth.is_some() && name.as_str() == "x-forwarded-host";
    let kind = if selects_host {
        Kind::Tenant
    } else if let Some(kind) = classify(name) {
        kind
    } else {
        return false;
    };

    !rules.caller_headers.exclude.contains(name) && !may_change(rules, headers, name, kind)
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

/// Returns whether the tenant or credential header `name` may differ in a retry.
fn may_change(rules: &ScopeRules, headers: &HeaderMap, name: &HeaderName, kind: Kind) -> bool {
    // The `forward-auth` endpoint verifies these headers, and reports whom they identify.
    if let Some(auth) = &rules.forward_auth
        && auth.headers.contains(name)
    {
        return true;
    }

    match kind {
        Kind::Tenant => false,
        // With an empty `scope`, the route does not tell callers apart by their credentials.
        Kind::Credential if rules.sources.is_empty() => true,
        Kind::Credential => rules
            .sources
            .iter()
            .any(|source| replaces_credential(source, headers, name)),
    }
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

/// Removes the identity headers that a peer may not set.
///
/// `names` are the headers that `scope` lists as `trusted-header:NAME`. To prevent spoofing, they
/// are removed unless the peer is in `server.trusted_proxies`. Aliases that differ only in `_` and
/// `-` are always removed: many servers treat them as the same header, and a trusted proxy may
/// forward them from a client.
pub fn strip_untrusted_headers(
    headers: &mut HeaderMap,
    names: &[HeaderName],
    is_trusted_peer: bool,
) {
    let is_spoofed = |sent: &HeaderName, listed: &HeaderName| {
        let is_allowed = is_trusted_peer && sent == listed;

        // `is_same_name` treats `_` and `-` as equal.
        is_same_name(sent.as_str(), listed.as_str()) && !is_allowed
    };

    remove_headers(headers, |sent| {
        names.iter().any(|listed| is_spoofed(sent, listed))
    });
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, HeaderName, HeaderValue};

    use super::*;

    /// Asserts that each of the space-separated `names` is classified as `kind`.
    fn assert_kind(names: &str, kind: Option<Kind>) {
        let is_credential = kind == Some(Kind::Credential);

        for name in names.split_whitespace() {
            let name = name.parse().unwrap();
            assert_eq!(classify(&name), kind, "{name}");
            assert_eq!(is_credential_header(&name), is_credential, "{name}");
        }
    }

    #[test]
    fn tenant_headers_are_recognized() {
        let names = "Stripe-Account Stripe-Context X-Tenant X-Tenant-ID X_Tenant_Id TenantId \
             Xero-Tenant-Id X-Scope-OrgID OpenAI-Organization OpenAI-Project X-Goog-User-Project \
             X-Shopify-Shop-Domain X-Workspace-Slug On-Behalf-Of Sudo X-Auth-Request-User \
             X-User-Email X-Client-Id X-Vault-Namespace X-Account-UUID X-Tenant-Key \
             X-Tenant-Identifier";
        assert_kind(names, Some(Kind::Tenant));
        assert_kind(&format!("{}-tenant", "x".repeat(200)), Some(Kind::Tenant));
    }

    #[test]
    fn credential_headers_are_recognized() {
        let names = "Authorization Private-Token Job-Token X-Auth-Token Api-Key apikey X_API_Key \
             X-Goog-Api-Key X-Shopify-Access-Token X-Amz-Security-Token X-Session-Id \
             X-Client-Secret PayPal-Auth-Assertion X-Auth-Email X-Signature Stripe-Signature \
             X-Hub-Signature-256 X-Shopify-Hmac-Sha256 API-Sign X-Sig X-WSSE";
        assert_kind(names, Some(Kind::Credential));
    }

    #[test]
    fn per_request_headers_are_not_recognized() {
        let names = "X-Request-Id X-Request-UUID X-Correlation-Id X-Amzn-Trace-Id \
             X-Cloud-Trace-Context X-CSRFToken X-XSRF-TOKEN RequestVerificationToken \
             X-Idempotency-Key X-Signature-Nonce webhook-id webhook-timestamp X-GitHub-Delivery \
             X-Stripe-Client-User-Agent X-Stripe-Client-Telemetry X-Goog-Api-Client \
             amz-sdk-request amz-sdk-invocation-id X-Amz-Date x-ms-client-request-id \
             X-Stainless-Retry-Count DPoP Sec-Fetch-User Sec-Fetch-Site X-Forwarded-For \
             Proxy-Authorization X-Recaptcha-Token id -";
        assert_kind(names, None);
    }

    #[test]
    fn csrf_headers_are_recognized() {
        for (name, expected) in [
            ("X-CSRFToken", true),
            ("X-WP-Nonce", true),
            ("X-Auth-Token", false),
        ] {
            assert_eq!(is_csrf_header(&name.parse().unwrap()), expected, "{name}");
        }
    }

    #[test]
    fn reference_lists_every_word() {
        let page = include_str!("../../../../../docs/reference/callers.md");
        let lists = [
            CREDENTIAL_ENDINGS,
            CREDENTIAL_WORDS,
            TENANT_ENDINGS,
            QUALIFIERS,
            PER_REQUEST_WORDS,
        ];

        for word in lists.concat() {
            assert!(page.contains(&format!("`{word}`")), "{word}");
        }
    }

    const TRUSTED: bool = true;
    const UNTRUSTED: bool = false;

    /// A request with three spellings of `X-User-Id`.
    const HEADERS: [(&str, &str); 6] = [
        ("host", "a"),
        ("x-user-id", "alice"),
        ("x_user-id", "b"),
        ("accept", "c"),
        ("x_user_id", "d"),
        ("x-user-id2", "e"),
    ];

    fn headers(lines: &[(&'static str, &'static str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for &(name, value) in lines {
            headers.append(name, HeaderValue::from_static(value));
        }
        headers
    }

    fn stripped(sent: &HeaderMap, listed: &[HeaderName], is_trusted_peer: bool) -> HeaderMap {
        let mut headers = sent.clone();
        strip_untrusted_headers(&mut headers, listed, is_trusted_peer);
        headers
    }

    /// Returns the lines of [`HEADERS`] that remain if `scope` lists `trusted-header:NAME`.
    fn remaining(name: &'static str, is_trusted_peer: bool) -> Vec<String> {
        let listed = [HeaderName::from_static(name)];

        stripped(&headers(&HEADERS), &listed, is_trusted_peer)
            .iter()
            .map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()))
            .collect()
    }

    #[test]
    fn untrusted_header_and_all_aliases_are_removed() {
        assert_eq!(
            remaining("x-user-id", UNTRUSTED),
            ["host: a", "accept: c", "x-user-id2: e"]
        );
        assert_eq!(
            remaining("x-user-id", TRUSTED),
            ["host: a", "x-user-id: alice", "accept: c", "x-user-id2: e"]
        );

        // If the configured name has underscores, the hyphenated spelling is the alias.
        assert_eq!(
            remaining("x_user_id", TRUSTED),
            ["host: a", "accept: c", "x_user_id: d", "x-user-id2: e"]
        );
    }

    #[test]
    fn only_listed_headers_are_removed() {
        let listed = [HeaderName::from_static("x-user")];

        let unrelated = headers(&HEADERS);
        assert_eq!(stripped(&unrelated, &listed, UNTRUSTED), unrelated);
        assert_eq!(stripped(&unrelated, &[], UNTRUSTED), unrelated);

        let repeated = headers(&[("x-user", "alice"), ("x-user", "bob")]);
        assert_eq!(stripped(&repeated, &listed, TRUSTED), repeated);
        assert_eq!(stripped(&repeated, &listed, UNTRUSTED), HeaderMap::new());
    }
}
