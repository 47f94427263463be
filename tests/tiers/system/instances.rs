//! Several instances on one store, which know each other by their statuses. Each connects as the
//! reference's restricted user.

mod contents;
mod differences;
mod findings;
mod lifetime;
mod messages;
mod procedures;
mod records;
mod shared_store;
mod store_faults;

use serde_json::Value;

use self::shared_store::SharedStore;
use crate::support::{
    doctor::doctor,
    instances::wait_for_each_other,
    proxy::{CliOutput, Proxy, ProxyBuilder},
    report,
    upstream::Upstream,
};

/// Adds the route `pay` in this mode.
fn with_route(config: ProxyBuilder, mode: &str) -> ProxyBuilder {
    config.route(&format!(
        "name = 'pay'\npath = '/pay'\nmode = '{mode}'\nkey.required = true"
    ))
}

/// Like the file from `oncegate init`: `[defaults]` has this mode, and `/{*rest}` is off. `pay` has
/// the lines of that route, after its name.
fn like_starter(config: ProxyBuilder, mode: &str, pay: &str) -> ProxyBuilder {
    config
        .defaults(&format!("mode = '{mode}'"))
        .route(&format!("name = 'pay'\n{pay}"))
        .route("name = 'everything-else'\npath = '/{*rest}'\nmode = 'off'")
}

/// Starts an instance for each of `configs`, and waits until they list each other.
fn start_all<const N: usize>(configs: [ProxyBuilder; N]) -> [Proxy; N] {
    let instances = configs.map(|config| config.start());
    wait_for_each_other(&instances.each_ref());
    instances
}

/// Starts an instance for each of these modes of `pay`, and waits until they list each other.
fn start<const N: usize>(store: &SharedStore, upstream: &Upstream, modes: [&str; N]) -> [Proxy; N] {
    start_all(modes.map(|mode| with_route(store.proxy(upstream), mode)))
}

/// Runs a successful `oncegate reload`, after which the instance has written its status.
#[track_caller]
fn reload(proxy: &Proxy, config: &ProxyBuilder) -> CliOutput {
    let output = proxy.reload_command(&config.toml(), &[]);
    assert_eq!(output.code, 0, "{output:?}");
    output
}

/// Makes an instance write its status now.
#[track_caller]
fn write_status(proxy: &Proxy) {
    reload(proxy, &proxy.config);
}

/// Returns the only finding of this kind in the instance's report, if it has one.
#[track_caller]
fn finding(proxy: &Proxy, kind: &str) -> Option<Value> {
    let report = report::fetch(proxy);
    let findings = report["findings"].as_array().unwrap().iter();
    let mut found = Vec::from_iter(findings.filter(|finding| finding["kind"] == kind));

    assert!(found.len() <= 1, "{report}");
    found.pop().cloned()
}

/// Returns the exit code of `doctor` on the instance's file, and its row about the instances.
fn diagnose(proxy: &Proxy) -> (i32, Value) {
    let (code, rows) = doctor(&proxy.config.file());
    let row = rows.into_iter().find(|row| row["check"] == "instances");
    (code, row.unwrap_or_default())
}

#[track_caller]
fn assert_contains(text: impl ToString, part: &str) {
    let text = text.to_string();
    assert!(text.contains(part), "{part:?} in {text}");
}
