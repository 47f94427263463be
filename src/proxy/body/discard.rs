//! Disposes of the unread body of a request that is answered without being forwarded.
//!
//! Closing a connection with unread input resets it, and the client may then lose the response
//! (RFC 9112 §9.6). A short body is therefore *drained*: it is read to its end and thrown away.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Version, header, request::Parts};
use http_body_util::BodyExt;

use super::Upload;
use crate::{BoxError, upstream::headers::list};

const MAX_DRAIN_BYTES: usize = 256 << 10;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::proxy) enum UnreadBody {
    /// Read it, so that the connection can be reused.
    Drain,
    /// Leave it unread, which closes an HTTP/1 connection after the response.
    Abandon,
}

/// Drains an unread request body so that the connection can be reused. If that is skipped or fails,
/// adds `Connection: close` to `response_headers`.
pub(in crate::proxy) async fn discard_upload(
    request: &Parts,
    upload: &mut impl Upload,
    unread: UnreadBody,
    response_headers: &mut HeaderMap,
) {
    if upload.is_fully_read() {
        return;
    }

    if unread == UnreadBody::Drain && !expects_continue(&request.headers) && drain(upload).await {
        return;
    }

    // On HTTP/2, an unread body affects only its own stream.
    if request.version != Version::HTTP_2 {
        response_headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
}

/// Returns whether the client sent `Expect: 100-continue` (RFC 9110 §10.1.1). Reading such a body
/// makes hyper send `100 Continue`, so it must not be drained when the request is rejected.
pub(in crate::proxy) fn expects_continue(headers: &HeaderMap) -> bool {
    list(headers, header::EXPECT)
        .any(|expectation| expectation.eq_ignore_ascii_case(b"100-continue"))
}

/// Reads and throws away `body`, within [`MAX_DRAIN_BYTES`] and [`DRAIN_TIMEOUT`].
///
/// Returns `false` if the end was not reached, in which case the connection must be closed.
pub(in crate::proxy) async fn drain<B>(mut body: B) -> bool
where
    B: http_body::Body<Data = Bytes, Error = BoxError> + Unpin,
{
    let reading = async {
        let mut drained_bytes = 0;
        while drained_bytes <= MAX_DRAIN_BYTES {
            match body.frame().await {
                None => return true,
                Some(Err(_)) => return false,
                Some(Ok(frame)) => drained_bytes += frame.data_ref().map_or(0, Bytes::len),
            }
        }
        false
    };

    let has_reached_end = tokio::time::timeout(DRAIN_TIMEOUT, reading).await;
    has_reached_end.unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use http_body::Frame;
    use http_body_util::StreamBody;

    use super::*;
    use crate::proxy::body::samples::ScriptedBody;

    #[tokio::test(start_paused = true)]
    async fn drain_is_bounded_in_size_and_time() {
        assert!(drain(ScriptedBody::new(&["ab"])).await);
        assert!(!drain(ScriptedBody::new(&["ab"]).then_stall()).await);

        let mut chunks_read = 0;
        let endless = stream::repeat_with(|| {
            chunks_read += 1;
            Ok(Frame::data(Bytes::from(vec![0; 64 << 10])))
        });
        assert!(!drain(StreamBody::new(endless)).await);
        assert_eq!(
            chunks_read, 5,
            "draining must stop at the first chunk past 256 KiB"
        );
    }

    fn expect_lines(lines: &[&'static str]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for line in lines {
            headers.append(header::EXPECT, HeaderValue::from_static(line));
        }
        headers
    }

    #[test]
    fn expect_header_is_parsed_as_list() {
        let with_continue: [&[&str]; _] = [
            &["100-Continue"],
            &["x, 100-continue"],
            &["100-continue ,x"],
            &["x", "100-continue"],
        ];
        for lines in with_continue {
            assert!(expects_continue(&expect_lines(lines)), "{lines:?}");
        }

        let without_continue: [&[&str]; _] = [&[], &["x"], &["100-continued"], &["x 100-continue"]];
        for lines in without_continue {
            assert!(!expects_continue(&expect_lines(lines)), "{lines:?}");
        }
    }
}
