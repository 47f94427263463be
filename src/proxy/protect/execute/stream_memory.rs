//! Estimates the memory that a streamed response holds while its client is not reading.
//!
//! The estimate is attached to the response as an extension. `server` uses it for shedding, which
//! drops unread responses to keep within `limits.body_memory`.

use crate::proxy::body::{SEND_BUFFER_BYTES, StreamingMemory};

/// An estimate of how much is read from the upstream after the client has stopped reading: three of
/// hyper's read buffers, which `upstream` keeps from growing beyond 64 KiB.
const READ_AHEAD_BYTES: usize = 3 * 64 * 1024;

/// The buffers towards the client and from the upstream, which the memory budget does not count.
const BUFFER_BYTES: usize = SEND_BUFFER_BYTES + READ_AHEAD_BYTES;

/// Returns the estimate for a response that is recorded for replay. The recording counts against
/// the memory budget, and can grow to `max_recording_bytes`.
pub(super) fn of_recorded_body(max_recording_bytes: usize) -> StreamingMemory {
    StreamingMemory {
        reserved: max_recording_bytes,
        buffers: BUFFER_BYTES,
    }
}

/// Returns the estimate for a response whose body is only forwarded. What was buffered earlier is
/// left out, because those bytes carry their own reservation in the memory budget.
pub(super) fn of_forwarded_body() -> StreamingMemory {
    StreamingMemory {
        reserved: 0,
        buffers: BUFFER_BYTES,
    }
}
