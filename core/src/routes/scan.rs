//! Reads the body of a request whose key may be in it, in as few passes as possible.
//!
//! The key is needed first, and the fingerprint only if there is a key. For JSON, the pass that
//! normalizes the body also locates its members, so the fingerprint is computed in advance.

use std::{borrow::Cow, ptr};

use super::Route;
use crate::idempotency::{
    FieldSource, Fields, Fingerprint, IdempotencyKey, Message, RequestHead,
    identity::fingerprint::format_of, policy::BodyFormat,
};

/// What one pass over a request's body has found.
pub struct Scan<'a> {
    /// The fields of each route that the request can have.
    pub fields: Fields<'a>,
    /// The request's fingerprint on one route, if it was computed in advance.
    hashed: Option<(&'a Route, Fingerprint)>,
}

impl Route {
    /// Reads every field that the route uses, for a request that can have no other route.
    pub fn scan<'a>(&'a self, head: &RequestHead<'a>, body: &'a [u8]) -> Scan<'a> {
        Scan::new(Some(self), head, body, self.fields(body).collect())
    }
}

impl<'a> Scan<'a> {
    /// `needed` must include the fields of the `expected` route.
    pub(super) fn new(
        expected: Option<&'a Route>,
        head: &RequestHead<'a>,
        body: &'a [u8],
        needed: Vec<Cow<'a, FieldSource>>,
    ) -> Self {
        // The search for a `request-hash` key computes the fingerprint itself.
        if let Some(route) = expected
            && !route.policy.key.has_request_hash()
            && format_of(&route.policy.fingerprint, head.headers, body) == BodyFormat::Json
        {
            let rules = &route.policy.fingerprint;
            let (fingerprint, fields) = Fingerprint::compute_and_read(rules, head, body, needed);
            let hashed = Some((route, fingerprint));
            return Self { fields, hashed };
        }

        Self {
            fields: Fields::read(&Message::request(head, body), needed),
            hashed: None,
        }
    }

    /// Returns the fingerprint of the request, which `route` has admitted with `key`.
    pub fn fingerprint(
        &self,
        route: &Route,
        head: &RequestHead<'_>,
        key: &IdempotencyKey,
    ) -> Fingerprint {
        match (self.hashed, key.to_fingerprint()) {
            (Some((expected, fingerprint)), _) if ptr::eq(expected, route) => fingerprint,
            (_, Some(fingerprint)) => fingerprint,
            (_, None) => Fingerprint::from_fields(&route.policy.fingerprint, head, &self.fields),
        }
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, HeaderValue, Method, header};

    use super::*;
    use crate::{
        idempotency::{Admission, policy::KeySource},
        routes::samples::route,
    };

    fn route_with(sources: Vec<KeySource>, ignore: &str) -> Route {
        let mut route = route("hook", "/hook", &[Method::POST]);
        route.policy.key.sources = sources;
        route.policy.scope.sources.clear();
        route.policy.fingerprint.body = BodyFormat::Json;
        route.policy.fingerprint.ignore = vec![ignore.to_owned()];
        route
    }

    /// A stored record has the result of `Fingerprint::compute`, which a retry must match.
    #[test]
    fn scan_gives_the_same_key_and_fingerprint_as_separate_passes() {
        let json = HeaderValue::from_static("application/json");
        let head = RequestHead {
            method: &Method::POST,
            authority: "a",
            target: "/hook",
            headers: &HeaderMap::from_iter([(header::CONTENT_TYPE, json)]),
        };
        let id = KeySource::Field("json:/id".parse().unwrap());
        let routes = [
            route_with(vec![id.clone()], "/at"),
            route_with(vec![id.clone()], "/id"),
            route_with(vec![id, KeySource::RequestHash], "/at"),
            route_with(vec![KeySource::RequestHash], "/at"),
        ];
        let bodies = [
            r#"{"at": 1, "id": "k"}"#,
            r#"{"at": 1}"#,
            r#"{"id": "k", "id": "l"}"#,
            r#"{"id": "k", "a": 1, "a": 2}"#,
            "\u{FEFF}{\"id\": \"k\"}",
            r#"{"id": "k""#,
            "",
        ];

        let mut protected = 0;
        for (route, body) in routes
            .iter()
            .flat_map(|route| bodies.map(|body| (route, body)))
        {
            let bytes = body.as_bytes();
            let admission = route.admit(&head, Some(&route.read_fields(&head, bytes)));

            // The head may have selected another route than the body does.
            for expected in [route, &routes[0], &routes[1]] {
                let needed = route.fields(bytes).chain(expected.fields(bytes)).collect();
                let scan = Scan::new(Some(expected), &head, bytes, needed);
                assert_eq!(route.admit(&head, Some(&scan.fields)), admission, "{body}");

                if let Admission::Protect(key) = &admission {
                    let separate = Fingerprint::compute(&route.policy.fingerprint, &head, bytes);
                    assert_eq!(scan.fingerprint(route, &head, key), separate, "{body}");
                    protected += 1;
                }
            }
        }
        assert_eq!(protected, 3 * 14);
    }
}
