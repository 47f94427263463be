//! Executes a claimed request: calls the upstream, stores the outcome, then replies to the client.
//!
//! Each execution runs in its own task. A client disconnect, response timeout or reload therefore
//! cannot cancel it between sending the request and storing the outcome.
//!
//! `upstream_call` sends the request. The response then reaches the client in one of three ways:
//!
//! - Normally it is buffered, stored, and then sent.
//! - If it is slow, `recording` sends it while it is being buffered. Only its end, the *tail*,
//!   waits for the store.
//! - If it cannot be buffered, the outcome is stored without a body, and `streaming` then forwards
//!   the body.

mod recording;
mod streaming;
mod upstream_call;

use std::{pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Method, Response, StatusCode, header, response};
use http_body::Body as _;
use oncegate_core::{
    idempotency::{
        Disposition, HeaderList, NotStored, Outcome, Overload, RecordId, Rejection, StoredBody,
        StoredResponse, UnknownReason,
        policy::response_conditions::ResponseFields,
        probe::shape::Sample,
        protocol::decide,
        record::response::{
            BODY_HASH_HEADER, ECHO_HASH_HEADER, is_replayable, is_success, replayable_headers,
            set_trace_link,
        },
    },
    routes::Route,
};
use tokio::{sync::oneshot, time::Instant};

use self::{
    recording::Recipient,
    streaming::{RunningGuard, StreamingBody},
    upstream_call::{BufferedRequest, NotSent, UpstreamCall, UpstreamResult},
};
use super::{
    claim::ClaimGuard,
    operation::Operation,
    probe::{self, release_check::ReleaseCheck},
};
use crate::{
    failpoint::{self, Point},
    proxy::{
        ConfigSnapshot, Proxy,
        access_log::{AccessLog, Timings},
        error::ProxyError,
        limits,
        new_key_retries::FollowedRequest,
        reply::{self, IdempotencyStatus, Reply, content_coding},
        report,
        request::{
            InboundHead,
            client::{self, HalfCloseGrace},
            key_forwarding, request_head,
        },
        suspected_duplicates::RequestHash,
    },
    runtime::memory_budget::with_guard,
    telemetry::{
        metrics::{self, RouteEvent},
        otlp::SpanParent,
    },
    upstream::{UpstreamPermit, headers::RequestKind},
};

/// The result of [`execute`].
pub(super) enum Executed {
    /// The upstream's response, whose body may still be streaming.
    Reply(Box<Reply>),
    /// The request was not sent, because less than half of the claim's lease remained. The claim
    /// was released, and the caller can claim the key again.
    StaleLease,
}

type ReplySender = oneshot::Sender<(Result<Executed, ProxyError>, Timings)>;

/// Spawns the execution task and waits for its reply. Dropping this future does not cancel the
/// task.
pub(super) async fn execute(
    operation: &Operation<'_>,
    guard: Box<ClaimGuard>,
    access: &mut AccessLog,
) -> Result<Executed, ProxyError> {
    let context = operation.context;
    // The claim has the stamp to send, which after a takeover is that of the first attempt.
    let stamp = operation.insertion.as_ref().zip(
        guard
            .claim()
            .details
            .as_ref()
            .and_then(|details| details.stamp),
    );
    if stamp.is_none() && operation.route.policy.stamp.is_some() {
        context
            .config
            .route_metrics(operation.route)
            .record(RouteEvent::Unstamped);
    }
    let request = match context.outbound_head(RequestKind::Protected) {
        Ok(head) => BufferedRequest::new(head, &context.inbound, &operation.body, stamp),
        Err(error) => {
            Box::pin(guard.release()).await;
            return Err(error.into());
        }
    };
    let execution = Execution {
        proxy: Arc::clone(&context.proxy),
        config: Arc::clone(&context.config),
        route: Arc::clone(operation.route),
        record_id: guard.claim().id,
        parent_span: access.span.as_parent(),
        wants_trailers: operation.wants_trailers(),
        inbound: Arc::clone(&context.inbound),
        body_hash: operation.body_hash.clone(),
        echo_hash: operation.echo_hash(),
        request_hash: operation.request_hash,
        followed: operation.followed.clone(),
        probe_check: probe::check::prepare(operation, guard.claim()),
    };
    let release_check = ReleaseCheck::prepare(operation, guard.claim());

    let (sender, receiver) = oneshot::channel();
    // Boxed because spawning moves the future several times.
    context.proxy.outcome_tasks.spawn(Box::pin(execution.run(
        guard,
        request,
        release_check,
        sender,
    )));

    // The channel closes if the task panics. The guard then cleans up the record.
    let awaited = client::await_response(&*context.client, receiver).await;
    let (mut result, timings) = awaited
        .response
        .map_err(|_| ProxyError::NoResponse(UnknownReason::InternalError))?;
    access.timings.upstream += timings.upstream;
    access.timings.store += timings.store;

    let is_delivered = matches!(result, Ok(Executed::Reply(_))) && !awaited.has_client_left;
    if is_delivered && let Some(followed) = &operation.followed {
        followed.record_delivery();
    }

    if let Ok(Executed::Reply(reply)) = &mut result {
        if reply.status == IdempotencyStatus::Executed && is_success(reply.response.status()) {
            operation.count_fields();
        }

        key_forwarding::warn_about_resending_proxy(operation.route, reply.response.headers());
        let body = reply.response.body_mut();
        // A body of unknown length may still be streaming, and may never be stored for replay.
        if body.size_hint().exact().is_none() {
            *body =
                context.abort_on_disconnect(std::mem::take(body), HalfCloseGrace::ResponseTimeout);
        }
    }
    result
}

/// The request data that an execution task needs after its client has disconnected.
struct Execution {
    proxy: Arc<Proxy>,
    config: Arc<ConfigSnapshot>,
    route: Arc<Route>,
    record_id: RecordId,
    parent_span: SpanParent,
    wants_trailers: bool,
    inbound: Arc<InboundHead>,
    body_hash: Option<HeaderValue>,
    echo_hash: Option<HeaderValue>,
    request_hash: Option<RequestHash>,
    followed: Option<Arc<FollowedRequest>>,
    /// Starts a check of the route's probe, if one is due.
    probe_check: Option<oneshot::Sender<Sample>>,
}

impl Execution {
    async fn run(
        mut self,
        mut guard: Box<ClaimGuard>,
        request: BufferedRequest,
        mut release_check: Option<ReleaseCheck>,
        sender: ReplySender,
    ) {
        // Counts towards `max_executions` and the gauge of running executions until dropped.
        let gauge =
            metrics::GaugeGuard::increment(&self.config.route_metrics(&self.route).executing);
        let running = (guard.take_permit(), gauge);
        let mut recipient = Recipient {
            reply: Some(sender),
            tail: None,
            sent: 0,
        };
        let (result, upstream_time, upstream_permit) = guard
            .renew_during(pin!(self.call_upstream(
                &guard,
                request,
                &mut recipient,
                &mut release_check
            )))
            .await;
        failpoint::hit(Point::ResponseRead);

        let mut disposition = self.disposition(&result);
        if let Some(followed) = self.followed.take() {
            followed.record_execution(&disposition);
        }

        self.start_checks(&result, &disposition, release_check);

        // If the store is short of space, a large response may be stored as only its status.
        let is_omitted = limits::omit_response(
            &self.proxy.store,
            &self.config.routes,
            &self.route,
            &mut disposition,
        );
        if is_omitted {
            self.proxy
                .metrics
                .limits_reached
                .inc(metrics::Limit::StoredResponse);
        }
        if let Some(request) = self.request_hash {
            self.proxy.recent_executions.record(
                &self.config,
                &self.route,
                request,
                guard.claim(),
                &disposition,
            );
        }

        let stores_success = disposition.stores_success();
        let started = Instant::now();
        let status = guard.finish(disposition, result.reservation()).await;
        if stores_success && status == IdempotencyStatus::Executed {
            report::count_success(&self.config, &self.route);
        }

        // Held until now, so that responses cannot pile up in memory when the store is slower than
        // the upstream.
        drop(upstream_permit);
        self.parent_span
            .record_step("finish", started, status.as_str());
        let timings = Timings {
            upstream: upstream_time,
            store: started.elapsed(),
            ..Timings::default()
        };

        let is_complete = matches!(result, UpstreamResult::Complete { .. });
        let reply = self.build_reply(result, recipient.sent, status, running);
        // The client has so far received nothing, the start of a recorded response, or a 504.
        // Sending fails only if it has disconnected.
        if let Some(sender) = recipient.reply {
            let _ = sender.send((reply, timings));
        } else if let Some(tail) = recipient.tail {
            // The head already said `executed`, so send the tail only if the store acknowledged the
            // outcome. Dropping `tail` aborts the response. A body too large or slow to store
            // continues anyway, as it is the only copy.
            if let Ok(Executed::Reply(reply)) = reply
                && (status == IdempotencyStatus::Executed || !is_complete)
            {
                let _ = tail.send(reply.response.into_body());
            }
        } else if status == IdempotencyStatus::Executed {
            tracing::info!(
                record_id = %self.record_id, route = %self.route.name,
                "stored a late response that arrived after response_timeout"
            );
        }
    }

    /// Returns the upstream's result, the time it took, and the call's permit. If
    /// `response_timeout` passes first, sends the client a 504 and keeps waiting. If the response
    /// is slow, records it while streaming it to the client.
    async fn call_upstream(
        &self,
        guard: &ClaimGuard,
        outgoing: BufferedRequest,
        recipient: &mut Recipient,
        release_check: &mut Option<ReleaseCheck>,
    ) -> (UpstreamResult, Duration, Option<UpstreamPermit>) {
        let (started, method) = (Instant::now(), &self.inbound.parts.method);
        let mut call = UpstreamCall {
            proxy: &self.proxy,
            config: &self.config,
            guard,
            outgoing,
            route: &self.route.name,
            policy: &self.route.policy,
            span: self
                .parent_span
                .start_upstream(method, || self.config.upstream.settings().address()),
            execution_deadline: None,
            permit: None,
        };
        let on_timeout = || {
            if let Some(sender) = recipient.reply.take() {
                let timings = Timings {
                    upstream: started.elapsed(),
                    ..Timings::default()
                };
                let _ = sender.send((Err(ProxyError::StillRunning), timings));
            }
        };
        let result = call.run(on_timeout).await;
        let elapsed = started.elapsed();
        result.record_on_span(&mut call.span);
        self.record_upstream_metrics(&result, elapsed);
        // Record a slow response (`Streamed`) only if it completes the operation. A release or an
        // unknown outcome must be written before the head is sent, since the client may act on the
        // head at once.
        let is_recorded = matches!(
            result,
            UpstreamResult::Streaming {
                reason: NotStored::Streamed,
                ..
            }
        ) && matches!(self.disposition(&result), Disposition::Complete(_));
        if is_recorded && let UpstreamResult::Streaming { head, buffer, .. } = result {
            let deadline = call.execution_deadline.unwrap_or(started);
            // A long stream must not hold the request's body or a connection permit.
            drop(call);
            *release_check = None;

            let timings = Timings {
                upstream: elapsed,
                ..Timings::default()
            };
            let recording = Box::pin(recording::record(
                self,
                (head, buffer),
                deadline,
                recipient,
                timings,
            ));
            return (recording.await, elapsed, None);
        }
        (result, elapsed, call.permit)
    }

    /// Decides how the claim ends: completed, released or unknown.
    fn disposition(&self, result: &UpstreamResult) -> Disposition {
        let content = self.content_for_conditions(result);
        let outcome = self.outcome(result, content.as_deref());

        decide::on_outcome(&self.route.policy, &request_head(&self.inbound), outcome)
    }

    /// Returns the decoded body, if it is available and a condition in `outcome` reads it.
    fn content_for_conditions(&self, result: &UpstreamResult) -> Option<Bytes> {
        if self.route.policy.outcome_reads_body() {
            result.content()
        } else {
            None
        }
    }

    /// Starts the check that fits the response: that the probe finds a success, or that it does not
    /// find a released attempt.
    fn start_checks(
        &mut self,
        result: &UpstreamResult,
        disposition: &Disposition,
        release_check: Option<ReleaseCheck>,
    ) {
        let probe_check = self.probe_check.take();
        let Some(head) = result.head() else {
            return;
        };

        match disposition {
            Disposition::Complete(_) => {
                // After a 202, the operation may not have happened yet.
                let has_happened = head.status.is_success() && head.status != StatusCode::ACCEPTED;
                if has_happened && let Some(check) = probe_check {
                    let _ = check.send(Sample::new(head.status, &head.headers, result.content()));
                }
            }
            Disposition::Release => {
                if let Some(check) = release_check {
                    let content = self.content_for_conditions(result);
                    let response = ResponseFields {
                        headers: &head.headers,
                        content: content.as_deref(),
                    };
                    check.start(self.route.policy.release_cause(head.status, response));
                }
            }
            Disposition::Unknown { .. } => {}
        }
    }

    fn record_upstream_metrics(&self, result: &UpstreamResult, elapsed: Duration) {
        let status = match result {
            UpstreamResult::NotSent(_) => return,
            UpstreamResult::Lost(_) => None,
            UpstreamResult::Complete { head, .. }
            | UpstreamResult::Streaming { head, .. }
            | UpstreamResult::Truncated { head } => Some(head.status),
        };
        self.config
            .route_metrics(&self.route)
            .upstream
            .get(status.into())
            .observe(elapsed);
    }

    /// Converts the result into an [`Outcome`], keeping only the headers that may be replayed.
    fn outcome<'r>(&self, result: &'r UpstreamResult, content: Option<&'r [u8]>) -> Outcome<'r> {
        let (head, body) = match result {
            UpstreamResult::NotSent(_) => return Outcome::NotSent,
            UpstreamResult::Lost(reason) => return Outcome::Lost(*reason),
            UpstreamResult::Complete {
                head,
                bytes,
                trailers,
                ..
            } => {
                let rules = &self.route.policy.replay;
                let trailers = trailers
                    .iter()
                    .filter(|(name, _)| is_replayable(name, rules))
                    .cloned()
                    .collect();
                (
                    head,
                    StoredBody::Full {
                        bytes: bytes.clone(),
                        trailers,
                    },
                )
            }
            UpstreamResult::Streaming { head, reason, .. } => {
                (head, StoredBody::NotStored(*reason))
            }
            UpstreamResult::Truncated { head } => (head, StoredBody::NotStored(NotStored::Broken)),
        };

        let mut headers = replayable_headers(&head.headers, &self.route.policy.replay);
        // A HEAD response has no body from which a replay could derive `Content-Length`.
        if self.inbound.parts.method == Method::HEAD
            && let Some(length) = head.headers.get(header::CONTENT_LENGTH)
        {
            headers.push((header::CONTENT_LENGTH, length.clone()));
        }
        self.add_metadata(&mut headers, head);

        Outcome::Responded {
            status: head.status,
            headers: &head.headers,
            content,
            response: StoredResponse {
                status: Some(head.status),
                headers,
                body,
            },
        }
    }

    /// Adds notes for `replay` to the stored `headers` of the response `head`. They are removed
    /// before a client sees them.
    fn add_metadata(&self, headers: &mut HeaderList, head: &response::Parts) {
        headers.extend(reply::reason_header(head));
        content_coding::mark_unrequested(headers, &self.inbound.parts.headers);

        if let Some(hash) = &self.body_hash {
            headers.push((HeaderName::from_static(BODY_HASH_HEADER), hash.clone()));
        }
        if let Some(hash) = &self.echo_hash {
            headers.push((HeaderName::from_static(ECHO_HASH_HEADER), hash.clone()));
        }

        if let Some(origin) = self.parent_span.link_context()
            && let Ok(traceparent) = HeaderValue::from_str(&origin.to_string())
        {
            set_trace_link(headers, traceparent);
        }
    }

    /// Builds the client's reply, without the first `offset` bytes of its body, which `recording`
    /// has already sent. The `max_executions` permit in `running` is released here, before the
    /// client can send its next request. A streaming response instead holds the permit until its
    /// body ends.
    fn build_reply(
        &self,
        result: UpstreamResult,
        offset: usize,
        status: IdempotencyStatus,
        running: RunningGuard,
    ) -> Result<Executed, ProxyError> {
        let (record_id, route) = (&self.record_id, &self.route.name);
        let response = match result {
            UpstreamResult::Complete {
                head,
                bytes,
                trailers,
                reservation,
            } => {
                let trailers = if self.wants_trailers {
                    trailers
                } else {
                    Vec::new()
                };
                let bytes = with_guard(
                    if offset == 0 {
                        bytes
                    } else {
                        bytes.slice(offset..)
                    },
                    reservation,
                );
                reply::buffered(head, bytes, &trailers, &self.inbound.parts.method)
            }
            UpstreamResult::Streaming {
                mut head,
                buffer,
                reason,
            } => {
                // Tells `server` how much memory the stream holds. The argument is the part already
                // reserved.
                head.extensions.insert(StreamingBody::memory(0));
                Response::from_parts(
                    head,
                    StreamingBody::boxed(self, buffer, offset, reason, running),
                )
            }
            UpstreamResult::NotSent(NotSent::StaleLease) => return Ok(Executed::StaleLease),
            UpstreamResult::NotSent(NotSent::Overloaded) => {
                return Err(Overload::UpstreamConnections.into());
            }
            UpstreamResult::NotSent(NotSent::Draining) => return Err(Rejection::Draining.into()),
            UpstreamResult::NotSent(NotSent::Unreachable) => {
                return Err(ProxyError::UpstreamUnreachable);
            }
            UpstreamResult::Lost(reason) => {
                tracing::warn!(
                    %record_id, %route, reason = reason.label(),
                    "outcome unknown: the request was sent to the upstream but no response arrived"
                );
                return Err(ProxyError::NoResponse(reason));
            }
            UpstreamResult::Truncated { head } => {
                self.proxy
                    .metrics
                    .upstream_failures
                    .inc(metrics::UpstreamPhase::Body);
                tracing::warn!(
                    %record_id, %route, status = head.status.as_u16(),
                    "upstream response body was truncated"
                );
                return Err(ProxyError::ResponseTruncated(head.status, status));
            }
        };
        Ok(Executed::Reply(Box::new(Reply {
            response,
            status,
            outcome: metrics::RequestOutcome::Executed,
        })))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proxy::{
        protect::claim::tests::registered,
        samples::{Fixture, head},
    };

    #[tokio::test]
    async fn call_without_a_recipient_continues_after_the_response_timeout() {
        let fixture = Fixture::new(head()).await;
        let (context, guard) = (&fixture.context, registered(&fixture).await);
        let mut route = Route::clone(fixture.route());
        route.policy.response_timeout = Duration::ZERO;
        let execution = Execution {
            proxy: Arc::clone(&context.proxy),
            config: Arc::clone(&context.config),
            route: Arc::new(route),
            record_id: guard.claim().id,
            parent_span: SpanParent::default(),
            wants_trailers: false,
            inbound: Arc::clone(&context.inbound),
            body_hash: None,
            echo_hash: None,
            request_hash: None,
            followed: None,
            probe_check: None,
        };
        let request = BufferedRequest::new(head(), &context.inbound, &Bytes::new(), None);
        let mut recipient = Recipient {
            reply: None,
            tail: None,
            sent: 0,
        };
        let mut release_check = None;
        let ((result, elapsed, _), _peer) = tokio::join!(
            execution.call_upstream(&guard, request, &mut recipient, &mut release_check),
            async {
                let (peer, _) = fixture.upstream.accept().await.unwrap();
                peer.readable().await.unwrap();
                tokio::time::pause();
                peer
            }
        );
        assert!(matches!(
            result,
            UpstreamResult::Lost(UnknownReason::UpstreamTimeout)
        ));
        assert!(elapsed >= context.config.upstream.settings().max_execution);
    }
}
