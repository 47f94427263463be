//! Replays a stored response without its content coding (RFC 9110 §8.4), such as gzip, to a retry
//! that does not accept that coding.
//!
//! 1. [`to_remove`] decides from the headers whether to decode.
//! 2. [`DecodedBody::take`] decodes the body once, only to measure it. A corrupt or oversized body
//!    is thus detected before any header is sent, and can be replayed as stored.
//! 3. [`DecodedBody::attach_to`] decodes it again, chunk by chunk, as the client reads it.

mod coding;
mod in_memory;
mod negotiation;

use std::{io::Read, mem};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{HeaderValue, Response, header};
use http_body::Frame;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use oncegate_core::idempotency::{HeaderList, Overload, StoredBody, StoredResponse};

use self::coding::{Coding, Decoder};
pub(super) use self::in_memory::decode_stored;
pub(crate) use self::{
    in_memory::decode_small,
    negotiation::{mark_unrequested, to_remove},
};
use crate::{
    BoxError,
    proxy::body::{Body, SEND_BUFFER_BYTES, StreamingMemory},
    runtime::{
        blocking,
        memory_budget::{MemoryBudget, Need, Reservation},
    },
    telemetry::log::with_sources,
};

/// The size of the chunks in which a decoded body is sent.
const CHUNK_BYTES: u64 = 32 << 10;

/// Headers and trailers that describe the encoded bytes, and so are wrong for the decoded content.
pub(super) const ENCODED_ONLY: [&str; 6] = [
    "content-encoding",
    "content-length",
    "content-md5",
    "digest",
    "content-digest",
    "repr-digest",
];

/// The body of a stored response that is known to be decodable.
pub(crate) struct DecodedBody {
    /// Owns the encoded bytes.
    decoder: Decoder,
    /// The length of the decoded content, in bytes.
    length: u64,
    /// Counts the decoder's buffers against the memory budget until the body is dropped.
    _reservation: Reservation,
    /// Tells the server how much memory it would free by shedding this response, if the client
    /// stops reading. These are only numbers, which reserve nothing.
    memory_report: StreamingMemory,
}

impl DecodedBody {
    /// Takes the body out of `stored` and updates the headers that depend on the coding. Returns
    /// `None` and leaves `stored` unchanged if the body cannot be decoded.
    ///
    /// # Errors
    /// Fails if the decoder's buffers do not fit in `budget`.
    pub(crate) async fn take(
        stored: &mut StoredResponse,
        coding: Coding,
        budget: &MemoryBudget,
    ) -> Result<Option<Self>, Overload> {
        let StoredBody::Full { bytes, trailers } = &mut stored.body else {
            return Ok(None);
        };
        if bytes.is_empty() {
            return Ok(None);
        }

        let length = match coding.measure(bytes.clone()).await {
            Ok(length) => length,
            Err(error) => {
                let error = with_sources(&error);
                tracing::warn!(
                    ?coding,
                    error,
                    "cannot decode the stored response; replaying it as stored"
                );
                return Ok(None);
            }
        };

        let decoder_bytes = coding.memory_for(length);
        let reservation = reserve(budget, length, decoder_bytes)?;

        let content_bytes = usize::try_from(length).unwrap_or(usize::MAX);
        let memory_report = StreamingMemory {
            // The encoded bytes are not in `reservation`. The budget was charged for them when they
            // were read.
            reserved: bytes.len() + decoder_bytes,
            // Decoded chunks queue up in the connection's send buffer, outside the budget.
            buffers: content_bytes.min(SEND_BUFFER_BYTES),
        };

        adapt_to_decoded(&mut stored.headers);
        adapt_to_decoded(trailers);
        let encoded = mem::take(bytes);

        Ok(Some(Self {
            decoder: coding.decoder(encoded),
            length,
            _reservation: reservation,
            memory_report,
        }))
    }

    /// Inserts the decoded content into `response`, whose body must be empty except for trailers.
    pub(crate) fn attach_to(self, mut response: Response<Body>) -> Response<Body> {
        // HTTP/1.1 can send trailers only with chunked framing.
        let headers = response.headers_mut();
        if !headers.contains_key(header::TRAILER) {
            headers.insert(header::CONTENT_LENGTH, self.length.into());
        }
        response.extensions_mut().insert(self.memory_report);

        // Each chunk is decoded on another thread, which takes the decoder and hands it back.
        let chunks = stream::try_unfold(self, |body| async move {
            blocking::run(move || body.next_frame()).await?
        });

        response.map(|only_trailers| {
            let frames = chunks.chain(BodyStream::new(only_trailers));
            StreamBody::new(frames).boxed_unsync()
        })
    }

    /// Returns the next chunk and the rest of the body, or `None` at its end.
    fn next_frame(mut self) -> Result<Option<(Frame<Bytes>, Self)>, BoxError> {
        let mut chunk = Vec::new();
        let mut reader = self.decoder.by_ref().take(CHUNK_BYTES);
        reader.read_to_end(&mut chunk)?;

        if chunk.is_empty() {
            return Ok(None);
        }
        Ok(Some((Frame::data(chunk.into()), self)))
    }
}

/// Reserves `total_bytes` of `budget` for decoding a replay whose content has `body_length` bytes.
fn reserve(
    budget: &MemoryBudget,
    body_length: u64,
    total_bytes: usize,
) -> Result<Reservation, Overload> {
    let mut reservation = budget.reserve();
    let has_memory = reservation.cover(Need::Replay {
        body_length,
        total_bytes,
    });
    if !has_memory {
        return Err(Overload::BodyMemory);
    }
    Ok(reservation)
}

/// Adapts the headers or trailers of an encoded body to the decoded one.
fn adapt_to_decoded(headers: &mut HeaderList) {
    headers.retain(|(name, _)| !ENCODED_ONLY.contains(&name.as_str()));

    // A strong entity tag identifies the encoded bytes (RFC 9110 §8.8.3.3), so it becomes weak.
    for (name, value) in headers {
        let is_strong_tag = *name == header::ETAG && !value.as_bytes().starts_with(b"W/");
        if !is_strong_tag {
            continue;
        }

        let weak_tag = [b"W/", value.as_bytes()].concat();
        if let Ok(weak_value) = HeaderValue::from_bytes(&weak_tag) {
            *value = weak_value;
        }
    }
}
