//! Parses a JSON Web Key Set (RFC 7517) and verifies signatures with its keys.
//!
//! Uses `ring` directly, because the `jsonwebtoken` crate would add a second cryptography provider to the binary.

use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P384_SHA384_FIXED, ED25519, RSA_PKCS1_2048_8192_SHA256, RSA_PSS_2048_8192_SHA256,
    RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::{Map, Value};

use super::token::Algorithm;

/// Maximum number of keys in a JWKS. It limits CPU use, because a token without a key ID (`kid`) is checked against
/// every key of the right type.
const MAX_KEYS: usize = 100;

/// The usable public keys of a JWKS.
#[derive(Debug)]
pub struct KeySet {
    keys: Vec<Key>,
    /// Number of entries that were malformed, of an unsupported type or not meant for signatures.
    pub skipped: usize,
}

/// An error parsing a JWKS.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeySetError {
    /// The document is not a JSON object with a `keys` array.
    #[error("not a JSON Web Key Set: expected a JSON object with a `keys` array")]
    Malformed,
    /// The set contains no supported signing key.
    #[error(
        "the JWKS has no usable signing key; supported types are P-256, P-384, RSA (2048 to 8192 bits) and Ed25519"
    )]
    NoUsableKeys,
    /// The set has more than 100 entries.
    #[error("the JWKS has more than 100 keys")]
    TooManyKeys,
}

#[derive(Debug)]
struct Key {
    kid: Option<String>,
    /// The JWK's `alg`, which restricts the key to one algorithm.
    algorithm: Option<Algorithm>,
    material: KeyMaterial,
}

#[derive(Debug)]
enum KeyMaterial {
    /// An uncompressed curve point.
    P256(Vec<u8>),
    P384(Vec<u8>),
    /// Modulus and exponent.
    Rsa(Vec<u8>, Vec<u8>),
    Ed25519(Vec<u8>),
}

/// The result of looking up the keys for a token.
pub(super) enum Candidates<'k> {
    /// No key has the token's `kid`, or the token has no `kid` and no key supports its algorithm.
    Unknown,
    /// The key with the token's `kid` does not support the token's algorithm.
    AlgorithmMismatch,
    Some(Vec<Candidate<'k>>),
}

/// A key that may have signed a token.
pub(super) struct Candidate<'k>(&'k Key, Algorithm);

impl KeySet {
    /// Parses a JWKS. Unusable keys are skipped, because a set may include keys for other purposes.
    ///
    /// # Errors
    /// Fails if the document is malformed, has too many keys or has no usable key.
    pub fn parse(json: &[u8]) -> Result<Self, KeySetError> {
        let set: Value = serde_json::from_slice(json).map_err(|_| KeySetError::Malformed)?;
        let listed = set.get("keys").and_then(Value::as_array).ok_or(KeySetError::Malformed)?;
        if listed.len() > MAX_KEYS {
            return Err(KeySetError::TooManyKeys);
        }
        let keys: Vec<Key> = listed.iter().filter_map(|key| Key::from_jwk(key.as_object()?)).collect();
        if keys.is_empty() {
            return Err(KeySetError::NoUsableKeys);
        }
        Ok(Self { skipped: listed.len() - keys.len(), keys })
    }

    /// Returns the number of usable keys.
    #[must_use]
    pub fn count(&self) -> usize {
        self.keys.len()
    }

    /// Returns the keys that support `algorithm` and, if `kid` is given, have that ID.
    pub(super) fn candidates(&self, kid: Option<&str>, algorithm: Algorithm) -> Candidates<'_> {
        let matching_kid: Vec<&Key> =
            self.keys.iter().filter(|key| kid.is_none() || key.kid.as_deref() == kid).collect();
        let usable: Vec<_> =
            matching_kid.iter().filter(|key| key.supports(algorithm)).map(|key| Candidate(key, algorithm)).collect();
        match (kid, matching_kid.is_empty(), usable.is_empty()) {
            (Some(_), false, true) => Candidates::AlgorithmMismatch,
            (_, _, true) => Candidates::Unknown,
            (_, _, false) => Candidates::Some(usable),
        }
    }
}

impl Key {
    /// Returns `None` unless the JWK is a supported signature verification key.
    fn from_jwk(key: &Map<String, Value>) -> Option<Self> {
        let text = |name: &str| key.get(name).map(|value| value.as_str());
        let bytes = |name: &str| URL_SAFE_NO_PAD.decode(key.get(name)?.as_str()?).ok();
        let coordinate = |name: &str, length: usize| bytes(name).filter(|bytes| bytes.len() == length);
        let point = |length: usize| Some([&[4][..], &coordinate("x", length)?, &coordinate("y", length)?].concat());
        if !matches!(text("use"), None | Some(Some("sig"))) {
            return None;
        }
        if let Some(operations) = key.get("key_ops")
            && !operations.as_array()?.iter().any(|operation| operation == "verify")
        {
            return None;
        }
        let kid = match text("kid") {
            None => None,
            Some(kid) => Some(kid?.to_owned()),
        };
        let algorithm = match text("alg") {
            None => None,
            Some(name) => Some(Algorithm::from_name(name?)?),
        };
        let material = match (text("kty")??, text("crv").flatten()) {
            ("EC", Some("P-256")) => KeyMaterial::P256(point(32)?),
            ("EC", Some("P-384")) => KeyMaterial::P384(point(48)?),
            ("OKP", Some("Ed25519")) => KeyMaterial::Ed25519(coordinate("x", 32)?),
            ("RSA", _) => {
                // Some issuers include the leading zero byte of the DER encoding.
                let modulus = bytes("n")?;
                let zeros = modulus.iter().take_while(|&&byte| byte == 0).count();
                let modulus = modulus[zeros..].to_vec();
                if !(256..=1024).contains(&modulus.len()) {
                    return None;
                }
                KeyMaterial::Rsa(modulus, bytes("e")?)
            }
            _ => return None,
        };
        Some(Self { kid, algorithm, material })
            .filter(|key| key.algorithm.is_none_or(|declared| key.material.supports(declared)))
    }

    fn supports(&self, algorithm: Algorithm) -> bool {
        self.material.supports(algorithm) && self.algorithm.is_none_or(|declared| declared == algorithm)
    }
}

impl KeyMaterial {
    /// Returns whether the key type matches `algorithm`. This prevents algorithm confusion through the untrusted `alg`
    /// header.
    fn supports(&self, algorithm: Algorithm) -> bool {
        match algorithm {
            Algorithm::Es256 => matches!(self, Self::P256(_)),
            Algorithm::Es384 => matches!(self, Self::P384(_)),
            Algorithm::Rs256 | Algorithm::Ps256 => matches!(self, Self::Rsa(..)),
            Algorithm::EdDsa => matches!(self, Self::Ed25519(_)),
        }
    }
}

impl Candidate<'_> {
    /// Returns whether `signature` is a valid signature of `signed` under this key.
    pub(super) fn verifies(&self, signed: &[u8], signature: &[u8]) -> bool {
        let verified = |algorithm: &'static dyn VerificationAlgorithm, key: &[u8]| {
            UnparsedPublicKey::new(algorithm, key).verify(signed, signature).is_ok()
        };
        match &self.0.material {
            KeyMaterial::P256(point) => verified(&ECDSA_P256_SHA256_FIXED, point),
            KeyMaterial::P384(point) => verified(&ECDSA_P384_SHA384_FIXED, point),
            KeyMaterial::Ed25519(key) => verified(&ED25519, key),
            KeyMaterial::Rsa(n, e) => {
                let pss = self.1 == Algorithm::Ps256;
                let padding = if pss { &RSA_PSS_2048_8192_SHA256 } else { &RSA_PKCS1_2048_8192_SHA256 };
                RsaPublicKeyComponents { n, e }.verify(padding, signed, signature).is_ok()
            }
        }
    }
}
