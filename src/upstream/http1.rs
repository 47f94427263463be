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
//! request body. The [`WriteTracker`] of a connection records how much of the request has been
//! written.
//!
//! If the upstream closes an idle connection just as a request is sent on it, the outcome of that
//! request is unknown. After one unannounced close, the [`Pool`] therefore *pauses* reuse: for a
//! while, every request to that address gets a new connection.
//!
//! A failed send reports a [`SendState`], which says whether the upstream may have received the
//! request. `NeverWritten` is safe to retry, and `ResponseLost` is an unknown outcome.
//!
//! | Failure | State |
//! |---|---|
//! | hyper never got the request, or has returned it | `NeverWritten` |
//! | The response cannot be forwarded | `ResponseLost` |
//! | Any other | What the tracker shows after the connection has been closed |

mod connection;
mod head_end;
mod head_info;
pub(super) mod pool;
pub(super) mod tracked_io;
mod uploads;

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use http::{Request, Response, StatusCode};
use http_body::Body as _;
use hyper::{body::Incoming, client::conn::TrySendError};

use self::{
    connection::AfterResponse,
    head_info::{RequestInfo, ResponseInfo},
    pool::Pool,
    tracked_io::WriteTracker,
};
pub(super) use self::{connection::Http1Connection, uploads::Uploads};
use super::{
    ConnectionKind, IDLE_TIMEOUT, RequestBody, SendError, SendState, UpstreamBody,
    body::TrackedBody,
    headers::{self, framing, trailers::TrailerFilter},
};
use crate::BoxError;

/// When the pool is full, adding a connection evicts the one idle the longest.
const MAX_IDLE_CONNECTIONS: usize = 256;

/// How long to wait for a failed connection's task to exit before aborting it.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the error for a request of which nothing was written, and gives the request back.
fn unsent_error(request: Box<Request<RequestBody>>, reason: impl Into<BoxError>) -> SendError {
    SendError {
        state: SendState::NeverWritten,
        request: Some(request),
        source: reason.into(),
    }
}

/// A connection checked out of the pool for one request.
#[derive(Debug)]
pub(super) struct Http1Checkout {
    connection: Http1Connection,
    pool: Weak<Pool>,
    is_reused: bool,
    /// What [`Self::finish`] does with the connection. It is `Close` until a response head has
    /// arrived, for which [`Self::choose_after_response`] decides.
    after_response: AfterResponse,
}

impl Http1Checkout {
    /// Checks out a connection that was just opened. It is offered to `pool` after its response.
    pub(super) fn new(connection: Http1Connection, pool: &Arc<Pool>) -> Self {
        Self {
            connection,
            pool: Arc::downgrade(pool),
            is_reused: false,
            after_response: AfterResponse::Close,
        }
    }

    /// Checks out a connection that was taken from `pool`.
    pub(super) fn reused(connection: Http1Connection, pool: &Arc<Pool>) -> Self {
        Self {
            connection,
            pool: Arc::downgrade(pool),
            is_reused: true,
            after_response: AfterResponse::Close,
        }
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
            self.record_upstream_close(SendState::NeverWritten);
            let reason = "the upstream closed the connection or sent unexpected data before the \
                          request was sent";
            return Err(unsent_error(request, reason));
        }

        let Ok(()) = framing::set_framing(&mut request) else {
            return Err(unsent_error(request, "too many headers"));
        };
        let request_info = RequestInfo::new(&request);

        // A future is as large as the values that it holds across an `await`, and every request
        // pays for that. The block ends the scope of the unboxed request before the `await`. The
        // rare error paths here and in `handle_response` are boxed to keep the future small too.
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

        let trailer_filter = TrailerFilter::of_request(request.extensions());
        request.map(|body| TrackedBody::new(body, Some(Arc::clone(tracker)), trailer_filter))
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
        let has_upstream_closed = !error.is_user() && !error.is_parse();
        if has_upstream_closed {
            // The pause and the warning need no final state. The returned error gets its own.
            let state_so_far = self.connection.tracker.send_state();
            self.record_upstream_close(state_so_far);
        }

        match unsent_request {
            Some(request) => unsent_error(Box::new(request.map(TrackedBody::into_inner)), error),
            None => self.close_with_error(error.into(), CLOSE_TIMEOUT).await,
        }
    }

    /// Pauses reuse if the upstream has closed a reused connection instead of responding. Also
    /// warns if any of the request was written, because its outcome is then unknown.
    fn record_upstream_close(&self, state: SendState) {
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

    /// Checks that `response` answers the request, and rewrites it for the client.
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

        let has_upload_ended = self.tracker().is_sent();
        if !has_upload_ended {
            return self.choose_after_early_response(status);
        }

        // A body with neither a length nor chunks ends when the upstream closes the connection
        // (RFC 9112 §6.3). The pool would take that close for an unannounced one, and pause reuse.
        let is_framed = body.size_hint().exact().is_some() || response_info.has_transfer_encoding;
        if !is_framed {
            return AfterResponse::Close;
        }

        // A connection that NTLM or Negotiate has authenticated must not serve another caller.
        if request_info.uses_connection_auth || response_info.uses_connection_auth {
            return AfterResponse::Close;
        }
        AfterResponse::Reuse
    }

    /// Decides whether the upload continues after a response that preceded its end.
    ///
    /// An upstream may respond first and read the request body afterwards. Retries of a protected
    /// request get a replay of its success, so the upstream must really receive the whole body.
    /// Every protected request holds an `upstream.max_connections` permit, so the upload continues
    /// if there is a permit and the response is no error. Any other upload is cut off.
    fn choose_after_early_response(&self, status: StatusCode) -> AfterResponse {
        let has_permit = self.tracker().has_permit();
        let is_error = status.is_client_error() || status.is_server_error();
        if has_permit && !is_error {
            AfterResponse::FinishUpload
        } else {
            AfterResponse::Close
        }
    }

    /// Gives up the connection after the response body has been read to its end.
    pub(super) fn finish(self) {
        self.connection
            .reuse_or_close(self.after_response, self.pool);
    }
}
