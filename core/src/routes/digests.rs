//! Digests with which instances compare their routes. Other builds read them, so they must never
//! change.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{Reachability, Route, RouteTable};
use crate::idempotency::{HashKey, identity::digest::Digest, policy::Mode};

/// The result of [`RouteTable::digests`], in hex.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteDigests {
    /// Equal if each name enforces in both tables or in neither, where a missing route has the
    /// [default mode](RouteTable::default_mode).
    pub enforcing_digest: String,
    /// Equal if `[defaults]` and the routes are [written](Route::written) alike, in the same order.
    pub routes_digest: String,
}

impl Route {
    /// Returns the route's mode, or `Off` if it has no methods.
    pub fn active_mode(&self) -> Mode {
        if self.policy.methods.is_empty() {
            return Mode::Off;
        }
        self.policy.mode
    }
}

impl RouteTable {
    /// Returns the mode for the requests of a route that this table lacks. It is that of
    /// `[defaults]`, or the weakest of the routes that take all of its requests, like `/{*rest}`.
    pub fn default_mode(&self) -> Mode {
        match self.reachability_of_defaults() {
            Reachability::Reachable => self.defaults.policy.mode,
            Reachability::NoMethods => Mode::Off,
            Reachability::HiddenBy(routes) => [Mode::Off, Mode::Shadow]
                .into_iter()
                .find(|mode| routes.iter().any(|route| route.policy.mode == *mode))
                .unwrap_or(Mode::Enforce),
        }
    }

    /// Returns the table's digests, keyed with `key`.
    pub fn digests(&self, key: &HashKey) -> RouteDigests {
        // Only the exceptions count, so that a new route which is like the default changes nothing.
        let enforces_by_default = self.default_mode() == Mode::Enforce;
        let exceptions = self
            .routes
            .iter()
            .filter(|route| route.is_enforcing() != enforces_by_default);
        let names = BTreeSet::from_iter(exceptions.map(|route| &*route.name.0));
        let default = if enforces_by_default { "all" } else { "none" };

        let enforcing = [default].into_iter().chain(names);
        let written = self.all().map(|route| &*route.written);
        RouteDigests {
            enforcing_digest: digest("oncegate/enforcing-routes/v1", enforcing, key),
            routes_digest: digest("oncegate/routes/v1", written, key),
        }
    }
}

fn digest<'a>(domain: &str, parts: impl Iterator<Item = &'a str>, key: &HashKey) -> String {
    let mut digest = Digest::new(domain);
    for part in parts {
        digest.part(part.as_bytes());
    }
    hex::encode(&key.apply(domain, digest.finish())[..16])
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;
    use crate::routes::samples::{route, table};

    /// The sample `[defaults]` enforces.
    fn with_routes(routes: &[(&str, &str, Mode)]) -> RouteTable {
        let routes = routes.iter().map(|&(name, path, mode)| {
            let mut route = route(name, path, &[Method::POST, Method::PATCH]);
            route.policy.mode = mode;
            route
        });
        table(routes.collect())
    }

    fn enforcing(routes: &[(&str, &str, Mode)]) -> String {
        let digests = with_routes(routes).digests(&HashKey::PLAIN);
        digests.enforcing_digest
    }

    #[test]
    fn missing_route_counts_with_the_default_mode() {
        let pay = |mode| ("pay", "/pay", mode);
        let rest = ("rest", "/{*rest}", Mode::Off);

        assert_eq!(enforcing(&[]), enforcing(&[pay(Mode::Enforce)]));
        assert_ne!(enforcing(&[]), enforcing(&[pay(Mode::Shadow)]));
        assert_eq!(enforcing(&[rest]), enforcing(&[pay(Mode::Shadow), rest]));
        assert_ne!(enforcing(&[rest]), enforcing(&[pay(Mode::Enforce), rest]));
        assert_ne!(enforcing(&[rest]), enforcing(&[]));
    }

    #[test]
    fn catch_all_route_decides_the_default_mode() {
        for mode in [Mode::Enforce, Mode::Shadow, Mode::Off] {
            let table = with_routes(&[("rest", "/{*rest}", mode)]);

            assert_eq!(table.default_mode(), mode);
        }
    }
}
