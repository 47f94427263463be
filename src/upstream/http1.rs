//! HTTP/1.1 upstream connections: sending one request, and deciding whether its response allows
//! reuse.
//!
//! ```text
//! Http1Connection --checkout--> Http1Checkout --send--> UpstreamBody --read to end--> back to the pool
//! ```
//!
//! The connection is closed instead if sending fails, the body is dropped early, or the response
//! forbids reuse. Dropping an [`Http1Connection`] closes its socket, even with a request in flight.

pub(super) mod pool;
pub(super) mod tracked_io;

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use http::{
    HeaderMap, HeaderName, Method, Request, Response, StatusCode, Version, header, response,
};
use http_body::Body as _;
use hyper::{
    body::Incoming,
    client::conn::{
        TrySendError,
        http1::{Builder, SendRequest},
    },
};
use hyper_util::rt::TokioIo;
use tokio::time::{sleep, timeout};
use tokio_util::task::{AbortOnDropHandle, TaskTracker, task_tracker::TaskTrackerToken};

use self::{
    pool::Pool,
    tracked_io::{WriteProgress, WriteTracker},
};
use super::{
    ConnectError, ConnectionKind, RequestBody, SendError, SendState, UpstreamBody,
    body::TrackedBody,
    headers::{self, NominatedHeaders, framing},
    socket::Socket,
};
use crate::{BoxError, runtime::workers};

/// Maximum number of response headers. Higher than hyper's default of 100, because exceeding it
/// loses the response to a request that has already executed.
const MAX_HEADERS: usize = 500;
/// Size limit of hyper's buffer in bytes. It limits the size of the response headers.
const MAX_BUFFER: usize = 512 * 1024;
/// Connections idle for longer are not reused.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// When the pool is full, adding a connection evicts the one idle the longest.
const MAX_IDLE_CONNECTIONS: usize = 256;

/// How long to wait for a failed connection's task to exit before aborting it.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long to wait after a response for the connection to become ready for another request.
const READY_TIMEOUT: Duration = Duration::from_secs(1);

/// If the upstream responds before reading the whole request body, the upload continues. The
/// connection is closed once no data has been written for this long.
const UPLOAD_STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// How often to check the progress of a request body that is still being sent after the upstream
/// has responded.
const UPLOAD_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Uploads (request bodies) that outlast their response, over all addresses of the upstream.
#[derive(Debug, Default)]
pub(super) struct Uploads {
    /// Request bodies still being sent after the upstream has already responded.
    pub(super) pending: TaskTracker,
    /// Connections whose request body was finished after the response. They stay open because the
    /// upstream may still be processing the body.
    lingering: TaskTracker,
}

/// An open HTTP/1.1 connection and the task that drives it.
#[derive(Debug)]
pub(super) struct Http1Connection {
    /// `None` once the connection has been upgraded or closed.
    task: Option<AbortOnDropHandle<()>>,
    sender: SendRequest<TrackedBody>,
    tracker: Arc<WriteTracker>,
    /// Maximum idle time: the upstream's `Keep-Alive: timeout=` minus a safety margin.
    keep_alive: Duration,
    after_response: AfterResponse,
    /// Index of the worker thread that runs `task`.
    worker: usize,
    uploads: Arc<Uploads>,
}

/// The action to take on a connection when the response ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AfterResponse {
    /// Offer it to the pool.
    Reuse,
    /// The upstream responded before the whole request body was sent. Send the rest, then close.
    FinishUpload,
    Close,
}

/// A connection checked out of the pool for one request.
#[derive(Debug)]
pub(super) struct Http1Checkout {
    connection: Http1Connection,
    pool: Weak<Pool>,
    is_reused: bool,
}

/// The parts of a request needed to process its response.
struct RequestInfo {
    method: Method,
    /// The protocols offered in `Upgrade`, in lower case.
    upgrade: Vec<Vec<u8>>,
    /// Whether the credentials authenticate the whole connection (NTLM or Negotiate).
    connection_auth: bool,
}

impl Http1Checkout {
    pub(super) fn new(connection: Http1Connection, pool: &Arc<Pool>, is_reused: bool) -> Self {
        Self {
            connection,
            pool: Arc::downgrade(pool),
            is_reused,
        }
    }

    pub(super) fn tracker(&self) -> &Arc<WriteTracker> {
        &self.connection.tracker
    }

    /// Makes the connection available for reuse, after the response body has been read to its end.
    pub(super) fn finish(self) {
        self.connection.recycle(self.pool);
    }

    /// See [`super::Connection::send`]. Dropping the future closes the connection.
    ///
    /// An unusable response (a 101 for a protocol that was not offered, or a transfer coding other
    /// than `chunked`) fails with [`SendState::ResponseLost`].
    pub(super) async fn send(
        mut self: Box<Self>,
        mut request: Box<Request<RequestBody>>,
    ) -> Result<Response<UpstreamBody>, SendError> {
        // Do not send if the upstream has closed the connection, or has sent data that would be
        // mistaken for the response.
        if !self.connection.is_open_and_idle() {
            self.record_close(SendState::NeverWritten);
            return Err(unsent_error(
                request,
                "the upstream closed the connection or sent unexpected data before the request was \
                 sent",
            ));
        }
        if framing::set_framing(&mut request).is_err() {
            return Err(unsent_error(request, "too many headers"));
        }
        let request_info = RequestInfo::new(&request);
        // The block keeps the request out of this future's state, so the future stays small.
        let sending = {
            // The header names that the client listed in `Connection`. They are also removed from
            // the trailers.
            let nominated = request
                .extensions()
                .get::<NominatedHeaders>()
                .cloned()
                .unwrap_or_default();
            self.connection.tracker.start_request();
            if request.body().is_end_stream() {
                self.connection.tracker.mark_body_ended();
            }
            let request = request
                .map(|body| TrackedBody::new(body, Some(Arc::clone(self.tracker())), nominated));
            self.connection.sender.try_send_request(request)
        };
        match sending.await {
            Ok(response) => self.handle_response(response, &request_info).await,
            Err(error) => Err(Box::pin(self.handle_send_error(error)).await),
        }
    }

    /// Determines the [`SendState`] of a failed send. hyper returns the request only if it never
    /// started writing it.
    async fn handle_send_error(
        self: Box<Self>,
        mut error: TrySendError<Request<TrackedBody>>,
    ) -> SendError {
        let (request, error) = (error.take_message(), error.into_error());
        // A failed upload or a malformed response is not a close by the upstream.
        if !error.is_user() && !error.is_parse() {
            self.record_close(self.connection.tracker.send_state());
        }
        match request {
            Some(request) => unsent_error(Box::new(request.map(TrackedBody::into_inner)), error),
            None => self.close_with_error(error.into(), CLOSE_TIMEOUT).await,
        }
    }

    /// Pauses reuse if the upstream has closed a reused connection instead of responding.
    fn record_close(&self, state: SendState) {
        let Some(pool) = self.pool.upgrade().filter(|_| self.is_reused) else {
            return;
        };
        pool.record_early_close();
        if state != SendState::NeverWritten {
            tracing::warn!(
                address = pool.address,
                "a request was lost on a reused connection; if the upstream closes connections \
                 without notice, for example to recycle its workers, set upstream.idle_reuse = \
                 \"0s\""
            );
        }
    }

    async fn handle_response(
        mut self: Box<Self>,
        response: Response<Incoming>,
        request_info: &RequestInfo,
    ) -> Result<Response<UpstreamBody>, SendError> {
        if self.connection.tracker.send_state() == SendState::NeverWritten {
            // The request has not been written yet, so this cannot be its response.
            drop(response);
            let reason = "the upstream responded before the request was sent".into();
            return Err(Box::pin(self.close_with_error(reason, Duration::ZERO)).await);
        }
        let (head, body) = response.into_parts();
        if let Err(reason) = request_info.validate_response(&head) {
            return Err(SendError {
                state: SendState::ResponseLost,
                request: None,
                source: reason.into(),
            });
        }
        let connection = &mut self.connection;
        // The names that the upstream lists in `Connection` are hop-by-hop, so they are not
        // forwarded.
        let nominated = headers::nominated(&head.headers);
        if head.status == StatusCode::SWITCHING_PROTOCOLS {
            // Dropping `self` must not close the upgraded connection.
            drop(connection.task.take().map(AbortOnDropHandle::detach));
            return Ok(Response::from_parts(
                headers::rewrite_response(head, &nominated),
                UpstreamBody::detached(body),
            ));
        }
        let connection_auth = request_info.connection_auth
            || uses_connection_auth(&head.headers, header::WWW_AUTHENTICATE);
        let is_error = head.status.is_client_error() || head.status.is_server_error();
        let is_sent = connection.tracker.is_sent();
        let stays_open = is_persistent(&head);
        // Any other body ends with a close (RFC 9112 §6.3), which is then no surprise.
        let is_framed = body.size_hint().exact().is_some()
            || head.headers.contains_key(header::TRANSFER_ENCODING);
        connection.after_response = if stays_open && is_framed && is_sent && !connection_auth {
            AfterResponse::Reuse
        } else if stays_open && !is_sent && connection.tracker.has_permit() && !is_error {
            // An upstream may respond first and read the body afterwards. A protected request holds
            // a permit, and its successful response will be replayed to retries, so the rest of the
            // body must still be delivered. Without a permit (one unit of
            // `upstream.max_connections`), the upload stops when the response ends.
            AfterResponse::FinishUpload
        } else {
            AfterResponse::Close
        };
        connection.keep_alive = parse_keep_alive(&head.headers).unwrap_or(IDLE_TIMEOUT);
        let head = headers::rewrite_response(head, &nominated);
        Ok(Response::from_parts(
            head,
            UpstreamBody::new(body, ConnectionKind::Http1(self), nominated),
        ))
    }

    /// Closes the connection, then builds the error. The order matters: a failed connection may
    /// still flush buffered bytes, which changes the [`SendState`].
    async fn close_with_error(
        mut self: Box<Self>,
        source: BoxError,
        grace_period: Duration,
    ) -> SendError {
        self.connection.close(grace_period).await;
        SendError {
            state: self.connection.tracker.send_state(),
            request: None,
            source,
        }
    }
}

impl RequestInfo {
    fn new(request: &Request<RequestBody>) -> Self {
        let upgrade = headers::list(request.headers(), header::UPGRADE)
            .map(<[u8]>::to_ascii_lowercase)
            .collect();
        let connection_auth = uses_connection_auth(request.headers(), header::AUTHORIZATION);
        Self {
            method: request.method().clone(),
            upgrade,
            connection_auth,
        }
    }

    fn validate_response(&self, head: &response::Parts) -> Result<(), &'static str> {
        if head.status == StatusCode::SWITCHING_PROTOCOLS {
            let mut chosen = headers::list(&head.headers, header::UPGRADE).peekable();
            let was_offered = chosen.peek().is_some()
                && chosen.all(|protocol| self.upgrade.contains(&protocol.to_ascii_lowercase()));
            return if was_offered {
                Ok(())
            } else {
                Err("the upstream switched to a protocol that the request did not offer")
            };
        }
        let bodyless = self.method == Method::HEAD
            || head.status == StatusCode::NO_CONTENT
            || head.status == StatusCode::NOT_MODIFIED;
        let mut codings = headers::list(&head.headers, header::TRANSFER_ENCODING);
        match (codings.next(), codings.next()) {
            (None, _) => Ok(()),
            (Some(coding), None) if coding.eq_ignore_ascii_case(b"chunked") => Ok(()),
            _any if bodyless => Ok(()),
            _any => Err("the upstream used a transfer coding other than chunked"),
        }
    }
}

fn unsent_error(request: Box<Request<RequestBody>>, reason: impl Into<BoxError>) -> SendError {
    SendError {
        state: SendState::NeverWritten,
        request: Some(request),
        source: reason.into(),
    }
}

/// Returns whether the response allows the connection to be reused.
fn is_persistent(head: &response::Parts) -> bool {
    let closes = headers::list(&head.headers, header::CONNECTION)
        .any(|name| name.eq_ignore_ascii_case(b"close"));
    head.version == Version::HTTP_11 && !closes
}

/// Returns whether header `name` uses NTLM or Negotiate. These schemes authenticate the connection,
/// so it must not be reused for another caller.
fn uses_connection_auth(headers: &HeaderMap, name: HeaderName) -> bool {
    headers::list(headers, name).any(|member| {
        let scheme = member
            .split(|byte| *byte == b' ')
            .next()
            .unwrap_or_default();
        scheme.eq_ignore_ascii_case(b"ntlm") || scheme.eq_ignore_ascii_case(b"negotiate")
    })
}

/// Returns the maximum idle time implied by `Keep-Alive: timeout=N`. Subtracts one second, or half
/// of N if that is less, to avoid reusing the connection just as the upstream closes it.
fn parse_keep_alive(headers: &HeaderMap) -> Option<Duration> {
    const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");
    let value = headers.get(KEEP_ALIVE)?.to_str().ok()?;
    let seconds = value.split(',').find_map(|parameter| {
        let (name, value) = parameter.trim().split_once('=')?;
        if name.trim().eq_ignore_ascii_case("timeout") {
            value.trim().parse::<u32>().ok()
        } else {
            None
        }
    })?;
    let announced = Duration::from_secs(seconds.into());
    let margin = (announced / 2).min(Duration::from_secs(1));
    Some((announced - margin).min(IDLE_TIMEOUT))
}

impl Http1Connection {
    /// Starts an HTTP/1.1 client on `socket` and spawns the task that drives it. Sends nothing.
    pub(super) async fn handshake(
        socket: Box<dyn Socket>,
        uploads: &Arc<Uploads>,
    ) -> Result<Self, ConnectError> {
        let (tracker, tracked_io) = WriteTracker::new(socket);
        let (sender, connection) = Builder::new()
            .preserve_header_case(true)
            // Use Title-Case for header names whose original case is unknown, such as those from
            // HTTP/2 clients. Some old APIs match `Content-Type` case-sensitively.
            .title_case_headers(true)
            // A gateway may replace a line fold with a space (RFC 9112 §5.2). Refusing it would
            // lose the response.
            .allow_obsolete_multiline_headers_in_responses(true)
            .max_headers(MAX_HEADERS)
            .max_buf_size(MAX_BUFFER)
            .handshake(TokioIo::new(tracked_io))
            .await
            .map_err(ConnectError::Handshake)?;
        let task = tokio::spawn(async move {
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!(%error, "upstream HTTP/1.1 connection failed");
            }
        });
        Ok(Self {
            sender,
            task: Some(AbortOnDropHandle::new(task)),
            tracker,
            keep_alive: IDLE_TIMEOUT,
            after_response: AfterResponse::Close,
            worker: workers::current_index(),
            uploads: Arc::clone(uploads),
        })
    }

    /// Returns whether the connection task has exited.
    fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Returns whether the connection is open and has no unread data. The event loop may not have
    /// processed a close or data yet, so this checks the socket directly.
    fn is_open_and_idle(&self) -> bool {
        !self.is_closed() && self.tracker.is_open_and_idle()
    }

    /// Offers the connection to `pool` after a response. Closes it instead if it is not reusable,
    /// does not become ready in time, or the pool no longer exists.
    fn recycle(mut self, pool: Weak<Pool>) {
        match self.after_response {
            AfterResponse::Close => {}
            AfterResponse::Reuse if self.sender.is_ready() => self.return_to_pool(&pool),
            // The body can end slightly before the connection task becomes ready. The pool must
            // learn of a close too.
            AfterResponse::Reuse => {
                tokio::spawn(async move {
                    if timeout(READY_TIMEOUT, self.sender.ready()).await.is_ok() {
                        self.return_to_pool(&pool);
                    }
                });
            }
            AfterResponse::FinishUpload => {
                self.tracker.take_permit();
                let token = self.uploads.pending.token();
                tokio::spawn(self.finish_upload(token));
            }
        }
    }

    /// Sends the rest of a request body after the upstream has already responded, for as long as
    /// the upstream keeps reading. Drops `upload_token` once everything is written. The connection
    /// is never reused, because the upstream may leave part of the body unread.
    async fn finish_upload(self, upload_token: TaskTrackerToken) {
        let (responded_at, progress) = (
            tokio::time::Instant::now(),
            WriteProgress(Arc::clone(&self.tracker)),
        );
        let (mut upload_token, mut linger_token) = (Some(upload_token), None);
        // hyper has no notification for a fully written request, so poll. Stay connected
        // afterwards: the upstream may still be processing the request and could abort it on
        // disconnect.
        while !self.sender.is_closed()
            && progress.last_write().max(responded_at).elapsed() < UPLOAD_STALL_TIMEOUT
        {
            if self.tracker.is_sent() && upload_token.is_some() {
                // Shutdown no longer has to wait for this upload. The connection lingers, unless
                // too many already do.
                upload_token = None;
                if self.uploads.lingering.len() >= MAX_IDLE_CONNECTIONS {
                    return;
                }
                linger_token = Some(self.uploads.lingering.token());
            }
            sleep(UPLOAD_POLL_INTERVAL).await;
        }
        drop((upload_token, linger_token));
    }

    fn return_to_pool(self, pool: &Weak<Pool>) {
        let Some(pool) = pool.upgrade() else { return };
        pool.put(self, Instant::now());
    }

    /// Waits for the connection task to exit, aborting it after `grace_period`.
    async fn close(&mut self, grace_period: Duration) {
        if let Some(mut task) = self.task.take()
            && timeout(grace_period, &mut task).await.is_err()
        {
            task.abort();
            // Joining the aborted task guarantees that it has dropped the socket.
            let _ = task.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use http::HeaderValue;
    use tokio::net::UnixStream;

    use super::*;

    #[test]
    fn keep_alive_that_is_not_ascii_is_ignored() {
        let parse = |value: &[u8]| {
            let line = (
                HeaderName::from_static("keep-alive"),
                HeaderValue::from_bytes(value).unwrap(),
            );
            parse_keep_alive(&HeaderMap::from_iter([line]))
        };
        assert_eq!(parse(b"timeout=5, e"), Some(Duration::from_secs(4)));
        assert_eq!(parse(b"timeout=5, \xe9"), None);
    }

    #[tokio::test]
    async fn finished_upload_lingers_only_below_the_limit() {
        for (others, lingers) in [
            (MAX_IDLE_CONNECTIONS - 1, true),
            (MAX_IDLE_CONNECTIONS, false),
        ] {
            let uploads = Arc::<Uploads>::default();
            let _others: Vec<_> = (0..others).map(|_| uploads.lingering.token()).collect();
            let (socket, peer) = UnixStream::pair().unwrap();
            let mut connection = Http1Connection::handshake(Box::new(socket), &uploads)
                .await
                .unwrap();
            connection.tracker.mark_body_ended();
            let body = TrackedBody::new(RequestBody::default(), None, NominatedHeaders::default());
            let _response = connection.sender.try_send_request(Request::new(body));
            let sent = async {
                while !connection.tracker.is_sent() {
                    sleep(Duration::from_millis(1)).await;
                }
            };
            timeout(Duration::from_secs(20), sent).await.unwrap();
            let mut finishing = Box::pin(connection.finish_upload(uploads.pending.token()));
            assert_eq!(finishing.as_mut().now_or_never().is_none(), lingers);
            assert_eq!(
                (uploads.pending.len(), uploads.lingering.len()),
                (0, MAX_IDLE_CONNECTIONS)
            );
            if lingers {
                drop(peer);
                timeout(Duration::from_secs(20), finishing).await.unwrap();
                assert_eq!(uploads.lingering.len(), others);
            }
        }
    }
}
