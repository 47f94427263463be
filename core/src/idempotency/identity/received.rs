//! A request as its peer has sent it: which headers oncegate reads, and which reach the upstream.

use std::mem;

use http::{HeaderMap, HeaderName, Request, header, request::Parts};

use super::header_names::{Kind, Name};
use crate::idempotency::message::request::{filter_headers, is_same_name, list};

/// The header in which the upstream gets the record ID. It can trust it, because only the proxy
/// sets it.
pub const RECORD_ID_HEADER: &str = "idempotency-record-id";

/// Headers that are hop-by-hop even if `Connection` does not list them.
const HOP_BY_HOP: [&str; 8] = [
    "connection",
    "proxy-connection",
    "keep-alive",
    "te",
    "transfer-encoding",
    "upgrade",
    "http2-settings",
    "proxy-authorization",
];

/// Headers that control message parsing and routing. Listing them in `Connection` does not remove
/// them, and trailers cannot contain them.
pub const FRAMING: [&str; 3] = ["host", "content-length", "transfer-encoding"];

/// What happens to the forwarding headers of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerKind {
    /// It is in `server.trusted_proxies`, or on a Unix socket. Its headers are kept and completed.
    Trusted,
    /// It is not trusted, and is `127.0.0.1` or `::1`. An upstream on the same host sees that
    /// address with or without this proxy, and judges the headers as it always has. They pass
    /// unchanged.
    Local,
    /// Its headers are replaced.
    Untrusted,
}

impl PeerKind {
    /// Returns whether oncegate itself ignores this peer's header `name`.
    ///
    /// A lookup or a probe must not ask one tenant about the record of another, so the caller tag
    /// cannot cover a host that the upstream is not told. Older records lack a local peer's too.
    ///
    /// One of the `trusted_headers` of `scope` names the caller without proof. Many servers take a
    /// spelling with underscores for it, which even a trusted proxy may forward from a client.
    pub fn hides(self, name: &HeaderName, trusted_headers: &[HeaderName]) -> bool {
        let is_spelling = |trusted: &HeaderName| is_same_name(trusted.as_str(), name.as_str());
        let mut trusted = trusted_headers.iter();

        match self {
            Self::Trusted => trusted.any(|trusted| is_spelling(trusted) && trusted != name),
            Self::Local | Self::Untrusted => {
                Name::new(name).is(Kind::Host) || trusted.any(is_spelling)
            }
        }
    }
}

/// The head of a request, and its peer.
#[derive(Debug)]
pub struct ReceivedRequest {
    /// The head that oncegate reads, which lacks the [hidden](PeerKind::hides) headers.
    pub parts: Parts,
    /// The other end of its connection.
    pub peer: PeerKind,
    /// What its `Connection` lists.
    pub nominated: NominatedHeaders,
    is_from_unlisted_proxy: bool,
    /// All its headers, if some are hidden.
    sent: Option<HeaderMap>,
}

impl ReceivedRequest {
    /// `trusted_headers` are those of every route, because the upstream may trust them on any.
    pub fn new(mut parts: Parts, peer: PeerKind, trusted_headers: &[HeaderName]) -> Self {
        let headers = &mut parts.headers;
        let is_from_unlisted_proxy = peer != PeerKind::Trusted && headers.keys().any(needs_trust);

        let is_hidden = |name: &HeaderName| peer.hides(name, trusted_headers);
        let may_hide = is_from_unlisted_proxy || !trusted_headers.is_empty();
        let mut sent = None;
        if may_hide && headers.keys().any(is_hidden) {
            let read = filter_headers(headers, |name| !is_hidden(name));
            sent = Some(mem::replace(headers, read));
        }

        Self {
            nominated: NominatedHeaders::listed_in(headers),
            parts,
            peer,
            is_from_unlisted_proxy,
            sent,
        }
    }

    /// Returns a request of which only the `headers` and the `peer` matter.
    pub fn of_headers(headers: HeaderMap, peer: PeerKind, trusted_headers: &[HeaderName]) -> Self {
        let (mut parts, ()) = Request::new(()).into_parts();
        parts.headers = headers;
        Self::new(parts, peer, trusted_headers)
    }

    /// Returns whether the upstream gets the request's header `name` as it was sent.
    pub fn reaches_upstream(&self, name: &HeaderName) -> bool {
        if is_forwarding(name) {
            return self.peer != PeerKind::Untrusted && needs_trust(name);
        }
        !is_never_forwarded(name) && (!self.nominated.contains(name) || is_set_by_proxies(name))
    }

    /// Returns all headers as they were sent, if a peer that is not trusted has sent a forwarding
    /// header.
    pub fn sent_by_unlisted_proxy(&self) -> Option<&HeaderMap> {
        let sent = self.sent.as_ref().unwrap_or(&self.parts.headers);
        self.is_from_unlisted_proxy.then_some(sent)
    }

    /// Returns the names of a local peer's `Forwarded` and `X-Forwarded-Host`, each with its map.
    /// They are hidden, but reach the upstream, which may choose a tenant by them.
    pub(super) fn local_hosts(&self) -> impl Iterator<Item = (&HeaderName, &HeaderMap)> {
        let sent = self.sent.iter().filter(|_| self.peer == PeerKind::Local);
        let names = sent.flat_map(|sent| sent.keys().map(move |name| (name, sent)));
        names.filter(|(name, _)| Name::new(name).is(Kind::Host))
    }

    /// Adds those hosts to the `headers` of a request to the upstream.
    ///
    /// # Errors
    /// Fails if there are too many headers.
    pub fn add_local_hosts(&self, headers: &mut HeaderMap) -> Result<(), header::MaxSizeReached> {
        for (name, sent) in self.local_hosts() {
            for value in sent.get_all(name) {
                headers.try_append(name, value.clone())?;
            }
        }
        Ok(())
    }
}

/// The header names listed in `Connection`, in lower case. These headers are hop-by-hop (RFC 9110
/// §7.6.1).
#[derive(Clone, Debug, Default)]
pub struct NominatedHeaders(Vec<Vec<u8>>);

impl NominatedHeaders {
    /// Omits `close`, which names no header, and the headers that have their own rules.
    pub fn listed_in(headers: &HeaderMap) -> Self {
        let can_be_nominated = |member: &&[u8]| {
            let mut names = ["close"].iter().chain(&HOP_BY_HOP).chain(&FRAMING);
            !names.any(|name| member.eq_ignore_ascii_case(name.as_bytes()))
        };

        let members = list(headers, header::CONNECTION).filter(can_be_nominated);
        Self(members.map(<[u8]>::to_ascii_lowercase).collect())
    }

    /// Returns whether no name is listed.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether `name` is listed.
    pub fn contains(&self, name: &HeaderName) -> bool {
        let mut names = self.0.iter();
        names.any(|nominated| nominated == name.as_str().as_bytes())
    }
}

/// Returns whether the header `name` is hop-by-hop in every message.
pub fn is_hop_by_hop(name: &HeaderName) -> bool {
    // Unlike `contains`, this is unrolled into comparisons with constants.
    let name = name.as_str();
    HOP_BY_HOP.into_iter().any(|known| known == name)
}

/// Returns whether no peer's header `name` is forwarded, in any spelling of a CGI-style server.
///
/// A server that takes a body's length from another header than the proxy does would parse a part
/// of the body as the next request. To old versions of gunicorn, the obsolete `Sec-WebSocket-Key1`
/// means a body of eight bytes.
pub fn is_never_forwarded(name: &HeaderName) -> bool {
    let lengths = ["content-length", "transfer-encoding", "sec-websocket-key1"];
    let is_named = |known| is_same_name(name.as_str(), known);
    is_hop_by_hop(name) || is_named(RECORD_ID_HEADER) || lengths.into_iter().any(is_named)
}

/// Returns whether `name` is `Forwarded`, `X-Forwarded*` or `X-Real-IP`, treating underscores as
/// hyphens.
#[inline]
pub fn is_forwarding(name: &HeaderName) -> bool {
    const PREFIX: &str = "x-forwarded";

    // This runs for every header of every request, and the first letter rules out most of them.
    let name = name.as_str();
    if name.as_bytes().first() != Some(&b'x') {
        return name == "forwarded";
    }

    let has_prefix = name
        .get(..PREFIX.len())
        .is_some_and(|start| is_same_name(start, PREFIX));
    has_prefix || is_same_name(name, "x-real-ip")
}

/// Returns whether `name` is a forwarding header that some peers may set. A name with underscores,
/// such as `X_Forwarded_For`, is dropped from every peer, because some servers take it for the real
/// one.
pub fn needs_trust(name: &HeaderName) -> bool {
    is_forwarding(name) && !name.as_str().contains('_')
}

/// Returns whether `name` is a forwarding header, or a name for the client's address such as
/// `X-Client-IP`.
///
/// `Connection` cannot remove such a header. HAProxy passes on a client's `Connection`, so the
/// client could otherwise remove the address that HAProxy has added, and look local.
pub fn is_set_by_proxies(name: &HeaderName) -> bool {
    is_forwarding(name) || name.as_str().ends_with("-ip")
}

#[cfg(test)]
mod tests {
    use super::{PeerKind::*, *};

    const LINES: [(&str, &str); 8] = [
        ("host", "a"),
        ("x-user-id", "alice"),
        ("x-forwarded-host", "shop.test"),
        ("x_user-id", "b"),
        ("accept", "c"),
        ("x_user_id", "d"),
        ("x-user-id2", "e"),
        ("x-user-id", "bob"),
    ];

    fn receive(lines: &[(&str, &str)], peer: PeerKind, trusted: &[&str]) -> ReceivedRequest {
        let parse = |(name, value): &(&str, &str)| (name.parse().unwrap(), value.parse().unwrap());
        let trusted = Vec::from_iter(trusted.iter().map(|name| name.parse().unwrap()));
        ReceivedRequest::of_headers(lines.iter().map(parse).collect(), peer, &trusted)
    }

    fn values(headers: &HeaderMap) -> String {
        Vec::from_iter(headers.values().map(|value| value.to_str().unwrap())).join(" ")
    }

    #[test]
    fn only_a_trusted_peer_names_the_caller_and_the_host() {
        for (peer, trusted, read, local_hosts) in [
            (Trusted, "x-user-id", "a alice bob shop.test c e", ""),
            // If the configured name has underscores, the hyphenated spelling is the alias.
            (Trusted, "x_user_id", "a shop.test c d e", ""),
            (Trusted, "x-user", "a alice bob shop.test b c d e", ""),
            (Local, "x-user-id", "a c e", "shop.test"),
            (Untrusted, "x-user-id", "a c e", ""),
            (Untrusted, "x-user", "a alice bob b c d e", ""),
        ] {
            let request = receive(&LINES, peer, &[trusted]);
            assert_eq!(values(&request.parts.headers), read, "{peer:?}");

            let mut hosts = HeaderMap::new();
            request.add_local_hosts(&mut hosts).unwrap();
            assert_eq!(values(&hosts), local_hosts, "{peer:?}");

            let sent = request.sent_by_unlisted_proxy().map(HeaderMap::len);
            assert_eq!(sent, (peer != Trusted).then_some(LINES.len()));
        }
    }

    #[test]
    fn direct_client_is_no_proxy_and_cannot_name_the_caller() {
        let lines = [("x-user-id", "alice"), ("x_forwarded_for", "a")];
        let request = receive(&lines, Untrusted, &["x-user-id"]);

        assert_eq!(values(&request.parts.headers), "a");
        assert_eq!(request.sent_by_unlisted_proxy(), None);
    }

    #[test]
    fn peer_and_connection_decide_what_reaches_the_upstream() {
        let listing = [(
            "connection",
            "close, X-Forwarded-Prefix, X-Client-IP, X-Hop",
        )];

        for peer in [Trusted, Local, Untrusted] {
            let request = receive(&listing, peer, &[]);
            for (name, expected) in [
                ("x-forwarded-prefix", peer != Untrusted),
                ("x-real-ip", peer != Untrusted),
                ("x_forwarded_prefix", false),
                ("x-client-ip", true),
                ("x-hop", false),
                ("x-other", true),
                ("close", true),
                ("keep-alive", false),
                ("content_length", false),
                ("idempotency_record_id", false),
            ] {
                let reaches = request.reaches_upstream(&name.parse().unwrap());
                assert_eq!(reaches, expected, "{name} from {peer:?}");
            }
        }
    }
}
