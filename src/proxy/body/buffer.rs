//! Accumulates request and response bodies, and charges the memory that they really use to the
//! budget.
//!
//! When the budget is short of memory, it can *shed* an unfinished upload: it frees the data, and
//! the request fails.

use std::{mem, time::Duration};

use bytes::Bytes;
use http_body_util::BodyExt;
use oncegate_core::idempotency::{HeaderList, NotStored};
use tokio::time::Instant;

use crate::{
    BoxError,
    runtime::{
        blocking,
        memory_budget::{MemoryBudget, Reservation, SMALL_RESPONSE_BYTES},
    },
};

/// A body is kept in blocks of this size, because a growing buffer wastes up to half of its
/// capacity. Starting a block counts as progress, so sending single bytes does not protect an
/// upload from being shed.
const BLOCK_BYTES: usize = 16 << 10;
/// The state of a connection and its request (measured at 21 KiB), the unused part of the last
/// block, and a margin for the allocator.
const FIXED_OVERHEAD: usize = 48 << 10;
/// The tasks, buffers and store commands of a running request. One HTTP/2 connection can start 200
/// requests at once.
const RUNNING_OVERHEAD: usize = 32 << 10;
/// hyper's read buffer grows with the input, up to twice the default `server.max_header_bytes`.
const MAX_READ_BUFFER: usize = 128 << 10;
/// A head keeps the buffer that it was read or decompressed into allocated, which is up to this
/// many times its size.
const HEAD_BUFFER_FACTOR: usize = 3;
/// The framing of one chunk, which also passes through the read buffer.
const FRAMING_BYTES: usize = 16;

/// A request body that is being read. Its reservation covers the body and an estimate of the
/// connection's buffers.
pub(super) struct RequestBuffer<'a> {
    memory: &'a MemoryBudget,
    reservation: Reservation,
    /// A body that arrived as one chunk, which is not copied.
    whole: Option<Bytes>,
    blocks: Vec<Vec<u8>>,
    length: usize,
    chunks: usize,
    head_memory: usize,
    last_progress: Instant,
}

impl<'a> RequestBuffer<'a> {
    pub(super) fn new(memory: &'a MemoryBudget, head_bytes: usize, now: Instant) -> Self {
        let reservation = memory.reserve();
        Self {
            memory,
            reservation,
            whole: None,
            blocks: Vec::new(),
            length: 0,
            chunks: 0,
            head_memory: HEAD_BUFFER_FACTOR * head_bytes,
            last_progress: now,
        }
    }

    pub(super) fn length(&self) -> u64 {
        self.length as u64
    }

    /// Appends a chunk of `body`. Returns `false` if the budget has no room for a body that arrives
    /// in several parts.
    pub(super) fn push(&mut self, chunk: Bytes, body: &impl http_body::Body) -> bool {
        self.length += chunk.len();
        self.chunks += 1;
        if self.chunks == 1 && body.is_end_stream() {
            self.whole = Some(chunk);
            return true;
        }
        if !self.reserve_with_overhead() {
            return false;
        }
        let mut rest = &chunk[..];
        while !rest.is_empty() {
            if let Some(block) = self
                .blocks
                .last_mut()
                .filter(|block| block.len() < BLOCK_BYTES)
            {
                let (part, remaining) = rest.split_at(rest.len().min(BLOCK_BYTES - block.len()));
                block.extend_from_slice(part);
                rest = remaining;
            } else {
                self.blocks.push(Vec::with_capacity(BLOCK_BYTES));
                self.last_progress = Instant::now();
            }
        }
        true
    }

    /// Waits for `input`, and lends the blocks to the budget meanwhile, so that it can shed the
    /// upload by freeing them. Returns `None` if the budget has no room for the upload, or sheds
    /// it. The buffer is then unusable.
    pub(super) async fn lend_during<F: Future>(&mut self, input: F) -> Option<F::Output> {
        if !self.reserve_with_overhead() {
            return None;
        }
        let lent = (
            mem::take(&mut self.blocks),
            mem::replace(&mut self.reservation, self.memory.reserve()),
        );
        let (returned, output) = self
            .memory
            .wait_for_upload(lent, self.length, self.last_progress, input)
            .await?;
        (self.blocks, self.reservation) = returned;
        Some(output)
    }

    /// Returns the body, or `None` if the budget has no room to run the request. An upload's
    /// overhead stays reserved with the body, because the connection keeps its buffers.
    pub(super) async fn finish(self) -> Option<Bytes> {
        let Self {
            memory,
            mut reservation,
            whole,
            blocks,
            length,
            head_memory,
            ..
        } = self;
        let total_bytes = length + memory.cap_overhead(RUNNING_OVERHEAD + head_memory);
        // The body's `length` selects the share of the budget that the request may use.
        if !reservation.ensure_for_request(total_bytes, length) {
            return None;
        }
        if let Some(whole) = whole {
            return Some(reservation.attach_to(whole));
        }
        // Joining the blocks of a large body takes about as long as hashing it, and briefly doubles
        // its memory.
        let join = move || reservation.attach_to(blocks.concat().into());
        Box::pin(blocking::run_for_body(length, join)).await.ok()
    }

    fn reserve_with_overhead(&mut self) -> bool {
        let read_buffer = (2 * (self.length + self.chunks * FRAMING_BYTES)).min(MAX_READ_BUFFER);
        let overhead = FIXED_OVERHEAD + self.head_memory + read_buffer;
        self.reservation.ensure_for_request(
            self.length + self.memory.cap_overhead(overhead),
            self.length,
        )
    }
}

/// A response body that is being read. Its futures can be cancelled without losing data.
pub(crate) struct ResponseBuffer<B> {
    /// Even a single chunk is copied, because it would keep the upstream connection's whole read
    /// buffer allocated.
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
        Self {
            bytes: Vec::new(),
            trailers: HeaderList::new(),
            body,
            reservation: memory.reserve(),
            limit,
        }
    }

    /// Reserves the size of a small response in advance. Such a response may exceed the budget, and
    /// thousands of slow ones can be open, so new requests must be rejected before they have grown.
    pub(crate) fn reserve_for_slow_body(&mut self) {
        self.reservation.ensure_for_response(
            usize::try_from(self.limit.min(SMALL_RESPONSE_BYTES)).unwrap_or_default(),
        );
    }

    /// Returns the bytes read so far, but withholds the last byte of a `Content-Length` body, which
    /// ends the message.
    pub(crate) fn before_end(&self) -> &[u8] {
        let has_last_byte = self.body.size_hint().exact() == Some(0);
        &self.bytes[..self.bytes.len().saturating_sub(has_last_byte.into())]
    }

    /// Reads until the body ends or cannot be stored. A gap of `stall_timeout` between frames
    /// counts as truncation.
    pub(crate) async fn read_to_end(&mut self, stall_timeout: Duration) -> Result<(), NotStored> {
        if self.body.size_hint().lower() > self.limit {
            return Err(NotStored::TooLarge);
        }
        let mut has_more = true;
        while has_more {
            has_more = tokio::time::timeout(stall_timeout, self.read_frame())
                .await
                .map_err(|_| NotStored::Broken)??;
        }
        Ok(())
    }

    /// Reads one frame, and returns whether more may follow.
    pub(crate) async fn read_frame(&mut self) -> Result<bool, NotStored> {
        let Some(frame) = self.body.frame().await else {
            return Ok(false);
        };
        match frame.map_err(|_| NotStored::Broken)?.into_data() {
            Ok(data) => {
                // An announced length is allocated at once, so it is also counted at once.
                let remaining = self
                    .body
                    .size_hint()
                    .exact()
                    .map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
                let length = (self.bytes.len() + data.len()).saturating_add(remaining.unwrap_or(0));
                let fits =
                    length as u64 <= self.limit && self.reservation.ensure_for_response(length);
                if fits && remaining.is_some() {
                    // If the allocation fails, the buffer grows as the data arrives.
                    let _ = self.bytes.try_reserve_exact(length - self.bytes.len());
                }
                // Keep the data even if it does not fit, because the response may still be streamed
                // to the client.
                self.bytes.extend_from_slice(&data);
                if !fits {
                    return Err(NotStored::TooLarge);
                }
            }
            Err(frame) => {
                if let Ok(map) = frame.into_trailers() {
                    self.trailers.extend(
                        map.iter()
                            .map(|(name, value)| (name.clone(), value.clone())),
                    );
                }
            }
        }
        // Polling once more for the end could wait, which would register the callers' timers.
        Ok(!self.body.is_end_stream())
    }

    /// Removes the bytes read so far, without spare capacity, which the budget does not count.
    pub(crate) fn take_bytes(&mut self) -> Bytes {
        let bytes = mem::take(&mut self.bytes);
        // `shrink_to_fit` would let the allocator keep the excess.
        if bytes.len() == bytes.capacity() {
            bytes.into()
        } else {
            Bytes::copy_from_slice(&bytes)
        }
    }
}
