//! Enforces the header, idle and write-stall timeouts of a client connection.
//!
//! [`ActivityIo`] and each [`ActiveRequest`] record what the connection is doing in a shared
//! [`Activity`]. [`TimedConnection`] polls hyper, and stops when the deadline for that activity has
//! passed.
//!
//! `header_timeout` starts at the first byte of a request head, and `idle_timeout` applies between
//! requests. hyper's `header_read_timeout` cannot separate the two, because it also runs while a
//! keep-alive connection is idle.
//!
//! A *head* is the request line with the headers. A connection is *blocked* while a write waits for
//! the client to read, and the write-stall timeout limits that wait.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, Bytes};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Instant, Sleep},
};

/// A client that reads nothing for this multiple of `idle_timeout` is disconnected.
const STALL_TIMEOUT_FACTOR: u32 = 4;

/// A keep-alive connection that is idle for this long is *parked*: it stays open, but its buffers
/// are freed. Resuming takes microseconds.
const PARK_AFTER: Duration = Duration::from_secs(1);

/// What a connection is doing. Other modules also use it to decide how to close the connection.
#[derive(Debug)]
pub(super) struct Activity {
    state: Mutex<State>,
    header_timeout: Duration,
    idle_timeout: Duration,
}

/// Reading and writing progress independently, so each has its own fields. On HTTP/2, where
/// requests overlap and control frames arrive between them, `head` is never `Partial` and `upload`
/// is always `Done`.
#[derive(Debug)]
struct State {
    is_h2: bool,
    active_requests: usize,
    /// When the connection last made progress. The header and idle timeouts start here.
    last_progress: Instant,

    head: Head,
    upload: Upload,
    /// Whether the last read returned `Pending`, which shows that no input was left unread.
    is_read_pending: bool,
    /// Whether the client has closed its write side or the connection was upgraded to another
    /// protocol.
    has_http_ended: bool,

    /// Whether a write is waiting for the client to read. This can last long after hyper has
    /// consumed the response body.
    is_blocked: bool,
    /// When the latest blocked write started waiting.
    blocked_since: Instant,
    /// Whether the response has no framing, so that closing the connection marks its end.
    is_close_delimited: bool,
}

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
    Abandoned,
}

impl State {
    fn has_partial_request(&self) -> bool {
        self.upload != Upload::Done || self.head == Head::Partial
    }

    /// Returns whether a request is active and not blocked on the client, in which case no
    /// connection timeout applies.
    fn is_serving(&self) -> bool {
        self.active_requests > 0 && !self.is_blocked
    }

    /// Returns when to free the buffers of an idle HTTP/1.1 keep-alive connection, or `None` for
    /// any other connection.
    fn park_deadline(&self) -> Option<Instant> {
        let is_between_requests =
            self.head == Head::Complete && self.active_requests == 0 && !self.has_partial_request();
        // hyper sometimes yields to other tasks while unread input remains, so only a pending read
        // shows that there is none.
        let has_no_io = self.is_read_pending && !self.is_blocked;
        let can_be_resumed = !self.is_h2 && !self.has_http_ended;

        if is_between_requests && has_no_io && can_be_resumed {
            Some(self.last_progress + PARK_AFTER)
        } else {
            None
        }
    }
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

    /// Returns the time within which a new connection must start a request.
    pub(super) fn shortest_timeout(&self) -> Duration {
        self.header_timeout.min(self.idle_timeout)
    }

    /// Returns how long a client may go without reading any of its response.
    pub(super) fn stall_timeout(&self) -> Duration {
        self.idle_timeout.saturating_mul(STALL_TIMEOUT_FACTOR)
    }

    /// Returns when the connection times out in its current state, or `None` while a request is
    /// being served.
    ///
    /// A slow download has no deadline. A fully stalled one does, because it would hold the
    /// response's memory forever.
    fn deadline(&self) -> Option<Instant> {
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

    /// Marks the connection as HTTP/2. The caller must do this before the first read.
    pub(super) fn set_h2(&self) {
        self.state().is_h2 = true;
    }

    /// Records a complete request head. The request is active until the returned guard is dropped.
    pub(super) fn begin_request(self: &Arc<Self>) -> ActiveRequest {
        let mut state = self.state();
        state.active_requests += 1;
        state.head = Head::Complete;
        state.upload = Upload::Done;
        ActiveRequest(Arc::clone(self))
    }

    /// Returns whether the client has closed its write side or the connection was upgraded to
    /// another protocol.
    pub(super) fn has_http_ended(&self) -> bool {
        self.state().has_http_ended
    }

    /// Returns whether closing the connection marks the end of the response.
    pub(super) fn is_close_delimited(&self) -> bool {
        self.state().is_close_delimited
    }

    /// Returns whether a request was only partly read: its body is unfinished, or its head is
    /// incomplete or was rejected.
    pub(super) fn has_partial_request(&self) -> bool {
        self.state().has_partial_request()
    }

    /// Returns whether a write is waiting for the client to read.
    pub(super) fn is_blocked(&self) -> bool {
        self.state().is_blocked
    }

    /// Returns when the socket was last blocked: now if it still is, and otherwise the start of the
    /// last blocked write.
    pub(super) fn last_blocked(&self) -> Instant {
        let state = self.state();
        if state.is_blocked {
            Instant::now()
        } else {
            state.blocked_since
        }
    }

    /// Returns when a blocked socket last accepted data, which is when the current write started
    /// waiting.
    pub(super) fn last_write_progress(&self) -> Instant {
        self.state().blocked_since
    }

    /// Records whether a write or flush had to wait for the client, and returns its result.
    fn record_write<T>(&self, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        let mut state = self.state();
        if state.is_blocked && written.is_ready() {
            state.last_progress = Instant::now();
        } else if !state.is_blocked && written.is_pending() {
            state.blocked_since = Instant::now();
        }
        state.is_blocked = written.is_pending();
        written
    }

    /// Records received bytes, which are progress if they belong to an upload or start a request
    /// head. Later bytes of a head are not, so that a slow client cannot extend `header_timeout`.
    /// Empty lines do not start a request (RFC 9112 §2.2); some clients send one after a body.
    fn record_read(&self, bytes: &[u8]) {
        let mut state = self.state();
        if state.upload == Upload::Receiving {
            state.last_progress = Instant::now();
            return;
        }

        let awaits_head = !state.is_h2 && state.active_requests == 0 && state.head != Head::Partial;
        if awaits_head && !bytes.iter().copied().all(is_cr_or_lf) {
            state.head = Head::Partial;
            state.last_progress = Instant::now();
        }
    }

    /// Waits until a parked connection times out. Later activity does not move the deadline.
    pub(super) async fn timed_out(&self) {
        match self.deadline() {
            Some(deadline) => tokio::time::sleep_until(deadline).await,
            None => std::future::pending().await,
        }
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

    /// Records that closing the connection marks the end of the response.
    pub(super) fn set_close_delimited(&self) {
        self.0.state().is_close_delimited = true;
    }

    /// Returns whether the request body has not been read to its end.
    pub(super) fn is_uploading(&self) -> bool {
        self.0.state().upload != Upload::Done
    }

    /// Records that the request has a body. The returned guard must live as long as its reader.
    pub(super) fn begin_upload(&self) -> UploadGuard {
        self.0.state().upload = Upload::Receiving;
        UploadGuard {
            activity: Arc::clone(&self.0),
            state_on_drop: Upload::Abandoned,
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

/// Tracks a request body. Dropping it without calling `finish` leaves the upload marked as
/// incomplete.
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

/// Wraps a connection's I/O and reports it to [`Activity`].
pub(super) struct ActivityIo<I> {
    /// Input that was read from `io` but not parsed. Reads return it first.
    buffered: Bytes,
    io: I,
    activity: Arc<Activity>,
}

impl<I: AsyncRead + Unpin> ActivityIo<I> {
    pub(super) fn new(buffered: Bytes, io: I, activity: Arc<Activity>) -> Self {
        Self {
            buffered,
            io,
            activity,
        }
    }

    /// Queues unparsed bytes to be read again, skipping leading empty lines.
    pub(super) fn put_back(&mut self, unparsed: &[u8]) {
        let leading_newlines = unparsed
            .iter()
            .take_while(|byte| is_cr_or_lf(**byte))
            .count();
        let unparsed = &unparsed[leading_newlines..];

        // The bytes are copied, because a slice would keep hyper's whole read buffer allocated.
        self.buffered = [unparsed, &self.buffered].concat().into();
    }

    pub(super) fn has_buffered_bytes(&self) -> bool {
        !self.buffered.is_empty()
    }

    /// Reads from the connection, and records what arrived.
    fn poll_read_new(
        &mut self,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled_before = buf.filled().len();
        let read = self.poll_io(cx, buf);
        self.activity.state().is_read_pending = read.is_pending();
        ready!(read)?;

        let received = &buf.filled()[filled_before..];
        if received.is_empty() {
            self.activity.state().has_http_ended = true;
        } else {
            self.activity.record_read(received);
        }
        Poll::Ready(Ok(()))
    }

    /// Returns buffered bytes, followed by any input that is available without waiting.
    fn read_buffered(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> io::Result<()> {
        let length = self.buffered.len().min(buf.remaining());
        let bytes = &self.buffered[..length];
        buf.put_slice(bytes);
        self.activity.record_read(bytes);
        self.buffered.advance(length);

        if buf.remaining() == 0 {
            return Ok(());
        }

        // Fill the rest of `buf` now. A second read would make hyper grow its buffer permanently.
        match self.poll_io(cx, buf) {
            Poll::Ready(result) => result,
            Poll::Pending => Ok(()),
        }
    }

    /// Reads from the connection, and treats a missing TLS `close_notify` as a normal end of
    /// stream. HTTP framing already detects truncated requests (RFC 9112 §9.8).
    fn poll_io(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match ready!(Pin::new(&mut self.io).poll_read(cx, buf)) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            read => Poll::Ready(read),
        }
    }
}

fn is_cr_or_lf(byte: u8) -> bool {
    matches!(byte, b'\r' | b'\n')
}

impl<I: AsyncRead + Unpin> AsyncRead for ActivityIo<I> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.buffered.is_empty() {
            self.poll_read_new(cx, buf)
        } else {
            Poll::Ready(self.read_buffered(cx, buf))
        }
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for ActivityIo<I> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write(cx, buf);
        self.activity.record_write(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write_vectored(cx, bufs);
        self.activity.record_write(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.io).poll_flush(cx);
        self.activity.record_write(flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

/// A future that drives a hyper connection until it closes, times out, or is idle long enough to
/// free its buffers.
pub(super) struct TimedConnection<C> {
    connection: Pin<Box<C>>,
    activity: Arc<Activity>,
    timer: Pin<Box<Sleep>>,
}

impl<C> TimedConnection<C> {
    pub(super) fn new(connection: C, activity: Arc<Activity>) -> Self {
        let timer = Box::pin(tokio::time::sleep(activity.shortest_timeout()));
        Self {
            connection: Box::pin(connection),
            activity,
            timer,
        }
    }

    /// Returns the hyper connection and discards the timer.
    pub(super) fn into_inner(self) -> C
    where
        C: Unpin,
    {
        *Pin::into_inner(self.connection)
    }

    /// Borrows the hyper connection, for example to start a graceful shutdown.
    pub(super) fn connection(&mut self) -> Pin<&mut C> {
        self.connection.as_mut()
    }
}

/// Why a [`TimedConnection`] completed.
#[derive(Debug)]
pub(super) enum StopReason {
    /// The connection ended. Without an error, all output was sent.
    Closed(hyper::Result<()>),
    /// The header, idle or write-stall timeout has expired.
    TimedOut,
    /// The connection is still open, but has been idle long enough to free its buffers.
    Idle,
}

impl<C: Future<Output = hyper::Result<()>>> Future for TimedConnection<C> {
    type Output = StopReason;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<StopReason> {
        if let Poll::Ready(result) = self.connection.as_mut().poll(cx) {
            return Poll::Ready(StopReason::Closed(result));
        }

        // The deadlines are checked after the poll above, because it updates `activity`.
        loop {
            // No timeout applies while a request is being served, so `ready!` normally returns
            // here. If the timer has fired, the code below sets it again.
            if self.activity.state().is_serving() {
                ready!(self.timer.as_mut().poll(cx));
            }

            let now = Instant::now();
            let time_out_at = self.activity.deadline();
            if time_out_at.is_some_and(|deadline| deadline <= now) {
                return Poll::Ready(StopReason::TimedOut);
            }
            let park_at = self.activity.state().park_deadline();
            if park_at.is_some_and(|deadline| deadline <= now) {
                return Poll::Ready(StopReason::Idle);
            }

            let next_check = match (time_out_at, park_at) {
                (Some(time_out_at), Some(park_at)) => time_out_at.min(park_at),
                (Some(deadline), None) | (None, Some(deadline)) => deadline,
                // There is no deadline now, but there will be one when the request has ended.
                (None, None) => now + self.activity.shortest_timeout(),
            };
            // The timer is reset only if it has fired or would fire too late. If it fires too
            // early, this loop merely checks the deadlines again. Most requests thus never reset
            // it.
            if self.timer.is_elapsed() || next_check < self.timer.deadline() {
                self.timer.as_mut().reset(next_check);
            }
            ready!(self.timer.as_mut().poll(cx));
        }
    }
}
