//! Sample routes for tests.
//!
//! This module is public so that the tests of the `oncegate` crate can use it too.

use http::Method;

use super::{Matcher, OwnFields, PathTemplate, Route};
use crate::idempotency::{Policy, policy::ScopeRules, samples};

/// Returns a route for `methods` that does not require a key.
///
/// # Panics
/// Panics if `path` is not a valid template.
pub fn route(name: &str, path: &str, methods: &[Method]) -> Route {
    let matcher = Matcher {
        path: PathTemplate::parse(path).expect("a valid template").into(),
        ..Matcher::any()
    };
    Route {
        name: name.into(),
        matcher,
        policy: policy(methods),
        index: 0,
        own_fields: OwnFields::default(),
        written: "{}".into(),
    }
}

/// Returns a table with `routes`, which it numbers, and a `[defaults]` route for POST and PATCH.
#[cfg(test)]
pub(super) fn table(routes: Vec<Route>) -> super::RouteTable {
    use std::sync::Arc;

    use crate::idempotency::RouteName;

    let defaults = Route {
        name: RouteName::DEFAULTS.into(),
        matcher: Matcher::any(),
        policy: policy(&[Method::POST, Method::PATCH]),
        index: routes.len(),
        own_fields: OwnFields::default(),
        written: "{}".into(),
    };

    let routes = routes
        .into_iter()
        .enumerate()
        .map(|(index, route)| Arc::new(Route { index, ..route }))
        .collect();
    super::RouteTable {
        routes,
        defaults: Arc::new(defaults),
        authority: "own.example:9000".to_owned(),
        expansions: super::Expansions::default(),
    }
}

fn policy(methods: &[Method]) -> Policy {
    Policy {
        methods: methods.to_vec(),
        scope: ScopeRules::default(),
        ..samples::policy()
    }
}
