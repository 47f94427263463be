//! Describes the settings that determine record IDs, in a form that can be stored and compared.
//!
//! Instances that share a store must derive the same ID for the same request. Otherwise a retry
//! that reaches another instance finds no record and executes again.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Route, RouteTable};
use crate::idempotency::{HashKey, Policy};

/// Maps the name of a setting to its values, in the configuration syntax.
type Values = BTreeMap<String, Vec<String>>;

const OVERLAPPING_ROUTES: &str = "overlapping routes";

/// The settings of a configuration that determine record IDs. Contains no secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdSettings {
    store: Values,
    defaults: Values,
    /// The enforcing routes that derive IDs differently from `[defaults]`, by name.
    routes: BTreeMap<String, RouteSettings>,
    /// The names of the enforcing routes that derive IDs like `[defaults]`. See
    /// [`Self::replacing`].
    like_defaults: BTreeSet<String>,
    /// The matchers of the routes that do not enforce, by name. These routes derive no IDs, so they
    /// match any rules.
    unprotected: BTreeMap<String, Values>,
    /// Whether `[defaults]` or any route enforces.
    is_enforcing: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RouteSettings {
    /// Which requests `rules` apply to.
    matcher: Values,
    rules: Values,
}

impl IdSettings {
    /// Describes `table`, `store.namespace` and `store.hash_key`.
    pub fn new(table: &RouteTable, namespace: &str, hash_key: &HashKey) -> Self {
        let hash_key_id = hash_key.id().map(|id| format!("digest {id}"));
        let mut settings = Self {
            store: values([
                ("namespace", texts([namespace])),
                ("hash_key", texts(hash_key_id)),
            ]),
            defaults: rules(&table.defaults),
            routes: BTreeMap::new(),
            like_defaults: BTreeSet::new(),
            unprotected: BTreeMap::new(),
            is_enforcing: table.enforcing().next().is_some(),
        };
        for route in &table.routes {
            let rules = rules(route);
            if !route.is_enforcing() {
                settings
                    .unprotected
                    .insert(route.name.to_string(), matcher(route, table));
            } else if rules != settings.defaults {
                settings.routes.insert(
                    route.name.to_string(),
                    RouteSettings {
                        matcher: matcher(route, table),
                        rules,
                    },
                );
            } else {
                settings.like_defaults.insert(route.name.to_string());
            }
        }
        settings
    }

    /// Returns whether any request is protected. If not, there are no record IDs to compare.
    pub fn is_enforcing(&self) -> bool {
        self.is_enforcing
    }

    /// Returns whether these settings may protect requests that `old` did not: a route starts to
    /// enforce, or one that did not enforce is removed.
    pub fn enforces_more_than(&self, old: &Self) -> bool {
        self.is_enforcing
            && (!old.is_enforcing
                || old
                    .unprotected
                    .keys()
                    .any(|name| !self.unprotected.contains_key(name)))
    }

    /// Returns whether `old` has a `store.hash_key` and these settings have none.
    pub fn drops_hash_key(&self, old: &Self) -> bool {
        let has_key = |settings: &Self| {
            settings
                .store
                .get("hash_key")
                .is_some_and(|digest| !digest.is_empty())
        };
        has_key(old) && !has_key(self)
    }

    /// Describes each difference from `old` that can change a record ID, naming the route and the
    /// setting.
    pub fn changes_from(&self, old: &Self) -> Vec<String> {
        if !self.is_enforcing || !old.is_enforcing {
            return Vec::new();
        }
        let mut changes = compare("[store]", &old.store, &self.store);
        changes.extend(compare("[defaults]", &old.defaults, &self.defaults));
        for name in old
            .routes
            .keys()
            .chain(self.routes.keys())
            .collect::<BTreeSet<_>>()
        {
            if old.unprotected.contains_key(name) || self.unprotected.contains_key(name) {
                changes.extend(self.moves_from(old, name));
                continue;
            }
            let (place, before, after) = (
                format!("route `{name}`"),
                old.routes.get(name),
                self.routes.get(name),
            );
            if let (Some(before), Some(after)) = (before, after) {
                changes.extend(compare(&place, &before.matcher, &after.matcher));
            }
            // A route that is not in `routes` derives its IDs like `[defaults]`.
            let before = before.map_or(&old.defaults, |route| &route.rules);
            changes.extend(compare(
                &place,
                before,
                after.map_or(&self.defaults, |route| &route.rules),
            ));
        }
        changes
    }

    /// Describes how the route `name`, which enforced in `old` and no longer does, matches other
    /// requests. Those that it gives up may fall to an enforcing route that derives other IDs.
    fn moves_from(&self, old: &Self, name: &str) -> Vec<String> {
        let (Some(before), Some(after)) = (old.routes.get(name), self.unprotected.get(name)) else {
            return Vec::new();
        };
        // That list depends on the route's rules, which may change while it does not enforce.
        let [before, after] = [&before.matcher, after].map(|matcher| {
            matcher
                .clone()
                .into_iter()
                .filter(|(setting, _)| setting != OVERLAPPING_ROUTES)
                .collect()
        });
        compare(&format!("route `{name}`"), &before, &after)
    }

    /// Returns what a store that held `old` must remember next. A route that stops enforcing keeps
    /// its old settings, because its records still exist, and other instances may still enforce it.
    #[must_use]
    pub fn replacing(&self, old: &Self) -> Self {
        let mut next = self.clone();
        for (name, route) in &old.routes {
            if self.moves_from(old, name).is_empty() && next.unprotected.remove(name).is_some() {
                next.routes.insert(name.clone(), route.clone());
            }
        }
        for name in &old.like_defaults {
            if next.unprotected.remove(name).is_some() {
                next.like_defaults.insert(name.clone());
            }
        }
        next
    }

    /// Returns a copy without the names of the routes that do not enforce or that derive IDs like
    /// `[defaults]`.
    #[must_use]
    pub fn enforced(&self) -> Self {
        Self {
            like_defaults: BTreeSet::new(),
            unprotected: BTreeMap::new(),
            ..self.clone()
        }
    }
}

/// Returns the settings from which `route` derives record IDs. `fingerprint` is included only with
/// `request-hash`. Otherwise a difference causes a 422, not a second execution.
fn rules(route: &Route) -> Values {
    let Policy {
        key,
        scope,
        fingerprint,
        ..
    } = &route.policy;
    let mut rules = vec![
        ("scope", sorted(&scope.sources)),
        ("key.sources", texts(&key.sources)),
        ("key.per_path", texts([key.per_path])),
        ("key.uniqueness", texts([scope.uniqueness])),
    ];
    // The ID then contains the path with its case folded.
    if key.per_path && route.matcher.ignore_case {
        rules.push(("ignore_case", texts([true])));
    }
    if let Some(auth) = &scope.forward_auth {
        rules.push(("forward_auth.request", texts([&auth.request])));
        rules.push(("forward_auth.identity", texts([&auth.identity])));
        rules.push(("forward_auth.headers", sorted(&auth.headers)));
    }
    if key.has_request_hash() {
        rules.push(("fingerprint.body", texts([fingerprint.body])));
        rules.push(("fingerprint.ignore", sorted(&fingerprint.ignore)));
        rules.push(("fingerprint.headers", sorted(&fingerprint.headers)));
    }
    values(rules)
}

/// Returns the settings that determine which requests `route` receives. They include the
/// overlapping routes that take precedence and have other rules, because adding one changes the IDs
/// of the requests that it takes.
fn matcher(route: &Route, table: &RouteTable) -> Values {
    let Route {
        matcher, policy, ..
    } = route;
    let describe = |other: &Route| {
        let (methods, host) = (
            sorted(&other.policy.methods).join(","),
            texts(&other.matcher.host).concat(),
        );
        let case = if other.matcher.ignore_case {
            " (any case)"
        } else {
            ""
        };
        let when = if other.matcher.when.is_empty() {
            ""
        } else {
            &format!(" when {}", sorted(&other.matcher.when).join(" and "))
        };
        format!(
            "{methods} {host}{}{case}{when}",
            other.matcher.path.as_str()
        )
    };
    let others = table
        .routes
        .iter()
        .filter(|other| other.takes_requests_from(route));
    let others: Vec<_> = others
        .filter(|other| rules(other) != rules(route))
        .map(|other| describe(other))
        .collect();
    let settings = [
        ("path", texts([matcher.path.as_str()])),
        ("host", texts(&matcher.host)),
        ("methods", sorted(&policy.methods)),
        ("ignore_case", texts([matcher.ignore_case])),
        (OVERLAPPING_ROUTES, sorted(&others)),
    ];
    // Omitted if it is empty, so that the stored form of other routes stays the same.
    let when = (!matcher.when.is_empty()).then(|| ("when", sorted(&matcher.when)));
    values(settings.into_iter().chain(when))
}

fn compare(place: &str, old: &Values, new: &Values) -> Vec<String> {
    let names: BTreeSet<_> = old.keys().chain(new.keys()).collect();
    let describe = |name: &String| {
        let [before, after] =
            [old, new].map(|values| values.get(name).map(Vec::as_slice).unwrap_or_default());
        let alias = if name == "key.sources" {
            " (or `key.header`)"
        } else {
            ""
        };
        (before != after)
            .then(|| format!("{place}: `{name}`{alias} changes from {before:?} to {after:?}"))
    };
    names.into_iter().filter_map(describe).collect()
}

fn values(entries: impl IntoIterator<Item = (&'static str, Vec<String>)>) -> Values {
    entries
        .into_iter()
        .map(|(name, values)| (name.to_owned(), values))
        .collect()
}

fn texts(values: impl IntoIterator<Item = impl ToString>) -> Vec<String> {
    values.into_iter().map(|value| value.to_string()).collect()
}

/// For lists whose order has no effect.
fn sorted(values: &[impl ToString]) -> Vec<String> {
    values
        .iter()
        .map(ToString::to_string)
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect()
}
