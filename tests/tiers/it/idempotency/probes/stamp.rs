//! `stamp`: what the upstream receives, what the record keeps, and probes by `{stamp}`.

use serde_json::{Value, json};

use crate::{
    idempotency::transfers::{BY_STAMP, Transfers, transfer},
    support::{
        client::Req,
        keys::{expect_success, keys, records},
        metrics::Scrape,
        probe::{lose_request, probe_count},
        proxy::{ADMIN_TOKEN, Proxy},
        upstream::{Script, Upstream},
    },
};

fn unstamped(proxy: &Proxy) -> f64 {
    Scrape::fetch(proxy).get("oncegate_unstamped_requests_total{route=\"_defaults\"}")
}

fn only_record(proxy: &Proxy) -> Value {
    let [record] = <[Value; 1]>::try_from(records(proxy, &[])).unwrap();
    record
}

fn post(target: &str, content_type: &str, body: &str) -> Req {
    Req::new("POST", target)
        .auth("a")
        .key("k")
        .header("Content-Type", content_type)
        .body(body)
}

#[test]
fn only_the_stamp_is_added_and_the_record_shows_it() {
    let part = |name, value| {
        format!("--b\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n")
    };
    let large = format!(r#"{{"a": {{ }}, "b": "{}"}}"#, "x".repeat(2 << 20));

    for (field, request, target, body) in [
        (
            "json:/r",
            post("/p", "application/json", "{ \"a\":1.10 }\n"),
            "/p",
            "{ \"a\":1.10 ,\"r\":\"UUID\"}\n",
        ),
        (
            "json:/a/r",
            post("/p", "application/json", &large).chunked(),
            "/p",
            &large.replace("{ }", r#"{ "r":"UUID"}"#),
        ),
        (
            "form:r",
            post("/p", "application/x-www-form-urlencoded", "a=%2f+"),
            "/p",
            "a=%2f+&r=UUID",
        ),
        (
            "form:r",
            post(
                "/p",
                "multipart/form-data; boundary=b",
                &format!("{}--b--", part("a", "1")),
            ),
            "/p",
            &format!("{}{}--b--", part("a", "1"), part("r", "UUID")),
        ),
    ] {
        let upstream = Upstream::payments();
        let proxy = Proxy::builder(&upstream)
            .defaults(&format!("stamp = '{field}'"))
            .start();

        proxy.send(&request).assert_executed(201);
        proxy.send(&request).assert_replayed(201);

        let (record, received) = (only_record(&proxy), upstream.last_request());
        let stamp = record["stamp"].as_str().unwrap();
        assert_eq!(
            stamp.split('-').map(str::len).collect::<Vec<_>>(),
            [8, 4, 4, 4, 12]
        );
        assert_eq!(received.target, target);
        assert!(
            received.body.bytes == body.replace("UUID", stamp).as_bytes(),
            "{field}"
        );
        assert_eq!(
            received.header("Content-Length"),
            Some(&*received.body.bytes.len().to_string())
        );

        assert!(
            expect_success(keys(&proxy, &["show", record["id"].as_str().unwrap()])).contains(stamp)
        );
        assert!(
            expect_success(keys(
                &proxy,
                &["list", "--search", stamp, "--format", "csv"]
            ))
            .contains(stamp)
        );
        assert_eq!((upstream.executions_total(), unstamped(&proxy)), (1, 0.0));
    }
}

#[test]
fn request_that_cannot_be_edited_is_forwarded_unchanged_and_never_probed_by_stamp() {
    let api = Transfers::start();
    let proxy = Proxy::builder(&api.upstream)
        .defaults(BY_STAMP)
        .defaults("probe.settle = '0s'\nprobe.verify = false")
        .start();

    api.upstream.set_script(Script::on_request(lose_request));
    let cases = [
        (r#"{"reference": "mine"}"#, None),
        (r#"{"reference": null}"#, None),
        (r#"{"a": 1"#, None),
        ("[]", None),
        ("{}", Some(("Content-Encoding", "gzip"))),
        ("{}", Some(("Content-Digest", "sha-256=:AAAA:"))),
        ("{}", Some(("X-Hub-Signature-256", "sha256=00"))),
    ];
    for (index, (body, header)) in cases.into_iter().enumerate() {
        let request = transfer(&index.to_string()).body(body);
        let request = header.into_iter().fold(request, |request, (name, value)| {
            request.header(name, value)
        });
        proxy
            .send(&request)
            .assert_problem(502, "outcome-unknown", "unknown");
        assert_eq!(api.upstream.last_request().body.bytes, body.as_bytes());

        proxy
            .send(&request)
            .assert_problem(409, "outcome-unknown", "unknown");
    }

    proxy.wait_log_text("{stamp} is missing");
    assert_eq!((api.upstream.requests().len(), unstamped(&proxy)), (7, 7.0));
    assert!(
        records(&proxy, &[])
            .iter()
            .all(|record| record.get("stamp").is_none())
    );
}

#[test]
fn shadow_mode_and_requests_without_a_key_are_not_stamped() {
    let upstream = Upstream::payments();
    let builder = Proxy::builder(&upstream).defaults("stamp = 'json:/r'");
    let proxy = builder
        .route("name = 'shadow'\npath = '/shadow'\nmode = 'shadow'")
        .start();

    for request in [
        post("/shadow", "application/json", "{}"),
        post("/p", "application/json", "{}").without("Idempotency-Key"),
    ] {
        assert_eq!(proxy.send(&request).status, 201);
        assert_eq!(upstream.last_request().body.bytes, b"{}");
    }
}

#[test]
fn identical_operations_each_get_their_own_result() {
    let api = Transfers::start();
    let proxy = Proxy::builder(&api.upstream).defaults(BY_STAMP).start();

    api.lose_responses();
    for key in ["1", "2", "3"] {
        proxy
            .send(&transfer(key))
            .assert_problem(502, "outcome-unknown", "unknown");
    }

    for id in 1..=3 {
        assert_eq!(
            proxy
                .send(&transfer(&id.to_string()))
                .assert_replayed(200)
                .json()["id"],
            id
        );
    }
    assert_eq!(api.upstream.executions_total(), 3);
}

#[test]
fn request_hash_is_resolved_by_its_stamp_and_then_kept_only_for_its_window() {
    let api = Transfers::start();
    let route = "name = 't'\npath = '/transfers'\nmethods = ['POST']\n\
         key = { sources = ['request-hash'], window = '1h' }";
    let proxy = Proxy::builder(&api.upstream)
        .route(&format!("{route}\n{BY_STAMP}"))
        .start();

    api.lose_responses();
    proxy
        .send(&transfer("1"))
        .assert_problem(502, "outcome-unknown", "unknown");

    // The route does not read the key, but its header makes this request another operation.
    proxy
        .send(&transfer("2"))
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(api.upstream.requests().len(), 1);
    proxy.send(&transfer("1")).assert_replayed(200);

    let target = format!("/records/{}", only_record(&proxy)["id"].as_str().unwrap());
    assert_eq!(
        Req::get(&target)
            .auth(ADMIN_TOKEN)
            .send(proxy.admin())
            .json()["retention_seconds"],
        3600.0
    );
    assert_eq!(api.upstream.executions_total(), 1);
}

#[test]
fn every_attempt_has_the_same_stamp_even_after_a_crash() {
    let api = Transfers::start();
    let builder = Proxy::builder(&api.upstream)
        .store("file:oncegate.db")
        .defaults(BY_STAMP);
    let mut proxy = builder
        .defaults("probe.settle = '0s'\nprobe.verify = false")
        .start();

    api.lose_requests();
    proxy
        .send(&transfer("k"))
        .assert_problem(502, "outcome-unknown", "unknown");

    proxy.kill_9();
    proxy.restart();
    proxy
        .send(&transfer("k"))
        .assert_problem(502, "outcome-unknown", "unknown");

    api.lose_responses();
    proxy
        .send(&transfer("k"))
        .assert_problem(502, "outcome-unknown", "unknown");

    let stamp = only_record(&proxy)["stamp"].clone();
    assert_eq!(
        proxy.send(&transfer("k")).assert_replayed(200).json()["reference"],
        stamp
    );

    let posts = api
        .upstream
        .requests()
        .into_iter()
        .filter(|request| request.method == "POST");
    let bodies: Vec<Value> = posts
        .map(|request| serde_json::from_slice(&request.body.bytes).unwrap())
        .collect();
    assert_eq!(
        bodies,
        vec![json!({ "amount": 10.5, "reference": stamp }); 3]
    );
    assert_eq!(api.upstream.executions_total(), 1);
}

#[test]
fn record_from_before_the_stamp_was_added_or_moved_is_held() {
    for earlier in ["", "stamp = 'json:/note'"] {
        let api = Transfers::start();
        let proxy = Proxy::builder(&api.upstream).defaults(earlier).start();

        api.lose_responses();
        proxy
            .send(&transfer("k"))
            .assert_problem(502, "outcome-unknown", "unknown");

        let later = Proxy::builder(&api.upstream)
            .defaults(BY_STAMP)
            .defaults("probe.settle = '0s'\nprobe.verify = false");
        proxy.reload(&later).unwrap();
        proxy
            .send(&transfer("k"))
            .assert_problem(409, "outcome-unknown", "unknown");
        assert_eq!(
            (api.upstream.executions_total(), probe_count(&api.upstream)),
            (1, 0)
        );
    }
}

#[test]
fn takeover_that_cannot_carry_the_stamp_removes_it_from_the_record() {
    let upstream = Upstream::start(Script::on_request(lose_request));
    let builder = || Proxy::builder(&upstream).defaults("unknown = 'retry'");
    let proxy = builder().defaults("stamp = 'json:/reference'").start();

    proxy
        .send(&transfer("k"))
        .assert_problem(502, "outcome-unknown", "unknown");
    assert!(only_record(&proxy)["stamp"].is_string());

    proxy.reload(&builder()).unwrap();
    proxy
        .send(&transfer("k"))
        .assert_problem(502, "outcome-unknown", "unknown");
    assert!(only_record(&proxy)["stamp"].is_null());
}

#[test]
fn refusal_by_a_unique_index_is_resolved_by_the_next_probe() {
    let api = Transfers::start();
    let builder = Proxy::builder(&api.upstream)
        .defaults(BY_STAMP)
        .defaults("outcome.unknown = [400]");
    let proxy = builder
        .defaults("probe.settle = '0s'\nprobe.verify = false")
        .start();

    api.lose_responses();
    proxy
        .send(&transfer("k"))
        .assert_problem(502, "outcome-unknown", "unknown");

    api.hide_rows(true);
    proxy.send(&transfer("k")).assert_marked(400, "unknown");

    api.hide_rows(false);
    assert_eq!(
        proxy.send(&transfer("k")).assert_replayed(200).json()["id"],
        1
    );
    assert_eq!(api.upstream.executions_total(), 1);
}
