//! Executes a claimed request: calls the upstream, stores the outcome, then replies to the client.
//!
//! Each execution runs in its own task. A client disconnect, response timeout or reload therefore
//! cannot cancel it between sending the request and storing the outcome.
//!
//! The response reaches the client in one of three ways:
//!
//! - Normally it is buffered, stored, and then sent.
//! - It is *slow* if its body is incomplete 100 ms after its head. `recording` then sends it while
//!   it is being buffered, and only its end waits for the store.
//! - If it cannot be buffered, for example because it is too large, the outcome is stored without a
//!   body. `streaming` then forwards the body.

mod classifier;
mod outcome;
mod recipient;
mod recording;
mod streaming;
mod upstream_call;
mod upstream_result;

use std::{pin::pin, sync::Arc, time::Duration};

use http::StatusCode;
use http_body::Body as _;
use oncegate_core::{
    idempotency::{
        CancelHeader, Claim, Disposition, NotStored, RecordId, UnknownReason, effect::Effect,
        policy::response_conditions::ReleaseCause,
    },
    routes::Route,
};
use tokio::{sync::oneshot, time::Instant};

use self::{
    classifier::Classified,
    outcome::RequestHashes,
    recipient::{ClientAnswer, Recipient},
    upstream_call::{BufferedRequest, CallEnd, StampText, UpstreamCall},
    upstream_result::{NotSent, UpstreamResult},
};
use super::{
    claim::ClaimGuard,
    operation::Operation,
    probe::{self, release_verification::ReleaseVerification},
};
use crate::{
    answer::IdempotencyStatus,
    failpoint::{self, Point},
    fault::Fault,
    proxy::{
        ConfigSnapshot, Proxy,
        access_log::{AccessLog, CallLog, Timings},
        error::{NoAnswer, ProxyError},
        limits::{self, RoutePermit},
        observe::ObservedRequest,
        reply::{Reply, Trailers},
        request::{InboundHead, client::HalfCloseGrace, key_forwarding},
    },
    telemetry::{
        metrics::{self, RouteEvent, RouteMetrics},
        otlp::SpanParent,
    },
    upstream::{
        Destination, LastAddress, Trial, TrialResult, UpstreamPermit, headers::RequestKind,
    },
};

#[must_use]
pub(super) enum Executed {
    /// The upstream's response, whose body may still be streaming.
    Reply(Box<Reply>),
    /// The request was not sent, because less than half of the claim's lease remained. The claim
    /// was released, and the request can start over.
    StaleLease,
    /// The same, because no address of its restricted destination accepted it.
    NotAccepted,
}

/// Counts an execution towards `max_executions` and the gauge of running executions until dropped.
#[must_use]
struct RunningGuard {
    _permit: Option<RoutePermit>,
    _gauge: metrics::GaugeGuard,
}

struct FinishedCall {
    result: UpstreamResult,
    /// How long the call took, without the time spent on recording a slow response.
    upstream_time: Duration,
    /// Counts the call towards `upstream.max_connections`. This is `None` if the call got no
    /// permit, or gave it up to read a slow response.
    upstream_permit: Option<UpstreamPermit>,
}

/// Spawns the execution task and waits for its reply. Dropping this future does not cancel the
/// task.
pub(super) async fn execute(
    operation: &Operation<'_>,
    guard: Box<ClaimGuard>,
    destination: Destination,
    trial: Option<Box<Trial>>,
    access: &mut AccessLog,
) -> Result<Executed, ProxyError> {
    let context = operation.context;
    debug_assert!(
        context.cancel == CancelHeader::Absent,
        "a cancellation must never be sent"
    );

    let stamp = stamp_text(operation, guard.claim());
    let request = match context.outbound_head(RequestKind::Protected) {
        Ok(head) => BufferedRequest::new(head, &context.inbound, &operation.body, stamp),
        Err(error) => {
            Box::pin(guard.release()).await;
            return Err(error.into());
        }
    };

    let execution = Execution::new(operation, guard.claim(), destination, trial, access);
    let release_verification = ReleaseVerification::prepare(operation, guard.claim());
    let (sender, receiver) = oneshot::channel();

    // The future is boxed because spawning moves it several times.
    let task = Box::pin(execution.run(guard, request, release_verification, sender));
    context.proxy.outcome_tasks.spawn(task);

    // The channel closes if the task panics. The guard then cleans up the record.
    let Ok(ClientAnswer { result, timings }) = receiver.await else {
        return Err(ProxyError::NoResponse(NoAnswer {
            reason: UnknownReason::InternalError,
            cause: Fault::Interrupted.because("the execution's task panicked"),
        }));
    };
    access.timings.upstream += timings.upstream;
    access.timings.store += timings.store;

    let mut reply = match result? {
        Executed::Reply(reply) => reply,
        unsent @ (Executed::StaleLease | Executed::NotAccepted) => return Ok(unsent),
    };

    access.explain_refusal(&context.inbound, reply.response.status());
    key_forwarding::warn_about_resending_proxy(operation.route, reply.response.headers());

    // A body of unknown length may still be arriving, so it is aborted if the client disconnects.
    // A client that has closed only its sending side may still be reading. For it, the body is
    // aborted only after `response_timeout` without a frame, because a retry may not get a replay.
    let body = reply.response.body_mut();
    if body.size_hint().exact().is_none() {
        let stream = std::mem::take(body);
        *body = context.abort_on_disconnect(stream, HalfCloseGrace::ResponseTimeout);
    }

    Ok(Executed::Reply(reply))
}

/// Returns the text that adds the stamp to the request. Counts a request that is sent without a
/// stamp although its route has one.
fn stamp_text(operation: &Operation<'_>, claim: &Claim) -> Option<StampText> {
    // `insertion` says where the stamp goes in this request's body. The stamp itself comes from the
    // claim, because a takeover must send the stamp of the first attempt.
    if let Some(insertion) = &operation.stamp_insertion
        && let Some(details) = &claim.details
        && let Some(stamp) = details.stamp
    {
        return Some(StampText {
            text: insertion.text(stamp),
            from_end: insertion.from_end,
        });
    }

    if operation.route.policy.stamp.is_some() {
        operation.metrics().record(RouteEvent::Unstamped);
    }
    None
}

/// The task's own copy of the request data, because the task can outlive the [`Operation`].
struct Execution {
    proxy: Arc<Proxy>,
    config: Arc<ConfigSnapshot>,
    route: Arc<Route>,
    record_id: RecordId,
    inbound: Arc<InboundHead>,
    addressing: Addressing,
    hashes: RequestHashes,
    trailer_handling: Trailers,
    telemetry: Telemetry,
    /// Set if the route's probe is due for a verification, which tests that it finds this
    /// operation. Sending starts the verification, and dropping the sender cancels it.
    verification: Option<oneshot::Sender<()>>,
}

/// Which address of the upstream gets the request.
struct Addressing {
    destination: Destination,
    /// Set if the request tests an address that is considered down.
    trial: Option<Box<Trial>>,
    last_address: LastAddress,
}

/// What an execution needs to appear in the log, its trace and the report.
struct Telemetry {
    log: CallLog,
    parent_span: SpanParent,
    observed: ObservedRequest,
}

impl Execution {
    fn new(
        operation: &Operation<'_>,
        claim: &Claim,
        destination: Destination,
        trial: Option<Box<Trial>>,
        access: &AccessLog,
    ) -> Self {
        let context = operation.context;

        Self {
            proxy: Arc::clone(&context.proxy),
            config: Arc::clone(&context.config),
            route: Arc::clone(operation.route),
            record_id: claim.id,
            inbound: Arc::clone(&context.inbound),
            addressing: Addressing {
                destination,
                trial,
                last_address: context.last_address.clone(),
            },
            hashes: RequestHashes {
                body: operation.body_hash.clone(),
                echo: operation.echo_hash(),
            },
            trailer_handling: operation.trailer_handling(),
            telemetry: Telemetry {
                log: access.call_log(),
                parent_span: access.span.as_parent(),
                observed: context.proxy.observations.prepare(
                    operation.route,
                    operation.request.key,
                    &operation.claim_request,
                    operation.request.caller.is_verified(),
                ),
            },
            verification: probe::verification::prepare(operation, claim),
        }
    }

    /// Calls the upstream, stores the outcome, and then answers the client through `sender`.
    ///
    /// If the response releases the claim, `release_verification` probes for the operation, to test
    /// that it really was not executed.
    async fn run(
        mut self,
        mut guard: Box<ClaimGuard>,
        request: BufferedRequest,
        mut release_verification: Option<ReleaseVerification>,
        sender: oneshot::Sender<ClientAnswer>,
    ) {
        let running = RunningGuard {
            _gauge: metrics::GaugeGuard::increment(&self.metrics().executing),
            _permit: guard.take_permit(),
        };
        let mut recipient = Recipient::Waiting(sender);

        // The classification may wait for a thread, so the lease is renewed during it too.
        let (call, classified) = {
            let work = pin!(async {
                let call = self
                    .call_upstream(&guard, request, &mut recipient, &mut release_verification)
                    .await;

                let needs_cause = release_verification.is_some();
                let classified = self.classify(&call.result, needs_cause).await;
                (call, classified)
            });
            guard.renew_during(work).await
        };
        failpoint::hit(Point::ResponseRead);

        let FinishedCall {
            result,
            upstream_time,
            upstream_permit,
        } = call;
        let Classified {
            mut disposition,
            effect,
            release_cause,
        } = classified;
        let release = release_verification.zip(release_cause);
        self.start_verification(&result, &disposition, effect, release);
        self.warn_of_unmarked_503(&result, &disposition);
        self.count_response(&result, &disposition);
        self.omit_response_if_short_of_space(&mut disposition);
        self.log_classification(&result, &disposition);
        debug_assert!(
            !matches!(recipient, Recipient::AwaitingTail { .. })
                || matches!(disposition, Disposition::Complete(_)),
            "a response that was marked `executed` early must complete its claim"
        );

        let (if_stored, if_not_stored) = match disposition {
            Disposition::Complete(_) => {
                (IdempotencyStatus::Executed, IdempotencyStatus::Unrecorded)
            }
            Disposition::Release => (IdempotencyStatus::Released, IdempotencyStatus::Unrecorded),
            Disposition::Unknown { .. } => (IdempotencyStatus::Unknown, IdempotencyStatus::Unknown),
        };

        let write_started = Instant::now();
        let response_memory = result.reservation();
        let is_stored = guard.finish(disposition, response_memory).await;
        let status = if is_stored { if_stored } else { if_not_stored };

        // The permit was held until now, so that responses cannot pile up in memory when the store
        // is slower than the upstream.
        drop(upstream_permit);
        self.finish_trial(&result, status);

        self.telemetry
            .parent_span
            .record_step("finish", write_started, status.as_str());

        self.proxy.observations.record_execution(
            &self.config,
            &self.route,
            &self.telemetry.observed,
            effect,
        );

        let timings = Timings {
            upstream: upstream_time,
            store: write_started.elapsed(),
            ..Timings::default()
        };
        self.respond(recipient, result, status, timings, running);
    }

    fn finish_trial(&mut self, result: &UpstreamResult, status: IdempotencyStatus) {
        let Some(trial) = self.addressing.trial.take() else {
            return;
        };

        let trial_result = match result {
            UpstreamResult::NotSent(
                NotSent::Overloaded | NotSent::StaleLease | NotSent::Draining,
            ) => TrialResult::Unused,
            UpstreamResult::NotSent(NotSent::Unreachable(_))
            | UpstreamResult::Lost(_)
            | UpstreamResult::Truncated { .. } => TrialResult::Failed,
            UpstreamResult::Complete { head, .. } | UpstreamResult::Streaming { head, .. } => {
                let is_success = head.status.is_success() || head.status.is_redirection();
                if status == IdempotencyStatus::Released {
                    trial.result_of_release(head.status)
                } else if status == IdempotencyStatus::Executed && is_success {
                    TrialResult::Succeeded
                } else {
                    TrialResult::Failed
                }
            }
        };
        trial.finish(trial_result);
    }

    fn metrics(&self) -> &RouteMetrics {
        self.config.route_metrics(&self.route)
    }

    /// Sends the request and waits for the response.
    ///
    /// If `response_timeout` passes first, this sends the client a 504 and keeps waiting. If the
    /// response is slow and its head completes the claim, this also records it for replay while
    /// sending it to the client, and sets `release_verification` to `None`.
    async fn call_upstream(
        &self,
        guard: &ClaimGuard,
        outgoing: BufferedRequest,
        recipient: &mut Recipient,
        release_verification: &mut Option<ReleaseVerification>,
    ) -> FinishedCall {
        let started = Instant::now();
        let method = &self.inbound.parts.method;
        let address = || self.config.upstream.settings().address();
        let mut call = UpstreamCall {
            proxy: &self.proxy,
            config: &self.config,
            guard,
            outgoing,
            destination: self.addressing.destination.clone(),
            last_address: &self.addressing.last_address,
            log: self.telemetry.log.clone(),
            route: &self.route.name,
            policy: &self.route.policy,
            span: self.telemetry.parent_span.start_upstream(method, address),
            execution_deadline: None,
        };

        let on_timeout = || {
            recipient.answer_early(self, Err(ProxyError::StillRunning), started.elapsed());
        };
        let CallEnd { result, permit } = call.run(on_timeout).await;
        let upstream_time = started.elapsed();

        result.record_on_span(&mut call.span);
        self.record_upstream_metrics(&result, upstream_time);

        match result {
            // The reason `Streamed` means that the response is slow. Recording sends its head to
            // the client before the outcome is stored. A release or an unknown outcome must be
            // stored first, because the client may retry as soon as it has the head.
            UpstreamResult::Streaming {
                head,
                buffer,
                reason: NotStored::Streamed,
            } if self.slow_response_completes_claim(&head) => {
                let deadline = call.body_deadline();

                // Recording can take long, so the upstream permit and the request's body are freed
                // first. Both `call` and `release_verification` hold that body. The latter is not
                // needed, because this response does not release the claim.
                drop(call);
                drop(permit);
                *release_verification = None;

                let recording =
                    recording::record(self, head, buffer, deadline, recipient, upstream_time);
                FinishedCall {
                    // Boxing keeps this rare path out of the future of every execution.
                    result: Box::pin(recording).await,
                    upstream_time,
                    upstream_permit: None,
                }
            }
            UpstreamResult::NotSent(_)
            | UpstreamResult::Lost(_)
            | UpstreamResult::Complete { .. }
            | UpstreamResult::Streaming { .. }
            | UpstreamResult::Truncated { .. } => FinishedCall {
                result,
                upstream_time,
                upstream_permit: permit,
            },
        }
    }

    /// Runs the route's probe, which must find the operation after a success, and must not after
    /// a release.
    fn start_verification(
        &mut self,
        result: &UpstreamResult,
        disposition: &Disposition,
        effect: Effect,
        release: Option<(ReleaseVerification, ReleaseCause)>,
    ) {
        let verification = self.verification.take();
        let Some(head) = result.head() else {
            return;
        };

        match disposition {
            Disposition::Complete(_) => {
                // The probe must find the operation only if it has certainly happened. After a 202
                // it may still be pending.
                let has_happened =
                    effect == Effect::Succeeded && head.status != StatusCode::ACCEPTED;
                if has_happened && let Some(verification) = verification {
                    // Sending fails only if the verification's task has already ended.
                    let _ = verification.send(());
                }
            }
            Disposition::Release => {
                if let Some((verification, cause)) = release {
                    verification.start(cause);
                }
            }
            Disposition::Unknown { .. } => {}
        }
    }

    /// Counts the upstream's response, whether or not a client still waits for it. This does not
    /// depend on the first write, because a write that fails is retried in the background.
    fn count_response(&self, result: &UpstreamResult, disposition: &Disposition) {
        let Some(head) = result.head() else {
            return;
        };

        let observations = self.config.observations(&self.route);
        match disposition {
            Disposition::Complete(_) if head.status.is_server_error() => {
                self.metrics().record(RouteEvent::StoredServerError);
            }
            Disposition::Complete(_) => observations.record_executed(),
            Disposition::Release => observations.record_released(),
            // The claim counts its unknown outcome, which can also arise without a response.
            Disposition::Unknown { .. } => {}
        }
    }

    fn omit_response_if_short_of_space(&self, disposition: &mut Disposition) {
        let proxy = &self.proxy;

        let is_omitted =
            limits::omit_response(&proxy.store, &self.config.routes, &self.route, disposition);
        if is_omitted {
            let limit = metrics::Limit::StoredResponse;
            proxy.metrics.limits_reached.inc(limit);
        }
    }

    fn record_upstream_metrics(&self, result: &UpstreamResult, elapsed: Duration) {
        let status = match result {
            UpstreamResult::NotSent(_) => return,
            UpstreamResult::Lost(_) => None,
            UpstreamResult::Complete { head, .. }
            | UpstreamResult::Streaming { head, .. }
            | UpstreamResult::Truncated { head, .. } => Some(head.status),
        };

        self.metrics().upstream.get(status.into()).observe(elapsed);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http::header::SET_COOKIE;
    use http_body_util::BodyExt;
    use oncegate_core::idempotency::{State, StoredBody, StoredResponse};
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::UnixStream,
    };

    use super::*;
    use crate::{
        proxy::{
            body::Body,
            matching::OUTCOME_MATCH_PERMITS,
            protect::{
                claim::tests::{lose_record, registered, stored_state, unreachable},
                operation::tests::operation,
            },
            samples::{Fixture, Options, head},
        },
        runtime::shutdown::Phase,
        upstream::HttpVersion,
    };

    async fn claim_and_execute(fixture: &Fixture) -> Result<Executed, ProxyError> {
        let guard = Box::new(registered(fixture).await);
        let access = &mut AccessLog::default();
        execute(&operation(fixture), guard, Destination::Any, None, access).await
    }

    /// Executes a request whose chunked response pauses after its head and one chunk. Returns the
    /// client's body, and the upstream's end of the connection.
    async fn begin_slow_response(fixture: &Fixture, header: &str) -> (Body, UnixStream) {
        let upstream = async {
            let (mut peer, _) = fixture.upstream.accept().await.unwrap();
            peer.read_u8().await.unwrap();

            let start = format!(
                "HTTP/1.1 201 Created\r\n{header}\r\nTransfer-Encoding: chunked\r\n\r\n\
                 5\r\nfirst\r\n"
            );
            peer.write_all(start.as_bytes()).await.unwrap();
            peer
        };

        let (executed, peer) = tokio::join!(claim_and_execute(fixture), upstream);
        let Ok(Executed::Reply(reply)) = executed else {
            panic!("the client should get the response's head");
        };
        (reply.response.into_body(), peer)
    }

    async fn stored_response(fixture: &Fixture) -> StoredResponse {
        fixture.wait_for_outcome_tasks().await;

        let Some(State::Completed(response)) = stored_state(fixture).await else {
            panic!("the record should be completed");
        };
        response
    }

    #[tokio::test]
    async fn call_without_a_recipient_continues_after_the_response_timeout() {
        let fixture = Fixture::new(head()).await;
        let context = &fixture.context;
        let guard = registered(&fixture).await;

        let mut route = Route::clone(fixture.route());
        route.policy.response_timeout = Duration::ZERO;
        let execution = Execution {
            proxy: Arc::clone(&context.proxy),
            config: Arc::clone(&context.config),
            route: Arc::new(route),
            record_id: guard.claim().id,
            inbound: Arc::clone(&context.inbound),
            addressing: Addressing {
                destination: Destination::Any,
                trial: None,
                last_address: LastAddress::default(),
            },
            hashes: RequestHashes {
                body: None,
                echo: None,
            },
            trailer_handling: Trailers::Omit,
            telemetry: Telemetry {
                log: CallLog::default(),
                parent_span: SpanParent::default(),
                observed: ObservedRequest::default(),
            },
            verification: None,
        };

        let request = BufferedRequest::new(head(), &context.inbound, &Bytes::new(), None);
        let mut recipient = Recipient::Answered;
        let mut release_verification = None;

        // The upstream never responds. Once it has the request, the clock is paused, which makes
        // tokio skip ahead to each timeout.
        let silent_upstream = async {
            let (peer, _) = fixture.upstream.accept().await.unwrap();
            peer.readable().await.unwrap();
            tokio::time::pause();
            peer
        };
        let call =
            execution.call_upstream(&guard, request, &mut recipient, &mut release_verification);
        let (finished, _peer) = tokio::join!(call, silent_upstream);

        assert!(matches!(
            finished.result,
            UpstreamResult::Lost(NoAnswer {
                reason: UnknownReason::UpstreamTimeout,
                ..
            })
        ));
        let max_execution = context.config.upstream.settings().max_execution;
        assert!(finished.upstream_time >= max_execution);
    }

    #[tokio::test]
    async fn aborted_http2_request_has_an_unknown_outcome() {
        for reason in [UnknownReason::Shutdown, UnknownReason::UpstreamTimeout] {
            let options = Options {
                upstream_http: Some(HttpVersion::Http2),
                ..Options::default()
            };
            let fixture = Fixture::with_options(head(), options).await;
            let context = &fixture.context;

            let silent_upstream = async {
                let (peer, _) = fixture.upstream.accept().await.unwrap();
                let mut connection = h2::server::handshake(peer).await.unwrap();
                let stream = connection.accept().await.unwrap().unwrap();

                if reason == UnknownReason::Shutdown {
                    context.proxy.shutdown.advance(Phase::GraceExpired);
                } else {
                    tokio::time::pause();
                    tokio::time::advance(context.config.upstream.settings().max_execution).await;
                }
                (connection, stream)
            };
            let _open = tokio::join!(claim_and_execute(&fixture), silent_upstream);

            let unknown = State::Unknown {
                reason,
                response: None,
            };
            assert_eq!(stored_state(&fixture).await, Some(unknown));
        }
    }

    #[tokio::test]
    async fn response_that_waits_for_a_thread_keeps_its_claim_through_a_disconnect_and_a_drain() {
        let fixture = Fixture::new(head()).await;
        let mut route = Route::clone(fixture.route());
        route.policy.release_if = vec!["body~=busy.{500}.*".parse().unwrap()];
        let route = Arc::new(route);

        let all = u32::try_from(OUTCOME_MATCH_PERMITS.available_permits()).unwrap();
        let busy_threads = OUTCOME_MATCH_PERMITS.acquire_many(all).await.unwrap();

        let client = async {
            let guard = Box::new(registered(&fixture).await);
            let mut operation = operation(&fixture);
            operation.route = &route;
            execute(
                &operation,
                guard,
                Destination::Any,
                None,
                &mut AccessLog::default(),
            )
            .await
        };
        let upstream = async {
            let (mut peer, _) = fixture.upstream.accept().await.unwrap();
            peer.read_u8().await.unwrap();

            let response = format!(
                "HTTP/1.1 200 OK\r\nContent-Length: 1000\r\n\r\n{:.<1000}",
                "busy"
            );
            peer.write_all(response.as_bytes()).await.unwrap();
            peer.read_to_end(&mut Vec::new()).await.unwrap();
        };
        tokio::select! {
            _ = client => panic!("the response should wait for a thread"),
            () = upstream => {}
        }
        fixture.context.proxy.shutdown.advance(Phase::Draining);

        // Only a renewal can recreate the record, and the wait outlasts every timeout.
        tokio::time::pause();
        tokio::time::sleep(2 * fixture.context.config.upstream.settings().max_execution).await;
        lose_record(&fixture).await;
        tokio::time::sleep(route.policy.lease).await;
        assert_eq!(stored_state(&fixture).await, Some(State::Claimed));

        drop(busy_threads);
        fixture.wait_for_outcome_tasks().await;
        assert_eq!(stored_state(&fixture).await, None);
    }

    #[tokio::test]
    async fn length_and_hop_by_hop_headers_are_not_stored() {
        let fixture = Fixture::new(head()).await;
        let upstream = async {
            let (mut peer, _) = fixture.upstream.accept().await.unwrap();
            peer.read_u8().await.unwrap();

            let response = b"HTTP/1.1 201 Created\r\nContent-Length: 2\r\n\
                Keep-Alive: timeout=5\r\nX-Sum: 5\r\n\r\nok";
            peer.write_all(response).await.unwrap();
            peer
        };
        let _open = tokio::join!(claim_and_execute(&fixture), upstream);

        let StoredResponse { headers, .. } = stored_response(&fixture).await;
        let names: Vec<_> = headers.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(names, ["x-sum"]);
    }

    #[tokio::test]
    async fn cookies_are_stored_neither_as_headers_nor_as_trailers() {
        let fixture = Fixture::new(head()).await;
        let (_body, mut peer) = begin_slow_response(&fixture, "Set-Cookie: session=1").await;

        let end = b"0\r\nSet-Cookie: session=2\r\nX-Sum: 5\r\n\r\n";
        peer.write_all(end).await.unwrap();

        let StoredResponse { headers, body, .. } = stored_response(&fixture).await;
        assert!(headers.iter().all(|(name, _)| name != SET_COOKIE));

        let StoredBody::Full { trailers, .. } = body else {
            panic!("the body should be stored");
        };
        let names: Vec<_> = trailers.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(names, ["x-sum"]);
    }

    #[tokio::test]
    async fn abandoned_response_that_outlasts_max_execution_is_not_replayed() {
        let fixture = Fixture::new(head()).await;
        let (body, _peer) = begin_slow_response(&fixture, "Content-Type: text/plain").await;

        drop(body);
        tokio::time::pause();

        let stored = stored_response(&fixture).await;
        assert_eq!(stored.body, StoredBody::NotStored(NotStored::Broken));
    }

    /// No retry can get such a response, so its client has the only copy.
    #[tokio::test]
    async fn response_that_is_too_large_to_store_is_delivered_while_the_store_is_down() {
        let (fixture, faults) = Fixture::with_store_faults().await;
        let (body, mut peer) = begin_slow_response(&fixture, "Content-Type: text/plain").await;
        faults.lock().write_error = Some(unreachable);

        let limit = usize::try_from(fixture.route().policy.max_response_body).unwrap();
        let rest = format!("{limit:x}\r\n{}\r\n0\r\n\r\n", "x".repeat(limit));
        let (_, received) = tokio::join!(peer.write_all(rest.as_bytes()), body.collect());

        assert_eq!(received.unwrap().to_bytes().len(), "first".len() + limit);
    }
}
