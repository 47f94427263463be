//! Accumulates a request body, and charges the memory that the upload really uses to the budget.

use bytes::Bytes;
use tokio::time::Instant;

use crate::runtime::memory_budget::{MemoryBudget, Reservation};

/// A body is kept in blocks of this size, because a growing buffer wastes up to half of its capacity. Starting a block
/// counts as progress, so sending single bytes does not protect an upload from being shed.
const BLOCK_BYTES: usize = 16 << 10;
/// The state of a connection and its request (measured at 21 KiB), the unused part of the last block, and a margin for
/// the allocator.
const FIXED_OVERHEAD: usize = 48 << 10;
/// The tasks, buffers and store commands of a running request. One HTTP/2 connection can start 200 requests at once.
const RUNNING_OVERHEAD: usize = 32 << 10;
/// hyper's read buffer grows with the input, up to twice the default `server.max_header_bytes`.
const MAX_READ_BUFFER: usize = 128 << 10;
/// A head keeps the buffer that it was read or decompressed into allocated, which is up to this many times its size.
const HEAD_BUFFER_FACTOR: usize = 3;
/// The framing of one chunk, which also passes through the read buffer.
const FRAMING_BYTES: usize = 16;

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

    /// Appends a chunk. Returns `false` if the budget has no room for a body that arrives in several parts.
    pub(super) fn push(&mut self, chunk: Bytes, is_last: bool) -> bool {
        self.length += chunk.len();
        self.chunks += 1;
        if is_last && self.chunks == 1 {
            self.whole = Some(chunk);
            return true;
        }
        if !self.reserve_with_overhead() {
            return false;
        }
        let mut rest = &chunk[..];
        while !rest.is_empty() {
            if let Some(block) = self.blocks.last_mut().filter(|block| block.len() < BLOCK_BYTES) {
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

    /// Waits for `input`. Returns `None` if the budget has no room for the upload, or sheds it in the meantime.
    pub(super) async fn wait<F: Future>(mut self, input: F) -> Option<(Self, F::Output)> {
        if !self.reserve_with_overhead() {
            return None;
        }
        let waiting =
            self.memory.wait_for_upload((self.blocks, self.reservation), self.length, self.last_progress, input);
        let ((blocks, reservation), output) = waiting.await?;
        Some((Self { blocks, reservation, ..self }, output))
    }

    /// Returns the body, or `None` if the budget has no room to run the request. An upload's overhead stays reserved
    /// with the body, because the connection keeps its buffers.
    pub(super) fn finish(self) -> Option<Bytes> {
        let Self { memory, mut reservation, whole, blocks, length, head_memory, .. } = self;
        let fits = reservation.ensure_for_request(length + memory.cap_overhead(RUNNING_OVERHEAD + head_memory), length);
        fits.then(|| reservation.attach_to(whole.unwrap_or_else(|| blocks.concat().into())))
    }

    fn reserve_with_overhead(&mut self) -> bool {
        let read_buffer = (2 * (self.length + self.chunks * FRAMING_BYTES)).min(MAX_READ_BUFFER);
        let overhead = FIXED_OVERHEAD + self.head_memory + read_buffer;
        self.reservation.ensure_for_request(self.length + self.memory.cap_overhead(overhead), self.length)
    }
}
