//! Makes the upstream call for a claimed request, so that it is executed at most once.
//!
//! The request is sent a second time only if the connection failed and the upstream provably did
//! not process it.

use std::{
    mem,
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use http::{
    Method, Request, Response, StatusCode, Version, header::CONTENT_LENGTH, request, response,
};
use http_body::Body as _;
use oncegate_core::idempotency::{NotStored, Policy, RouteName, UnknownReason};
use tokio::time::Instant;

use super::upstream_result::{NotSent, ReadEnd, UpstreamResult};
use crate::{
    failpoint::{self, Point},
    fault::Fault,
    proxy::{
        ConfigSnapshot, Proxy,
        access_log::CallLog,
        body::{self, ResponseBuffer},
        error::NoAnswer,
        passthrough::failure_phase,
        protect::claim::ClaimGuard,
        request::InboundHead,
    },
    runtime::shutdown::{Phase, Shutdown},
    telemetry::{log::with_sources, metrics::UpstreamPhase, otlp::UpstreamSpan},
    upstream::{
        Connection, ConnectionPurpose, Destination, Freshness, LastAddress, RequestBody, SendError,
        SendState, UpstreamBody, UpstreamPermit, WriteProgress,
        headers::{self, RequestKind},
    },
};

/// A response that is not complete this long after its head is *slow*.
const SLOW_AFTER: Duration = Duration::from_millis(100);

// These are the warnings of a failed call.
const NOT_SENT: &str = "upstream request failed before it was accepted";
const NO_ANSWER: &str =
    "outcome unknown: the request was sent to the upstream but no response arrived";

pub(super) struct UpstreamCall<'a> {
    pub(super) proxy: &'a Proxy,
    pub(super) config: &'a Arc<ConfigSnapshot>,
    pub(super) guard: &'a ClaimGuard,
    pub(super) outgoing: BufferedRequest,
    pub(super) destination: Destination,
    pub(super) last_address: &'a LastAddress,
    pub(super) log: CallLog,
    pub(super) route: &'a RouteName,
    pub(super) policy: &'a Policy,
    pub(super) span: UpstreamSpan,
    /// When to stop waiting for the response's head and body. It starts as `None`, and the first
    /// send sets it to `max_execution` from then.
    pub(super) execution_deadline: Option<Instant>,
}

#[must_use]
pub(super) struct CallEnd {
    pub(super) result: UpstreamResult,
    /// The `upstream.max_connections` permit, which `execute` can keep while it stores the outcome.
    /// It is `None` if the call got none, or gave it up to buffer a slow body.
    pub(super) permit: Option<UpstreamPermit>,
}

enum TryError {
    /// The connection failed, but the upstream provably did not process the request. Only this
    /// error leads to a second try.
    Retryable(Box<SendError>),
    /// The request was not sent for another reason.
    NotSent(NotSent),
    /// The request may have been executed.
    Lost(NoAnswer),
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
        let mut tried = self.try_once(&permit, Freshness::Recent, &mut notice).await;
        if let Err(TryError::Retryable(error)) = tried {
            debug_assert!(
                matches!(error.state, SendState::NeverWritten | SendState::Refused),
                "a request that may have reached the API must not be sent again"
            );

            // This is routine if an HTTP/2 server limits the number of requests per connection.
            tracing::debug!(
                record_id = %self.guard.claim().id, %error,
                "sending the request again on a new connection"
            );
            tried = self.try_once(&permit, Freshness::New, &mut notice).await;
        }

        let result = match tried {
            Ok(response) => return self.read_body(*response, permit).await,
            // The second try has failed like the first, and there is no third.
            Err(TryError::Retryable(error)) => {
                self.report_send_error(NOT_SENT, &error);
                UpstreamResult::NotSent(NotSent::Unreachable(error.logged_cause()))
            }
            Err(TryError::NotSent(reason)) => UpstreamResult::NotSent(reason),
            Err(TryError::Lost(lost)) => UpstreamResult::Lost(lost),
        };
        CallEnd {
            result,
            permit: Some(permit),
        }
    }

    async fn acquire_permit(&self) -> Result<UpstreamPermit, NotSent> {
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

    async fn try_once(
        &mut self,
        permit: &UpstreamPermit,
        freshness: Freshness,
        notice: &mut TimeoutNotice<impl FnOnce()>,
    ) -> Result<Box<Response<UpstreamBody>>, TryError> {
        let upstream = &self.config.upstream;
        let checkout = tokio::select! {
            biased;
            checkout = upstream.checkout_at(
                &self.destination, freshness, ConnectionPurpose::Protected, self.last_address,
            ) => checkout,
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
                self.log
                    .warn("failed to connect to the upstream", &with_sources(&error));
                return Err(TryError::NotSent(NotSent::Unreachable(
                    error.logged_cause(),
                )));
            }
        };

        // The biased `select!` above skips the shutdown check if a pooled connection was ready.
        if self.proxy.shutdown.phase() >= Phase::GraceExpired {
            return Err(TryError::NotSent(NotSent::Draining));
        }

        // This fails if the header map has no room for the added headers. That is rare, so
        // `NotSent` has no variant for it, and it is reported like a failed connect.
        let Some(request) = self.build_request() else {
            let cause = Fault::InvalidRequest.because("the request has too many headers");
            return Err(TryError::NotSent(NotSent::Unreachable(cause)));
        };

        // Once `dispatch` has succeeded, dropping the guard stores an unknown outcome instead of
        // releasing the claim. If this call then returns `NotSent`, `execute` still releases it.
        let is_lease_fresh = self.guard.dispatch();
        if !is_lease_fresh {
            return Err(TryError::NotSent(NotSent::StaleLease));
        }
        failpoint::hit(Point::Dispatch);

        tracing::debug!(
            record_id = %self.guard.claim().id, upstream = %connection.endpoint(),
            reused = connection.is_reused(), "sending the request"
        );
        self.send_and_wait(connection, request, notice).await
    }

    fn build_request(&mut self) -> Option<Box<Request<RequestBody>>> {
        let request = self.outgoing.build(self.proxy, self.config)?;
        let mut request = Box::new(request);

        headers::insert_record_id(request.headers_mut(), &self.guard.claim().id)?;
        self.span.inject_headers(request.headers_mut());
        Some(request)
    }

    async fn send_and_wait(
        &mut self,
        connection: Connection,
        request: Box<Request<RequestBody>>,
        notice: &mut TimeoutNotice<impl FnOnce()>,
    ) -> Result<Box<Response<UpstreamBody>>, TryError> {
        debug_assert!(
            self.guard.is_dispatched(),
            "a request may be sent only after its lease check"
        );

        let started = Instant::now();
        let response_deadline = started + self.policy.response_timeout;

        // A second try gets a new `response_timeout`, but does not extend `max_execution`.
        let max_execution = self.config.upstream.settings().max_execution;
        let execution_deadline = self.execution_deadline.unwrap_or(started + max_execution);
        self.execution_deadline = Some(execution_deadline);

        let write_progress = connection.progress();
        let endpoint = Arc::clone(connection.endpoint());

        // The end of this block drops the send future, which aborts a request that is unanswered.
        let wait_end = {
            let sending = pin!(connection.send(request));
            wait_for_head(
                sending,
                notice,
                response_deadline,
                execution_deadline,
                &self.proxy.shutdown,
            )
            .await
        };

        let upstream = &self.config.upstream;
        match wait_end {
            WaitEnd::Response(response) => {
                upstream.record_result(&endpoint, &self.destination, Ok(&*response));
                Ok(response)
            }
            WaitEnd::ConnectionError(error) => {
                upstream.record_result(&endpoint, &self.destination, Err(&*error));
                Err(self.classify_send_error(error))
            }
            WaitEnd::GaveUp(reason) => Err(self.classify_abort(reason, write_progress).await),
        }
    }

    fn classify_send_error(&self, error: Box<SendError>) -> TryError {
        match error.state {
            // No byte was written, or the upstream refused the HTTP/2 stream without processing it.
            // `run` reports this error only if no further try follows.
            SendState::NeverWritten | SendState::Refused => TryError::Retryable(error),
            // Some servers execute a request even if its head is incomplete.
            SendState::HeadIncomplete | SendState::ResponseLost => {
                self.report_send_error(NO_ANSWER, &error);
                TryError::Lost(NoAnswer {
                    reason: UnknownReason::ResponseLost,
                    cause: error.logged_cause(),
                })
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
            Some(progress) => Box::pin(progress.is_unwritten()).await,
            // HTTP/2 requests share a socket, so it is not known whether this one was written.
            None => false,
        };
        let is_shutdown = reason == UnknownReason::Shutdown;
        let cause = if is_shutdown {
            Fault::Interrupted.because("no response within `shutdown_grace`")
        } else {
            Fault::ApiSlow.because("no response within `max_execution`")
        };

        if !is_unwritten {
            self.count_failure(UpstreamPhase::Headers);
            self.log.warn(NO_ANSWER, cause.phrase);
            return TryError::Lost(NoAnswer { reason, cause });
        }

        if is_shutdown {
            TryError::NotSent(NotSent::Draining)
        } else {
            self.log.warn(NOT_SENT, cause.phrase);
            TryError::NotSent(NotSent::Unreachable(cause))
        }
    }

    pub(super) fn body_deadline(&self) -> Instant {
        // A response follows a send, which has set the deadline, so the fallback is not used.
        self.execution_deadline.unwrap_or_else(Instant::now)
    }

    fn report_send_error(&self, message: &str, error: &SendError) {
        self.count_failure(failure_phase(error.state));
        self.log.warn(message, &with_sources(error));
    }

    fn count_failure(&self, phase: UpstreamPhase) {
        self.proxy.metrics.upstream_failures.inc(phase);
    }

    /// Buffers the body of `response`. Returns the call's `upstream.max_connections` permit with
    /// the result, unless a slow body had to be buffered.
    async fn read_body(&self, response: Response<UpstreamBody>, permit: UpstreamPermit) -> CallEnd {
        failpoint::hit(Point::ResponseHead);

        let (head, body) = response.into_parts();
        let may_stream = self.may_stream(&head, &body);

        let mut buffer =
            ResponseBuffer::new(body, self.policy.max_response_body, &self.proxy.memory);
        let slow_at = Instant::now() + SLOW_AFTER;
        let early_end = self.read_until(&mut buffer, slow_at).await;

        let (end, permit) = match early_end {
            Some(end) => (end, Some(permit)),
            // The response is slow. It will be streamed, and `execute` may also record it.
            None if may_stream => (ReadEnd::Unfinished(NotStored::Streamed), Some(permit)),
            None => {
                // The response is slow but must not be streamed, so it is buffered until
                // `max_execution`. That may take long, so it stops counting against
                // `upstream.max_connections`. The body's connection has a clone of the permit, and
                // the place is free only when both are dropped.
                buffer.body = buffer.body.release_permit();
                drop(permit);

                // Many slow bodies can therefore be open at once. Reserving their memory before
                // they grow lets the memory budget reject new requests in time.
                buffer.reserve_for_slow_body();

                let deadline = self.body_deadline();
                let late_end = self.read_until(&mut buffer, deadline).await;
                (late_end.unwrap_or(ReadEnd::Broken), None)
            }
        };

        let result = UpstreamResult::new(head, buffer, end);
        CallEnd { result, permit }
    }

    /// Returns whether the client may receive the start of a slow response before it is stored.
    fn may_stream(&self, head: &response::Parts, body: &UpstreamBody) -> bool {
        let request = &self.outgoing.inbound.parts;

        // The head of a response without content is also its end, which must not be sent before it
        // is stored.
        let has_content = body.size_hint().exact() != Some(0)
            && head.status != StatusCode::NO_CONTENT
            && head.status != StatusCode::NOT_MODIFIED
            && request.method != Method::HEAD;

        // If a streamed response has to be aborted, the client must notice. On HTTP/1.0, a body of
        // unknown length ends with the connection (RFC 9112 §6.3), so an aborted one looks
        // complete. A TCP reset would not help: Unix sockets have none, and TLS libraries and port
        // forwarders hide it.
        let is_abort_detectable =
            request.version > Version::HTTP_10 || head.headers.contains_key(CONTENT_LENGTH);

        // If the route's `outcome` settings test the body, the outcome is known only at its end.
        // The client must not get the head before that.
        has_content && is_abort_detectable && !self.policy.outcome_reads_body()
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
}

/// The 504 that tells the client that `response_timeout` has passed. A request can be tried twice,
/// and both waits share one notice, so that the client gets it at most once.
enum TimeoutNotice<F> {
    /// Calling the function sends the 504.
    Unsent(F),
    Sent,
}

impl<F: FnOnce()> TimeoutNotice<F> {
    fn is_sent(&self) -> bool {
        match self {
            Self::Unsent(_) => false,
            Self::Sent => true,
        }
    }

    fn send(&mut self) {
        match mem::replace(self, Self::Sent) {
            Self::Unsent(send) => send(),
            Self::Sent => {}
        }
    }
}

#[must_use]
enum WaitEnd {
    Response(Box<Response<UpstreamBody>>),
    ConnectionError(Box<SendError>),
    /// `max_execution` or the shutdown grace period expired.
    GaveUp(UnknownReason),
}

/// Waits for the response head. At `response_deadline` the client gets `notice`, but the wait
/// continues until `execution_deadline`, so that a retry can get the response.
async fn wait_for_head(
    mut sending: Pin<&mut impl Future<Output = Result<Response<UpstreamBody>, SendError>>>,
    notice: &mut TimeoutNotice<impl FnOnce()>,
    response_deadline: Instant,
    execution_deadline: Instant,
    shutdown: &Shutdown,
) -> WaitEnd {
    // One timer serves both deadlines, since nearly all responses arrive before either.
    let first_deadline = if notice.is_sent() {
        execution_deadline
    } else {
        response_deadline.min(execution_deadline)
    };
    let mut timer = pin!(tokio::time::sleep_until(first_deadline));
    let mut grace_expired = pin!(shutdown.reached(Phase::GraceExpired));

    loop {
        // A response that has arrived takes priority over timeouts and shutdown.
        tokio::select! {
            biased;
            result = &mut sending => {
                return match result {
                    Ok(response) => WaitEnd::Response(Box::new(response)),
                    Err(error) => WaitEnd::ConnectionError(Box::new(error)),
                };
            }
            () = &mut grace_expired => return WaitEnd::GaveUp(UnknownReason::Shutdown),
            () = &mut timer => {}
        }

        // The timer has fired. If the notice is already sent, it fired for `execution_deadline`.
        let is_execution_over = notice.is_sent() || Instant::now() >= execution_deadline;
        if is_execution_over {
            return WaitEnd::GaveUp(UnknownReason::UpstreamTimeout);
        }

        notice.send();
        timer.as_mut().reset(execution_deadline);
    }
}

/// The text that adds a stamp to a request body.
pub(super) struct StampText {
    pub(super) text: String,
    /// Where to insert the text, in bytes before the end of the body.
    pub(super) from_end: usize,
}

/// A complete request that can be rebuilt if the upstream provably did not process the first try.
pub(super) struct BufferedRequest {
    /// The head as rewritten for the upstream. The first try takes it, which saves a copy.
    prepared_head: Option<Box<request::Parts>>,
    /// The head as the client sent it. A second try rewrites it again.
    inbound: Arc<InboundHead>,
    body: Bytes,
    stamp: Option<StampText>,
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
            prepared_head: Some(Box::new(head)),
            inbound: Arc::clone(inbound),
            body: body.clone(),
            stamp,
        }
    }

    /// Returns the request for the next try, or `None` if its head cannot be rewritten.
    fn build(
        &mut self,
        proxy: &Proxy,
        config: &Arc<ConfigSnapshot>,
    ) -> Option<Request<RequestBody>> {
        let head = match self.prepared_head.take() {
            Some(head) => *head,
            None => self
                .inbound
                .outbound_head(proxy, config, RequestKind::Protected)
                .ok()?,
        };

        let body = match &self.stamp {
            None => body::full(self.body.clone()),
            Some(stamp) => {
                let position = self.body.len().saturating_sub(stamp.from_end);
                let mut after = self.body.clone();
                let before = after.split_to(position);
                body::concatenated([before, stamp.text.clone().into(), after])
            }
        };

        Some(Request::from_parts(head, body))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use http::{HeaderName, HeaderValue};
    use http_body_util::BodyExt;
    use oncegate_core::idempotency::{Expect, samples};
    use tokio::{io::AsyncReadExt, net::UnixStream};

    use super::*;
    use crate::proxy::{
        protect::{claim::tests::registered, inflight::ClaimKind},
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
            destination: Destination::Any,
            last_address: &context.last_address,
            log: CallLog::default(),
            route: &route.name,
            policy: &route.policy,
            span: UpstreamSpan::default(),
            execution_deadline: None,
        }
    }

    /// Takes the steps of a try that precede [`UpstreamCall::send_and_wait`].
    async fn dispatch(call: &mut UpstreamCall<'_>) -> (Connection, Box<Request<RequestBody>>) {
        let upstream = &call.config.upstream;
        let checkout = upstream.checkout(Freshness::New, ConnectionPurpose::Protected);
        let connection = checkout.await.unwrap();

        let request = call.build_request().unwrap();
        assert!(call.guard.dispatch());
        (connection, request)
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
            UpstreamResult::Lost(NoAnswer {
                reason: UnknownReason::Shutdown,
                ..
            })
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

        let (connection, request) = dispatch(&mut call).await;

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
        // the head, and adds `CDN-Loop` too.
        for prepared_head in [Some(Box::new(full.clone())), None] {
            let fixture = Fixture::new(full.clone()).await;
            let guard = registered(&fixture).await;
            let mut call = call(&fixture, &guard, Vec::new());
            call.outgoing.prepared_head = prepared_head;

            let result = call.run(|| {}).await.result;

            assert!(matches!(
                result,
                UpstreamResult::NotSent(NotSent::Unreachable(_))
            ));
            assert_nothing_was_sent(&fixture).await;
        }
    }

    #[tokio::test]
    async fn request_is_not_sent_if_half_the_lease_passes_while_it_connects() {
        // These are the first try and the second.
        for freshness in [Freshness::Recent, Freshness::New] {
            let fixture = Fixture::new(head()).await;
            let mut claim = samples::claim(1, &fixture.route().policy);
            claim.request.lease = Duration::from_millis(200);

            let mut guard = ClaimGuard::new(&fixture.context, fixture.route(), claim);
            guard.write(Expect::Absent).await.unwrap();
            assert!(guard.register(ClaimKind::New));

            let mut call = call(&fixture, &guard, Vec::new());
            let permit = call.acquire_permit().await.unwrap();
            let mut notice = TimeoutNotice::Unsent(|| {});
            let mut trying = Box::pin(call.try_once(&permit, freshness, &mut notice));
            assert!(trying.as_mut().now_or_never().is_none());

            // A lease uses the real clock.
            std::thread::sleep(guard.claim().lease / 2);
            let (tried, ()) = tokio::join!(trying, assert_nothing_was_sent(&fixture));
            assert!(matches!(tried, Err(TryError::NotSent(NotSent::StaleLease))));
        }
    }

    #[tokio::test]
    async fn request_whose_connection_closed_before_the_first_write_may_be_sent_again() {
        let fixture = Fixture::new(head()).await;
        let guard = registered(&fixture).await;
        let mut call = call(&fixture, &guard, Vec::new());

        let (connection, request) = dispatch(&mut call).await;

        // After this, a write to the Unix socket fails at once.
        let peer = accept(&fixture).await.into_std().unwrap();
        peer.shutdown(std::net::Shutdown::Both).unwrap();

        let mut notice = TimeoutNotice::Unsent(|| {});
        let tried = call.send_and_wait(connection, request, &mut notice).await;
        assert!(matches!(tried, Err(TryError::Retryable(_))));
    }

    /// A probe would not find an operation that was sent without its stamp.
    #[tokio::test]
    async fn both_tries_carry_the_stamp() {
        let fixture = Fixture::new(head()).await;
        let context = &fixture.context;
        let stamp = StampText {
            text: "stamp".to_owned(),
            from_end: 1,
        };
        let mut outgoing =
            BufferedRequest::new(head(), &context.inbound, &"{}".into(), Some(stamp));

        for _ in 0..2 {
            let request = outgoing.build(&context.proxy, &context.config).unwrap();
            let body = request.into_body().collect().await.unwrap();
            assert_eq!(body.to_bytes(), "{stamp}");
        }
    }
}
