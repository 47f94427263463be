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
    de::{IgnoredAny, MapAccess, Visitor},
};
use serde_json::Value;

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

/// Parses a header or cookie value that ends with a JWT, such as `TOKEN`, `DPoP TOKEN` or
/// `Token token="TOKEN"`.
///
/// Returns `None` unless the token has three base64url parts, of which the first two are JSON
/// objects.
///
/// If a claim is repeated, the last value wins, as in most parsers. Choosing the wrong subject is
/// safe, because the token will not match that subject's records and the result is a 409.
pub(super) fn parse_unverified(credential: &[u8]) -> Option<UnverifiedJwt> {
    // Some issuers, such as AWS load balancers, pad the parts.
    let mut parts = credential
        .strip_suffix(b"\"")
        .unwrap_or(credential)
        .split(|&byte| byte == b'.')
        .map(trim_padding);
    let (start, payload, signature) = (parts.next()?, parts.next()?, parts.next()?);
    if parts.next().is_some() || !is_base64url(signature) {
        return None;
    }
    // Drop whatever precedes the token, such as the scheme.
    let header = start
        .rsplit(|byte| matches!(byte, b' ' | b'\t' | b'=' | b'"'))
        .next()?;
    // Cookie values are often percent-encoded.
    let AnyObject {} = decode_object(header.strip_prefix(b"Bearer%20").unwrap_or(header))?;
    let Claims { iss, sub } = decode_object(payload)?;
    let subject = if let Value::String(subject) = sub
        && !subject.is_empty()
    {
        subject
    } else {
        subject_from_claims(&decode_object::<Value>(payload).unwrap_or_default())
    };
    let issuer = match iss {
        Value::String(text) => Issuer::Text(text),
        Value::Null => Issuer::Text(String::new()),
        mut other @ (Value::Bool(_) | Value::Number(_) | Value::Array(_) | Value::Object(_)) => {
            other.sort_all_objects();
            Issuer::Other(other.to_string())
        }
    };
    Some(UnverifiedJwt { issuer, subject })
}

fn trim_padding(part: &[u8]) -> &[u8] {
    part.strip_suffix(b"==")
        .or_else(|| part.strip_suffix(b"="))
        .unwrap_or(part)
}

/// Returns the credentials after the case-insensitive `Bearer` scheme (RFC 6750 §2.1).
pub(super) fn bearer(authorization: &[u8]) -> Option<&[u8]> {
    let space = authorization.iter().position(|&byte| byte == b' ')?;
    let (scheme, rest) = authorization.split_at(space);
    scheme
        .eq_ignore_ascii_case(b"bearer")
        .then(|| rest.trim_ascii_start())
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
fn decode_object<T: for<'de> Deserialize<'de>>(part: &[u8]) -> Option<T> {
    let json = BASE64URL.decode(part).ok()?;
    let json = std::str::from_utf8(&json).ok()?;
    // serde would also deserialize a struct from an array.
    let is_object = json
        .trim_start_matches([' ', '\t', '\n', '\r'])
        .starts_with('{');
    if is_object {
        serde_json::from_str(json).ok()
    } else {
        None
    }
}

/// Checks the syntax without decoding. An empty part is valid, because an unsigned token has an
/// empty signature.
fn is_base64url(part: &[u8]) -> bool {
    part.len() % 4 != 1
        && part
            .iter()
            .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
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

/// Names of claims that identify a user, in order of preference. `id` comes after the unambiguous
/// names, because it sometimes identifies the token, and before the names that several users may
/// share.
#[rustfmt::skip]
const USER_NAMES: &[&str] = &[
    "sub", "subject", "user", "uid", "usr", "identity", "nameid", "nameidentifier", "oid", "principal", "member",
    "employee", "adminid", "login", "preferredusername", "uniquename", "upn", "email", "emailaddress", "phone", "id",
    "pk", "customer", "account", "acct", "merchant", "partner", "name", "accesskey", "apikey", "device", "client",
    "cid", "azp", "app", "application", "service", "u", "data",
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
const QUALIFIERS: &[&str] = &[
    "id", "uuid", "uid", "guid", "pk", "", "no", "number", "ref", "name", "login", "email",
];

/// Objects whose members are treated as top-level claims.
const WRAPPERS: &[&str] = &[
    "data", "payload", "claims", "context", "sub", "identity", "userinfo",
];

/// Bounds the work for a hostile token.
const MAX_CLAIMS: usize = 128;
const MAX_NAME: usize = 64;

/// Returns a substitute for `sub` that is equal for all tokens of one user. It is empty if no claim
/// is recognized.
///
/// Only claims with known names are used. An unknown claim may change with every token, which would
/// execute a retry again, whereas omitting one only refuses a second user of the same key.
fn subject_from_claims(payload: &Value) -> String {
    let mut claims = Vec::new();
    flatten("", payload, &mut claims);
    match (find(&claims, USER_NAMES), find(&claims, TENANT_NAMES)) {
        (user, Some(tenant)) => format!("{}\0{tenant}", user.unwrap_or_default()),
        (user, None) => user.unwrap_or_default().to_owned(),
    }
}

/// Appends the strings and numbers in `value` to `claims`, as names and values. A name consists of
/// the lowercase letters and digits of its path, so `{"user": {"id": 7}}` and `{"user_id": 7}` both
/// yield `userid`.
fn flatten(path: &str, value: &Value, claims: &mut Vec<(String, String)>) {
    match value {
        _ if claims.len() >= MAX_CLAIMS || path.len() > MAX_NAME => {}
        Value::String(text) if !text.is_empty() => claims.push((path.to_owned(), text.clone())),
        Value::Number(number) => claims.push((path.to_owned(), number.to_string())),
        Value::Object(members) => {
            let prefix = if WRAPPERS.contains(&path) { "" } else { path };
            for (name, member) in members {
                // Ignore a namespace, as in `https://example.com/user_id` or `cognito:username`.
                let name = name
                    .rsplit(['/', ':'])
                    .next()
                    .unwrap_or_default()
                    .trim_start_matches("x-hasura-");
                let letters = name
                    .chars()
                    .filter(char::is_ascii_alphanumeric)
                    .map(|c| c.to_ascii_lowercase());
                flatten(
                    &prefix.chars().chain(letters).collect::<String>(),
                    member,
                    claims,
                );
            }
        }
        Value::String(_) | Value::Null | Value::Bool(_) | Value::Array(_) => {}
    }
}

/// Returns the value of the claim that consists of the earliest of `names` and the earliest of
/// `QUALIFIERS`. Ties go to the smallest value, so the order of the claims in the token is
/// irrelevant.
fn find<'a>(claims: &'a [(String, String)], names: &[&str]) -> Option<&'a str> {
    names.iter().find_map(|name| {
        let ranked = claims.iter().filter_map(|(claim, value)| {
            let rest = claim.strip_prefix(*name)?;
            Some((
                QUALIFIERS.iter().position(|qualifier| *qualifier == rest)?,
                value.as_str(),
            ))
        });
        ranked.min().map(|(_, value)| value)
    })
}

#[cfg(test)]
mod tests {
    //! The tests of the parent module cover parsing.

    use super::*;

    #[test]
    fn claim_with_a_very_long_name_is_skipped() {
        for (length, count) in [(MAX_NAME, 1), (MAX_NAME + 1, 0)] {
            let mut claims = Vec::new();
            flatten(&"a".repeat(length), &Value::from(7), &mut claims);
            assert_eq!(claims.len(), count, "{length}");
        }
    }
}
