//! A correct first run warns only that the store is new, in `doctor` and in the log.

use serde_json::Value;

use crate::support::{
    backend::{Backend, each_durable_store},
    client::Req,
    doctor::doctor,
    metrics::Scrape,
    proxy::{Proxy, ProxyBuilder, log_field, stop},
    repo::code_blocks,
    upstream::Upstream,
};

each_durable_store! {
    enforcing_warns_only_that_the_store_is_new => enforcing;
    shadow_mode_warns_about_nothing => shadow_mode;
}

/// These checks and log messages judge the machine that runs the tests.
const MACHINE_CHECKS: [&str; 3] = ["store sync", "store file system", "file descriptors"];
const MACHINE_WARNINGS: [&str; 3] = ["file descriptors", "file system", "inside the container"];

const NONE: [&str; 0] = [];

/// Gives Redis the settings of its guide. The other stores need none.
fn follow_the_guide(backend: &Backend) {
    let Backend::Redis(redis) = backend else {
        return;
    };

    let script = code_blocks("docs/guides/redis.md", "sh").concat();
    let is_setting = |line: &&str| line.starts_with("append") || line.starts_with("maxmemory");
    for line in script.lines().filter(is_setting) {
        let (name, value) = line.split_once(' ').unwrap();
        assert_eq!(redis.command(&["CONFIG", "SET", name, value]), "+OK\r\n");
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

/// Returns each finding that is not `ok`, with its remedy.
fn doctors_warnings(config: &ProxyBuilder) -> Vec<String> {
    config.write();
    let (code, rows) = doctor(&config.file());
    assert_eq!(code, 0, "{rows:?}");

    rows.iter()
        .filter(|row| row["verdict"] != "ok")
        .filter(|row| !MACHINE_CHECKS.iter().any(|check| row["check"] == *check))
        .map(|row| format!("{}; {}", text(&row["message"]), text(&row["remedy"])))
        .collect()
}

/// Returns the configuration with which `doctor` finds the instance, once that has built its index.
fn beside(proxy: &Proxy) -> ProxyBuilder {
    proxy.wait_until("the unknown outcomes are counted", || {
        Scrape::fetch(proxy).get("oncegate_unknown_index_complete") > 0.0
    });

    let listen = format!("listen = {:?}", proxy.admin_address());
    proxy.config.clone().set("admin", &listen)
}

/// Returns the warnings and errors about the store and the configuration.
fn logged_warnings(proxy: &Proxy) -> Vec<String> {
    let lines = proxy.log_lines();
    lines
        .iter()
        .map(|line| serde_json::from_str::<Value>(line).unwrap())
        .filter(|event| event["level"] != "INFO")
        .map(|event| text(log_field(&event, "message").unwrap()))
        .filter(|message| !MACHINE_WARNINGS.iter().any(|part| message.contains(part)))
        .collect()
}

#[track_caller]
fn expect_only_new_store(warnings: &[String]) {
    let [warning] = warnings else {
        panic!("{warnings:#?}");
    };

    assert!(warning.starts_with("the store is new"), "{warning}");
    // A store that has lost its data looks the same.
    assert!(warning.contains("retries will execute again"), "{warning}");
}

fn enforcing(backend: &Backend) {
    follow_the_guide(backend);
    let upstream = Upstream::payments();
    let config = backend.proxy(&upstream);
    expect_only_new_store(&doctors_warnings(&config));

    let proxy = config.start();
    proxy.send(&Req::pay("k1")).assert_executed(201);
    assert_eq!(doctors_warnings(&beside(&proxy)), NONE);
    expect_only_new_store(&logged_warnings(&proxy));

    // From now on, a missing instance is worth a warning.
    stop(proxy);
    let warnings = doctors_warnings(&config);
    assert!(
        matches!(&warnings[..], [only] if only.starts_with("not running")),
        "{warnings:#?}"
    );
}

fn shadow_mode(backend: &Backend) {
    follow_the_guide(backend);
    let upstream = Upstream::payments();
    let config = backend.proxy(&upstream).defaults("mode = 'shadow'");
    assert_eq!(doctors_warnings(&config), NONE);

    let proxy = config.start();
    assert_eq!(proxy.send(&Req::pay("k1")).status, 201);
    assert_eq!(doctors_warnings(&beside(&proxy)), NONE);
    assert_eq!(logged_warnings(&proxy), NONE);

    let about_to_enforce = beside(&proxy).defaults("mode = 'enforce'");
    expect_only_new_store(&doctors_warnings(&about_to_enforce));

    stop(proxy);
    assert_eq!(doctors_warnings(&config), NONE);
}
