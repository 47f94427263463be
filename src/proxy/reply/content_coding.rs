//! Replays a stored response without its content coding (RFC 9110 §8.4), such as gzip, to a retry
//! that does not accept that coding.
//!
//! 1. [`to_remove`] decides from the headers whether to decode.
//! 2. [`DecodedBody::take`] decodes the body once, only to measure it. A corrupt or oversized body
//!    is thus detected before any header is sent, and can be replayed as stored.
//! 3. [`DecodedBody::attach_to`] decodes it again, chunk by chunk, as the client reads it.

use std::{io::Read, mem};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{HeaderMap, HeaderName, HeaderValue, Response, header};
use http_body::Frame;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use oncegate_core::idempotency::{
    HeaderList, Overload, StoredBody, StoredResponse, record::response::UNREQUESTED_CODING_HEADER,
};

use super::{WeightedMember, weighted_members};
use crate::{
    BoxError,
    proxy::body::{Body, SEND_BUFFER_BYTES, StreamingMemory},
    runtime::{
        blocking,
        memory_budget::{MemoryBudget, MemoryNeed, Reservation},
    },
    telemetry::log::with_sources,
    upstream::{
        coding::{Coding, Decoder, applied},
        headers::{list, stored_list},
    },
};

const CHUNK_BYTES: u64 = 32 << 10;

/// The limit of [`decode_small`], for both the encoded and the decoded body.
const MAX_SMALL_BYTES: u64 = 64 << 10;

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
    decoder: Decoder,
    /// The length of the decoded content, in bytes.
    length: u64,
    /// Counts the decoder's buffers against the memory budget until the body is dropped.
    _reservation: Reservation,
    /// Tells the server how much memory it would free by shedding this response, if the client
    /// stops reading. These are only numbers, which reserve nothing.
    streaming_memory: StreamingMemory,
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
        let streaming_memory = StreamingMemory {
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
            streaming_memory,
        }))
    }

    /// Inserts the decoded content into `response`, whose body must be empty except for trailers.
    pub(crate) fn attach_to(self, mut response: Response<Body>) -> Response<Body> {
        // HTTP/1.1 can send trailers only with chunked framing.
        let headers = response.headers_mut();
        if !headers.contains_key(header::TRAILER) {
            headers.insert(header::CONTENT_LENGTH, self.length.into());
        }
        response.extensions_mut().insert(self.streaming_memory);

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

fn reserve(
    budget: &MemoryBudget,
    body_length: u64,
    total_bytes: usize,
) -> Result<Reservation, Overload> {
    let mut reservation = budget.reserve();
    let has_memory = reservation.cover(MemoryNeed::Replay {
        body_length,
        total_bytes,
    });
    if !has_memory {
        return Err(Overload::BodyMemory);
    }
    Ok(reservation)
}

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

/// Returns the decoded content of a response, for example to test the route's `outcome` conditions,
/// or `None` if it cannot be decoded. Decoding runs on the calling thread, so it fails beyond
/// 64 KiB.
pub(crate) fn decode_small(headers: &HeaderMap, body: &Bytes) -> Option<Bytes> {
    let mut names = applied(list(headers, header::CONTENT_ENCODING));
    let Some(name) = names.next() else {
        return Some(body.clone());
    };

    let coding = Coding::from_name(name)?;
    let has_more_codings = names.next().is_some();
    if has_more_codings || body.len() as u64 > MAX_SMALL_BYTES {
        return None;
    }

    // The additional byte shows whether the content exceeds the limit.
    let mut decoder = coding.decoder(body.clone()).take(MAX_SMALL_BYTES + 1);
    let mut content = Vec::new();
    let length = decoder.read_to_end(&mut content).ok()?;
    if length as u64 > MAX_SMALL_BYTES {
        return None;
    }

    Some(content.into())
}

/// Returns the decoded content of a stored response, or `body` itself if it has no coding. Returns
/// `None` if `body` is corrupt, decodes to more than 64 MiB, or has several codings or an
/// unsupported one. Decoded content counts against `budget` until it is dropped.
///
/// # Errors
/// Fails if the content and the decoder's buffers do not fit in `budget`.
pub(super) async fn decode_stored(
    headers: &HeaderList,
    body: &Bytes,
    budget: &MemoryBudget,
) -> Result<Option<Bytes>, Overload> {
    let names: Vec<&[u8]> = applied(stored_list(headers, header::CONTENT_ENCODING)).collect();
    if names.is_empty() || body.is_empty() {
        return Ok(Some(body.clone()));
    }

    let [name] = names[..] else {
        return Ok(None);
    };
    let Some(coding) = Coding::from_name(name) else {
        return Ok(None);
    };
    let Ok(length) = coding.measure(body.clone()).await else {
        return Ok(None);
    };

    let capacity = usize::try_from(length).map_err(|_| Overload::BodyMemory)?;
    let needed_bytes = capacity + coding.memory_for(length);
    let reservation = reserve(budget, length, needed_bytes)?;

    let encoded = body.clone();
    let decode = move || {
        let mut content = vec![0; capacity];
        coding.decoder(encoded).read_exact(&mut content).ok()?;
        Some(reservation.attach_to(content.into()))
    };
    let content = blocking::run(decode).await.unwrap_or(None);
    Ok(content)
}

/// Returns the coding in the `stored` headers if it is supported, may be removed, and the request
/// does not accept it.
pub(crate) fn to_remove(stored: &HeaderList, request: &HeaderMap) -> Option<Coding> {
    let mut names = applied(stored_list(stored, header::CONTENT_ENCODING));
    let name = names.next()?;
    let coding = Coding::from_name(name)?;
    let has_more_codings = names.next().is_some();

    if has_more_codings || !may_transform(stored) || accepts(request, coding) {
        return None;
    }
    Some(coding)
}

/// Adds an internal marker to the `headers` to be stored, if the upstream has used a coding that
/// the first `request` did not accept. That client receives the body encoded nevertheless, so an
/// identical retry must too. The marker therefore forbids decoding.
pub(crate) fn mark_unrequested(headers: &mut HeaderList, request: &HeaderMap) {
    if to_remove(headers, request).is_some() {
        let name = HeaderName::from_static(UNREQUESTED_CODING_HEADER);
        headers.push((name, HeaderValue::from_static("1")));
    }
}

fn may_transform(stored: &HeaderList) -> bool {
    let is_unrequested = stored
        .iter()
        .any(|(name, _)| name == UNREQUESTED_CODING_HEADER);
    if is_unrequested {
        return false;
    }

    // A range refers to the encoded bytes.
    let is_partial = stored_list(stored, header::CONTENT_RANGE).next().is_some();
    if is_partial {
        return false;
    }

    let mut directives = stored_list(stored, header::CACHE_CONTROL);
    !directives.any(|directive| directive.eq_ignore_ascii_case(b"no-transform"))
}

/// Returns whether `Accept-Encoding` allows `coding`. An absent header allows none: RFC 9110
/// permits any coding in that case, but such clients, including curl, do not decode.
fn accepts(request: &HeaderMap, coding: Coding) -> bool {
    let mut is_accepted_by_wildcard = false;

    for WeightedMember { name, is_accepted } in weighted_members(request, header::ACCEPT_ENCODING) {
        if Coding::from_name(name) == Some(coding) {
            return is_accepted;
        }
        if name == b"*" && is_accepted {
            is_accepted_by_wildcard = true;
        }
    }

    is_accepted_by_wildcard
}
