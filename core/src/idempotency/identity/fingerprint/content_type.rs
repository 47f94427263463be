//! Parses `Content-Type` for fingerprinting. The header is hashed as sent, except for a multipart
//! boundary, which is left out because most clients choose a new one for each attempt.

use http::{HeaderMap, header};

use crate::idempotency::{
    identity::digest::Digest,
    message::{
        multipart::MAX_BOUNDARY_BYTES,
        request::{single_header, split_unquoted, trim_ows, unquote, without_parameters},
    },
};

/// Frozen: see `docs/upgrading.md`.
const BOUNDARY: &[u8] = b"boundary";

/// The punctuation that RFC 2046 §5.1.1 allows in a boundary, and then the rest of that in a token
/// (RFC 9110 §5.6.2), which hand-written clients use too. Frozen: see `docs/upgrading.md`.
const BOUNDARY_PUNCTUATION: &[u8] = b"'()+_,-./:=? !#$%&*^`|~";

pub(crate) struct ContentType<'a> {
    values: Vec<&'a [u8]>,
    /// The parsed value, if there is exactly one and it is a valid multipart type.
    multipart: Option<Multipart<'a>>,
}

/// A multipart type with exactly one valid boundary (RFC 2046 §5.1.1).
struct Multipart<'a> {
    other_pieces: Vec<&'a [u8]>,
    /// The boundary, unquoted.
    boundary: Vec<u8>,
}

impl<'a> ContentType<'a> {
    pub(crate) fn from_headers(headers: &'a HeaderMap) -> Self {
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
    pub(crate) fn hash_into(&self, digest: &mut Digest) {
        match &self.multipart {
            Some(multipart) => digest
                .part(b"multipart")
                .list(multipart.other_pieces.iter().copied()),
            None => digest.part(b"as sent").list(self.values.iter().copied()),
        };
    }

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
            [value] => {
                without_parameters(value).eq_ignore_ascii_case(b"application/x-www-form-urlencoded")
            }
            [_, _, ..] => false,
        }
    }
}

impl<'a> Multipart<'a> {
    fn parse(value: &'a [u8]) -> Option<Self> {
        const PREFIX: &[u8] = b"multipart/";
        let start = value.get(..PREFIX.len())?;
        if !start.eq_ignore_ascii_case(PREFIX) {
            return None;
        }

        let mut pieces = split_unquoted(value, b';')?;
        let position = pieces.iter().position(|piece| may_be_boundary(piece))?;
        let parameter = pieces.remove(position);
        let is_repeated = pieces.iter().any(|piece| may_be_boundary(piece));
        if is_repeated {
            return None;
        }

        // `may_be_boundary` ignores whitespace before `=`, but that is invalid, and parsers handle
        // it inconsistently.
        let mut halves = parameter.splitn(2, |&byte| byte == b'=');
        let name = halves.next()?;
        let written_boundary = halves.next()?;
        if !name.eq_ignore_ascii_case(BOUNDARY) {
            return None;
        }

        let boundary = unquote(written_boundary)?;
        if !is_valid_boundary(&boundary) {
            return None;
        }
        Some(Self {
            other_pieces: pieces,
            boundary,
        })
    }
}

/// Returns whether the only `Content-Type` is `application/json`, `text/json` or an `application`
/// type with the suffix `+json` (RFC 6839 §3.1).
pub fn has_json_type(headers: &HeaderMap) -> bool {
    let Ok(Some(value)) = single_header(headers, header::CONTENT_TYPE) else {
        return false;
    };

    // The usual value needs no copy.
    if value == "application/json" {
        return true;
    }

    let lowercase = without_parameters(value.as_bytes()).to_ascii_lowercase();
    let has_suffix = lowercase.starts_with(b"application/") && lowercase.ends_with(b"+json");
    has_suffix || lowercase == b"application/json" || lowercase == b"text/json"
}

/// Returns whether a lenient parser could treat `parameter` as the boundary.
fn may_be_boundary(parameter: &[u8]) -> bool {
    let name = parameter.split(|&byte| byte == b'=').next();
    trim_ows(name.unwrap_or_default()).eq_ignore_ascii_case(BOUNDARY)
}

fn is_valid_boundary(boundary: &[u8]) -> bool {
    let has_valid_length = (1..=MAX_BOUNDARY_BYTES).contains(&boundary.len());
    let is_permitted =
        |byte: &u8| byte.is_ascii_alphanumeric() || BOUNDARY_PUNCTUATION.contains(byte);

    has_valid_length && !boundary.ends_with(b" ") && boundary.iter().all(is_permitted)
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

        let longest = "b".repeat(256);
        for (written, expected) in [
            ("\"a b:c\"", "a b:c"),
            ("a=b", "a=b"),
            ("!#$%&*^`|~", "!#$%&*^`|~"),
            (&longest, &longest),
        ] {
            let line = format!("multipart/form-data; boundary={written}");
            assert_eq!(boundary(&[&line]).as_deref(), Some(expected));
        }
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

        let too_long = format!("multipart/form-data; boundary={}", "b".repeat(257));
        assert_eq!(boundary(&[&too_long]), None);

        let valid = "multipart/form-data; boundary=a";
        assert_eq!(boundary(&[]), None);
        assert_eq!(boundary(&[valid, valid]), None);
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
        const FORM: &str = "application/x-www-form-urlencoded";
        let may_be_form = |lines: &[&str]| ContentType::from_headers(&headers(lines)).may_be_form();

        assert!(may_be_form(&[]));
        assert!(may_be_form(&[FORM]));
        assert!(may_be_form(&[
            "Application/X-WWW-Form-URLencoded ; charset=utf-8"
        ]));

        assert!(!may_be_form(&["application/json"]));
        assert!(!may_be_form(&[""]));
        assert!(!may_be_form(&[FORM, FORM]));
    }

    proptest! {
        #[test]
        fn arbitrary_values_do_not_panic(
            line in "(multipart/)?[ -~é]{0,10}(;[ a]?(boundary)?[=\"\\\\;a ]{0,8}){0,3}",
        ) {
            hash(&[&line]);
        }
    }
}
