//! Reads and joins the values of one header.
//!
//! A repeated header has several *lines*, and a comma-separated line has several *members*.

use bytes::Bytes;
use http::{
    HeaderMap, HeaderName, HeaderValue,
    header::{Entry, OccupiedEntry},
};
use oncegate_core::idempotency::message::request::trim_ows;

use super::RewriteError;

/// Returns the trimmed, non-empty members of a comma-separated header value (RFC 9110 §5.6.1).
pub(crate) fn list_members(value: &HeaderValue) -> impl Iterator<Item = &[u8]> {
    value
        .as_bytes()
        .split(|byte| *byte == b',')
        .map(trim_ows)
        .filter(|member| !member.is_empty())
}

/// Returns the [`list_members`] of all lines of the header `name`.
pub(crate) fn list(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &[u8]> {
    headers.get_all(name).into_iter().flat_map(list_members)
}

/// Returns the value of the header `name` if it has exactly one line.
pub(super) fn only_line(headers: &HeaderMap, name: HeaderName) -> Option<&[u8]> {
    let mut lines = headers.get_all(name).into_iter();
    let first = lines.next()?;
    match lines.next() {
        None => Some(first.as_bytes()),
        Some(_) => None,
    }
}

/// Returns the entry of the header `name`, to read and change it with one lookup.
pub(super) fn entry(
    headers: &mut HeaderMap,
    name: HeaderName,
) -> Result<Entry<'_, HeaderValue>, RewriteError> {
    // The name is valid, so this fails only if the map is full.
    headers
        .try_entry(name)
        .map_err(|_full| RewriteError::TooManyHeaders)
}

/// Joins the lines of `header`, followed by `last` unless that is empty, into one line.
pub(super) fn join_lines(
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
pub(super) fn header_value(bytes: Vec<u8>) -> Result<HeaderValue, RewriteError> {
    HeaderValue::from_maybe_shared(Bytes::from(bytes))
        .map_err(|_invalid| RewriteError::InvalidAuthority)
}
