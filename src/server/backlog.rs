//! Lets the memory budget *shed* (abort) protected responses that their clients do not read.
//!
//! A response's *backlog* is the data that has been passed to hyper but not written to the socket.
//! hyper can hold that data long after it has dropped the body, so the body cannot tell when the
//! backlog is gone. Instead, each piece of data holds an `Arc` of the [`Backlog`], and all other
//! references are weak. The `Backlog` is thus dropped with the last piece. A waiting HTTP/2
//! response head has no such data, so `Lists::heads` holds its backlog.
//!
//! A backlog goes through these steps:
//!
//! 1. The response's [`BacklogTracker`] creates it when hyper takes data and none is waiting.
//! 2. After each poll of hyper, [`Backlogs::monitor`] registers the backlogs that still exist with
//!    the memory budget. Most are gone by then, and the budget never learns of them.
//! 3. If memory is short, the budget sheds a backlog through its [`BacklogHandle`]. On HTTP/2, that
//!    resets the stream.
//! 4. If the data is still in memory then, `monitor` completes, and `listener` closes the
//!    connection.

use std::{
    collections::VecDeque,
    future::poll_fn,
    sync::{Arc, OnceLock, Weak},
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use http::Response;
use parking_lot::Mutex;
use tokio::{task::coop, time::Instant};

use super::{activity::Activity, stall_timeout::StreamProgress};
use crate::{
    proxy::{
        Proxy,
        body::{Body, StreamingMemory, header_bytes},
    },
    runtime::memory_budget::{ResponseMemory, UnreadResponse, WaitingResponse, with_guard},
    telemetry::metrics::Limit,
};

/// The number of concurrent streams, and therefore of unsent responses, on an HTTP/2 connection.
pub(super) const MAX_STREAMS: u16 = 200;
/// The state and buffers of an HTTP/1 connection, including 64 KiB of TLS output.
const CONNECTION_OVERHEAD: usize = 128 << 10;
/// The task and state of an HTTP/2 stream, and the unused part of the buffer that its body was read
/// into.
const STREAM_OVERHEAD: usize = 16 << 10;

/// The backlogs of one connection.
#[derive(Default)]
pub(super) struct Backlogs {
    lists: Mutex<Lists>,
    /// Wakes the task that polls [`Self::monitor`].
    connection_task: AtomicWaker,
}

#[derive(Default)]
struct Lists {
    /// The backlogs that were created since the connection was last polled.
    new: Vec<Weak<Backlog>>,
    /// The backlogs for the heads (status and headers) of HTTP/2 responses. Flow control does not
    /// delay them, so they wait only on a blocked socket.
    heads: VecDeque<Arc<Backlog>>,
    /// The backlogs that were shed, but may still be in memory.
    shed: Vec<Weak<Backlog>>,
}

/// The unsent data of one response. It is dropped when hyper drops the last of that data.
struct Backlog {
    /// Bytes of the response that already count against the budget.
    reserved: usize,
    /// Bytes to add to the budget while the response waits.
    overhead: usize,
    /// The HTTP/2 stream whose reset frees the backlog, or `None` if only closing the connection
    /// does.
    stream: Option<Arc<StreamProgress>>,
    /// The registration with the budget, which ends when the backlog is dropped.
    waiting: OnceLock<WaitingResponse>,
}

impl Backlogs {
    /// Reports waiting responses to the budget. Completes when only closing the connection can free
    /// a shed response.
    ///
    /// The connection's task must poll this each time after it has polled hyper.
    pub(super) async fn monitor(self: &Arc<Self>, proxy: &Arc<Proxy>, activity: &Arc<Activity>) {
        poll_fn(|cx| {
            self.connection_task.register(cx.waker());

            // tokio limits how much work a task does in one poll. If this task has reached that
            // limit, hyper may have stopped writing although the client is reading. A remaining
            // backlog then says nothing about the client, so wait for the next poll.
            // Dropping the returned guard gives back the unit of work that this check took.
            drop(ready!(coop::poll_proceed(cx)));

            // If no socket write is waiting for the client to read, the HTTP/2 heads have been
            // sent.
            if !activity.is_blocked() {
                self.lists.lock().heads.clear();
            }

            while let Some(backlog) = self.take_new() {
                self.register(&backlog, proxy, activity);
            }
            self.poll_must_close(cx)
        })
        .await;
    }

    /// Registers `backlog` with the memory budget, which may shed it from then on.
    fn register(
        self: &Arc<Self>,
        backlog: &Arc<Backlog>,
        proxy: &Arc<Proxy>,
        activity: &Arc<Activity>,
    ) {
        let handle = BacklogHandle {
            backlog: Arc::downgrade(backlog),
            backlogs: Arc::downgrade(self),
            stream: backlog.stream.clone(),
            activity: Arc::clone(activity),
            proxy: Arc::clone(proxy),
        };
        let budget = &proxy.memory;
        backlog.waiting.get_or_init(|| {
            let memory = ResponseMemory {
                reserved: backlog.reserved,
                overhead: backlog.overhead,
            };
            budget.add_waiting_response(handle, memory)
        });
    }

    /// Adds a backlog for the head of an HTTP/2 response. Keeps at most one head per possible
    /// stream.
    fn add_head(&self, bytes: usize) {
        let backlog = Arc::new(Backlog {
            reserved: 0,
            overhead: STREAM_OVERHEAD + bytes,
            stream: None,
            waiting: OnceLock::new(),
        });

        let mut lists = self.lists.lock();
        if lists.heads.len() == usize::from(MAX_STREAMS) {
            lists.heads.pop_front();
        }
        lists.new.push(Arc::downgrade(&backlog));
        lists.heads.push_back(backlog);
        self.connection_task.wake();
    }

    /// Removes and returns a new backlog whose data is still unsent.
    fn take_new(&self) -> Option<Arc<Backlog>> {
        let mut lists = self.lists.lock();
        while let Some(new) = lists.new.pop() {
            if let Some(backlog) = new.upgrade() {
                return Some(backlog);
            }
        }
        None
    }

    /// Returns `Ready` if a shed backlog is still in memory and has no stream left to reset. This
    /// happens on HTTP/1, which has no streams, and on HTTP/2 if the socket is blocked.
    fn poll_must_close(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut lists = self.lists.lock();
        lists.shed.retain(|backlog| backlog.strong_count() > 0);

        for backlog in lists.shed.iter().filter_map(Weak::upgrade) {
            let has_running_stream = backlog
                .stream
                .as_ref()
                .is_some_and(|stream| !stream.is_finished());
            if !has_running_stream {
                return Poll::Ready(());
            }

            // The aborted stream task is already scheduled on this thread. Check again after it has
            // run.
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }
}

/// The budget's reference to a backlog. It is weak, because dropping the backlog removes it from
/// the budget.
struct BacklogHandle {
    backlog: Weak<Backlog>,
    backlogs: Weak<Backlogs>,
    stream: Option<Arc<StreamProgress>>,
    activity: Arc<Activity>,
    proxy: Arc<Proxy>,
}

impl UnreadResponse for BacklogHandle {
    fn last_progress(&self) -> Instant {
        match &self.stream {
            Some(stream) => stream.last_chunk(),
            None => self.activity.last_write_progress(),
        }
    }

    fn shed(&self) {
        self.proxy.metrics.limits_reached.inc(Limit::UnreadResponse);

        if let Some(stream) = &self.stream {
            stream.reset();
        }
        if let Some(backlogs) = self.backlogs.upgrade() {
            backlogs.lists.lock().shed.push(Weak::clone(&self.backlog));
            backlogs.connection_task.wake();
        }
    }
}

/// Ties the data of one response to its backlog.
pub(super) struct BacklogTracker {
    backlogs: Arc<Backlogs>,
    /// The response's HTTP/2 stream, or `None` on HTTP/1.
    stream: Option<Arc<StreamProgress>>,
    /// The size of the response's headers. It counts for as long as the body waits, because a
    /// stored response's headers and body share a buffer.
    head_bytes: usize,
    /// The memory that the body holds to produce its next frames.
    streaming: StreamingMemory,
    /// The backlog of the unwritten data. It is weak, so that a response that only waits for the
    /// upstream is not shed.
    current: Weak<Backlog>,
}

impl BacklogTracker {
    /// Starts tracking a response that the current task is about to pass to hyper.
    pub(super) fn start(backlogs: Arc<Backlogs>, response: &Response<Body>) -> Self {
        let stream = StreamProgress::current();
        let head_bytes = header_bytes(response.headers());
        if stream.is_some() {
            backlogs.add_head(head_bytes);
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

    /// Adds `data` to the backlog until the result is dropped.
    pub(super) fn track(&mut self, data: Bytes) -> Bytes {
        let backlog = match self.current.upgrade() {
            Some(backlog) => backlog,
            None => self.start_backlog(data.len()),
        };
        // The result has the same bytes, and holds `backlog` until its last clone or slice is
        // dropped.
        with_guard(data, backlog)
    }

    /// Creates a backlog. Only the size of its first frame is counted, because a buffered body is a
    /// single frame, and so is the buffered prefix of a streaming body.
    fn start_backlog(&mut self, first_frame_bytes: usize) -> Arc<Backlog> {
        let is_h2 = self.stream.is_some();
        let transport_overhead = if is_h2 {
            STREAM_OVERHEAD
        } else {
            CONNECTION_OVERHEAD
        };
        let backlog = Arc::new(Backlog {
            reserved: first_frame_bytes + self.streaming.reserved,
            overhead: transport_overhead + self.head_bytes + self.streaming.buffers,
            stream: self.stream.clone(),
            waiting: OnceLock::new(),
        });

        self.current = Arc::downgrade(&backlog);
        let new = Weak::clone(&self.current);
        self.backlogs.lists.lock().new.push(new);

        // HTTP/1 needs no wake-up, because the connection's own task polls the body.
        if is_h2 {
            self.backlogs.connection_task.wake();
        }
        backlog
    }
}
