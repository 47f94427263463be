//! The counts of one route in one mode, in a form that instances can store and add up.

use std::collections::BTreeMap;

use oncegate_core::{idempotency::policy::Mode, routes::Route};
use serde::{Deserialize, Serialize};

use super::document::{Requests, ShadowCounts};
use crate::{
    answer::IdempotencyStatus::{Cancelled, Replayed},
    proxy::{ConfigSnapshot, observe::shadow::StatusPair},
    telemetry::metrics::RouteEvent::StoredServerError,
};

/// A higher count in a status is cut to this, so that no sum overflows.
const MAX_COUNT: u64 = 1 << 40;

/// Counts by name, such as `executed` or `rejected:key-reused`, without those that are zero.
/// Statuses hold the names, so they must never change.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Counts(BTreeMap<String, u64>);

impl Counts {
    pub(super) fn read(config: &ConfigSnapshot, route: &Route) -> Self {
        let (observations, metrics) = (config.observations(route), config.route_metrics(route));
        let (observed, mut counts) = (observations.counts(), Self::default());

        match route.policy.mode {
            Mode::Enforce => {
                counts.add("executed", observations.executed());
                counts.add("server_errors", metrics.count(StoredServerError));
                counts.add("replayed", metrics.requests(Replayed));
                counts.add("released", observations.released());
                counts.add("unknown", metrics.unknown.total());
                counts.add("cancelled", metrics.requests(Cancelled));
                for (problem, count) in observed.rejected {
                    counts.add(&format!("rejected:{problem}"), count);
                }
            }
            Mode::Shadow => {
                let shadow = observed.shadow;
                counts.add("would_execute", shadow.would_execute);
                counts.add("would_replay", shadow.would_replay);
                counts.add("would_block", shadow.would_block);
                counts.add("not_observed", shadow.not_observed);
                counts.add("repeated_hashes", shadow.repeated_hashes);
                counts.add("accepted_repeats", shadow.accepted_repeats);
                for (problem, count) in shadow.would_reject {
                    counts.add(&format!("would_reject:{problem}"), count);
                }
                for (duplicate, count) in shadow.duplicates {
                    counts.add(&format!("duplicate:{duplicate}"), count);
                }
                for (reason, count) in shadow.unlisted {
                    counts.add(&format!("unlisted:{reason}"), count);
                }
            }
            Mode::Off => return counts,
        }

        counts.add("without_key", observations.without_key());
        counts
    }

    fn add(&mut self, name: &str, count: u64) {
        if count > 0 {
            *self.0.entry(name.to_owned()).or_default() += count.min(MAX_COUNT);
        }
    }

    pub(super) fn add_all(&mut self, other: &Self) {
        for (name, count) in &other.0 {
            self.add(name, *count);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn sum(&self) -> u64 {
        self.0.values().sum()
    }

    pub(super) fn get(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or_default()
    }

    pub(super) fn requests(&self) -> Requests {
        Requests {
            executed: self.get("executed"),
            server_errors: self.get("server_errors"),
            replayed: self.get("replayed"),
            released: self.get("released"),
            unknown: self.get("unknown"),
            cancelled: self.get("cancelled"),
            rejected: self.group("rejected:", is_kind),
            without_key: self.get("without_key"),
        }
    }

    pub(super) fn shadow(&self) -> ShadowCounts {
        ShadowCounts {
            would_execute: self.get("would_execute"),
            would_replay: self.get("would_replay"),
            would_block: self.get("would_block"),
            would_reject: self.group("would_reject:", is_kind),
            without_key: self.get("without_key"),
            not_observed: self.get("not_observed"),
            duplicates: self.group("duplicate:", |name| StatusPair::parse(name).is_some()),
            unlisted: self.group("unlisted:", is_kind),
            repeated_hashes: self.get("repeated_hashes"),
        }
    }

    /// Returns the counts whose names start with `prefix`, by the rest of those names. People are
    /// shown that rest, so it must be valid.
    fn group(&self, prefix: &str, is_valid: fn(&str) -> bool) -> BTreeMap<String, u64> {
        let group = self.0.iter().filter_map(|(name, count)| {
            let name = name.strip_prefix(prefix).filter(|name| is_valid(name))?;
            Some((name.to_owned(), *count))
        });
        group.collect()
    }
}

/// Returns whether `text` could be a problem type or a finding's kind, also of a later build.
pub(super) fn is_kind(text: &str) -> bool {
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    (1..=64).contains(&text.len()) && text.bytes().all(is_allowed)
}
