//! Verifies the admin bearer token. Hashes are compared so that timing reveals neither its content nor its length.

use std::fmt;

use http::{HeaderMap, header};
use sha2::{Digest, Sha256};

/// The hash of the configured token.
pub(super) struct Token([u8; 32]);

impl Token {
    pub(super) fn new(token: &str) -> Self {
        Self(Sha256::digest(token.as_bytes()).into())
    }

    /// Returns whether there is exactly one `Authorization` header and it has this bearer token (RFC 6750 §2.1).
    pub(super) fn is_presented_in(&self, headers: &HeaderMap) -> bool {
        let mut values = headers.get_all(header::AUTHORIZATION).iter();
        let (Some(value), None) = (values.next(), values.next()) else { return false };
        let Some((scheme, token)) = split_scheme(value.as_bytes()) else { return false };
        scheme.eq_ignore_ascii_case(b"bearer") && self.equals(token)
    }

    fn equals(&self, token: &[u8]) -> bool {
        let presented: [u8; 32] = Sha256::digest(token).into();
        let difference = self.0.iter().zip(presented).fold(0, |all, (expected, actual)| all | (expected ^ actual));
        std::hint::black_box(difference) == 0
    }
}

fn split_scheme(value: &[u8]) -> Option<(&[u8], &[u8])> {
    let space = value.iter().position(|&byte| byte == b' ')?;
    Some((value.get(..space)?, value.get(space..)?.trim_ascii()))
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(***)")
    }
}
