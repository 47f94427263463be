//! Decodes a stored response for a retry that does not accept its content coding (RFC 9110 §8.4,
//! §12.5.3).
//!
//! The body is decoded twice. The first pass only measures it, so that a corrupt or oversized body
//! is detected before any header is sent and can be replayed as stored. The second pass streams it
//! to the client.

use std::io::{self, Read};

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
        memory_budget::{MemoryBudget, Reservation},
    },
    telemetry::log::with_sources,
    upstream::headers::{list, list_members},
};

const MAX_DECODED_BYTES: u64 = 64 << 20;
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

/// Marks the `headers` of a new response if its own `request` does not accept its coding. The
/// client receives it encoded nevertheless, so an identical retry must too.
pub(crate) fn mark_unrequested(headers: &mut HeaderList, request: &HeaderMap) {
    if to_remove(headers, request).is_some() {
        headers.push((
            HeaderName::from_static(UNREQUESTED_CODING_HEADER),
            HeaderValue::from_static("1"),
        ));
    }
}

/// Returns the coding in the `stored` headers if it is supported, may be removed, and the request
/// does not accept it.
pub(crate) fn to_remove(stored: &HeaderList, request: &HeaderMap) -> Option<Coding> {
    let members = |wanted: HeaderName| {
        stored
            .iter()
            .filter(move |(name, _)| *name == wanted)
            .flat_map(|(_, value)| list_members(value))
    };
    let mut codings = members(header::CONTENT_ENCODING);
    let coding = Coding::from_name(codings.next()?)?;
    let may_transform = codings.next().is_none()
        && stored
            .iter()
            .all(|(name, _)| name != UNREQUESTED_CODING_HEADER)
        && members(header::CONTENT_RANGE).next().is_none()
        && !members(header::CACHE_CONTROL)
            .any(|directive| directive.eq_ignore_ascii_case(b"no-transform"));
    (may_transform && !accepts(request, coding)).then_some(coding)
}

/// Returns the decoded content of a new response, for `outcome` conditions, or `None` if it cannot
/// be decoded. Decoding runs on the calling thread, so it fails beyond 64 KiB.
pub(crate) fn decode_small(headers: &HeaderMap, body: &Bytes) -> Option<Bytes> {
    const LIMIT: u64 = 64 << 10;
    let mut codings = list(headers, header::CONTENT_ENCODING);
    let Some(name) = codings.next() else {
        return Some(body.clone());
    };
    let coding = Coding::from_name(name)
        .filter(|_| codings.next().is_none() && body.len() as u64 <= LIMIT)?;
    let mut decoded = Vec::new();
    let length = coding
        .decoder(body.clone())
        .take(LIMIT + 1)
        .read_to_end(&mut decoded)
        .ok()?;
    (length as u64 <= LIMIT).then(|| decoded.into())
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
    let names: Vec<&[u8]> = headers
        .iter()
        .filter(|(name, _)| name == header::CONTENT_ENCODING)
        .flat_map(|(_, value)| list_members(value))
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
    let mut reservation = budget.reserve();
    if !reservation.ensure_for_replay(capacity + coding.memory_for(length), length) {
        return Err(Overload::BodyMemory);
    }

    let encoded = body.clone();
    let decode = move || {
        let mut content = vec![0; capacity];
        coding.decoder(encoded).read_exact(&mut content).ok()?;
        Some(reservation.attach_to(content.into()))
    };
    Ok(blocking::run(decode).await.ok().flatten())
}

/// Returns whether `Accept-Encoding` allows `coding`. An absent header allows none: RFC 9110
/// permits any coding in that case, but such clients, including curl, do not decode.
fn accepts(request: &HeaderMap, coding: Coding) -> bool {
    let mut by_wildcard = false;
    for member in list(request, header::ACCEPT_ENCODING) {
        let mut parts = member.split(|&byte| byte == b';').map(<[u8]>::trim_ascii);
        let name = parts.next().unwrap_or_default();
        let is_accepted = !parts.any(is_zero_weight);
        if Coding::from_name(name) == Some(coding) {
            return is_accepted;
        }
        by_wildcard |= name == b"*" && is_accepted;
    }
    by_wildcard
}

fn is_zero_weight(parameter: &[u8]) -> bool {
    matches!(parameter, [b'q' | b'Q', b'=', weight @ ..] if weight.iter().all(|byte| b"0.".contains(byte)))
}

/// The body of a stored response, known to decode to `length` bytes.
pub(crate) struct DecodedBody {
    decoder: Decoder,
    length: u64,
    memory: StreamingMemory,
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
        if !reservation.ensure_for_replay(decoder_bytes, length) {
            return Err(Overload::BodyMemory);
        }
        let send_buffer = usize::try_from(length)
            .unwrap_or(usize::MAX)
            .min(SEND_BUFFER_BYTES);
        let memory = StreamingMemory {
            reserved: bytes.len() + decoder_bytes,
            buffers: send_buffer,
        };
        update_headers(&mut stored.headers);
        update_headers(trailers);
        Ok(Some(Self {
            decoder: coding.decoder(std::mem::take(bytes)),
            length,
            memory,
            _reservation: reservation,
        }))
    }

    /// Inserts the decoded content into `response`, whose body must be empty except for trailers.
    pub(crate) fn attach_to(self, mut response: Response<Body>) -> Response<Body> {
        // HTTP/1.1 can send trailers only with chunked framing.
        if !response.headers().contains_key(header::TRAILER) {
            response
                .headers_mut()
                .insert(header::CONTENT_LENGTH, self.length.into());
        }
        response.extensions_mut().insert(self.memory);
        let chunks = stream::try_unfold(self, |body| async move {
            blocking::run(move || body.next_frame()).await?
        });
        response
            .map(|trailers| StreamBody::new(chunks.chain(BodyStream::new(trailers))).boxed_unsync())
    }

    fn next_frame(mut self) -> Result<Option<(Frame<Bytes>, Self)>, BoxError> {
        let mut chunk = Vec::new();
        self.decoder
            .by_ref()
            .take(CHUNK_BYTES)
            .read_to_end(&mut chunk)?;
        Ok((!chunk.is_empty()).then(|| (Frame::data(chunk.into()), self)))
    }
}

/// Returns the decoded length in bytes.
async fn measure(coding: Coding, encoded: Bytes) -> io::Result<u64> {
    // The decoder is created after the wait for a permit, because its buffers are not counted yet.
    let count = move || {
        io::copy(
            &mut coding.decoder(encoded).take(MAX_DECODED_BYTES + 1),
            &mut io::sink(),
        )
    };
    match blocking::run_limited(&MEASURING, count).await?? {
        length @ ..=MAX_DECODED_BYTES => Ok(length),
        _ => Err(io::Error::other(format!(
            "the decoded body exceeds {} MiB",
            MAX_DECODED_BYTES >> 20
        ))),
    }
}

fn update_headers(headers: &mut HeaderList) {
    headers.retain(|(name, _)| !ENCODED_ONLY.contains(&name.as_str()));
    // A strong entity tag identifies the encoded bytes (RFC 9110 §8.8.3.3).
    for (name, value) in headers {
        if *name == header::ETAG
            && !value.as_bytes().starts_with(b"W/")
            && let Ok(weak) = HeaderValue::from_bytes(&[b"W/", value.as_bytes()].concat())
        {
            *value = weak;
        }
    }
}

/// RFC 1951 §2.
const DEFLATE_WINDOW: usize = 32 << 10;
/// RFC 7932 §9.1.
const BROTLI_WINDOW: usize = 16 << 20;
/// RFC 9659 §3.
const ZSTD_WINDOW: usize = 8 << 20;
/// An allowance for a decoder's tables and one chunk of output.
const BASE_MEMORY: usize = 64 << 10;

type Decoder = Box<dyn Read + Send>;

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
                let mut decoder = Decompressor::new(encoded.reader(), 4096);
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
        // Window buffers grow by doubling.
        BASE_MEMORY + 2 * usize::try_from(length).map_or(window, |length| length.min(window))
    }
}

/// Returns whether the first two bytes have a valid zlib checksum and name method 8, deflate
/// (RFC 1950 §2.2).
fn has_zlib_header(encoded: &[u8]) -> bool {
    encoded.first_chunk().is_some_and(|&header| {
        u16::from_be_bytes(header).is_multiple_of(31) && header[0] & 0x0f == 8
    })
}

/// Decodes a sequence of frames. ruzstd's `StreamingDecoder` would silently stop after the first.
struct ZstdDecoder {
    frame: FrameDecoder,
    source: Reader<Bytes>,
}

impl Read for ZstdDecoder {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.frame.can_collect() == 0 {
            if !self.frame.is_finished() {
                let one_block = BlockDecodingStrategy::UptoBlocks(1);
                self.frame
                    .decode_blocks(&mut self.source, one_block)
                    .map_err(io::Error::other)?;
            } else if self.source.get_ref().is_empty() {
                return Ok(0);
            } else {
                self.frame
                    .reset(&mut self.source)
                    .map_err(io::Error::other)?;
            }
        }
        self.frame.read(buffer)
    }
}
