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
use crate::{idempotency::request::is_same_name, upstream::ForwardedStyle};

const FORWARDED: HeaderName = HeaderName::from_static("forwarded");
const FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// The name of this proxy in `Via` (RFC 9110 §7.6.3), with precomputed header values.
#[derive(Clone, Debug)]
pub(crate) struct ViaPseudonym {
    name: String,
    /// The `Via` values for requests received over HTTP/1.0, HTTP/1.1 and HTTP/2.
    values: [HeaderValue; 3],
}

impl ViaPseudonym {
    /// Precomputes the `Via` values that identify this proxy as `name`.
    ///
    /// # Errors
    /// Returns an error if `name` is not valid in a header value.
    pub(crate) fn new(name: &str) -> Result<Self, InvalidHeaderValue> {
        let line = |version: &str| HeaderValue::from_str(&[version, " ", name].concat());
        Ok(Self { name: name.to_owned(), values: [line("1.0")?, line("1.1")?, line("2.0")?] })
    }

    /// Returns the proxy's name, without the HTTP version that precedes it in `Via`.
    pub(crate) fn as_str(&self) -> &str {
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
pub(crate) fn is_forwarding(name: &HeaderName) -> bool {
    const PREFIX: &str = "x-forwarded";
    let name = name.as_str();
    name == "forwarded"
        || is_same_name(name, "x-real-ip")
        || name.get(..PREFIX.len()).is_some_and(|start| is_same_name(start, PREFIX))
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

/// Calls `insert` with each forwarding header that `style` requires. `insert` must skip one that is already present.
pub(super) fn add_forwarding_headers(
    hop: &ClientHop<'_>,
    style: ForwardedStyle,
    mut insert: impl FnMut(&HeaderName, HeaderValue) -> Result<(), RewriteError>,
) -> Result<(), RewriteError> {
    if matches!(style, ForwardedStyle::XForwarded | ForwardedStyle::Both) {
        if let Some(peer) = hop.peer {
            insert(&FOR, header_value(format_ip(peer).into_bytes())?)?;
        }
        if !hop.authority.is_empty() {
            insert(&HOST, header_value(hop.authority.into())?)?;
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
    peer.to_canonical().to_string()
}

/// Returns `value` unchanged if it is a token, and as a quoted string otherwise.
fn quote_if_needed(value: &str) -> String {
    let is_token = value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte));
    if is_token { value.to_owned() } else { format!("\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\"")) }
}
