//! Parses `store.encryption_key`: one base64-encoded 32-byte key, or a list of keys. Errors never include the value.

use base64::{Engine as _, engine::GeneralPurpose, prelude::BASE64_STANDARD_NO_PAD};
use toml::de::DeValue;

use crate::{
    config::{
        de::{FromText, Located, ParseError, Reader, TomlValue, Value},
        file::List,
        schema::Shape,
    },
    idempotency::{Keyring, StoreKey},
};

/// One key, or `None` for the empty string, which means no encryption.
#[derive(Clone, PartialEq)]
pub(in crate::config) struct EncryptionKey(Option<StoreKey>);

const GENERATE_KEY_HINT: &str =
    "generate a key with `openssl rand -base64 32` and load it from a file: \"${file:/run/secrets/oncegate.key}\"";

impl FromText for EncryptionKey {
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
#[derive(Clone, PartialEq)]
pub(in crate::config) struct EncryptionKeys(Vec<Located<EncryptionKey>>);

impl EncryptionKeys {
    pub(in crate::config) fn keyring(&self) -> Keyring {
        Keyring::new(self.0.iter().map(|secret| secret.value.0.clone()))
    }
}

impl Value for EncryptionKeys {
    fn shape() -> Shape {
        Shape::Either(
            Box::new(<EncryptionKey as Value>::shape()),
            Box::new(<List<EncryptionKey> as crate::config::de::Node>::shape()),
        )
    }

    fn read(found: &TomlValue<'_>, reader: &mut Reader<'_>) -> Option<Self> {
        if let DeValue::String(_) = found.get_ref() {
            let secret = EncryptionKey::read(found, reader)?;
            return Some(Self(vec![Located::new(secret, found.span())]));
        }
        if let DeValue::Array(_) = found.get_ref() {
            return Vec::read(found, reader).map(Self);
        }
        reader.wrong_type("a base64-encoded 32-byte key, or a list of keys", found.get_ref(), found.span())
    }
}

#[cfg(test)]
mod tests;
