//! Decides what is stored of an execution's response, and logs how it was classified.

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Method, StatusCode, header, response};
use oncegate_core::idempotency::{
    Disposition, HeaderList, NotStored, Outcome, StoredBody, StoredResponse,
    policy::declares_not_executed,
    protocol::decide,
    record::response::{
        BODY_HASH_HEADER, ECHO_HASH_HEADER, is_replayable, replayable_headers, set_trace_link,
    },
};

use super::{Execution, upstream_result::UpstreamResult};
use crate::{
    proxy::{
        reply::{self, content_coding},
        request::request_head,
    },
    telemetry::LogLimiter,
};

/// Hashes that are stored with the response. They show whether a retry differs from this request in
/// a part that the fingerprint leaves out.
pub(super) struct RequestHashes {
    pub(super) body: Option<HeaderValue>,
    /// The hash of the field that `replay.echo` names.
    pub(super) echo: Option<HeaderValue>,
}

impl Execution {
    /// Returns whether a slow response would complete the claim. Its body has not fully arrived, so
    /// it is judged by its `head` alone.
    pub(super) fn slow_response_completes_claim(&self, head: &response::Parts) -> bool {
        let body = StoredBody::NotStored(NotStored::Streamed);
        let content = None;
        let outcome = self.response_outcome(head, body, content);

        let request = request_head(&self.inbound);
        match decide::on_outcome(
            &self.route.policy,
            &request,
            self.inbound.transport,
            outcome,
        ) {
            Disposition::Complete(_) => true,
            Disposition::Release | Disposition::Unknown { .. } => false,
        }
    }

    pub(super) fn log_classification(&self, result: &UpstreamResult, disposition: &Disposition) {
        let (class, reason) = match disposition {
            Disposition::Complete(response) => match response.body {
                StoredBody::NotStored(reason) => ("store-without-body", Some(reason.label())),
                StoredBody::Full { .. } | StoredBody::NotLoaded => ("store", None),
            },
            Disposition::Release => ("release", None),
            Disposition::Unknown { reason, .. } => ("unknown", Some(reason.label())),
        };

        tracing::debug!(
            record_id = %self.record_id, status = result.head().map(|head| head.status.as_u16()),
            class, reason, "classified the result"
        );
    }

    /// Names the remedies if a 503 keeps its key from being used again. Most such responses come
    /// from a restart or an overload, in which the API has done nothing.
    pub(super) fn warn_of_unmarked_503(&self, result: &UpstreamResult, disposition: &Disposition) {
        static WARNINGS: LogLimiter<60> = LogLimiter::new();

        match disposition {
            Disposition::Complete(_) | Disposition::Unknown { .. } => {}
            Disposition::Release => return,
        }

        let is_unmarked = result.head().is_some_and(|head| {
            head.status == StatusCode::SERVICE_UNAVAILABLE
                && !declares_not_executed(head.status, &head.headers)
        });
        if is_unmarked && WARNINGS.allow() {
            tracing::warn!(
                route = %self.route.name,
                "the API answered 503 without saying that it did nothing, so the key is not \
                 released; set upstream.health_uri for outages, keep max_executions below the \
                 API's own limit, or add `Idempotency-Status: not-executed` to a 503 that precedes \
                 every change (docs/troubleshooting.md#your-api-is-overloaded)"
            );
        }
    }

    /// Returns the response's content, if it is available and a condition reads it.
    pub(super) fn content_for_conditions(&self, result: &UpstreamResult) -> Option<Bytes> {
        if self.route.policy.outcome_reads_body() {
            result.content()
        } else {
            None
        }
    }

    pub(super) fn outcome<'r>(
        &self,
        result: &'r UpstreamResult,
        content: Option<&'r [u8]>,
    ) -> Outcome<'r> {
        match result {
            UpstreamResult::NotSent(_) => Outcome::NotSent,
            UpstreamResult::Lost(lost) => Outcome::Lost(lost.reason),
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
                let body = StoredBody::Full {
                    bytes: bytes.clone(),
                    trailers,
                };
                self.response_outcome(head, body, content)
            }
            UpstreamResult::Streaming { head, reason, .. } => {
                self.response_outcome(head, StoredBody::NotStored(*reason), content)
            }
            UpstreamResult::Truncated { head, .. } => {
                self.response_outcome(head, StoredBody::NotStored(NotStored::Broken), content)
            }
        }
    }

    /// Returns the [`Outcome`] for a response. The conditions see all its headers, but only those
    /// that may be replayed are stored.
    fn response_outcome<'r>(
        &self,
        head: &'r response::Parts,
        body: StoredBody,
        content: Option<&'r [u8]>,
    ) -> Outcome<'r> {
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

    /// Adds internal `oncegate.*` headers to the `headers` that are stored for the response `head`.
    /// A later replay reads them, and never sends them to the client.
    fn add_metadata(&self, headers: &mut HeaderList, head: &response::Parts) {
        // A replay repeats a non-standard reason phrase.
        headers.extend(reply::reason_header(head));

        // A replay keeps a content coding that the upstream used although this request did not
        // accept it.
        content_coding::mark_unrequested(headers, &self.inbound.parts.headers);

        if let Some(hash) = &self.hashes.body {
            headers.push((HeaderName::from_static(BODY_HASH_HEADER), hash.clone()));
        }
        if let Some(hash) = &self.hashes.echo {
            headers.push((HeaderName::from_static(ECHO_HASH_HEADER), hash.clone()));
        }

        // The span of a replay links to this request's trace.
        if let Some(origin) = self.telemetry.parent_span.link_context()
            && let Ok(traceparent) = HeaderValue::from_str(&origin.to_string())
        {
            set_trace_link(headers, traceparent);
        }
    }
}
