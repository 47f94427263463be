//! Describes the settings that determine record IDs, in a form that can be stored and compared.
//!
//! Instances that share a store must derive the same ID for the same request. Otherwise a retry
//! that reaches another instance finds no record and executes again.
//!
//! A route has two kinds of such settings. Its *rules*, such as `scope`, say how it derives an ID.
//! Its *matcher*, such as `path`, says which requests those rules apply to.
//!
//! | Kind of route | Meaning | What is kept |
//! |---|---|---|
//! | *Custom* | It enforces with its own rules. | Its rules and its matcher. |
//! | *Like the defaults* | It enforces with the rules of `[defaults]`. | Its name. |
//! | *Unprotected* | It is off, is in shadow mode or has no methods. | Its matcher. |
//!
//! What can change a record ID depends on the kind of a route in the old and the new settings:
//!
//! | Old | New | What is compared |
//! |---|---|---|
//! | Custom | Custom | The rules and the matcher. |
//! | Custom | Like the defaults, or absent | Its old rules with those of `[defaults]`. |
//! | Like the defaults, or absent | Custom | The rules of `[defaults]` with its new ones. |
//! | Custom | Unprotected | The matcher. Such a route is called *disabled*. |
//!
//! In every other case, nothing about the route itself is compared.
//!
//! `store::checks::id_settings`, in the `oncegate` crate, stores the result and acts on
//! differences.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Route, RouteTable};
use crate::idempotency::HashKey;

/// Maps the name of a setting to its values, in the configuration syntax.
type Values = BTreeMap<String, Vec<String>>;

/// The entry of a route's matcher that lists the other routes which are tried first, match some of
/// the same requests, and have other rules.
const OVERLAPPING_ROUTES: &str = "overlapping routes";

/// The settings of a configuration that determine record IDs. They contain no secrets.
///
/// The store holds this type in serialized form, so the names of its fields must not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdSettings {
    /// The settings of `[store]`.
    store: Values,
    /// The rules of `[defaults]`.
    defaults: Values,
    /// The custom routes, by name.
    routes: BTreeMap<String, RouteSettings>,
    /// The names of the enforcing routes that derive IDs like `[defaults]`. [`Self::replacing`]
    /// needs the names to remember that such a route has enforced.
    like_defaults: BTreeSet<String>,
    /// The matchers of the routes that do not enforce, by name. These routes derive no IDs, so
    /// their rules cannot conflict with those of another instance.
    unprotected: BTreeMap<String, Values>,
    /// Whether `[defaults]` or any route enforces.
    is_enforcing: bool,
}

/// The settings of a custom route.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RouteSettings {
    /// Which requests `rules` apply to.
    matcher: Values,
    /// How the route derives record IDs.
    rules: Values,
}

impl IdSettings {
    /// Describes `table`, `store.namespace` and `store.hash_key`.
    pub fn new(table: &RouteTable, namespace: &str, hash_key: &HashKey) -> Self {
        // The key is a secret, so only its public ID is stored. Without a key, the setting is
        // empty.
        let hash_key_id = hash_key.id().map(|id| format!("digest {id}"));
        let mut store = Values::new();
        set(&mut store, "namespace", [namespace]);
        set(&mut store, "hash_key", hash_key_id);

        let mut settings = Self {
            store,
            defaults: rules_of(&table.defaults),
            routes: BTreeMap::new(),
            like_defaults: BTreeSet::new(),
            unprotected: BTreeMap::new(),
            is_enforcing: table.all().any(Route::is_enforcing),
        };
        for route in &table.routes {
            settings.add_route(route, table);
        }
        settings
    }

    fn add_route(&mut self, route: &Route, table: &RouteTable) {
        let name = route.name.to_string();
        if !route.is_enforcing() {
            self.unprotected.insert(name, matcher_of(route, table));
            return;
        }

        let rules = rules_of(route);
        if rules == self.defaults {
            self.like_defaults.insert(name);
        } else {
            let matcher = matcher_of(route, table);
            self.routes.insert(name, RouteSettings { matcher, rules });
        }
    }

    /// Returns whether any request is protected. If not, there are no record IDs to compare.
    pub fn is_enforcing(&self) -> bool {
        self.is_enforcing
    }

    /// Returns whether these settings may protect requests that `old` did not: a route starts to
    /// enforce, or one that did not enforce is removed. The requests of a removed route then go to
    /// another route, which may enforce.
    pub fn enforces_more_than(&self, old: &Self) -> bool {
        if !self.is_enforcing {
            return false;
        }
        if !old.is_enforcing {
            return true;
        }

        // A name leaves `unprotected` both if its route starts to enforce and if it is removed.
        let mut formerly_unprotected = old.unprotected.keys();
        formerly_unprotected.any(|name| !self.unprotected.contains_key(name))
    }

    /// Returns whether `old` has a `store.hash_key` and these settings have none.
    pub fn drops_hash_key(&self, old: &Self) -> bool {
        old.has_hash_key() && !self.has_hash_key()
    }

    fn has_hash_key(&self) -> bool {
        !get(&self.store, "hash_key").is_empty()
    }

    /// Describes each difference from `old` that can change a record ID, naming the route and the
    /// setting.
    pub fn changes_from(&self, old: &Self) -> Vec<String> {
        // Settings that protect nothing derive no record IDs, so they cannot conflict.
        if !self.is_enforcing || !old.is_enforcing {
            return Vec::new();
        }

        let mut changes = compare("[store]", &old.store, &self.store);
        changes.extend(compare("[defaults]", &old.defaults, &self.defaults));

        let custom_names: BTreeSet<&String> = old.routes.keys().chain(self.routes.keys()).collect();
        for name in custom_names {
            // A route that starts to enforce has derived no IDs so far.
            if old.unprotected.contains_key(name) {
                continue;
            }

            if self.unprotected.contains_key(name) {
                changes.extend(self.changes_of_disabled_route(old, name));
            } else {
                changes.extend(self.changes_of_enforcing_route(old, name));
            }
        }
        changes
    }

    /// Describes how the route `name` differs from `old`. It may have been added or removed.
    fn changes_of_enforcing_route(&self, old: &Self, name: &str) -> Vec<String> {
        let place = format!("route `{name}`");

        let mut changes = Vec::new();
        if let Some(before) = old.routes.get(name)
            && let Some(after) = self.routes.get(name)
        {
            changes.extend(compare(&place, &before.matcher, &after.matcher));
        }
        changes.extend(compare(&place, old.rules(name), self.rules(name)));
        changes
    }

    /// Returns the rules of the route `name`, or those of `[defaults]` if it has none of its own.
    fn rules(&self, name: &str) -> &Values {
        match self.routes.get(name) {
            Some(route) => &route.rules,
            None => &self.defaults,
        }
    }

    /// Describes how the matcher of the route `name` has changed, if the route enforced in `old`
    /// and no longer does. If the matcher has become narrower, some of the route's former requests
    /// go to another route. That route may enforce with other rules, and would not find their
    /// records.
    fn changes_of_disabled_route(&self, old: &Self, name: &str) -> Vec<String> {
        let Some(old_route) = old.routes.get(name) else {
            return Vec::new();
        };
        let Some(new_matcher) = self.unprotected.get(name) else {
            return Vec::new();
        };

        // The list of overlapping routes depends on the route's rules, which may change while it
        // does not enforce.
        let mut before = old_route.matcher.clone();
        let mut after = new_matcher.clone();
        before.remove(OVERLAPPING_ROUTES);
        after.remove(OVERLAPPING_ROUTES);

        compare(&format!("route `{name}`"), &before, &after)
    }

    /// Returns the settings to store in place of `old`. They equal `self`, except that a route that
    /// has stopped enforcing keeps its entry from `old`. Its records still exist, and other
    /// instances may still enforce it. If it later enforces again, its rules are compared with that
    /// entry.
    ///
    /// A custom route keeps its entry only if its matcher is unchanged.
    #[must_use]
    pub fn replacing(&self, old: &Self) -> Self {
        let mut next = self.clone();

        for (name, route) in &old.routes {
            let is_disabled = self.unprotected.contains_key(name);
            if is_disabled && self.changes_of_disabled_route(old, name).is_empty() {
                next.unprotected.remove(name);
                next.routes.insert(name.clone(), route.clone());
            }
        }

        for name in &old.like_defaults {
            if next.unprotected.contains_key(name) {
                next.unprotected.remove(name);
                next.like_defaults.insert(name.clone());
            }
        }
        next
    }

    /// Returns a copy without the routes that are unprotected or like the defaults. If two such
    /// copies are compared with `==`, those routes do not count as a difference.
    #[must_use]
    pub fn with_custom_routes_only(&self) -> Self {
        Self {
            like_defaults: BTreeSet::new(),
            unprotected: BTreeMap::new(),
            ..self.clone()
        }
    }
}

/// Returns the settings from which `route` derives record IDs.
fn rules_of(route: &Route) -> Values {
    let key = &route.policy.key;
    let scope = &route.policy.scope;

    let mut rules = Values::new();
    set(&mut rules, "scope", sorted(&scope.sources));
    set(&mut rules, "key.sources", &key.sources);
    set(&mut rules, "key.per_path", [key.per_path]);
    set(&mut rules, "key.uniqueness", [scope.uniqueness]);

    // With both settings, the ID contains the path with its case folded.
    if key.per_path && route.matcher.ignore_case {
        set(&mut rules, "ignore_case", [true]);
    }

    if let Some(auth) = &scope.forward_auth {
        set(&mut rules, "forward_auth.request", [&auth.request]);
        set(&mut rules, "forward_auth.identity", [&auth.identity]);
        set(&mut rules, "forward_auth.headers", sorted(&auth.headers));
    }

    // Only `request-hash` derives the ID from the fingerprint. With other key sources, a different
    // fingerprint causes a 422, not a second execution.
    if key.has_request_hash() {
        let fingerprint = &route.policy.fingerprint;
        set(&mut rules, "fingerprint.body", [fingerprint.body]);
        set(
            &mut rules,
            "fingerprint.ignore",
            sorted(&fingerprint.ignore),
        );
        set(
            &mut rules,
            "fingerprint.headers",
            sorted(&fingerprint.headers),
        );
    }
    rules
}

/// Returns the settings that determine which requests `route` receives.
fn matcher_of(route: &Route, table: &RouteTable) -> Values {
    let matcher = &route.matcher;

    let mut values = Values::new();
    set(&mut values, "path", [matcher.path.as_str()]);
    set(&mut values, "host", &matcher.host);
    set(&mut values, "methods", sorted(&route.policy.methods));
    set(&mut values, "ignore_case", [matcher.ignore_case]);
    set(
        &mut values,
        OVERLAPPING_ROUTES,
        overlapping_routes(route, table),
    );

    // An empty `when` is omitted, so that the stored form of routes without it stays the same.
    if route.is_conditional() {
        set(&mut values, "when", sorted(&matcher.when));
    }
    values
}

/// Describes the routes that take requests from `route` and have other rules. Adding such a route
/// changes the IDs of the requests that it takes.
fn overlapping_routes(route: &Route, table: &RouteTable) -> BTreeSet<String> {
    let rules = rules_of(route);
    table
        .routes
        .iter()
        .filter(|other| other.takes_requests_from(route) && rules_of(other) != rules)
        .map(|other| describe_requests(other))
        .collect()
}

/// Describes the requests that match `route`, as in `PATCH,POST api.example/orders (any case)`.
fn describe_requests(route: &Route) -> String {
    let matcher = &route.matcher;

    let mut text = sorted(&route.policy.methods).join(",");
    text.push(' ');
    if let Some(host) = &matcher.host {
        text += &host.to_string();
    }
    text += matcher.path.as_str();

    if matcher.ignore_case {
        text += " (any case)";
    }
    if route.is_conditional() {
        text += " when ";
        text += &sorted(&matcher.when).join(" and ");
    }
    text
}

/// Describes each setting that differs between `old` and `new`. Each text starts with `place`.
fn compare(place: &str, old: &Values, new: &Values) -> Vec<String> {
    let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();

    let mut changes = Vec::new();
    for name in names {
        let before = get(old, name);
        let after = get(new, name);
        if before == after {
            continue;
        }

        // The operator may have written this setting as `key.header`.
        let alias = if name == "key.sources" {
            " (or `key.header`)"
        } else {
            ""
        };
        changes.push(format!(
            "{place}: `{name}`{alias} changes from {before:?} to {after:?}"
        ));
    }
    changes
}

/// Returns the values of the setting `name`, which are empty if it is absent.
fn get<'v>(settings: &'v Values, name: &str) -> &'v [String] {
    settings.get(name).map(Vec::as_slice).unwrap_or_default()
}

/// Stores `values` as the setting `name`, as texts and in their order.
fn set(settings: &mut Values, name: &str, values: impl IntoIterator<Item = impl ToString>) {
    let texts = values.into_iter().map(|value| value.to_string()).collect();
    settings.insert(name.to_owned(), texts);
}

/// Returns the distinct texts of `values` in sorted order, for a list whose order has no effect.
fn sorted(values: &[impl ToString]) -> Vec<String> {
    let texts: BTreeSet<String> = values.iter().map(ToString::to_string).collect();
    texts.into_iter().collect()
}
