//! The `Idempotency-Record-Id` header, the `record_id` member of problems, and the `reference`
//! setting.

use serde_json::json;

use crate::support::{
    client::Req,
    keys::records,
    proxy::{Proxy, run_cli_in},
    scripts::execute_and_disconnect,
    upstream::Upstream,
};

const HEADER: &str = "Idempotency-Record-Id";

#[test]
fn record_id_from_a_client_never_reaches_the_upstream() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("replay = { authorize = \"GET /me\" }")
        .route("name = \"off\"\npath = \"/off\"\nmode = \"off\"")
        .route("name = \"shadow\"\npath = \"/shadow\"\nmode = \"shadow\"")
        .start();
    let forge = |request: Req| {
        request
            .header(HEADER, "forged")
            .header("idempotency_record-ID", "forged")
    };

    for request in [Req::pay("k1"), Req::pay("k2").header("Connection", HEADER)] {
        proxy.send(&forge(request)).assert_executed(201);
        let sent = upstream.last_request().headers(HEADER).concat();
        assert_eq!(records(&proxy, &["--search", &sent])[0]["id"], sent);
    }

    let keyed = |path: &str| Req::post(path).key("k3").auth("a");
    for request in [
        Req::get("/pay"),
        Req::post("/pay"),
        keyed("/off"),
        keyed("/shadow"),
        Req::pay("k1"),
    ] {
        assert_eq!(proxy.send(&forge(request)).status, 201);
        assert_eq!(upstream.last_request().header(HEADER), None);
    }

    let mut client = proxy.send_raw(format!(
        "POST /pay HTTP/1.1\r\nHost: api.test\r\n\
         Trailer: {HEADER}, idempotency_record_id, X-Sum\r\nTransfer-Encoding: chunked\r\n\r\n1\r\n\
         x\r\n0\r\n{HEADER}: forged\r\nidempotency_record_id: forged\r\nX-Sum: 1\r\n\r\n"
    ));
    assert_eq!(client.response().status, 201);
    assert_eq!(
        (
            upstream.last_request().body.trailers.len(),
            upstream.requests().len()
        ),
        (1, 8)
    );
    assert!(!String::from_utf8_lossy(&upstream.bytes()).contains("forged"));
}

#[test]
fn only_problems_about_a_record_have_its_id() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = Proxy::builder(&upstream)
        .defaults("max_response_body = \"1B\"")
        .start();

    let expect_id = |request: Req, problem_type: &str| {
        let response = proxy.send(&request);
        assert_eq!(response.problem_type(), problem_type);
        assert_eq!(
            response.json()["record_id"],
            upstream.last_request().header(HEADER).unwrap()
        );
    };

    let mut first = Req::pay("k1").begin(proxy.address());
    latch.wait_for_waiters(1);
    expect_id(Req::pay("k1"), "in-progress");
    expect_id(Req::pay("k1").body("other"), "key-reused");

    latch.open();
    first.response().assert_executed(201);
    expect_id(Req::pay("k1"), "response-not-stored");

    upstream.set_script(execute_and_disconnect());
    expect_id(Req::pay("k2"), "outcome-unknown");
    expect_id(Req::pay("k2"), "outcome-unknown");

    upstream.stop();
    let unsent = proxy.send(&Req::pay("k3"));
    assert_eq!(
        unsent
            .assert_problem(502, "upstream-unreachable", "not-executed")
            .json()
            .get("record_id"),
        None
    );
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn each_source_is_stored_and_an_unreadable_one_is_omitted() {
    let upstream = Upstream::payments();
    let setting = r#"reference = ["json:/n", "form:n", "query:n", "header:N", "path", "key"]"#;
    let proxy = Proxy::builder(&upstream).defaults(setting).start();

    let form = Req::new("POST", "/pay").header("Content-Type", "application/x-www-form-urlencoded");
    for (key, request, mut expected) in [
        (
            "k1",
            Req::post("/pay").body(r#"{"n": 12345678901234567890123}"#),
            json!({ "json:/n": "12345678901234567890123" }),
        ),
        ("k2", form.body("n=a+b"), json!({ "form:n": "a b" })),
        (
            "k3",
            Req::post("/pay?n=%2F&secret=s").header("N", "h"),
            json!({ "query:n": "/", "header:n": "h" }),
        ),
        (
            "k4",
            Req::post("/pay?n=1&n=2").header("N", "").body(r#"{"n": "#),
            json!({}),
        ),
        (
            "k5",
            Req::post("/pay?n=%FF").body(r#"{"n": {"card": 1}}"#),
            json!({}),
        ),
    ] {
        proxy.send(&request.key(key).auth("a")).assert_executed(201);
        expected["path"] = json!("/pay");
        expected["key"] = json!(key);
        assert_eq!(
            records(&proxy, &["--search", key])[0]["references"],
            expected
        );
    }
}

#[test]
fn request_id_that_reveals_the_key_is_not_stored() {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = Proxy::builder(&upstream)
        .defaults(r#"key = { sources = ["header:Idempotency-Key", "json:/k"] }"#)
        .start();

    for request in [
        Req::pay("canary-1"),
        Req::post("/pay").auth("b").body(r#"{"k": "canary-1"}"#),
    ] {
        proxy
            .send(&request.header("X-Request-Id", "canary-1"))
            .assert_problem(502, "outcome-unknown", "unknown");
    }
    assert_eq!(
        (
            records(&proxy, &[]).len(),
            records(&proxy, &["--search", "canary"]).len()
        ),
        (2, 0)
    );
}

#[test]
fn check_refuses_credentials_and_explain_shows_references() {
    let dir = tempfile::tempdir().unwrap();
    let run = |sources: &str, args: &[&str]| {
        let sources: Vec<_> = sources.split(' ').collect();
        let config = format!(
            "[upstream]\nurl = \"http://127.0.0.1:9\"\n[defaults]\nreference = {sources:?}\n\
             [[route]]\nname = \"partner\"\npath = \"/partner\"\nscope = [\"header:X-Partner\"]\n"
        );
        std::fs::write(dir.path().join("oncegate.toml"), config).unwrap();
        run_cli_in(dir.path(), args)
    };

    for (sources, part, count) in [
        (
            "header:Authorization header:Cookie header:Proxy-Authorization header:Private-Token",
            "be a reference",
            4,
        ),
        (
            "header:X_Partner header:X-License-Key header:X-Hub-Signature-256 query:access_token",
            "be a reference",
            4,
        ),
        (
            "json:/user/password json:/clientSecret form:card[number] form:user[pin] query:sig",
            "be a reference",
            5,
        ),
        (
            "cookie:sid json:id request-hash",
            "invalid reference source",
            3,
        ),
        ("path path", "twice", 1),
        (
            "path key form:a form:b form:c form:d form:e form:f form:g",
            "more than 8",
            1,
        ),
    ] {
        let output = run(sources, &["check"]);
        assert_eq!(
            (output.code, output.stderr.matches(part).count()),
            (78, count),
            "{output:?}"
        );
    }

    let harmless = "json:/authorization_id json:/checkout_session_id form:ClientToken json:/author \
         query:order";
    let output = run(
        harmless,
        &[
            "explain",
            "POST",
            "/pay?order=17",
            "-H",
            "Idempotency-Key: k",
            "-H",
            "X-API-Key: a",
        ],
    );
    assert!(output.stdout.contains("query:order = 17"), "{output:?}");
}
