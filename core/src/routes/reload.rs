//! Decides which routes are still the same after the configuration has been reloaded.
//!
//! The report judges a route by its *evidence*, which is counted from the requests that it has
//! received. A route keeps its evidence across a reload only if it is still the same.

use http::Method;

use super::{Matcher, Route, RouteTable};

impl RouteTable {
    /// Returns the route in this old table that is the same as `route` in the `reloaded` table, if
    /// there is one. The two must have the same name and mode, get the same requests, and find
    /// their keys and callers in the same way.
    pub fn same_route(&self, route: &Route, reloaded: &Self) -> Option<&Route> {
        let old = self.all().find(|old| old.name == route.name)?;

        let has_same_rules = old.policy.mode == route.policy.mode
            && old.policy.key == route.policy.key
            && old.policy.scope == route.policy.scope;
        if !has_same_rules || MatchedRequests::of(old) != MatchedRequests::of(route) {
            return None;
        }

        // A route that is tried earlier can take requests from this one. If such routes change,
        // this one gets other requests even though its own settings are the same.
        if self.overlapping_routes_before(old) != reloaded.overlapping_routes_before(route) {
            return None;
        }
        Some(old)
    }

    /// Returns the matcher and methods of each route that overlaps `route` and is tried before it,
    /// in file order.
    fn overlapping_routes_before(&self, route: &Route) -> Vec<MatchedRequests<'_>> {
        let others = self.all().filter(|other| other.takes_requests_from(route));
        others.map(MatchedRequests::of).collect()
    }
}

/// The settings that determine which requests match a route.
#[derive(PartialEq)]
struct MatchedRequests<'r> {
    matcher: &'r Matcher,
    methods: &'r [Method],
}

impl<'r> MatchedRequests<'r> {
    fn of(route: &'r Route) -> Self {
        Self {
            matcher: &route.matcher,
            methods: &route.policy.methods,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{
        idempotency::policy::{Mode, Uniqueness},
        routes::samples::{route, table},
    };

    fn pay() -> Route {
        route("pay", "/pay/{id}", &[Method::POST])
    }

    /// Returns whether the last of `routes` keeps the evidence of [`pay`].
    fn keeps_evidence(routes: Vec<Route>) -> bool {
        let old = table(vec![pay()]);
        let reloaded = table(routes);

        let route = reloaded.routes.last().unwrap();
        old.same_route(route, &reloaded).is_some()
    }

    #[test]
    fn evidence_ends_when_requests_keys_or_callers_change() {
        let edits: [fn(&mut Route); 6] = [
            |route| route.name = "renamed".into(),
            |route| route.policy.mode = Mode::Shadow,
            |route| route.policy.methods.push(Method::PUT),
            |route| route.matcher.ignore_case = true,
            |route| route.policy.key.required = true,
            |route| route.policy.scope.uniqueness = Uniqueness::Global,
        ];
        for (index, edit) in edits.into_iter().enumerate() {
            let mut edited = pay();
            edit(&mut edited);
            assert!(!keeps_evidence(vec![edited]), "edit {index}");
        }

        let overlapping = route("batch", "/pay/batch", &[Method::POST]);
        assert!(!keeps_evidence(vec![overlapping, pay()]));
    }

    #[test]
    fn evidence_outlasts_other_changes() {
        let mut edited = pay();
        edited.policy.retention = Duration::from_secs(1);
        let unrelated = route("refund", "/refund", &[Method::POST]);

        assert!(keeps_evidence(vec![unrelated, edited]));
    }
}
