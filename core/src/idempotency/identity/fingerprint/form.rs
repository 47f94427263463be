//! Normalizes `application/x-www-form-urlencoded` bodies (WHATWG URL §5.1, without the lossy
//! conversion to text).

use std::borrow::Cow;

use hex::FromHex;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Pair<'a> {
    pub(super) name: Cow<'a, [u8]>,
    /// `None` if the field has no `=`. Some frameworks distinguish that from an empty value.
    pub(super) value: Option<Cow<'a, [u8]>>,
}

/// Returns the fields of `body`, stably sorted by name. Skips names in `ignore` and empty fields
/// (`a=1&&b=2`).
///
/// Returns `None` on a malformed escape, because decoders interpret those differently.
pub(super) fn pairs<'a>(body: &'a [u8], ignore: &[String]) -> Option<Vec<Pair<'a>>> {
    let mut pairs = Vec::new();
    for field in body.split(|&byte| byte == b'&') {
        if field.is_empty() {
            continue;
        }

        let pair = decode_field(field)?;
        let is_ignored = ignore.iter().any(|name| name.as_bytes() == &*pair.name);
        if !is_ignored {
            pairs.push(pair);
        }
    }

    pairs.sort_by(|one, other| one.name.cmp(&other.name));
    Some(pairs)
}

fn decode_field(field: &[u8]) -> Option<Pair<'_>> {
    let mut halves = field.splitn(2, |&byte| byte == b'=');
    let encoded_name = halves.next()?;
    let encoded_value = halves.next();

    let name = decode(encoded_name)?;
    let value = match encoded_value {
        Some(encoded) => Some(decode(encoded)?),
        None => None,
    };
    Some(Pair { name, value })
}

/// Decodes `+` and `%XX`. Returns `None` on a malformed escape.
fn decode(text: &[u8]) -> Option<Cow<'_, [u8]>> {
    let Some(first_escape) = text.iter().position(|byte| matches!(byte, b'+' | b'%')) else {
        return Some(Cow::Borrowed(text));
    };

    let (plain, encoded) = text.split_at(first_escape);
    let mut decoded = Vec::with_capacity(text.len());
    decoded.extend_from_slice(plain);

    let mut bytes = encoded.iter().copied();
    while let Some(byte) = bytes.next() {
        match byte {
            b'+' => decoded.push(b' '),
            b'%' => {
                let digits = [bytes.next()?, bytes.next()?];
                let [escaped] = <[u8; 1]>::from_hex(digits).ok()?;
                decoded.push(escaped);
            }
            _ => decoded.push(byte),
        }
    }
    Some(Cow::Owned(decoded))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{Pair, pairs};

    fn read<'a>(body: &'a [u8], ignore: &[&str]) -> Option<Vec<Pair<'a>>> {
        let ignore: Vec<String> = ignore.iter().map(|name| (*name).to_owned()).collect();
        pairs(body, &ignore)
    }

    fn decoded(body: &str) -> Vec<Pair<'_>> {
        read(body.as_bytes(), &[]).unwrap()
    }

    fn pair<'a>(name: &'a [u8], value: &'a [u8]) -> Pair<'a> {
        Pair {
            name: name.into(),
            value: Some(value.into()),
        }
    }

    #[test]
    fn pairs_are_decoded() {
        assert_eq!(
            decoded("a=1&b=x+y%20z%26%3D"),
            [pair(b"a", b"1"), pair(b"b", b"x y z&=")]
        );
        assert_eq!(decoded("%61%2b=%C3%A9"), [pair(b"a+", "é".as_bytes())]);
        assert_eq!(decoded("a=b=c"), [pair(b"a", b"b=c")]);
        assert_eq!(decoded("=1"), [pair(b"", b"1")]);
    }

    #[test]
    fn pairs_are_stably_sorted_by_name() {
        assert_eq!(decoded("b=1&a=2"), decoded("a=2&b=1"));
        assert_eq!(
            decoded("c=3&a=2&b=9&a=1"),
            [
                pair(b"a", b"2"),
                pair(b"a", b"1"),
                pair(b"b", b"9"),
                pair(b"c", b"3")
            ]
        );
        assert_ne!(decoded("a=1&a=2"), decoded("a=2&a=1"));
    }

    #[test]
    fn equivalent_escapes_are_equal() {
        assert_eq!(decoded("a=%7e"), decoded("a=%7E"));
        assert_eq!(decoded("a=~"), decoded("%61=%7E"));
        assert_eq!(decoded("a=+"), decoded("a=%20"));

        assert_ne!(decoded("a=%2B"), decoded("a=+"));
        assert_ne!(decoded("a%3D1=2"), decoded("a=1=2"));
        assert_ne!(decoded("a=1%26b=2"), decoded("a=1&b=2"));
    }

    #[test]
    fn non_utf8_bytes_stay_distinct() {
        assert_ne!(decoded("a=%FF"), decoded("a=%FE"));
        assert_ne!(decoded("a=%FF"), decoded("a=%EF%BF%BD"));
        assert_eq!(read(b"a=\xFF", &[]), read(b"a=%ff", &[]));
    }

    #[test]
    fn missing_value_differs_from_empty_value() {
        let without_value = Pair {
            name: b"a".into(),
            value: None,
        };

        assert_eq!(decoded("a&b="), [without_value, pair(b"b", b"")]);
        assert_ne!(decoded("a"), decoded("a="));
    }

    #[test]
    fn empty_fields_are_skipped() {
        assert_eq!(decoded("&a=1&&b=2&"), decoded("a=1&b=2"));
        assert_eq!(decoded(""), []);
    }

    #[test]
    fn malformed_escape_is_rejected() {
        for body in [
            "a=%",
            "a=%4",
            "a=%4g",
            "a=%g4",
            "%",
            "a=1&b=%zz&c=3",
            "a=%+1",
            "a=%%20",
            "a=%&4",
        ] {
            assert_eq!(read(body.as_bytes(), &[]), None, "{body}");
        }
    }

    #[test]
    fn ignored_names_match_after_decoding() {
        assert_eq!(read(b"a=1&t=2&t=3&b=4", &["t"]), read(b"b=4&a=1", &["t"]));
        assert_eq!(read(b"a=1&%74=2", &["t"]), read(b"a=1", &["t"]));
        assert_eq!(read(b"a=1&%C3%A9+x", &["é x"]), read(b"a=1", &[]));
        assert_ne!(read(b"a=1&T=2", &["t"]), read(b"a=1", &["t"]));
        assert_eq!(read(b"a=1&t=%", &["t"]), None);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(bytes: Vec<u8>, form_like in "[a&=%+0-9A-F]{0,30}") {
            let _ = pairs(&bytes, &[]);
            let _ = pairs(form_like.as_bytes(), &["a".to_owned()]);
        }

        #[test]
        fn encoded_fields_round_trip(fields in prop::collection::vec((".{0,6}", ".{0,6}"), 0..6)) {
            let body = form_urlencoded::Serializer::new(String::new())
                .extend_pairs(&fields)
                .finish();

            let mut expected: Vec<Pair<'_>> = fields
                .iter()
                .map(|(name, value)| pair(name.as_bytes(), value.as_bytes()))
                .collect();
            expected.sort_by(|one, other| one.name.cmp(&other.name));

            prop_assert_eq!(decoded(&body), expected);
        }
    }
}
