//! The findings about the store, in `oncegate report`.

use crate::support::{
    client::{Req, parallel},
    metrics::Scrape,
    proxy::Proxy,
    redis::RedisServer,
    report::{self, failing_kinds, wait_for_findings},
    upstream::{Script, Upstream},
};

/// Waits until the instance has exactly the `expected` errors, and returns the report's text.
fn wait_for_errors(proxy: &Proxy, expected: &[&str]) -> String {
    proxy.wait_until(&format!("the errors are {expected:?}"), || {
        failing_kinds(&report::fetch(proxy)) == expected
    });
    proxy.report(&[]).stdout
}

#[test]
fn data_loss_outlasts_its_quarantine() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    let proxy = Proxy::builder(&upstream)
        .store(&redis.url())
        .set("store", "quarantine = '3s'")
        .start();
    proxy.send(&Req::pay("k")).assert_executed(201);
    proxy.expect_no_problem();

    redis.command(&["FLUSHDB"]);

    let text = wait_for_errors(&proxy, &["data-loss"]);
    assert!(text.contains("lost records at 20"), "{text}");
    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn missing_append_only_file_is_a_note_until_it_is_turned_on() {
    let redis = RedisServer::start_with(&["--appendonly", "no"]);
    let proxy = Proxy::builder(&Upstream::payments())
        .store(&redis.url())
        .start();

    let risks = report::durability_risks(&proxy);
    assert!(
        risks.contains("First run `CONFIG SET appendonly yes appendfsync always`"),
        "{risks}"
    );
    proxy.wait_log_text(&risks);
    proxy.expect_no_problem();

    redis.command(&["CONFIG", "SET", "appendonly", "yes"]);
    proxy.wait_until("the note has ended", || {
        report::durability_risks(&proxy).is_empty()
    });
}

#[test]
fn outage_names_the_store_and_counts_bypasses() {
    let (mut redis, upstream) = (RedisServer::start(), Upstream::payments());
    let proxy = Proxy::builder(&upstream)
        .store(&redis.url())
        .defaults("store_down = 'bypass'")
        .start();

    redis.kill();
    proxy.wait_until("the store is unreachable", || {
        proxy.admin_get("/readyz").json()["reasons"][0] == "store: unreachable"
    });
    let text = wait_for_errors(&proxy, &["store-unreachable"]);
    let expected = "  ✗ Redis: unreachable";
    assert_eq!(text.lines().nth(1), Some(expected), "{text}");
    let store = &report::fetch(&proxy)["summary"]["parties"][2];
    assert_eq!(store["fact"], "usage unknown");

    for _ in 0..2 {
        proxy
            .send_until_not(&Req::pay("k"), "store-unavailable")
            .assert_marked(201, "unprotected");
    }
    let text = wait_for_errors(&proxy, &["store-unreachable", "bypassed"]);
    assert!(text.contains("error: 2 requests bypassed"), "{text}");
    assert!(!text.contains("Not protected"), "{text}");
    assert_eq!(upstream.executions("k"), 2);
}

#[test]
fn pause_ends_with_a_stored_500() {
    let redis = RedisServer::start();
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(500, &[], b"");
    }));
    let proxy = Proxy::builder(&upstream)
        .store(&redis.url())
        .set("store", "timeout = '1s'")
        .start();

    redis.pause();
    parallel(5, |number| proxy.send(&Req::pay(&number.to_string())));
    redis.resume();
    proxy
        .send_until_not(&Req::pay("later"), "store-unavailable")
        .assert_executed(500);

    proxy.wait_until("only the API's finding has not ended", || {
        let report = report::fetch(&proxy);
        let mut findings = report["findings"].as_array().unwrap().iter();
        findings.all(|finding| finding["has_ended"] == (finding["party"] == "store"))
    });
    assert!(report::kinds(&report::fetch(&proxy)).contains(&"store-slow"));
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn filling_store_is_a_warning_and_then_an_error_with_one_line_in_the_log() {
    let redis = RedisServer::start_with(&["--maxmemory", "100mb"]);
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).store(&redis.url()).start();
    let fill = |key, mebibytes: u32| {
        redis.command(&["SETRANGE", key, &(mebibytes << 20).to_string(), "x"])
    };
    wait_for_findings(&proxy, &[]);

    fill("first", 63);
    wait_for_findings(&proxy, &["warning store store-filling"]);
    proxy.send(&Req::pay("k")).assert_executed(201);
    proxy.expect_no_problem();

    fill("second", 11);
    wait_for_findings(&proxy, &["error store store-filling"]);
    proxy.send(&Req::pay("later")).assert_executed(201);
    assert_eq!(proxy.report(&["--check"]).code, 1);

    fill("third", 11);
    wait_for_findings(&proxy, &["error store store-full"]);

    redis.command(&["CONFIG", "SET", "maxmemory", "200mb"]);
    wait_for_findings(&proxy, &[]);
    proxy.send(&Req::pay("k")).assert_replayed(201);
    assert_eq!(proxy.log_count("the store is filling up"), 1);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn only_an_old_unknown_outcome_is_an_error() {
    let redis = RedisServer::start();
    let upstream = Upstream::start(Script::on_request(|exchange| exchange.close()));
    let proxy = Proxy::builder(&upstream).store(&redis.url()).start();
    for key in ["a", "b"] {
        proxy
            .send(&Req::pay(key))
            .assert_problem(502, "outcome-unknown", "unknown");
    }
    proxy.wait_until("both are counted", || {
        Scrape::fetch(&proxy).sum("oncegate_unknown_records") == 2.0
    });
    proxy.expect_no_problem();

    // Bytes 114 to 121 of a record are its start time, which this moves to the year 2013.
    redis.command(&["SETRANGE", &redis.record_keys()[0], "117", "A"]);

    let text = wait_for_errors(&proxy, &["unresolved"]);
    assert!(
        text.contains("2 outcomes are unknown") && text.contains("years"),
        "{text}"
    );
    assert!(!text.contains("outcomes to resolve"), "{text}");
}
