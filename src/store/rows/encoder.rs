//! [`RecordEncoder`], which converts every record to and from its stored bytes.
//!
//! It encrypts responses and references with XChaCha20-Poly1305, or compresses the response if
//! encryption is off. The *plain* encoding is that of [`codec`], with neither. An encrypted record
//! looks like this:
//!
//! ```text
//! record up to the response │ key ID (8) │ nonce (24) │ encrypted response │ tag (16)
//! ```
//!
//! In this file, a *key* is an entry of `store.encryption_key`, and the *tag* is the authentication
//! tag of the cipher.
//!
//! The record ID and all bytes before the response are authenticated, so a response cannot be moved
//! to another record or paired with another token, fingerprint, caller or timestamp. The 192-bit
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
    ciphers: Vec<Cipher>,
    /// Whether new records are encrypted, with the first cipher.
    encrypts: bool,
    /// Whether unencrypted responses are accepted when reading.
    accepts_plaintext: bool,
}

impl RecordEncoder {
    pub(crate) fn new(keys: &Keyring) -> Self {
        Self {
            ciphers: keys.secrets().map(Cipher::new).collect(),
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
        if self.encrypts
            && let Some(cipher) = self.ciphers.first()
        {
            return encode_encrypted(cipher, id, record);
        }
        encode_unencrypted(id, record)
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
        self.decrypt_references(id, &mut summary.details);
        Ok(summary)
    }

    /// Decodes a record in any encoding. Its references stay encrypted.
    fn decode_with_response(&self, id: &RecordId, bytes: &Bytes) -> Result<Record, DecodeError> {
        let encoding = Encoding::of(bytes);
        if encoding == Some(Encoding::Encrypted) {
            let plain = self.decrypt_response(id, bytes)?;
            return codec::decode(id, &plain);
        }

        // A record without a response is never encrypted, so it is always accepted.
        if !self.accepts_plaintext && codec::response_offset(id, bytes)?.is_some() {
            return Err(DecodeError::NotEncrypted);
        }

        if encoding == Some(Encoding::Compressed) {
            let plain = decompress(id, bytes)?;
            return codec::decode(id, &plain);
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
            self.check_key_is_known(id, prefix)?;
        } else if !self.accepts_plaintext {
            return Err(DecodeError::NotEncrypted);
        }
        Ok(record)
    }

    /// Fails if the response of the record that starts with `prefix` needs a key that is missing.
    fn check_key_is_known(&self, id: &RecordId, prefix: &Bytes) -> Result<(), DecodeError> {
        let offset = codec::response_offset(id, prefix)?.ok_or(TRUNCATED)?;
        let encrypted = prefix.get(offset..).ok_or(TRUNCATED)?;
        let key_id = encrypted.first_chunk().ok_or(TRUNCATED)?;

        self.cipher(KeyId(*key_id))?;
        Ok(())
    }

    fn cipher(&self, key_id: KeyId) -> Result<&Cipher, DecodeError> {
        self.ciphers
            .iter()
            .find(|cipher| cipher.key_id == key_id)
            .ok_or(DecodeError::MissingKey(key_id))
    }

    /// Converts an encrypted record back to the plain encoding.
    fn decrypt_response(&self, id: &RecordId, bytes: &Bytes) -> Result<Bytes, DecodeError> {
        let Some(offset) = codec::response_offset(id, bytes)? else {
            return Err(DecodeError::Corrupt(
                "marked as encrypted but has no response",
            ));
        };
        let (before_response, encrypted) = bytes.split_at_checked(offset).ok_or(TRUNCATED)?;

        let mut plain = before_response.to_vec();
        Encoding::Plain.set(&mut plain);
        self.append_decrypted(
            &mut plain,
            &response_associated_data(id, before_response),
            encrypted,
        )?;
        Ok(plain.into())
    }

    /// Decrypts the references in `details`. On failure they stay encrypted, so that the rest
    /// of the record remains usable.
    fn decrypt_references(&self, id: &RecordId, details: &mut Option<Arc<RequestDetails>>) {
        let Some(details) = details else {
            return;
        };
        let References::Encrypted(encrypted) = &details.references else {
            return;
        };

        let mut plain = Vec::new();
        let decrypted =
            self.append_decrypted(&mut plain, &references_associated_data(id), encrypted);
        if decrypted.is_err() {
            return;
        }

        if let Ok(references) = decode_references(plain.into()) {
            Arc::make_mut(details).references = References::Plain(references);
        }
    }

    /// Reverses [`Cipher::append_encrypted`]. After an error, `out` must be discarded.
    fn append_decrypted(
        &self,
        out: &mut Vec<u8>,
        associated: &[u8],
        encrypted: &[u8],
    ) -> Result<(), DecodeError> {
        let (key_id, rest) = encrypted.split_first_chunk().ok_or(TRUNCATED)?;
        let (nonce, rest) = rest.split_first_chunk::<NONCE_LEN>().ok_or(TRUNCATED)?;
        let (ciphertext, tag) = rest.split_last_chunk::<TAG_LEN>().ok_or(TRUNCATED)?;
        let cipher = self.cipher(KeyId(*key_id))?;

        // The ciphertext is copied to the end of `out`, and decrypted in place.
        let start = out.len();
        out.extend_from_slice(ciphertext);
        let buffer = &mut out[start..];
        cipher
            .aead
            .decrypt_inout_detached(
                &XNonce::from(*nonce),
                associated,
                buffer.into(),
                &Tag::from(*tag),
            )
            .map_err(|_| DecodeError::DecryptionFailed(cipher.key_id))
    }
}

/// The cipher of one configured key.
struct Cipher {
    key_id: KeyId,
    aead: XChaCha20Poly1305,
}

impl Cipher {
    fn new(secret: &StoreKey) -> Self {
        Self {
            key_id: secret.id(),
            aead: XChaCha20Poly1305::new(&secret.encryption_key().into()),
        }
    }

    /// Appends the key ID, a random nonce, the encrypted `message` and the tag. The tag also
    /// authenticates the `associated` data, which is not appended.
    fn append_encrypted(&self, out: &mut Vec<u8>, associated: &[u8], message: &[u8]) {
        let mut nonce = [0; NONCE_LEN];
        getrandom::fill(&mut nonce).expect("the OS provides random bytes");
        out.extend_from_slice(&self.key_id.0);
        out.extend_from_slice(&nonce);

        // The message is copied to the end of `out`, and encrypted in place.
        let start = out.len();
        out.extend_from_slice(message);
        let buffer = &mut out[start..];
        let tag = self
            .aead
            .encrypt_inout_detached(&XNonce::from(nonce), associated, buffer.into())
            .expect("a response is smaller than the cipher's 256 GiB message limit");
        out.extend_from_slice(&tag);
    }
}

/// Encodes `record`, and compresses its response if that is worthwhile.
fn encode_unencrypted(id: &RecordId, record: &Record) -> Vec<u8> {
    let plain = codec::encode(id, record);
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

/// Encodes `record`, and encrypts its references and its response.
fn encode_encrypted(cipher: &Cipher, id: &RecordId, record: &Record) -> Vec<u8> {
    let with_encrypted_references = encrypt_references(cipher, id, record);
    let record = with_encrypted_references.as_ref().unwrap_or(record);
    let plain = Bytes::from(codec::encode(id, record));

    let Ok(Some(offset)) = codec::response_offset(id, &plain) else {
        // The record has no response. An error is not expected, because `plain` was just encoded.
        return plain.into();
    };
    let (before_response, response) = plain.split_at(offset);

    let mut out = Vec::with_capacity(plain.len() + KeyId::LEN + NONCE_LEN + TAG_LEN);
    out.extend_from_slice(before_response);
    Encoding::Encrypted.set(&mut out);

    let associated = response_associated_data(id, &out);
    cipher.append_encrypted(&mut out, &associated, response);
    out
}

/// Returns a copy of `record` with encrypted references, or `None` if it has no readable
/// references.
///
/// ```text
/// key ID (8) │ nonce (24) │ encrypted references │ tag (16)
/// ```
///
/// References are encrypted separately from the response, so that a listing can read them from the
/// start of a record.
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

/// Returns the data that is authenticated with a response: the record ID and all bytes before the
/// response, including the encoding.
fn response_associated_data(id: &RecordId, before_response: &[u8]) -> Vec<u8> {
    [RESPONSE_DOMAIN, &id.0, before_response].concat()
}

/// Returns the data that is authenticated with the references. It is only the record ID, so that a
/// change of state can copy them without the key.
fn references_associated_data(id: &RecordId) -> Vec<u8> {
    [REFERENCES_DOMAIN, &id.0].concat()
}

#[cfg(test)]
pub(super) mod tests;
