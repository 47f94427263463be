//! Splits a multipart body (RFC 2046 §5.1.1) in constant memory, to read a field or to hash the
//! body without its boundary, which most clients randomize on each attempt.
//!
//! Parsing is strict, so that a body is refused if different parsers could split it differently:
//! delimiter lines must end in CRLF, and the delimiter must not appear anywhere else.

use memchr::memmem::{Finder, find};

/// The bytes of a multipart body that are outside its parts.
pub(crate) struct Envelope<'a> {
    /// The bytes before the first delimiter, or `None` if the body starts with the delimiter.
    pub preamble: Option<&'a [u8]>,
    /// The bytes after the closing delimiter, including its line ending.
    pub epilogue: &'a [u8],
}

/// Calls `visit` with the raw headers and content of each part of `body`. Returns `None` if the
/// body turns out to be malformed or ambiguous, possibly after some calls.
pub(crate) fn split<'a>(
    body: &'a [u8],
    boundary: &[u8],
    mut visit: impl FnMut(&'a [u8]),
) -> Option<Envelope<'a>> {
    let delimiter = delimiter(boundary);
    let finder = Finder::new(&delimiter);
    let mut preamble = None;
    // Offset of the current section: first the preamble, then each part.
    let mut start = 0;
    loop {
        let at = start + finder.find(body.get(start..)?)?;
        if at > 0 {
            // Each delimiter needs its own leading CRLF, separate from the CRLF that ends the
            // previous delimiter.
            let section = body.get(start..at)?.strip_suffix(b"\r\n")?;
            if start == 0 {
                preamble = Some(section);
            } else {
                visit(section);
            }
        }
        let after = body.get(at + delimiter.len()..)?;
        if after.starts_with(b"\r\n") {
            start = at + delimiter.len() + 2;
            continue;
        }
        let epilogue = after.strip_prefix(b"--")?;
        let ends_line = matches!(epilogue, [] | [b'\n'] | [b'\r', b'\n', ..]);
        return (ends_line && finder.find(epilogue).is_none())
            .then_some(Envelope { preamble, epilogue });
    }
}

/// Returns whether the delimiter for `boundary` occurs anywhere in `body`.
pub(crate) fn contains_delimiter(body: &[u8], boundary: &[u8]) -> bool {
    find(body, &delimiter(boundary)).is_some()
}

fn delimiter(boundary: &[u8]) -> Vec<u8> {
    [b"--", boundary].concat()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{contains_delimiter, split};

    type Pieces = (Option<Vec<u8>>, Vec<Vec<u8>>, Vec<u8>);

    fn pieces(body: &str, boundary: &str) -> Option<Pieces> {
        let mut parts = Vec::new();
        let parsed = split(body.as_bytes(), boundary.as_bytes(), |part| {
            parts.push(part.to_vec())
        })?;
        Some((
            parsed.preamble.map(<[u8]>::to_vec),
            parts,
            parsed.epilogue.to_vec(),
        ))
    }

    fn parts(parts: &[&str]) -> Vec<Vec<u8>> {
        parts.iter().map(|part| part.as_bytes().to_vec()).collect()
    }

    #[test]
    fn body_is_split_into_parts() {
        let body = "--B\r\nContent-Disposition: form-data; name=\"a\"\r\n\r\n1\r\n--B\r\n\
             X: y\r\n\r\n\r\n2\r\n\r\n--B--\r\n";
        let expected = parts(&[
            "Content-Disposition: form-data; name=\"a\"\r\n\r\n1",
            "X: y\r\n\r\n\r\n2\r\n",
        ]);
        assert_eq!(pieces(body, "B"), Some((None, expected, b"\r\n".to_vec())));
    }

    #[test]
    fn preamble_and_epilogue_are_preserved() {
        assert_eq!(
            pieces("--B\r\n\r\n1\r\n--B--", "B"),
            Some((None, parts(&["\r\n1"]), Vec::new()))
        );
        assert_eq!(
            pieces("\r\n--B\r\n\r\n1\r\n--B--", "B"),
            Some((Some(Vec::new()), parts(&["\r\n1"]), Vec::new()))
        );
        assert_eq!(
            pieces("hi\r\n--B\r\n\r\n1\r\n--B--\r\nbye", "B"),
            Some((Some(b"hi".to_vec()), parts(&["\r\n1"]), b"\r\nbye".to_vec()))
        );
    }

    #[test]
    fn empty_parts_and_zero_parts_are_valid() {
        assert_eq!(
            pieces("--B\r\n\r\n--B\r\n\r\n--B--", "B"),
            Some((None, parts(&["", ""]), Vec::new()))
        );
        assert_eq!(pieces("--B--", "B"), Some((None, Vec::new(), Vec::new())));
    }

    #[test]
    fn ambiguous_bodies_are_rejected() {
        for (case, body) in [
            ("nothing", ""),
            ("no delimiter", "abc"),
            ("never closed", "--B\r\n\r\n1\r\n--B\r\n"),
            ("closed in the middle of a line", "--B\r\n\r\n1--B--"),
            ("bare line feeds", "--B\n\n1\n--B--\n"),
            (
                "a bare line feed before a delimiter",
                "--B\r\n\r\n1\n--B\r\n\r\n2\r\n--B--",
            ),
            ("a bare line feed after a delimiter", "--B\n\r\n1\r\n--B--"),
            (
                "the boundary within a part",
                "--B\r\n\r\n--B is within\r\n--B--",
            ),
            (
                "a longer boundary",
                "--B\r\n\r\n1\r\n--BB\r\n\r\n2\r\n--B--",
            ),
            ("padding", "--B \r\n\r\n1\r\n--B--"),
            ("text after the closing delimiter", "--B\r\n\r\n1\r\n--B--x"),
            (
                "a delimiter in the epilogue",
                "--B\r\n\r\n1\r\n--B--\r\n--B\r\n\r\n2\r\n--B--",
            ),
            (
                "a delimiter in the preamble",
                "a --B\r\n--B\r\n\r\n1\r\n--B--",
            ),
            ("one line end for two delimiters", "--B\r\n--B--"),
        ] {
            assert_eq!(pieces(body, "B"), None, "{case}");
        }
    }

    #[test]
    fn boundary_may_contain_hyphens() {
        let body = "-----x\r\n\r\n1\r\n-----x--\r\n";
        assert_eq!(
            pieces(body, "---x"),
            Some((None, parts(&["\r\n1"]), b"\r\n".to_vec()))
        );
        let _ = (
            pieces("---\r\n\r\n---\r\n\r\n-----", "-"),
            pieces("------", "--"),
            pieces("-----", "-"),
        );
    }

    #[test]
    fn contains_delimiter_requires_both_hyphens() {
        assert!(contains_delimiter(b"x--B", b"B"));
        assert!(!contains_delimiter(b"x-B", b"B"));
        assert!(!contains_delimiter(b"", b"B"));
    }

    fn body(boundary: &str, parts: &[Vec<u8>]) -> Vec<u8> {
        let mut body = Vec::new();
        for part in parts {
            body.extend_from_slice(format!("--{boundary}\r\n").as_bytes());
            body.extend_from_slice(part);
            body.extend_from_slice(b"\r\n");
        }
        body.extend_from_slice(format!("--{boundary}--\r\n").as_bytes());
        body
    }

    proptest! {
        #[test]
        fn parts_round_trip_with_any_boundary(
            parts in prop::collection::vec(prop::collection::vec(prop_oneof![Just(b'-'), Just(b'\r'), Just(b'\n'), any::<u8>()], 0..12), 1..5),
            boundary in "[a-zA-Z0-9]{20,40}",
        ) {
            let body = body(&boundary, &parts);
            let mut found = Vec::new();
            let parsed = split(&body, boundary.as_bytes(), |part| found.push(part)).unwrap();
            prop_assert_eq!(parsed.preamble, None);
            prop_assert_eq!(found, parts);
            prop_assert_eq!(parsed.epilogue, b"\r\n");
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes: Vec<u8>, boundary in prop::collection::vec(any::<u8>(), 1..4), almost in "(\r\n|--|b|B|-|\r|\n){0,20}", short in "[-bB]{1,3}") {
            let _ = (split(&bytes, &boundary, |_| ()), contains_delimiter(&bytes, &boundary));
            let _ = (split(almost.as_bytes(), short.as_bytes(), |_| ()), contains_delimiter(almost.as_bytes(), short.as_bytes()));
        }
    }
}
