//! Rewrites request and response headers for forwarding.
//!
//! Hop-by-hop headers are removed (RFC 9110 §7.6.1): the standard ones, and those that `Connection`
//! *nominates* by listing their names. Other headers keep their order and case, except that
//! repeated headers are grouped at the first occurrence. Values are handled as bytes and need not
//! be UTF-8.
//!
//! Each lookup in a `HeaderMap` hashes the name, even if the header is absent. Most messages lack
//! headers such as `TE` and `Upgrade`, so the functions here find them in one loop over the names
//! that are present, instead of looking each one up.

pub(super) mod forwarded;
pub(super) mod framing;
mod placeholder;
pub(super) mod trailers;

use std::{borrow::Cow, mem, net::IpAddr, num::IntErrorKind};

use bytes::Bytes;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, Version,
    header::{self, Entry, OccupiedEntry},
    request, response,
};
pub(crate) use oncegate_core::idempotency::message::request::{list, list_members};
use oncegate_core::idempotency::{
    PeerKind, ReceivedRequest, RecordId,
    identity::received::{NominatedHeaders, RECORD_ID_HEADER, is_hop_by_hop},
    message::request::{remove_headers, single_header, trim_ows},
};

use self::trailers::TrailerFilter;
pub(crate) use self::{
    forwarded::{CDN_LOOP, Pseudonym},
    placeholder::{PLACEHOLDER_ADDRESS, Placeholder},
    trailers::exclude_from_trailers,
};
use super::{HostPolicy, Settings};

/// How a request reached the proxy.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientHop<'a> {
    /// The peer address, or `None` on a Unix socket.
    pub peer: Option<IpAddr>,
    /// Decides which headers are forwarded.
    pub received: &'a ReceivedRequest,
    pub scheme: &'static str,
    /// The authority from the request target, `:authority` or `Host`. Empty if the request has none
    /// (HTTP/1.0).
    pub authority: &'a str,
    pub pseudonym: &'a Pseudonym,
}

/// How a request is forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestKind {
    /// The request has claimed its idempotency key, and its body is buffered. `Upgrade`, `Expect`
    /// and trailers are removed.
    Protected,
    /// Passed through with a streaming body.
    Streamed {
        /// Whether to forward `Upgrade`. An `h2c` upgrade is never forwarded.
        upgrade: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RewriteError {
    #[error("too many headers")]
    TooManyHeaders,
    #[error("the request authority is not a valid Host header")]
    InvalidAuthority,
}

impl From<header::MaxSizeReached> for RewriteError {
    fn from(_: header::MaxSizeReached) -> Self {
        Self::TooManyHeaders
    }
}

/// The hop-by-hop headers that the proxy itself sends to the upstream, on the client's behalf.
#[derive(Default)]
struct OwnHopByHop {
    accepts_trailers: bool,
    upgrade: Option<HeaderValue>,
}

impl OwnHopByHop {
    /// Returns the value of `Connection`, which must list the other hop-by-hop headers.
    fn connection(&self) -> Option<&'static str> {
        match (self.accepts_trailers, &self.upgrade) {
            (false, None) => None,
            (true, None) => Some("TE"),
            (false, Some(_)) => Some("Upgrade"),
            (true, Some(_)) => Some("TE, Upgrade"),
        }
    }

    fn insert_into(self, headers: &mut HeaderMap) -> Result<(), RewriteError> {
        let Some(connection) = self.connection() else {
            return Ok(());
        };

        if self.accepts_trailers {
            headers.try_insert(header::TE, HeaderValue::from_static("trailers"))?;
        }
        if let Some(upgrade) = self.upgrade {
            headers.try_insert(header::UPGRADE, upgrade)?;
        }
        headers.try_insert(header::CONNECTION, HeaderValue::from_static(connection))?;
        Ok(())
    }
}

fn accepts_trailers(headers: &HeaderMap) -> bool {
    list(headers, header::TE).any(|coding| coding.eq_ignore_ascii_case(b"trailers"))
}

/// Returns the `Upgrade` value to forward, or `None` if the request may not upgrade. `h2c` is left
/// out, because the client could then send HTTP/2 requests that the proxy does not see.
fn upgrade_header(headers: &HeaderMap, version: Version, kind: RequestKind) -> Option<HeaderValue> {
    let is_allowed = match kind {
        RequestKind::Streamed { upgrade } => upgrade && version == Version::HTTP_11,
        RequestKind::Protected => false,
    };
    if !is_allowed {
        return None;
    }

    let offered: Vec<_> = list(headers, header::UPGRADE)
        .filter(|protocol| !protocol.eq_ignore_ascii_case(b"h2c"))
        .collect();
    if offered.is_empty() {
        return None;
    }
    let joined = offered.join(", ".as_bytes());
    HeaderValue::from_bytes(&joined).ok()
}

/// Rewrites a client's request head into an HTTP/1.1 head for the upstream.
///
/// - The target becomes origin-form with the same path and query bytes, or `*` for a server-wide
///   `OPTIONS`.
/// - `Host` follows [`Settings::host`].
/// - Headers that do not [reach the upstream](ReceivedRequest::reaches_upstream) are removed.
/// - `CDN-Loop` is added, and so are the forwarding headers of [`Settings::forwarded`].
/// - `Max-Forwards` is decremented for `OPTIONS`.
///
/// `Content-Length` and `Transfer-Encoding` are left for [`super::Connection::send`] to set.
/// Extensions are preserved because they record the original header case.
///
/// # Errors
/// Returns an error if there are too many headers or the authority is invalid.
pub(crate) fn rewrite_request(
    mut parts: request::Parts,
    hop: &ClientHop<'_>,
    kind: RequestKind,
    settings: &Settings,
) -> Result<request::Parts, RewriteError> {
    let headers = &mut parts.headers;

    let mut own = OwnHopByHop::default();
    for name in headers.keys() {
        match *name {
            header::TE => own.accepts_trailers = accepts_trailers(headers),
            header::UPGRADE => own.upgrade = upgrade_header(headers, parts.version, kind),
            _ => {}
        }
    }

    remove_headers(headers, |name| must_remove(name, &own, hop, kind));
    if parts.version == Version::HTTP_2 {
        convert_http2_values(headers)?;
    }

    set_host(headers, &host_for_upstream(hop, settings))?;
    own.insert_into(headers)?;
    if parts.method == Method::OPTIONS
        && let Some(received) = headers.get(header::MAX_FORWARDS)
    {
        let decremented = decrement_max_forwards(received);
        headers.try_insert(header::MAX_FORWARDS, decremented)?;
    }
    if hop.received.peer == PeerKind::Trusted && headers.contains_key(forwarded::X_FORWARDED_FOR) {
        placeholder::replace_unusable_address(headers)?;
    }
    forwarded::add_hop(headers, hop, settings)?;

    // The nominated names must also be removed from the trailers, which arrive after the body.
    if kind != RequestKind::Protected && !hop.received.nominated.is_empty() {
        let nominated = hop.received.nominated.clone();
        parts.extensions.insert(TrailerFilter::new(nominated));
    }
    // A target without an authority, such as `/orders?page=2`, is forwarded as it is.
    if parts.uri.authority().is_some() {
        parts.uri = request_target(&parts);
    }
    parts.version = Version::HTTP_11;
    Ok(parts)
}

/// Returns whether the client's header `name` is removed. A header that gets a new value later is
/// kept, so that it keeps its position.
fn must_remove(
    name: &HeaderName,
    own: &OwnHopByHop,
    hop: &ClientHop<'_>,
    kind: RequestKind,
) -> bool {
    match *name {
        // `set_host` replaces `Host`, and `Connection::send` sets the other two.
        header::HOST | header::CONTENT_LENGTH | header::TRANSFER_ENCODING => false,
        // `Connection`, `TE` and `Upgrade` stay only if `own` will replace their values.
        header::CONNECTION => own.connection().is_none(),
        header::TE => !own.accepts_trailers,
        header::UPGRADE => own.upgrade.is_none(),
        // The body of a protected request has already been read, and its trailers are dropped.
        header::EXPECT | header::TRAILER if kind == RequestKind::Protected => true,
        _ => !hop.received.reaches_upstream(name),
    }
}

/// Trims the whitespace around values, and joins `Cookie` lines (RFC 9113 §8.2.3). HTTP/1.1 allows
/// neither such whitespace nor several `Cookie` lines.
fn convert_http2_values(headers: &mut HeaderMap) -> Result<(), RewriteError> {
    for value in headers.values_mut() {
        let trimmed = trim_ows(value.as_bytes());
        if trimmed.len() != value.len() {
            *value = header_value(trimmed.to_vec())?;
        }
    }

    if let Entry::Occupied(cookie) = entry(headers, header::COOKIE)? {
        join_lines(cookie, "; ", b"")?;
    }
    Ok(())
}

fn host_for_upstream<'a>(hop: &ClientHop<'a>, settings: &Settings) -> Cow<'a, str> {
    match settings.host {
        HostPolicy::Preserve if !hop.authority.is_empty() => Cow::Borrowed(hop.authority),
        HostPolicy::Preserve | HostPolicy::Upstream => Cow::Owned(settings.authority()),
    }
}

/// Replaces `Host`, or adds it as the first header (RFC 9110 §7.2).
fn set_host(headers: &mut HeaderMap, authority: &str) -> Result<(), RewriteError> {
    if let Ok(Some(host)) = single_header(headers, header::HOST)
        && host == authority
    {
        return Ok(());
    }

    let host = header_value(authority.into())?;
    if headers.contains_key(header::HOST) {
        headers.try_insert(header::HOST, host)?;
        return Ok(());
    }

    // A `HeaderMap` adds new names at the end, so it has to be rebuilt.
    let others = mem::take(headers);
    headers.try_insert(header::HOST, host)?;
    for (name, value) in &others {
        headers.try_append(name, value.clone())?;
    }
    Ok(())
}

/// Returns `Max-Forwards` for the next hop, capped at `u32::MAX` (RFC 9110 §7.6.2). A non-numeric
/// value is unchanged.
fn decrement_max_forwards(value: &HeaderValue) -> HeaderValue {
    let text = value.to_str().unwrap_or_default();
    match text.trim().parse::<u32>() {
        Ok(hops) => hops.saturating_sub(1).into(),
        Err(error) if *error.kind() == IntErrorKind::PosOverflow => u32::MAX.into(),
        Err(_) => value.clone(),
    }
}

/// Returns the target in origin-form or asterisk-form (RFC 9112 §3.2), with the path and query
/// unchanged.
fn request_target(parts: &request::Parts) -> Uri {
    match parts.uri.path_and_query() {
        Some(_) if is_server_wide_options(parts) => Uri::from_static("*"),
        Some(path) => Uri::from(path.clone()),
        // Authority-form targets are rejected by request validation.
        None => Uri::from_static("/"),
    }
}

/// Returns whether this is `OPTIONS http://host` with no path, which addresses the whole server
/// (RFC 9112 §3.2.4).
///
/// The `http` crate parses a missing path as `/`, so `OPTIONS http://host/` also matches. CORS
/// preflights are excluded because they always address a resource.
fn is_server_wide_options(parts: &request::Parts) -> bool {
    if parts.method != Method::OPTIONS || parts.version == Version::HTTP_2 {
        return false;
    }

    let is_absolute_form = parts.uri.scheme().is_some();
    let is_root = parts
        .uri
        .path_and_query()
        .is_some_and(|path| path.as_str() == "/");
    is_absolute_form
        && is_root
        && !parts
            .headers
            .contains_key(header::ACCESS_CONTROL_REQUEST_METHOD)
}

/// Adds `Idempotency-Record-Id` to a rewritten request. Returns `None` if `headers` is full.
#[must_use]
pub(crate) fn insert_record_id(headers: &mut HeaderMap, id: &RecordId) -> Option<()> {
    let name = const { HeaderName::from_static(RECORD_ID_HEADER) };
    let value = HeaderValue::try_from(hex::encode(id.0)).ok()?;
    headers.try_insert(name, value).ok()?;
    Some(())
}

/// Rewrites an upstream response head for the client. Returns the filter for its trailers.
///
/// - Hop-by-hop headers are removed, except that a 101 keeps `Upgrade` and `Connection: Upgrade`.
/// - A `Content-Length` that `Transfer-Encoding` overrides is removed (RFC 9112 §6.3).
/// - `Trailer`, the reason phrase and header case are preserved.
/// - The version becomes HTTP/1.1, because a truncated HTTP/1.0 response can appear complete.
#[must_use]
pub(super) fn rewrite_response(head: &mut response::Parts) -> TrailerFilter {
    let is_switching = head.status == StatusCode::SWITCHING_PROTOCOLS;
    let headers = &mut head.headers;

    let mut nominated = NominatedHeaders::default();
    let mut has_transfer_encoding = false;
    for name in headers.keys() {
        match *name {
            header::CONNECTION => nominated = NominatedHeaders::listed_in(headers),
            header::TRANSFER_ENCODING => has_transfer_encoding = true,
            _ => {}
        }
    }

    remove_headers(headers, |name| match *name {
        header::CONNECTION | header::UPGRADE => !is_switching,
        header::CONTENT_LENGTH => has_transfer_encoding,
        _ => is_hop_by_hop(name) || nominated.contains(name),
    });
    keep_first_content_length(headers);
    if is_switching && headers.contains_key(header::CONNECTION) {
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    }

    head.version = Version::HTTP_11;
    TrailerFilter::new(nominated)
}

/// Reduces a repeated `Content-Length`, such as `5, 5`, to its first value, and removes an empty
/// one. The values are all equal, because hyper has already rejected conflicting lengths.
fn keep_first_content_length(headers: &mut HeaderMap) {
    // The usual case, a single number, needs no change.
    let is_number = |line: &[u8]| !line.is_empty() && line.iter().all(u8::is_ascii_digit);
    if let Ok(Some(line)) = single_header(headers, header::CONTENT_LENGTH)
        && is_number(line.as_bytes())
    {
        return;
    }

    let first = list(headers, header::CONTENT_LENGTH).next();
    if let Some(Ok(length)) = first.map(HeaderValue::from_bytes) {
        headers.insert(header::CONTENT_LENGTH, length);
    } else {
        remove_headers(headers, |name| name == header::CONTENT_LENGTH);
    }
}

#[cfg(test)]
mod tests;

/// Returns the members of a comma-separated header, like [`list`] but for `stored` headers.
pub(crate) fn stored_list(
    stored: &[(HeaderName, HeaderValue)],
    wanted: HeaderName,
) -> impl Iterator<Item = &[u8]> {
    stored
        .iter()
        .filter(move |(name, _)| *name == wanted)
        .flat_map(|(_, value)| list_members(value))
}

/// Returns the entry of the header `name`, to read and change it with one lookup.
fn entry(
    headers: &mut HeaderMap,
    name: HeaderName,
) -> Result<Entry<'_, HeaderValue>, RewriteError> {
    // The name is valid, so this fails only if the map is full.
    headers
        .try_entry(name)
        .map_err(|_full| RewriteError::TooManyHeaders)
}

/// Joins the lines of `header`, followed by `last` unless that is empty, into one line.
fn join_lines(
    mut header: OccupiedEntry<'_, HeaderValue>,
    separator: &str,
    last: &[u8],
) -> Result<(), RewriteError> {
    let mut lines: Vec<&[u8]> = header
        .iter()
        .map(|line| trim_ows(line.as_bytes()))
        .collect();
    lines.push(last);
    lines.retain(|line| !line.is_empty());

    let joined = header_value(lines.join(separator.as_bytes()))?;
    header.insert(joined);
    Ok(())
}

/// Converts `bytes` to a header value. Any failure is reported as an invalid authority, because the
/// request's authority is the only input that may not be a valid header value.
fn header_value(bytes: Vec<u8>) -> Result<HeaderValue, RewriteError> {
    HeaderValue::from_maybe_shared(Bytes::from(bytes))
        .map_err(|_invalid| RewriteError::InvalidAuthority)
}
