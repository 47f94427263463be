//! Checks that record decoding never panics, and that every decoded record encodes back to the same
//! bytes.
#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use oncegate_core::idempotency::{RecordId, record::codec};

/// The record ID of the golden files, which are used as seeds.
const ID: RecordId = RecordId([0xA5; 32]);

fuzz_target!(|data: &[u8]| {
    let bytes = Bytes::copy_from_slice(data);
    let offset = codec::response_offset(&ID, &bytes);
    if let Ok(Some(at)) = offset {
        assert!(at > codec::HEADER_LEN && at <= bytes.len());
    }
    if let Ok(record) = codec::decode(&ID, &bytes) {
        assert!(offset.is_ok());
        assert_eq!(
            codec::encode(&ID, &record),
            data,
            "two encodings of one record"
        );
        let mut other = ID;
        other.0[0] ^= 1;
        assert!(
            codec::decode(&other, &bytes).is_err(),
            "the record decoded under a different ID"
        );
    }
});
