//! The content codings that the proxy can decode, their decoders, and the memory that those need.

use std::io::{self, Read};

use brotli_decompressor::{
    BrotliDecoderParameter::BROTLI_DECODER_PARAM_LARGE_WINDOW, Decompressor,
};
use bytes::{Buf, Bytes, buf::Reader};
use flate2::bufread::{DeflateDecoder, MultiGzDecoder, ZlibDecoder};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};
use tokio::sync::Semaphore;

use crate::runtime::blocking;

/// [`Coding::measure`] fails for a body that decodes to more than this.
const MAX_DECODED_BYTES: u64 = 64 << 20;

/// Limits the concurrent calls of [`Coding::measure`] and [`Coding::decode_start`]. They cannot use
/// the memory budget, because the memory that they need is not known in advance.
static UNBUDGETED: Semaphore = Semaphore::const_new(2);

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

pub(crate) type Decoder = Box<dyn Read + Send>;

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
    pub(crate) fn from_name(name: &[u8]) -> Option<Self> {
        str::from_utf8(name).ok()?.parse().ok()
    }

    pub(crate) fn decoder(self, encoded: Bytes) -> Decoder {
        match self {
            Self::Gzip => Box::new(MultiGzDecoder::new(encoded.reader())),
            Self::Deflate if has_zlib_header(&encoded) => {
                Box::new(ZlibDecoder::new(encoded.reader()))
            }
            // Some servers omit the zlib wrapper (RFC 9110 §8.4.1.2).
            Self::Deflate => Box::new(DeflateDecoder::new(encoded.reader())),
            Self::Brotli => {
                let mut decoder = Decompressor::new(encoded.reader(), BROTLI_INPUT_BUFFER_BYTES);
                // This turns off a non-standard extension, which is on by default and allows a
                // window of 1 GiB.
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

    /// Returns the decoded length in bytes. This decodes `encoded` and discards the output.
    ///
    /// # Errors
    /// Fails if `encoded` is corrupt, or decodes to more than [`MAX_DECODED_BYTES`].
    pub(crate) async fn measure(self, encoded: Bytes) -> io::Result<u64> {
        // The decoder's buffers are outside the memory budget, so it is created inside the closure,
        // which runs only with a permit of `UNBUDGETED`.
        let count = move || {
            let mut decoder = self.decoder(encoded).take(MAX_DECODED_BYTES + 1);
            io::copy(&mut decoder, &mut io::sink())
        };
        let length = blocking::run_limited(&UNBUDGETED, count).await??;

        if length > MAX_DECODED_BYTES {
            let message = format!("the decoded body exceeds {} MiB", MAX_DECODED_BYTES >> 20);
            return Err(io::Error::other(message));
        }
        Ok(length)
    }

    /// Returns the first `limit` bytes of the decoded content, and does not decode the rest.
    ///
    /// # Errors
    /// Fails if that part of `encoded` is corrupt.
    pub(crate) async fn decode_start(self, encoded: Bytes, limit: usize) -> io::Result<Vec<u8>> {
        let decode = move || {
            let mut content = Vec::new();
            let mut decoder = self.decoder(encoded).take(limit as u64);
            decoder.read_to_end(&mut content).map(|_| content)
        };
        blocking::run_limited(&UNBUDGETED, decode).await?
    }

    /// Estimates the bytes of memory needed to produce `length` bytes of output.
    pub(crate) fn memory_for(self, length: u64) -> usize {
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

/// Returns the `names` in a `Content-Encoding` other than `identity`, which changes nothing.
pub(crate) fn applied<'a>(names: impl Iterator<Item = &'a [u8]>) -> impl Iterator<Item = &'a [u8]> {
    names.filter(|name| !name.eq_ignore_ascii_case(b"identity"))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn measuring_stops_at_the_limit() {
        // A decoder that went on would report that the second half is missing.
        let bomb = include_bytes!("../../tests/fixtures/content_coding/1-gib-of-zeros.zst");
        let first_half = Bytes::from_static(&bomb[..bomb.len() / 2]);

        let error = Coding::Zstd.measure(first_half).await.unwrap_err();
        assert_eq!(error.to_string(), "the decoded body exceeds 64 MiB");
    }
}
