//! The proxy's view of a client: its address, its certificate, and whether it is still connected.
//!
//! `server` implements [`ClientConnection`], so request handling does not depend on sockets.

use std::{
    net::IpAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body::{Frame, SizeHint};
use http_body_util::BodyExt;

use super::body::{Body, BoxError};
use crate::idempotency::scope::CertificateName;

/// The connection that a request arrived on.
pub(crate) trait ClientConnection: Send + Sync {
    /// Returns the peer's address, or `None` on a Unix socket.
    fn peer(&self) -> Option<IpAddr>;

    /// Returns whether the connection uses TLS.
    fn is_encrypted(&self) -> bool;

    /// Returns the identity in the verified client certificate.
    fn certificate(&self) -> Option<&CertificateName>;

    /// Waits until the connection is reset, or has been half-closed for a short grace period.
    fn disconnected(&self) -> BoxFuture<'_, ()>;

    /// Like `disconnected`, for use while a response is streaming. If the response cannot be replayed
    /// (`is_unrepeatable`), the grace period for a half-closed client is `response_timeout`.
    fn disconnected_during_response(
        self: Arc<Self>,
        is_unrepeatable: bool,
        response_timeout: Duration,
    ) -> BoxFuture<'static, ()>;
}

/// Detects a client disconnect while a response has no data to send. Without it, a quiet event stream would stay open
/// until its next write.
pub(super) struct DisconnectWatch {
    client: Arc<dyn ClientConnection>,
    is_unrepeatable: bool,
    response_timeout: Duration,
    pending: Option<BoxFuture<'static, ()>>,
}

impl DisconnectWatch {
    /// See [`ClientConnection::disconnected_during_response`] for the parameters.
    pub(super) fn new(client: Arc<dyn ClientConnection>, is_unrepeatable: bool, response_timeout: Duration) -> Self {
        Self { client, is_unrepeatable, response_timeout, pending: None }
    }

    /// Restarts the grace period. Call this whenever the response produces a frame.
    pub(super) fn reset(&mut self) {
        self.pending = None;
    }

    /// Returns an error once the client has disconnected. Call this while the response is pending.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<BoxError> {
        let pending = self.pending.get_or_insert_with(|| {
            Arc::clone(&self.client).disconnected_during_response(self.is_unrepeatable, self.response_timeout)
        });
        pending.as_mut().poll(cx).map(|()| "client disconnected".into())
    }
}

/// A streaming response body that fails if the client disconnects while the body is pending.
pub(super) struct AbortOnDisconnect {
    body: Body,
    disconnect: DisconnectWatch,
}

impl AbortOnDisconnect {
    pub(super) fn boxed(body: Body, disconnect: DisconnectWatch) -> Body {
        Self { body, disconnect }.boxed_unsync()
    }
}

impl http_body::Body for AbortOnDisconnect {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match Pin::new(&mut self.body).poll_frame(cx) {
            Poll::Ready(frame) => {
                self.disconnect.reset();
                Poll::Ready(frame)
            }
            Poll::Pending => self.disconnect.poll(cx).map(|error| Some(Err(error))),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
