//! Sends the result of an execution from its task to the client's request.
//!
//! The client normally gets its [`ClientAnswer`] after an attempt to store the outcome. It gets
//! an *early* answer in two cases:
//!
//! - The upstream has not responded within `response_timeout`. The client gets a 504.
//! - The response body is slow. The module `recording` streams it to the client while buffering it
//!   for the store, but withholds the *tail*: any unsent bytes and the end of the message.
//!
//! After the attempt to store the outcome, [`Execution::respond`] sends the answer or the tail.

use std::{mem, time::Duration};

use http::{Response, StatusCode};
use oncegate_core::idempotency::{Overload, Rejection};
use tokio::sync::oneshot;

use super::{
    Executed, Execution, RunningGuard,
    streaming::{StreamingBody, stream_memory},
    upstream_result::{NotSent, UpstreamResult},
};
use crate::{
    answer::IdempotencyStatus,
    proxy::{
        access_log::Timings,
        body::Body,
        error::ProxyError,
        reply::{self, Reply, Trailers, problem::detail::ClientKey},
    },
    runtime::memory_budget::with_guard,
    telemetry::metrics,
};

pub(super) struct ClientAnswer {
    pub(super) result: Result<Executed, ProxyError>,
    pub(super) timings: Timings,
}

/// The client of an execution, by what it has been sent so far.
pub(super) enum Recipient {
    Waiting(oneshot::Sender<ClientAnswer>),
    /// An early answer has been sent: a 504, or the start of a slow response.
    Answered,
    /// Only the tail of a slow response is missing. `recording` changes `Answered` to this when it
    /// stops buffering the body.
    AwaitingTail {
        /// Dropping this aborts the response, so that it does not appear complete.
        tail_sender: oneshot::Sender<Body>,
        /// The number of body bytes that precede the tail.
        sent_bytes: usize,
        /// Whether the body broke off after a start that the report did not count as a failure.
        has_uncounted_failure: bool,
    },
}

impl Recipient {
    /// Answers the client before the outcome is stored. If the client has disconnected or already
    /// has an answer, `result` is dropped.
    pub(super) fn answer_early(
        &mut self,
        execution: &Execution,
        result: Result<Executed, ProxyError>,
        upstream_time: Duration,
    ) {
        let sender = match mem::replace(self, Self::Answered) {
            Self::Waiting(sender) => sender,
            answered @ (Self::Answered | Self::AwaitingTail { .. }) => {
                *self = answered;
                return;
            }
        };

        let timings = Timings {
            upstream: upstream_time,
            ..Timings::default()
        };
        let answer = ClientAnswer { result, timings };
        match &answer.result {
            // The body can still break off, so the report must not count a success for it.
            Ok(Executed::Reply(reply)) if !reply.response.status().is_server_error() => {
                let _ = sender.send(answer);
            }
            Ok(_) | Err(_) => execution.deliver(sender, answer),
        }
    }

    fn sent_bytes(&self) -> usize {
        match self {
            Self::Waiting(_) | Self::Answered => 0,
            Self::AwaitingTail { sent_bytes, .. } => *sent_bytes,
        }
    }
}

impl Execution {
    /// Sends the client what it has not received yet. `status` is the `Idempotency-Status` that
    /// resulted from the attempt to store the outcome. It is `Executed` only if the store has
    /// acknowledged the completed record.
    pub(super) fn respond(
        &self,
        recipient: Recipient,
        result: UpstreamResult,
        status: IdempotencyStatus,
        timings: Timings,
        running: RunningGuard,
    ) {
        let is_stored_as_completed = status == IdempotencyStatus::Executed;
        let is_fully_buffered = matches!(result, UpstreamResult::Complete { .. });

        // The reply is built even if nobody receives it, because that also logs a truncation.
        let result = self.build_reply(result, recipient.sent_bytes(), status, running);

        match recipient {
            Recipient::Waiting(sender) => self.deliver(sender, ClientAnswer { result, timings }),
            Recipient::AwaitingTail {
                tail_sender,
                has_uncounted_failure,
                ..
            } => {
                if has_uncounted_failure {
                    self.count_undelivered(&result);
                }

                // The early head said `Idempotency-Status: executed`, so a fully buffered response
                // may end only if it is stored. Otherwise `tail_sender` is dropped, which aborts
                // it. A body that is too large or too slow to buffer is never replayed, so this
                // client gets it even if the outcome is not stored.
                let may_send_tail = is_stored_as_completed || !is_fully_buffered;
                if let Ok(Executed::Reply(reply)) = result
                    && may_send_tail
                {
                    let _ = tail_sender.send(reply.response.into_body());
                }
            }
            // The client has had a 504, so only a retry can still get the response. After a slow
            // response, the state would be `AwaitingTail`.
            Recipient::Answered => {
                if is_stored_as_completed {
                    tracing::info!(
                        record_id = %self.record_id, route = %self.route.name,
                        "stored a late response that arrived after response_timeout"
                    );
                }
            }
        }
    }

    /// Sends the execution's only answer. If the client has left, the report counts it instead.
    fn deliver(&self, sender: oneshot::Sender<ClientAnswer>, answer: ClientAnswer) {
        if let Err(undelivered) = sender.send(answer) {
            self.count_undelivered(&undelivered.result);
        }
    }

    fn count_undelivered(&self, result: &Result<Executed, ProxyError>) {
        let observations = self.config.observations(&self.route);
        match result {
            Ok(Executed::Reply(reply)) => {
                observations.record_undelivered(reply.response.status(), reply.status, None);
            }
            Ok(Executed::StaleLease | Executed::NotAccepted) => {}
            Err(error) => {
                // The key affects only the text, which nobody reads.
                let headers = &self.inbound.parts.headers;
                let problem = error.to_problem(&self.route.policy, headers, ClientKey::Absent);
                observations.record_undelivered_problem(&problem);
            }
        }
    }

    /// Builds the client's reply, without the first `sent_bytes` of its body, which `recording` has
    /// already sent.
    ///
    /// `running` holds the `max_executions` permit. It is dropped here, so that the permit is free
    /// before the client can send its next request, unless a `Streaming` body takes it over.
    fn build_reply(
        &self,
        result: UpstreamResult,
        sent_bytes: usize,
        status: IdempotencyStatus,
        running: RunningGuard,
    ) -> Result<Executed, ProxyError> {
        let response = match result {
            UpstreamResult::Complete {
                head,
                mut bytes,
                mut trailers,
                reservation,
            } => {
                if self.trailer_handling == Trailers::Omit {
                    trailers.clear();
                }
                if sent_bytes > 0 {
                    bytes = bytes.slice(sent_bytes..);
                }

                let body = with_guard(bytes, reservation);
                reply::buffered(head, body, &trailers, &self.inbound.parts.method)
            }
            UpstreamResult::Streaming {
                mut head,
                buffer,
                reason,
            } => {
                // The bytes that were buffered carry their own reservation.
                head.extensions.insert(stream_memory(0));

                let body = StreamingBody::boxed(self, buffer, sent_bytes, reason, running);
                Response::from_parts(head, body)
            }
            UpstreamResult::NotSent(reason) => {
                let may_start_over = self.addressing.destination.is_restricted()
                    && status == IdempotencyStatus::Released;
                return match reason {
                    NotSent::StaleLease => Ok(Executed::StaleLease),
                    NotSent::Overloaded => Err(Overload::UpstreamConnections.into()),
                    NotSent::Draining => Err(Rejection::Draining.into()),
                    NotSent::Unreachable(_) if may_start_over => Ok(Executed::NotAccepted),
                    NotSent::Unreachable(cause) => Err(ProxyError::Rejected {
                        rejection: Rejection::UpstreamUnreachable,
                        cause: Some(cause),
                    }),
                };
            }
            UpstreamResult::Lost(lost) => return Err(ProxyError::NoResponse(lost)),
            UpstreamResult::Truncated { head, error } => {
                self.report_truncated_body(head.status, &error);
                return Err(ProxyError::ResponseTruncated {
                    original_status: head.status,
                    idempotency_status: status,
                });
            }
        };

        Ok(Executed::Reply(Box::new(Reply {
            response,
            status: Some(status),
        })))
    }

    fn report_truncated_body(&self, status: StatusCode, error: &str) {
        let phase = metrics::UpstreamPhase::Body;
        self.proxy.metrics.upstream_failures.inc(phase);

        let error = format!("after status {}: {error}", status.as_u16());
        self.telemetry
            .log
            .warn("upstream response body was truncated", &error);
    }
}
