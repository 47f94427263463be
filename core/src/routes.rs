//! Selects the route for a request by method, host and path, and then by its [`when`] conditions.
//!
//! Among the routes that match all three, the most specific path template wins, and ties go to
//! those with `when`, and then to the first in the file. The host pattern does not affect
//! precedence. If no route matches, `[defaults]` applies.
//!
//! Paths are [canonicalized](canonical) for matching, so that an alternative spelling cannot bypass
//! a route. The upstream still receives the path exactly as the client sent it.
//!
//! The table also keeps `%2F` and method override headers from bypassing `key.required`, and finds
//! unreachable routes.

mod host;
pub mod id_settings;
pub mod near_miss;
mod path;
mod reload;
pub mod samples;
mod template;
#[cfg(test)]
mod tests;
mod when;

use std::{cell::OnceCell, sync::Arc};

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

/// The `reference` and `stamp` that are set on a route itself, in configuration syntax. Its
/// requests are expected to supply them, whereas those in `[defaults]` may be meant for other
/// routes.
#[derive(Clone, Debug, Default)]
pub struct OwnFields {
    /// The entries of `reference`.
    pub references: Vec<String>,
    /// `stamp`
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
    fn case(&self) -> Case {
        if self.ignore_case {
            Case::Ignored
        } else {
            Case::Sensitive
        }
    }

    /// Returns a matcher for every path on every host.
    pub fn any() -> Self {
        Self {
            path: PathTemplate::any(),
            host: None,
            ignore_case: false,
            when: Vec::new(),
        }
    }

    /// Returns whether `self` matches every request that `other` does, with an equally specific
    /// template.
    fn covers(&self, other: &Self) -> bool {
        let host = match (&self.host, &other.host) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(ours), Some(theirs)) => ours.covers(theirs),
        };
        // If `other` ignores case, `self` must too, or it would miss some of the paths that `other`
        // matches.
        host && (self.ignore_case || !other.ignore_case)
            && self.path.is_equivalent(&other.path, self.case())
            && self
                .when
                .iter()
                .all(|ours| other.when.iter().any(|theirs| theirs.implies(ours)))
    }
}

impl Route {
    /// Returns the path template, or `None` for the defaults. Unlike a request path, it contains no
    /// client data.
    pub fn template(&self) -> Option<&str> {
        (&*self.name.0 != RouteName::DEFAULTS).then(|| self.matcher.path.as_str())
    }

    /// Returns whether the route enforces idempotency for at least one method.
    pub fn is_enforcing(&self) -> bool {
        self.policy.mode == Mode::Enforce && !self.policy.methods.is_empty()
    }

    /// Decides whether a request on this route is protected, like [`decide::admit`], and applies
    /// `key.per_path`.
    pub fn admit(&self, head: &RequestHead<'_>, body: Option<&[u8]>) -> Admission {
        const AMBIGUOUS: Rejection = Rejection::RequestInvalid(InvalidRequest::Http(
            "the path must not contain a dot segment or %2F",
        ));
        let admission = decide::admit(&self.policy, head, body);
        if !self.policy.key.per_path {
            return admission;
        }
        match admission {
            Admission::Passthrough(reason) if reason != PassthroughReason::NoKey => {
                Admission::Passthrough(reason)
            }
            // The upstream may give an ambiguous path to another handler, whose response would then
            // be stored under the key of the canonical path. Such a path is rejected even if the
            // request has no key.
            _ if path::is_ambiguous(head.target) && self.policy.mode == Mode::Shadow => {
                Admission::Shadow(Err(AMBIGUOUS))
            }
            _ if path::is_ambiguous(head.target) => Admission::Reject(AMBIGUOUS),
            Admission::Protect(key) => Admission::Protect(self.key_on_path(key, head.target)),
            Admission::Shadow(Ok(key)) => Admission::Shadow(Ok(self.key_on_path(key, head.target))),
            admission @ (Admission::Passthrough(_)
            | Admission::Reject(_)
            | Admission::Shadow(_)
            | Admission::NeedsBody) => admission,
        }
    }

    /// Ties `key` to the canonical form of `path`, for a route with `key.per_path`.
    pub fn key_on_path(&self, key: IdempotencyKey, path: &str) -> IdempotencyKey {
        let path = canonical(path);
        key.on_path(if self.matcher.ignore_case {
            path::fold_case(&path)
        } else {
            path.into_owned()
        })
    }

    /// Returns whether this route is tried before `other`.
    fn precedes(&self, other: &Self) -> bool {
        let (ours, theirs) = (&self.matcher.path, &other.matcher.path);
        let rank = |route: &Self| (route.matcher.when.is_empty(), route.index);
        ours.is_more_specific_than(theirs)
            || (rank(self) < rank(other) && !theirs.is_more_specific_than(ours))
    }

    /// Returns whether this route is selected for some requests that also match `other`.
    pub fn takes_requests_from(&self, other: &Self) -> bool {
        let hosts = match (&self.matcher.host, &other.matcher.host) {
            (Some(one), Some(other)) => one.covers(other) || other.covers(one),
            (None, _) | (_, None) => true,
        };
        let (ours, theirs) = (&self.matcher, &other.matcher);
        hosts
            && ours.path.overlaps(&theirs.path)
            && !ours
                .when
                .iter()
                .any(|ours| theirs.when.iter().any(|theirs| ours.contradicts(theirs)))
            && self
                .policy
                .methods
                .iter()
                .any(|method| other.policy.methods.contains(method))
            && self.precedes(other)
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
pub struct Routed<'t> {
    /// The request's route. If its `when` is undecided, this is one of the routes that could match.
    pub route: &'t Arc<Route>,
    /// How to handle the request.
    pub admission: Admission,
    /// Set if `when` needs the body. Admit the request again with its body, unless that has more
    /// than this many bytes.
    pub body_limit: Option<u64>,
    /// Why each route with `when` that was tried has not been selected.
    pub failed: Vec<FailedCondition<'t>>,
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

    /// Returns the routes that a request may get, in the order in which they are tried. All but the
    /// last have `when`. The last is the defaults (for any method) if no other route matches.
    ///
    /// `authority` may include a port or be empty. `path` is the path as sent; a query is ignored.
    ///
    /// Some upstreams treat `%2F` as a separator and others as part of a segment. This function
    /// first treats it as a separator. If no resulting route requires an idempotency key but one
    /// for the other interpretation does, those are returned. A client therefore cannot use `%2F`
    /// to bypass `key.required`.
    pub fn candidates(&self, method: &Method, authority: &str, path: &str) -> Vec<&Route> {
        let find = |path: &str| -> Vec<&Route> {
            let (conditional, fallback) = self.find_canonical(method, authority, path);
            conditional
                .into_iter()
                .chain([fallback])
                .map(AsRef::as_ref)
                .collect()
        };
        let any_requires_key =
            |routes: &Vec<&Route>| routes.iter().any(|route| requires_key(route, method));
        let routes = find(&canonical(path));
        let alternates = path::canonical_with_encoded_slashes(path).map(|path| find(&path));
        alternates
            .filter(|others| any_requires_key(others) && !any_requires_key(&routes))
            .unwrap_or(routes)
    }

    /// Returns the route for a request and the decision to protect, reject or only forward the
    /// request.
    ///
    /// Unlike [`candidates`](Self::candidates), this treats `%2F` as part of a segment, instead of
    /// as a separator, only if the request would otherwise be unprotected. The record ID of a
    /// protected request must not depend on another route's `key.required`.
    ///
    /// `body` is `None` if the body has not been read yet. See [`Admission::NeedsBody`] and
    /// [`Routed::body_limit`].
    pub fn admit(&self, head: &RequestHead<'_>, body: Option<&[u8]>) -> Routed<'_> {
        let admit_on = |path: &str| match self.find_canonical(head.method, head.authority, path) {
            (conditional, route) if conditional.is_empty() => Routed {
                route,
                admission: route.admit(head, body),
                body_limit: None,
                failed: Vec::new(),
            },
            (conditional, fallback) => when::select(&conditional, fallback, head, body),
        };
        let routed = admit_on(&canonical(head.target));
        if (routed.route.policy.mode != Mode::Enforce
            || matches!(routed.admission, Admission::Passthrough(_)))
            && let Some(other) =
                path::canonical_with_encoded_slashes(head.target).map(|path| admit_on(&path))
            && requires_key(other.route, head.method)
        {
            return other;
        }
        routed
    }

    /// Returns the matching routes with `when`, in the order in which they are tried, and the route
    /// that follows them.
    fn find_canonical(
        &self,
        method: &Method,
        authority: &str,
        path: &str,
    ) -> (Vec<&Arc<Route>>, &Arc<Route>) {
        let authority = if authority.is_empty() {
            &self.authority
        } else {
            authority
        };
        // The path is case-folded only if a route needs that.
        let (host, folded) = (host::from_authority(authority), OnceCell::new());
        let matches = |matcher: &Matcher| {
            let path = if matcher.ignore_case {
                folded.get_or_init(|| path::fold_case(path)).as_str()
            } else {
                path
            };
            matcher.path.matches(path, matcher.case())
                && matcher.host.as_ref().is_none_or(|own| own.matches(host))
        };
        let (mut conditional, mut best) = (Vec::new(), None::<&Arc<Route>>);
        for route in &self.routes {
            let better = || best.is_none_or(|best| route.precedes(best));
            if route.policy.has_method(method) && better() && matches(&route.matcher) {
                if route.matcher.when.is_empty() {
                    best = Some(route)
                } else {
                    conditional.push(route)
                }
            }
        }
        if !conditional.is_empty() {
            conditional.retain(|route| best.is_none_or(|best| route.precedes(best)));
            conditional.sort_by(|one, other| other.precedes(one).cmp(&one.precedes(other)));
        }
        (conditional, best.unwrap_or(&self.defaults))
    }

    /// Rejects a request whose method override header would bypass `key.required`, whether or not
    /// the request is protected. An earlier rejection takes precedence. Call this with the final
    /// result of [`admit`](Self::admit).
    pub fn check_method_override(&self, head: &RequestHead<'_>, admission: Admission) -> Admission {
        let bypasses_key = |overridden| {
            self.override_bypasses_key(head.method, head.authority, head.target, &overridden)
        };
        if !matches!(admission, Admission::Reject(_))
            && overriding_methods(head.headers).any(bypasses_key)
        {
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
        let [actual, routes] =
            [method, overridden].map(|method| self.candidates(method, authority, path));
        let are_same = actual
            .iter()
            .map(|route| route.index)
            .eq(routes.iter().map(|route| route.index));
        routes.iter().any(|route| {
            requires_key(route, overridden) && !(are_same && requires_key(route, method))
        })
    }

    /// Returns the preceding routes that together match every request of `route`, or `None` if
    /// `route` can be selected. The list is empty if `route` has no methods.
    pub fn covering_routes(&self, route: &Route) -> Option<Vec<&Route>> {
        let methods = &route.policy.methods;
        let covers = |other: &&Route| {
            other.precedes(route)
                && other.matcher.covers(&route.matcher)
                && other.policy.methods.iter().any(|one| methods.contains(one))
        };
        let others: Vec<&Route> = self
            .routes
            .iter()
            .map(AsRef::as_ref)
            .filter(covers)
            .collect();
        let is_covered = |method| {
            others
                .iter()
                .any(|other| other.policy.methods.contains(method))
        };
        methods.iter().all(is_covered).then_some(others)
    }
}

fn requires_key(route: &Route, method: &Method) -> bool {
    let policy = &route.policy;
    policy.mode == Mode::Enforce && policy.key.required && policy.has_method(method)
}
