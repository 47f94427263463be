//! The stored form of a status. A later build may add members, counts and kinds of errors.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    mem,
    ops::Not,
    time::Duration,
};

use oncegate_core::{
    idempotency::policy::Mode,
    routes::{RouteDigests, RouteProtection, TableProtection},
};
use serde::{Deserialize, Serialize};

use super::{
    counts::{Counts, is_kind},
    document::Party,
};
use crate::store::backend::status::{MAX_STATUS_LEN, StoredStatus};

/// The longest host name, address, build or route name, in bytes.
const MAX_TEXT_LEN: usize = 128;

/// What one instance tells the others. It has no sentence, because whoever can write to the store
/// could otherwise forge a remedy.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Status {
    pub(super) id: String,
    pub(super) host: String,
    pub(super) address: String,
    pub(super) build: String,
    pub(super) draining: bool,
    /// How long the values that instances compare had been the same when this was written. Unlike
    /// a time of day, it does not depend on the instance's clock being right.
    #[serde(rename = "mode_age_ms")]
    pub(super) unchanged_ms: u64,
    /// Whether that time counts from a reload, instead of from the start.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(super) has_changed: bool,
    /// The kinds of the instance's own findings that fail `--check`.
    pub(super) errors: BTreeSet<String>,
    /// More about each of `errors`. Older builds do not write it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) causes: BTreeMap<String, Cause>,
    #[serde(flatten)]
    pub(super) digests: RouteDigests,
    /// Older builds do not write this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) protection: Option<TableProtection>,
    /// The public IDs of `store.encryption_key`, where an empty one means no encryption. The list
    /// is empty only for older builds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) encryption_keys: Vec<String>,
    /// The mode of a route that the instance does not have.
    pub(super) default_mode: Mode,
    pub(super) omitted_routes: u32,
    pub(super) routes: BTreeMap<String, RouteStatus>,
    /// The time since the write, by the store's clock.
    #[serde(skip)]
    pub(super) age: Duration,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct RouteStatus {
    pub(super) mode: Mode,
    #[serde(default, skip_serializing_if = "Counts::is_empty")]
    pub(super) counts: Counts,
    #[serde(flatten)]
    pub(super) protection: RouteProtection,
}

impl RouteStatus {
    /// Returns the digest of the ID settings of a route in `table` that is not off.
    pub(super) fn ids<'a>(&'a self, table: &'a TableProtection) -> &'a str {
        self.protection.ids.as_deref().unwrap_or(&table.defaults)
    }
}

/// What the findings of one kind of error have in common.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Cause {
    /// The name of a [`Party`]. It is a text, so that a later build may add parties.
    pub(super) party: Option<String>,
    #[serde(default)]
    pub(super) has_ended: bool,
}

impl Status {
    /// Returns at most [`MAX_STATUS_LEN`] bytes. The busiest routes are the last to be left out,
    /// and before them those that are unlike the default.
    pub(super) fn encode(mut self) -> Vec<u8> {
        let mut routes = Vec::from_iter(mem::take(&mut self.routes));
        routes.sort_by_key(|(_, one)| (Reverse(one.counts.sum()), one.mode == self.default_mode));

        self.omitted_routes = routes.len().try_into().unwrap_or(u32::MAX);
        let mut space = MAX_STATUS_LEN.saturating_sub(to_json(&self).len());
        for (name, route) in routes {
            // As an array, the pair is longer than as a member with its comma.
            if let Some(rest) = space.checked_sub(to_json(&(&name, &route)).len()) {
                space = rest;
                self.routes.insert(name, route);
                self.omitted_routes -= 1;
            }
        }
        to_json(&self)
    }

    /// Returns `None` unless `stored` is a status whose texts are safe to show.
    pub(super) fn decode(stored: &StoredStatus) -> Option<Self> {
        let status = Self {
            age: stored.age?,
            ..serde_json::from_slice(&stored.bytes).ok()?
        };

        let is_word = |text: &String| !text.is_empty() && *text == word(text);
        let words = [&status.id, &status.host, &status.address, &status.build];
        let mut route_names = status.routes.keys();
        let is_valid = stored.bytes.len() <= MAX_STATUS_LEN
            && words.into_iter().all(is_word)
            && status.errors.iter().all(|kind| is_kind(kind))
            && route_names.all(|name| is_word(&name.replace(' ', "_")));
        is_valid.then_some(status)
    }

    pub(super) fn name(&self) -> String {
        name(&self.host, &self.address)
    }

    pub(super) fn unchanged_for(&self) -> Duration {
        Duration::from_millis(self.unchanged_ms).saturating_add(self.age)
    }

    /// Returns the party that the error of this `kind` is about, if there is one.
    pub(super) fn party(&self, kind: &str) -> Option<Party> {
        match self.causes.get(kind) {
            Some(cause) => cause.party.as_ref()?.parse().ok(),
            None => Some(Party::Oncegate),
        }
    }

    pub(super) fn has_ended(&self, kind: &str) -> bool {
        self.causes.get(kind).is_some_and(|cause| cause.has_ended)
    }

    /// Returns whether this instance is known to recognize the retries of a `route` that enforces
    /// on `other`.
    pub(super) fn enforces_like(&self, other: &Self, route: &str) -> bool {
        fn digests<'s>(status: &'s Status, route: &str) -> Option<(&'s str, &'s Option<String>)> {
            let (table, route) = (status.protection.as_ref()?, status.routes.get(route)?);
            Some((route.ids(table), &route.protection.requests))
        }

        match self.protection {
            Some(_) => digests(self, route) == digests(other, route),
            None => self.enforces(route) == Some(true),
        }
    }

    /// Returns `None` if the status may have left the route out.
    pub(super) fn enforces(&self, route: &str) -> Option<bool> {
        let mode = match self.routes.get(route) {
            Some(route) => route.mode,
            None if self.omitted_routes == 0 => self.default_mode,
            None => return None,
        };
        Some(mode == Mode::Enforce)
    }
}

/// Returns the name of this machine, as a status has it.
pub(super) fn host_name() -> String {
    let host = word(&rustix::system::uname().nodename().to_string_lossy());
    if host.is_empty() { "?".into() } else { host }
}

/// Returns the name of an instance on this machine that listens on `address`.
pub(super) fn instance_name(address: &str) -> String {
    name(&host_name(), &word(address))
}

fn name(host: &str, address: &str) -> String {
    format!("{host} at {address}")
}

/// Cuts `text` to [`MAX_TEXT_LEN`] characters, and replaces all but visible ASCII with `?`.
pub(super) fn word(text: &str) -> String {
    let visible = |one: char| if one.is_ascii_graphic() { one } else { '?' };
    text.chars().take(MAX_TEXT_LEN).map(visible).collect()
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("invariant: every map has strings as keys")
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns a status as the first builds wrote it, with the members of `changes`.
    pub(in crate::report) fn stored(changes: Value) -> StoredStatus {
        let mut status = json!({
            "id": "01", "host": "a", "address": ":80", "build": "1.0.0", "draining": false,
            "mode_age_ms": 0, "errors": [], "enforcing_digest": "e", "routes_digest": "r",
            "default_mode": "off", "omitted_routes": 0,
            "routes": {"pay": {"mode": "enforce", "counts": {"executed": 2}}},
        });
        for (name, value) in changes.as_object().unwrap() {
            status[name] = value.clone();
        }

        StoredStatus {
            bytes: status.to_string().into(),
            age: Some(Duration::ZERO),
        }
    }

    fn decode(changes: Value) -> Option<Status> {
        Status::decode(&stored(changes))
    }

    #[test]
    fn format_is_frozen() {
        let stored = stored(json!({}));

        assert_eq!(Status::decode(&stored).unwrap().encode(), stored.bytes);
    }

    #[test]
    fn added_members_are_frozen() {
        let added = stored(json!({
            "has_changed": true, "errors": ["api-slow"], "encryption_keys": ["k", ""],
            "causes": {"api-slow": {"party": "api", "has_ended": true}},
            "protection": {"hash_key": "h", "defaults": "d", "digest": "p"},
            "routes": {"pay": {"mode": "enforce", "ids": "i", "requests": "r"}},
        }));
        let parse = |bytes: &[u8]| serde_json::from_slice::<Value>(bytes).unwrap();

        let encoded = Status::decode(&added).unwrap().encode();

        assert_eq!(parse(&encoded), parse(&added.bytes));
    }

    #[test]
    fn additions_of_a_later_build_are_accepted() {
        let counts = json!({"executed": 1, "new": 2, "rejected:new-type": 3});
        let status = decode(json!({
            "new": [1],
            "errors": ["new-kind"],
            "routes": {"pay": {"mode": "enforce", "counts": counts, "new": true}},
        }));

        let requests = status.unwrap().routes["pay"].counts.requests();
        assert_eq!((requests.executed, requests.rejected["new-type"]), (1, 3));
    }

    #[test]
    fn sentences_and_control_characters_are_unreadable() {
        for changes in [
            json!({"host": "run this command"}),
            json!({"host": ""}),
            json!({"address": "\u{1b}[2J"}),
            json!({"build": "1\u{202e}"}),
            json!({"id": "0".repeat(129)}),
            json!({"errors": ["Run this"]}),
            json!({"routes": {"a\nb": {"mode": "off"}}}),
            json!({"routes": {"pay": {"mode": "off", "counts": {"executed": -1}}}}),
            json!({"padding": " ".repeat(MAX_STATUS_LEN)}),
        ] {
            assert!(decode(changes.clone()).is_none(), "{changes}");
        }
    }

    #[test]
    fn forged_counts_neither_overflow_nor_add_text() {
        let counts = json!({
            "would_execute": u64::MAX, "would_reject:run this": 1, "duplicate:run -> this": 1,
            "duplicate:201 -> no response": 1,
        });
        let status = decode(json!({"routes": {"pay": {"mode": "shadow", "counts": counts}}}));

        let mut total = Counts::default();
        for _ in 0..1000 {
            total.add_all(&status.as_ref().unwrap().routes["pay"].counts);
        }

        let shadow = total.shadow();
        assert_eq!(shadow.would_execute, 1000 << 40);
        assert!(shadow.would_reject.is_empty());
        assert_eq!(
            json!(shadow.duplicates),
            json!({"201 -> no response": 1000})
        );
    }

    #[test]
    fn busy_and_unusual_routes_are_kept_within_the_limit() {
        let mut status = decode(json!({"host": "\"".repeat(MAX_TEXT_LEN)})).unwrap();
        for number in 0..10_000 {
            let route = RouteStatus {
                mode: [Mode::Off, Mode::Shadow][usize::from(number == 9_999)],
                counts: Counts::default(),
                protection: RouteProtection::default(),
            };
            status.routes.insert(format!("idle {number}"), route);
        }

        let status = Status::decode(&StoredStatus {
            bytes: status.encode().into(),
            age: Some(Duration::ZERO),
        });

        let status = status.unwrap();
        assert_eq!(status.routes.len() + status.omitted_routes as usize, 10_001);
        assert_eq!(status.enforces("pay"), Some(true));
        assert_eq!(status.enforces("idle 9999"), Some(false));
        assert_eq!(status.enforces("idle 9998"), None);
    }
}
