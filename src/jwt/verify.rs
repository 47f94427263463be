//! Checks a token's signature, validity period, issuer and audience with the `jsonwebtoken` crate.

use std::{collections::BTreeMap, fmt};

use jsonwebtoken::{
    Algorithm, AlgorithmFamily, DecodingKey, Header, Validation, errors::ErrorKind,
};
use oncegate_core::idempotency::identity::caller::{ClaimValue, VerifiedToken};
use serde::{
    Deserialize, Deserializer,
    de::{Error as _, MapAccess, Visitor},
};
use serde_json::Value;

use super::key_set::{ALGORITHMS, KeySet};

/// Allowed clock skew between the issuer and this instance.
const LEEWAY_SECS: u64 = 30;

/// Bounds the parsing work that an unauthenticated client can cause.
const MAX_TOKEN_BYTES: usize = 16 << 10;

/// A secret that is shared with the issuer (`jwt.secret`). Its UTF-8 bytes are the HMAC key.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("Secret(…)")]
pub struct Secret(pub(crate) String);

impl Secret {
    /// Like [`verify`], for a token signed with HS256, HS384 or HS512. Its `kid` is ignored.
    pub(crate) fn verify(
        &self,
        token: &[u8],
        rules: &ClaimRules,
    ) -> Result<VerifiedToken, TokenError> {
        let header = parse_header(token, uses_secret)?;

        let key = DecodingKey::from_secret(self.0.as_bytes())?;
        verify_with_key(token, &key, &rules.validation(header.alg))
    }
}

/// The issuer and audience that a token must have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClaimRules {
    /// The exact `iss` value, or `None` to accept any.
    pub issuer: Option<String>,
    /// `aud` must contain one of these values. An empty list accepts any audience.
    pub audience: Vec<String>,
}

impl ClaimRules {
    /// Returns the checks for a token that is signed with `algorithm`. Each is set explicitly,
    /// because by default jsonwebtoken ignores `nbf` and accepts a missing `iss` or `aud`.
    fn validation(&self, algorithm: Algorithm) -> Validation {
        let mut validation = Validation::new(algorithm);
        let mut required = vec!["exp"];

        validation.validate_exp = true;
        validation.validate_nbf = true;
        validation.leeway = LEEWAY_SECS;
        // A token is invalid at `exp`, not only after it (RFC 7519 §4.1.4). jsonwebtoken would
        // still accept it during that second, so it must have one second left.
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
    /// The signature does not match the secret, or the key selected by `kid`.
    InvalidSignature,
    /// The token has no `kid`, and its signature matches no key.
    NoMatchingKey,
    /// A claim has a value of the wrong type.
    Mistyped(RegisteredClaim),
    /// `exp` is in the past or missing.
    Expired,
    /// `nbf` is in the future.
    NotYetValid,
    /// `iss` differs from the configured issuer.
    WrongIssuer,
    /// `aud` contains no configured audience.
    WrongAudience,
}

/// A claim of RFC 7519 §4.1 whose type is checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegisteredClaim {
    /// The issuer.
    Iss,
    /// The subject.
    Sub,
    /// The audience.
    Aud,
    /// The time at which the token expires.
    Exp,
    /// The time before which the token is invalid.
    Nbf,
}

impl RegisteredClaim {
    /// Tells a client which type the claim must have.
    fn type_error(self) -> &'static str {
        match self {
            Self::Iss => "its iss claim is not a string",
            Self::Sub => "its sub claim is not a string or integer",
            Self::Aud => "its aud claim is not a string or a list of strings",
            Self::Exp => "its exp claim is not a valid number of seconds since 1970",
            Self::Nbf => "its nbf claim is not a valid number of seconds since 1970",
        }
    }
}

impl TokenError {
    /// Returns a description for clients, which reveals no token contents or configuration.
    pub fn description(self) -> &'static str {
        match self {
            Self::Malformed => "it is not a signed JWT",
            Self::UnsupportedAlgorithm => "its signature algorithm is not supported",
            Self::UnsupportedExtension => "it requires an unsupported extension",
            Self::UnknownKey
            | Self::AlgorithmMismatch
            | Self::InvalidSignature
            | Self::NoMatchingKey => "it is not signed by a trusted key",
            Self::Mistyped(claim) => claim.type_error(),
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
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "all other errors concern the token's encoding"
    )]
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
            ErrorKind::Json(error) if error.to_string().starts_with("unknown variant") => {
                Self::UnsupportedAlgorithm
            }
            _ => Self::Malformed,
        }
    }
}

/// A token's payload. Repeated names are rejected, because oncegate and the upstream might pick
/// different values.
#[derive(Default)]
struct Claims(BTreeMap<String, Value>);

impl<'de> Deserialize<'de> for Claims {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

/// An empty `Claims` is its own visitor, and fills itself with the entries of the payload.
impl<'de> Visitor<'de> for Claims {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((name, value)) = map.next_entry()? {
            let previous = self.0.insert(name, value);
            if previous.is_some() {
                return Err(A::Error::custom("duplicate claim"));
            }
        }
        Ok(self)
    }
}

impl Claims {
    /// Returns a claim whose type alone makes `validation` reject the token.
    fn find_mistyped(&self, validation: &Validation) -> Option<RegisteredClaim> {
        self.0.iter().find_map(|(name, value)| {
            let (claim, is_accepted) = match name.as_str() {
                "iss" => (RegisteredClaim::Iss, value.is_string()),
                // Any other `sub` matters only to a route whose `scope` lists it.
                "sub" => (
                    RegisteredClaim::Sub,
                    !value.is_object() && !value.is_array(),
                ),
                "aud" if validation.validate_aud => (RegisteredClaim::Aud, is_audience(value)),
                // jsonwebtoken subtracts a second from `exp`, and reports 0 as a malformed token.
                "exp" => (RegisteredClaim::Exp, is_time(value) && *value != 0),
                "nbf" => (RegisteredClaim::Nbf, is_time(value)),
                _ => return None,
            };
            (!is_accepted).then_some(claim)
        })
    }

    /// Returns the issuer and the claims that can identify a caller.
    fn into_identity(self) -> Result<VerifiedToken, TokenError> {
        let issuer = match self.0.get("iss") {
            None => String::new(),
            Some(Value::String(issuer)) => issuer.clone(),
            // jsonwebtoken accepts an array of issuers too, but a caller must have only one.
            Some(_) => return Err(TokenError::Mistyped(RegisteredClaim::Iss)),
        };

        let claims = self
            .0
            .into_iter()
            .filter_map(|(name, value)| Some((name, identifying_value(value)?)))
            .collect();
        Ok(VerifiedToken { issuer, claims })
    }
}

fn is_audience(value: &Value) -> bool {
    match value.as_array() {
        Some(audiences) => audiences.iter().all(Value::is_string),
        None => value.is_string(),
    }
}

/// Returns whether `value` is a number in the range of `u64`, in which jsonwebtoken keeps times.
fn is_time(value: &Value) -> bool {
    let range = 0.0..2_f64.powi(64);
    value.is_u64() || value.as_f64().is_some_and(|time| range.contains(&time))
}

/// Returns `value` if it is a non-empty string or an integer. Other values have no canonical form
/// or are not unique to a caller.
fn identifying_value(value: Value) -> Option<ClaimValue> {
    match value {
        Value::String(text) if !text.is_empty() => Some(ClaimValue::Text(text)),
        Value::Number(number) if !number.is_f64() => Some(ClaimValue::Integer(number.to_string())),
        Value::String(_)
        | Value::Number(_)
        | Value::Null
        | Value::Bool(_)
        | Value::Array(_)
        | Value::Object(_) => None,
    }
}

/// Verifies `token` at the current system time and returns its claims.
///
/// # Errors
/// Fails if the token is malformed, or its signature, validity period, issuer or audience is not
/// accepted.
pub(crate) fn verify(
    token: &[u8],
    keys: &KeySet,
    rules: &ClaimRules,
) -> Result<VerifiedToken, TokenError> {
    // Keys supplied by the token itself (`jwk`, `jku`, `x5c`) are ignored.
    let header = parse_header(token, uses_public_key)?;
    let kid = header.kid.as_deref();

    let candidates: Vec<_> = keys
        .matching(kid)
        .filter(|key| key.algorithms.contains(&header.alg))
        .collect();
    if candidates.is_empty() {
        let is_known_kid = kid.is_some() && keys.matching(kid).next().is_some();
        if is_known_kid {
            return Err(TokenError::AlgorithmMismatch);
        }
        return Err(TokenError::UnknownKey);
    }

    let validation = rules.validation(header.alg);
    for key in candidates {
        match verify_with_key(token, &key.public_key, &validation) {
            // Another candidate may have signed the token.
            Err(TokenError::InvalidSignature) => {}
            result => return result,
        }
    }

    match kid {
        Some(_) => Err(TokenError::InvalidSignature),
        None => Err(TokenError::NoMatchingKey),
    }
}

/// Verifies the signature of `token` with `key`, and then its claims.
fn verify_with_key(
    token: &[u8],
    key: &DecodingKey,
    validation: &Validation,
) -> Result<VerifiedToken, TokenError> {
    let error = match jsonwebtoken::decode::<Claims>(token, key, validation) {
        Ok(decoded) => return decoded.claims.into_identity(),
        Err(error) => TokenError::from(error),
    };

    // jsonwebtoken reports a claim of the wrong type as missing, or as invalid JSON. The token is
    // already rejected, so its unverified claims only choose the message.
    if error != TokenError::InvalidSignature
        && let Ok(claims) = jsonwebtoken::dangerous::insecure_decode_claims::<Claims>(token)
        && let Some(claim) = claims.find_mistyped(validation)
    {
        return Err(TokenError::Mistyped(claim));
    }
    Err(error)
}

fn uses_secret(algorithm: Algorithm) -> bool {
    algorithm.family() == AlgorithmFamily::Hmac
}

fn uses_public_key(algorithm: Algorithm) -> bool {
    ALGORITHMS.contains(&algorithm)
}

/// Returns the token's header, unless the token is too long or needs something unsupported.
fn parse_header(token: &[u8], is_accepted: fn(Algorithm) -> bool) -> Result<Header, TokenError> {
    if token.len() > MAX_TOKEN_BYTES {
        return Err(TokenError::Malformed);
    }

    let header = jsonwebtoken::decode_header(token)?;
    if !is_accepted(header.alg) {
        return Err(TokenError::UnsupportedAlgorithm);
    }
    // No extensions are supported, so any `crit` header must be rejected (RFC 7515 §4.1.11).
    if header.crit.is_some() {
        return Err(TokenError::UnsupportedExtension);
    }
    Ok(header)
}

/// Returns the claims of `token` without verifying it. Use them only to compute a record ID, never
/// to grant access. The result is a [`VerifiedToken`] only because the CLI derives record IDs with
/// the same code as the proxy.
///
/// # Errors
/// Fails if the token cannot be parsed.
pub(crate) fn unverified_claims(token: &[u8]) -> Result<VerifiedToken, TokenError> {
    parse_header(token, |alg| uses_secret(alg) || uses_public_key(alg))?;
    let claims: Claims = jsonwebtoken::dangerous::insecure_decode_claims(token)?;
    claims.into_identity()
}

/// Like [`unverified_claims`], but also fails if no key of a JWKS could have signed the token.
pub(crate) fn unverified_jwks_claims(token: &[u8]) -> Result<VerifiedToken, TokenError> {
    parse_header(token, uses_public_key)?;
    unverified_claims(token)
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::{
        rand::SystemRandom,
        signature::{Ed25519KeyPair, KeyPair as _},
    };
    use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
    use jsonwebtoken::get_current_timestamp;
    use oncegate_core::idempotency::identity::caller::ClaimValue;
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::{
        ClaimRules,
        RegisteredClaim::{Aud, Iss},
        TokenError, unverified_claims, verify,
    };
    use crate::jwt::key_set::KeySet;

    /// An expiry time in the year 2286.
    const FUTURE: u64 = 10_000_000_000;

    /// The header of a token that is signed with the key from [`generate_keys`].
    const HEADER: &str = r#"{"alg":"EdDSA","kid":"k"}"#;

    fn encode(bytes: impl AsRef<[u8]>) -> String {
        URL_SAFE_NO_PAD.encode(bytes)
    }

    fn key_set(keys: &[Value]) -> KeySet {
        let document = json!({"keys": keys}).to_string();
        KeySet::parse(document.as_bytes()).unwrap()
    }

    /// Returns a new key pair and a key set containing its public key.
    fn generate_keys() -> (Ed25519KeyPair, KeySet) {
        let pkcs8 = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new()).unwrap();
        let pair = Ed25519KeyPair::from_pkcs8(pkcs8.as_ref()).unwrap();

        let public_key = encode(pair.public_key());
        let jwk = json!({"kty": "OKP", "crv": "Ed25519", "kid": "k", "x": public_key});
        (pair, key_set(&[jwk]))
    }

    fn sign(pair: &Ed25519KeyPair, header: &str, claims: &str) -> String {
        let signed = format!("{}.{}", encode(header), encode(claims));
        let signature = pair.sign(signed.as_bytes());
        format!("{signed}.{}", encode(signature.as_ref()))
    }

    fn unexpired_claims() -> String {
        json!({"exp": FUTURE}).to_string()
    }

    fn deeply_nested_array() -> String {
        "[".repeat(5000) + &"]".repeat(5000)
    }

    /// Verifies `token`, with any issuer and audience allowed.
    fn check_token(token: &str, keys: &KeySet) -> Result<(), TokenError> {
        verify(token.as_bytes(), keys, &ClaimRules::default()).map(drop)
    }

    /// Signs a token with a trusted key and verifies it.
    fn check_signed(header: &str, claims: &str, rules: &ClaimRules) -> Result<(), TokenError> {
        let (pair, keys) = generate_keys();
        let token = sign(&pair, header, claims);
        verify(token.as_bytes(), &keys, rules).map(drop)
    }

    /// Verifies a correctly signed token, with any issuer and audience allowed.
    fn check_claims(claims: &str) -> Result<(), TokenError> {
        check_signed(HEADER, claims, &ClaimRules::default())
    }

    /// Like [`check_claims`], for claims that depend on the current Unix time.
    fn check_now(claims_at: fn(u64) -> Value) -> Result<(), TokenError> {
        // jsonwebtoken reads the system clock, so a result counts only if the second did not change
        // during the check.
        loop {
            let now = get_current_timestamp();
            let result = check_claims(&claims_at(now).to_string());
            if get_current_timestamp() == now {
                return result;
            }
        }
    }

    #[test]
    fn exp_and_nbf_allow_30_seconds_of_skew() {
        assert_eq!(check_now(|now| json!({"exp": now - 29})), Ok(()));
        assert_eq!(check_now(|now| json!({"exp": now as f64 - 29.5})), Ok(()));
        assert_eq!(
            check_now(|now| json!({"exp": now - 30})),
            Err(TokenError::Expired)
        );
        assert_eq!(check_now(|_| json!({})), Err(TokenError::Expired));

        assert_eq!(
            check_now(|now| json!({"exp": FUTURE, "nbf": now + 30})),
            Ok(())
        );
        assert_eq!(
            check_now(|now| json!({"exp": FUTURE, "nbf": now + 31})),
            Err(TokenError::NotYetValid)
        );
    }

    #[test]
    fn extreme_and_mistyped_times_do_not_overflow() {
        let nested = deeply_nested_array();
        let invalid = [
            "-1",
            "-1e300",
            "1e300",
            "1e999",
            "18446744073709551616",
            "null",
            "true",
            "[]",
            "[1]",
            "{}",
            &nested,
        ];

        for exp in invalid.into_iter().chain(["0", "0.4", "1"]) {
            let claims = format!(r#"{{"exp":{exp}}}"#);
            assert!(check_claims(&claims).is_err(), "{exp}");
        }

        for nbf in invalid.into_iter().chain(["18446744073709551615"]) {
            let claims = format!(r#"{{"exp":{FUTURE},"nbf":{nbf}}}"#);
            assert!(check_claims(&claims).is_err(), "{nbf}");
        }

        let longest_period = json!({"exp": u64::MAX, "nbf": 0});
        assert_eq!(check_claims(&longest_period.to_string()), Ok(()));
    }

    #[test]
    fn configured_issuer_and_audience_are_required() {
        let rules = ClaimRules {
            issuer: Some("i".to_owned()),
            audience: vec!["a".to_owned()],
        };
        // `\u0074` is `t`, so the claim `tenant` appears twice.
        let repeated_claim = r#""iss":"i","aud":"a","tenant":"x","\u0074enant":"y""#;

        for (members, expected) in [
            (r#""iss":"i","aud":"a""#, Ok(())),
            (r#""aud":"a""#, Err(TokenError::WrongIssuer)),
            (r#""iss":null,"aud":"a""#, Err(TokenError::Mistyped(Iss))),
            (r#""iss":"x","aud":"a""#, Err(TokenError::WrongIssuer)),
            (r#""iss":["i"],"aud":"a""#, Err(TokenError::Mistyped(Iss))),
            (r#""iss":"i""#, Err(TokenError::WrongAudience)),
            (r#""iss":"i","aud":[]"#, Err(TokenError::WrongAudience)),
            (r#""iss":"i","aud":1"#, Err(TokenError::Mistyped(Aud))),
            (repeated_claim, Err(TokenError::Malformed)),
        ] {
            let claims = format!(r#"{{"exp":{FUTURE},{members}}}"#);
            assert_eq!(check_signed(HEADER, &claims, &rules), expected, "{members}");
        }
    }

    #[test]
    fn claim_that_is_not_checked_is_never_blamed() {
        assert_eq!(
            check_now(|_| json!({"exp": FUTURE, "aud": {}, "sub": 1.5})),
            Ok(())
        );
        assert_eq!(
            check_now(|_| json!({"exp": 1, "aud": {}, "sub": 1.5})),
            Err(TokenError::Expired)
        );
    }

    #[test]
    fn unsupported_headers_are_rejected() {
        let claims = unexpired_claims();
        let check = |header: &str| check_signed(header, &claims, &ClaimRules::default());

        for alg in ["none", "HS256", "ES256K", "ES512", "Ed25519"] {
            let header = json!({"alg": alg}).to_string();
            assert_eq!(
                check(&header),
                Err(TokenError::UnsupportedAlgorithm),
                "{alg}"
            );
        }

        let with_extension = r#"{"alg":"EdDSA","crit":["b64"],"b64":true}"#;
        assert_eq!(check(with_extension), Err(TokenError::UnsupportedExtension));

        let nested = deeply_nested_array();
        let with_nested_key = format!(r#"{{"alg":"EdDSA","jwk":{{"x":{nested}}}}}"#);
        assert_eq!(check(&with_nested_key), Err(TokenError::Malformed));
    }

    /// Record IDs are derived from these values, so they must never change.
    #[test]
    fn identity_consists_of_strings_and_integers() {
        let (pair, keys) = generate_keys();
        let claims = r#"{
            "sub": -7, "iss": "\u0069", "exp": 1e10, "id": 18446744073709551615,
            "a": "", "b": 1.0, "c": ["x"]
        }"#;
        let token = sign(&pair, HEADER, claims);

        let verified = verify(token.as_bytes(), &keys, &ClaimRules::default()).unwrap();
        let unverified = unverified_claims(token.as_bytes()).unwrap();

        let integer = |digits: &str| ClaimValue::Integer(digits.to_owned());
        let expected = [
            ("id".to_owned(), integer("18446744073709551615")),
            ("iss".to_owned(), ClaimValue::Text("i".to_owned())),
            ("sub".to_owned(), integer("-7")),
        ];
        for identity in [verified, unverified] {
            assert_eq!(identity.issuer, "i");
            assert!(identity.claims == expected);
        }
    }

    /// The keys have valid sizes but impossible values, such as an RSA exponent of zero. The tokens
    /// have no `kid`, so each is tried with every key of its type. The signature lengths include
    /// the valid ones: 64 bytes for ES256 and EdDSA, 96 for ES384, and 256 for RSA.
    #[test]
    fn degenerate_keys_and_signatures_do_not_panic() {
        let rsa = |modulus_byte: u8, exponent: &[u8]| {
            let modulus = [modulus_byte; 256];
            json!({"kty": "RSA", "n": encode(modulus), "e": encode(exponent)})
        };
        let keys = key_set(&[
            rsa(255, &[]),
            rsa(255, &[0]),
            rsa(255, &[1]),
            rsa(255, &[255; 4096]),
            rsa(254, &[1, 0, 1]),
            json!({"kty": "EC", "crv": "P-256", "x": encode([0; 32]), "y": encode([0; 32])}),
            json!({"kty": "EC", "crv": "P-384", "x": encode([255; 48]), "y": encode([255; 48])}),
            json!({"kty": "OKP", "crv": "Ed25519", "x": encode([255; 32])}),
        ]);

        for alg in ["RS256", "PS256", "ES256", "ES384", "EdDSA"] {
            for length in [0, 1, 64, 96, 256] {
                let header = json!({"alg": alg}).to_string();
                let signature = "\0".repeat(length);
                let token = [header, unexpired_claims(), signature]
                    .map(encode)
                    .join(".");

                let result = check_token(&token, &keys);

                assert_eq!(result, Err(TokenError::NoMatchingKey), "{alg} {length}");
            }
        }
    }

    #[test]
    fn kid_selects_key_and_unknown_key_needs_refresh() {
        use TokenError::{AlgorithmMismatch, InvalidSignature, NoMatchingKey, UnknownKey};
        const WITHOUT_KID: &str = r#"{"alg":"EdDSA"}"#;

        let (trusted, keys) = generate_keys();
        let (untrusted, _) = generate_keys();
        let check = |signer: &Ed25519KeyPair, header: &str| {
            let token = sign(signer, header, &unexpired_claims());
            check_token(&token, &keys)
        };

        assert_eq!(check(&trusted, HEADER), Ok(()));
        assert_eq!(check(&trusted, WITHOUT_KID), Ok(()));

        for (signer, header, rejection) in [
            (&trusted, r#"{"alg":"EdDSA","kid":"l"}"#, UnknownKey),
            (&trusted, r#"{"alg":"ES256"}"#, UnknownKey),
            (&trusted, r#"{"alg":"ES256","kid":"k"}"#, AlgorithmMismatch),
            (&untrusted, HEADER, InvalidSignature),
            (&untrusted, WITHOUT_KID, NoMatchingKey),
        ] {
            assert_eq!(check(signer, header), Err(rejection), "{header}");
        }

        assert!(UnknownKey.needs_key_refresh());
        assert!(NoMatchingKey.needs_key_refresh());
        assert!(!AlgorithmMismatch.needs_key_refresh());
        assert!(!InvalidSignature.needs_key_refresh());
    }

    /// Generates token-shaped strings with corrupted JSON and separators.
    fn token_like() -> impl Strategy<Value = String> {
        let json =
            r#"\{?("(alg|kid|crit|exp|aud|iss|sub)"|"EdDSA"|"k"|[:,{}"\[\]0-9a-z\\.e-]){0,12}\}?"#;
        let signature = prop::collection::vec(any::<u8>(), 0..80);
        let extra_separators = "[.=]{0,2}";

        let parts = (json, json, signature, extra_separators);
        parts.prop_map(|(header, claims, signature, extra)| {
            let header = encode(header);
            let claims = encode(claims);
            let signature = encode(signature);
            format!("{header}.{claims}{extra}.{signature}")
        })
    }

    proptest! {
        #[test]
        fn rejects_arbitrary_bytes(bytes: Vec<u8>) {
            let (_, keys) = generate_keys();
            prop_assert!(verify(&bytes, &keys, &ClaimRules::default()).is_err());
            let _ = unverified_claims(&bytes);
            let _ = KeySet::parse(&bytes);
        }

        #[test]
        fn rejects_token_like_strings(token in token_like()) {
            let (_, keys) = generate_keys();
            prop_assert!(verify(token.as_bytes(), &keys, &ClaimRules::default()).is_err());
            let _ = unverified_claims(token.as_bytes());
        }

        #[test]
        fn rejects_token_with_one_byte_changed(index in 0..200usize, replacement in any::<u8>()) {
            let (pair, keys) = generate_keys();
            let claims = format!(r#"{{"exp":{FUTURE},"sub":"alice"}}"#);
            let mut token = sign(&pair, HEADER, &claims).into_bytes();

            let index = index % token.len();
            prop_assume!(token[index] != replacement);
            token[index] = replacement;

            prop_assert!(verify(&token, &keys, &ClaimRules::default()).is_err());
        }
    }

    #[test]
    fn rejects_non_canonical_encoding() {
        let (pair, keys) = generate_keys();
        let good = sign(&pair, HEADER, &unexpired_claims());
        assert_eq!(check_token(&good, &keys), Ok(()));

        for malformed in [
            format!("{good}="),
            format!(" {good}"),
            format!("{good}."),
            format!(".{good}"),
            format!("{good}\n"),
        ] {
            let result = check_token(&malformed, &keys);
            assert_eq!(result, Err(TokenError::Malformed), "{malformed:?}");
        }
    }
}
