//! Keeps a header such as `X-HTTP-Method-Override` from bypassing `key.required`.

use http::Method;

use super::RouteTable;
use crate::idempotency::{
    Admission, InvalidRequest, Rejection, RequestHead, identity::fingerprint::overriding_methods,
};

impl RouteTable {
    /// Rejects a request whose method override header would bypass `key.required`, whether or not
    /// the request is protected. An earlier rejection takes precedence. Call this with the final
    /// result of [`admit`](Self::admit).
    pub fn check_method_override(&self, head: &RequestHead<'_>, admission: Admission) -> Admission {
        if let Admission::Reject(_) = admission {
            return admission;
        }

        let bypasses_key = |overridden| {
            self.override_bypasses_key(head.method, head.authority, head.target, &overridden)
        };
        if overriding_methods(head.headers).any(bypasses_key) {
            return Admission::Reject(Rejection::RequestInvalid(InvalidRequest::MethodOverride));
        }
        admission
    }

    /// Returns whether a method override, such as `X-HTTP-Method-Override`, would bypass a route
    /// that requires an idempotency key for the `overridden` method.
    ///
    /// The proxy selects a route by the actual method, whereas the upstream may act on the
    /// override.
    pub(super) fn override_bypasses_key(
        &self,
        method: &Method,
        authority: &str,
        path: &str,
        overridden: &Method,
    ) -> bool {
        let actual_routes = self.candidates(method, authority, path);
        let overridden_routes = self.candidates(overridden, authority, path);

        let actual_indices = actual_routes.iter().map(|route| route.index);
        let overridden_indices = overridden_routes.iter().map(|route| route.index);
        let has_same_routes = actual_indices.eq(overridden_indices);

        // The override bypasses a route that requires a key for the overridden method. There is one
        // exception: both methods lead to the same routes, and the route requires a key for the
        // actual method too. The request must then have a key anyway.
        overridden_routes.iter().any(|route| {
            let is_required_anyway = has_same_routes && route.requires_key(method);
            route.requires_key(overridden) && !is_required_anyway
        })
    }
}
