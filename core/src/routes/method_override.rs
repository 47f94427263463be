//! Keeps a header such as `X-HTTP-Method-Override` from bypassing `key.required`.
//!
//! The proxy selects a route by the request's actual method, whereas the upstream may act on the
//! *override*, the method in that header. Suppose that `POST /pay` requires a key. A client could
//! send `GET /pay` with the override `POST`, and make an unprotected payment.

use http::Method;

use super::RouteTable;
use crate::idempotency::{
    Admission, InvalidRequest, Rejection, RequestHead, identity::fingerprint::overriding_methods,
};

impl RouteTable {
    /// Returns a rejection if an override would bypass `key.required`, even if the request has a
    /// key. Otherwise, or if `admission` already is a rejection, returns `admission` unchanged.
    ///
    /// `admission` is the final result of [`admit`](Self::admit), after any body that it needs has
    /// been read.
    pub fn check_method_override(&self, head: &RequestHead<'_>, admission: Admission) -> Admission {
        if let Admission::Reject(_) = admission {
            return admission;
        }

        let bypasses_key = |override_method| {
            self.override_bypasses_key(head.method, head.authority, head.target, &override_method)
        };
        if overriding_methods(head.headers).any(bypasses_key) {
            return Admission::Reject(Rejection::RequestInvalid(InvalidRequest::MethodOverride));
        }
        admission
    }

    /// Returns whether a request that is routed by `actual_method` would bypass a route that
    /// requires a key for `override_method`. A query in `path` is ignored.
    pub(super) fn override_bypasses_key(
        &self,
        actual_method: &Method,
        authority: &str,
        path: &str,
        override_method: &Method,
    ) -> bool {
        // Each method can have several candidates, among which the `when` conditions would choose.
        let actual_routes = self.candidates(actual_method, authority, path);
        let override_routes = self.candidates(override_method, authority, path);

        let actual_indices = actual_routes.iter().map(|route| route.index);
        let override_indices = override_routes.iter().map(|route| route.index);
        let has_same_routes = actual_indices.eq(override_indices);

        // The request could reach any candidate of the override, so each one that requires a key
        // counts as bypassed. The exception is a route that protects the request anyway: both
        // methods have the same candidates, and so end up on the same route, and that route
        // requires a key for the actual method too.
        override_routes.iter().any(|route| {
            let is_required_anyway = has_same_routes && route.requires_key(actual_method);
            route.requires_key(override_method) && !is_required_anyway
        })
    }
}
