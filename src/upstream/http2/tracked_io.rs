//! A socket wrapper for HTTP/2 that records the time of the last read and parses the server's connection preface.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::oneshot,
};

use crate::{runtime::atomic_instant::AtomicInstant, upstream::socket::Socket};

/// Length (3 bytes), type, flags and stream ID (RFC 9113 §4.1).
const FRAME_HEADER_LEN: usize = 9;

/// The SETTINGS frame type, which a server must send first (RFC 9113 §3.4).
const SETTINGS: u8 = 4;

/// The identifier of `SETTINGS_MAX_CONCURRENT_STREAMS`. Each setting is a 2-byte identifier and a 4-byte value (RFC
/// 9113 §6.5.1).
const MAX_CONCURRENT_STREAMS: [u8; 2] = [0, 3];

/// A socket whose reads are inspected before they reach hyper.
pub(super) struct TrackedIo {
    socket: Socket,
    read_times: Arc<AtomicInstant>,
    /// The partial first frame and the channel for the result. `None` once parsing has finished.
    preface: Option<(Vec<u8>, oneshot::Sender<ServerPreface>)>,
}

/// The server's initial SETTINGS frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ServerPreface {
    /// `SETTINGS_MAX_CONCURRENT_STREAMS`, if present.
    pub(super) max_streams: Option<u32>,
}

impl TrackedIo {
    /// Wraps `socket`. Also returns the shared time of the last read and a receiver for the preface. The receiver fails
    /// if the connection closes first or the server does not use HTTP/2.
    pub(super) fn new(socket: Socket) -> (Self, Arc<AtomicInstant>, oneshot::Receiver<ServerPreface>) {
        let read_times = Arc::new(AtomicInstant::now());
        let (sender, receiver) = oneshot::channel();
        let tracked_io = Self {
            socket,
            read_times: Arc::clone(&read_times),
            preface: Some((Vec::with_capacity(FRAME_HEADER_LEN), sender)),
        };
        (tracked_io, read_times, receiver)
    }

    fn record_read(&mut self, bytes: &[u8]) {
        self.read_times.touch();
        let Some((buffer, _)) = &mut self.preface else { return };
        buffer.extend(bytes.iter().take(MAX_PREFACE_LEN.saturating_sub(buffer.len())));
        match parse_preface(buffer) {
            ParsedPreface::Incomplete => {}
            ParsedPreface::Complete(preface) => {
                if let Some((_, sender)) = self.preface.take() {
                    // The receiver is gone if the connect timeout has expired.
                    let _ = sender.send(preface);
                }
            }
            ParsedPreface::NotHttp2 => self.preface = None,
        }
    }
}

/// Maximum bytes buffered for the preface, far more than a real SETTINGS frame needs.
const MAX_PREFACE_LEN: usize = 4096;

enum ParsedPreface {
    Incomplete,
    Complete(ServerPreface),
    NotHttp2,
}

fn parse_preface(buffer: &[u8]) -> ParsedPreface {
    let Some((header, payload)) = buffer.split_first_chunk::<FRAME_HEADER_LEN>() else {
        return ParsedPreface::Incomplete;
    };
    if header[3] != SETTINGS {
        return ParsedPreface::NotHttp2;
    }
    let length = u32::from_be_bytes([0, header[0], header[1], header[2]]);
    let length = usize::try_from(length).unwrap_or(usize::MAX);
    match payload.get(..length) {
        Some(settings) => {
            let (settings, _) = settings.as_chunks::<6>();
            // If the setting is repeated, the last value applies.
            let max_streams = settings.iter().rev().find_map(|[a, b, value @ ..]| {
                ([*a, *b] == MAX_CONCURRENT_STREAMS).then(|| u32::from_be_bytes(*value))
            });
            ParsedPreface::Complete(ServerPreface { max_streams })
        }
        None if buffer.len() < MAX_PREFACE_LEN => ParsedPreface::Incomplete,
        None => ParsedPreface::NotHttp2,
    }
}

impl AsyncRead for TrackedIo {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(cx, buf))?;
        if buf.filled().len() > before {
            self.record_read(&buf.filled()[before..]);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for TrackedIo {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests;
