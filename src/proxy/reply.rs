//! Builds responses to protected requests: first responses, replays, and their `Idempotency-Status`
//! header.

pub(super) mod content_coding;
pub(crate) mod cors;
pub(super) mod echo;
mod error_page;
pub(super) mod problem;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, header, response};
use hyper::ext::ReasonPhrase;
use oncegate_core::idempotency::{
    HeaderList, StoredBody, StoredResponse,
    message::request::{remove_headers, without_parameters},
    policy::ReplayRules,
    policy::STATUS_HEADER,
    record::response::{
        REASON_HEADER, REPLAYED_HEADER, is_replayable, keeps_signed_date, trace_link,
    },
};

use super::body::{self, Body};
use crate::{answer::IdempotencyStatus, telemetry::trace_context::TraceContext, upstream::headers};

const STATUS: HeaderName = HeaderName::from_static(STATUS_HEADER);
const REPLAYED: HeaderName = HeaderName::from_static(REPLAYED_HEADER);

/// The spare capacity that a replay has for the headers that the proxy adds.
const ADDED_HEADERS: usize = 4;

/// A response, with the value for its `Idempotency-Status`.
pub(super) struct Reply {
    pub(super) response: Response<Body>,
    /// `None` if the request has turned out to have no key, so that it gets no such header.
    pub(super) status: Option<IdempotencyStatus>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trailers {
    Send,
    /// The client does not accept trailers.
    Omit,
}

/// Removes `Idempotency-Status` and `Idempotent-Replayed` from upstream headers, since clients
/// would attribute them to the proxy.
pub(super) fn strip_idempotency_headers(headers: &mut HeaderMap) {
    remove_headers(headers, |name| is_idempotency_header(name.as_str()));
}

pub(super) fn is_idempotency_header(name: &str) -> bool {
    name == STATUS_HEADER || name == REPLAYED_HEADER
}

/// Adds `Idempotency-Status` and, for a replay, `Idempotent-Replayed`, in place of the upstream's.
/// If the `request` has an `Origin`, exposes both to browser scripts.
pub(super) fn add_idempotency_headers(
    headers: &mut HeaderMap,
    idempotency_status: IdempotencyStatus,
    request: &HeaderMap,
) {
    strip_idempotency_headers(headers);

    let status = HeaderValue::from_static(idempotency_status.as_str());
    headers.insert(STATUS, status);

    if idempotency_status == IdempotencyStatus::Replayed {
        headers.insert(REPLAYED, HeaderValue::from_static("true"));
    }

    if request.contains_key(header::ORIGIN) {
        let names = HeaderValue::from_static("Idempotency-Status, Idempotent-Replayed");
        headers.append(header::ACCESS_CONTROL_EXPOSE_HEADERS, names);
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
    let reason = head.extensions.get::<ReasonPhrase>()?;
    let value = HeaderValue::from_bytes(reason.as_bytes()).ok()?;
    Some((HeaderName::from_static(REASON_HEADER), value))
}

/// Builds a replay. Returns `None` if the status or body was not stored, although such records are
/// normally rejected before this point.
pub(super) fn replay(
    stored: StoredResponse,
    rules: &ReplayRules,
    trailer_handling: Trailers,
) -> Option<Response<Body>> {
    let StoredBody::Full {
        bytes,
        mut trailers,
    } = stored.body
    else {
        return None;
    };
    let status = stored.status?;

    let (mut parts, ()) = Response::new(()).into_parts();
    parts.status = status;
    parts.headers = HeaderMap::with_capacity(stored.headers.len() + ADDED_HEADERS);

    // The headers are filtered again, because the rules may have changed since they were stored.
    let keeps_date = keeps_signed_date(stored.headers.iter().map(|(name, _)| name), rules);
    for (name, value) in stored.headers {
        let is_kept = match name {
            // This is stored only for a response to HEAD, which has no body to derive it from.
            header::CONTENT_LENGTH => true,
            header::DATE if keeps_date => true,
            _ => is_replayable(&name, rules),
        };

        if is_kept {
            // `append` would panic if the map were full.
            let _ = parts.headers.try_append(name, value);
        } else if name == REASON_HEADER
            && let Ok(reason) = ReasonPhrase::try_from(value.as_bytes())
        {
            parts.extensions.insert(reason);
        }
    }

    match trailer_handling {
        Trailers::Send => trailers.retain(|(name, _)| is_replayable(name, rules)),
        Trailers::Omit => trailers.clear(),
    }
    Some(assemble(parts, bytes, &trailers))
}

pub(super) fn original_trace(stored: &StoredResponse) -> Option<TraceContext> {
    let link = trace_link(&stored.headers)?;
    TraceContext::parse(link.as_bytes())
}

/// Joins the parts of a response, and announces any trailers in its `Trailer` header.
///
/// The extensions of `parts` are kept, because hyper takes the reason phrase and the spelling of
/// the header names from them.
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
    headers::list(headers, header::TE)
        .any(|member| without_parameters(member).eq_ignore_ascii_case(b"trailers"))
}

/// Returns whether `Accept` lists `media_type` itself, with a weight above 0.
pub(crate) fn names_media_type(request: &HeaderMap, media_type: &str) -> bool {
    weighted_members(request, header::ACCEPT)
        .any(|member| member.is_accepted && member.name.eq_ignore_ascii_case(media_type.as_bytes()))
}

/// A member of `Accept` or `Accept-Encoding`.
struct WeightedMember<'a> {
    name: &'a [u8],
    is_accepted: bool,
}

fn weighted_members(
    request: &HeaderMap,
    name: HeaderName,
) -> impl Iterator<Item = WeightedMember<'_>> {
    headers::list(request, name).map(|member| {
        let mut parts = member.split(|&byte| byte == b';').map(<[u8]>::trim_ascii);
        WeightedMember {
            name: parts.next().unwrap_or_default(),
            is_accepted: !parts.any(is_zero_weight),
        }
    })
}

/// Returns whether `parameter` is a weight such as `q=0` or `q=0.000`, which refuses its member.
fn is_zero_weight(parameter: &[u8]) -> bool {
    let [b'q' | b'Q', b'=', weight @ ..] = parameter else {
        return false;
    };
    weight.iter().all(|byte| matches!(byte, b'0' | b'.'))
}

#[cfg(test)]
mod tests {
    use http::{HeaderName, StatusCode};
    use http_body_util::BodyExt;

    use super::*;

    fn list(headers: &[(&'static str, &'static str)]) -> HeaderList {
        let mut list = HeaderList::new();
        for (name, value) in headers {
            list.push((
                HeaderName::from_static(name),
                HeaderValue::from_static(value),
            ));
        }
        list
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
        let request = map(&[("origin", "https://a.example")]);

        add_idempotency_headers(&mut headers, IdempotencyStatus::Replayed, &request);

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

            let expected = format!("idempotency-status: {}", idempotency_status.as_str());
            assert_eq!(lines(&headers), [expected]);
        }
    }

    #[tokio::test]
    async fn trailers_are_sent_only_if_accepted() {
        let bytes = Bytes::from_static(b"hi");
        let trailers = list(&[("grpc-status", "0"), ("x-sum", "1"), ("x-sum", "2")]);

        let head = parts(HeaderMap::new());
        let first_response = buffered(head, bytes.clone(), &trailers, &Method::POST);

        assert_eq!(
            lines(first_response.headers()),
            ["trailer: grpc-status, x-sum"]
        );
        let first_body = first_response.into_body().collect().await.unwrap();
        assert_eq!(
            lines(first_body.trailers().unwrap()),
            ["grpc-status: 0", "x-sum: 1", "x-sum: 2"]
        );

        let stored = StoredResponse {
            status: Some(StatusCode::OK),
            headers: Vec::new(),
            body: StoredBody::Full { bytes, trailers },
        };
        let replayed = replay(stored, &ReplayRules::default(), Trailers::Omit).unwrap();

        assert!(replayed.headers().is_empty());
        let replayed_body = replayed.into_body().collect().await.unwrap();
        assert!(replayed_body.trailers().is_none());
    }

    #[test]
    fn framing_headers_are_removed_except_head_length() {
        let headers = map(&[
            ("content-length", "9"),
            ("transfer-encoding", "chunked"),
            ("trailer", "x"),
            ("etag", "1"),
        ]);
        let headers_for = |method: Method| {
            let response = buffered(parts(headers.clone()), Bytes::new(), &Vec::new(), &method);
            lines(response.headers())
        };

        assert_eq!(headers_for(Method::POST), ["etag: 1"]);
        assert_eq!(headers_for(Method::HEAD), ["content-length: 9", "etag: 1"]);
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

        let replayed = replay(stored, &rules, Trailers::Omit).unwrap();

        assert_eq!(replayed.status(), 201);
        assert_eq!(lines(replayed.headers()), ["x-b: 1", "x-b: 2"]);
    }

    #[test]
    fn te_header_is_parsed_as_list() {
        let one_line = map(&[("te", "gzip;q=0.5, Trailers")]);
        assert!(wants_trailers(&one_line));

        let two_lines = map(&[("te", "gzip"), ("te", "trailers;q=1")]);
        assert!(wants_trailers(&two_lines));

        let other_name = map(&[("te", "xtrailers")]);
        assert!(!wants_trailers(&other_name));
    }
}
