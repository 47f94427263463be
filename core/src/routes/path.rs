//! Path canonicalization and path templates.
//!
//! Canonicalization makes two spellings compare equal if an upstream may treat them as the same
//! path. A canonical path is ASCII, with all other bytes percent-encoded in uppercase.

use std::borrow::Cow;

use hex::FromHex;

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
    Cow::Owned(normalize_segments(&decode(path, EncodedSlash::Decode)))
}

/// Like [`canonical`], but leaves `%2F` inside its segment, as an upstream does if it splits before
/// decoding. Returns `None` if the path has no `%2F`.
pub(super) fn canonical_with_encoded_slashes(path: &str) -> Option<String> {
    let path = without_query(path);
    let has_slash = path
        .as_bytes()
        .windows(3)
        .any(|window| window.eq_ignore_ascii_case(b"%2f"));
    has_slash.then(|| normalize_segments(&decode(path, EncodedSlash::Keep)))
}

/// Returns whether `path` has a dot segment or `%2F` in any spelling. An upstream that does not
/// resolve them may give the request to another handler than that of the canonical path.
pub(super) fn is_ambiguous(path: &str) -> bool {
    let decoded = decode(without_query(path), EncodedSlash::Keep);
    decoded.contains("%2F")
        || decoded
            .split('/')
            .any(|segment| matches!(segment.split(';').next(), Some("." | "..")))
}

fn without_query(path: &str) -> &str {
    // A fragment is invalid in a request target, but most upstreams would strip it.
    path.find(['?', '#']).map_or(path, |end| &path[..end])
}

/// Removes `;parameters` and empty segments, and resolves dot segments.
pub(super) fn normalize_segments(decoded: &str) -> String {
    let mut segments: Vec<&str> = Vec::new();
    for segment in decoded.split('/') {
        let segment = segment.split(';').next().unwrap_or_default();
        match segment {
            "" | "." => {}
            ".." => {
                segments.pop();
            }
            segment => segments.push(segment),
        }
    }
    format!("/{}", segments.join("/"))
}

/// Returns `true` if `path` is certainly canonical already, which saves most requests an
/// allocation.
fn is_canonical(path: &str) -> bool {
    let bytes = path.as_bytes();
    if path == "/" {
        return true;
    }
    bytes.starts_with(b"/")
        && !bytes.ends_with(b"/")
        && bytes
            .iter()
            .all(|byte| byte.is_ascii() && !matches!(byte, b'%' | b';'))
        && bytes
            .windows(2)
            .all(|pair| pair[0] != b'/' || !matches!(pair[1], b'/' | b'.'))
}

/// How [`decode`] treats `%2F`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EncodedSlash {
    Decode,
    Keep,
}

/// Decodes unreserved characters (RFC 3986 §2.3) and optionally `%2F`. Uppercases other escapes and
/// encodes non-ASCII bytes.
pub(super) fn decode(path: &str, slashes: EncodedSlash) -> String {
    let bytes = path.as_bytes();
    let mut decoded = String::with_capacity(bytes.len());
    let mut at = 0;
    while let Some(&byte) = bytes.get(at) {
        at += 1;
        if byte != b'%' {
            if byte.is_ascii() {
                decoded.push(char::from(byte));
            } else {
                push_escape(&mut decoded, byte);
            }
            continue;
        }
        match hex_byte(&bytes[at..]) {
            Some(byte) => {
                if (slashes == EncodedSlash::Decode && byte == b'/') || is_unreserved(byte) {
                    decoded.push(char::from(byte));
                } else {
                    push_escape(&mut decoded, byte);
                }
                at += 2;
            }
            // Encode a stray `%`, so that it cannot form a new escape with the characters decoded
            // after it.
            None => decoded.push_str("%25"),
        }
    }
    decoded
}

fn push_escape(text: &mut String, byte: u8) {
    text.push('%');
    text.push_str(&hex::encode_upper([byte]));
}

/// Decodes the two hexadecimal digits at the start of `text`.
fn hex_byte(text: &[u8]) -> Option<u8> {
    <[u8; 1]>::from_hex(text.get(..2)?).ok().map(|[byte]| byte)
}

fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~')
}

/// Case-folds a canonical path, including non-ASCII letters, which some upstreams also match
/// case-insensitively.
pub(super) fn fold_case(canonical: &str) -> String {
    let lower = canonical.to_ascii_lowercase();
    if !lower.contains('%') {
        return lower;
    }
    // Decode only non-ASCII bytes, so that an encoded slash or percent sign keeps its meaning.
    let mut bytes = Vec::with_capacity(lower.len());
    let mut rest = lower.as_bytes();
    while let Some((&byte, after)) = rest.split_first() {
        match hex_byte(after).filter(|escaped| byte == b'%' && !escaped.is_ascii()) {
            Some(escaped) => {
                bytes.push(escaped);
                rest = &after[2..];
            }
            None => {
                bytes.push(byte);
                rest = after;
            }
        }
    }
    match String::from_utf8(bytes) {
        // Going through uppercase also merges letters that share only their uppercase form, such as
        // `ſ` and `s`.
        Ok(text) => text
            .chars()
            .flat_map(char::to_uppercase)
            .flat_map(char::to_lowercase)
            .collect(),
        Err(_) => lower,
    }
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
            prop_assert!(once.is_ascii() && !once.contains("//") && !once.contains(['?', '#', ';']));
            prop_assert!(once == "/" || !once.ends_with('/'));
        }

        #[test]
        fn fast_path_agrees_with_slow_path(path in paths()) {
            if is_canonical(&path) && !path.contains(['?', '#']) {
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
            let decorated = decorated + "/";
            prop_assert_eq!(canonical(&decorated), plain.as_str(), "{}", decorated);
        }
    }
}
