//! Enforces the header, idle and write-stall timeouts of a client connection.
//!
//! `header_timeout` starts at the first byte of a request head, and `idle_timeout` applies between requests. hyper's
//! `header_read_timeout` cannot separate the two, because it also runs while a keep-alive connection is idle.

use std::{
    future::Future,
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, Bytes};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Instant, Sleep},
};

use crate::runtime::atomic_instant::AtomicInstant;

/// A client that reads nothing for this multiple of `idle_timeout` is disconnected.
const STALL_TIMEOUT_FACTOR: u32 = 4;

/// A keep-alive connection that is idle for this long is parked, which frees its buffers. Resuming takes microseconds.
const PARK_AFTER: Duration = Duration::from_secs(1);

/// Returns how long a client may go without reading any of its response.
pub(super) fn stall_timeout(idle_timeout: Duration) -> Duration {
    idle_timeout.saturating_mul(STALL_TIMEOUT_FACTOR)
}

/// The state of a connection. Updated by [`TrackedIo`] and by requests, and read by [`TimedConnection`].
#[derive(Debug, Default)]
pub(super) struct Activity {
    active_requests: AtomicUsize,
    /// Whether the connection has carried a request.
    used: AtomicBool,
    /// Whether part of a request head has arrived. Always false on HTTP/2, where control frames arrive between
    /// requests.
    in_head: AtomicBool,
    /// When the connection entered its current state.
    since: AtomicInstant,
    h2: AtomicBool,
    /// Whether a write is waiting for the client to read. This can last long after hyper has consumed the response
    /// body.
    blocked: AtomicBool,
    /// When the latest blocked write started waiting.
    blocked_since: AtomicInstant,
    /// Whether the request body has not been read to its end. Always false on HTTP/2.
    uploading: AtomicBool,
    /// Whether the request body still has a reader, which may outlive the response.
    receiving: AtomicBool,
    /// Whether the last read returned `Pending`.
    drained: AtomicBool,
    /// Whether the client has closed its write side or the connection was upgraded to another protocol.
    http_ended: AtomicBool,
    /// Whether the response has no framing, so that closing the connection marks its end.
    close_delimited: AtomicBool,
}

impl Activity {
    pub(super) fn start() -> Arc<Self> {
        Arc::default()
    }

    pub(super) fn set_h2(&self) {
        self.h2.store(true, Relaxed);
        self.in_head.store(false, Relaxed);
    }

    /// Records a complete request head. The request is active until the returned guard is dropped.
    pub(super) fn begin_request(self: &Arc<Self>) -> ActiveRequest {
        self.active_requests.fetch_add(1, Relaxed);
        self.used.store(true, Relaxed);
        self.in_head.store(false, Relaxed);
        self.uploading.store(false, Relaxed);
        ActiveRequest(Arc::clone(self))
    }

    pub(super) fn has_http_ended(&self) -> bool {
        self.http_ended.load(Relaxed)
    }

    pub(super) fn is_close_delimited(&self) -> bool {
        self.close_delimited.load(Relaxed)
    }

    /// Returns whether a request was only partly read: its body is unfinished, or its head is incomplete or was
    /// rejected.
    pub(super) fn is_in_request(&self) -> bool {
        self.uploading.load(Relaxed) || self.in_head.load(Relaxed)
    }

    /// Returns whether a write is waiting for the client to read.
    pub(super) fn is_blocked(&self) -> bool {
        self.blocked.load(Relaxed)
    }

    /// Returns the current time if a write is blocked, and otherwise the start of the last blocked write.
    pub(super) fn last_blocked(&self) -> Instant {
        if self.is_blocked() {
            return Instant::now();
        }
        self.blocked_since.last()
    }

    /// Returns when a blocked socket last accepted data.
    pub(super) fn last_write_progress(&self) -> Instant {
        self.blocked_since.last()
    }

    fn record_write<T>(&self, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        let pending = written.is_pending();
        match (self.blocked.swap(pending, Relaxed), pending) {
            (true, false) => self.since.touch(),
            (false, true) => self.blocked_since.touch(),
            (true, true) | (false, false) => {}
        }
        written
    }

    /// Records received bytes. Empty lines do not start a request (RFC 9112 §2.2); some clients send one after a body.
    fn record_read(&self, bytes: &[u8]) {
        if self.receiving.load(Relaxed) {
            return self.since.touch();
        }
        let starts_head = bytes.iter().any(|byte| !is_cr_or_lf(*byte));
        if starts_head
            && self.active_requests.load(Relaxed) == 0
            && !self.h2.load(Relaxed)
            && !self.in_head.swap(true, Relaxed)
        {
            self.since.touch();
        }
    }

    /// Returns whether a request is active and not blocked on the client, in which case no connection timeout applies.
    fn is_serving(&self) -> bool {
        self.active_requests.load(Relaxed) > 0 && !self.is_blocked()
    }

    /// Returns when to free the buffers of an idle HTTP/1.1 keep-alive connection, or `None` for any other connection.
    fn park_deadline(&self) -> Option<Instant> {
        let busy = self.active_requests.load(Relaxed) > 0
            || self.is_in_request()
            || self.is_blocked()
            || self.has_http_ended();
        // Require `drained`: hyper sometimes yields to other tasks while unread input remains.
        let is_idle = self.used.load(Relaxed) && self.drained.load(Relaxed) && !self.h2.load(Relaxed) && !busy;
        is_idle.then(|| self.since.last() + PARK_AFTER)
    }

    /// Waits until an idle connection times out.
    pub(super) async fn timed_out(&self, header_timeout: Duration, idle_timeout: Duration) {
        match self.deadline(header_timeout, idle_timeout) {
            Some(deadline) => tokio::time::sleep_until(deadline).await,
            None => std::future::pending().await,
        }
    }

    /// Returns when the connection times out in its current state, or `None` while a request is being served.
    ///
    /// A slow download has no deadline. A fully stalled one does, because it would hold the response's memory forever.
    fn deadline(&self, header_timeout: Duration, idle_timeout: Duration) -> Option<Instant> {
        if self.is_blocked() {
            return Some(self.blocked_since.last() + stall_timeout(idle_timeout));
        }
        if self.active_requests.load(Relaxed) > 0 {
            return None;
        }
        let timeout = if self.in_head.load(Relaxed) {
            header_timeout
        } else if self.used.load(Relaxed) {
            idle_timeout
        } else {
            header_timeout.min(idle_timeout)
        };
        Some(self.since.last() + timeout)
    }
}

/// Marks a request as active, from its complete head to the end of its response.
#[derive(Debug)]
pub(super) struct ActiveRequest(Arc<Activity>);

impl ActiveRequest {
    /// Records that the response switches the connection to another protocol.
    pub(super) fn set_upgraded(&self) {
        self.0.http_ended.store(true, Relaxed);
    }

    /// Records that closing the connection marks the end of the response.
    pub(super) fn set_close_delimited(&self) {
        self.0.close_delimited.store(true, Relaxed);
    }

    /// Returns whether the request body has not been read to its end.
    pub(super) fn is_uploading(&self) -> bool {
        self.0.uploading.load(Relaxed)
    }

    pub(super) fn begin_upload(&self) -> UploadGuard {
        self.0.uploading.store(true, Relaxed);
        self.0.receiving.store(true, Relaxed);
        UploadGuard(Arc::clone(&self.0))
    }
}

/// Tracks a request body. Dropping it without calling `finish` leaves the upload marked as incomplete.
#[derive(Debug)]
pub(super) struct UploadGuard(Arc<Activity>);

impl UploadGuard {
    pub(super) fn finish(self) {
        self.0.uploading.store(false, Relaxed);
    }
}

impl Drop for UploadGuard {
    fn drop(&mut self) {
        self.0.receiving.store(false, Relaxed);
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        // Update `since` first. Otherwise a concurrent check could see an idle connection with an old timestamp and
        // close it.
        self.0.since.touch();
        self.0.active_requests.fetch_sub(1, Relaxed);
    }
}

/// Wraps a connection's I/O and reports it to [`Activity`]. Reads return `buffered` bytes first.
pub(super) struct TrackedIo<I> {
    buffered: Bytes,
    io: I,
    activity: Arc<Activity>,
}

impl<I> TrackedIo<I> {
    pub(super) fn new(buffered: Bytes, io: I, activity: Arc<Activity>) -> Self {
        Self { buffered, io, activity }
    }

    /// Queues unparsed bytes to be read again, skipping leading empty lines.
    pub(super) fn put_back(&mut self, read: &[u8]) {
        let leading_newlines = read.iter().take_while(|byte| is_cr_or_lf(**byte)).count();
        // Copy, because a slice would keep hyper's whole read buffer allocated.
        self.buffered = [&read[leading_newlines..], &self.buffered].concat().into();
    }

    pub(super) fn has_buffered_bytes(&self) -> bool {
        !self.buffered.is_empty()
    }
}

fn is_cr_or_lf(byte: u8) -> bool {
    matches!(byte, b'\r' | b'\n')
}

impl<I: AsyncRead + Unpin> AsyncRead for TrackedIo<I> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.buffered.is_empty() {
            let before = buf.filled().len();
            let read = Pin::new(&mut self.io).poll_read(cx, buf);
            self.activity.drained.store(read.is_pending(), Relaxed);
            ready!(read)?;
            match &buf.filled()[before..] {
                [] => self.activity.http_ended.store(true, Relaxed),
                bytes => self.activity.record_read(bytes),
            }
        } else {
            let length = self.buffered.len().min(buf.remaining());
            buf.put_slice(&self.buffered[..length]);
            self.activity.record_read(&self.buffered[..length]);
            self.buffered.advance(length);
            // Fill the rest of `buf` now. A second read would make hyper grow its buffer permanently.
            if buf.remaining() > 0
                && let Poll::Ready(Err(error)) = Pin::new(&mut self.io).poll_read(cx, buf)
            {
                return Poll::Ready(Err(error));
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for TrackedIo<I> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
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

/// A future that drives a hyper connection until it closes, times out, or is idle long enough to free its buffers.
pub(super) struct TimedConnection<C> {
    connection: Pin<Box<C>>,
    activity: Arc<Activity>,
    timer: Pin<Box<Sleep>>,
    header_timeout: Duration,
    idle_timeout: Duration,
}

impl<C> TimedConnection<C> {
    pub(super) fn new(
        connection: C,
        activity: Arc<Activity>,
        header_timeout: Duration,
        idle_timeout: Duration,
    ) -> Self {
        let timer = Box::pin(tokio::time::sleep(header_timeout.min(idle_timeout)));
        Self { connection: Box::pin(connection), activity, timer, header_timeout, idle_timeout }
    }

    pub(super) fn into_inner(self) -> C
    where
        C: Unpin,
    {
        *Pin::into_inner(self.connection)
    }

    /// Returns the hyper connection, for example to start a graceful shutdown.
    pub(super) fn connection(&mut self) -> Pin<&mut C> {
        self.connection.as_mut()
    }
}

/// Why a [`TimedConnection`] completed.
#[derive(Debug)]
pub(super) enum StopReason {
    /// The connection ended. `cleanly` is true if all output was sent.
    Closed {
        cleanly: bool,
    },
    TimedOut,
    /// The connection is still open, but has been idle long enough to free its buffers.
    Idle,
}

impl<C: Future<Output = hyper::Result<()>>> Future for TimedConnection<C> {
    type Output = StopReason;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<StopReason> {
        if let Poll::Ready(result) = self.connection.as_mut().poll(cx) {
            return Poll::Ready(StopReason::Closed { cleanly: result.is_ok() });
        }
        // Check deadlines after the poll above, which updates `activity`. The timer is reset only when it fires or the
        // deadline moves earlier, so most requests never touch it.
        loop {
            // No timeout applies while a request is being served, so return unless the timer fired and needs a reset.
            if self.activity.is_serving() {
                ready!(self.timer.as_mut().poll(cx));
            }
            let now = Instant::now();
            let deadline = self.activity.deadline(self.header_timeout, self.idle_timeout);
            if deadline.is_some_and(|deadline| deadline <= now) {
                return Poll::Ready(StopReason::TimedOut);
            }
            let park_at = self.activity.park_deadline();
            if park_at.is_some_and(|park_at| park_at <= now) {
                return Poll::Ready(StopReason::Idle);
            }
            let next_check = now + self.header_timeout.min(self.idle_timeout);
            let next = deadline.into_iter().chain(park_at).min().unwrap_or(next_check);
            if self.timer.is_elapsed() || next < self.timer.deadline() {
                self.timer.as_mut().reset(next);
            }
            ready!(self.timer.as_mut().poll(cx));
        }
    }
}
