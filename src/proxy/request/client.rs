//! The proxy's view of a client: its address, its certificate, and whether it is still connected.
//!
//! `server` implements [`ClientConnection`], so request handling does not depend on sockets.
//!
//! A client may *half-close* its connection: it closes only its sending side, and still reads the
//! response (RFC 9112 §9.6). The socket shows no difference between that and a client that has
//! left, so the proxy has to judge by timing. It waits for a *grace period* after the close, in
//! which the response may still make progress.

use std::{
    net::{IpAddr, SocketAddr},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderMap, HeaderName};
use http_body::{Frame, SizeHint};
use oncegate_core::idempotency::identity::caller::ClientCertificate;

use crate::{BoxError, proxy::body::Body};

const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// How long a streaming response waits for its next frame after the client has half-closed the
/// connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HalfCloseGrace {
    /// Two seconds. Used for unprotected requests.
    Short,
    /// The whole `response_timeout`. Used for protected requests. If such a response ends up not
    /// being stored, a retry cannot get it, so giving up too early would lose it.
    ResponseTimeout,
}

/// The connection that a request arrived on.
pub(crate) trait ClientConnection: Send + Sync {
    /// Returns the peer's address, or `None` on a Unix socket.
    fn peer(&self) -> Option<IpAddr>;

    fn is_encrypted(&self) -> bool;

    /// Returns the identity in the verified client certificate.
    fn certificate(&self) -> Option<&ClientCertificate>;

    /// Returns a function that aborts the response that the current task serves. It resets the
    /// stream on HTTP/2, and the connection on HTTP/1.
    fn response_aborter(&self) -> Box<dyn FnOnce() + Send>;

    /// Waits until the connection is reset or half-closed, without a grace period.
    fn closed(&self) -> BoxFuture<'_, ()>;

    /// Waits until the connection is reset, or has been half-closed for two seconds.
    fn disconnected(&self) -> BoxFuture<'_, ()>;

    /// Like `disconnected`, for use while a response is streaming. `grace` selects how long to wait
    /// after a half-close. If the client has sent data that is still unread, such as a slow upload,
    /// the wait is always `response_timeout`.
    fn disconnected_during_response(
        self: Arc<Self>,
        grace: HalfCloseGrace,
        response_timeout: Duration,
    ) -> BoxFuture<'static, ()>;
}

/// A streaming response body that fails if the client disconnects while there is no data to send.
/// Without it, a quiet event stream would stay open until its next write.
pub(super) struct AbortOnDisconnect {
    body: Body,
    client: Arc<dyn ClientConnection>,
    grace: HalfCloseGrace,
    response_timeout: Duration,
    /// The wait for a disconnect. It exists only while `body` has no frame ready, so each frame
    /// restarts the grace period.
    disconnected: Option<BoxFuture<'static, ()>>,
}

impl AbortOnDisconnect {
    pub(super) fn new(
        body: Body,
        client: Arc<dyn ClientConnection>,
        grace: HalfCloseGrace,
        response_timeout: Duration,
    ) -> Self {
        Self {
            body,
            client,
            grace,
            response_timeout,
            disconnected: None,
        }
    }
}

impl http_body::Body for AbortOnDisconnect {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = &mut *self;
        if let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(cx) {
            this.disconnected = None;
            return Poll::Ready(frame);
        }

        let disconnected = this.disconnected.get_or_insert_with(|| {
            let client = Arc::clone(&this.client);
            client.disconnected_during_response(this.grace, this.response_timeout)
        });
        ready!(disconnected.as_mut().poll(cx));
        Poll::Ready(Some(Err("client disconnected".into())))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Returns the client's address. That is `peer`, the other end of the connection, unless `peer` is
/// a trusted proxy.
///
/// Each proxy appends its own peer to `X-Forwarded-For`, so the client is the rightmost entry that
/// is not a trusted proxy. Entries further left could be forged. If an entry is missing or invalid,
/// returns the proxy that should have added it.
pub(crate) fn find_address(
    peer: Option<IpAddr>,
    headers: &HeaderMap,
    is_trusted: impl Fn(Option<IpAddr>) -> bool,
) -> Option<IpAddr> {
    if !is_trusted(peer) {
        return peer;
    }

    let lines = headers.get_all(X_FORWARDED_FOR);
    let entries_from_right = lines
        .iter()
        .rev()
        .flat_map(|line| line.as_bytes().rsplit(|&byte| byte == b','));

    let mut client = peer;
    for entry in entries_from_right {
        let Some(address) = parse_entry(entry) else {
            break;
        };
        client = Some(address);
        if !is_trusted(client) {
            break;
        }
    }
    client
}

fn parse_entry(entry: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(entry).ok()?.trim();
    if let Ok(address) = text.parse::<IpAddr>() {
        return Some(address.to_canonical());
    }

    // Some load balancers include the port.
    let with_port = text.parse::<SocketAddr>().ok()?;
    Some(with_port.ip().to_canonical())
}
