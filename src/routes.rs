//! Selects the route for a request by method, host and path.
//!
//! Among the routes that match all three, the most specific path template wins, and ties go to the first in the file.
//! The host pattern does not affect precedence. If no route matches, `[defaults]` applies.
//!
//! Paths are [canonicalized](canonical) for matching, so that an alternative spelling cannot bypass a route. The
//! upstream still receives the path exactly as the client sent it.

mod host;
pub mod id_settings;
mod path;

use std::{cell::OnceCell, sync::Arc};

pub use host::{HostError, HostPattern};
use http::Method;
pub use path::{PathTemplate, TemplateError, canonical};

use crate::idempotency::{
    Admission, BypassReason, IdempotencyKey, Policy, Rejection, RequestHead, RouteName, decide, policy::Mode,
    rejection::InvalidRequest,
};

/// One `[[route]]`, or the `[defaults]`.
#[derive(Clone, Debug)]
pub struct Route {
    /// The name used in logs, metrics and records.
    pub name: RouteName,
    /// The path and host to match.
    pub matcher: Matcher,
    /// The idempotency settings, including the methods to match.
    pub policy: Policy,
    /// The index in [`RouteTable::routes`]. For `[defaults]`, this is `routes.len()`.
    pub index: usize,
}

/// The path and host conditions of a route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Matcher {
    /// The path template.
    pub path: PathTemplate,
    /// The host pattern, or `None` for any host.
    pub host: Option<HostPattern>,
    /// Whether the path is matched case-insensitively.
    pub ignore_case: bool,
}

impl Matcher {
    /// Returns a matcher for every path on every host.
    #[must_use]
    pub fn any() -> Self {
        Self { path: PathTemplate::any(), host: None, ignore_case: false }
    }

    /// Returns whether `self` matches every request that `other` does, with an equally specific template.
    fn covers(&self, other: &Self) -> bool {
        let host = match (&self.host, &other.host) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(ours), Some(theirs)) => ours.covers(theirs),
        };
        // If `other` ignores case, `self` must too, or it would miss some of the paths that `other` matches.
        host && (self.ignore_case || !other.ignore_case) && self.path.is_equivalent(&other.path, self.ignore_case)
    }
}

impl Route {
    /// Returns the path template, or `None` for the defaults. Unlike a request path, it contains no client data.
    #[must_use]
    pub fn template(&self) -> Option<&str> {
        (&*self.name.0 != RouteName::DEFAULTS).then(|| self.matcher.path.as_str())
    }

    /// Returns whether the route enforces idempotency for at least one method.
    #[must_use]
    pub fn is_enforcing(&self) -> bool {
        self.policy.mode == Mode::Enforce && !self.policy.methods.is_empty()
    }

    /// Decides whether a request on this route is protected, like [`decide::admit`], and applies `key.per_path`.
    #[must_use]
    pub fn admit(&self, head: &RequestHead<'_>, body: Option<&[u8]>) -> Admission {
        const AMBIGUOUS: Rejection =
            Rejection::RequestInvalid(InvalidRequest::Http("the path must not contain a dot segment or %2F"));
        let admission = decide::admit(&self.policy, head, body);
        if !self.policy.key.per_path {
            return admission;
        }
        match admission {
            Admission::Bypass(reason) if reason != BypassReason::NoKey => Admission::Bypass(reason),
            // Another handler's response would occupy the key of the real path.
            _ if path::is_ambiguous(head.target) && self.policy.mode == Mode::Shadow => {
                Admission::Shadow(Err(AMBIGUOUS))
            }
            _ if path::is_ambiguous(head.target) => Admission::Reject(AMBIGUOUS),
            Admission::Protect(key) => Admission::Protect(self.key_on_path(key, head.target)),
            Admission::Shadow(Ok(key)) => Admission::Shadow(Ok(self.key_on_path(key, head.target))),
            admission @ (Admission::Bypass(_) | Admission::Reject(_) | Admission::Shadow(_) | Admission::NeedsBody) => {
                admission
            }
        }
    }

    /// Ties `key` to the canonical form of `path`, for a route with `key.per_path`.
    #[must_use]
    pub fn key_on_path(&self, key: IdempotencyKey, path: &str) -> IdempotencyKey {
        let path = canonical(path);
        key.on_path(if self.matcher.ignore_case { path::fold_case(&path) } else { path.into_owned() })
    }

    /// Returns whether this route is selected for some requests that also match `other`.
    fn takes_requests_from(&self, other: &Self) -> bool {
        let hosts = match (&self.matcher.host, &other.matcher.host) {
            (Some(one), Some(other)) => one.covers(other) || other.covers(one),
            (None, _) | (_, None) => true,
        };
        let (ours, theirs) = (&self.matcher.path, &other.matcher.path);
        hosts
            && ours.overlaps(theirs)
            && self.policy.methods.iter().any(|method| other.policy.methods.contains(method))
            && (ours.is_more_specific_than(theirs) || self.index < other.index && !theirs.is_more_specific_than(ours))
    }
}

/// All routes of a configuration.
#[derive(Clone, Debug)]
pub struct RouteTable {
    /// The routes, in file order.
    pub routes: Vec<Arc<Route>>,
    /// The fallback for requests that match no route.
    pub defaults: Arc<Route>,
    /// The host and port sent upstream for a request without `Host`. Such a request is also matched against this value,
    /// so that a client cannot bypass a route by omitting `Host`.
    pub authority: String,
}

/// A route that can never be selected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnreachableRoute {
    /// The route's index in [`RouteTable::routes`].
    pub route: usize,
    /// The indices of the earlier routes that match its requests. Empty if the route has no methods.
    pub hidden_by: Vec<usize>,
}

impl RouteTable {
    /// Returns the routes that enforce idempotency, in file order, with `[defaults]` last.
    pub fn enforcing(&self) -> impl Iterator<Item = &Route> {
        self.routes.iter().chain([&self.defaults]).map(AsRef::as_ref).filter(|route| route.is_enforcing())
    }

    /// Returns the route for a request, or the defaults (for any method) if none matches.
    ///
    /// `authority` may include a port or be empty. `path` is the path as sent; a query is ignored.
    ///
    /// Some upstreams treat `%2F` as a separator and others as part of a segment. This function first treats it as a
    /// separator. If the resulting route does not require an idempotency key but the route for the other interpretation
    /// does, the latter is returned. A client therefore cannot use `%2F` to bypass `key.required`.
    #[must_use]
    pub fn find(&self, method: &Method, authority: &str, path: &str) -> &Arc<Route> {
        let route = self.find_canonical(method, authority, &canonical(path));
        if requires_key(route, method) {
            route
        } else {
            self.alternate_requiring_key(method, authority, path).unwrap_or(route)
        }
    }

    /// Returns the route for a request and the decision to protect, reject or only forward the request.
    ///
    /// Unlike [`find`](Self::find), this treats `%2F` as part of a segment, instead of as a separator, only if the
    /// request would otherwise be unprotected. The record ID of a protected request must not depend on another route's
    /// `key.required`.
    ///
    /// `body` is `None` if the body has not been read yet. See [`Admission::NeedsBody`].
    #[must_use]
    pub fn admit(&self, head: &RequestHead<'_>, body: Option<&[u8]>) -> (&Arc<Route>, Admission) {
        let RequestHead { method, authority, target: path, .. } = *head;
        let route = self.find_canonical(method, authority, &canonical(path));
        let admission = route.admit(head, body);
        let is_unprotected = route.policy.mode != Mode::Enforce || matches!(admission, Admission::Bypass(_));
        if is_unprotected && let Some(other) = self.alternate_requiring_key(method, authority, path) {
            return (other, other.admit(head, body));
        }
        (route, admission)
    }

    /// Returns the route selected when `%2F` is part of a segment, if the path contains `%2F` and that route requires a
    /// key.
    fn alternate_requiring_key(&self, method: &Method, authority: &str, path: &str) -> Option<&Arc<Route>> {
        let other = self.find_canonical(method, authority, &path::canonical_with_encoded_slashes(path)?);
        requires_key(other, method).then_some(other)
    }

    fn find_canonical(&self, method: &Method, authority: &str, path: &str) -> &Arc<Route> {
        let authority = if authority.is_empty() { &self.authority } else { authority };
        let request = MatchInput { host: host::from_authority(authority), path, folded: OnceCell::new() };
        let mut best: Option<&Arc<Route>> = None;
        for route in &self.routes {
            let better = || best.is_none_or(|best| route.matcher.path.is_more_specific_than(&best.matcher.path));
            if route.policy.has_method(method) && better() && request.matches(&route.matcher) {
                best = Some(route);
            }
        }
        best.unwrap_or(&self.defaults)
    }

    /// Returns whether a method override, such as `X-HTTP-Method-Override`, would bypass a route that requires an
    /// idempotency key for the `overridden` method.
    ///
    /// The proxy selects a route by the actual method, whereas the upstream may act on the override.
    #[must_use]
    pub fn override_bypasses_key(&self, method: &Method, authority: &str, path: &str, overridden: &Method) -> bool {
        let (own, required) = (self.find(method, authority, path), self.find(overridden, authority, path));
        let is_still_required = required.index == own.index && requires_key(own, method);
        requires_key(required, overridden) && !is_still_required
    }

    /// Returns the routes that can never be selected, because earlier routes match all their requests.
    #[must_use]
    pub fn unreachable(&self) -> Vec<UnreachableRoute> {
        let check = |(index, route): (usize, &Arc<Route>)| {
            let methods = &route.policy.methods;
            let hides = |other: &Route| {
                other.matcher.covers(&route.matcher) && other.policy.methods.iter().any(|one| methods.contains(one))
            };
            let earlier = self.routes.iter().take(index).enumerate();
            let hidden_by: Vec<usize> = earlier.filter(|(_, other)| hides(other)).map(|(index, _)| index).collect();
            let is_hidden = |method| hidden_by.iter().any(|&other| self.routes[other].policy.methods.contains(method));
            methods.iter().all(is_hidden).then_some(UnreachableRoute { route: index, hidden_by })
        };
        self.routes.iter().enumerate().filter_map(check).collect()
    }
}

fn requires_key(route: &Route, method: &Method) -> bool {
    let policy = &route.policy;
    policy.mode == Mode::Enforce && policy.key.required && policy.has_method(method)
}

/// The host and canonical path of the request being matched.
struct MatchInput<'a> {
    host: &'a str,
    path: &'a str,
    /// The case-folded path, computed on first use.
    folded: OnceCell<String>,
}

impl MatchInput<'_> {
    fn matches(&self, matcher: &Matcher) -> bool {
        let path = if matcher.ignore_case { self.folded.get_or_init(|| path::fold_case(self.path)) } else { self.path };
        matcher.path.matches(path, matcher.ignore_case)
            && matcher.host.as_ref().is_none_or(|host| host.matches(self.host))
    }
}

#[cfg(test)]
mod tests;
