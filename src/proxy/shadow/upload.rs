//! Hashes or copies a request body while it streams to the upstream, so that shadow mode can
//! compute its fingerprint without delaying it.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Bytes, BytesMut};
use http_body::{Frame, SizeHint};
use oncegate_core::{
    idempotency::shadow::{self, BodyHasher},
    routes::Route,
};
use tokio::sync::oneshot;

use crate::{
    BoxError,
    proxy::{
        body::{Reservation, Upload},
        request::RequestContext,
    },
};

/// What has been observed of a request body.
pub(super) enum ObservedBody {
    Hashed(BodyHasher),
    /// The whole body, for key sources and fingerprint modes that need it.
    Buffered(BytesMut, Reservation),
    /// The body exceeds `max_request_body`.
    TooLarge,
    /// The body had to be buffered but exceeded the shadow memory budget.
    MemoryLimit,
}

/// A request body that is hashed or copied while it streams to the upstream.
pub(super) struct ObservedUpload<U> {
    body: U,
    length: u64,
    limit: u64,
    /// The length beyond which a buffered body is only hashed.
    buffer_limit: u64,
    /// The body so far, and where to send it at the end. `None` once the body has ended or failed.
    observed: Option<(ObservedBody, oneshot::Sender<ObservedBody>)>,
}

impl<U: Upload> ObservedUpload<U> {
    pub(super) fn new(
        body: U,
        context: &RequestContext,
        route: &Route,
    ) -> (Self, oneshot::Receiver<ObservedBody>) {
        let (sender, observed_body) = oneshot::channel();
        let policy = &route.policy;

        let key_needs_body = policy.key.has_body_field() || policy.key.has_request_hash();
        let buffer_limit = if key_needs_body {
            Some(u64::MAX)
        } else {
            shadow::buffer_limit(&policy.fingerprint, &context.inbound.parts.headers)
        };
        let state = if buffer_limit.is_some() {
            ObservedBody::Buffered(BytesMut::new(), context.proxy.shadow.memory.reserve())
        } else {
            ObservedBody::Hashed(BodyHasher::default())
        };

        let mut upload = Self {
            body,
            length: 0,
            limit: policy.max_request_body,
            buffer_limit: buffer_limit.unwrap_or(0),
            observed: Some((state, sender)),
        };

        // hyper never polls an empty body.
        if upload.body.is_end_stream() {
            upload.finish();
        }
        (upload, observed_body)
    }

    fn update(&mut self, data: &[u8]) {
        let Some((state, _)) = &mut self.observed else {
            return;
        };
        self.length += data.len() as u64;

        match state {
            _ if self.length > self.limit => *state = ObservedBody::TooLarge,
            ObservedBody::Hashed(hasher) => hasher.update(data),
            ObservedBody::Buffered(bytes, _) if self.length > self.buffer_limit => {
                let mut hasher = BodyHasher::default();
                hasher.update(bytes);
                hasher.update(data);
                *state = ObservedBody::Hashed(hasher);
            }
            ObservedBody::Buffered(bytes, reservation) => {
                if reservation.grow(data.len()) {
                    bytes.extend_from_slice(data);
                } else {
                    *state = ObservedBody::MemoryLimit;
                }
            }
            ObservedBody::TooLarge | ObservedBody::MemoryLimit => {}
        }
    }

    fn finish(&mut self) {
        let Some((observed_body, sender)) = self.observed.take() else {
            return;
        };
        // The observer task may already have ended.
        let _ = sender.send(observed_body);
    }
}

impl<U: Upload> http_body::Body for ObservedUpload<U> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = &mut *self;
        let frame = ready!(Pin::new(&mut this.body).poll_frame(cx));
        match &frame {
            Some(Ok(frame)) => {
                if let Some(data) = frame.data_ref() {
                    this.update(data);
                }
                // hyper does not poll a body of known length again after its last byte.
                if this.body.is_end_stream() {
                    this.finish();
                }
            }
            Some(Err(_)) => this.observed = None,
            None => this.finish(),
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
