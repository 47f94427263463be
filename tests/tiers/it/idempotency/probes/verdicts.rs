//! `unknown = "probe"`: when the proxy queries the upstream about an unknown outcome, and what the
//! query contains.

use std::{fs, time::Duration};

use crate::support::{
    cancel::{cancel, payment, with_verified_callers},
    client::{Req, in_background, parallel},
    http1::{DEADLINE, find},
    probe::{
        ConcurrencyGauge, by_method, lose_request, lose_response, not_found, probe_count,
        with_probe,
    },
    proxy::{Proxy, stop},
    sync::Latch,
    upstream::{Script, Upstream, pairs},
};

#[test]
fn concurrent_retries_share_an_inconclusive_probe() {
    let (gauge, latch) = (ConcurrencyGauge::default(), Latch::new());
    let (script_gauge, script_latch) = (gauge.clone(), latch.clone());
    let upstream = Upstream::start(by_method(lose_response, move |exchange| {
        script_gauge.track(|| script_latch.wait());
        exchange.respond(500, &[], b"");
    }));
    let proxy = with_probe(Proxy::builder(&upstream), "0s").start();

    proxy
        .send(&Req::pay("k1"))
        .assert_problem(502, "outcome-unknown", "unknown");

    let address = proxy.address().clone();
    let retries = in_background(move || parallel(8, |_| Req::pay("k1").send(&address)));
    latch.wait_for_waiters(1);

    // Waiting retries are not observable, so allow time for them to arrive. Late ones start a new
    // probe, which is also valid.
    std::thread::sleep(Duration::from_millis(200));
    latch.open();
    for response in retries.join().unwrap() {
        response.assert_problem(409, "outcome-unknown", "unknown");
    }
    assert_eq!(gauge.peak(), 1);
    println!("{} probes for 8 retries", probe_count(&upstream));
}

#[test]
fn quoted_key_is_looked_up_with_and_without_its_quotes() {
    // `Req` quotes its key. `stored` is the spelling under which the upstream finds it, if any.
    for (stored, probes, status) in [
        ("/k1", 1, "replayed"),
        ("/%22k1%22", 2, "replayed"),
        ("none", 2, "unknown"),
    ] {
        let upstream = Upstream::start(by_method(lose_response, move |exchange| {
            exchange.respond(
                if exchange.request.target.ends_with(stored) {
                    200
                } else {
                    404
                },
                &[],
                b"{}",
            );
        }));
        let proxy = with_probe(Proxy::builder(&upstream), "0s").start();

        proxy
            .send(&Req::pay("k1"))
            .assert_problem(502, "outcome-unknown", "unknown");
        assert_eq!(proxy.send(&Req::pay("k1")).idempotency_status(), status);
        assert_eq!(probe_count(&upstream), probes);
        assert_eq!(
            upstream.executions_total(),
            if status == "replayed" { 1 } else { 2 }
        );
    }
}

#[test]
fn failed_query_for_the_quoted_key_holds_the_record() {
    let upstream = Upstream::start(by_method(lose_response, |exchange| {
        match exchange.request.target.as_str() {
            "/payments/k1" => not_found(exchange),
            _ => exchange.respond(500, &[], b""),
        }
    }));
    let proxy = with_probe(Proxy::builder(&upstream), "0s").start();

    proxy
        .send(&Req::pay("k1"))
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!((probe_count(&upstream), upstream.executions("k1")), (2, 1));
}

#[test]
fn quoted_value_of_another_key_source_is_not_looked_up() {
    let upstream = Upstream::start(by_method(lose_request, |exchange| {
        match exchange.request.target.as_str() {
            "/payments/%22other%22" => exchange.respond(200, &[], b"another payment"),
            _ => not_found(exchange),
        }
    }));
    let proxy = with_probe(Proxy::builder(&upstream), "1h")
        .defaults("key.sources = ['header:X-Payment', 'header:Idempotency-Key']")
        .start();
    let request = Req::pay("other").header("X-Payment", "k1");

    proxy
        .send(&request)
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy
        .send(&request)
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(upstream.executions_total(), 0);
}

#[test]
fn probe_carries_the_csrf_token_of_the_retry() {
    for name in ["X-WP-Nonce", "X-CSRF-Token"] {
        let upstream = Upstream::start(by_method(lose_response, move |exchange| {
            match exchange.request.header(name) {
                Some("new") => exchange.respond(200, &[], b"{}"),
                _ => not_found(exchange),
            }
        }));
        let proxy = with_probe(Proxy::builder(&upstream), "0s").start();

        proxy
            .send(&Req::pay("k1").header(name, "old"))
            .assert_problem(502, "outcome-unknown", "unknown");
        proxy
            .send(&Req::pay("k1").header(name, "new"))
            .assert_replayed(200);
        assert_eq!(upstream.executions_total(), 1);
    }
}

#[test]
fn probe_carries_only_credentials_and_forwarding_headers() {
    let upstream = Upstream::start(by_method(lose_response, |exchange| {
        exchange.respond(200, &[], b"found")
    }));
    let proxy = with_probe(Proxy::builder(&upstream), "0s")
        .route(
            "name = \"session\"\npath = \"/session\"\n\
             scope = [\"cookie:sid\", \"header:X-Tenant\"]",
        )
        .route("name = \"all\"\npath = \"/all\"\nscope = []")
        .start()
        .with_other_peer();

    let with_extra_headers = |request: Req| {
        request
            .header("X-Junk", "junk")
            .header("Accept-Encoding", "gzip")
            .header("X-HTTP-Method-Override", "DELETE")
            .header("If-None-Match", "*")
            .header("X-Forwarded-For", "6.6.6.6")
            .header("CDN-Loop", "other")
    };

    let probe_for = |request: Req| {
        proxy
            .send(&request)
            .assert_problem(502, "outcome-unknown", "unknown");
        proxy.send(&request).assert_replayed(200);
        upstream.last_request()
    };

    let forwarding = [
        ("X-Forwarded-For", "192.88.99.0"),
        ("X-Forwarded-Host", "api.test"),
        ("X-Forwarded-Proto", "http"),
    ];
    let lower = |name: &str| name.to_ascii_lowercase();

    let check = |request: crate::support::upstream::Request, credentials: &[(&str, &str)]| {
        let mut headers: Vec<(String, String)> = pairs(&request.head.headers)
            .iter()
            .map(|(name, value)| (lower(name), (*value).to_owned()))
            .collect();
        let cdn_loop = headers
            .iter()
            .position(|(name, _)| name == "cdn-loop")
            .expect("the probe should have a CDN-Loop header");
        assert!(
            headers.remove(cdn_loop).1.starts_with("oncegate-"),
            "CDN-Loop should list only oncegate"
        );
        headers.sort();
        let mut expected: Vec<(String, String)> =
            [("Host", "api.test"), ("Cache-Control", "no-cache")]
                .iter()
                .chain(credentials)
                .chain(&forwarding)
                .map(|(name, value)| (lower(name), (*value).to_owned()))
                .collect();
        expected.sort();
        assert_eq!(headers, expected);
        assert!(request.body.bytes.is_empty());
    };

    let request = probe_for(with_extra_headers(
        Req::pay("k1")
            .header("x-api-key", "k")
            .header("Cookie", "sid=1; other=2"),
    ));
    assert_eq!(
        (request.method.as_str(), request.target.as_str()),
        ("GET", "/payments/k1")
    );
    assert!(
        request.header_names().contains(&"Authorization")
            && request.header_names().contains(&"x-api-key"),
        "header case should be preserved"
    );

    check(
        request,
        &[
            ("Authorization", "Bearer a"),
            ("x-api-key", "k"),
            ("Cookie", "sid=1; other=2"),
        ],
    );

    let cookies = Req::post("/session")
        .key("k2")
        .auth("not a source")
        .header("Cookie", "other=2; sid=s3cret; x=y");
    check(
        probe_for(with_extra_headers(cookies.header("X-Tenant", "t"))),
        &[
            ("Authorization", "Bearer not a source"),
            ("Cookie", "other=2; sid=s3cret; x=y"),
            ("X-Tenant", "t"),
        ],
    );
    check(
        probe_for(with_extra_headers(Req::post("/all").key("k3").auth("a"))),
        &[("Authorization", "Bearer a")],
    );
}

#[test]
fn probe_carries_the_fingerprinted_headers_that_select_data() {
    let upstream = Upstream::start(by_method(lose_response, |exchange| {
        let is_sandbox = exchange.request.header("X-Sandbox") == Some("1");
        exchange.respond(
            200,
            &[],
            if is_sandbox {
                br#"[{"key": "k1"}]"#
            } else {
                b"[]"
            },
        );
    }));
    let sent = [
        ("X-Sandbox", "1"),
        ("Accept", "application/vnd.v2+json"),
        ("Iffy", "1"),
        ("X-Api-Key", "k"),
    ];

    let omitted = [
        ("If-Match", "*"),
        ("If_None_Match", "*"),
        ("Range", "bytes=0-1"),
        ("Content-Language", "de"),
        ("X-HTTP-Method-Override", "POST"),
        ("X-Amz-Target", "Payments.Create"),
        ("Accept-Encoding", "gzip"),
    ];

    let headers = || sent.iter().chain(&omitted);
    let proxy = Proxy::builder(&upstream)
        .defaults(&format!(
            "fingerprint.headers = {:?}",
            headers().map(|(name, _)| name).collect::<Vec<_>>()
        ))
        .defaults(
            "unknown = 'probe'\nprobe.path = '/payments'\nprobe.results = 'json:'\n\
             probe.settle = '0s'",
        )
        .defaults("probe.match = { '/key' = '{key}' }\nscope = ['header:Authorization']")
        .start();
    let request = headers().fold(Req::pay("k1"), |request, (name, value)| {
        request.header(name, value)
    });

    proxy
        .send(&request)
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy.send(&request).assert_replayed(200);
    assert_eq!(
        (probe_count(&upstream), upstream.executions_total()),
        (2, 1)
    );

    for probe in &upstream.requests()[1..] {
        assert!(
            sent.iter()
                .all(|(name, value)| probe.headers(name) == [*value]),
            "{probe:?}"
        );
        assert!(
            omitted.iter().all(|(name, _)| probe.header(name).is_none()),
            "{probe:?}"
        );
    }
}

#[test]
fn key_is_percent_encoded_in_probe_path() {
    let upstream = Upstream::start(by_method(lose_response, |exchange| {
        exchange.respond(200, &[], br#"{"k": "a&key=/b"}"#)
    }));
    let proxy = with_probe(Proxy::builder(&upstream), "0s")
        .route(
            "name = 'query'\npath = '/query'\n\
             probe = { path = '/payments?key={key}', match = { '/k' = '{key}' } }",
        )
        .start();

    for (key, target) in [
        ("100%", "/payments/100%25"),
        ("%2F..%2f", "/payments/%252F..%252f"),
        ("%C3%BC", "/payments/%25C3%25BC"),
        ("a b?c#d", "/payments/a%20b%3Fc%23d"),
        ("x;y,z", "/payments/x%3By%2Cz"),
        ("{key}", "/payments/%7Bkey%7D"),
        (
            "8e03978e-40d5-43dd-bc93-6894a57f9324",
            "/payments/8e03978e-40d5-43dd-bc93-6894a57f9324",
        ),
    ] {
        proxy
            .send(&Req::pay(key))
            .assert_problem(502, "outcome-unknown", "unknown");
        proxy.send(&Req::pay(key)).assert_replayed(200);
        assert_eq!(upstream.last_request().target, target);
        assert_eq!(upstream.executions(key), 1);
    }

    let query = Req::post("/query").auth("a").key("a&key=/b");
    proxy
        .send(&query)
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy.send(&query).assert_replayed(200);
    assert_eq!(
        upstream.last_request().target,
        "/payments?key=a%26key%3D%2Fb"
    );

    // Servers resolve dot segments and slashes even when encoded, so these keys are never probed.
    let before = upstream.requests().len();
    for key in [".", "..", "INV/2026/0042", "../../internal/config", r"a\\b"] {
        proxy
            .send(&Req::pay(key))
            .assert_problem(502, "outcome-unknown", "unknown");
        proxy
            .send(&Req::pay(key))
            .assert_problem(409, "outcome-unknown", "unknown");
    }
    assert_eq!(upstream.requests().len(), before + 5);
}

#[test]
fn mismatch_or_changed_caller_does_not_probe() {
    let upstream = Upstream::start(by_method(lose_response, |exchange| {
        exchange.respond(200, &[], b"found")
    }));
    let proxy = with_probe(Proxy::builder(&upstream), "0s").start();
    // Header `{"alg":"none"}`, payload `{"sub":"me"}`.
    let token = |signature: &str| format!("eyJhbGciOiJub25lIn0.eyJzdWIiOiJtZSJ9.{signature}");
    let request = Req::post("/pay").key("k1").auth(&token("AAAA"));

    proxy
        .send(&request)
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy
        .send(&request.clone().auth(&token("BBBB")))
        .assert_problem(409, "caller-changed", "mismatch");
    proxy
        .send(&request.clone().body("{}"))
        .assert_problem(422, "key-reused", "mismatch");
    assert_eq!(probe_count(&upstream), 0);

    proxy.send(&request).assert_replayed(200);
    proxy
        .send(&request.auth(&token("BBBB")))
        .assert_problem(409, "caller-changed", "mismatch");
    assert_eq!((probe_count(&upstream), upstream.executions("k1")), (1, 1));
}

#[test]
fn cookie_in_the_response_to_a_probe_is_not_stored() {
    let upstream = Upstream::start(by_method(lose_response, |exchange| {
        exchange.chunked(200, &[("Set-Cookie", "sid=secret-header")]);
        exchange.chunk(b"the payment");
        exchange.last_chunk(&[("Set-Cookie", "sid=secret-trailer")]);
    }));
    let builder = with_probe(Proxy::builder(&upstream), "0s").store("file:records.db");
    let proxy = builder.start();

    proxy
        .send(&Req::pay("k1"))
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy.send(&Req::pay("k1")).assert_replayed(200);
    stop(proxy);

    let file = fs::read(builder.dir().join("records.db")).unwrap();
    assert!(find(&file, b"the payment").is_some());
    assert_eq!(find(&file, b"sid=secret"), None);
}

#[test]
fn probe_without_a_free_connection_cancels_nothing() {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        match exchange.request.operation().as_str() {
            "k1" => lose_response(exchange),
            _ => script_latch.wait(),
        }
    }));
    let proxy = with_probe(with_verified_callers(Proxy::builder(&upstream)), "0s")
        .set("upstream", "max_connections = 1")
        .set("upstream", "connect_timeout = '1s'")
        .start();
    proxy
        .send(&payment("k1"))
        .assert_problem(502, "outcome-unknown", "unknown");

    let _other = payment("other").begin(proxy.address());
    latch.wait_for_waiters(1);
    let cancellation = proxy.send(&cancel(payment("k1")));

    cancellation.assert_problem(503, "overloaded", "not-executed");
    assert_eq!((probe_count(&upstream), upstream.executions("k1")), (0, 1));
    latch.open();
}

#[test]
fn response_that_exceeds_the_free_memory_is_recovered_by_a_later_probe() {
    let upstream = Upstream::start(by_method(lose_response, |exchange| {
        exchange.respond(200, &[], &vec![b'x'; 512 << 10]);
    }));
    let builder = with_probe(Proxy::builder(&upstream), "0s");
    let proxy = builder
        .clone()
        .set("limits", "body_memory = '256KiB'")
        .start();

    proxy
        .send(&Req::pay("k1"))
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(503, "overloaded", "not-executed");

    proxy.reload(&builder).unwrap();
    proxy.send(&Req::pay("k1")).assert_replayed(200);
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn probe_is_cancelled_after_shutdown_grace() {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(by_method(lose_response, move |exchange| {
        script_latch.wait();
        exchange.respond(200, &[], b"found");
    }));
    let mut proxy = with_probe(Proxy::builder(&upstream), "0s")
        .set("server", "shutdown_grace = \"300ms\"")
        .start();

    proxy
        .send(&Req::pay("k1"))
        .assert_problem(502, "outcome-unknown", "unknown");

    let mut client = Req::pay("k1").begin(proxy.address());
    latch.wait_for_waiters(1);
    proxy.sigterm();
    client
        .response()
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(proxy.wait_exit(DEADLINE), 0);
    latch.open();
}
