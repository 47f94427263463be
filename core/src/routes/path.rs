//! The canonical form of a request path.
//!
//! Canonicalization makes two spellings compare equal if an upstream may treat them as the same
//! path. For example, `/api//%70ay;v=1/` and `/x/../api/pay` both become `/api/pay`. A canonical
//! path is ASCII, with all other bytes percent-encoded in uppercase.
//!
//! Upstreams disagree about `%2F`: some read `/a%2Fb` as two segments, and others as one. A path
//! with `%2F` therefore has two canonical forms, and routing tries both.

use std::borrow::Cow;

use hex::FromHex;

/// Frozen: see `docs/upgrading.md`.
const ESCAPE_BYTES: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EncodedSlash {
    Decode,
    Keep,
}

/// Returns the canonical form of `path`, without its query.
///
/// This decodes unreserved characters and `%2F`, removes `;parameters`, merges slashes, resolves
/// dot segments and removes a trailing slash, in that order. Case, backslashes, suffixes, double
/// encoding and the asterisk form (`*`) are unchanged.
pub fn canonical(path: &str) -> Cow<'_, str> {
    let path = without_query(path);
    if path == "*" || is_canonical(path) {
        return Cow::Borrowed(path);
    }

    let decoded = decode(path, EncodedSlash::Decode);
    Cow::Owned(normalize_segments(&decoded))
}

/// Like [`canonical`], but leaves `%2F` inside its segment, as an upstream does if it splits before
/// decoding. Returns `None` if the path has no `%2F`.
pub(super) fn canonical_with_encoded_slashes(path: &str) -> Option<String> {
    // Routing calls this for every request, and most paths have no escape at all.
    if !path.contains('%') {
        return None;
    }

    let path = without_query(path);
    if !path.contains("%2F") && !path.contains("%2f") {
        return None;
    }

    let decoded = decode(path, EncodedSlash::Keep);
    Some(normalize_segments(&decoded))
}

/// Returns whether `path` has `%2F` or a dot segment (`.` or `..`), in any spelling, such as `%2f`,
/// `%2e` or `..;x`. An upstream that does not resolve them may give the request to a handler other
/// than that of the canonical path.
pub(super) fn is_ambiguous(path: &str) -> bool {
    let path = without_query(path);
    if is_canonical(path) {
        return false;
    }

    decode(path, EncodedSlash::Keep).contains("%2F") || has_dot_segment(path)
}

/// Returns whether `path` has a dot segment in any spelling, if `%2F` is a separator.
pub(super) fn has_dot_segment(path: &str) -> bool {
    let decoded = decode(without_query(path), EncodedSlash::Decode);
    let mut segments = decoded.split('/').map(without_parameters);
    segments.any(|segment| matches!(segment, "." | ".."))
}

fn without_query(path: &str) -> &str {
    // A fragment is invalid in a request target, but most upstreams would strip it.
    match path.bytes().position(|byte| matches!(byte, b'?' | b'#')) {
        Some(end) => &path[..end],
        None => path,
    }
}

/// Returns `true` if a quick scan shows that `path` is canonical already, which saves most requests
/// an allocation. It returns `false` for some canonical paths too, such as `/a%20b` and `/.git`.
fn is_canonical(path: &str) -> bool {
    let Some(after_root) = path.strip_prefix('/') else {
        return false;
    };
    if after_root.ends_with('/') {
        return false;
    }

    let mut previous = b'/';
    for byte in after_root.bytes() {
        let may_change = match byte {
            b'%' | b';' => true,
            // After a slash, these start an empty segment or possibly a dot segment.
            b'/' | b'.' => previous == b'/',
            _ => !byte.is_ascii(),
        };
        if may_change {
            return false;
        }
        previous = byte;
    }
    true
}

/// Decodes unreserved characters (RFC 3986 §2.3) and optionally `%2F`. Uppercases other escapes and
/// encodes non-ASCII bytes.
pub(super) fn decode(path: &str, slashes: EncodedSlash) -> String {
    let mut decoded = String::with_capacity(path.len());
    let mut rest = path.as_bytes();
    while let Some(&byte) = rest.first() {
        if let Some(escaped) = leading_escape(rest) {
            let is_separator = escaped == b'/' && slashes == EncodedSlash::Decode;
            if is_separator || is_unreserved(escaped) {
                decoded.push(char::from(escaped));
            } else {
                push_escape(&mut decoded, escaped);
            }
            rest = &rest[ESCAPE_BYTES..];
            continue;
        }

        // A stray `%` is encoded, so that it cannot form a new escape with the characters that are
        // decoded after it.
        if byte == b'%' || !byte.is_ascii() {
            push_escape(&mut decoded, byte);
        } else {
            decoded.push(char::from(byte));
        }
        rest = &rest[1..];
    }
    decoded
}

fn leading_escape(text: &[u8]) -> Option<u8> {
    let digits = text.strip_prefix(b"%")?.get(..2)?;
    let [byte] = <[u8; 1]>::from_hex(digits).ok()?;
    Some(byte)
}

fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~')
}

fn push_escape(text: &mut String, byte: u8) {
    const HEX_DIGITS: &[u8; 16] = b"0123456789ABCDEF";

    text.push('%');
    text.push(char::from(HEX_DIGITS[usize::from(byte / 16)]));
    text.push(char::from(HEX_DIGITS[usize::from(byte % 16)]));
}

/// Removes `;parameters` and empty segments, and resolves dot segments.
pub(super) fn normalize_segments(decoded: &str) -> String {
    let mut segments: Vec<&str> = Vec::new();
    for segment in decoded.split('/') {
        match without_parameters(segment) {
            "" | "." => {}
            ".." => {
                segments.pop();
            }
            name => segments.push(name),
        }
    }
    format!("/{}", segments.join("/"))
}

fn without_parameters(segment: &str) -> &str {
    segment.split_once(';').map_or(segment, |(name, _)| name)
}

/// Returns a form of a canonical path in which case no longer matters, for comparison with other
/// such forms. Some upstreams also ignore the case of non-ASCII letters, so these are decoded and
/// folded too: `/Caf%C3%89` becomes `/café`. If they are not UTF-8, only ASCII is folded.
pub(super) fn fold_case(canonical: &str) -> String {
    let lowercase = canonical.to_ascii_lowercase();
    if !lowercase.contains('%') {
        return lowercase;
    }

    let Ok(text) = String::from_utf8(decode_non_ascii(&lowercase)) else {
        return lowercase;
    };

    // Going through uppercase also merges letters that share only their uppercase form, such as
    // `ſ` and `s`.
    text.chars()
        .flat_map(char::to_uppercase)
        .flat_map(char::to_lowercase)
        .collect()
}

/// Decodes only the escapes of non-ASCII bytes, so that an encoded slash or percent sign keeps its
/// meaning.
fn decode_non_ascii(path: &str) -> Vec<u8> {
    let mut decoded = Vec::with_capacity(path.len());
    let mut rest = path.as_bytes();
    while let Some(&byte) = rest.first() {
        match leading_escape(rest) {
            Some(escaped) if !escaped.is_ascii() => {
                decoded.push(escaped);
                rest = &rest[ESCAPE_BYTES..];
            }
            Some(_) | None => {
                decoded.push(byte);
                rest = &rest[1..];
            }
        }
    }
    decoded
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn equivalent_spellings_are_canonicalized() {
        for variant in [
            "/payments",
            "//payments",
            "/./payments",
            "/x/../payments",
            "/payments/",
            "/payments//",
            "/payments/.",
            "/payments;a=b",
            "/payments/;a=b",
            "/..;/payments",
            "/..;x=1/payments",
            "/%70ayments",
            "/payments%2f",
            "/payments%2F",
            "/%2e/payments",
            "/%2E%2e/payments",
            "/x%2f..%2fpayments",
            "%2Fpayments",
            "/payments?",
            "/payments?a=/..",
            "/payments#x",
            "/;/payments",
            "/a/b/../../payments",
            "/../../payments",
            "payments",
            "/payments/x/..",
            "/payments/%2e",
            "/%50ayments/../payments",
        ] {
            assert_eq!(canonical(variant), "/payments", "{variant}");
        }
    }

    #[test]
    fn other_differences_are_preserved() {
        for (path, expected) in [
            ("/PAYMENTS", "/PAYMENTS"),
            ("/payments%20", "/payments%20"),
            ("/payments%00", "/payments%00"),
            ("/%252e/payments", "/%252e/payments"),
            ("/payments%252f", "/payments%252f"),
            ("\\payments", "/\\payments"),
            ("/payments\\", "/payments\\"),
            ("/payments.json", "/payments.json"),
            ("/payments%3Ba=b", "/payments%3Ba=b"),
            ("/%c0%afpayments", "/%C0%AFpayments"),
            ("/ｐayments", "/%EF%BD%90ayments"),
            ("/a%3fb", "/a%3Fb"),
            ("/...", "/..."),
        ] {
            assert_eq!(canonical(path), expected, "{path}");
        }
    }

    #[test]
    fn root_and_asterisk_are_canonical() {
        for path in ["/", "", "//", "/.", "/..", "/a/..", "?x", "/;a", "%2F"] {
            assert_eq!(canonical(path), "/", "{path}");
        }
        assert_eq!(canonical("*"), "*");
        assert!(matches!(
            canonical("/api/payments/42?x=1"),
            Cow::Borrowed("/api/payments/42")
        ));
    }

    #[test]
    fn stray_percent_cannot_form_new_escape() {
        assert_eq!(canonical("/%%32e"), "/%252e");
        assert_eq!(canonical("/%2%65"), "/%252e");
        assert_eq!(canonical("/a%"), "/a%25");
        assert_eq!(canonical("/a%zz"), "/a%25zz");
    }

    #[test]
    fn encoded_slash_has_alternate_interpretation() {
        for (path, expected) in [
            ("/acc/1%2fx/transfers", "/acc/1%2Fx/transfers"),
            ("/acc/%2F/transfers/", "/acc/%2F/transfers"),
            ("//%61cc/1%2Fx;v=1/./transfers?a=b", "/acc/1%2Fx/transfers"),
            ("/acc/1%2f../transfers", "/acc/1%2F../transfers"),
            ("/%2f", "/%2F"),
            ("%2Fpay", "/%2Fpay"),
        ] {
            assert_eq!(
                canonical_with_encoded_slashes(path).as_deref(),
                Some(expected),
                "{path}"
            );
        }

        for path in [
            "/",
            "*",
            "/acc/1/transfers",
            "/acc/%252f/x",
            "/a%2",
            "/a%2e%20",
            "/a?b=%2f",
            "/a#%2F",
        ] {
            assert_eq!(canonical_with_encoded_slashes(path), None, "{path}");
        }
    }

    /// Generates paths that are dense in characters relevant to canonicalization.
    pub(crate) fn paths() -> impl Strategy<Value = String> {
        prop_oneof![
            any::<String>(),
            "[/.;%aA2eEfF5?#\\\\é*]{0,24}",
            "(/|//|%2[fF]|\\.|%2[eE]|;|;a=b|%25|%|[a-c]){0,16}"
        ]
    }

    proptest! {
        #[test]
        fn canonicalization_is_idempotent(path in paths()) {
            let once = canonical(&path).into_owned();

            prop_assert_eq!(canonical(&once), once.as_str());
            prop_assert!(once == "*" || once.starts_with('/'));
            prop_assert!(once.is_ascii());
            prop_assert!(!once.contains("//"));
            prop_assert!(!once.contains(['?', '#', ';']));
            prop_assert!(once == "/" || !once.ends_with('/'));
        }

        #[test]
        fn fast_path_agrees_with_slow_path(path in paths()) {
            if is_canonical(&path) && !path.contains(['?', '#']) {
                // The dot segment keeps `canonical` from taking the fast path.
                let slow_path = format!("/.{path}");
                prop_assert_eq!(canonical(&slow_path), path);
            }
        }

        #[test]
        fn redundant_syntax_does_not_change_path(
            segments in prop::collection::vec("[a-zA-Z0-9._~-]{1,6}", 1..5),
            decorations in prop::collection::vec(0..7usize, 5),
        ) {
            prop_assume!(segments.iter().all(|segment| segment != "." && segment != ".."));
            let plain: String = segments.iter().map(|segment| format!("/{segment}")).collect();

            let mut decorated = String::new();
            for (segment, decoration) in segments.iter().zip(decorations) {
                let encoded: String = segment.bytes().map(|byte| format!("%{byte:02x}")).collect();
                decorated += &match decoration {
                    0 => format!("//{segment}"),
                    1 => format!("/./{segment}"),
                    2 => format!("/x/../{segment}"),
                    3 => format!("/{segment};v=1"),
                    4 => format!("/{encoded}"),
                    5 => format!("%2f{segment}"),
                    // `..` has no effect at the root.
                    _ if decorated.is_empty() => format!("/..;/../{segment}"),
                    _ => format!("/{segment}"),
                };
            }
            decorated.push('/');

            prop_assert_eq!(canonical(&decorated), plain.as_str(), "{}", decorated);
        }
    }
}
