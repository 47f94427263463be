//! How an upstream call has ended, and what has been read of its response.

use std::sync::Arc;

use bytes::Bytes;
use http::response::Parts;
use oncegate_core::idempotency::{HeaderList, NotStored};

use crate::{
    fault::Cause,
    proxy::{
        body::{Reservation, ResponseBuffer},
        error::NoAnswer,
        reply::{self, content_coding},
    },
    telemetry::otlp::UpstreamSpan,
    upstream::UpstreamBody,
};

#[must_use]
pub(super) enum UpstreamResult {
    /// The upstream provably did not process the request.
    NotSent(NotSent),
    /// Some or all of the request was sent, but no final response head arrived.
    Lost(NoAnswer),
    Complete {
        head: Parts,
        bytes: Bytes,
        trailers: HeaderList,
        reservation: Arc<Reservation>,
    },
    /// A response too slow or too large to buffer.
    Streaming {
        head: Parts,
        buffer: ResponseBuffer<UpstreamBody>,
        reason: NotStored,
    },
    /// The response head arrived, but the body failed or stalled.
    Truncated { head: Parts, error: String },
}

/// Why the reading of a response body into its buffer has stopped.
#[derive(Clone, Copy)]
pub(super) enum ReadEnd {
    Complete,
    /// The body has failed or stalled, or the proxy has given up on it.
    Broken,
    /// The body is too slow or too large to buffer, but the rest of it can still be read.
    Unfinished(NotStored),
}

impl ReadEnd {
    pub(super) fn of(read: Result<(), NotStored>) -> Self {
        match read {
            Ok(()) => Self::Complete,
            Err(NotStored::Broken) => Self::Broken,
            Err(reason) => Self::Unfinished(reason),
        }
    }
}

impl UpstreamResult {
    pub(super) fn new(head: Parts, mut buffer: ResponseBuffer<UpstreamBody>, end: ReadEnd) -> Self {
        match end {
            ReadEnd::Broken => Self::Truncated {
                head,
                error: buffer.describe_error(),
            },
            ReadEnd::Unfinished(reason) if buffer.trailers.is_empty() => {
                // A stream may last long, so it stops counting against `upstream.max_connections`.
                buffer.body = buffer.body.release_permit();
                Self::Streaming {
                    head,
                    buffer,
                    reason,
                }
            }
            // Trailers are the last frame, so a body that has them is complete in any case.
            ReadEnd::Complete | ReadEnd::Unfinished(_) => {
                let bytes = buffer.take_bytes();
                // Only oncegate may set its idempotency headers, even as trailers.
                let mut trailers = buffer.trailers;
                trailers.retain(|(name, _)| !reply::is_idempotency_header(name.as_str()));

                Self::Complete {
                    head,
                    bytes,
                    trailers,
                    reservation: Arc::new(buffer.reservation),
                }
            }
        }
    }

    pub(super) fn head(&self) -> Option<&Parts> {
        match self {
            Self::Complete { head, .. }
            | Self::Streaming { head, .. }
            | Self::Truncated { head, .. } => Some(head),
            Self::NotSent(_) | Self::Lost(_) => None,
        }
    }

    /// Returns the body without its content coding, if it is complete and can be decoded. A coded
    /// body is decoded only up to 64 KiB.
    pub(super) fn content(&self) -> Option<Bytes> {
        match self {
            Self::Complete { head, bytes, .. } => {
                content_coding::decode_small(&head.headers, bytes)
            }
            Self::NotSent(_) | Self::Lost(_) | Self::Streaming { .. } | Self::Truncated { .. } => {
                None
            }
        }
    }

    pub(super) fn record_on_span(&self, span: &mut UpstreamSpan) {
        match self {
            Self::NotSent(reason) => span.end_with_error(reason.into()),
            Self::Lost(lost) => span.end_with_error(lost.reason.label()),
            Self::Complete { head, .. } | Self::Streaming { head, .. } => {
                span.end_with_status(head.status)
            }
            Self::Truncated { .. } => span.end_with_error("response_truncated"),
        }
    }

    pub(super) fn reservation(&self) -> Option<Arc<Reservation>> {
        match self {
            Self::Complete { reservation, .. } => Some(Arc::clone(reservation)),
            Self::NotSent(_) | Self::Lost(_) | Self::Streaming { .. } | Self::Truncated { .. } => {
                None
            }
        }
    }
}

/// Why a request was not sent. The variant's name is the error type on the span.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum NotSent {
    /// Connecting failed, or the connection failed before the upstream accepted the request.
    #[strum(serialize = "upstream_unreachable")]
    Unreachable(Cause),
    /// Timed out waiting for one of the `upstream.max_connections` slots.
    Overloaded,
    /// Half the lease had passed since the store last confirmed the claim.
    StaleLease,
    /// The shutdown grace period has expired.
    Draining,
}
