//! Wrappers for the request body sent to the upstream and the response body received from it.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;

use super::{
    ConnectionKind, RequestBody, headers::trailers::TrailerFilter, http1::tracked_io::WriteTracker,
};
use crate::BoxError;

/// A request body that filters its trailers and reports its end to the connection's
/// [`WriteTracker`], which needs that to tell whether the whole request has been sent.
#[derive(Debug)]
pub(super) struct TrackedBody {
    inner: RequestBody,
    /// `None` on HTTP/2, where writes are not tracked per request.
    end_guard: Option<EndGuard>,
    trailer_filter: TrailerFilter,
}

/// Reports the end of the body on drop. Once hyper has read `Content-Length` bytes, it drops the
/// body without polling it to the end. This is a separate type because `into_inner` could not move
/// out of a `TrackedBody` that implemented `Drop`.
#[derive(Debug)]
struct EndGuard(Arc<WriteTracker>);

impl Drop for EndGuard {
    fn drop(&mut self) {
        self.0.mark_body_ended();
    }
}

impl TrackedBody {
    pub(super) fn new(
        inner: RequestBody,
        tracker: Option<Arc<WriteTracker>>,
        trailer_filter: TrailerFilter,
    ) -> Self {
        Self {
            inner,
            end_guard: tracker.map(EndGuard),
            trailer_filter,
        }
    }

    fn mark_ended(&self) {
        if let Some(EndGuard(tracker)) = &self.end_guard {
            tracker.mark_body_ended();
        }
    }

    pub(super) fn into_inner(self) -> RequestBody {
        self.inner
    }
}

impl Body for TrackedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(cx));
        if frame.is_none() || self.inner.is_end_stream() {
            self.mark_ended();
        }

        let Some(Ok(frame)) = frame else {
            return Poll::Ready(frame);
        };
        let filtered = match frame.into_trailers() {
            Ok(trailers) => {
                self.mark_ended();
                Frame::trailers(self.trailer_filter.filter_request(trailers))
            }
            Err(data) => data,
        };
        Poll::Ready(Some(Ok(filtered)))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// Checks that an HTTP/2 body which has yielded its last frame is complete.
///
/// hyper reports an HTTP/2 stream that is reset with `NO_ERROR` mid-body as a clean end. Only
/// `is_end_stream` distinguishes it from a complete message.
///
/// # Errors
/// Returns an error if the body was truncated.
pub(crate) fn check_http2_end(body: &impl Body) -> Result<(), BoxError> {
    if body.is_end_stream() {
        Ok(())
    } else {
        Err("the HTTP/2 stream was reset before the end of the body".into())
    }
}

/// The body of an upstream response, with hop-by-hop headers removed from its trailers.
///
/// It owns the connection. Reading the body to the end makes the connection available for reuse.
/// Dropping it early gives up an HTTP/1.1 connection or resets an HTTP/2 stream.
#[derive(Debug)]
pub struct UpstreamBody {
    inner: Incoming,
    /// The connection or stream that carries the response. `None` once the body has ended or
    /// failed.
    connection: Option<ConnectionKind>,
    trailer_filter: TrailerFilter,
}

impl UpstreamBody {
    pub(super) fn new(
        inner: Incoming,
        connection: ConnectionKind,
        trailer_filter: TrailerFilter,
    ) -> Self {
        let mut body = Self {
            inner,
            connection: Some(connection),
            trailer_filter,
        };
        if body.inner.is_end_stream() {
            body.finish();
        }
        body
    }

    /// Wraps the empty body of a 101 response, whose connection now belongs to the upgraded
    /// protocol.
    pub(super) fn detached(inner: Incoming) -> Self {
        Self {
            inner,
            connection: None,
            trailer_filter: TrailerFilter::default(),
        }
    }

    /// Stops counting this request against `upstream.max_connections` (see
    /// [`super::Connection::with_permit`]). Use this for a response streamed at the client's pace,
    /// so that slow clients cannot exhaust the permits.
    #[must_use]
    pub fn release_permit(mut self) -> Self {
        match &mut self.connection {
            Some(ConnectionKind::Http1(checkout)) => checkout.tracker().release_permit(),
            Some(ConnectionKind::Http2(stream)) => stream.permit = None,
            None => {}
        }
        self
    }

    fn finish(&mut self) {
        // An HTTP/1.1 connection returns to its pool if it can be reused. An HTTP/2 connection
        // never left its pool, so dropping the stream is enough.
        if let Some(ConnectionKind::Http1(checkout)) = self.connection.take() {
            checkout.finish();
        }
    }
}

impl Drop for UpstreamBody {
    fn drop(&mut self) {
        if let Some(ConnectionKind::Http1(checkout)) = self.connection.take() {
            checkout.abandon(self.inner.size_hint().exact());
        }
    }
}

impl Body for UpstreamBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match ready!(Pin::new(&mut self.inner).poll_frame(cx)) {
            Some(Ok(frame)) => {
                // The reader of a fixed-length body may not poll again after the last byte.
                if self.inner.is_end_stream() {
                    self.finish();
                }

                let filtered = match frame.into_trailers() {
                    Ok(trailers) => Frame::trailers(self.trailer_filter.filter_response(trailers)),
                    Err(data) => data,
                };
                Poll::Ready(Some(Ok(filtered)))
            }
            Some(Err(error)) => {
                self.connection = None;
                Poll::Ready(Some(Err(error.into())))
            }
            None => {
                // A body that has already ended has no connection, and is not checked again.
                let is_http2 = matches!(self.connection, Some(ConnectionKind::Http2(_)));
                if is_http2 && let Err(error) = check_http2_end(&self.inner) {
                    self.connection = None;
                    return Poll::Ready(Some(Err(error)));
                }

                self.finish();
                Poll::Ready(None)
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
