//! Runs `oncegate report` and reads its JSON.

use serde_json::Value;

use crate::{proxy::Proxy, shadow::admin_json};

const NOT_DURABLE: &str = "store-not-durable";

/// Returns the report, after asserting that `--check` fails exactly if it has a problem.
///
/// Omits the note `store-not-durable`, which most tests have only because of their store or the
/// machine's file system. [`durability_risks`] returns that note.
pub fn fetch(proxy: &Proxy) -> Value {
    let output = proxy.report(&["--check", "--format", "json"]);
    let mut report: Value = serde_json::from_str(&output.stdout).unwrap();
    let notes = report["notes"].as_array_mut().unwrap();
    notes.retain(|note| note["kind"] != NOT_DURABLE);

    let routes = report["routes"].as_array().unwrap().iter();
    let has_problem = routes
        .chain([&report])
        .any(|part| !kinds(&part["problems"]).is_empty());
    assert_eq!(output.code, i32::from(has_problem), "{output:?}");
    report
}

/// Returns the messages of the notes `store-not-durable`, one per line.
pub fn durability_risks(proxy: &Proxy) -> String {
    let report: Value = serde_json::from_str(&report(proxy, &["--format", "json"])).unwrap();

    let notes = report["notes"].as_array().unwrap().iter();
    let messages: Vec<_> = notes
        .filter(|note| note["kind"] == NOT_DURABLE)
        .map(|note| note["message"].as_str().unwrap())
        .collect();
    messages.join("\n")
}

/// Returns the report on one route.
pub fn route(proxy: &Proxy, name: &str) -> Value {
    let report = fetch(proxy);
    let mut routes = report["routes"].as_array().unwrap().iter();
    routes.find(|route| route["name"] == name).unwrap().clone()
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

/// Waits until the report has exactly the `expected` troubles, and returns its summary. Each is
/// written as `SEVERITY COUNT PARTY: TITLE`.
pub fn wait_for_troubles(proxy: &Proxy, expected: &[&str]) -> Value {
    let describe = |trouble: &Value| {
        let [severity, party, title] =
            ["severity", "party_name", "title"].map(|member| trouble[member].as_str().unwrap());
        format!("{severity} {} {party}: {title}", trouble["count"])
    };

    let mut summary = Value::Null;
    proxy.wait_until(&format!("the troubles are {expected:?}"), || {
        summary = admin_json(proxy, "/report")["summary"].take();
        let troubles = summary["troubles"].as_array().unwrap().iter();
        troubles.map(describe).eq(expected.iter().copied())
    });
    summary
}

/// Returns the `kind` of each problem or note in an array.
pub fn kinds(findings: &Value) -> Vec<&str> {
    let findings = findings.as_array().unwrap().iter();
    findings
        .map(|finding| finding["kind"].as_str().unwrap())
        .collect()
}

pub fn report(proxy: &Proxy, args: &[&str]) -> String {
    let output = proxy.report(args);
    assert_eq!(output.code, 0, "{output:?}");
    output.stdout
}
