//! LZ4 compression of stored responses.
//!
//! ```text
//! record up to the response │ response as an LZ4 block │ uncompressed response length (u32)
//! ```
//!
//! Encrypted responses are never compressed, because the compressed length would leak information
//! about the content.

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
    let (head, response) = plain.split_at(offset);
    if !(MIN_LEN..=MAX_LEN).contains(&response.len()) {
        return None;
    }
    let length = u32::try_from(response.len()).ok()?;
    let mut out = vec![0; offset + lz4_flex::block::get_maximum_output_size(response.len())];
    out[..offset].copy_from_slice(head);
    Encoding::Compressed.set(&mut out);
    let compressed_len = lz4_flex::block::compress_into(response, &mut out[offset..]).ok()?;
    // Every replay pays for decompression, so require a saving of at least one eighth.
    let saves_enough = compressed_len <= response.len() / 8 * 7;
    out.truncate(offset + compressed_len);
    out.extend_from_slice(&length.to_be_bytes());
    out.shrink_to_fit();
    saves_enough.then_some(out)
}

/// Returns the approximate decoded size, so that callers can avoid decompressing a large response
/// they do not need.
pub(crate) fn decoded_len(record: &[u8]) -> usize {
    match (Encoding::of(record), record.last_chunk()) {
        (Some(Encoding::Compressed), Some(length)) => u32::from_be_bytes(*length) as usize,
        _ => record.len(),
    }
}

/// Converts a compressed record back to the plain encoding, allocating at most its length plus
/// [`MAX_LEN`].
///
/// # Errors
/// Fails if `bytes` is not a valid compressed record for `id`. Never panics on malformed input.
pub(crate) fn decompress(id: &RecordId, bytes: &Bytes) -> Result<Bytes, DecodeError> {
    const CORRUPT: DecodeError = DecodeError::Corrupt("the response cannot be decompressed");
    let offset = codec::response_offset(id, bytes)?.ok_or(DecodeError::Corrupt(
        "marked as compressed but has no response",
    ))?;
    let (head, compressed) = bytes.split_at_checked(offset).ok_or(CORRUPT)?;
    let (compressed, length) = compressed.split_last_chunk().ok_or(CORRUPT)?;
    let length = usize::try_from(u32::from_be_bytes(*length))
        .ok()
        .filter(|length| *length <= MAX_LEN)
        .ok_or(CORRUPT)?;
    let mut plain = vec![0; offset + length];
    plain[..offset].copy_from_slice(head);
    Encoding::Plain.set(&mut plain);
    match lz4_flex::block::decompress_into(compressed, &mut plain[offset..]) {
        Ok(written) if written == length => Ok(plain.into()),
        Ok(_) | Err(_) => Err(CORRUPT),
    }
}

#[cfg(test)]
mod tests {
    //! Tests for response compression: format stability, thresholds and malformed input.

    use http::{HeaderName, HeaderValue, StatusCode};
    use oncegate_core::idempotency::{
        Keyring, Record, State, StoreKey, StoredBody, StoredResponse, record::codec,
        samples::record,
    };
    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::store::rows::encoder::RecordEncoder;

    const ID: RecordId = RecordId([0xA5; 32]);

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
        format!(
            "[{}]",
            (0..count).map(payment).collect::<Vec<_>>().join(",")
        )
        .into()
    }

    /// Returns incompressible pseudo-random bytes.
    fn noise(length: usize) -> Vec<u8> {
        let mut state = 0x9E37_79B9_7F4A_7C15_u64;
        let next = |()| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            (state >> 32) as u8
        };
        std::iter::repeat_n((), length).map(next).collect()
    }

    fn plain() -> RecordEncoder {
        RecordEncoder::new(&Keyring::new([]))
    }

    /// The fixture was produced by the C LZ4 library at a different compression level.
    #[test]
    fn golden_record_decompresses() {
        let text =
            include_str!("../../../tests/fixtures/formats/v1/records/completed-compressed.hex");
        let digits: Vec<u32> = text
            .chars()
            .filter_map(|digit| digit.to_digit(16))
            .collect();
        let bytes: Bytes = digits
            .chunks(2)
            .map(|pair| u8::try_from(pair[0] * 16 + pair[1]).unwrap())
            .collect();
        assert_eq!(Encoding::of(&bytes), Some(Encoding::Compressed));
        assert_eq!(plain().decode(&ID, &bytes), Ok(completed(payments(40))));
    }

    #[test]
    fn large_response_shrinks_and_round_trips() {
        for count in [20, 200, 800] {
            let record = completed(payments(count));
            let (compressed, uncompressed) =
                (plain().encode(&ID, &record), codec::encode(&ID, &record));
            assert_eq!(Encoding::of(&compressed), Some(Encoding::Compressed));
            // The Lua scripts read the header, so it must stay uncompressed.
            assert_eq!(
                compressed[..codec::HEADER_LEN - 1],
                uncompressed[..codec::HEADER_LEN - 1]
            );
            assert!(
                compressed.len() * 2 < uncompressed.len(),
                "{} of {}",
                compressed.len(),
                uncompressed.len()
            );
            // The decoded length is available without decompressing.
            let head = codec::response_offset(&ID, &uncompressed.clone().into())
                .unwrap()
                .unwrap();
            assert_eq!(
                (decoded_len(&compressed), decoded_len(&uncompressed)),
                (uncompressed.len() - head, uncompressed.len())
            );
            assert_eq!(plain().decode(&ID, &compressed.into()), Ok(record));
        }
    }

    #[test]
    fn small_oversized_and_incompressible_responses_stay_plain() {
        for body in [payments(2), noise(64 << 10), payments(1_000)] {
            let record = completed(body);
            let bytes = plain().encode(&ID, &record);
            assert_eq!(bytes, codec::encode(&ID, &record));
            assert_eq!(plain().decode(&ID, &bytes.into()), Ok(record));
        }
    }

    #[test]
    fn encryption_and_compression_are_exclusive() {
        let record = completed(payments(100));
        let encoder = |keys: Vec<Option<StoreKey>>| RecordEncoder::new(&Keyring::new(keys));
        let encrypting = encoder(vec![Some(StoreKey::new([1; 32]))]);
        let encrypted = encrypting.encode(&ID, &record);
        assert_eq!(Encoding::of(&encrypted), Some(Encoding::Encrypted));
        assert!(encrypted.len() > codec::encode(&ID, &record).len());

        let compressed = Bytes::from(plain().encode(&ID, &record));
        assert_eq!(
            encrypting.decode(&ID, &compressed),
            Err(DecodeError::NotEncrypted)
        );
        assert_eq!(
            encrypting.decode_prefix(&ID, &compressed.slice(..256)),
            Err(DecodeError::NotEncrypted)
        );
        let migrating = encoder(vec![Some(StoreKey::new([1; 32])), None]);
        assert_eq!(migrating.decode(&ID, &compressed), Ok(record));
    }

    #[test]
    fn prefix_yields_token_and_fingerprint() {
        let record = completed(payments(100));
        let compressed = Bytes::from(plain().encode(&ID, &record));
        let prefix = plain()
            .decode_prefix(&ID, &compressed.slice(..256))
            .unwrap();
        assert_eq!(
            (prefix.token, prefix.fingerprint),
            (record.token, record.fingerprint)
        );
        let State::Completed(StoredResponse {
            body: StoredBody::NotLoaded,
            ..
        }) = prefix.state
        else {
            panic!("{prefix:?}");
        };
    }

    #[test]
    fn truncation_and_wrong_length_are_rejected() {
        let compressed = plain().encode(&ID, &completed(payments(20)));
        let offset = codec::response_offset(&ID, &Bytes::from(compressed.clone()))
            .unwrap()
            .unwrap();
        for length in 0..compressed.len() {
            assert!(
                plain()
                    .decode(&ID, &compressed[..length].to_vec().into())
                    .is_err(),
                "the first {length} bytes"
            );
        }
        let end = compressed.len() - 4;
        assert!(offset < end);
        let correct = u32::from_be_bytes(compressed[end..].try_into().unwrap());
        for wrong in [
            0,
            1,
            correct - 1,
            correct + 1,
            MAX_LEN as u32,
            MAX_LEN as u32 + 1,
            u32::MAX,
        ] {
            let mut changed = compressed.clone();
            changed[end..].copy_from_slice(&wrong.to_be_bytes());
            let found = plain().decode(&ID, &changed.into());
            assert_eq!(
                found,
                Err(DecodeError::Corrupt("the response cannot be decompressed")),
                "{wrong}"
            );
        }
        let mut claimed = codec::encode(&ID, &record(State::Claimed));
        Encoding::Compressed.set(&mut claimed);
        let found = plain().decode(&ID, &claimed.into());
        assert_eq!(
            found,
            Err(DecodeError::Corrupt(
                "marked as compressed but has no response"
            ))
        );
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in vec(any::<u8>(), 0..400), offset in 130usize..300) {
            let mut compressed = plain().encode(&ID, &completed(payments(20)));
            compressed.truncate(offset);
            compressed.extend_from_slice(&bytes);
            let _ = plain().decode(&ID, &compressed.into());
        }
    }
}
