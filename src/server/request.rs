//! Passes one request from hyper to the proxy, and decides whether its connection stays open after
//! the response.

use std::{
    convert::Infallible,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, Version, header, request::Parts};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::{
    activity::ActiveRequest,
    backlog::BacklogTracker,
    client::Client,
    keep_alive::{KeepAliveBody, KeepAliveCheck},
    stall_timeout::{self, Trailers},
};
use crate::{
    BoxError,
    proxy::{
        Proxy,
        access_log::Emitter,
        body::{Body, CheckedBody},
        reply, service,
    },
    runtime::shutdown::{Phase, Shutdown},
};

/// Keeps a request active for the access log, connection timeouts and shutdown until its response
/// has been sent.
struct RequestGuard {
    log: Emitter,
    active: ActiveRequest,
    shutdown: Shutdown,
    /// Makes a graceful shutdown wait for the request.
    _running: TaskTrackerToken,
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        // hyper drops an unanswered request if its client resets the stream or the connection.
        if !self.log.has_response() && self.shutdown.phase() < Phase::GraceExpired {
            self.log.client_closed = true;
        }
    }
}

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
    let mut guard = RequestGuard {
        log: Emitter::new(&request, &proxy, client.peer),
        active,
        shutdown: proxy.shutdown.clone(),
        _running: proxy.requests.token(),
    };

    let (parts, body) = request.into_parts();
    let body = KeepAliveBody::new(body, version, upload_guard);
    let delivery = Delivery::new(&parts, Arc::clone(&client), body.keep_alive());
    let body = CheckedBody::for_request(body, &parts);
    let (prepared, cors) = service::prepare(proxy, client, Request::from_parts(parts, body));

    // This is an async block, because an `async fn` would store its arguments twice.
    Box::pin(async move {
        let mut response = service::respond(prepared, &mut guard.log.access).await;
        if let Some(cors) = cors {
            cors.apply(&mut response);
        }
        Ok(delivery.start(response, guard))
    })
}

/// What is needed to pass a response to hyper. It is collected before the proxy consumes the
/// request.
struct Delivery {
    version: Version,
    is_head: bool,
    client: Arc<Client>,
    keep_alive: KeepAliveCheck,
    trailers: Trailers,
}

impl Delivery {
    fn new(head: &Parts, client: Arc<Client>, keep_alive: KeepAliveCheck) -> Self {
        let version = head.version;
        // hyper honours `TE: trailers` on HTTP/1.1, but always sends trailers on HTTP/2.
        let trailers = if version == Version::HTTP_2 && !reply::wants_trailers(&head.headers) {
            Trailers::Drop
        } else {
            Trailers::Keep
        };

        Self {
            version,
            is_head: head.method == Method::HEAD,
            client,
            keep_alive,
            trailers,
        }
    }

    /// Decides what becomes of the connection after `response`, and wraps its body.
    fn start(self, mut response: Response<Body>, mut guard: RequestGuard) -> Response<Body> {
        // A response to HEAD has no content (RFC 9110 §9.3.2), which hyper ensures only on HTTP/1.
        if self.is_head && self.version == Version::HTTP_2 {
            *response.body_mut() = Body::default();
        }

        let is_close_delimited = is_close_delimited(self.version, &response);
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            // The response keeps its `Connection: upgrade` header.
            guard.active.set_upgraded();
        } else if is_close_delimited || self.must_close(&guard) {
            let close = HeaderValue::from_static("close");
            response.headers_mut().insert(header::CONNECTION, close);
        }

        if is_close_delimited {
            guard.active.set_close_delimited();
            // A normal close would make a truncated body appear complete, so closing sends a TCP
            // reset. `connection::http1` restores the normal close once the whole body is sent.
            self.client.socket.reset_on_close();
        }
        guard.log.record_response(response.status());
        if guard.log.access.recent_answers.is_some() || Emitter::is_enabled() {
            guard.log.client_closed = self.client.has_closed();
        }

        // The memory budget may shed a protected response only if the client can tell. For a
        // close-delimited body, that takes a TCP reset, which a Unix socket does not have.
        let can_signal_abort = self.client.peer.is_some() || !is_close_delimited;
        let backlog = if guard.log.is_protected() && can_signal_abort {
            let backlogs = Arc::clone(&self.client.backlogs);
            Some(BacklogTracker::start(backlogs, &response))
        } else {
            None
        };

        response.map(|body| {
            let guarded = GuardedBody {
                body,
                backlog,
                deferred_error: None,
                guard,
            };
            // On HTTP/2, `track_progress` passes each frame to hyper in smaller chunks. It must be
            // the outer wrapper, so that the guard lives until hyper has taken the last chunk.
            stall_timeout::track_progress(guarded.boxed_unsync(), self.trailers)
        })
    }

    /// Returns whether the client must be told not to send another request on this connection.
    fn must_close(&self, guard: &RequestGuard) -> bool {
        if self.version == Version::HTTP_2 {
            return false;
        }

        // During shutdown, closing makes the client reconnect. A load balancer can then send it to
        // another instance.
        if guard.shutdown.phase() > Phase::Running {
            return true;
        }

        if !self.keep_alive.is_safe() {
            return true;
        }

        // hyper closes the connection if the response precedes the end of the request body, so
        // another request would get no response.
        guard.active.is_uploading()
    }
}

/// Returns whether only closing the connection can mark the end of `response`. HTTP/1.0 has no
/// chunked coding, so that applies to every body of unknown length (RFC 9112 §9.3).
fn is_close_delimited(version: Version, response: &Response<Body>) -> bool {
    version == Version::HTTP_10
        && response.body().size_hint().exact().is_none()
        && !response.headers().contains_key(header::CONTENT_LENGTH)
}

/// A response body that owns the [`RequestGuard`].
struct GuardedBody {
    body: Body,
    /// `None` if the response must not be shed.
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
                let length = frame.data_ref().map_or(0, Bytes::len);
                self.guard.log.bytes += length as u64;

                let frame = match &mut self.backlog {
                    Some(backlog) => frame.map_data(|data| backlog.track(data)),
                    None => frame,
                };
                Poll::Ready(Some(Ok(frame)))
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
