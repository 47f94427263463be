//! Builds the `Via`, `Forwarded` and `X-Forwarded-*` request headers.
//!
//! Forwarding headers from an untrusted peer are removed. Spellings with underscores are always
//! removed, because some servers treat them as the real headers.

use std::net::IpAddr;

use http::{
    HeaderMap, HeaderName, HeaderValue, Version,
    header::{self, Entry},
};
use oncegate_core::idempotency::message::request::is_same_name;

use super::{ClientHop, RewriteError, entry, header_value, join_lines};
use crate::upstream::ForwardedStyle;

const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// Returns whether `name` is `Forwarded`, `X-Forwarded*` or `X-Real-IP`, treating underscores as
/// hyphens.
pub(crate) fn is_forwarding(name: &HeaderName) -> bool {
    const PREFIX: &str = "x-forwarded";
    let name = name.as_str();
    let has_prefix = name
        .get(..PREFIX.len())
        .is_some_and(|start| is_same_name(start, PREFIX));
    has_prefix || name == "forwarded" || is_same_name(name, "x-real-ip")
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
    add_via(headers, hop)?;

    match style {
        ForwardedStyle::XForwarded => add_x_forwarded(headers, hop),
        ForwardedStyle::Forwarded => add_forwarded(headers, hop),
        ForwardedStyle::Both => {
            add_x_forwarded(headers, hop)?;
            add_forwarded(headers, hop)
        }
        ForwardedStyle::None => Ok(()),
    }
}

fn add_via(headers: &mut HeaderMap, hop: &ClientHop<'_>) -> Result<(), RewriteError> {
    let version = match hop.version {
        Version::HTTP_10 => "1.0 ",
        Version::HTTP_2 => "2.0 ",
        _ => "1.1 ",
    };
    let member = [version, hop.pseudonym].concat();
    append_member(headers, header::VIA, member)
}

fn add_x_forwarded(headers: &mut HeaderMap, hop: &ClientHop<'_>) -> Result<(), RewriteError> {
    if let Some(peer) = hop.peer {
        let address = peer.to_canonical().to_string();
        append_member(headers, X_FORWARDED_FOR, address)?;
    }

    // These two describe the original request, so the values of a trusted peer take precedence.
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

fn add_forwarded(headers: &mut HeaderMap, hop: &ClientHop<'_>) -> Result<(), RewriteError> {
    append_member(headers, header::FORWARDED, forwarded_element(hop))
}

/// Appends `member` to the comma-separated header `name`, which then has one line.
fn append_member(
    headers: &mut HeaderMap,
    name: HeaderName,
    member: String,
) -> Result<(), RewriteError> {
    match entry(headers, name)? {
        Entry::Occupied(received) => join_lines(received, ", ", &member),
        Entry::Vacant(absent) => {
            absent.try_insert(header_value(member.into_bytes())?)?;
            Ok(())
        }
    }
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
