//! Decides whether an HTTP/1.1 connection can be reused after a chunked request body.
//!
//! hyper consumes a trailer section up to `CRLF CRLF`, but stops parsing it at the first empty
//! line, which may end in a bare `LF`. It discards the bytes in between. A proxy in front of
//! oncegate could treat those bytes as another request and then deliver responses to the wrong
//! clients (request smuggling, RFC 9112 §11.2). The connection is therefore closed after a chunked
//! body that had trailers or was not read to its end.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http::Version;
use http_body::{Body, Frame, SizeHint};

use super::timeouts::UploadGuard;

/// Reports whether a request body ended unambiguously. Holds `None` if the body is not chunked.
#[derive(Clone, Debug)]
pub(super) struct KeepAliveCheck(Option<Arc<AtomicBool>>);

impl KeepAliveCheck {
    /// Returns whether another request may be read from the connection.
    pub(super) fn is_safe(&self) -> bool {
        self.0.as_ref().is_none_or(|safe| safe.load(Relaxed))
    }
}

/// A request body that reports its end to a [`KeepAliveCheck`], and to an [`UploadGuard`], which
/// tells the connection's timeouts whether an upload is in progress.
#[derive(Debug)]
pub(super) struct KeepAliveBody<B> {
    body: B,
    keep_alive: KeepAliveCheck,
    has_trailers: bool,
    uploading: Option<UploadGuard>,
}

impl<B: Body> KeepAliveBody<B> {
    pub(super) fn new(body: B, version: Version, uploading: Option<UploadGuard>) -> Self {
        let is_chunked = version != Version::HTTP_2 && body.size_hint().exact().is_none();
        Self {
            body,
            keep_alive: KeepAliveCheck(is_chunked.then(Arc::default)),
            has_trailers: false,
            uploading,
        }
    }

    pub(super) fn keep_alive(&self) -> KeepAliveCheck {
        self.keep_alive.clone()
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for KeepAliveBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let polled = ready!(Pin::new(&mut self.body).poll_frame(cx));
        match (&polled, &self.keep_alive.0) {
            (None, Some(safe)) => safe.store(!self.has_trailers, Relaxed),
            (Some(Ok(frame)), _) => self.has_trailers |= frame.is_trailers(),
            (Some(Err(_)) | None, _) => {}
        }
        // hyper does not poll a body of known length again after its last byte.
        let has_ended = polled.is_none() || self.body.is_end_stream();
        if has_ended && let Some(uploading) = self.uploading.take() {
            uploading.finish();
        }
        Poll::Ready(polled)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
