//! Parses a JSON Web Key Set (RFC 7517) and determines which algorithms each key may be used with.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use jsonwebtoken::{
    Algorithm::{self, ES256, ES384, EdDSA, PS256, RS256},
    DecodingKey,
    jwk::{AlgorithmParameters, EllipticCurve, Jwk, KeyOperations, PublicKeyUse},
};
use serde::Deserialize as _;
use serde_json::Value;

/// The accepted signature algorithms. `none` and HMAC are deliberately excluded.
pub(super) const ALGORITHMS: [Algorithm; 5] = [ES256, ES384, RS256, PS256, EdDSA];

/// Maximum number of keys in a JWKS. It limits CPU use, because a token without a key ID (`kid`) is
/// checked against every key of the right type.
const MAX_KEYS: usize = 100;

/// The usable public keys of a JWKS.
#[derive(Debug)]
pub(crate) struct KeySet {
    keys: Vec<Key>,
    /// Number of entries that were malformed, of an unsupported type or not meant for signatures.
    pub skipped: usize,
}

/// An error parsing a JWKS.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum KeySetError {
    /// The document is not a JSON object with a `keys` array.
    #[error("not a JSON Web Key Set: expected a JSON object with a `keys` array")]
    Malformed,
    /// The set contains no supported signing key.
    #[error(
        "the JWKS has no usable signing key; supported types are P-256, P-384, RSA (2048 to 8192 \
         bits) and Ed25519"
    )]
    NoUsableKeys,
    /// The set has more than 100 entries.
    #[error("the JWKS has more than 100 keys")]
    TooManyKeys,
}

#[derive(Debug)]
pub(super) struct Key {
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
        let set: Value = serde_json::from_slice(json).map_err(|_| KeySetError::Malformed)?;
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

    /// Returns the number of usable keys.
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
        let Jwk {
            common,
            algorithm: parameters,
        } = Jwk::deserialize(json).ok()?;
        if common
            .public_key_use
            .is_some_and(|usage| usage != PublicKeyUse::Signature)
            || common
                .key_operations
                .is_some_and(|operations| !operations.contains(&KeyOperations::Verify))
        {
            return None;
        }
        let (public_key, mut algorithms) = public_key(&parameters)?;
        if let Some(declared) = common.key_algorithm {
            // jsonwebtoken does not recognize the name that RFC 9864 introduced.
            let declared = if json["alg"] == "Ed25519" {
                EdDSA
            } else {
                Algorithm::try_from(declared).ok()?
            };
            algorithms.retain(|&algorithm| algorithm == declared);
        }
        (!algorithms.is_empty()).then_some(Self {
            kid: common.key_id,
            algorithms,
            public_key,
        })
    }
}

/// Returns a public key and the algorithms for its type. Unlike [`DecodingKey::from_jwk`], this
/// rejects shared secrets and checks curves and key sizes.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "all other key types are unsupported, including future ones"
)]
fn public_key(parameters: &AlgorithmParameters) -> Option<(DecodingKey, Vec<Algorithm>)> {
    let decode = |text: &str| URL_SAFE_NO_PAD.decode(text).ok();
    match parameters {
        AlgorithmParameters::EllipticCurve(key) => {
            // Both coordinates must have the curve's size, in bytes.
            let algorithm = match (&key.curve, decode(&key.x)?.len(), decode(&key.y)?.len()) {
                (EllipticCurve::P256, 32, 32) => ES256,
                (EllipticCurve::P384, 48, 48) => ES384,
                _ => return None,
            };
            Some((
                DecodingKey::from_ec_components(&key.x, &key.y).ok()?,
                vec![algorithm],
            ))
        }
        AlgorithmParameters::OctetKeyPair(key)
            if key.curve == EllipticCurve::Ed25519 && decode(&key.x)?.len() == 32 =>
        {
            Some((DecodingKey::from_ed_components(&key.x).ok()?, vec![EdDSA]))
        }
        AlgorithmParameters::RSA(key) => {
            // Some issuers include the leading zero byte of the DER encoding.
            let modulus: Vec<u8> = decode(&key.n)?
                .into_iter()
                .skip_while(|&byte| byte == 0)
                .collect();
            let key = DecodingKey::from_rsa_raw_components(&modulus, &decode(&key.e)?);
            let modulus_bits = modulus.len() * 8;
            (2048..=8192)
                .contains(&modulus_bits)
                .then(|| (key, vec![RS256, PS256]))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
    use proptest::prelude::*;
    use serde_json::json;

    use super::{KeySet, KeySetError};

    fn encode(bytes: impl AsRef<[u8]>) -> String {
        URL_SAFE_NO_PAD.encode(bytes)
    }

    #[test]
    fn key_set_skips_unusable_keys() {
        let good = json!({"kty": "OKP", "crv": "Ed25519", "x": encode([7; 32])});
        let with = |name: &str, value: serde_json::Value| {
            let mut key = good.clone();
            key[name] = value;
            key
        };
        let unusable = [
            with("x", json!(encode([7; 31]))),
            with("x", json!("=")),
            with("crv", json!("X25519")),
            with("kty", json!("oct")),
            with("use", json!("enc")),
            with("use", json!(1)),
            with("key_ops", json!(["sign"])),
            with("key_ops", json!("verify")),
            with("alg", json!("ES256")),
            with("alg", json!("HS256")),
            with("alg", json!(1)),
            with("kid", json!(1)),
            json!({"kty": "EC", "crv": "P-256", "x": encode([1; 32]), "y": encode([1; 31])}),
            json!({"kty": "EC", "crv": "P-384", "x": encode([1; 32]), "y": encode([1; 32])}),
            json!({"kty": "RSA", "n": encode([255; 128]), "e": "AQAB"}),
            json!({"kty": "RSA", "n": encode([255; 1025]), "e": "AQAB"}),
            json!({"kty": "RSA", "n": encode([255; 256])}),
            json!({}),
            json!(7),
        ];
        for key in &unusable {
            let parsed = KeySet::parse(json!({"keys": [key]}).to_string().as_bytes());
            assert_eq!(parsed.map(drop), Err(KeySetError::NoUsableKeys), "{key}");
        }
        let mut all = unusable.to_vec();
        all.extend([
            good.clone(),
            with("use", json!("sig")),
            with("key_ops", json!(["verify"])),
            with("alg", json!("EdDSA")),
            with("alg", json!("Ed25519")),
        ]);
        all.push(json!({"kty": "RSA", "n": encode([&[0][..], &[255; 256]].concat()), "e": "AQAB"}));
        let keys = KeySet::parse(json!({"keys": all}).to_string().as_bytes()).unwrap();
        assert_eq!((keys.count(), keys.skipped), (6, unusable.len()));
        for document in ["", "[]", "{}", "{\"keys\":{}}", "null"] {
            assert_eq!(
                KeySet::parse(document.as_bytes()).map(drop),
                Err(KeySetError::Malformed),
                "{document}"
            );
        }
        let many = vec![good; 101];
        assert_eq!(
            KeySet::parse(json!({"keys": many}).to_string().as_bytes()).map(drop),
            Err(KeySetError::TooManyKeys)
        );
    }

    proptest! {
        #[test]
        fn key_set_parser_never_panics(text in r#"\{"keys":\[\{("(kty|crv|x|y|n|e|use|alg|kid)":("(EC|RSA|OKP|P-256|Ed25519|sig|AQAB|[A-Za-z0-9_-]{0,50})"|[0-9]),?){0,6}\}\]\}"#) {
            let _ = KeySet::parse(text.as_bytes());
        }
    }
}
