//! Parses `Content-Type` for fingerprinting. The header is hashed as sent, except for a multipart boundary.

use http::{HeaderMap, header};

use crate::idempotency::{
    digest::Digest,
    header_value::{split_unquoted, trim_ows, unquote},
};

/// The content type of a request.
pub(super) struct ContentType<'a> {
    /// All header values, with surrounding whitespace trimmed.
    values: Vec<&'a [u8]>,
    /// Set if there is exactly one value and it is a valid multipart type.
    multipart: Option<Multipart<'a>>,
}

/// A multipart type with exactly one valid boundary (RFC 2046 §5.1.1).
struct Multipart<'a> {
    /// Type and parameters, without the boundary.
    rest: Vec<&'a [u8]>,
    /// The boundary, unquoted.
    boundary: Vec<u8>,
}

impl<'a> ContentType<'a> {
    pub(super) fn from_headers(headers: &'a HeaderMap) -> Self {
        let values: Vec<&[u8]> =
            headers.get_all(header::CONTENT_TYPE).iter().map(|value| trim_ows(value.as_bytes())).collect();
        let multipart = match values.as_slice() {
            [value] => Multipart::parse(value),
            [] | [_, _, ..] => None,
        };
        Self { values, multipart }
    }

    /// Adds the content type to `digest`. A multipart type with a missing, repeated or malformed boundary is hashed as
    /// sent.
    pub(super) fn hash_into(&self, digest: &mut Digest) {
        match &self.multipart {
            Some(multipart) => digest.part(b"multipart").list(multipart.rest.iter().copied()),
            None => digest.part(b"as sent").list(self.values.iter().copied()),
        };
    }

    /// Returns the boundary of a multipart type.
    pub(super) fn boundary(&self) -> Option<&[u8]> {
        self.multipart.as_ref().map(|multipart| multipart.boundary.as_slice())
    }

    /// Returns whether the content type is `application/x-www-form-urlencoded` or absent.
    ///
    /// Other types must not be parsed as a form: the JSON strings `"1+1"` and `"1 1"` would become equal.
    pub(super) fn may_be_form(&self) -> bool {
        match self.values.as_slice() {
            [] => true,
            [value] => essence(value).eq_ignore_ascii_case(b"application/x-www-form-urlencoded"),
            [_, _, ..] => false,
        }
    }
}

impl<'a> Multipart<'a> {
    fn parse(value: &'a [u8]) -> Option<Self> {
        const PREFIX: &[u8] = b"multipart/";
        if !essence(value).get(..PREFIX.len())?.eq_ignore_ascii_case(PREFIX) {
            return None;
        }
        let mut rest = split_unquoted(value, b';')?;
        let at = rest.iter().position(|piece| is_boundary(piece))?;
        let piece = rest.remove(at);
        if rest.iter().any(|piece| is_boundary(piece)) {
            return None;
        }
        // Whitespace around `=` is invalid, and parsers handle it inconsistently.
        let equals = piece.iter().position(|&byte| byte == b'=')?;
        let (name, value) = (piece.get(..equals)?, piece.get(equals + 1..)?);
        let boundary = unquote(value)?;
        (name.len() == BOUNDARY.len() && is_valid_boundary(&boundary)).then_some(Self { rest, boundary })
    }
}

const BOUNDARY: &[u8] = b"boundary";

/// Returns the media type without its parameters.
fn essence(value: &[u8]) -> &[u8] {
    trim_ows(value.split(|&byte| byte == b';').next().unwrap_or_default())
}

/// Returns whether a lenient parser could treat `parameter` as the boundary.
fn is_boundary(parameter: &[u8]) -> bool {
    trim_ows(parameter.split(|&byte| byte == b'=').next().unwrap_or_default()).eq_ignore_ascii_case(BOUNDARY)
}

/// A boundary has 1 to 70 permitted characters and does not end in a space.
fn is_valid_boundary(boundary: &[u8]) -> bool {
    (1..=70).contains(&boundary.len())
        && boundary.last() != Some(&b' ')
        && boundary.iter().all(|byte| byte.is_ascii_alphanumeric() || b"'()+_,-./:=? ".contains(byte))
}

#[cfg(test)]
mod tests;
