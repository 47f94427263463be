//! Creates the backlogs of one response. A *backlog* is data that has been passed to hyper but not
//! written to the socket. Each piece of that data keeps its backlog alive.
//!
//! A response gets a new backlog whenever hyper takes data and all earlier data has been sent. A
//! response that only waits for the upstream thus has none, and the memory budget cannot abort it.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use http::Response;

use super::{Backlog, Backlogs};
use crate::{
    proxy::body::{Body, StreamingMemory, header_bytes},
    runtime::memory_budget::{ResponseMemory, with_guard},
    server::stall_timeout::StreamProgress,
};

/// The estimated bytes for an HTTP/1 connection's state and buffers, including 64 KiB of TLS
/// output.
const CONNECTION_OVERHEAD: usize = 128 << 10;
/// The estimated bytes for an HTTP/2 stream's task and state, and for the unused part of the buffer
/// that its body was read into.
const STREAM_OVERHEAD: usize = 16 << 10;

/// Ties the data of one response to its backlog.
pub(in crate::server) struct BacklogTracker {
    backlogs: Arc<Backlogs>,
    /// The response's HTTP/2 stream, or `None` on HTTP/1.
    stream: Option<Arc<StreamProgress>>,
    /// The size of the response's headers. It counts for as long as the body waits, because a
    /// stored response's headers and body share a buffer.
    head_bytes: usize,
    /// The memory that a streaming body holds to produce its next frames. Zero for other bodies.
    streaming: StreamingMemory,
    /// The latest backlog, which exists only while some of its data is unsent.
    current: Weak<Backlog>,
}

impl BacklogTracker {
    /// Starts tracking a response that the current task is about to pass to hyper.
    pub(in crate::server) fn start(backlogs: Arc<Backlogs>, response: &Response<Body>) -> Self {
        let stream = StreamProgress::current();
        let head_bytes = header_bytes(response.headers());
        let is_h2 = stream.is_some();
        if is_h2 {
            backlogs.add_head(ResponseMemory {
                reserved: 0,
                overhead: STREAM_OVERHEAD + head_bytes,
            });
        }

        // A streaming response states its memory in an extension. Without one, it counts as zero.
        let streaming = response.extensions().get().copied().unwrap_or_default();
        Self {
            backlogs,
            stream,
            head_bytes,
            streaming,
            current: Weak::new(),
        }
    }

    /// Returns `data` for passing to hyper. The result has the same bytes, and keeps the backlog
    /// alive until its last clone or slice is dropped.
    pub(in crate::server) fn track(&mut self, data: Bytes) -> Bytes {
        let backlog = match self.current.upgrade() {
            Some(backlog) => backlog,
            None => self.start_backlog(data.len()),
        };
        with_guard(data, backlog)
    }

    fn start_backlog(&mut self, first_frame_bytes: usize) -> Arc<Backlog> {
        let memory = self.backlog_memory(first_frame_bytes);
        let backlog = Backlog::new(memory, self.stream.clone());

        self.current = Arc::downgrade(&backlog);
        self.backlogs.add_data(&backlog);
        backlog
    }

    /// Returns the memory that a backlog holds, which is fixed when it starts.
    ///
    /// Only the first frame counts, because a body yields all its buffered data as one frame. Any
    /// later frames are streamed, and `self.streaming` covers their memory.
    fn backlog_memory(&self, first_frame_bytes: usize) -> ResponseMemory {
        let is_h2 = self.stream.is_some();
        let transport_overhead = if is_h2 {
            STREAM_OVERHEAD
        } else {
            CONNECTION_OVERHEAD
        };

        // The budget already counts `reserved`. It adds `overhead` if the backlog has to wait.
        ResponseMemory {
            reserved: first_frame_bytes + self.streaming.reserved,
            overhead: transport_overhead + self.head_bytes + self.streaming.buffers,
        }
    }
}
