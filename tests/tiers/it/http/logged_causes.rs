//! The log names the cause of ordinary incidents, and reveals no secret while it does so.

use serde_json::{Value, json};

use crate::support::{
    client::Req,
    encryption::HASH_KEY,
    h2_client::H2Client,
    http1::DEADLINE,
    jwt::{AUDIENCE, ISSUER, Signer, claims, claims_with, jwks, jwt, now},
    proxy::{Proxy, ProxyBuilder, run_cli},
    tls::TestCa,
    upstream::{Script, Upstream},
};

const PAY: &str = "name = 'pay'\npath = '/pay'\nmethods = ['POST']\nmode = 'enforce'\n\
                   key = { required = true }";

fn builder(upstreams: &[&Upstream]) -> ProxyBuilder {
    let urls: Vec<_> = upstreams.iter().map(|upstream| upstream.url()).collect();
    ProxyBuilder::new("")
        .set("upstream", &format!("url = {urls:?}"))
        .route(PAY)
}

fn at_debug(upstream: &Upstream) -> ProxyBuilder {
    builder(&[upstream]).env("ONCEGATE_LOG", "DEBUG")
}

fn events(proxy: &Proxy) -> impl Iterator<Item = Value> + use<> {
    proxy
        .log_lines()
        .into_iter()
        .map(|line| serde_json::from_str(&line).unwrap())
}

/// Sends `request`, and returns its access log line. All earlier requests must have been logged.
fn logged(proxy: &Proxy, request: &Req) -> Value {
    let lines = || events(proxy).filter(|event| event["message"] == "request");
    let before = lines().count();

    proxy.send(request);
    proxy.wait_until("the request is logged", || lines().count() > before);
    lines().nth(before).unwrap()
}

/// Stops the proxy, and returns the warnings of the code that serves requests.
fn warnings(mut proxy: Proxy) -> Vec<Value> {
    proxy.sigterm();
    proxy.wait_exit(DEADLINE);

    let serves_requests = |event: &Value| {
        let module = event["target"].as_str().unwrap().split("::").nth(1);
        matches!(module, Some("proxy" | "server" | "upstream"))
    };
    events(&proxy)
        .filter(|event| event["level"] == "WARN")
        .filter(serves_requests)
        .collect()
}

#[track_caller]
fn assert_has(line: &Value, field: &str, text: &str) {
    let value = line[field].as_str().unwrap_or_default();
    assert!(value.contains(text), "no {text:?} in {field} of {line}");
}

/// Asserts that the only warning is about the request of `line`, and names `upstream` and `error`.
#[track_caller]
fn assert_one_warning(proxy: Proxy, line: &Value, upstream: &Upstream, error: &str) {
    let [warning] = <[Value; 1]>::try_from(warnings(proxy)).unwrap();

    assert_eq!(line["upstream"], upstream.address().to_string());
    for field in ["route", "upstream", "record_id"] {
        assert_eq!(warning[field], line[field], "{field}");
    }
    assert_has(&warning, "error", error);
}

/// Sends `request`, and returns each `NAME=CHECKSUM` of its `parts`.
fn parts(proxy: &Proxy, request: &Req) -> Vec<String> {
    let id = &logged(proxy, request)["record_id"];
    let line = events(proxy)
        .filter(|event| event["parts"].is_string())
        .last()
        .unwrap();

    assert_eq!(line["record_id"], *id);
    line["parts"]
        .as_str()
        .unwrap()
        .split(' ')
        .map(str::to_owned)
        .collect()
}

/// Returns the names of the parts of `retry` that differ from `first`.
fn differences(first: &[String], retry: &[String]) -> String {
    let changed = retry.iter().filter(|part| !first.contains(part));
    let names: Vec<_> = changed
        .map(|part| part.split_once('=').unwrap().0)
        .collect();
    names.join(" ")
}

fn responding(status: u16) -> Upstream {
    Upstream::start(Script::on_request(move |exchange| {
        exchange.respond(status, &[], b"")
    }))
}

fn with_hash_key(builder: ProxyBuilder) -> ProxyBuilder {
    builder.set("store", &format!("hash_key = {HASH_KEY:?}"))
}

fn with_jwt(builder: ProxyBuilder, signer: &Signer) -> ProxyBuilder {
    std::fs::write(builder.dir().join("jwks.json"), jwks(&[signer])).unwrap();
    builder
        .defaults("scope = ['jwt:sub']")
        .set("jwt", "jwks = 'file:jwks.json'")
        .set("jwt", &format!("issuer = {ISSUER:?}"))
        .set("jwt", &format!("audience = [{AUDIENCE:?}]"))
}

#[test]
fn address_that_resets_gives_one_warning() {
    for request in [Req::pay("k1"), Req::post("/other")] {
        let bad = Upstream::start(Script::on_request(|exchange| exchange.reset()));
        let good = Upstream::payments();
        let proxy = builder(&[&bad, &good]).start();

        let line = logged(&proxy, &request);

        assert_has(&line, "cause", "reset");
        assert_one_warning(proxy, &line, &bad, "Connection reset by peer");
        assert_eq!((bad.requests().len(), good.requests().len()), (1, 0));
    }
}

#[test]
fn reset_of_a_reused_connection_gives_one_warning() {
    let upstream = Upstream::payments();
    let proxy = builder(&[&upstream]).reuse_connections().start();
    proxy.wait_for_reuse();
    upstream.set_script(Script::on_reused(|exchange| exchange.reset()));

    proxy.send_until_reused(&upstream, Req::pay);

    let line = proxy.wait_log("the 502", |event| event["status"] == 502);
    assert_one_warning(proxy, &line, &upstream, "Connection reset by peer");
}

#[test]
fn refused_connection_gives_one_warning() {
    for request in [Req::pay("k1"), Req::post("/other")] {
        let upstream = Upstream::payments();
        let proxy = builder(&[&upstream]).start();
        upstream.stop();

        let line = logged(&proxy, &request);

        assert_has(&line, "cause", "refused");
        assert_one_warning(proxy, &line, &upstream, "Connection refused");
    }
}

#[test]
fn truncated_response_gives_one_warning() {
    for request in [Req::pay("k1"), Req::post("/other")] {
        let upstream = Upstream::start(Script::on_request(|exchange| {
            exchange.send(b"HTTP/1.1 201 Created\r\nContent-Length: 9\r\n\r\npart");
            exchange.close();
        }));
        let proxy = builder(&[&upstream]).start();

        let line = logged(&proxy, &request);

        assert_one_warning(proxy, &line, &upstream, "end of file");
    }
}

#[test]
fn failed_check_of_credentials_gives_one_warning() {
    let upstream = Upstream::payments();
    let proxy = builder(&[&upstream])
        .defaults("replay = { authorize = 'GET /me' }")
        .start();
    logged(&proxy, &Req::pay("k1"));
    upstream.set_script(Script::on_request(|exchange| exchange.reset()));

    let line = logged(&proxy, &Req::pay("k1"));

    assert_has(&line, "cause", "replay.authorize");
    assert_one_warning(proxy, &line, &upstream, "Connection reset by peer");
}

#[test]
fn interrupted_or_stalled_upload_gives_no_warning() {
    let upstream = Upstream::start(Script::on_head(|exchange| exchange.read_to_end()));
    let proxy = builder(&[&upstream])
        .set("upstream", "response_timeout = '2s'")
        .start();
    let upload = "PUT /file HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\npart";

    let mut interrupted = proxy.send_raw(upload);
    upstream.wait_requests(1);
    interrupted.half_close();
    assert_eq!(interrupted.response().status, 400);
    assert_eq!(proxy.send_raw(upload).response().status, 504);

    proxy.wait_log_text("upload stalled");
    assert_eq!(warnings(proxy), Vec::<Value>::new());
}

#[test]
fn address_that_returns_500_is_named() {
    let (bad, good) = (responding(500), Upstream::payments());
    let proxy = builder(&[&bad, &good]).start();

    for (key, status, upstream) in [("k1", 500, &bad), ("k2", 201, &good)] {
        let line = logged(&proxy, &Req::pay(key));
        assert_eq!(line["status"], status);
        assert_eq!(line["upstream"], upstream.address().to_string());
        assert!(line["cause"].is_null() && line["client_closed"].is_null());
    }
    assert!(logged(&proxy, &Req::pay("k1"))["upstream"].is_null());
    assert_eq!(proxy.log_count("\"parts\""), 0);
}

#[test]
fn slow_address_is_named_in_a_504() {
    // The protected call continues, so only the unprotected one has failed.
    for (request, failures) in [(Req::pay("k1"), 0), (Req::post("/other").body("{}"), 1)] {
        let (slow, latch) = Upstream::with_latch();
        let good = Upstream::payments();
        let proxy = builder(&[&slow, &good])
            .set("upstream", "response_timeout = '1s'")
            .start();

        let line = logged(&proxy, &request);
        latch.open();

        assert_eq!(line["status"], 504);
        assert_eq!(line["upstream"], slow.address().to_string());
        assert_has(&line, "cause", "response_timeout");
        assert_eq!(warnings(proxy).len(), failures);
    }
}

#[test]
fn size_of_a_buffered_body_is_logged_even_with_a_504() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = builder(&[&upstream])
        .set("upstream", "response_timeout = '1s'")
        .route("name = 'rpc'\npath = '/rpc'\nmode = 'shadow'\nwhen = ['json:/op=pay']")
        .start();
    let large = Req::pay("k1").body("x".repeat(2000));

    let timed_out = logged(&proxy, &large.clone().chunked());
    assert_eq!(timed_out["status"], 504);
    assert_eq!(timed_out["request_bytes"], 2000);

    latch.open();
    assert_eq!(logged(&proxy, &large)["request_bytes"], 2000);
    assert_eq!(logged(&proxy, &Req::pay("k2").body(""))["request_bytes"], 0);
    assert_eq!(
        logged(&proxy, &Req::post("/rpc").body("{}"))["request_bytes"],
        2
    );
    assert!(logged(&proxy, &Req::post("/streamed").body("{}"))["request_bytes"].is_null());
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn expired_certificate_is_named() {
    let ca = TestCa::new();
    ca.issue_with("expired", "127.0.0.1", |params| {
        params.not_after = rcgen::date_time_ymd(2021, 1, 1);
    });
    let upstream = Upstream::start_tls(ca.server_config("expired", &[], false), Script::pay());
    let tls = format!("tls = {{ ca = {:?} }}", ca.path("ca.crt"));
    let proxy = ProxyBuilder::new(&upstream.https_url())
        .set("upstream", &tls)
        .start();

    let line = logged(&proxy, &Req::pay("k1"));

    assert_has(&line, "cause", "TLS");
    assert_one_warning(proxy, &line, &upstream, "validity period");
}

#[test]
fn missed_route_is_explained() {
    let upstream = Upstream::payments();
    for mode in ["mode = 'off'", "mode = 'shadow'"] {
        let proxy = builder(&[&upstream])
            .defaults(mode)
            .set("log", "path = true")
            .start();

        for (method, path, cause) in [
            ("POST", "/v1/pay", "no route matches"),
            ("PUT", "/pay", "method"),
        ] {
            let line = logged(&proxy, &Req::new(method, path).auth("a").key("k1"));
            assert_eq!(line["outcome"], "unprotected");
            assert_eq!(line["path"], path);
            assert_has(&line, "cause", cause);
        }
    }
}

#[test]
fn missed_route_is_explained_if_the_defaults_enforce() {
    let upstream = Upstream::payments();
    let proxy = builder(&[&upstream]).start();

    assert_has(
        &logged(&proxy, &Req::post("/v1/pay")),
        "cause",
        "no route matches",
    );
}

#[test]
fn request_with_an_empty_key_is_found_by_its_id() {
    let proxy = builder(&[&Upstream::payments()]).start();

    let line = logged(&proxy, &Req::pay("").header("X-Request-Id", "r1"));

    assert_has(&line, "cause", "empty");
    assert_eq!(line["request_id"], "r1");
}

#[test]
fn key_in_an_unread_header_differs_from_no_key() {
    let upstream = Upstream::payments();
    let proxy = builder(&[&upstream]).start();

    for path in ["/pay", "/other"] {
        let request = || Req::post(path).header("X-Request-Id", "order-17");
        assert_has(&logged(&proxy, &request()), "cause", "no key");

        let line = logged(&proxy, &request().header("X-Idempotency-Key", "order-17"));
        assert_has(&line, "cause", "in a header");
        assert!(line["request_id"].is_null(), "{line}");

        let line = logged(&proxy, &request().header("X-Idempotent", "order-1"));
        assert_eq!(line["request_id"], "order-17");
    }
}

#[test]
fn parts_show_what_caused_a_409() {
    let upstream = Upstream::payments();
    let proxy = with_hash_key(at_debug(&upstream)).start();
    let [token, new_token] =
        ["old0", "new0"].map(|signature| jwt(r#"{"iss":"a","sub":"b"}"#, signature));
    let pay = |token, tenant| Req::pay("k1").auth(token).header("X-Tenant-Id", tenant);

    let first = parts(&proxy, &pay(&token, "a"));
    let changed = |retry| differences(&first, &parts(&proxy, &retry));

    assert_eq!(changed(pay(&token, "b")), "caller x-tenant-id");
    assert_eq!(changed(pay(&new_token, "a")), "caller");
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn parts_show_what_caused_a_422() {
    let upstream = Upstream::payments();
    let proxy = with_hash_key(at_debug(&upstream))
        .defaults("fingerprint = { headers = ['X-Mode'] }")
        .start();
    let pay = |target| Req::post(target).auth("a").key("k1");
    let first = parts(&proxy, &pay("/pay"));

    for (retry, expected) in [
        (pay("/pay/").host("API.test:443"), ""),
        (pay("/pay").body("other"), "request"),
        (pay("/pay").host("other.test"), "request host"),
        (pay("/other"), "request path"),
        (pay("/pay?"), "request query"),
        (
            pay("/pay")
                .without("Content-Type")
                .header("Content-Type", "a/b"),
            "request content-type",
        ),
        (pay("/pay").header("X-Mode", "a"), "request x-mode"),
        (pay("/pay").header("SOAPAction", "a"), "request soapaction"),
        (
            pay("/pay").header("Content-Encoding", "br"),
            "request content-encoding",
        ),
    ] {
        assert_eq!(differences(&first, &parts(&proxy, &retry)), expected);
    }
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn tags_depend_on_the_record_and_on_a_secret() {
    let upstream = Upstream::payments();
    let of_new_process = |builder: ProxyBuilder, key| parts(&builder.start(), &Req::pay(key));
    let keyed = |key| of_new_process(with_hash_key(at_debug(&upstream)), key);
    let plain = || of_new_process(at_debug(&upstream), "k1");

    let first = keyed("k1");
    assert_eq!(first, keyed("k1"));
    assert_eq!(
        differences(&first, &keyed("k2")),
        "request host path query content-type caller"
    );
    assert_ne!(plain(), plain());
}

#[test]
fn parts_limit_the_names_that_a_client_chooses() {
    let upstream = Upstream::payments();
    let proxy = at_debug(&upstream)
        .defaults("caller_headers = { include = ['Z-Shop'] }")
        .start();
    let mut request = Req::pay("k1").header("Z-Shop", "a");
    for number in 0..20 {
        request = request.header(&format!("x-{number:a<80}-api-key"), "a");
    }

    let parts = parts(&proxy, &request);

    assert!(parts[6].starts_with("z-shop="), "{parts:?}");
    let lengths: Vec<_> = parts[7..].iter().map(String::len).collect();
    assert_eq!(lengths, [64 + "=1a2b".len(); 8]);
}

#[test]
fn new_opaque_token_is_a_suspected_duplicate() {
    let upstream = Upstream::payments();
    let proxy = builder(&[&upstream]).start();
    let key = "8e03978e-40d5-43e8-bc93-6894a57f9324";

    logged(&proxy, &Req::pay(key));
    let retry = logged(&proxy, &Req::pay(key).auth("new"));

    let warning = proxy.wait_log("the duplicate", |event| {
        event["level"] == "WARN" && event["record_id"] == retry["record_id"]
    });
    assert_has(&warning, "message", "another credential");
    assert_eq!(upstream.executions(key), 2);
}

#[test]
fn status_that_releases_the_key_is_named() {
    for status in [404, 409] {
        let upstream = responding(status);
        let proxy = at_debug(&upstream).start();

        let line = logged(&proxy, &Req::pay("k1"));

        assert_eq!(line["status"], status);
        assert_eq!(line["outcome"], "released");
        assert_eq!(
            proxy.wait_event("classified the result")["class"],
            "release"
        );
    }
}

#[test]
fn response_that_is_too_large_to_store_is_named() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(201, &[], &[b'a'; 2048])
    }));
    let proxy = builder(&[&upstream])
        .defaults("max_response_body = '1KiB'")
        .start();

    logged(&proxy, &Req::pay("k1"));
    let retry = logged(&proxy, &Req::pay("k1"));

    assert_eq!(retry["problem"], "response-not-stored");
    assert_has(&retry, "cause", "too large");
    assert_eq!(upstream.requests().len(), 1);
}

#[test]
fn each_fault_of_a_token_is_named() {
    let upstream = Upstream::payments();
    let signer = Signer::es256("k");
    let proxy = with_jwt(builder(&[&upstream]), &signer).start();
    let with_claim = |name, value| signer.token(&claims_with("alice", name, value));

    for (token, cause) in [
        (with_claim("exp", json!(now() - 3600)), "expired"),
        (with_claim("aud", json!("other")), "audience"),
        (Signer::es256("k").token(&claims("alice")), "not signed"),
    ] {
        let line = logged(&proxy, &Req::pay("k1").auth(&token));
        assert_eq!(line["problem"], "caller-unknown");
        assert_has(&line, "cause", cause);
    }
    assert_eq!(upstream.executions_total(), 0);
}

#[test]
fn each_failure_of_a_lookup_is_named() {
    let renamed = Script::on_request(|exchange| exchange.respond(200, &[], br#"{"user":1}"#));
    let silent = Script::on_request(|exchange| exchange.read_to_end());

    for (upstream, cause) in [
        (Upstream::start(renamed), "no ID"),
        (responding(301), "redirect"),
        (responding(404), "4xx"),
        (responding(500), "5xx"),
        (Upstream::start(silent), "no response"),
    ] {
        let proxy = builder(&[&upstream])
            .set("upstream", "response_timeout = '2s'")
            .defaults("scope = ['forward-auth']")
            .defaults("forward_auth = { request = 'GET /me', identity = 'json:/id' }")
            .start();

        let line = logged(&proxy, &Req::pay("k1"));

        assert_eq!(line["problem"], "identity-unavailable");
        assert_has(&line, "cause", cause);
        assert_eq!(upstream.requests().len(), 1);
    }
}

#[test]
fn fault_of_a_malformed_request_is_named() {
    let upstream = Upstream::payments();
    let proxy = builder(&[&upstream]).start();

    for (repeated, cause) in [("Host", "Host"), ("Authorization", "credential")] {
        let line = logged(&proxy, &Req::pay("k1").host("a").header(repeated, "b"));
        assert_eq!(line["problem"], "request-invalid");
        assert_has(&line, "cause", cause);
    }
    assert_eq!(upstream.executions_total(), 0);
}

#[test]
fn client_that_closes_before_its_response_is_marked() {
    for ending in ["close", "reset", "half-close"] {
        let (upstream, latch) = Upstream::with_latch();
        let proxy = builder(&[&upstream]).start();
        let mut client = Req::pay("k1").begin(proxy.address());
        latch.wait_for_waiters(1);
        // A child that another test is starting can hold such a copy, which must not delay the end.
        let _copy = client.raw_socket().1.try_clone();

        let mut reader = None;
        match ending {
            "close" => drop(client),
            "reset" => client.reset(),
            _ => reader.insert(client).half_close(),
        }
        latch.open();

        let line = proxy.wait_event("request");
        assert_eq!(line["client_closed"], true, "{ending}");
        assert_eq!(line["outcome"], "executed");
        if let Some(mut client) = reader {
            client.response().assert_executed(201);
        }
        proxy.send(&Req::pay("k1")).assert_replayed(201);
        assert_eq!(upstream.executions("k1"), 1);
    }
}

#[test]
fn http2_client_that_leaves_is_marked_with_its_address() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = builder(&[&upstream]).start();
    let mut client = H2Client::connect(proxy.address());
    let mut stream = client.start(H2Client::pay("k1"), true);
    latch.wait_for_waiters(1);

    H2Client::reset(&mut stream, h2::Reason::CANCEL);
    client.round_trip();

    let line = proxy.wait_log("the request", |event| event["outcome"] == "abandoned");
    latch.open();
    assert_eq!(line["client_closed"], true);
    assert_eq!(line["upstream"], upstream.address().to_string());
}

#[test]
fn record_id_finds_each_step_of_a_request() {
    let upstream = Upstream::payments();
    let proxy = at_debug(&upstream).start();

    let id = &logged(&proxy, &Req::pay("k1"))["record_id"];
    logged(&proxy, &Req::pay("k1"));

    let summary = |event: Value| {
        let fields = ["message", "step", "write", "result", "found", "class"];
        let words: Vec<_> = fields
            .iter()
            .filter_map(|name| event[name].as_str())
            .collect();
        words.join(", ")
    };
    let story: Vec<_> = events(&proxy)
        .filter(|event| event["record_id"] == *id)
        .map(summary)
        .collect();
    assert_eq!(
        story,
        [
            "identified the request",
            "chose a step, claim",
            "store write, claim, applied",
            "chose a step, execute",
            "sending the request",
            "classified the result, store",
            "store write, completion, applied",
            "request",
            "identified the request",
            "chose a step, claim",
            "store write, claim, conflict, completed",
            "chose a step, replay",
            "request",
        ]
    );
    assert!(run_cli(&["run", "--help"]).stdout.contains("ONCEGATE_LOG"));
}

#[test]
fn trace_level_reveals_no_secret() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(201, &[("Set-Cookie", "a=planted")], b"planted-response");
    }));
    let signer = Signer::es256("k");
    let token = signer.token(&claims("planted-user"));
    let mut proxy = with_jwt(builder(&[&upstream]), &signer)
        .route("name = 'shadow'\npath = '/shadow'\nmode = 'shadow'")
        .set("log", "path = true")
        .env("ONCEGATE_LOG", "trace")
        .start();
    let request = |path: &str, header: &str, key: &str| {
        Req::post(&format!("{path}?planted=planted-query"))
            .auth(&token)
            .header(header, key)
            .header("X-Request-Id", key)
            .header("Cookie", "planted=planted-cookie")
            .body(r#"{"planted":"planted-body"}"#)
    };
    let pay = |key| request("/pay", "Idempotency-Key", key);
    let unread = |path| request(path, "X-Idempotency-Key", "planted-key");

    for (request, status) in [
        (pay("planted-key"), 201),
        (pay("planted-key"), 201),
        (pay("planted-key").body("planted"), 422),
        (pay("planted-key").header("X-Tenant-Id", "planted"), 409),
        (pay("planted-key").auth("planted-token"), 401),
        (pay("planted,key"), 400),
        (unread("/pay"), 400),
        (unread("/other"), 201),
        (request("/shadow", "Idempotency-Key", "planted-key"), 201),
    ] {
        assert_eq!(proxy.send(&request).status, status);
    }
    proxy.wait_event("shadow");
    upstream.set_script(Script::on_request(|exchange| exchange.reset()));
    for request in [pay("planted-lost"), unread("/other")] {
        assert_eq!(proxy.send(&request).status, 502);
    }
    proxy.sigterm();
    proxy.wait_exit(DEADLINE);

    assert_eq!(proxy.log_count("\"parts\""), 6);
    let log = proxy.log_text();
    for secret in token.split('.').chain(["planted"]) {
        assert!(!log.contains(secret), "{secret} is in:\n{log}");
    }
}
