//! Compares the analysis with the router, on examples and on small random tables.

use std::sync::Arc;

use http::{HeaderMap, HeaderValue, header};
use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};

use super::*;
use crate::{
    idempotency::{
        RequestHead,
        policy::{KeySource, Mode},
    },
    routes::{RouteTable, samples},
};

/// Returns the route that `text` describes and names: a path, and then any hosts, conditions and
/// other words below. It is for POST, unless it says otherwise.
fn route(text: &str) -> Route {
    let mut words = text.split_whitespace();
    let mut route = samples::route(text, words.next().unwrap(), &[Method::POST]);

    for word in words {
        match word {
            "PUT" => route.policy.methods = vec![Method::PUT],
            "+PUT" => route.policy.methods.push(Method::PUT),
            "any-case" => route.matcher.ignore_case = true,
            "shadow" => route.policy.mode = Mode::Shadow,
            "hash" => route.policy.key.sources = vec![KeySource::RequestHash],
            _ if word.contains(':') => route
                .matcher
                .when
                .push(word.parse::<Condition>().unwrap().into()),
            _ => route.matcher.host = Some(HostPattern::parse(word).unwrap().into()),
        }
    }
    route
}

fn table(routes: &[impl AsRef<str>]) -> RouteTable {
    samples::table(routes.iter().map(|text| route(text.as_ref())).collect())
}

fn named<'t>(table: &'t RouteTable, name: &str) -> &'t Route {
    table.all().find(|route| &*route.name.0 == name).unwrap()
}

fn names<'t>(routes: &[&'t Route]) -> Vec<&'t str> {
    routes.iter().map(|route| &*route.name.0).collect()
}

#[test]
fn routes_behind_are_those_that_no_earlier_route_hides() {
    const NEW: &str = "/a !query:key";
    const KEYLESS: &str = "/a !query:key hash";
    const ON_HOST: &str = "/a a.example !query:key hash";

    for (routes, expected) in [
        (&[NEW][..], &["_defaults"][..]),
        (&["/a", "/{*rest}", NEW], &["/a"]),
        (&["/b", "/{*rest}", NEW], &["/{*rest}"]),
        (&["/a query:x", "/a", NEW], &["/a"]),
        (&[NEW, "/a query:x", "/a"], &["/a query:x", "/a"]),
        (&[NEW, "/a query:key", "/a"], &["/a"]),
        (&["/a !query:key !query:x", NEW], &["_defaults"]),
        (&["/a", NEW, KEYLESS], &["/a", KEYLESS]),
        (&["/a", KEYLESS, NEW], &[]),
        (&["/a a.example", "/a", ON_HOST, NEW], &["/a"]),
    ] {
        let table = table(routes);

        let behind = Overlaps::new(table.all()).behind(named(&table, NEW), &Method::POST);

        assert_eq!(names(&behind), expected, "{routes:?}");
    }
}

#[test]
fn route_hides_another_from_a_changed_body_only_if_it_still_matches() {
    const PAY: &str = "/a json:/op=pay";

    for (routes, expected) in [
        (&[PAY, "/a"][..], &["/a"][..]),
        (&[PAY, "/a PUT"], &["_defaults"]),
        (&[PAY, "/a json:/op"], &["/a json:/op", "_defaults"]),
    ] {
        let table = table(routes);

        let behind = Overlaps::new(table.all()).behind_with_other_body(named(&table, PAY));

        assert_eq!(names(&behind), expected, "{routes:?}");
    }
}

#[test]
fn route_of_a_large_table_is_compared_only_with_itself_and_the_defaults() {
    for shape in [
        "/api/N/{id}",
        "/{tenant}/N",
        "/v1/{id}:verbN",
        "/v1/N-{id}",
        "/v1/id-{id}.N",
        "/pay N.example",
        "/pay *.N.example",
        "/rpc json:/op=N",
    ] {
        let routes = (0..1000).map(|number| shape.replace('N', &number.to_string()));
        let table = table(&routes.collect::<Vec<_>>());

        let index = Index::new(table.all());

        for route in &table.routes {
            let expected = [&*route.name.0, "_defaults"];
            assert_eq!(names(&index.may_overlap(&route.matcher)), expected);

            let both = [&route.matcher, &table.defaults.matcher];
            assert_eq!(names(&index.may_cover(both)), expected);
        }
    }
}

#[test]
fn literal_segments_are_not_compared_with_every_suffix() {
    let shapes = |number| [format!("/{{id}}:verb{number}"), format!("/noun{number}")];
    let table = table(&(0..500).flat_map(shapes).collect::<Vec<_>>());

    let index = Index::new(table.all());

    for route in &table.routes {
        let expected = [&*route.name.0, "_defaults"];
        assert_eq!(names(&index.may_overlap(&route.matcher)), expected);
    }
}

#[test]
fn routes_that_all_overlap_are_not_searched_for_one_that_hides_another() {
    for shape in ["/rpc json:/op~=(?i)N", "/rpc json:/N", "/rpc json:/N=1"] {
        let routes = (0..100).map(|number| shape.replace('N', &number.to_string()));
        let table = table(&routes.collect::<Vec<_>>());

        let index = Index::new(table.all());

        for route in &table.routes {
            let found = index.may_cover([&route.matcher; 2]);
            assert_eq!(names(&found), [&*route.name.0, "_defaults"]);
        }
    }
}

fn any_routes() -> impl Strategy<Value = Vec<String>> {
    let parts: [&[&str]; 8] = [
        &[
            "/a", "/a", "/a", "/A", "/{x}", "/a{x}", "/a/b", "/{x}/b", "/a/{*x}", "/{*x}", "/{x}b",
            "/{x}ab", "/A{x}b", "/ab{x}", "/aab",
        ],
        &["", "", "", "a.example", "*.example", "*.a.example"],
        &["", "", "", "PUT", "+PUT"],
        &["", "", "", "any-case"],
        &["", "shadow"],
        &["", "", "", "query:q", "query:q=1", "query:q=2", "!query:q"],
        &[
            "",
            "",
            "",
            "json:/op",
            "json:/op=1",
            "json:/op=2",
            "json:/op~=1|2",
            "json:/op~=[23]",
        ],
        &[
            "",
            "",
            "!header:idempotency-key",
            "!header:idempotency-key hash",
        ],
    ];
    let text = parts.map(select).prop_map(|words| words.join(" "));
    vec(text, 1..7)
}

const BODIES: &[&str] = &["{}", r#"{"op": "1"}"#, r#"{"op": "2"}"#, r#"{"op": 3}"#];

#[derive(Clone, Debug)]
struct Request {
    method: Method,
    host: &'static str,
    target: String,
    has_key: bool,
    body: &'static str,
}

fn any_requests() -> impl Strategy<Value = Vec<Request>> {
    let parts = (
        select(vec![Method::POST, Method::POST, Method::PUT]),
        select(vec!["a.example", "b.example", "b.a.example", "other"]),
        select(vec![
            "/a", "/a", "/A", "/ab", "/aab", "/abb", "/b", "/a/b", "/b/b",
        ]),
        select(vec!["", "?q=1", "?q=2"]),
        any::<bool>(),
        select(BODIES),
    );
    let request = parts.prop_map(|(method, host, path, query, has_key, body)| Request {
        method,
        host,
        target: format!("{path}{query}"),
        has_key,
        body,
    });
    vec(request, 32)
}

impl Request {
    /// Returns the route that the router selects.
    fn route_in<'t>(&self, table: &'t RouteTable) -> &'t Route {
        let mut headers = HeaderMap::new();
        let json = HeaderValue::from_static("application/json");
        headers.insert(header::CONTENT_TYPE, json);
        if self.has_key {
            headers.insert("idempotency-key", HeaderValue::from_static("k"));
        }
        let head = RequestHead {
            method: &self.method,
            authority: self.host,
            target: &self.target,
            headers: &headers,
        };

        let fields = table.scan(None, &head, self.body.as_bytes()).fields;
        table.admit(&head, Some(&fields)).route.as_ref()
    }
}

/// Returns a copy of `table` without some routes. The others keep their indices.
fn without(table: &RouteTable, is_removed: impl Fn(&Arc<Route>) -> bool) -> RouteTable {
    let mut smaller = table.clone();
    smaller.routes.retain(|route| !is_removed(route));
    smaller
}

fn indices(routes: &[&Route]) -> Vec<usize> {
    routes.iter().map(|route| route.index).collect()
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 512,
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn removing_a_route_moves_requests_only_to_those_behind_it(
        routes in any_routes(),
        requests in any_requests(),
    ) {
        let table = table(&routes);
        let overlaps = Overlaps::new(table.all());
        let without_keyless = without(&table, |route| route.is_keyless());

        for request in requests {
            let from = request.route_in(&table);
            if from.template().is_none() {
                continue;
            }
            let is_reachable = matches!(overlaps.reachability(from), Reachability::Reachable);
            prop_assert!(is_reachable, "{request:?}");

            let behind = indices(&overlaps.behind(from, &request.method));
            let smaller = without(&table, |route| route.index == from.index);
            let to = request.route_in(&smaller);
            prop_assert!(behind.contains(&to.index), "{request:?}");

            if to.policy.has_method(&request.method) {
                let ahead = indices(&overlaps.ahead_of(to));
                prop_assert!(ahead.contains(&from.index), "{request:?}");
            }
            if from.is_keyless() {
                let keyed = request.route_in(&without_keyless);
                prop_assert!(behind.contains(&keyed.index), "{request:?}");
            }
        }
    }

    #[test]
    fn another_body_moves_a_request_only_to_a_named_route_or_one_that_tests_the_field(
        routes in any_routes(),
        requests in any_requests(),
        body in select(BODIES),
    ) {
        let table = table(&routes);
        let overlaps = Overlaps::new(table.all());

        for request in requests {
            let from = request.route_in(&table);
            let to = Request { body, ..request.clone() }.route_in(&table);

            let tests_body = to.matcher.when.iter().any(|condition| condition.expanded().field.reads_body());
            if from.precedes(to) && to.policy.has_method(&request.method) && !tests_body {
                let behind = indices(&overlaps.behind_with_other_body(from));
                prop_assert!(behind.contains(&to.index), "{request:?} with {body}");
            }
        }
    }

    #[test]
    fn every_request_that_loses_its_protection_is_reported(
        old in any_routes(),
        new in any_routes(),
        requests in any_requests(),
    ) {
        let (old, new) = (table(&old), table(&new));

        let losses = new.lost_protection(&old);

        for request in requests {
            let (from, to) = (request.route_in(&old), request.route_in(&new));
            let has_key = request.has_key || from.policy.key.has_request_hash();
            if has_key && from.protects(&request.method) && !to.protects(&request.method) {
                let is_reported = losses.iter().any(|loss| {
                    (loss.from.index, loss.to.index) == (from.index, to.index)
                        && loss.methods.contains(&&request.method)
                });
                prop_assert!(is_reported, "{request:?}");
            }
        }
    }

    #[test]
    fn index_finds_every_route_that_covers_another(routes in any_routes()) {
        let table = table(&routes);
        let index = Index::new(table.all());

        for route in table.all() {
            let both = [&route.matcher; 2];
            let found = indices(&index.may_cover(both));
            for covering in table.all().filter(|other| other.matcher.covers(both)) {
                prop_assert!(found.contains(&covering.index));
            }
        }
    }

    /// The stored ID settings depend on this result.
    #[test]
    fn index_finds_the_same_routes_ahead_as_a_comparison_of_all_pairs(routes in any_routes()) {
        let table = table(&routes);
        let overlaps = Overlaps::new(table.all());

        for route in table.all() {
            let ahead = table.all().filter(|other| other.takes_requests_from(route));
            let expected: Vec<_> = ahead.collect();
            prop_assert_eq!(indices(&overlaps.ahead_of(route)), indices(&expected));
        }
    }
}
