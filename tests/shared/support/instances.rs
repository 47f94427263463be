//! The instances that share a store, as a report lists them.

use std::fs;

use serde_json::Value;

use crate::{proxy::Proxy, shadow::admin_json};

/// Returns the name under which reports show an instance.
pub fn name_of(proxy: &Proxy) -> String {
    let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    format!("{} at {}", host.trim(), proxy.address().tcp())
}

/// Returns the instances in the report of `reader`, by name.
pub fn listed_by(reader: &Proxy) -> Vec<Value> {
    let report = admin_json(reader, "/report");
    let mut instances = report["instances"].as_array().unwrap().clone();
    instances.sort_by_key(|instance| instance["name"].to_string());
    instances
}

/// Returns how the report of `reader` lists `other`, if it does.
pub fn entry_for(reader: &Proxy, other: &Proxy) -> Option<Value> {
    let name = name_of(other);
    let mut instances = listed_by(reader).into_iter();
    instances.find(|instance| instance["name"] == name)
}

/// Returns whether the report of `reader` lists exactly the `expected` instances.
pub fn lists(reader: &Proxy, expected: &[&Proxy]) -> bool {
    let mut names = Vec::from_iter(expected.iter().copied().map(name_of));
    names.sort();

    let instances = listed_by(reader);
    instances.iter().map(|one| &one["name"]).eq(&names)
}

/// Waits until each of these instances lists all of them, and no other.
pub fn wait_for_each_other(instances: &[&Proxy]) {
    for reader in instances {
        reader.wait_until("the report lists the instances", || {
            lists(reader, instances)
        });
    }
}
