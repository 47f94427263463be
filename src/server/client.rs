//! The client connection as a request sees it, and the detection of a disconnect.
//!
//! hyper does not read beyond a request while serving it, so [`Client`] peeks at the socket. A peek
//! cannot see a close behind unread data, such as the rest of an upload, but tokio still reports
//! that close in the socket's readiness.

use std::{io, net::IpAddr, sync::Arc, time::Duration};

use futures_util::{FutureExt, future::BoxFuture};
use oncegate_core::idempotency::identity::caller::ClientCertificate;
use tokio::{io::Interest, time::sleep};

use super::{backlog::Backlogs, socket::Socket, stall_timeout::StreamProgress};
use crate::proxy::request::client::{ClientConnection, HalfCloseGrace};

/// How long a client that has closed its write side is assumed to be still reading.
///
/// A FIN can mean either "no more requests" or a full close (RFC 9112 §9.6), and the socket cannot
/// distinguish them.
const HALF_CLOSE_GRACE: Duration = Duration::from_secs(2);

/// How often to check for a disconnect while unread input hides it.
const DISCONNECT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum size of an encrypted `close_notify` record (RFC 8446 §6.1, RFC 5288 §3). It is reached
/// with AES-GCM in TLS 1.2: a header of 5 bytes, a nonce of 8, the alert of 2 and a tag of 16.
const MAX_CLOSE_NOTIFY_BYTES: usize = 31;

/// What a client has sent that hyper has not read yet.
enum Input {
    /// Bytes of an upload or of a pipelined request.
    Data,
    /// The client has closed its write side.
    End,
}

/// The client connection that a request arrived on.
pub(super) struct Client {
    pub(super) socket: Arc<Socket>,
    /// The peer's address, or `None` on a Unix socket.
    pub(super) peer: Option<IpAddr>,
    pub(super) backlogs: Arc<Backlogs>,
    is_encrypted: bool,
    /// The identity in the verified client certificate.
    certificate: Option<ClientCertificate>,
}

impl Client {
    pub(super) fn new(socket: Arc<Socket>, peer: Option<IpAddr>) -> Self {
        Self {
            socket,
            peer,
            backlogs: Arc::default(),
            is_encrypted: false,
            certificate: None,
        }
    }

    /// Records the result of the TLS handshake.
    #[must_use]
    pub(super) fn with_tls(self, certificate: Option<ClientCertificate>) -> Self {
        Self {
            is_encrypted: true,
            certificate,
            ..self
        }
    }

    /// Returns whether the connection is known to be reset or half-closed. Makes no system call.
    pub(super) fn has_closed(&self) -> bool {
        let readiness = self.socket.ready(Interest::READABLE).now_or_never();
        matches!(readiness, Some(Ok(ready)) if ready.is_read_closed())
    }

    /// Waits for input, without consuming it.
    async fn peek_input(&self) -> io::Result<Input> {
        // The extra byte shows whether the input is longer than a `close_notify` alert.
        let mut buffer = [0_u8; MAX_CLOSE_NOTIFY_BYTES + 1];
        let peeked = self.socket.peek(&mut buffer).await?;

        // A TLS client sends a `close_notify` alert before its FIN, and the alert stays unread
        // while a request is being served. Input that is short enough to be that alert therefore
        // counts as the end if a FIN follows it.
        if self.is_encrypted && peeked <= MAX_CLOSE_NOTIFY_BYTES {
            let ready = self.socket.ready(Interest::READABLE).await?;
            if ready.is_read_closed() {
                return Ok(Input::End);
            }
        }

        if peeked == 0 {
            Ok(Input::End)
        } else {
            Ok(Input::Data)
        }
    }
}

impl ClientConnection for Client {
    fn peer(&self) -> Option<IpAddr> {
        self.peer
    }

    fn is_encrypted(&self) -> bool {
        self.is_encrypted
    }

    fn certificate(&self) -> Option<&ClientCertificate> {
        self.certificate.as_ref()
    }

    fn response_aborter(&self) -> Box<dyn FnOnce() + Send> {
        let stream = StreamProgress::current();
        let backlogs = Arc::clone(&self.backlogs);
        Box::new(move || match stream {
            Some(stream) => stream.reset(),
            None => backlogs.discard_all(),
        })
    }

    fn closed(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            while let Ok(Input::Data) = self.peek_input().await
                && let Ok(ready) = self.socket.ready(Interest::READABLE).await
                && !ready.is_read_closed()
            {
                sleep(DISCONNECT_POLL_INTERVAL).await;
            }
        })
    }

    /// Waits for a disconnect before the response starts. Completes on a reset, or
    /// [`HALF_CLOSE_GRACE`] after a half-close.
    ///
    /// This only peeks, so it notices a close behind unread data only once that has been read.
    fn disconnected(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            loop {
                match self.peek_input().await {
                    // Unread data hides a FIN from `peek`, so check again later.
                    Ok(Input::Data) => sleep(DISCONNECT_POLL_INTERVAL).await,
                    Ok(Input::End) => break,
                    Err(_) => return,
                }
            }
            sleep(HALF_CLOSE_GRACE).await;
        })
    }

    /// Waits for a disconnect while the response streams. Completes on a reset, or after a
    /// half-close and the delay that `grace` selects.
    ///
    /// A protected request selects the long delay, `response_timeout`. Its response may never be
    /// stored, so a client that is cut off by mistake might not get it with a retry either.
    fn disconnected_during_response(
        self: Arc<Self>,
        grace: HalfCloseGrace,
        response_timeout: Duration,
    ) -> BoxFuture<'static, ()> {
        let half_close_delay = match grace {
            HalfCloseGrace::Short => HALF_CLOSE_GRACE,
            HalfCloseGrace::ResponseTimeout => response_timeout,
        };

        Box::pin(async move {
            let delay = loop {
                match self.peek_input().await {
                    Ok(Input::Data) => {}
                    Ok(Input::End) => break half_close_delay,
                    Err(_) => return,
                }

                // The data may stay unread until the response ends, so check the socket's readiness
                // instead.
                let both_directions = Interest::READABLE | Interest::WRITABLE;
                let Ok(ready) = self.socket.ready(both_directions).await else {
                    return;
                };
                if ready.is_write_closed() {
                    // The client has reset the connection.
                    return;
                }
                if ready.is_read_closed() {
                    // The client has half-closed behind the unread data. That may be an upload
                    // which the upstream is consuming slowly, so the long delay always applies.
                    break response_timeout;
                }

                sleep(DISCONNECT_POLL_INTERVAL).await;
            };
            sleep(delay).await;
        })
    }
}
