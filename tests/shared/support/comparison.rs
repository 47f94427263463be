//! Compares what an application sees through oncegate with what it sees from the API alone.

use serde_json::{Map, Value};

/// A scenario in which oncegate is meant to change what the application sees.
pub struct Difference {
    pub scenario: &'static str,
    /// What the application sees through oncegate.
    pub proxied: Value,
    pub reason: &'static str,
}

/// The scenarios that every script must have.
const REQUIRED: [&str; 7] = [
    "success",
    "decline",
    "expired credential",
    "guest",
    "read",
    "API outage",
    "store outage",
];

/// Asserts that two runs of a script differ exactly as `intended`.
///
/// Each run is a JSON object that maps a scenario's name to what the application saw.
#[track_caller]
pub fn assert_same_except(direct: &Value, proxied: &Value, intended: &[Difference]) {
    let mut expected = scenarios(direct).clone();
    for name in REQUIRED {
        assert!(expected.contains_key(name), "the script lacks `{name}`");
    }

    for difference in intended {
        let Difference {
            scenario, reason, ..
        } = difference;
        let seen = expected.insert((*scenario).to_owned(), difference.proxied.clone());
        let seen = seen.unwrap_or_else(|| panic!("the script lacks `{scenario}`"));
        assert_ne!(
            seen, difference.proxied,
            "`{scenario}` does not differ, but is listed: {reason}"
        );
    }

    let proxied = scenarios(proxied);
    for (name, expected) in &expected {
        assert_eq!(proxied.get(name), Some(expected), "in `{name}`");
    }
    assert_eq!(proxied.len(), expected.len(), "{proxied:?}");
}

#[track_caller]
fn scenarios(run: &Value) -> &Map<String, Value> {
    run.as_object().expect("a script prints one JSON object")
}
