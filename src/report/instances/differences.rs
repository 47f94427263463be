//! Finds the differences between instances that change what a retry gets.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use oncegate_core::{idempotency::policy::Mode, routes::TableProtection};

use super::{MAX_NAMES, finding, names};
use crate::report::{
    document::{FindingReport, Severity},
    status::{RouteStatus, Status},
};

/// A shorter difference is only a warning, because every rollout causes one.
const LONG_DIFFERENCE: Duration = Duration::from_mins(1);

/// What instances can differ in.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Aspect {
    HashKey,
    IdSettings,
    Mode,
    Requests,
    EncryptionKeys,
}

pub(super) struct Difference {
    pub(super) aspect: Aspect,
    route: Option<String>,
    text: String,
}

/// Returns the finding `instances-differ`, unless the `serving` instances agree.
pub(super) fn report(serving: &[&Status]) -> Option<FindingReport> {
    let differences = find(serving);
    let aspect = differences.first()?.aspect;

    let shown = || differences.iter().take(MAX_NAMES);
    let routes = BTreeSet::from_iter(shown().filter_map(|one| one.route.clone()));
    let mut details = Vec::from_iter(shown().map(|one| one.text.clone()));
    if differences.len() > MAX_NAMES {
        details.push("there are more differences".to_owned());
    }

    let remedy = format!("{} (docs/guides/several-instances.md)", aspect.remedy());
    let severity = severity(serving);
    Some(FindingReport {
        routes: Vec::from_iter(routes),
        details,
        ..finding("instances-differ", severity, aspect.title(), &remedy)
    })
}

fn severity(serving: &[&Status]) -> Severity {
    let (settled, recent): (Vec<&Status>, Vec<_>) = serving
        .iter()
        .partition(|one| one.unchanged_for() >= LONG_DIFFERENCE);

    // A change shows that a rollout is going on. A start does not, or an instance that keeps
    // crashing would hide a difference between the others.
    let is_rolling_out = recent.iter().any(|one| one.has_changed);
    if is_rolling_out || find(&settled).is_empty() {
        Severity::Warning
    } else {
        Severity::Error
    }
}

/// Returns the differences, starting with the one to correct first. Their number is limited.
pub(super) fn find(serving: &[&Status]) -> Vec<Difference> {
    let hash_keys = table_sides(serving, |table| &table.hash_key);

    // Another hash key changes every digest, so they then show nothing more.
    let mut found = match hash_keys {
        Some(sides) => {
            let text = format!("`store.hash_key` has another value {sides}");
            vec![Aspect::HashKey.in_general(text)]
        }
        None => id_settings(serving),
    };
    found.extend(modes(serving));

    // Each of the differences above can also move requests between routes.
    if found.is_empty() {
        found.extend(requests(serving));
    }
    if found.is_empty() {
        found.extend(unexplained(serving));
    }

    found.extend(encryption_keys(serving));
    found
}

fn id_settings(serving: &[&Status]) -> Vec<Difference> {
    if let Some(sides) = table_sides(serving, |table| &table.defaults) {
        let text = format!("`[defaults]` has other ID settings {sides}");
        return vec![Aspect::IdSettings.in_general(text)];
    }

    // The digest covers no route in shadow mode. For the others it decides, and not their names.
    let shadow = route_sides(serving, Mode::Shadow, RouteStatus::ids);
    let enforcing =
        have_other_digests(serving).then(|| route_sides(serving, Mode::Enforce, RouteStatus::ids));

    let all = enforcing.into_iter().flatten().chain(shadow);
    all.map(|(route, sides)| {
        Aspect::IdSettings.in_route(route, &format!("has other ID settings {sides}"))
    })
    .collect()
}

fn requests(serving: &[&Status]) -> Vec<Difference> {
    if !have_other_digests(serving) {
        return Vec::new();
    }

    let all = route_sides(serving, Mode::Enforce, |route, _| {
        route.protection.requests.as_deref().unwrap_or_default()
    });
    all.into_iter()
        .map(|(route, sides)| {
            Aspect::Requests.in_route(route, &format!("protects other requests {sides}"))
        })
        .collect()
}

fn modes(serving: &[&Status]) -> Vec<Difference> {
    let pairs = differing_pairs(serving);
    let routes = pairs.flat_map(|(one, other)| other_modes(one, other).take(MAX_NAMES + 1));

    let describe = |route: &String| {
        let [enforcing, rest] = [Some(true), Some(false)].map(|enforces| {
            let side = serving.iter().filter(|one| one.enforces(route) == enforces);
            names(side.copied()).unwrap_or_default()
        });
        let text = format!("enforces on {enforcing}, but not on {rest}");
        Aspect::Mode.in_route(route, &text)
    };
    let routes = BTreeSet::from_iter(routes).into_iter();
    routes.take(MAX_NAMES + 1).map(describe).collect()
}

/// Describes a difference that only the digests show.
fn unexplained(serving: &[&Status]) -> Option<Difference> {
    let (first, _) = differing_pairs(serving).next()?;
    let others = serving.iter().filter(|other| differ(first, other));

    let is_truncated = serving.iter().any(|one| one.omitted_routes > 0);
    let place = if is_truncated {
        "a route that a status leaves out"
    } else {
        "a route that only one of them has"
    };
    let others = names(others.copied())?;
    let text = format!("{} differs from {others} in {place}", first.name());
    Some(Aspect::Requests.in_general(text))
}

/// A rotation gives every instance a key before any encrypts with it, so the lists may differ.
fn encryption_keys(serving: &[&Status]) -> impl Iterator<Item = Difference> {
    let mut writers: BTreeMap<&String, Vec<&Status>> = BTreeMap::new();
    for status in serving {
        if let Some(key) = status.encryption_keys.first() {
            writers.entry(key).or_default().push(status);
        }
    }

    let unreadable = writers.into_iter().filter_map(|(key, writers)| {
        let lacking = serving.iter().filter(|reader| {
            !reader.encryption_keys.is_empty() && !reader.encryption_keys.contains(key)
        });
        let (lacking, writers) = (names(lacking.copied())?, names(writers)?);

        let text = format!("the first `store.encryption_key` of {writers} is missing on {lacking}");
        Some(Aspect::EncryptionKeys.in_general(text))
    });
    unreadable.take(MAX_NAMES + 1)
}

fn have_other_digests(serving: &[&Status]) -> bool {
    table_sides(serving, |table| &table.digest).is_some()
}

/// Returns the [`sides`] for one `value` of the statuses that have it.
fn table_sides(serving: &[&Status], value: fn(&TableProtection) -> &str) -> Option<String> {
    let values = serving
        .iter()
        .filter_map(|status| Some((*status, value(status.protection.as_ref()?))));
    sides(&Vec::from_iter(values))
}

/// Returns the first few routes whose `value` differs between the instances that have them in
/// `mode`, each with its [`sides`].
fn route_sides<'s>(
    serving: &[&'s Status],
    mode: Mode,
    value: fn(&'s RouteStatus, &'s TableProtection) -> &'s str,
) -> Vec<(&'s str, String)> {
    let mut by_route: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for status in serving {
        let Some(table) = &status.protection else {
            continue;
        };
        for (name, route) in status.routes.iter().filter(|(_, one)| one.mode == mode) {
            let values = by_route.entry(name).or_default();
            values.push((*status, value(route, table)));
        }
    }

    let all = by_route.into_iter();
    let differing = all.filter_map(|(route, values)| Some((route, sides(&values)?)));
    differing.take(MAX_NAMES + 1).collect()
}

/// Returns `on A, B than on C` for the instances with the first of `values`, and for the others.
/// Returns `None` if there are no others.
fn sides(values: &[(&Status, &str)]) -> Option<String> {
    let (_, first) = values.first()?;
    let side = |is_like_first| {
        let side = values.iter();
        let side = side.filter(|(_, value)| (value == first) == is_like_first);
        names(side.map(|(status, _)| *status))
    };

    let others = side(false)?;
    Some(format!("on {} than on {others}", side(true)?))
}

/// Returns pairs that [`differ`], and at least one if there are any.
fn differing_pairs<'s>(serving: &[&'s Status]) -> impl Iterator<Item = (&'s Status, &'s Status)> {
    // Statuses of older builds are compared by another rule, so each rule needs its own reference.
    let references = [true, false].map(|has_protection| {
        let mut all = serving.iter().copied();
        all.find(|one| one.protection.is_some() == has_protection)
    });

    references.into_iter().flatten().flat_map(|first| {
        let others = serving.iter().filter(|other| differ(first, other));
        others.map(move |other| (first, *other))
    })
}

/// Returns whether the two protect other requests, or derive other record IDs.
pub(super) fn differ(one: &Status, other: &Status) -> bool {
    if let Some((one, other)) = one.protection.as_ref().zip(other.protection.as_ref()) {
        return one.digest != other.digest;
    }

    // An older build tells only which names enforce. Another `store.hash_key` changes its digest
    // too, so complete lists have the last word.
    let is_truncated = one.omitted_routes > 0 || other.omitted_routes > 0;
    one.digests.enforcing_digest != other.digests.enforcing_digest
        && (is_truncated || other_modes(one, other).next().is_some())
}

/// Returns the routes that are known to enforce on only one of the two.
fn other_modes<'a>(one: &'a Status, other: &'a Status) -> impl Iterator<Item = &'a String> {
    // A truncated status knows only its own routes, so the other's need not be tried.
    let unlisted = (other.omitted_routes == 0).then(|| one.routes.keys());
    let unlisted = unlisted.into_iter().flatten();
    let unlisted = unlisted.filter(|route| !other.routes.contains_key(*route));

    other.routes.keys().chain(unlisted).filter(|route| {
        let both = one.enforces(route).zip(other.enforces(route));
        both.is_some_and(|(one, other)| one != other)
    })
}

impl Aspect {
    fn in_general(self, text: String) -> Difference {
        Difference {
            aspect: self,
            route: None,
            text,
        }
    }

    fn in_route(self, route: &str, predicate: &str) -> Difference {
        // A forged name must not end its quotation, and then read like oncegate's own advice.
        let quoted = route.replace('`', "'");
        Difference {
            aspect: self,
            route: Some(route.to_owned()),
            text: format!("`{quoted}` {predicate}"),
        }
    }

    fn title(self) -> &'static str {
        match self {
            Self::HashKey | Self::IdSettings => {
                "instances differ in their ID settings, so retries can execute again"
            }
            Self::Mode | Self::Requests => {
                "instances differ in what they enforce, so retries can execute again"
            }
            Self::EncryptionKeys => {
                "instances differ in their encryption keys, so retries can get 409 instead of a \
                 replay"
            }
        }
    }

    fn remedy(self) -> &'static str {
        match self {
            Self::HashKey => {
                "back up the keys of every instance, and then give all the same two keys; if both \
                 sides enforce, do that while no client is retrying"
            }
            Self::IdSettings => {
                "give every instance the same file and variables; if both sides enforce, do that \
                 while no client is retrying"
            }
            Self::Mode | Self::Requests => {
                "give every instance the same file and variables, and reload or restart it; \
                 instances in front of two different APIs need two values of `store.namespace`"
            }
            Self::EncryptionKeys => {
                "add the missing key to the end of `store.encryption_key`, and restart; remove no \
                 key, because records need it"
            }
        }
    }
}
