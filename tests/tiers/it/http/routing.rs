//! Route matching by method, host and path.

use crate::support::{
    client::Req,
    proxy::Proxy,
    upstream::{Script, Upstream},
};

#[test]
fn most_specific_route_matches() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("mode = \"off\"")
        .route(
            "name = \"files\"\npath = \"/files/{*rest}\"\nmethods = [\"POST\"]\nmode = \"enforce\"",
        )
        .route("name = \"public\"\npath = \"/files/public/{name}\"\nmethods = [\"POST\"]")
        .route("name = \"transfers\"\npath = \"/accounts/{id}/transfers\"\nmode = \"enforce\"")
        .route("name = \"tenant\"\npath = \"/t\"\nhost = \"*.example.com\"\nmode = \"enforce\"")
        .route("name = \"exact\"\npath = \"/t\"\nhost = \"api.example.org\"\nmode = \"enforce\"")
        .start();

    let status = |request: &Req| {
        proxy.send(request);
        proxy.send(request).idempotency_status().to_owned()
    };
    let post = |path: &str, key: &str| Req::post(path).auth("a").key(key);

    assert_eq!(status(&post("/files/a/b", "1")), "replayed");
    assert_eq!(
        status(&post("/files/public/b", "2")),
        "",
        "the most specific route wins"
    );
    assert_eq!(status(&post("/accounts/7/transfers", "3")), "replayed");
    assert_eq!(status(&post("/accounts/7/8/transfers", "4")), "");
    assert_eq!(status(&post("/accounts//transfers", "5")), "");
    assert_eq!(status(&post("/t", "6")), "");

    assert_eq!(status(&post("/t", "7").host("a.example.com")), "replayed");
    assert_eq!(
        status(&post("/t", "8").host("A.EXAMPLE.COM:8080")),
        "replayed"
    );
    assert_eq!(status(&post("/t", "9").host("example.com")), "");
    assert_eq!(
        status(&post("/t", "10").host("api.example.org")),
        "replayed"
    );
    assert_eq!(status(&post("/t", "11").host("x.api.example.org")), "");
}

#[test]
fn unlisted_method_does_not_match() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("methods = [\"POST\", \"PATCH\"]")
        .route("name = \"put\"\npath = \"/x\"\nmethods = [\"PUT\"]\nkey = { required = true }")
        .start();

    proxy
        .send(&Req::new("PUT", "/x").auth("a").body("x"))
        .assert_problem(400, "key-missing", "not-executed");

    // Other methods fall back to `[defaults]`.
    proxy.send(&Req::post("/x").auth("a")).assert_unmarked(201);
    proxy
        .send(&Req::post("/x").auth("a").key("k1"))
        .assert_executed(201);
    proxy
        .send(&Req::new("DELETE", "/x").auth("a").key("k2"))
        .assert_unmarked(201);
}

#[test]
fn first_of_equally_specific_routes_wins() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .route("name = \"first\"\npath = \"/{a}/x\"\nmismatch_status = 409")
        .route("name = \"second\"\npath = \"/{b}/x\"")
        .start();
    proxy
        .send(&Req::post("/1/x").auth("a").key("k1"))
        .assert_executed(201);
    proxy
        .send(&Req::post("/2/x").auth("a").key("k1"))
        .assert_problem(409, "key-reused", "mismatch");
}

#[test]
fn route_overrides_individual_defaults() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("key = { header = \"X-Key\", max_length = 4 }")
        .route("name = \"r\"\npath = \"/r\"\nkey = { required = true }")
        .start();

    proxy
        .send(&Req::post("/r").auth("a").key("k1"))
        .assert_problem(400, "key-missing", "not-executed");
    proxy
        .send(&Req::post("/r").auth("a").header("X-Key", "12345"))
        .assert_problem(400, "key-invalid", "not-executed");
    proxy
        .send(&Req::post("/r").auth("a").header("X-Key", "1234"))
        .assert_executed(201);
}

#[test]
fn keys_are_shared_across_routes() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .route("name = \"a\"\npath = \"/a\"")
        .route("name = \"b\"\npath = \"/b\"")
        .start();

    proxy
        .send(&Req::post("/a").auth("a").key("k1"))
        .assert_executed(201);
    proxy
        .send(&Req::post("/b").auth("a").key("k1"))
        .assert_problem(422, "key-reused", "mismatch");
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn parameter_with_a_suffix_selects_its_route_and_fills_a_probe() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        match exchange.request.target.as_str() {
            "/issues/42/changes/k" => exchange.respond(200, &[], b"found"),
            _ if exchange.request.method == "GET" => exchange.respond(404, &[], b""),
            _ => {
                exchange.execute();
                exchange.close();
            }
        }
    }));
    let proxy = Proxy::builder(&upstream)
        .route("name = 'html'\npath = '/issues/{id}'\nkey.required = true")
        .route(
            "name = 'api'\npath = '/issues/{id}.json'\nunknown = 'probe'\n\
             probe.path = '/issues/{id}/changes/{key}'",
        )
        .start();

    proxy
        .send(&Req::post("/issues/42"))
        .assert_problem(400, "key-missing", "not-executed");

    let request = Req::post("/issues/42.json").auth("a").key("k");
    proxy
        .send(&request)
        .assert_problem(502, "outcome-unknown", "unknown");
    assert_eq!(proxy.send(&request).assert_replayed(200).text(), "found");
    assert_eq!(upstream.executions_total(), 1);
}
