//! Sets `Content-Length` or `Transfer-Encoding` on an upstream request (RFC 9112 §6), based on the
//! actual body instead of the client's headers.

use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request,
    header::{CONTENT_LENGTH, MaxSizeReached, TRANSFER_ENCODING},
};
use http_body::Body;
use oncegate_core::idempotency::message::request::single_header;

use crate::upstream::RequestBody;

/// Replaces any `Content-Length` and `Transfer-Encoding` with the one header that matches the body,
/// keeping its position. Without this, hyper would drop a GET body of unknown length.
///
/// # Errors
/// Returns an error if the header map is full.
pub(crate) fn set_framing(request: &mut Request<RequestBody>) -> Result<(), MaxSizeReached> {
    let length = body_length(request.body());
    let expects_body = expects_body(request.method());
    let headers = request.headers_mut();

    // An empty body needs a length only if the client sent one or the method normally has a body
    // (RFC 9110 §8.6).
    if length == Some(0) && !expects_body && !headers.keys().any(is_framing) {
        return Ok(());
    }

    let name = match length {
        Some(_) => CONTENT_LENGTH,
        None => TRANSFER_ENCODING,
    };
    let has_other_framing = headers
        .keys()
        .any(|other| is_framing(other) && *other != name);

    // Most requests already have the right header, and need no new value.
    if let Some(length) = length
        && !has_other_framing
        && has_nonzero_content_length(headers, length)
    {
        return Ok(());
    }

    let value = match length {
        Some(length) => HeaderValue::from(length),
        None => HeaderValue::from_static("chunked"),
    };
    if has_other_framing {
        *headers = replace_framing(headers, &name, &value);
    } else {
        headers.try_insert(name, value)?;
    }
    Ok(())
}

/// Returns the length of `body` in bytes, or `None` if it has to be sent in chunks.
pub(crate) fn body_length(body: &RequestBody) -> Option<u64> {
    if body.is_end_stream() {
        Some(0)
    } else {
        body.size_hint().exact()
    }
}

/// Returns whether a request with `method` normally has a body.
pub(crate) fn expects_body(method: &Method) -> bool {
    matches!(*method, Method::POST | Method::PUT | Method::PATCH)
}

fn has_nonzero_content_length(headers: &HeaderMap, length: u64) -> bool {
    let Ok(Some(line)) = single_header(headers, CONTENT_LENGTH) else {
        return false;
    };

    // Requiring a first digit from 1 to 9 rejects `+5` and `05`, which `parse` would accept.
    matches!(line.as_bytes(), [b'1'..=b'9', ..])
        && line
            .to_str()
            .is_ok_and(|digits| digits.parse() == Ok(length))
}

fn is_framing(name: &HeaderName) -> bool {
    matches!(*name, CONTENT_LENGTH | TRANSFER_ENCODING)
}

/// Replaces `Content-Length` and `Transfer-Encoding` with `name: value`. Builds a new map because
/// `HeaderMap::remove` changes the order of the remaining headers.
fn replace_framing(received: &HeaderMap, name: &HeaderName, value: &HeaderValue) -> HeaderMap {
    let mut framed = HeaderMap::with_capacity(received.keys_len());
    for (received_name, received_value) in received {
        if is_framing(received_name) {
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
    use super::*;
    use crate::upstream::tests::{channel_body, empty_body, full_body, header_lines, header_map};

    fn five_byte_body() -> RequestBody {
        full_body("hello")
    }

    fn unknown_length_body() -> RequestBody {
        let (_sender, body) = channel_body();
        body
    }

    fn framed(method: &str, lines: &[&str], body: RequestBody) -> Vec<String> {
        let mut request = Request::builder().method(method).body(body).unwrap();
        *request.headers_mut() = header_map(lines);

        set_framing(&mut request).unwrap();
        header_lines(request.headers())
    }

    #[test]
    fn known_length_sets_content_length() {
        assert_eq!(
            framed("POST", &["a: 1"], five_byte_body()),
            ["a: 1", "content-length: 5"]
        );
        assert_eq!(framed("GET", &[], five_byte_body()), ["content-length: 5"]);
    }

    #[test]
    fn unknown_length_is_chunked() {
        for method in ["GET", "HEAD", "DELETE", "OPTIONS", "POST", "QUERY"] {
            let lines = framed(method, &[], unknown_length_body());
            assert_eq!(lines, ["transfer-encoding: chunked"], "{method}");
        }
    }

    #[test]
    fn existing_framing_is_replaced_in_place() {
        let both = [
            "a: 1",
            "transfer-encoding: chunked",
            "content-length: 7",
            "b: 2",
            "b: 3",
        ];
        assert_eq!(
            framed("POST", &both, five_byte_body()),
            ["a: 1", "content-length: 5", "b: 2", "b: 3"]
        );
        assert_eq!(
            framed("POST", &both, unknown_length_body()),
            ["a: 1", "transfer-encoding: chunked", "b: 2", "b: 3"]
        );

        let zero_length = ["content-length: 0", "b: 2"];
        assert_eq!(framed("GET", &zero_length, empty_body()), zero_length);

        let repeated = ["content-length: 5", "content-length: 5"];
        assert_eq!(
            framed("GET", &repeated, five_byte_body()),
            ["content-length: 5"]
        );
    }

    #[test]
    fn content_length_is_kept_only_if_it_is_exact() {
        for received in ["5", "05", "+5", "5, 5", "5 ", "50", "7", ""] {
            let line = format!("content-length: {received}");
            let lines = framed("POST", &[&line, "a: 1"], five_byte_body());
            assert_eq!(lines, ["content-length: 5", "a: 1"], "{received:?}");
        }

        let also_chunked = ["content-length: 5", "transfer-encoding: chunked"];
        assert_eq!(
            framed("POST", &also_chunked, five_byte_body()),
            ["content-length: 5"]
        );
    }

    #[test]
    fn empty_body_gets_length_only_if_method_expects_body() {
        for method in ["GET", "HEAD", "DELETE"] {
            assert!(framed(method, &[], empty_body()).is_empty(), "{method}");
        }
        assert_eq!(framed("POST", &[], empty_body()), ["content-length: 0"]);
    }
}
