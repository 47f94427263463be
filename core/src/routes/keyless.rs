//! Routes for the clients of an endpoint that send no idempotency key.
//!
//! A *keyless route* has a condition such as `!header:Idempotency-Key`, and `request-hash` as its
//! only key source. Its `when` puts it ahead of the other routes for its path. Validation therefore
//! ensures that only one route is [behind it](RouteTable::routes_behind) for each method, and that
//! it takes no request which that route protects.

use http::Method;

use super::{Route, RouteTable};
use crate::idempotency::policy::{KeySource, condition::Test};

impl Route {
    /// Returns whether this is a keyless route: its `when` requires that a field is absent, and
    /// `request-hash` is its only key source.
    pub fn is_keyless(&self) -> bool {
        let mut when = self.matcher.when.iter();
        when.any(|condition| condition.test == Test::Absent)
            && self.policy.key.has_only_request_hash()
    }

    /// Returns the key sources of `other` that a request of this route may have.
    ///
    /// A source is ruled out if `when` requires that one of its fields is absent. `request-hash`
    /// has no fields, so it never is.
    pub fn possible_key_sources<'r>(&self, other: &'r Self) -> Vec<&'r KeySource> {
        let is_ruled_out = |source: &KeySource| {
            self.matcher.when.iter().any(|condition| {
                condition.test == Test::Absent && source.fields().contains(&condition.field)
            })
        };

        let sources = other.policy.key.sources.iter();
        sources.filter(|source| !is_ruled_out(source)).collect()
    }
}

impl RouteTable {
    /// Returns the routes that would get the requests of `route` with `method` if it were removed,
    /// in file order.
    ///
    /// Routes are compared in pairs, so a route is also listed if it takes several others together
    /// to hide it.
    pub fn routes_behind(&self, route: &Route, method: &Method) -> Vec<&Route> {
        let mut without_route = self.clone();
        without_route.routes.remove(route.index);

        // `[defaults]` also receives the methods that it does not list.
        let receives_method =
            |other: &Route| other.policy.has_method(method) || other.template().is_none();

        self.all()
            .filter(|other| {
                receives_method(other)
                    && route.precedes(other)
                    && route.matcher.overlaps(&other.matcher)
                    && without_route.may_select(other, method, route)
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routes::samples;

    /// Returns a route for POST, given its path and its conditions. `text` is also its name.
    fn route(text: &str) -> Route {
        let mut words = text.split(' ');
        let mut route = samples::route(text, words.next().unwrap(), &[Method::POST]);
        route.matcher.when = words.map(|word| word.parse().unwrap()).collect();
        route
    }

    #[test]
    fn routes_behind_are_those_that_no_earlier_route_hides() {
        const NEW: &str = "/a !query:key";

        for (routes, expected) in [
            (&[NEW][..], &["_defaults"][..]),
            (&["/a", "/{*rest}", NEW], &["/a"]),
            (&["/b", "/{*rest}", NEW], &["/{*rest}"]),
            (&["/a query:x", "/a", NEW], &["/a"]),
            (&[NEW, "/a query:x", "/a"], &["/a query:x", "/a"]),
            (&[NEW, "/a query:key", "/a"], &["/a"]),
            (&["/a !query:key !query:x", NEW], &["_defaults"]),
        ] {
            let table = samples::table(routes.iter().copied().map(route).collect());
            let new = table.all().find(|route| &*route.name.0 == NEW).unwrap();

            let behind = table.routes_behind(new, &Method::POST);

            let names: Vec<_> = behind.iter().map(|route| &*route.name.0).collect();
            assert_eq!(names, expected, "{routes:?}");
        }
    }
}
