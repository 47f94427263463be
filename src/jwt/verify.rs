//! Checks a token's signature, validity period, issuer and audience. The caller supplies the keys and the time.

use serde_json::Value;

use super::{
    key_set::{Candidates, KeySet},
    token::{JsonObject, Token},
};
use crate::idempotency::scope::{ClaimValue, VerifiedToken};

/// Allowed clock skew between the issuer and this instance.
const LEEWAY_SECS: f64 = 30.0;

/// The issuer and audience that a token must have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClaimRules {
    /// The exact `iss` value, or `None` to accept any.
    pub issuer: Option<String>,
    /// `aud` must contain one of these values. An empty list accepts any audience.
    pub audience: Vec<String>,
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
    /// `exp` is in the past or missing.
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

/// Verifies `token` at time `now` (Unix seconds) and returns its claims.
///
/// # Errors
/// Fails if the token is malformed, or its signature, validity period, issuer or audience is not accepted.
pub fn verify(token: &[u8], keys: &KeySet, rules: &ClaimRules, now: u64) -> Result<VerifiedToken, TokenError> {
    let token = Token::parse(token)?;
    let candidates = match keys.candidates(token.kid.as_deref(), token.algorithm) {
        Candidates::Some(candidates) => candidates,
        Candidates::Unknown => return Err(TokenError::UnknownKey),
        Candidates::AlgorithmMismatch => return Err(TokenError::AlgorithmMismatch),
    };
    if !candidates.iter().any(|key| key.verifies(token.signing_input, &token.signature)) {
        return Err(if token.kid.is_some() { TokenError::InvalidSignature } else { TokenError::NoMatchingKey });
    }
    check_time(&token.claims, now)?;
    let issuer = issuer(&token.claims)?;
    if rules.issuer.as_ref().is_some_and(|expected| *expected != issuer) {
        return Err(TokenError::WrongIssuer);
    }
    if !rules.audience.is_empty() && !has_audience(&token.claims, &rules.audience) {
        return Err(TokenError::WrongAudience);
    }
    Ok(VerifiedToken { issuer, claims: identity_claims(&token.claims) })
}

/// Returns the claims of `token` without verifying it. Use them only to compute a record ID, never to grant access.
///
/// # Errors
/// Fails if the token cannot be parsed.
pub fn unverified_claims(token: &[u8]) -> Result<VerifiedToken, TokenError> {
    let token = Token::parse(token)?;
    Ok(VerifiedToken { issuer: issuer(&token.claims)?, claims: identity_claims(&token.claims) })
}

/// Checks `exp` and `nbf` (RFC 7519 §4.1.4, §4.1.5). Both may be fractional, and `exp` is required.
fn check_time(claims: &JsonObject, now: u64) -> Result<(), TokenError> {
    #[expect(clippy::cast_precision_loss, reason = "f64 represents Unix seconds exactly for millions of years")]
    let now = now as f64;
    let time = |name| claims.get(name).map(|time| time.as_f64().ok_or(TokenError::Malformed)).transpose();
    if time("exp")?.is_none_or(|expires_at| now >= expires_at + LEEWAY_SECS) {
        return Err(TokenError::Expired);
    }
    if time("nbf")?.is_some_and(|not_before| now + LEEWAY_SECS < not_before) {
        return Err(TokenError::NotYetValid);
    }
    Ok(())
}

/// Returns `iss`, or an empty string if it is absent.
fn issuer(claims: &JsonObject) -> Result<String, TokenError> {
    match claims.get("iss") {
        None => Ok(String::new()),
        Some(Value::String(issuer)) => Ok(issuer.clone()),
        Some(_) => Err(TokenError::Malformed),
    }
}

/// Returns whether `aud`, a string or an array of strings, contains an expected value.
fn has_audience(claims: &JsonObject, expected: &[String]) -> bool {
    let is_expected =
        |value: &Value| value.as_str().is_some_and(|audience| expected.iter().any(|expected| expected == audience));
    match claims.get("aud") {
        Some(Value::Array(audiences)) => audiences.iter().any(is_expected),
        Some(audience) => is_expected(audience),
        None => false,
    }
}

/// Returns the claims that can identify a caller: non-empty strings and integers. Other values have no canonical form
/// or are not unique to a caller.
fn identity_claims(claims: &JsonObject) -> Vec<(String, ClaimValue)> {
    let value = |value: &Value| match value {
        Value::String(text) if !text.is_empty() => Some(ClaimValue::Text(text.clone())),
        Value::Number(number) if number.is_u64() || number.is_i64() => Some(ClaimValue::Integer(number.to_string())),
        Value::String(_) | Value::Number(_) | Value::Null | Value::Bool(_) | Value::Array(_) | Value::Object(_) => None,
    };
    claims.iter().filter_map(|(name, claim)| Some((name.clone(), value(claim)?))).collect()
}

#[cfg(test)]
mod tests;
