//! Decodes a stored response for a retry that does not accept its content coding (RFC 9110 §8.4,
//! §12.5.3).
//!
//! The body is decoded twice. The first pass only measures it, so that a corrupt or oversized body
//! is detected before any header is sent and can be replayed as stored. The second pass streams it
//! to the client. [`to_remove`] says whether to decode, and [`DecodedBody`] does it.
//!
//! Two functions decode a body into memory instead, for code that needs its content:
//! [`decode_small`] and [`decode_stored`].

use std::{
    io::{self, Read},
    mem,
};

use brotli_decompressor::{
    BrotliDecoderParameter::BROTLI_DECODER_PARAM_LARGE_WINDOW, Decompressor,
};
use bytes::{Buf, Bytes, buf::Reader};
use flate2::bufread::{DeflateDecoder, MultiGzDecoder, ZlibDecoder};
use futures_util::{StreamExt, stream};
use http::{HeaderMap, HeaderName, HeaderValue, Response, header};
use http_body::Frame;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use oncegate_core::idempotency::{
    HeaderList, Overload, StoredBody, StoredResponse, record::response::UNREQUESTED_CODING_HEADER,
};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};
use tokio::sync::Semaphore;

use crate::{
    BoxError,
    proxy::body::{Body, SEND_BUFFER_BYTES, StreamingMemory},
    runtime::{
        blocking,
        memory_budget::{MemoryBudget, Need, Reservation},
    },
    telemetry::log::with_sources,
    upstream::headers::{list, list_members},
};

/// A body that decodes to more than this is treated as if it could not be decoded.
const MAX_DECODED_BYTES: u64 = 64 << 20;

/// The limit of [`decode_small`], for both the encoded and the decoded body.
const MAX_SMALL_BYTES: u64 = 64 << 10;

/// The size of the chunks in which a decoded body is sent.
const CHUNK_BYTES: u64 = 32 << 10;

/// Limits the CPU and memory of first passes, whose memory use is not known in advance.
static MEASURING: Semaphore = Semaphore::const_new(2);

/// Headers and trailers that describe the encoded bytes.
pub(super) const ENCODED_ONLY: [&str; 6] = [
    "content-encoding",
    "content-length",
    "content-md5",
    "digest",
    "content-digest",
    "repr-digest",
];

/// Adds an internal marker to the `headers` to be stored, if the upstream has used a coding that
/// the first `request` did not accept. That client receives the body encoded nevertheless, so an
/// identical retry must too. [`to_remove`] therefore returns `None` for a marked response.
pub(crate) fn mark_unrequested(headers: &mut HeaderList, request: &HeaderMap) {
    if to_remove(headers, request).is_some() {
        let name = HeaderName::from_static(UNREQUESTED_CODING_HEADER);
        headers.push((name, HeaderValue::from_static("1")));
    }
}

/// Returns the coding in the `stored` headers if it is supported, may be removed, and the request
/// does not accept it.
pub(crate) fn to_remove(stored: &HeaderList, request: &HeaderMap) -> Option<Coding> {
    let mut names = stored_list(stored, header::CONTENT_ENCODING);
    let name = names.next()?;
    let coding = Coding::from_name(name)?;
    let has_more_codings = names.next().is_some();

    if has_more_codings || !may_transform(stored) || accepts(request, coding) {
        return None;
    }
    Some(coding)
}

/// Returns whether a response with the `stored` headers may be sent without its coding.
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

/// Returns the members of a comma-separated header, like [`list`] but for `stored` headers.
fn stored_list(stored: &HeaderList, wanted: HeaderName) -> impl Iterator<Item = &[u8]> {
    stored
        .iter()
        .filter(move |(name, _)| *name == wanted)
        .flat_map(|(_, value)| list_members(value))
}

/// Returns the decoded content of a response, for example to test the route's `outcome` conditions,
/// or `None` if it cannot be decoded. Decoding runs on the calling thread, so it fails beyond
/// 64 KiB.
pub(crate) fn decode_small(headers: &HeaderMap, body: &Bytes) -> Option<Bytes> {
    let mut names = list(headers, header::CONTENT_ENCODING);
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

/// Returns the decoded content of a stored response, which counts against `budget` if it is a copy.
/// Returns `None` if `body` is corrupt, decodes to more than 64 MiB, or has several codings or an
/// unsupported one.
///
/// # Errors
/// Fails if the content and the decoder's buffers do not fit in `budget`.
pub(super) async fn decode_stored(
    headers: &HeaderList,
    body: &Bytes,
    budget: &MemoryBudget,
) -> Result<Option<Bytes>, Overload> {
    let names: Vec<&[u8]> = stored_list(headers, header::CONTENT_ENCODING)
        .filter(|name| !name.eq_ignore_ascii_case(b"identity"))
        .collect();
    if names.is_empty() || body.is_empty() {
        return Ok(Some(body.clone()));
    }

    let [name] = names[..] else {
        return Ok(None);
    };
    let Some(coding) = Coding::from_name(name) else {
        return Ok(None);
    };
    let Ok(length) = measure(coding, body.clone()).await else {
        return Ok(None);
    };

    let capacity = usize::try_from(length).map_err(|_| Overload::BodyMemory)?;
    let needed_bytes = capacity + coding.memory_for(length);
    let mut reservation = budget.reserve();
    let has_memory = reservation.cover(Need::Replay {
        body_length: length,
        total_bytes: needed_bytes,
    });
    if !has_memory {
        return Err(Overload::BodyMemory);
    }

    let encoded = body.clone();
    let decode = move || {
        let mut content = vec![0; capacity];
        coding.decoder(encoded).read_exact(&mut content).ok()?;
        Some(reservation.attach_to(content.into()))
    };
    let content = blocking::run(decode).await.unwrap_or(None);
    Ok(content)
}

/// Returns whether `Accept-Encoding` allows `coding`. An absent header allows none: RFC 9110
/// permits any coding in that case, but such clients, including curl, do not decode.
fn accepts(request: &HeaderMap, coding: Coding) -> bool {
    let mut is_accepted_by_wildcard = false;

    for member in list(request, header::ACCEPT_ENCODING) {
        // A member is a name and optional parameters, such as `gzip;q=0.5`.
        let mut parts = member.split(|&byte| byte == b';').map(<[u8]>::trim_ascii);
        let name = parts.next().unwrap_or_default();
        let is_accepted = !parts.any(is_zero_weight);

        if Coding::from_name(name) == Some(coding) {
            return is_accepted;
        }
        if name == b"*" && is_accepted {
            is_accepted_by_wildcard = true;
        }
    }

    is_accepted_by_wildcard
}

/// Returns whether `parameter` is a weight such as `q=0` or `q=0.000`, which refuses a coding.
fn is_zero_weight(parameter: &[u8]) -> bool {
    let [b'q' | b'Q', b'=', weight @ ..] = parameter else {
        return false;
    };
    weight.iter().all(|byte| matches!(byte, b'0' | b'.'))
}

/// The body of a stored response, known to decode to `length` bytes.
pub(crate) struct DecodedBody {
    decoder: Decoder,
    length: u64,
    memory: StreamingMemory,
    /// Counts the decoder's buffers against the memory budget until the body is dropped.
    _reservation: Reservation,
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

        let length = match measure(coding, bytes.clone()).await {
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
        let mut reservation = budget.reserve();
        let has_memory = reservation.cover(Need::Replay {
            body_length: length,
            total_bytes: decoder_bytes,
        });
        if !has_memory {
            return Err(Overload::BodyMemory);
        }

        let content_bytes = usize::try_from(length).unwrap_or(usize::MAX);
        let memory = StreamingMemory {
            reserved: bytes.len() + decoder_bytes,
            buffers: content_bytes.min(SEND_BUFFER_BYTES),
        };

        update_headers(&mut stored.headers);
        update_headers(trailers);
        let encoded = mem::take(bytes);

        Ok(Some(Self {
            decoder: coding.decoder(encoded),
            length,
            memory,
            _reservation: reservation,
        }))
    }

    /// Inserts the decoded content into `response`, whose body must be empty except for trailers.
    pub(crate) fn attach_to(self, mut response: Response<Body>) -> Response<Body> {
        // HTTP/1.1 can send trailers only with chunked framing.
        let headers = response.headers_mut();
        if !headers.contains_key(header::TRAILER) {
            headers.insert(header::CONTENT_LENGTH, self.length.into());
        }
        response.extensions_mut().insert(self.memory);

        // Each chunk is decoded on another thread, which takes the decoder and hands it back.
        let chunks = stream::try_unfold(self, |body| async move {
            blocking::run(move || body.next_frame()).await?
        });

        response.map(|trailers| {
            let frames = chunks.chain(BodyStream::new(trailers));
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

/// Returns the decoded length in bytes.
///
/// # Errors
/// Fails if `encoded` is corrupt, or decodes to more than [`MAX_DECODED_BYTES`].
async fn measure(coding: Coding, encoded: Bytes) -> io::Result<u64> {
    // The decoder's buffers are outside the memory budget, so it is created inside the closure,
    // which runs only with a permit of `MEASURING`.
    let count = move || {
        let mut decoder = coding.decoder(encoded).take(MAX_DECODED_BYTES + 1);
        io::copy(&mut decoder, &mut io::sink())
    };
    let length = blocking::run_limited(&MEASURING, count).await??;

    if length > MAX_DECODED_BYTES {
        let message = format!("the decoded body exceeds {} MiB", MAX_DECODED_BYTES >> 20);
        return Err(io::Error::other(message));
    }
    Ok(length)
}

/// Adapts the headers or trailers of an encoded body to the decoded one.
fn update_headers(headers: &mut HeaderList) {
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

// A decoder's *window* is the recent output that it keeps, because later input can refer to it.

/// The largest window of gzip and deflate, in bytes (RFC 1951 §2).
const DEFLATE_WINDOW: usize = 32 << 10;

/// The largest window of Brotli, in bytes (RFC 7932 §9.1).
const BROTLI_WINDOW: usize = 16 << 20;

/// The largest window of Zstandard in HTTP, in bytes (RFC 9659 §3).
const ZSTD_WINDOW: usize = 8 << 20;

/// An allowance for a decoder's tables and one chunk of output, in bytes.
const BASE_MEMORY: usize = 64 << 10;

const BROTLI_INPUT_BUFFER_BYTES: usize = 4096;

type Decoder = Box<dyn Read + Send>;

/// A content coding that the proxy can decode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString)]
#[strum(ascii_case_insensitive)]
pub(crate) enum Coding {
    #[strum(serialize = "gzip", serialize = "x-gzip")]
    Gzip,
    Deflate,
    #[strum(serialize = "br")]
    Brotli,
    Zstd,
}

impl Coding {
    fn from_name(name: &[u8]) -> Option<Self> {
        str::from_utf8(name).ok()?.parse().ok()
    }

    fn decoder(self, encoded: Bytes) -> Decoder {
        match self {
            Self::Gzip => Box::new(MultiGzDecoder::new(encoded.reader())),
            Self::Deflate if has_zlib_header(&encoded) => {
                Box::new(ZlibDecoder::new(encoded.reader()))
            }
            // Some servers omit the zlib wrapper (RFC 9110 §8.4.1.2).
            Self::Deflate => Box::new(DeflateDecoder::new(encoded.reader())),
            Self::Brotli => {
                let mut decoder = Decompressor::new(encoded.reader(), BROTLI_INPUT_BUFFER_BYTES);
                // This non-standard extension is enabled by default and allows a window of 1 GiB.
                decoder.set_parameter(BROTLI_DECODER_PARAM_LARGE_WINDOW, 0);
                Box::new(decoder)
            }
            Self::Zstd => {
                let mut frame = FrameDecoder::new();
                frame.set_max_window_size(ZSTD_WINDOW as u64);
                Box::new(ZstdDecoder {
                    frame,
                    source: encoded.reader(),
                })
            }
        }
    }

    /// Estimates the bytes of memory needed to produce `length` bytes of output.
    fn memory_for(self, length: u64) -> usize {
        let window = match self {
            Self::Gzip | Self::Deflate => DEFLATE_WINDOW,
            Self::Brotli => BROTLI_WINDOW,
            Self::Zstd => ZSTD_WINDOW,
        };
        let content_bytes = usize::try_from(length).unwrap_or(usize::MAX);
        let used_window = content_bytes.min(window);

        // Window buffers grow by doubling.
        BASE_MEMORY + 2 * used_window
    }
}

/// Returns whether the first two bytes have a valid zlib checksum and name the method deflate
/// (RFC 1950 §2.2).
fn has_zlib_header(encoded: &[u8]) -> bool {
    const METHOD_BITS: u8 = 0x0f;
    const DEFLATE_METHOD: u8 = 8;
    const CHECKSUM_DIVISOR: u16 = 31;

    let [method_and_window, flags, ..] = *encoded else {
        return false;
    };

    let header = u16::from_be_bytes([method_and_window, flags]);
    let method = method_and_window & METHOD_BITS;
    header.is_multiple_of(CHECKSUM_DIVISOR) && method == DEFLATE_METHOD
}

/// Decodes a sequence of frames. ruzstd's `StreamingDecoder` would silently stop after the first.
struct ZstdDecoder {
    frame: FrameDecoder,
    source: Reader<Bytes>,
}

impl Read for ZstdDecoder {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        // The loop runs until there is output, or the input has ended.
        while self.frame.can_collect() == 0 {
            if !self.frame.is_finished() {
                let one_block = BlockDecodingStrategy::UptoBlocks(1);
                let decoded = self.frame.decode_blocks(&mut self.source, one_block);
                decoded.map_err(io::Error::other)?;
            } else if self.source.get_ref().is_empty() {
                return Ok(0);
            } else {
                // `reset` reads the header of the next frame.
                let started = self.frame.reset(&mut self.source);
                started.map_err(io::Error::other)?;
            }
        }

        self.frame.read(buffer)
    }
}
