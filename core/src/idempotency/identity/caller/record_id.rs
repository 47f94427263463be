//! Derives the record ID from the caller and the idempotency key.
//!
//! The tests of the parent module cover this file.

use std::{fmt, str::FromStr};

use hex::FromHex;

use super::Caller;
use crate::idempotency::{
    identity::{digest::Digest, key::IdempotencyKey, keyring::HashKey},
    policy::Uniqueness,
};

/// This and all other literals that are hashed in this file are frozen: changing one makes existing
/// records unreachable, so that their retries execute again.
const RECORD_ID_DOMAIN: &str = "oncegate/record-id/v1";

/// The ID of a record: a hash of the namespace, caller and idempotency key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Debug)]
#[debug("record:{}", hex::encode(&_0[..4]))]
pub struct RecordId(pub [u8; 32]);

impl RecordId {
    /// Derives the record ID for a caller's key.
    pub fn derive(namespace: &str, caller: &Caller, key: &IdempotencyKey) -> Self {
        match caller.uniqueness {
            Uniqueness::Caller => Self::hash_of(namespace, &caller.identity.0, key),
            Uniqueness::Global => Self::global(namespace, key),
        }
    }

    /// Derives the record ID for a key on a route with `key.uniqueness = "global"`.
    pub fn global(namespace: &str, key: &IdempotencyKey) -> Self {
        Self::hash_of(namespace, b"global", key)
    }

    /// `owner` is the caller's ID, or a fixed text if all callers share their keys.
    fn hash_of(namespace: &str, owner: &[u8], key: &IdempotencyKey) -> Self {
        let mut digest = Digest::new(RECORD_ID_DOMAIN);
        digest.part(namespace.as_bytes());
        digest.part(owner);
        digest.part(key.as_str().as_bytes());

        // A key has a path only on a route with `key.per_path`.
        if let Some(path) = key.path() {
            digest.part(path.as_bytes());
        }

        Self(digest.finish())
    }

    /// Returns the HMAC of this record ID, or the ID unchanged if `store.hash_key` is not set.
    #[must_use]
    pub fn keyed(self, hmac_key: &HashKey) -> Self {
        Self(hmac_key.apply("oncegate/record-id/keyed/v1", self.0))
    }
}

impl fmt::Display for RecordId {
    /// Writes 64 hexadecimal digits, as used by the admin API and the CLI.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Every Redis operation formats an ID, so this avoids the allocation in `hex::encode`.
        let mut digits = [0; 64];
        hex::encode_to_slice(self.0, &mut digits).map_err(|_| fmt::Error)?;

        let text = str::from_utf8(&digits).map_err(|_| fmt::Error)?;
        f.write_str(text)
    }
}

/// An error from parsing a [`RecordId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a record ID must be 64 lowercase hexadecimal digits")]
pub struct ParseRecordIdError;

impl FromStr for RecordId {
    type Err = ParseRecordIdError;

    /// Accepts only the output of `Display`, so that each ID has exactly one text form.
    fn from_str(text: &str) -> Result<Self, ParseRecordIdError> {
        if text.bytes().any(|byte| byte.is_ascii_uppercase()) {
            return Err(ParseRecordIdError);
        }

        let bytes = <[u8; 32]>::from_hex(text).map_err(|_| ParseRecordIdError)?;
        Ok(Self(bytes))
    }
}
