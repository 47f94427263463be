//! Sets `Content-Length` or `Transfer-Encoding` on an upstream request (RFC 9112 §6), based on the
//! actual body instead of the client's headers.

use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request,
    header::{CONTENT_LENGTH, MaxSizeReached, TRANSFER_ENCODING},
};
use http_body::Body;

use crate::upstream::RequestBody;

/// Replaces any `Content-Length` and `Transfer-Encoding` with the one header that matches the body,
/// keeping its position. Without this, hyper would drop a GET body of unknown length.
///
/// # Errors
/// Returns an error if the header map is full.
pub(crate) fn set_framing(request: &mut Request<RequestBody>) -> Result<(), MaxSizeReached> {
    let length = if request.body().is_end_stream() {
        Some(0)
    } else {
        request.body().size_hint().exact()
    };
    // An empty body needs a length only if the client sent one or the method normally has a body
    // (RFC 9110 §8.6).
    let expects_body = matches!(
        *request.method(),
        Method::POST | Method::PUT | Method::PATCH
    );
    let headers = request.headers_mut();
    let has_framing =
        headers.contains_key(CONTENT_LENGTH) || headers.contains_key(TRANSFER_ENCODING);
    let (name, value, other) = match length {
        Some(0) if !has_framing && !expects_body => return Ok(()),
        Some(length) => (CONTENT_LENGTH, HeaderValue::from(length), TRANSFER_ENCODING),
        None => (
            TRANSFER_ENCODING,
            HeaderValue::from_static("chunked"),
            CONTENT_LENGTH,
        ),
    };
    if headers.contains_key(other) {
        *headers = replace_framing(headers, &name, &value);
    } else {
        headers.try_insert(name, value)?;
    }
    Ok(())
}

/// Replaces `Content-Length` and `Transfer-Encoding` with `name: value`. Builds a new map because
/// `HeaderMap::remove` changes the order of the remaining headers.
fn replace_framing(received: &HeaderMap, name: &HeaderName, value: &HeaderValue) -> HeaderMap {
    let mut framed = HeaderMap::with_capacity(received.keys_len());
    for (received_name, received_value) in received {
        if received_name == CONTENT_LENGTH || received_name == TRANSFER_ENCODING {
            // If both headers are present, the second insert overwrites the first in place.
            framed.insert(name, value.clone());
        } else {
            framed.append(received_name, received_value.clone());
        }
    }
    framed
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http_body_util::{BodyExt, Empty, Full, StreamBody};

    use super::*;
    use crate::BoxError;

    fn empty_body() -> RequestBody {
        Empty::new().map_err(|never| match never {}).boxed_unsync()
    }

    fn five_byte_body() -> RequestBody {
        Full::new(Bytes::from_static(b"hello"))
            .map_err(|never| match never {})
            .boxed_unsync()
    }

    fn unknown_length_body() -> RequestBody {
        StreamBody::new(futures_util::stream::pending::<
            Result<http_body::Frame<Bytes>, BoxError>,
        >())
        .boxed_unsync()
    }

    fn framed(method: &str, lines: &[(&str, &str)], body: RequestBody) -> Vec<String> {
        let mut request = Request::builder()
            .method(method)
            .uri("/")
            .body(body)
            .unwrap();
        for (name, value) in lines {
            request.headers_mut().append(
                HeaderName::from_bytes(name.as_bytes()).unwrap(),
                value.parse().unwrap(),
            );
        }
        set_framing(&mut request).unwrap();
        request
            .headers()
            .iter()
            .map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()))
            .collect()
    }

    #[test]
    fn known_length_sets_content_length() {
        assert_eq!(
            framed("POST", &[("a", "1")], five_byte_body()),
            ["a: 1", "content-length: 5"]
        );
        assert_eq!(framed("GET", &[], five_byte_body()), ["content-length: 5"]);
    }

    #[test]
    fn unknown_length_is_chunked() {
        for method in ["GET", "HEAD", "DELETE", "OPTIONS", "POST", "QUERY"] {
            assert_eq!(
                framed(method, &[], unknown_length_body()),
                ["transfer-encoding: chunked"],
                "{method}"
            );
        }
    }

    #[test]
    fn existing_framing_is_replaced_in_place() {
        let lines = [
            ("a", "1"),
            ("transfer-encoding", "chunked"),
            ("content-length", "7"),
            ("b", "2"),
            ("b", "3"),
        ];
        assert_eq!(
            framed("POST", &lines, five_byte_body()),
            ["a: 1", "content-length: 5", "b: 2", "b: 3"]
        );
        assert_eq!(
            framed("POST", &lines, unknown_length_body()),
            ["a: 1", "transfer-encoding: chunked", "b: 2", "b: 3"]
        );
        assert_eq!(
            framed("GET", &[("content-length", "0"), ("b", "2")], empty_body()),
            ["content-length: 0", "b: 2"]
        );
        assert_eq!(
            framed(
                "GET",
                &[("content-length", "5"), ("content-length", "5")],
                five_byte_body()
            ),
            ["content-length: 5"]
        );
    }

    #[test]
    fn empty_body_gets_length_only_if_method_expects_body() {
        for (method, lines) in [
            ("GET", &[][..]),
            ("HEAD", &[]),
            ("DELETE", &[]),
            ("POST", &["content-length: 0"]),
        ] {
            assert_eq!(framed(method, &[], empty_body()), lines, "{method}");
        }
    }
}
