//! Recognizes a redirect that only corrects a trailing slash, or moves a plain request to HTTPS.
//! Such a redirect releases the key, although other 301 responses are stored.

use http::{HeaderMap, StatusCode, header};

use super::transport::Transport;
use crate::idempotency::{
    Policy, RequestHead,
    message::request::{normalize_authority, single_header},
};

/// Returns whether a response releases the key because it is a 301 to the request's own URL, except
/// for a trailing slash or the scheme `https`. Such a response comes from a router or middleware,
/// such as Django's, before any handler has run.
///
/// A 302 never counts, because a handler sends it too: it saves `POST /orders` and redirects to the
/// list `/orders/`.
///
/// `transport` is what is known apart from `request`, whose headers are examined only after a 301.
pub(crate) fn is_router_redirect(
    policy: &Policy,
    request: &RequestHead<'_>,
    transport: Transport,
    status: StatusCode,
    headers: &HeaderMap,
) -> bool {
    // If the operator has classified 301, that choice takes precedence.
    if status != StatusCode::MOVED_PERMANENTLY || !policy.outcome.uses_default_for(status) {
        return false;
    }
    let Some(location) = single_location(headers) else {
        return false;
    };

    let requested = Url::new(request.authority, request.target);
    let redirected = Url::from_location(location, request.authority);

    // `https://api.test` has an empty path. That is the same URL as `/`, and so corrects nothing.
    let has_absolute_path = redirected.path.starts_with('/');

    // After a request over TLS, this is the unchanged URL, to which a handler may redirect when it
    // has saved a form.
    let moves_to_https = transport == Transport::Plain
        && Transport::of_request(request.headers, request.authority) == Transport::Plain
        && location.starts_with("https://")
        && redirected.path == requested.path;

    normalize_authority(redirected.authority) == normalize_authority(requested.authority)
        && redirected.query == requested.query
        && has_absolute_path
        && (moves_to_https || differ_by_trailing_slash(redirected.path, requested.path))
}

fn single_location(headers: &HeaderMap) -> Option<&str> {
    let location = single_header(headers, header::LOCATION).ok().flatten()?;
    location.to_str().ok()
}

fn differ_by_trailing_slash(one: &str, other: &str) -> bool {
    one.strip_suffix('/') == Some(other) || other.strip_suffix('/') == Some(one)
}

/// The parts of a URL that are compared. The scheme is not among them, because [`Transport`] is
/// all that is known of the request's own.
struct Url<'a> {
    authority: &'a str,
    path: &'a str,
    query: &'a str,
}

impl<'a> Url<'a> {
    fn new(authority: &'a str, target: &'a str) -> Self {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        Self {
            authority,
            path,
            query,
        }
    }

    /// Parses the value of a `Location` header. A relative one gets `request_authority`.
    fn from_location(location: &'a str, request_authority: &'a str) -> Self {
        for prefix in ["http://", "https://", "//"] {
            if let Some(rest) = location.strip_prefix(prefix) {
                let authority_end = rest.find('/').unwrap_or(rest.len());
                let (authority, target) = rest.split_at(authority_end);
                return Self::new(authority, target);
            }
        }

        Self::new(request_authority, location)
    }
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;
    use crate::idempotency::samples;

    fn releases(target: &str, transport: Transport, locations: &[&str]) -> bool {
        let request = RequestHead {
            method: &Method::POST,
            authority: "api.test",
            target,
            headers: &HeaderMap::new(),
        };
        let headers = locations
            .iter()
            .map(|location| (header::LOCATION, location.parse().unwrap()))
            .collect();

        let status = StatusCode::MOVED_PERMANENTLY;
        is_router_redirect(&samples::policy(), &request, transport, status, &headers)
    }

    #[test]
    fn only_the_trailing_slash_may_differ() {
        // Each row has the request's target, the response's `Location` headers, and whether the
        // redirect only corrects a trailing slash.
        for (target, locations, expected) in [
            ("/a", &["/a/"][..], true),
            ("/a/", &["/a"], true),
            ("/a?q", &["/a/?q"], true),
            ("/a", &["https://API.test/a/"], true),
            ("/a", &["//api.test/a/"], true),
            ("/a", &["/a"], false),
            ("/a", &["/b/"], false),
            ("/a/", &["/b"], false),
            ("/a?q", &["/a/"], false),
            ("/a", &["https://other.test/a/"], false),
            ("/", &["https://api.test"], false),
            ("/a", &["/a/", "/a/"], false),
            ("/a", &[], false),
        ] {
            for transport in [Transport::Plain, Transport::MaybeTls] {
                let found = releases(target, transport, locations);
                assert_eq!(found, expected, "{target} to {locations:?}");
            }
        }
    }

    #[test]
    fn only_a_plain_request_is_moved_to_https() {
        for (target, location, expected) in [
            ("/a", "https://api.test/a", true),
            ("/a?q", "https://API.test:443/a?q", true),
            ("/a", "http://api.test/a", false),
            ("/a", "//api.test/a", false),
            ("/a", "https://api.test/a/1", false),
            ("/a", "https://api.test/a?done", false),
            ("/a", "https://api.test/a#done", false),
            ("/a", "https://api.test:8443/a", false),
            ("/a", "https://other.test/a", false),
        ] {
            let found = releases(target, Transport::Plain, &[location]);
            assert_eq!(found, expected, "{target} to {location}");
            assert!(!releases(target, Transport::MaybeTls, &[location]));
        }
    }
}
