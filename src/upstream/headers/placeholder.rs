//! Gives the upstream a placeholder address for a client whose address is unknown.
//!
//! The forwarding headers of an untrusted proxy are removed, and a trusted one may send no address.
//! If a proxy's own address took its place, the upstream could take every client for a local one.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use http::{
    HeaderMap, HeaderName, HeaderValue,
    header::{self, Entry},
};
use oncegate_core::idempotency::message::request::forwarded_values;

use super::{
    ClientHop, RewriteError, entry,
    forwarded::{X_FORWARDED_FOR, X_FORWARDED_PROTO, forwarded_element},
    header_value, list, list_members,
};
use crate::upstream::ForwardedStyle;

/// An address from the retired anycast range of 6to4 (RFC 7526). It belongs to no client, and
/// frameworks treat it as public. Some would treat `unknown`, `0.0.0.0` or a missing address as
/// local or private.
pub(crate) const PLACEHOLDER_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 88, 99, 0);

/// The limit keeps a list of short entries from growing into a header that the upstream refuses.
const MAX_ENTRIES: usize = 16;

const X_REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// The headers of one request in which [`PLACEHOLDER_ADDRESS`] is written.
///
/// The upstream may read any header that its proxy sends, and falls back to the address of the
/// connection if that header is missing. Each received header therefore gets the placeholder.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Placeholder {
    /// The length of `X-Forwarded-For`. An upstream that counts its proxies, as Werkzeug's
    /// `ProxyFix` does, ignores a shorter list than it expects.
    entries: usize,
    has_real_ip: bool,
    has_forwarded: bool,
    /// Whether the proxy says that its client used HTTPS. Without that claim, the upstream would
    /// drop `Secure` from its cookies. A client who forges it weakens only their own connection.
    claims_https: bool,
}

impl Placeholder {
    /// Returns the placeholder for an untrusted `peer` that has sent forwarding headers in
    /// `received`. A public peer gets none: it does not look local, and must not be able to hide.
    pub(crate) fn for_untrusted(peer: IpAddr, received: &HeaderMap) -> Option<Self> {
        if is_public(peer) {
            return None;
        }

        let entries = list(received, X_FORWARDED_FOR).take(MAX_ENTRIES).count();
        let scheme = list(received, X_FORWARDED_PROTO)
            .next()
            .or_else(|| forwarded_values(received, "proto").next());
        Some(Self {
            entries: entries.max(1),
            has_real_ip: received.contains_key(X_REAL_IP),
            has_forwarded: received.contains_key(header::FORWARDED),
            claims_https: scheme.is_some_and(|scheme| scheme.eq_ignore_ascii_case(b"https")),
        })
    }

    /// Replaces the peer's address in `headers`, which [`super::rewrite_request`] has produced for
    /// `hop` and `style`.
    ///
    /// # Errors
    /// Fails if there are too many headers or the authority is invalid.
    pub(crate) fn write(
        self,
        headers: &mut HeaderMap,
        hop: &ClientHop<'_>,
        style: ForwardedStyle,
    ) -> Result<(), RewriteError> {
        let address = PLACEHOLDER_ADDRESS.to_string();

        let entries = vec![address.as_str(); self.entries].join(", ");
        headers.try_insert(X_FORWARDED_FOR, header_value(entries.into())?)?;

        let mut hop = *hop;
        hop.peer = Some(PLACEHOLDER_ADDRESS.into());
        if self.claims_https {
            hop.scheme = "https";
            headers.try_insert(X_FORWARDED_PROTO, HeaderValue::from_static(hop.scheme))?;
        }

        if self.has_forwarded || headers.contains_key(header::FORWARDED) {
            let element = match style {
                // An upstream that finds `Forwarded` may ignore `X-Forwarded-Host` and
                // `X-Forwarded-Proto`, so the element repeats them.
                ForwardedStyle::XForwarded | ForwardedStyle::Forwarded | ForwardedStyle::Both => {
                    forwarded_element(&hop)
                }
                ForwardedStyle::None if self.claims_https => format!("for={address};proto=https"),
                ForwardedStyle::None => format!("for={address}"),
            };
            headers.try_insert(header::FORWARDED, header_value(element.into())?)?;
        }

        if self.has_real_ip {
            headers.try_insert(X_REAL_IP, header_value(address.into())?)?;
        }
        Ok(())
    }
}

/// Writes [`PLACEHOLDER_ADDRESS`] in place of the last entry of `X-Forwarded-For`, unless that is an
/// address. nginx ignores a header that ends with `unknown`, and then takes this proxy's own address
/// for the client's. Appending the peer instead would make Express take that for the client.
pub(super) fn replace_unusable_address(headers: &mut HeaderMap) -> Result<(), RewriteError> {
    let Entry::Occupied(mut received) = entry(headers, X_FORWARDED_FOR)? else {
        return Ok(());
    };
    // A header without entries is treated like a missing one.
    if received.iter().flat_map(list_members).next().is_none() {
        return Ok(());
    }

    if let Some(line) = received.iter_mut().next_back() {
        let bytes = line.as_bytes();
        let start = memchr::memrchr(b',', bytes).map_or(0, |comma| comma + 1);

        if !is_usable_address(bytes[start..].trim_ascii()) {
            let space = if start == 0 { "" } else { " " };
            let placeholder = format!("{space}{PLACEHOLDER_ADDRESS}");
            *line = header_value([&bytes[..start], placeholder.as_bytes()].concat())?;
        }
    }
    Ok(())
}

/// Accepts `IP`, `IPv4:PORT` and `[IPv6]:PORT`, except for what nginx refuses: a zone, port 0, and
/// 255.255.255.255.
fn is_usable_address(entry: &[u8]) -> bool {
    let Ok(text) = str::from_utf8(entry) else {
        return false;
    };

    let with_port = || {
        let socket = text.parse::<SocketAddr>().ok()?;
        (socket.port() != 0 && !text.contains('%')).then_some(socket.ip())
    };
    let address = text.parse::<IpAddr>().ok().or_else(with_port);
    address.is_some_and(|address| address.to_canonical() != Ipv4Addr::BROADCAST)
}

/// Returns whether a client on the Internet can have `address`, according to IANA's registries of
/// special-purpose addresses (RFC 6890). `IpAddr::is_global` is not stable.
///
/// The ranges for documentation count as public, because they stand in for public clients in tests.
fn is_public(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => match address.octets() {
            // These are "this network", loopback and link-local addresses.
            [0 | 127, ..] | [169, 254, ..] => false,
            // These are private networks (RFC 1918) and carrier-grade NAT (RFC 6598).
            [10, ..] | [172, 16..=31, ..] | [192, 168, ..] | [100, 64..=127, ..] => false,
            // These are for protocols and benchmarks.
            [192, 0, 0, _] | [198, 18 | 19, ..] => false,
            // These are multicast and reserved addresses. Some clusters give the latter to pods.
            [224..=255, ..] => false,
            _ => true,
        },
        IpAddr::V6(address) => match address.segments() {
            // These are for benchmarks.
            [0x2001, 2, 0, ..] => false,
            // These are global unicast, and public IPv4 clients behind a translator (RFC 6052).
            [0x2000..=0x3fff, ..] | [0x64, 0xff9b, 0, 0, 0, 0, _, _] => true,
            // The rest includes loopback, link-local and unique local addresses.
            _ => false,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gets_placeholder(peer: &str) -> bool {
        Placeholder::for_untrusted(peer.parse().unwrap(), &HeaderMap::new()).is_some()
    }

    #[test]
    fn non_public_peer_gets_the_placeholder() {
        let peers = "0.0.0.1 127.0.0.6 169.254.1.2 10.0.0.7 172.16.0.1 172.31.255.255 \
                     192.168.1.1 100.64.0.0 100.127.255.255 192.0.0.2 \
                     198.18.0.1 198.19.255.255 240.0.0.1 \
                     fe80::1 fc00::1 fd12::1 fec0::1 2001:2::1 \
                     64:ff9b:1::1 ::ffff:127.0.0.6 ::ffff:10.0.0.7";

        for peer in peers.split_whitespace() {
            assert!(gets_placeholder(peer), "{peer}");
        }
    }

    #[test]
    fn public_peer_keeps_its_address() {
        let peers = "1.0.0.0 9.255.255.255 11.0.0.0 100.63.255.255 100.128.0.0 126.255.255.255 \
                     128.0.0.0 169.253.0.1 172.15.255.255 172.32.0.0 192.0.1.1 192.169.0.0 \
                     198.17.255.255 198.20.0.0 223.255.255.255 203.0.113.1 2001:db8::1 \
                     2001:db9::1 2002:b00::1 2a00::1 64:ff9b::11.0.0.1 ::ffff:11.0.0.1";

        for peer in peers.split_whitespace() {
            assert!(!gets_placeholder(peer), "{peer}");
        }
    }
}
