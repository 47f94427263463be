//! Describes the settings that determine record IDs, in a form that can be stored and compared.
//!
//! Instances that share a store must derive the same ID for the same request. Otherwise a retry
//! that reaches another instance finds no record and executes again.
//!
//! A route has two groups of such settings. Its *rules*, such as `scope`, say how it derives an ID.
//! Its *matcher*, such as `path`, says which requests those rules apply to. What is stored about a
//! route depends on its kind:
//!
//! | Kind of route | Meaning | What is stored |
//! |---|---|---|
//! | *Custom* | It enforces with other rules than `[defaults]`. | Its rules and its matcher. |
//! | *Like the defaults* | It enforces with the rules of `[defaults]`. | Only its name. |
//! | *Unprotected* | It is off, is in shadow mode or has no methods. | Its matcher. |
//!
//! [`IdSettings::changes_from`] compares new settings with old ones. For example, it reports a
//! changed `path` of a custom route, because the requests that no longer match may get their IDs
//! from other rules.
//!
//! A value from `${…}` may be a secret. No description of a change quotes it, and of such a
//! `forward_auth.request` only a digest is stored. All other values are stored as they are, because
//! an older release takes a digest for a changed setting, and refuses to start.
//!
//! `store::checks::id_settings`, in the `oncegate` crate, stores the result and acts on
//! differences.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Expansions, Matcher, Route, RouteTable, overlap::Groups};
use crate::idempotency::{
    HashKey, Policy,
    identity::digest::Digest,
    policy::{
        BodyFormat, CallerHeaders, FingerprintRules, ForwardAuth, KeyRules, KeySource, ReplayRules,
        ScopeRules, Written,
    },
};

/// Maps the name of a setting to its values, in the configuration syntax.
type Values = BTreeMap<String, Vec<String>>;

fn get<'v>(settings: &'v Values, name: &str) -> &'v [String] {
    settings.get(name).map(Vec::as_slice).unwrap_or_default()
}

fn set(settings: &mut Values, name: &str, values: impl IntoIterator<Item = impl ToString>) {
    let texts = values.into_iter().map(|value| value.to_string()).collect();
    settings.insert(name.to_owned(), texts);
}

/// Returns the distinct texts of `values` in sorted order, for a list whose order has no effect.
fn sorted(values: impl IntoIterator<Item = impl ToString>) -> Vec<String> {
    let texts: BTreeSet<String> = values.into_iter().map(|value| value.to_string()).collect();
    texts.into_iter().collect()
}

const REQUEST: &str = "forward_auth.request";

/// No request starts like this, because its method is in capitals.
const DIGEST_PREFIX: &str = "digest ";

fn is_digest(value: &str) -> bool {
    value.starts_with(DIGEST_PREFIX)
}

/// Returns the digest of a stored request, which may already be one. Stores hold the result, so it
/// must never change.
fn request_digest(request: &str) -> String {
    if is_digest(request) {
        return request.to_owned();
    }

    let mut digest = Digest::new("oncegate/forward-auth-request/v1");
    digest.part(request.as_bytes());
    format!("{DIGEST_PREFIX}{}", hex::encode(digest.finish()))
}

/// Returns the names of the settings whose values differ. A request equals its digest.
fn changed_names<'v>(old: &'v Values, new: &'v Values) -> BTreeSet<&'v str> {
    let has_changed = |name: &&str| {
        let (before, after) = (get(old, name), get(new, name));
        if *name != REQUEST {
            return before != after;
        }

        let digest = |request: &String| request_digest(request);
        before.iter().map(digest).ne(after.iter().map(digest))
    };

    let names = old.keys().chain(new.keys()).map(String::as_str);
    names.filter(has_changed).collect()
}

/// Returns the settings from which `route` derives record IDs.
///
/// The patterns name every field, so that a new one does not compile until somebody has decided
/// whether it can change an ID. If it can, see "Changing a format" in `docs/upgrading.md`.
pub(super) fn rules_of(route: &Route) -> Values {
    let Policy {
        key,
        scope,
        fingerprint,
        // These two determine the kind of route, and its matcher.
        mode: _,
        methods: _,
        in_flight: _,
        lease: _,
        retention: _,
        unknown: _,
        stamp: _,
        reference: _,
        keep_path: _,
        outcome: _,
        release_if: _,
        unknown_if: _,
        mismatch_status: _,
        conflict_status: _,
        error_json: _,
        max_request_body: _,
        max_response_body: _,
        replay:
            ReplayRules {
                drop_headers: _,
                keep_headers: _,
                authorize: _,
            },
        response_timeout: _,
        max_executions: _,
        store_down: _,
        store_may_evict: _,
    } = &route.policy;
    let KeyRules {
        sources,
        per_path,
        window: _,
        required: _,
        forward: _,
        max_length: _,
        pattern: _,
    } = key;

    let mut rules = Values::new();
    set(&mut rules, "key.sources", sources);
    set(&mut rules, "key.per_path", [per_path]);
    add_scope(&mut rules, scope);

    // `ignore_case` affects the ID only with `key.per_path`, where it folds the case of the path.
    if *per_path && route.matcher.ignore_case {
        set(&mut rules, "ignore_case", [true]);
    }

    // Only `request-hash` derives the ID from the fingerprint. With other key sources, a different
    // fingerprint causes a 422, not a second execution.
    if key.has_request_hash() {
        add_fingerprint(&mut rules, fingerprint);
    }
    rules
}

/// Like [`rules_of`], but the result does not depend on any value of `${…}`.
pub(super) fn rules_without_secrets(route: &Route, expansions: &Expansions) -> Values {
    let mut rules = rules_of(route);

    // Only the request is known as the file has it, so the other settings are left out.
    rules.retain(|name, _| !expansions.stored_names.contains(name));
    if let Some(auth) = &route.policy.scope.forward_auth {
        set(&mut rules, REQUEST, [&auth.request]);
    }

    // The fingerprint also covers the headers in `when`.
    if let Some(headers) = rules.get_mut("fingerprint.headers") {
        *headers = sorted(headers.iter().map(|header| expansions.name(header)));
    }
    rules
}

fn add_scope(rules: &mut Values, scope: &ScopeRules) {
    let ScopeRules {
        sources,
        uniqueness,
        forward_auth,
        // This decides whether a request without credentials is accepted, and not which ID it gets.
        anonymous: _,
        caller_headers:
            CallerHeaders {
                from_body,
                // These go into the caller tag.
                include: _,
                exclude: _,
                compares_cookies: _,
            },
    } = scope;

    set(rules, "scope", sorted(sources));
    set(rules, "key.uniqueness", [uniqueness]);

    // An empty table is omitted, so that the rules equal those that were stored without it.
    if !from_body.is_empty() {
        set(rules, "caller_headers.from_body", sorted(from_body));
    }

    if let Some(ForwardAuth {
        request,
        body,
        identity,
        headers,
        cache_ttl: _,
    }) = forward_auth
    {
        set(rules, REQUEST, [request.expanded()]);
        set(rules, "forward_auth.identity", [identity]);
        set(rules, "forward_auth.headers", sorted(headers));
        if let Some(body) = body {
            set(rules, "forward_auth.body", [body]);
        }
    }
}

fn add_fingerprint(rules: &mut Values, fingerprint: &FingerprintRules) {
    let FingerprintRules {
        body,
        ignore,
        headers,
        // A route with `request-hash` has neither of these.
        detects_json: _,
        echo: _,
        // These follow from the settings in `add_scope`.
        credentials: _,
    } = fingerprint;

    set(rules, "fingerprint.body", [body]);
    set(rules, "fingerprint.ignore", sorted(ignore));
    set(rules, "fingerprint.headers", sorted(headers));

    // A release that takes `*` only for a name derives other IDs from the same pointers.
    let mut segments = ignore.iter().flat_map(|pointer| pointer.split('/'));
    if *body == BodyFormat::Json && segments.any(|segment| segment == "*") {
        set(rules, "* in fingerprint.ignore", ["each element"]);
    }
}

/// The name under which a matcher lists the routes that take some of its requests and have other
/// rules. It is not a setting, but it too determines which requests the route's rules apply to.
const OVERLAPPING_ROUTES: &str = "overlapping routes";

/// Returns the settings that determine which requests `route` receives.
fn matcher_of(route: &Route, by_rules: &Groups<'_>) -> Values {
    let Matcher {
        path,
        host,
        ignore_case,
        when,
    } = &route.matcher;

    let mut values = Values::new();
    set(&mut values, "path", [path.expanded().as_str()]);
    set(&mut values, "host", host.as_ref().map(Written::expanded));
    set(&mut values, "methods", sorted(&route.policy.methods));
    set(&mut values, "ignore_case", [ignore_case]);
    set(
        &mut values,
        OVERLAPPING_ROUTES,
        overlapping_routes(route, by_rules),
    );

    // An empty `when` is omitted, so that the matcher equals one that was stored without `when`.
    if route.is_conditional() {
        set(
            &mut values,
            "when",
            sorted(when.iter().map(Written::expanded)),
        );
    }
    values
}

/// Describes the routes that are tried before `route`, match some of its requests, and have other
/// rules. Adding such a route changes the IDs of the requests that it takes from `route`.
///
/// A [keyless route](super::keyless) is left out, because it takes no request that has an ID.
fn overlapping_routes(route: &Route, by_rules: &Groups<'_>) -> BTreeSet<String> {
    let ahead = by_rules.ahead_of(route).into_iter();
    ahead
        .filter(|other| !other.is_keyless())
        .map(describe_requests)
        .collect()
}

/// Describes the requests that match `route`, as in `PATCH,POST api.example/orders (any case)`.
fn describe_requests(route: &Route) -> String {
    let matcher = &route.matcher;

    let mut text = sorted(&route.policy.methods).join(",");
    text.push(' ');
    if let Some(host) = &matcher.host {
        text += &host.expanded().to_string();
    }
    text += matcher.path.expanded().as_str();

    if matcher.ignore_case {
        text += " (any case)";
    }
    if route.is_conditional() {
        text += " when ";
        text += &sorted(matcher.expanded_when()).join(" and ");
    }
    text
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RouteSettings {
    matcher: Values,
    rules: Values,
}

impl RouteSettings {
    /// Returns whether these are the settings of a [keyless route](Route::is_keyless).
    fn is_keyless(&self) -> bool {
        let mut when = get(&self.matcher, "when").iter();
        when.any(|condition| condition.starts_with('!'))
            && get(&self.rules, "key.sources") == [KeySource::RequestHash.to_string()]
    }
}

/// The settings of a configuration that determine record IDs.
///
/// The store holds this type in serialized form, so the names of its fields must not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdSettings {
    store: Values,
    /// The rules of `[defaults]`.
    defaults: Values,
    /// The custom routes, by name.
    routes: BTreeMap<String, RouteSettings>,
    /// The names of the routes that are like the defaults. They show that such a route used to
    /// enforce, if it later becomes unprotected.
    like_defaults: BTreeSet<String>,
    /// The matchers of the unprotected routes, by name. Their rules are left out, because these
    /// routes protect no request.
    unprotected: BTreeMap<String, Values>,
    is_enforcing: bool,
    /// The names of the settings that have a `${…}` reference in any route. An older release does
    /// not write this member, so any of its values may be a secret.
    #[serde(skip_serializing_if = "Option::is_none")]
    expanded: Option<BTreeSet<String>>,
}

impl IdSettings {
    /// Describes `table`, `store.namespace` and `store.hash_key`.
    pub fn new(table: &RouteTable, namespace: &str, hash_key: &HashKey) -> Self {
        // The hash key is a secret, so only its public ID is stored.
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
            expanded: Some(table.expansions.stored_names.clone()),
        };

        let by_rules = Groups::new(&Vec::from_iter(table.all()), rules_of);
        for route in &table.routes {
            settings.add_route(route, &by_rules);
        }

        // This comes last, so that the kind of a route does not depend on how a value is written.
        let secret_requests: BTreeSet<String> = table
            .all()
            .filter_map(|route| route.policy.scope.forward_auth.as_ref())
            .filter(|auth| auth.request.text().is_some())
            .map(|auth| auth.request.expanded().to_string())
            .collect();
        settings.digest_requests(|request| secret_requests.contains(request));
        settings
    }

    /// Replaces each `forward_auth.request` that `is_secret` with its digest.
    fn digest_requests(&mut self, is_secret: impl Fn(&str) -> bool) {
        let of_routes = self.routes.values_mut().map(|route| &mut route.rules);
        let all_rules = of_routes.chain([&mut self.defaults]);

        for request in all_rules
            .filter_map(|rules| rules.get_mut(REQUEST))
            .flatten()
        {
            if is_secret(request) {
                *request = request_digest(request);
            }
        }
    }

    /// Replaces with its digest each `forward_auth.request` in these stored settings that may have
    /// come from `${…}`. An older release has not recorded that, so only a request that `own` has
    /// in clear is known to be no secret.
    pub fn digest_possible_secrets(&mut self, own: &Self) {
        let of_routes = own.routes.values().map(|route| &route.rules);
        let own_requests: BTreeSet<&str> = of_routes
            .chain([&own.defaults])
            .flat_map(|rules| get(rules, REQUEST))
            .map(String::as_str)
            .collect();

        self.digest_requests(|request| {
            let may_be_secret = request.contains('?') || own.may_be_expanded(REQUEST);
            may_be_secret && !own_requests.contains(request)
        });
    }

    /// Describes the differences between `before`, which is part of `old`, and `after`, which is
    /// part of `self`.
    fn compare(&self, old: &Self, place: &str, before: &Values, after: &Values) -> Vec<String> {
        let mut changes = Vec::new();
        for name in changed_names(before, after) {
            let (before, after) = (get(before, name), get(after, name));

            // The operator may have written this setting as `key.header`.
            let alias = if name == "key.sources" {
                " (or `key.header`)"
            } else {
                ""
            };
            let values = if self.may_be_secret(name, after) {
                "(its values may be secret)".to_owned()
            } else if old.may_be_secret(name, before) {
                format!("to {after:?} (its old value may be secret)")
            } else {
                format!("from {before:?} to {after:?}")
            };
            changes.push(format!("{place}: `{name}`{alias} changes {values}"));
        }
        changes
    }

    fn may_be_expanded(&self, name: &str) -> bool {
        self.expanded.as_ref().is_none_or(|all| all.contains(name))
    }

    /// Returns whether `values`, which these settings have for `name`, must not be printed.
    fn may_be_secret(&self, name: &str, values: &[String]) -> bool {
        let is_expanded = |name: &str| self.may_be_expanded(name);

        match name {
            REQUEST => {
                let is_plain = |text: &String| !text.contains('?') && !is_digest(text);
                is_expanded(name) || !values.iter().all(is_plain)
            }
            OVERLAPPING_ROUTES => ["host", "path", "when"].into_iter().any(is_expanded),
            // The fingerprint also covers the headers in `when`.
            "fingerprint.headers" => is_expanded(name) || is_expanded("when"),
            _ => is_expanded(name),
        }
    }

    fn add_route(&mut self, route: &Route, by_rules: &Groups<'_>) {
        let name = route.name.to_string();
        if !route.is_enforcing() {
            self.unprotected.insert(name, matcher_of(route, by_rules));
            return;
        }

        let rules = rules_of(route);
        if rules == self.defaults {
            self.like_defaults.insert(name);
        } else {
            let matcher = matcher_of(route, by_rules);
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
    pub fn may_protect_more_than(&self, old: &Self) -> bool {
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

    /// Returns whether `store.namespace` and `store.hash_key` are those of `other`.
    pub fn has_same_store(&self, other: &Self) -> bool {
        changed_names(&other.store, &self.store).is_empty()
    }

    /// Returns whether `old` has a `store.hash_key` and these settings have none.
    pub fn drops_hash_key(&self, old: &Self) -> bool {
        old.hash_key_id().is_some() && self.hash_key_id().is_none()
    }

    /// Returns the public ID of `store.hash_key`, if there is one.
    pub fn hash_key_id(&self) -> Option<&str> {
        let stored = get(&self.store, "hash_key").first()?;
        Some(stored.trim_prefix(DIGEST_PREFIX))
    }

    /// Describes each difference from `old` that can change a record ID, naming the route and the
    /// setting.
    ///
    /// `[store]` and `[defaults]` are compared, and then each route that is custom on either side:
    ///
    /// | In `old` | In `self` | What is compared |
    /// |---|---|---|
    /// | Custom | Custom | The rules and the matcher. |
    /// | Custom | Like the defaults, or absent | Its old rules with the new `[defaults]`. |
    /// | Like the defaults, or absent | Custom | The old `[defaults]` with its new rules. |
    /// | Custom | Unprotected | The matcher. |
    /// | Unprotected | Custom | Nothing, because `old` has no rules for the route. |
    pub fn changes_from(&self, old: &Self) -> Vec<String> {
        // Settings that protect nothing derive no record IDs, so they cannot conflict.
        if !self.is_enforcing || !old.is_enforcing {
            return Vec::new();
        }

        let mut changes = self.compare(old, "[store]", &old.store, &self.store);
        changes.extend(self.compare(old, "[defaults]", &old.defaults, &self.defaults));

        let custom_names: BTreeSet<&String> = old.routes.keys().chain(self.routes.keys()).collect();
        for name in custom_names {
            let is_unchanged = old.routes.get(name) == self.routes.get(name);
            if is_unchanged || old.unprotected.contains_key(name) {
                continue;
            }

            if self.unprotected.contains_key(name) {
                changes.extend(self.changes_of_unprotected_route(old, name));
            } else {
                changes.extend(self.changes_of_enforcing_route(old, name));
            }
        }
        changes
    }

    /// Describes how the matcher of the route `name` has changed, if the route is custom in `old`
    /// and unprotected in `self`.
    ///
    /// The matcher still matters. If `/orders/{*rest}` becomes `/orders/new`, the other paths go to
    /// another route, which may enforce with other rules and would not find their records.
    fn changes_of_unprotected_route(&self, old: &Self, name: &str) -> Vec<String> {
        let Some(old_route) = old.routes.get(name) else {
            return Vec::new();
        };
        let Some(new_matcher) = self.unprotected.get(name) else {
            return Vec::new();
        };

        // An unprotected route is free to change its rules. That can change its list of overlapping
        // routes, so the list is not compared.
        let mut before = old_route.matcher.clone();
        let mut after = new_matcher.clone();
        before.remove(OVERLAPPING_ROUTES);
        after.remove(OVERLAPPING_ROUTES);

        self.compare(old, &format!("route `{name}`"), &before, &after)
    }

    /// Describes the changes of the route `name`, which is unprotected on neither side. It may have
    /// been added or removed.
    fn changes_of_enforcing_route(&self, old: &Self, name: &str) -> Vec<String> {
        let place = format!("route `{name}`");

        // Both sides have a matcher only if the route is custom on both.
        let mut changes = Vec::new();
        if let Some(before) = old.routes.get(name)
            && let Some(after) = self.routes.get(name)
        {
            changes.extend(self.compare(old, &place, &before.matcher, &after.matcher));
        }
        changes.extend(self.compare(old, &place, old.rules(name), self.rules(name)));
        changes
    }

    /// Returns the rules of the route `name`, or those of `[defaults]` if it has none of its own.
    fn rules(&self, name: &str) -> &Values {
        match self.routes.get(name) {
            Some(route) => &route.rules,
            None => &self.defaults,
        }
    }

    /// Returns the settings to store in place of `old`: a copy of `self`, in which a route that has
    /// become unprotected keeps its entry from `old`.
    ///
    /// Suppose that a route goes from enforce mode to shadow mode, and later enforces again with
    /// another `scope`. Its first records may still exist, so [`Self::changes_from`] must report
    /// the new `scope`. It can do so only if the old rules stayed in the store in the meantime.
    ///
    /// The exception is a custom route whose matcher has changed too. `changes_from` reports that
    /// change, and the old entry no longer describes the route, so it is stored as unprotected.
    #[must_use]
    pub fn replacing(&self, old: &Self) -> Self {
        let mut next = self.clone();

        for (name, route) in &old.routes {
            let is_unprotected = self.unprotected.contains_key(name);
            if is_unprotected && self.changes_of_unprotected_route(old, name).is_empty() {
                next.unprotected.remove(name);
                next.routes.insert(name.clone(), route.clone());
                let both = next.expanded.as_ref().zip(old.expanded.as_ref());
                next.expanded = both.map(|(new, old)| new | old);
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

    /// Returns a copy of these stored settings without the keyless routes that are unprotected in
    /// `running`, and that `new` removes.
    ///
    /// The store [keeps the entry](Self::replacing) of such a route, so its removal would look like
    /// that of a route that enforces. But its retries already execute again, and it takes no
    /// request that has a key.
    #[must_use]
    pub fn without_retired_routes(&self, running: &Self, new: &Self) -> Self {
        let mut remaining = self.clone();
        remaining.routes.retain(|name, route| {
            let is_retired = running.unprotected.contains_key(name) && !new.has_route(name);
            !(is_retired && route.is_keyless())
        });
        remaining
    }

    fn has_route(&self, name: &str) -> bool {
        self.routes.contains_key(name)
            || self.like_defaults.contains(name)
            || self.unprotected.contains_key(name)
    }

    /// Returns a copy without the routes that are unprotected or like the defaults. Two such copies
    /// are [equivalent](Self::is_equivalent) if the settings differ only in those routes, as after
    /// adding a shadow route.
    #[must_use]
    pub fn with_custom_routes_only(&self) -> Self {
        Self {
            like_defaults: BTreeSet::new(),
            unprotected: BTreeMap::new(),
            ..self.clone()
        }
    }

    /// Returns whether `other` differs at most in which values come from `${…}`.
    pub fn is_equivalent(&self, other: &Self) -> bool {
        let normalized = |settings: &Self| {
            let mut copy = settings.clone();
            copy.digest_requests(|_| true);
            copy.expanded = None;
            copy
        };
        normalized(self) == normalized(other)
    }
}
