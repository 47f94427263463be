//! Checks a token's signature, validity period, issuer and audience with the `jsonwebtoken` crate.

use std::{collections::BTreeMap, fmt};

use jsonwebtoken::{Algorithm, Header, Validation, errors::ErrorKind};
use serde::{
    Deserialize, Deserializer,
    de::{Error as _, MapAccess, Visitor},
};
use serde_json::Value;

use super::key_set::{ALGORITHMS, KeySet};
use crate::idempotency::scope::{ClaimValue, VerifiedToken};

/// Allowed clock skew between the issuer and this instance.
const LEEWAY_SECS: u64 = 30;

/// Bounds the parsing work that an unauthenticated client can cause.
const MAX_TOKEN_BYTES: usize = 16 << 10;

/// The issuer and audience that a token must have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClaimRules {
    /// The exact `iss` value, or `None` to accept any.
    pub issuer: Option<String>,
    /// `aud` must contain one of these values. An empty list accepts any audience.
    pub audience: Vec<String>,
}

impl ClaimRules {
    /// Sets every check explicitly. By default, jsonwebtoken ignores `nbf` and accepts a missing `iss` or `aud`.
    fn validation(&self, algorithm: Algorithm) -> Validation {
        let mut validation = Validation::new(algorithm);
        let mut required = vec!["exp"];
        validation.validate_exp = true;
        validation.validate_nbf = true;
        validation.leeway = LEEWAY_SECS;
        // A token is invalid at `exp`, not only after it (RFC 7519 §4.1.4).
        validation.reject_tokens_expiring_in_less_than = 1;
        if let Some(issuer) = &self.issuer {
            validation.set_issuer(&[issuer]);
            required.push("iss");
        }
        validation.validate_aud = !self.audience.is_empty();
        if validation.validate_aud {
            validation.set_audience(&self.audience);
            required.push("aud");
        }
        validation.set_required_spec_claims(&required);
        validation
    }
}

/// The reason a token is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenError {
    /// The token is not a well-formed JWT.
    Malformed,
    /// The token is unsigned or uses an unsupported algorithm.
    UnsupportedAlgorithm,
    /// The token's `crit` header requires an extension, and none are supported.
    UnsupportedExtension,
    /// No key has the token's `kid`, or the token has no `kid` and no key supports its algorithm.
    UnknownKey,
    /// The key selected by `kid` does not support the token's algorithm.
    AlgorithmMismatch,
    /// The signature does not match the key selected by `kid`.
    InvalidSignature,
    /// The token has no `kid`, and its signature matches no key.
    NoMatchingKey,
    /// `exp` is in the past, missing or not a valid time.
    Expired,
    /// `nbf` is in the future.
    NotYetValid,
    /// `iss` differs from the configured issuer.
    WrongIssuer,
    /// `aud` contains no configured audience.
    WrongAudience,
}

impl TokenError {
    /// Returns a description for clients, which reveals no token contents or configuration.
    #[must_use]
    pub fn description(self) -> &'static str {
        match self {
            Self::Malformed => "it is not a signed JWT",
            Self::UnsupportedAlgorithm => "its signature algorithm is not supported",
            Self::UnsupportedExtension => "it requires an unsupported extension",
            Self::UnknownKey | Self::AlgorithmMismatch | Self::InvalidSignature | Self::NoMatchingKey => {
                "it is not signed by a trusted key"
            }
            Self::Expired => "it has expired or has no exp claim",
            Self::NotYetValid => "it is not valid yet",
            Self::WrongIssuer => "it is from another issuer",
            Self::WrongAudience => "it is for another audience",
        }
    }

    /// Returns whether a newer JWKS could make the token valid.
    pub(super) fn needs_key_refresh(self) -> bool {
        matches!(self, Self::UnknownKey | Self::NoMatchingKey)
    }
}

impl From<jsonwebtoken::errors::Error> for TokenError {
    #[expect(clippy::wildcard_enum_match_arm, reason = "all other errors concern the token's encoding")]
    fn from(error: jsonwebtoken::errors::Error) -> Self {
        match error.kind() {
            ErrorKind::InvalidSignature => Self::InvalidSignature,
            ErrorKind::ExpiredSignature => Self::Expired,
            ErrorKind::ImmatureSignature => Self::NotYetValid,
            ErrorKind::InvalidIssuer => Self::WrongIssuer,
            ErrorKind::InvalidAudience => Self::WrongAudience,
            ErrorKind::MissingRequiredClaim(name) if name == "exp" => Self::Expired,
            ErrorKind::MissingRequiredClaim(name) if name == "iss" => Self::WrongIssuer,
            ErrorKind::MissingRequiredClaim(name) if name == "aud" => Self::WrongAudience,
            // An unknown `alg` is reported only as a failure to deserialize the header.
            ErrorKind::Json(error) if error.to_string().starts_with("unknown variant") => Self::UnsupportedAlgorithm,
            _ => Self::Malformed,
        }
    }
}

/// Verifies `token` at the current system time and returns its claims.
///
/// # Errors
/// Fails if the token is malformed, or its signature, validity period, issuer or audience is not accepted.
pub fn verify(token: &[u8], keys: &KeySet, rules: &ClaimRules) -> Result<VerifiedToken, TokenError> {
    // Keys supplied by the token itself (`jwk`, `jku`, `x5c`) are ignored.
    let Header { alg, kid, .. } = parse_header(token)?;
    let kid = kid.as_deref();
    let candidates: Vec<_> = keys.matching(kid).filter(|key| key.algorithms.contains(&alg)).collect();
    if candidates.is_empty() {
        let is_known = kid.is_some() && keys.matching(kid).next().is_some();
        return Err(if is_known { TokenError::AlgorithmMismatch } else { TokenError::UnknownKey });
    }
    let validation = rules.validation(alg);
    for key in candidates {
        match jsonwebtoken::decode::<Claims>(token, &key.public_key, &validation).map_err(TokenError::from) {
            Err(TokenError::InvalidSignature) => {}
            result => return result?.claims.into_identity(),
        }
    }
    Err(if kid.is_some() { TokenError::InvalidSignature } else { TokenError::NoMatchingKey })
}

/// Returns the claims of `token` without verifying it. Use them only to compute a record ID, never to grant access.
///
/// # Errors
/// Fails if the token cannot be parsed.
pub fn unverified_claims(token: &[u8]) -> Result<VerifiedToken, TokenError> {
    parse_header(token)?;
    jsonwebtoken::dangerous::insecure_decode_claims::<Claims>(token)?.into_identity()
}

fn parse_header(token: &[u8]) -> Result<Header, TokenError> {
    if token.len() > MAX_TOKEN_BYTES {
        return Err(TokenError::Malformed);
    }
    let header = jsonwebtoken::decode_header(token)?;
    if !ALGORITHMS.contains(&header.alg) {
        return Err(TokenError::UnsupportedAlgorithm);
    }
    // No extensions are supported, so any `crit` header must be rejected (RFC 7515 §4.1.11).
    if header.crit.is_some() {
        return Err(TokenError::UnsupportedExtension);
    }
    Ok(header)
}

/// A token's payload. Duplicate names are rejected, because oncegate and the upstream might pick different values.
#[derive(Default)]
struct Claims(BTreeMap<String, Value>);

impl Claims {
    /// Returns the issuer and the claims that can identify a caller: non-empty strings and integers. Other values have
    /// no canonical form or are not unique to a caller.
    fn into_identity(self) -> Result<VerifiedToken, TokenError> {
        let issuer = match self.0.get("iss") {
            None => String::new(),
            Some(Value::String(issuer)) => issuer.clone(),
            // jsonwebtoken also accepts an array of issuers.
            Some(_) => return Err(TokenError::Malformed),
        };
        let claims = self.0.into_iter().filter_map(|(name, value)| match value {
            Value::String(text) if !text.is_empty() => Some((name, ClaimValue::Text(text))),
            Value::Number(number) if !number.is_f64() => Some((name, ClaimValue::Integer(number.to_string()))),
            Value::String(_) | Value::Number(_) | Value::Null | Value::Bool(_) | Value::Array(_) | Value::Object(_) => {
                None
            }
        });
        Ok(VerifiedToken { issuer, claims: claims.collect() })
    }
}

impl<'de> Deserialize<'de> for Claims {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for Claims {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((name, value)) = map.next_entry()? {
            if self.0.insert(name, value).is_some() {
                return Err(A::Error::custom("duplicate claim"));
            }
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests;
