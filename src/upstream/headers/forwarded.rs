//! Builds the `Via`, `Forwarded` and `X-Forwarded-*` request headers.
//!
//! Forwarding headers from an untrusted peer are removed. Spellings with underscores are always removed, because some
//! servers treat them as the real headers.

use std::net::IpAddr;

use http::{
    HeaderName, HeaderValue, Version,
    header::{GetAll, InvalidHeaderValue},
};

use super::{ClientHop, RewriteError, header_value, join_values};
use crate::upstream::ForwardedStyle;

const FORWARDED: HeaderName = HeaderName::from_static("forwarded");
const FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// The name of this proxy in `Via` (RFC 9110 §7.6.3), with precomputed header values.
#[derive(Clone, Debug)]
pub struct ViaPseudonym {
    name: String,
    /// The `Via` values for requests received over HTTP/1.0, HTTP/1.1 and HTTP/2.
    values: [HeaderValue; 3],
}

impl ViaPseudonym {
    /// Precomputes the `Via` values that identify this proxy as `name`.
    ///
    /// # Errors
    /// Returns an error if `name` is not valid in a header value.
    pub fn new(name: &str) -> Result<Self, InvalidHeaderValue> {
        let line = |version: &str| HeaderValue::from_str(&[version, " ", name].concat());
        Ok(Self { name: name.to_owned(), values: [line("1.0")?, line("1.1")?, line("2.0")?] })
    }

    /// Returns the proxy's name, without the HTTP version that precedes it in `Via`.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.name
    }

    /// Returns this proxy's `Via` entry for a request received over `version`.
    pub(super) fn via(&self, version: Version) -> &HeaderValue {
        let [http10, http11, http2] = &self.values;
        match version {
            Version::HTTP_10 => http10,
            Version::HTTP_2 => http2,
            _ => http11,
        }
    }
}

/// The action to take on all values of a received header.
pub(super) enum HeaderEdit {
    Drop,
    Keep,
    /// Replace all of the header's values with this one.
    Set(HeaderValue),
}

impl From<Option<HeaderValue>> for HeaderEdit {
    fn from(line: Option<HeaderValue>) -> Self {
        line.map_or(Self::Drop, Self::Set)
    }
}

/// Returns whether `name` is `Forwarded`, `X-Forwarded*` or `X-Real-IP`, treating underscores as hyphens.
pub(super) fn is_forwarding(name: &HeaderName) -> bool {
    let has_prefix = |prefix: &str| {
        let name = name.as_str().as_bytes();
        name.len() >= prefix.len()
            && name
                .iter()
                .zip(prefix.as_bytes())
                .all(|(byte, expected)| byte == expected || (*byte == b'_' && *expected == b'-'))
    };
    has_prefix("x-forwarded")
        || (has_prefix("forwarded") && name.as_str().len() == "forwarded".len())
        || (has_prefix("x-real-ip") && name.as_str().len() == "x-real-ip".len())
}

/// Returns the edit for a received forwarding header. A trusted peer's values are preserved, and this hop is appended
/// to `X-Forwarded-For` or `Forwarded` according to `style`.
pub(super) fn edit(
    name: &HeaderName,
    values: &GetAll<'_, HeaderValue>,
    hop: &ClientHop<'_>,
    style: ForwardedStyle,
) -> Result<HeaderEdit, RewriteError> {
    if !hop.trusted || name.as_str().contains('_') {
        return Ok(HeaderEdit::Drop);
    }
    let own_entry = match style {
        ForwardedStyle::XForwarded | ForwardedStyle::Both if *name == FOR => hop.peer.map(format_ip),
        ForwardedStyle::Forwarded | ForwardedStyle::Both if *name == FORWARDED => Some(forwarded_element(hop)),
        ForwardedStyle::XForwarded | ForwardedStyle::Forwarded | ForwardedStyle::Both | ForwardedStyle::None => None,
    };
    match own_entry {
        Some(own_entry) => Ok(HeaderEdit::Set(join_values(values, ", ", Some(own_entry.as_bytes()))?)),
        None => Ok(HeaderEdit::Keep),
    }
}

/// Calls `insert` with each forwarding header that `style` requires. `host` is the request's `Host` value, which is
/// reused for `X-Forwarded-Host` when it matches, to save an allocation.
pub(super) fn add_forwarding_headers(
    hop: &ClientHop<'_>,
    style: ForwardedStyle,
    host: Option<HeaderValue>,
    mut insert: impl FnMut(&HeaderName, HeaderValue) -> Result<(), RewriteError>,
) -> Result<(), RewriteError> {
    if matches!(style, ForwardedStyle::XForwarded | ForwardedStyle::Both) {
        if let Some(peer) = hop.peer {
            insert(&FOR, header_value(format_ip(peer).into_bytes())?)?;
        }
        if !hop.authority.is_empty() {
            let host = host.filter(|host| host.as_bytes() == hop.authority.as_bytes());
            insert(&HOST, host.map_or_else(|| header_value(hop.authority.as_bytes().to_vec()), Ok)?)?;
        }
        insert(&PROTO, HeaderValue::from_static(hop.scheme))?;
    }
    if matches!(style, ForwardedStyle::Forwarded | ForwardedStyle::Both) {
        insert(&FORWARDED, header_value(forwarded_element(hop).into_bytes())?)?;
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
    let host =
        if hop.authority.is_empty() { String::new() } else { format!(";host={}", quote_if_needed(hop.authority)) };
    format!("for={client}{host};proto={}", hop.scheme)
}

fn format_ip(peer: IpAddr) -> String {
    match peer.to_canonical() {
        // Formatted by hand because this runs on every request and `Display` is ten times slower.
        IpAddr::V4(address) => {
            let digits = |octet: &u8| 1 + usize::from(*octet >= 10) + usize::from(*octet >= 100);
            // With the exact capacity, the conversion to `Bytes` needs no further allocation.
            let mut text = String::with_capacity(3 + address.octets().iter().map(digits).sum::<usize>());
            for octet in address.octets() {
                if !text.is_empty() {
                    text.push('.');
                }
                for (minimum, divisor) in [(100, 100), (10, 10), (0, 1)] {
                    if octet >= minimum {
                        text.push(char::from(b'0' + octet / divisor % 10));
                    }
                }
            }
            text
        }
        IpAddr::V6(address) => address.to_string(),
    }
}

/// Returns `value` unchanged if it is a token, and as a quoted string otherwise.
fn quote_if_needed(value: &str) -> String {
    let is_token = value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte));
    if is_token { value.to_owned() } else { format!("\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\"")) }
}
