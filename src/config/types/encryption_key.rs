//! Parses the base64-encoded 32-byte keys in `store.encryption_key` and `store.hash_key`. Errors
//! never quote a key.

use std::fmt;

use base64::{Engine as _, prelude::BASE64_STANDARD_NO_PAD};
use oncegate_core::idempotency::{Keyring, StoreKey};
use schemars::JsonSchema;
use serde::{
    Deserialize, Deserializer,
    de::{Error, SeqAccess, Visitor, value::SeqAccessDeserializer},
};

use crate::config::value::{FromText, Located, ParseError};

/// One key, or `None` for the empty string.
#[derive(Clone, PartialEq)]
pub(in crate::config) struct SecretKey(pub(in crate::config) Option<StoreKey>);

const GENERATE_KEY_HINT: &str = "generate a key with `openssl rand -base64 32` and load it from a \
     file: \"${file:/run/secrets/oncegate.key}\"";

impl FromText for SecretKey {
    const EXPECTED: &'static str = "a base64-encoded 32-byte key";
    const ERRORS_OMIT_INPUT: bool = true;

    /// Accepts standard and URL-safe base64, with or without padding. Ignores surrounding
    /// whitespace.
    fn parse(text: &str) -> Result<Self, ParseError> {
        // Blank text is an invalid key, because it is more likely a secret that was not written.
        if text.is_empty() {
            return Ok(Self(None));
        }

        let unpadded = text.trim().trim_end_matches('=');
        let in_standard_alphabet = unpadded.replace('-', "+").replace('_', "/");
        let Ok(bytes) = BASE64_STANDARD_NO_PAD.decode(in_standard_alphabet) else {
            return Err(ParseError::new("the key is not valid base64").hint(GENERATE_KEY_HINT));
        };

        let length = bytes.len();
        let Ok(secret) = bytes.try_into() else {
            let message = format!("the key must be 32 bytes, found {length}");
            return Err(ParseError::new(message).hint(GENERATE_KEY_HINT));
        };

        Ok(Self(Some(StoreKey::new(secret))))
    }
}

/// The keys in configured order. The first one encrypts new responses.
#[derive(JsonSchema)]
#[schemars(
    untagged,
    title = "a base64-encoded 32-byte key, or a list of keys",
    extend("x-type" = "string or list")
)]
pub(in crate::config) enum EncryptionKeys {
    One(#[schemars(with = "Located<SecretKey>")] SecretKey),
    Many(Vec<Located<SecretKey>>),
}

impl EncryptionKeys {
    /// Returns the keys in order. An empty string becomes a `None` entry, which stands for
    /// unencrypted responses.
    pub(in crate::config) fn keyring(&self) -> Keyring {
        match self {
            Self::One(key) => Keyring::new([key.0.clone()]),
            Self::Many(keys) => Keyring::new(keys.iter().map(|key| key.value.0.clone())),
        }
    }
}

// `#[serde(untagged)]` would lose spans.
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
        SecretKey::parse(text)
            .map(EncryptionKeys::One)
            .map_err(E::custom)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<EncryptionKeys, A::Error> {
        Vec::deserialize(SeqAccessDeserializer::new(list)).map(EncryptionKeys::Many)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};

    use super::*;
    use crate::config::{Diagnostics, Env, LoadedConfig, parse};

    /// A key whose base64 encoding contains `+`, `/` and padding.
    const BYTES: [u8; 32] = [0xFB; 32];

    /// Loads a file in which line 4 sets `encryption_key` to the TOML `value`.
    fn load(value: &str, env: Env<'_>) -> Result<LoadedConfig, Diagnostics> {
        // Encryption requires a hash key. 43 characters of base64 are 32 bytes.
        let hash_key = "E".repeat(43);
        let text = format!(
            "[upstream]\nurl = 'http://127.0.0.1:9000'\n\
             [store]\nencryption_key = {value}\nhash_key = '{hash_key}'\n"
        );
        parse(&text, "a", Path::new(""), env)
    }

    fn keyring(value: &str) -> Keyring {
        let loaded = load(value, &|_| None).unwrap();
        loaded.settings.store.keys
    }

    fn rendered_error(value: &str, env: Env<'_>) -> String {
        let diagnostics = load(value, env).unwrap_err();
        diagnostics.render(false)
    }

    #[test]
    fn accepts_both_base64_alphabets_with_optional_padding() {
        let expected = Keyring::new([Some(StoreKey::new(BYTES))]);
        let standard = BASE64_STANDARD.encode(BYTES);
        assert!(standard.contains(['+', '/']) && standard.ends_with('='));

        for text in [
            standard.clone(),
            standard.trim_end_matches('=').to_owned(),
            BASE64_URL_SAFE_NO_PAD.encode(BYTES),
            format!(" {standard}\\n"),
        ] {
            assert_eq!(keyring(&format!("\"{text}\"")), expected, "{text}");
        }
    }

    #[test]
    fn list_preserves_order_and_empty_entries() {
        assert_eq!(keyring("\"\""), Keyring::none());
        assert_eq!(keyring("[]"), Keyring::none());

        let first = [1; 32];
        let second = [2; 32];
        let list = format!(
            "['{}', '{}', '']",
            BASE64_STANDARD.encode(first),
            BASE64_STANDARD.encode(second)
        );

        let expected = [
            Some(StoreKey::new(first)),
            Some(StoreKey::new(second)),
            None,
        ];
        assert_eq!(keyring(&list), Keyring::new(expected));
    }

    #[test]
    fn blank_key_does_not_turn_encryption_off() {
        let output = rendered_error("'${KEY:-}'", &|_| Some(" \n".to_owned()));
        assert!(output.contains("must be 32 bytes, found 0"), "{output}");
    }

    #[test]
    fn invalid_key_is_reported_without_its_value() {
        let short = BASE64_STANDARD.encode([0xFB; 31]);
        let output = rendered_error(&format!("\"{short}\""), &|_| None);
        // `a:4:18` is the file name, line and column of the value.
        assert!(output.contains("a:4:18"), "{output}");
        assert!(
            output.contains("the key must be 32 bytes, found 31"),
            "{output}"
        );
        assert!(!output.contains(&short), "{output}");

        let output = rendered_error("[\"\", \"hunter2 is no base64\"]", &|_| None);
        assert!(output.contains("a:4:23"), "{output}");
        assert!(output.contains("the key is not valid base64"), "{output}");
        assert!(!output.contains("hunter2"), "{output}");

        let output = rendered_error("[\"${KEY}\"]", &|_| Some("hunter2".to_owned()));
        assert!(output.contains("invalid value from `${KEY}`"), "{output}");
        assert!(!output.contains("hunter2"), "{output}");

        let output = rendered_error("32", &|_| None);
        let expected = "expected a base64-encoded 32-byte key, or a list of keys";
        assert!(output.contains(expected), "{output}");
    }
}
