//! Sends one request on an HTTP/1.1 upstream connection.
//!
//! Reuse is off by default, so the connection is closed after its response. If
//! `upstream.idle_reuse` turns reuse on, the connection returns to the pool:
//!
//! ```text
//!                 checkout                send               read to the end
//! Http1Connection -------> Http1Checkout -----> UpstreamBody --------------> back to the pool
//! ```
//!
//! The connection is closed instead if sending fails, the body is dropped early, or the response
//! forbids reuse. Dropping an [`Http1Connection`] closes its socket, even with a request in flight.
//!
//! Without reuse, one kind of server gets to close first: see [`linger`].

mod after_response;
mod connection;
mod head_info;
mod linger;
pub(super) mod pool;
pub(super) mod tracked_io;

use std::{
    mem,
    sync::{Arc, Weak},
    time::Duration,
};

use http::{Request, Response, StatusCode};
use http_body::Body as _;
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, client::conn::TrySendError};

use self::{
    after_response::AfterResponse,
    head_info::{RequestInfo, ResponseInfo},
    linger::Linger,
    pool::Pool,
    tracked_io::WriteTracker,
};
pub(super) use self::{
    connection::{Http1Connection, uploads::Uploads},
    linger::{LingerPolicy, connect_making_room},
};
use super::{
    ConnectionKind, ConnectionPurpose, IDLE_TIMEOUT, RequestBody, SendError, SendState,
    UpstreamBody,
    body::TrackedBody,
    headers::{self, framing, trailers::TrailerFilter},
};
use crate::{BoxError, telemetry::log::with_sources};

/// The capacity of a [`Pool`]. Adding a connection to a full one evicts the one idle the longest.
const MAX_IDLE_CONNECTIONS: usize = 256;

/// How long to wait for the task that drives a failed connection to exit, before aborting it.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Adds the remedy to the error of a reused connection that the upstream has closed.
#[derive(Debug, thiserror::Error)]
#[error(
    "a request was lost on a reused connection: {}; if the upstream closes connections without \
     notice, for example to recycle its workers, set upstream.idle_reuse = \"0s\"",
    with_sources(source)
)]
struct LostOnReuse {
    source: hyper::Error,
}

/// Returns the error for a request of which nothing was written, and gives the request back.
fn unsent_error(request: Box<Request<RequestBody>>, reason: impl Into<BoxError>) -> SendError {
    SendError {
        state: SendState::NeverWritten,
        request: Some(request),
        source: reason.into(),
    }
}

/// Replaces a buffered body with one that has a single part. Only several parts are copied.
///
/// Once a response with `Connection: close` has ended, hyper takes no further part of the request
/// body, but still writes those that it has taken. It takes the first together with the head.
async fn join_parts(body: &mut RequestBody) -> Result<(), BoxError> {
    let bytes = mem::take(body).collect().await?.to_bytes();
    *body = Full::new(bytes).map_err(BoxError::from).boxed_unsync();
    Ok(())
}

/// A new or pooled connection, reserved for one request.
#[derive(Debug)]
pub(super) struct Http1Checkout {
    connection: Http1Connection,
    pool: Weak<Pool>,
    purpose: ConnectionPurpose,
    is_reused: bool,
    /// Whether [`Self::send`] has added `Connection: close` to the request.
    has_asked_to_close: bool,
    /// What [`Self::finish`] does with the connection. It starts as `Close`, and is set by
    /// [`Self::choose_after_response`] when the response head arrives.
    after_response: AfterResponse,
}

impl Http1Checkout {
    pub(super) fn new(
        connection: Http1Connection,
        pool: &Arc<Pool>,
        purpose: ConnectionPurpose,
    ) -> Self {
        Self {
            connection,
            pool: Arc::downgrade(pool),
            purpose,
            is_reused: false,
            has_asked_to_close: false,
            after_response: AfterResponse::Close,
        }
    }

    pub(super) fn reused(
        connection: Http1Connection,
        pool: &Arc<Pool>,
        purpose: ConnectionPurpose,
    ) -> Self {
        Self {
            is_reused: true,
            ..Self::new(connection, pool, purpose)
        }
    }

    /// Lets a new connection linger after its response, if `policy` says so.
    pub(super) fn with_linger(mut self, policy: Option<&Arc<LingerPolicy>>) -> Self {
        self.connection.linger = policy.map(|policy| Linger::new(policy, self.tracker()));
        self
    }

    pub(super) fn tracker(&self) -> &Arc<WriteTracker> {
        &self.connection.tracker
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
            self.record_upstream_close();
            let reason = "the upstream closed the connection or sent unexpected data before the \
                          request was sent";
            return Err(unsent_error(request, reason));
        }

        let Ok(()) = framing::set_framing(&mut request) else {
            return Err(unsent_error(request, "too many headers"));
        };
        let request_info = RequestInfo::new(&request);

        let linger = self.connection.linger.as_ref();
        if linger.is_some_and(Linger::is_expected) {
            Box::pin(self.ask_to_close(&mut request)).await?;
        }

        // To keep this future small, the block ends the scope of the unboxed request before the
        // `await`, and the rare error paths here and in `handle_response` are boxed.
        let sending = {
            let request = self.start_tracking(*request);
            self.connection.sender.try_send_request(request)
        };
        match sending.await {
            Ok(response) => self.handle_response(response, &request_info).await,
            Err(error) => Err(Box::pin(self.handle_send_error(error)).await),
        }
    }

    async fn ask_to_close(&mut self, request: &mut Request<RequestBody>) -> Result<(), SendError> {
        // A protected request must arrive whole, even after an early response.
        if self.purpose == ConnectionPurpose::Protected {
            let joined = join_parts(request.body_mut()).await;
            joined.map_err(|source| SendError {
                state: SendState::NeverWritten,
                request: None,
                source,
            })?;
        }

        self.has_asked_to_close = linger::ask_to_close(request.headers_mut());
        Ok(())
    }

    fn start_tracking(&self, request: Request<RequestBody>) -> Request<TrackedBody> {
        let tracker = self.tracker();
        tracker.start_request();
        if request.body().is_end_stream() {
            tracker.mark_body_ended();
        }

        let trailer_filter = TrailerFilter::of_request(request.extensions());
        request.map(|body| TrackedBody::new(body, Some(Arc::clone(tracker)), trailer_filter))
    }

    async fn handle_send_error(
        self: Box<Self>,
        mut failure: TrySendError<Request<TrackedBody>>,
    ) -> SendError {
        // hyper returns the request only if it never started writing it.
        let unsent_request = failure.take_message();
        let error = failure.into_error();

        // hyper calls a failure of the request body a *user* error, and a malformed response a
        // *parse* error. Any other error is taken for a close by the upstream.
        let has_upstream_closed = !error.is_user() && !error.is_parse();
        if has_upstream_closed {
            self.record_upstream_close();
        }

        match unsent_request {
            Some(mut request) => {
                if self.has_asked_to_close {
                    linger::withdraw_close(request.headers_mut());
                }
                unsent_error(Box::new(request.map(TrackedBody::into_inner)), error)
            }
            None if has_upstream_closed && self.is_reused => {
                let error = LostOnReuse { source: error };
                self.close_with_error(error.into(), CLOSE_TIMEOUT).await
            }
            None => self.close_with_error(error.into(), CLOSE_TIMEOUT).await,
        }
    }

    /// Records that the upstream has closed the connection instead of responding. On a reused
    /// connection that is an early close, which pauses reuse.
    fn record_upstream_close(&self) {
        if self.is_reused
            && let Some(pool) = self.pool.upgrade()
        {
            pool.record_early_close();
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

    async fn handle_response(
        mut self: Box<Self>,
        response: Response<Incoming>,
        request_info: &RequestInfo,
    ) -> Result<Response<UpstreamBody>, SendError> {
        let has_written = self.connection.tracker.send_state() != SendState::NeverWritten;
        if !has_written {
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

        let linger = self.connection.linger.take();
        self.connection.linger = linger.and_then(|linger| linger.after_response(&head));
        if let Some(linger) = &mut self.connection.linger
            && response_info.is_persistent
            && !self.has_asked_to_close
        {
            linger.expect_keep_alive();
        }

        let trailer_filter = headers::rewrite_response(&mut head);
        if head.status == StatusCode::SWITCHING_PROTOCOLS {
            // The socket now belongs to the new protocol, so it must outlive `self`.
            self.connection.detach();
            return Ok(Response::from_parts(head, UpstreamBody::detached(body)));
        }

        self.after_response =
            self.choose_after_response(request_info, &response_info, head.status, &body);
        self.connection.keep_alive = response_info.keep_alive.unwrap_or(IDLE_TIMEOUT);

        let body = UpstreamBody::new(body, ConnectionKind::Http1(self), trailer_filter);
        Ok(Response::from_parts(head, body))
    }

    fn choose_after_response(
        &self,
        request_info: &RequestInfo,
        response_info: &ResponseInfo,
        status: StatusCode,
        body: &Incoming,
    ) -> AfterResponse {
        // A server that announces a close of its own accord wants no more of the request. gunicorn
        // is the exception, because its application can still read the body.
        let may_still_read = response_info.is_persistent
            || self.has_asked_to_close
            || self.connection.linger.is_some();
        if may_still_read && !self.tracker().is_fully_sent() {
            return self.choose_after_early_response(status);
        }

        if !response_info.is_persistent {
            return AfterResponse::Close;
        }

        // The upstream would take an unread body for the next request, and its answer would reach
        // the connection's next caller.
        if request_info.may_have_unread_body(status) {
            return AfterResponse::Close;
        }

        // A body with neither a length nor chunks ends when the upstream closes the connection
        // (RFC 9112 §6.3). The pool would take that for an early close, and pause reuse.
        let is_framed = body.size_hint().exact().is_some() || response_info.has_transfer_encoding;
        if !is_framed {
            return AfterResponse::Close;
        }

        // NTLM and Negotiate authenticate the connection instead of the request, so it must not
        // serve another caller.
        if request_info.uses_connection_auth || response_info.uses_connection_auth {
            return AfterResponse::Close;
        }
        AfterResponse::Reuse
    }

    /// Decides whether to finish an upload that was still running when the response head arrived.
    ///
    /// An upstream may report success first and read the request body afterwards. If the request is
    /// protected, its retries only get a replay of that success, so this upload is the upstream's
    /// only chance to get the body. Other uploads are cut off when the response ends.
    fn choose_after_early_response(&self, status: StatusCode) -> AfterResponse {
        let is_error = status.is_client_error() || status.is_server_error();
        if self.purpose == ConnectionPurpose::Protected && !is_error {
            AfterResponse::FinishUpload
        } else {
            AfterResponse::Close
        }
    }

    pub(super) fn finish(self) {
        self.connection
            .reuse_or_close(self.after_response, self.pool);
    }

    /// Gives up a response of which `unread_bytes` remain, as a probe does with the body of a 404.
    ///
    /// The connection may linger only if little remains. A stream or a download must close, so
    /// that the upstream stops sending it, and so must an execution that has been given up.
    pub(super) fn abandon(self, unread_bytes: Option<u64>) {
        let is_short = unread_bytes.is_some_and(|bytes| bytes <= linger::MAX_UNREAD_BYTES);
        if is_short && self.purpose != ConnectionPurpose::Protected {
            self.connection.linger();
        }
    }
}
