//! Tests of route selection.

use http::{HeaderMap, HeaderName, HeaderValue};

use super::{
    id_settings::IdSettings,
    samples::{route, table},
    *,
};
use crate::idempotency::HashKey;

impl Route {
    fn host(mut self, host: &str) -> Self {
        self.matcher.host = Some(HostPattern::parse(host).unwrap());
        self
    }

    fn ignore_case(mut self) -> Self {
        self.matcher.ignore_case = true;
        self
    }

    fn required(mut self) -> Self {
        self.policy.key.required = true;
        self
    }
}

impl RouteTable {
    /// Returns the first route that is tried for a request.
    pub(super) fn find(&self, method: &Method, authority: &str, path: &str) -> &Route {
        self.candidates(method, authority, path)[0]
    }
}

fn route_name(table: &RouteTable, method: &Method, host: &str, path: &str) -> String {
    table.find(method, host, path).name.to_string()
}

const POST: &[Method] = &[Method::POST];

#[test]
fn most_specific_template_wins() {
    let routes = || {
        vec![
            route("rest", "/payments/{*rest}", POST),
            route("any", "/payments/{id}", POST),
            route("text", "/payments/refunds", POST),
        ]
    };
    let mut reversed = routes();
    reversed.reverse();
    for table in [table(routes()), table(reversed)] {
        assert_eq!(
            route_name(&table, &Method::POST, "a", "/payments/refunds"),
            "text"
        );
        assert_eq!(
            route_name(&table, &Method::POST, "a", "/payments/42"),
            "any"
        );
        assert_eq!(
            route_name(&table, &Method::POST, "a", "/payments/42/lines"),
            "rest"
        );
        assert_eq!(route_name(&table, &Method::POST, "a", "/payments"), "rest");
        assert_eq!(
            route_name(&table, &Method::POST, "a", "/payment"),
            "_defaults"
        );
    }
}

#[test]
fn file_order_breaks_ties() {
    let table = table(vec![
        route("first", "/a/{x}", POST).host("*.example.com"),
        route("second", "/a/{y}", POST).host("api.example.com"),
        route("third", "/a/{z}", POST),
    ]);
    assert_eq!(
        route_name(&table, &Method::POST, "api.example.com", "/a/1"),
        "first"
    );
    assert_eq!(
        route_name(&table, &Method::POST, "example.org", "/a/1"),
        "third"
    );
}

#[test]
fn unlisted_method_does_not_match() {
    let table = table(vec![
        route("post", "/payments/{id}", POST),
        route("put", "/payments/{*rest}", &[Method::PUT]),
    ]);
    assert_eq!(route_name(&table, &Method::PUT, "a", "/payments/1"), "put");
    assert_eq!(
        route_name(&table, &Method::POST, "a", "/payments/1"),
        "post"
    );
    assert_eq!(
        route_name(&table, &Method::DELETE, "a", "/payments/1"),
        "_defaults"
    );
}

#[test]
fn equivalent_path_spellings_match_same_route() {
    let table = table(vec![route("pay", "/api/payments", POST).required()]);
    for path in [
        "/api//payments",
        "/api/%70ayments",
        "/api/payments/",
        "/api;x/payments;y",
        "/api%2Fpayments",
        "/z/../api/./payments",
        "/api/payments?x",
    ] {
        assert_eq!(
            route_name(&table, &Method::POST, "a", path),
            "pay",
            "{path}"
        );
    }
    for path in [
        "/API/payments",
        "/api/payments.json",
        "/api/payments%20",
        "/api/%2570ayments",
    ] {
        assert_eq!(
            route_name(&table, &Method::POST, "a", path),
            "_defaults",
            "{path}"
        );
    }
}

#[test]
fn encoded_slash_cannot_bypass_required_key() {
    let mut off = route("off", "/off/{id}/x", POST).required();
    off.policy.mode = Mode::Off;
    let table = table(vec![
        route("transfer", "/acc/{id}/transfers", POST).required(),
        route("loose", "/Loose/{id}/x", POST)
            .required()
            .ignore_case(),
        route("files", "/files/{*rest}", POST),
        route("file", "/files/{name}", POST).required(),
        route("free", "/free/{id}/x", POST),
        off,
    ]);
    for (path, name) in [
        ("/acc/1/transfers", "transfer"),
        ("/acc/1%2fx/transfers", "transfer"),
        ("/acc/1%2Fx/transfers/", "transfer"),
        ("/acc/%2f/transfers", "transfer"),
        ("/acc%2f1/transfers", "transfer"),
        ("/acc/1%2f../transfers", "transfer"),
        ("/acc/1%252fx/transfers", "transfer"),
        ("/loose/1%2fx/X", "loose"),
        // If the two interpretations select different routes, the one that requires a key wins.
        ("/files/a/b", "files"),
        ("/files/a%2fb", "file"),
        // If neither requires a key, the canonical path decides.
        ("/free/1%2fx/x", "_defaults"),
        ("/off/1%2fx/x", "_defaults"),
        ("/acc/1/x/transfers", "_defaults"),
    ] {
        assert_eq!(route_name(&table, &Method::POST, "a", path), name, "{path}");
        assert_eq!(
            override_bypasses_key(&table, path, &Method::POST),
            ["transfer", "loose", "file"].contains(&name),
            "{path}"
        );
    }
    assert_eq!(
        route_name(&table, &Method::PUT, "a", "/acc/1%2fx/transfers"),
        "_defaults"
    );
    assert!(!override_bypasses_key(
        &table,
        "/acc/1%2fx/transfers",
        &Method::PUT
    ));
}

#[test]
fn key_required_does_not_change_route_of_keyed_request() {
    let key = HeaderMap::from_iter([(
        HeaderName::from_static("idempotency-key"),
        HeaderValue::from_static("k1"),
    )]);
    for required in [false, true] {
        let mut order = route("order", "/orders/{id}", POST);
        order.policy.key.required = required;
        let table = table(vec![order]);
        let admitted = |headers| {
            table.admit(
                &RequestHead {
                    method: &Method::POST,
                    authority: "a",
                    target: "/orders/2024%2f113",
                    headers,
                },
                None,
            )
        };
        let Routed {
            route, admission, ..
        } = admitted(&key);
        assert!(matches!(admission, Admission::Protect(_)));
        assert_eq!(&*route.name.0, "_defaults");
        let is_rejected = matches!(admitted(&HeaderMap::new()).admission, Admission::Reject(_));
        assert_eq!(is_rejected, required, "without a key");
    }
}

#[test]
fn encoded_slash_cannot_bypass_defaults_requiring_key() {
    let mut table = table(vec![route("hooks", "/hooks/{*rest}", POST)]);
    table.defaults = Arc::new(route("_defaults", "/", POST).required());
    assert_eq!(route_name(&table, &Method::POST, "a", "/hooks/1"), "hooks");
    assert_eq!(
        route_name(&table, &Method::POST, "a", "/hooks/1%2f2"),
        "hooks"
    );
    assert_eq!(
        route_name(&table, &Method::POST, "a", "/hooks%2f1"),
        "_defaults"
    );
}

#[test]
fn ignore_case_is_per_route() {
    let table = table(vec![
        route("exact", "/pay", POST),
        route("loose", "/PAY", POST).ignore_case(),
    ]);
    assert_eq!(route_name(&table, &Method::POST, "a", "/pay"), "exact");
    assert_eq!(route_name(&table, &Method::POST, "a", "/Pay"), "loose");
}

#[test]
fn host_must_match() {
    let table = table(vec![route("api", "/pay", POST).host("api.example.com")]);
    assert_eq!(
        route_name(&table, &Method::POST, "API.example.com:8080", "/pay"),
        "api"
    );
    assert_eq!(
        route_name(&table, &Method::POST, "example.com", "/pay"),
        "_defaults"
    );
    assert_eq!(route_name(&table, &Method::POST, "", "/pay"), "_defaults");
    let own = self::table(vec![route("own", "/pay", POST).host("own.example")]);
    assert_eq!(
        route_name(&own, &Method::POST, "", "/pay"),
        "own",
        "a request without a host uses the upstream's authority"
    );
}

#[test]
fn asterisk_form_uses_defaults() {
    let table = table(vec![route("all", "/{*rest}", &[Method::OPTIONS])]);
    assert_eq!(route_name(&table, &Method::OPTIONS, "a", "*"), "_defaults");
    assert_eq!(route_name(&table, &Method::OPTIONS, "a", "/"), "all");
}

/// Checks a `GET` request whose method is overridden to `overridden`.
fn override_bypasses_key(table: &RouteTable, path: &str, overridden: &Method) -> bool {
    table.override_bypasses_key(&Method::GET, "a", path, overridden)
}

#[test]
fn method_override_is_checked_against_target_route() {
    let mut off = route("off", "/off", POST).required();
    off.policy.mode = Mode::Off;
    let table = table(vec![
        route("pay", "/pay", POST).required(),
        route("free", "/pay/free", POST),
        route("all", "/pay/{*rest}", POST).required(),
        off,
    ]);
    assert!(override_bypasses_key(&table, "/pay", &Method::POST));
    assert!(override_bypasses_key(&table, "/%70ay/", &Method::POST));
    assert!(override_bypasses_key(&table, "/pay/other", &Method::POST));
    assert!(
        !override_bypasses_key(&table, "/pay/free", &Method::POST),
        "a plain POST needs no key there"
    );
    assert!(!override_bypasses_key(&table, "/pay", &Method::PUT));
    assert!(!override_bypasses_key(&table, "/off", &Method::POST));
    assert!(!override_bypasses_key(&table, "/elsewhere", &Method::POST));
}

#[test]
fn method_override_is_checked_against_defaults() {
    let mut table = table(vec![]);
    table.defaults = Arc::new(route("_defaults", "/", POST).required());
    assert!(override_bypasses_key(&table, "/anything", &Method::POST));
    assert!(!override_bypasses_key(&table, "/anything", &Method::PATCH));
}

#[test]
fn route_hidden_by_earlier_routes_is_unreachable() {
    let both = &[Method::POST, Method::PUT];
    let table = table(vec![
        route("post", "/a/{x}", POST),
        route("put", "/a/{y}/", &[Method::PUT]),
        route("both", "/a/{z}", both),
        route("third", "/a/{z}", &[Method::DELETE, Method::POST]),
        route("host", "/a/{x}", POST).host("a.example"),
        route("loose", "/a/{x}", POST).ignore_case(),
        route("text", "/a/b", POST),
        route("none", "/z", &[]),
        route("wild", "/w", POST).host("*.example"),
        route("exact", "/w", POST).host("a.example"),
    ]);
    let describe = |route: &Arc<Route>| {
        let others: Vec<_> = table
            .covering_routes(route)?
            .iter()
            .map(|other| other.index)
            .collect();
        Some(format!("{} {others:?}", route.name))
    };
    let unreachable: Vec<_> = table.routes.iter().filter_map(describe).collect();
    assert_eq!(
        unreachable,
        ["both [0, 1]", "host [0, 2, 3]", "none []", "exact [8]"]
    );
}

/// Returns a route whose key header differs from the defaults.
fn partners(path: &str, methods: &[Method]) -> Route {
    let mut route = route("partners", path, methods);
    route.policy.key.sources = vec!["header:x-request-key".parse().unwrap()];
    route
}

fn id_settings(routes: Vec<Route>) -> IdSettings {
    IdSettings::new(&table(routes), "ns", &HashKey::PLAIN).enforced()
}

#[test]
fn default_like_route_affects_id_settings_only_when_overlapping() {
    let alone = id_settings(vec![partners("/partners/{*rest}", POST)]);
    for disjoint in [
        route("orders", "/orders", POST),
        route("orders", "/partners/orders", &[Method::PATCH]),
        route("orders", "/{a}/{b}/c", &[Method::PUT]),
    ] {
        assert_eq!(
            id_settings(vec![disjoint.clone(), partners("/partners/{*rest}", POST)]),
            alone,
            "{disjoint:?}"
        );
    }
    assert_eq!(
        id_settings(vec![route("a", "/a", POST)]),
        id_settings(vec![route("b", "/b/{*rest}", POST)]),
        "routes that derive IDs like the defaults are ignored"
    );
    for overlapping in [
        route("orders", "/partners/orders", POST),
        route("orders", "/Partners/Orders", POST).ignore_case(),
        route("orders", "/partners/orders", POST).host("api.example.com"),
        route("orders", "/partners/{any}", &[Method::PATCH, Method::POST]),
    ] {
        assert_ne!(
            id_settings(vec![
                overlapping.clone(),
                partners("/partners/{*rest}", POST)
            ]),
            alone,
            "{overlapping:?}"
        );
    }
}

#[test]
fn custom_route_matcher_and_tie_order_affect_id_settings() {
    let one = id_settings(vec![partners("/partners/{id}", POST)]);
    assert_ne!(
        id_settings(vec![partners("/partners/{id}", &[Method::PATCH])]),
        one
    );
    assert_ne!(
        id_settings(vec![partners("/partners/{id}", POST).ignore_case()]),
        one
    );
    assert_ne!(
        id_settings(vec![partners("/partners/{id}", POST).host("h")]),
        one
    );

    let other = || route("plain", "/partners/{name}", POST);
    let partners = || partners("/partners/{id}", POST);
    assert_ne!(
        id_settings(vec![partners(), other()]),
        id_settings(vec![other(), partners()]),
        "order matters for tied routes"
    );
    let a = || Route {
        name: "a".into(),
        ..self::partners("/a", POST)
    };
    let b = || self::partners("/b", POST);
    assert_eq!(
        id_settings(vec![a(), b()]),
        id_settings(vec![b(), a()]),
        "order is ignored for disjoint routes"
    );
}
