//! Recognizes the headers and cookies that [`OtherHeaders`](super::OtherHeaders) treats specially.
//!
//! The lists are documented in `docs/reference/other-headers.md`.

use std::sync::LazyLock;

use http::{HeaderMap, HeaderName, header};
use regex::bytes::Regex;

use super::DOMAIN;
use crate::idempotency::{
    identity::{
        caller::{TOOL_HEADERS, is_client_header, is_common, is_tool_header},
        digest::Digest,
    },
    message::request::{is_same_name, trim_ows},
};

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

/// Words that may stand anywhere in a name, which is searched without its punctuation.
#[rustfmt::skip]
const IGNORED_WORDS: &[&str] = &[
    "antiforgery", "attempt", "captcha", "clientip", "clientport", "connectingip", "correlation",
    "csrf", "forwardedfor", "nonce", "proxyauthorization", "realport", "requestid", "requesttoken",
    "requestverification", "retry", "spanid", "timestamp", "trace", "turnstile", "xsrf",
];

/// The last words of a name, as in `X-Member-Id`. They must be whole words, or `member` would match
/// `X-Remember`.
#[rustfmt::skip]
const USER_ENDINGS: &[&str] = &[
    "client-cert", "client-dn", "device-id", "email", "identity", "init-data", "login", "member",
    "member-id", "msisdn", "x-uid",
];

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

/// Returns whether the header describes the client, a hop or one attempt, so that a retry without a
/// key may change it.
pub(super) fn is_ignored(name: &HeaderName, headers: &HeaderMap) -> bool {
    // `If-None-Match: *` forbids overwriting (RFC 9110 §13.1.2), and never comes from a cache.
    if name == header::IF_NONE_MATCH {
        let mut lines = headers.get_all(name).iter();
        return lines.all(|line| trim_ows(line.as_bytes()) != b"*");
    }

    let text = name.as_str();
    let is_listed = IGNORED_NAMES
        .iter()
        .any(|listed| is_same_name(listed, text));
    if is_listed || is_client_header(name) || is_tool_header(name) {
        return true;
    }

    // A hop that authenticates users names them in a header such as `X-Forwarded-Email`.
    if names_user(name) || asks_for_dry_run(name) {
        return false;
    }

    let letters = without_punctuation(text);
    let starts_with = |prefix: &&str| {
        let start = text.get(..prefix.len());
        start.is_some_and(|start| is_same_name(start, prefix))
    };
    IGNORED_PREFIXES.iter().any(starts_with)
        || IGNORED_WORDS.iter().any(|word| letters.contains(word))
}

/// Returns a digest of the lists that [`is_ignored`] uses, so that they can grow later.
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

/// Returns whether the header asks the API only to validate the request. Laravel uses
/// `Precognition` for that, and Unpoly `X-Up-Validate`.
pub(super) fn asks_for_dry_run(name: &HeaderName) -> bool {
    let text = name.as_str();

    // This runs for every header of every request with a key, so most names must cost little.
    if is_common(text) {
        return false;
    }

    let has_dry = text.as_bytes().array_windows().any(|word| word == b"dry");
    (has_dry && without_punctuation(text).contains("dryrun"))
        || text.starts_with("precognition")
        || text == "x-up-validate"
}

/// Returns whether the header names a user, although it is no tenant or credential header.
pub(super) fn names_user(name: &HeaderName) -> bool {
    let text = name.as_str();
    if is_common(text) {
        return false;
    }

    USER_ENDINGS.iter().any(|ending| {
        let Some(start) = text.len().checked_sub(ending.len()) else {
            return false;
        };
        let (before, end) = text.split_at(start);
        is_same_name(end, ending) && (before.is_empty() || before.ends_with(['-', '_']))
    })
}

pub(super) fn is_session_cookie(name: &[u8]) -> bool {
    SESSION_COOKIE.is_match(name)
}

fn without_punctuation(name: &str) -> String {
    let mut letters = name.to_owned();
    letters.retain(|letter| letter.is_ascii_alphanumeric());
    letters
}
