//! Encryption of stored responses with XChaCha20-Poly1305.
//!
//! ```text
//! record up to the response │ key ID (8) │ nonce (24) │ encrypted response │ tag (16)
//! ```
//!
//! The record ID and the unencrypted header are authenticated, so a response cannot be moved to another record or
//! paired with another token, fingerprint, caller or timestamp. The 192-bit nonces are long enough to choose at random.
//!
//! Records without a response, such as claims, are not authenticated: an attacker with write access could delete them
//! anyway.

mod references;

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use chacha20poly1305::{AeadInOut, KeyInit, Tag, XChaCha20Poly1305, XNonce};

use super::compress::{compress, decompress, may_compress};
use crate::idempotency::{
    KeyId, Keyring, Record, RecordId, RecordSummary, StoreKey,
    codec::{self, DecodeError},
};

const NONCE_LEN: usize = 24;
const TAG_LEN: usize = 16;

const TRUNCATED: DecodeError = DecodeError::Corrupt("the encrypted response is truncated");

/// Domain separator at the start of the associated data.
const DOMAIN: &[u8] = b"oncegate/sealed-answer/v1";

/// Converts records to and from stored bytes, adding encryption or compression to [`codec`]. Cheap to clone.
#[derive(Clone)]
pub(crate) struct RecordEncoder(Arc<Keys>);

struct Keys {
    /// The first cipher encrypts; all of them decrypt.
    ciphers: Vec<(KeyId, XChaCha20Poly1305)>,
    encrypts: bool,
    /// Whether unencrypted responses are accepted when reading.
    accepts_plaintext: bool,
}

impl RecordEncoder {
    pub(crate) fn new(keys: &Keyring) -> Self {
        let cipher = |secret: &StoreKey| (secret.id(), XChaCha20Poly1305::new(&secret.encryption_key().into()));
        Self(Arc::new(Keys {
            ciphers: keys.secrets().map(cipher).collect(),
            encrypts: keys.primary().is_some(),
            accepts_plaintext: keys.allows_plaintext(),
        }))
    }

    /// Encodes `record`. If encryption is enabled, encrypts the references and the response. Otherwise compresses the
    /// response if worthwhile.
    ///
    /// # Panics
    /// Panics if the OS random number generator fails.
    pub(crate) fn encode(&self, id: &RecordId, record: &Record) -> Vec<u8> {
        let cipher = self.0.ciphers.first().filter(|_| self.0.encrypts);
        let encrypted = cipher.and_then(|(key_id, cipher)| references::encrypt(*key_id, cipher, id, record));
        let plain = codec::encode(id, encrypted.as_ref().unwrap_or(record));
        if cipher.is_none() && !may_compress(plain.len()) {
            return plain;
        }
        let plain = Bytes::from(plain);
        let encoded = match (codec::response_offset(id, &plain), cipher) {
            (Ok(Some(offset)), Some((key_id, cipher))) => Some(encrypt(*key_id, cipher, id, &plain, offset)),
            (Ok(Some(offset)), None) => compress(&plain, offset),
            (Ok(None) | Err(_), _) => None,
        };
        encoded.unwrap_or_else(|| plain.into())
    }

    /// Decodes the record stored under `id`.
    ///
    /// # Errors
    /// Fails if the record is malformed, was tampered with, uses an unknown key, or is unencrypted although encryption
    /// is required. Never panics on malformed input.
    pub(crate) fn decode(&self, id: &RecordId, bytes: &Bytes) -> Result<Record, DecodeError> {
        let mut record = self.decode_with_response(id, bytes)?;
        references::decrypt(self, id, &mut record.details);
        Ok(record)
    }

    /// Like [`codec::decode_summary`], and also decrypts the references.
    pub(crate) fn decode_summary(
        &self,
        id: &RecordId,
        bytes: &Bytes,
        idle: Duration,
    ) -> Result<RecordSummary, DecodeError> {
        let mut summary = codec::decode_summary(id, bytes, idle)?;
        references::decrypt(self, id, &mut summary.details);
        Ok(summary)
    }

    fn decode_with_response(&self, id: &RecordId, bytes: &Bytes) -> Result<Record, DecodeError> {
        if codec::base_version(bytes) == Some(codec::VERSION_ENCRYPTED) {
            return codec::decode(id, &self.decrypt(id, bytes)?);
        }
        if !self.0.accepts_plaintext && codec::response_offset(id, bytes)?.is_some() {
            return Err(DecodeError::NotEncrypted);
        }
        if codec::base_version(bytes) == Some(codec::VERSION_COMPRESSED) {
            return codec::decode(id, &decompress(id, bytes)?);
        }
        codec::decode(id, bytes)
    }

    /// Decodes the first bytes of a large record, omitting the response. The result is not authenticated.
    ///
    /// # Errors
    /// Fails like [`decode`](Self::decode), except that tampering and damage within the response go undetected.
    pub(crate) fn decode_prefix(&self, id: &RecordId, prefix: &Bytes) -> Result<Record, DecodeError> {
        let mut record = codec::decode_without_response(id, prefix)?;
        references::decrypt(self, id, &mut record.details);
        if codec::base_version(prefix) == Some(codec::VERSION_ENCRYPTED) {
            let offset = codec::response_offset(id, prefix)?.unwrap_or(prefix.len());
            let key_id = prefix.get(offset..).and_then(|encrypted| encrypted.first_chunk()).ok_or(TRUNCATED)?;
            self.cipher(KeyId(*key_id))?;
        } else if !self.0.accepts_plaintext {
            return Err(DecodeError::NotEncrypted);
        }
        Ok(record)
    }

    fn cipher(&self, key_id: KeyId) -> Result<&XChaCha20Poly1305, DecodeError> {
        let found = self.0.ciphers.iter().find(|(known, _)| *known == key_id);
        found.map(|(_, cipher)| cipher).ok_or(DecodeError::MissingKey(key_id))
    }

    /// Converts an encrypted record back to the plain encoding.
    fn decrypt(&self, id: &RecordId, bytes: &Bytes) -> Result<Bytes, DecodeError> {
        let offset = codec::response_offset(id, bytes)?
            .ok_or(DecodeError::Corrupt("marked as encrypted but has no response"))?;
        let (head, encrypted) = bytes.split_at_checked(offset).ok_or(TRUNCATED)?;
        let (key_id, encrypted) = encrypted.split_first_chunk().ok_or(TRUNCATED)?;
        let (nonce, encrypted) = encrypted.split_first_chunk::<NONCE_LEN>().ok_or(TRUNCATED)?;
        let (response, tag) = encrypted.split_last_chunk::<TAG_LEN>().ok_or(TRUNCATED)?;
        let key_id = KeyId(*key_id);
        let cipher = self.cipher(key_id)?;
        let mut plain = [head, response].concat();
        let (plain_head, plain_response) = plain.split_at_mut(offset);
        cipher
            .decrypt_inout_detached(
                &XNonce::from(*nonce),
                &associated_data(id, head),
                plain_response.into(),
                &Tag::from(*tag),
            )
            .map_err(|_| DecodeError::DecryptionFailed(key_id))?;
        codec::set_base_version(plain_head, codec::VERSION);
        Ok(plain.into())
    }
}

impl fmt::Debug for RecordEncoder {
    /// Shows only the key IDs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.ciphers.iter().map(|(key_id, _)| key_id)).finish()
    }
}

fn encrypt(key_id: KeyId, cipher: &XChaCha20Poly1305, id: &RecordId, plain: &[u8], offset: usize) -> Vec<u8> {
    let (head, response) = plain.split_at(offset);
    let mut out = Vec::with_capacity(plain.len() + KeyId::LEN + NONCE_LEN + TAG_LEN);
    out.extend_from_slice(head);
    codec::set_base_version(&mut out, codec::VERSION_ENCRYPTED);
    let associated = associated_data(id, &out);
    append_encrypted(&mut out, key_id, cipher, &associated, response);
    out
}

/// Appends the key ID, a random nonce, the encrypted `message` and the tag.
fn append_encrypted(out: &mut Vec<u8>, key_id: KeyId, cipher: &XChaCha20Poly1305, associated: &[u8], message: &[u8]) {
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

/// Returns the authenticated data: the record ID and all bytes before the response, including the version.
fn associated_data(id: &RecordId, head: &[u8]) -> Vec<u8> {
    [DOMAIN, &id.0, head].concat()
}

#[cfg(test)]
mod tests;
