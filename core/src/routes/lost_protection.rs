//! Finds the requests that one route table protects, and its successor does not.

use http::Method;

use super::{Overlaps, Route, RouteTable};

/// Requests that went to a route that enforced, and now go to one that does not protect them.
#[derive(Debug)]
pub struct LostProtection<'t> {
    /// Their route in the old table.
    pub from: &'t Route,
    /// Their route in the new table.
    pub to: &'t Route,
    /// Their methods.
    pub methods: Vec<&'t Method>,
}

impl RouteTable {
    /// Returns the requests that lose their protection if this table replaces `old`.
    ///
    /// Routes are compared in pairs, so a loss is also reported if it takes several other routes
    /// together to prevent it.
    pub fn lost_protection<'t>(&'t self, old: &'t Self) -> Vec<LostProtection<'t>> {
        let (before, after) = (Overlaps::new(old.all()), Overlaps::new(self.all()));

        // A route that enforces protects each request that it gets. Only `[defaults]` also gets the
        // methods that it does not list.
        let may_not_protect = |route: &&Route| !route.is_enforcing() || route.template().is_none();
        let unprotected = Overlaps::new(self.all().filter(may_not_protect));

        let mut losses = Vec::new();
        for from in old.enforcing() {
            for to in unprotected.overlapping(&from.matcher) {
                // A request without a key had no protection to lose.
                if to.possible_key_sources(from).is_empty() {
                    continue;
                }

                let is_lost = |method: &&Method| {
                    !to.protects(method)
                        && before.may_select(from, method, &to.matcher)
                        && after.may_select(to, method, &from.matcher)
                };

                let methods: Vec<_> = from.policy.methods.iter().filter(is_lost).collect();
                if !methods.is_empty() {
                    losses.push(LostProtection { from, to, methods });
                }
            }
        }
        losses
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{idempotency::policy::Mode, routes::samples};

    /// Returns routes for PUT, which the defaults do not protect. A `~` marks shadow mode.
    fn table(paths: &str) -> RouteTable {
        let routes = paths.split_whitespace().map(|name| {
            let mut route = samples::route(name, name.trim_start_matches('~'), &[Method::PUT]);
            if name.starts_with('~') {
                route.policy.mode = Mode::Shadow;
            }
            route
        });
        samples::table(routes.collect())
    }

    #[test]
    fn only_requests_that_were_protected_and_no_longer_are_count() {
        for (old, new, expected) in [
            ("/a", "~/a", Some("/a")),
            ("/a /b", "/a", Some("/b")),
            ("/a", "/a/b", Some("/a")),
            ("/a/{id}", "/a/b", Some("/a/{id}")),
            ("/a/{id}", "/a/{id}.json", Some("/a/{id}")),
            ("/a/{*rest}", "/a", Some("/a/{*rest}")),
            ("/a/{id}", "/a/{id} ~/a/b", Some("/a/{id}")),
            ("/a", "/a ~/b", None),
            ("/a/b", "/a/{*rest}", None),
            ("/a/v{id}.json", "/a/{id}", None),
            ("/a/b", "/a/b ~/a/{id}", None),
            ("/a/{id} ~/{id}/b", "/a/{id} ~/{id}/b", None),
            ("/{*rest} ~/a/{id}", "/{*rest} ~/a/b", None),
        ] {
            let (before, after) = (table(old), table(new));

            let losses = after.lost_protection(&before);

            let names: Vec<_> = losses.iter().map(|loss| &*loss.from.name.0).collect();
            assert_eq!(names, expected.as_slice(), "{old} -> {new}");
        }
    }
}
