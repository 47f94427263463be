//! Hashes or copies a request body while it streams to the upstream, so that shadow mode can
//! compute its fingerprint and read its references without delaying it.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Bytes, BytesMut};
use http_body::{Frame, SizeHint};
use oncegate_core::idempotency::{
    policy::ReferenceSource,
    shadow::{self, BodyHasher, Buffering},
};
use tokio::sync::oneshot;

use crate::{
    BoxError,
    proxy::{
        body::{Reservation, Upload},
        request::RequestContext,
    },
};

/// Up to this length, a body is copied even if only its references need that.
const MAX_COPY_FOR_REFERENCES: u64 = 64 << 10;

pub(super) enum ObservedBody {
    /// The hash of the body, which is all that the fingerprint needs. A short body also has a copy,
    /// if the route's references are in it.
    Hashed(BodyHasher, Option<BodyCopy>),
    /// A copy of the body, because the key, the caller or the fingerprint needs more than its hash.
    Buffered(BodyCopy),
    TooLarge,
    MemoryLimit,
}

pub(super) struct BodyCopy {
    bytes: BytesMut,
    /// Charges `bytes` to shadow mode's memory budget.
    reservation: Reservation,
}

impl BodyCopy {
    /// Returns false if the memory budget has no room for `data`.
    fn append(&mut self, data: &[u8]) -> bool {
        let fits = self.reservation.grow_or_shed(data.len());
        if fits {
            self.bytes.extend_from_slice(data);
        }
        fits
    }
}

/// A whole body that parsers can share. It is empty if the body has not been copied.
#[derive(Default)]
pub(super) struct KeptBody {
    pub(super) bytes: Bytes,
    _reservation: Option<Reservation>,
}

impl From<BodyCopy> for KeptBody {
    fn from(copy: BodyCopy) -> Self {
        Self {
            bytes: copy.bytes.freeze(),
            _reservation: Some(copy.reservation),
        }
    }
}

pub(super) struct ObservedUpload<U> {
    body: U,
    length: u64,
    limit: u64,
    /// Up to which length the body is copied. A longer body is only hashed.
    buffering: Buffering,
    /// `None` once the body has ended or failed.
    observation: Option<Observation>,
}

struct Observation {
    state: ObservedBody,
    sender: oneshot::Sender<ObservedBody>,
}

impl<U: Upload> ObservedUpload<U> {
    /// Wraps `body`. The receiver gets the result when the body ends, or an error if the body fails
    /// or is dropped before its end.
    pub(super) fn new(
        body: U,
        context: &RequestContext,
    ) -> (Self, oneshot::Receiver<ObservedBody>) {
        let (sender, receiver) = oneshot::channel();
        let policy = &context.route().policy;

        let key_needs_body = policy.key.has_body_field() || policy.key.has_request_hash();
        let buffering = if key_needs_body || policy.scope.reads_body() {
            Buffering::Always
        } else {
            shadow::buffering_for_fingerprint(&policy.fingerprint, &context.inbound.parts.headers)
        };

        let new_copy = || BodyCopy {
            bytes: BytesMut::new(),
            reservation: context.proxy.shadow.memory.reserve(),
        };
        let is_in_body = |source: &ReferenceSource| match source {
            ReferenceSource::Field(field) => field.reads_body(),
            ReferenceSource::Path | ReferenceSource::Key => false,
        };

        // Nothing has arrived yet. `update` switches to hashing if the body gets too long to copy.
        let state = if buffering.applies_to(0) {
            ObservedBody::Buffered(new_copy())
        } else {
            let references_need_body = policy.reference.iter().any(is_in_body);
            ObservedBody::Hashed(BodyHasher::default(), references_need_body.then(new_copy))
        };

        let mut upload = Self {
            body,
            length: 0,
            limit: policy.max_request_body,
            buffering,
            observation: Some(Observation { state, sender }),
        };

        // hyper never polls an empty body.
        if upload.body.is_end_stream() {
            upload.finish();
        }
        (upload, receiver)
    }

    fn update(&mut self, data: &[u8]) {
        let Some(Observation { state, .. }) = &mut self.observation else {
            return;
        };

        self.length += data.len() as u64;
        if self.length > self.limit {
            *state = ObservedBody::TooLarge;
            return;
        }

        match state {
            ObservedBody::Hashed(hasher, copy) => {
                hasher.update(data);

                // A part of the body could give a truncated reference, so the copy is all or nothing.
                let is_short = self.length <= MAX_COPY_FOR_REFERENCES;
                let is_copied = is_short && copy.as_mut().is_some_and(|copy| copy.append(data));
                if !is_copied {
                    *copy = None;
                }
            }
            ObservedBody::Buffered(copy) if !self.buffering.applies_to(self.length) => {
                let mut hasher = BodyHasher::default();
                hasher.update(&copy.bytes);
                hasher.update(data);
                *state = ObservedBody::Hashed(hasher, None);
            }
            ObservedBody::Buffered(copy) => {
                if !copy.append(data) {
                    *state = ObservedBody::MemoryLimit;
                }
            }
            ObservedBody::TooLarge | ObservedBody::MemoryLimit => {}
        }
    }

    fn finish(&mut self) {
        let Some(Observation { state, sender }) = self.observation.take() else {
            return;
        };

        // The observer task may already have ended.
        let _ = sender.send(state);
    }
}

impl<U: Upload> http_body::Body for ObservedUpload<U> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = &mut *self;
        let next = ready!(Pin::new(&mut this.body).poll_frame(context));

        match &next {
            Some(Ok(frame)) => {
                if let Some(data) = frame.data_ref() {
                    this.update(data);
                }

                // hyper does not poll a body of known length again after its last byte.
                if this.body.is_end_stream() {
                    this.finish();
                }
            }
            // Dropping the sender tells the observer task that the body has failed.
            Some(Err(_)) => this.observation = None,
            None => this.finish(),
        }

        Poll::Ready(next)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
