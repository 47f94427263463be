//! HTTP body types, and functions that buffer a body within size, time and memory limits.

mod request_buffer;
mod response_buffer;

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::poll_immediate;
use http::{HeaderMap, HeaderValue, Version, header, request::Parts};
use http_body::{Frame, SizeHint};
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use tokio::time::{Instant, timeout_at};

use self::request_buffer::RequestBuffer;
pub(super) use self::response_buffer::ResponseBuffer;
pub(crate) use crate::runtime::memory_budget::LARGE_REQUEST_BYTES;
pub(super) use crate::runtime::memory_budget::{MemoryBudget, Reservation};
use crate::{
    idempotency::{
        HeaderList, Rejection,
        rejection::{InvalidRequest, Overload},
    },
    upstream::{self, headers::list_members},
};

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The body type of every response sent to a client.
pub(crate) type Body = UnsyncBoxBody<Bytes, BoxError>;

/// How much of a response hyper queues for an HTTP/2 stream. With the default settings, HTTP/1 queues as much.
pub(crate) const SEND_BUFFER_BYTES: usize = 64 << 10;

/// An upload that delivers 1 KiB per second does not time out.
const MAX_TIME_PER_BYTE: Duration = Duration::from_nanos(1_000_000_000 / 1024);

/// A response extension with the memory, in bytes, that a body holds to produce its next frames.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StreamingMemory {
    /// Memory that already counts against the budget.
    pub(crate) reserved: usize,
    /// Buffers outside the budget that fill up if the client does not read.
    pub(crate) buffers: usize,
}

/// Returns the approximate memory of `headers`.
pub(crate) fn header_bytes(headers: &HeaderMap) -> usize {
    const ENTRY_BYTES: usize = 64;
    headers.iter().map(|(name, value)| ENTRY_BYTES + name.as_str().len() + value.len()).sum()
}

/// Returns a body that consists of `bytes`.
pub(super) fn full(bytes: Bytes) -> Body {
    Full::new(bytes).map_err(|never| match never {}).boxed_unsync()
}

/// Returns a body that consists of `bytes` followed by `trailers`.
///
/// The body reports no length. Otherwise hyper would use `Content-Length` on HTTP/1.1 and omit the trailers.
pub(super) fn with_trailers(bytes: Bytes, trailers: &HeaderList) -> Body {
    let mut map = HeaderMap::new();
    for (name, value) in trailers {
        // `append` would panic at the map's size limit (tens of thousands of entries). Drop the excess instead.
        let _ = map.try_append(name.clone(), value.clone());
    }
    let frames = [Ok(Frame::data(bytes)), Ok(Frame::trailers(map))];
    StreamBody::new(futures_util::stream::iter(frames)).boxed_unsync()
}

/// A client's request body. A truncated body must end with an error.
pub(crate) trait Upload: http_body::Body<Data = Bytes, Error = BoxError> + Send + Unpin + 'static {
    /// Returns whether the body has been read to its end.
    fn is_fully_read(&self) -> bool;

    /// Returns the approximate memory in bytes of the request's head, which is held for as long as the upload lasts.
    fn head_bytes(&self) -> usize {
        0
    }
}

/// A request body that reports an HTTP/2 stream reset as an error instead of a normal end.
#[derive(Debug)]
pub(crate) struct CheckedBody<B> {
    body: B,
    h2: bool,
    ended: bool,
    head_bytes: usize,
    /// The chunk that completes `Content-Length`. It is withheld until the stream ends properly, because the upstream
    /// would treat the request as complete on receiving it.
    final_chunk: Option<Bytes>,
}

impl<B> CheckedBody<B> {
    pub(crate) fn new(body: B, version: Version) -> Self {
        Self { body, h2: version == Version::HTTP_2, ended: false, head_bytes: 0, final_chunk: None }
    }

    /// Wraps the body of the request with this head.
    pub(crate) fn for_request(body: B, head: &Parts) -> Self {
        let target = head.uri.path_and_query().map_or(0, |target| target.as_str().len());
        Self { head_bytes: header_bytes(&head.headers) + target, ..Self::new(body, head.version) }
    }
}

impl<B> Upload for CheckedBody<B>
where
    B: http_body::Body<Data = Bytes> + Send + Unpin + 'static,
    B::Error: Into<BoxError>,
{
    fn is_fully_read(&self) -> bool {
        self.ended
    }

    fn head_bytes(&self) -> usize {
        self.head_bytes
    }
}

impl<B> http_body::Body for CheckedBody<B>
where
    B: http_body::Body<Data = Bytes> + Unpin,
    B::Error: Into<BoxError>,
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.ended {
            return Poll::Ready(None);
        }
        loop {
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => {
                        let is_last = self.h2 && self.body.size_hint().exact() == Some(0);
                        if !is_last || self.body.is_end_stream() {
                            return Poll::Ready(Some(Ok(Frame::data(data))));
                        }
                        self.final_chunk = Some(data);
                    }
                    Err(trailers) => {
                        // Trailers complete the stream, even if a reset follows. They are dropped if the body has a
                        // `Content-Length`, since that framing cannot carry them.
                        self.ended = true;
                        let frame = self.final_chunk.take().map_or(trailers, Frame::data);
                        return Poll::Ready(Some(Ok(frame)));
                    }
                },
                Some(Err(error)) => return Poll::Ready(Some(Err(error.into()))),
                None => {
                    if let Err(error) = upstream::check_complete(&self.body, self.h2) {
                        return Poll::Ready(Some(Err(error)));
                    }
                    self.ended = true;
                    return Poll::Ready(self.final_chunk.take().map(|data| Ok(Frame::data(data))));
                }
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.ended || (self.final_chunk.is_none() && self.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        match &self.final_chunk {
            Some(data) => SizeHint::with_exact(data.len() as u64),
            None => self.body.size_hint(),
        }
    }
}

/// Reads the whole body of a protected request and discards its trailers. The result counts against `memory` until its
/// last clone is dropped.
///
/// # Errors
/// Fails if the body exceeds `limit` or the memory budget, is truncated, falls `timeout` behind the minimum rate, or is
/// shed to make room for other requests.
pub(super) async fn buffer_request(
    body: &mut impl Upload,
    limit: u64,
    timeout: Duration,
    memory: &MemoryBudget,
) -> Result<Bytes, Rejection> {
    const NO_MEMORY: Rejection = Rejection::Overloaded(Overload::BodyMemory);
    if body.size_hint().lower() > limit {
        return Err(Rejection::RequestTooLarge { limit });
    }
    let started = Instant::now();
    let mut buffer = RequestBuffer::new(memory, body.head_bytes(), started);
    let (mut deadline, mut credited) = (started + timeout, 0);
    loop {
        let frame = if let Some(frame) = poll_immediate(body.frame()).await {
            frame
        } else {
            // The cap keeps a fast start from paying for a long stall.
            let credit = MAX_TIME_PER_BYTE * u32::try_from(buffer.length() - credited).unwrap_or(u32::MAX);
            (deadline, credited) = ((deadline + credit).min(Instant::now() + timeout), buffer.length());
            let next = if body.is_end_stream() {
                // All data has arrived, so the upload must not be shed.
                timeout_at(deadline, body.frame()).await
            } else {
                // Boxed because most bodies arrive together with their head.
                let waited = Box::pin(buffer.wait(timeout_at(deadline, body.frame()))).await.ok_or(NO_MEMORY)?;
                buffer = waited.0;
                waited.1
            };
            next.map_err(|_| Rejection::RequestTimeout)?
        };
        let Some(frame) = frame else { return buffer.finish().ok_or(NO_MEMORY) };
        let frame = frame.map_err(|_| Rejection::RequestInvalid(InvalidRequest::BodyBroken))?;
        let Ok(data) = frame.into_data() else { continue };
        if buffer.length() + data.len() as u64 > limit {
            return Err(Rejection::RequestTooLarge { limit });
        }
        if !buffer.push(data, body.is_end_stream()) {
            return Err(NO_MEMORY);
        }
    }
}

/// Returns whether the client sent `Expect: 100-continue` (RFC 9110 §10.1.1). Reading such a body makes hyper send `100
/// Continue`, so it must not be drained when the request is rejected.
pub(super) fn expects_continue(headers: &HeaderMap) -> bool {
    let mut expected = headers.get_all(header::EXPECT).iter().flat_map(list_members);
    expected.any(|expectation| expectation.eq_ignore_ascii_case(b"100-continue"))
}

/// Discards a bounded amount of a rejected request's body. Closing with unread input would reset the connection and
/// could lose the response (RFC 9112 §9.6).
///
/// Returns `false` if the end was not reached, in which case the connection must be closed.
pub(super) async fn drain<B>(mut body: B) -> bool
where
    B: http_body::Body<Data = Bytes, Error = BoxError> + Unpin,
{
    const MAX_BYTES: usize = 256 * 1024;
    const TIMEOUT: Duration = Duration::from_secs(1);
    let reading = async {
        let mut read = 0;
        while read <= MAX_BYTES {
            match body.frame().await {
                None => return true,
                Some(Err(_)) => return false,
                Some(Ok(frame)) => read += frame.data_ref().map_or(0, Bytes::len),
            }
        }
        false
    };
    tokio::time::timeout(TIMEOUT, reading).await.unwrap_or(false)
}

/// Returns the `Trailer` header value for `trailers`. hyper sends no HTTP/1.1 trailers without that header.
pub(super) fn trailer_names(trailers: &HeaderList) -> Option<HeaderValue> {
    let mut names: Vec<&str> = Vec::new();
    for (name, _) in trailers {
        if !names.contains(&name.as_str()) {
            names.push(name.as_str());
        }
    }
    (!names.is_empty()).then(|| HeaderValue::from_str(&names.join(", ")).ok()).flatten()
}

#[cfg(test)]
mod tests;
