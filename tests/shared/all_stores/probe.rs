//! `unknown = "probe"`: a retry resolves an unknown outcome by querying the upstream for the
//! operation.

use std::time::{Duration, Instant};

use crate::support::{
    backend::{Backend, each_durable_store, each_store},
    client::{Req, in_background, parallel},
    probe::{
        ConcurrencyGauge, by_method, lose_request, lose_response, not_found, pay, probe_count,
        with_probe,
    },
    sync::Latch,
    upstream::{Exchange, Script, Upstream},
};

each_store! {
    executed_operation_replays_probe_response => found_executed;
    unexecuted_operation_runs_after_settle_time => found_not_executed;
    released_takeover_restores_the_unknown_record => released_takeover;
    inconclusive_probe_leaves_outcome_unknown => inconclusive;
    oversized_probe_response_still_proves_execution => oversized_response;
    concurrent_retries_share_one_probe => concurrent_retries;
}

each_durable_store! {
    crash_during_probe_leaves_record_unchanged => crash_during_probe;
    expired_claim_of_crashed_instance_is_probed => expired_claim;
}

fn found_executed(backend: &Backend) {
    let upstream = Upstream::start(by_method(lose_response, |exchange| {
        let headers = [
            ("Content-Type", "application/json"),
            ("Link", "</a>"),
            ("Link", "</b>"),
            ("Set-Cookie", "session=secret"),
            ("X-Request-Id", "of the probe"),
            ("Idempotency-Status", "forged"),
            ("ETag", "\"7\""),
        ];
        exchange.respond(200, &headers, b"{\"paid\": true}");
    }));
    let proxy = with_probe(backend.proxy(&upstream), "1h").start();
    let request = Req::pay("k1");
    proxy
        .send(&request)
        .assert_problem(502, "outcome-unknown", "unknown");
    assert_eq!(
        probe_count(&upstream),
        0,
        "only retries should trigger a probe"
    );
    let first = proxy.send(&request);
    first.assert_replayed(200);
    assert!(first.is_replay());
    assert_eq!(first.text(), "{\"paid\": true}");
    assert_eq!(first.headers("link"), ["</a>", "</b>"]);
    assert_eq!(first.header("etag"), Some("\"7\""));
    assert_eq!(first.header("content-type"), Some("application/json"));
    assert!(!first.has_header("set-cookie") && !first.has_header("x-request-id"));
    assert_eq!(first.headers("idempotency-status"), ["replayed"]);
    for _ in 0..2 {
        let retry = proxy.send(&request);
        retry.assert_replayed(200);
        assert_eq!(
            (retry.body.clone(), retry.headers_except_date()),
            (first.body.clone(), first.headers_except_date())
        );
    }
    assert_eq!(
        (probe_count(&upstream), upstream.executions("k1")),
        (1, 1),
        "expected one probe and one execution"
    );
}

fn found_not_executed(backend: &Backend) {
    let settle = Duration::from_millis(700);
    let upstream = Upstream::start(by_method(lose_request, not_found));
    let proxy = with_probe(backend.proxy(&upstream), "700ms")
        .route("name = \"patient\"\npath = \"/patient\"\nprobe = { settle = \"1h\" }")
        .start();
    let (request, unsettled) = (Req::pay("k1"), Req::post("/patient").auth("a").key("k2"));

    let started = Instant::now();
    proxy
        .send(&request)
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy
        .send(&unsettled)
        .assert_problem(502, "outcome-unknown", "unknown");

    // Before `settle` elapses, a 404 may only mean that the operation is still running.
    for _ in 0..2 {
        let response = proxy.send(&unsettled);
        response.assert_problem(409, "outcome-unknown", "unknown");
        assert!(response.json()["since"].is_string());
    }
    assert_eq!(
        probe_count(&upstream),
        4,
        "each retry should probe for both spellings of its quoted key"
    );

    upstream.set_script(by_method(pay, not_found));
    let second = proxy.send_until_not(&request, "outcome-unknown");
    second.assert_executed(201);
    assert!(
        started.elapsed() >= settle,
        "executed again after {:?}",
        started.elapsed()
    );

    proxy.send(&request).assert_replayed(201);
    proxy
        .send(&unsettled)
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(
        (upstream.executions("k1"), upstream.executions("k2")),
        (1, 0)
    );
}

/// While the application is down, its router answers 404 to the probe and to the new attempt.
fn released_takeover(backend: &Backend) {
    let upstream = Upstream::start(by_method(lose_response, not_found));
    let proxy = with_probe(backend.proxy(&upstream), "0s").start();
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(502, "outcome-unknown", "unknown");
    upstream.set_script(Script::on_request(not_found));
    proxy.send(&Req::pay("k1")).assert_released(404);
    upstream.set_script(by_method(pay, |exchange| {
        exchange.respond(200, &[], b"found")
    }));
    assert_eq!(
        proxy.send(&Req::pay("k1")).assert_replayed(200).text(),
        "found"
    );
    assert_eq!(upstream.executions("k1"), 1);
}

fn inconclusive(backend: &Backend) {
    let upstream = Upstream::start(by_method(lose_response, |exchange| {
        exchange.respond(500, &[], b"oops")
    }));
    let proxy = with_probe(backend.proxy(&upstream), "0s")
        .set("upstream", "response_timeout = \"1s\"")
        .start();
    let request = Req::pay("k1");
    proxy
        .send(&request)
        .assert_problem(502, "outcome-unknown", "unknown");
    let failures: [fn(&mut Exchange); 6] = [
        |exchange| exchange.respond(500, &[], b"oops"),
        |exchange| exchange.respond(401, &[("WWW-Authenticate", "Bearer")], b""),
        |exchange| exchange.respond(302, &[("Location", "/elsewhere")], b""),
        |exchange| exchange.close(),
        // A truncated 200.
        |exchange| {
            exchange.send(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nhalf of i");
            exchange.close();
        },
        // No response.
        |exchange| exchange.read_to_end(),
    ];
    for (round, failure) in failures.into_iter().enumerate() {
        upstream.set_script(by_method(lose_response, failure));
        proxy
            .send(&request)
            .assert_problem(409, "outcome-unknown", "unknown");
        assert!(probe_count(&upstream) > round, "each retry should probe");
    }
    upstream.stop();
    proxy
        .send(&request)
        .assert_problem(409, "outcome-unknown", "unknown");
    proxy.wait_until("every inconclusive probe is logged", || {
        proxy.log_count("probe was inconclusive") >= 7
    });
    upstream.restart();
    upstream.set_script(by_method(lose_response, |exchange| {
        exchange.respond(200, &[], b"found")
    }));
    let found = proxy.send(&request);
    found.assert_replayed(200);
    assert_eq!(found.text(), "found");
    assert_eq!(upstream.executions("k1"), 1);
}

fn oversized_response(backend: &Backend) {
    let large = vec![b'x'; 3000];
    let chunked = large.clone();
    let upstream = Upstream::start(by_method(lose_response, move |exchange| {
        if exchange.request.target.ends_with("chunked") {
            exchange.chunked(200, &[]);
            exchange.chunk(&chunked);
            exchange.last_chunk(&[]);
        } else {
            exchange.respond(200, &[], &large);
        }
    }));
    let proxy = with_probe(backend.proxy(&upstream), "0s")
        .defaults("max_response_body = \"1KiB\"")
        .start();
    for key in ["announced", "chunked"] {
        proxy
            .send(&Req::pay(key))
            .assert_problem(502, "outcome-unknown", "unknown");
        for _ in 0..2 {
            let rejected = proxy.send(&Req::pay(key));
            rejected.assert_problem(409, "response-not-stored", "executed");
            assert!(
                rejected.json()["original_status"].is_null(),
                "a probe cannot recover the original status"
            );
        }
        assert_eq!(upstream.executions(key), 1);
    }
    assert_eq!(probe_count(&upstream), 2);
}

fn concurrent_retries(backend: &Backend) {
    const RETRIES: usize = 12;
    let (gauge, latch) = (ConcurrencyGauge::default(), Latch::new());
    let (script_gauge, script_latch) = (gauge.clone(), latch.clone());
    let upstream = Upstream::start(by_method(lose_request, move |exchange| {
        script_gauge.track(|| script_latch.wait());
        not_found(exchange);
    }));
    let proxy = with_probe(backend.proxy(&upstream), "0s").start();
    let request = Req::pay("k1");
    proxy
        .send(&request)
        .assert_problem(502, "outcome-unknown", "unknown");
    let start_retries = |script: Script| {
        upstream.set_script(script);
        let address = proxy.address().clone();
        in_background(move || parallel(RETRIES, |_| Req::pay("k1").send(&address)))
    };
    let (script_gauge, script_latch) = (gauge.clone(), latch.clone());
    let racing = start_retries(by_method(pay, move |exchange| {
        script_gauge.track(|| script_latch.wait());
        not_found(exchange);
    }));
    latch.wait_for_waiters(1);
    latch.open();
    let responses = racing.join().unwrap();
    let count = |status: &str| {
        responses
            .iter()
            .filter(|response| response.idempotency_status() == status)
            .count()
    };
    assert_eq!(count("executed"), 1, "{responses:?}");
    assert_eq!(
        count("executed") + count("in-progress") + count("replayed"),
        RETRIES,
        "{responses:?}"
    );
    assert_eq!(gauge.peak(), 1, "probes must not overlap");
    assert_eq!(upstream.executions("k1"), 1);

    // If the operation did execute, one probe resolves all retries.
    let request = Req::pay("k2");
    upstream.set_script(by_method(lose_response, not_found));
    proxy
        .send(&request)
        .assert_problem(502, "outcome-unknown", "unknown");
    let before = probe_count(&upstream);
    upstream.set_script(by_method(lose_response, |exchange| {
        exchange.respond(200, &[], b"found")
    }));
    let address = proxy.address().clone();
    let responses = parallel(RETRIES, |_| Req::pay("k2").send(&address));
    assert!(
        responses
            .iter()
            .all(|response| response.idempotency_status() == "replayed"
                && response.text() == "found"),
        "{responses:?}"
    );
    assert_eq!(
        (probe_count(&upstream) - before, upstream.executions("k2")),
        (1, 1)
    );
}

fn crash_during_probe(backend: &Backend) {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(by_method(lose_response, move |exchange| {
        script_latch.wait();
        exchange.respond(200, &[], b"found");
    }));
    let mut proxy = with_probe(backend.proxy(&upstream), "0s").start();
    let request = Req::pay("k1");

    proxy
        .send(&request)
        .assert_problem(502, "outcome-unknown", "unknown");

    let mut client = request.begin(proxy.address());
    latch.wait_for_waiters(1);
    proxy.kill_9();
    assert!(client.try_response_to("POST").is_none());

    latch.open();
    proxy.restart();
    let found = proxy.send(&request);
    found.assert_replayed(200);
    assert_eq!(found.text(), "found");
    assert_eq!((probe_count(&upstream), upstream.executions("k1")), (2, 1));
}

fn expired_claim(backend: &Backend) {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(by_method(
        move |exchange| {
            exchange.execute();
            script_latch.wait();
            exchange.close();
        },
        |exchange| exchange.respond(200, &[], b"found"),
    ));
    let mut proxy = with_probe(backend.proxy_to_kill(&upstream), "1h").start();
    let request = Req::pay("k1");
    let mut client = request.begin(proxy.address());
    upstream.wait_executions(1);
    proxy.kill_9();
    assert!(client.try_response_to("POST").is_none());
    latch.open();
    proxy.restart();
    let found = proxy.send_until_not(&request, "in-progress");
    found.assert_replayed(200);
    assert_eq!(
        (found.text().as_str(), upstream.executions("k1")),
        ("found", 1)
    );
}
