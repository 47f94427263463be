//! Tests of `/metrics` that need Redis or promtool.

use std::process::{Command, Stdio};

use crate::support::{
    client::{Req, parallel},
    metrics::Scrape,
    proxy::Proxy,
    redis::RedisServer,
    upstream::Upstream,
};

const PAY: &str =
    "name = \"pay\"\npath = \"/pay\"\nmethods = [\"POST\"]\nkey = { required = true }";

/// Asserts that `promtool check metrics` reports no errors or warnings.
#[track_caller]
fn assert_promtool_accepts(text: &[u8]) {
    use std::io::Write as _;
    let mut promtool = Command::new("promtool")
        .args(["check", "metrics"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect(
            "promtool is not installed; tests/run --install installs it from the prometheus \
             package",
        );
    promtool.stdin.take().unwrap().write_all(text).unwrap();
    let output = promtool.wait_with_output().unwrap();
    let diagnostics = [output.stdout, output.stderr].concat();
    assert!(
        output.status.success() && diagnostics.is_empty(),
        "{}",
        String::from_utf8_lossy(&diagnostics)
    );
}

#[test]
fn output_passes_promtool() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).route(PAY).start();
    parallel(8, |n| proxy.send(&Req::pay(&format!("k{}", n % 2))).status);
    assert_promtool_accepts(&proxy.admin_get("/metrics").body);
}

#[test]
fn store_outage_is_reported() {
    let mut redis = RedisServer::start();
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .store(&redis.url())
        .route(PAY)
        .start();
    proxy.send(&Req::pay("k1")).assert_executed(201);
    assert_eq!(
        Scrape::fetch(&proxy).get("oncegate_store_up{backend=\"redis\"}"),
        1.0
    );
    redis.kill();
    proxy
        .send(&Req::pay("k2"))
        .assert_problem(503, "store-unavailable", "not-executed");
    let is_down = || Scrape::fetch(&proxy).get("oncegate_store_up{backend=\"redis\"}") == 0.0;
    proxy.wait_until("the store is reported as down", is_down);
    let scrape = Scrape::fetch(&proxy);
    scrape.expect("pay", &[("executed", 1), ("not-executed", 1)]);
    let failed = |op: &str, kind: &str| {
        scrape.get(&format!(
            "oncegate_store_errors_total{{op=\"{op}\",kind=\"{kind}\",backend=\"redis\"}}"
        ))
    };
    assert!(failed("health", "not_sent") + failed("health", "indeterminate") >= 1.0);

    redis.restart();
    proxy.wait_ready();
    proxy.wait_until("the store is reported as up", || !is_down());
}
