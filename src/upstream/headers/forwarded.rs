//! Builds the `Via`, `Forwarded` and `X-Forwarded-*` request headers.
//!
//! Forwarding headers from an untrusted peer are removed. Spellings with underscores are always
//! removed, because some servers treat them as the real headers.

use std::net::IpAddr;

use http::{HeaderMap, HeaderName, HeaderValue, Version, header};
use oncegate_core::idempotency::message::request::is_same_name;

use super::{ClientHop, RewriteError, header_value, join_lines};
use crate::upstream::ForwardedStyle;

const FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// Returns whether `name` is `Forwarded`, `X-Forwarded*` or `X-Real-IP`, treating underscores as
/// hyphens.
pub(crate) fn is_forwarding(name: &HeaderName) -> bool {
    const PREFIX: &str = "x-forwarded";
    let name = name.as_str();
    name == "forwarded"
        || is_same_name(name, "x-real-ip")
        || name
            .get(..PREFIX.len())
            .is_some_and(|start| is_same_name(start, PREFIX))
}

/// Returns whether `name` is a forwarding header that the peer of `hop` may not set.
pub(super) fn is_spoofed(name: &HeaderName, hop: &ClientHop<'_>) -> bool {
    is_forwarding(name) && (!hop.trusted || name.as_str().contains('_'))
}

/// Adds this hop to `Via` (RFC 9110 §7.6.3), and to the forwarding headers that `style` requires.
/// The values that a trusted peer has sent are preserved.
pub(super) fn add_hop(
    headers: &mut HeaderMap,
    hop: &ClientHop<'_>,
    style: ForwardedStyle,
) -> Result<(), RewriteError> {
    let version = match hop.version {
        Version::HTTP_10 => "1.0 ",
        Version::HTTP_2 => "2.0 ",
        _ => "1.1 ",
    };
    join_lines(
        headers,
        header::VIA,
        ", ",
        &[version, hop.pseudonym].concat(),
    )?;
    if matches!(style, ForwardedStyle::XForwarded | ForwardedStyle::Both) {
        if let Some(peer) = hop.peer {
            join_lines(headers, FOR, ", ", &peer.to_canonical().to_string())?;
        }
        if !hop.authority.is_empty() && !headers.contains_key(HOST) {
            headers.try_insert(HOST, header_value(hop.authority.into())?)?;
        }
        if !headers.contains_key(PROTO) {
            headers.try_insert(PROTO, HeaderValue::from_static(hop.scheme))?;
        }
    }
    if matches!(style, ForwardedStyle::Forwarded | ForwardedStyle::Both) {
        join_lines(headers, header::FORWARDED, ", ", &forwarded_element(hop))?;
    }
    Ok(())
}

/// Returns the `Forwarded` element for this hop (RFC 7239 §4).
fn forwarded_element(hop: &ClientHop<'_>) -> String {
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

/// Returns `value` unchanged if it is a token, and as a quoted string otherwise.
fn quote_if_needed(value: &str) -> String {
    let is_token = value
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte));
    if is_token {
        value.to_owned()
    } else {
        format!("\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\""))
    }
}
