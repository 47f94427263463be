//! Estimates a request's *overhead*: the memory, in bytes, that the request and its connection use
//! besides the body.

/// The fixed overhead while the body is arriving: the state of the connection and request (measured
/// at 21 KiB), the unused part of the body's last 16 KiB block, and a margin for the allocator.
const UPLOAD_OVERHEAD: usize = 48 << 10;

/// The fixed overhead once the body is complete: the request's tasks, buffers and store commands.
/// It must be counted although connections are limited, because one HTTP/2 connection can start 200
/// requests.
pub(super) const RUNNING_OVERHEAD: usize = 32 << 10;

/// hyper's read buffer grows with the input, up to twice the default `server.max_header_bytes`.
const MAX_READ_BUFFER: usize = 128 << 10;

/// A request head keeps alive the buffer that it was read or decompressed into. That buffer is up
/// to this many times as large as the head.
pub(super) const HEAD_BUFFER_FACTOR: usize = 3;

/// The framing of one chunk, which also passes through the read buffer.
const FRAMING_BYTES: usize = 16;

/// Returns the overhead of a request whose body is still arriving. Its head has `head_bytes`, and
/// `body_bytes` have arrived so far, in `chunk_count` chunks.
pub(super) fn while_uploading(head_bytes: usize, body_bytes: usize, chunk_count: usize) -> usize {
    let received_bytes = body_bytes + chunk_count * FRAMING_BYTES;

    // The read buffer is estimated at twice the input so far, up to its maximum size.
    let read_buffer = (2 * received_bytes).min(MAX_READ_BUFFER);
    UPLOAD_OVERHEAD + HEAD_BUFFER_FACTOR * head_bytes + read_buffer
}

/// Returns the overhead of a request whose body is complete, and whose head has `head_bytes`.
pub(super) fn while_running(head_bytes: usize) -> usize {
    RUNNING_OVERHEAD + HEAD_BUFFER_FACTOR * head_bytes
}
