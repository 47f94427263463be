//! Finds the address of a client that may be behind trusted proxies.

use std::net::{IpAddr, SocketAddr};

use http::{HeaderMap, HeaderName};

const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// Returns the client's address. That is `peer`, the other end of the connection, unless `peer` is
/// a trusted proxy.
///
/// Each proxy appends its own peer to `X-Forwarded-For`, so the client is the rightmost entry that
/// is not a trusted proxy. Entries further left could be forged. If an entry is missing or invalid,
/// returns the proxy that should have added it.
pub(crate) fn find_address(
    peer: Option<IpAddr>,
    headers: &HeaderMap,
    is_trusted: impl Fn(Option<IpAddr>) -> bool,
) -> Option<IpAddr> {
    if !is_trusted(peer) {
        return peer;
    }

    let lines = headers.get_all(X_FORWARDED_FOR);
    let entries_from_right = lines
        .iter()
        .rev()
        .flat_map(|line| line.as_bytes().rsplit(|&byte| byte == b','));

    let mut client = peer;
    for entry in entries_from_right {
        let Some(address) = parse_entry(entry) else {
            break;
        };
        client = Some(address);
        if !is_trusted(client) {
            break;
        }
    }
    client
}

/// Parses one `X-Forwarded-For` entry.
fn parse_entry(entry: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(entry).ok()?.trim();
    if let Ok(address) = text.parse::<IpAddr>() {
        return Some(address.to_canonical());
    }

    // Some load balancers include the port.
    let with_port = text.parse::<SocketAddr>().ok()?;
    Some(with_port.ip().to_canonical())
}
