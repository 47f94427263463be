//! Parses `Content-Type` for fingerprinting. The header is hashed as sent, except for a multipart
//! boundary.

use http::{HeaderMap, header};

use crate::idempotency::{
    identity::digest::Digest,
    message::request::{split_unquoted, trim_ows, unquote},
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
        let values: Vec<&[u8]> = headers
            .get_all(header::CONTENT_TYPE)
            .iter()
            .map(|value| trim_ows(value.as_bytes()))
            .collect();
        let multipart = match values.as_slice() {
            [value] => Multipart::parse(value),
            [] | [_, _, ..] => None,
        };
        Self { values, multipart }
    }

    /// Adds the content type to `digest`. A multipart type with a missing, repeated or malformed
    /// boundary is hashed as sent.
    pub(super) fn hash_into(&self, digest: &mut Digest) {
        match &self.multipart {
            Some(multipart) => digest
                .part(b"multipart")
                .list(multipart.rest.iter().copied()),
            None => digest.part(b"as sent").list(self.values.iter().copied()),
        };
    }

    /// Returns the boundary of a multipart type.
    pub(super) fn boundary(&self) -> Option<&[u8]> {
        self.multipart
            .as_ref()
            .map(|multipart| multipart.boundary.as_slice())
    }

    /// Returns whether the content type is `application/x-www-form-urlencoded` or absent.
    ///
    /// Other types must not be parsed as a form: the JSON strings `"1+1"` and `"1 1"` would become
    /// equal.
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
        if !essence(value)
            .get(..PREFIX.len())?
            .eq_ignore_ascii_case(PREFIX)
        {
            return None;
        }
        let mut rest = split_unquoted(value, b';')?;
        let at = rest.iter().position(|piece| is_boundary(piece))?;
        let piece = rest.remove(at);
        if rest.iter().any(|piece| is_boundary(piece)) {
            return None;
        }
        let equals = piece.iter().position(|&byte| byte == b'=')?;
        let (name, value) = (piece.get(..equals)?, piece.get(equals + 1..)?);
        let boundary = unquote(value)?;
        // `is_boundary` ignores whitespace before `=`, but that is invalid, and parsers handle it
        // inconsistently.
        (name.eq_ignore_ascii_case(BOUNDARY) && is_valid_boundary(&boundary))
            .then_some(Self { rest, boundary })
    }
}

const BOUNDARY: &[u8] = b"boundary";

/// Returns whether the only `Content-Type` is `application/json`, `text/json` or an `application`
/// type with the suffix `+json` (RFC 6839 §3.1).
pub fn has_json_type(headers: &HeaderMap) -> bool {
    let mut values = headers.get_all(header::CONTENT_TYPE).iter();
    let (Some(value), None) = (values.next(), values.next()) else {
        return false;
    };

    let media_type = essence(value.as_bytes()).to_ascii_lowercase();
    let has_suffix = media_type.starts_with(b"application/") && media_type.ends_with(b"+json");
    has_suffix || media_type == b"application/json" || media_type == b"text/json"
}

/// Returns the media type without its parameters.
fn essence(value: &[u8]) -> &[u8] {
    trim_ows(value.split(|&byte| byte == b';').next().unwrap_or_default())
}

/// Returns whether a lenient parser could treat `parameter` as the boundary.
fn is_boundary(parameter: &[u8]) -> bool {
    trim_ows(
        parameter
            .split(|&byte| byte == b'=')
            .next()
            .unwrap_or_default(),
    )
    .eq_ignore_ascii_case(BOUNDARY)
}

/// A boundary has 1 to 70 permitted characters and does not end in a space.
fn is_valid_boundary(boundary: &[u8]) -> bool {
    (1..=70).contains(&boundary.len())
        && boundary.last() != Some(&b' ')
        && boundary
            .iter()
            .all(|byte| byte.is_ascii_alphanumeric() || b"'()+_,-./:=? ".contains(byte))
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, HeaderValue};
    use proptest::prelude::*;

    use super::ContentType;
    use crate::idempotency::identity::digest::Digest;

    fn headers(lines: &[&str]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for line in lines {
            headers.append(
                "content-type",
                HeaderValue::from_bytes(line.as_bytes()).unwrap(),
            );
        }
        headers
    }

    fn boundary(lines: &[&str]) -> Option<String> {
        ContentType::from_headers(&headers(lines))
            .boundary()
            .map(|bytes| String::from_utf8(bytes.to_vec()).unwrap())
    }

    fn hash(lines: &[&str]) -> [u8; 32] {
        let mut digest = Digest::new("test/v1");
        ContentType::from_headers(&headers(lines)).hash_into(&mut digest);
        digest.finish()
    }

    #[test]
    fn boundary_is_parsed() {
        for line in [
            "multipart/form-data; boundary=abc",
            "multipart/form-data;boundary=abc",
            "Multipart/Mixed ; BOUNDARY=abc ; charset=utf-8",
            "multipart/related; type=\"a;boundary=x\"; boundary=\"abc\"",
            "multipart/form-data; boundary=\"a\\bc\"",
            " multipart/form-data; boundary=abc\t",
        ] {
            assert_eq!(boundary(&[line]).as_deref(), Some("abc"), "{line}");
        }
        assert_eq!(
            boundary(&["multipart/form-data; boundary=\"a b:c\""]).as_deref(),
            Some("a b:c")
        );
        assert_eq!(
            boundary(&["multipart/form-data; boundary=a=b"]).as_deref(),
            Some("a=b")
        );
        assert_eq!(
            boundary(&[&format!("multipart/form-data; boundary={}", "b".repeat(70))]),
            Some("b".repeat(70))
        );
    }

    #[test]
    fn ambiguous_boundary_is_rejected() {
        for line in [
            "multipart/form-data",
            "multipart/form-data; boundary",
            "multipart/form-data; boundary=",
            "multipart/form-data; boundary=\"\"",
            "multipart/form-data; boundary=\"a",
            "multipart/form-data; boundary=\"a\"b",
            "multipart/form-data; boundary=\"a \"",
            "multipart/form-data; boundary=a\"b\"",
            "multipart/form-data; boundary=a; boundary=a",
            "multipart/form-data; boundary=a; Boundary=b",
            "multipart/form-data; boundary=a; boundary =b",
            "multipart/form-data; boundary =a",
            "multipart/form-data; boundary*=utf-8''a",
            "multipart/form-data; boundary=a{b",
            "multipart/form-data; boundary=é",
            "text/plain; boundary=a",
            "multipart; boundary=a",
            "",
        ] {
            assert_eq!(boundary(&[line]), None, "{line}");
        }
        assert_eq!(
            boundary(&[&format!("multipart/form-data; boundary={}", "b".repeat(71))]),
            None
        );
        assert_eq!(boundary(&[]), None);
        assert_eq!(
            boundary(&[
                "multipart/form-data; boundary=a",
                "multipart/form-data; boundary=a"
            ]),
            None
        );
    }

    #[test]
    fn only_boundary_is_excluded_from_hash() {
        let one = hash(&["multipart/form-data; boundary=a"]);
        assert_eq!(one, hash(&["multipart/form-data; boundary=b"]));
        assert_eq!(one, hash(&["multipart/form-data;boundary=\"c d\""]));
        assert_ne!(one, hash(&["multipart/mixed; boundary=a"]));
        assert_ne!(
            one,
            hash(&["multipart/form-data; boundary=a; charset=utf-8"])
        );
        assert_ne!(one, hash(&["multipart/form-data"]));
    }

    #[test]
    fn ambiguous_boundary_is_hashed_as_sent() {
        assert_ne!(
            hash(&["multipart/form-data; boundary=\"a"]),
            hash(&["multipart/form-data; boundary=\"b"])
        );
        assert_ne!(
            hash(&["multipart/form-data; boundary=a; boundary=b"]),
            hash(&["multipart/form-data; boundary=b; boundary=a"])
        );
    }

    #[test]
    fn other_types_are_hashed_as_sent() {
        assert_eq!(
            hash(&["text/plain; boundary=a"]),
            hash(&[" text/plain; boundary=a "])
        );
        assert_ne!(
            hash(&["text/plain; boundary=a"]),
            hash(&["text/plain; boundary=b"])
        );
        assert_ne!(hash(&["text/plain"]), hash(&["Text/plain"]));
        assert_ne!(
            hash(&["text/plain;charset=utf-8"]),
            hash(&["text/plain; charset=utf-8"])
        );
    }

    #[test]
    fn absent_empty_and_repeated_headers_differ() {
        let hashes = [
            hash(&[]),
            hash(&[""]),
            hash(&["", ""]),
            hash(&["a", "b"]),
            hash(&["b", "a"]),
            hash(&["a, b"]),
        ];
        for (index, one) in hashes.iter().enumerate() {
            assert!(!hashes[..index].contains(one), "{index}");
        }
    }

    #[test]
    fn form_requires_form_type_or_no_type() {
        let may_be_form = |lines: &[&str]| ContentType::from_headers(&headers(lines)).may_be_form();
        assert!(may_be_form(&[]));
        assert!(may_be_form(&["application/x-www-form-urlencoded"]));
        assert!(may_be_form(&[
            "Application/X-WWW-Form-URLencoded ; charset=utf-8"
        ]));
        assert!(!may_be_form(&["application/json"]));
        assert!(!may_be_form(&[""]));
        assert!(!may_be_form(&[
            "application/x-www-form-urlencoded",
            "application/x-www-form-urlencoded"
        ]));
    }

    proptest! {
        #[test]
        fn arbitrary_values_do_not_panic(line in "(multipart/)?[ -~é]{0,10}(;[ a]?(boundary)?[=\"\\\\;a ]{0,8}){0,3}") {
            hash(&[&line]);
        }
    }
}
