//! The secrets in `store.encryption_key` and `store.hash_key`, and the keys derived from them.
//!
//! Record IDs, fingerprints and caller tags (which cover the caller's credentials) are hashes of
//! client data. Applying an HMAC to them prevents an attacker who can read the store from testing
//! guesses of that data.

use std::fmt;

use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;

/// A 32-byte random secret, used only to derive other keys. `Debug` shows only its ID.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("StoreKey({})", self.id())]
pub struct StoreKey([u8; 32]);

impl StoreKey {
    /// Wraps 32 random bytes.
    pub fn new(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Returns the public ID that refers to this secret in records, in logs and when instances
    /// compare their settings.
    pub fn id(&self) -> KeyId {
        let derived = self.derive("oncegate/key-id/v1");

        let mut id = [0; KeyId::LEN];
        id.copy_from_slice(&derived[..KeyId::LEN]);
        KeyId(id)
    }

    /// Derives the HMAC key for record IDs, fingerprints and caller tags.
    pub fn hash_key(&self) -> HashKey {
        HashKey(Some(DerivedKey {
            store_key_id: self.id(),
            mac: MacKey::new(&self.derive("oncegate/hash-key/v1")),
        }))
    }

    /// Derives the key that encrypts stored responses.
    pub fn encryption_key(&self) -> [u8; 32] {
        self.derive("oncegate/encryption-key/v1")
    }

    fn derive(&self, domain: &str) -> [u8; 32] {
        MacKey::new(&self.0).sign(domain, b"")
    }
}

/// Identifies a [`StoreKey`] without revealing it.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display, derive_more::Debug,
)]
#[display("{}", hex::encode(_0))]
#[debug("key:{}", hex::encode(_0))]
pub struct KeyId(pub [u8; Self::LEN]);

impl KeyId {
    /// The length of a key ID in bytes.
    pub const LEN: usize = 8;
}

/// The optional HMAC key for record IDs, fingerprints and caller tags (`store.hash_key`).
#[derive(Clone)]
pub struct HashKey(Option<DerivedKey>);

#[derive(Clone)]
struct DerivedKey {
    store_key_id: KeyId,
    mac: MacKey,
}

impl HashKey {
    /// The absence of a key, which leaves hashes unchanged.
    pub const PLAIN: Self = Self(None);

    /// Returns the ID of the secret that this key is derived from, or `None` for
    /// [`PLAIN`](Self::PLAIN).
    pub fn id(&self) -> Option<KeyId> {
        self.0.as_ref().map(|key| key.store_key_id)
    }

    /// Returns the HMAC of `hash`, or `hash` itself if there is no key.
    pub(crate) fn apply(&self, domain: &str, hash: [u8; 32]) -> [u8; 32] {
        match &self.0 {
            Some(key) => key.mac.sign(domain, &hash),
            None => hash,
        }
    }
}

/// Compares the IDs, as instances do when they compare their settings.
impl PartialEq for HashKey {
    fn eq(&self, other: &Self) -> bool {
        self.id() == other.id()
    }
}

impl Eq for HashKey {}

impl fmt::Debug for HashKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.id() {
            Some(id) => write!(f, "HashKey({id})"),
            None => f.write_str("HashKey(plain)"),
        }
    }
}

/// The secrets in `store.encryption_key`, in order. The first encrypts new responses, and all are
/// used for decryption.
///
/// An entry may be `None`, which accepts unencrypted records. This allows encryption to be enabled
/// or disabled on a store that is in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keyring(Vec<Option<StoreKey>>);

impl Keyring {
    /// Creates a keyring, removing repeated entries. `None` stands for plaintext, and an empty list
    /// is the same as `[None]`.
    pub fn new(listed: impl IntoIterator<Item = Option<StoreKey>>) -> Self {
        let mut keys = Vec::new();
        for key in listed {
            if !keys.contains(&key) {
                keys.push(key);
            }
        }

        if keys.is_empty() {
            keys.push(None);
        }
        Self(keys)
    }

    /// Returns a keyring that disables encryption.
    pub fn none() -> Self {
        Self::new([])
    }

    /// Returns the secret that encrypts new responses, or `None` if they are stored in plaintext.
    pub fn primary(&self) -> Option<&StoreKey> {
        self.0.first().and_then(Option::as_ref)
    }

    /// Returns all secrets, in order.
    pub fn secrets(&self) -> impl Iterator<Item = &StoreKey> {
        self.0.iter().flatten()
    }

    /// Returns the public ID of each entry in order, or `None` for plaintext.
    pub fn ids(&self) -> impl Iterator<Item = Option<KeyId>> {
        self.0.iter().map(|key| key.as_ref().map(StoreKey::id))
    }

    /// Returns whether unencrypted records are accepted.
    pub fn allows_plaintext(&self) -> bool {
        self.0.contains(&None)
    }
}

/// An HMAC-SHA-256 key. Setting one up costs nearly as much as using it, so it is done once.
#[derive(Clone)]
struct MacKey(Hmac<Sha256>);

impl MacKey {
    fn new(key: &[u8; 32]) -> Self {
        Self(Hmac::new_from_slice(key).expect("invariant: HMAC takes a key of any length"))
    }

    /// Computes the HMAC of the length-prefixed `domain` and `message`. Domain strings are frozen:
    /// changing one makes existing records unusable.
    fn sign(&self, domain: &str, message: &[u8]) -> [u8; 32] {
        let mut mac = self.0.clone();
        for part in [domain.as_bytes(), message] {
            mac.update(&(part.len() as u64).to_be_bytes());
            mac.update(part);
        }
        mac.finalize().into_bytes().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::idempotency::{CallerTag, Fingerprint, RecordId};

    fn key(seed: u8) -> StoreKey {
        StoreKey::new([seed; 32])
    }

    /// The expected values were computed independently: HMAC-SHA-256 over the domain and message,
    /// each prefixed with an 8-byte length.
    #[test]
    fn derived_keys_are_stable_across_versions() {
        let bytes: Vec<u8> = (0..32).collect();
        let key = StoreKey::new(bytes.try_into().unwrap());

        assert_eq!(key.id().to_string(), "c5211bf8d94a91b6");
        assert_eq!(
            hex::encode(key.encryption_key()),
            "d35526c3b5f7471a7447ba704c02f4098c63795fb7fcfb0a1afaa735772a8707"
        );

        let hash_key = key.hash_key();
        assert_eq!(
            RecordId([0x11; 32]).keyed(&hash_key).to_string(),
            "a5b79494edcf63267647d53feb457a4f32e581ff96a68b5c444e8cd988a5370a"
        );
        assert_eq!(
            hex::encode(Fingerprint([0x11; 32]).keyed(&hash_key).0),
            "7f03478f827bde9c14254f31c645cc1a5758d98313622f55dfb98e645e29391e"
        );
        assert_eq!(
            hex::encode(CallerTag([0x11; 32]).keyed(&hash_key).0),
            "541fbbfed3b65212a9d7c367505bbbfb85e9b47d717078211ff1f291ab896769"
        );
    }

    #[test]
    fn plain_key_leaves_hashes_unchanged() {
        assert_eq!(HashKey::PLAIN.apply("domain", [7; 32]), [7; 32]);
        assert_eq!(HashKey::PLAIN.id(), None);
    }

    #[test]
    fn debug_output_shows_only_key_id() {
        let secret = StoreKey::new([0xAB; 32]);
        let id = secret.id();
        let hash_key = secret.hash_key();
        let ring = Keyring::new([Some(secret.clone())]);

        assert_eq!(format!("{secret:?}"), format!("StoreKey({id})"));
        assert_eq!(format!("{hash_key:?}"), format!("HashKey({id})"));
        assert_eq!(
            format!("{ring:?}"),
            format!("Keyring([Some(StoreKey({id}))])")
        );
        assert_ne!(key(1).id(), key(2).id());
    }

    #[test]
    fn keyring_is_ordered_deduplicated_and_non_empty() {
        let empty = Keyring::none();
        assert!(empty.allows_plaintext());
        assert_eq!(empty.primary(), None);

        let repeated = Keyring::new([Some(key(2)), None, Some(key(1)), Some(key(2)), None]);
        assert_eq!(repeated.primary(), Some(&key(2)));
        assert!(repeated.allows_plaintext());
        assert_eq!(repeated.secrets().collect::<Vec<_>>(), [&key(2), &key(1)]);

        let plaintext_first = Keyring::new([None, Some(key(1))]);
        assert_eq!(plaintext_first.primary(), None);

        let without_plaintext = Keyring::new([Some(key(1))]);
        assert!(!without_plaintext.allows_plaintext());
    }

    #[test]
    fn hash_keys_are_equal_if_their_secrets_are() {
        assert_eq!(key(1).hash_key(), key(1).hash_key());
        assert_ne!(key(1).hash_key(), key(2).hash_key());
        assert_ne!(key(1).hash_key(), HashKey::PLAIN);
    }
}
