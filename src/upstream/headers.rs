//! Rewrites request and response headers for forwarding.
//!
//! Hop-by-hop headers are removed (RFC 9110 §7.6.1). Other headers keep their order and case, except that repeated
//! headers are grouped at the first occurrence. Values are handled as bytes and need not be UTF-8.
//!
//! To remove headers, these functions build a new `HeaderMap`, because `HeaderMap::remove` changes the order.

pub(super) mod forwarded;
pub(super) mod framing;
pub(super) mod presence;
pub(crate) mod record_id;
pub(super) mod trailers;

use std::{net::IpAddr, num::IntErrorKind, sync::Arc};

use http::{
    HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, Version,
    header::{self, GetAll},
    request, response,
};

pub use self::forwarded::is_forwarding;
use self::forwarded::{HeaderEdit, ViaPseudonym};
use super::{HeaderFlags, HostPolicy, Settings, Target};
use crate::idempotency::header_value::{is_same_name, trim_ows};

/// How a request reached the proxy.
#[derive(Clone, Copy, Debug)]
pub struct ClientHop<'a> {
    /// The peer address, or `None` on a Unix socket.
    pub peer: Option<IpAddr>,
    /// Whether the peer is in `server.trusted_proxies`, so that its forwarding headers are preserved.
    pub trusted: bool,
    /// `http` or `https`.
    pub scheme: &'static str,
    /// The authority from the request target, `:authority` or `Host`. Empty if the request has none (HTTP/1.0).
    pub authority: &'a str,
    /// The name of this proxy in `Via`.
    pub pseudonym: &'a ViaPseudonym,
    /// The HTTP version the client used.
    pub version: Version,
}

/// How a request is forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// The request has claimed its idempotency key, and its body is buffered. `Upgrade`, `Expect` and trailers are
    /// removed.
    Protected,
    /// Passed through with a streaming body.
    Streamed {
        /// Whether to forward `Upgrade`. An `h2c` upgrade is never forwarded.
        upgrade: bool,
    },
}

/// An error from [`rewrite_request`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RewriteError {
    /// The headers exceed the capacity of a `HeaderMap`.
    #[error("too many headers")]
    TooManyHeaders,
    /// The authority is not a valid header value.
    #[error("the request authority is not a valid Host header")]
    InvalidAuthority,
}

impl From<header::MaxSizeReached> for RewriteError {
    fn from(_: header::MaxSizeReached) -> Self {
        Self::TooManyHeaders
    }
}

/// The header names listed in `Connection`, in lower case. These headers are hop-by-hop and must not be forwarded.
///
/// [`rewrite_request`] stores them in the request extensions so that they are also removed from the trailers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NominatedHeaders {
    names: Vec<Box<[u8]>>,
    /// Additional names set by [`exclude_from_trailers`]. Hyphens and underscores compare equal.
    excluded_trailers: Arc<[HeaderName]>,
}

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

/// The flags for [`HOP_BY_HOP`], except `Transfer-Encoding`.
const HOP_BY_HOP_FLAGS: HeaderFlags =
    HeaderFlags::CONNECTION.union(HeaderFlags::HOP_BY_HOP).union(HeaderFlags::UPGRADE);

/// Headers that control message parsing and routing. Listing them in `Connection` does not remove them, and trailers
/// cannot contain them.
pub(super) const FRAMING: [&str; 3] = ["host", "content-length", "transfer-encoding"];

/// Rewrites a client's request head into an HTTP/1.1 head for the upstream.
///
/// - The target becomes origin-form with the same path and query bytes, or `*` for a server-wide `OPTIONS`.
/// - `Host` follows [`Settings::host`].
/// - Hop-by-hop headers and `Idempotency-Record-Id` are removed, and `Via` and the forwarding headers are added.
/// - `Max-Forwards` is decremented for `OPTIONS`.
///
/// Framing headers are left for [`super::Connection::send`] to set. Extensions are preserved because they record the
/// original header case. `flags` must cover every header in `parts`.
///
/// # Errors
/// Returns an error if there are too many headers or the authority is invalid.
pub fn rewrite_request(
    mut parts: request::Parts,
    flags: HeaderFlags,
    hop: &ClientHop<'_>,
    kind: RequestKind,
    settings: &Settings,
) -> Result<request::Parts, RewriteError> {
    if can_keep_request_headers(&parts, flags, hop, kind) {
        parts.headers.try_insert(header::HOST, host_header(hop, settings)?)?;
        return finish_request(parts, flags, true, hop, settings);
    }
    let received = std::mem::take(&mut parts.headers);
    let nominated = nominated(&received);
    let mut upgrade = upgrade_header(&received, hop, kind);
    let trailers = accepts_trailers(&received);
    let mut connection = connection_header(trailers, upgrade.is_some());
    let mut host = Some(host_header(hop, settings)?);
    let mut needs_via = true;

    let mut rewritten = HeaderMap::try_with_capacity(received.keys_len() + 8)?;
    if !received.contains_key(header::HOST)
        && let Some(host) = host.take()
    {
        rewritten.try_append(header::HOST, host)?;
    }
    for name in received.keys() {
        let values = received.get_all(name);
        let edit = match *name {
            header::HOST => host.take().into(),
            header::CONNECTION => connection.take().into(),
            header::TE => trailers.then(|| HeaderValue::from_static("trailers")).into(),
            header::UPGRADE => upgrade.take().into(),
            header::CONTENT_LENGTH | header::TRANSFER_ENCODING => HeaderEdit::Keep,
            header::EXPECT | header::TRAILER if kind == RequestKind::Protected => HeaderEdit::Drop,
            _ if is_hop_by_hop(name) || nominated.contains(name) || record_id::matches(name) => HeaderEdit::Drop,
            header::VIA => {
                needs_via = false;
                HeaderEdit::Set(join_values(&values, ", ", Some(hop.pseudonym.via(hop.version).as_bytes()))?)
            }
            header::COOKIE if hop.version == Version::HTTP_2 => HeaderEdit::Set(join_values(&values, "; ", None)?),
            header::MAX_FORWARDS if parts.method == Method::OPTIONS => {
                HeaderEdit::Set(decrement_max_forwards(&received[name]))
            }
            _ if is_forwarding(name) => forwarded::edit(name, &values, hop, settings.forwarded)?,
            _ => HeaderEdit::Keep,
        };
        match edit {
            HeaderEdit::Drop => {}
            HeaderEdit::Keep => {
                for value in values {
                    rewritten.try_append(name, trim_http2_value(value, hop)?)?;
                }
            }
            HeaderEdit::Set(value) => append_if_some(&mut rewritten, name, Some(value))?,
        }
    }
    append_if_some(&mut rewritten, &header::CONNECTION, connection.take())?;
    parts.headers = rewritten;
    if !nominated.names.is_empty() {
        parts.extensions.insert(nominated);
    }
    finish_request(parts, flags, needs_via, hop, settings)
}

/// Adds `Via` and any missing forwarding headers, and sets the target and version.
fn finish_request(
    mut parts: request::Parts,
    flags: HeaderFlags,
    needs_via: bool,
    hop: &ClientHop<'_>,
    settings: &Settings,
) -> Result<request::Parts, RewriteError> {
    if needs_via {
        append_if_some(&mut parts.headers, &header::VIA, Some(hop.pseudonym.via(hop.version).clone()))?;
    }
    forwarded::add_forwarding_headers(hop, settings.forwarded, |name, value| {
        let is_present = flags.has_any(HeaderFlags::FORWARDING) && parts.headers.contains_key(name);
        if is_present { Ok(()) } else { append_if_some(&mut parts.headers, name, Some(value)) }
    })?;
    parts.uri = request_target(&parts);
    parts.version = Version::HTTP_11;
    Ok(parts)
}

/// Returns whether no received header needs removing or merging, so the map need not be rebuilt. This is the common
/// case for direct clients.
fn can_keep_request_headers(
    parts: &request::Parts,
    flags: HeaderFlags,
    hop: &ClientHop<'_>,
    kind: RequestKind,
) -> bool {
    // Without a `Connection` header, only the standard hop-by-hop headers can need removing, and `flags` covers those.
    let mut needs_rewrite =
        HOP_BY_HOP_FLAGS.union(HeaderFlags::VIA).union(HeaderFlags::FORWARDING).union(HeaderFlags::RECORD_ID);
    if kind == RequestKind::Protected {
        needs_rewrite = needs_rewrite.union(HeaderFlags::EXPECT_OR_TRAILER);
    }
    if parts.method == Method::OPTIONS {
        needs_rewrite = needs_rewrite.union(HeaderFlags::MAX_FORWARDS);
    }
    hop.version != Version::HTTP_2 && flags.has_any(HeaderFlags::HOST) && !flags.has_any(needs_rewrite)
}

/// Rewrites an upstream response head for the client.
///
/// Removes hop-by-hop headers (except `Upgrade` on a 101) and a `Content-Length` overridden by `Transfer-Encoding` (RFC
/// 9112 §6.3). Preserves `Trailer`, the reason phrase and header case, and does not add `Via`. The version becomes
/// HTTP/1.1, because a truncated HTTP/1.0 response can appear complete.
#[must_use]
pub(super) fn rewrite_response(
    mut parts: response::Parts,
    flags: HeaderFlags,
    nominated: &NominatedHeaders,
) -> response::Parts {
    parts.version = Version::HTTP_11;
    // Most servers send `Connection` last, where removing it does not reorder the map.
    let ends_with_connection =
        flags.has_any(HeaderFlags::CONNECTION) && parts.headers.keys().last() == Some(&header::CONNECTION);
    if can_keep_response_headers(
        &parts.headers,
        if ends_with_connection { flags.without(HeaderFlags::CONNECTION) } else { flags },
        nominated,
    ) {
        if ends_with_connection {
            parts.headers.remove(header::CONNECTION);
        }
        return parts;
    }
    let received = std::mem::take(&mut parts.headers);
    let switching = parts.status == StatusCode::SWITCHING_PROTOCOLS;
    let chunked = received.contains_key(header::TRANSFER_ENCODING);
    let mut rewritten = HeaderMap::with_capacity(received.keys_len());
    for name in received.keys() {
        let values = received.get_all(name);
        match *name {
            header::CONNECTION if switching => {
                rewritten.append(name, HeaderValue::from_static("Upgrade"));
            }
            header::UPGRADE if switching => {
                values.iter().for_each(|value| {
                    rewritten.append(name, value.clone());
                });
            }
            header::CONTENT_LENGTH if chunked => {}
            header::CONTENT_LENGTH => {
                // hyper has already rejected conflicting lengths, so keep only the first.
                if let Some(length) = values.iter().flat_map(list_members).next()
                    && let Ok(length) = HeaderValue::from_bytes(length)
                {
                    rewritten.append(name, length);
                }
            }
            _ if is_hop_by_hop(name) || nominated.contains(name) => {}
            _ => values.iter().for_each(|value| {
                rewritten.append(name, value.clone());
            }),
        }
    }
    parts.headers = rewritten;
    parts
}

/// Returns whether the response has no hop-by-hop headers and at most one numeric `Content-Length`.
fn can_keep_response_headers(headers: &HeaderMap, flags: HeaderFlags, nominated: &NominatedHeaders) -> bool {
    if flags.has_any(HOP_BY_HOP_FLAGS.union(HeaderFlags::TRANSFER_ENCODING)) || !nominated.names.is_empty() {
        return false;
    }
    let mut lengths = headers.get_all(header::CONTENT_LENGTH).iter();
    let is_numeric = lengths.next().is_none_or(|length| length.as_bytes().iter().all(u8::is_ascii_digit));
    is_numeric && lengths.next().is_none()
}

/// Returns the names listed in `Connection`, other than `close` and the standard hop-by-hop and framing headers.
#[must_use]
pub fn nominated(headers: &HeaderMap) -> NominatedHeaders {
    let values = headers.get_all(header::CONNECTION);
    let mut names = Vec::new();
    for member in values.iter().flat_map(list_members) {
        let equals = |known: &str| member.eq_ignore_ascii_case(known.as_bytes());
        // Check the two most common values first.
        let known =
            equals("keep-alive") || equals("close") || HOP_BY_HOP.iter().chain(&FRAMING).any(|known| equals(known));
        if !known {
            names.push(member.to_ascii_lowercase().into_boxed_slice());
        }
    }
    NominatedHeaders { names, excluded_trailers: Arc::default() }
}

/// Marks `names`, and their spellings with underscores, for removal from the request's trailers. An upstream that
/// merges trailers into headers would otherwise trust values that the proxy never checked.
pub fn exclude_from_trailers(head: &mut request::Parts, names: &Arc<[HeaderName]>) {
    head.extensions.get_or_insert_default::<NominatedHeaders>().excluded_trailers = Arc::clone(names);
}

impl NominatedHeaders {
    pub(super) fn contains(&self, name: &HeaderName) -> bool {
        self.names.iter().any(|nominated| **nominated == *name.as_str().as_bytes())
    }

    pub(super) fn is_excluded_trailer(&self, name: &HeaderName) -> bool {
        self.excluded_trailers.iter().any(|excluded| is_same_name(excluded.as_str(), name.as_str()))
    }
}

/// Returns the trimmed, non-empty members of a comma-separated header value (RFC 9110 §5.6.1).
pub fn list_members(value: &HeaderValue) -> impl Iterator<Item = &[u8]> {
    value.as_bytes().split(|byte| *byte == b',').map(trim_ows).filter(|member| !member.is_empty())
}

/// Joins `values`, followed by `last`, into one header value.
pub(super) fn join_values(
    values: &GetAll<'_, HeaderValue>,
    separator: &str,
    last: Option<&[u8]>,
) -> Result<HeaderValue, RewriteError> {
    let lines: Vec<&[u8]> =
        values.iter().map(|value| trim_ows(value.as_bytes())).chain(last).filter(|line| !line.is_empty()).collect();
    header_value(lines.join(separator.as_bytes()))
}

/// Converts `bytes` to a header value. Any failure is reported as an invalid authority, because all other inputs have
/// already been validated.
pub(super) fn header_value(bytes: Vec<u8>) -> Result<HeaderValue, RewriteError> {
    HeaderValue::from_maybe_shared(bytes::Bytes::from(bytes)).map_err(|_invalid| RewriteError::InvalidAuthority)
}

pub(super) fn is_one_of(name: &HeaderName, names: &[&str]) -> bool {
    names.contains(&name.as_str())
}

pub(super) fn is_hop_by_hop(name: &HeaderName) -> bool {
    is_one_of(name, &HOP_BY_HOP)
}

fn append_if_some(headers: &mut HeaderMap, name: &HeaderName, value: Option<HeaderValue>) -> Result<(), RewriteError> {
    if let Some(value) = value {
        headers.try_append(name, value)?;
    }
    Ok(())
}

/// Trims surrounding whitespace, which can arrive over HTTP/2 but cannot be represented in HTTP/1.1.
fn trim_http2_value(value: &HeaderValue, hop: &ClientHop<'_>) -> Result<HeaderValue, RewriteError> {
    let padded = hop.version == Version::HTTP_2 && trim_ows(value.as_bytes()).len() != value.len();
    if padded { header_value(trim_ows(value.as_bytes()).to_vec()) } else { Ok(value.clone()) }
}

fn accepts_trailers(headers: &HeaderMap) -> bool {
    headers.get_all(header::TE).iter().flat_map(list_members).any(|coding| coding.eq_ignore_ascii_case(b"trailers"))
}

/// Returns the `Upgrade` value to forward, without `h2c`, or `None` if the request may not upgrade.
fn upgrade_header(headers: &HeaderMap, hop: &ClientHop<'_>, kind: RequestKind) -> Option<HeaderValue> {
    if kind != (RequestKind::Streamed { upgrade: true }) || hop.version != Version::HTTP_11 {
        return None;
    }
    let offered = headers.get_all(header::UPGRADE);
    let offered: Vec<&[u8]> =
        offered.iter().flat_map(list_members).filter(|protocol| !protocol.eq_ignore_ascii_case(b"h2c")).collect();
    if offered.is_empty() { None } else { HeaderValue::from_bytes(&offered.join(&b", "[..])).ok() }
}

fn connection_header(trailers: bool, upgrade: bool) -> Option<HeaderValue> {
    match (trailers, upgrade) {
        (false, false) => None,
        (true, false) => Some(HeaderValue::from_static("TE")),
        (false, true) => Some(HeaderValue::from_static("Upgrade")),
        (true, true) => Some(HeaderValue::from_static("TE, Upgrade")),
    }
}

fn host_header(hop: &ClientHop<'_>, settings: &Settings) -> Result<HeaderValue, RewriteError> {
    let authority = match settings.host {
        HostPolicy::Preserve if !hop.authority.is_empty() => hop.authority.to_owned(),
        HostPolicy::Preserve | HostPolicy::Upstream => settings.authority(),
    };
    header_value(authority.into_bytes())
}

impl Target {
    /// Returns `host[:port]` with a default port omitted, or `localhost` for a Unix socket.
    #[must_use]
    pub fn authority(&self) -> String {
        match self {
            Self::Tcp { host, port } => format_authority(host, *port, 80),
            Self::Tls { host, port } => format_authority(host, *port, 443),
            Self::Unix(_) => "localhost".to_owned(),
        }
    }
}

fn format_authority(host: &str, port: u16, default_port: u16) -> String {
    let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
    if port == default_port { host } else { format!("{host}:{port}") }
}

/// Returns the target in origin-form or asterisk-form (RFC 9112 §3.2), with the path and query unchanged.
fn request_target(parts: &request::Parts) -> Uri {
    match parts.uri.path_and_query() {
        Some(_) if is_server_wide_options(parts) => Uri::from_static("*"),
        Some(path) => Uri::from(path.clone()),
        // Authority-form targets are rejected by request validation.
        None => Uri::from_static("/"),
    }
}

/// Returns whether this is `OPTIONS http://host` with no path, which addresses the whole server (RFC 9112 §3.2.4).
///
/// The `http` crate parses a missing path as `/`, so `OPTIONS http://host/` also matches. CORS preflights are excluded
/// because they always address a resource.
fn is_server_wide_options(parts: &request::Parts) -> bool {
    parts.method == Method::OPTIONS
        && parts.version != Version::HTTP_2
        && parts.uri.scheme().is_some()
        && parts.uri.path_and_query().is_some_and(|path| path.as_str() == "/")
        && !parts.headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD)
}

/// Returns `Max-Forwards` for the next hop, capped at `u32::MAX` (RFC 9110 §7.6.2). A non-numeric value is unchanged.
fn decrement_max_forwards(value: &HeaderValue) -> HeaderValue {
    match value.to_str().unwrap_or_default().trim().parse::<u32>() {
        Ok(hops) => hops.saturating_sub(1).into(),
        Err(error) if *error.kind() == IntErrorKind::PosOverflow => u32::MAX.into(),
        Err(_) => value.clone(),
    }
}

#[cfg(test)]
mod tests;
