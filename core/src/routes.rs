//! Selects the route for a request by method, host and path, and then by its [`when`] conditions.
//!
//! The routes that match the method, host and path are tried in this order:
//! 1. A more specific [path template](PathTemplate) comes first.
//! 2. Among equally specific templates, a route with `when` comes first.
//! 3. The order in the file breaks any remaining tie. The host pattern has no effect on the order.
//!
//! The first route whose conditions hold is selected. If there is none, the `[defaults]` section of
//! the configuration serves as the route.
//!
//! Paths are [canonicalized](canonical) for matching, so that an alternative spelling cannot bypass
//! a route. The upstream still receives the path exactly as the client sent it.
//!
//! A route with `key.required` rejects requests without an idempotency key. A client must not avoid
//! that by making oncegate and the upstream disagree about the route. [`RouteTable::admit`] handles
//! a `%2F` in the path, and [`RouteTable::check_method_override`] a header such as
//! `X-HTTP-Method-Override`.

mod digests;
mod expansions;
mod host;
pub mod id_settings;
mod keyless;
mod lost_protection;
mod overlap;
mod path;
mod protection;
mod route;
pub mod samples;
mod scan;
mod template;
mod when;

use std::{cell::OnceCell, cmp::Ordering, collections::HashSet, slice, sync::Arc};

pub use digests::RouteDigests;
pub use expansions::{Expansion, Expansions, Replacer};
pub use host::HostPattern;
use http::Method;
pub use lost_protection::LostProtection;
pub use overlap::{Overlaps, Reachability};
pub use path::canonical;
pub use protection::{ProtectionDigests, RouteProtection, TableProtection};
use route::AMBIGUOUS_PATH;
pub use route::{Matcher, OwnFields, Route};
pub use scan::Scan;
use template::Case;
pub use template::PathTemplate;
use when::FailedCondition;
pub use when::FailureCause;

use crate::idempotency::{
    Admission, Fields, InvalidRequest, Rejection, RequestHead,
    identity::{fingerprint::overriding_methods, header_names::overrides_method},
    policy::Mode,
};

/// All routes of a configuration.
#[derive(Clone, Debug)]
pub struct RouteTable {
    /// The routes, in file order.
    pub routes: Vec<Arc<Route>>,
    /// The route for requests that match none of `routes`.
    pub defaults: Arc<Route>,
    /// The host and port sent upstream for a request without `Host`. Such a request is also matched
    /// against this value, so that a client cannot bypass a route by omitting `Host`.
    pub authority: String,
    /// What `${…}` has put in the settings of the routes, and must not be printed.
    pub expansions: Expansions,
}

/// The result of [`RouteTable::admit`].
#[derive(Debug)]
#[must_use]
pub struct Routed<'t> {
    /// The request's route. If a field in a `when` condition cannot be read, several routes may be
    /// possible, and this is one of them.
    pub route: &'t Arc<Route>,
    /// How to handle the request.
    pub admission: Admission,
    /// `Some` if a `when` condition needs the body, which has not been read yet. The proxy reads
    /// up to this many bytes, and admits the request again with the body. If the body is longer,
    /// the proxy keeps this result.
    pub body_limit: Option<u64>,
    /// Why each route with `when` that was tried has not been selected.
    pub failed: Vec<FailedCondition<'t>>,
    /// The possible routes, if there are several.
    undecided: Option<Vec<&'t Arc<Route>>>,
}

impl<'t> Routed<'t> {
    fn new(route: &'t Arc<Route>, admission: Admission) -> Self {
        Self {
            route,
            admission,
            body_limit: None,
            failed: Vec::new(),
            undecided: None,
        }
    }

    fn possible_routes(&self) -> &[&'t Arc<Route>] {
        self.undecided
            .as_deref()
            .unwrap_or(slice::from_ref(&self.route))
    }

    /// Returns whether this reading, with `%2F` inside a segment, is taken instead of `separated`.
    ///
    /// If a tie depends on an undecided `when`, a reading that is undecided wins. The proxy then
    /// reads the body or refuses the request, instead of guessing its route.
    fn wins_over(&self, separated: &Self) -> bool {
        let wins_tie = |ours: &&Arc<Route>| {
            let mut others = separated.possible_routes().iter();
            others.all(|other| other.template().is_none() || ours.takes_requests_from(other))
        };

        match self.protection().cmp(&separated.protection()) {
            Ordering::Greater => true,
            Ordering::Equal => self.possible_routes().iter().any(wins_tie),
            Ordering::Less => false,
        }
    }

    /// Returns whether this reading protects a request that `other` enforces on another route.
    fn takes_enforced_request(&self, other: &Self) -> bool {
        matches!(self.admission, Admission::Protect(_))
            && other.protection() == Protection::Enforced
            && !Arc::ptr_eq(self.route, other.route)
    }

    fn protection(&self) -> Protection {
        if let Admission::Passthrough(_) = self.admission {
            return Protection::None;
        }

        match self.route.policy.mode {
            Mode::Off => Protection::None,
            Mode::Shadow => Protection::Shadowed,
            Mode::Enforce => Protection::Enforced,
        }
    }
}

/// How much a route does for a request, in ascending order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Protection {
    None,
    Shadowed,
    Enforced,
}

/// The routes that match the method, host and path of a request.
struct Candidates<'t> {
    /// The routes with `when` that precede `fallback`, in the order in which they are tried.
    conditional: Vec<&'t Arc<Route>>,
    /// The first route without `when`, or the defaults if there is none.
    fallback: &'t Arc<Route>,
}

impl<'t> Candidates<'t> {
    fn iter(&self) -> impl Iterator<Item = &'t Arc<Route>> {
        self.conditional.iter().copied().chain([self.fallback])
    }

    fn any_requires_key(&self, method: &Method) -> bool {
        self.iter().any(|route| route.requires_key(method))
    }
}

/// Why `[defaults]` protects nothing, in a table whose other routes are all off. `oncegate check`
/// warns about this, and the report lists it as a note.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("no route enforces or shadows, so nothing is protected")]
pub enum AllOff {
    /// Its mode is `off` too.
    Mode,
    /// Its `methods` list is empty.
    NoMethods,
    /// Other routes match all of its requests. This is the index of the first.
    HiddenBy(usize),
}

impl AllOff {
    /// Returns what to change to protect requests.
    pub fn remedy(self) -> &'static str {
        match self {
            Self::Mode => "set `mode` to `enforce` or `shadow` in `[defaults]` or a `[[route]]`",
            Self::NoMethods => {
                "list the methods to protect in `[defaults]`, as in \
                 `methods = [\"POST\", \"PATCH\"]`"
            }
            Self::HiddenBy(_) => {
                "a route that is off matches every path, so give each request that must not run \
                 twice its own `[[route]]`, without `mode = \"off\"`"
            }
        }
    }
}

impl RouteTable {
    /// Returns the routes in file order, with `[defaults]` last.
    pub fn all(&self) -> impl Iterator<Item = &Route> {
        self.routes
            .iter()
            .chain([&self.defaults])
            .map(AsRef::as_ref)
    }

    /// Returns the routes that enforce idempotency, in file order, with `[defaults]` last.
    pub fn enforcing(&self) -> impl Iterator<Item = &Route> {
        self.all().filter(|route| route.is_enforcing())
    }

    /// Returns why nothing is protected, or `None` if a route enforces or shadows.
    pub fn all_off(&self) -> Option<AllOff> {
        let is_off = |route: &Arc<Route>| route.policy.mode == Mode::Off;
        if !self.routes.iter().all(is_off) {
            return None;
        }
        if is_off(&self.defaults) {
            return Some(AllOff::Mode);
        }

        match self.reachability_of_defaults() {
            Reachability::Reachable => None,
            Reachability::NoMethods => Some(AllOff::NoMethods),
            Reachability::HiddenBy(covering) => Some(AllOff::HiddenBy(covering.first()?.index)),
        }
    }

    /// Returns the route's mode, or `Off` for a `[defaults]` that has no request left to protect.
    pub fn effective_mode(&self, route: &Route) -> Mode {
        if route.template().is_some() {
            return route.policy.mode;
        }

        match self.reachability_of_defaults() {
            Reachability::Reachable => route.policy.mode,
            Reachability::NoMethods | Reachability::HiddenBy(_) => Mode::Off,
        }
    }

    /// Reads the fields of every route that [`admit`](Self::admit) could select for a request, in
    /// one pass over its `body`. The `expected` route is the one that its head has selected, if any.
    pub fn scan<'a>(
        &'a self,
        expected: Option<&'a Route>,
        head: &RequestHead<'a>,
        body: &'a [u8],
    ) -> Scan<'a> {
        let path = canonical(head.target);
        let other_path = path::canonical_with_encoded_slashes(head.target);

        let mut fields = Vec::new();
        for path in [&*path].into_iter().chain(other_path.as_deref()) {
            let candidates = self.find_candidates(head.method, head.authority, path);
            fields.extend(candidates.iter().flat_map(|route| route.fields(body)));
        }
        Scan::new(expected, head, body, fields)
    }

    /// Returns the route for a request and the decision to protect, reject or only forward the
    /// request.
    ///
    /// `body` is `None` if the body has not been read yet. The result may then ask for a second
    /// call with [its fields](Self::scan), to find the key ([`Admission::NeedsBody`]) or the
    /// route ([`Routed::body_limit`]).
    ///
    /// # Encoded slashes
    /// Some upstreams treat `%2F` as a separator, and others as part of a segment. This function
    /// takes the reading that protects more, where a refusal counts as enforcing. Between equals,
    /// `%2F` is a separator, unless that gives the defaults, or the other route
    /// overlaps that one and is tried before it.
    ///
    /// `/orders/a%2Fb` therefore gets `/orders/{id}` instead of `/{*rest}`. Specificity alone must
    /// not decide, because `/news/..%2Fhook` would then escape from `/hook` to `/news/{id}`.
    /// A request that would escape like that from an enforcing fallback is refused.
    pub fn admit(&self, head: &RequestHead<'_>, body: Option<&Fields<'_>>) -> Routed<'_> {
        let separated = self.admit_with_path(&canonical(head.target), head, body);
        let Some(other_path) = path::canonical_with_encoded_slashes(head.target) else {
            return separated;
        };

        let in_segment = self.admit_with_path(&other_path, head, body);
        if !in_segment.wins_over(&separated) {
            return separated;
        }

        // With a dot segment, the other reading can be any path, which would lose its own settings.
        if in_segment.takes_enforced_request(&separated) && path::has_dot_segment(head.target) {
            return Routed::new(in_segment.route, Admission::Reject(AMBIGUOUS_PATH));
        }
        in_segment
    }

    /// Selects a route for one interpretation of the request's path, and admits the request on it.
    fn admit_with_path(
        &self,
        canonical_path: &str,
        head: &RequestHead<'_>,
        body: Option<&Fields<'_>>,
    ) -> Routed<'_> {
        let candidates = self.find_candidates(head.method, head.authority, canonical_path);
        if !candidates.conditional.is_empty() {
            return when::select(&candidates, head, body);
        }

        let route = candidates.fallback;
        Routed::new(route, route.admit(head, body))
    }

    /// Returns the routes that match a method, host and path, in the order in which they are tried.
    /// Their `when` conditions are not evaluated. The last route has none, and is `[defaults]` if
    /// no other route without conditions matches, whatever methods `[defaults]` lists.
    ///
    /// `authority` may include a port or be empty. `path` is the path as sent; a query is ignored.
    ///
    /// `%2F` is treated as a separator, unless a route that requires a key is found only by
    /// treating it as part of a segment. [`admit`](Self::admit) also considers which route would
    /// protect the request, which cannot be known here without the headers and body.
    pub fn candidates(&self, method: &Method, authority: &str, path: &str) -> Vec<&Route> {
        let mut candidates = self.find_candidates(method, authority, &canonical(path));

        if !candidates.any_requires_key(method)
            && let Some(other_path) = path::canonical_with_encoded_slashes(path)
        {
            let alternative = self.find_candidates(method, authority, &other_path);
            if alternative.any_requires_key(method) {
                candidates = alternative;
            }
        }

        candidates.iter().map(AsRef::as_ref).collect()
    }

    fn find_candidates(
        &self,
        method: &Method,
        authority: &str,
        canonical_path: &str,
    ) -> Candidates<'_> {
        // Most routes need neither of these values, so they are computed on first use.
        let case_folded_path = OnceCell::new();
        let host = OnceCell::new();

        let matches_path = |matcher: &Matcher| {
            let path = match matcher.case() {
                Case::Sensitive => canonical_path,
                Case::Ignored => case_folded_path.get_or_init(|| path::fold_case(canonical_path)),
            };
            matcher.path.expanded().matches(path, matcher.case())
        };
        let matches_host = |matcher: &Matcher| match matcher.expanded_host() {
            Some(pattern) => pattern.matches(host.get_or_init(|| self.host_of(authority))),
            None => true,
        };

        // `fallback` is the best matching route without `when` so far. It takes every request that
        // reaches it, so a route that would be tried after it is not a candidate.
        let mut conditional = Vec::new();
        let mut fallback: Option<&Arc<Route>> = None;
        for route in &self.routes {
            let is_candidate = route.policy.has_method(method)
                && fallback.is_none_or(|fallback| route.precedes(fallback))
                && matches_path(&route.matcher)
                && matches_host(&route.matcher);
            if !is_candidate {
                continue;
            }

            if route.is_conditional() {
                conditional.push(route);
            } else {
                fallback = Some(route);
            }
        }

        if !conditional.is_empty() {
            // The loop runs in file order, so it may have collected a conditional route before it
            // found a fallback that is tried earlier. Such a route can never be selected.
            if let Some(fallback) = fallback {
                conditional.retain(|route| route.precedes(fallback));
            }
            conditional.sort_by(|one, other| one.compare_order(other));
        }

        Candidates {
            conditional,
            fallback: fallback.unwrap_or(&self.defaults),
        }
    }

    fn host_of<'a>(&'a self, authority: &'a str) -> &'a str {
        if authority.is_empty() {
            host::from_authority(&self.authority)
        } else {
            host::from_authority(authority)
        }
    }

    /// Returns a rejection if an override would bypass `key.required`, even if the request has a
    /// key. Otherwise, or if `admission` already is a rejection, returns `admission` unchanged.
    ///
    /// A route is selected by the actual method, whereas the upstream may act on the override. If
    /// `POST /pay` requires a key, `GET /pay` with the override `POST` would pay unprotected.
    ///
    /// `admission` is the final result of [`admit`](Self::admit), after any body that it needs has
    /// been read.
    pub fn check_method_override(&self, head: &RequestHead<'_>, admission: Admission) -> Admission {
        if let Admission::Reject(_) = admission {
            return admission;
        }

        let mut names = head.headers.keys();
        if !names.any(|name| overrides_method(name.as_str())) {
            return admission;
        }

        // Each test reads the whole path, so the client must not decide how many there are.
        let override_methods: HashSet<Method> = overriding_methods(head.headers)
            .filter(|method| self.all().any(|route| route.requires_key(method)))
            .collect();

        let bypasses_key = |override_method| {
            self.override_bypasses_key(head.method, head.authority, head.target, override_method)
        };
        if override_methods.iter().any(bypasses_key) {
            return Admission::Reject(Rejection::RequestInvalid(InvalidRequest::MethodOverride));
        }
        admission
    }

    /// Returns whether a request that is routed by `actual_method` would bypass a route that
    /// requires a key for `override_method`. A query in `path` is ignored.
    fn override_bypasses_key(
        &self,
        actual_method: &Method,
        authority: &str,
        path: &str,
        override_method: &Method,
    ) -> bool {
        // Each method can have several candidates, among which the `when` conditions would choose.
        let actual_routes = self.candidates(actual_method, authority, path);
        let override_routes = self.candidates(override_method, authority, path);

        let actual_indices = actual_routes.iter().map(|route| route.index);
        let override_indices = override_routes.iter().map(|route| route.index);
        let has_same_routes = actual_indices.eq(override_indices);

        // The request could reach any candidate of the override, so each one that requires a key
        // counts as bypassed. The exception is a route that protects the request anyway: both
        // methods have the same candidates, and so end up on the same route, and that route
        // requires a key for the actual method too.
        override_routes.iter().any(|route| {
            let is_required_anyway = has_same_routes && route.requires_key(actual_method);
            route.requires_key(override_method) && !is_required_anyway
        })
    }
}

#[cfg(test)]
mod tests;
