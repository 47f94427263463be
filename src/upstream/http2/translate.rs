//! Converts an HTTP/1.1 request head to HTTP/2 (RFC 9113 §8.3).

use http::{Uri, Version, header, request, uri::PathAndQuery};

/// Headers that HTTP/2 replaces or forbids (RFC 9113 §8.2.2). `TE: trailers` is allowed. hyper sets `Content-Length`
/// again from the body's size hint.
const HTTP1_HEADERS: [header::HeaderName; 5] =
    [header::HOST, header::CONNECTION, header::UPGRADE, header::TRANSFER_ENCODING, header::CONTENT_LENGTH];

/// Converts a head from [`crate::upstream::headers::rewrite_request`], moving `Host` to `:authority`.
///
/// # Errors
/// Returns an error if the authority and target do not form a valid URI.
pub(super) fn request(mut head: request::Parts, scheme: &str) -> Result<request::Parts, http::Error> {
    let authority = head.headers.get(header::HOST).cloned();
    let target = head.uri.path_and_query().cloned().unwrap_or_else(|| PathAndQuery::from_static("/"));
    head.uri = Uri::builder()
        .scheme(scheme)
        .authority(authority.as_ref().map_or(&b""[..], |host| host.as_bytes()))
        .path_and_query(target)
        .build()?;
    for name in HTTP1_HEADERS {
        head.headers.remove(name);
    }
    head.version = Version::HTTP_2;
    Ok(head)
}

#[cfg(test)]
mod tests;
