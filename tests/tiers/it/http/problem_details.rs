//! Error responses are RFC 9457 problem documents. Neither they nor the log contain request
//! secrets.

use std::collections::BTreeMap;

use crate::support::{
    client::{Req, Response},
    h2_client::H2Client,
    proxy::{Proxy, run_cli_in},
    sync::Latch,
    upstream::{Script, Upstream},
};

/// Checks the headers and members of a problem document, but not its wording, and returns it.
#[track_caller]
fn assert_problem(
    response: &Response,
    problem_type: &str,
    extra_members: &[&str],
) -> BTreeMap<String, serde_json::Value> {
    assert_eq!(response.headers("content-type"), ["application/json"]);
    assert_eq!(response.headers("content-language"), ["en"]);
    assert_eq!(response.headers("cache-control"), ["no-store"]);
    let document: BTreeMap<String, serde_json::Value> =
        serde_json::from_slice(&response.body).unwrap();
    let mut members = vec!["detail", "error", "message", "status", "title", "type"];
    members.extend(extra_members);
    members.sort_unstable();
    assert_eq!(
        document.keys().collect::<Vec<_>>(),
        members,
        "{}",
        response.text()
    );
    assert_eq!(
        document["type"],
        format!("urn:oncegate:problem:{problem_type}")
    );
    assert_eq!(document["status"], response.status);
    let category = match problem_type {
        "key-missing" | "key-invalid" | "key-reused" | "in-progress" => "idempotency_error",
        "outcome-unknown" | "response-not-stored" | "upstream-unreachable" => "api_error",
        _ => "invalid_request_error",
    };
    let error = serde_json::json!({
        "type": category, "code": problem_type, "message": document["detail"]
    });
    assert_eq!(document["error"], error);
    for member in ["title", "detail"] {
        let text = document[member].as_str().unwrap();
        assert!(
            !text.is_empty() && !text.contains("canary"),
            "{member}: {text}"
        );
    }
    document
}

#[test]
fn every_rejection_is_a_problem_document() {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        match exchange.request.target.as_str() {
            "/slow" => {
                script_latch.wait();
                exchange.pay();
            }
            "/lost" => exchange.close(),
            "/large" => exchange.respond(201, &[], &[b'x'; 5000]),
            _ => exchange.pay(),
        }
    }));
    let proxy = Proxy::builder(&upstream)
        .defaults("max_request_body = \"1KiB\"")
        .defaults("max_response_body = \"1KiB\"")
        .route("name = \"required\"\npath = \"/required\"\nkey = { required = true }")
        .start();
    let post = |path: &str, key: &str| Req::post(path).auth("canary").key(key).body("canary");

    assert_problem(
        &proxy.send(&Req::post("/required").auth("canary")),
        "key-missing",
        &[],
    );
    assert_problem(
        &proxy.send(&post("/pay", "\u{e9}canary")),
        "key-invalid",
        &[],
    );
    assert_problem(
        &proxy.send(&Req::post("/pay").key("canary")),
        "caller-unknown",
        &[],
    );
    assert_problem(
        &proxy.send(&post("/pay", "canary").header("Authorization", "canary")),
        "request-invalid",
        &[],
    );
    assert_problem(
        &proxy.send(&post("/pay", "canary").body(vec![b'x'; 2000])),
        "request-too-large",
        &[],
    );
    assert_problem(
        &proxy.send(&Req::new("TRACE", "/")),
        "method-not-allowed",
        &[],
    );

    proxy.send(&post("/pay", "canary")).assert_executed(201);
    assert_problem(
        &proxy.send(&post("/pay?", "canary")),
        "key-reused",
        &["record_id"],
    );

    let mut slow = post("/slow", "canary-slow").begin(proxy.address());
    latch.wait_for_waiters(1);
    assert_problem(
        &proxy.send(&post("/slow", "canary-slow")),
        "in-progress",
        &["record_id"],
    );
    latch.open();
    slow.response().assert_executed(201);

    assert_problem(
        &proxy.send(&post("/lost", "canary-lost")),
        "outcome-unknown",
        &["record_id"],
    );
    let unknown = assert_problem(
        &proxy.send(&post("/lost", "canary-lost")),
        "outcome-unknown",
        &["record_id", "since"],
    );
    assert!(unknown["since"].is_string());

    proxy
        .send(&post("/large", "canary-large"))
        .assert_executed(201);
    let not_stored = assert_problem(
        &proxy.send(&post("/large", "canary-large")),
        "response-not-stored",
        &["record_id", "original_status"],
    );
    assert_eq!(not_stored["original_status"], 201);

    upstream.stop();
    assert_problem(
        &proxy.send(&post("/pay", "canary-refused")),
        "upstream-unreachable",
        &[],
    );
}

#[test]
fn admin_problems_have_the_error_member() {
    let upstream = Upstream::payments();
    let document = Proxy::builder(&upstream)
        .start()
        .admin_get("/records")
        .json();
    assert_eq!(document["error"]["type"], "invalid_request_error");
    assert_eq!(document["error"]["code"], "unauthorized");
    assert_eq!(document["error"]["message"], document["detail"]);
}

#[test]
fn key_reuse_warns_that_the_first_request_may_have_run() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    proxy.send(&Req::pay("k")).assert_executed(201);
    let text = proxy
        .send(&Req::pay("k").body("other"))
        .assert_problem(422, "key-reused", "mismatch")
        .text();
    assert!(text.contains("may have been executed"), "{text}");

    // The client must get the first result before it can tell whether a new key is safe.
    let (_, advice) = text.split_once("unchanged to get its result.").unwrap();
    assert!(advice.contains("having had no effect"), "{text}");
}

#[test]
fn a_space_in_a_key_is_reported_as_a_space() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    let response = proxy.send(&Req::post("/pay").auth("a").header("Idempotency-Key", "a b"));
    response.assert_problem(400, "key-invalid", "not-executed");

    let explain = run_cli_in(
        proxy.config.dir(),
        &["explain", "POST", "/pay", "-H", "Idempotency-Key: a b"],
    );
    for text in [response.text(), explain.stdout] {
        assert!(
            text.contains("contains a space") && !text.contains("printable"),
            "{text}"
        );
    }
}

#[test]
fn problem_base_is_configurable() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .set("server", "problem_base = \"https://errors.example/\"")
        .start();
    let response = proxy.send(&Req::pay("bad key\u{e9}"));
    assert_eq!(
        response.json()["type"],
        "https://errors.example/key-invalid"
    );
}

#[test]
fn a_problem_for_a_head_request_has_no_body() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    upstream.stop();

    let mut client = proxy.connect();
    let response = client.expect_usable(&Req::new("HEAD", "/"));
    assert_eq!(response.status, 502);
    client.expect_usable(&Req::new("HEAD", "/"));

    let response = H2Client::connect(proxy.address()).send(H2Client::request("HEAD", "/"), b"");
    assert_eq!(response.status, 502);
    assert_eq!(response.body, b"");
}

#[test]
fn keys_credentials_and_bodies_are_never_logged() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        if exchange.request.target.starts_with("/lost") {
            exchange.close();
        } else {
            exchange.respond(
                201,
                &[("X-Secret", "canary-response-header")],
                b"canary-response-body",
            );
        }
    }));
    let proxy = Proxy::builder(&upstream)
        .set("log", "level = \"trace\"")
        .store("file:records.db")
        .start();

    let request = |path: &str, key: &str| {
        Req::post(path)
            .auth("canary-credential")
            .header("Cookie", "sid=canary-cookie")
            .header("X-API-Key", "canary-api-key")
            .key(key)
            .body("canary-body")
    };

    for (path, key) in [
        ("/pay", "canary-key"),
        ("/lost", "canary-lost"),
        ("/pay", "canary-\u{e9}"),
    ] {
        proxy.send(&request(path, key));
        proxy.send(&request(path, key));
        proxy.send(&request(path, key).body("canary-other"));
    }

    proxy.send(&request("/pay", "canary-key").header("Connection", "Idempotency-Key"));
    proxy.send(&request("/pay", "canary-key").header("X-API-Key", "canary-second"));
    proxy
        .send_raw("POST /pay HTTP/1.1\r\nHost: canary host\r\nIdempotency-Key: canary\r\n\r\n")
        .response();
    upstream.stop();
    proxy.send(&request("/pay", "canary-refused"));
    let mut proxy = proxy;
    proxy.sigterm();
    proxy.wait_exit(std::time::Duration::from_secs(10));
    let log = proxy.log_text();
    assert!(log.lines().count() > 2, "the log should not be empty");
    for line in log.lines() {
        assert!(!line.contains("canary"), "{line}");
    }

    // All output is JSON lines on stderr.
    for line in log.lines().filter(|line| !line.is_empty()) {
        assert!(
            serde_json::from_str::<serde_json::Value>(line).is_ok(),
            "not JSON: {line}"
        );
    }
}

#[test]
fn retry_with_a_refreshed_token_is_told_nothing_about_settings() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("key.uniqueness = 'global'")
        .start();

    let first = proxy.send(&Req::pay("k").auth("old"));
    first.assert_executed(201);
    let retry = proxy.send(&Req::pay("k").auth("refreshed"));

    let document = retry
        .assert_problem(409, "caller-changed", "mismatch")
        .json();
    let detail = document["detail"].as_str().unwrap();
    assert!(detail.split(". ").count() <= 3, "{detail}");
    assert!(!detail.contains('`'), "{detail}");
    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn retry_to_another_port_is_told_that_the_host_is_compared() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    let send_to = |host| proxy.send(&Req::pay("k").host(host));

    send_to("127.0.0.1:8080").assert_executed(201);
    let retry = send_to("127.0.0.1:8081");

    let text = retry.assert_problem(422, "key-reused", "mismatch").text();
    assert!(text.contains("method, host, path, query or body"), "{text}");
    assert_eq!(upstream.executions("k"), 1);
}

fn detail_of(response: &Response) -> String {
    response.json()["detail"].as_str().unwrap().to_owned()
}

#[test]
fn refused_retry_is_told_that_an_earlier_attempt_may_have_been_executed() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("max_request_body = '1KiB'")
        .start();
    upstream.stop();

    for (request, status) in [
        (Req::pay("k"), 502),
        (Req::pay("k").body([b'x'; 2000]), 413),
        (Req::post("/pay").key("k"), 400),
    ] {
        let response = proxy.send(&request);

        let detail = detail_of(&response);
        assert_eq!(response.status, status, "{detail}");
        assert!(detail.contains("earlier attempt may have been"), "{detail}");
        assert!(detail.contains("keep the same idempotency key"), "{detail}");
    }
}

#[test]
fn retry_whose_key_has_become_invalid_is_warned_against_another() {
    let upstream = Upstream::payments();
    let builder = Proxy::builder(&upstream);
    let proxy = builder.start();
    proxy.send(&Req::pay("transfer-1")).assert_executed(201);

    proxy
        .reload(&builder.defaults("key.pattern = '[0-9]+'"))
        .unwrap();
    let response = proxy.send(&Req::pay("transfer-1"));

    response.assert_problem(400, "key-invalid", "not-executed");
    let detail = detail_of(&response);
    assert!(detail.contains("earlier attempt may have been"), "{detail}");
}

#[test]
fn only_a_request_with_a_key_hears_of_one_on_a_route_that_takes_both() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        let is_logged_out = exchange.request.target == "/me?user=out";
        match exchange.request.target.split('?').next() {
            Some("/me") if is_logged_out => exchange.respond(302, &[("Location", "/login")], b""),
            Some("/me") => exchange.respond(200, &[("X-User", "7")], b""),
            _ => exchange.close(),
        }
    }));
    let route = |user: &str| {
        format!(
            "name = '{user}'\npath = '/{user}'\nscope = ['forward-auth']\n\
             key.sources = ['header:Idempotency-Key', 'request-hash']\n\
             forward_auth = {{ request = 'GET /me?user={user}', identity = 'header:X-User' }}"
        )
    };
    let proxy = Proxy::builder(&upstream)
        .route(&route("in"))
        .route(&route("out"))
        .start();

    for (path, status) in [("/out", 401), ("/in", 502), ("/in", 409)] {
        let request = || Req::post(path).auth("a").body("order");

        for (request, has_key) in [(request(), false), (request().key("k"), true)] {
            let response = proxy.send(&request);

            let detail = detail_of(&response);
            assert_eq!(response.status, status, "{detail}");
            assert_eq!(detail.contains("key"), has_key, "{detail}");
        }
    }
}

#[test]
fn retry_with_another_credential_in_the_body_is_told_the_field() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .route("name = 'pay'\npath = '/pay'\nscope = ['json:/token']\nkey.uniqueness = 'global'")
        .start();
    let send_with = |token: &str| {
        let request = Req::post("/pay").key("k");
        proxy.send(&request.body(format!(r#"{{"token": "{token}"}}"#)))
    };

    send_with("first").assert_executed(201);
    let retry = send_with("second");

    let detail = detail_of(retry.assert_problem(409, "caller-changed", "mismatch"));
    assert!(detail.contains("json:/token in the body"), "{detail}");
    assert!(!detail.contains("original headers"), "{detail}");
    assert_eq!(upstream.executions("k"), 1);
}
