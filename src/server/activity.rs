//! Records what a client connection is doing, and derives its deadlines from that.
//!
//! A write is *blocked* while it waits for the client to read. The first row that applies gives the
//! timeout:
//!
//! | The connection | Timeout | Measured from |
//! |---|---|---|
//! | Has a blocked write | 4 × `idle_timeout` | The start of that write's wait |
//! | Has an active request | None | |
//! | Has not started a request | min(`header_timeout`, `idle_timeout`) | The last progress |
//! | Has received part of a head | `header_timeout` | The head's first byte |
//! | Is between requests | `idle_timeout` | The last progress |
//!
//! Each of these events is *progress*:
//!
//! - The connection is accepted.
//! - The first byte of a head, or any part of a request body, is read (HTTP/1 only).
//! - A blocked write completes.
//! - A request ends.

use std::{sync::Arc, task::Poll, time::Duration};

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// A client that reads nothing for this multiple of `idle_timeout` is disconnected.
const STALL_TIMEOUT_FACTOR: u32 = 4;

/// A keep-alive connection that is idle for this long is *parked*: it stays open, but its buffers
/// are freed. Resuming takes microseconds.
const PARK_AFTER: Duration = Duration::from_secs(1);

/// How much of the latest request head has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Head {
    /// The connection has not carried a request.
    None,
    /// The head is incomplete, or hyper has rejected it.
    Partial,
    /// hyper has parsed the head and passed the request on.
    Complete,
}

/// How much of the latest request body has been read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Upload {
    /// There is no body, or it was read to its end.
    Done,
    /// The body still has a reader, which may outlive the response.
    Receiving,
    /// The reader was dropped before the end of the body.
    ReaderDropped,
}

/// On HTTP/2, received bytes may belong to any request or to a control frame. Incomplete heads and
/// bodies are therefore not tracked there: `head` is never `Partial`, and `upload` is always
/// `Done`.
#[derive(Debug)]
struct State {
    is_h2: bool,
    active_requests: usize,
    /// The header and idle timeouts start here.
    last_progress: Instant,

    head: Head,
    upload: Upload,
    /// Whether the last read returned `Pending`, which shows that no input was left unread.
    is_read_pending: bool,
    /// Whether the client has closed its write side or the connection was upgraded to another
    /// protocol.
    has_http_ended: bool,

    /// A write can stay blocked long after hyper has consumed the response body.
    is_blocked: bool,
    /// When the latest blocked write started waiting. Until there is one, this is when the
    /// connection was accepted.
    blocked_since: Instant,
    /// Whether the response has no framing, so that closing the connection marks its end.
    is_close_delimited: bool,
}

impl State {
    fn has_partial_request(&self) -> bool {
        self.upload != Upload::Done || self.head == Head::Partial
    }
}

#[derive(Debug)]
pub(super) struct Activity {
    state: Mutex<State>,
    header_timeout: Duration,
    idle_timeout: Duration,
}

impl Activity {
    /// Starts tracking a connection that has just been accepted.
    pub(super) fn start(header_timeout: Duration, idle_timeout: Duration) -> Arc<Self> {
        let now = Instant::now();
        let state = Mutex::new(State {
            is_h2: false,
            active_requests: 0,
            last_progress: now,
            head: Head::None,
            upload: Upload::Done,
            is_read_pending: false,
            has_http_ended: false,
            is_blocked: false,
            blocked_since: now,
            is_close_delimited: false,
        });
        Arc::new(Self {
            state,
            header_timeout,
            idle_timeout,
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Marks the connection as HTTP/2. The caller must do this before the first read.
    pub(super) fn set_h2(&self) {
        self.state().is_h2 = true;
    }

    /// Records received bytes, which are progress if they belong to a request body or start a head.
    /// Later bytes of a head are not, so that a slow client cannot extend `header_timeout`.
    pub(super) fn record_read(&self, bytes: &[u8]) {
        let mut state = self.state();
        if state.upload == Upload::Receiving {
            state.last_progress = Instant::now();
            return;
        }

        let awaits_head = !state.is_h2 && state.active_requests == 0 && state.head != Head::Partial;
        // Empty lines do not start a head (RFC 9112 §2.2). Some clients send one after a body.
        if awaits_head && !bytes.iter().copied().all(is_cr_or_lf) {
            state.head = Head::Partial;
            state.last_progress = Instant::now();
        }
    }

    pub(super) fn set_read_pending(&self, is_pending: bool) {
        self.state().is_read_pending = is_pending;
    }

    pub(super) fn record_end_of_input(&self) {
        self.state().has_http_ended = true;
    }

    pub(super) fn record_write<T>(&self, written: &Poll<T>) {
        let mut state = self.state();
        let was_blocked = state.is_blocked;
        let is_blocked = written.is_pending();

        if was_blocked && !is_blocked {
            state.last_progress = Instant::now();
        } else if !was_blocked && is_blocked {
            state.blocked_since = Instant::now();
        }
        state.is_blocked = is_blocked;
    }

    /// Records a complete request head. The request is active until the returned guard is dropped.
    pub(super) fn begin_request(self: &Arc<Self>) -> ActiveRequest {
        let mut state = self.state();
        state.active_requests += 1;
        state.head = Head::Complete;
        state.upload = Upload::Done;
        ActiveRequest(Arc::clone(self))
    }
}

/// Marks a request as active, from its complete head to the end of its response.
#[derive(Debug)]
#[must_use]
pub(super) struct ActiveRequest(Arc<Activity>);

impl ActiveRequest {
    /// Records that the response switches the connection to another protocol.
    pub(super) fn set_upgraded(&self) {
        self.0.state().has_http_ended = true;
    }

    pub(super) fn set_close_delimited(&self) {
        self.0.state().is_close_delimited = true;
    }

    pub(super) fn is_uploading(&self) -> bool {
        self.0.state().upload != Upload::Done
    }

    /// Records that the request has a body. The returned guard must live as long as its reader.
    pub(super) fn begin_upload(&self) -> UploadGuard {
        self.0.state().upload = Upload::Receiving;
        UploadGuard {
            activity: Arc::clone(&self.0),
            state_on_drop: Upload::ReaderDropped,
        }
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.last_progress = Instant::now();
        state.active_requests -= 1;
    }
}

/// Tracks the body of an HTTP/1 request. Dropping it without calling `finish` marks the body as
/// [`Upload::ReaderDropped`].
#[derive(Debug)]
#[must_use]
pub(super) struct UploadGuard {
    activity: Arc<Activity>,
    state_on_drop: Upload,
}

impl UploadGuard {
    /// Records that the body was read to its end.
    pub(super) fn finish(mut self) {
        self.state_on_drop = Upload::Done;
    }
}

impl Drop for UploadGuard {
    fn drop(&mut self) {
        self.activity.state().upload = self.state_on_drop;
    }
}

impl Activity {
    /// Returns the time within which a new connection must start a request.
    pub(super) fn shortest_timeout(&self) -> Duration {
        self.header_timeout.min(self.idle_timeout)
    }

    /// Returns how long a client may go without reading any of its response.
    pub(super) fn stall_timeout(&self) -> Duration {
        self.idle_timeout.saturating_mul(STALL_TIMEOUT_FACTOR)
    }

    /// Returns whether a request is active and not blocked on the client, in which case no
    /// connection timeout applies.
    pub(super) fn is_serving(&self) -> bool {
        let state = self.state();
        state.active_requests > 0 && !state.is_blocked
    }

    /// Returns when the connection times out in its current state, or `None` while
    /// [`Self::is_serving`] is true.
    ///
    /// A slow download has no deadline. A fully stalled one does, because it would hold the
    /// response's memory forever.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let state = self.state();
        if state.is_blocked {
            return Some(state.blocked_since + self.stall_timeout());
        }
        if state.active_requests > 0 {
            return None;
        }

        let timeout = match state.head {
            Head::None => self.shortest_timeout(),
            Head::Partial => self.header_timeout,
            Head::Complete => self.idle_timeout,
        };
        Some(state.last_progress + timeout)
    }

    /// Sleeps until [`Self::deadline`]. The deadline is read only once, so this suits only a parked
    /// connection, on which nothing happens that could move it.
    pub(super) async fn timed_out(&self) {
        match self.deadline() {
            Some(deadline) => tokio::time::sleep_until(deadline).await,
            None => std::future::pending().await,
        }
    }

    /// Returns when to free the buffers of an idle HTTP/1.1 keep-alive connection, or `None` for
    /// any other connection.
    pub(super) fn park_deadline(&self) -> Option<Instant> {
        let state = self.state();
        let is_between_requests = state.head == Head::Complete
            && state.active_requests == 0
            && !state.has_partial_request();
        // hyper sometimes yields to other tasks while unread input remains, so only a pending read
        // shows that there is none.
        let has_no_io = state.is_read_pending && !state.is_blocked;
        let can_be_resumed = !state.is_h2 && !state.has_http_ended;

        (is_between_requests && has_no_io && can_be_resumed)
            .then(|| state.last_progress + PARK_AFTER)
    }

    pub(super) fn has_http_ended(&self) -> bool {
        self.state().has_http_ended
    }

    pub(super) fn is_close_delimited(&self) -> bool {
        self.state().is_close_delimited
    }

    /// Returns whether a request was only partly read: its body is unfinished, or its head is
    /// incomplete or was rejected.
    pub(super) fn has_partial_request(&self) -> bool {
        self.state().has_partial_request()
    }

    pub(super) fn is_blocked(&self) -> bool {
        self.state().is_blocked
    }

    /// Returns when the latest blocked write started waiting. If it is still blocked, the socket
    /// has accepted no data since then.
    pub(super) fn blocked_since(&self) -> Instant {
        self.state().blocked_since
    }

    /// Returns the latest time at which a write is known to have been blocked: now if one still is,
    /// and otherwise [`Self::blocked_since`].
    pub(super) fn last_blocked(&self) -> Instant {
        let state = self.state();
        if state.is_blocked {
            Instant::now()
        } else {
            state.blocked_since
        }
    }
}

pub(super) fn is_cr_or_lf(byte: u8) -> bool {
    matches!(byte, b'\r' | b'\n')
}
