//! Buffers the body of the upstream's response, so that it can be stored before it is sent.
//!
//! Buffering stops early if the body is too large, or if it is slow and may be streamed. The result
//! then holds the unfinished response, whose rest can still be read.

use std::time::Duration;

use http::{Method, Response, StatusCode, Version, header::CONTENT_LENGTH, response::Parts};
use http_body::Body as _;
use oncegate_core::idempotency::NotStored;
use tokio::time::Instant;

use super::{CallEnd, UpstreamCall};
use crate::{
    failpoint::{self, Point},
    proxy::{
        body::ResponseBuffer,
        protect::execute::upstream_result::{ReadEnd, UpstreamResult},
    },
    runtime::shutdown::Phase,
    upstream::{UpstreamBody, UpstreamPermit},
};

/// A response that is not complete this long after its head is *slow*.
const SLOW_AFTER: Duration = Duration::from_millis(100);

impl UpstreamCall<'_> {
    /// Buffers the body of `response`. Returns the call's `upstream.max_connections` permit with
    /// the result, unless a slow body had to be buffered.
    pub(super) async fn read_body(
        &self,
        response: Response<UpstreamBody>,
        permit: UpstreamPermit,
    ) -> CallEnd {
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
    fn may_stream(&self, head: &Parts, body: &UpstreamBody) -> bool {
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
