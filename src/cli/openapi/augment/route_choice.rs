//! Chooses the route that the OpenAPI document describes for an operation.
//!
//! Requests for one operation can get different routes, depending on the server or on their content
//! (`when`). The document can describe only one, so the first that protects the operation is used.

use oncegate_core::routes::{Route, RouteTable};

use crate::cli::openapi::document::{OperationNode, Server};

/// The route that the document describes for an operation.
pub(super) struct RouteChoice {
    /// A copy of the route. If `when` chooses between several routes, its `key.required` is set
    /// only if all of them require the same key.
    pub(super) route: Route,
    /// Whether a `when` condition may select another route instead.
    pub(super) depends_on_when: bool,
    /// Whether some server has another route for the operation, or does not protect it.
    pub(super) depends_on_server: bool,
}

/// The part of a [`RouteChoice`] that one server determines.
struct ServerMatch {
    route: Route,
    depends_on_when: bool,
}

/// Returns `None` if no route protects `operation` on any of `servers`.
pub(super) fn choose(
    operation: &OperationNode<'_>,
    routes: &RouteTable,
    servers: &[Server],
) -> Option<RouteChoice> {
    let matches: Vec<ServerMatch> = servers
        .iter()
        .filter_map(|server| match_on_server(operation, routes, server))
        .collect();
    let route = matches.first()?.route.clone();

    let has_unprotected_server = matches.len() < servers.len();
    let has_other_route = matches.iter().any(|found| found.route.name != route.name);
    Some(RouteChoice {
        route,
        depends_on_when: matches.iter().any(|found| found.depends_on_when),
        depends_on_server: has_unprotected_server || has_other_route,
    })
}

/// Returns the first route that may protect `operation` on `server`.
fn match_on_server(
    operation: &OperationNode<'_>,
    routes: &RouteTable,
    server: &Server,
) -> Option<ServerMatch> {
    let method = &operation.method;
    // The operation's path template is matched as if it were a request path. `/payments/{id}` thus
    // matches a route for `/payments/{payment}`, but not one for `/payments/search`.
    let path = format!("{}{}", server.base, operation.path);
    // The candidates are the routes that such a request may get, in the order in which they are
    // tried. All but the last have `when`.
    let candidates = routes.candidates(method, &server.authority, &path);

    let protects = |route: &Route| route.is_enforcing() && route.policy.methods.contains(method);
    let first = candidates.iter().copied().find(|route| protects(route))?;
    let all_require_its_key = candidates.iter().all(|candidate| {
        let key = &candidate.policy.key;
        protects(candidate) && key.required && key.sources == first.policy.key.sources
    });

    let mut route = first.clone();
    route.policy.key.required = all_require_its_key;
    Some(ServerMatch {
        route,
        depends_on_when: candidates.len() > 1,
    })
}
