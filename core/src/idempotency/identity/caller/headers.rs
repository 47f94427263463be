//! Recognizes tenant and credential headers by name, and removes spoofed `trusted-header:` values.
//!
//! A tenant or credential header can change whom the upstream acts for even if `scope` does not
//! list it. It is hashed into the record's caller tag (a hash of the credentials, which a retry
//! must match) but not into the record ID. A retry in which it differs therefore finds the record
//! and is refused: neither replayed nor executed again.
//!
//! The word lists are documented in `docs/reference/callers.md`.

use http::{HeaderMap, HeaderName, header};

use crate::idempotency::{
    message::request::{is_same_name, remove_headers},
    policy::{ScopeRules, ScopeSource},
};

#[rustfmt::skip]
const CREDENTIAL_ENDINGS: &[&str] = &[
    "assertion", "auth", "authentication", "authorization", "credential", "credentials", "jwt", "key",
    "password", "secret", "session", "sig", "sign", "ticket", "token",
];

/// Words that mark a credential anywhere in a name, as in `X-Hub-Signature-256`.
const CREDENTIAL_WORDS: &[&str] = &["hmac", "signature", "wsse"];

#[rustfmt::skip]
const TENANT_ENDINGS: &[&str] = &[
    "account", "actas", "appid", "applicationid", "business", "clientid", "company", "consumer", "customer", "database",
    "environment", "group", "impersonate", "merchant", "namespace", "onbehalfof", "org", "organisation", "organization",
    "partner", "principal", "profile", "project", "realm", "role", "runas", "seller", "shop", "site", "store",
    "stripecontext", "subscription", "sudo", "team", "tenant", "user", "workspace",
];

/// Words that may follow an ending, as in `X-Tenant-Id`.
const QUALIFIERS: &[&str] = &[
    "code",
    "context",
    "domain",
    "email",
    "guid",
    "id",
    "identifier",
    "key",
    "name",
    "number",
    "sid",
    "slug",
    "uuid",
];

/// Words that mark a value that belongs to one attempt rather than to the caller, as in
/// `X-CSRF-Token`.
#[rustfmt::skip]
const PER_REQUEST_WORDS: &[&str] = &[
    "antiforgery", "captcha", "correlation", "csrf", "idempoten", "nonce", "proxyauthorization", "requestkey",
    "requesttoken", "requestverification", "secfetch", "trace", "turnstile", "xsrf",
];

/// Only this many letters and digits at the end of a name are examined, which bounds the work for a
/// very long name.
const MAX_NAME: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Tenant,
    Credential,
}

/// Classifies a header by the letters and digits of its name, so that `X-Tenant-Id` and `TenantId`
/// are alike.
fn classify(name: &HeaderName) -> Option<Kind> {
    let name = name.as_str();
    // A shortcut for the headers of almost every request.
    if matches!(
        name,
        "host" | "user-agent" | "connection" | "accept" | "accept-encoding" | "accept-language"
    ) || matches!(
        name,
        "content-type" | "content-length" | "idempotency-key" | "cookie" | "traceparent"
    ) {
        return None;
    }
    let mut letters = name.to_owned();
    letters.retain(|letter| letter.is_ascii_alphanumeric());
    let name = &letters[letters.len().saturating_sub(MAX_NAME)..];
    // Look for the ending both before a trailing qualifier and at the very end of the name.
    let has_ending = |endings: &'static [&'static str]| {
        stems(name, QUALIFIERS)
            .chain([name])
            .any(|stem| stems(stem, endings).next().is_some())
    };
    let kind = if has_ending(TENANT_ENDINGS) {
        Kind::Tenant
    } else if has_ending(CREDENTIAL_ENDINGS)
        || CREDENTIAL_WORDS.iter().any(|word| name.contains(*word))
    {
        Kind::Credential
    } else {
        return None;
    };
    if PER_REQUEST_WORDS.iter().any(|word| name.contains(*word)) {
        None
    } else {
        Some(kind)
    }
}

/// Returns what precedes each of `endings` that `name` ends with.
fn stems<'a>(name: &'a str, endings: &'static [&'static str]) -> impl Iterator<Item = &'a str> {
    let last = name.as_bytes().last();
    // Comparing the last byte first avoids most calls to `memcmp`.
    let candidates = endings
        .iter()
        .filter(move |ending| ending.as_bytes().last() == last);
    candidates.filter_map(move |ending| name.strip_suffix(*ending))
}

/// Returns whether the header's name marks it as a credential, as opposed to a tenant ID.
pub fn is_credential_header(name: &HeaderName) -> bool {
    classify(name) == Some(Kind::Credential)
}

/// Returns whether the header is a CSRF token, such as WordPress's `X-WP-Nonce`, without which the
/// upstream may ignore a session cookie.
pub fn is_csrf_header(name: &HeaderName) -> bool {
    ["antiforgery", "csrf", "nonce", "requesttoken", "xsrf"]
        .iter()
        .any(|word| name.as_str().contains(word))
}

/// Returns whether the upstream may use the header `name` to determine the caller or tenant.
pub fn is_caller_header(rules: &ScopeRules, name: &HeaderName) -> bool {
    rules.caller_headers.include.contains(name)
        || is_in_scope(rules, name)
        || rules
            .forward_auth
            .as_ref()
            .is_some_and(|auth| *name == header::COOKIE || auth.headers.contains(name))
        || classify(name).is_some()
}

/// Returns the request's tenant and credential headers that are not listed in `scope` and must not
/// differ in a retry, sorted by name.
pub fn compared_headers<'a>(rules: &ScopeRules, headers: &'a HeaderMap) -> Vec<&'a HeaderName> {
    let is_compared = |name: &&HeaderName| {
        if is_in_scope(rules, name) {
            return false;
        }
        // The `forward-auth` request carries this header, and two hosts may report the same ID for
        // different users.
        let selects_host = rules.forward_auth.is_some() && name.as_str() == "x-forwarded-host";
        let kind = if selects_host {
            Some(Kind::Tenant)
        } else {
            classify(name)
        };
        rules.caller_headers.include.contains(name)
            || kind.is_some_and(|kind| {
                !rules.caller_headers.exclude.contains(name)
                    && !may_change(rules, headers, name, kind)
            })
    };
    let mut names: Vec<_> = headers.keys().filter(is_compared).collect();
    names.sort_unstable_by(|one, other| one.as_str().cmp(other.as_str()));
    names
}

fn is_in_scope(rules: &ScopeRules, name: &HeaderName) -> bool {
    rules
        .sources
        .iter()
        .any(|source| matches!(source, ScopeSource::Header(own) | ScopeSource::TrustedHeader(own) if own == *name))
}

/// Returns whether the header `name` may differ in a retry. A credential may, if `scope` is empty
/// or provides a verified identity in its place. A tenant header may only if it is listed in
/// `forward_auth.headers`.
fn may_change(rules: &ScopeRules, headers: &HeaderMap, name: &HeaderName, kind: Kind) -> bool {
    if rules
        .forward_auth
        .as_ref()
        .is_some_and(|auth| auth.headers.contains(name))
    {
        return true;
    }
    let is_other_credential = |other: &HeaderName| {
        other != name && (*other == header::COOKIE || classify(other) == Some(Kind::Credential))
    };
    let is_verified_by = |source: &ScopeSource| match source {
        ScopeSource::Jwt(_) => *name == header::AUTHORIZATION,
        // The upstream is assumed to check `Authorization`, or else the request's only credential.
        ScopeSource::ForwardAuth => {
            *name == header::AUTHORIZATION || !headers.keys().any(is_other_credential)
        }
        ScopeSource::TrustedHeader(trusted) => headers
            .get(trusted)
            .is_some_and(|value| !value.as_bytes().trim_ascii().is_empty()),
        ScopeSource::Header(_)
        | ScopeSource::Cookie(_)
        | ScopeSource::Query(_)
        | ScopeSource::ClientCert => false,
    };
    kind == Kind::Credential
        && (rules.sources.is_empty() || rules.sources.iter().any(is_verified_by))
}

/// Removes the identity headers that a peer may not set.
///
/// `names` are the headers that `scope` lists as `trusted-header:NAME`. To prevent spoofing, they
/// are removed unless the peer is in `server.trusted_proxies`. Aliases that differ only in `_` and
/// `-` are always removed: many servers treat them as the same header, and a trusted proxy may
/// forward them from a client.
pub fn strip_untrusted_headers(headers: &mut HeaderMap, names: &[HeaderName], is_trusted: bool) {
    remove_headers(headers, |name| {
        names.iter().any(|listed| {
            is_same_name(name.as_str(), listed.as_str()) && !(is_trusted && name == listed)
        })
    });
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, HeaderName, HeaderValue};

    use super::*;

    fn assert_kind(names: &str, kind: Option<Kind>) {
        for name in names.split_whitespace() {
            let name = name.parse().unwrap();
            assert_eq!(classify(&name), kind, "{name}");
            assert_eq!(
                is_credential_header(&name),
                kind == Some(Kind::Credential),
                "{name}"
            );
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
        for word in [
            CREDENTIAL_ENDINGS,
            CREDENTIAL_WORDS,
            TENANT_ENDINGS,
            QUALIFIERS,
            PER_REQUEST_WORDS,
        ]
        .concat()
        {
            assert!(page.contains(&format!("`{word}`")), "{word}");
        }
    }

    const HEADERS: [(&str, &str); 6] = [
        ("host", "a"),
        ("x-user-id", "alice"),
        ("x_user-id", "b"),
        ("accept", "c"),
        ("x_user_id", "d"),
        ("x-user-id2", "e"),
    ];

    fn headers(lines: &[(&'static str, &'static str)]) -> HeaderMap {
        let line = |&(name, value)| {
            (
                HeaderName::from_static(name),
                HeaderValue::from_static(value),
            )
        };
        lines.iter().map(line).collect()
    }

    fn stripped(mut headers: HeaderMap, names: &[HeaderName], is_trusted: bool) -> HeaderMap {
        strip_untrusted_headers(&mut headers, names, is_trusted);
        headers
    }

    fn remaining(name: &'static str, is_trusted: bool) -> Vec<String> {
        let filtered = stripped(
            headers(&HEADERS),
            &[HeaderName::from_static(name)],
            is_trusted,
        );
        filtered
            .iter()
            .map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()))
            .collect()
    }

    #[test]
    fn untrusted_header_and_all_aliases_are_removed() {
        assert_eq!(
            remaining("x-user-id", false),
            ["host: a", "accept: c", "x-user-id2: e"]
        );
        assert_eq!(
            remaining("x-user-id", true),
            ["host: a", "x-user-id: alice", "accept: c", "x-user-id2: e"]
        );
        // If the configured name has underscores, the hyphenated spelling is the alias.
        assert_eq!(
            remaining("x_user_id", true),
            ["host: a", "accept: c", "x_user_id: d", "x-user-id2: e"]
        );
    }

    #[test]
    fn only_listed_headers_are_removed() {
        let name = [HeaderName::from_static("x-user")];
        assert_eq!(stripped(headers(&HEADERS), &name, false), headers(&HEADERS));
        assert_eq!(stripped(headers(&HEADERS), &[], false), headers(&HEADERS));
        let proxied = headers(&[("x-user", "alice"), ("x-user", "bob")]);
        assert_eq!(stripped(proxied.clone(), &name, true), proxied);
        assert_eq!(stripped(proxied, &name, false), HeaderMap::new());
    }
}
