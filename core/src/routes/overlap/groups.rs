//! Finds the overlaps between routes that treat their requests differently.

use std::collections::BTreeMap;

use super::Overlaps;
use crate::routes::Route;

/// Routes in groups that treat their requests alike. All routes of a group can overlap each other,
/// so comparing them would be quadratic.
pub(in crate::routes) struct Groups<'t> {
    /// The number of each route's group, by the route's index.
    numbers: BTreeMap<usize, usize>,
    largest: usize,
    pub(in crate::routes) all: Overlaps<'t>,
    /// Most routes are in the largest group, and need to be compared only with these.
    outside_largest: Overlaps<'t>,
}

impl<'t> Groups<'t> {
    /// Puts the `routes` that have the same `key` in one group.
    pub(in crate::routes) fn new<K: Ord>(routes: &[&'t Route], key: impl Fn(&Route) -> K) -> Self {
        let mut by_key: BTreeMap<K, Vec<&Route>> = BTreeMap::new();
        for route in routes {
            by_key.entry(key(route)).or_default().push(route);
        }

        let mut numbers = BTreeMap::new();
        for (number, group) in by_key.values().enumerate() {
            numbers.extend(group.iter().map(|route| (route.index, number)));
        }

        let sizes = by_key.values().map(Vec::len).enumerate();
        let (largest, _) = sizes.max_by_key(|&(_, size)| size).unwrap_or_default();
        let is_outside = |route: &&Route| numbers[&route.index] != largest;

        Self {
            all: Overlaps::new(routes.iter().copied()),
            outside_largest: Overlaps::new(routes.iter().copied().filter(is_outside)),
            numbers,
            largest,
        }
    }

    /// Returns the routes of other groups that [take requests from](Overlaps::ahead_of) `route`.
    pub(in crate::routes) fn ahead_of(&self, route: &Route) -> Vec<&'t Route> {
        self.in_other_groups(route, |overlaps| overlaps.ahead_of(route))
    }

    /// Returns the routes of other groups from which `route` takes requests.
    pub(in crate::routes) fn behind(&self, route: &Route) -> Vec<&'t Route> {
        self.in_other_groups(route, |overlaps| {
            let mut behind = overlaps.index.may_overlap(&route.matcher);
            behind.retain(|other| route.takes_requests_from(other));
            behind
        })
    }

    fn in_other_groups(
        &self,
        route: &Route,
        find: impl Fn(&Overlaps<'t>) -> Vec<&'t Route>,
    ) -> Vec<&'t Route> {
        let number = self.numbers[&route.index];
        let mut found = if number == self.largest {
            find(&self.outside_largest)
        } else {
            find(&self.all)
        };

        found.retain(|other| self.numbers[&other.index] != number);
        found
    }
}
