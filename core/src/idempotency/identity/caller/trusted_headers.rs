//! Removes spoofed values of the headers that `scope` lists as `trusted-header:NAME`.
//!
//! Such a header names the caller without proof, so only a trusted proxy may set it. An *alias* of
//! its name differs only in `_` and `-`. Aliases are removed whatever the peer is: many servers
//! treat them as the same header, and a trusted proxy may forward them from a client.

use http::{HeaderMap, HeaderName};

use crate::idempotency::message::request::{is_same_name, remove_headers};

/// Whether the other end of a connection is in `server.trusted_proxies`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerTrust {
    /// The peer is listed, and may name the caller.
    Trusted,
    /// The peer is not listed.
    Untrusted,
}

/// Removes the aliases of the trusted headers in `names`, and for an untrusted `peer` also those
/// headers themselves.
pub fn strip_untrusted_headers(headers: &mut HeaderMap, names: &[HeaderName], peer: PeerTrust) {
    let is_spoofed = |sent: &HeaderName, listed: &HeaderName| {
        let is_allowed = peer == PeerTrust::Trusted && sent == listed;

        is_same_name(sent.as_str(), listed.as_str()) && !is_allowed
    };

    remove_headers(headers, |sent| {
        names.iter().any(|listed| is_spoofed(sent, listed))
    });
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::{
        PeerTrust::{Trusted, Untrusted},
        *,
    };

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

    fn stripped(sent: &HeaderMap, listed: &[HeaderName], peer: PeerTrust) -> HeaderMap {
        let mut headers = sent.clone();
        strip_untrusted_headers(&mut headers, listed, peer);
        headers
    }

    /// Returns the lines of [`HEADERS`] that remain if `scope` lists `trusted-header:NAME`.
    fn remaining(name: &'static str, peer: PeerTrust) -> Vec<String> {
        let listed = [HeaderName::from_static(name)];

        stripped(&headers(&HEADERS), &listed, peer)
            .iter()
            .map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()))
            .collect()
    }

    #[test]
    fn untrusted_header_and_all_aliases_are_removed() {
        assert_eq!(
            remaining("x-user-id", Untrusted),
            ["host: a", "accept: c", "x-user-id2: e"]
        );
        assert_eq!(
            remaining("x-user-id", Trusted),
            ["host: a", "x-user-id: alice", "accept: c", "x-user-id2: e"]
        );

        // If the configured name has underscores, the hyphenated spelling is the alias.
        assert_eq!(
            remaining("x_user_id", Trusted),
            ["host: a", "accept: c", "x_user_id: d", "x-user-id2: e"]
        );
    }

    #[test]
    fn only_listed_headers_are_removed() {
        let listed = [HeaderName::from_static("x-user")];

        let unrelated = headers(&HEADERS);
        assert_eq!(stripped(&unrelated, &listed, Untrusted), unrelated);
        assert_eq!(stripped(&unrelated, &[], Untrusted), unrelated);

        let repeated = headers(&[("x-user", "alice"), ("x-user", "bob")]);
        assert_eq!(stripped(&repeated, &listed, Trusted), repeated);
        assert_eq!(stripped(&repeated, &listed, Untrusted), HeaderMap::new());
    }
}
