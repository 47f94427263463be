//! Parses the base64-encoded 32-byte keys in `store.encryption_key` and `store.hash_key`. Errors
//! never include the value.

use std::fmt;

use base64::{Engine as _, engine::GeneralPurpose, prelude::BASE64_STANDARD_NO_PAD};
use schemars::JsonSchema;
use serde::{
    Deserialize, Deserializer,
    de::{Error, SeqAccess, Visitor, value::SeqAccessDeserializer},
};

use crate::{
    config::value::{FromText, Located, ParseError, ValueError, parse_value},
    idempotency::{Keyring, StoreKey},
};

/// One key, or `None` for the empty string.
#[derive(Clone, PartialEq)]
pub(in crate::config) struct SecretKey(pub(in crate::config) Option<StoreKey>);

const GENERATE_KEY_HINT: &str =
    "generate a key with `openssl rand -base64 32` and load it from a file: \"${file:/run/secrets/oncegate.key}\"";

impl FromText for SecretKey {
    const EXPECTED: &'static str = "a base64-encoded 32-byte key";
    const ERRORS_OMIT_INPUT: bool = true;

    /// Accepts standard and URL-safe base64, with or without padding. Ignores surrounding whitespace.
    fn parse(text: &str) -> Result<Self, ParseError> {
        const ENGINE: GeneralPurpose = BASE64_STANDARD_NO_PAD;
        let text = text.trim().trim_end_matches('=');
        if text.is_empty() {
            return Ok(Self(None));
        }
        let standard = text.replace('-', "+").replace('_', "/");
        let bytes = ENGINE
            .decode(standard)
            .map_err(|_| ParseError::new("the key is not valid base64").hint(GENERATE_KEY_HINT))?;
        let length = bytes.len();
        let secret = bytes.try_into().map_err(|_| {
            ParseError::new(format!("the key must be 32 bytes, found {length}")).hint(GENERATE_KEY_HINT)
        })?;
        Ok(Self(Some(StoreKey::new(secret))))
    }
}

/// The keys in configured order. The first one encrypts new responses.
#[derive(JsonSchema)]
#[schemars(untagged, title = "a base64-encoded 32-byte key, or a list of keys", extend("x-type" = "string or list"))]
pub(in crate::config) enum EncryptionKeys {
    One(#[schemars(with = "Located<SecretKey>")] SecretKey),
    Many(Vec<Located<SecretKey>>),
}

impl EncryptionKeys {
    pub(in crate::config) fn keyring(&self) -> Keyring {
        match self {
            Self::One(key) => Keyring::new([key.0.clone()]),
            Self::Many(keys) => Keyring::new(keys.iter().map(|key| key.value.0.clone())),
        }
    }
}

// `#[serde(untagged)]` would lose spans and error messages.
impl<'de> Deserialize<'de> for EncryptionKeys {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(EncryptionKeysVisitor)
    }
}

struct EncryptionKeysVisitor;

impl<'de> Visitor<'de> for EncryptionKeysVisitor {
    type Value = EncryptionKeys;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key or a list of keys")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<EncryptionKeys, E> {
        parse_value(text, None).map(EncryptionKeys::One).map_err(ValueError::into_serde)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<EncryptionKeys, A::Error> {
        Vec::deserialize(SeqAccessDeserializer::new(list)).map(EncryptionKeys::Many)
    }
}

#[cfg(test)]
mod tests;
