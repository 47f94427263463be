//! Executes a claimed request: calls the upstream, stores the outcome, then replies to the client.
//!
//! Each execution runs in its own task. A client disconnect, response timeout or reload therefore cannot cancel it
//! between sending the request and storing the outcome.

pub(super) mod upstream_call;

use std::{panic::AssertUnwindSafe, pin::pin, sync::Arc, time::Duration};

use futures_util::FutureExt;
use http::{HeaderValue, Method, header};
use tokio::{sync::oneshot, time::Instant};

use self::upstream_call::{BufferedRequest, NotSent, UpstreamCall, UpstreamResult};
use super::{
    ConfigSnapshot, Proxy,
    access_log::Timings,
    acquire::HeldClaim,
    body::{Body, GuardedBody, Reservation},
    claim::{self, lease::Lease, persist},
    error::Problem,
    inflight::ClaimKind,
    limits::ExecutionPermit,
    response::{self, IdempotencyStatus, streaming::StreamingBody},
};
use crate::{
    failpoint::{self, Point},
    idempotency::{
        Expect, NotStored, Outcome, Settlement, StoredBody, StoredResponse, SwapResult, UnknownReason, Write, decide,
        rejection::retry_after,
        response::{is_replayable, replayable_headers, set_trace_link},
    },
    routes::Route,
    runtime::{boot_time::BootTime, boxed::boxed},
    store::retry::{RetriedSwap, swap_with_retry},
    telemetry::{
        metrics::{GaugeGuard, RouteMetrics},
        otlp::SpanParent,
    },
};

/// The state owned by an execution task.
pub(super) struct Execution {
    pub(super) proxy: Arc<Proxy>,
    pub(super) config: Arc<ConfigSnapshot>,
    pub(super) route: Arc<Route>,
    pub(super) route_metrics: Arc<RouteMetrics>,
    pub(super) held: Box<HeldClaim>,
    pub(super) parent_span: SpanParent,
    /// Whether the client sent `TE: trailers`.
    pub(super) wants_trailers: bool,
    pub(super) method: Method,
    pub(super) permit: Option<ExecutionPermit>,
}

/// Counts an execution towards `max_executions` and the running-executions gauge until dropped.
pub(super) type RunningGuard = (Option<ExecutionPermit>, GaugeGuard);

/// The message from an execution task to the request handler.
pub(super) enum ExecutionReply {
    /// The upstream's response, whose body may still be streaming.
    Response(Box<http::Response<Body>>, IdempotencyStatus),
    Problem(Box<Problem>),
    /// The lease was too old to send under. The claim was released and can be attempted again.
    StaleLease,
    /// No upstream connection slot was available. The claim was released.
    Overloaded,
    /// The proxy is shutting down. The claim was released.
    Draining,
}

/// Sends the first reply, with its timings, to the request handler. Later replies are discarded.
struct ReplySender {
    sender: Option<oneshot::Sender<(ExecutionReply, Timings)>>,
    started: Instant,
    /// `None` until the outcome write has been attempted.
    timings: Option<Timings>,
}

impl ReplySender {
    fn send(&mut self, reply: ExecutionReply) {
        if let Some(sender) = self.sender.take() {
            let so_far = || Timings { upstream: self.started.elapsed(), ..Timings::default() };
            // The execution continues even if the client has disconnected.
            let _ = sender.send((reply, self.timings.unwrap_or_else(so_far)));
        }
    }
}

/// Spawns the execution task and returns a receiver for its reply. Dropping the receiver does not cancel the task.
pub(super) fn spawn(
    mut execution: Execution,
    outgoing: BufferedRequest,
) -> oneshot::Receiver<(ExecutionReply, Timings)> {
    let (sender, receiver) = oneshot::channel();
    let tracker = execution.proxy.outcome_tasks.clone();
    // Boxed because spawning moves the future several times. `run` borrows the execution because an `async fn` stores
    // by-value arguments twice.
    tokio::spawn(tracker.track_future(boxed(|| async move {
        let reply_to = ReplySender { sender: Some(sender), started: Instant::now(), timings: None };
        // On a panic, record an unknown outcome now instead of leaving the lease to expire.
        if AssertUnwindSafe(execution.run(outgoing, reply_to)).catch_unwind().await.is_err() {
            let Execution { proxy, route_metrics, held, .. } = execution;
            let HeldClaim { claim, in_flight, .. } = *held;
            drop(in_flight);
            route_metrics.record_unknown(UnknownReason::InternalError);
            let write = claim.settle(Settlement::Unknown { reason: UnknownReason::InternalError, response: None });
            let in_flight = proxy.in_flight.register(claim.id, ClaimKind::New);
            persist::retry_in_background(&proxy, claim, write, None, in_flight);
        }
    })));
    receiver
}

impl Execution {
    async fn run(&mut self, outgoing: BufferedRequest, mut reply_to: ReplySender) {
        let running = (self.permit.take(), self.route_metrics.track_execution());
        let lease = Lease::new(&*self.proxy.store, &self.held, &self.route_metrics);
        let mut call = UpstreamCall {
            proxy: &self.proxy,
            config: &self.config,
            lease: &lease,
            outgoing,
            max_response_body: self.route.policy.max_response_body,
            span: self.parent_span.start_upstream(&self.method, || self.config.upstream.settings().target.address()),
            execution_deadline: None,
        };
        let retry_seconds = retry_after(self.config.upstream.settings().response_timeout);
        let on_timeout = || reply_to.send(ExecutionReply::Problem(Box::new(Problem::still_running(retry_seconds))));
        let mut renewals = pin!(lease.renew_forever());
        let result = tokio::select! {
            result = call.run(on_timeout) => result,
            never = &mut renewals => match never {},
        };
        let upstream = reply_to.started.elapsed();
        result.record_on_span(&mut call.span);
        self.record_upstream_metrics(&result, upstream);
        lease.finish_pending_renewal(renewals.as_mut()).await;
        failpoint::hit(Point::ResponseRead);
        // Free the request body, which is no longer needed.
        drop(call);
        let settlement = decide::settle(&self.route.policy, self.outcome(&result));
        let (delayed_write, confirmed_at) = (lease.may_have_delayed_write(), lease.confirmed_at());
        let persist_started = Instant::now();
        self.held.in_flight.state().mark_persisting();
        let status = self.persist_outcome(settlement, delayed_write, confirmed_at, result.reservation()).await;
        self.parent_span.record_step("settle", persist_started, status.as_str());
        reply_to.timings = Some(Timings { upstream, store: persist_started.elapsed(), ..Timings::default() });
        self.held.in_flight.finish();
        // Release the permit before replying, since the client may send its next request immediately. A streaming
        // response keeps the permit, because the upstream is still working.
        let running = matches!(result, UpstreamResult::Streaming { .. }).then_some(running);
        if reply_to.sender.is_none() && status == IdempotencyStatus::Executed {
            tracing::info!(
                record_id = %self.held.claim.id, route = %self.held.claim.route,
                "stored a late response that arrived after response_timeout"
            );
        }
        self.send_reply(result, status, running, &mut reply_to);
    }

    fn record_upstream_metrics(&self, result: &UpstreamResult, elapsed: Duration) {
        let status = match result {
            UpstreamResult::NotSent(_) => return,
            UpstreamResult::Lost(_) => None,
            UpstreamResult::Complete { head, .. }
            | UpstreamResult::Streaming { head, .. }
            | UpstreamResult::Truncated { head } => Some(head.status),
        };
        self.route_metrics.record_upstream_duration(status.into(), elapsed);
    }

    /// Converts the result into an [`Outcome`], keeping only the headers that may be replayed.
    fn outcome(&self, result: &UpstreamResult) -> Outcome {
        let (head, body) = match result {
            UpstreamResult::NotSent(_) => return Outcome::NotSent,
            UpstreamResult::Lost(reason) => return Outcome::Lost(*reason),
            UpstreamResult::Complete { head, bytes, trailers, .. } => {
                let rules = &self.route.policy.replay;
                let trailers = trailers.iter().filter(|(name, _)| is_replayable(name, rules)).cloned().collect();
                (head, StoredBody::Full { bytes: bytes.clone(), trailers })
            }
            UpstreamResult::Streaming { head, reason, .. } => (head, StoredBody::NotStored(*reason)),
            UpstreamResult::Truncated { head } => (head, StoredBody::NotStored(NotStored::Broken)),
        };
        let mut headers = replayable_headers(&head.headers, &self.route.policy.replay);
        // A HEAD response has no body from which a replay could derive `Content-Length`.
        if self.method == Method::HEAD
            && let Some(length) = head.headers.get(header::CONTENT_LENGTH)
        {
            headers.push((header::CONTENT_LENGTH, length.clone()));
        }
        if let Some(Ok(origin)) =
            self.parent_span.link_context().map(|origin| HeaderValue::from_str(&origin.to_string()))
        {
            set_trace_link(&mut headers, origin);
        }
        Outcome::Responded {
            status: head.status,
            retry_after: head.headers.contains_key(header::RETRY_AFTER),
            response: StoredResponse { status: Some(head.status), headers, body },
        }
    }

    /// Writes the outcome to the store and returns the `Idempotency-Status` to report. A failed write is retried in the
    /// background.
    async fn persist_outcome(
        &self,
        settlement: Settlement,
        delayed_write: bool,
        confirmed_at: BootTime,
        reservation: Option<Arc<Reservation>>,
    ) -> IdempotencyStatus {
        let intended = match settlement {
            Settlement::Complete(_) => IdempotencyStatus::Executed,
            Settlement::Release => IdempotencyStatus::Released,
            Settlement::Unknown { reason, .. } => {
                self.route_metrics.record_unknown(reason);
                IdempotencyStatus::Unknown
            }
        };
        let write = self.held.claim.settle(settlement);
        let timeout = self.config.settings.store_timeout;
        let holder = Expect::HeldBy(self.held.claim.token);
        let written = swap_with_retry(&*self.proxy.store, &self.held.claim.id, holder, &write, timeout).await;
        if delayed_write && write.is_release() {
            // A delayed claim or renewal could be applied after the release and recreate the claim, so release it again
            // later.
            claim::release_in_background(&self.proxy, self.held.claim.clone());
        }
        let was_retried = written.as_ref().is_ok_and(|reply| reply.delayed_write);
        match written.map(|RetriedSwap { swapped, .. }| swapped) {
            Ok(SwapResult::Applied) => intended,
            Ok(SwapResult::Recreated) => {
                self.route_metrics.record_recreation();
                persist::log_recreated(&self.held.claim);
                intended
            }
            // Already released: the record is absent, or the record that was taken over has been restored.
            Ok(SwapResult::Conflict { current }) if write.is_already_released(current.as_ref()) => intended,
            Ok(SwapResult::Conflict { current }) => {
                self.route_metrics.record_fence_rejection();
                persist::log_late_outcome(&self.held.claim, &write, current.as_ref());
                // If the write was retried, its first attempt may have released the key or stored an unknown outcome.
                // Another request could then own the record without any data loss.
                if let Some(current) = current.filter(|_| !was_retried || matches!(write, Write::Complete(_))) {
                    let store = &*self.proxy.store;
                    let check = persist::check_for_data_loss(store, &self.held.claim, confirmed_at, &current.record);
                    // Boxed to keep this rare path out of the execution future.
                    Box::pin(check).await;
                }
                self.unrecorded_status(intended)
            }
            Err(error) => {
                tracing::error!(
                    record_id = %self.held.claim.id, route = %self.held.claim.route, %error,
                    "failed to store the outcome; retrying in the background"
                );
                match write {
                    Write::Delete | Write::Restore(_) => {
                        claim::release_in_background(&self.proxy, self.held.claim.clone())
                    }
                    Write::Claim(_) | Write::Renew(_) | Write::Complete(_) | Write::MarkUnknown(_) => {
                        let (claim, guards) = (self.held.claim.clone(), (reservation, self.held.in_flight.hand_over()));
                        persist::retry_in_background(&self.proxy, claim, write, Some(confirmed_at), guards);
                    }
                }
                self.unrecorded_status(intended)
            }
        }
    }

    /// Returns the status to report when the outcome was not stored. `unknown` remains accurate either way.
    fn unrecorded_status(&self, intended: IdempotencyStatus) -> IdempotencyStatus {
        if intended == IdempotencyStatus::Unknown { IdempotencyStatus::Unknown } else { IdempotencyStatus::Unrecorded }
    }

    fn send_reply(
        &self,
        result: UpstreamResult,
        status: IdempotencyStatus,
        running: Option<RunningGuard>,
        reply_to: &mut ReplySender,
    ) {
        match result {
            UpstreamResult::NotSent(NotSent::StaleLease) => reply_to.send(ExecutionReply::StaleLease),
            UpstreamResult::NotSent(NotSent::Overloaded) => reply_to.send(ExecutionReply::Overloaded),
            UpstreamResult::NotSent(NotSent::Draining) => reply_to.send(ExecutionReply::Draining),
            UpstreamResult::NotSent(NotSent::Unreachable) => {
                reply_to.send(ExecutionReply::Problem(Box::new(Problem::upstream_unreachable(true))));
            }
            UpstreamResult::Lost(reason) => {
                self.log_unknown_outcome(reason);
                let problem = match reason {
                    UnknownReason::UpstreamTimeout | UnknownReason::Shutdown => {
                        Problem::execution_aborted(&self.route.policy)
                    }
                    UnknownReason::ResponseLost
                    | UnknownReason::UpstreamStatus(_)
                    | UnknownReason::LeaseExpired
                    | UnknownReason::InternalError => Problem::response_lost(&self.route.policy),
                };
                reply_to.send(ExecutionReply::Problem(Box::new(problem)));
            }
            UpstreamResult::Truncated { head } => {
                tracing::warn!(
                    record_id = %self.held.claim.id, route = %self.held.claim.route, status = head.status.as_u16(),
                    "upstream response body was truncated"
                );
                reply_to.send(ExecutionReply::Problem(Box::new(Problem::response_truncated(head.status, status))));
            }
            UpstreamResult::Complete { head, bytes, trailers, reservation } => {
                let response = response::buffered(head, bytes, &trailers, self.wants_trailers, &self.method);
                let response = response.map(|body| GuardedBody::boxed(body, reservation));
                reply_to.send(ExecutionReply::Response(Box::new(response), status));
            }
            UpstreamResult::Streaming { head, prefix, rest, reason, reservation } => {
                let body = StreamingBody::boxed(self, reservation.attach_to(prefix), rest, reason, running);
                let mut response = http::Response::from_parts(head, body);
                response.extensions_mut().clear();
                reply_to.send(ExecutionReply::Response(Box::new(response), status));
            }
        }
    }

    fn log_unknown_outcome(&self, reason: UnknownReason) {
        tracing::warn!(
            record_id = %self.held.claim.id, route = %self.held.claim.route, reason = reason.label(),
            "outcome unknown: the request was sent to the upstream but no response arrived"
        );
    }
}
