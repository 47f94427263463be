//! Recognizes a redirect that only corrects a trailing slash. It releases the key although its
//! status is stored.

use http::{HeaderMap, StatusCode, header};

use crate::idempotency::{Policy, RequestHead, message::request::normalize_authority};

/// Returns whether a response releases the key because it is a 301 to the request's own URL, except
/// for a trailing slash. Such a response comes from a router, such as Django's, before any handler
/// has run.
///
/// A 302 never counts, because a handler sends it too: it saves `POST /orders` and redirects to the
/// list `/orders/`.
pub(crate) fn is_slash_redirect(
    policy: &Policy,
    request: &RequestHead<'_>,
    status: StatusCode,
    headers: &HeaderMap,
) -> bool {
    // This applies only to a 301 that the route's `outcome` does not classify itself.
    if !policy.outcome.is_default_redirect(status) {
        return false;
    }
    let mut lines = headers.get_all(header::LOCATION).iter();
    let (Some(Ok(location)), None) = (lines.next().map(|line| line.to_str()), lines.next()) else {
        return false;
    };
    // Ignore the scheme of an absolute URL: behind a TLS terminator, the request's own scheme is
    // not known.
    let (authority, target) = match ["http://", "https://", "//"]
        .iter()
        .find_map(|start| location.strip_prefix(start))
    {
        Some(rest) => rest.split_at(rest.find('/').unwrap_or(rest.len())),
        None => (request.authority, location),
    };
    let [(old_path, old_query), (new_path, new_query)] =
        [request.target, target].map(|target| target.split_once('?').unwrap_or((target, "")));
    normalize_authority(authority) == normalize_authority(request.authority)
        && old_query == new_query
        && new_path.starts_with('/')
        && (new_path.strip_suffix('/') == Some(old_path)
            || old_path.strip_suffix('/') == Some(new_path))
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;
    use crate::idempotency::samples;

    #[test]
    fn only_the_trailing_slash_may_differ() {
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
            let found = is_slash_redirect(
                &samples::policy(),
                &request,
                StatusCode::MOVED_PERMANENTLY,
                &headers,
            );
            assert_eq!(found, expected, "{target} to {locations:?}");
        }
    }
}
