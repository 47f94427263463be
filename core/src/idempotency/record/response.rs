//! Stored responses, and the rules for which headers are replayed.
//!
//! oncegate also stores its own metadata among a response's headers, such as [`TRACE_LINK_HEADER`].
//! Their names start with [`METADATA_PREFIX`], and no such header is replayed. A later version of
//! oncegate can therefore add metadata without this version sending it to clients.

use bytes::Bytes;
use http::{
    HeaderMap, HeaderName, HeaderValue, StatusCode,
    header::{CONTENT_TYPE, DATE},
};
use serde::de::IgnoredAny;

use crate::idempotency::policy::{ReplayRules, STATUS_HEADER};

/// Headers that start like this are never stored from the upstream and never replayed.
const METADATA_PREFIX: &str = "oncegate.";

/// The header name under which a record stores the original request's `traceparent`, so that a
/// replay's span can link to that trace. If present, it is the first stored header.
pub const TRACE_LINK_HEADER: &str = "oncegate.trace";

/// The header name under which a record stores a short hash of the request body, on a route that
/// does not compare bodies. It is used only to report replays to a request with a different body.
pub const BODY_HASH_HEADER: &str = "oncegate.body-hash";

/// The header name under which a record stores a hash of the first request's `replay.echo` field,
/// such as its JSON-RPC `id`. It shows whether the stored response suits a retry without a rewrite.
pub const ECHO_HASH_HEADER: &str = "oncegate.echo";

/// The header name that marks a response which the upstream compressed although the first request
/// did not accept that coding. A replay is normally decompressed for a client that does not accept
/// its coding. This one is not, so that a retry gets what the first request got.
pub const UNREQUESTED_CODING_HEADER: &str = "oncegate.unrequested-coding";

/// The header name under which a record stores the reason phrase, unless that is the standard one
/// for the status.
pub const REASON_HEADER: &str = "oncegate.reason";

/// The header name that marks a stored response as a [`StoredResponse::cancellation`].
const CANCELLED_HEADER: &str = "oncegate.cancelled";

/// The response header that marks a replay.
pub const REPLAYED_HEADER: &str = "idempotent-replayed";

/// The largest body that [`StoredResponse::detach`] copies. Larger bodies fill most of their read
/// buffer, so copying them would save little memory.
const MAX_DETACHED_BODY: usize = 64 << 10;

/// Headers or trailers in order, including repeated names.
pub type HeaderList = Vec<(HeaderName, HeaderValue)>;

/// An upstream response as stored in a record. `Debug` keeps its contents out of logs.
#[derive(Clone, PartialEq, Eq, Hash, derive_more::Debug)]
pub struct StoredResponse {
    /// The status, or `None` if an operator resolved the record without a response.
    pub status: Option<StatusCode>,
    /// The headers to replay.
    #[debug("{} lines", headers.len())]
    pub headers: HeaderList,
    /// The body.
    pub body: StoredBody,
}

/// The body of a stored response.
#[derive(Clone, PartialEq, Eq, Hash, derive_more::Debug)]
pub enum StoredBody {
    /// The complete body, as the upstream sent it.
    #[debug("{} bytes, {} trailers", bytes.len(), trailers.len())]
    Full {
        /// The bytes, without transfer coding.
        bytes: Bytes,
        /// The trailers.
        trailers: HeaderList,
    },
    /// The body was not stored, so the response cannot be replayed.
    #[debug("NotStored({})", _0.label())]
    NotStored(NotStored),
    /// A refused write returned this record, and the store did not load the response because the
    /// writer does not need it ([`Write::needs_response`]). The status and headers are missing too.
    /// This variant is never written.
    ///
    /// [`Write::needs_response`]: crate::idempotency::Write::needs_response
    NotLoaded,
}

/// The reason a response body was not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum NotStored {
    /// The body exceeded `max_response_body` or the available memory budget, or the store was short
    /// of space.
    TooLarge,
    /// The body was still arriving when the outcome was stored, for example after `max_execution`.
    Streamed,
    /// The body ended prematurely.
    Broken,
    /// An operator marked the operation as executed without supplying a response.
    Resolved,
}

impl NotStored {
    /// Returns the name used in logs and metrics.
    pub fn label(self) -> &'static str {
        self.into()
    }
}

impl StoredResponse {
    /// Returns what is stored for an operation that was cancelled before it was executed.
    ///
    /// This version of oncegate reads only the header `oncegate.cancelled`. The rest is a complete
    /// 410 response, so that a version which does not know that header replays an error instead of
    /// reporting an execution.
    pub fn cancellation() -> Self {
        let cancelled = HeaderName::from_static(CANCELLED_HEADER);
        let headers = vec![
            (cancelled, HeaderValue::from_static("true")),
            (CONTENT_TYPE, HeaderValue::from_static("text/plain")),
        ];
        let body = StoredBody::Full {
            bytes: Bytes::from_static(b"The operation was cancelled.\n"),
            trailers: Vec::new(),
        };

        Self {
            status: Some(StatusCode::GONE),
            headers,
            body,
        }
    }

    /// Returns whether this is a [`cancellation`](Self::cancellation). No response of the upstream
    /// can be one, because [`is_replayable`] keeps `oncegate.cancelled` from being stored.
    pub fn is_cancellation(&self) -> bool {
        self.headers
            .iter()
            .any(|(name, _)| name == CANCELLED_HEADER)
    }

    /// Adds a `Content-Type` to an operator's response that has none, if a client may need it.
    ///
    /// Some SDKs, such as that of Directus, take any response without a type for a success.
    pub(crate) fn add_missing_type(&mut self) {
        let StoredBody::Full { bytes, .. } = &self.body else {
            return;
        };
        if self.headers.iter().any(|(name, _)| name == CONTENT_TYPE) {
            return;
        }

        let is_json = matches!(bytes.trim_ascii_start(), [b'{' | b'[', ..])
            && serde_json::from_slice::<IgnoredAny>(bytes).is_ok();
        let media_type = match self.status {
            _ if is_json => "application/json",
            Some(status) if status >= StatusCode::BAD_REQUEST => "text/plain; charset=utf-8",
            Some(_) | None => return,
        };
        self.headers
            .push((CONTENT_TYPE, HeaderValue::from_static(media_type)));
    }

    /// Returns the total size in bytes of the headers, body and trailers.
    pub fn size(&self) -> usize {
        let body_size = match &self.body {
            StoredBody::Full { bytes, trailers } => bytes.len() + headers_size(trailers),
            StoredBody::NotStored(_) | StoredBody::NotLoaded => 0,
        };
        headers_size(&self.headers) + body_size
    }

    /// Copies header values and small bodies into their own allocations. Otherwise they would keep
    /// the connection's entire read buffer alive.
    pub(crate) fn detach(&mut self) {
        detach_headers(&mut self.headers);

        if let StoredBody::Full { bytes, trailers } = &mut self.body {
            detach_headers(trailers);
            if bytes.len() <= MAX_DETACHED_BODY {
                *bytes = Bytes::copy_from_slice(bytes);
            }
        }
    }
}

fn headers_size(headers: &HeaderList) -> usize {
    headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len())
        .sum()
}

fn detach_headers(headers: &mut HeaderList) {
    for (_, value) in headers {
        // This cannot fail, because the bytes come from a valid header value.
        if let Ok(copy) = HeaderValue::from_bytes(value.as_bytes()) {
            *value = copy;
        }
    }
}

/// Returns the headers to store for replay, in order.
///
/// The `upstream` module must already have removed hop-by-hop headers.
pub fn replayable_headers(headers: &HeaderMap, rules: &ReplayRules) -> HeaderList {
    let keeps_date = keeps_signed_date(headers.keys(), rules);

    let mut stored = HeaderList::with_capacity(headers.len());
    for (name, value) in headers {
        if is_replayable(name, rules) || (keeps_date && name == DATE) {
            stored.push((name.clone(), value.clone()));
        }
    }
    stored
}

/// Returns whether a response with these header `names` keeps its `Date` in a replay because it is
/// signed. A signature often covers `Date`, so a new one would make the replay look forged.
pub fn keeps_signed_date<'a>(
    mut names: impl Iterator<Item = &'a HeaderName>,
    rules: &ReplayRules,
) -> bool {
    let is_signed = names.any(|name| is_signature(name) && is_replayable(name, rules));
    is_signed && !rules.drop_headers.contains(&DATE)
}

/// Returns whether `name` is like `Signature` (RFC 9421) or `Keygen-Signature`.
fn is_signature(name: &HeaderName) -> bool {
    // This runs for every header of a response, and `str::contains` is slower on such short text.
    let mut windows = name.as_str().as_bytes().array_windows();
    windows.any(|window| window == b"signature")
}

/// Returns whether the header `name` is included in replays. [`keeps_signed_date`] can add `Date`.
pub fn is_replayable(name: &HeaderName, rules: &ReplayRules) -> bool {
    // The proxy sets connection, framing and idempotency headers itself, so `keep_headers` cannot
    // override this list.
    let is_set_by_proxy = matches!(
        name.as_str(),
        "connection"
            | "keep-alive"
            | "proxy-connection"
            | "te"
            | "trailer"
            | "transfer-encoding"
            | "upgrade"
            | "content-length"
            | STATUS_HEADER
            | REPLAYED_HEADER
    );

    if is_set_by_proxy || name.as_str().starts_with(METADATA_PREFIX) {
        return false;
    }
    if rules.drop_headers.contains(name) {
        return false;
    }

    rules.keep_headers.contains(name) || !is_per_response(name.as_str())
}

/// Returns whether a header applies to a single response only, and would be wrong in a later
/// replay.
fn is_per_response(name: &str) -> bool {
    let is_listed = matches!(
        name,
        "age"
            | "date"
            | "retry-after"
            | "traceparent"
            | "tracestate"
            | "server-timing"
            | "x-request-id"
            | "request-id"
            | "x-correlation-id"
            | "cf-ray"
            | "set-cookie"
    );
    let prefixes = ["ratelimit", "x-ratelimit-", "x-amzn-"];

    is_listed || prefixes.iter().any(|prefix| name.starts_with(prefix))
}

/// Inserts [`TRACE_LINK_HEADER`] as the first header.
pub fn set_trace_link(headers: &mut HeaderList, traceparent: HeaderValue) {
    headers.insert(0, (HeaderName::from_static(TRACE_LINK_HEADER), traceparent));
}

/// Returns the stored [`TRACE_LINK_HEADER`], if any. The value comes from the store and must be
/// treated as untrusted.
pub fn trace_link(headers: &HeaderList) -> Option<&HeaderValue> {
    let (name, value) = headers.first()?;
    (name == TRACE_LINK_HEADER).then_some(value)
}

/// Returns whether `status` reports a success. A redirect does, because it is how a server answers
/// a form that it has accepted.
pub fn is_success(status: StatusCode) -> bool {
    status.is_success() || status.is_redirection()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http::{HeaderMap, HeaderName, HeaderValue};

    use super::{
        NotStored, StoredBody, StoredResponse, TRACE_LINK_HEADER, is_replayable,
        replayable_headers, set_trace_link, trace_link,
    };
    use crate::idempotency::policy::ReplayRules;

    fn name(name: &str) -> HeaderName {
        name.parse().unwrap()
    }

    fn keeping(headers: &[&str]) -> ReplayRules {
        ReplayRules {
            keep_headers: names(headers),
            ..ReplayRules::default()
        }
    }

    fn names(list: &[&str]) -> Vec<HeaderName> {
        list.iter().map(|text| name(text)).collect()
    }

    fn replayed_by_default(header: &str) -> bool {
        is_replayable(&name(header), &ReplayRules::default())
    }

    #[test]
    fn per_response_headers_are_not_replayed() {
        for header in [
            "Age",
            "Date",
            "Retry-After",
            "RateLimit",
            "RateLimit-Limit",
            "RateLimit-Policy",
            "RateLimit-Remaining",
            "RateLimit-Reset",
            "X-RateLimit-Limit",
            "X-RateLimit-Remaining",
            "X-RateLimit-Reset-Requests",
            "traceparent",
            "tracestate",
            "Server-Timing",
            "X-Request-Id",
            "Request-Id",
            "X-Correlation-Id",
            "X-Amzn-Trace-Id",
            "X-Amzn-RequestId",
            "CF-Ray",
            "Set-Cookie",
        ] {
            assert!(!replayed_by_default(header), "{header}");
        }
    }

    #[test]
    fn hop_by_hop_and_framing_headers_are_never_replayed() {
        for header in [
            "Connection",
            "Keep-Alive",
            "Proxy-Connection",
            "TE",
            "Trailer",
            "Transfer-Encoding",
            "Upgrade",
            "Content-Length",
            "Idempotency-Status",
            "Idempotent-Replayed",
        ] {
            assert!(!replayed_by_default(header), "{header}");
            let keep = keeping(&[header]);
            assert!(!is_replayable(&name(header), &keep), "{header}");
        }
    }

    #[test]
    fn other_headers_are_replayed() {
        for header in [
            "Content-Type",
            "Content-Encoding",
            "Content-Language",
            "Location",
            "ETag",
            "Last-Modified",
            "Cache-Control",
            "Vary",
            "Link",
            "WWW-Authenticate",
            "Access-Control-Allow-Origin",
            "Server",
            "Via",
            "X-Amz-Id-2",
            "X-RateLimited",
            "X-Rate",
            "Aged",
            "X-Request-Id-Hash",
            "Set-Cookie2",
            "CF-Cache-Status",
            "Traceparent-Like",
        ] {
            assert!(replayed_by_default(header), "{header}");
        }
    }

    #[test]
    fn keep_headers_overrides_defaults() {
        let rules = keeping(&["Set-Cookie", "X-RateLimit-Limit"]);

        assert!(is_replayable(&name("set-cookie"), &rules));
        assert!(is_replayable(&name("x-ratelimit-limit"), &rules));
        assert!(!is_replayable(&name("x-ratelimit-remaining"), &rules));
    }

    #[test]
    fn drop_headers_overrides_defaults() {
        let rules = ReplayRules {
            keep_headers: Vec::new(),
            drop_headers: names(&["ETag"]),
            authorize: None,
        };

        assert!(!is_replayable(&name("etag"), &rules));
        assert!(is_replayable(&name("location"), &rules));
    }

    #[test]
    fn drop_headers_overrides_keep_headers() {
        let rules = ReplayRules {
            keep_headers: names(&["Set-Cookie", "ETag"]),
            drop_headers: names(&["Set-Cookie", "ETag"]),
            authorize: None,
        };

        assert!(!is_replayable(&name("set-cookie"), &rules));
        assert!(!is_replayable(&name("etag"), &rules));
    }

    #[test]
    fn date_is_stored_only_with_a_signature_that_is_replayed() {
        for (other, dropped, expected) in [
            ("Signature", &[][..], true),
            ("Keygen-Signature", &[], true),
            ("X-Signature-Ed25519", &[], true),
            ("ETag", &[], false),
            ("Signature", &["Signature"], false),
            ("Signature", &["Date"], false),
        ] {
            let headers = ["Date", "Set-Cookie", other]
                .map(|header| (name(header), HeaderValue::from_static("1")));
            let rules = ReplayRules {
                drop_headers: names(dropped),
                ..ReplayRules::default()
            };

            let stored = replayable_headers(&HeaderMap::from_iter(headers), &rules);

            let has = |header: &str| stored.iter().any(|(name, _)| name == header);
            assert_eq!(has("date"), expected, "{other} without {dropped:?}");
            assert!(!has("set-cookie"));
        }
    }

    #[test]
    fn header_order_and_repeats_are_preserved() {
        let mut headers = HeaderMap::new();
        for (header, value) in [
            ("content-type", "text/plain"),
            ("link", "<1>"),
            ("set-cookie", "a=1"),
            ("x-b", "\u{e9}"),
            ("link", "<2>"),
            ("x-request-id", "7"),
            ("link", "<1>"),
            ("x-a", ""),
        ] {
            let value = HeaderValue::from_bytes(value.as_bytes()).unwrap();
            headers.append(name(header), value);
        }

        let stored = replayable_headers(&headers, &ReplayRules::default());

        let lines: Vec<(&str, &[u8])> = stored
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_bytes()))
            .collect();
        assert_eq!(
            lines,
            [
                ("content-type", &b"text/plain"[..]),
                ("link", b"<1>"),
                ("link", b"<2>"),
                ("link", b"<1>"),
                ("x-b", "\u{e9}".as_bytes()),
                ("x-a", b""),
            ]
        );
    }

    #[test]
    fn debug_output_omits_contents() {
        let stored = StoredResponse {
            status: None,
            headers: vec![(name("location"), HeaderValue::from_static("/secret"))],
            body: StoredBody::Full {
                bytes: Bytes::from_static(b"secret"),
                trailers: Vec::new(),
            },
        };

        assert_eq!(
            format!("{stored:?}"),
            "StoredResponse { status: None, headers: 1 lines, body: 6 bytes, 0 trailers }"
        );
        assert_eq!(
            format!("{:?}", StoredBody::NotStored(NotStored::Streamed)),
            "NotStored(streamed)"
        );
    }

    #[test]
    fn trace_link_is_never_replayed() {
        let rules = keeping(&[TRACE_LINK_HEADER]);
        assert!(!is_replayable(&name(TRACE_LINK_HEADER), &rules));
        assert!(!replayed_by_default(TRACE_LINK_HEADER));

        // The upstream cannot forge a trace link either.
        let mut forged = HeaderMap::new();
        forged.insert(TRACE_LINK_HEADER, HeaderValue::from_static("00-forged"));
        assert!(replayable_headers(&forged, &rules).is_empty());
    }

    #[test]
    fn trace_link_must_be_first_header() {
        let other = (name("x-a"), HeaderValue::from_static("1"));
        let traceparent = HeaderValue::from_static("00-trace");
        assert_eq!(trace_link(&Vec::new()), None);

        let mut headers = vec![other.clone()];
        assert_eq!(trace_link(&headers), None);

        set_trace_link(&mut headers, traceparent.clone());
        assert_eq!(trace_link(&headers), Some(&traceparent));

        headers.insert(0, other);
        assert_eq!(trace_link(&headers), None);
    }

    #[test]
    fn detach_releases_shared_buffer() {
        let buffer = Bytes::from(b"text/plain hello 42".to_vec());
        let value = |range| HeaderValue::from_maybe_shared(buffer.slice(range)).unwrap();
        let response = StoredResponse {
            status: None,
            headers: vec![(name("content-type"), value(0..10))],
            body: StoredBody::Full {
                bytes: buffer.slice(11..16),
                trailers: vec![(name("x-sum"), value(17..19))],
            },
        };

        let mut detached = response.clone();
        detached.detach();
        assert!(detached == response);

        drop(response);
        assert!(buffer.is_unique());
    }

    #[test]
    fn upstream_cannot_forge_a_cancellation() {
        let cancellation = StoredResponse::cancellation();
        assert!(cancellation.is_cancellation());

        let sent = HeaderMap::from_iter(cancellation.headers.clone());
        let rules = ReplayRules {
            keep_headers: sent.keys().cloned().collect(),
            ..ReplayRules::default()
        };
        let forged = StoredResponse {
            headers: replayable_headers(&sent, &rules),
            ..cancellation
        };
        assert!(!forged.is_cancellation());
    }
}
