//! Removes spoofed values of the headers that `scope` lists as `trusted-header:NAME`.

use http::{HeaderMap, HeaderName};

use crate::idempotency::message::request::{is_same_name, remove_headers};

/// Removes the identity headers that a peer may not set.
///
/// `names` are the headers that `scope` lists as `trusted-header:NAME`. To prevent spoofing, they
/// are removed unless the peer is in `server.trusted_proxies`. Aliases that differ only in `_` and
/// `-` are always removed: many servers treat them as the same header, and a trusted proxy may
/// forward them from a client.
pub fn strip_untrusted_headers(
    headers: &mut HeaderMap,
    names: &[HeaderName],
    is_trusted_peer: bool,
) {
    let is_spoofed = |sent: &HeaderName, listed: &HeaderName| {
        let is_allowed = is_trusted_peer && sent == listed;

        // `is_same_name` treats `_` and `-` as equal.
        is_same_name(sent.as_str(), listed.as_str()) && !is_allowed
    };

    remove_headers(headers, |sent| {
        names.iter().any(|listed| is_spoofed(sent, listed))
    });
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    const TRUSTED: bool = true;
    const UNTRUSTED: bool = false;

    /// A request with three spellings of `X-User-Id`.
    const HEADERS: [(&str, &str); 6] = [
        ("host", "a"),
        ("x-user-id", "alice"),
        ("x_user-id", "b"),
        ("accept", "c"),
        ("x_user_id", "d"),
        ("x-user-id2", "e"),
    ];

    fn headers(lines: &[(&'static str, &'static str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for &(name, value) in lines {
            headers.append(name, HeaderValue::from_static(value));
        }
        headers
    }

    fn stripped(sent: &HeaderMap, listed: &[HeaderName], is_trusted_peer: bool) -> HeaderMap {
        let mut headers = sent.clone();
        strip_untrusted_headers(&mut headers, listed, is_trusted_peer);
        headers
    }

    /// Returns the lines of [`HEADERS`] that remain if `scope` lists `trusted-header:NAME`.
    fn remaining(name: &'static str, is_trusted_peer: bool) -> Vec<String> {
        let listed = [HeaderName::from_static(name)];

        stripped(&headers(&HEADERS), &listed, is_trusted_peer)
            .iter()
            .map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()))
            .collect()
    }

    #[test]
    fn untrusted_header_and_all_aliases_are_removed() {
        assert_eq!(
            remaining("x-user-id", UNTRUSTED),
            ["host: a", "accept: c", "x-user-id2: e"]
        );
        assert_eq!(
            remaining("x-user-id", TRUSTED),
            ["host: a", "x-user-id: alice", "accept: c", "x-user-id2: e"]
        );

        // If the configured name has underscores, the hyphenated spelling is the alias.
        assert_eq!(
            remaining("x_user_id", TRUSTED),
            ["host: a", "accept: c", "x_user_id: d", "x-user-id2: e"]
        );
    }

    #[test]
    fn only_listed_headers_are_removed() {
        let listed = [HeaderName::from_static("x-user")];

        let unrelated = headers(&HEADERS);
        assert_eq!(stripped(&unrelated, &listed, UNTRUSTED), unrelated);
        assert_eq!(stripped(&unrelated, &[], UNTRUSTED), unrelated);

        let repeated = headers(&[("x-user", "alice"), ("x-user", "bob")]);
        assert_eq!(stripped(&repeated, &listed, TRUSTED), repeated);
        assert_eq!(stripped(&repeated, &listed, UNTRUSTED), HeaderMap::new());
    }
}
