//! The table of header names, which says what a name alone suggests. From that and from a route's
//! settings, [`coverage`](super::coverage) decides which hashes a header enters.

use std::{cell::OnceCell, slice, sync::LazyLock};

use http::{HeaderMap, HeaderName};
use regex::bytes::Regex;
use strum::EnumCount as _;

use self::Condition::{Always, Beside, With, Without};
use super::{digest::Digest, other_headers::DOMAIN};
use crate::idempotency::message::request::{is_same_name, split_unquoted, without_parameters};

/// A header has a [`Kind`] if its name has one of a row's texts in that row's [`Place`], and the
/// row's [`Condition`] holds. It can have several kinds.
#[rustfmt::skip]
const TABLE: &[Row] = &[
    // These rows are frozen, because record IDs, caller tags and fingerprints depend on them.
    (Kind::Host,           Place::Whole,       HOST_HEADERS,          Always),
    (Kind::Tenant,         Place::Ending,      TENANT_ENDINGS,        Always),
    (Kind::Credential,     Place::Ending,      CREDENTIAL_ENDINGS,    Always),
    (Kind::Credential,     Place::LastLetters, CREDENTIAL_WORDS,      Always),
    (Kind::PerRequest,     Place::LastLetters, PER_REQUEST_WORDS,     Always),
    (Kind::Client,         Place::Whole,       CLIENT_HEADERS,        Always),
    (Kind::MethodOverride, Place::Alias,       &METHOD_OVERRIDES,     Always),
    (Kind::Operation,      Place::Alias,       &OPERATION_HEADERS,    Always),

    // These rows may grow, as `docs/upgrading.md` describes. Older instances compute the hashes of
    // `User` and `DryRun` too, so a new name of such a kind belongs in the last group.
    (Kind::Tool,           Place::Whole,       TOOL_HEADERS,          Always),
    (Kind::Csrf,           Place::Anywhere,    CSRF_WORDS,            Always),
    (Kind::User,           Place::LastWords,   USER_ENDINGS,          Always),
    (Kind::DryRun,         Place::Letters,     &["dryrun"],           Always),
    (Kind::DryRun,         Place::Start,       &["precognition"],     Always),
    (Kind::DryRun,         Place::Whole,       &["x-up-validate"],    Always),
    (Kind::Ignored,        Place::Alias,       IGNORED_NAMES,         Always),
    (Kind::Ignored,        Place::Start,       IGNORED_PREFIXES,      Always),
    (Kind::Ignored,        Place::Letters,     IGNORED_WORDS,         Always),
    (Kind::Ignored,        Place::LastWords,   IGNORED_ENDINGS,       Always),
    // `*` forbids overwriting (RFC 9110 §13.1.2), and never comes from a browser's cache.
    (Kind::Ignored,        Place::Alias,       &["if-none-match"],    Without(&["*"])),
    // A browser asks for the rest of a page that was cut off. An API may paginate by `Range` alone.
    (Kind::Ignored,        Place::Alias,       &["range"],            Beside("if-range")),
    // Only these members are those of RFC 9218. An application may mean its own priority.
    (Kind::Ignored,        Place::Alias,       &["priority"],         With(&["u", "i"])),
    (Kind::NeverIgnored,   Place::Alias,       NEVER_IGNORED,         Always),

    // These rows select headers for the sender hash.
    (Kind::StableUser,     Place::LastWords,   STABLE_USER_ENDINGS,   Always),
    (Kind::Certificate,    Place::Letters,     CERTIFICATE_WORDS,     Always),
    (Kind::OriginalPath,   Place::Alias,       ORIGINAL_PATH_HEADERS, Always),
    (Kind::Validation,     Place::Letters,     &["validateonly"],     Without(&["false"])),
    (Kind::Validation,     Place::Alias,       &["prefer"],           With(&["tx=rollback"])),
    (Kind::Signature,      Place::LastLetters, CREDENTIAL_WORDS,      Always),
    (Kind::Signature,      Place::LastWords,   &["sig", "sign"],      Always),
];

type Row = (Kind, Place, &'static [&'static str], Condition);

/// What a name suggests about its header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumCount)]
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
    /// It tells operations apart, although it looks as if it were ignored.
    NeverIgnored,
    /// It names a user, by a value that the user keeps. A device ID or a certificate can change.
    StableUser,
    /// It describes the client's TLS certificate.
    Certificate,
    /// It has a part of the path that a proxy has removed, which may select a tenant.
    OriginalPath,
    /// It asks for a dry run, like [`Self::DryRun`], but an older release does not compare it.
    Validation,
    /// It is a credential that changes with each attempt.
    Signature,
}

impl Kind {
    /// Records store a [digest](digest_of_lists) of these names, so they must never change.
    fn stored_name(self) -> &'static str {
        match self {
            Self::Host => "Host",
            Self::Tenant => "Tenant",
            Self::Credential => "Credential",
            Self::PerRequest => "PerRequest",
            Self::Client => "Client",
            Self::MethodOverride => "MethodOverride",
            Self::Operation => "Operation",
            Self::Tool => "Tool",
            Self::Csrf => "Csrf",
            Self::User => "User",
            Self::DryRun => "DryRun",
            Self::Ignored => "Ignored",
            Self::NeverIgnored => "NeverIgnored",
            Self::StableUser => "StableUser",
            Self::Certificate => "Certificate",
            Self::OriginalPath => "OriginalPath",
            Self::Validation => "Validation",
            Self::Signature => "Signature",
        }
    }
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

impl Place {
    /// Records store a [digest](digest_of_lists) of these names, so they must never change.
    fn stored_name(self) -> &'static str {
        match self {
            Self::Whole => "Whole",
            Self::Alias => "Alias",
            Self::Start => "Start",
            Self::Anywhere => "Anywhere",
            Self::LastWords => "LastWords",
            Self::Letters => "Letters",
            Self::LastLetters => "LastLetters",
            Self::Ending => "Ending",
        }
    }
}

/// What a row requires of the request, besides the name.
#[derive(Clone, Copy)]
enum Condition {
    Always,
    /// The header has one of these [members](Name::has_member).
    With(&'static [&'static str]),
    Without(&'static [&'static str]),
    /// The request also has this header.
    Beside(&'static str),
}

/// Frozen: see `docs/upgrading.md`.
const HOST_HEADERS: &[&str] = &["forwarded", "x-forwarded-host"];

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
    "dnt", "downlink", "dpr", "early-data", "ect", "pragma", "rtt", "save-data",
    "upgrade-insecure-requests", "viewport-width",
    // A browser adds these by itself, because of an earlier response.
    "available-dictionary", "dictionary-id", "if-modified-since", "if-range",
    "secure-session-skipped",
    // These describe the transport.
    "alt-used", "connection", "expect", "forwarded", "host", "http2-settings",
    "keep-alive", "max-forwards", "proxy-connection", "te", "trailer", "transfer-encoding",
    "upgrade", "via", "x-appengine-user-ip", "x-nf-client-connection-ip", "x-originating-ip",
    "x-real-ip", "x-remote-addr", "remote-host",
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
    "x-inertia-version", "x-socket-id", "x-unique-id", "x-varnish", "x-highlight-request",
    // Platforms and queues add these, and oncegate itself removes the last.
    "aeg-delivery-count", "function-execution-id", "rndr-id", "upstash-retried",
    "x-appengine-request-log-id", "x-appengine-tasketa", "x-appengine-taskexecutioncount",
    "x-appengine-taskpreviousresponse", "x-aws-sqsd-receive-count", "x-cloudtasks-tasketa",
    "x-cloudtasks-taskexecutioncount", "x-cloudtasks-taskpreviousresponse", "x-ot-span-context",
    "idempotency-record-id",
];

#[rustfmt::skip]
const IGNORED_PREFIXES: &[&str] = &[
    "akamai-", "amz-sdk-", "cdn-", "cf-", "cloudfront-", "fastly-", "fly-", "incap-", "pinpoint-",
    "sec-", "sw8-", "x-akamai-", "x-azure-", "x-b3-", "x-cf-instance", "x-datadog-", "x-envoy-",
    "x-firebase-", "x-forwarded", "x-instana-", "x-ja3", "x-ja4", "x-kpsdk-", "x-newrelic-",
    "x-stainless-", "x-vercel-",
];

#[rustfmt::skip]
const IGNORED_WORDS: &[&str] = &[
    "antiforgery", "attempt", "captcha", "clientip", "clientport", "connectingip", "correlation",
    "csrf", "forwardedfor", "nonce", "proxyauthorization", "realport", "requestid",
    "requesttoken", "requestuuid", "requestverification", "retry", "spanid", "timestamp", "trace",
    "turnstile", "xsrf",
];

/// These are whole words, because `X-Catalog-UUID` tells operations apart.
const IGNORED_ENDINGS: &[&str] = &["log-uuid", "loguuid"];

/// The first has the host name that the client used, and the others its own ID of the operation.
const NEVER_IGNORED: &[&str] = &["cdn-host", "paypal-request-id", "repeatability-request-id"];

#[rustfmt::skip]
const USER_ENDINGS: &[&str] = &[
    "client-cert", "client-dn", "device-id", "email", "identity", "init-data", "login", "member",
    "member-id", "msisdn", "x-uid",
];

const STABLE_USER_ENDINGS: &[&str] =
    &["email", "login", "member", "member-id", "memberid", "x-uid"];

const CERTIFICATE_WORDS: &[&str] = &["clientcert", "subjectdn", "viewercert"];

const ORIGINAL_PATH_HEADERS: &[&str] = &["x-envoy-original-path", "x-forwarded-prefix"];

/// Broader patterns would also match the cookies of analytics and chat widgets, which change often.
pub(super) static SESSION_COOKIE: LazyLock<Regex> = LazyLock::new(|| {
    let pattern = r"(?ix-u) \A (?: __Host- | __Secure- )? (?:
        session | session_?id | sid | connect\.sid | JSESSIONID | PHPSESSID | ASP\.NET_SessionId
        | \.ASPXAUTH | \.AspNetCore\.Cookies.* | \.AspNetCore\.Identity\.Application.*
        | laravel[_-]session | _.*_session | wordpress_logged_in_.* | wp_woocommerce_session_.*
        | .*session-token.* | sb-.*-auth-token.* | _oauth2_proxy
        | access_token | auth_token | token | jwt
    ) \z";
    Regex::new(pattern).expect("invariant: the pattern is valid")
});

/// The session cookies that only the sender hash covers, as `NAME=VALUE`. Page counters have names
/// such as `sbjs_session` too, so that ending needs the value with which Laravel's cookies start.
pub(super) static SENDER_COOKIE: LazyLock<Regex> = LazyLock::new(|| {
    let pattern = r"(?x-u) \A [^=]* (?: (?i: session_token ) = | (?i: [_-]session ) =eyJpdiI6 )";
    Regex::new(pattern).expect("invariant: the pattern is valid")
});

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
    /// The headers of its request. Without them, only rows without a condition can match.
    headers: Option<&'a HeaderMap>,
}

impl<'a> Name<'a> {
    /// Wraps `name`.
    pub fn new(name: &'a (impl AsRef<str> + ?Sized)) -> Self {
        Self {
            text: name.as_ref(),
            letters: OnceCell::new(),
            headers: None,
        }
    }

    pub(super) fn in_request(name: &'a HeaderName, headers: &'a HeaderMap) -> Self {
        Self {
            headers: Some(headers),
            ..Self::new(name)
        }
    }

    /// Returns whether a row of `kind` matches the name.
    pub fn is(&self, kind: Kind) -> bool {
        // Every request asks about several kinds, so a search of the whole table would add up.
        static BY_KIND: LazyLock<[Vec<Row>; Kind::COUNT]> = LazyLock::new(|| {
            let mut by_kind = [const { Vec::new() }; Kind::COUNT];
            for row @ (kind, ..) in TABLE {
                by_kind[*kind as usize].push(*row);
            }
            by_kind
        });

        let mut rows = BY_KIND[kind as usize].iter();
        rows.any(|&(_, place, texts, condition)| self.has(place, texts) && self.meets(condition))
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
        is_any(&[Kind::Client, Kind::Tool, Kind::Ignored])
            && !is_any(&[
                Kind::NeverIgnored,
                Kind::User,
                Kind::DryRun,
                Kind::Validation,
            ])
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

    fn meets(&self, condition: Condition) -> bool {
        match (condition, self.headers) {
            (Always, _) => true,
            (With(members), Some(headers)) => self.has_member(headers, members),
            (Without(members), Some(headers)) => !self.has_member(headers, members),
            (Beside(other), Some(headers)) => headers.contains_key(other),
            (With(_) | Without(_) | Beside(_), None) => false,
        }
    }

    /// Returns whether the header's list has one of the `wanted` members, in any case. `u` is also
    /// found in `u=1`, and `tx=rollback` in `tx = "rollback"; x`.
    fn has_member(&self, headers: &HeaderMap, wanted: &[&str]) -> bool {
        let lines = headers.get_all(self.text).iter();
        let mut members =
            lines.flat_map(|line| split_unquoted(line.as_bytes(), b',').unwrap_or_default());

        members.any(|member| {
            let member = String::from_utf8_lossy(without_parameters(member)).to_lowercase();
            match member.split_once('=') {
                Some((name, value)) => {
                    let (name, value) = (name.trim(), value.trim().trim_matches('"'));
                    wanted.contains(&name) || wanted.contains(&&*format!("{name}={value}"))
                }
                None => wanted.contains(&&*member),
            }
        })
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
    may_select_operation(name) && (is(Kind::Operation) || is(Kind::MethodOverride))
}

/// Returns whether the lowercase header `name` is a method override.
pub(crate) fn overrides_method(name: &str) -> bool {
    may_select_operation(name) && Name::new(name).is(Kind::MethodOverride)
}

/// Rules out the headers of most requests, without a search of the table.
fn may_select_operation(name: &str) -> bool {
    !is_common(name) && name != "authorization"
}

/// Returns a digest of the table with its conditions, and of the cookies. A record without a key
/// stores it, so that a release with other lists does not take a retry for another operation.
pub(super) fn digest_of_lists() -> Digest {
    static DIGEST: LazyLock<Digest> = LazyLock::new(|| {
        let mut digest = Digest::new(DOMAIN);
        for (kind, place, texts, condition) in TABLE {
            let (label, arguments) = match condition {
                Always => ("always", &[][..]),
                With(members) => ("with", *members),
                Without(members) => ("without", *members),
                Beside(other) => ("beside", slice::from_ref(other)),
            };

            let labels = [kind.stored_name(), place.stored_name(), label];
            for list in [&labels, *texts, arguments] {
                digest.list(list.iter().map(|text| text.as_bytes()));
            }
        }
        for cookies in [&SESSION_COOKIE, &SENDER_COOKIE] {
            digest.part(cookies.as_str().as_bytes());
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
            "320e8ff776481223"
        );
    }

    #[test]
    fn text_must_be_in_the_place_that_its_row_names() {
        let too_long = format!("x-hmac-{}", "a".repeat(MAX_EXAMINED_LETTERS - 3));

        for (kind, matching, other) in [
            (Kind::Operation, "x_amz_target", "x-amz-targets"),
            (Kind::DryRun, "precognition-a", "x-precognition"),
            (Kind::DryRun, "x-dry_run-a", "x-laundry"),
            (Kind::User, "x_member_id", "x-remember"),
            (Kind::User, "login", "x-login-a"),
            (Kind::Signature, &too_long[..too_long.len() - 1], &too_long),
            (Kind::Credential, "x-sig-id", "x-sig-a"),
        ] {
            assert!(Name::new(matching).is(kind), "{matching}");
            assert!(!Name::new(other).is(kind), "{other}");
        }
    }

    #[test]
    fn operation_is_selected_by_its_name_or_a_method_override() {
        for (name, expected) in [
            ("soapaction", true),
            ("x_http_method", true),
            ("host", false),
            ("x-a", false),
        ] {
            assert_eq!(selects_operation(name), expected, "{name}");
        }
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
