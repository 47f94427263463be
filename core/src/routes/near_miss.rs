//! Explains why a request for a route's path was given to another route. Such a request is a *near
//! miss* of the route whose path it has.

use super::{Route, RouteTable, path};
use crate::idempotency::RequestHead;

/// Why a route did not get a request for its path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NearMiss<'a> {
    /// The route does not list this method.
    Method(&'a str),
    /// The route's `host` does not match this host.
    Host(&'a str),
    /// A condition in the route's `when` did not hold.
    When,
    /// The route with this name is tried first.
    OtherRoute(&'a str),
}

impl RouteTable {
    /// Returns why `route` did not get a request for which `selected` was chosen. Returns `None` if
    /// the request has another path, or if `route` is the selected one.
    ///
    /// `canonical_path` is the [canonical](path::canonical) form of the request's path.
    pub fn near_miss<'a>(
        &'a self,
        route: &Route,
        selected: &'a Route,
        head: &RequestHead<'a>,
        canonical_path: &str,
    ) -> Option<NearMiss<'a>> {
        let matcher = &route.matcher;
        let has_path = if matcher.ignore_case {
            let folded = path::fold_case(canonical_path);
            matcher.path.matches(&folded, matcher.case())
        } else {
            matcher.path.matches(canonical_path, matcher.case())
        };
        if !has_path || route.index == selected.index {
            return None;
        }

        if !route.policy.has_method(head.method) {
            return Some(NearMiss::Method(head.method.as_str()));
        }

        let host = self.host_of(head.authority);
        if let Some(pattern) = &matcher.host
            && !pattern.matches(host)
        {
            return Some(NearMiss::Host(host));
        }

        // `route` has `when` and is tried before `selected`, so only a condition can have excluded
        // it.
        if route.is_conditional() && route.precedes(selected) {
            return Some(NearMiss::When);
        }
        Some(NearMiss::OtherRoute(&selected.name.0))
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, Method};

    use super::*;
    use crate::routes::{
        HostPattern,
        samples::{route, table},
    };

    const POST: &[Method] = &[Method::POST];

    /// Returns why the first route of `table` did not get `request`, such as `POST host /path`.
    fn miss_of_first_route(table: &RouteTable, request: &str) -> String {
        let words: Vec<&str> = request.split(' ').collect();
        let [method, authority, target] = words.try_into().unwrap();
        let head = RequestHead {
            method: &method.parse().unwrap(),
            authority,
            target,
            headers: &HeaderMap::new(),
        };

        // `admit` routes the request, here with an empty body.
        let selected = table.admit(&head, Some(b"")).route;
        let miss = table.near_miss(&table.routes[0], selected, &head, head.target);
        format!("{miss:?}")
    }

    #[test]
    fn first_requirement_that_fails_is_named() {
        let mut pay = route("pay", "/pay/{id}", POST);
        pay.matcher.host = Some(HostPattern::parse("api.example").unwrap());
        pay.matcher.when = vec!["query:op=pay".parse().unwrap()];
        let table = table(vec![pay, route("batch", "/pay/batch", POST)]);

        for (request, expected) in [
            ("PUT other.example /refund", "None"),
            ("POST api.example /PAY/1", "None"),
            ("PUT other.example /pay/1", r#"Some(Method("PUT"))"#),
            (
                "POST other.example:80 /pay/1",
                r#"Some(Host("other.example"))"#,
            ),
            // This request has no host, so it is routed by the sample table's own authority.
            ("POST  /pay/1", r#"Some(Host("own.example"))"#),
            ("POST api.example /pay/1", "Some(When)"),
            (
                "POST api.example /pay/batch",
                r#"Some(OtherRoute("batch"))"#,
            ),
        ] {
            assert_eq!(miss_of_first_route(&table, request), expected, "{request}");
        }
    }

    #[test]
    fn selected_route_has_no_near_miss() {
        let table = table(vec![route("pay", "/pay", POST)]);

        assert_eq!(miss_of_first_route(&table, "POST a /pay"), "None");
    }

    #[test]
    fn path_is_compared_as_in_routing() {
        let mut pay = route("pay", "/pay", POST);
        pay.matcher.ignore_case = true;
        let table = table(vec![pay]);

        let miss = miss_of_first_route(&table, "PUT a /PAY");
        assert_eq!(miss, r#"Some(Method("PUT"))"#);
    }
}
