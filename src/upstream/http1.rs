//! HTTP/1.1 upstream connections: sending one request, and deciding whether its response allows
//! reuse.
//!
//! ```text
//!                 checkout                send               read to the end
//! Http1Connection -------> Http1Checkout -----> UpstreamBody --------------> back to the pool
//! ```
//!
//! The connection is closed instead if sending fails, the body is dropped early, or the response
//! forbids reuse. Dropping an [`Http1Connection`] closes its socket, even with a request in flight.
//!
//! A *head* is the request line or status line with the headers. An *upload* is the sending of a
//! request body. A *permit* is one of the `upstream.max_connections` places, which every protected
//! request holds. The [`WriteTracker`] of a connection records how much of the request has been
//! written, and the [`Pool`] decides whether a connection is safe to reuse.

pub(super) mod pool;
pub(super) mod tracked_io;

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version, header,
    response,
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

static KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");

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
    /// Decided when the response head arrives.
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
    /// Close it at once.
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
    uses_connection_auth: bool,
}

/// What a response head says about its connection and its framing.
struct ResponseInfo {
    /// Whether the upstream keeps the connection open after the response.
    is_persistent: bool,
    has_transfer_encoding: bool,
    /// Whether a challenge offers to authenticate the whole connection (NTLM or Negotiate).
    uses_connection_auth: bool,
    /// The maximum idle time that `Keep-Alive` implies.
    keep_alive: Option<Duration>,
}

impl Http1Checkout {
    /// Checks out a connection that was just opened. It is offered to `pool` after its response.
    pub(super) fn new(connection: Http1Connection, pool: &Arc<Pool>) -> Self {
        Self {
            connection,
            pool: Arc::downgrade(pool),
            is_reused: false,
        }
    }

    /// Checks out a connection that was taken from `pool`.
    pub(super) fn reused(connection: Http1Connection, pool: &Arc<Pool>) -> Self {
        Self {
            connection,
            pool: Arc::downgrade(pool),
            is_reused: true,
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
        // Data that arrives before the request is sent would be mistaken for its response.
        if !self.connection.is_open_and_idle() {
            self.record_close(SendState::NeverWritten);
            let reason = "the upstream closed the connection or sent unexpected data before the \
                          request was sent";
            return Err(unsent_error(request, reason));
        }

        let Ok(()) = framing::set_framing(&mut request) else {
            return Err(unsent_error(request, "too many headers"));
        };
        let request_info = RequestInfo::new(&request);

        // A future is as large as the values that it holds across an `await`, and every request
        // pays for that. The block keeps the request out of this future. For the same reason, the
        // rare error paths here and in `handle_response` are boxed.
        let sending = {
            let request = self.start_tracking(*request);
            self.connection.sender.try_send_request(request)
        };
        match sending.await {
            Ok(response) => self.handle_response(response, &request_info).await,
            Err(error) => Err(Box::pin(self.handle_send_error(error)).await),
        }
    }

    /// Resets the [`WriteTracker`] for `request`, and makes its body report to it.
    fn start_tracking(&self, request: Request<RequestBody>) -> Request<TrackedBody> {
        let tracker = self.tracker();
        tracker.start_request();
        if request.body().is_end_stream() {
            tracker.mark_body_ended();
        }

        let nominated = NominatedHeaders::of_request(request.extensions());
        request.map(|body| TrackedBody::new(body, Some(Arc::clone(tracker)), nominated))
    }

    /// Determines the [`SendState`] of a failed send.
    async fn handle_send_error(
        self: Box<Self>,
        mut failure: TrySendError<Request<TrackedBody>>,
    ) -> SendError {
        // hyper returns the request only if it never started writing it.
        let unsent_request = failure.take_message();
        let error = failure.into_error();

        // hyper calls a failure of the request body a *user* error, and a malformed response a
        // *parse* error. Any other error is taken for a close by the upstream.
        if !error.is_user() && !error.is_parse() {
            self.record_close(self.connection.tracker.send_state());
        }

        match unsent_request {
            Some(request) => unsent_error(Box::new(request.map(TrackedBody::into_inner)), error),
            None => self.close_with_error(error.into(), CLOSE_TIMEOUT).await,
        }
    }

    /// Pauses reuse if the upstream has closed a reused connection instead of responding. Also
    /// warns if any of the request was written, because its outcome is then unknown.
    fn record_close(&self, state: SendState) {
        if !self.is_reused {
            return;
        }
        let Some(pool) = self.pool.upgrade() else {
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

    /// Checks that `response` answers the request, and rewrites it for the client.
    async fn handle_response(
        mut self: Box<Self>,
        response: Response<Incoming>,
        request_info: &RequestInfo,
    ) -> Result<Response<UpstreamBody>, SendError> {
        if self.connection.tracker.send_state() == SendState::NeverWritten {
            // The request has not been written yet, so this cannot be its response. The connection
            // is closed without a grace period, so that the request is not written after all.
            drop(response);
            let reason = "the upstream responded before the request was sent".into();
            return Err(Box::pin(self.close_with_error(reason, Duration::ZERO)).await);
        }

        let (mut head, body) = response.into_parts();
        let response_info = ResponseInfo::new(&head);
        if let Err(reason) = request_info.validate_response(&head, &response_info) {
            return Err(SendError {
                state: SendState::ResponseLost,
                request: None,
                source: reason.into(),
            });
        }

        let nominated = headers::rewrite_response(&mut head);
        if head.status == StatusCode::SWITCHING_PROTOCOLS {
            self.connection.detach();
            return Ok(Response::from_parts(head, UpstreamBody::detached(body)));
        }

        self.connection.after_response =
            self.choose_after_response(request_info, &response_info, head.status, &body);
        self.connection.keep_alive = response_info.keep_alive.unwrap_or(IDLE_TIMEOUT);

        let body = UpstreamBody::new(body, ConnectionKind::Http1(self), nominated);
        Ok(Response::from_parts(head, body))
    }

    /// Decides what happens to the connection once the response body has been read.
    fn choose_after_response(
        &self,
        request_info: &RequestInfo,
        response_info: &ResponseInfo,
        status: StatusCode,
        body: &Incoming,
    ) -> AfterResponse {
        if !response_info.is_persistent {
            return AfterResponse::Close;
        }

        // An upstream may respond first and read the request body afterwards. If that response is a
        // success and the request is protected, retries will get a replay of the success. The
        // upstream must then really receive the whole body, so the upload continues. In every other
        // case, the upload is abandoned. A protected request is recognized by its permit.
        let tracker = self.tracker();
        if !tracker.is_sent() {
            let is_error = status.is_client_error() || status.is_server_error();
            return if tracker.has_permit() && !is_error {
                AfterResponse::FinishUpload
            } else {
                AfterResponse::Close
            };
        }

        // A body with neither a length nor chunks ends when the upstream closes the connection (RFC
        // 9112 §6.3). That close is expected. If the connection were offered to the pool, the pool
        // would take it for a close without notice, and would pause all reuse.
        let is_framed = body.size_hint().exact().is_some() || response_info.has_transfer_encoding;
        let is_tied_to_caller =
            request_info.uses_connection_auth || response_info.uses_connection_auth;
        if is_framed && !is_tied_to_caller {
            AfterResponse::Reuse
        } else {
            AfterResponse::Close
        }
    }

    /// Closes the connection, then builds the error. The order matters: a failed connection may
    /// still flush buffered bytes, which changes the [`SendState`]. The connection's task gets
    /// `grace_period` to exit by itself, and is then aborted.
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
        let mut info = Self {
            method: request.method().clone(),
            upgrade: Vec::new(),
            uses_connection_auth: false,
        };

        for (name, value) in request.headers() {
            match *name {
                header::UPGRADE => {
                    let protocols = headers::list_members(value).map(<[u8]>::to_ascii_lowercase);
                    info.upgrade.extend(protocols);
                }
                header::AUTHORIZATION => info.uses_connection_auth |= uses_connection_auth(value),
                _ => {}
            }
        }
        info
    }

    /// Checks that the response can be forwarded, and otherwise returns the reason.
    fn validate_response(
        &self,
        head: &response::Parts,
        response_info: &ResponseInfo,
    ) -> Result<(), &'static str> {
        if head.status == StatusCode::SWITCHING_PROTOCOLS {
            if !self.offered_upgrade(&head.headers) {
                return Err("the upstream switched to a protocol that the request did not offer");
            }
            return Ok(());
        }

        let is_bodyless = self.method == Method::HEAD
            || head.status == StatusCode::NO_CONTENT
            || head.status == StatusCode::NOT_MODIFIED;
        if !is_bodyless
            && response_info.has_transfer_encoding
            && has_unsupported_coding(&head.headers)
        {
            return Err("the upstream used a transfer coding other than chunked");
        }
        Ok(())
    }

    /// Returns whether a 101 response names at least one protocol, and only offered ones.
    fn offered_upgrade(&self, response_headers: &HeaderMap) -> bool {
        let mut chosen = headers::list(response_headers, header::UPGRADE).peekable();
        chosen.peek().is_some()
            && chosen.all(|protocol| self.upgrade.contains(&protocol.to_ascii_lowercase()))
    }
}

impl ResponseInfo {
    fn new(head: &response::Parts) -> Self {
        let mut info = Self {
            is_persistent: head.version == Version::HTTP_11,
            has_transfer_encoding: false,
            uses_connection_auth: false,
            keep_alive: None,
        };

        let headers = &head.headers;
        for name in headers.keys() {
            match *name {
                header::CONNECTION if announces_close(headers) => info.is_persistent = false,
                header::TRANSFER_ENCODING => info.has_transfer_encoding = true,
                header::WWW_AUTHENTICATE => {
                    let mut challenges = headers.get_all(name).iter();
                    info.uses_connection_auth = challenges.any(uses_connection_auth);
                }
                _ if *name == KEEP_ALIVE => info.keep_alive = parse_keep_alive(headers),
                _ => {}
            }
        }
        info
    }
}

/// Returns whether `Transfer-Encoding` lists anything but a single `chunked`, which is all that
/// hyper decodes.
fn has_unsupported_coding(headers: &HeaderMap) -> bool {
    let mut codings = headers::list(headers, header::TRANSFER_ENCODING);
    let Some(first) = codings.next() else {
        return false;
    };
    let second = codings.next();
    !first.eq_ignore_ascii_case(b"chunked") || second.is_some()
}

fn unsent_error(request: Box<Request<RequestBody>>, reason: impl Into<BoxError>) -> SendError {
    SendError {
        state: SendState::NeverWritten,
        request: Some(request),
        source: reason.into(),
    }
}

/// Returns whether `Connection` says that the connection closes after this message.
fn announces_close(headers: &HeaderMap) -> bool {
    headers::list(headers, header::CONNECTION).any(|option| option.eq_ignore_ascii_case(b"close"))
}

/// Returns whether credentials or a challenge use NTLM or Negotiate. These schemes authenticate the
/// connection, so it must not be reused for another caller.
fn uses_connection_auth(value: &HeaderValue) -> bool {
    headers::list_members(value).any(|member| {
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
    let parameters = headers.get(&KEEP_ALIVE)?.to_str().ok()?;
    let announced = parameters.split(',').find_map(parse_timeout_parameter)?;

    let margin = (announced / 2).min(Duration::from_secs(1));
    Some((announced - margin).min(IDLE_TIMEOUT))
}

/// Parses `timeout=N`, where N is in seconds. Returns `None` for any other parameter.
fn parse_timeout_parameter(parameter: &str) -> Option<Duration> {
    let (name, value) = parameter.split_once('=')?;
    if !name.trim().eq_ignore_ascii_case("timeout") {
        return None;
    }

    let seconds: u32 = value.trim().parse().ok()?;
    Some(Duration::from_secs(seconds.into()))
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
            // The body can end slightly before the connection task becomes ready, so a task waits
            // for that. If the connection closes instead, it is still passed to the pool. That is
            // how the pool learns of a close without notice, and pauses reuse.
            AfterResponse::Reuse => {
                tokio::spawn(async move {
                    let ready_or_closed = timeout(READY_TIMEOUT, self.sender.ready()).await;
                    if ready_or_closed.is_ok() {
                        self.return_to_pool(&pool);
                    }
                });
            }
            AfterResponse::FinishUpload => {
                // The response has ended, so the rest of the upload does not count against
                // `upstream.max_connections`. Shutdown waits for it as long as `token` exists.
                self.tracker.release_permit();
                let token = self.uploads.pending.token();
                tokio::spawn(self.finish_upload(token));
            }
        }
    }

    /// Sends the rest of a request body after the upstream has already responded, for as long as
    /// the upstream keeps reading. Drops `upload_token` once everything is written. The connection
    /// is never reused, because the upstream may leave part of the body unread.
    async fn finish_upload(self, upload_token: TaskTrackerToken) {
        let responded_at = tokio::time::Instant::now();
        let progress = WriteProgress(Arc::clone(&self.tracker));
        let is_active = || {
            let last_activity = progress.last_write().max(responded_at);
            !self.is_closed() && last_activity.elapsed() < UPLOAD_STALL_TIMEOUT
        };

        // hyper does not report that a request is fully written, so this task polls.
        loop {
            if !is_active() {
                return;
            }
            if self.tracker.is_sent() {
                break;
            }
            sleep(UPLOAD_POLL_INTERVAL).await;
        }

        // Shutdown no longer has to wait for this upload.
        drop(upload_token);

        // The upstream may still be processing the request, and could abort it on a disconnect. The
        // connection therefore stays open, unless too many others already do.
        if self.uploads.lingering.len() >= MAX_IDLE_CONNECTIONS {
            return;
        }
        let _linger_token = self.uploads.lingering.token();
        while is_active() {
            sleep(UPLOAD_POLL_INTERVAL).await;
        }
    }

    fn return_to_pool(self, pool: &Weak<Pool>) {
        if let Some(pool) = pool.upgrade() {
            pool.put(self, Instant::now());
        }
    }

    /// Leaves the socket to an upgraded protocol. Dropping `self` then no longer closes it.
    fn detach(&mut self) {
        if let Some(task) = self.task.take() {
            drop(task.detach());
        }
    }

    /// Waits for the connection task to exit, aborting it after `grace_period`.
    async fn close(&mut self, grace_period: Duration) {
        let Some(mut task) = self.task.take() else {
            return;
        };

        let has_exited = timeout(grace_period, &mut task).await.is_ok();
        if !has_exited {
            task.abort();
            // Joining the aborted task guarantees that it has dropped the socket.
            let _ = task.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::net::UnixStream;

    use super::*;
    use crate::upstream::tests::with_timeout;

    #[test]
    fn keep_alive_that_is_not_ascii_is_ignored() {
        let parse = |value: &[u8]| {
            let mut headers = HeaderMap::new();
            headers.insert("keep-alive", HeaderValue::from_bytes(value).unwrap());
            parse_keep_alive(&headers)
        };

        assert_eq!(parse(b"timeout=5, e"), Some(Duration::from_secs(4)));
        assert_eq!(parse(b"timeout=5, \xe9"), None);
    }

    /// After an upload has finished, its connection *lingers*: it stays open until the upstream
    /// closes it. At most `MAX_IDLE_CONNECTIONS` connections may linger at once.
    #[tokio::test]
    async fn finished_upload_lingers_only_below_the_limit() {
        for (other_count, lingers) in [
            (MAX_IDLE_CONNECTIONS - 1, true),
            (MAX_IDLE_CONNECTIONS, false),
        ] {
            let uploads = Arc::<Uploads>::default();
            let _others: Vec<_> = (0..other_count)
                .map(|_| uploads.lingering.token())
                .collect();
            let (socket, peer) = UnixStream::pair().unwrap();
            let mut connection = Http1Connection::handshake(Box::new(socket), &uploads)
                .await
                .unwrap();

            // The connection sends a whole request. Its empty body has no tracker to report to, so
            // the test marks the end of the body itself.
            connection.tracker.mark_body_ended();
            let body = TrackedBody::new(RequestBody::default(), None, NominatedHeaders::default());
            let _response = connection.sender.try_send_request(Request::new(body));
            with_timeout(async {
                while !connection.tracker.is_sent() {
                    sleep(Duration::from_millis(1)).await;
                }
            })
            .await;

            // The upload is complete, so after one poll the future is pending only if the
            // connection lingers.
            let mut finishing = Box::pin(connection.finish_upload(uploads.pending.token()));
            let is_running = finishing.as_mut().now_or_never().is_none();
            assert_eq!(is_running, lingers);
            assert_eq!(uploads.pending.len(), 0);
            // Either this connection took the last place, or the others already held all places.
            assert_eq!(uploads.lingering.len(), MAX_IDLE_CONNECTIONS);

            if lingers {
                drop(peer);
                with_timeout(finishing).await;
                assert_eq!(uploads.lingering.len(), other_count);
            }
        }
    }
}
