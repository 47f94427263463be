//! Tests of route selection, and of its effect on the ID settings.

use http::{HeaderMap, HeaderValue};

use super::{
    id_settings::IdSettings,
    samples::{route, table},
    *,
};
use crate::idempotency::{CancelHeader, HashKey, IdempotencyKey, policy::KeySource};

impl Route {
    fn host(mut self, host: &str) -> Self {
        self.matcher.host = Some(HostPattern::parse(host).unwrap().into());
        self
    }

    fn ignore_case(mut self) -> Self {
        self.matcher.ignore_case = true;
        self
    }

    fn mode(mut self, mode: Mode) -> Self {
        self.policy.mode = mode;
        self
    }

    fn required(mut self) -> Self {
        self.policy.key.required = true;
        self
    }
}

const POST: &[Method] = &[Method::POST];

fn route_name(table: &RouteTable, method: &Method, host: &str, path: &str) -> String {
    let candidates = table.candidates(method, host, path);
    candidates[0].name.to_string()
}

fn post_route(table: &RouteTable, path: &str) -> String {
    route_name(table, &Method::POST, "a", path)
}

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
        assert_eq!(post_route(&table, "/payments/refunds"), "text");
        assert_eq!(post_route(&table, "/payments/42"), "any");
        assert_eq!(post_route(&table, "/payments/42/lines"), "rest");
        assert_eq!(post_route(&table, "/payments"), "rest");
        assert_eq!(post_route(&table, "/payment"), "_defaults");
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
    assert_eq!(post_route(&table, "/payments/1"), "post");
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
        assert_eq!(post_route(&table, path), "pay", "{path}");
    }

    for path in [
        "/API/payments",
        "/api/payments.json",
        "/api/payments%20",
        "/api/%2570ayments",
    ] {
        assert_eq!(post_route(&table, path), "_defaults", "{path}");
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
        assert_eq!(post_route(&table, path), name, "{path}");

        // A GET that is overridden to POST must be checked against the same route. It bypasses a
        // key exactly if that route enforces and requires one.
        let requires_key = ["transfer", "loose", "file"].contains(&name);
        let is_bypassed = override_bypasses_key(&table, path, &Method::POST);
        assert_eq!(is_bypassed, requires_key, "{path}");
    }

    // No route requires a key for PUT.
    let path = "/acc/1%2fx/transfers";
    assert_eq!(route_name(&table, &Method::PUT, "a", path), "_defaults");
    assert!(!override_bypasses_key(&table, path, &Method::PUT));
}

#[test]
fn fields_are_read_for_both_meanings_of_an_encoded_slash() {
    let mut order = route("order", "/orders/{id}", POST).required();
    order.policy.key.sources = vec![KeySource::Field("json:/id".parse().unwrap())];
    let table = table(vec![order]);

    for target in ["/orders/113", "/orders/2024%2f113"] {
        let head = RequestHead {
            method: &Method::POST,
            authority: "a",
            target,
            headers: &HeaderMap::new(),
        };
        let fields = table.scan(None, &head, br#"{"id":"k1"}"#).fields;
        let routed = table.admit(&head, Some(&fields));
        assert!(
            matches!(routed.admission, Admission::Protect(_)),
            "{target}"
        );
    }
}

/// The route determines the record ID, so `key.required` must not change it.
#[test]
fn key_required_does_not_change_route_of_keyed_request() {
    let mut key_header = HeaderMap::new();
    key_header.insert("idempotency-key", HeaderValue::from_static("k1"));
    let with_key = RequestHead {
        method: &Method::POST,
        authority: "a",
        target: "/orders/2024%2f113",
        headers: &key_header,
    };
    let without_key = RequestHead {
        headers: &HeaderMap::new(),
        ..with_key
    };

    for is_required in [false, true] {
        let mut order = route("order", "/orders/{id}", POST);
        order.policy.key.required = is_required;
        let table = table(vec![order]);

        let routed = table.admit(&with_key, None);
        assert!(matches!(routed.admission, Admission::Protect(_)));
        assert_eq!(&*routed.route.name.0, "order");

        let routed = table.admit(&without_key, None);
        let is_rejected = matches!(routed.admission, Admission::Reject(_));
        assert_eq!(is_rejected, is_required, "without a key");
    }
}

#[test]
fn encoded_slash_cannot_bypass_defaults_requiring_key() {
    let mut table = table(vec![route("hooks", "/hooks/{*rest}", POST)]);
    table.defaults = Arc::new(route("_defaults", "/", POST).required());

    assert_eq!(post_route(&table, "/hooks/1"), "hooks");
    assert_eq!(post_route(&table, "/hooks/1%2f2"), "hooks");

    // As one segment, `hooks%2f1` matches only the defaults, which win because they require a key.
    assert_eq!(post_route(&table, "/hooks%2f1"), "_defaults");
}

#[test]
fn ignore_case_is_per_route() {
    let table = table(vec![
        route("exact", "/pay", POST),
        route("loose", "/PAY", POST).ignore_case(),
    ]);

    assert_eq!(post_route(&table, "/pay"), "exact");
    assert_eq!(post_route(&table, "/Pay"), "loose");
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

    // A request without a host is routed by the sample table's authority, `own.example:9000`.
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

/// Returns whether a `GET` request with a header such as `X-HTTP-Method-Override: POST` could reach
/// an operation that requires a key, without having one. `overridden` is that header's method.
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

    // Each entry has the name of a route, and the indices of the routes that hide it.
    let mut unreachable = Vec::new();
    for route in &table.routes {
        let covering = match Overlaps::new(table.all()).reachability(route) {
            Reachability::Reachable => continue,
            Reachability::NoMethods => Vec::new(),
            Reachability::HiddenBy(covering) => covering,
        };
        let indices: Vec<usize> = covering.iter().map(|other| other.index).collect();
        unreachable.push(format!("{} {indices:?}", route.name));
    }

    assert_eq!(
        unreachable,
        ["both [0, 1]", "host [0, 2, 3]", "none []", "exact [8]"]
    );
}

/// Returns a route whose key header differs from the defaults, so that it derives record IDs by its
/// own rules. Such a route is called *custom*.
fn partners(path: &str, methods: &[Method]) -> Route {
    let mut route = route("partners", path, methods);
    route.policy.key.sources = vec!["header:x-request-key".parse().unwrap()];
    route
}

fn id_settings(routes: Vec<Route>) -> IdSettings {
    IdSettings::new(&table(routes), "ns", &HashKey::PLAIN).with_custom_routes_only()
}

/// Each `orders` route derives IDs like the defaults. It changes IDs only if it takes requests from
/// `custom`, for which it must share a method and a path with `custom`, and be tried first.
#[test]
fn default_like_route_affects_id_settings_only_when_overlapping() {
    let custom = partners("/partners/{*rest}", POST);
    let alone = id_settings(vec![custom.clone()]);

    for disjoint in [
        route("orders", "/orders", POST),
        route("orders", "/partners/orders", &[Method::PATCH]),
        route("orders", "/{a}/{b}/c", &[Method::PUT]),
    ] {
        let together = id_settings(vec![disjoint.clone(), custom.clone()]);
        assert_eq!(together, alone, "{disjoint:?}");
    }

    for overlapping in [
        route("orders", "/partners/orders", POST),
        route("orders", "/Partners/Orders", POST).ignore_case(),
        route("orders", "/partners/orders", POST).host("api.example.com"),
        route("orders", "/partners/{any}", &[Method::PATCH, Method::POST]),
    ] {
        let together = id_settings(vec![overlapping.clone(), custom.clone()]);
        assert_ne!(together, alone, "{overlapping:?}");
    }

    assert_eq!(
        id_settings(vec![route("a", "/a", POST)]),
        id_settings(vec![route("b", "/b/{*rest}", POST)]),
        "routes that derive IDs like the defaults are ignored"
    );
}

#[test]
fn custom_route_matcher_and_tie_order_affect_id_settings() {
    let custom = partners("/partners/{id}", POST);
    let original = id_settings(vec![custom.clone()]);
    for edited in [
        partners("/partners/{id}", &[Method::PATCH]),
        custom.clone().ignore_case(),
        custom.clone().host("h"),
    ] {
        assert_ne!(id_settings(vec![edited]), original);
    }

    let tied = route("plain", "/partners/{name}", POST);
    assert_ne!(
        id_settings(vec![custom.clone(), tied.clone()]),
        id_settings(vec![tied, custom]),
        "order matters for tied routes"
    );

    let mut first = partners("/a", POST);
    first.name = "a".into();
    let second = partners("/b", POST);
    assert_eq!(
        id_settings(vec![first.clone(), second.clone()]),
        id_settings(vec![second, first]),
        "order is ignored for disjoint routes"
    );
}

/// Returns the name of the route that admits a POST with a key.
fn admitting_route(table: &RouteTable, target: &str) -> String {
    let mut headers = HeaderMap::new();
    headers.insert("idempotency-key", HeaderValue::from_static("k1"));
    let head = RequestHead {
        method: &Method::POST,
        authority: "a",
        target,
        headers: &headers,
    };

    table.admit(&head, None).route.name.to_string()
}

#[test]
fn encoded_slash_goes_to_the_route_that_protects_more() {
    for (weaker, stronger) in [
        (Mode::Off, Mode::Shadow),
        (Mode::Off, Mode::Enforce),
        (Mode::Shadow, Mode::Enforce),
    ] {
        for (weaker_path, stronger_path) in [
            ("/a/{id}", "/{*rest}"),
            ("/{*rest}", "/a/{id}"),
            ("/a/{id}", "/a/b/c"),
            ("/a/b/c", "/a/{id}"),
        ] {
            let table = table(vec![
                route("weaker", weaker_path, POST).mode(weaker),
                route("stronger", stronger_path, POST).mode(stronger),
            ]);

            let name = admitting_route(&table, "/a/b%2Fc");
            assert_eq!(name, "stronger", "{weaker_path} {weaker:?} {stronger:?}");
        }
    }
}

#[test]
fn dot_segment_is_refused_only_if_it_leaves_another_enforcing_route() {
    let mut headers = HeaderMap::new();
    headers.insert("idempotency-key", HeaderValue::from_static("k1"));

    for (target, defaults_mode, expected) in [
        ("/news/..%2Fpay", Mode::Enforce, true),
        ("/news/%2e%2e%2fpay", Mode::Enforce, true),
        ("/news/..%2Fpay", Mode::Shadow, false),
        ("/news/..a%2Fpay?next=/../", Mode::Enforce, false),
        ("/other/..%2Fpay", Mode::Enforce, false),
    ] {
        let mut table = table(vec![route("news", "/news/{id}", POST)]);
        Arc::make_mut(&mut table.defaults).policy.mode = defaults_mode;
        let head = RequestHead {
            method: &Method::POST,
            authority: "a",
            target,
            headers: &headers,
        };

        let is_refused = matches!(table.admit(&head, None).admission, Admission::Reject(_));

        assert_eq!(is_refused, expected, "{target} {defaults_mode:?}");
    }
}

#[test]
fn between_equals_an_encoded_slash_is_a_separator_unless_that_route_is_a_fallback() {
    for mode in [Mode::Off, Mode::Shadow, Mode::Enforce] {
        for (target, templates, expected) in [
            ("/a/b%2Fc", &["/a/{id}"][..], "/a/{id}"),
            ("/a/b%2Fc", &["/a/b/c"], "/a/b/c"),
            ("/a/b%2Fc", &["/{*rest}", "/a/{id}"], "/a/{id}"),
            ("/a/b%2Fc", &["/{*rest}", "/a/b/c"], "/a/b/c"),
            ("/a/b%2Fc", &["/a/{id}", "/a/{x}/{y}"], "/a/{x}/{y}"),
            ("/news/..%2Fhook", &["/news/{id}", "/hook"], "/hook"),
            ("/news/a/..%2F..%2Fb", &["/news/a/{id}", "/{x}"], "/{x}"),
        ] {
            let routes = templates
                .iter()
                .map(|path| route(path, path, POST).mode(mode));
            let mut table = table(routes.collect());
            Arc::make_mut(&mut table.defaults).policy.mode = mode;

            assert_eq!(admitting_route(&table, target), expected, "{mode:?}");
        }
    }
}

#[test]
fn only_a_plain_request_with_a_hash_is_forwarded_without_a_caller() {
    use CancelHeader::{Absent, Valid};
    use Rejection::{CallerUnknown, Draining};

    let pay = route("pay", "/{*rest}", POST);
    let hash = IdempotencyKey::request_hash(&[0; 32]);
    let sent = IdempotencyKey::parse(b"k1", &pay.policy.key).unwrap();

    for (target, cancel, key, cause, expected) in [
        ("/a", Absent, &hash, CallerUnknown, true),
        ("/a", Absent, &hash, Draining, false),
        ("/a", Absent, &sent, CallerUnknown, false),
        ("/a", Valid, &hash, CallerUnknown, false),
        ("/a%2Fb", Absent, &hash, CallerUnknown, false),
    ] {
        let head = RequestHead {
            method: &Method::POST,
            authority: "a",
            target,
            headers: &HeaderMap::new(),
        };

        let is_forwarded = pay.forwards_unidentified(&head, cancel, key, &cause);
        assert_eq!(is_forwarded, expected, "{target} {cancel:?} {cause:?}");
    }
}
