//! Finds the routes that can never be selected, so that the operator can be warned about them.

use super::{Matcher, Route, RouteTable};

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

impl RouteTable {
    /// Returns whether `route` can be selected.
    pub fn reachability(&self, route: &Route) -> Reachability<'_> {
        if route.policy.methods.is_empty() {
            return Reachability::NoMethods;
        }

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
                return Reachability::Reachable;
            }
        }
        Reachability::HiddenBy(covering)
    }
}

impl Matcher {
    /// Returns whether `self` matches every request that `other` does.
    ///
    /// The result is `false` if `self` has a broader path template, such as `/orders/{id}` against
    /// `/orders/new`. Such a route is tried later, so it cannot hide `other` anyway.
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
}
