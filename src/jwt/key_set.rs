//! Parses a JSON Web Key Set (RFC 7517) and determines which algorithms each key may be used with.
//!
//! Some issuers do not encode their keys as RFC 7518 requires, and do not notice, because common
//! verifiers accept them. A key is public and its value is unambiguous, so this module does too.

use std::{iter, ops::RangeInclusive};

use base64::{
    Engine as _, alphabet,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use jsonwebtoken::{
    Algorithm::{self, ES256, ES384, EdDSA, PS256, PS384, PS512, RS256, RS384, RS512},
    DecodingKey,
    jwk::{
        AlgorithmParameters, CommonParameters, EllipticCurve, EllipticCurveKeyParameters, Jwk,
        KeyOperations, OctetKeyPairParameters, PublicKeyUse, RSAKeyParameters,
    },
};
use serde::Deserialize as _;
use serde_json::Value;

/// The algorithms that a JWKS can verify. `none` and HMAC are deliberately excluded.
pub(super) const ALGORITHMS: [Algorithm; 9] = [
    ES256, ES384, RS256, RS384, RS512, PS256, PS384, PS512, EdDSA,
];

/// Maximum number of keys in a JWKS. It limits CPU use, because a token without a key ID (`kid`) is
/// checked against every key of the right type.
const MAX_KEYS: usize = 100;

const P256_COORDINATE_BYTES: usize = 32;
const P384_COORDINATE_BYTES: usize = 48;
const ED25519_KEY_BYTES: usize = 32;
const RSA_MODULUS_BITS: RangeInclusive<usize> = 2048..=8192;

/// The usable public keys of a JWKS.
#[derive(Debug)]
pub(crate) struct KeySet {
    keys: Vec<Key>,
    /// Number of entries that were malformed, of an unsupported type or not meant for signatures.
    pub skipped: usize,
}

/// An error parsing a JWKS.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum KeySetError {
    #[error("not a JSON Web Key Set: invalid JSON: {0}")]
    Syntax(String),
    #[error("not a JSON Web Key Set: expected a JSON object with a `keys` array")]
    Malformed,
    #[error(
        "the JWKS has no usable signing key; supported types are P-256, P-384, RSA (2048 to 8192 \
         bits) and Ed25519, and a key's `use`, `key_ops` and `alg` must allow it to verify"
    )]
    NoUsableKeys,
    #[error("the JWKS has more than 100 keys")]
    TooManyKeys,
}

/// A public key for verifying signatures.
#[derive(Debug)]
pub(super) struct Key {
    /// The ID by which a token can select this key.
    kid: Option<String>,
    /// The algorithms that the key's type and its `alg` member allow. This prevents algorithm
    /// confusion through the untrusted `alg` header of a token.
    pub(super) algorithms: Vec<Algorithm>,
    pub(super) public_key: DecodingKey,
}

impl KeySet {
    /// Parses a JWKS. Unusable keys are skipped, because a set may include keys for other purposes.
    ///
    /// # Errors
    /// Fails if the document is malformed, has too many keys or has no usable key.
    pub(crate) fn parse(json: &[u8]) -> Result<Self, KeySetError> {
        let set: Value =
            serde_json::from_slice(json).map_err(|error| KeySetError::Syntax(error.to_string()))?;
        let listed = set
            .get("keys")
            .and_then(Value::as_array)
            .ok_or(KeySetError::Malformed)?;
        if listed.len() > MAX_KEYS {
            return Err(KeySetError::TooManyKeys);
        }

        let keys: Vec<Key> = listed.iter().filter_map(Key::from_jwk).collect();
        if keys.is_empty() {
            return Err(KeySetError::NoUsableKeys);
        }
        Ok(Self {
            skipped: listed.len() - keys.len(),
            keys,
        })
    }

    pub(crate) fn count(&self) -> usize {
        self.keys.len()
    }

    /// Returns the keys with the ID `kid`, or all keys if it is `None`.
    pub(super) fn matching(&self, kid: Option<&str>) -> impl Iterator<Item = &Key> {
        self.keys
            .iter()
            .filter(move |key| kid.is_none() || key.kid.as_deref() == kid)
    }
}

impl Key {
    /// Returns `None` unless the JWK is a supported signature verification key.
    fn from_jwk(json: &Value) -> Option<Self> {
        let jwk = Jwk::deserialize(json).ok()?;
        if !is_for_verification(&jwk.common) {
            return None;
        }

        let mut key = Self::from_parameters(&jwk.algorithm)?;
        key.kid = jwk.common.key_id;

        if let Some(declared) = jwk.common.key_algorithm {
            // jsonwebtoken does not recognize the name that RFC 9864 introduced.
            let declared = if json["alg"] == "Ed25519" {
                EdDSA
            } else {
                Algorithm::try_from(declared).ok()?
            };
            if !key.algorithms.contains(&declared) {
                return None;
            }
            key.algorithms = vec![declared];
        }
        Some(key)
    }

    /// Returns a key without an ID that allows every algorithm for its type. Unlike
    /// [`DecodingKey::from_jwk`], this rejects shared secrets and checks curves and key sizes.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "all other key types are unsupported, including future ones"
    )]
    fn from_parameters(parameters: &AlgorithmParameters) -> Option<Self> {
        match parameters {
            AlgorithmParameters::EllipticCurve(parameters) => Self::ecdsa(parameters),
            AlgorithmParameters::OctetKeyPair(parameters) => Self::ed25519(parameters),
            AlgorithmParameters::RSA(parameters) => Self::rsa(parameters),
            _ => None,
        }
    }

    /// Parses an elliptic curve key (RFC 7518 §6.2.1).
    fn ecdsa(parameters: &EllipticCurveKeyParameters) -> Option<Self> {
        let (algorithm, coordinate_bytes) = if parameters.curve == EllipticCurve::P256 {
            (ES256, P256_COORDINATE_BYTES)
        } else if parameters.curve == EllipticCurve::P384 {
            (ES384, P384_COORDINATE_BYTES)
        } else {
            return None;
        };

        // An uncompressed point is the byte 4 and two coordinates of fixed length (SEC 1 §2.3.3).
        let mut point = vec![4];
        for coordinate in [&parameters.x, &parameters.y] {
            let number = decode_number(coordinate)?;
            let leading_zeros = coordinate_bytes.checked_sub(number.len())?;
            point.extend(iter::repeat_n(0, leading_zeros));
            point.extend(number);
        }

        Some(Self {
            kid: None,
            algorithms: vec![algorithm],
            public_key: DecodingKey::from_ec_der(&point),
        })
    }

    /// Parses an Ed25519 key (RFC 8037 §2).
    fn ed25519(parameters: &OctetKeyPairParameters) -> Option<Self> {
        let bytes = decode_base64(&parameters.x)?;
        if parameters.curve != EllipticCurve::Ed25519 || bytes.len() != ED25519_KEY_BYTES {
            return None;
        }

        Some(Self {
            kid: None,
            algorithms: vec![EdDSA],
            public_key: DecodingKey::from_ed_der(&bytes),
        })
    }

    /// Parses an RSA key (RFC 7518 §6.3.1).
    fn rsa(parameters: &RSAKeyParameters) -> Option<Self> {
        let modulus = decode_number(&parameters.n)?;
        let exponent = decode_number(&parameters.e)?;

        let modulus_bits = modulus.len() * 8;
        if !RSA_MODULUS_BITS.contains(&modulus_bits) {
            return None;
        }

        Some(Self {
            kid: None,
            algorithms: vec![RS256, RS384, RS512, PS256, PS384, PS512],
            public_key: DecodingKey::from_rsa_raw_components(&modulus, &exponent),
        })
    }
}

/// Returns whether the optional members `use` and `key_ops` allow a key to verify signatures
/// (RFC 7517 §4.2, §4.3).
fn is_for_verification(key: &CommonParameters) -> bool {
    if let Some(usage) = &key.public_key_use
        && *usage != PublicKeyUse::Signature
    {
        return false;
    }
    if let Some(operations) = &key.key_operations
        && !operations.contains(&KeyOperations::Verify)
    {
        return false;
    }
    true
}

/// Decodes a big-endian number, and removes its leading zero bytes.
fn decode_number(text: &str) -> Option<Vec<u8>> {
    let bytes = decode_base64(text)?;
    Some(bytes.into_iter().skip_while(|&byte| byte == 0).collect())
}

/// Decodes Base64 in either alphabet, with or without padding and line breaks.
fn decode_base64(text: &str) -> Option<Vec<u8>> {
    const LENIENT: GeneralPurpose = GeneralPurpose::new(
        &alphabet::URL_SAFE,
        GeneralPurposeConfig::new()
            .with_decode_padding_mode(DecodePaddingMode::RequireNone)
            .with_decode_allow_trailing_bits(true),
    );

    let one_line: String = text.split_ascii_whitespace().collect();
    let url_safe = one_line.replace('+', "-").replace('/', "_");
    LENIENT.decode(url_safe.trim_end_matches('=')).ok()
}

#[cfg(test)]
mod tests {
    use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::{KeySet, KeySetError, PS256};

    fn encode(bytes: impl AsRef<[u8]>) -> String {
        URL_SAFE_NO_PAD.encode(bytes)
    }

    fn parse(keys: &[Value]) -> Result<KeySet, KeySetError> {
        let document = json!({"keys": keys}).to_string();
        KeySet::parse(document.as_bytes())
    }

    fn usable_key() -> Value {
        json!({"kty": "OKP", "crv": "Ed25519", "x": encode([7; 32])})
    }

    /// Returns the usable key with one member added or replaced.
    fn with(name: &str, value: Value) -> Value {
        let mut key = usable_key();
        key[name] = value;
        key
    }

    #[test]
    fn key_set_skips_unusable_keys() {
        let unusable = [
            // The key material or its type is wrong. An Ed25519 key has 32 bytes.
            with("x", json!(encode([7; 31]))),
            with("x", json!("=")),
            with("crv", json!("X25519")),
            with("kty", json!("oct")),
            // The key is not meant for verifying signatures, or the member has the wrong type.
            with("use", json!("enc")),
            with("use", json!(1)),
            with("key_ops", json!(["sign"])),
            with("key_ops", json!("verify")),
            // The algorithm does not fit the key, or the member has the wrong type.
            with("alg", json!("ES256")),
            with("alg", json!("HS256")),
            with("alg", json!(1)),
            with("kid", json!(1)),
            // A coordinate has at most 32 bytes for P-256, and 48 for P-384.
            json!({"kty": "EC", "crv": "P-256", "x": encode([1; 32]), "y": encode([1; 33])}),
            json!({"kty": "EC", "crv": "P-384", "x": encode([1; 49]), "y": encode([1; 48])}),
            // Leading zeros do not make a modulus long enough.
            json!({"kty": "RSA", "n": encode([[0; 128], [255; 128]].concat()), "e": "AQAB"}),
            // The modulus has 1024 bits, or 8200 bits, or the exponent is missing.
            json!({"kty": "RSA", "n": encode([255; 128]), "e": "AQAB"}),
            json!({"kty": "RSA", "n": encode([255; 1025]), "e": "AQAB"}),
            json!({"kty": "RSA", "n": encode([255; 256])}),
            json!({}),
            json!(7),
        ];
        for key in &unusable {
            let parsed = parse(std::slice::from_ref(key));
            assert_eq!(parsed.err(), Some(KeySetError::NoUsableKeys), "{key}");
        }

        let modulus_with_leading_zero = [&[0][..], &[255; 256]].concat();
        let usable = [
            usable_key(),
            with("use", json!("sig")),
            with("key_ops", json!(["verify"])),
            with("alg", json!("EdDSA")),
            with("alg", json!("Ed25519")),
            json!({"kty": "RSA", "n": encode(modulus_with_leading_zero), "e": "AQAB"}),
        ];
        let keys = parse(&[&unusable[..], &usable].concat()).unwrap();
        assert_eq!(keys.count(), usable.len());
        assert_eq!(keys.skipped, unusable.len());
    }

    #[test]
    fn key_that_declares_an_algorithm_allows_no_other() {
        let rsa = json!({"kty": "RSA", "alg": "PS256", "n": encode([255; 256]), "e": "AQAB"});

        let set = parse(&[rsa]).unwrap();
        assert_eq!(set.keys[0].algorithms, [PS256]);
    }

    #[test]
    fn document_without_a_keys_array_is_malformed() {
        for document in ["[]", "{}", r#"{"keys":{}}"#, "null"] {
            let parsed = KeySet::parse(document.as_bytes());
            assert_eq!(parsed.err(), Some(KeySetError::Malformed), "{document}");
        }
    }

    #[test]
    fn key_set_has_at_most_100_keys() {
        let parsed = parse(&vec![usable_key(); 101]);
        assert_eq!(parsed.err(), Some(KeySetError::TooManyKeys));
    }

    /// A pattern for sets of one key, which has up to six plausible members.
    const KEY_SET_LIKE: &str = concat!(
        r#"\{"keys":\[\{("#,
        r#""(kty|crv|x|y|n|e|use|alg|kid)":"#,
        r#"("(EC|RSA|OKP|P-256|Ed25519|sig|AQAB|[A-Za-z0-9_-]{0,50})"|[0-9]),?"#,
        r#"){0,6}\}\]\}"#,
    );

    proptest! {
        #[test]
        fn key_set_parser_never_panics(text in KEY_SET_LIKE) {
            let _ = KeySet::parse(text.as_bytes());
        }
    }
}
