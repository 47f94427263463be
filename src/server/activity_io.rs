//! Wraps a client connection's socket for hyper, and reports its reads and writes to [`Activity`].

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::activity::{Activity, is_cr_or_lf};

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

    /// Queues bytes that hyper has read but not parsed, so that the next read returns them again.
    ///
    /// Leading empty lines are dropped. Some clients send one after a body, and it would be taken
    /// for the start of the next request, so that the connection would not count as idle.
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

    fn poll_read_and_record(
        &mut self,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled_before = buf.filled().len();
        let read = self.poll_read_socket(cx, buf);
        self.activity.set_read_pending(read.is_pending());
        ready!(read)?;

        let received = &buf.filled()[filled_before..];
        if received.is_empty() {
            self.activity.record_end_of_input();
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

        // The rest of `buf` is filled now, because hyper would grow its buffer permanently if it
        // had to read again.
        //
        // To hyper this is all one read, and it has been recorded above. If the socket is at the
        // end of its input, the next read finds that again and records it.
        match self.poll_read_socket(cx, buf) {
            Poll::Ready(result) => result,
            Poll::Pending => Ok(()),
        }
    }

    /// Reads from the socket, and treats a missing TLS `close_notify` as a normal end of
    /// stream. HTTP framing already detects truncated requests (RFC 9112 §9.8).
    fn poll_read_socket(
        &mut self,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match ready!(Pin::new(&mut self.io).poll_read(cx, buf)) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            read => Poll::Ready(read),
        }
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for ActivityIo<I> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.buffered.is_empty() {
            self.poll_read_and_record(cx, buf)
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
        self.activity.record_write(&written);
        written
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write_vectored(cx, bufs);
        self.activity.record_write(&written);
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.io).poll_flush(cx);
        self.activity.record_write(&flushed);
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
