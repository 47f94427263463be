//! The web console confirms nothing by accident, and promises nothing that is untrue. The scenarios
//! are in `console_safety.js`.

use crate::{
    console::{
        builder, make_unknown, payment, proxy_with_forty_records, proxy_with_shared_reference,
        run_scenario,
    },
    support::{
        admin::list_all,
        backend::{Backend, on_stores},
        client::Req,
        proxy::{ADMIN_TOKEN, Proxy},
        redis::RedisServer,
        report::{self, wait_for_findings},
        upstream::Upstream,
    },
};

fn browse(scenario: &str, proxy: &Proxy, argument: &str) {
    let url = format!("http://{}/ui", proxy.admin_address());
    run_scenario("console_safety.js", scenario, &url, ADMIN_TOKEN, argument);
}

#[test]
fn held_or_doubled_key_confirms_no_restored_verdict() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = proxy_with_forty_records(&upstream, &redis, 502);

    browse("repeatedKeys", &proxy, "");

    // The scenario ends by confirming one verdict.
    assert_eq!(list_all(&proxy, "state=unknown").len(), 39);
}

#[test]
fn double_click_confirms_no_restored_verdict() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = proxy_with_forty_records(&upstream, &redis, 502);

    browse("doubleClick", &proxy, "");

    assert_eq!(list_all(&proxy, "state=unknown").len(), 39);
}

#[test]
fn double_click_does_not_override_a_refusal() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = proxy_with_shared_reference(&upstream, &redis);

    browse("doubleClickOnRefusal", &proxy, "");

    assert_eq!(list_all(&proxy, "state=unknown").len(), 1);
}

#[test]
fn padding_that_is_shown_differently_does_not_hide_a_shared_reference() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = builder(&upstream, &redis).start();
    proxy
        .send(&payment("victim", "order-1").auth("other"))
        .assert_executed(201);
    let padded = payment("stranger", &format!("\torder-1\n{}", " ".repeat(300)));
    make_unknown(&proxy, &upstream, &padded);

    browse("paddedReference", &proxy, "");

    proxy
        .send(&padded)
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn dialog_names_each_route_that_does_not_enforce() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let route = |name: &str, line: &str| {
        format!("name = '{name}'\npath = '/{name}'\nreference = ['key']\n{line}")
    };
    let request = |name: &str| Req::post(&format!("/{name}")).auth("a").key(name);
    let config = |routes: &[(&str, &str)]| {
        let base = builder(&upstream, &redis).defaults("mode = 'enforce'");
        routes.iter().fold(base, |config, (name, line)| {
            config.route(&route(name, line))
        })
    };

    let names = ["refund", "payout", "invoice", "transfer"];
    let proxy = config(&names.map(|name| (name, ""))).start();
    make_unknown(&proxy, &upstream, &payment("k", "order-1"));
    for name in names {
        make_unknown(&proxy, &upstream, &request(name));
    }
    let changed = config(&[
        ("refund", "mode = 'shadow'"),
        ("payout", "mode = 'off'"),
        ("invoice", "methods = ['PATCH']"),
    ]);
    std::fs::write(proxy.config.file(), changed.toml()).unwrap();

    browse("routeModes", &proxy, "");

    // As the dialog has said, the verdict "executed" does not stop this retry.
    proxy.send(&request("refund")).assert_unmarked(201);
    assert_eq!(upstream.executions("refund"), 2);
}

#[test]
fn verdict_sent_to_a_frozen_instance_stays_in_sight_without_older_messages() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = proxy_with_forty_records(&upstream, &redis, 502);

    browse("pendingVerdict", &proxy, &proxy.status_field("Pid"));

    assert_eq!(list_all(&proxy, "state=unknown").len(), 38);
}

#[test]
fn failed_read_is_forgotten_once_the_record_can_be_read() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = proxy_with_forty_records(&upstream, &redis, 502);

    browse("failedRead", &proxy, "");

    assert_eq!(list_all(&proxy, "state=unknown").len(), 40);
}

#[test]
fn warning_of_a_successful_batch_is_shown_once() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = proxy_with_forty_records(&upstream, &redis, 502);

    browse("verdictWarning", &proxy, "");

    assert_eq!(list_all(&proxy, "state=unknown").len(), 38);
}

#[test]
fn retention_and_expiry_are_not_rounded() {
    let upstream = Upstream::payments();
    let mut config = Proxy::builder(&upstream).defaults("reference = ['key']");
    let retentions = ["170m", "71h", "179s"];
    for retention in retentions {
        let route = format!("name = 'r{retention}'\npath = '/{retention}'");
        config = config.route(&format!("{route}\nretention = '{retention}'"));
    }
    let proxy = config.set("upstream", "max_execution = '1m'").start();
    for retention in retentions {
        let request = Req::post(&format!("/{retention}")).auth("a").key(retention);
        make_unknown(&proxy, &upstream, &request);
    }

    browse("exactTimes", &proxy, "");
}

on_stores!(
    [postgres, redis],
    frozen_store_is_shown_in_shadow_mode => freeze_store_in_shadow_mode
);

fn freeze_store_in_shadow_mode(backend: &Backend) {
    let upstream = Upstream::payments();
    let proxy = backend.proxy(&upstream).defaults("mode = 'shadow'").start();
    wait_for_findings(&proxy, &[]);

    backend.pause();
    // The kind depends on whether the check finds an open connection.
    proxy.wait_until("the store has a warning", || {
        let report = report::fetch(&proxy);
        let mut findings = report["findings"].as_array().unwrap().iter();
        findings.any(|finding| finding["party"] == "store" && finding["severity"] == "warning")
    });
    backend.resume();

    wait_for_findings(&proxy, &[]);
}

#[test]
fn dead_store_is_shown_in_shadow_mode_without_traffic() {
    for mut backend in [Backend::redis(), Backend::postgres()] {
        let upstream = Upstream::payments();
        let proxy = backend.proxy(&upstream).defaults("mode = 'shadow'").start();
        wait_for_findings(&proxy, &[]);

        backend.kill();
        browse("deadStore", &proxy, "");

        // Clients are not affected, so neither a load balancer nor cron must act.
        assert_eq!(proxy.admin_get("/readyz").status, 200);
        assert_eq!(proxy.report(&["--check"]).code, 0);
        assert_eq!(proxy.log_count("not ready"), 0);

        backend.restart();
        wait_for_findings(&proxy, &[]);
    }
}

#[test]
fn warning_about_the_audit_log_is_shown_once() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = proxy_with_forty_records(&upstream, &redis, 502);

    browse("lostAuditLine", &proxy, "");

    assert_eq!(list_all(&proxy, "state=unknown").len(), 38);
}
