//! [`RecordEncoder`], which converts every record to and from its stored bytes.
//!
//! It encrypts responses and references with XChaCha20-Poly1305, or compresses the response if
//! encryption is off. An encrypted record looks like this:
//!
//! ```text
//! record up to the response │ key ID (8) │ nonce (24) │ encrypted response │ tag (16)
//! ```
//!
//! The record ID and the unencrypted header are authenticated, so a response cannot be moved to
//! another record or paired with another token, fingerprint, caller or timestamp. The 192-bit
//! nonces are long enough to choose at random.
//!
//! Records without a response, such as claims, are not authenticated: an attacker with write access
//! could delete them anyway.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use chacha20poly1305::{AeadInOut, KeyInit, Tag, XChaCha20Poly1305, XNonce};
use oncegate_core::idempotency::{
    KeyId, Keyring, Record, RecordId, RecordSummary, RequestDetails, StoreKey,
    record::{
        codec::{self, DecodeError, Encoding, decode_references, encode_references},
        details::References,
    },
};

use super::compress::{compress, decompress, may_compress};

const NONCE_LEN: usize = 24;
const TAG_LEN: usize = 16;

const TRUNCATED: DecodeError = DecodeError::Corrupt("the encrypted response is truncated");

/// Domain separators at the start of the associated data. Changing one makes stored records
/// undecryptable.
const RESPONSE_DOMAIN: &[u8] = b"oncegate/response/v1";
const REFERENCES_DOMAIN: &[u8] = b"oncegate/references/v1";

/// Converts records to and from stored bytes, adding encryption or compression to [`codec`].
pub(in crate::store) struct RecordEncoder {
    /// One cipher per configured key. Any of them can be used to decrypt.
    ciphers: Vec<(KeyId, XChaCha20Poly1305)>,
    /// Whether new records are encrypted, with the first cipher.
    encrypts: bool,
    /// Whether unencrypted responses are accepted when reading.
    accepts_plaintext: bool,
}

impl RecordEncoder {
    pub(crate) fn new(keys: &Keyring) -> Self {
        let cipher = |secret: &StoreKey| {
            (
                secret.id(),
                XChaCha20Poly1305::new(&secret.encryption_key().into()),
            )
        };
        Self {
            ciphers: keys.secrets().map(cipher).collect(),
            encrypts: keys.primary().is_some(),
            accepts_plaintext: keys.allows_plaintext(),
        }
    }

    /// Encodes `record`. If encryption is enabled, encrypts the references and the response.
    /// Otherwise compresses the response if worthwhile.
    ///
    /// # Panics
    /// Panics if the OS random number generator fails.
    pub(crate) fn encode(&self, id: &RecordId, record: &Record) -> Vec<u8> {
        let cipher = self.ciphers.first().filter(|_| self.encrypts);
        let encrypted_copy =
            cipher.and_then(|(key_id, cipher)| encrypt_references(*key_id, cipher, id, record));
        let plain = codec::encode(id, encrypted_copy.as_ref().unwrap_or(record));
        if cipher.is_none() && !may_compress(plain.len()) {
            return plain;
        }
        let plain = Bytes::from(plain);
        let encoded = match (codec::response_offset(id, &plain), cipher) {
            (Ok(Some(offset)), Some((key_id, cipher))) => {
                Some(encrypt(*key_id, cipher, id, &plain, offset))
            }
            (Ok(Some(offset)), None) => compress(&plain, offset),
            // The record has no response. An error is not expected, because `plain` was just
            // encoded.
            (Ok(None) | Err(_), _) => None,
        };
        encoded.unwrap_or_else(|| plain.into())
    }

    /// Decodes the record stored under `id`.
    ///
    /// # Errors
    /// Fails if the record is malformed, was tampered with, uses an unknown key, or is unencrypted
    /// although encryption is required. Never panics on malformed input.
    pub(crate) fn decode(&self, id: &RecordId, bytes: &Bytes) -> Result<Record, DecodeError> {
        let mut record = self.decode_with_response(id, bytes)?;
        self.decrypt_references(id, &mut record.details);
        Ok(record)
    }

    /// Like [`oncegate_core::idempotency::record::codec::decode_summary`], and also decrypts the
    /// references.
    pub(crate) fn decode_summary(
        &self,
        id: &RecordId,
        bytes: &Bytes,
        idle: Duration,
    ) -> Result<RecordSummary, DecodeError> {
        let mut summary = codec::decode_summary(id, bytes, idle)?;
        self.decrypt_references(id, &mut summary.details);
        Ok(summary)
    }

    fn decode_with_response(&self, id: &RecordId, bytes: &Bytes) -> Result<Record, DecodeError> {
        if Encoding::of(bytes) == Some(Encoding::Encrypted) {
            return codec::decode(id, &self.decrypt(id, bytes)?);
        }
        if !self.accepts_plaintext && codec::response_offset(id, bytes)?.is_some() {
            return Err(DecodeError::NotEncrypted);
        }
        if Encoding::of(bytes) == Some(Encoding::Compressed) {
            return codec::decode(id, &decompress(id, bytes)?);
        }
        codec::decode(id, bytes)
    }

    /// Decodes the first bytes of a large record, omitting the response. The result is not
    /// authenticated.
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
        self.decrypt_references(id, &mut record.details);
        if Encoding::of(prefix) == Some(Encoding::Encrypted) {
            let offset = codec::response_offset(id, prefix)?.unwrap_or(prefix.len());
            let key_id = prefix
                .get(offset..)
                .and_then(|encrypted| encrypted.first_chunk())
                .ok_or(TRUNCATED)?;
            // Fail now if the response could not be decrypted later.
            self.cipher(KeyId(*key_id))?;
        } else if !self.accepts_plaintext {
            return Err(DecodeError::NotEncrypted);
        }
        Ok(record)
    }

    fn cipher(&self, key_id: KeyId) -> Result<&XChaCha20Poly1305, DecodeError> {
        let found = self.ciphers.iter().find(|(known, _)| *known == key_id);
        found
            .map(|(_, cipher)| cipher)
            .ok_or(DecodeError::MissingKey(key_id))
    }

    /// Converts an encrypted record back to the plain encoding.
    fn decrypt(&self, id: &RecordId, bytes: &Bytes) -> Result<Bytes, DecodeError> {
        let offset = codec::response_offset(id, bytes)?.ok_or(DecodeError::Corrupt(
            "marked as encrypted but has no response",
        ))?;
        let (head, encrypted) = bytes.split_at_checked(offset).ok_or(TRUNCATED)?;
        let mut plain = head.to_vec();
        Encoding::Plain.set(&mut plain);
        self.append_decrypted(&mut plain, &associated_data(id, head), encrypted)?;
        Ok(plain.into())
    }

    /// Reverses [`append_encrypted`]. After an error, `out` must be discarded.
    fn append_decrypted(
        &self,
        out: &mut Vec<u8>,
        associated: &[u8],
        encrypted: &[u8],
    ) -> Result<(), DecodeError> {
        let (key_id, encrypted) = encrypted.split_first_chunk().ok_or(TRUNCATED)?;
        let (nonce, encrypted) = encrypted
            .split_first_chunk::<NONCE_LEN>()
            .ok_or(TRUNCATED)?;
        let (message, tag) = encrypted.split_last_chunk::<TAG_LEN>().ok_or(TRUNCATED)?;
        let (key_id, begin) = (KeyId(*key_id), out.len());
        out.extend_from_slice(message);
        self.cipher(key_id)?
            .decrypt_inout_detached(
                &XNonce::from(*nonce),
                associated,
                (&mut out[begin..]).into(),
                &Tag::from(*tag),
            )
            .map_err(|_| DecodeError::DecryptionFailed(key_id))
    }

    /// Decrypts the references in `details`. On failure they stay encrypted, and the record can
    /// still be resolved.
    fn decrypt_references(&self, id: &RecordId, details: &mut Option<Arc<RequestDetails>>) {
        let mut plain = Vec::new();
        if let Some(details) = details
            && let References::Encrypted(encrypted) = &details.references
            && self
                .append_decrypted(&mut plain, &[REFERENCES_DOMAIN, &id.0].concat(), encrypted)
                .is_ok()
            && let Ok(references) = decode_references(plain.into())
        {
            Arc::make_mut(details).references = References::Plain(references);
        }
    }
}

fn encrypt(
    key_id: KeyId,
    cipher: &XChaCha20Poly1305,
    id: &RecordId,
    plain: &[u8],
    offset: usize,
) -> Vec<u8> {
    let (head, response) = plain.split_at(offset);
    let mut out = Vec::with_capacity(plain.len() + KeyId::LEN + NONCE_LEN + TAG_LEN);
    out.extend_from_slice(head);
    Encoding::Encrypted.set(&mut out);
    let associated = associated_data(id, &out);
    append_encrypted(&mut out, key_id, cipher, &associated, response);
    out
}

/// Appends the key ID, a random nonce, the encrypted `message` and the tag.
fn append_encrypted(
    out: &mut Vec<u8>,
    key_id: KeyId,
    cipher: &XChaCha20Poly1305,
    associated: &[u8],
    message: &[u8],
) {
    let mut nonce = [0; NONCE_LEN];
    getrandom::fill(&mut nonce).expect("the OS provides random bytes");
    out.extend_from_slice(&key_id.0);
    out.extend_from_slice(&nonce);
    let begin = out.len();
    out.extend_from_slice(message);
    let tag = cipher
        .encrypt_inout_detached(&XNonce::from(nonce), associated, (&mut out[begin..]).into())
        .expect("a response is smaller than the cipher's 256 GiB message limit");
    out.extend_from_slice(&tag);
}

/// Returns the authenticated data: the record ID and all bytes before the response, including the
/// encoding.
fn associated_data(id: &RecordId, head: &[u8]) -> Vec<u8> {
    [RESPONSE_DOMAIN, &id.0, head].concat()
}

/// Returns a copy of `record` with encrypted references, or `None` if it has no readable
/// references.
///
/// ```text
/// key ID (8) │ nonce (24) │ encrypted references │ tag (16)
/// ```
///
/// References are encrypted separately from the response, so that a listing can read them from the
/// start of a record. Only the record ID is authenticated with them, so a change of state can copy
/// them without the key.
fn encrypt_references(
    key_id: KeyId,
    cipher: &XChaCha20Poly1305,
    id: &RecordId,
    record: &Record,
) -> Option<Record> {
    let details = record
        .details
        .as_deref()
        .filter(|details| !details.references.readable().is_empty())?;
    let (plain, mut encrypted) = (encode_references(details.references.readable()), Vec::new());
    append_encrypted(
        &mut encrypted,
        key_id,
        cipher,
        &[REFERENCES_DOMAIN, &id.0].concat(),
        &plain,
    );
    let details = RequestDetails {
        references: References::Encrypted(encrypted),
        ..details.clone()
    };
    Some(Record {
        details: Some(Arc::new(details)),
        ..record.clone()
    })
}

#[cfg(test)]
mod tests;
