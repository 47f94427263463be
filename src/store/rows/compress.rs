//! LZ4 compression of stored responses.
//!
//! ```text
//! record up to the response │ response as an LZ4 block │ uncompressed response length (u32)
//! ```
//!
//! The *plain* encoding is that of [`codec`], without compression or encryption.

use bytes::Bytes;
use oncegate_core::idempotency::{
    RecordId,
    record::codec::{self, DecodeError, Encoding},
};

/// Shorter responses rarely compress well.
const MIN_LEN: usize = 1 << 10;

/// Longer responses are stored uncompressed, because LZ4 blocks the thread for 1-2 ms per MiB. The
/// limit also bounds how much memory a malicious record can allocate before it is charged to the
/// budget.
const MAX_LEN: usize = 64 << 10;

/// Returns whether a record of `length` bytes is long enough to hold a compressible response.
pub(crate) fn may_compress(length: usize) -> bool {
    length >= codec::HEADER_LEN + MIN_LEN
}

/// Compresses the response that starts at `offset` in a plain encoded record. Returns `None` if
/// that is not worthwhile.
pub(crate) fn compress(plain: &[u8], offset: usize) -> Option<Vec<u8>> {
    let (before_response, response) = plain.split_at(offset);
    if !(MIN_LEN..=MAX_LEN).contains(&response.len()) {
        return None;
    }
    let response_len = u32::try_from(response.len()).ok()?;

    let max_block_len = lz4_flex::block::get_maximum_output_size(response.len());
    let mut out = vec![0; offset + max_block_len];
    out[..offset].copy_from_slice(before_response);
    Encoding::Compressed.set(&mut out);
    let block_len = lz4_flex::block::compress_into(response, &mut out[offset..]).ok()?;

    // Every replay pays for decompression, so the saving must be at least one eighth.
    if block_len > response.len() / 8 * 7 {
        return None;
    }

    out.truncate(offset + block_len);
    out.extend_from_slice(&response_len.to_be_bytes());
    out.shrink_to_fit();
    Some(out)
}

/// Returns the field with the uncompressed length, which ends a compressed `record`.
pub(crate) fn length_field(record: &[u8]) -> Option<&[u8; 4]> {
    if !Encoding::of(record)?.is_compressed() {
        return None;
    }
    record.last_chunk()
}

/// Returns the uncompressed length of the response if `record` is compressed, and otherwise the
/// length of `record`. Callers use it to avoid decompressing a large response that they do not
/// need.
pub(crate) fn decoded_len(record: &[u8]) -> usize {
    length_field(record).map_or(record.len(), |field| u32::from_be_bytes(*field) as usize)
}

/// Converts a compressed record back to the plain encoding, allocating at most its length plus
/// [`MAX_LEN`].
///
/// # Errors
/// Fails if `bytes` is not a valid compressed record for `id`. Never panics on malformed input.
pub(crate) fn decompress(id: &RecordId, bytes: &Bytes) -> Result<Bytes, DecodeError> {
    const CORRUPT: DecodeError = DecodeError::Corrupt("the response cannot be decompressed");

    let Some(offset) = codec::response_offset(id, bytes)? else {
        return Err(DecodeError::Corrupt(
            "marked as compressed but has no response",
        ));
    };
    let (before_response, rest) = bytes.split_at_checked(offset).ok_or(CORRUPT)?;
    let (block, length_field) = rest.split_last_chunk().ok_or(CORRUPT)?;

    let response_len = u32::from_be_bytes(*length_field) as usize;
    if response_len > MAX_LEN {
        return Err(CORRUPT);
    }

    let mut plain = vec![0; offset + response_len];
    plain[..offset].copy_from_slice(before_response);
    Encoding::Plain.set(&mut plain);
    match lz4_flex::block::decompress_into(block, &mut plain[offset..]) {
        Ok(written) if written == response_len => Ok(plain.into()),
        Ok(_) | Err(_) => Err(CORRUPT),
    }
}

#[cfg(test)]
mod tests {
    //! Tests for response compression: format stability, thresholds and malformed input.

    use http::{HeaderName, HeaderValue, StatusCode};
    use oncegate_core::idempotency::{
        KeyId, Keyring, Record, State, StoreKey, StoredBody, StoredResponse, record::codec,
        samples::record,
    };
    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::store::rows::encoder::{
        RecordEncoder,
        tests::{fixture, fixture_key},
    };

    const ID: RecordId = RecordId([0xA5; 32]);

    /// A length at which a record of these tests is cut off within its response.
    const PREFIX_LEN: usize = 256;

    fn completed(body: Vec<u8>) -> Record {
        record(State::Completed(StoredResponse {
            status: Some(StatusCode::CREATED),
            headers: vec![(
                HeaderName::from_static("content-type"),
                HeaderValue::from_static("application/json"),
            )],
            body: StoredBody::Full {
                bytes: body.into(),
                trailers: Vec::new(),
            },
        }))
    }

    /// Returns a JSON array of `count` payments, about 70 bytes each.
    fn payments(count: usize) -> Vec<u8> {
        let payment = |id| {
            format!(r#"{{"id":"pay_{id:04}","amount":1999,"currency":"EUR","status":"succeeded"}}"#)
        };
        let payments: Vec<String> = (0..count).map(payment).collect();
        format!("[{}]", payments.join(",")).into()
    }

    /// Returns incompressible bytes from a xorshift generator.
    fn noise(length: usize) -> Vec<u8> {
        let mut state = 0x9E37_79B9_7F4A_7C15_u64;
        let mut bytes = Vec::new();
        for _ in 0..length {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            bytes.push((state >> 32) as u8);
        }
        bytes
    }

    /// Encodes a record without encryption, which compresses it if that is worthwhile.
    fn encode(record: &Record) -> Vec<u8> {
        RecordEncoder::new(&Keyring::new([])).encode(&ID, record)
    }

    fn decode(bytes: &[u8]) -> Result<Record, DecodeError> {
        RecordEncoder::new(&Keyring::new([])).decode(&ID, &Bytes::copy_from_slice(bytes))
    }

    fn response_offset(bytes: &[u8]) -> usize {
        let offset = codec::response_offset(&ID, &Bytes::copy_from_slice(bytes));
        offset.unwrap().unwrap()
    }

    /// Returns an encoder with `store.compress_encrypted` and the key of the fixtures.
    fn compressing_and_encrypting() -> RecordEncoder {
        RecordEncoder::new(&Keyring::new([Some(fixture_key())])).compress_encrypted(true)
    }

    /// The fixture was produced by the C LZ4 library at a different compression level.
    #[test]
    fn golden_record_decompresses() {
        let bytes = fixture("completed-compressed");

        assert_eq!(Encoding::of(&bytes), Some(Encoding::Compressed));
        assert_eq!(decode(&bytes), Ok(completed(payments(40))));
    }

    /// The fixture is `completed-compressed`, encrypted with libsodium.
    #[test]
    fn golden_record_decrypts_and_decompresses_with_either_setting() {
        let bytes = fixture("completed-compressed-encrypted");
        assert_eq!(Encoding::of(&bytes), Some(Encoding::CompressedEncrypted));

        for is_enabled in [false, true] {
            let encoder = compressing_and_encrypting().compress_encrypted(is_enabled);
            assert_eq!(encoder.decode(&ID, &bytes), Ok(completed(payments(40))));
        }
    }

    #[test]
    fn encryption_only_adds_its_overhead_to_a_compressed_response() {
        let encoder = compressing_and_encrypting();
        let record = completed(payments(800));
        let unencrypted = encode(&record);

        let bytes = encoder.encode(&ID, &record);

        assert_eq!(bytes.len(), unencrypted.len() + 48);
        assert_eq!(decoded_len(&bytes), decoded_len(&unencrypted));
        assert!(!String::from_utf8_lossy(&bytes).contains("currency"));
        assert_eq!(encoder.decode(&ID, &bytes.into()), Ok(record));
    }

    #[test]
    fn encrypted_response_is_authenticated_before_it_is_decompressed() {
        let encoder = compressing_and_encrypting();
        let bytes = encoder.encode(&ID, &completed(payments(20)));
        let nonce_offset = response_offset(&bytes) + KeyId::LEN;

        for offset in 0..bytes.len() {
            let truncated = Bytes::copy_from_slice(&bytes[..offset]);
            assert!(encoder.decode(&ID, &truncated).is_err(), "{offset}");

            let mut changed = bytes.clone();
            changed[offset] ^= 1;
            let error = encoder.decode(&ID, &changed.into()).unwrap_err();
            if offset >= nonce_offset {
                assert_eq!(error, DecodeError::DecryptionFailed(fixture_key().id()));
            }
        }
    }

    #[test]
    fn encrypted_response_cannot_be_given_the_other_encoding() {
        for (name, other) in [
            ("completed-encrypted", Encoding::CompressedEncrypted),
            ("completed-compressed-encrypted", Encoding::Encrypted),
        ] {
            let mut bytes = fixture(name).to_vec();
            other.set(&mut bytes);

            let decoded = compressing_and_encrypting().decode(&ID, &bytes.into());
            assert_eq!(
                decoded,
                Err(DecodeError::DecryptionFailed(fixture_key().id()))
            );
        }
    }

    #[test]
    fn large_response_shrinks_and_round_trips() {
        for count in [20, 200, 800] {
            let record = completed(payments(count));
            let compressed = encode(&record);
            let plain = codec::encode(&ID, &record);

            assert_eq!(Encoding::of(&compressed), Some(Encoding::Compressed));
            assert!(
                compressed.len() * 2 < plain.len(),
                "{} of {}",
                compressed.len(),
                plain.len()
            );

            // The Redis backend's Lua scripts read the header, so only its last byte, the encoding,
            // may differ.
            let encoding_offset = codec::HEADER_LEN - 1;
            assert_eq!(compressed[..encoding_offset], plain[..encoding_offset]);

            // The decoded length is available without decompressing.
            let response_len = plain.len() - response_offset(&plain);
            assert_eq!(decoded_len(&compressed), response_len);
            assert_eq!(decoded_len(&plain), plain.len());

            assert_eq!(decode(&compressed), Ok(record));
        }
    }

    #[test]
    fn small_oversized_and_incompressible_responses_stay_uncompressed() {
        // The bodies are below `MIN_LEN`, random, and above `MAX_LEN`.
        for body in [payments(2), noise(64 << 10), payments(1_000)] {
            let record = completed(body);

            let bytes = encode(&record);
            let encrypted = compressing_and_encrypting().encode(&ID, &record);

            assert_eq!(Encoding::of(&encrypted), Some(Encoding::Encrypted));
            assert_eq!(bytes, codec::encode(&ID, &record));
            assert_eq!(decode(&bytes), Ok(record));
        }
    }

    #[test]
    fn encrypted_response_is_not_compressed_by_default() {
        let record = completed(payments(100));
        let key = || Some(StoreKey::new([1; 32]));
        let encrypting = RecordEncoder::new(&Keyring::new([key()]));

        let encrypted = encrypting.encode(&ID, &record);
        assert_eq!(Encoding::of(&encrypted), Some(Encoding::Encrypted));
        assert!(encrypted.len() > codec::encode(&ID, &record).len());

        let compressed = Bytes::from(encode(&record));
        assert_eq!(
            encrypting.decode(&ID, &compressed),
            Err(DecodeError::NotEncrypted)
        );
        assert_eq!(
            encrypting.decode_prefix(&ID, &compressed.slice(..PREFIX_LEN)),
            Err(DecodeError::NotEncrypted)
        );

        let accepting_plaintext = RecordEncoder::new(&Keyring::new([key(), None]));
        assert_eq!(accepting_plaintext.decode(&ID, &compressed), Ok(record));
    }

    #[test]
    fn prefix_yields_token_and_fingerprint() {
        let encoder = RecordEncoder::new(&Keyring::new([]));
        let record = completed(payments(100));
        let prefix = Bytes::from(encode(&record)).slice(..PREFIX_LEN);

        let decoded = encoder.decode_prefix(&ID, &prefix).unwrap();

        assert_eq!(decoded.token, record.token);
        assert_eq!(decoded.fingerprint, record.fingerprint);
        let State::Completed(response) = &decoded.state else {
            panic!("{decoded:?}");
        };
        assert_eq!(response.body, StoredBody::NotLoaded);
    }

    #[test]
    fn truncation_and_wrong_length_are_rejected() {
        let compressed = encode(&completed(payments(20)));

        for length in 0..compressed.len() {
            assert!(
                decode(&compressed[..length]).is_err(),
                "the first {length} bytes"
            );
        }

        let length_offset = compressed.len() - size_of::<u32>();
        assert!(response_offset(&compressed) < length_offset);
        let correct = u32::from_be_bytes(compressed[length_offset..].try_into().unwrap());
        let max = MAX_LEN as u32;
        for wrong in [0, 1, correct - 1, correct + 1, max, max + 1, u32::MAX] {
            let mut changed = compressed.clone();
            changed[length_offset..].copy_from_slice(&wrong.to_be_bytes());

            let expected = DecodeError::Corrupt("the response cannot be decompressed");
            assert_eq!(decode(&changed), Err(expected), "{wrong}");
        }
    }

    #[test]
    fn valid_block_expands_to_at_most_64_kib() {
        let compressed = encode(&completed(payments(20)));
        let before_response = &compressed[..response_offset(&compressed)];

        for (length, is_accepted) in [(64 << 10, true), ((64 << 10) + 1, false)] {
            let block = lz4_flex::block::compress(&vec![0; length]);
            let length_field = u32::try_from(length).unwrap().to_be_bytes();
            let forged = [before_response, &block, &length_field].concat();

            let result = decompress(&ID, &forged.into());
            assert_eq!(result.is_ok(), is_accepted, "{length}");
        }
    }

    #[test]
    fn claim_that_is_marked_as_compressed_is_rejected() {
        let mut claim = codec::encode(&ID, &record(State::Claimed));
        Encoding::Compressed.set(&mut claim);

        let expected = DecodeError::Corrupt("marked as compressed but has no response");
        assert_eq!(decode(&claim), Err(expected));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in vec(any::<u8>(), 0..400), offset in 130usize..300) {
            let mut compressed = encode(&completed(payments(20)));
            // `offset` is beyond the 123 bytes of the header, so the header stays valid.
            compressed.truncate(offset);
            compressed.extend_from_slice(&bytes);

            let _ = decode(&compressed);
        }
    }
}
