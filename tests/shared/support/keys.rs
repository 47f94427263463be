//! Runs `oncegate keys`.

use serde_json::Value;

use crate::proxy::{ADMIN_TOKEN, CliOutput, Proxy, run_cli};

/// Runs `oncegate keys` with the proxy's admin address and token.
pub fn keys(proxy: &Proxy, args: &[&str]) -> CliOutput {
    let address = proxy.admin_address();
    let mut all = vec!["keys"];
    all.extend(args);
    all.extend(["--admin", &address, "--token", ADMIN_TOKEN]);
    run_cli(&all)
}

#[track_caller]
pub fn expect_success(output: CliOutput) -> String {
    assert_eq!(output.code, 0, "{output:?}");
    output.stdout
}

#[track_caller]
pub fn expect_failure(output: &CliOutput, code: i32, part: &str) {
    assert_eq!(output.code, code, "{output:?}");
    assert!(output.stderr.contains(part), "{part:?} in {output:?}");
    assert!(
        !output.stderr.contains(ADMIN_TOKEN) && !output.stdout.contains(ADMIN_TOKEN),
        "{output:?}"
    );
}

pub fn records(proxy: &Proxy, args: &[&str]) -> Vec<Value> {
    let args = [&["list", "--format", "json"], args].concat();
    let json: Value = serde_json::from_str(&expect_success(keys(proxy, &args))).unwrap();
    json["records"].as_array().unwrap().clone()
}

/// Runs `oncegate keys purge` with space-separated `options` and returns its output.
#[track_caller]
pub fn purge(proxy: &Proxy, options: &str) -> String {
    expect_success(keys(
        proxy,
        &["purge"]
            .into_iter()
            .chain(options.split(' '))
            .collect::<Vec<_>>(),
    ))
}
