//! Selects the route for a request by method, host and path, and then by its [`when`] conditions.
//!
//! The routes that match the method, host and path are tried in this order:
//! 1. A more specific [path template](PathTemplate) comes first.
//! 2. Among equally specific templates, a route with `when` comes first.
//! 3. The order in the file breaks any remaining tie. The host pattern has no effect on the order.
//!
//! The first route whose conditions hold is selected. If there is none, `[defaults]` applies.
//!
//! Paths are [canonicalized](canonical) for matching, so that an alternative spelling cannot bypass
//! a route. The upstream still receives the path exactly as the client sent it.
//!
//! The table also keeps `%2F` and method override headers from bypassing `key.required`, and finds
//! unreachable routes.
//!
//! To *admit* a request is to decide whether it is protected, rejected or only forwarded. The
//! result is an [`Admission`].

mod host;
pub mod id_settings;
pub mod near_miss;
mod path;
mod reload;
pub mod samples;
mod template;
mod when;

use std::{cell::OnceCell, cmp::Ordering, sync::Arc};

pub use host::HostPattern;
use http::Method;
pub use path::canonical;
use template::Case;
pub use template::PathTemplate;
use when::FailedCondition;

use crate::idempotency::{
    Admission, IdempotencyKey, InvalidRequest, PassthroughReason, Policy, Rejection, RequestHead,
    RouteName,
    identity::fingerprint::overriding_methods,
    policy::{Mode, condition::Condition},
    protocol::decide,
};

/// The rejection of a path that cannot be part of a record ID. See [`path::is_ambiguous`].
const AMBIGUOUS_PATH: Rejection = Rejection::RequestInvalid(InvalidRequest::Http(
    "the path must not contain a dot segment or %2F",
));

/// One `[[route]]`, or the `[defaults]`.
#[derive(Clone, Debug)]
pub struct Route {
    /// The name used in logs, metrics and records.
    pub name: RouteName,
    /// The path, host and conditions to match.
    pub matcher: Matcher,
    /// The idempotency settings, including the methods to match.
    pub policy: Policy,
    /// The index in [`RouteTable::routes`]. For `[defaults]`, this is `routes.len()`.
    pub index: usize,
    /// The fields that the route names itself.
    pub own_fields: OwnFields,
}

/// The `reference` and `stamp` that are set on a route itself instead of inherited, in
/// configuration syntax. A route's requests are expected to supply the fields that it names itself.
/// A field that it inherits from `[defaults]` may be meant for other routes.
#[derive(Clone, Debug, Default)]
pub struct OwnFields {
    /// The entries of `reference`.
    pub references: Vec<String>,
    /// The value of `stamp`.
    pub stamp: Option<String>,
}

/// What a route requires of a request, besides its method.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Matcher {
    /// The path template.
    pub path: PathTemplate,
    /// The host pattern, or `None` for any host.
    pub host: Option<HostPattern>,
    /// Whether the path is matched case-insensitively.
    pub ignore_case: bool,
    /// The conditions that must all hold.
    pub when: Vec<Condition>,
}

impl Matcher {
    /// Returns a matcher for every path on every host.
    pub fn any() -> Self {
        Self {
            path: PathTemplate::any(),
            host: None,
            ignore_case: false,
            when: Vec::new(),
        }
    }

    fn case(&self) -> Case {
        if self.ignore_case {
            Case::Ignored
        } else {
            Case::Sensitive
        }
    }

    /// Returns whether `self` matches every request that `other` does. The two templates must match
    /// the same paths: a broader one is less specific, so it is tried later and cannot hide
    /// `other`.
    fn covers(&self, other: &Self) -> bool {
        let covers_hosts = match (&self.host, &other.host) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(ours), Some(theirs)) => ours.covers(theirs),
        };

        // If `other` ignores case, `self` must too, or it would miss some of the paths that `other`
        // matches.
        let covers_case = self.ignore_case || !other.ignore_case;
        let covers_paths = covers_case && self.path.is_equivalent(&other.path, self.case());

        let is_implied = |ours| other.when.iter().any(|theirs| theirs.implies(ours));
        let covers_conditions = self.when.iter().all(is_implied);

        covers_hosts && covers_paths && covers_conditions
    }

    /// Returns whether one request could match both `self` and `other`.
    fn overlaps(&self, other: &Self) -> bool {
        let hosts_overlap = match (&self.host, &other.host) {
            (Some(ours), Some(theirs)) => ours.covers(theirs) || theirs.covers(ours),
            (None, _) | (_, None) => true,
        };

        let is_contradicted =
            |ours: &Condition| other.when.iter().any(|theirs| ours.contradicts(theirs));

        hosts_overlap && self.path.overlaps(&other.path) && !self.when.iter().any(is_contradicted)
    }
}

impl Route {
    /// Returns the path template, or `None` for the defaults. Unlike a request path, it contains no
    /// client data.
    pub fn template(&self) -> Option<&str> {
        if &*self.name.0 == RouteName::DEFAULTS {
            return None;
        }
        Some(self.matcher.path.as_str())
    }

    /// Returns whether the route enforces idempotency for at least one method.
    pub fn is_enforcing(&self) -> bool {
        self.policy.mode == Mode::Enforce && !self.policy.methods.is_empty()
    }

    /// Decides whether a request on this route is protected. [`decide::admit`] finds the key and
    /// applies the policy. With `key.per_path`, the key is then tied to the request's path, so that
    /// the same key on another path has another record.
    pub fn admit(&self, head: &RequestHead<'_>, body: Option<&[u8]>) -> Admission {
        let admission = decide::admit(&self.policy, head, body);
        if self.policy.key.per_path {
            self.apply_per_path(admission, head.target)
        } else {
            admission
        }
    }

    /// Ties the key in `admission` to the path of `target`, or rejects an ambiguous path.
    fn apply_per_path(&self, admission: Admission, target: &str) -> Admission {
        // A request that is forwarded for another reason than a missing key, such as its method,
        // would not be protected even if it had a key. Its path does not matter.
        if let Admission::Passthrough(reason) = admission
            && reason != PassthroughReason::NoKey
        {
            return admission;
        }

        // A path is ambiguous if it has a dot segment or `%2F`. The upstream may give such a path
        // to another handler, whose response would then be stored under the key of the canonical
        // path. It is rejected even if the request has no key. `Admission::Shadow` holds the key or
        // the rejection that enforce mode would produce.
        if path::is_ambiguous(target) {
            return match self.policy.mode {
                Mode::Shadow => Admission::Shadow(Err(AMBIGUOUS_PATH)),
                Mode::Enforce | Mode::Off => Admission::Reject(AMBIGUOUS_PATH),
            };
        }

        match admission {
            Admission::Protect(key) => Admission::Protect(self.key_on_path(key, target)),
            Admission::Shadow(Ok(key)) => Admission::Shadow(Ok(self.key_on_path(key, target))),
            Admission::Passthrough(_)
            | Admission::Reject(_)
            | Admission::Shadow(Err(_))
            | Admission::NeedsBody => admission,
        }
    }

    /// Ties `key` to the canonical form of `path`, for a route with `key.per_path`.
    pub fn key_on_path(&self, key: IdempotencyKey, path: &str) -> IdempotencyKey {
        let canonical_path = canonical(path);
        let path_in_key = match self.matcher.case() {
            Case::Sensitive => canonical_path.into_owned(),
            Case::Ignored => path::fold_case(&canonical_path),
        };
        key.on_path(path_in_key)
    }

    /// Returns whether this route is selected for some requests that also match `other`.
    pub fn takes_requests_from(&self, other: &Self) -> bool {
        self.matcher.overlaps(&other.matcher)
            && self.shares_method_with(other)
            && self.precedes(other)
    }

    /// Returns whether this route is tried before `other`.
    fn precedes(&self, other: &Self) -> bool {
        self.compare_order(other).is_lt()
    }

    /// Compares routes by the order in which they are tried. The lesser is tried first.
    fn compare_order(&self, other: &Self) -> Ordering {
        let more_specific_first = other.matcher.path.compare_specificity(&self.matcher.path);

        // `true` is greater than `false`, so the operands are swapped to put a route with `when`
        // first.
        let conditional_first = other.is_conditional().cmp(&self.is_conditional());
        let file_order = self.index.cmp(&other.index);

        more_specific_first.then(conditional_first).then(file_order)
    }

    /// Returns whether the route has `when`.
    fn is_conditional(&self) -> bool {
        !self.matcher.when.is_empty()
    }

    fn shares_method_with(&self, other: &Self) -> bool {
        let mut methods = self.policy.methods.iter();
        methods.any(|method| other.policy.methods.contains(method))
    }

    /// Returns whether the route rejects a request with `method` that has no key.
    fn requires_key(&self, method: &Method) -> bool {
        let policy = &self.policy;
        policy.mode == Mode::Enforce && policy.key.required && policy.has_method(method)
    }
}

/// All routes of a configuration.
#[derive(Clone, Debug)]
pub struct RouteTable {
    /// The routes, in file order.
    pub routes: Vec<Arc<Route>>,
    /// The fallback for requests that match no route.
    pub defaults: Arc<Route>,
    /// The host and port sent upstream for a request without `Host`. Such a request is also matched
    /// against this value, so that a client cannot bypass a route by omitting `Host`.
    pub authority: String,
}

/// The result of [`RouteTable::admit`].
#[derive(Debug)]
#[must_use]
pub struct Routed<'t> {
    /// The request's route. If its `when` is undecided, this is one of the routes that could match.
    pub route: &'t Arc<Route>,
    /// How to handle the request.
    pub admission: Admission,
    /// `Some` if a `when` condition needs the body, which has not been read yet. The caller reads
    /// up to this many bytes, and admits the request again with the body. If the body is longer,
    /// the present result is final.
    pub body_limit: Option<u64>,
    /// Why each route with `when` that was tried has not been selected.
    pub failed: Vec<FailedCondition<'t>>,
}

impl<'t> Routed<'t> {
    /// Returns a result without failed conditions, which does not need the body for `when`.
    fn new(route: &'t Arc<Route>, admission: Admission) -> Self {
        Self {
            route,
            admission,
            body_limit: None,
            failed: Vec::new(),
        }
    }

    /// Returns whether the request would be forwarded without protection.
    fn is_unprotected(&self) -> bool {
        match self.route.policy.mode {
            Mode::Off | Mode::Shadow => true,
            Mode::Enforce => matches!(self.admission, Admission::Passthrough(_)),
        }
    }
}

/// The routes that match the method, host and path of a request.
struct Candidates<'t> {
    /// The routes with `when` that precede `fallback`, in the order in which they are tried.
    conditional: Vec<&'t Arc<Route>>,
    /// The first route without `when`, or the defaults if there is none.
    fallback: &'t Arc<Route>,
}

impl<'t> Candidates<'t> {
    /// Returns all candidates, in the order in which they are tried.
    fn iter(&self) -> impl Iterator<Item = &'t Arc<Route>> {
        self.conditional.iter().copied().chain([self.fallback])
    }

    fn any_requires_key(&self, method: &Method) -> bool {
        self.iter().any(|route| route.requires_key(method))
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

    /// Returns whether no route enforces or shadows.
    pub fn is_all_off(&self) -> bool {
        self.all().all(|route| route.policy.mode == Mode::Off)
    }

    /// Returns the route for a request and the decision to protect, reject or only forward the
    /// request.
    ///
    /// Some upstreams treat `%2F` as a separator, and others as part of a segment. This function
    /// first treats it as a separator. If the request is then unprotected, but the other
    /// interpretation leads to a route that requires a key, that route is used. A client therefore
    /// cannot use `%2F` to bypass `key.required`.
    ///
    /// For example, `/orders/{id}` requires a key, and a request for `/orders/a%2Fb` has none. Read
    /// as `/orders/a/b`, it matches no route and would be forwarded. Read with `a%2Fb` as one
    /// segment, it matches that route and is rejected.
    ///
    /// `body` is `None` if the body has not been read yet. See [`Admission::NeedsBody`] and
    /// [`Routed::body_limit`].
    pub fn admit(&self, head: &RequestHead<'_>, body: Option<&[u8]>) -> Routed<'_> {
        let routed = self.admit_with_path(&canonical(head.target), head, body);

        // Only an unprotected request may move to the other route. The route determines the record
        // ID. If a protected request could move, setting `key.required` on the other route would
        // change that request's ID, and its retry could execute again.
        if routed.is_unprotected()
            && let Some(other_path) = path::canonical_with_encoded_slashes(head.target)
        {
            let alternative = self.admit_with_path(&other_path, head, body);
            if alternative.route.requires_key(head.method) {
                return alternative;
            }
        }
        routed
    }

    /// Selects a route for one interpretation of the request's path, and admits the request on it.
    fn admit_with_path(
        &self,
        canonical_path: &str,
        head: &RequestHead<'_>,
        body: Option<&[u8]>,
    ) -> Routed<'_> {
        let candidates = self.find_candidates(head.method, head.authority, canonical_path);
        if !candidates.conditional.is_empty() {
            return when::select(&candidates, head, body);
        }

        let route = candidates.fallback;
        Routed::new(route, route.admit(head, body))
    }

    /// Returns the routes that a request may get, in the order in which they are tried. All but the
    /// last have `when`. If no route without `when` matches, the last is `[defaults]`, even if that
    /// does not list `method`.
    ///
    /// `authority` may include a port or be empty. `path` is the path as sent; a query is ignored.
    ///
    /// `%2F` is treated as a separator, unless only the other interpretation leads to a route that
    /// requires a key. Unlike in [`admit`](Self::admit), it does not matter whether the request
    /// would be protected.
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

    /// Returns the routes that match `method`, `authority` and `canonical_path`.
    fn find_candidates(
        &self,
        method: &Method,
        authority: &str,
        canonical_path: &str,
    ) -> Candidates<'_> {
        // Most routes need neither of these values, so they are computed on first use.
        let folded_path = OnceCell::new();
        let host = OnceCell::new();

        let matches_path = |matcher: &Matcher| {
            let path = match matcher.case() {
                Case::Sensitive => canonical_path,
                Case::Ignored => folded_path.get_or_init(|| path::fold_case(canonical_path)),
            };
            matcher.path.matches(path, matcher.case())
        };
        let matches_host = |matcher: &Matcher| match &matcher.host {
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

    /// Returns the host by which a request with `authority`, which may be empty, is routed.
    fn host_of<'a>(&'a self, authority: &'a str) -> &'a str {
        if authority.is_empty() {
            host::from_authority(&self.authority)
        } else {
            host::from_authority(authority)
        }
    }

    /// Rejects a request whose method override header would bypass `key.required`, whether or not
    /// the request is protected. An earlier rejection takes precedence. Call this with the final
    /// result of [`admit`](Self::admit).
    pub fn check_method_override(&self, head: &RequestHead<'_>, admission: Admission) -> Admission {
        if let Admission::Reject(_) = admission {
            return admission;
        }

        let bypasses_key = |overridden| {
            self.override_bypasses_key(head.method, head.authority, head.target, &overridden)
        };
        if overriding_methods(head.headers).any(bypasses_key) {
            return Admission::Reject(Rejection::RequestInvalid(InvalidRequest::MethodOverride));
        }
        admission
    }

    /// Returns whether a method override, such as `X-HTTP-Method-Override`, would bypass a route
    /// that requires an idempotency key for the `overridden` method.
    ///
    /// The proxy selects a route by the actual method, whereas the upstream may act on the
    /// override.
    fn override_bypasses_key(
        &self,
        method: &Method,
        authority: &str,
        path: &str,
        overridden: &Method,
    ) -> bool {
        let actual_routes = self.candidates(method, authority, path);
        let overridden_routes = self.candidates(overridden, authority, path);

        let actual_indices = actual_routes.iter().map(|route| route.index);
        let overridden_indices = overridden_routes.iter().map(|route| route.index);
        let has_same_routes = actual_indices.eq(overridden_indices);

        // The override bypasses a route that requires a key for the overridden method. There is one
        // exception: both methods lead to the same routes, and the route requires a key for the
        // actual method too. The request must then have a key anyway.
        overridden_routes.iter().any(|route| {
            let is_required_anyway = has_same_routes && route.requires_key(method);
            route.requires_key(overridden) && !is_required_anyway
        })
    }

    /// Checks whether `route` is unreachable. If so, returns the routes that are tried before it
    /// and together match all of its requests. That list is empty if `route` has no methods.
    /// Returns `None` if `route` can be selected.
    pub fn covering_routes(&self, route: &Route) -> Option<Vec<&Route>> {
        let mut covering: Vec<&Route> = Vec::new();
        for other in &self.routes {
            if other.precedes(route)
                && other.matcher.covers(&route.matcher)
                && other.shares_method_with(route)
            {
                covering.push(other);
            }
        }

        for method in &route.policy.methods {
            let is_covered = covering
                .iter()
                .any(|other| other.policy.methods.contains(method));
            if !is_covered {
                return None;
            }
        }
        Some(covering)
    }
}

#[cfg(test)]
mod tests;
