//! Forwards unprotected requests. Bodies stream in both directions, and the request is cancelled if
//! the client disconnects.

mod event_stream;
mod sender;
mod upload_progress;

use std::sync::Arc;

use http::{HeaderValue, Method, Request, Response, StatusCode, Version, header, request::Parts};
use http_body_util::BodyExt;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use oncegate_core::idempotency::CancelHeader;
use tokio::time::Instant;

pub(super) use self::sender::{Received, failure_phase, send};
use self::{
    sender::{ForwardError, Sender},
    upload_progress::{TrackedUpload, UploadProgress},
};
use super::{
    Proxy,
    access_log::{AccessLog, CallLog},
    body::{Body, Upload},
    reply::problem::{Problem, cause},
    request::{RequestContext, client::HalfCloseGrace, validate::ProtocolError},
};
use crate::{
    answer::ProblemType,
    runtime::shutdown,
    telemetry::{log::with_sources, metrics::UpstreamPhase, otlp::UpstreamSpan},
    upstream::{Destination, RequestBody, UpstreamBody, headers},
};

/// The outcome of forwarding an unprotected request, as recorded in shadow mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ForwardOutcome {
    Responded,
    /// The upstream provably did not process the request.
    NotSent,
    /// The upstream may have received the request, but did not respond.
    Lost,
}

pub(super) struct ForwardResult {
    /// The upstream's response, or a problem document if there is none.
    pub(super) response: Response<Body>,
    pub(super) outcome: ForwardOutcome,
}

/// What to do if an HTTP/1 client disconnects before the response head. HTTP/2 has no such choice,
/// because a stream reset drops the request's future.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OnDisconnect {
    Cancel,
    KeepWaiting,
}

/// Returns the pending protocol upgrade, such as WebSocket, if the request validly asks for one.
/// Nothing is tunnelled until the upstream responds with 101.
pub(super) fn take_upgrade(request: &mut Request<impl Upload>) -> Option<OnUpgrade> {
    // Always remove the upgrade handle from the request. Otherwise the forwarded head would keep
    // the client's socket open. hyper adds one to each HTTP/1.1 request that has `Upgrade`.
    let upgrade = request.extensions_mut().remove::<OnUpgrade>()?;

    asks_for_upgrade(request).then_some(upgrade)
}

fn asks_for_upgrade(request: &Request<impl Upload>) -> bool {
    if request.version() != Version::HTTP_11 {
        return false;
    }

    // Some servers, such as uvicorn, skip the body of a request that offers an upgrade. They then
    // parse it as the next request.
    if !request.body().is_end_stream() {
        return false;
    }

    // `h2c` upgrades are never forwarded, because requests inside the tunnel would bypass the
    // proxy.
    let offers_protocol = headers::list(request.headers(), header::UPGRADE)
        .any(|protocol| !protocol.eq_ignore_ascii_case(b"h2c"));
    let mut options = headers::list(request.headers(), header::CONNECTION);
    offers_protocol && options.any(|name| name.eq_ignore_ascii_case(b"upgrade"))
}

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
            access.set_problem(&problem);
            let response = context.problem_response(problem);
            return ForwardResult {
                response,
                outcome: ForwardOutcome::NotSent,
            };
        }
    };

    let is_get = head.method == Method::GET;

    // The call is boxed, so that its state does not enlarge the future of every request.
    let calling = call_upstream(context, head, body, OnDisconnect::Cancel, access);
    let mut result = Box::pin(calling).await;

    if result.response.status() == StatusCode::SWITCHING_PROTOCOLS
        && let Some(client_upgrade) = upgrade
    {
        let upstream_upgrade = hyper::upgrade::on(&mut result.response);
        spawn_tunnel(&context.proxy, client_upgrade, upstream_upgrade);
    }

    // With another method, the stream is the result of an operation that may be unsafe to repeat.
    if is_get {
        event_stream::abort_on_drain(&mut result.response, context);
    }
    result
}

/// Copies bytes between client and upstream after an upgrade. The tunnel closes with the listener,
/// because it might never end by itself, and would delay a restart by `server.shutdown_grace`.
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
        () = proxy.shutdown.reached(shutdown::Phase::Draining) => {}
    }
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
    debug_assert!(
        context.cancel == CancelHeader::Absent,
        "a cancellation must never be forwarded"
    );
    access.is_passed_through = true;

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

/// Why an unprotected request got no upstream response.
enum NoResponse {
    /// The connection to the upstream failed, or the client's upload did. Only
    /// [`UploadProgress::has_upload_failed`] tells the two apart.
    Failed(ForwardError),
    /// `response_timeout` passed without progress.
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

    /// Returns the outcome for shadow mode, which is `NotSent` only if that is certain.
    fn forward_outcome(&self, progress: &UploadProgress) -> ForwardOutcome {
        match self {
            // A failed upload counts as `Lost`, whatever the state of the send.
            Self::Failed(error) if error.is_unprocessed() && !progress.has_upload_failed() => {
                ForwardOutcome::NotSent
            }
            Self::Failed(_) | Self::TimedOut | Self::ClientDisconnected => ForwardOutcome::Lost,
        }
    }

    /// Returns the problem for the client, and warns of the failure unless the client caused it.
    fn report_as_problem(self, proxy: &Proxy, progress: &UploadProgress, log: &CallLog) -> Problem {
        const MESSAGE: &str = "unprotected upstream request failed without a response";

        match self {
            Self::TimedOut => {
                proxy.metrics.upstream_failures.inc(UpstreamPhase::Headers);
                let cause = if progress.awaits_client() {
                    cause::UPLOAD_STALLED
                } else {
                    log.warn(MESSAGE, cause::RESPONSE_TIMEOUT.phrase);
                    cause::RESPONSE_TIMEOUT
                };

                Problem::new(
                    ProblemType::UpstreamTimeout,
                    "The upstream server did not respond in time.",
                )
                .with_cause(cause)
            }
            // A client that closed only its write side can still read this response.
            Self::ClientDisconnected => Problem::new(
                ProblemType::UpstreamTimeout,
                "The client closed its side of the connection, so the proxy stopped waiting for \
                 the upstream server.",
            ),
            Self::Failed(error) => {
                if progress.has_upload_failed() {
                    // The client's body failed, so the upstream never received a complete request.
                    return Problem::protocol_error(ProtocolError::Framing(
                        "the body is truncated or its framing is malformed",
                    ));
                }

                proxy.metrics.upstream_failures.inc(error.phase);
                log.warn(MESSAGE, &error.to_string());
                Problem::new(
                    ProblemType::UpstreamUnreachable,
                    "The upstream server could not be reached, or closed the connection without \
                     responding.",
                )
                .with_cause(error.cause)
            }
        }
    }
}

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
        destination: &Destination::Any,
        last_address: &context.last_address,
        upstream: &context.config.upstream,
        // Unprotected client requests do not count towards `upstream.max_connections`.
        permit: None,
        progress: &progress,
    };
    // An HTTP/2 client need not be watched, because its stream reset drops this future.
    let watches_client =
        on_disconnect == OnDisconnect::Cancel && context.inbound.parts.version != Version::HTTP_2;

    let response_timeout = context.route().policy.response_timeout;
    let result = tokio::select! {
        // A response that has arrived is sent even if the client has half-closed.
        biased;
        sent = sender.send(request) => sent.map_err(NoResponse::Failed),
        () = progress.idle_for(response_timeout) => Err(NoResponse::TimedOut),
        () = context.client.disconnected(), if watches_client => {
            Err(NoResponse::ClientDisconnected)
        }
    };

    let status = result.as_ref().ok().map(|sent| sent.response.status());
    let elapsed = started.elapsed();
    let metrics = context.config.route_metrics(context.route());
    metrics.upstream.get(status.into()).observe(elapsed);
    access.timings.upstream += elapsed;

    match result {
        Ok(Received { response, .. }) => {
            span.end_with_status(response.status());

            let log = access.call_log();
            let response = response.map(|body| stream_to_client(context, body, progress, log));
            ForwardResult {
                response,
                outcome: ForwardOutcome::Responded,
            }
        }
        Err(reason) => {
            span.end_with_error(reason.label());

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
    log: CallLog,
) -> Body {
    let proxy = Arc::clone(&context.proxy);
    let body = body.map_err(move |error| {
        // A failed upload also aborts the response, which is not an upstream error.
        if !progress.has_upload_failed() {
            proxy.metrics.upstream_failures.inc(UpstreamPhase::Body);
            log.warn(
                "upstream response body was truncated on an unprotected request",
                &with_sources(&*error),
            );
        }
        error
    });

    context.abort_on_disconnect(body.boxed_unsync(), HalfCloseGrace::Short)
}

fn problem_response(
    context: &RequestContext,
    reason: NoResponse,
    progress: &UploadProgress,
    access: &mut AccessLog,
) -> Response<Body> {
    access.is_abandoned = matches!(reason, NoResponse::ClientDisconnected);
    let problem = reason.report_as_problem(&context.proxy, progress, &access.call_log());
    access.set_problem(&problem);

    // HTTP/2 does not allow a `Connection` header (RFC 9113 §8.2.2).
    let must_close = problem.close && context.inbound.parts.version != Version::HTTP_2;
    let mut response = context.problem_response(problem);
    if must_close {
        let close = HeaderValue::from_static("close");
        response.headers_mut().insert(header::CONNECTION, close);
    }
    response
}
