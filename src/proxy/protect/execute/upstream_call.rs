//! Makes the upstream call for a claimed request, so that it is executed at most once.
//!
//! [`UpstreamCall::run`] takes these steps:
//!
//! 1. It waits for one of the `upstream.max_connections` permits.
//! 2. It makes a *try*: it checks out a connection, checks the lease, sends the request, and waits
//!    for the response head.
//! 3. If the connection failed and the upstream provably did not process the request, it makes a
//!    second and last try.
//! 4. It buffers the response body, unless that is too slow or too large.
//!
//! Without a response, the request is either *not sent*, which means that it provably was not
//! executed and its claim can be released, or *lost*, which means that its outcome is unknown.
//! `NotSent::Draining` means that the shutdown grace period expired before the request was sent.

mod response_body;
mod response_head;

use std::{pin::pin, sync::Arc};

use http::{Request, Response};
use oncegate_core::idempotency::{Policy, RouteName, UnknownReason};
use tokio::time::Instant;

use self::response_head::{TimeoutNotice, WaitEnd};
use super::{
    buffered_request::BufferedRequest,
    upstream_result::{NotSent, UpstreamResult},
};
use crate::{
    failpoint::{self, Point},
    proxy::{ConfigSnapshot, Proxy, passthrough::failure_phase, protect::claim::ClaimGuard},
    runtime::shutdown::Phase,
    telemetry::{metrics::UpstreamPhase, otlp::UpstreamSpan},
    upstream::{
        Connection, Freshness, Purpose, RequestBody, SendError, SendState, UpstreamBody,
        UpstreamPermit, WriteProgress, headers,
    },
};

/// One upstream call made under a claim.
pub(super) struct UpstreamCall<'a> {
    pub(super) proxy: &'a Proxy,
    pub(super) config: &'a Arc<ConfigSnapshot>,
    pub(super) guard: &'a ClaimGuard,
    pub(super) outgoing: BufferedRequest,
    pub(super) route: &'a RouteName,
    pub(super) policy: &'a Policy,
    pub(super) span: UpstreamSpan,
    /// When to stop waiting for the response's head and body. It starts as `None`, and the first
    /// send sets it to `max_execution` from then.
    pub(super) execution_deadline: Option<Instant>,
}

/// The result of [`UpstreamCall::run`].
#[must_use]
pub(super) struct CallEnd {
    pub(super) result: UpstreamResult,
    /// The `upstream.max_connections` permit, which `execute` can keep while it stores the outcome.
    /// It is `None` if the call got none, or gave it up to buffer a slow body.
    pub(super) permit: Option<UpstreamPermit>,
}

/// Why a try has produced no response head.
enum TryError {
    /// The connection failed, but the upstream provably did not process the request. Only this
    /// error leads to a second try.
    Retryable(Box<SendError>),
    /// The request was not sent for another reason.
    NotSent(NotSent),
    /// The request may have been executed.
    Lost(UnknownReason),
}

impl UpstreamCall<'_> {
    /// Sends the request and waits for the response. If no head arrives within `response_timeout`,
    /// calls `on_response_timeout`, which sends the client a 504, and keeps waiting.
    pub(super) async fn run(&mut self, on_response_timeout: impl FnOnce()) -> CallEnd {
        let permit = match self.acquire_permit().await {
            Ok(permit) => permit,
            Err(reason) => {
                return CallEnd {
                    result: UpstreamResult::NotSent(reason),
                    permit: None,
                };
            }
        };

        let mut notice = TimeoutNotice::Unsent(on_response_timeout);
        // `Recent` avoids a long-idle HTTP/2 connection, which the upstream may be about to close.
        let mut tried = self.try_once(&permit, Freshness::Recent, &mut notice).await;
        if let Err(TryError::Retryable(error)) = tried {
            // This is routine if an HTTP/2 server limits the number of requests per connection.
            tracing::debug!(%error, "sending the request again on a new connection");
            tried = self.try_once(&permit, Freshness::New, &mut notice).await;
        }

        let result = match tried {
            Ok(response) => return self.read_body(*response, permit).await,
            // The second try has failed like the first, and there is no third.
            Err(TryError::Retryable(error)) => {
                self.report_send_error(&error);
                UpstreamResult::NotSent(NotSent::Unreachable)
            }
            Err(TryError::NotSent(reason)) => UpstreamResult::NotSent(reason),
            Err(TryError::Lost(reason)) => UpstreamResult::Lost(reason),
        };
        CallEnd {
            result,
            permit: Some(permit),
        }
    }

    /// Waits for one of the `upstream.max_connections` permits.
    async fn acquire_permit(&self) -> Result<UpstreamPermit, NotSent> {
        // If routes are configured, each of them can take only a share of the permits.
        let share = self.config.permit_share(self.route);

        // The bias means that the shutdown future is polled only if the permit is not ready.
        tokio::select! {
            biased;
            permit = self.config.upstream.acquire_permit(share) => {
                permit.ok_or(NotSent::Overloaded)
            }
            () = self.proxy.shutdown.reached(Phase::GraceExpired) => Err(NotSent::Draining),
        }
    }

    /// Makes one try: checks out a connection, checks the lease, and sends the request.
    async fn try_once(
        &mut self,
        permit: &UpstreamPermit,
        freshness: Freshness,
        notice: &mut TimeoutNotice<impl FnOnce()>,
    ) -> Result<Box<Response<UpstreamBody>>, TryError> {
        let checkout = tokio::select! {
            biased;
            checkout = self.config.upstream.checkout(freshness, Purpose::Protected) => checkout,
            // Nothing has been sent, so stopping now releases the key instead of leaving an unknown
            // outcome.
            () = self.proxy.shutdown.reached(Phase::GraceExpired) => {
                return Err(TryError::NotSent(NotSent::Draining));
            }
        };
        let connection = match checkout {
            // The connection shares the permit, so that it counts until it is reusable or closed.
            Ok(connection) => connection.with_permit(permit),
            Err(error) => {
                self.count_failure(UpstreamPhase::Connect);
                tracing::warn!(%error, "failed to connect to the upstream");
                return Err(TryError::NotSent(NotSent::Unreachable));
            }
        };

        // The biased `select!` above skips the shutdown check if a pooled connection was ready.
        if self.proxy.shutdown.phase() >= Phase::GraceExpired {
            return Err(TryError::NotSent(NotSent::Draining));
        }

        // This fails if the header map has no room for the added headers. That is rare, so
        // `NotSent` has no variant for it, and it is reported like a failed connect.
        let Some(request) = self.build_request() else {
            return Err(TryError::NotSent(NotSent::Unreachable));
        };

        // Once `dispatch` has succeeded, dropping the guard stores an unknown outcome instead of
        // releasing the claim. If this call then returns `NotSent`, `execute` still releases it.
        let is_lease_fresh = self.guard.dispatch();
        if !is_lease_fresh {
            return Err(TryError::NotSent(NotSent::StaleLease));
        }
        failpoint::hit(Point::Dispatch);

        self.send_and_wait(connection, request, notice).await
    }

    /// Returns the request for the next try, with the record ID and trace headers added. Returns
    /// `None` if the head cannot be built.
    fn build_request(&mut self) -> Option<Box<Request<RequestBody>>> {
        let request = self.outgoing.build(self.proxy, self.config)?;
        let mut request = Box::new(request);

        headers::insert_record_id(request.headers_mut(), &self.guard.claim().id)?;
        self.span.inject_headers(request.headers_mut());
        Some(request)
    }

    /// Sends `request` on `connection`, and waits for the response head.
    async fn send_and_wait(
        &mut self,
        connection: Connection,
        request: Box<Request<RequestBody>>,
        notice: &mut TimeoutNotice<impl FnOnce()>,
    ) -> Result<Box<Response<UpstreamBody>>, TryError> {
        let started = Instant::now();
        let response_deadline = started + self.policy.response_timeout;

        // A second try gets a new `response_timeout`, but does not extend `max_execution`.
        let max_execution = self.config.upstream.settings().max_execution;
        let execution_deadline = self.execution_deadline.unwrap_or(started + max_execution);
        self.execution_deadline = Some(execution_deadline);

        // `send` consumes the connection, and these two are needed afterwards.
        let write_progress = connection.progress();
        let endpoint = Arc::clone(connection.endpoint());

        // The end of this block drops the send future, which aborts a request that is unanswered.
        let wait_end = {
            let sending = pin!(connection.send(request));
            response_head::wait(
                sending,
                notice,
                response_deadline,
                execution_deadline,
                &self.proxy.shutdown,
            )
            .await
        };

        // `record_result` tracks the health of the address, so that a failing one is skipped.
        let upstream = &self.config.upstream;
        match wait_end {
            WaitEnd::Response(response) => {
                upstream.record_result(&endpoint, Ok(&*response));
                Ok(response)
            }
            WaitEnd::ConnectionError(error) => {
                upstream.record_result(&endpoint, Err(&*error));
                Err(self.classify_send_error(error))
            }
            WaitEnd::GaveUp(reason) => Err(self.classify_abort(reason, write_progress).await),
        }
    }

    /// Decides whether a request whose connection has failed may have been executed.
    fn classify_send_error(&self, error: Box<SendError>) -> TryError {
        match error.state {
            // No byte was written, or the upstream refused the HTTP/2 stream without processing it.
            // `run` reports this error only if no further try follows.
            SendState::NeverWritten | SendState::Refused => TryError::Retryable(error),
            // Some servers execute a request even if its head is incomplete.
            SendState::HeadIncomplete | SendState::ResponseLost => {
                self.report_send_error(&error);
                TryError::Lost(UnknownReason::ResponseLost)
            }
        }
    }

    /// Decides whether an aborted request may have been executed. The `reason` is shutdown or the
    /// end of `max_execution`, and neither leaves time for a second try.
    async fn classify_abort(
        &self,
        reason: UnknownReason,
        write_progress: Option<WriteProgress>,
    ) -> TryError {
        let is_unwritten = match write_progress {
            // This waits briefly for the socket to close. The future is boxed, so that other calls
            // do not reserve memory for this rare path.
            Some(progress) => Box::pin(progress.is_unwritten()).await,
            // HTTP/2 requests share a socket, so it is not known whether this one was written.
            None => false,
        };
        if !is_unwritten {
            self.count_failure(UpstreamPhase::Headers);
            return TryError::Lost(reason);
        }

        if reason == UnknownReason::Shutdown {
            TryError::NotSent(NotSent::Draining)
        } else {
            TryError::NotSent(NotSent::Unreachable)
        }
    }

    /// Returns until when the body of the response may be read.
    pub(super) fn body_deadline(&self) -> Instant {
        // A response follows a send, which has set the deadline, so the fallback is not used.
        self.execution_deadline.unwrap_or_else(Instant::now)
    }

    /// Counts and logs the error of the last try.
    fn report_send_error(&self, error: &SendError) {
        self.count_failure(failure_phase(error.state));

        tracing::warn!(
            %error, send_state = error.state.description(),
            "upstream request failed without a response"
        );
    }

    fn count_failure(&self, phase: UpstreamPhase) {
        self.proxy.metrics.upstream_failures.inc(phase);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use http::{HeaderName, HeaderValue, Method, request};
    use tokio::{io::AsyncReadExt, net::UnixStream};

    use super::*;
    use crate::proxy::{
        protect::claim::tests::registered,
        samples::{Fixture, head},
    };

    /// A socket buffers less than this, so the write blocks unless the upstream reads.
    const LARGE_BODY_BYTES: usize = 16 * 1024 * 1024;

    fn call<'a>(fixture: &'a Fixture, guard: &'a ClaimGuard, body: Vec<u8>) -> UpstreamCall<'a> {
        let context = &fixture.context;
        let route = fixture.route();

        UpstreamCall {
            proxy: &context.proxy,
            config: &context.config,
            guard,
            outgoing: BufferedRequest::new(head(), &context.inbound, &body.into(), None),
            route: &route.name,
            policy: &route.policy,
            span: UpstreamSpan::default(),
            execution_deadline: None,
        }
    }

    async fn accept(fixture: &Fixture) -> UnixStream {
        let (peer, _address) = fixture.upstream.accept().await.unwrap();
        peer
    }

    /// Returns how many bytes arrive before the proxy closes the connection.
    async fn bytes_received(mut peer: UnixStream) -> usize {
        peer.read_to_end(&mut Vec::new()).await.unwrap()
    }

    /// Asserts that the proxy opened a connection, and closed it without sending anything.
    async fn assert_nothing_was_sent(fixture: &Fixture) {
        let peer = accept(fixture).await;
        assert_eq!(bytes_received(peer).await, 0);
    }

    /// Returns a request head to which no header can be added.
    fn head_full_of_headers() -> request::Parts {
        let mut full = head();
        // A GET needs no framing header, whose insertion would fail too.
        full.method = Method::GET;

        for index in 0.. {
            let name = HeaderName::try_from(format!("x-{index}")).unwrap();
            let inserted = full.headers.try_insert(name, HeaderValue::from(1));
            if inserted.is_err() {
                break;
            }
        }

        full
    }

    #[tokio::test]
    async fn shutdown_during_a_blocked_write_is_an_unknown_outcome() {
        let fixture = Fixture::new(head()).await;
        let guard = registered(&fixture).await;
        let mut call = call(&fixture, &guard, vec![0; LARGE_BODY_BYTES]);

        let shut_down_after_first_byte = async {
            let mut peer = accept(&fixture).await;
            peer.read_u8().await.unwrap();
            fixture.context.proxy.shutdown.advance(Phase::GraceExpired);
            peer
        };
        let (end, peer) = tokio::join!(call.run(|| {}), shut_down_after_first_byte);

        assert!(matches!(
            end.result,
            UpstreamResult::Lost(UnknownReason::Shutdown)
        ));
        assert!(
            bytes_received(peer).await < LARGE_BODY_BYTES,
            "the write should have been blocked"
        );
    }

    #[tokio::test]
    async fn shutdown_while_connecting_leaves_the_request_unsent() {
        let fixture = Fixture::new(head()).await;
        let guard = registered(&fixture).await;
        let mut call = call(&fixture, &guard, Vec::new());

        let mut running = Box::pin(call.run(|| {}));
        let first_poll = running.as_mut().now_or_never();
        assert!(
            first_poll.is_none(),
            "the connection should not be ready yet"
        );

        fixture.context.proxy.shutdown.advance(Phase::GraceExpired);
        let second_poll = running.now_or_never().map(|end| end.result);

        assert!(matches!(
            second_poll,
            Some(UpstreamResult::NotSent(NotSent::Draining))
        ));
        assert_nothing_was_sent(&fixture).await;
    }

    #[tokio::test]
    async fn shutdown_before_the_first_write_leaves_the_request_unsent() {
        let fixture = Fixture::new(head()).await;
        let guard = registered(&fixture).await;
        let mut call = call(&fixture, &guard, Vec::new());

        let upstream = &fixture.context.config.upstream;
        let checkout = upstream.checkout(Freshness::New, Purpose::Protected);
        let connection = checkout.await.unwrap();
        let request = call.build_request().unwrap();

        // The runtime has one thread, so the request is queued and cancelled before the
        // connection's task can run.
        call.proxy.shutdown.advance(Phase::GraceExpired);
        let mut notice = TimeoutNotice::Unsent(|| {});
        let tried = call.send_and_wait(connection, request, &mut notice).await;

        assert!(matches!(tried, Err(TryError::NotSent(NotSent::Draining))));
        assert_nothing_was_sent(&fixture).await;
    }

    #[tokio::test]
    async fn request_without_room_for_added_headers_is_not_sent() {
        let full = head_full_of_headers();

        // A first try has a prepared head, and adds only the record ID. A second one rebuilds
        // the head, and adds `Via` too.
        for prepared_head in [Some(Box::new(full.clone())), None] {
            let fixture = Fixture::new(full.clone()).await;
            let guard = registered(&fixture).await;
            let mut call = call(&fixture, &guard, Vec::new());
            call.outgoing.prepared_head = prepared_head;

            let result = call.run(|| {}).await.result;

            assert!(matches!(
                result,
                UpstreamResult::NotSent(NotSent::Unreachable)
            ));
            assert_nothing_was_sent(&fixture).await;
        }
    }
}
