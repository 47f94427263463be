//! Builds responses to protected requests: first responses, replays, and their `Idempotency-Status`
//! header.

pub(super) mod content_coding;
pub(crate) mod cors;
pub(super) mod echo;
pub(super) mod problem;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, header, response};
use hyper::ext::ReasonPhrase;
use oncegate_core::idempotency::{
    HeaderList, StoredBody, StoredResponse,
    message::request::remove_headers,
    policy::ReplayRules,
    record::{
        response as stored_response,
        response::{REASON_HEADER, REPLAYED_HEADER, STATUS_HEADER, is_replayable},
    },
};

use super::body::{self, Body};
use crate::{
    telemetry::{metrics::RequestOutcome, trace_context::TraceContext},
    upstream::headers,
};

const STATUS: HeaderName = HeaderName::from_static(STATUS_HEADER);
const REPLAYED: HeaderName = HeaderName::from_static(REPLAYED_HEADER);

/// A response, with the values to report for it in `Idempotency-Status` and in metrics.
pub(super) struct Reply {
    pub(super) response: Response<Body>,
    pub(super) status: IdempotencyStatus,
    pub(super) outcome: RequestOutcome,
}

/// The value of the `Idempotency-Status` response header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr, strum::VariantNames)]
#[strum(serialize_all = "kebab-case")]
pub enum IdempotencyStatus {
    /// The operation was executed, by this request or an earlier one, and its outcome is stored.
    Executed,
    /// This is the stored response to an earlier request.
    Replayed,
    /// The operation is still running.
    InProgress,
    /// The key was already used for a different request.
    Mismatch,
    /// The operation may or may not have been executed.
    Unknown,
    /// The upstream responded, but the outcome could not be stored before the response was sent.
    Unrecorded,
    /// The store was unavailable and the request was forwarded without a claim.
    Unprotected,
    /// The upstream's status is in `outcome.release`, so the key can be used again.
    Released,
    /// This request was not forwarded. An earlier one with the same key may have been.
    NotExecuted,
    /// The operation was never executed, and no request with this key will execute it.
    Cancelled,
}

impl IdempotencyStatus {
    pub(super) fn as_str(self) -> &'static str {
        self.into()
    }
}

/// Removes `Idempotency-Status` and `Idempotent-Replayed` from upstream headers, since clients
/// would attribute them to the proxy.
pub(super) fn strip_idempotency_headers(headers: &mut HeaderMap) {
    remove_headers(headers, |name| is_idempotency_header(name.as_str()));
}

pub(super) fn is_idempotency_header(name: &str) -> bool {
    name == STATUS_HEADER || name == REPLAYED_HEADER
}

/// Spare capacity for the headers that the proxy adds.
const ADDED_HEADERS: usize = 4;

/// Adds `Idempotency-Status` and, for a replay, `Idempotent-Replayed`. If the `request` has an
/// `Origin`, exposes both to browser scripts.
pub(super) fn add_idempotency_headers(
    headers: &mut HeaderMap,
    idempotency_status: IdempotencyStatus,
    request: &HeaderMap,
) {
    headers.insert(
        STATUS,
        HeaderValue::from_static(idempotency_status.as_str()),
    );
    if idempotency_status == IdempotencyStatus::Replayed {
        headers.insert(REPLAYED, HeaderValue::from_static("true"));
    }
    if request.contains_key(header::ORIGIN) {
        headers.append(
            header::ACCESS_CONTROL_EXPOSE_HEADERS,
            HeaderValue::from_static("Idempotency-Status, Idempotent-Replayed"),
        );
    }
}

/// Builds the client response from a fully buffered upstream response.
///
/// Removes framing headers so that hyper derives them from the body, as it does for a replay. A
/// response to HEAD keeps its `Content-Length`.
pub(super) fn buffered(
    mut parts: response::Parts,
    bytes: Bytes,
    trailers: &HeaderList,
    method: &Method,
) -> Response<Body> {
    remove_headers(&mut parts.headers, |name| match *name {
        header::CONTENT_LENGTH => method != Method::HEAD,
        header::TRANSFER_ENCODING | header::TRAILER => true,
        _ => false,
    });
    assemble(parts, bytes, trailers)
}

/// Returns the header that stores the reason phrase of `head` for [`replay`], unless the phrase is
/// the standard one.
pub(super) fn reason_header(head: &response::Parts) -> Option<(HeaderName, HeaderValue)> {
    let reason = HeaderValue::from_bytes(head.extensions.get::<ReasonPhrase>()?.as_bytes()).ok()?;
    Some((HeaderName::from_static(REASON_HEADER), reason))
}

/// Builds a replay. Returns `None` if the status or body was not stored, although such records are
/// normally rejected before this point.
pub(super) fn replay(
    stored: StoredResponse,
    rules: &ReplayRules,
    wants_trailers: bool,
) -> Option<Response<Body>> {
    let StoredBody::Full { bytes, trailers } = stored.body else {
        return None;
    };
    let (mut parts, ()) = Response::new(()).into_parts();
    (parts.status, parts.headers) = (
        stored.status?,
        HeaderMap::with_capacity(stored.headers.len() + ADDED_HEADERS),
    );
    for (name, value) in stored.headers {
        // Filter again, because the rules may have changed since the response was stored.
        // `Content-Length` is stored only for a response to HEAD, which has no body to derive it
        // from.
        if is_replayable(&name, rules) || name == header::CONTENT_LENGTH {
            let _ = parts.headers.try_append(name, value);
        } else if name == REASON_HEADER
            && let Ok(reason) = ReasonPhrase::try_from(value.as_bytes())
        {
            parts.extensions.insert(reason);
        }
    }
    let trailers = trailers
        .into_iter()
        .filter(|(name, _)| wants_trailers && is_replayable(name, rules))
        .collect();
    Some(assemble(parts, bytes, &trailers))
}

/// Returns the trace context of the request that produced the stored response.
pub(super) fn original_trace(stored: &StoredResponse) -> Option<TraceContext> {
    stored_response::trace_link(&stored.headers)
        .and_then(|line| TraceContext::parse(line.as_bytes()))
}

/// Keeps the extensions of `parts`, from which hyper takes the reason phrase and the spelling of
/// the header names.
fn assemble(mut parts: response::Parts, bytes: Bytes, trailers: &HeaderList) -> Response<Body> {
    let body = match body::trailer_names(trailers) {
        Some(names) => {
            parts.headers.insert(header::TRAILER, names);
            body::with_trailers(bytes, trailers)
        }
        None => body::full(bytes),
    };
    Response::from_parts(parts, body)
}

/// Returns whether the client sent `TE: trailers` (RFC 9110 §10.1.4).
pub(crate) fn wants_trailers(headers: &HeaderMap) -> bool {
    headers::list(headers, header::TE).any(|coding| {
        let name = coding
            .split(|&byte| byte == b';')
            .next()
            .unwrap_or_default();
        name.trim_ascii().eq_ignore_ascii_case(b"trailers")
    })
}

#[cfg(test)]
mod tests {
    use http::{HeaderName, StatusCode};
    use http_body_util::BodyExt;

    use super::*;

    fn list(headers: &[(&'static str, &'static str)]) -> HeaderList {
        headers
            .iter()
            .map(|(name, value)| {
                (
                    HeaderName::from_static(name),
                    HeaderValue::from_static(value),
                )
            })
            .collect()
    }

    fn map(headers: &[(&'static str, &'static str)]) -> HeaderMap {
        let mut map = HeaderMap::new();
        for (name, value) in list(headers) {
            map.append(name, value);
        }
        map
    }

    fn lines(headers: &HeaderMap) -> Vec<String> {
        headers
            .iter()
            .map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()))
            .collect()
    }

    fn parts(headers: HeaderMap) -> response::Parts {
        let mut response = Response::new(());
        *response.headers_mut() = headers;
        response.into_parts().0
    }

    #[test]
    fn stripping_idempotency_headers_preserves_order() {
        let mut headers = map(&[
            ("b", "1"),
            ("idempotency-status", "executed"),
            ("a", "2"),
            ("idempotent-replayed", "true"),
            ("b", "3"),
        ]);
        strip_idempotency_headers(&mut headers);
        assert_eq!(lines(&headers), ["b: 1", "b: 3", "a: 2"]);
    }

    #[test]
    fn cors_exposure_is_appended_to_upstream_value() {
        let mut headers = map(&[("access-control-expose-headers", "ETag")]);
        add_idempotency_headers(
            &mut headers,
            IdempotencyStatus::Replayed,
            &map(&[("origin", "https://a.example")]),
        );
        assert_eq!(
            lines(&headers),
            [
                "access-control-expose-headers: ETag",
                "access-control-expose-headers: Idempotency-Status, Idempotent-Replayed",
                "idempotency-status: replayed",
                "idempotent-replayed: true",
            ]
        );
    }

    #[test]
    fn replayed_header_is_only_on_replays() {
        for idempotency_status in [
            IdempotencyStatus::Executed,
            IdempotencyStatus::InProgress,
            IdempotencyStatus::Mismatch,
            IdempotencyStatus::Unknown,
            IdempotencyStatus::Unrecorded,
            IdempotencyStatus::Unprotected,
            IdempotencyStatus::Released,
            IdempotencyStatus::NotExecuted,
        ] {
            let mut headers = HeaderMap::new();
            add_idempotency_headers(&mut headers, idempotency_status, &HeaderMap::new());
            assert_eq!(
                lines(&headers),
                [format!(
                    "idempotency-status: {}",
                    idempotency_status.as_str()
                )]
            );
        }
    }

    #[tokio::test]
    async fn trailers_are_sent_only_if_accepted() {
        let trailers = list(&[("grpc-status", "0"), ("x-sum", "1"), ("x-sum", "2")]);
        let with = buffered(
            parts(HeaderMap::new()),
            Bytes::from_static(b"hi"),
            &trailers,
            &Method::POST,
        );
        assert_eq!(lines(with.headers()), ["trailer: grpc-status, x-sum"]);
        let collected = with.into_body().collect().await.unwrap();
        assert_eq!(
            collected.trailers().map(lines).unwrap(),
            ["grpc-status: 0", "x-sum: 1", "x-sum: 2"]
        );
        let body = StoredBody::Full {
            bytes: Bytes::from_static(b"hi"),
            trailers,
        };
        let stored = StoredResponse {
            status: Some(StatusCode::OK),
            headers: Vec::new(),
            body,
        };
        let without = replay(stored, &ReplayRules::default(), false).unwrap();
        assert_eq!(lines(without.headers()), Vec::<String>::new());
        assert!(
            without
                .into_body()
                .collect()
                .await
                .unwrap()
                .trailers()
                .is_none()
        );
    }

    #[test]
    fn framing_headers_are_removed_except_head_length() {
        let headers = map(&[
            ("content-length", "9"),
            ("transfer-encoding", "chunked"),
            ("trailer", "x"),
            ("etag", "1"),
        ]);
        let post = buffered(
            parts(headers.clone()),
            Bytes::new(),
            &Vec::new(),
            &Method::POST,
        );
        assert_eq!(lines(post.headers()), ["etag: 1"]);
        let head = buffered(parts(headers), Bytes::new(), &Vec::new(), &Method::HEAD);
        assert_eq!(lines(head.headers()), ["content-length: 9", "etag: 1"]);
    }

    #[test]
    fn replay_applies_current_header_rules() {
        let stored = StoredResponse {
            status: Some(StatusCode::CREATED),
            headers: list(&[("x-b", "1"), ("etag", "e"), ("x-b", "2")]),
            body: StoredBody::Full {
                bytes: Bytes::from_static(b"x"),
                trailers: Vec::new(),
            },
        };
        let rules = ReplayRules {
            drop_headers: vec![HeaderName::from_static("etag")],
            keep_headers: Vec::new(),
            authorize: None,
        };
        let replayed = replay(stored, &rules, false).unwrap();
        assert_eq!(replayed.status(), 201);
        assert_eq!(lines(replayed.headers()), ["x-b: 1", "x-b: 2"]);
    }

    #[test]
    fn te_header_is_parsed_as_list() {
        assert!(wants_trailers(&map(&[("te", "gzip;q=0.5, Trailers")])));
        assert!(wants_trailers(&map(&[
            ("te", "gzip"),
            ("te", "trailers;q=1")
        ])));
        assert!(!wants_trailers(&map(&[("te", "xtrailers")])));
    }
}
