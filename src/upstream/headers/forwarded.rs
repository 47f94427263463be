//! Builds the `CDN-Loop`, `Forwarded` and `X-Forwarded-*` request headers.

use std::net::{IpAddr, Ipv4Addr};

use http::{
    HeaderMap, HeaderName, HeaderValue,
    header::{self, Entry},
};
use oncegate_core::idempotency::{PeerKind, message::request::forwarded_values};

use super::{ClientHop, RewriteError, entry, header_value, join_lines, list, list_members};
use crate::upstream::{HostPolicy, Settings};

pub(crate) const CDN_LOOP: &str = "cdn-loop";

pub(super) const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
pub(super) const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// This process's name in `CDN-Loop` (RFC 8586), by which it recognizes a request that has looped.
///
/// `Via` could do the same, but nginx does not compress its response to a request that has one.
#[derive(Debug)]
pub(crate) struct Pseudonym {
    name: String,
    member: HeaderValue,
}

impl Pseudonym {
    /// # Panics
    /// Panics if `name` contains control characters.
    pub(crate) fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            member: HeaderValue::try_from(name).expect("a pseudonym has no control characters"),
        }
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.name
    }
}

/// Adds this hop to `CDN-Loop`, and to the forwarding headers that [`Settings::forwarded`] requires.
/// The values that are still present are preserved.
pub(super) fn add_hop(
    headers: &mut HeaderMap,
    hop: &ClientHop<'_>,
    settings: &Settings,
) -> Result<(), RewriteError> {
    let cdn_loop = const { HeaderName::from_static(CDN_LOOP) };
    append_member(headers, cdn_loop, hop.pseudonym.member.clone())?;

    match hop.received.peer {
        PeerKind::Local => return add_lost_values(headers, hop, settings),
        PeerKind::Trusted | PeerKind::Untrusted => {}
    }

    if settings.forwarded.has_x_forwarded() {
        add_x_forwarded(headers, hop)?;
    }
    if settings.forwarded.has_forwarded() {
        add_forwarded(headers, hop)?;
    }
    Ok(())
}

/// Adds the host and the scheme of a local peer's request, if this proxy hides them from the
/// upstream and the peer has not sent them.
fn add_lost_values(
    headers: &mut HeaderMap,
    hop: &ClientHop<'_>,
    settings: &Settings,
) -> Result<(), RewriteError> {
    let loses_host = settings.host == HostPolicy::Upstream && !hop.authority.is_empty();
    let loses_scheme = hop.scheme == "https";

    for (is_lost, name, parameter, value) in [
        (loses_host, X_FORWARDED_HOST, "host", hop.authority),
        (loses_scheme, X_FORWARDED_PROTO, "proto", hop.scheme),
    ] {
        if !is_lost {
            continue;
        }

        // An upstream may read only one style, so a value in another must not keep ours from it.
        if settings.forwarded.has_x_forwarded() {
            if list(headers, name.clone()).next().is_some() {
                continue;
            }
            headers.try_insert(name, header_value(value.into())?)?;
        }
        if settings.forwarded.has_forwarded()
            && forwarded_values(headers, parameter).next().is_none()
        {
            add_to_last_element(headers, &format!("{parameter}={}", quote_if_needed(value)))?;
        }
    }
    Ok(())
}

/// Adds `pair` to `Forwarded`. A new element would make an upstream that counts its proxies read
/// the wrong one.
fn add_to_last_element(headers: &mut HeaderMap, pair: &str) -> Result<(), RewriteError> {
    let lines = headers.get_all(header::FORWARDED).iter();
    let lines = lines
        .map(HeaderValue::as_bytes)
        .filter(|line| !line.is_empty());

    let mut value = Vec::from_iter(lines).join(", ".as_bytes());
    if !value.is_empty() {
        value.push(b';');
    }
    value.extend(pair.as_bytes());

    headers.try_insert(header::FORWARDED, header_value(value)?)?;
    Ok(())
}

fn add_x_forwarded(headers: &mut HeaderMap, hop: &ClientHop<'_>) -> Result<(), RewriteError> {
    // These headers describe the original request, so existing values are kept. Only a trusted
    // peer's are still present here. If that peer were appended, an API that trusts one proxy would
    // take it for the client.
    if let Some(peer) = hop.peer {
        match entry(headers, X_FORWARDED_FOR)? {
            Entry::Vacant(absent) => {
                absent.try_insert(format_address(peer)?)?;
            }
            Entry::Occupied(mut received) => {
                if received.iter().flat_map(list_members).next().is_none() {
                    received.insert(format_address(peer)?);
                }
            }
        }
    }

    if !hop.authority.is_empty()
        && let Entry::Vacant(host) = entry(headers, X_FORWARDED_HOST)?
    {
        host.try_insert(header_value(hop.authority.into())?)?;
    }
    if let Entry::Vacant(proto) = entry(headers, X_FORWARDED_PROTO)? {
        proto.try_insert(HeaderValue::from_static(hop.scheme))?;
    }
    Ok(())
}

fn format_address(address: IpAddr) -> Result<HeaderValue, RewriteError> {
    match address.to_canonical() {
        IpAddr::V4(address) => format_ipv4(address),
        IpAddr::V6(address) => header_value(address.to_string().into()),
    }
}

/// Formats `address` in dotted decimal. `to_string` gives the same text, but would account for more
/// than 1% of the CPU instructions of a request.
fn format_ipv4(address: Ipv4Addr) -> Result<HeaderValue, RewriteError> {
    let mut text = [b'.'; "255.255.255.255".len()];
    let mut position = 0;
    for octet in address.octets() {
        for place in [100, 10, 1] {
            if octet >= place || place == 1 {
                text[position] = b'0' + octet / place % 10;
                position += 1;
            }
        }
        // This leaves a dot in place.
        position += 1;
    }

    // A vector with spare capacity would need a second allocation to become a header value.
    header_value(text[..position - 1].to_vec())
}

fn add_forwarded(headers: &mut HeaderMap, hop: &ClientHop<'_>) -> Result<(), RewriteError> {
    let element = header_value(forwarded_element(hop).into())?;
    append_member(headers, header::FORWARDED, element)
}

/// Appends `member` to the comma-separated header `name`, which then has one line.
fn append_member(
    headers: &mut HeaderMap,
    name: HeaderName,
    member: HeaderValue,
) -> Result<(), RewriteError> {
    match entry(headers, name)? {
        Entry::Occupied(received) => join_lines(received, ", ", member.as_bytes()),
        Entry::Vacant(absent) => {
            absent.try_insert(member)?;
            Ok(())
        }
    }
}

/// Returns the `Forwarded` element for this hop (RFC 7239 §4).
pub(super) fn forwarded_element(hop: &ClientHop<'_>) -> String {
    let client = match hop.peer.map(|peer| peer.to_canonical()) {
        Some(IpAddr::V4(address)) => address.to_string(),
        Some(IpAddr::V6(address)) => format!("\"[{address}]\""),
        None => "unknown".to_owned(),
    };
    let host = if hop.authority.is_empty() {
        String::new()
    } else {
        format!(";host={}", quote_if_needed(hop.authority))
    };
    format!("for={client}{host};proto={}", hop.scheme)
}

/// Returns `value` unchanged if it is a token, and otherwise as a quoted string (RFC 9110 §5.6).
fn quote_if_needed(value: &str) -> String {
    let is_token = value
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte));
    if is_token {
        return value.to_owned();
    }

    let escaped = value.replace('\\', "\\\\").replace('"', "\\\"");
    format!("\"{escaped}\"")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv4_address_is_formatted_as_by_the_standard_library() {
        for octet in 0..=u8::MAX {
            let address = Ipv4Addr::new(octet, 0, u8::MAX - octet, octet);
            assert_eq!(format_ipv4(address).unwrap(), address.to_string());
        }
    }
}
