//! Digests of what decides whether a retry is recognized: which requests a table protects, and how
//! it derives their record IDs. Other builds compare them, so they must never change.
//!
//! For each method, a route that enforces protects the requests that it matches, except for those
//! that an earlier route treats differently. The digest covers that description of each such route,
//! so tables with the same digest protect the same requests alike.
//!
//! Tables that protect alike should also have the same digest. It therefore has no names, and no
//! route that is unreachable, or whose requests would be treated the same without it.

use std::collections::{BTreeMap, BTreeSet};

use http::Method;
use serde::{Deserialize, Serialize};

use super::{
    Matcher, Overlaps, Route, RouteTable,
    id_settings::{rules_of, rules_without_secrets},
    overlap::Groups,
};
use crate::idempotency::{
    HashKey,
    identity::digest::Digest,
    policy::{Mode, Written},
};

type Hash = [u8; 32];

const DOMAIN: &str = "oncegate/protection/v1";

/// The bytes in the digest of a whole table.
const LONG: usize = 16;
/// The bytes in a digest of which a status can have one for each route.
const SHORT: usize = 4;

/// The result of [`RouteTable::protection`]. Digests are in hex.
#[derive(Clone, Debug)]
pub struct ProtectionDigests {
    /// What concerns all routes.
    pub table: TableProtection,
    /// What concerns one route, by its index.
    pub routes: Vec<RouteProtection>,
}

/// The part of [`ProtectionDigests`] that concerns all routes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableProtection {
    /// The public ID of `store.hash_key`, or empty without one. That key changes every digest.
    pub hash_key: String,
    /// The digest of the ID settings in `[defaults]`.
    pub defaults: String,
    /// The digest of those settings, of the protected requests and of their ID settings.
    pub digest: String,
}

/// The part of [`ProtectionDigests`] that shows in which route two tables differ.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteProtection {
    /// The digest of the route's ID settings, unless it is off or has those of `[defaults]`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ids: Option<String>,
    /// The digest of the requests that the route protects, if there are any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requests: Option<String>,
}

impl RouteTable {
    /// Returns the digests of what this table protects, keyed with `key`.
    ///
    /// Without a key they do not depend on the values of `${…}`, because whoever reads a digest
    /// could then test guesses of a secret.
    pub fn protection(&self, key: &HashKey) -> ProtectionDigests {
        let hashes = RouteHashes::new(self, key);
        let keyed = |hash, length| hex::encode(&key.apply(DOMAIN, hash)[..length]);

        let mut described = BTreeSet::new();
        let mut requests_by_route: BTreeMap<usize, Digest> = BTreeMap::new();
        for (method, routes) in self.by_method() {
            for protected in hashes.protected_requests(method, routes) {
                let index = protected.route.index;
                if protected.is_needed {
                    described.insert(hash_all([&protected.requests, &hashes.rules[index]]));
                }

                let requests = requests_by_route.entry(index);
                let requests = requests.or_insert_with(|| Digest::new(DOMAIN));
                requests.part(&protected.requests);
            }
        }

        let defaults = hashes.rules[self.defaults.index];
        let routes = self.all().map(|route| {
            let rules = hashes.rules[route.index];
            let has_own_rules = route.active_mode() != Mode::Off && rules != defaults;
            let requests = requests_by_route.remove(&route.index);
            RouteProtection {
                ids: has_own_rules.then(|| keyed(rules, SHORT)),
                requests: requests.map(|digest| keyed(digest.finish(), SHORT)),
            }
        });

        ProtectionDigests {
            routes: routes.collect(),
            table: TableProtection {
                hash_key: key.id().map_or_default(|id| id.to_string()),
                defaults: keyed(defaults, SHORT),
                digest: keyed(hash_all([&defaults].into_iter().chain(&described)), LONG),
            },
        }
    }

    /// Returns each method with the routes that list it, in the order of the methods' names.
    fn by_method(&self) -> impl Iterator<Item = (&Method, Vec<&Route>)> {
        let mut by_name = BTreeMap::new();
        for route in self.all() {
            for method in &route.policy.methods {
                let entry = by_name.entry(method.as_str());
                entry.or_insert((method, Vec::new())).1.push(route);
            }
        }
        by_name.into_values()
    }
}

/// The requests with one method that one route protects.
struct ProtectedRequests<'t> {
    route: &'t Route,
    requests: Hash,
    /// False if a later route would protect them alike.
    is_needed: bool,
}

/// The hashes of each route's settings, by its index.
struct RouteHashes {
    matchers: Vec<Hash>,
    rules: Vec<Hash>,
}

impl RouteHashes {
    fn new(table: &RouteTable, key: &HashKey) -> Self {
        let may_expand = key.id().is_some();
        let hash_rules = |route| {
            let rules = if may_expand {
                rules_of(route)
            } else {
                rules_without_secrets(route, &table.expansions)
            };

            let mut digest = Digest::new(DOMAIN);
            for (name, values) in rules {
                digest.part(name.as_bytes());
                digest.list(values.iter().map(String::as_bytes));
            }
            digest.finish()
        };

        let matchers = table.all().map(|route| route.matcher.hash(may_expand));
        Self {
            matchers: matchers.collect(),
            rules: table.all().map(hash_rules).collect(),
        }
    }

    /// Describes each of `routes` that protects requests with `method`, which all of them list.
    fn protected_requests<'t>(
        &self,
        method: &Method,
        mut routes: Vec<&'t Route>,
    ) -> Vec<ProtectedRequests<'t>> {
        let overlaps = Overlaps::new(routes.iter().copied());
        routes.retain(|route| overlaps.may_select(route, method, &route.matcher));

        let treatment = |route: &Route| route.is_enforcing().then(|| self.rules[route.index]);
        let groups = Groups::new(&routes, treatment);
        let needed = routes.iter().filter(|route| is_needed(route, &groups));
        let needed = BTreeSet::from_iter(needed.map(|route| route.index));

        let describe = |route: &'t Route| {
            let mut ahead = groups.ahead_of(route);
            ahead.retain(|earlier| needed.contains(&earlier.index) && affects(earlier, route));
            let exceptions = BTreeSet::from_iter(ahead.iter().map(|one| self.matchers[one.index]));

            let mut digest = Digest::new(DOMAIN);
            digest.part(method.as_str().as_bytes());
            digest.part(&self.matchers[route.index]);
            digest.part(&hash_all(&exceptions));
            ProtectedRequests {
                route,
                requests: digest.finish(),
                is_needed: needed.contains(&route.index),
            }
        };
        let enforcing = routes.into_iter().filter(|route| route.is_enforcing());
        enforcing.map(describe).collect()
    }
}

/// Returns whether a request of `route` could be treated differently without it.
fn is_needed(route: &Route, groups: &Groups<'_>) -> bool {
    // The requests would get no further than to this route. Without one, some get no protection.
    let last = groups.all.next_covering(route);
    if last.is_none() && route.is_enforcing() {
        return true;
    }

    let is_reached = |later: &Route| last.is_none_or(|last| !last.precedes(later));
    let mut behind = groups.behind(route).into_iter();
    behind.any(|later| is_reached(later) && affects(route, later))
}

/// Returns whether it matters that `earlier` takes requests from `later`, which treats them
/// differently. It does not if neither protects them, because they have no key.
fn affects(earlier: &Route, later: &Route) -> bool {
    earlier.is_enforcing() || !earlier.possible_key_sources(later).is_empty()
}

impl Matcher {
    fn hash(&self, may_expand: bool) -> Hash {
        fn text<T>(setting: &Written<T>, may_expand: bool, show: impl Fn(&T) -> String) -> String {
            match setting.text() {
                Some(written) if !may_expand => written.to_owned(),
                Some(_) | None => show(setting.expanded()),
            }
        }

        let Self {
            path,
            host,
            ignore_case,
            when,
        } = self;
        let path = text(path, may_expand, |path| path.normalized(self.case()));
        let host = host
            .iter()
            .map(|host| text(host, may_expand, <_>::to_string));
        let host = Vec::from_iter(host);
        let when = when.iter().map(|one| text(one, may_expand, <_>::to_string));
        let when = BTreeSet::from_iter(when);

        let mut digest = Digest::new(DOMAIN);
        digest.part(path.as_bytes()).number((*ignore_case).into());
        digest.list(host.iter().map(String::as_bytes));
        digest.list(when.iter().map(String::as_bytes));
        digest.finish()
    }
}

fn hash_all<'a>(hashes: impl IntoIterator<Item = &'a Hash>) -> Hash {
    let mut digest = Digest::new(DOMAIN);
    for hash in hashes {
        digest.part(hash);
    }
    digest.finish()
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::select};

    use super::*;
    use crate::{
        idempotency::policy::condition::Condition,
        routes::samples::{route, table},
    };

    /// Parses routes such as `~/a PUT`, which are for POST unless they name methods. A path can
    /// start with `~` for shadow mode, `-` for off, `+` for other ID settings, and `!` for requests
    /// without a key. The sample `[defaults]` enforces POST and PATCH.
    fn parse(routes: &str) -> RouteTable {
        let texts = routes.split(',').filter(|text| !text.is_empty());
        let routes = texts.enumerate().map(|(number, text)| {
            let mut words = text.split_whitespace();
            let word = words.next().unwrap();
            let (marks, path) = word.split_at(word.find('/').unwrap());
            let mut methods = Vec::from_iter(words.map(|method| method.parse().unwrap()));
            if methods.is_empty() {
                methods.push(Method::POST);
            }

            let mut route = route(&number.to_string(), path, &methods);
            for mark in marks.chars() {
                match mark {
                    '~' => route.policy.mode = Mode::Shadow,
                    '-' => route.policy.mode = Mode::Off,
                    '+' => route.policy.key.per_path = true,
                    _ => {
                        let condition: Condition = "!header:idempotency-key".parse().unwrap();
                        route.matcher.when.push(condition.into());
                    }
                }
            }
            route
        });
        table(routes.collect())
    }

    fn digest(routes: &str) -> String {
        parse(routes).protection(&HashKey::PLAIN).table.digest
    }

    #[test]
    fn tables_that_protect_alike_have_one_digest() {
        for (one, other) in [
            ("", "/a"),
            ("", "/{*all} POST PATCH"),
            ("", "~/a PUT"),
            ("/a, -/{*rest}", "-/{*rest}, ~/b, /a"),
            ("/a, +/b, -/{*rest}", "+/b, /a, -/{*rest}"),
            ("/a/{id}, -/{*rest}", "/a/{order}/, -/{*rest}"),
            ("/a/{*rest}, -/{*rest}", "/a/b, /a/{*rest}, -/{*rest}"),
            ("/a PUT DELETE", "/a DELETE, /a PUT"),
            ("-/a/{*rest}", "-/a/{*rest}, ~+/a/b"),
            ("+/a", "+/a, /a, ~/a"),
            ("/a, -/{*rest}", "/a, -/{*rest}, ~+!/a"),
            ("", "~+!/a"),
        ] {
            assert_eq!(digest(one), digest(other), "{one} | {other}");
        }
    }

    #[test]
    fn tables_that_protect_differently_have_two() {
        for (one, other) in [
            ("", "~/a"),
            ("", "+/a"),
            ("", "/a PUT"),
            ("", "-/{*rest}"),
            ("/a, -/{*rest}", "/b, -/{*rest}"),
            ("/a, /a, -/{*rest}", "-/{*rest}"),
            ("/a/{id}, -/{*rest}", "/a/{id}, ~/a/b, -/{*rest}"),
            ("+/a/{*rest}", "+/a/{*rest}, /a/b"),
            ("+/a{x}, -/{x}b", "-/{x}b, +/a{x}"),
            ("/a, -/{*rest}", "/a, -/{*rest}, +!/a"),
        ] {
            assert_ne!(digest(one), digest(other), "{one} | {other}");
        }
    }

    #[test]
    fn digest_of_a_route_covers_the_routes_that_take_its_requests() {
        let first = |routes| parse(routes).protection(&HashKey::PLAIN).routes.remove(0);
        let alone = first("/a/{id}");

        assert_eq!(first("/a/{id}, ~/b"), alone);
        assert_ne!(first("/a/{id}, ~/a/b").requests, alone.requests);
        assert_eq!(alone.ids, None);
        assert_eq!(first("~+/a").requests, None);
        assert_eq!(first("~+/a").ids, first("+/b").ids);
    }

    /// Returns how each of some requests is protected: `Some(true)` for the other ID settings.
    fn treatments(table: &RouteTable) -> Vec<Option<bool>> {
        let mut all = Vec::new();
        for method in [Method::POST, Method::PUT] {
            for path in [
                "/a", "/ab", "/ax", "/xb", "/x", "/a/b", "/a/x", "/x/b", "/x/x",
            ] {
                let route = table.candidates(&method, "", path)[0];
                all.push(route.protects(&method).then_some(route.policy.key.per_path));
            }
        }
        all
    }

    fn any_route() -> impl Strategy<Value = String> {
        let marks = select(&["", "+", "~", "-"][..]);
        let paths = "/a /a{x} /{x}b /{x} /a/b /a/{x} /{x}/b /a/{*rest} /{*rest}";
        let paths = select(Vec::from_iter(paths.split(' ')));
        let methods = select(&["POST", "PUT", "POST PUT"][..]);
        (marks, paths, methods).prop_map(|(mark, path, methods)| format!("{mark}{path} {methods}"))
    }

    proptest! {
        #[test]
        fn equal_digests_mean_equal_protection(routes in vec(any_route(), 1..7)) {
            let mut by_digest = BTreeMap::new();

            // These are all subsets of the routes, in both orders.
            for subset in 0..1 << routes.len() {
                let chosen = routes.iter().enumerate().filter(|(bit, _)| subset >> bit & 1 == 1);
                let mut chosen = Vec::from_iter(chosen.map(|(_, route)| route.as_str()));

                for _ in 0..2 {
                    chosen.reverse();
                    let text = chosen.join(",");
                    let found = treatments(&parse(&text));

                    let first = by_digest.entry(digest(&text));
                    let (other, expected) = first.or_insert((text.clone(), found.clone()));
                    prop_assert_eq!(&found, expected, "{} | {}", text, other);
                }
            }
        }
    }
}
