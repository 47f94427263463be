//! Runs `oncegate report` and reads its JSON.

use serde_json::Value;

use crate::{proxy::Proxy, shadow::admin_json};

const NOT_DURABLE: &str = "store-not-durable";

/// Returns the report, after asserting that `--check` fails exactly if a finding says so.
///
/// Omits the note `store-not-durable`, which most tests have only because of their store or the
/// machine's file system. [`durability_risks`] returns that note.
pub fn fetch(proxy: &Proxy) -> Value {
    let output = proxy.report(&["--check", "--format", "json"]);
    let mut report: Value = serde_json::from_str(&output.stdout).unwrap();
    let findings = report["findings"].as_array_mut().unwrap();
    findings.retain(|finding| finding["kind"] != NOT_DURABLE);

    for error in findings.iter().filter(|one| one["severity"] == "error") {
        assert_eq!(error["fails_check"], true, "{error}");
    }
    let should_fail = !failing_kinds(&report).is_empty();
    assert_eq!(output.code, i32::from(should_fail), "{output:?}");
    report
}

/// Returns the titles of the notes `store-not-durable`, one per line.
pub fn durability_risks(proxy: &Proxy) -> String {
    let report: Value = serde_json::from_str(&report(proxy, &["--format", "json"])).unwrap();

    let notes = report["findings"].as_array().unwrap().iter();
    let titles: Vec<_> = notes
        .filter(|note| note["kind"] == NOT_DURABLE)
        .map(|note| note["title"].as_str().unwrap())
        .collect();
    titles.join("\n")
}

/// Returns the report on one route, with its findings added as `findings`.
pub fn route(proxy: &Proxy, name: &str) -> Value {
    let report = fetch(proxy);
    let mut routes = report["routes"].as_array().unwrap().iter();
    let mut route = routes.find(|route| route["name"] == name).unwrap().clone();

    let is_own = |finding: &&Value| finding["routes"].as_array().unwrap().contains(&name.into());
    route["findings"] = findings(&report).filter(is_own).cloned().collect();
    route
}

/// Waits until the route `name` has exactly the `expected` recent answers, in this order. Each is
/// written as `COUNT STATUS OUTCOME PROBLEM`, without the members that are null.
pub fn wait_for_recent(proxy: &Proxy, name: &str, expected: &[&str]) {
    let describe = |group: &Value| {
        let members = ["count", "status", "outcome", "problem"].map(|member| &group[member]);
        let present = members.iter().filter(|value| !value.is_null());
        let words: Vec<_> = present.map(ToString::to_string).collect();
        words.join(" ").replace('"', "")
    };

    proxy.wait_until(&format!("{name} has the answers {expected:?}"), || {
        let report = admin_json(proxy, "/report");
        let mut routes = report["routes"].as_array().unwrap().iter();
        let route = routes.find(|route| route["name"] == name).unwrap();

        let groups = route["recent"].as_array().unwrap().iter();
        groups.map(describe).eq(expected.iter().copied())
    });
}

/// Waits until the enforcing route `name` has exactly the `expected` totals, such as
/// `2 executed, 1 replayed`.
pub fn wait_for_totals(proxy: &Proxy, name: &str, expected: &str) {
    let expected = format!("{name} (enforce): {expected}");
    proxy.wait_until(&format!("the report has the line {expected:?}"), || {
        report(proxy, &[]).lines().any(|line| line == expected)
    });
}

/// Waits until the report has exactly the `expected` findings, and returns them. Each is written as
/// `SEVERITY PARTY KIND`, without a party that is null, and with `ended` for a note that has ended.
pub fn wait_for_findings(proxy: &Proxy, expected: &[&str]) -> Value {
    let describe = |finding: &Value| {
        let mut words = ["severity", "party", "kind"].map(|member| finding[member].as_str());
        if finding["has_ended"] == true {
            assert_eq!(finding["severity"], "note");
            words[0] = Some("ended");
        }
        Vec::from_iter(words.into_iter().flatten()).join(" ")
    };

    let mut found = Vec::new();
    proxy.wait_until(&format!("the findings are {expected:?}"), || {
        found = findings(&admin_json(proxy, "/report")).cloned().collect();
        found.retain(|finding| finding["kind"] != NOT_DURABLE);
        found.iter().map(describe).eq(expected.iter().copied())
    });
    found.into()
}

fn findings(report: &Value) -> impl Iterator<Item = &Value> {
    report["findings"].as_array().unwrap().iter()
}

fn kind(finding: &Value) -> &str {
    finding["kind"].as_str().unwrap()
}

/// Returns the `kind` of each finding in the result of [`fetch`] or [`route`].
pub fn kinds(report: &Value) -> Vec<&str> {
    findings(report).map(kind).collect()
}

/// Like [`kinds`], for the findings that fail `--check`.
pub fn failing_kinds(report: &Value) -> Vec<&str> {
    let failing = findings(report).filter(|finding| finding["fails_check"] == true);
    failing.map(kind).collect()
}

pub fn report(proxy: &Proxy, args: &[&str]) -> String {
    let output = proxy.report(args);
    assert_eq!(output.code, 0, "{output:?}");
    output.stdout
}
