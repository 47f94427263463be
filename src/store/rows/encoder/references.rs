//! Encrypts and decrypts a record's references.
//!
//! They are encrypted separately from the response, so that a listing can read them from the start
//! of a record.

use std::sync::Arc;

use oncegate_core::idempotency::{
    Record, RecordId, RequestDetails,
    record::{
        codec::{decode_references, encode_references},
        details::References,
    },
};

use super::cipher::{Cipher, Decryptor};

/// The domain separator in the associated data. Changing it makes stored references undecryptable.
const REFERENCES_DOMAIN: &[u8] = b"oncegate/references/v1";

/// Returns a copy of `record` with encrypted references, or `None` if it has no readable ones. They
/// are encrypted apart from the response, so that a listing can read them.
pub(super) fn encrypt_references(
    cipher: &Cipher,
    id: &RecordId,
    record: &Record,
) -> Option<Record> {
    let details = record.details.as_deref()?;
    let references = details.references.readable();
    if references.is_empty() {
        return None;
    }

    let plain = encode_references(references);
    let mut encrypted = Vec::new();
    cipher.append_encrypted(&mut encrypted, &references_associated_data(id), &plain);

    let encrypted_details = RequestDetails {
        references: References::Encrypted(encrypted),
        ..details.clone()
    };
    Some(Record {
        details: Some(Arc::new(encrypted_details)),
        ..record.clone()
    })
}

/// Decrypts the references in `details`. On failure they stay encrypted, so that the rest
/// of the record remains usable.
pub(super) fn decrypt_references(
    decryptor: &Decryptor,
    id: &RecordId,
    details: &mut Option<Arc<RequestDetails>>,
) {
    let Some(details) = details else {
        return;
    };
    let References::Encrypted(encrypted) = &details.references else {
        return;
    };

    let mut plain = Vec::new();
    let decrypted =
        decryptor.append_decrypted(&mut plain, &references_associated_data(id), encrypted);
    if decrypted.is_err() {
        return;
    }

    if let Ok(references) = decode_references(plain.into()) {
        Arc::make_mut(details).references = References::Plain(references);
    }
}

/// Returns the data that is authenticated with the references. It is only the record ID, so that a
/// change of state can copy them without the key.
fn references_associated_data(id: &RecordId) -> Vec<u8> {
    [REFERENCES_DOMAIN, &id.0].concat()
}
