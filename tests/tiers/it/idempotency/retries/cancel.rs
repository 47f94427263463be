//! `Idempotency-Cancel`: who may cancel, and what a cancellation gets in each state of the record.
//! `store_faults` tests cancellations whose writes fail.

use rcgen::{DnType, ExtendedKeyUsagePurpose};
use serde_json::json;

use crate::support::{
    admin::{expect_transition, get, id_of, list_all, release, resolve, single_record},
    cancel::{cancel, expect_cancelled, payment, with_verified_callers},
    client::{Req, Response},
    jwt::{AUDIENCE, ISSUER, Signer, claims, jwks},
    keys::{expect_success, keys},
    metrics::Scrape,
    probe::{by_method, lose_request, lose_response, not_found, pay, with_probe},
    proxy::{Proxy, ProxyBuilder, log_field, run_cli_in},
    scripts::{execute_and_disconnect, execute_and_wait},
    settings::with_wait,
    sync::Latch,
    tls::{TestCa, TlsClient, tls_proxy},
    upstream::{Script, Upstream},
};

fn builder(upstream: &Upstream) -> ProxyBuilder {
    with_verified_callers(Proxy::builder(upstream))
}

#[track_caller]
fn expect_unsupported(response: &Response, reason: &str) {
    response.assert_problem(400, "cancel-unsupported", "not-executed");
    assert!(response.text().contains(reason), "{}", response.text());
}

#[track_caller]
fn expect_unknown(response: &Response) {
    response.assert_problem(409, "outcome-unknown", "unknown");
}

/// Sends a payment that the upstream does not answer, and returns the ID of its record.
fn lose(proxy: &Proxy, key: &str) -> String {
    let response = proxy.send(&payment(key));
    response.assert_problem(502, "outcome-unknown", "unknown");
    response.json()["record_id"].as_str().unwrap().to_owned()
}

#[test]
fn running_operation_is_not_aborted_and_is_then_replayed() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = builder(&upstream).start();
    let mut first = payment("k1").begin(proxy.address());
    upstream.wait_requests(1);

    let cancellation = cancel(payment("k1"));
    proxy
        .send(&cancellation)
        .assert_problem(409, "in-progress", "in-progress");

    latch.open();
    first.response().assert_executed(201);
    proxy.send(&cancellation).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn timeout_or_503_after_a_commit_is_not_cancelled() {
    for status in [408, 503] {
        let upstream = Upstream::start(Script::on_request(move |exchange| {
            exchange.execute();
            exchange.respond(status, &[("Retry-After", "5")], b"");
        }));
        let proxy = builder(&upstream).start();

        proxy.send(&payment("k1")).assert_marked(status, "unknown");
        expect_unknown(&proxy.send(&cancel(payment("k1"))));
        assert_eq!(upstream.executions_total(), 1);
    }
}

#[test]
fn waiting_cancellation_is_decided_by_the_outcome() {
    for (status, expected) in [
        (201, (201, "", "replayed")),
        (502, (409, "outcome-unknown", "unknown")),
        (429, (410, "cancelled", "cancelled")),
    ] {
        let latch = Latch::new();
        let upstream = Upstream::start(execute_and_wait(&latch, status, ""));
        let proxy = with_wait(builder(&upstream)).start();
        let _first = payment("k1").begin(proxy.address());
        upstream.wait_requests(1);

        let mut waiters = [(); 3].map(|()| cancel(payment("k1")).begin(proxy.address()));
        proxy.wait_for_waiters(3);
        latch.open();

        let (status, problem, idempotency_status) = expected;
        for waiter in &mut waiters {
            waiter
                .response()
                .assert_summary(status, problem, idempotency_status);
        }
        assert_eq!(upstream.requests().len(), 1);
    }
}

#[test]
fn waiting_retry_and_waiting_cancellation_agree_after_a_release() {
    let latch = Latch::new();
    let upstream = Upstream::start(execute_and_wait(&latch, 429, ""));
    let proxy = with_wait(builder(&upstream)).start();
    let _first = payment("k1").begin(proxy.address());
    upstream.wait_executions(1);
    upstream.set_script(Script::pay());

    let mut retry = payment("k1").begin(proxy.address());
    let mut cancellation = cancel(payment("k1")).begin(proxy.address());
    proxy.wait_for_waiters(2);
    latch.open();

    // Either request can win the released key.
    let retry = retry.response();
    let cancellation = cancellation.response();
    if cancellation.status == 410 {
        expect_cancelled(&retry);
        assert_eq!(upstream.requests().len(), 1);
    } else {
        retry.assert_executed(201);
        cancellation.assert_replayed(201);
        assert_eq!(upstream.requests().len(), 2);
    }
}

#[test]
fn unknown_outcome_is_not_cancelled_without_proof() {
    for policy in ["unknown = 'hold'", "unknown = 'retry'"] {
        let upstream = Upstream::start(execute_and_disconnect());
        let proxy = builder(&upstream).defaults(policy).start();
        lose(&proxy, "k1");

        let response = proxy.send(&cancel(payment("k1")));
        expect_unknown(&response);
        assert_eq!(upstream.requests().len(), 1);

        let warns_of_a_retry = response.text().contains("will execute it again");
        assert_eq!(warns_of_a_retry, policy.contains("retry"));
    }
}

#[test]
fn probe_that_finds_the_operation_gives_the_replay() {
    let found = by_method(lose_response, |exchange| {
        exchange.respond(200, &[("oncegate.cancelled", "true")], b"paid");
    });
    let upstream = Upstream::start(found);
    let proxy = with_probe(builder(&upstream), "0s").start();
    lose(&proxy, "k1");

    proxy.send(&cancel(payment("k1"))).assert_replayed(200);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn probe_that_would_not_allow_a_retry_does_not_allow_a_cancellation() {
    for probe in [
        "probe = { path = '/payments/{key}', verify = false }",
        "probe = { path = '/payments/{key}', verify = false, settle = '1h' }",
        // No check has passed yet.
        "probe = { path = '/payments/{key}', settle = '0s' }",
    ] {
        let upstream = Upstream::start(by_method(lose_request, not_found));
        let config = builder(&upstream).defaults("unknown = 'probe'");
        let proxy = config.defaults(probe).start();
        lose(&proxy, "k1");

        expect_unknown(&proxy.send(&cancel(payment("k1"))));
    }
}

#[test]
fn cancellation_follows_the_verdict_of_an_operator() {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = builder(&upstream).start();

    let not_executed = json!({ "executed": false, "reason": "a test" });
    resolve(&proxy, &lose(&proxy, "k1"), not_executed);
    expect_cancelled(&proxy.send(&cancel(payment("k1"))));

    let gone = json!({ "executed": true, "status": 410, "reason": "a test" });
    resolve(&proxy, &lose(&proxy, "k2"), gone);
    proxy.send(&cancel(payment("k2"))).assert_replayed(410);

    let executed = json!({ "executed": true, "reason": "a test" });
    resolve(&proxy, &lose(&proxy, "k3"), executed);
    proxy
        .send(&cancel(payment("k3")))
        .assert_problem(409, "response-not-stored", "executed");
}

#[test]
fn request_that_an_operator_released_is_in_progress_while_it_runs() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = builder(&upstream).start();
    let mut first = payment("k1").begin(proxy.address());
    upstream.wait_requests(1);

    let id = id_of(&single_record(&proxy, ""));
    expect_transition(release(&proxy, &id, true), "claimed", "free");
    let cancellation = cancel(payment("k1"));
    proxy
        .send(&cancellation)
        .assert_problem(409, "in-progress", "in-progress");

    latch.open();
    assert_eq!(first.response().status, 201);
    proxy.send(&cancellation).assert_replayed(201);
}

#[test]
fn api_cannot_forge_a_cancellation() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        let headers = [
            ("oncegate.cancelled", "true"),
            ("Idempotency-Status", "cancelled"),
        ];
        exchange.respond(410, &headers, b"The operation was cancelled.\n");
    }));
    let proxy = builder(&upstream).start();

    proxy.send(&payment("k1")).assert_executed(410);
    proxy.send(&cancel(payment("k1"))).assert_replayed(410);

    let id = id_of(&single_record(&proxy, ""));
    let record = get(&proxy, &format!("/records/{id}")).json();
    assert_eq!(record["cancelled"], false);
}

#[test]
fn cancellation_affects_only_its_own_caller() {
    let upstream = Upstream::payments();
    let proxy = builder(&upstream)
        .route("name = 'global'\npath = '/global'\nkey = { uniqueness = 'global' }")
        .start();
    let request = |path, key, user| Req::post(path).key(key).header("X-User", user);

    expect_cancelled(&proxy.send(&cancel(request("/pay", "k1", "alice"))));
    proxy
        .send(&request("/pay", "k1", "bob"))
        .assert_executed(201);

    // With global keys, the first caller owns the key, whether it cancels or executes.
    expect_cancelled(&proxy.send(&cancel(request("/global", "k2", "alice"))));
    proxy
        .send(&request("/global", "k3", "alice"))
        .assert_executed(201);
    for other in [
        request("/global", "k2", "bob"),
        cancel(request("/global", "k2", "bob")),
        cancel(request("/global", "k3", "bob")),
    ] {
        proxy
            .send(&other)
            .assert_problem(409, "caller-changed", "mismatch");
    }
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn refreshed_jwt_finds_the_record_and_an_invalid_one_gets_401() {
    let upstream = Upstream::payments();
    let signer = Signer::es256("k");
    let config = Proxy::builder(&upstream)
        .defaults("scope = ['jwt:sub']")
        .set("jwt", "jwks = 'file:jwks.json'")
        .set("jwt", &format!("issuer = {ISSUER:?}"))
        .set("jwt", &format!("audience = [{AUDIENCE:?}]"));
    std::fs::write(config.dir().join("jwks.json"), jwks(&[&signer])).unwrap();
    let proxy = config.start();
    let with_new_token = |key| Req::pay(key).auth(&signer.token(&claims("alice")));

    proxy.send(&with_new_token("k1")).assert_executed(201);
    proxy
        .send(&cancel(with_new_token("k1")))
        .assert_replayed(201);

    expect_cancelled(&proxy.send(&cancel(with_new_token("k2"))));
    expect_cancelled(&proxy.send(&with_new_token("k2")));

    proxy
        .send(&cancel(Req::pay("k3")))
        .assert_problem(401, "caller-unknown", "not-executed");
    assert_eq!(list_all(&proxy, "").len(), 2);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn renewed_client_certificate_finds_the_record_and_a_missing_one_is_refused() {
    let ca = TestCa::new();
    let upstream = Upstream::payments();
    let client_auth = ", client_ca = 'ca.crt', client_auth = 'optional'";
    let proxy = tls_proxy(&ca, &upstream, client_auth)
        .defaults("scope = ['client-cert']")
        .start();

    let with_new_certificate = |name: &str, request: Req| {
        ca.issue_with(name, "client.test", |params| {
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
            params.distinguished_name.push(DnType::CommonName, name);
        });
        TlsClient::with_client_cert(&ca, &ca, name).send(proxy.address(), &request)
    };
    let request = |key: &str| Req::post("/pay").key(key);

    with_new_certificate("alice", request("k1")).assert_executed(201);
    with_new_certificate("alice", cancel(request("k1"))).assert_replayed(201);

    expect_cancelled(&with_new_certificate("alice", cancel(request("k2"))));
    expect_cancelled(&with_new_certificate("alice", request("k2")));
    with_new_certificate("bob", request("k2")).assert_executed(201);

    let stranger = TlsClient::trusting(&ca);
    let refused = stranger.send(proxy.address(), &cancel(request("k3")));
    expect_unsupported(&refused, "is not identified");
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn cancellation_that_cannot_be_honoured_is_refused_and_never_forwarded() {
    let upstream = Upstream::payments();
    let mut config = builder(&upstream);
    for (name, settings) in [
        ("off", "mode = 'off'"),
        ("shadow", "mode = 'shadow'"),
        ("body", "mode = 'shadow'\nkey = { sources = ['json:/id'] }"),
        ("required", "key = { required = true }"),
        (
            "hash",
            "key = { sources = ['header:Idempotency-Key', 'request-hash'] }",
        ),
        ("bypass", "store_down = 'bypass'"),
        ("webhook", "outcome = 'webhook'"),
        ("shared", "anonymous = 'share'"),
        ("global", "anonymous = 'share'\nkey.uniqueness = 'global'"),
        ("everyone", "scope = []"),
        (
            "token",
            "scope = ['header:Authorization']\nreplay = { authorize = 'GET /me' }",
        ),
        (
            "mixed",
            "scope = ['trusted-header:X-User', 'header:Authorization']",
        ),
        ("cookie", "scope = ['trusted-header:X-User', 'cookie:sid']"),
    ] {
        config = config.route(&format!("name = '{name}'\npath = '/{name}'\n{settings}"));
    }
    let proxy = config.start();

    let without_key = |path| Req::post(path).header("X-User", "alice");
    let with_key = |path| without_key(path).key("k1");
    let grpc = with_key("/pay")
        .without("Content-Type")
        .header("Content-Type", "application/grpc");
    let upgrade = Req::get("/pay")
        .header("Connection", "Upgrade")
        .header("Upgrade", "websocket");

    for (request, reason) in [
        (with_key("/off"), "are not protected"),
        (with_key("/shadow"), "shadow mode"),
        (with_key("/body"), "shadow mode"),
        (without_key("/pay"), "no idempotency key"),
        (without_key("/required"), "no idempotency key"),
        (without_key("/hash"), "by its content"),
        (with_key("/bypass"), "store_down"),
        (with_key("/webhook"), "webhook"),
        (Req::pay("k1"), "is not identified"),
        (with_key("/shared"), "without credentials"),
        (Req::post("/global").key("k1"), "is not identified"),
        (with_key("/everyone"), "is not identified"),
        (with_key("/token").auth("a"), "is not identified"),
        (with_key("/mixed"), "change between attempts"),
        (with_key("/cookie"), "change between attempts"),
        (Req::new("DELETE", "/pay").key("k1"), "this method"),
        (upgrade, "this method"),
        (grpc, "gRPC"),
    ] {
        expect_unsupported(&proxy.send(&cancel(request)), reason);
    }

    for request in [
        payment("k1").header("Idempotency-Cancel", "false"),
        payment("k1").header("Idempotency-Cancel", ""),
        payment("k1").header("Idempotency-Cancel", "true, true"),
        payment("k1").header("Idempotency_Cancel", "true"),
        cancel(cancel(payment("k1"))),
    ] {
        expect_unsupported(&proxy.send(&request), "must be sent once");
    }

    assert_eq!(upstream.connections(), 0);
    assert_eq!(list_all(&proxy, "").len(), 0);
}

/// Unlike [`payment`], this does not quote the `value`.
fn with_key_header(value: &str) -> Req {
    Req::post("/pay")
        .header("Idempotency-Key", value)
        .header("X-User", "alice")
}

#[test]
fn suffix_is_removed_from_the_key_of_a_cancellation() {
    let upstream = Upstream::payments();
    let proxy = builder(&upstream)
        .defaults("key = { pattern = 'k[0-9]', max_length = 2 }")
        .defaults("fingerprint = { headers = ['Idempotency-Key'] }")
        .start();

    for (paid, delayed) in [("k1", "k2"), ("\"k3\"", "\"k4\"")] {
        let cancel_key = |key| proxy.send(&cancel(with_key_header(&format!("{key};cancel"))));

        proxy.send(&with_key_header(paid)).assert_executed(201);
        cancel_key(paid).assert_replayed(201);

        expect_cancelled(&cancel_key(delayed));
        expect_cancelled(&proxy.send(&with_key_header(delayed)));
    }
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn suffix_may_follow_any_header_of_the_key() {
    let upstream = Upstream::payments();
    let proxy = builder(&upstream)
        .route(
            "name = 'pay'\npath = '/pay'\n\
             key = { sources = [['header:X-Order', 'header:X-Step'], 'header:X-Key'] }",
        )
        .start();
    let with = |lines: &[(&str, &str)]| {
        let request = Req::post("/pay").header("X-User", "alice");
        lines.iter().fold(request, |request, (name, value)| {
            request.header(name, value)
        })
    };

    let original = with(&[("X-Order", "7"), ("X-Step", "1")]);
    proxy.send(&original).assert_executed(201);
    proxy
        .send(&cancel(with(&[("X-Order", "7;cancel"), ("X-Step", "1")])))
        .assert_replayed(201);

    expect_cancelled(&proxy.send(&cancel(with(&[("X-Key", "k1;cancel")]))));
    expect_cancelled(&proxy.send(&with(&[("X-Key", "k1")])));
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn suffix_without_the_header_is_never_forwarded() {
    let upstream = Upstream::payments();
    let proxy = builder(&upstream)
        .route("name = 'shadow'\npath = '/shadow'\nmode = 'shadow'")
        .route("name = 'off'\npath = '/off'\nmode = 'off'")
        .route("name = 'query'\npath = '/query'\nkey = { sources = ['query:id', 'header:X-Key'] }")
        .start();

    for key in ["k1;cancel", "\"k1\";cancel"] {
        let response = proxy.send(&with_key_header(key));
        response.assert_problem(400, "key-invalid", "not-executed");
        assert!(response.text().contains("may have dropped"), "{response:?}");
    }

    for (method, target, reason) in [
        ("POST", "/shadow", "shadow mode"),
        ("POST", "/off", "not protected"),
        ("DELETE", "/pay", "this method"),
        ("POST", "/query", "no idempotency key"),
        ("POST", "/query?id=k1", "may have dropped"),
    ] {
        let request = Req::new(method, target)
            .header("Idempotency-Key", "k1;cancel")
            .header("X-User", "alice");
        expect_unsupported(&proxy.send(&request), reason);
    }

    assert_eq!(upstream.connections(), 0);
    assert_eq!(list_all(&proxy, "").len(), 0);
}

#[test]
fn suffix_inside_the_key_never_gives_cancelled() {
    let upstream = Upstream::payments();
    let proxy = builder(&upstream)
        .defaults("key = { sources = ['header:Idempotency-Key', 'query:id', 'json:/id'] }")
        .start();
    let without_header = |target| Req::post(target).header("X-User", "alice");

    for request in [
        with_key_header("\"k1;cancel\""),
        without_header("/pay?id=k1%3Bcancel"),
        without_header("/pay").body(r#"{"id":"k1;cancel"}"#),
    ] {
        expect_unsupported(&proxy.send(&cancel(request)), "after any quotes");
    }

    assert_eq!(upstream.connections(), 0);
    assert_eq!(list_all(&proxy, "").len(), 0);
}

#[test]
fn changed_second_entry_of_the_scope_never_gives_cancelled() {
    for (uniqueness, status, problem, mark) in [
        ("caller", 400, "cancel-unsupported", "not-executed"),
        ("global", 409, "caller-changed", "mismatch"),
    ] {
        let upstream = Upstream::payments();
        let proxy = builder(&upstream)
            .defaults("scope = ['trusted-header:X-User', 'header:X-API-Key']")
            .defaults(&format!("key = {{ uniqueness = '{uniqueness}' }}"))
            .start();
        let with = |api_key| payment("k1").header("X-API-Key", api_key);
        proxy.send(&with("old")).assert_executed(201);

        for changed in [with("new"), payment("k1")] {
            proxy
                .send(&cancel(changed))
                .assert_summary(status, problem, mark);
        }
        if uniqueness == "global" {
            expect_cancelled(&proxy.send(&cancel(payment("k2"))));

            let unverified = cancel(with("old").without("X-User"));
            expect_unsupported(&proxy.send(&unverified), "is not identified");
        }
        assert_eq!(upstream.executions_total(), 1);
    }
}

#[test]
fn route_that_releases_a_status_after_a_commit_refuses_cancellations() {
    for (status, uniqueness) in [
        (202, "caller"),
        (302, "caller"),
        (303, "caller"),
        (408, "caller"),
        (500, "global"),
        (502, "caller"),
        (503, "caller"),
        (504, "caller"),
        (524, "caller"),
    ] {
        let upstream = Upstream::start(Script::on_request(move |exchange| {
            exchange.execute();
            exchange.respond(status, &[], b"");
        }));
        let proxy = builder(&upstream)
            .defaults(&format!("outcome = {{ release = [{status}] }}"))
            .defaults(&format!("key = {{ uniqueness = '{uniqueness}' }}"))
            .start();

        proxy.send(&payment("k1")).assert_released(status);
        expect_unsupported(&proxy.send(&cancel(payment("k1"))), "outcome.release");
        assert_eq!(upstream.executions_total(), 1);
    }
}

#[test]
fn store_that_may_evict_refuses_cancellations_until_a_restart() {
    let upstream = Upstream::payments();
    let config = builder(&upstream)
        .defaults("key = { uniqueness = 'global' }")
        .set("store", "allow_eviction = true");
    let mut proxy = config.start();
    let cancellation = cancel(payment("k1"));
    expect_unsupported(&proxy.send(&cancellation), "allow_eviction");

    proxy.config = config.set("store", "allow_eviction = false");
    proxy.reload(&proxy.config).unwrap();
    expect_unsupported(&proxy.send(&cancellation), "allow_eviction");

    proxy.kill_9();
    proxy.restart();
    expect_cancelled(&proxy.send(&cancellation));
    assert_eq!(upstream.connections(), 0);
}

#[test]
fn flood_of_cancellations_leaves_room_for_executions() {
    for route in [None, Some("name = 'pay'\npath = '/pay'")] {
        let upstream = Upstream::start(Script::on_request(|exchange| {
            exchange.execute();
            exchange.respond(201, &[], &vec![b'x'; 600 << 10]);
        }));
        let mut config = builder(&upstream)
            .buffer_responses()
            .store("file:records.db")
            .set("store", "max_size = '1MiB'");
        if let Some(route) = route {
            config = config.route(route);
        }
        let proxy = config.start();

        // One large response shortens the flood.
        proxy.send(&payment("large")).assert_executed(201);
        upstream.set_script(Script::pay());
        expect_cancelled(&proxy.send_until_not(&cancel(payment("first")), "overloaded"));

        let refusal = (0..10_000)
            .map(|key| proxy.send(&cancel(payment(&format!("k{key}")))))
            .find(|response| response.status != 410);
        refusal
            .unwrap()
            .assert_problem(503, "overloaded", "not-executed");

        expect_cancelled(&proxy.send(&cancel(payment("first"))));
        proxy.send(&payment("new")).assert_executed(201);
        proxy.send(&cancel(payment("new"))).assert_replayed(201);
        assert_eq!(upstream.executions_total(), 2);
    }
}

#[test]
fn untrusted_peer_cannot_cancel() {
    let upstream = Upstream::payments();
    let proxy = builder(&upstream)
        .set("server", "trusted_proxies = ['192.0.2.0/24']")
        .start();

    expect_unsupported(&proxy.send(&cancel(payment("k1"))), "is not identified");
}

#[test]
fn header_is_honoured_if_connection_lists_it_or_the_key_is_in_the_body() {
    let upstream = Upstream::payments();
    let proxy = builder(&upstream)
        .route("name = 'body'\npath = '/body'\nkey = { sources = ['json:/id'] }")
        .start();

    let hop_by_hop = payment("k1").header("Connection", "Idempotency-Cancel");
    expect_cancelled(&proxy.send(&cancel(hop_by_hop)));

    let in_body = Req::post("/body")
        .header("X-User", "alice")
        .body(r#"{"id":7}"#);
    expect_cancelled(&proxy.send(&cancel(in_body.clone())));
    expect_cancelled(&proxy.send(&in_body));
    assert_eq!(upstream.connections(), 0);
}

#[test]
fn header_never_reaches_the_api() {
    let upstream = Upstream::start(by_method(lose_response, |exchange| {
        exchange.respond(200, &[], br#"{"id":"alice"}"#);
    }));
    // These settings would copy any other header to the lookup, the probe and the authorization.
    let proxy = with_probe(Proxy::builder(&upstream), "0s")
        .defaults("scope = ['forward-auth']")
        .defaults("forward_auth = { request = 'GET /me', identity = 'json:/id' }")
        .defaults("replay = { authorize = 'GET /allowed' }")
        .defaults("caller_headers = { include = ['Idempotency-Cancel'] }")
        .defaults("fingerprint = { headers = ['Idempotency-Cancel'] }")
        .start();

    proxy
        .send(&Req::pay("k1"))
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy
        .send(&cancel(Req::pay("k1").auth("refreshed")))
        .assert_replayed(200);
    assert_eq!(upstream.last_request().target, "/allowed");
    expect_cancelled(&proxy.send(&cancel(Req::pay("k2"))));

    upstream.set_script(Script::pay());
    let unprotected = "POST /pay HTTP/1.1\r\nHost: api.test\r\nTransfer-Encoding: chunked\r\n\
         Trailer: Idempotency-Cancel, X-Sum\r\n\r\n0\r\nIdempotency-Cancel: true\r\n\
         X-Sum: 17\r\n\r\n";
    assert_eq!(proxy.send_raw(unprotected).response().status, 201);

    let received = String::from_utf8_lossy(&upstream.bytes()).to_lowercase();
    assert!(received.contains("x-sum: 17"), "{received}");
    assert!(!received.contains("cancel: true"), "{received}");
}

#[test]
fn replay_authorization_applies_to_a_cancellation() {
    let upstream = Upstream::start(by_method(pay, |exchange| exchange.respond(403, &[], b"")));
    let proxy = builder(&upstream)
        .defaults("replay = { authorize = 'GET /me' }")
        .start();

    proxy.send(&payment("k1")).assert_executed(201);
    proxy
        .send(&cancel(payment("k1")))
        .assert_marked(403, "not-executed");
}

#[test]
fn browser_may_send_the_header_and_read_the_answer() {
    const SHOP: &str = "https://shop.test";
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(204, &[("Access-Control-Allow-Origin", SHOP)], b"");
    }));
    let proxy = builder(&upstream)
        .set("cors", &format!("allow_origins = [{SHOP:?}]"))
        .start();

    let preflight = Req::new("OPTIONS", "/pay")
        .header("Origin", SHOP)
        .header("Access-Control-Request-Method", "POST")
        .header("Access-Control-Request-Headers", "idempotency-cancel,x-a");
    let approval = proxy.send(&preflight);
    let forwarded = upstream.last_request();
    assert_eq!(
        forwarded.header("access-control-request-headers"),
        Some("x-a")
    );
    assert_eq!(
        approval.header("access-control-allow-headers"),
        Some("idempotency-cancel")
    );

    for request in [cancel(payment("k1")), payment("k1")] {
        let response = proxy.send(&request.header("Origin", SHOP));
        expect_cancelled(&response);
        assert_eq!(response.header("access-control-allow-origin"), Some(SHOP));
    }
}

#[test]
fn operators_see_cancellations_and_no_execution() {
    let upstream = Upstream::payments();
    let proxy = builder(&upstream)
        .defaults("unknown = 'probe'")
        .defaults("probe = { path = '/payments/{key}', settle = '0s' }")
        .start();

    expect_cancelled(&proxy.send(&cancel(payment("k1"))));
    let line = proxy.wait_event("request");
    assert_eq!(log_field(&line, "outcome"), Some(&json!("cancelled")));
    assert_eq!(log_field(&line, "cancellation"), Some(&json!(true)));

    expect_cancelled(&proxy.send(&payment("k1")));
    expect_unsupported(&proxy.send(&cancel(Req::pay("k2"))), "is not identified");

    let scrape = Scrape::fetch(&proxy);
    scrape.expect("_defaults", &[("cancelled", 2), ("not-executed", 1)]);
    assert_eq!(scrape.sum("oncegate_probe_checks_total"), 0.0);
    assert_eq!(upstream.connections(), 0);

    let report = get(&proxy, "/report").json();
    let expected = json!({
        "executed": 0, "server_errors": 0, "replayed": 0, "released": 0,
        "rejected": { "cancel-unsupported": 1 }, "unknown": 0, "cancelled": 2, "without_key": 0
    });
    assert_eq!(report["routes"][0]["requests"], expected);

    let id = id_of(&single_record(&proxy, ""));
    let shown = expect_success(keys(&proxy, &["show", &id]));
    assert!(shown.contains("\ncancelled             true\n"), "{shown}");
}

#[test]
fn explain_predicts_the_answer() {
    let config = with_verified_callers(ProxyBuilder::new("http://127.0.0.1:9"));
    config.write();
    let file = config.file();
    let explain = |method: &str, headers: &[&str]| {
        let mut args = vec![
            "explain",
            "--config",
            file.to_str().unwrap(),
            method,
            "/pay",
        ];
        for header in headers {
            args.extend(["-H", header]);
        }
        expect_success(run_cli_in(config.dir(), &args))
    };
    let key = "Idempotency-Key: k1";
    let user = "X-User: alice";
    let header = "Idempotency-Cancel: true";

    // The cancellation has the fingerprint and record ID of the original request.
    let original = explain("POST", &[key, user]);
    let cancellation = explain("POST", &[key, user, header]);
    let added = cancellation.strip_prefix(&original).unwrap();
    assert!(
        original.contains("can send Idempotency-Cancel"),
        "{original}"
    );
    assert!(added.contains("410 cancelled"), "{added}");

    let with_suffix = "Idempotency-Key: k1;cancel";
    assert_eq!(explain("POST", &[with_suffix, user, header]), cancellation);
    let dropped = explain("POST", &[with_suffix, user]);
    assert!(dropped.contains("400 key-invalid"), "{dropped}");

    for refused in [
        explain("POST", &[key, header]),
        explain("POST", &[user, header]),
        explain("PUT", &[key, user, header]),
        explain("PUT", &[with_suffix, user]),
        explain("POST", &[key, user, "Idempotency-Cancel: 1"]),
    ] {
        assert!(refused.contains("400 cancel-unsupported"), "{refused}");
    }
}

#[test]
fn explain_and_proxy_agree_on_an_oversized_cancellation() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("max_request_body = '4B'")
        .start();

    let response = proxy.send(&cancel(Req::pay("k1").body("12345")));
    response.assert_problem(400, "cancel-unsupported", "not-executed");
    assert_eq!(upstream.executions_total(), 0);

    let mut args = vec!["explain", "POST", "/pay", "-d", "12345"];
    args.extend(["-H", "Authorization: Bearer a"]);
    args.extend(["-H", "Idempotency-Key: k1"]);
    args.extend(["-H", "Idempotency-Cancel: true"]);
    let predicted = expect_success(run_cli_in(proxy.config.dir(), &args));
    assert!(predicted.contains("400 cancel-unsupported"), "{predicted}");
}
