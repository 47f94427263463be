//! Reusing a key: which request differences are allowed, and what a mismatch response contains.

use crate::support::{client::Req, proxy::Proxy, upstream::Upstream};

#[test]
fn differences_outside_the_fingerprint_still_replay() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    let same = [
        Req::pay("k1").header("User-Agent", "other"),
        Req::pay("k1").header(
            "traceparent",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
        ),
        Req::pay("k1").header("Accept", "text/html"),
        Req::pay("k1").header("Cookie", "a=b"),
        Req::pay("k1").header("X-Forwarded-For", "1.2.3.4"),
        Req::pay("k1").chunked(),
        Req::pay("k1").host("API.test"),
        Req::pay("k1").host("api.test:80"),
        Req::post("http://api.test/pay").auth("a").key("k1"),
        Req::post("http://API.test:80/pay")
            .auth("a")
            .key("k1")
            .host("ignored.test"),
    ];
    for request in same {
        proxy.send(&request).assert_replayed(201);
    }
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn mismatch_status_is_configurable() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("mismatch_status = 409")
        .start();
    proxy.send(&Req::pay("k1")).assert_executed(201);
    proxy
        .send(&Req::pay("k1").body("{}"))
        .assert_problem(409, "key-reused", "mismatch");
}

#[test]
fn mismatch_does_not_reveal_the_original_request_or_response() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    proxy
        .send(&Req::pay("k1").body("canary-of-the-first"))
        .assert_executed(201);
    let response = proxy.send(&Req::pay("k1").body("{}"));
    assert!(!response.text().contains("canary"), "{response:?}");
    assert!(!response.text().contains("paid"), "{response:?}");
}
