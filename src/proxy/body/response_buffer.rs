//! Reads an upstream's response body into memory, within a size limit and the memory budget.
//!
//! A *small* response, of up to 64 KiB, is buffered even if the budget is exhausted.

use std::{mem, time::Duration};

use bytes::Bytes;
use http_body::Frame;
use http_body_util::BodyExt;
use oncegate_core::idempotency::{HeaderList, NotStored};
use tokio::time::timeout;

use crate::{
    BoxError,
    runtime::memory_budget::{MemoryBudget, MemoryNeed, Reservation, SMALL_RESPONSE_BYTES},
    telemetry::log::with_sources,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BodyState {
    Open,
    Ended,
}

/// A response body that is being read. Its futures can be cancelled without losing data.
pub(crate) struct ResponseBuffer<B> {
    /// The data that has been read. Even a single chunk is copied, because it would keep the
    /// upstream connection's whole read buffer allocated.
    bytes: Vec<u8>,
    pub(crate) trailers: HeaderList,
    pub(crate) body: B,
    pub(crate) reservation: Reservation,
    limit: u64,
    /// Why the body is [`NotStored::Broken`].
    error: Option<BoxError>,
}

impl<B: http_body::Body<Data = Bytes, Error = BoxError> + Unpin> ResponseBuffer<B> {
    pub(crate) fn new(body: B, limit: u64, memory: &MemoryBudget) -> Self {
        Self {
            bytes: Vec::new(),
            trailers: HeaderList::new(),
            body,
            reservation: memory.reserve(),
            limit,
            error: None,
        }
    }

    /// Reads until the body ends.
    ///
    /// # Errors
    /// Fails like [`Self::read_frame`]. A gap of `stall_timeout` between frames also counts as
    /// [`NotStored::Broken`].
    pub(crate) async fn read_to_end(&mut self, stall_timeout: Duration) -> Result<(), NotStored> {
        if self.body.size_hint().lower() > self.limit {
            return Err(NotStored::TooLarge);
        }

        loop {
            let state = match timeout(stall_timeout, self.read_frame()).await {
                Ok(read) => read?,
                Err(_elapsed) => return Err(self.fail("no data within response_timeout")),
            };
            if state == BodyState::Ended {
                return Ok(());
            }
        }
    }

    /// Reads one frame.
    ///
    /// # Errors
    /// Returns [`NotStored::TooLarge`] if the body exceeds the limit or the memory budget, and
    /// [`NotStored::Broken`] if it is truncated.
    pub(crate) async fn read_frame(&mut self) -> Result<BodyState, NotStored> {
        let frame = match self.body.frame().await {
            Some(Ok(frame)) => frame,
            Some(Err(error)) => return Err(self.fail(error)),
            None => return Ok(BodyState::Ended),
        };

        match frame.into_data() {
            Ok(data) => self.append_data(&data)?,
            Err(frame) => self.append_trailers(&frame),
        }

        // If the end is already known, it is reported with the last frame. Another poll for it
        // might be pending at first, and so register a timer for each timeout around this call.
        if self.body.is_end_stream() {
            Ok(BodyState::Ended)
        } else {
            Ok(BodyState::Open)
        }
    }

    /// Keeps `error` for [`Self::describe_error`], and returns [`NotStored::Broken`].
    pub(crate) fn fail(&mut self, error: impl Into<BoxError>) -> NotStored {
        self.error = Some(error.into());
        NotStored::Broken
    }

    /// Returns why a body was not read to its end, although it was not too large.
    pub(crate) fn describe_error(&self) -> String {
        match &self.error {
            Some(error) => with_sources(&**error),
            None => "max_execution or shutdown_grace has passed".to_owned(),
        }
    }

    /// Appends `data`. It is kept even if it does not fit, because the response may still be
    /// streamed to the client.
    fn append_data(&mut self, data: &[u8]) -> Result<(), NotStored> {
        // If the length is announced, the whole body is allocated at once, and so counted at once.
        let announced_rest = self.body.size_hint().exact();
        let rest_bytes = usize::try_from(announced_rest.unwrap_or(0)).unwrap_or(usize::MAX);
        let total_bytes = (self.bytes.len() + data.len()).saturating_add(rest_bytes);

        let fits = self.reserve_in_budget(total_bytes);
        if fits && announced_rest.is_some() {
            // If the allocation fails, the buffer grows as the data arrives.
            let _ = self.bytes.try_reserve_exact(total_bytes - self.bytes.len());
        }
        self.bytes.extend_from_slice(data);

        if fits {
            Ok(())
        } else {
            Err(NotStored::TooLarge)
        }
    }

    /// Reserves memory for a body of `total_bytes`. Returns `false` if that exceeds the limit or
    /// the budget.
    fn reserve_in_budget(&mut self, total_bytes: usize) -> bool {
        if total_bytes as u64 > self.limit {
            return false;
        }
        self.reservation.cover(MemoryNeed::UpstreamResponse {
            body_length: total_bytes,
        })
    }

    fn append_trailers(&mut self, frame: &Frame<Bytes>) {
        if let Some(trailers) = frame.trailers_ref() {
            for (name, value) in trailers {
                self.trailers.push((name.clone(), value.clone()));
            }
        }
    }

    /// Reserves the size of a small response in advance.
    ///
    /// The budget never rejects a small response. Thousands of slow ones can be open while they are
    /// still nearly empty, and together they could later grow far beyond the budget. Counting their
    /// size now makes the budget reject new requests in time.
    pub(crate) fn reserve_for_slow_body(&mut self) {
        let bytes = usize::try_from(self.limit.min(SMALL_RESPONSE_BYTES)).unwrap_or_default();

        // The result is ignored, because a reservation of this size always succeeds.
        self.reservation
            .cover(MemoryNeed::UpstreamResponse { body_length: bytes });
    }

    /// Returns the bytes read so far, but withholds the last byte of a `Content-Length` body, which
    /// ends the message.
    pub(crate) fn before_end(&self) -> &[u8] {
        let has_last_byte = self.body.size_hint().exact() == Some(0);
        if has_last_byte && let Some((_last, others)) = self.bytes.split_last() {
            return others;
        }
        &self.bytes
    }

    /// Removes and returns the bytes read so far. The result has no spare capacity, because the
    /// budget does not count that.
    pub(crate) fn take_bytes(&mut self) -> Bytes {
        let bytes = mem::take(&mut self.bytes);
        if bytes.len() == bytes.capacity() {
            bytes.into()
        } else {
            // `shrink_to_fit` would let the allocator keep the excess.
            Bytes::copy_from_slice(&bytes)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::future::poll_immediate;
    use http::{HeaderMap, HeaderValue};

    use super::*;
    use crate::proxy::body::samples::ScriptedBody;

    const STALL_TIMEOUT: Duration = Duration::from_secs(1);
    const MIB: u64 = 1 << 20;

    #[tokio::test(start_paused = true)]
    async fn response_is_complete_too_large_or_truncated() {
        let memory = MemoryBudget::new(100);
        let limited_to_3_bytes = |body| ResponseBuffer::new(body, 3, &memory);

        let mut trailers = HeaderMap::new();
        trailers.append("x", HeaderValue::from_static("1"));
        trailers.append("x", HeaderValue::from_static("2"));
        let body = ScriptedBody::new(&["ab", "c"]).then_trailers(trailers);
        let mut complete = limited_to_3_bytes(body);
        assert_eq!(complete.read_to_end(STALL_TIMEOUT).await, Ok(()));
        assert_eq!(complete.take_bytes(), "abc");
        assert_eq!(complete.trailers.len(), 2);

        let mut too_large = limited_to_3_bytes(ScriptedBody::new(&["ab", "cd", "ef"]));
        let end = too_large.read_to_end(STALL_TIMEOUT).await;
        assert_eq!(end, Err(NotStored::TooLarge));
        assert_eq!(too_large.take_bytes(), "abcd");
        assert_eq!(too_large.body.collect().await.unwrap().to_bytes(), "ef");

        let mut stalled = limited_to_3_bytes(ScriptedBody::new(&["ab"]).then_stall());
        let end = stalled.read_to_end(STALL_TIMEOUT).await;
        assert_eq!(end, Err(NotStored::Broken));

        let mut failed = limited_to_3_bytes(ScriptedBody::new(&["ab"]).then_error());
        let end = failed.read_to_end(STALL_TIMEOUT).await;
        assert_eq!(end, Err(NotStored::Broken));
    }

    #[tokio::test(start_paused = true)]
    async fn small_response_is_complete_although_it_exceeds_budget() {
        let memory = MemoryBudget::new(3);
        let mut buffer = ResponseBuffer::new(ScriptedBody::new(&["ab", "cd", "ef"]), 100, &memory);

        assert_eq!(buffer.read_to_end(STALL_TIMEOUT).await, Ok(()));
        assert_eq!(buffer.take_bytes(), "abcdef");
        assert!(buffer.trailers.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn only_small_responses_may_exceed_budget() {
        let memory = MemoryBudget::new(100);
        let mut upload = memory.reserve();
        assert!(upload.grow_or_shed(100));

        let mut small = ResponseBuffer::new(ScriptedBody::new(&["ab", "cd"]), MIB, &memory);
        assert_eq!(small.read_to_end(STALL_TIMEOUT).await, Ok(()));
        assert!(
            !memory.reserve().grow_or_shed(1),
            "an exceeded budget must reject new bodies"
        );

        let chunk = "x".repeat(SMALL_RESPONSE_BYTES as usize / 2 + 1);
        let mut large = ResponseBuffer::new(ScriptedBody::new(&[&chunk, &chunk]), MIB, &memory);
        let end = large.read_to_end(STALL_TIMEOUT).await;
        assert_eq!(end, Err(NotStored::TooLarge));

        drop((small, large, upload));
        assert!(
            memory.reserve().grow_or_shed(100),
            "all reservations must be released"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn announced_response_length_is_counted_when_it_is_allocated() {
        const LENGTH: u64 = 900_002;
        let memory = MemoryBudget::new(MIB);
        let stalled_response = || {
            let body = ScriptedBody::new(&["ab"]).with_length(LENGTH).then_stall();
            ResponseBuffer::new(body, MIB, &memory)
        };

        let mut first = stalled_response();
        let mut reading = pin!(first.read_to_end(STALL_TIMEOUT));
        assert!(poll_immediate(&mut reading).await.is_none());
        assert_eq!(memory.used_bytes(), LENGTH);

        let second_end = stalled_response().read_to_end(STALL_TIMEOUT).await;
        assert_eq!(second_end, Err(NotStored::TooLarge));
    }
}
