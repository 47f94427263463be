//! Prevents clients from spoofing a header that `scope` lists as `trusted-header:NAME`. Only the peers in
//! `server.trusted_proxies` may set such a header.

use http::{HeaderMap, HeaderName};

/// Returns `headers` without the identity headers that this peer may not set, or `None` if there are none to remove.
///
/// The headers in `names` are removed unless the peer is `trusted`. Aliases that differ only in `_` and `-` are always
/// removed: many servers treat them as the same header, and a trusted proxy may forward them from a client. The map is
/// rebuilt to preserve the order of the other headers.
#[must_use]
pub fn strip_untrusted_headers(headers: &HeaderMap, names: &[HeaderName], trusted: bool) -> Option<HeaderMap> {
    let is_untrusted = |name: &HeaderName| {
        names.iter().any(|trusted_name| is_alias(name, trusted_name) && !(trusted && name == trusted_name))
    };
    if names.is_empty() || !headers.keys().any(is_untrusted) {
        return None;
    }
    let mut filtered = HeaderMap::with_capacity(headers.keys_len());
    for (name, value) in headers.iter().filter(|(name, _)| !is_untrusted(name)) {
        // Cannot fail, because the new map is no larger than the original.
        let _ = filtered.try_append(name.clone(), value.clone());
    }
    Some(filtered)
}

/// Returns whether two names are equal when `_` is treated as `-`.
fn is_alias(one: &HeaderName, other: &HeaderName) -> bool {
    let folded = |byte: &u8| if *byte == b'_' { b'-' } else { *byte };
    one.as_str().len() == other.as_str().len()
        && one.as_str().as_bytes().iter().map(folded).eq(other.as_str().as_bytes().iter().map(folded))
}

#[cfg(test)]
mod tests;
