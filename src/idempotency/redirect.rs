//! Recognizes the redirect with which a framework adds or removes a trailing slash, as Django's `APPEND_SLASH` does.

use http::{HeaderMap, StatusCode, header};

use super::{Policy, RequestHead, fingerprint::normalize_authority};

/// Returns whether a response releases the key because it is a 301 or 302 to the request's own URL, except for a
/// trailing slash. Such a response comes from the router, before any handler has run.
#[must_use]
pub fn is_slash_redirect(policy: &Policy, request: &RequestHead<'_>, status: StatusCode, headers: &HeaderMap) -> bool {
    if !policy.outcome.is_default_redirect(status) {
        return false;
    }
    let mut lines = headers.get_all(header::LOCATION).iter();
    let (Some(Ok(location)), None) = (lines.next().map(|line| line.to_str()), lines.next()) else { return false };
    // Behind a TLS terminator, the request's scheme is not known.
    let (authority, target) = match ["http://", "https://", "//"].iter().find_map(|start| location.strip_prefix(start))
    {
        Some(rest) => rest.split_at(rest.find('/').unwrap_or(rest.len())),
        None => (request.authority, location),
    };
    let [(old_path, old_query), (new_path, new_query)] =
        [request.target, target].map(|target| target.split_once('?').unwrap_or((target, "")));
    normalize_authority(authority) == normalize_authority(request.authority)
        && old_query == new_query
        && new_path.starts_with('/')
        && (new_path.strip_suffix('/') == Some(old_path) || old_path.strip_suffix('/') == Some(new_path))
}
