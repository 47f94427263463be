//! Runs `oncegate keys`.

use std::process::Command;

use serde_json::Value;

use crate::proxy::{ADMIN_TOKEN, CliOutput, Proxy, binary, run_cli, run_command, without_settings};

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
    listing(proxy, "list", args)
}

pub fn duplicates(proxy: &Proxy, args: &[&str]) -> Vec<Value> {
    listing(proxy, "duplicates", args)
}

fn listing(proxy: &Proxy, command: &str, args: &[&str]) -> Vec<Value> {
    let args = [&[command, "--format", "json"], args].concat();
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

/// Applies a verdict file in which row `n` is on line `n + 2`.
pub fn apply_verdicts(proxy: &Proxy, rows: &[Value], flags: &[&str]) -> CliOutput {
    let file = tempfile::NamedTempFile::new().unwrap();
    let lines: Vec<_> = rows.iter().map(Value::to_string).collect();
    std::fs::write(
        file.path(),
        format!("{{\"records\": [\n{}]}}", lines.join(",\n")),
    )
    .unwrap();
    keys(
        proxy,
        &[
            &[
                "resolve",
                "--from",
                file.path().to_str().unwrap(),
                "--reason",
                "in the ledger",
            ],
            flags,
        ]
        .concat(),
    )
}

#[track_caller]
pub fn expect_summary(output: &CliOutput, code: i32, summary: &str) {
    assert_eq!(output.code, code, "{output:?}");
    assert!(
        output.stdout.lines().last().unwrap().starts_with(summary),
        "{output:?}"
    );
}

/// Runs commands as a person would paste them, in the proxy's directory. `oncegate` is the binary
/// under test, and connects to the proxy.
pub fn run_shell(proxy: &Proxy, commands: &str) -> CliOutput {
    let config = proxy.config.dir().join("client.toml");
    let address = proxy.admin_address();
    std::fs::write(&config, format!("admin.listen = {address:?}")).unwrap();

    let script = format!("oncegate() {{ \"$BINARY\" \"$@\"; }}\n{commands}");
    run_command(
        without_settings(&mut Command::new("sh"))
            .args(["-ec", &script])
            .current_dir(proxy.config.dir())
            .env("BINARY", binary())
            .env("ONCEGATE_CONFIG", config)
            .env("ONCEGATE_ADMIN_TOKEN", ADMIN_TOKEN),
    )
}
