//! Encrypts and decrypts one message with XChaCha20-Poly1305. An encrypted message looks like this:
//!
//! ```text
//! key ID (8) │ nonce (24) │ ciphertext │ tag (16)
//! ```
//!
//! The 192-bit nonces are long enough to choose at random.

use chacha20poly1305::{AeadInOut, KeyInit, Tag, XChaCha20Poly1305, XNonce};
use oncegate_core::idempotency::{KeyId, Keyring, StoreKey, record::codec::DecodeError};

const NONCE_LEN: usize = 24;
const TAG_LEN: usize = 16;

/// The number of bytes that encryption adds to a message.
pub(super) const OVERHEAD: usize = KeyId::LEN + NONCE_LEN + TAG_LEN;

pub(super) const TRUNCATED: DecodeError =
    DecodeError::Corrupt("the encrypted response is truncated");

pub(super) struct Cipher {
    key_id: KeyId,
    aead: XChaCha20Poly1305,
}

impl Cipher {
    pub(super) fn new(secret: &StoreKey) -> Self {
        Self {
            key_id: secret.id(),
            aead: XChaCha20Poly1305::new(&secret.encryption_key().into()),
        }
    }

    /// Appends the key ID, a random nonce, the encrypted `message` and the tag. The tag also
    /// authenticates the `associated` data, which is not appended.
    pub(super) fn append_encrypted(&self, out: &mut Vec<u8>, associated: &[u8], message: &[u8]) {
        let mut nonce = [0; NONCE_LEN];
        getrandom::fill(&mut nonce).expect("the OS provides random bytes");

        out.reserve(message.len() + OVERHEAD);
        out.extend_from_slice(&self.key_id.0);
        out.extend_from_slice(&nonce);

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

/// Decrypts a message with whichever configured key it names.
pub(super) struct Decryptor {
    ciphers: Vec<Cipher>,
}

impl Decryptor {
    pub(super) fn new(keys: &Keyring) -> Self {
        Self {
            ciphers: keys.secrets().map(Cipher::new).collect(),
        }
    }

    /// Reverses [`Cipher::append_encrypted`]. After an error, `out` must be discarded.
    pub(super) fn append_decrypted(
        &self,
        out: &mut Vec<u8>,
        associated: &[u8],
        encrypted: &[u8],
    ) -> Result<(), DecodeError> {
        let (key_id, rest) = encrypted.split_first_chunk().ok_or(TRUNCATED)?;
        let (nonce, rest) = rest.split_first_chunk::<NONCE_LEN>().ok_or(TRUNCATED)?;
        let (ciphertext, tag) = rest.split_last_chunk::<TAG_LEN>().ok_or(TRUNCATED)?;
        let cipher = self.cipher(KeyId(*key_id))?;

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

    /// Fails if the key of an encrypted message is missing. `start` is the message's first bytes.
    pub(super) fn check_key_is_known(&self, start: &[u8]) -> Result<(), DecodeError> {
        let key_id = start.first_chunk().ok_or(TRUNCATED)?;
        self.cipher(KeyId(*key_id))?;
        Ok(())
    }

    fn cipher(&self, key_id: KeyId) -> Result<&Cipher, DecodeError> {
        self.ciphers
            .iter()
            .find(|cipher| cipher.key_id == key_id)
            .ok_or(DecodeError::MissingKey(key_id))
    }
}
