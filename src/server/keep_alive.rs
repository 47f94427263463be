//! Decides whether an HTTP/1.1 connection can be reused after a chunked request body.
//!
//! Parsers can disagree about where a trailer section ends. A proxy in front of oncegate could
//! treat a part of it as another request, and then deliver responses to the wrong clients (request
//! smuggling, RFC 9112 §11.2). The connection is therefore closed after a chunked body that had
//! trailers or was not read to its end.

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

use super::activity::UploadGuard;

/// Reports whether a request body ended unambiguously.
#[derive(Clone, Debug)]
pub(super) enum KeepAliveCheck {
    /// The body has a known length or is an HTTP/2 stream, so its end is always unambiguous.
    NotChunked,
    Chunked {
        /// Whether the body was read to its end and had no trailers.
        is_safe: Arc<AtomicBool>,
    },
}

impl KeepAliveCheck {
    /// Returns whether another request may be read from the connection.
    pub(super) fn is_safe(&self) -> bool {
        match self {
            Self::NotChunked => true,
            Self::Chunked { is_safe } => is_safe.load(Relaxed),
        }
    }
}

/// A request body that reports its end to a [`KeepAliveCheck`] and an [`UploadGuard`].
#[derive(Debug)]
pub(super) struct KeepAliveBody<B> {
    body: B,
    keep_alive: KeepAliveCheck,
    has_trailers: bool,
    /// `None` on HTTP/2, and when nothing of the body remains to be read.
    upload_guard: Option<UploadGuard>,
}

impl<B: Body> KeepAliveBody<B> {
    pub(super) fn new(body: B, version: Version, upload_guard: Option<UploadGuard>) -> Self {
        let is_chunked = version != Version::HTTP_2 && body.size_hint().exact().is_none();
        let keep_alive = if is_chunked {
            KeepAliveCheck::Chunked {
                is_safe: Arc::new(AtomicBool::new(false)),
            }
        } else {
            KeepAliveCheck::NotChunked
        };

        Self {
            body,
            keep_alive,
            has_trailers: false,
            upload_guard,
        }
    }

    /// Returns a check that stays usable after the body has been passed on.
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
        match &polled {
            Some(Ok(frame)) => self.has_trailers |= frame.is_trailers(),
            Some(Err(_)) => {}
            None => {
                if let KeepAliveCheck::Chunked { is_safe } = &self.keep_alive {
                    is_safe.store(!self.has_trailers, Relaxed);
                }
            }
        }

        // hyper does not poll a body of known length again after its last byte.
        let has_ended = polled.is_none() || self.body.is_end_stream();
        if has_ended && let Some(upload_guard) = self.upload_guard.take() {
            upload_guard.finish();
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
