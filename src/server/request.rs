//! Passes one request from hyper to the proxy, and decides whether its connection stays open after
//! the response.
//!
//! The response body is wrapped so that the access log, timeouts, memory budget and shutdown can
//! follow it to its end.

use std::{
    convert::Infallible,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode, Version, header};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::{
    backlog::BacklogTracker, client::Client, keep_alive::KeepAliveBody, stall_timeout,
    timeouts::ActiveRequest,
};
use crate::{
    BoxError,
    proxy::{
        Proxy,
        access_log::AccessLog,
        body::{Body, CheckedBody},
        reply, service,
    },
    runtime::shutdown::Phase,
};

/// Handles one request. Every error becomes a response. The future is boxed so that idle
/// connections do not reserve space for it.
pub(super) fn handle(
    proxy: Arc<Proxy>,
    client: Arc<Client>,
    active: ActiveRequest,
    request: Request<Incoming>,
) -> Pin<Box<impl Future<Output = Result<Response<Body>, Infallible>> + Send>> {
    let version = request.version();
    let has_http1_body = version != Version::HTTP_2 && !request.body().is_end_stream();
    let upload_guard = has_http1_body.then(|| active.begin_upload());
    let access = AccessLog::new(&request, &proxy, client.peer);
    let mut guard = RequestGuard {
        access,
        active,
        _running: proxy.requests.token(),
    };
    // Read what the response needs now, because `service::prepare` consumes `proxy`, `client` and
    // the request. Only HTTP/1.0 responses can be close-delimited and need the socket option set
    // below.
    let socket = (version == Version::HTTP_10).then(|| Arc::clone(&client.socket));
    // hyper honours `TE: trailers` on HTTP/1.1, but always sends trailers on HTTP/2, so
    // `track_progress` drops them.
    let wants_trailers = version != Version::HTTP_2 || reply::wants_trailers(request.headers());
    let shutdown = proxy.shutdown.clone();
    let (parts, body) = request.into_parts();
    // `keep_alive` forbids reusing the connection after a chunked body that has trailers or is not
    // read to its end.
    let body = KeepAliveBody::new(body, version, upload_guard);
    let keep_alive = body.keep_alive();
    let body = CheckedBody::for_request(body, &parts);
    let (backlogs, is_tcp) = (Arc::clone(&client.backlogs), client.peer.is_some());
    let (prepared, cors) = service::prepare(proxy, client, Request::from_parts(parts, body));
    // An async block, because an `async fn` would store its arguments twice.
    Box::pin(async move {
        let mut response = service::respond(prepared, &mut guard.access).await;
        if let Some(cors) = cors {
            cors.apply(&mut response);
        }
        // HTTP/1.0 has no chunked coding, so a body of unknown length ends when the connection
        // closes (RFC 9112 §9.3).
        let close_delimited = version == Version::HTTP_10
            && response.body().size_hint().exact().is_none()
            && !response.headers().contains_key(header::CONTENT_LENGTH);
        // A load balancer moves only new connections away from a leaving instance, so make the
        // client open one.
        let is_leaving = shutdown.phase() > Phase::Running;
        // hyper closes the connection if the response precedes the end of the request body. Send
        // `Connection: close`, so that the client does not send another request that would get no
        // response.
        let must_close = (is_leaving || !keep_alive.is_safe() || guard.active.is_uploading())
            && version != Version::HTTP_2;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            // Keep the response's `Connection: upgrade` header.
            guard.active.set_upgraded();
        } else if must_close || close_delimited {
            response
                .headers_mut()
                .insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        if close_delimited && let Some(socket) = socket {
            guard.active.set_close_delimited();
            // Reset the connection on any failure, so that a truncated body does not appear
            // complete.
            socket.reset_on_close();
        }
        guard.access.record_response(response.status());
        // The memory budget may shed (abort) a protected response that the client does not read.
        // The exception is a close-delimited body on a Unix socket, which has no reset: the aborted
        // body would appear complete.
        let may_shed = guard.access.is_protected() && (is_tcp || !close_delimited);
        let backlog = may_shed.then(|| BacklogTracker::start(backlogs, &response));
        let response = response.map(|body| {
            GuardedBody {
                body,
                backlog,
                deferred_error: None,
                guard,
            }
            .boxed_unsync()
        });
        // Progress tracking must be outermost, so that the guards live until the last chunk is
        // passed to hyper.
        Ok(response.map(|body| stall_timeout::track_progress(body, wants_trailers)))
    })
}

/// Keeps a request active for the access log, connection timeouts and shutdown until its response
/// has been sent.
struct RequestGuard {
    access: AccessLog,
    active: ActiveRequest,
    _running: TaskTrackerToken,
}

/// A response body that owns the [`RequestGuard`].
struct GuardedBody {
    body: Body,
    /// Tracks the *backlog*: data that hyper has taken but not sent. `None` if the response must
    /// not be shed.
    backlog: Option<BacklogTracker>,
    /// An error delayed by one poll so that the output before it is flushed. hyper aborts the
    /// connection on a body error, and the client might otherwise not even receive the head.
    deferred_error: Option<BoxError>,
    guard: RequestGuard,
}

impl http_body::Body for GuardedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if let Some(error) = self.deferred_error.take() {
            return Poll::Ready(Some(Err(error)));
        }
        match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
            Some(Ok(frame)) => {
                self.guard
                    .access
                    .record_body_bytes(frame.data_ref().map_or(0, Bytes::len));
                Poll::Ready(Some(Ok(match &mut self.backlog {
                    Some(backlog) => frame.map_data(|data| backlog.track(data)),
                    None => frame,
                })))
            }
            Some(Err(error)) => {
                self.deferred_error = Some(error);
                cx.waker().wake_by_ref();
                Poll::Pending
            }
            None => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.deferred_error.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
