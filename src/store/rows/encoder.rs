//! [`RecordEncoder`], which converts every record to and from its stored bytes.
//!
//! [`codec`] gives the *plain* encoding. The encoder may then compress the response. With
//! `store.encryption_key`, it also encrypts the references and the response. The bytes before the
//! response stay readable, and name the [`Encoding`] that was used. The length field that ends a
//! compressed record stays readable too, so that a large response is decoded only if it is needed.
//!
//! An encrypted response is authenticated together with the record ID and all readable bytes, so
//! it cannot be moved to another record or paired with another token, fingerprint, caller or
//! timestamp. Records without a response, such as claims, are not authenticated: an attacker with
//! write access could delete them anyway.

mod cipher;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use oncegate_core::idempotency::{
    Keyring, Record, RecordId, RecordSummary, RequestDetails,
    record::{
        codec::{self, DecodeError, Encoding, decode_references, encode_references},
        details::References,
    },
};

use self::cipher::{Cipher, Decryptor, TRUNCATED};
use super::compress::{compress, decompress, length_field, may_compress};

/// The domain separator in the associated data. Changing it makes stored responses undecryptable.
const RESPONSE_DOMAIN: &[u8] = b"oncegate/response/v1";

/// The domain separator in the associated data. Changing it makes stored references undecryptable.
const REFERENCES_DOMAIN: &[u8] = b"oncegate/references/v1";

pub(in crate::store) struct RecordEncoder {
    /// The cipher that encrypts new records, or `None` if they are stored unencrypted.
    primary: Option<Cipher>,
    /// Decrypts with any configured key, including those that no longer encrypt.
    decryptor: Decryptor,
    accepts_plaintext: bool,
    compresses_encrypted: bool,
}

impl RecordEncoder {
    pub(crate) fn new(keys: &Keyring) -> Self {
        Self {
            primary: keys.primary().map(Cipher::new),
            decryptor: Decryptor::new(keys),
            accepts_plaintext: keys.allows_plaintext(),
            compresses_encrypted: false,
        }
    }

    /// Sets `store.compress_encrypted`, which has no effect on decoding. It is off by default,
    /// because a compressed length leaks information about the content.
    pub(crate) fn compress_encrypted(mut self, is_enabled: bool) -> Self {
        self.compresses_encrypted = is_enabled;
        self
    }

    /// Encodes `record`, with compression and encryption as configured.
    ///
    /// # Panics
    /// Panics if the OS random number generator fails.
    pub(crate) fn encode(&self, id: &RecordId, record: &Record) -> Vec<u8> {
        let Some(cipher) = &self.primary else {
            return compress_if_worthwhile(id, codec::encode(id, record));
        };

        let with_encrypted_references = encrypt_references(cipher, id, record);
        let mut bytes = codec::encode(id, with_encrypted_references.as_ref().unwrap_or(record));
        if record.state.response().is_none() {
            return bytes;
        }

        if self.compresses_encrypted {
            bytes = compress_if_worthwhile(id, bytes);
        }
        encrypt_response(cipher, id, bytes.into())
    }

    /// Decodes the record stored under `id`.
    ///
    /// # Errors
    /// Fails if the record is malformed, was tampered with, uses an unknown key, or is unencrypted
    /// although encryption is required. Never panics on malformed input.
    pub(crate) fn decode(&self, id: &RecordId, bytes: &Bytes) -> Result<Record, DecodeError> {
        self.decode_partly(id, bytes, |_| true)
    }

    /// Like [`decode`](Self::decode), but decrypts the references only if `needs_references`
    /// returns true.
    pub(crate) fn decode_partly(
        &self,
        id: &RecordId,
        bytes: &Bytes,
        needs_references: impl FnOnce(&Record) -> bool,
    ) -> Result<Record, DecodeError> {
        let mut record = match Encoding::of(bytes) {
            Some(Encoding::Encrypted) => {
                let plain = self.decrypt_response(id, bytes, Encoding::Plain)?;
                codec::decode(id, &plain)?
            }
            Some(Encoding::CompressedEncrypted) => {
                let compressed = self.decrypt_response(id, bytes, Encoding::Compressed)?;
                let plain = decompress(id, &compressed)?;
                codec::decode(id, &plain)?
            }
            Some(Encoding::Compressed) => {
                self.check_unencrypted_is_accepted(id, bytes)?;
                let plain = decompress(id, bytes)?;
                codec::decode(id, &plain)?
            }
            // Without a known encoding the record is malformed, which `codec` reports.
            Some(Encoding::Plain) | None => {
                self.check_unencrypted_is_accepted(id, bytes)?;
                codec::decode(id, bytes)?
            }
        };

        if needs_references(&record) {
            decrypt_references(&self.decryptor, id, &mut record.details);
        }
        Ok(record)
    }

    /// Reverses [`encrypt_response`], for a record that had the encoding `original` before.
    fn decrypt_response(
        &self,
        id: &RecordId,
        bytes: &Bytes,
        original: Encoding,
    ) -> Result<Bytes, DecodeError> {
        let parts = Parts::of(id, bytes)?;
        let associated = response_associated_data(id, parts.before_response, parts.length_field);

        let mut out = Vec::with_capacity(bytes.len());
        out.extend_from_slice(parts.before_response);
        original.set(&mut out);
        self.decryptor
            .append_decrypted(&mut out, &associated, parts.response)?;
        out.extend_from_slice(parts.length_field);
        Ok(out.into())
    }

    /// Fails if an unencrypted record should have been encrypted. A record without a response is
    /// never encrypted, so it is always accepted.
    fn check_unencrypted_is_accepted(
        &self,
        id: &RecordId,
        bytes: &Bytes,
    ) -> Result<(), DecodeError> {
        if !self.accepts_plaintext && codec::response_offset(id, bytes)?.is_some() {
            return Err(DecodeError::NotEncrypted);
        }
        Ok(())
    }

    /// Decodes the first bytes of a record that is known to have a response, and omits that
    /// response. The result is not authenticated.
    ///
    /// # Errors
    /// Fails like [`decode`](Self::decode), except that tampering and damage within the response go
    /// undetected.
    pub(in crate::store) fn decode_prefix(
        &self,
        id: &RecordId,
        prefix: &Bytes,
    ) -> Result<Record, DecodeError> {
        let mut record = codec::decode_without_response(id, prefix)?;
        decrypt_references(&self.decryptor, id, &mut record.details);

        if Encoding::of(prefix).is_some_and(Encoding::is_encrypted) {
            let offset = codec::response_offset(id, prefix)?.ok_or(TRUNCATED)?;
            let encrypted = prefix.get(offset..).ok_or(TRUNCATED)?;
            self.decryptor.check_key_is_known(encrypted)?;
        } else if !self.accepts_plaintext {
            return Err(DecodeError::NotEncrypted);
        }
        Ok(record)
    }

    /// Decodes what a listing shows: the record without its response. It is like
    /// [`codec::decode_summary`], and also decrypts the references. `idle` is the time since the
    /// record's last write.
    pub(crate) fn decode_summary(
        &self,
        id: &RecordId,
        bytes: &Bytes,
        idle: Duration,
    ) -> Result<RecordSummary, DecodeError> {
        let mut summary = codec::decode_summary(id, bytes, idle)?;
        decrypt_references(&self.decryptor, id, &mut summary.details);
        Ok(summary)
    }
}

/// An encoded record, divided into the part that encryption hides and those that stay readable.
struct Parts<'a> {
    before_response: &'a [u8],
    response: &'a [u8],
    /// This is empty unless the response is compressed.
    length_field: &'a [u8],
}

impl<'a> Parts<'a> {
    fn of(id: &RecordId, bytes: &'a Bytes) -> Result<Self, DecodeError> {
        let Some(offset) = codec::response_offset(id, bytes)? else {
            return Err(DecodeError::Corrupt(
                "marked as encrypted but has no response",
            ));
        };
        let (before_response, rest) = bytes.split_at_checked(offset).ok_or(TRUNCATED)?;
        let length_field: &[u8] = length_field(bytes).map_or(&[], |field| field);

        Ok(Self {
            before_response,
            response: rest.strip_suffix(length_field).ok_or(TRUNCATED)?,
            length_field,
        })
    }
}

/// Encrypts the response of a plain or compressed record.
fn encrypt_response(cipher: &Cipher, id: &RecordId, bytes: Bytes) -> Vec<u8> {
    let Ok(parts) = Parts::of(id, &bytes) else {
        // This is not expected, because the record was just encoded with a response.
        return bytes.into();
    };
    let encoding = if parts.length_field.is_empty() {
        Encoding::Encrypted
    } else {
        Encoding::CompressedEncrypted
    };

    let mut out = Vec::with_capacity(bytes.len() + cipher::OVERHEAD);
    out.extend_from_slice(parts.before_response);
    encoding.set(&mut out);

    let associated = response_associated_data(id, &out, parts.length_field);
    cipher.append_encrypted(&mut out, &associated, parts.response);
    out.extend_from_slice(parts.length_field);
    out
}

fn compress_if_worthwhile(id: &RecordId, plain: Vec<u8>) -> Vec<u8> {
    if !may_compress(plain.len()) {
        return plain;
    }

    let plain = Bytes::from(plain);
    if let Ok(Some(offset)) = codec::response_offset(id, &plain)
        && let Some(compressed) = compress(&plain, offset)
    {
        return compressed;
    }
    plain.into()
}

fn response_associated_data(id: &RecordId, before_response: &[u8], length_field: &[u8]) -> Vec<u8> {
    [RESPONSE_DOMAIN, &id.0, before_response, length_field].concat()
}

/// Returns a copy of `record` with encrypted references, or `None` if it has no readable ones. They
/// are encrypted apart from the response, so that a listing can read them.
fn encrypt_references(cipher: &Cipher, id: &RecordId, record: &Record) -> Option<Record> {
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
fn decrypt_references(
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

    if let Ok(references) = decode_references(&plain) {
        Arc::make_mut(details).references = References::Plain(references);
    }
}

/// Returns the data that is authenticated with the references. It is only the record ID, so that a
/// change of state can copy them without the key.
fn references_associated_data(id: &RecordId) -> Vec<u8> {
    [REFERENCES_DOMAIN, &id.0].concat()
}

#[cfg(test)]
pub(super) mod tests;
