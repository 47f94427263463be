//! Extracts the issuer and subject from a JWT (RFC 7519 §7.2) without verifying it.
//!
//! This lets a retry with a refreshed token find its record instead of executing again. The
//! unverified values never grant access: the record stores a hash of the whole token, and any other
//! token for the same subject gets 409 `caller-changed`.
//!
//! In this file, a *claim* is a member of a JWT's payload.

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

/// Whom a JWT claims to identify.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct UnverifiedJwt {
    pub(super) issuer: Issuer,
    /// The `sub` claim or a substitute for it. Empty if the token has neither.
    pub(super) subject: String,
}

/// The `iss` claim.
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
    let unquoted = credential.strip_suffix(b"\"").unwrap_or(credential);
    let mut parts = unquoted.split(|&byte| byte == b'.').map(trim_padding);
    let scheme_and_header = parts.next()?;
    let payload = parts.next()?;
    let signature = parts.next()?;
    let fourth_part = parts.next();
    if fourth_part.is_some() || !is_base64url(signature) {
        return None;
    }

    let header = without_scheme(scheme_and_header)?;

    // The header is decoded only to check that the credential is a JWT.
    decode_object::<AnyObject>(header)?;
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

/// Removes Base64 padding, which some issuers add, such as AWS load balancers.
fn trim_padding(part: &[u8]) -> &[u8] {
    if let Some(unpadded) = part.strip_suffix(b"==") {
        return unpadded;
    }
    part.strip_suffix(b"=").unwrap_or(part)
}

/// Removes whatever precedes the first part of a token, such as `DPoP ` or `Token token="`.
fn without_scheme(text: &[u8]) -> Option<&[u8]> {
    let is_delimiter = |byte: &u8| matches!(byte, b' ' | b'\t' | b'=' | b'"');
    let last_word = text.rsplit(is_delimiter).next()?;

    // Cookie values are often percent-encoded.
    Some(last_word.strip_prefix(b"Bearer%20").unwrap_or(last_word))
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

/// Accepts any JSON object as the token's header.
#[derive(Deserialize)]
struct AnyObject {}

/// The JWT's `iss` and `sub` claims, each `null` if absent. `Deserialize` is implemented by hand,
/// because the derived one rejects repeated members.
struct Claims {
    iss: Value,
    sub: Value,
}

impl<'de> Deserialize<'de> for Claims {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(ClaimsVisitor)
    }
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

        while let Some(name) = map.next_key::<String>()? {
            match name.as_str() {
                "iss" => claims.iss = map.next_value()?,
                "sub" => claims.sub = map.next_value()?,
                _ => {
                    map.next_value::<IgnoredAny>()?;
                }
            }
        }
        Ok(claims)
    }
}

/// Decodes a base64url-encoded JSON object.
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
    let is_in_alphabet = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');

    has_valid_length && part.iter().all(is_in_alphabet)
}

/// Base64url without padding (RFC 7515 §2). Nonzero trailing bits are accepted, as most verifiers
/// do, so that such a token does not become a separate caller.
const BASE64URL: GeneralPurpose = GeneralPurpose::new(
    &alphabet::URL_SAFE,
    GeneralPurposeConfig::new()
        .with_encode_padding(false)
        .with_decode_padding_mode(DecodePaddingMode::RequireNone)
        .with_decode_allow_trailing_bits(true),
);

/// Names of claims that identify a user, in order of preference and spelled as in
/// [`FlatClaim::name`].
///
/// `id` sometimes identifies the token instead of the user, so it comes after the unambiguous
/// names. It comes before names such as `account`, whose value several users may share.
#[rustfmt::skip]
const USER_NAMES: &[&str] = &[
    "sub", "subject", "user", "uid", "usr", "identity", "nameid", "nameidentifier", "oid",
    "principal", "member", "employee", "adminid", "login", "preferredusername", "uniquename", "upn",
    "email", "emailaddress", "phone", "id", "pk", "customer", "account", "acct", "merchant",
    "partner", "name", "accesskey", "apikey", "device", "client", "cid", "azp", "app",
    "application", "service", "u", "data",
];

/// Names of claims within which user IDs are unique.
const TENANT_NAMES: &[&str] = &[
    "tenant",
    "org",
    "organization",
    "organisation",
    "company",
    "workspace",
];

/// Words that may follow a name, as in `user_id` or `{"user": {"id": 7}}`, in order of preference.
/// The empty word stands for the name alone.
const QUALIFIERS: &[&str] = &[
    "id", "uuid", "uid", "guid", "pk", "", "no", "number", "ref", "name", "login", "email",
];

/// Objects whose members are treated as top-level claims.
const WRAPPERS: &[&str] = &[
    "data", "payload", "claims", "context", "sub", "identity", "userinfo",
];

/// The most claims that are examined, which bounds the work for a hostile token.
const MAX_CLAIMS: usize = 128;
/// The longest name of a claim that is examined, in bytes.
const MAX_NAME_BYTES: usize = 64;

/// A string or number at any depth of a token's payload.
struct FlatClaim {
    /// The lowercase letters and digits of the path to the value, so `{"user": {"id": 7}}` and
    /// `{"user_id": 7}` both have the name `userid`.
    name: String,
    value: String,
}

impl FlatClaim {
    /// If the claim's name is `stem` followed by one of the [`QUALIFIERS`], returns the position of
    /// that qualifier.
    fn qualifier_rank(&self, stem: &str) -> Option<usize> {
        let suffix = self.name.strip_prefix(stem)?;
        QUALIFIERS.iter().position(|qualifier| *qualifier == suffix)
    }
}

/// Returns a substitute for `sub`, made of the user's ID and the tenant if there is one. The
/// substitute is equal for all tokens of one user. It is empty if no claim is recognized.
///
/// Only claims with known names are used, because the two possible mistakes are not equally bad:
///
/// - A claim that is included may change with every token. A retry with a refreshed token would
///   then get another record ID, and execute again.
/// - A claim that is omitted may be all that tells two users apart. They then share record IDs. If
///   both send the same key, the caller tag differs, and the second user only gets a 409.
fn substitute_subject(payload: &Value) -> String {
    let mut claims = Vec::new();
    flatten("", payload, &mut claims);

    let user = preferred_value(&claims, USER_NAMES).unwrap_or_default();
    match preferred_value(&claims, TENANT_NAMES) {
        Some(tenant) => format!("{user}\0{tenant}"),
        None => user.to_owned(),
    }
}

/// Appends the numbers and non-empty strings in `value`, which is at `path`, to `claims`.
fn flatten(path: &str, value: &Value, claims: &mut Vec<FlatClaim>) {
    if claims.len() >= MAX_CLAIMS || path.len() > MAX_NAME_BYTES {
        return;
    }

    match value {
        Value::String(text) if !text.is_empty() => claims.push(FlatClaim {
            name: path.to_owned(),
            value: text.clone(),
        }),
        Value::Number(number) => claims.push(FlatClaim {
            name: path.to_owned(),
            value: number.to_string(),
        }),
        Value::Object(members) => {
            // The name of a wrapper is dropped, so `{"data": {"uid": 7}}` has the claim `uid`.
            let prefix = if WRAPPERS.contains(&path) { "" } else { path };
            for (name, member) in members {
                flatten(&member_path(prefix, name), member, claims);
            }
        }
        Value::String(_) | Value::Null | Value::Bool(_) | Value::Array(_) => {}
    }
}

/// Returns `prefix`, followed by the lowercase letters and digits of a member's `name`.
fn member_path(prefix: &str, name: &str) -> String {
    // A namespace is ignored, as in `https://example.com/user_id` or `cognito:username`.
    let last_segment = name.rsplit(['/', ':']).next().unwrap_or_default();
    let local_name = last_segment.trim_start_matches("x-hasura-");

    let letters = local_name
        .chars()
        .filter(char::is_ascii_alphanumeric)
        .map(|letter| letter.to_ascii_lowercase());
    prefix.chars().chain(letters).collect()
}

/// Returns the value of a claim whose name is one of `stems` followed by one of the [`QUALIFIERS`].
/// For example, `userid` has the stem `user` and the qualifier `id`.
///
/// The earliest stem wins, then the earliest qualifier, and then the smallest value. The order of
/// the claims in the token is therefore irrelevant.
fn preferred_value<'a>(claims: &'a [FlatClaim], stems: &[&str]) -> Option<&'a str> {
    for stem in stems {
        let candidates = claims.iter().filter_map(|claim| {
            let rank = claim.qualifier_rank(stem)?;
            Some((rank, claim.value.as_str()))
        });

        if let Some((_rank, value)) = candidates.min() {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    //! The tests of the parent module cover parsing.

    use super::*;

    #[test]
    fn claim_with_a_very_long_name_is_skipped() {
        let count_with_name_of = |length: usize| {
            let mut claims = Vec::new();
            flatten(&"a".repeat(length), &Value::from(7), &mut claims);
            claims.len()
        };

        assert_eq!(count_with_name_of(MAX_NAME_BYTES), 1);
        assert_eq!(count_with_name_of(MAX_NAME_BYTES + 1), 0);
    }
}
