//! The table of header names, which says what a name alone suggests. From that and from a route's
//! settings, [`coverage`](super::coverage) decides which hashes a header enters.

use std::{cell::OnceCell, sync::LazyLock};

use http::HeaderName;

use super::{digest::Digest, other_headers::DOMAIN};
use crate::idempotency::message::request::is_same_name;

/// A name has a [`Kind`] if it has one of a row's texts in that row's [`Place`]. It can have several.
#[rustfmt::skip]
const TABLE: &[(Kind, Place, &[&str])] = &[
    // These rows are frozen, because record IDs, caller tags and fingerprints depend on them.
    (Kind::Host,           Place::Whole,       &["forwarded", "x-forwarded-host"]),
    (Kind::Tenant,         Place::Ending,      TENANT_ENDINGS),
    (Kind::Credential,     Place::Ending,      CREDENTIAL_ENDINGS),
    (Kind::Credential,     Place::LastLetters, CREDENTIAL_WORDS),
    (Kind::PerRequest,     Place::LastLetters, PER_REQUEST_WORDS),
    (Kind::Client,         Place::Whole,       CLIENT_HEADERS),
    (Kind::MethodOverride, Place::Alias,       &METHOD_OVERRIDES),
    (Kind::Operation,      Place::Alias,       &OPERATION_HEADERS),
    // These rows may grow, as `docs/upgrading.md` describes.
    (Kind::Tool,           Place::Whole,       TOOL_HEADERS),
    (Kind::Csrf,           Place::Anywhere,    &["antiforgery", "csrf", "nonce", "requesttoken", "xsrf"]),
    (Kind::User,           Place::LastWords,   USER_ENDINGS),
    (Kind::DryRun,         Place::Letters,     &["dryrun"]),
    (Kind::DryRun,         Place::Start,       &["precognition"]),
    (Kind::DryRun,         Place::Whole,       &["x-up-validate"]),
    (Kind::Ignored,        Place::Alias,       IGNORED_NAMES),
    (Kind::Ignored,        Place::Start,       IGNORED_PREFIXES),
    (Kind::Ignored,        Place::Letters,     IGNORED_WORDS),
];

/// What a name suggests about its header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// It has the host name that the client used, which may select a tenant.
    Host,
    /// It names the account or user that the request acts for.
    Tenant,
    /// It proves who sent the request.
    Credential,
    /// It belongs to one attempt, even if it looks like a credential, as `X-CSRF-Token` does.
    PerRequest,
    /// It describes the client or its page. The upstream may need it to accept a credential.
    Client,
    /// It takes the place of the request method.
    MethodOverride,
    /// It names one of several operations at one URL.
    Operation,
    /// A tool adds it with a new value each time.
    Tool,
    /// It is a CSRF token, without which the upstream may ignore a session cookie.
    Csrf,
    /// It names a user.
    User,
    /// It asks the API only to validate the request, as Laravel's `Precognition` does.
    DryRun,
    /// It describes the client, a hop or one attempt, so a retry without a key may change it.
    Ignored,
}

/// Where a name must have a text.
#[derive(Clone, Copy)]
enum Place {
    Whole,
    /// The whole name, with `_` for any `-`.
    Alias,
    Start,
    Anywhere,
    /// Whole words at its end, so that `member` does not match `X-Remember`.
    LastWords,
    /// Anywhere in the name without its punctuation.
    Letters,
    /// Anywhere in the last [`MAX_EXAMINED_LETTERS`] of those.
    LastLetters,
    /// At the end of those, or before one of the [`QUALIFIERS`] there.
    Ending,
}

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

/// Whole names that look like credentials, but that a tool adds unasked and that say nothing about
/// the user. Adding one changes caller tags, as `docs/upgrading.md` allows.
const TOOL_HEADERS: &[&str] = &[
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

/// Headers that some frameworks use in place of the request method.
/// Frozen: see `docs/upgrading.md`.
const METHOD_OVERRIDES: [&str; 3] = [
    "x-http-method-override",
    "x-http-method",
    "x-method-override",
];

/// Headers that name one of several operations at the same URL: those of Next.js Server Actions,
/// SOAP 1.1 (§6.1.1) and AWS's JSON protocols. Frozen: see `docs/upgrading.md`.
const OPERATION_HEADERS: [&str; 3] = ["next-action", "soapaction", "x-amz-target"];

#[rustfmt::skip]
const IGNORED_NAMES: &[&str] = &[
    // These describe the client.
    "accept", "accept-charset", "accept-encoding", "cache-control", "cookie", "device-memory",
    "dnt", "downlink", "dpr", "early-data", "ect", "pragma", "priority", "rtt", "save-data",
    "upgrade-insecure-requests", "viewport-width",
    // A browser adds these by itself, because it has cached an earlier response.
    "available-dictionary", "dictionary-id", "if-modified-since", "if-none-match", "if-range",
    // These describe the transport.
    "alt-used", "cdn-loop", "connection", "expect", "forwarded", "host", "http2-settings",
    "keep-alive", "max-forwards", "proxy-connection", "te", "trailer", "transfer-encoding",
    "upgrade", "via", "x-appengine-user-ip", "x-nf-client-connection-ip", "x-originating-ip",
    "x-real-ip", "x-remote-addr",
    // These describe the bytes of the body, which the fingerprint may normalize.
    "content-digest", "content-length", "content-md5", "content-type", "digest", "repr-digest",
    "x-amz-content-sha256",
    // These hold the time of an attempt, or the time that it has left.
    "connect-time", "connect-timeout-ms", "date", "grpc-timeout", "total-route-time", "x-amz-date",
    "x-date", "x-ms-date", "x-queue-start", "x-request-start", "x-request-time",
    "x-server-timeout", "x-timer",
    // Tools and hops add these.
    "adrum", "b3", "baggage", "cart-hash", "dpop", "hx-current-url", "newrelic", "request-context",
    "singularityheader", "sw8", "x-acf-sensor-data", "x-amz-cf-id", "x-amzn-oidc-data",
    "x-arr-log-id", "x-dtc", "x-dtpc", "x-dtreferer", "x-fapi-interaction-id", "x-goog-api-client",
    "x-inertia-version", "x-socket-id", "x-unique-id", "x-varnish",
    // Platforms and queues add these, and oncegate itself removes the last.
    "function-execution-id", "rndr-id", "upstash-retried", "x-appengine-request-log-id",
    "x-aws-sqsd-receive-count", "x-cloudtasks-tasketa", "x-cloudtasks-taskexecutioncount",
    "x-cloudtasks-taskpreviousresponse", "x-ot-span-context", "idempotency-record-id",
];

#[rustfmt::skip]
const IGNORED_PREFIXES: &[&str] = &[
    "akamai-", "amz-sdk-", "cf-", "cloudfront-", "fastly-", "fly-", "incap-", "sec-", "sw8-",
    "x-akamai-", "x-azure-", "x-b3-", "x-datadog-", "x-envoy-", "x-firebase-", "x-forwarded",
    "x-instana-", "x-ja3", "x-ja4", "x-newrelic-", "x-stainless-", "x-vercel-",
];

#[rustfmt::skip]
const IGNORED_WORDS: &[&str] = &[
    "antiforgery", "attempt", "captcha", "clientip", "clientport", "connectingip", "correlation",
    "csrf", "forwardedfor", "nonce", "proxyauthorization", "realport", "requestid", "requesttoken",
    "requestverification", "retry", "spanid", "timestamp", "trace", "turnstile", "xsrf",
];

#[rustfmt::skip]
const USER_ENDINGS: &[&str] = &[
    "client-cert", "client-dn", "device-id", "email", "identity", "init-data", "login", "member",
    "member-id", "msisdn", "x-uid",
];

/// The kinds that tie a header to the caller. They exclude each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallerKind {
    Host,
    Tenant,
    Credential,
}

/// A lowercase header name, to be looked up in the table.
pub struct Name<'a> {
    text: &'a str,
    letters: OnceCell<String>,
}

impl<'a> Name<'a> {
    /// Wraps `name`.
    pub fn new(name: &'a (impl AsRef<str> + ?Sized)) -> Self {
        Self {
            text: name.as_ref(),
            letters: OnceCell::new(),
        }
    }

    /// Returns whether a row of `kind` matches the name.
    pub fn is(&self, kind: Kind) -> bool {
        let mut rows = TABLE.iter().filter(|(of_row, ..)| *of_row == kind);
        rows.any(|&(_, place, texts)| self.has(place, texts))
    }

    pub(super) fn caller_kind(&self) -> Option<CallerKind> {
        if is_common(self.text) || self.is(Kind::Tool) {
            return None;
        }

        let kind = if self.is(Kind::Host) {
            return Some(CallerKind::Host);
        } else if self.is(Kind::Tenant) {
            CallerKind::Tenant
        } else if self.is(Kind::Credential) {
            CallerKind::Credential
        } else {
            return None;
        };
        (!self.is(Kind::PerRequest)).then_some(kind)
    }

    /// Returns whether a retry without a key may change the header.
    pub(super) fn is_ignored(&self) -> bool {
        let is_any = |kinds: &[Kind]| kinds.iter().any(|&kind| self.is(kind));

        // A hop that authenticates users names them in a header such as `X-Forwarded-Email`.
        is_any(&[Kind::Client, Kind::Tool, Kind::Ignored]) && !is_any(&[Kind::User, Kind::DryRun])
    }

    fn has(&self, place: Place, texts: &[&str]) -> bool {
        let name = self.text;
        let mut each = texts.iter().copied();

        match place {
            Place::Whole => texts.contains(&name),
            Place::Alias => each.any(|text| is_same_name(text, name)),
            Place::Start => each.any(|text| {
                let start = name.get(..text.len());
                start.is_some_and(|start| is_same_name(start, text))
            }),
            Place::Anywhere => each.any(|text| name.contains(text)),
            Place::LastWords => each.any(|text| {
                let (before, end) = name.split_at(name.len().saturating_sub(text.len()));
                is_same_name(end, text) && (before.is_empty() || before.ends_with(['-', '_']))
            }),
            Place::Letters => each.any(|text| self.letters().contains(text)),
            Place::LastLetters => {
                let start = self.letters().len().saturating_sub(MAX_EXAMINED_LETTERS);
                each.any(|text| self.letters()[start..].contains(text))
            }
            Place::Ending => {
                let has_ending = |stem: &str| stems(stem, texts).next().is_some();
                stems(self.letters(), QUALIFIERS).any(has_ending) || has_ending(self.letters())
            }
        }
    }

    fn letters(&self) -> &str {
        let all = self.text.chars();
        self.letters
            .get_or_init(|| all.filter(char::is_ascii_alphanumeric).collect())
    }
}

/// Returns whether most requests have the header `name`. The table has these names only as
/// [`Kind::Client`] or [`Kind::Ignored`], so the search for any other kind can be skipped.
#[rustfmt::skip]
pub(super) fn is_common(name: &str) -> bool {
    matches!(
        name,
        "host" | "user-agent" | "connection" | "accept" | "accept-encoding" | "accept-language"
        | "content-type" | "content-length" | "idempotency-key" | "cookie" | "traceparent"
        | "via" | "x-forwarded-for" | "x-forwarded-port" | "x-forwarded-proto" | "x-request-id"
    )
}

/// Returns `name` without its ending, once for each of `endings` that it ends with. For example,
/// `xtenantid` and the ending `id` give `xtenant`.
fn stems<'a>(name: &'a str, endings: &'a [&str]) -> impl Iterator<Item = &'a str> {
    // Comparing the last byte first avoids most calls to `memcmp`.
    let last_byte = name.as_bytes().last();

    endings
        .iter()
        .filter(move |ending| ending.as_bytes().last() == last_byte)
        .filter_map(move |ending| name.strip_suffix(*ending))
}

/// Returns whether the header's name marks it as a credential, as opposed to a tenant ID.
pub fn is_credential_header(name: &HeaderName) -> bool {
    Name::new(name).caller_kind() == Some(CallerKind::Credential)
}

/// Returns whether the lowercase header `name` is a method override or names the operation. Such a
/// header is part of every fingerprint.
pub fn selects_operation(name: &str) -> bool {
    let is = |kind| Name::new(name).is(kind);
    !is_common(name) && (is(Kind::Operation) || is(Kind::MethodOverride))
}

/// Returns a digest of the lists that [`Name::is_ignored`] uses, so that they can grow later.
pub(super) fn digest_of_lists() -> Digest {
    static DIGEST: LazyLock<Digest> = LazyLock::new(|| {
        let mut digest = Digest::new(DOMAIN);
        for list in [
            IGNORED_NAMES,
            IGNORED_PREFIXES,
            IGNORED_WORDS,
            TOOL_HEADERS,
            USER_ENDINGS,
        ] {
            digest.list(list.iter().map(|entry| entry.as_bytes()));
        }
        digest
    });

    DIGEST.clone()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_kind(names: &str, kind: Option<CallerKind>) {
        let is_credential = kind == Some(CallerKind::Credential);

        for name in names.split_whitespace() {
            let name: HeaderName = name.parse().unwrap();
            assert_eq!(Name::new(&name).caller_kind(), kind, "{name}");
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
        assert_kind(names, Some(CallerKind::Tenant));
        assert_kind(
            &format!("{}-tenant", "x".repeat(200)),
            Some(CallerKind::Tenant),
        );
    }

    #[test]
    fn credential_headers_are_recognized() {
        let names = "Authorization Private-Token Job-Token X-Auth-Token Api-Key apikey X_API_Key \
             X-Goog-Api-Key X-Shopify-Access-Token X-Amz-Security-Token X-Session-Id \
             X-Client-Secret PayPal-Auth-Assertion X-Auth-Email X-Signature Stripe-Signature \
             X-Hub-Signature-256 X-Shopify-Hmac-Sha256 API-Sign X-Sig X-WSSE";
        assert_kind(names, Some(CallerKind::Credential));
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
            assert_eq!(
                Name::new(&name.to_lowercase()).is(Kind::Tool),
                expected,
                "{name}"
            );
        }
    }

    #[test]
    fn only_the_whole_name_of_a_tool_header_is_exempt() {
        assert_kind(&TOOL_HEADERS.join(" "), None);

        let similar = "X-Postman-Api-Key X-Postman-Token Postman-Token-Id X-Vercel-Signature";
        assert_kind(similar, Some(CallerKind::Credential));
    }

    #[test]
    fn csrf_headers_are_recognized() {
        for (name, expected) in [
            ("X-CSRFToken", true),
            ("X-WP-Nonce", true),
            ("X-Auth-Token", false),
        ] {
            assert_eq!(
                Name::new(&name.to_lowercase()).is(Kind::Csrf),
                expected,
                "{name}"
            );
        }
    }

    /// With another digest, a record without a key from before an upgrade matches every retry.
    #[test]
    fn digest_changes_only_with_the_lists() {
        assert_eq!(
            hex::encode(&digest_of_lists().finish()[..8]),
            "ea65c43309b75fd1"
        );
    }

    #[test]
    fn reference_lists_every_word() {
        let page = include_str!("../../../../docs/reference/callers.md").to_lowercase();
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
