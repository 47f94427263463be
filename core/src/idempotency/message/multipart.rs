//! Splits a multipart body (RFC 2046 §5.1.1) in constant memory, to read a field or to hash the
//! body without its boundary, which most clients randomize on each attempt.
//!
//! The *delimiter* is `--` and the boundary. It precedes each part, and the *closing delimiter*,
//! which ends in another `--`, follows the last.
//!
//! Parsing is strict, so that a body is rejected if different parsers could split it differently:
//! delimiter lines must end in CRLF, and the delimiter must not appear anywhere else.

use memchr::memmem::{Finder, find};

/// The longest boundary. RFC 2046 allows 70 bytes, but some clients send more.
/// Frozen: see `docs/upgrading.md`.
pub(crate) const MAX_BOUNDARY_BYTES: usize = 256;

/// Frozen: see `docs/upgrading.md`.
const CRLF: &[u8] = b"\r\n";

/// The bytes of a multipart body that are outside its parts.
pub(crate) struct Envelope<'a> {
    /// The bytes before the first delimiter, or `None` if the body starts with the delimiter.
    pub(crate) preamble: Option<&'a [u8]>,
    /// The bytes after the closing delimiter, including its line ending.
    pub(crate) epilogue: &'a [u8],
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

    let first_delimiter = finder.find(body)?;
    let preamble = match first_delimiter {
        0 => None,
        _ => Some(body[..first_delimiter].strip_suffix(CRLF)?),
    };

    // A line ending after a delimiter starts a part.
    let mut after_delimiter = &body[first_delimiter + delimiter.len()..];
    while let Some(rest) = after_delimiter.strip_prefix(CRLF) {
        let next_delimiter = finder.find(rest)?;

        // The next delimiter needs its own leading CRLF, even if the part is empty.
        let part = rest[..next_delimiter].strip_suffix(CRLF)?;
        visit(part);
        after_delimiter = &rest[next_delimiter + delimiter.len()..];
    }

    // Any other delimiter must be the closing one, and nothing may follow it on its line.
    let epilogue = after_delimiter.strip_prefix(b"--")?;

    // A bare line feed is tolerated only as the last byte of the body, where no part can follow.
    let ends_line = matches!(epilogue, [] | [b'\n'] | [b'\r', b'\n', ..]);
    if !ends_line || finder.find(epilogue).is_some() {
        return None;
    }
    Some(Envelope { preamble, epilogue })
}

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

    #[derive(Debug, Default, PartialEq)]
    struct Pieces<'a> {
        preamble: Option<&'a str>,
        parts: Vec<&'a str>,
        epilogue: &'a str,
    }

    fn pieces<'a>(body: &'a str, boundary: &str) -> Option<Pieces<'a>> {
        let text = |bytes| str::from_utf8(bytes).unwrap();

        let mut parts = Vec::new();
        let envelope = split(body.as_bytes(), boundary.as_bytes(), |part| {
            parts.push(text(part));
        })?;
        Some(Pieces {
            preamble: envelope.preamble.map(text),
            parts,
            epilogue: text(envelope.epilogue),
        })
    }

    #[test]
    fn body_is_split_into_parts() {
        let first = "Content-Disposition: form-data; name=\"a\"\r\n\r\n1";
        let second = "X: y\r\n\r\n\r\n2\r\n";
        let body = format!("--B\r\n{first}\r\n--B\r\n{second}\r\n--B--\r\n");

        let expected = Pieces {
            preamble: None,
            parts: vec![first, second],
            epilogue: "\r\n",
        };
        assert_eq!(pieces(&body, "B"), Some(expected));
    }

    #[test]
    fn preamble_and_epilogue_are_preserved() {
        for (body, preamble, epilogue) in [
            ("--B\r\n\r\n1\r\n--B--", None, ""),
            ("\r\n--B\r\n\r\n1\r\n--B--", Some(""), ""),
            ("hi\r\n--B\r\n\r\n1\r\n--B--\r\nbye", Some("hi"), "\r\nbye"),
        ] {
            let expected = Pieces {
                preamble,
                parts: vec!["\r\n1"],
                epilogue,
            };
            assert_eq!(pieces(body, "B"), Some(expected));
        }
    }

    #[test]
    fn empty_parts_and_zero_parts_are_valid() {
        let empty_parts = Pieces {
            parts: vec!["", ""],
            ..Pieces::default()
        };
        assert_eq!(
            pieces("--B\r\n\r\n--B\r\n\r\n--B--", "B"),
            Some(empty_parts)
        );

        assert_eq!(pieces("--B--", "B"), Some(Pieces::default()));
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
        let expected = Pieces {
            preamble: None,
            parts: vec!["\r\n1"],
            epilogue: "\r\n",
        };
        assert_eq!(pieces(body, "---x"), Some(expected));

        // Delimiters that overlap must not cause a panic.
        let _ = pieces("---\r\n\r\n---\r\n\r\n-----", "-");
        let _ = pieces("------", "--");
        let _ = pieces("-----", "-");
    }

    #[test]
    fn contains_delimiter_requires_both_hyphens() {
        assert!(contains_delimiter(b"x--B", b"B"));
        assert!(!contains_delimiter(b"x-B", b"B"));
        assert!(!contains_delimiter(b"", b"B"));
    }

    fn join(boundary: &str, parts: &[Vec<u8>]) -> Vec<u8> {
        let mut body = Vec::new();
        for part in parts {
            body.extend_from_slice(format!("--{boundary}\r\n").as_bytes());
            body.extend_from_slice(part);
            body.extend_from_slice(b"\r\n");
        }
        body.extend_from_slice(format!("--{boundary}--\r\n").as_bytes());
        body
    }

    /// Generates a part in which the bytes of delimiter lines are frequent.
    fn part() -> impl Strategy<Value = Vec<u8>> {
        let byte = prop_oneof![Just(b'-'), Just(b'\r'), Just(b'\n'), any::<u8>()];
        prop::collection::vec(byte, 0..12)
    }

    proptest! {
        #[test]
        fn parts_round_trip_with_any_boundary(
            parts in prop::collection::vec(part(), 1..5),
            boundary in "[a-zA-Z0-9]{20,40}",
        ) {
            let body = join(&boundary, &parts);

            let mut found = Vec::new();
            let envelope = split(&body, boundary.as_bytes(), |part| found.push(part)).unwrap();

            prop_assert_eq!(envelope.preamble, None);
            prop_assert_eq!(found, parts);
            prop_assert_eq!(envelope.epilogue, b"\r\n");
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(
            any_body: Vec<u8>,
            any_boundary in prop::collection::vec(any::<u8>(), 1..4),
            plausible_body in "(\r\n|--|b|B|-|\r|\n){0,20}",
            plausible_boundary in "[-bB]{1,3}",
        ) {
            for (body, boundary) in [
                (any_body.as_slice(), any_boundary.as_slice()),
                (plausible_body.as_bytes(), plausible_boundary.as_bytes()),
            ] {
                let _ = split(body, boundary, |_| ());
                let _ = contains_delimiter(body, boundary);
            }
        }
    }
}
