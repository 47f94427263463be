//! The proxy's view of a client: its address, its certificate, and whether it is still connected.
//!
//! `server` implements [`ClientConnection`], so request handling does not depend on sockets.

use std::{
    net::{IpAddr, SocketAddr},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderMap, HeaderName};
use http_body::{Frame, SizeHint};
use oncegate_core::idempotency::identity::caller::CertificateName;

use crate::{BoxError, proxy::body::Body};

/// How long a streaming response waits for its next frame after the client has half-closed the
/// connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HalfCloseGrace {
    /// As long as [`ClientConnection::disconnected`].
    Short,
    /// For a response that cannot be requested again.
    ResponseTimeout,
}

/// Whether a client has closed its connection, as far as is known without waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientState {
    Open,
    /// The client has closed the connection, or only its own side (RFC 9112 §9.6). The socket does
    /// not show which.
    Closed,
    Reset,
}

/// The connection that a request arrived on.
pub(crate) trait ClientConnection: Send + Sync {
    /// Returns the peer's address, or `None` on a Unix socket.
    fn peer(&self) -> Option<IpAddr>;

    /// Returns whether the connection uses TLS.
    fn is_encrypted(&self) -> bool;

    /// Returns the identity in the verified client certificate.
    fn certificate(&self) -> Option<&CertificateName>;

    /// Returns the current state of the connection.
    fn state(&self) -> ClientState;

    /// Waits until the connection is reset, or has been half-closed for a short grace period.
    fn disconnected(&self) -> BoxFuture<'_, ()>;

    /// Like `disconnected`, for use while a response is streaming.
    fn disconnected_during_response(
        self: Arc<Self>,
        grace: HalfCloseGrace,
        response_timeout: Duration,
    ) -> BoxFuture<'static, ()>;
}

/// A client that closes only its own side does so right after its request. A timeout is longer.
const HALF_CLOSE_WINDOW: Duration = Duration::from_millis(25);

/// A response, and whether its client has stopped waiting for it.
pub(in crate::proxy) struct Awaited<T> {
    pub(in crate::proxy) response: T,
    pub(in crate::proxy) has_client_left: bool,
}

/// Waits for `response`, and finds out whether `client` has disconnected meanwhile.
pub(in crate::proxy) async fn await_response<T>(
    client: &dyn ClientConnection,
    mut response: impl Future<Output = T> + Unpin,
) -> Awaited<T> {
    if let Ok(response) = tokio::time::timeout(HALF_CLOSE_WINDOW, &mut response).await {
        return Awaited {
            response,
            has_client_left: client.state() == ClientState::Reset,
        };
    }

    let early_state = client.state();
    let response = response.await;
    let has_client_left = match (early_state, client.state()) {
        (ClientState::Reset, _) | (_, ClientState::Reset) => true,
        (ClientState::Open, ClientState::Closed) => true,
        (ClientState::Closed, ClientState::Closed) | (_, ClientState::Open) => false,
    };
    Awaited {
        response,
        has_client_left,
    }
}

/// A streaming response body that fails if the client disconnects while there is no data to send.
/// Without it, a quiet event stream would stay open until its next write.
pub(super) struct AbortOnDisconnect {
    pub(super) body: Body,
    pub(super) client: Arc<dyn ClientConnection>,
    pub(super) grace: HalfCloseGrace,
    pub(super) response_timeout: Duration,
    /// Dropped at each frame, which restarts the grace period.
    pub(super) disconnected: Option<BoxFuture<'static, ()>>,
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
            Arc::clone(&this.client).disconnected_during_response(this.grace, this.response_timeout)
        });
        disconnected
            .as_mut()
            .poll(cx)
            .map(|()| Some(Err("client disconnected".into())))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// Returns the nearest address that is not a trusted proxy, reading `X-Forwarded-For` from right to
/// left. Entries further left could be forged. If an entry is missing or invalid, returns the proxy
/// that should have added it.
pub(crate) fn find_address(
    peer: Option<IpAddr>,
    headers: &HeaderMap,
    is_trusted: impl Fn(Option<IpAddr>) -> bool,
) -> Option<IpAddr> {
    let lines = headers.get_all(X_FORWARDED_FOR);
    let mut entries = lines
        .iter()
        .rev()
        .flat_map(|line| line.as_bytes().rsplit(|&byte| byte == b','));
    let mut client = peer;
    while is_trusted(client)
        && let Some(address) = entries.next().and_then(parse)
    {
        client = Some(address);
    }
    client
}

/// Parses one `X-Forwarded-For` entry. Some load balancers include the port.
fn parse(entry: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(entry).ok()?.trim();
    let address = text
        .parse::<IpAddr>()
        .or_else(|_| text.parse::<SocketAddr>().map(|address| address.ip()));
    Some(address.ok()?.to_canonical())
}
