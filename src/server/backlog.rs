//! Lets the memory budget shed protected responses that their clients do not read.
//!
//! A response's *backlog* is the data that has been passed to hyper but not written to the socket.
//! hyper can hold that data long after it has dropped the body, so the body cannot tell when the
//! backlog is gone. Instead, each piece of data holds an `Arc` of the [`Backlog`], and all other
//! references are weak. The `Backlog` is thus dropped with the last piece.
//!
//! A backlog goes through these steps:
//!
//! 1. The response's [`BacklogTracker`] creates it, and adds it to the connection's [`Backlogs`].
//! 2. After each poll of hyper, [`Backlogs::monitor`] registers the backlogs that still exist with
//!    the memory budget. Most have been sent by then, and the budget never learns of them.
//! 3. If memory is short, the budget sheds a backlog through its [`BacklogHandle`]. On HTTP/2, that
//!    aborts the task of the response's stream, which frees the data unless the socket is blocked.
//! 4. If the data is still in memory, as it is on HTTP/1, `monitor` completes. The `listener`
//!    module then closes the connection.
//!
//! On HTTP/2, the heads of many responses can queue behind a blocked socket, so each head gets a
//! backlog too. No `Arc` can be attached to a head, so [`Backlogs`] keeps these alive until the
//! socket is not blocked.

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

/// The limit on concurrent streams, and therefore on unsent responses, of an HTTP/2 connection.
pub(super) const MAX_STREAMS: u16 = 200;

/// The estimated bytes for an HTTP/1 connection's state and buffers, including 64 KiB of TLS
/// output.
const CONNECTION_OVERHEAD: usize = 128 << 10;
/// The estimated bytes for an HTTP/2 stream's task and state, and for the unused part of the buffer
/// that its body was read into.
const STREAM_OVERHEAD: usize = 16 << 10;

/// The unsent data, or the unsent HTTP/2 head, of one response.
struct Backlog {
    memory: ResponseMemory,
    /// The HTTP/2 stream whose reset frees the backlog, or `None` if only closing the connection
    /// does.
    stream: Option<Arc<StreamProgress>>,
    /// The registration with the budget, once `monitor` has made it. Dropping it ends it.
    registration: OnceLock<WaitingResponse>,
}

impl Backlog {
    fn new(memory: ResponseMemory, stream: Option<Arc<StreamProgress>>) -> Arc<Self> {
        Arc::new(Self {
            memory,
            stream,
            registration: OnceLock::new(),
        })
    }
}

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
    /// Whether [`Backlogs::discard_all`] was called.
    is_discarded: bool,
}

/// Lets the memory budget see a backlog's progress, and shed it. The references are weak, so that
/// the budget keeps no backlog alive.
struct BacklogHandle {
    backlog: Weak<Backlog>,
    /// The backlogs of the connection, whose `monitor` must learn of the shedding.
    backlogs: Weak<Backlogs>,
    stream: Option<Arc<StreamProgress>>,
    activity: Arc<Activity>,
    proxy: Arc<Proxy>,
}

impl UnreadResponse for BacklogHandle {
    fn last_progress(&self) -> Instant {
        match &self.stream {
            Some(stream) => stream.last_chunk(),
            // The backlog waits for the socket, which has accepted nothing since it was blocked.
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

impl Backlogs {
    fn add_data(&self, backlog: &Arc<Backlog>) {
        let weak = Arc::downgrade(backlog);
        self.lists.lock().unregistered.push(weak);

        // `monitor` must run to register the backlog. On HTTP/1, this is already the connection's
        // task, which polls it next. On HTTP/2, this is the stream's task.
        let is_h2 = backlog.stream.is_some();
        if is_h2 {
            self.connection_task.wake();
        }
    }

    fn add_head(&self, memory: ResponseMemory) {
        // Only closing the connection frees a queued head, so its backlog has no stream.
        let backlog = Backlog::new(memory, None);

        // At most `MAX_STREAMS` responses can be unsent, including this one. If the list is full,
        // its oldest head is therefore assumed to have been sent.
        let mut lists = self.lists.lock();
        if lists.heads.len() == usize::from(MAX_STREAMS) {
            lists.heads.pop_front();
        }
        lists.unregistered.push(Arc::downgrade(&backlog));
        lists.heads.push_back(backlog);
        self.connection_task.wake();
    }

    /// Discards all unsent output, by making [`Self::monitor`] complete.
    pub(super) fn discard_all(&self) {
        self.lists.lock().is_discarded = true;
        self.connection_task.wake();
    }

    /// Registers new backlogs with the budget. Completes when only closing the connection can free
    /// a backlog that was shed, or after [`Self::discard_all`].
    ///
    /// The connection's task must poll this each time after it has polled hyper.
    pub(super) async fn monitor(self: &Arc<Self>, proxy: &Arc<Proxy>, activity: &Arc<Activity>) {
        poll_fn(|cx| {
            self.connection_task.register(cx.waker());

            // tokio makes a task yield after a certain amount of work, so hyper may have stopped
            // writing although the client is reading. Its data must not be registered as unread
            // then. In that case `poll_proceed` returns `Pending`, and schedules another poll.
            let unit_of_work = ready!(coop::poll_proceed(cx));
            // Dropping this guard undoes the charge, so that the check itself counts as no work.
            drop(unit_of_work);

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
        backlog
            .registration
            .get_or_init(|| budget.add_waiting_response(handle, backlog.memory));
    }

    /// Returns `Ready` if the connection must close, because nothing else can free a shed backlog.
    /// Such a backlog either has no stream (HTTP/1 data, or an HTTP/2 head), or has outlived its
    /// stream's task because its data is queued behind a blocked socket. It must also close after
    /// [`Self::discard_all`].
    fn poll_must_close(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut lists = self.lists.lock();
        if lists.is_discarded {
            return Poll::Ready(());
        }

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

/// Ties the data of one response to its backlog.
///
/// A response gets a new backlog whenever hyper takes data and all earlier data has been sent. A
/// response that only waits for the upstream thus has none, and the memory budget cannot shed it.
pub(super) struct BacklogTracker {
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
    pub(super) fn start(backlogs: Arc<Backlogs>, response: &Response<Body>) -> Self {
        let stream = StreamProgress::current();
        let head_bytes = header_bytes(response.headers());
        let is_h2 = stream.is_some();
        if is_h2 {
            backlogs.add_head(ResponseMemory {
                reserved: 0,
                overhead: STREAM_OVERHEAD + head_bytes,
            });
        }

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

        ResponseMemory {
            reserved: first_frame_bytes + self.streaming.reserved,
            overhead: transport_overhead + self.head_bytes + self.streaming.buffers,
        }
    }
}
