//! Counts the requests with an *unread key* that the upstream accepted.
//!
//! A key is unread if it is in a header that the route does not take keys from, so that the request
//! is forwarded unprotected. If such requests succeed, the route's report shows a problem.
//!
//! Refused requests must not count, or anyone could cause that problem without credentials. A
//! *refusal* is a status other than 2xx, or a response that matches `outcome.release_if` or
//! `outcome.unknown_if`, such as a 200 with `{"error": "unauthorized"}`. If those conditions need
//! the body, it is copied while it streams to the client, and tested when it ends.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, Response, StatusCode};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt as _;
use oncegate_core::{idempotency::policy::response_conditions::ResponseFields, routes::Route};

use super::Evidence;
use crate::{
    BoxError,
    proxy::{body::Body, reply::content_coding},
};

/// The longest body that is searched for a refusal. The limit is low because the copy is outside
/// the memory budget.
const MAX_REFUSAL_BYTES: usize = 16 << 10;

/// A request with an unread key.
pub(in crate::proxy) struct UnreadKey {
    pub(in crate::proxy) route: Arc<Route>,
    /// The counts from which the route's report is made.
    pub(in crate::proxy) evidence: Arc<Evidence>,
    /// The header that seems to have the key.
    pub(in crate::proxy) header: HeaderName,
}

/// The decoded body of a response.
#[derive(Clone, Copy)]
enum Content<'a> {
    Whole(&'a [u8]),
    /// The body is too long or cannot be decoded, so it may hide a refusal. The request is counted
    /// as *doubtful*, for which the report shows a note instead of a problem.
    Untestable,
}

impl UnreadKey {
    /// Counts the request in the route's evidence unless `response` is a refusal. Returns the
    /// response for the client, with the same content.
    pub(in crate::proxy) fn observe(self, response: Response<Body>) -> Response<Body> {
        let status = response.status();

        let needs_body = status.is_success() && self.route.policy.outcome_reads_body();
        if !needs_body || response.body().is_end_stream() {
            // The body is empty, or makes no difference, so the head alone decides.
            self.count_unless_refused(status, response.headers(), Content::Whole(&[]));
            return response;
        }

        let copy = Some(ResponseCopy {
            request: self,
            status,
            headers: response.headers().clone(),
            body: Vec::new(),
        });
        response.map(|inner| ObservedBody { inner, copy }.boxed_unsync())
    }

    fn count_unless_refused(self, status: StatusCode, headers: &HeaderMap, content: Content<'_>) {
        let fields = ResponseFields {
            headers,
            content: match content {
                Content::Whole(bytes) => Some(bytes),
                Content::Untestable => None,
            },
        };

        // `class_by_conditions` is `Some` if `outcome.release_if` or `outcome.unknown_if` matches.
        let is_refused = self.route.policy.class_by_conditions(fields).is_some();
        if is_refused {
            return;
        }

        // `record_unread_key` ignores any status but a 2xx. Only the body of a 2xx is copied, so no
        // other response is `Untestable`.
        match content {
            Content::Whole(_) => self
                .evidence
                .record_unread_key(&self.route, &self.header, status),
            Content::Untestable => self.evidence.record_doubtful_key(&self.header),
        }
    }
}

/// The part of a response that has been forwarded so far.
struct ResponseCopy {
    request: UnreadKey,
    status: StatusCode,
    headers: HeaderMap,
    body: Vec<u8>,
}

impl ResponseCopy {
    fn count_complete(self) {
        let decoded = content_coding::decode_small(&self.headers, &self.body.into());
        let content = match &decoded {
            Some(bytes) => Content::Whole(bytes),
            None => Content::Untestable,
        };
        self.request
            .count_unless_refused(self.status, &self.headers, content);
    }

    fn count_too_long(self) {
        self.request
            .count_unless_refused(self.status, &self.headers, Content::Untestable);
    }
}

/// Forwards a body unchanged, and copies it. If the body fails or is dropped early, the request is
/// not counted, because a client could otherwise hide a refusal by disconnecting.
struct ObservedBody {
    inner: Body,
    /// `None` once the copy has been evaluated, or the body has failed.
    copy: Option<ResponseCopy>,
}

impl ObservedBody {
    fn copy_frame(&mut self, frame: &Frame<Bytes>) {
        let Some(mut copy) = self.copy.take() else {
            return;
        };

        if let Some(data) = frame.data_ref() {
            if copy.body.len() + data.len() > MAX_REFUSAL_BYTES {
                copy.count_too_long();
                return;
            }
            copy.body.extend_from_slice(data);
        }

        // hyper does not poll again after the last frame, so `poll_frame` may never see `None`.
        if frame.is_trailers() || self.inner.is_end_stream() {
            copy.count_complete();
        } else {
            self.copy = Some(copy);
        }
    }
}

impl http_body::Body for ObservedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let next = ready!(Pin::new(&mut self.inner).poll_frame(context));

        match &next {
            Some(Ok(frame)) => self.copy_frame(frame),
            Some(Err(_)) => self.copy = None,
            None => {
                if let Some(copy) = self.copy.take() {
                    copy.count_complete();
                }
            }
        }

        Poll::Ready(next)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
