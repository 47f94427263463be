//! The bodies of requests and responses.

mod discard;
mod peek;
mod request_buffer;
mod response_buffer;
#[cfg(test)]
mod samples;
mod upload;

use std::{
    collections::VecDeque,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures_util::stream;
use http::{HeaderMap, HeaderValue};
use http_body::{Frame, SizeHint};
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use oncegate_core::idempotency::HeaderList;

pub(crate) use self::upload::{CheckedBody, Upload};
pub(super) use self::{
    discard::{UnreadBody, discard_upload, drain, expects_continue},
    peek::{PeekEnd, Resumed, peek},
    request_buffer::buffer_request,
    response_buffer::{BodyState, ResponseBuffer},
};
use crate::BoxError;
pub(crate) use crate::runtime::memory_budget::LARGE_REQUEST_BYTES;
pub(super) use crate::runtime::memory_budget::{MemoryBudget, Reservation};

/// The body type of every response sent to a client.
pub(crate) type Body = UnsyncBoxBody<Bytes, BoxError>;

/// How much of a response hyper queues for an HTTP/2 stream. With the default settings, it queues
/// the same amount for an HTTP/1 connection.
pub(crate) const SEND_BUFFER_BYTES: usize = 64 << 10;

/// A response extension with the memory, in bytes, that a body holds to produce its next frames.
/// The server adds it to the memory of a response that is waiting for its client.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StreamingMemory {
    /// Memory that already counts against the budget.
    pub(crate) reserved: usize,
    /// Buffers outside the budget that fill up if the client does not read.
    pub(crate) buffers: usize,
}

/// Returns the approximate memory of `headers`, in bytes.
pub(crate) fn header_bytes(headers: &HeaderMap) -> usize {
    const ENTRY_BYTES: usize = 64;

    headers
        .iter()
        .map(|(name, value)| ENTRY_BYTES + name.as_str().len() + value.len())
        .sum()
}

pub(super) fn full(bytes: Bytes) -> Body {
    Full::new(bytes)
        .map_err(|never| match never {})
        .boxed_unsync()
}

/// Returns a body of known length that consists of `parts`. They are not joined, because the copy
/// would not count against the memory budget.
pub(super) fn concatenated(parts: impl IntoIterator<Item = Bytes>) -> Body {
    let unsent = parts.into_iter().filter(|part| !part.is_empty()).collect();
    Concatenated { unsent }.boxed_unsync()
}

struct Concatenated {
    unsent: VecDeque<Bytes>,
}

impl http_body::Body for Concatenated {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let next = self.unsent.pop_front();
        Poll::Ready(next.map(|part| Ok(Frame::data(part))))
    }

    fn is_end_stream(&self) -> bool {
        self.unsent.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        let length = self.unsent.iter().map(|part| part.len() as u64).sum();
        SizeHint::with_exact(length)
    }
}

/// Returns a body that consists of `bytes` followed by `trailers`.
///
/// The body reports no length. Otherwise hyper would use `Content-Length` on HTTP/1.1 and omit the
/// trailers.
pub(super) fn with_trailers(bytes: Bytes, trailers: &HeaderList) -> Body {
    let mut map = HeaderMap::new();
    for (name, value) in trailers {
        // `append` would panic at the map's size limit (tens of thousands of entries). Drop the
        // excess instead.
        let _ = map.try_append(name.clone(), value.clone());
    }

    let frames = [Ok(Frame::data(bytes)), Ok(Frame::trailers(map))];
    StreamBody::new(stream::iter(frames)).boxed_unsync()
}

/// Returns the `Trailer` header value for `trailers`, or `None` if there are none. hyper sends no
/// HTTP/1.1 trailers without that header.
pub(super) fn trailer_names(trailers: &HeaderList) -> Option<HeaderValue> {
    if trailers.is_empty() {
        return None;
    }

    let mut names: Vec<&str> = Vec::new();
    for (name, _) in trailers {
        if !names.contains(&name.as_str()) {
            names.push(name.as_str());
        }
    }
    HeaderValue::from_str(&names.join(", ")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trailer_names_are_deduplicated() {
        let trailers: HeaderList = [("a", "1"), ("b", "2"), ("a", "3")]
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
            .to_vec();

        assert_eq!(trailer_names(&trailers).unwrap(), "a, b");
        assert!(trailer_names(&HeaderList::new()).is_none());
    }
}
