//! Runs `oncegate doctor` and inspects its JSON output.

use serde_json::Value;

use super::proxy::run_cli;

/// Runs `doctor` and returns its exit code and one JSON row per check.
pub fn doctor(file: &std::path::Path) -> (i32, Vec<Value>) {
    let output = run_cli(&[
        "doctor",
        "--config",
        file.to_str().unwrap(),
        "--format",
        "json",
    ]);
    let rows =
        serde_json::from_str(&output.stdout).unwrap_or_else(|error| panic!("{error}: {output:?}"));
    (output.code, rows)
}

pub fn check_status<'a>(rows: &'a [Value], check: &str) -> &'a str {
    let row = rows
        .iter()
        .find(|row| row["check"] == check)
        .unwrap_or_else(|| panic!("no {check} in {rows:?}"));
    row["verdict"].as_str().unwrap()
}

pub fn row(rows: &[Value], check: &str) -> String {
    rows.iter()
        .find(|row| row["check"] == check)
        .unwrap_or_else(|| panic!("no {check} in {rows:?}"))
        .to_string()
}
