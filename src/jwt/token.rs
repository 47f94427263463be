//! Strict parser for the JWT compact serialization (RFC 7515 §3.1, RFC 7519 §7.2). Parsed tokens are untrusted until
//! `verify` has checked them.

use std::fmt;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde::{
    Deserialize, Deserializer,
    de::{MapAccess, Visitor},
};
use serde_json::Value;

use super::verify::TokenError;

/// Bounds the parsing work that an unauthenticated client can cause.
const MAX_TOKEN_BYTES: usize = 16 << 10;

/// The accepted signature algorithms. `none`, HMAC and SHA-1 are deliberately excluded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Algorithm {
    /// ECDSA on P-256 with SHA-256.
    Es256,
    /// ECDSA on P-384 with SHA-384.
    Es384,
    /// RSASSA-PKCS1-v1_5 with SHA-256.
    Rs256,
    /// RSASSA-PSS with SHA-256.
    Ps256,
    /// Ed25519.
    EdDsa,
}

impl Algorithm {
    /// Parses an `alg` value (RFC 7518 §3.1; RFC 9864 adds `Ed25519`).
    pub(super) fn from_name(name: &str) -> Option<Self> {
        match name {
            "ES256" => Some(Self::Es256),
            "ES384" => Some(Self::Es384),
            "RS256" => Some(Self::Rs256),
            "PS256" => Some(Self::Ps256),
            "EdDSA" | "Ed25519" => Some(Self::EdDsa),
            _ => None,
        }
    }
}

/// A parsed, unverified token.
pub(super) struct Token<'t> {
    pub(super) algorithm: Algorithm,
    /// The ID of the signing key, from the token header.
    pub(super) kid: Option<String>,
    pub(super) claims: JsonObject,
    /// The encoded header and payload, which the signature covers.
    pub(super) signing_input: &'t [u8],
    pub(super) signature: Vec<u8>,
}

impl<'t> Token<'t> {
    /// Parses a token without verifying it.
    ///
    /// # Errors
    /// Fails if the token is malformed, or uses an unsupported algorithm or extension.
    pub(super) fn parse(token: &'t [u8]) -> Result<Self, TokenError> {
        if token.len() > MAX_TOKEN_BYTES {
            return Err(TokenError::Malformed);
        }
        let mut dots = token.iter().enumerate().filter(|(_, byte)| **byte == b'.').map(|(index, _)| index);
        let (Some(first), Some(second), None) = (dots.next(), dots.next(), dots.next()) else {
            return Err(TokenError::Malformed);
        };
        let (signing_input, signature) = (&token[..second], &token[second + 1..]);
        let header = JsonObject::decode(&signing_input[..first])?;
        let text = |name| match header.get(name) {
            None => Ok(None),
            Some(Value::String(text)) => Ok(Some(text.as_str())),
            Some(_) => Err(TokenError::Malformed),
        };
        let algorithm = text("alg")?.and_then(Algorithm::from_name).ok_or(TokenError::UnsupportedAlgorithm)?;
        // No extensions are supported, so any `crit` header must be rejected (RFC 7515 §4.1.11). Keys supplied by the
        // token itself (`jwk`, `jku`, `x5c`) are ignored.
        if header.get("crit").is_some() {
            return Err(TokenError::UnsupportedExtension);
        }
        let kid = text("kid")?.map(str::to_owned);
        let claims = JsonObject::decode(&signing_input[first + 1..])?;
        let signature = URL_SAFE_NO_PAD.decode(signature).map_err(|_| TokenError::Malformed)?;
        Ok(Self { algorithm, kid, claims, signing_input, signature })
    }
}

/// The members of a JSON object. `decode` rejects duplicate names, because oncegate and the upstream might pick
/// different values.
pub(super) struct JsonObject(Vec<(String, Value)>);

impl JsonObject {
    fn decode(part: &[u8]) -> Result<Self, TokenError> {
        let json = URL_SAFE_NO_PAD.decode(part).map_err(|_| TokenError::Malformed)?;
        let mut members: Self = serde_json::from_slice(&json).map_err(|_| TokenError::Malformed)?;
        members.0.sort_by(|(one, _), (other, _)| one.cmp(other));
        let has_duplicate = members.0.windows(2).any(|pair| matches!(pair, [(one, _), (other, _)] if one == other));
        if has_duplicate { Err(TokenError::Malformed) } else { Ok(members) }
    }

    pub(super) fn get(&self, name: &str) -> Option<&Value> {
        self.0.iter().find(|(member, _)| member == name).map(|(_, value)| value)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &(String, Value)> {
        self.0.iter()
    }
}

impl<'de> Deserialize<'de> for JsonObject {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(JsonObjectVisitor)
    }
}

struct JsonObjectVisitor;

impl<'de> Visitor<'de> for JsonObjectVisitor {
    type Value = JsonObject;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<JsonObject, A::Error> {
        let mut members = Vec::new();
        while let Some(member) = map.next_entry()? {
            members.push(member);
        }
        Ok(JsonObject(members))
    }
}
