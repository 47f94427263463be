//! Extracts the issuer and subject from a JWT (RFC 7519 §7.2) without verifying it.
//!
//! This lets a retry with a refreshed token find its record instead of executing again. The
//! unverified values never grant access: the record stores a hash of the whole token, and any other
//! token for the same subject gets 409 `caller-changed`.

use std::fmt;

use base64::{
    Engine as _, alphabet,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use serde::{
    Deserialize, Deserializer,
    de::{DeserializeOwned, IgnoredAny, MapAccess, Visitor},
};
use serde_json::Value;

use super::jwt_subject::substitute_subject;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct UnverifiedJwt {
    pub(super) issuer: Issuer,
    /// The `sub` claim, or a substitute made from claims such as `user_id`. Empty if the token has
    /// neither.
    pub(super) subject: String,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Issuer {
    /// A string. Empty if the claim is absent or `null`.
    Text(String),
    /// Any other JSON value, serialized with sorted members. RFC 7519 §4.1.1 requires a string, but
    /// other values are accepted so that a retry with a refreshed token still finds its record.
    Other(String),
}

impl Issuer {
    fn from_claim(mut claim: Value) -> Self {
        match claim {
            Value::String(text) => Self::Text(text),
            Value::Null => Self::Text(String::new()),
            Value::Bool(_) | Value::Number(_) | Value::Array(_) | Value::Object(_) => {
                claim.sort_all_objects();
                Self::Other(claim.to_string())
            }
        }
    }
}

/// Returns the part of `issuer` that enters the record ID.
///
/// An API may name the endpoint that issued each token, such as `https://shop.example/login` and
/// then `https://shop.example/refresh`. Only the scheme and authority of such a URL count. Any
/// other issuer counts in full, because it may name a tenant or the caller.
pub(super) fn stable_issuer(issuer: &str) -> &str {
    if let Some((scheme, rest)) = issuer.split_once("://")
        && (scheme.eq_ignore_ascii_case("http") || scheme.eq_ignore_ascii_case("https"))
        && let Some(authority_length) = rest.find(['/', '?'])
    {
        return &issuer[..scheme.len() + "://".len() + authority_length];
    }
    issuer
}

/// Parses a header or cookie value that ends with a JWT, such as `TOKEN`, `DPoP TOKEN` or
/// `Token token="TOKEN"`.
///
/// Returns `None` unless the token has three base64url parts, of which the first two are JSON
/// objects.
///
/// If a claim is repeated, the last value wins, as in most parsers. It is safe if the upstream
/// chooses another value, because the subject only selects a record, and a replay also needs the
/// identical token.
pub(super) fn parse_unverified(credential: &[u8]) -> Option<UnverifiedJwt> {
    let unquoted = credential.trim_suffix(b"\"");
    let (scheme_and_header, rest) = split_first_part(unquoted)?;
    let (payload, signature) = split_first_part(rest)?;
    if !is_base64url(trim_padding(signature)) {
        return None;
    }

    decode_object::<AnyObject>(without_scheme(scheme_and_header)?)?;
    let claims = decode_object::<Claims>(payload)?;

    let subject = if let Value::String(subject) = claims.sub
        && !subject.is_empty()
    {
        subject
    } else {
        // `Claims` keeps only `iss` and `sub`, so the payload is decoded again in full. If that
        // fails, for example because it is nested too deeply, the subject is empty.
        let all_claims = decode_object::<Value>(payload).unwrap_or_default();
        substitute_subject(&all_claims)
    };

    Some(UnverifiedJwt {
        issuer: Issuer::from_claim(claims.iss),
        subject,
    })
}

/// Returns what precedes the first dot, without padding, and what follows it.
fn split_first_part(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let dot = memchr::memchr(b'.', text)?;
    Some((trim_padding(&text[..dot]), &text[dot + 1..]))
}

/// Removes Base64 padding, which some issuers add, such as AWS load balancers.
fn trim_padding(part: &[u8]) -> &[u8] {
    part.trim_suffix(b"=").trim_suffix(b"=")
}

/// Removes whatever precedes the first part of a token, such as `DPoP ` or `Token token="`.
fn without_scheme(text: &[u8]) -> Option<&[u8]> {
    let is_delimiter = |byte: &u8| matches!(byte, b' ' | b'\t' | b'=' | b'"');
    let last_word = text.rsplit(is_delimiter).next()?;

    // Cookie values are often percent-encoded.
    Some(last_word.trim_prefix(b"Bearer%20"))
}

/// Returns the credentials after the case-insensitive `Bearer` scheme (RFC 6750 §2.1).
pub(super) fn strip_bearer(authorization: &[u8]) -> Option<&[u8]> {
    let space = authorization.iter().position(|&byte| byte == b' ')?;
    let (scheme, rest) = authorization.split_at(space);

    if !scheme.eq_ignore_ascii_case(b"bearer") {
        return None;
    }
    Some(rest.trim_ascii_start())
}

#[derive(Deserialize)]
struct AnyObject {}

/// The JWT's `iss` and `sub` claims, each `null` if absent. `Deserialize` is not derived, because
/// the derived one rejects repeated members.
struct Claims {
    iss: Value,
    sub: Value,
}

impl<'de> Deserialize<'de> for Claims {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(ClaimsVisitor)
    }
}

#[derive(Deserialize)]
#[serde(field_identifier, rename_all = "lowercase")]
enum ClaimName {
    Iss,
    Sub,
    #[serde(other)]
    Other,
}

struct ClaimsVisitor;

impl<'de> Visitor<'de> for ClaimsVisitor {
    type Value = Claims;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Claims, A::Error> {
        let mut claims = Claims {
            iss: Value::Null,
            sub: Value::Null,
        };

        while let Some(name) = map.next_key()? {
            match name {
                ClaimName::Iss => claims.iss = map.next_value()?,
                ClaimName::Sub => claims.sub = map.next_value()?,
                ClaimName::Other => {
                    map.next_value::<IgnoredAny>()?;
                }
            }
        }
        Ok(claims)
    }
}

fn decode_object<T: DeserializeOwned>(part: &[u8]) -> Option<T> {
    let bytes = BASE64URL.decode(part).ok()?;
    let json = str::from_utf8(&bytes).ok()?;

    // serde would also deserialize a struct from an array.
    let is_object = json
        .trim_start_matches([' ', '\t', '\n', '\r'])
        .starts_with('{');
    if !is_object {
        return None;
    }
    serde_json::from_str(json).ok()
}

/// Checks the syntax without decoding. An empty part is valid, because an unsigned token has an
/// empty signature.
fn is_base64url(part: &[u8]) -> bool {
    // A character holds six bits, so a last group of one character would not encode a whole byte.
    let has_valid_length = part.len() % 4 != 1;
    let is_in_alphabet = |byte: &u8| byte.is_ascii_alphanumeric() | matches!(byte, b'-' | b'_');

    // Unlike `all`, `fold` has no early exit, so the compiler can test many bytes at once.
    part.iter().fold(has_valid_length, |is_valid, byte| {
        is_valid & is_in_alphabet(byte)
    })
}

/// Base64url without padding (RFC 7515 §2). Nonzero trailing bits are accepted, as most verifiers
/// do, so that such a token does not become a separate caller. Frozen: see `docs/upgrading.md`.
const BASE64URL: GeneralPurpose = GeneralPurpose::new(
    &alphabet::URL_SAFE,
    GeneralPurposeConfig::new()
        .with_encode_padding(false)
        .with_decode_padding_mode(DecodePaddingMode::RequireNone)
        .with_decode_allow_trailing_bits(true),
);
