//! Forwards unprotected requests. Bodies stream in both directions, and the request is cancelled if
//! the client disconnects. Probes and credential checks, which also need no claim, share [`send`].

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
    // the client's socket open.
    let upgrade = hyper::upgrade::on(&mut *request);
    // `h2c` upgrades are never forwarded, because requests inside the tunnel would bypass the
    // proxy.
    let is_requested = request.version() == Version::HTTP_11
        && headers::list(request.headers(), header::UPGRADE)
            .any(|protocol| !protocol.eq_ignore_ascii_case(b"h2c"))
        && connection_lists(request.headers(), |name| name == "upgrade");
    is_requested.then_some(upgrade)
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

/// What to do if an HTTP/1 client disconnects before the response head. On HTTP/2, a stream reset
/// drops the request.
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
) -> (Response<Body>, ForwardOutcome) {
    let kind = headers::RequestKind::Streamed {
        upgrade: upgrade.is_some(),
    };
    let head = match context.take_outbound_head(kind) {
        Ok(head) => head,
        Err(error) => {
            let problem = Problem::protocol_error(error);
            access.set_problem(problem.kind, RequestOutcome::Invalid);
            return (
                problem.into_response(&context.config.settings.problem_base),
                ForwardOutcome::NotSent,
            );
        }
    };
    access.outcome = RequestOutcome::Passthrough;
    let (mut response, outcome) = Box::pin(call_upstream(
        context,
        head,
        body,
        OnDisconnect::Cancel,
        access,
    ))
    .await;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS
        && let Some(upgrade) = upgrade
    {
        tunnel(context, upgrade, hyper::upgrade::on(&mut response));
    }
    (response, outcome)
}

/// Sends a request without a claim and streams the response.
pub(super) fn call_upstream<'a>(
    context: &'a RequestContext,
    mut head: Parts,
    body: RequestBody,
    on_disconnect: OnDisconnect,
    access: &'a mut AccessLog,
) -> impl Future<Output = (Response<Body>, ForwardOutcome)> + Send + 'a {
    let span = access.span.as_parent().start_upstream(&head.method, || {
        context.config.upstream.settings().address()
    });
    span.inject_headers(&mut head.headers);
    let upload = Arc::new(UploadProgress::now());
    let body = TrackedUpload {
        body,
        upload: Arc::clone(&upload),
    }
    .boxed_unsync();
    // Boxed before entering the async function, to keep the request out of its future.
    let request = Box::new(Request::from_parts(head, body));
    await_response(context, request, upload, span, on_disconnect, access)
}

async fn await_response(
    context: &RequestContext,
    request: Box<Request<RequestBody>>,
    upload: Arc<UploadProgress>,
    mut span: UpstreamSpan,
    on_disconnect: OnDisconnect,
    access: &mut AccessLog,
) -> (Response<Body>, ForwardOutcome) {
    let started = Instant::now();
    let sending = async {
        send_tracked(&context.config.upstream, None, request, &upload)
            .await
            .map_err(NoResponse::Failed)
    };
    let timed_out = upload.idle_for(context.response_timeout);
    let watches_client =
        on_disconnect == OnDisconnect::Cancel && context.inbound.parts.version != Version::HTTP_2;
    let sent = tokio::select! {
        // A response that has arrived is sent even if the client has half-closed.
        biased;
        sent = sending => sent,
        () = timed_out => Err(NoResponse::TimedOut),
        () = context.client.disconnected(), if watches_client => Err(NoResponse::ClientDisconnected),
    };
    match &sent {
        Ok(response) => span.end_with_status(response.status()),
        Err(reason) => span.end_with_error(reason.label()),
    }
    access.record_upstream_call(sent.as_ref().ok().map(Response::status), started.elapsed());
    match sent {
        Err(reason) => {
            let outcome = if matches!(reason, NoResponse::ClientDisconnected) {
                RequestOutcome::Abandoned
            } else {
                RequestOutcome::Passthrough
            };
            let is_unsent = reason.is_unsent() && !upload.failed.load(Relaxed);
            let forward_outcome = if is_unsent {
                ForwardOutcome::NotSent
            } else {
                ForwardOutcome::Lost
            };
            let problem = reason.into_problem(&context.proxy, &upload);
            let close = problem.close && context.inbound.parts.version != Version::HTTP_2;
            access.set_problem(problem.kind, outcome);
            let mut response = problem.into_response(&context.config.settings.problem_base);
            if close {
                response
                    .headers_mut()
                    .insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            (response, forward_outcome)
        }
        Ok(response) => {
            let (head, body) = response.into_parts();
            let proxy = Arc::clone(&context.proxy);
            let body = body.map_err(move |error| {
                // A failed upload also aborts the response, which is not an upstream error.
                if !upload.failed.load(Relaxed) {
                    proxy.metrics.upstream_failures.inc(UpstreamPhase::Body);
                    tracing::warn!(%error, "upstream response body was truncated on an unprotected request");
                }
                error
            });
            let body = context.abort_on_disconnect(body.boxed_unsync(), HalfCloseGrace::Short);
            (Response::from_parts(head, body), ForwardOutcome::Responded)
        }
    }
}

/// Sends a request, and retries once on a new connection if that cannot duplicate an operation
/// (RFC 9110 §9.2.2). That applies if nothing was written, or if a safe request without a body was
/// refused or failed on a reused connection.
///
/// # Errors
/// Fails if no response head arrives.
pub(super) async fn send(
    upstream: &Upstream,
    permit: Option<&UpstreamPermit>,
    request: Box<Request<RequestBody>>,
) -> Result<Response<UpstreamBody>, ForwardError> {
    send_tracked(upstream, permit, request, &UploadProgress::now()).await
}

/// Like [`send`], and reports write progress to `upload`. Forwarded client requests have no
/// `permit`, because they do not count towards `upstream.max_connections`.
async fn send_tracked(
    upstream: &Upstream,
    permit: Option<&UpstreamPermit>,
    request: Box<Request<RequestBody>>,
    upload: &UploadProgress,
) -> Result<Response<UpstreamBody>, ForwardError> {
    let safe = matches!(
        *request.method(),
        Method::GET | Method::HEAD | Method::OPTIONS
    );
    let head_for_retry =
        (safe && request.body().is_end_stream()).then(|| Box::new(clone_head(&request)));
    // An unsafe request cannot be retried, so avoid long-idle connections that the upstream may be
    // about to close.
    let freshness = if safe {
        Freshness::Any
    } else {
        Freshness::Recent
    };
    let purpose = if request.headers().contains_key(header::UPGRADE) {
        Purpose::Upgrade
    } else {
        Purpose::Streamed
    };
    let attach_permit = |connection: Connection| match permit {
        Some(permit) => connection.with_permit(permit),
        None => connection,
    };
    let connection = match upstream.checkout(freshness, purpose).await {
        Ok(connection) => attach_permit(connection),
        Err(error) => {
            // Drain the body so that the client connection stays usable, unless that would trigger
            // `100 Continue`.
            if !body::expects_continue(request.headers()) {
                Box::pin(body::drain(request.into_body())).await;
            }
            return Err(ForwardError::connect_failed(error));
        }
    };
    let (reused, endpoint) = (connection.is_reused(), Arc::clone(connection.endpoint()));
    if !request.body().is_end_stream() {
        upload.track_connection(&connection);
    }
    let record = |endpoint: &Endpoint, result: &Result<Response<UpstreamBody>, SendError>| {
        if !upload.failed.load(Relaxed) {
            upstream.record_result(endpoint, result.as_ref());
        }
    };
    let result = connection.send(request).await;
    record(&endpoint, &result);
    let (unsent_request, error) = match result {
        Ok(response) => return Ok(response),
        Err(mut error) => (error.request.take(), ForwardError::from(error)),
    };
    let retry = match (error.state, unsent_request) {
        (SendState::NeverWritten, Some(request)) => request,
        (state, _) => match head_for_retry {
            Some(head) if reused || state == SendState::Refused => {
                Box::new(Request::from_parts(*head, body::full(Bytes::new())))
            }
            Some(_) | None => return Err(error),
        },
    };
    // If reconnecting fails, report the first attempt's state, since that attempt may have reached
    // the upstream.
    let state = error.state;
    // Boxed to keep this rare path out of the request future.
    Box::pin(async {
        // Only a request that the upstream has not processed moves to another address.
        let connection = match state {
            SendState::NeverWritten | SendState::Refused => {
                upstream.checkout(Freshness::New, purpose).await
            }
            SendState::HeadIncomplete | SendState::ResponseLost => {
                upstream.reconnect(&endpoint, purpose).await
            }
        };
        let connection = connection
            .map(attach_permit)
            .map_err(|error| ForwardError {
                state,
                ..ForwardError::connect_failed(error)
            })?;
        upload.track_connection(&connection);
        let endpoint = Arc::clone(connection.endpoint());
        let result = connection.send(retry).await;
        record(&endpoint, &result);
        result.map_err(ForwardError::from)
    })
    .await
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

fn clone_head(request: &Request<RequestBody>) -> Parts {
    let mut copy = Request::new(());
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.headers_mut() = request.headers().clone();
    *copy.extensions_mut() = request.extensions().clone();
    copy.into_parts().0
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
            Self::Failed(_) if self.is_unsent() => "upstream_unreachable",
            Self::Failed(_) => "response_lost",
            Self::TimedOut => "upstream_timeout",
            Self::ClientDisconnected => "abandoned",
        }
    }

    fn is_unsent(&self) -> bool {
        matches!(
            self,
            Self::Failed(ForwardError {
                state: SendState::NeverWritten | SendState::Refused,
                ..
            })
        )
    }

    /// Returns the error for the client, and counts the failure if the upstream caused it.
    fn into_problem(self, proxy: &Proxy, upload: &UploadProgress) -> Problem {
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
                if upload.failed.load(Relaxed) {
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
fn tunnel(context: &RequestContext, client: OnUpgrade, upstream: OnUpgrade) {
    let proxy = Arc::clone(&context.proxy);
    let tracker = proxy.requests.clone();
    tokio::spawn(tracker.track_future(async move {
        let (client, upstream) = match tokio::try_join!(client, upstream) {
            Ok(both) => both,
            Err(error) => return tracing::debug!(%error, "protocol upgrade failed"),
        };
        let (mut client, mut upstream) = (TokioIo::new(client), TokioIo::new(upstream));
        tokio::select! {
            _ = tokio::io::copy_bidirectional(&mut client, &mut upstream) => {}
            () = proxy.shutdown.reached(shutdown::Phase::GraceExpired) => {}
        }
    }));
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
    fn now() -> Self {
        Self {
            last_read: AtomicInstant::default(),
            failed: AtomicBool::new(false),
            write_progress: Mutex::new(None),
        }
    }

    fn track_connection(&self, connection: &Connection) {
        *self.write_progress.lock() = connection.progress();
    }

    /// Waits until nothing has been read or written for `timeout`.
    async fn idle_for(&self, timeout: Duration) {
        loop {
            let last = self.last_read.last();
            let last_write = self
                .write_progress
                .lock()
                .as_ref()
                .map(WriteProgress::last_write);
            let deadline = last_write.map_or(last, |last_write| last.max(last_write)) + timeout;
            if deadline <= Instant::now() {
                return;
            }
            tokio::time::sleep_until(deadline).await;
        }
    }
}

/// A request body that reports its reads to [`UploadProgress`].
struct TrackedUpload {
    body: RequestBody,
    upload: Arc<UploadProgress>,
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
            self.upload.last_read.touch();
        }
        if let Poll::Ready(Some(Err(_))) = &polled {
            self.upload.failed.store(true, Relaxed);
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

/// Returns the `phase` metric label for a failed upstream request.
pub(super) fn failure_phase(state: SendState) -> UpstreamPhase {
    match state {
        SendState::NeverWritten | SendState::Refused => UpstreamPhase::Unsent,
        SendState::HeadIncomplete => UpstreamPhase::Sent,
        SendState::ResponseLost => UpstreamPhase::Headers,
    }
}
