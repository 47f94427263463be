//! The report names a route that requests with a key have missed only by its `when`.

use crate::support::{
    client::Req,
    proxy::{Proxy, ProxyBuilder},
    report::{failing_kinds, fetch, report, route},
    upstream::Upstream,
};

/// Enforces `pay` on `/rpc` with these `settings`, and nothing else.
fn rpc(upstream: &Upstream, settings: &str) -> ProxyBuilder {
    let pay = format!("name = 'pay'\npath = '/rpc'\nmode = 'enforce'\n{settings}");
    Proxy::builder(upstream)
        .defaults("mode = 'off'")
        .route(&pay)
}

fn call(body: &str) -> Req {
    Req::post("/rpc").auth("a").body(body)
}

/// Returns the title of the finding on `pay`, which must be a note.
fn title(proxy: &Proxy) -> Option<String> {
    let pay = route(proxy, "pay");
    let mut findings = pay["findings"].as_array().unwrap().iter();
    let note = findings.find(|finding| finding["kind"] == "missed-when")?;

    assert_eq!(note["severity"], "note");
    Some(note["title"].as_str().unwrap().to_owned())
}

#[test]
fn wrong_condition_is_a_note_until_a_reload_corrects_it() {
    let upstream = Upstream::payments();
    let proxy = rpc(&upstream, "when = ['json:/id', 'json:/method=Pay']").start();
    let pay = call(r#"{"id":1,"method":"pay"}"#).key("k");

    for _ in 0..20 {
        proxy.send(&pay).assert_unmarked(201);
    }

    let expected = "20 requests with a key missed this route only by its `when`, at `json:/method`";
    assert_eq!(title(&proxy).as_deref(), Some(expected));
    assert!(report(&proxy, &["--check"]).contains(expected));
    assert!(failing_kinds(&fetch(&proxy)).is_empty());

    let corrected = rpc(&upstream, "when = ['json:/id', 'json:/method=pay']");
    proxy.reload(&corrected).unwrap();
    proxy.send(&pay).assert_executed(201);

    assert_eq!(title(&proxy), None);
    assert_eq!(upstream.executions_total(), 21);
}

#[test]
fn request_counts_once_if_it_has_the_routes_key_and_no_route_of_its_own() {
    const IN_BODY: &str = "when = ['json:/method=pay']";
    const IN_HEAD: &str = "when = ['query:method=pay']";
    const BODY_KEY: &str = "when = ['json:/method=pay']\nkey.sources = ['json:/key']";
    const HASH: &str = "when = ['json:/method=pay']\nkey.sources = ['request-hash']";
    const LIST: &str = r#"{"method":"list","key":7}"#;

    let keyed = || call(LIST).key("k");
    let repeated = call(r#"{"method":"list","method":"pay"}"#).key("k");
    let elsewhere = Req::post("/other").auth("a").key("k").body(LIST);
    let reads_body = "mode = 'enforce'\nkey.sources = ['json:/key']";

    // `other` is the rest of a second route on the same path.
    for (pay, other, request, is_counted) in [
        (IN_BODY, None, keyed(), true),
        (IN_HEAD, None, keyed(), true),
        (BODY_KEY, None, call(LIST), true),
        (IN_BODY, Some("mode = 'off'"), keyed(), true),
        (IN_HEAD, Some(reads_body), call("{}").key("k"), true),
        (IN_BODY, None, call(LIST), false),
        (BODY_KEY, None, call("{}").key("k"), false),
        (HASH, None, keyed(), false),
        (IN_BODY, None, repeated, false),
        (IN_BODY, None, elsewhere, false),
        (IN_BODY, Some("mode = 'enforce'"), keyed(), false),
        (
            IN_BODY,
            Some("when = ['json:/method=list']"),
            keyed(),
            false,
        ),
    ] {
        let upstream = Upstream::payments();
        let mut config = rpc(&upstream, pay);
        if let Some(other) = other {
            config = config.route(&format!("name = 'other'\npath = '/rpc'\n{other}"));
        }
        let proxy = config.start();

        proxy.send(&request);

        let is_once = title(&proxy).map(|title| title.starts_with("1 request with"));
        assert_eq!(is_once, is_counted.then_some(true), "{pay} {other:?}");
    }
}

#[test]
fn request_that_the_defaults_protect_counts_and_no_value_is_printed() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .env("FIELD", "x-secret")
        .route("name = 'pay'\npath = '/rpc'\nwhen = ['query:a=secret', 'header:${FIELD}']")
        .start();

    for target in ["/rpc?a=secret-2", "/rpc?a=secret"] {
        let request = Req::post(target).auth("a").key(target);
        proxy.send(&request).assert_executed(201);
    }

    let expected = "2 requests with a key missed this route only by its `when`, at \
                    `header:${FIELD}` or `query:a`";
    assert_eq!(title(&proxy).as_deref(), Some(expected));
    assert_eq!(upstream.executions_total(), 2);
}
