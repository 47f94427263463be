//! Finds the other routes that could get the requests of a route.
//!
//! Two routes *overlap* if a request can match both. An earlier route *hides* a route from some
//! requests if it matches all of them. Each route is considered alone, so a route that only several
//! others hide together is still named. An answer can therefore have too many routes, but never too
//! few.
//!
//! The analysis covers one reading of a path. It does not compare the two readings of `%2F`.

mod groups;
mod index;

use http::Method;

pub(super) use self::groups::Groups;
use self::index::Index;
use super::{HostPattern, Matcher, Route, RouteTable};
use crate::idempotency::policy::condition::Condition;

/// Whether any request can get a route.
#[derive(Debug)]
pub enum Reachability<'t> {
    /// The route is not known to be unreachable.
    Reachable,
    /// The route's `methods` list is empty.
    NoMethods,
    /// These routes are tried earlier, and together match all of the route's requests.
    HiddenBy(Vec<&'t Route>),
}

/// The analysis of one table. Each method lists routes in file order, with `[defaults]` last.
pub struct Overlaps<'t> {
    index: Index<'t>,
}

impl<'t> Overlaps<'t> {
    /// Prepares the analysis of a table's `routes`, which include `[defaults]`.
    pub fn new(routes: impl IntoIterator<Item = &'t Route>) -> Self {
        Self {
            index: Index::new(routes),
        }
    }

    /// Returns whether `route` can be selected.
    pub fn reachability(&self, route: &Route) -> Reachability<'t> {
        let methods = &route.policy.methods;
        if methods.is_empty() {
            return Reachability::NoMethods;
        }

        let mut hiding = self.hiding(route, &route.matcher);
        hiding.retain(|earlier| earlier.shares_method_with(route));

        if methods.iter().all(|method| lists(&hiding, method)) {
            Reachability::HiddenBy(hiding)
        } else {
            Reachability::Reachable
        }
    }

    /// Returns the routes that could get the requests of `route` with `method` if it were removed.
    ///
    /// A later [keyless route](Route::is_keyless) is listed, but hides nothing. The ID settings
    /// omit such routes, so the requests may have their records from the route behind all of them.
    pub fn behind(&self, route: &Route, method: &Method) -> Vec<&'t Route> {
        let can_hide = |other: &Route| {
            let is_later_keyless = other.is_keyless() && route.precedes(other);
            other.index != route.index && !is_later_keyless
        };

        let mut behind = self.overlapping(&route.matcher);
        behind.retain(|other| {
            let mut hiding = self.hiding(other, &route.matcher);
            hiding.retain(|earlier| can_hide(earlier));
            route.precedes(other) && other.receives(method) && !lists(&hiding, method)
        });
        behind
    }

    /// Returns the later routes that could get a request of `route` if only its body were
    /// different, and that list its method.
    ///
    /// A route whose conditions contradict those of `route` is left out. It tests the field that
    /// differs, so that its own fingerprint must cover it.
    pub fn behind_with_other_body(&self, route: &Route) -> Vec<&'t Route> {
        let mut with_any_body = route.matcher.clone();
        with_any_body
            .when
            .retain(|condition| !condition.expanded().field.reads_body());

        let mut behind = self.overlapping(&route.matcher);
        behind.retain(|other| {
            let hiding = self.hiding(other, &with_any_body);
            let gets = |method| other.policy.has_method(method) && !lists(&hiding, method);
            route.precedes(other) && route.policy.methods.iter().any(gets)
        });
        behind
    }

    /// Returns the routes that [take requests from](Route::takes_requests_from) `route`, even if
    /// they are hidden. The stored ID settings list these, so the result must never change.
    pub(super) fn ahead_of(&self, route: &Route) -> Vec<&'t Route> {
        let mut ahead = self.index.may_overlap(&route.matcher);
        ahead.retain(|other| other.takes_requests_from(route));
        ahead
    }

    /// Returns the routes that match some of `requests`, whatever their methods.
    pub(super) fn overlapping(&self, requests: &Matcher) -> Vec<&'t Route> {
        let mut routes = self.index.may_overlap(requests);
        routes.retain(|route| route.matcher.overlaps(requests));
        routes
    }

    /// Returns whether `route` could get one of `requests` with `method`.
    pub(super) fn may_select(&self, route: &Route, method: &Method, requests: &Matcher) -> bool {
        route.receives(method) && !lists(&self.hiding(route, requests), method)
    }

    /// Returns the first route after `route` that matches all of its requests, whatever their
    /// methods.
    pub(super) fn next_covering(&self, route: &Route) -> Option<&'t Route> {
        let both = [&route.matcher; 2];

        let candidates = self.index.may_cover(both).into_iter();
        candidates
            .filter(|later| route.precedes(later) && later.matcher.covers(both))
            .min_by(|one, other| one.compare_order(other))
    }

    /// Returns the routes that hide `route` from `requests`, each for its own methods.
    fn hiding(&self, route: &Route, requests: &Matcher) -> Vec<&'t Route> {
        let both = [&route.matcher, requests];

        let mut routes = self.index.may_cover(both);
        routes.retain(|earlier| earlier.precedes(route) && earlier.matcher.covers(both));
        routes
    }
}

/// Returns whether one of `routes` lists `method`.
fn lists(routes: &[&Route], method: &Method) -> bool {
    routes.iter().any(|route| route.policy.has_method(method))
}

impl RouteTable {
    pub(super) fn reachability_of_defaults(&self) -> Reachability<'_> {
        // Every report asks this, so only the routes that can hide `[defaults]` are indexed.
        let both = [&self.defaults.matcher; 2];
        let catch_alls = self.all().filter(|route| route.matcher.covers(both));
        Overlaps::new(catch_alls).reachability(&self.defaults)
    }
}

impl Route {
    /// Returns whether this route is tried before `other`, and a request can match both.
    pub(super) fn takes_requests_from(&self, other: &Self) -> bool {
        self.matcher.overlaps(&other.matcher)
            && self.shares_method_with(other)
            && self.precedes(other)
    }

    fn shares_method_with(&self, other: &Self) -> bool {
        let mut methods = self.policy.methods.iter();
        methods.any(|method| other.policy.methods.contains(method))
    }

    /// `[defaults]` also receives the methods that it does not list.
    fn receives(&self, method: &Method) -> bool {
        self.policy.has_method(method) || self.template().is_none()
    }
}

impl Matcher {
    /// Returns whether `self` matches every request that matches `both`. Such a request meets the
    /// requirements of each, so one can supply the host, and the other a condition.
    fn covers(&self, both: [&Self; 2]) -> bool {
        let covers_host = |ours: &HostPattern| {
            let mut hosts = both.iter().filter_map(|other| other.expanded_host());
            hosts.any(|theirs| ours.covers(theirs))
        };

        // If `other` ignores case, `self` must too, or it would miss some of the paths that `other`
        // matches.
        let covers_path = |other: &Self| {
            let (ours, theirs) = (self.path.expanded(), other.path.expanded());
            (self.ignore_case || !other.ignore_case) && ours.covers(theirs, self.case())
        };

        let is_implied = |ours: &Condition| {
            let mut conditions = both.iter().flat_map(|other| other.expanded_when());
            conditions.any(|theirs| theirs.implies(ours))
        };

        self.expanded_host().is_none_or(covers_host)
            && both.into_iter().any(covers_path)
            && self.expanded_when().all(is_implied)
    }

    fn overlaps(&self, other: &Self) -> bool {
        let hosts_overlap = match (self.expanded_host(), other.expanded_host()) {
            (Some(ours), Some(theirs)) => ours.covers(theirs) || theirs.covers(ours),
            (None, _) | (_, None) => true,
        };

        let is_contradicted =
            |ours: &Condition| other.expanded_when().any(|theirs| ours.contradicts(theirs));

        hosts_overlap
            && self.path.expanded().overlaps(other.path.expanded())
            && !self.expanded_when().any(is_contradicted)
    }
}

#[cfg(test)]
mod tests;
