//! Lets the memory budget *shed* (abort) protected responses that their clients do not read.
//!
//! A response's *backlog* is the data that has been passed to hyper but not written to the socket.
//! hyper can hold that data long after it has dropped the body, so the body cannot tell when the
//! backlog is gone. Instead, each piece of data holds an `Arc` of the [`Backlog`], and all other
//! references are weak. The `Backlog` is thus dropped with the last piece.
//!
//! A backlog goes through these steps:
//!
//! 1. The response's [`BacklogTracker`] creates it when hyper takes data, unless the response
//!    still has one.
//! 2. After each poll of hyper, [`Backlogs::monitor`] registers the backlogs that still exist with
//!    the memory budget. Most are gone by then, and the budget never learns of them.
//! 3. If memory is short, the budget sheds a backlog through its [`BacklogHandle`]. On HTTP/2, that
//!    aborts the task of the response's stream, which normally frees the data.
//! 4. If the data is still in memory, as on HTTP/1, `monitor` completes. The `listener` module then
//!    closes the connection.
//!
//! On HTTP/2, many response *heads* (status and headers) can be queued behind a blocked socket, so
//! each head gets a backlog of its own. A head cannot hold an `Arc` as data does. The connection
//! therefore holds these backlogs until the socket is no longer blocked.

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
/// The estimated bytes for an HTTP/1 connection's state and buffers, including 64 KiB of TLS
/// output.
const CONNECTION_OVERHEAD: usize = 128 << 10;
/// The estimated bytes for an HTTP/2 stream's task and state, and for the unused part of the buffer
/// that its body was read into.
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
    /// The backlogs that [`Backlogs::monitor`] has not yet registered with the budget.
    unregistered: Vec<Weak<Backlog>>,
    /// The backlogs of HTTP/2 response heads, oldest first. Only this list keeps them alive.
    heads: VecDeque<Arc<Backlog>>,
    /// The backlogs that were shed, but may still be in memory.
    shed: Vec<Weak<Backlog>>,
}

/// The unsent data of one response. It is dropped when hyper drops the last of that data.
struct Backlog {
    /// Bytes that already count against the budget, such as those of a buffered body.
    reserved: usize,
    /// Bytes that count against the budget only once the backlog is registered, such as buffers.
    overhead: usize,
    /// The HTTP/2 stream whose reset frees the backlog, or `None` if only closing the connection
    /// does.
    stream: Option<Arc<StreamProgress>>,
    /// The registration with the budget, which ends when the backlog is dropped.
    registration: OnceLock<WaitingResponse>,
}

impl Backlogs {
    /// Registers new backlogs with the budget. Completes when only closing the connection can free
    /// a backlog that was shed.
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

            // HTTP/2 flow control does not apply to heads. Unless a write to the socket is blocked,
            // they have therefore all been sent.
            if !activity.is_blocked() {
                self.lists.lock().heads.clear();
            }

            while let Some(backlog) = self.take_unregistered() {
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
        backlog.registration.get_or_init(|| {
            let memory = ResponseMemory {
                reserved: backlog.reserved,
                overhead: backlog.overhead,
            };
            budget.add_waiting_response(handle, memory)
        });
    }

    /// Adds a backlog for the head of an HTTP/2 response, whose headers take `bytes` of memory.
    fn add_head(&self, bytes: usize) {
        let backlog = Arc::new(Backlog {
            reserved: 0,
            overhead: STREAM_OVERHEAD + bytes,
            stream: None,
            registration: OnceLock::new(),
        });

        // At most `MAX_STREAMS` responses can be unsent, so a full list drops its oldest head.
        let mut lists = self.lists.lock();
        if lists.heads.len() == usize::from(MAX_STREAMS) {
            lists.heads.pop_front();
        }
        lists.unregistered.push(Arc::downgrade(&backlog));
        lists.heads.push_back(backlog);
        self.connection_task.wake();
    }

    /// Removes and returns an unregistered backlog. Skips those whose data has been sent meanwhile.
    fn take_unregistered(&self) -> Option<Arc<Backlog>> {
        let mut lists = self.lists.lock();
        while let Some(weak) = lists.unregistered.pop() {
            if let Some(backlog) = weak.upgrade() {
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

            // `BacklogHandle::shed` has aborted the stream's task, but the task ends only when this
            // thread next runs it. That may free the backlog, so check again afterwards.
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
            None => self.activity.blocked_since(),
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
    /// The memory that a streaming body holds to produce its next frames. Zero for other bodies.
    streaming: StreamingMemory,
    /// The response's backlog. It is weak, so that it ends when all data so far has been sent. A
    /// response that only waits for more data from the upstream thus cannot be shed.
    current: Weak<Backlog>,
}

impl BacklogTracker {
    /// Starts tracking a response that the current task is about to pass to hyper.
    pub(super) fn start(backlogs: Arc<Backlogs>, response: &Response<Body>) -> Self {
        let stream = StreamProgress::current();
        let head_bytes = header_bytes(response.headers());
        let is_h2 = stream.is_some();
        if is_h2 {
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

    /// Returns `data` for passing to hyper. The result has the same bytes, and keeps the backlog
    /// alive until its last clone or slice is dropped.
    pub(super) fn track(&mut self, data: Bytes) -> Bytes {
        let backlog = match self.current.upgrade() {
            Some(backlog) => backlog,
            None => self.start_backlog(data.len()),
        };
        with_guard(data, backlog)
    }

    /// Creates a backlog, whose size is fixed from then on.
    ///
    /// Whatever part of a body was buffered is its first frame. Later frames are streamed, and
    /// `self.streaming` already covers their memory.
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
            registration: OnceLock::new(),
        });

        self.current = Arc::downgrade(&backlog);
        let weak = Weak::clone(&self.current);
        self.backlogs.lists.lock().unregistered.push(weak);

        // HTTP/1 needs no wake-up, because the connection's own task polls the body.
        if is_h2 {
            self.backlogs.connection_task.wake();
        }
        backlog
    }
}
