//! Sends a request that needs no claim, and retries it once if that cannot duplicate an operation.
//! It is either an unprotected client request, or one of the proxy's own, such as a probe.

use std::sync::Arc;

use bytes::Bytes;
use http::{Method, Request, Response, header, request::Parts};
use http_body::Body as _;

use super::upload_progress::UploadProgress;
use crate::{
    BoxError,
    fault::Cause,
    proxy::body,
    telemetry::{log::with_sources, metrics::UpstreamPhase},
    upstream::{
        ConnectError, Connection, ConnectionPurpose, Destination, Endpoint, Freshness, LastAddress,
        RequestBody, SendError, SendState, Upstream, UpstreamBody, UpstreamPermit,
    },
};

/// Returns the `phase` metric label for a failed upstream request. `Sent` means that it failed
/// while its head was being written, and `Headers` that no response head arrived after that.
pub(in crate::proxy) fn failure_phase(state: SendState) -> UpstreamPhase {
    match state {
        SendState::NeverWritten | SendState::Refused => UpstreamPhase::Unsent,
        SendState::HeadIncomplete => UpstreamPhase::Sent,
        SendState::ResponseLost => UpstreamPhase::Headers,
    }
}

/// An upstream request that failed before a response head arrived.
#[derive(Debug, thiserror::Error)]
#[error("{}", with_sources(&**source))]
pub(in crate::proxy) struct ForwardError {
    state: SendState,
    pub(super) phase: UpstreamPhase,
    pub(super) cause: Cause,
    source: BoxError,
}

impl ForwardError {
    /// Returns whether the upstream provably did not process the request.
    pub(in crate::proxy) fn is_unprocessed(&self) -> bool {
        match self.state {
            SendState::NeverWritten | SendState::Refused => true,
            SendState::HeadIncomplete | SendState::ResponseLost => false,
        }
    }

    fn connect_failed(error: ConnectError) -> Self {
        Self {
            state: SendState::NeverWritten,
            phase: UpstreamPhase::Connect,
            cause: error.logged_cause(),
            source: error.into(),
        }
    }
}

impl From<SendError> for ForwardError {
    fn from(error: SendError) -> Self {
        Self {
            state: error.state,
            phase: failure_phase(error.state),
            cause: error.logged_cause(),
            source: error.source,
        }
    }
}

/// A response, and the address that it came from.
pub(in crate::proxy) struct Received {
    pub(in crate::proxy) response: Response<UpstreamBody>,
    pub(in crate::proxy) endpoint: Arc<Endpoint>,
}

pub(super) struct Sender<'a> {
    pub(super) upstream: &'a Upstream,
    pub(super) destination: &'a Destination,
    pub(super) last_address: &'a LastAddress,
    pub(super) permit: Option<&'a UpstreamPermit>,
    pub(super) progress: &'a UploadProgress,
}

impl Sender<'_> {
    /// Sends `request`, and retries once on a new connection in two cases:
    ///
    /// - None of the request was written.
    /// - The request is *repeatable*, which means that it has a safe method (RFC 9110 §9.2.1) and
    ///   no body. In addition, either its stream was refused or its connection was a reused one.
    pub(super) async fn send(
        &self,
        request: Box<Request<RequestBody>>,
    ) -> Result<Received, ForwardError> {
        // Sending consumes the request, so the head of a repeatable one is copied first.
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
            ConnectionPurpose::Upgrade
        } else {
            ConnectionPurpose::Unprotected
        };
        let connection = match self.checkout(freshness, purpose).await {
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
            Ok(response) => return Ok(Received { response, endpoint }),
            Err(error) => error,
        };
        let Some(request) = request_to_retry(&mut error, repeatable_head, is_reused) else {
            return Err(error.into());
        };
        Box::pin(self.retry(request, purpose, error.state, &endpoint)).await
    }

    async fn retry(
        &self,
        request: Box<Request<RequestBody>>,
        purpose: ConnectionPurpose,
        first_state: SendState,
        first_endpoint: &Arc<Endpoint>,
    ) -> Result<Received, ForwardError> {
        // `checkout` may choose any address of the upstream, which is allowed only if the request
        // was not processed. `reconnect` uses the address of the first attempt.
        let connected = match first_state {
            SendState::NeverWritten | SendState::Refused => {
                self.checkout(Freshness::New, purpose).await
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

        let response = result?;
        Ok(Received { response, endpoint })
    }

    fn checkout(
        &self,
        freshness: Freshness,
        purpose: ConnectionPurpose,
    ) -> impl Future<Output = Result<Connection, ConnectError>> {
        self.upstream
            .checkout_at(self.destination, freshness, purpose, self.last_address)
    }

    fn attach_permit(&self, connection: Connection) -> Connection {
        match self.permit {
            Some(permit) => connection.with_permit(permit),
            None => connection,
        }
    }

    /// Records `result` for `endpoint`, unless the client's upload has failed,
    /// which is not the upstream's fault.
    fn record_result(
        &self,
        endpoint: &Endpoint,
        result: Result<&Response<UpstreamBody>, &SendError>,
    ) {
        if !self.progress.has_upload_failed() {
            self.upstream
                .record_result(endpoint, self.destination, result);
        }
    }
}

/// Returns the request to send after `error`, if that cannot duplicate an operation
/// (RFC 9110 §9.2.2). `repeatable_head` is set for a safe request without a body.
fn request_to_retry(
    error: &mut SendError,
    repeatable_head: Option<Box<Parts>>,
    is_reused: bool,
) -> Option<Box<Request<RequestBody>>> {
    // The connection can return a request that it has not started to write.
    let returned_request = error.request.take();
    if error.state == SendState::NeverWritten && returned_request.is_some() {
        return returned_request;
    }

    // The upstream may have closed a reused connection while it was idle, so a new one may work.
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

/// Sends a request of the proxy's own, such as a probe, with the retry of [`Sender::send`].
/// `permit`, if there is one, counts it towards `upstream.max_connections`.
///
/// # Errors
/// Fails if no response head arrives.
pub(in crate::proxy) async fn send(
    upstream: &Upstream,
    permit: Option<&UpstreamPermit>,
    destination: &Destination,
    last_address: &LastAddress,
    request: Box<Request<RequestBody>>,
) -> Result<Received, ForwardError> {
    let sender = Sender {
        upstream,
        destination,
        last_address,
        permit,
        progress: &UploadProgress::start(),
    };
    sender.send(request).await
}
