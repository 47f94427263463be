//! HTTP body types, and functions that buffer a body within size, time and memory limits.
//!
//! An *upload* is a client's request body. When memory is short, the budget *sheds* incomplete
//! uploads: it frees their buffers, and their requests are rejected.

mod buffer;
mod peek;

use std::{
    collections::VecDeque,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::poll_immediate;
use http::{HeaderMap, HeaderValue, Version, header, request::Parts};
use http_body::{Frame, SizeHint};
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use oncegate_core::idempotency::{HeaderList, InvalidRequest, Overload, Rejection};
use tokio::time::{Instant, timeout_at};

use self::buffer::RequestBuffer;
pub(super) use self::{
    buffer::ResponseBuffer,
    peek::{Peeked, Resumed, peek},
};
pub(crate) use crate::runtime::memory_budget::LARGE_REQUEST_BYTES;
pub(super) use crate::runtime::memory_budget::{MemoryBudget, Reservation};
use crate::{
    BoxError,
    upstream::{self, headers::list},
};

/// The body type of every response sent to a client.
pub(crate) type Body = UnsyncBoxBody<Bytes, BoxError>;

/// How much of a response hyper queues for an HTTP/2 stream. With the default settings, HTTP/1
/// queues as much.
pub(crate) const SEND_BUFFER_BYTES: usize = 64 << 10;

/// How much each received byte extends the deadline. An upload that delivers 1 KiB per second does
/// not time out.
const MAX_TIME_PER_BYTE: Duration = Duration::from_nanos(1_000_000_000 / 1024);

const NO_MEMORY: Rejection = Rejection::Overloaded(Overload::BodyMemory);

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
    headers
        .iter()
        .map(|(name, value)| ENTRY_BYTES + name.as_str().len() + value.len())
        .sum()
}

/// Returns a body that consists of `bytes`.
pub(super) fn full(bytes: Bytes) -> Body {
    Full::new(bytes)
        .map_err(|never| match never {})
        .boxed_unsync()
}

/// Returns a body of known length that consists of `parts`. A copy of them would not count against
/// the budget.
pub(super) fn concatenated(parts: impl IntoIterator<Item = Bytes>) -> Body {
    Concatenated(parts.into_iter().filter(|part| !part.is_empty()).collect()).boxed_unsync()
}

struct Concatenated(VecDeque<Bytes>);

impl http_body::Body for Concatenated {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        Poll::Ready(self.0.pop_front().map(Frame::data).map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.0.iter().map(|part| part.len() as u64).sum())
    }
}

/// Returns a body that consists of `bytes` followed by `trailers`.
///
/// The body reports no length. Otherwise hyper would use `Content-Length` on HTTP/1.1 and omit the
/// trailers.
pub(super) fn with_trailers(bytes: Bytes, trailers: &HeaderList) -> Body {
    let mut map = HeaderMap::new();
    for (name, value) in trailers {
        // `append` would panic at the map's size limit (tens of thousands of entries). Drop the
        // excess instead.
        let _ = map.try_append(name.clone(), value.clone());
    }
    let frames = [Ok(Frame::data(bytes)), Ok(Frame::trailers(map))];
    StreamBody::new(futures_util::stream::iter(frames)).boxed_unsync()
}

/// A client's request body. A truncated body must end with an error.
pub(crate) trait Upload:
    http_body::Body<Data = Bytes, Error = BoxError> + Send + Unpin + 'static
{
    /// Returns whether the body has been read to its end.
    fn is_fully_read(&self) -> bool;

    /// Returns the approximate memory in bytes of the request's head, which is held for as long as
    /// the upload lasts.
    fn head_bytes(&self) -> usize {
        0
    }
}

/// A request body that reports an HTTP/2 stream reset as an error instead of a normal end.
#[derive(Debug)]
pub(crate) struct CheckedBody<B> {
    body: B,
    is_http2: bool,
    ended: bool,
    head_bytes: usize,
    /// The chunk that completes `Content-Length`. It is withheld until the stream ends properly,
    /// because the upstream would treat the request as complete on receiving it.
    final_chunk: Option<Bytes>,
}

impl<B> CheckedBody<B> {
    pub(crate) fn new(body: B, version: Version) -> Self {
        Self {
            body,
            is_http2: version == Version::HTTP_2,
            ended: false,
            head_bytes: 0,
            final_chunk: None,
        }
    }

    /// Wraps the body of the request with this head.
    pub(crate) fn for_request(body: B, head: &Parts) -> Self {
        let target = head
            .uri
            .path_and_query()
            .map_or(0, |target| target.as_str().len());
        Self {
            head_bytes: header_bytes(&head.headers) + target,
            ..Self::new(body, head.version)
        }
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

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.ended {
            return Poll::Ready(None);
        }
        loop {
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => {
                        // The size hint is what remains of `Content-Length`.
                        let completes_length =
                            self.is_http2 && self.body.size_hint().exact() == Some(0);
                        let is_withheld = completes_length && !self.body.is_end_stream();
                        if !is_withheld {
                            return Poll::Ready(Some(Ok(Frame::data(data))));
                        }
                        self.final_chunk = Some(data);
                    }
                    Err(trailers) => {
                        // Trailers complete the stream, even if a reset follows. They are dropped
                        // if the body has a `Content-Length`, since that framing cannot carry them.
                        self.ended = true;
                        let frame = self.final_chunk.take().map_or(trailers, Frame::data);
                        return Poll::Ready(Some(Ok(frame)));
                    }
                },
                Some(Err(error)) => return Poll::Ready(Some(Err(error.into()))),
                None => {
                    if self.is_http2
                        && let Err(error) = upstream::check_http2_end(&self.body)
                    {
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

/// Reads the whole body of a protected request and discards its trailers. The result counts against
/// `memory` until its last clone is dropped.
///
/// # Errors
/// Fails if the body exceeds `limit` or the memory budget, is truncated, falls `timeout` behind the
/// minimum rate, or is shed to make room for other requests.
pub(super) async fn buffer_request(
    body: &mut impl Upload,
    limit: u64,
    timeout: Duration,
    memory: &MemoryBudget,
) -> Result<Bytes, Rejection> {
    if body.size_hint().lower() > limit {
        return Err(Rejection::RequestTooLarge { limit });
    }
    let started = Instant::now();
    let mut buffer = RequestBuffer::new(memory, body.head_bytes(), started);
    let mut deadline = UploadDeadline {
        at: started + timeout,
        timeout,
        credited_bytes: 0,
    };
    loop {
        let frame = if let Some(frame) = poll_immediate(body.frame()).await {
            frame
        } else {
            deadline.extend(buffer.length());
            // Boxed because it is rarely needed: most bodies arrive together with their head.
            Box::pin(wait_for_frame(body, &mut buffer, deadline.at)).await?
        };
        let Some(frame) = frame else {
            return buffer.finish().await.ok_or(NO_MEMORY);
        };
        let frame = frame.map_err(|_| Rejection::RequestInvalid(InvalidRequest::BodyBroken))?;
        let Ok(data) = frame.into_data() else {
            continue;
        };
        if buffer.length() + data.len() as u64 > limit {
            return Err(Rejection::RequestTooLarge { limit });
        }
        if !buffer.push(data, body) {
            return Err(NO_MEMORY);
        }
    }
}

/// The time by which more of an upload must arrive.
struct UploadDeadline {
    at: Instant,
    timeout: Duration,
    credited_bytes: u64,
}

impl UploadDeadline {
    /// Adds time for each new byte of an upload that now has `length` bytes. The deadline is never
    /// more than `timeout` away, so that a fast start does not allow a long stall.
    fn extend(&mut self, length: u64) {
        let credit =
            MAX_TIME_PER_BYTE * u32::try_from(length - self.credited_bytes).unwrap_or(u32::MAX);
        self.at = (self.at + credit).min(Instant::now() + self.timeout);
        self.credited_bytes = length;
    }
}

/// Waits for the next frame of `body`. Fails at `deadline`, or if the budget sheds the upload or
/// has no room for it.
async fn wait_for_frame(
    body: &mut impl Upload,
    buffer: &mut RequestBuffer<'_>,
    deadline: Instant,
) -> Result<Option<Result<Frame<Bytes>, BoxError>>, Rejection> {
    // An upload whose data has all arrived must not be shed.
    let may_shed = !body.is_end_stream();
    let next = timeout_at(deadline, body.frame());
    let frame = if may_shed {
        buffer.lend_during(next).await.ok_or(NO_MEMORY)?
    } else {
        next.await
    };
    frame.map_err(|_| Rejection::RequestTimeout)
}

/// What to do with the part of a request body that has not been read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UnreadBody {
    Drain,
    Abandon,
}

/// Drains an unread request body so that the connection can be reused. If that is skipped or fails,
/// adds `Connection: close` to the response's `headers`.
pub(super) async fn discard_upload(
    parts: &Parts,
    upload: &mut impl Upload,
    unread: UnreadBody,
    headers: &mut HeaderMap,
) {
    let may_drain = unread == UnreadBody::Drain && !expects_continue(&parts.headers);
    let is_consumed = upload.is_fully_read() || (may_drain && drain(upload).await);
    if !is_consumed && parts.version != Version::HTTP_2 {
        headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
}

/// Returns whether the client sent `Expect: 100-continue` (RFC 9110 §10.1.1). Reading such a body
/// makes hyper send `100 Continue`, so it must not be drained when the request is rejected.
pub(super) fn expects_continue(headers: &HeaderMap) -> bool {
    list(headers, header::EXPECT)
        .any(|expectation| expectation.eq_ignore_ascii_case(b"100-continue"))
}

/// Discards a bounded amount of a rejected request's body. Closing with unread input would reset
/// the connection and could lose the response (RFC 9112 §9.6).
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
    tokio::time::timeout(TIMEOUT, reading)
        .await
        .unwrap_or(false)
}

/// Returns the `Trailer` header value for `trailers`. hyper sends no HTTP/1.1 trailers without that
/// header.
pub(super) fn trailer_names(trailers: &HeaderList) -> Option<HeaderValue> {
    let mut names: Vec<&str> = Vec::new();
    for (name, _) in trailers {
        if !names.contains(&name.as_str()) {
            names.push(name.as_str());
        }
    }
    if names.is_empty() {
        None
    } else {
        HeaderValue::from_str(&names.join(", ")).ok()
    }
}

#[cfg(test)]
mod tests {
    use std::{
        collections::VecDeque,
        sync::{
            Arc,
            atomic::{AtomicU32, Ordering::Relaxed},
        },
    };

    use http::HeaderName;
    use oncegate_core::idempotency::NotStored;

    use super::*;
    use crate::runtime::memory_budget::SMALL_RESPONSE_BYTES;

    /// A body that yields `frames` and then ends, or stays pending if `stalls` is set.
    struct ScriptedBody {
        frames: VecDeque<Result<Frame<Bytes>, &'static str>>,
        stalls: bool,
        ends_cleanly: bool,
    }

    fn script(frames: &[&'static str]) -> ScriptedBody {
        let frames = frames
            .iter()
            .map(|text| Ok(Frame::data(Bytes::from_static(text.as_bytes()))))
            .collect();
        ScriptedBody {
            frames,
            stalls: false,
            ends_cleanly: true,
        }
    }

    impl http_body::Body for ScriptedBody {
        type Data = Bytes;
        type Error = BoxError;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
            match self.frames.pop_front() {
                Some(frame) => Poll::Ready(Some(frame.map_err(Into::into))),
                None if self.stalls => Poll::Pending,
                None => Poll::Ready(None),
            }
        }

        fn is_end_stream(&self) -> bool {
            self.ends_cleanly && !self.stalls && self.frames.is_empty()
        }
    }

    const SECOND: Duration = Duration::from_secs(1);

    async fn collected(
        body: ScriptedBody,
        limit: u64,
        memory: &MemoryBudget,
    ) -> Result<Bytes, Rejection> {
        buffer_request(
            &mut CheckedBody::new(body, Version::HTTP_11),
            limit,
            SECOND,
            memory,
        )
        .await
    }

    #[tokio::test]
    async fn request_body_is_buffered_up_to_limit() {
        let memory = MemoryBudget::new(100);
        assert_eq!(collected(script(&[]), 0, &memory).await.unwrap(), "");
        assert_eq!(
            collected(script(&["ab", "", "c"]), 3, &memory)
                .await
                .unwrap(),
            "abc"
        );
        assert_eq!(
            collected(script(&["ab", "cd"]), 3, &memory).await,
            Err(Rejection::RequestTooLarge { limit: 3 })
        );
    }

    #[tokio::test]
    async fn truncated_request_body_is_rejected() {
        let memory = MemoryBudget::new(100);
        let mut broken = script(&["ab"]);
        broken.frames.push_back(Err("reset"));
        assert_eq!(
            collected(broken, 9, &memory).await,
            Err(Rejection::RequestInvalid(InvalidRequest::BodyBroken))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_request_body_times_out() {
        let stalled = ScriptedBody {
            stalls: true,
            ..script(&["ab"])
        };
        assert_eq!(
            collected(stalled, 9, &MemoryBudget::new(100)).await,
            Err(Rejection::RequestTimeout)
        );
    }

    /// Uploads `first` bytes at once, and then `count` times `per_second` bytes. Returns the length
    /// and the seconds taken.
    async fn paced_upload(
        first: usize,
        per_second: usize,
        count: usize,
    ) -> (Result<usize, Rejection>, u64) {
        use futures_util::{StreamExt, stream};
        let frame = |length| Ok::<_, BoxError>(Frame::data(Bytes::from(vec![0; length])));
        let rest = stream::iter(0..count).then(move |_| async move {
            tokio::time::sleep(SECOND).await;
            frame(per_second)
        });
        let mut body = CheckedBody::new(
            StreamBody::new(stream::iter([frame(first)]).chain(rest).boxed()),
            Version::HTTP_11,
        );
        let started = Instant::now();
        let result = buffer_request(
            &mut body,
            32 << 20,
            60 * SECOND,
            &MemoryBudget::new(256 << 20),
        )
        .await;
        (result.map(|bytes| bytes.len()), started.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn upload_times_out_only_below_the_minimum_rate() {
        assert_eq!(paced_upload(0, 10_000, 80).await, (Ok(800_000), 80));
        assert_eq!(paced_upload(0, 1024, 1000).await, (Ok(1_024_000), 1000));
        assert_eq!(
            paced_upload(0, 500, 1000).await,
            (Err(Rejection::RequestTimeout), 116)
        );
        assert_eq!(
            paced_upload(10 << 20, 1, 1000).await,
            (Err(Rejection::RequestTimeout), 60)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn large_bodies_share_half_of_the_budget() {
        const REFUSED: Result<Bytes, Rejection> = Err(Rejection::Overloaded(Overload::BodyMemory));
        let memory = MemoryBudget::new(8 << 20);
        let mib: &'static str = "x".repeat(1 << 20).leak();
        let body = |count: usize| script(&vec![mib; count]);
        let stalled = |count| {
            Box::pin(collected(
                ScriptedBody {
                    stalls: true,
                    ..body(count)
                },
                32 << 20,
                &memory,
            ))
        };
        let (mut small, mut large) = (stalled(1), stalled(3));
        assert_eq!(
            (
                poll_immediate(&mut small).await,
                poll_immediate(&mut large).await
            ),
            (None, None)
        );
        let running = collected(body(4), 32 << 20, &memory).await.unwrap();
        assert_eq!(
            (
                poll_immediate(&mut small).await,
                poll_immediate(&mut large).await
            ),
            (None, Some(REFUSED))
        );
        assert_eq!(collected(body(2), 32 << 20, &memory).await, REFUSED);
        assert!(collected(body(1), 32 << 20, &memory).await.is_ok());
        drop(running);
        assert!(collected(body(4), 32 << 20, &memory).await.is_ok());
    }

    #[tokio::test]
    async fn memory_budget_is_enforced_and_released() {
        let memory = MemoryBudget::new(4);
        let buffered = collected(script(&["abc"]), 9, &memory).await.unwrap();
        assert_eq!(
            collected(script(&["de"]), 9, &memory).await,
            Err(Rejection::Overloaded(Overload::BodyMemory))
        );
        drop(buffered);
        assert_eq!(
            collected(script(&["defg"]), 9, &memory).await.unwrap(),
            "defg"
        );
        memory.resize(1);
        assert_eq!(
            collected(script(&["de"]), 9, &memory).await,
            Err(Rejection::Overloaded(Overload::BodyMemory))
        );
    }

    #[tokio::test]
    async fn chunks_are_joined_across_blocks() {
        let chunks = [("a", 16_383), ("b", 1), ("c", 40_000), ("d", 7)]
            .map(|(text, count)| &*text.repeat(count).leak());
        assert_eq!(
            collected(script(&chunks), 1 << 20, &MemoryBudget::new(1 << 20))
                .await
                .unwrap(),
            chunks.concat()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn oldest_upload_is_shed_and_its_memory_is_free_at_once() {
        let memory = MemoryBudget::new(10);
        let stalled = || {
            Box::pin(collected(
                ScriptedBody {
                    stalls: true,
                    ..script(&["abcd"])
                },
                9,
                &memory,
            ))
        };
        let (mut older, mut newer) = (stalled(), stalled());
        assert_eq!(
            (
                poll_immediate(&mut older).await,
                poll_immediate(&mut newer).await
            ),
            (None, None)
        );
        assert!(memory.reserve().grow(6));
        assert_eq!(
            poll_immediate(&mut older).await,
            Some(Err(Rejection::Overloaded(Overload::BodyMemory)))
        );
        assert_eq!(
            (poll_immediate(&mut newer).await, memory.usage().0),
            (None, 4)
        );
        drop(newer);
        assert_eq!(memory.usage().0, 0);
    }

    #[tokio::test]
    async fn running_request_counts_the_buffer_of_its_head() {
        let memory = MemoryBudget::new(64 << 20);
        let _body = RequestBuffer::new(&memory, 60_000, Instant::now())
            .finish()
            .await
            .unwrap();
        assert_eq!(memory.usage().0, (32 << 10) + 3 * 60_000);
    }

    #[tokio::test(start_paused = true)]
    async fn small_requests_fit_beside_complete_bodies() {
        let memory = MemoryBudget::new(2 << 20);
        let mut complete = memory.reserve();
        assert!(complete.grow(2 << 20));
        let mut waiting = Box::pin(collected(
            ScriptedBody {
                stalls: true,
                ..script(&["ab"])
            },
            9,
            &memory,
        ));
        assert_eq!(poll_immediate(&mut waiting).await, None);
        let large = script(&[&*"x".repeat(20_000).leak()]);
        assert_eq!(
            collected(large, 1 << 20, &memory).await,
            Err(Rejection::Overloaded(Overload::BodyMemory))
        );
        assert_eq!(
            collected(script(&["abc"]), 9, &memory).await.unwrap(),
            "abc"
        );
        assert_eq!(
            poll_immediate(&mut waiting).await,
            None,
            "the small upload must not be shed"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn uploads_are_refused_until_shed_ones_have_closed() {
        let memory = MemoryBudget::new(4 << 20);
        let stalled = || {
            Box::pin(collected(
                ScriptedBody {
                    stalls: true,
                    ..script(&["ab"])
                },
                9,
                &memory,
            ))
        };
        let mut uploads: Vec<_> = (0..500).map(|_| stalled()).collect();
        let mut refused = 0;
        for upload in &mut uploads {
            refused += usize::from(poll_immediate(upload).await.is_some());
        }
        assert!((100..200).contains(&refused), "{refused}");
        assert_eq!(
            collected(script(&["abc"]), 9, &memory).await.unwrap(),
            "abc"
        );
        drop(uploads);
        assert_eq!(poll_immediate(stalled()).await, None);
    }

    #[tokio::test]
    async fn h2_reset_mid_body_is_an_error() {
        let reset = || ScriptedBody {
            ends_cleanly: false,
            ..script(&["ab"])
        };
        let memory = MemoryBudget::new(100);
        let mut truncated = CheckedBody::new(reset(), Version::HTTP_2);
        let result = buffer_request(&mut truncated, 9, SECOND, &memory).await;
        assert_eq!(
            result,
            Err(Rejection::RequestInvalid(InvalidRequest::BodyBroken))
        );
        let mut chunked = CheckedBody::new(reset(), Version::HTTP_11);
        assert_eq!(
            buffer_request(&mut chunked, 9, SECOND, &memory)
                .await
                .unwrap(),
            "ab"
        );
    }

    #[tokio::test]
    async fn final_chunk_waits_for_h2_end_of_stream() {
        // Reports the remaining length, as hyper's HTTP/2 bodies do.
        struct KnownLength(ScriptedBody, u64);
        impl http_body::Body for KnownLength {
            type Data = Bytes;
            type Error = BoxError;
            fn poll_frame(
                mut self: Pin<&mut Self>,
                cx: &mut Context<'_>,
            ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
                let polled = Pin::new(&mut self.0).poll_frame(cx);
                if let Poll::Ready(Some(Ok(frame))) = &polled {
                    self.1 -= frame.data_ref().map_or(0, |data| data.len() as u64);
                }
                polled
            }
            fn is_end_stream(&self) -> bool {
                self.0.is_end_stream()
            }
            fn size_hint(&self) -> SizeHint {
                SizeHint::with_exact(self.1)
            }
        }
        let mut truncated = CheckedBody::new(
            KnownLength(
                ScriptedBody {
                    ends_cleanly: false,
                    ..script(&["ab", "c"])
                },
                3,
            ),
            Version::HTTP_2,
        );
        assert_eq!(
            truncated
                .frame()
                .await
                .unwrap()
                .unwrap()
                .into_data()
                .unwrap(),
            "ab"
        );
        assert!(
            truncated.frame().await.unwrap().is_err(),
            "the upstream must not see the third byte"
        );
        let complete = CheckedBody::new(KnownLength(script(&["ab", "c"]), 3), Version::HTTP_2);
        assert_eq!(complete.collect().await.unwrap().to_bytes(), "abc");
    }

    async fn buffer_response<B>(
        body: B,
        limit: u64,
        memory: &MemoryBudget,
    ) -> (Result<(), NotStored>, ResponseBuffer<B>)
    where
        B: http_body::Body<Data = Bytes, Error = BoxError> + Unpin,
    {
        let mut buffer = ResponseBuffer::new(body, limit, memory);
        (buffer.read_to_end(SECOND).await, buffer)
    }

    async fn describe_buffered(body: ScriptedBody, limit: u64, memory: u64) -> String {
        let (end, mut buffer) = buffer_response(body, limit, &MemoryBudget::new(memory)).await;
        let bytes = buffer.take_bytes();
        match end {
            Ok(()) => format!("whole {} {}", bytes.escape_ascii(), buffer.trailers.len()),
            Err(NotStored::TooLarge) => {
                let rest = buffer.body.collect().await.unwrap().to_bytes();
                format!(
                    "too large {} + {}",
                    bytes.escape_ascii(),
                    rest.escape_ascii()
                )
            }
            Err(reason) => reason.label().to_owned(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn response_is_complete_too_large_or_truncated() {
        let mut with_trailers = script(&["ab", "c"]);
        let mut trailers = HeaderMap::new();
        trailers.append(HeaderName::from_static("x"), HeaderValue::from_static("1"));
        trailers.append(HeaderName::from_static("x"), HeaderValue::from_static("2"));
        with_trailers
            .frames
            .push_back(Ok(Frame::trailers(trailers)));
        assert_eq!(
            describe_buffered(with_trailers, 3, 100).await,
            "whole abc 2"
        );
        assert_eq!(
            describe_buffered(script(&["ab", "cd", "ef"]), 3, 100).await,
            "too large abcd + ef"
        );
        assert_eq!(
            describe_buffered(script(&["ab", "cd", "ef"]), 100, 3).await,
            "whole abcdef 0",
            "small responses may exceed the budget"
        );
        assert_eq!(
            describe_buffered(
                ScriptedBody {
                    stalls: true,
                    ..script(&["ab"])
                },
                3,
                100
            )
            .await,
            "broken"
        );
        let mut broken = script(&["ab"]);
        broken.frames.push_back(Err("reset"));
        assert_eq!(describe_buffered(broken, 3, 100).await, "broken");
    }

    #[tokio::test(start_paused = true)]
    async fn only_small_responses_may_exceed_budget() {
        let memory = MemoryBudget::new(100);
        let mut upload = memory.reserve();
        assert!(upload.grow(100));
        let small = buffer_response(script(&["ab", "cd"]), 1 << 20, &memory).await;
        assert_eq!(small.0, Ok(()));
        assert!(
            !memory.reserve().grow(1),
            "an exceeded budget must reject new bodies"
        );
        let chunk: &'static str = "x".repeat(SMALL_RESPONSE_BYTES as usize / 2 + 1).leak();
        let large = buffer_response(script(&[chunk, chunk]), 1 << 20, &memory).await;
        assert_eq!(large.0, Err(NotStored::TooLarge));
        drop((small, large, upload));
        assert!(
            memory.reserve().grow(100),
            "all reservations must be released"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn announced_response_length_is_counted_when_it_is_allocated() {
        struct Announcing(ScriptedBody);
        impl http_body::Body for Announcing {
            type Data = Bytes;
            type Error = BoxError;

            fn poll_frame(
                mut self: Pin<&mut Self>,
                cx: &mut Context<'_>,
            ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
                Pin::new(&mut self.0).poll_frame(cx)
            }

            fn size_hint(&self) -> SizeHint {
                SizeHint::with_exact(900_000)
            }
        }
        let body = || {
            Announcing(ScriptedBody {
                stalls: true,
                ..script(&["ab"])
            })
        };
        let memory = MemoryBudget::new(1 << 20);
        let mut first = std::pin::pin!(buffer_response(body(), 1 << 20, &memory));
        assert!(poll_immediate(&mut first).await.is_none());
        assert_eq!(memory.usage().0, 900_002);
        assert_eq!(
            buffer_response(body(), 1 << 20, &memory).await.0,
            Err(NotStored::TooLarge)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn drain_is_bounded_in_size_and_time() {
        assert!(drain(script(&["ab"])).await);
        assert!(
            !drain(ScriptedBody {
                stalls: true,
                ..script(&["ab"])
            })
            .await
        );
        let sent = Arc::new(AtomicU32::new(0));
        let counted = Arc::clone(&sent);
        let endless = StreamBody::new(futures_util::stream::repeat_with(move || {
            counted.fetch_add(1, Relaxed);
            Ok(Frame::data(Bytes::from(vec![0; 64 * 1024])))
        }));
        assert!(!drain(endless).await);
        assert_eq!(
            sent.load(Relaxed),
            5,
            "draining must stop at the first chunk past 256 KiB"
        );
    }

    #[test]
    fn trailer_names_are_deduplicated() {
        let trailers: HeaderList = [("a", "1"), ("b", "2"), ("a", "3")]
            .map(|(name, value)| {
                (
                    HeaderName::from_static(name),
                    HeaderValue::from_static(value),
                )
            })
            .to_vec();
        assert_eq!(trailer_names(&trailers).unwrap(), "a, b");
        assert!(trailer_names(&HeaderList::new()).is_none());
    }

    #[test]
    fn expect_header_is_parsed_as_list() {
        let expects = |lines: &[&'static str]| {
            let lines = lines
                .iter()
                .map(|line| (header::EXPECT, HeaderValue::from_static(line)));
            expects_continue(&lines.fold(HeaderMap::new(), |mut headers, (name, value)| {
                headers.append(name, value);
                headers
            }))
        };
        for lines in [
            &["100-Continue"][..],
            &["x, 100-continue"],
            &["100-continue ,x"],
            &["x", "100-continue"],
        ] {
            assert!(expects(lines), "{lines:?}");
        }
        for lines in [&[][..], &["x"], &["100-continued"], &["x 100-continue"]] {
            assert!(!expects(lines), "{lines:?}");
        }
    }
}
