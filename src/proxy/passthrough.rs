//! Forwards unprotected requests. Bodies stream in both directions, and the request is cancelled if
//! the client disconnects.
//!
//! A request passes through these functions:
//!
//! 1. [`forward`] rewrites the request head, and starts a tunnel after a protocol upgrade.
//! 2. [`call_upstream`] starts the span, and tracks the progress of the upload.
//! 3. [`await_response`] enforces `response_timeout`, and turns a failure into a problem response.
//! 4. [`Sender::send`] checks out a connection, and retries once if that is safe.
//!
//! Other requests without a claim use the later steps too. One that is forwarded because of
//! `store_down = "bypass"` enters at step 2. Probes and `forward-auth` requests enter at step 4,
//! through [`send`].
//!
//! After a failure, a [`SendState`] says how far the request got:
//!
//! | State | Meaning | The upstream may have processed it |
//! |---|---|---|
//! | `NeverWritten` | No byte was written. | No |
//! | `Refused` | The upstream refused the HTTP/2 stream. | No |
//! | `HeadIncomplete` | Part of the head was written. | Yes: some servers take EOF as its end |
//! | `ResponseLost` | The whole head may have been written. | Yes |

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, Version, header, request::Parts};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use oncegate_core::idempotency::message::request::connection_lists;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    Proxy,
    access_log::AccessLog,
    body::{self, Body},
    reply::problem::{Problem, ProblemType},
    request::{RequestContext, client::HalfCloseGrace, validate::ProtocolError},
};
use crate::{
    BoxError,
    runtime::{atomic_instant::AtomicInstant, shutdown},
    telemetry::{
        metrics::{RequestOutcome, UpstreamPhase},
        otlp::UpstreamSpan,
    },
    upstream::{
        ConnectError, Connection, Endpoint, Freshness, Purpose, RequestBody, SendError, SendState,
        Upstream, UpstreamBody, UpstreamPermit, WriteProgress, headers,
    },
};

/// Returns the pending protocol upgrade, such as WebSocket, if the request validly asks for one.
/// Nothing is tunnelled until the upstream responds with 101.
pub(super) fn take_upgrade<B>(request: &mut Request<B>) -> Option<OnUpgrade> {
    // Always remove the upgrade handle from the request. Otherwise the forwarded head would keep
    // the client's socket open. hyper adds one to each HTTP/1.1 request that has `Upgrade`.
    let upgrade = request.extensions_mut().remove::<OnUpgrade>()?;

    if asks_for_upgrade(request) {
        Some(upgrade)
    } else {
        None
    }
}

/// Returns whether `request` asks for an upgrade that may be forwarded (RFC 9110 §7.8).
fn asks_for_upgrade<B>(request: &Request<B>) -> bool {
    if request.version() != Version::HTTP_11 {
        return false;
    }

    // `h2c` upgrades are never forwarded, because requests inside the tunnel would bypass the
    // proxy.
    let offers_protocol = headers::list(request.headers(), header::UPGRADE)
        .any(|protocol| !protocol.eq_ignore_ascii_case(b"h2c"));
    offers_protocol && connection_lists(request.headers(), |name| name == "upgrade")
}

/// The result of [`forward`] and [`call_upstream`].
pub(super) struct ForwardResult {
    /// The upstream's response, or a problem document if there is none.
    pub(super) response: Response<Body>,
    pub(super) outcome: ForwardOutcome,
}

/// The outcome of forwarding an unprotected request, as recorded in shadow mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ForwardOutcome {
    Responded,
    /// The upstream provably did not process the request.
    NotSent,
    /// The upstream may have received the request, but did not respond.
    Lost,
}

/// What to do if an HTTP/1 client disconnects before the response head. HTTP/2 has no such choice,
/// because a stream reset drops the request's future.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OnDisconnect {
    Cancel,
    KeepWaiting,
}

/// Forwards an unprotected request and starts a tunnel if the upstream accepts an upgrade.
pub(super) async fn forward(
    context: &mut RequestContext,
    body: RequestBody,
    upgrade: Option<OnUpgrade>,
    access: &mut AccessLog,
) -> ForwardResult {
    let kind = headers::RequestKind::Streamed {
        upgrade: upgrade.is_some(),
    };
    let head = match context.take_outbound_head(kind) {
        Ok(head) => head,
        Err(error) => {
            let problem = Problem::protocol_error(error);
            access.set_problem(problem.kind, RequestOutcome::Invalid);
            let response = problem.into_response(&context.config.settings.problem_base);
            return ForwardResult {
                response,
                outcome: ForwardOutcome::NotSent,
            };
        }
    };

    access.outcome = RequestOutcome::Passthrough;

    // The call is boxed, so that its state does not enlarge the future of every request.
    let calling = call_upstream(context, head, body, OnDisconnect::Cancel, access);
    let mut result = Box::pin(calling).await;

    if result.response.status() == StatusCode::SWITCHING_PROTOCOLS
        && let Some(client_upgrade) = upgrade
    {
        let upstream_upgrade = hyper::upgrade::on(&mut result.response);
        spawn_tunnel(&context.proxy, client_upgrade, upstream_upgrade);
    }
    result
}

/// Sends a request without a claim and streams the response.
///
/// This is not an `async fn`, whose future would reserve space for the large `head` argument.
pub(super) fn call_upstream<'a>(
    context: &'a RequestContext,
    mut head: Parts,
    body: RequestBody,
    on_disconnect: OnDisconnect,
    access: &'a mut AccessLog,
) -> impl Future<Output = ForwardResult> + Send + 'a {
    let address = || context.config.upstream.settings().address();
    let span = access
        .span
        .as_parent()
        .start_upstream(&head.method, address);
    span.inject_headers(&mut head.headers);

    let progress = Arc::new(UploadProgress::start());
    let tracked_body = TrackedUpload {
        body,
        progress: Arc::clone(&progress),
    };
    let request = Box::new(Request::from_parts(head, tracked_body.boxed_unsync()));
    await_response(context, request, progress, span, on_disconnect, access)
}

/// Sends `request`, and waits until the response head arrives, `response_timeout` passes without
/// progress, or the client disconnects.
async fn await_response(
    context: &RequestContext,
    request: Box<Request<RequestBody>>,
    progress: Arc<UploadProgress>,
    mut span: UpstreamSpan,
    on_disconnect: OnDisconnect,
    access: &mut AccessLog,
) -> ForwardResult {
    let started = Instant::now();
    let sender = Sender {
        upstream: &context.config.upstream,
        permit: None,
        progress: &progress,
    };
    let watches_client =
        on_disconnect == OnDisconnect::Cancel && context.inbound.parts.version != Version::HTTP_2;

    let result = tokio::select! {
        // A response that has arrived is sent even if the client has half-closed.
        biased;
        sent = sender.send(request) => sent.map_err(NoResponse::Failed),
        () = progress.idle_for(context.response_timeout) => Err(NoResponse::TimedOut),
        () = context.client.disconnected(), if watches_client => {
            Err(NoResponse::ClientDisconnected)
        }
    };

    match result {
        Ok(response) => {
            span.end_with_status(response.status());
            access.record_upstream_call(Some(response.status()), started.elapsed());

            let response = response.map(|body| stream_to_client(context, body, progress));
            ForwardResult {
                response,
                outcome: ForwardOutcome::Responded,
            }
        }
        Err(reason) => {
            span.end_with_error(reason.label());
            access.record_upstream_call(None, started.elapsed());

            let outcome = reason.forward_outcome(&progress);
            let response = problem_response(context, reason, &progress, access);
            ForwardResult { response, outcome }
        }
    }
}

/// Wraps the upstream's response body, so that a truncation is counted and a client disconnect
/// ends it.
fn stream_to_client(
    context: &RequestContext,
    body: UpstreamBody,
    progress: Arc<UploadProgress>,
) -> Body {
    let proxy = Arc::clone(&context.proxy);
    let body = body.map_err(move |error| {
        // A failed upload also aborts the response, which is not an upstream error.
        if !progress.has_upload_failed() {
            proxy.metrics.upstream_failures.inc(UpstreamPhase::Body);
            tracing::warn!(
                %error,
                "upstream response body was truncated on an unprotected request"
            );
        }
        error
    });

    context.abort_on_disconnect(body.boxed_unsync(), HalfCloseGrace::Short)
}

/// Returns the response to a request that the upstream has not answered, and records it in
/// `access`.
fn problem_response(
    context: &RequestContext,
    reason: NoResponse,
    progress: &UploadProgress,
    access: &mut AccessLog,
) -> Response<Body> {
    let logged_outcome = match reason {
        NoResponse::ClientDisconnected => RequestOutcome::Abandoned,
        NoResponse::Failed(_) | NoResponse::TimedOut => RequestOutcome::Passthrough,
    };
    let problem = reason.report(&context.proxy, progress);
    access.set_problem(problem.kind, logged_outcome);

    // HTTP/2 does not allow a `Connection` header (RFC 9113 §8.2.2).
    let must_close = problem.close && context.inbound.parts.version != Version::HTTP_2;
    let mut response = problem.into_response(&context.config.settings.problem_base);
    if must_close {
        let close = HeaderValue::from_static("close");
        response.headers_mut().insert(header::CONNECTION, close);
    }
    response
}

/// Sends a request of the proxy's own, such as a probe, with the retry of [`Sender::send`].
/// `permit`, if there is one, counts it towards `upstream.max_connections`.
///
/// # Errors
/// Fails if no response head arrives.
pub(super) async fn send(
    upstream: &Upstream,
    permit: Option<&UpstreamPermit>,
    request: Box<Request<RequestBody>>,
) -> Result<Response<UpstreamBody>, ForwardError> {
    let sender = Sender {
        upstream,
        permit,
        progress: &UploadProgress::start(),
    };
    sender.send(request).await
}

/// Sends one request that needs no claim.
struct Sender<'a> {
    upstream: &'a Upstream,
    /// Forwarded client requests have no permit, because they do not count towards
    /// `upstream.max_connections`.
    permit: Option<&'a UpstreamPermit>,
    progress: &'a UploadProgress,
}

impl Sender<'_> {
    /// Sends `request`, and retries once on a new connection if [`request_to_retry`] allows it.
    async fn send(
        &self,
        request: Box<Request<RequestBody>>,
    ) -> Result<Response<UpstreamBody>, ForwardError> {
        // Sending consumes the request. Only one with a safe method (RFC 9110 §9.2.1) and no body
        // may be repeated after it was written, so only its head is copied.
        let is_safe = matches!(
            *request.method(),
            Method::GET | Method::HEAD | Method::OPTIONS
        );
        let repeatable_head = if is_safe && request.body().is_end_stream() {
            Some(Box::new(clone_head(&request)))
        } else {
            None
        };

        // An unsafe request, such as a POST, cannot be retried once any of it has been written. It
        // therefore avoids long-idle connections, which the upstream may be about to close.
        let freshness = if is_safe {
            Freshness::Any
        } else {
            Freshness::Recent
        };
        let purpose = if request.headers().contains_key(header::UPGRADE) {
            Purpose::Upgrade
        } else {
            Purpose::Streamed
        };
        let connection = match self.upstream.checkout(freshness, purpose).await {
            Ok(connection) => self.attach_permit(connection),
            Err(error) => {
                // Drain the body so that the client connection stays usable, unless reading it
                // would send `100 Continue` and so ask for the upload. Boxing keeps this rare path
                // from enlarging the future of every request.
                if !body::expects_continue(request.headers()) {
                    Box::pin(body::drain(request.into_body())).await;
                }
                return Err(ForwardError::connect_failed(error));
            }
        };

        let is_reused = connection.is_reused();
        let endpoint = Arc::clone(connection.endpoint());
        if !request.body().is_end_stream() {
            self.progress.track_connection(&connection);
        }
        let result = connection.send(request).await;
        self.record_result(&endpoint, result.as_ref());

        let mut error = match result {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        let Some(request) = request_to_retry(&mut error, repeatable_head, is_reused) else {
            return Err(error.into());
        };
        // Boxing keeps this rare path from enlarging the future of every request.
        Box::pin(self.retry(request, purpose, error.state, &endpoint)).await
    }

    /// Sends `request` on a new connection, after an attempt on `first_endpoint` has failed in
    /// `first_state`.
    async fn retry(
        &self,
        request: Box<Request<RequestBody>>,
        purpose: Purpose,
        first_state: SendState,
        first_endpoint: &Arc<Endpoint>,
    ) -> Result<Response<UpstreamBody>, ForwardError> {
        // `checkout` may choose any address of the upstream, which is allowed only if the request
        // was not processed. `reconnect` uses the address of the first attempt.
        let connected = match first_state {
            SendState::NeverWritten | SendState::Refused => {
                self.upstream.checkout(Freshness::New, purpose).await
            }
            SendState::HeadIncomplete | SendState::ResponseLost => {
                self.upstream.reconnect(first_endpoint, purpose).await
            }
        };
        let connection = match connected {
            Ok(connection) => self.attach_permit(connection),
            // The error keeps the first attempt's state, because that attempt may have reached the
            // upstream.
            Err(error) => {
                return Err(ForwardError {
                    state: first_state,
                    ..ForwardError::connect_failed(error)
                });
            }
        };

        self.progress.track_connection(&connection);
        let endpoint = Arc::clone(connection.endpoint());
        let result = connection.send(request).await;
        self.record_result(&endpoint, result.as_ref());
        result.map_err(ForwardError::from)
    }

    fn attach_permit(&self, connection: Connection) -> Connection {
        match self.permit {
            Some(permit) => connection.with_permit(permit),
            None => connection,
        }
    }

    /// Counts `result` towards the health of `endpoint`, unless the client's upload has failed,
    /// which is not the upstream's fault.
    fn record_result(
        &self,
        endpoint: &Endpoint,
        result: Result<&Response<UpstreamBody>, &SendError>,
    ) {
        if !self.progress.has_upload_failed() {
            self.upstream.record_result(endpoint, result);
        }
    }
}

/// Returns the request to send after `error`, if that cannot duplicate an operation
/// (RFC 9110 §9.2.2). `repeatable_head` is set for a safe request without a body.
///
/// Any request is retried if none of it was written. A repeatable one is also retried if it was
/// refused, or failed on a reused connection.
fn request_to_retry(
    error: &mut SendError,
    repeatable_head: Option<Box<Parts>>,
    is_reused: bool,
) -> Option<Box<Request<RequestBody>>> {
    let returned_request = error.request.take();
    if error.state == SendState::NeverWritten && returned_request.is_some() {
        return returned_request;
    }

    let head = repeatable_head?;
    if is_reused || error.state == SendState::Refused {
        let empty_body = body::full(Bytes::new());
        return Some(Box::new(Request::from_parts(*head, empty_body)));
    }
    None
}

fn clone_head(request: &Request<RequestBody>) -> Parts {
    let (mut head, ()) = Request::new(()).into_parts();
    head.method = request.method().clone();
    head.uri = request.uri().clone();
    head.headers = request.headers().clone();
    head.extensions = request.extensions().clone();
    head
}

/// An upstream request that failed before a response head arrived.
#[derive(Debug, thiserror::Error)]
#[error("{source}")]
pub(super) struct ForwardError {
    state: SendState,
    phase: UpstreamPhase,
    source: BoxError,
}

impl ForwardError {
    /// Returns whether the upstream provably did not process the request.
    fn is_unprocessed(&self) -> bool {
        match self.state {
            SendState::NeverWritten | SendState::Refused => true,
            SendState::HeadIncomplete | SendState::ResponseLost => false,
        }
    }

    fn connect_failed(error: ConnectError) -> Self {
        Self {
            state: SendState::NeverWritten,
            phase: UpstreamPhase::Connect,
            source: error.into(),
        }
    }
}

impl From<SendError> for ForwardError {
    fn from(SendError { state, source, .. }: SendError) -> Self {
        Self {
            state,
            phase: failure_phase(state),
            source,
        }
    }
}

/// Returns the `phase` metric label for a failed upstream request. It names the step that failed:
/// `Sent` is the writing of the request head, and `Headers` is the wait for the response head.
pub(super) fn failure_phase(state: SendState) -> UpstreamPhase {
    match state {
        SendState::NeverWritten | SendState::Refused => UpstreamPhase::Unsent,
        SendState::HeadIncomplete => UpstreamPhase::Sent,
        SendState::ResponseLost => UpstreamPhase::Headers,
    }
}

/// Why an unprotected request got no upstream response.
enum NoResponse {
    Failed(ForwardError),
    TimedOut,
    ClientDisconnected,
}

impl NoResponse {
    /// Returns the error type recorded on the span.
    fn label(&self) -> &'static str {
        match self {
            Self::Failed(error) if error.is_unprocessed() => "upstream_unreachable",
            Self::Failed(_) => "response_lost",
            Self::TimedOut => "upstream_timeout",
            Self::ClientDisconnected => "abandoned",
        }
    }

    fn forward_outcome(&self, progress: &UploadProgress) -> ForwardOutcome {
        match self {
            // A failed upload counts as `Lost`, whatever the state of the send.
            Self::Failed(error) if error.is_unprocessed() && !progress.has_upload_failed() => {
                ForwardOutcome::NotSent
            }
            Self::Failed(_) | Self::TimedOut | Self::ClientDisconnected => ForwardOutcome::Lost,
        }
    }

    /// Logs a failed request, counts the failure if the upstream caused it, and returns the problem
    /// for the client.
    fn report(self, proxy: &Proxy, progress: &UploadProgress) -> Problem {
        match self {
            Self::TimedOut => {
                proxy.metrics.upstream_failures.inc(UpstreamPhase::Headers);
                Problem::new(
                    ProblemType::UpstreamTimeout,
                    "The upstream server did not respond in time.",
                )
            }
            // A client that closed only its write side can still read this response.
            Self::ClientDisconnected => Problem::new(
                ProblemType::UpstreamTimeout,
                "The client closed its side of the connection, so the proxy stopped waiting for \
                 the upstream server.",
            ),
            Self::Failed(error) => {
                tracing::warn!(%error, "unprotected upstream request failed without a response");
                if progress.has_upload_failed() {
                    // The client's body failed, so the upstream never received a complete request.
                    return Problem::protocol_error(ProtocolError::Framing(
                        "the body is truncated or its framing is malformed",
                    ));
                }

                proxy.metrics.upstream_failures.inc(error.phase);
                Problem::new(
                    ProblemType::UpstreamUnreachable,
                    "The upstream server could not be reached, or closed the connection without \
                     responding.",
                )
            }
        }
    }
}

/// Copies bytes between client and upstream after an upgrade. Shutdown treats the tunnel as a
/// running request.
fn spawn_tunnel(proxy: &Arc<Proxy>, client: OnUpgrade, upstream: OnUpgrade) {
    let tunnel = run_tunnel(Arc::clone(proxy), client, upstream);
    tokio::spawn(proxy.requests.track_future(tunnel));
}

async fn run_tunnel(proxy: Arc<Proxy>, client: OnUpgrade, upstream: OnUpgrade) {
    let (client, upstream) = match tokio::try_join!(client, upstream) {
        Ok(connections) => connections,
        Err(error) => {
            tracing::debug!(%error, "protocol upgrade failed");
            return;
        }
    };

    let mut client = TokioIo::new(client);
    let mut upstream = TokioIo::new(upstream);
    tokio::select! {
        _ = tokio::io::copy_bidirectional(&mut client, &mut upstream) => {}
        () = proxy.shutdown.reached(shutdown::Phase::GraceExpired) => {}
    }
}

/// Tracks when an upload last made progress, so that a long upload does not trigger
/// `response_timeout`.
struct UploadProgress {
    last_read: AtomicInstant,
    /// Whether reading the client's body failed.
    failed: AtomicBool,
    /// Writes to the upstream socket, which can continue after the client's body has been read.
    write_progress: Mutex<Option<WriteProgress>>,
}

impl UploadProgress {
    fn start() -> Self {
        Self {
            last_read: AtomicInstant::default(),
            failed: AtomicBool::new(false),
            write_progress: Mutex::new(None),
        }
    }

    fn has_upload_failed(&self) -> bool {
        self.failed.load(Relaxed)
    }

    fn track_connection(&self, connection: &Connection) {
        *self.write_progress.lock() = connection.progress();
    }

    /// Waits until nothing has been read or written for `timeout`.
    async fn idle_for(&self, timeout: Duration) {
        loop {
            let deadline = self.last_activity() + timeout;
            if deadline <= Instant::now() {
                return;
            }
            tokio::time::sleep_until(deadline).await;
        }
    }

    /// Returns the time of the last read from the client or write to the upstream.
    fn last_activity(&self) -> Instant {
        let last_read = self.last_read.last();
        match &*self.write_progress.lock() {
            Some(writes) => last_read.max(writes.last_write()),
            None => last_read,
        }
    }
}

/// A request body that reports its reads to [`UploadProgress`].
struct TrackedUpload {
    body: RequestBody,
    progress: Arc<UploadProgress>,
}

impl http_body::Body for TrackedUpload {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        if polled.is_ready() {
            self.progress.last_read.touch();
        }
        if let Poll::Ready(Some(Err(_))) = &polled {
            self.progress.failed.store(true, Relaxed);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
