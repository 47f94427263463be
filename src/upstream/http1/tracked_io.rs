//! A socket wrapper for HTTP/1.1 that tracks how much of the current request has been written.
//!
//! A failed request is safe to retry only if the upstream has received none of it. To find that
//! out, hyper is given an [`Http1Io`], which records each write in a shared [`WriteTracker`].
//! [`WriteProgress`] is a read-only view of that tracker for other modules.
//!
//! The wrapper also hides some write errors. An upstream may respond early, for example with 413,
//! and close without reading the rest of the request. The next write then fails, and hyper would
//! give up without reading that response. After such a failure, all data is therefore reported to
//! hyper as written, but is discarded and not counted. hyper goes on to read, and gets the
//! response, or fails promptly if there is none.

use std::{
    io::{self, IoSlice},
    mem,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf},
    time::{Instant, sleep},
};

use crate::{
    failpoint::{self, Point},
    runtime::atomic_instant::AtomicInstant,
    upstream::{SendState, UpstreamPermit, socket::Socket},
};

/// The socket and its write state, shared between the connection task and the task that awaits the
/// response. The socket is here so that the latter can call [`Self::is_open_and_idle`].
#[derive(Debug, Default)]
pub(in crate::upstream) struct WriteTracker {
    /// `None` once the connection task has closed the socket, or has left it to a reservation.
    socket: Mutex<Option<Box<dyn Socket>>>,
    /// It is locked before `socket`.
    reservation: Mutex<Reservation>,
    /// Bytes of the current request accepted by the kernel or buffered by TLS.
    written: AtomicU64,
    /// How many bytes of [`HEAD_END`] the written data ends with. Stays at the full length once the
    /// head is complete.
    head_end_matched: AtomicU8,
    body_ended: AtomicBool,
    flushed: AtomicBool,
    /// Whether a write or a flush has failed. Later writes are then discarded.
    write_failed: AtomicBool,
    /// The time of the last write, which shows whether a long upload has stalled. The first write
    /// of a request is not timed. It is often the only one, so most requests never read the clock.
    last_write: AtomicInstant,
    /// The request's permit under `upstream.max_connections`. It is stored here, so that closing
    /// the socket releases it.
    permit: Mutex<Option<UpstreamPermit>>,
}

impl WriteTracker {
    pub(in crate::upstream) fn new(socket: Box<dyn Socket>) -> (Arc<Self>, Http1Io) {
        let tracker = Arc::new(Self {
            socket: Mutex::new(Some(socket)),
            ..Self::default()
        });
        (Arc::clone(&tracker), Http1Io(tracker))
    }

    /// Resets the counters for a new request. `write_failed` stays set, because it describes the
    /// socket.
    pub(super) fn start_request(&self) {
        self.written.store(0, Ordering::Release);
        self.head_end_matched.store(0, Ordering::Release);
        self.flushed.store(false, Ordering::Release);
        self.body_ended.store(false, Ordering::Release);
    }

    /// Records that hyper has taken the whole request body. It may still buffer the last bytes, so
    /// [`Self::is_fully_sent`] stays false until the next flush.
    pub(in crate::upstream) fn mark_body_ended(&self) {
        self.flushed.store(false, Ordering::Release);
        self.body_ended.store(true, Ordering::Release);
    }

    /// Returns whether the kernel has accepted the whole request.
    pub(super) fn is_fully_sent(&self) -> bool {
        self.body_ended.load(Ordering::Acquire)
            && self.flushed.load(Ordering::Acquire)
            && !self.has_write_failed()
    }

    /// Returns the state that the current request has if it fails now. The result is final only
    /// after writing has stopped.
    pub(super) fn send_state(&self) -> SendState {
        if self.written.load(Ordering::Acquire) == 0 {
            return SendState::NeverWritten;
        }

        let matched = usize::from(self.head_end_matched.load(Ordering::Acquire));
        if matched < HEAD_END.len() {
            SendState::HeadIncomplete
        } else {
            SendState::ResponseLost
        }
    }

    /// Holds `permit` until [`Self::release_permit`] is called or the socket closes.
    pub(in crate::upstream) fn hold_permit(&self, permit: UpstreamPermit) {
        *self.permit.lock() = Some(permit);
    }

    pub(in crate::upstream) fn release_permit(&self) {
        let permit = self.permit.lock().take();
        drop(permit);
    }

    pub(super) fn reserve_socket(self: &Arc<Self>) -> SocketReservation {
        *self.reservation.lock() = Reservation::Waiting;
        SocketReservation(Arc::clone(self))
    }

    pub(super) fn is_open_and_idle(&self) -> bool {
        self.socket
            .lock()
            .as_mut()
            .is_some_and(|socket| socket.is_open_and_idle())
    }

    fn with_socket<T>(
        &self,
        operation: impl FnOnce(Pin<&mut dyn Socket>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        match self.socket.lock().as_mut() {
            Some(socket) => operation(Pin::new(&mut **socket)),
            None => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        }
    }

    fn record_write(&self, slices: &[IoSlice<'_>], written: usize) {
        self.flushed.store(false, Ordering::Release);
        self.scan_for_head_end(slices, written);
        let written_before = self.written.fetch_add(written as u64, Ordering::AcqRel);

        if written_before == 0 {
            failpoint::hit(Point::Dispatched);
        } else {
            self.last_write.touch();
        }
    }

    fn scan_for_head_end(&self, slices: &[IoSlice<'_>], written: usize) {
        let mut matched = usize::from(self.head_end_matched.load(Ordering::Acquire));
        if matched == HEAD_END.len() {
            return;
        }

        let mut remaining = written;
        for slice in slices {
            let written_part = &slice[..slice.len().min(remaining)];
            remaining -= written_part.len();
            matched = match_head_end(written_part, matched);
            if matched == HEAD_END.len() {
                break;
            }
        }

        // The conversion cannot fail, because `matched` is at most 4.
        let matched = u8::try_from(matched).unwrap_or(u8::MAX);
        self.head_end_matched.store(matched, Ordering::Release);
    }

    fn has_write_failed(&self) -> bool {
        self.write_failed.load(Ordering::Acquire)
    }

    /// Records that a write or a flush has failed, so that all later data is discarded.
    ///
    /// # Errors
    /// Returns `error` if hyper is to see it. It is hidden if there may be a response to read.
    fn record_write_error(&self, error: io::Error) -> io::Result<()> {
        self.write_failed.store(true, Ordering::Release);

        if self.may_have_early_response(&error) {
            Ok(())
        } else {
            Err(error)
        }
    }

    /// Returns whether the upstream may have responded before a write failed with `error`. That is
    /// possible if it has closed the connection after part of the request was written.
    fn may_have_early_response(&self, error: &io::Error) -> bool {
        let peer_closed = matches!(
            error.kind(),
            io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset
        );
        peer_closed && self.written.load(Ordering::Acquire) > 0
    }
}

#[derive(Debug, Default)]
enum Reservation {
    #[default]
    None,
    /// hyper still uses the socket.
    Waiting,
    /// hyper has finished, and believes that it has shut this socket down.
    Filled(Box<dyn Socket>),
}

/// Postpones hyper's orderly shutdown of the socket until this value is dropped.
///
/// After a response with `Connection: close`, hyper shuts the socket down at once, often before
/// another task has seen that response. A connection that fails or is aborted closes regardless.
#[derive(Debug)]
pub(super) struct SocketReservation(Arc<WriteTracker>);

impl SocketReservation {
    /// Returns the socket, unless it is closed. hyper can then no longer use it.
    pub(super) fn take(self) -> Option<Box<dyn Socket>> {
        let mut reservation = self.0.reservation.lock();
        match mem::take(&mut *reservation) {
            Reservation::Filled(socket) => Some(socket),
            Reservation::None | Reservation::Waiting => self.0.socket.lock().take(),
        }
    }
}

impl Drop for SocketReservation {
    fn drop(&mut self) {
        let reservation = mem::take(&mut *self.0.reservation.lock());
        match reservation {
            // This sends the `close_notify` of TLS, which is not worth waiting for.
            Reservation::Filled(mut socket) => drop(socket.shutdown().now_or_never()),
            Reservation::None | Reservation::Waiting => {}
        }
    }
}

/// How long [`WriteProgress::is_unwritten`] waits for the socket to close. It is short, because
/// shutdown waits for it too when it aborts running requests.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);

/// A handle for checking how far an HTTP/1.1 request has been written.
#[derive(Debug)]
pub struct WriteProgress(pub(in crate::upstream) Arc<WriteTracker>);

impl WriteProgress {
    /// Returns the time of the last write, not counting the first write of a request. The time may
    /// therefore predate the current request. Until such a write, it is when the tracker was made.
    pub fn last_write(&self) -> Instant {
        self.0.last_write.last()
    }

    /// Returns `true` if a request whose `send` future was dropped can never reach the upstream:
    /// the socket is closed and no byte of the request was written.
    ///
    /// While the socket is open, the connection task could still write the request, so this waits
    /// briefly for it to close. Returns `false` if it stays open.
    pub async fn is_unwritten(&self) -> bool {
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        while self.0.socket.lock().is_some() {
            if Instant::now() >= deadline {
                return false;
            }
            sleep(Duration::from_millis(1)).await;
        }

        self.0.send_state() == SendState::NeverWritten
    }
}

/// The most bytes that one read returns. hyper doubles its read buffer whenever a read fills it, so
/// one byte less than 64 KiB stops the buffer at that size. That matters because a response to a
/// slow client keeps several such buffers allocated.
const MAX_READ_BYTES: u64 = 64 * 1024 - 1;

/// The I/O object given to hyper, which records writes in a [`WriteTracker`]. Dropping it closes
/// the socket.
#[derive(Debug)]
pub(in crate::upstream) struct Http1Io(Arc<WriteTracker>);

impl Drop for Http1Io {
    fn drop(&mut self) {
        // The tracker can outlive this object, so the socket is closed explicitly.
        self.0.socket.lock().take();
        self.0.release_permit();
    }
}

impl AsyncRead for Http1Io {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let result = ready!(self.0.with_socket(|socket| {
            let mut limited = socket.take(MAX_READ_BYTES);
            Pin::new(&mut limited).poll_read(cx, buf)
        }));

        // TLS reports a close without `close_notify` as this error. Many servers end a body that
        // way (RFC 9112 §9.8), so it counts as an ordinary close. hyper still fails a message that
        // ends before its head, its length or its last chunk.
        match result {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            result => Poll::Ready(result),
        }
    }
}

impl AsyncWrite for Http1Io {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let tracker = &self.0;
        if !tracker.has_write_failed() {
            match ready!(tracker.with_socket(|socket| socket.poll_write_vectored(cx, bufs))) {
                Ok(written) => {
                    tracker.record_write(bufs, written);
                    return Poll::Ready(Ok(written));
                }
                Err(error) => tracker.record_write_error(error)?,
            }
        }

        // This write or an earlier one has failed. Reporting the data as written lets hyper go on
        // to read an early response.
        let discarded = bufs.iter().map(|slice| slice.len()).sum();
        Poll::Ready(Ok(discarded))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let tracker = &self.0;
        if !tracker.has_write_failed() {
            match ready!(tracker.with_socket(|socket| socket.poll_flush(cx))) {
                Ok(()) => {}
                // TLS may still have held written data, so a failed flush counts as a failed write.
                Err(error) => tracker.record_write_error(error)?,
            }
        }

        // hyper flushes only when its own buffer is empty, so neither hyper nor TLS holds a byte
        // now. After a failed write that is untrue, but `is_fully_sent` also checks `write_failed`.
        tracker.flushed.store(true, Ordering::Release);
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut reservation = self.0.reservation.lock();
        match *reservation {
            Reservation::None => self.0.with_socket(|socket| socket.poll_shutdown(cx)),
            Reservation::Waiting => {
                if let Some(socket) = self.0.socket.lock().take() {
                    *reservation = Reservation::Filled(socket);
                }
                Poll::Ready(Ok(()))
            }
            Reservation::Filled(_) => Poll::Ready(Ok(())),
        }
    }
}

/// The end of the last header line, and the blank line that ends a message head.
const HEAD_END: &[u8; 4] = b"\r\n\r\n";

/// Continues a search for [`HEAD_END`] of which `matched` bytes have matched so far. Returns the
/// full length if it is found, and otherwise the length of the partial match at the end of `bytes`.
fn match_head_end(mut bytes: &[u8], mut matched: usize) -> usize {
    // The first bytes complete or rule out a partial match from the previous write.
    while matched > 0 {
        let Some((byte, rest)) = bytes.split_first() else {
            return matched;
        };
        bytes = rest;
        matched = advance_match(matched, *byte);
        if matched == HEAD_END.len() {
            return matched;
        }
    }

    // The head is usually written as one slice of its own, so `ends_with` saves the search.
    if bytes.ends_with(HEAD_END) || memchr::memmem::find(bytes, HEAD_END).is_some() {
        return HEAD_END.len();
    }

    // The last bytes may begin a match that the next write completes.
    let tail_start = bytes.len().saturating_sub(HEAD_END.len() - 1);
    for byte in &bytes[tail_start..] {
        matched = advance_match(matched, *byte);
    }
    matched
}

/// Returns the match length after `byte`. `matched` must be less than the full length.
fn advance_match(matched: usize, byte: u8) -> usize {
    if byte == HEAD_END[matched] {
        matched + 1
    } else if byte == HEAD_END[0] {
        // The byte ends this match, but begins another.
        1
    } else {
        0
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use test_support::disconnect;
    use tokio::{
        io::{AsyncReadExt, BufWriter},
        net::UnixStream,
    };

    use super::*;

    /// Returns a tracker for a request without a body, its socket, and the upstream's end.
    fn socket_pair() -> (Arc<WriteTracker>, Http1Io, UnixStream) {
        let (local, remote) = UnixStream::pair().unwrap();
        let (tracker, socket) = WriteTracker::new(Box::new(local));
        tracker.start_request();
        tracker.mark_body_ended();
        (tracker, socket, remote)
    }

    #[tokio::test]
    async fn head_end_is_found_across_split_writes() {
        // The stray `\r` and `\n` resemble the end of the head, which is only the last four bytes.
        let head = b"GET / HTTP/1.1\r\nHost: a\r\r\nX: y\n\r\n\r\n";
        for split in 1..head.len() {
            let (tracker, mut socket, _peer) = socket_pair();
            assert_eq!(tracker.send_state(), SendState::NeverWritten);

            socket.write_all(&head[..split]).await.unwrap();
            assert_eq!(tracker.send_state(), SendState::HeadIncomplete, "{split}");

            socket.write_all(&head[split..]).await.unwrap();
            assert_eq!(tracker.send_state(), SendState::ResponseLost, "{split}");

            socket.write_all(b"body").await.unwrap();
            assert_eq!(tracker.send_state(), SendState::ResponseLost, "{split}");
        }
    }

    #[tokio::test]
    async fn vectored_write_is_counted() {
        let (tracker, mut socket, _peer) = socket_pair();
        let slices = [
            IoSlice::new(b"GET / HTTP/1.1\r\n\r"),
            IoSlice::new(b"\nbody"),
        ];

        let written = socket.write_vectored(&slices).await.unwrap();

        // The two slices have 17 and 5 bytes.
        assert_eq!(written, 22);
        assert_eq!(tracker.send_state(), SendState::ResponseLost);
        assert_eq!(tracker.written.load(Ordering::Acquire), 22);
    }

    #[tokio::test]
    async fn counters_reset_for_each_request() {
        let (tracker, mut socket, _peer) = socket_pair();
        socket.write_all(b"\r\n\r\n").await.unwrap();

        tracker.start_request();
        tracker.mark_body_ended();
        assert_eq!(tracker.send_state(), SendState::NeverWritten);

        socket.write_all(b"\r\n").await.unwrap();
        assert_eq!(tracker.send_state(), SendState::HeadIncomplete);
    }

    #[tokio::test]
    async fn request_is_sent_after_body_end_and_flush() {
        let (tracker, mut socket, _peer) = socket_pair();
        // This starts a request whose body has not ended yet.
        tracker.start_request();

        socket.write_all(b"\r\n\r\n").await.unwrap();
        socket.flush().await.unwrap();
        assert!(!tracker.is_fully_sent(), "the body has not ended");

        tracker.mark_body_ended();
        assert!(
            !tracker.is_fully_sent(),
            "the last bytes have not been flushed"
        );

        socket.write_all(b"end").await.unwrap();
        socket.flush().await.unwrap();
        assert!(tracker.is_fully_sent());
    }

    #[tokio::test]
    async fn early_response_is_readable_after_peer_closes() {
        let (tracker, mut socket, mut peer) = socket_pair();
        socket.write_all(b"POST / HTTP/1.1\r\n").await.unwrap();
        peer.write_all(b"response").await.unwrap();
        disconnect::close(peer);

        // The peer has closed, so these writes fail, but their errors are hidden.
        socket.write_all(b"\r\n").await.unwrap();
        socket.write_all(b"body").await.unwrap();
        socket.flush().await.unwrap();
        assert_eq!(
            tracker.send_state(),
            SendState::HeadIncomplete,
            "discarded bytes should not be counted"
        );
        assert!(!tracker.is_fully_sent());

        let mut response = [0; 8];
        socket.read_exact(&mut response).await.unwrap();
        assert_eq!(&response, b"response");
        // Closing with unread data produces either EOF or a reset.
        assert_matches!(socket.read(&mut response).await, Ok(0) | Err(_));
    }

    #[tokio::test]
    async fn first_write_error_is_returned() {
        let (tracker, mut socket, peer) = socket_pair();
        disconnect::close(peer);

        let error = socket.write_all(b"POST / HTTP/1.1\r\n").await.unwrap_err();

        assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
        assert_eq!(tracker.send_state(), SendState::NeverWritten);
        assert!(!tracker.is_fully_sent());
    }

    #[tokio::test]
    async fn socket_is_idle_until_peer_writes_or_closes() {
        let (idle, _socket, _peer) = socket_pair();
        assert!(idle.is_open_and_idle());

        let (readable, _socket, mut peer) = socket_pair();
        peer.write_all(b"x").await.unwrap();
        assert!(!readable.is_open_and_idle());

        let (closed, _socket, peer) = socket_pair();
        disconnect::close(peer);
        assert!(!closed.is_open_and_idle());

        let (dropped, socket, _peer) = socket_pair();
        drop(socket);
        assert!(!dropped.is_open_and_idle());
    }

    #[tokio::test]
    async fn dropping_tracked_io_closes_socket() {
        let (tracker, socket, mut peer) = socket_pair();
        drop(socket);
        assert_eq!(peer.read(&mut [0; 8]).await.unwrap(), 0);

        let error = Http1Io(Arc::clone(&tracker))
            .write_all(b"POST")
            .await
            .unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotConnected);
        assert_eq!(tracker.send_state(), SendState::NeverWritten);
    }

    #[tokio::test]
    async fn reservation_postpones_a_shutdown() {
        let (tracker, mut socket, mut peer) = socket_pair();
        let reservation = tracker.reserve_socket();

        socket.shutdown().await.unwrap();
        drop(socket);
        assert!(peer.is_open_and_idle());

        drop(reservation);
        assert_eq!(peer.read(&mut [0; 8]).await.unwrap(), 0);
    }

    #[tokio::test]
    async fn reservation_does_not_keep_an_aborted_connection_open() {
        let (tracker, socket, mut peer) = socket_pair();
        let reservation = tracker.reserve_socket();

        drop(socket);

        assert_eq!(peer.read(&mut [0; 8]).await.unwrap(), 0);
        assert!(reservation.take().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn request_is_unwritten_only_once_its_socket_is_closed() {
        let (tracker, socket, _peer) = socket_pair();
        let progress = WriteProgress(tracker);
        assert!(!progress.is_unwritten().await);

        drop(socket);
        assert!(progress.is_unwritten().await);
    }

    /// Holds written data until it is flushed, as TLS does.
    impl Socket for BufWriter<UnixStream> {
        fn is_open_and_idle(&mut self) -> bool {
            self.get_mut().is_open_and_idle()
        }
    }

    #[tokio::test]
    async fn failed_flush_is_a_write_error() {
        let (local, peer) = UnixStream::pair().unwrap();
        disconnect::close(peer);
        let (tracker, mut socket) = WriteTracker::new(Box::new(BufWriter::new(local)));
        tracker.mark_body_ended();

        // The buffer accepts the head. The flush then fails, but its error is hidden.
        let head = b"POST / HTTP/1.1\r\n\r\n";
        socket.write_all(head).await.unwrap();
        socket.flush().await.unwrap();
        assert_eq!(tracker.send_state(), SendState::ResponseLost);
        assert!(!tracker.is_fully_sent());

        let accepted = socket
            .write_vectored(&[IoSlice::new(b"body")])
            .await
            .unwrap();
        assert_eq!(accepted, 4);
        assert_eq!(
            tracker.written.load(Ordering::Acquire),
            head.len() as u64,
            "discarded bytes should not be counted"
        );

        let timed_out = io::Error::from(io::ErrorKind::TimedOut);
        assert!(
            !tracker.may_have_early_response(&timed_out),
            "only a close is hidden"
        );
    }

    #[tokio::test]
    async fn request_is_not_sent_while_its_flush_is_blocked_or_after_it_failed() {
        // The request is larger than the socket's buffer, and the peer does not read.
        let request = vec![0; 16 * 1024 * 1024];
        let (local, _peer) = UnixStream::pair().unwrap();
        let buffered = BufWriter::with_capacity(2 * request.len(), local);
        let (tracker, mut socket) = WriteTracker::new(Box::new(buffered));
        tracker.mark_body_ended();

        socket.write_all(&request).await.unwrap();
        assert!(socket.flush().now_or_never().is_none());
        assert!(!tracker.is_fully_sent());

        tracker.socket.lock().take();
        let error = socket.flush().await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotConnected);
        assert!(!tracker.is_fully_sent());
    }

    #[test]
    fn head_end_is_found_one_byte_at_a_time() {
        let mut matched = 0;
        for byte in HEAD_END {
            matched = match_head_end(&[*byte], matched);
        }
        assert_eq!(matched, HEAD_END.len());
    }
}
