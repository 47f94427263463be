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

impl UnreadKey {
    /// Counts the request in the route's evidence unless `response` is a refusal. Returns the
    /// response for the client, with the same content.
    pub(in crate::proxy) fn observe(self, response: Response<Body>) -> Response<Body> {
        let status = response.status();
        if !status.is_success() {
            return response;
        }

        let needs_body = self.route.policy.outcome_reads_body();
        if !needs_body || response.body().is_end_stream() {
            // The body is empty, or makes no difference, so the head alone decides.
            self.count_unless_refused(status, response.headers(), &[]);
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

    /// Counts a request that got a 2xx with the decoded body `content`, unless that is a refusal.
    fn count_unless_refused(self, status: StatusCode, headers: &HeaderMap, content: &[u8]) {
        if !self.is_refusal(headers, Some(content)) {
            self.evidence
                .record_unread_key(&self.route, &self.header, status);
        }
    }

    /// Counts a request that got a 2xx whose body is too long or cannot be decoded, unless its
    /// `headers` show a refusal. The body may still hold one, so the request is *doubtful*: the
    /// report mentions it, but not as a problem.
    fn count_as_doubtful_unless_refused(self, headers: &HeaderMap) {
        if !self.is_refusal(headers, None) {
            self.evidence.record_doubtful_key(&self.header);
        }
    }

    /// Returns whether a 2xx matches `outcome.release_if` or `outcome.unknown_if`. `content` is
    /// `None` if its body is not available.
    fn is_refusal(&self, headers: &HeaderMap, content: Option<&[u8]>) -> bool {
        let fields = ResponseFields { headers, content };
        self.route.policy.class_by_conditions(fields).is_some()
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
        match &decoded {
            Some(content) => self
                .request
                .count_unless_refused(self.status, &self.headers, content),
            None => self.request.count_as_doubtful_unless_refused(&self.headers),
        }
    }

    fn count_too_long(self) {
        self.request.count_as_doubtful_unless_refused(&self.headers);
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
