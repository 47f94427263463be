//! Accumulates an upstream response body within a size limit and the memory budget.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;

use super::{BoxError, MemoryBudget, Reservation};
use crate::idempotency::{HeaderList, NotStored};

/// What has been read of a response body.
pub(crate) enum Buffered<B> {
    Complete {
        bytes: Bytes,
        trailers: HeaderList,
        reservation: Reservation,
    },
    /// The body is too large, or its reader stopped waiting. `prefix` has been read and `rest` has not.
    Partial {
        prefix: Bytes,
        rest: B,
        reason: NotStored,
        reservation: Reservation,
    },
    /// The body failed or stalled before its end.
    Truncated,
}

/// Buffers a response body of up to `limit` bytes. A gap of `stall_timeout` between frames counts as truncation.
pub(crate) async fn buffer_response<B>(
    body: B,
    limit: u64,
    stall_timeout: Duration,
    memory: &MemoryBudget,
) -> Buffered<B>
where
    B: http_body::Body<Data = Bytes, Error = BoxError> + Unpin,
{
    let mut buffer = ResponseBuffer::new(Vec::new(), body, limit, memory.reserve());
    let end = buffer.read_to_end(stall_timeout).await;
    buffer.finish(end)
}

/// A response body that is being read. Its futures can be cancelled without losing data.
pub(crate) struct ResponseBuffer<B> {
    /// Even a single chunk is copied, because it would keep the upstream connection's whole read buffer allocated.
    bytes: Vec<u8>,
    trailers: HeaderList,
    body: B,
    limit: u64,
    reservation: Reservation,
}

impl<B: http_body::Body<Data = Bytes, Error = BoxError> + Unpin> ResponseBuffer<B> {
    /// Continues after `prefix`, which `reservation` must cover. `limit` is in bytes.
    pub(crate) fn new(prefix: Vec<u8>, body: B, limit: u64, reservation: Reservation) -> Self {
        Self { bytes: prefix, trailers: HeaderList::new(), body, limit, reservation }
    }

    /// Returns the bytes read so far, except for one that would complete `Content-Length` and thereby the message.
    pub(crate) fn before_end(&self) -> &[u8] {
        let has_last_byte = self.body.size_hint().exact() == Some(0);
        &self.bytes[..self.bytes.len().saturating_sub(has_last_byte.into())]
    }

    /// Reads until the body ends or cannot be stored. A gap of `stall_timeout` between frames counts as truncation.
    pub(crate) async fn read_to_end(&mut self, stall_timeout: Duration) -> Result<(), NotStored> {
        if self.body.size_hint().lower() > self.limit {
            return Err(NotStored::TooLarge);
        }
        while tokio::time::timeout(stall_timeout, self.read_frame()).await.map_err(|_| NotStored::Broken)?? {}
        Ok(())
    }

    /// Reads one frame, and returns whether more may follow.
    pub(crate) async fn read_frame(&mut self) -> Result<bool, NotStored> {
        let Some(frame) = self.body.frame().await else { return Ok(false) };
        match frame.map_err(|_| NotStored::Broken)?.into_data() {
            Ok(data) => {
                // An announced length is allocated at once, so it is also counted at once.
                let remaining = self.body.size_hint().exact().map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
                let length = (self.bytes.len() + data.len()).saturating_add(remaining.unwrap_or(0));
                let fits = length as u64 <= self.limit && self.reservation.ensure_for_response(length);
                if fits && remaining.is_some() {
                    // If the allocation fails, the buffer grows as the data arrives.
                    let _ = self.bytes.try_reserve_exact(length - self.bytes.len());
                }
                self.bytes.extend_from_slice(&data);
                if !fits {
                    return Err(NotStored::TooLarge);
                }
            }
            Err(frame) => {
                if let Ok(map) = frame.into_trailers() {
                    self.trailers.extend(map.iter().map(|(name, value)| (name.clone(), value.clone())));
                }
            }
        }
        // Polling once more for the end could wait, which would register the callers' timers.
        Ok(!self.body.is_end_stream())
    }

    /// Returns what has been read. `end` is why reading stopped.
    pub(crate) fn finish(self, end: Result<(), NotStored>) -> Buffered<B> {
        let Self { bytes, trailers, body, reservation, .. } = self;
        match end {
            Err(NotStored::Broken) => Buffered::Truncated,
            // Trailers are the last frame.
            Err(reason) if trailers.is_empty() => {
                Buffered::Partial { prefix: without_spare_capacity(bytes), rest: body, reason, reservation }
            }
            Ok(()) | Err(_) => Buffered::Complete { bytes: without_spare_capacity(bytes), trailers, reservation },
        }
    }
}

/// The budget counts only a buffer's length. This copies because `shrink_to_fit` lets the allocator keep the excess.
fn without_spare_capacity(buffer: Vec<u8>) -> Bytes {
    if buffer.len() == buffer.capacity() { buffer.into() } else { Bytes::copy_from_slice(&buffer) }
}
