//! Accumulates an upstream response body within a size limit and the memory budget.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;

use super::{BoxError, MemoryBudget, Reservation};
use crate::idempotency::{HeaderList, NotStored};

/// A response body that is being read. Its futures can be cancelled without losing data.
pub(crate) struct ResponseBuffer<B> {
    /// Even a single chunk is copied, because it would keep the upstream connection's whole read buffer allocated.
    bytes: Vec<u8>,
    pub(crate) trailers: HeaderList,
    /// The part that has not been read.
    pub(crate) body: B,
    pub(crate) reservation: Reservation,
    limit: u64,
}

impl<B: http_body::Body<Data = Bytes, Error = BoxError> + Unpin> ResponseBuffer<B> {
    /// Prepares to read up to `limit` bytes.
    pub(crate) fn new(body: B, limit: u64, memory: &MemoryBudget) -> Self {
        Self { bytes: Vec::new(), trailers: HeaderList::new(), body, reservation: memory.reserve(), limit }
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

    /// Removes the bytes read so far, without spare capacity, which the budget does not count.
    pub(crate) fn take_bytes(&mut self) -> Bytes {
        let bytes = std::mem::take(&mut self.bytes);
        // `shrink_to_fit` would let the allocator keep the excess.
        if bytes.len() == bytes.capacity() { bytes.into() } else { Bytes::copy_from_slice(&bytes) }
    }
}
