//! Sends a claimed request to the upstream at most once, and waits up to `max_execution` for the
//! response.
//!
//! The [`UpstreamResult`] separates requests that provably were not sent from those that may have
//! been executed. [`UpstreamCall::run`] takes these steps:
//!
//! 1. It waits for one of the `upstream.max_connections` permits.
//! 2. It makes an *attempt*: it checks out a connection, checks the lease, sends the request, and
//!    waits for the response head.
//! 3. If the upstream provably did not process that attempt, it makes a second and last one.
//! 4. It buffers the response body. If that is too slow or too large, it returns the unfinished
//!    response, so that `execute` can stream the rest.
//!
//! Two timeouts apply. After `response_timeout`, the client gets a 504, but the wait continues so
//! that a retry can get the response. After `max_execution`, the wait ends.
//!
//! Every wait also ends when the shutdown grace period expires. A request that has not been sent by
//! then gives [`NotSent::Draining`].

use std::{
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use http::{
    Method, Request, Response, StatusCode, Version, header::CONTENT_LENGTH, request,
    response::Parts,
};
use http_body::Body as _;
use oncegate_core::idempotency::{NotStored, Policy, RouteName, UnknownReason};
use tokio::time::Instant;

use super::upstream_result::{NotSent, ReadEnd, UpstreamResult};
use crate::{
    failpoint::{self, Point},
    proxy::{
        ConfigSnapshot, Proxy,
        body::{self, ResponseBuffer},
        passthrough::failure_phase,
        protect::claim::ClaimGuard,
        reply,
        request::InboundHead,
    },
    runtime::shutdown::{Phase, Shutdown},
    telemetry::{metrics::UpstreamPhase, otlp::UpstreamSpan},
    upstream::{
        Connection, Freshness, Purpose, RequestBody, SendError, SendState, UpstreamBody,
        UpstreamPermit, headers,
    },
};

/// A response that is not complete this long after its head is *slow*, and is streamed if that is
/// safe (see `UpstreamCall::may_stream`).
const STREAM_AFTER: Duration = Duration::from_millis(100);

/// A complete request that can be rebuilt if the first attempt provably did not reach the upstream.
pub(super) struct BufferedRequest {
    /// The head as rewritten for the upstream. The first attempt takes it.
    head: Option<Box<request::Parts>>,
    /// The head as the client sent it. A second attempt rewrites it again.
    inbound: Arc<InboundHead>,
    body: Bytes,
    stamp: Option<StampText>,
}

/// The text that adds a stamp to a request body.
pub(super) struct StampText {
    pub(super) text: String,
    /// Where to insert the text, in bytes before the end of the body.
    pub(super) from_end: usize,
}

impl BufferedRequest {
    /// `head` must be the outbound form of `inbound`.
    pub(super) fn new(
        head: request::Parts,
        inbound: &Arc<InboundHead>,
        body: &Bytes,
        stamp: Option<StampText>,
    ) -> Self {
        Self {
            head: Some(Box::new(head)),
            inbound: Arc::clone(inbound),
            body: body.clone(),
            stamp,
        }
    }

    /// Returns the request for one attempt.
    fn build(&self, head: request::Parts) -> Request<RequestBody> {
        let body = match &self.stamp {
            None => body::full(self.body.clone()),
            Some(stamp) => {
                let position = self.body.len().saturating_sub(stamp.from_end);
                let mut after = self.body.clone();
                let before = after.split_to(position);
                body::concatenated([before, stamp.text.clone().into(), after])
            }
        };

        Request::from_parts(head, body)
    }
}

/// One upstream call made under a claim.
pub(super) struct UpstreamCall<'a> {
    pub(super) proxy: &'a Proxy,
    pub(super) config: &'a Arc<ConfigSnapshot>,
    pub(super) guard: &'a ClaimGuard,
    pub(super) outgoing: BufferedRequest,
    pub(super) route: &'a RouteName,
    pub(super) policy: &'a Policy,
    pub(super) span: UpstreamSpan,
    /// When to stop waiting for the upstream: the time of the first send attempt plus
    /// `max_execution`. It is `None` until that attempt.
    pub(super) execution_deadline: Option<Instant>,
    /// The `upstream.max_connections` permit. It is kept here once the attempts are over, and is
    /// given up early if a slow response has to be buffered.
    pub(super) permit: Option<UpstreamPermit>,
}

impl UpstreamCall<'_> {
    /// Sends the request and waits for the response. If no head arrives within `response_timeout`,
    /// calls `on_response_timeout` and keeps waiting.
    pub(super) async fn run(&mut self, on_response_timeout: impl FnOnce()) -> UpstreamResult {
        let permit = match self.acquire_permit().await {
            Ok(permit) => permit,
            Err(reason) => return UpstreamResult::NotSent(reason),
        };

        let mut on_response_timeout = Some(on_response_timeout);
        // `Recent` avoids a long-idle HTTP/2 connection, which the upstream may be about to close.
        let mut attempted = self
            .attempt(&permit, Freshness::Recent, &mut on_response_timeout)
            .await;
        if let AttemptResult::Retryable(error) = attempted {
            // The upstream did not process the request, so one retry on a new connection is safe.
            // This is routine if an HTTP/2 server limits the number of requests per connection.
            tracing::debug!(%error, "sending the request again on a new connection");
            attempted = self
                .attempt(&permit, Freshness::New, &mut on_response_timeout)
                .await;
        }
        self.permit = Some(permit);

        match attempted {
            AttemptResult::Response(response) => self.read_body(*response).await,
            AttemptResult::Retryable(error) => {
                self.record_failure(&error);
                UpstreamResult::NotSent(NotSent::Unreachable)
            }
            AttemptResult::NotSent(reason) => UpstreamResult::NotSent(reason),
            AttemptResult::Lost(reason) => UpstreamResult::Lost(reason),
        }
    }

    /// Returns until when the body of the response may be read.
    pub(super) fn body_deadline(&self) -> Instant {
        // The attempt that got the response has set the deadline, so the fallback is not used.
        self.execution_deadline.unwrap_or_else(Instant::now)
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

    /// Makes one attempt: checks out a connection, checks the lease, and sends.
    /// `on_response_timeout` becomes `None` when it is called, so that it runs at most once for
    /// both attempts.
    async fn attempt(
        &mut self,
        permit: &UpstreamPermit,
        freshness: Freshness,
        on_response_timeout: &mut Option<impl FnOnce()>,
    ) -> AttemptResult {
        let checkout = tokio::select! {
            biased;
            checkout = self.config.upstream.checkout(freshness, Purpose::Protected) => checkout,
            // Nothing has been sent, so stopping now releases the key instead of leaving an unknown
            // outcome.
            () = self.proxy.shutdown.reached(Phase::GraceExpired) => {
                return AttemptResult::NotSent(NotSent::Draining);
            }
        };
        let connection = match checkout {
            Ok(connection) => connection.with_permit(permit),
            Err(error) => {
                self.count_failure(UpstreamPhase::Connect);
                tracing::warn!(%error, "failed to connect to the upstream");
                return AttemptResult::NotSent(NotSent::Unreachable);
            }
        };

        // The biased `select!` above skips the shutdown check if a pooled connection was ready.
        if self.proxy.shutdown.phase() >= Phase::GraceExpired {
            return AttemptResult::NotSent(NotSent::Draining);
        }

        // This fails if the header map has no room for the added headers. Like a failed connect,
        // that leaves the request unsent.
        let Some(request) = self.take_request() else {
            return AttemptResult::NotSent(NotSent::Unreachable);
        };

        // Once `dispatch` has succeeded, dropping the guard stores an unknown outcome instead of
        // releasing the claim.
        let is_lease_fresh = self.guard.dispatch();
        if !is_lease_fresh {
            return AttemptResult::NotSent(NotSent::StaleLease);
        }
        failpoint::hit(Point::Dispatch);

        let waited = self
            .send_and_wait(connection, request, on_response_timeout)
            .await;
        self.conclude_attempt(waited)
    }

    /// Decides whether a dispatched request may have been executed, and reports it if it was lost.
    fn conclude_attempt(&self, waited: WaitResult) -> AttemptResult {
        match waited {
            WaitResult::Response(response) => AttemptResult::Response(response),
            WaitResult::Failed(error) => match error.state {
                SendState::NeverWritten | SendState::Refused => AttemptResult::Retryable(error),
                SendState::HeadIncomplete | SendState::ResponseLost => {
                    self.record_failure(&error);
                    AttemptResult::Lost(UnknownReason::ResponseLost)
                }
            },
            WaitResult::Unwritten(reason) => AttemptResult::NotSent(reason),
            WaitResult::Aborted(reason) => {
                self.count_failure(UpstreamPhase::Headers);
                AttemptResult::Lost(reason)
            }
        }
    }

    /// Counts and logs the error of the last attempt.
    fn record_failure(&self, error: &SendError) {
        self.count_failure(failure_phase(error.state));

        tracing::warn!(
            %error, send_state = error.state.description(),
            "upstream request failed without a response"
        );
    }

    fn count_failure(&self, phase: UpstreamPhase) {
        self.proxy.metrics.upstream_failures.inc(phase);
    }

    /// Returns the request for the next attempt, with the record ID and trace headers added.
    /// Returns `None` if the head cannot be built.
    fn take_request(&mut self) -> Option<Box<Request<RequestBody>>> {
        let head = match self.outgoing.head.take() {
            Some(head) => *head,
            None => self
                .outgoing
                .inbound
                .outbound_head(self.proxy, self.config, headers::RequestKind::Protected)
                .ok()?,
        };

        let mut request = Box::new(self.outgoing.build(head));
        headers::insert_record_id(request.headers_mut(), &self.guard.claim().id)?;
        self.span.inject_headers(request.headers_mut());
        Some(request)
    }

    /// Sends `request` on `connection`, and waits for the response head.
    async fn send_and_wait(
        &mut self,
        connection: Connection,
        request: Box<Request<RequestBody>>,
        on_response_timeout: &mut Option<impl FnOnce()>,
    ) -> WaitResult {
        let started = Instant::now();
        let response_deadline = started + self.policy.response_timeout;

        // A second attempt keeps the deadline of the first.
        let max_execution = self.config.upstream.settings().max_execution;
        let execution_deadline = self.execution_deadline.unwrap_or(started + max_execution);
        self.execution_deadline = Some(execution_deadline);

        // `send` consumes the connection, and these two are needed afterwards.
        let write_progress = connection.progress();
        let endpoint = Arc::clone(connection.endpoint());

        // The end of this block drops the send future, which closes the connection if the wait was
        // aborted.
        let waited = {
            let sending = pin!(connection.send(request));
            wait_for_response(
                sending,
                on_response_timeout,
                response_deadline,
                execution_deadline,
                &self.proxy.shutdown,
            )
            .await
        };

        // The result counts towards the health of the address, so that a failing one is skipped.
        let upstream = &self.config.upstream;
        match &waited {
            WaitResult::Response(response) => upstream.record_result(&endpoint, Ok(&**response)),
            WaitResult::Failed(error) => upstream.record_result(&endpoint, Err(&**error)),
            WaitResult::Aborted(_) | WaitResult::Unwritten(_) => {}
        }

        let WaitResult::Aborted(reason) = waited else {
            return waited;
        };

        // If no byte was written before the connection closed, the claim can still be released. The
        // future is boxed, so that other calls do not reserve memory for this rare path.
        let is_unwritten = match write_progress {
            Some(progress) => Box::pin(progress.is_unwritten()).await,
            // HTTP/2 requests share a socket, so it is not known whether this one was written.
            None => false,
        };
        if !is_unwritten {
            return WaitResult::Aborted(reason);
        }

        if reason == UnknownReason::Shutdown {
            WaitResult::Unwritten(NotSent::Draining)
        } else {
            WaitResult::Unwritten(NotSent::Unreachable)
        }
    }

    /// Buffers the response body, unless it is too slow or too large.
    async fn read_body(&mut self, response: Response<UpstreamBody>) -> UpstreamResult {
        failpoint::hit(Point::ResponseHead);

        let (mut head, body) = response.into_parts();
        reply::strip_idempotency_headers(&mut head.headers);
        let may_stream = self.may_stream(&head, &body);

        let mut buffer =
            ResponseBuffer::new(body, self.policy.max_response_body, &self.proxy.memory);
        let slow_at = Instant::now() + STREAM_AFTER;
        let early_end = self.read_until(&mut buffer, slow_at).await;

        let end = match early_end {
            Some(end) => end,
            // The response is slow. `execute` decides whether to record it while it streams.
            None if may_stream => ReadEnd::Unfinished(NotStored::Streamed),
            None => {
                // The response is slow but must not be streamed, so it is buffered until
                // `max_execution`. Like a stream, it may last long, so it stops counting against
                // `upstream.max_connections`. The body and `self` each hold a clone of the permit.
                buffer.body = buffer.body.release_permit();
                self.permit = None;

                // Many slow bodies can now be open at once, so their memory is counted in advance.
                buffer.reserve_for_slow_body();

                let deadline = self.body_deadline();
                let late_end = self.read_until(&mut buffer, deadline).await;
                late_end.unwrap_or(ReadEnd::Broken)
            }
        };

        UpstreamResult::new(head, buffer, end)
    }

    /// Fills `buffer` until the body ends or cannot be stored. Returns `None` if `deadline` comes
    /// first.
    async fn read_until(
        &self,
        buffer: &mut ResponseBuffer<UpstreamBody>,
        deadline: Instant,
    ) -> Option<ReadEnd> {
        let stall_timeout = self.policy.response_timeout;

        tokio::select! {
            biased;
            read = buffer.read_to_end(stall_timeout) => Some(ReadEnd::of(read)),
            () = tokio::time::sleep_until(deadline) => None,
            () = self.proxy.shutdown.reached(Phase::GraceExpired) => Some(ReadEnd::Broken),
        }
    }

    /// Returns whether the client may receive the start of a slow response before it is stored.
    fn may_stream(&self, head: &Parts, body: &UpstreamBody) -> bool {
        let request = &self.outgoing.inbound.parts;

        // The head of a response without content is also its end, which must not be sent before it
        // is stored.
        let has_content = body.size_hint().exact() != Some(0)
            && head.status != StatusCode::NO_CONTENT
            && head.status != StatusCode::NOT_MODIFIED
            && request.method != Method::HEAD;

        // On HTTP/1.0, a body of unknown length ends with the connection (RFC 9112 §6.3), so an
        // aborted one looks complete. A TCP reset is not enough: Unix sockets have none, and TLS
        // libraries and port forwarders hide it.
        let is_abort_detectable =
            request.version > Version::HTTP_10 || head.headers.contains_key(CONTENT_LENGTH);

        // If the route's `outcome` settings test the body, the outcome is known only at its end.
        // The client must not get the head before that.
        has_content && is_abort_detectable && !self.policy.outcome_reads_body()
    }
}

/// Waits for the response head until `execution_deadline` or the end of the shutdown grace period.
/// Takes and calls `on_response_timeout` if `response_deadline` passes before that.
async fn wait_for_response(
    mut sending: Pin<&mut impl Future<Output = Result<Response<UpstreamBody>, SendError>>>,
    on_response_timeout: &mut Option<impl FnOnce()>,
    response_deadline: Instant,
    execution_deadline: Instant,
    shutdown: &Shutdown,
) -> WaitResult {
    // One timer serves both deadlines, since nearly all responses arrive before either.
    let first_deadline = if on_response_timeout.is_some() {
        response_deadline.min(execution_deadline)
    } else {
        execution_deadline
    };
    let mut timer = pin!(tokio::time::sleep_until(first_deadline));
    let mut grace_expired = pin!(shutdown.reached(Phase::GraceExpired));

    loop {
        // A response that has arrived takes priority over timeouts and shutdown.
        tokio::select! {
            biased;
            result = &mut sending => {
                return match result {
                    Ok(response) => WaitResult::Response(Box::new(response)),
                    Err(error) => WaitResult::Failed(Box::new(error)),
                };
            }
            () = &mut grace_expired => return WaitResult::Aborted(UnknownReason::Shutdown),
            () = &mut timer => {}
        }

        // The timer has fired. If the client was already notified, it was set to the execution
        // deadline. Otherwise that deadline may have passed too.
        let Some(notify_client) = on_response_timeout.take() else {
            return WaitResult::Aborted(UnknownReason::UpstreamTimeout);
        };
        if Instant::now() >= execution_deadline {
            return WaitResult::Aborted(UnknownReason::UpstreamTimeout);
        }

        notify_client();
        timer.as_mut().reset(execution_deadline);
    }
}

/// The result of one attempt.
#[must_use]
enum AttemptResult {
    /// The response head arrived.
    Response(Box<Response<UpstreamBody>>),
    /// No byte was written, or the upstream refused the HTTP/2 stream without processing it.
    Retryable(Box<SendError>),
    /// The request was not sent and will not be retried.
    NotSent(NotSent),
    /// The request may have been executed, but no response head arrived.
    Lost(UnknownReason),
}

/// How the wait for a response head ended.
#[must_use]
enum WaitResult {
    /// The response head arrived.
    Response(Box<Response<UpstreamBody>>),
    /// The connection returned an error, which says how much of the request was sent.
    Failed(Box<SendError>),
    /// `max_execution` or the shutdown grace period expired, and the request may have been sent.
    Aborted(UnknownReason),
    /// The wait was aborted before any byte was written.
    Unwritten(NotSent),
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use http::{HeaderName, HeaderValue};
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
            permit: None,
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
        let (result, peer) = tokio::join!(call.run(|| {}), shut_down_after_first_byte);

        assert!(matches!(
            result,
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
        let second_poll = running.now_or_never();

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
        let request = call.take_request().unwrap();

        // The runtime has one thread, so the request is queued and cancelled before the
        // connection's task can run.
        call.proxy.shutdown.advance(Phase::GraceExpired);
        let waited = call
            .send_and_wait(connection, request, &mut Some(|| {}))
            .await;

        assert!(matches!(waited, WaitResult::Unwritten(NotSent::Draining)));
        assert_nothing_was_sent(&fixture).await;
    }

    #[tokio::test]
    async fn request_without_room_for_added_headers_is_not_sent() {
        let full = head_full_of_headers();

        // A first attempt has a prepared head, and adds only the record ID. A second one rebuilds
        // the head, and adds `Via` too.
        for prepared_head in [Some(Box::new(full.clone())), None] {
            let fixture = Fixture::new(full.clone()).await;
            let guard = registered(&fixture).await;
            let mut call = call(&fixture, &guard, Vec::new());
            call.outgoing.head = prepared_head;

            let result = call.run(|| {}).await;

            assert!(matches!(
                result,
                UpstreamResult::NotSent(NotSent::Unreachable)
            ));
            assert_nothing_was_sent(&fixture).await;
        }
    }
}
