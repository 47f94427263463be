//! When a probe may lead to a second execution: `probe.settle`, and the checks of `probe.verify`.

use crate::{
    idempotency::transfers::{BY_STAMP, Transfers, transfer},
    support::{
        client::{Req, parallel},
        metrics::Scrape,
        probe::{by_method, pay, probe_count, wait_for_checks},
        proxy::{Proxy, ProxyBuilder},
        sync::Latch,
        upstream::Upstream,
    },
};

const SETTLE: &str = "probe.settle = '0s'";

fn builder(api: &Transfers, lines: &str) -> ProxyBuilder {
    Proxy::builder(&api.upstream)
        .defaults(BY_STAMP)
        .defaults(lines)
}

/// Leaves the key `lost` unknown and not executed.
fn lose_one(api: &Transfers, proxy: &Proxy) {
    api.lose_requests();
    proxy
        .send(&transfer("lost"))
        .assert_problem(502, "outcome-unknown", "unknown");
    api.recover();
}

#[track_caller]
fn expect_held(proxy: &Proxy, reason: &str) {
    let before = proxy.log_count(reason);
    assert!(
        !proxy
            .send(&transfer("lost"))
            .assert_problem(409, "outcome-unknown", "unknown")
            .has_header("Retry-After")
    );
    proxy.wait_until(reason, || proxy.log_count(reason) > before);
}

#[test]
fn probe_only_confirms_until_settle_is_set() {
    let api = Transfers::start();
    let proxy = builder(&api, "").start();
    proxy.send(&transfer("first")).assert_executed(201);
    wait_for_checks(&proxy, "executed", 1);
    lose_one(&api, &proxy);
    expect_held(&proxy, "probe.settle is not set");
    // The earlier check still counts.
    proxy.reload(&builder(&api, SETTLE)).unwrap();
    proxy.send(&transfer("lost")).assert_executed(201);
    assert_eq!(api.upstream.executions("lost"), 1);
}

#[test]
fn recovery_waits_for_a_check_after_a_restart_or_a_change_of_the_probe() {
    let api = Transfers::start();
    let stored = |lines: &str| {
        builder(&api, SETTLE)
            .store("file:oncegate.db")
            .defaults(lines)
    };
    let mut proxy = stored("").start();

    proxy.send(&transfer("first")).assert_executed(201);
    wait_for_checks(&proxy, "executed", 1);

    lose_one(&api, &proxy);
    proxy.kill_9();
    proxy.restart();
    expect_held(&proxy, "no check of this probe has found");

    proxy.send(&transfer("second")).assert_executed(201);
    wait_for_checks(&proxy, "executed", 1);

    proxy.reload(&stored("probe.executed = ['2xx']")).unwrap();
    expect_held(&proxy, "no check of this probe has found");
    proxy.send(&transfer("third")).assert_executed(201);

    wait_for_checks(&proxy, "executed", 2);
    proxy.send(&transfer("lost")).assert_executed(201);
    assert_eq!(api.upstream.executions("lost"), 1);
}

#[test]
fn check_does_not_count_for_another_route_or_another_stamp() {
    let other_route: fn(&Transfers) -> ProxyBuilder =
        |api| builder(api, SETTLE).route("name = 'other'\npath = '/transfers'");
    let other_stamp: fn(&Transfers) -> ProxyBuilder = |api| {
        Proxy::builder(&api.upstream)
            .defaults(&BY_STAMP.replace("json:/reference", "json:/note"))
            .defaults(SETTLE)
    };

    for reloaded in [other_route, other_stamp] {
        let api = Transfers::start();
        let proxy = builder(&api, SETTLE).start();
        proxy.send(&transfer("first")).assert_executed(201);
        wait_for_checks(&proxy, "executed", 1);

        proxy.reload(&reloaded(&api)).unwrap();
        lose_one(&api, &proxy);

        expect_held(&proxy, "no check of this probe has found");
        assert_eq!(api.upstream.executions("lost"), 0);
    }
}

#[test]
fn miss_holds_records_whether_it_precedes_or_follows_a_find() {
    // Checks are ten seconds apart, so both orders run at the same time.
    parallel(2, |index| {
        let misses_first = index == 0;
        let api = Transfers::start();
        let proxy = builder(&api, SETTLE).start();
        let checks = || Scrape::fetch(&proxy).sum("oncegate_probe_checks_total");

        let mut keys = (0..).map(|number| format!("k{number}"));
        for (count, misses) in [(1.0, misses_first), (2.0, !misses_first)] {
            api.hide_rows(misses);
            proxy.wait_until("the next check", || {
                let request = transfer(&keys.next().unwrap());
                proxy.send(&request).assert_executed(201);
                checks() >= count
            });
        }
        lose_one(&api, &proxy);

        expect_held(&proxy, "has missed an executed operation in the last hour");
        assert_eq!(api.upstream.executions("lost"), 0);
    });
}

#[test]
fn missed_check_is_reported_and_outlasts_reloads() {
    let api = Transfers::start();
    let proxy = builder(&api, SETTLE).start();

    api.hide_rows(true);
    proxy.send(&transfer("first")).assert_executed(201);
    wait_for_checks(&proxy, "not_executed", 1);

    let warning = proxy.wait_log("the miss", |event| {
        event.to_string().contains("probe missed an operation")
    });
    assert_eq!(warning["level"], "WARN");
    proxy.send(&transfer("first")).assert_replayed(201);

    lose_one(&api, &proxy);
    for lines in ["probe.status = 201", ""] {
        proxy
            .reload(&builder(&api, SETTLE).defaults(lines))
            .unwrap();
    }
    expect_held(&proxy, "has missed an executed operation in the last hour");
    assert_eq!(api.upstream.executions_total(), 1);
}

#[test]
fn only_a_first_success_is_checked() {
    let api = Transfers::start();
    let proxy = builder(&api, "outcome.release_if = ['json:/amount=0']").start();

    // A request that brings its own reference gets no stamp, and so no check of its release.
    proxy
        .send(&transfer("released").body(r#"{"amount": 0, "reference": "own"}"#))
        .assert_released(201);

    for status in [202, 303, 400, 500, 200] {
        api.state.lock().unwrap().status = Some(status);
        proxy
            .send(&transfer(&status.to_string()))
            .assert_executed(status);
    }

    wait_for_checks(&proxy, "executed", 1);
    let last = api.state.lock().unwrap().rows[5]["reference"]
        .as_str()
        .unwrap()
        .to_owned();

    // One check, and its control.
    let probes = api
        .upstream
        .requests()
        .into_iter()
        .filter(|request| request.method == "GET");
    assert_eq!(
        probes
            .map(|probe| probe.target.ends_with(&last))
            .collect::<Vec<_>>(),
        [true, false]
    );
}

#[test]
fn without_verify_there_are_no_checks_and_no_waiting() {
    let api = Transfers::start();
    let proxy = builder(&api, SETTLE)
        .defaults("probe.verify = false")
        .start();
    proxy.send(&transfer("first")).assert_executed(201);
    lose_one(&api, &proxy);
    proxy.send(&transfer("lost")).assert_executed(201);
    assert_eq!(
        (probe_count(&api.upstream), api.upstream.executions_total()),
        (1, 2)
    );
}

#[test]
fn running_check_takes_nothing_from_other_requests() {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(by_method(pay, move |exchange| {
        script_latch.wait();
        exchange.respond(500, &[], b"");
    }));
    let builder = Proxy::builder(&upstream).set("upstream", "max_connections = 1");
    let proxy = builder
        .defaults("max_executions = 1\nunknown = 'probe'\nprobe.path = '/payments/{key}'")
        .start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    latch.wait_for_waiters(1);
    proxy.send(&Req::pay("k2")).assert_executed(201);

    latch.open();
    proxy.wait_log_text("check of the probe was inconclusive");
    proxy.send(&Req::pay("k1")).assert_replayed(201);
}

#[test]
fn success_whose_body_is_not_stored_is_checked() {
    let upstream = Upstream::start(by_method(
        |exchange| {
            exchange.execute();
            exchange.respond(201, &[], &[b'x'; 4096]);
        },
        |exchange| {
            let status = if exchange.request.target == "/payments/k1" {
                200
            } else {
                404
            };
            exchange.respond(status, &[], b"{}");
        },
    ));
    let lines = "max_response_body = '1KiB'\nunknown = 'probe'\nprobe.path = '/payments/{key}'";
    let proxy = Proxy::builder(&upstream).defaults(lines).start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    wait_for_checks(&proxy, "executed", 1);

    proxy
        .send(&Req::pay("k1"))
        .assert_problem(409, "response-not-stored", "executed");
    assert_eq!(upstream.executions_total(), 1);
}
