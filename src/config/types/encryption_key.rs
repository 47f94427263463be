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

use crate::config::value::{FromText, Located, ParseError, ValueError, parse_value};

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
        let text = text.trim().trim_end_matches('=');
        if text.is_empty() {
            return Ok(Self(None));
        }
        let standard = text.replace('-', "+").replace('_', "/");
        let bytes = BASE64_STANDARD_NO_PAD
            .decode(standard)
            .map_err(|_| ParseError::new("the key is not valid base64").hint(GENERATE_KEY_HINT))?;
        let length = bytes.len();
        let secret = bytes.try_into().map_err(|_| {
            ParseError::new(format!("the key must be 32 bytes, found {length}"))
                .hint(GENERATE_KEY_HINT)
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
        parse_value(text, None)
            .map(EncryptionKeys::One)
            .map_err(ValueError::into_serde)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<EncryptionKeys, A::Error> {
        Vec::deserialize(SeqAccessDeserializer::new(list)).map(EncryptionKeys::Many)
    }
}

#[cfg(test)]
mod tests {
    //! Tests for parsing `store.encryption_key`.

    use std::path::Path;

    use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};

    use super::*;
    use crate::config::{parse, render};

    /// A key whose base64 encoding contains `+`, `/` and padding.
    const BYTES: [u8; 32] = [0xFB; 32];

    fn keyring(value: &str) -> Keyring {
        let text = format!(
            "[upstream]\nurl = \"http://127.0.0.1:9000\"\n[store]\nencryption_key = {value}\n\
             hash_key = \"{}\"\n",
            "E".repeat(43)
        );
        let loaded = parse(&text, "a", Path::new(""), &|_| None)
            .unwrap_or_else(|diagnostics| panic!("{diagnostics}"));
        loaded.settings.store.keys
    }

    fn rendered_error(value: &str, env: &dyn Fn(&str) -> Option<String>) -> String {
        let text = format!(
            "[upstream]\nurl = \"http://127.0.0.1:9000\"\n[store]\nencryption_key = {value}\n\
             hash_key = \"{}\"\n",
            "E".repeat(43)
        );
        render(&parse(&text, "a", Path::new(""), env).unwrap_err().0, false)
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
        let (one, other) = ([1; 32], [2; 32]);
        let list = format!(
            "[\"{}\", \"{}\", \"\"]",
            BASE64_STANDARD.encode(one),
            BASE64_STANDARD.encode(other)
        );
        assert_eq!(
            keyring(&list),
            Keyring::new([Some(StoreKey::new(one)), Some(StoreKey::new(other)), None])
        );
    }

    #[test]
    fn invalid_key_is_reported_without_its_value() {
        let short = BASE64_STANDARD.encode([0xFB; 31]);
        let output = rendered_error(&format!("\"{short}\""), &|_| None);
        assert!(
            output.contains("a:4:18") && output.contains("the key must be 32 bytes, found 31"),
            "{output}"
        );
        assert!(!output.contains(&short), "{output}");
        let output = rendered_error("[\"\", \"hunter2 is no base64\"]", &|_| None);
        assert!(
            output.contains("a:4:23") && output.contains("the key is not valid base64"),
            "{output}"
        );
        assert!(!output.contains("hunter2"), "{output}");
        let output = rendered_error("[\"${KEY}\"]", &|_| Some("hunter2".to_owned()));
        assert!(
            output.contains("invalid value from `${KEY}`") && !output.contains("hunter2"),
            "{output}"
        );
        let output = rendered_error("32", &|_| None);
        assert!(
            output.contains("expected a base64-encoded 32-byte key, or a list of keys"),
            "{output}"
        );
    }
}
