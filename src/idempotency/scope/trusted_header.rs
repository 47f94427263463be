//! Prevents clients from spoofing a header that `scope` lists as `trusted-header:NAME`. Only the peers in
//! `server.trusted_proxies` may set such a header.

use http::{HeaderMap, HeaderName};

use crate::idempotency::header_value::{filter_headers, is_same_name};

/// Returns `headers` without the identity headers that this peer may not set, or `None` if there are none to remove.
///
/// The headers in `names` are removed unless the peer is `trusted`. Aliases that differ only in `_` and `-` are always
/// removed: many servers treat them as the same header, and a trusted proxy may forward them from a client.
#[must_use]
pub fn strip_untrusted_headers(headers: &HeaderMap, names: &[HeaderName], trusted: bool) -> Option<HeaderMap> {
    let is_untrusted = |name: &HeaderName| {
        names.iter().any(|trusted_name| {
            is_same_name(name.as_str(), trusted_name.as_str()) && !(trusted && name == trusted_name)
        })
    };
    if names.is_empty() || !headers.keys().any(is_untrusted) {
        return None;
    }
    Some(filter_headers(headers, |name| !is_untrusted(name)))
}

#[cfg(test)]
mod tests;
