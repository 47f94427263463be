//! Recognizes tenant, credential and CSRF headers by their names.
//!
//! The word lists are documented in `docs/reference/callers.md`.

use http::HeaderName;

/// Words that mark a credential at the end of a name, as in `X-Auth-Token`.
/// Frozen: see `docs/upgrading.md`.
#[rustfmt::skip]
const CREDENTIAL_ENDINGS: &[&str] = &[
    "assertion", "auth", "authentication", "authorization", "credential", "credentials", "jwt",
    "key", "password", "secret", "session", "sig", "sign", "ticket", "token",
];

/// Words that mark a credential anywhere in a name, as in `X-Hub-Signature-256`.
/// Frozen: see `docs/upgrading.md`.
const CREDENTIAL_WORDS: &[&str] = &["hmac", "signature", "wsse"];

/// Words that mark a tenant at the end of a name, as in `Stripe-Account`.
/// Frozen: see `docs/upgrading.md`.
#[rustfmt::skip]
const TENANT_ENDINGS: &[&str] = &[
    "account", "actas", "appid", "applicationid", "business", "clientid", "company", "consumer",
    "customer", "database", "environment", "group", "impersonate", "merchant", "namespace",
    "onbehalfof", "org", "organisation", "organization", "partner", "principal", "profile",
    "project", "realm", "role", "runas", "seller", "shop", "site", "store", "stripecontext",
    "subscription", "sudo", "team", "tenant", "user", "workspace",
];

/// Words that may follow an ending, as in `X-Tenant-Id`. Frozen: see `docs/upgrading.md`.
#[rustfmt::skip]
const QUALIFIERS: &[&str] = &[
    "code", "context", "domain", "email", "guid", "id", "identifier", "key", "name", "number",
    "sid", "slug", "uuid",
];

/// Words that mark a value that belongs to one attempt rather than to the caller, as in
/// `X-CSRF-Token`. Frozen: see `docs/upgrading.md`.
#[rustfmt::skip]
const PER_REQUEST_WORDS: &[&str] = &[
    "antiforgery", "captcha", "correlation", "csrf", "idempoten", "nonce", "proxyauthorization",
    "requestkey", "requesttoken", "requestverification", "secfetch", "trace", "turnstile", "xsrf",
];

const CSRF_WORDS: &[&str] = &["antiforgery", "csrf", "nonce", "requesttoken", "xsrf"];

/// Whole names that look like credentials, but that a tool adds unasked and that say nothing about
/// the user. Adding one changes caller tags, as `docs/upgrading.md` allows.
pub(crate) const TOOL_HEADERS: &[&str] = &[
    "postman-token",
    "x-vercel-proxy-signature",
    "x-vercel-proxy-signature-ts",
];

/// Whole names of headers that describe the client and its page. An API may accept a session only
/// together with them: Flask-Login binds it to `User-Agent`, Laravel Sanctum needs `Origin` or
/// `Referer`, and WordPress needs `X-WP-Nonce`. That nonce is reusable. Any other may be valid only
/// once, and a lookup would then use it up. Frozen: see `docs/upgrading.md`.
const CLIENT_HEADERS: &[&str] = &[
    "accept-language",
    "origin",
    "referer",
    "user-agent",
    "x-requested-with",
    "x-wp-nonce",
];

/// Only this many letters and digits at the end of a name are examined, which bounds the work for a
/// very long name. Frozen: see `docs/upgrading.md`.
const MAX_EXAMINED_LETTERS: usize = 64;

/// What a header says about the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// It names the account or user that the request acts for.
    Tenant,
    /// It has the host name that the client used, which may select a tenant.
    Host,
    /// It proves who sent the request.
    Credential,
}

/// Classifies a header by the letters and digits of its name, so that `X-Tenant-Id` and `TenantId`
/// are alike. Returns `None` if the name suggests neither a tenant nor a credential.
pub(super) fn classify(name: &HeaderName) -> Option<Kind> {
    match name.as_str() {
        "forwarded" | "x-forwarded-host" => Some(Kind::Host),
        name if is_common(name) || TOOL_HEADERS.contains(&name) => None,
        name => classify_by_words(name),
    }
}

/// Returns whether most requests have the header `name`. No rule recognizes any of these names, so
/// the slower search for words can be skipped.
#[rustfmt::skip]
pub(crate) fn is_common(name: &str) -> bool {
    matches!(
        name,
        "host" | "user-agent" | "connection" | "accept" | "accept-encoding" | "accept-language"
        | "content-type" | "content-length" | "idempotency-key" | "cookie" | "traceparent"
        | "via" | "x-forwarded-for" | "x-forwarded-port" | "x-forwarded-proto" | "x-request-id"
    )
}

fn classify_by_words(name: &str) -> Option<Kind> {
    let mut all_letters = name.to_owned();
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

/// Returns whether a tool adds the header with a new value each time, as Postman does with
/// `Postman-Token`.
pub fn is_tool_header(name: &HeaderName) -> bool {
    TOOL_HEADERS.contains(&name.as_str())
}

/// Returns whether the header describes the client or its page, as `User-Agent` does. It is no
/// credential, but the upstream may need it to accept one.
pub fn is_client_header(name: &HeaderName) -> bool {
    CLIENT_HEADERS.contains(&name.as_str())
}

/// Returns whether the header is a CSRF token, such as WordPress's `X-WP-Nonce`, without which the
/// upstream may ignore a session cookie. Unlike `classify`, this searches the name with its
/// punctuation.
pub fn is_csrf_header(name: &HeaderName) -> bool {
    contains_any(name.as_str(), CSRF_WORDS)
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn tool_headers_are_recognized() {
        for (name, expected) in [("Postman-Token", true), ("X-Postman-Token", false)] {
            assert_eq!(is_tool_header(&name.parse().unwrap()), expected, "{name}");
        }
    }

    #[test]
    fn only_the_whole_name_of_a_tool_header_is_exempt() {
        assert_kind(&TOOL_HEADERS.join(" "), None);

        let similar = "X-Postman-Api-Key X-Postman-Token Postman-Token-Id X-Vercel-Signature";
        assert_kind(similar, Some(Kind::Credential));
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
        let page = include_str!("../../../../../docs/reference/callers.md").to_lowercase();
        let lists = [
            CREDENTIAL_ENDINGS,
            CREDENTIAL_WORDS,
            TENANT_ENDINGS,
            QUALIFIERS,
            PER_REQUEST_WORDS,
            TOOL_HEADERS,
            CLIENT_HEADERS,
        ];

        for word in lists.concat() {
            assert!(page.contains(&format!("`{word}`")), "{word}");
        }
    }
}
