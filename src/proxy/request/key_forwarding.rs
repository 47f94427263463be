//! Implements `key.forward = false`, and warns when a deployment needs it.
//!
//! Go's `net/http` transport resends a request with an idempotency key if a reused connection fails
//! before the response (`Request.isReplayable`). A Go proxy between oncegate and the application
//! can therefore execute it twice.

use std::sync::Once;

use http::{HeaderMap, HeaderName, header};
use oncegate_core::{
    idempotency::{
        Policy,
        message::request::{is_same_name, remove_headers},
        policy::Mode,
    },
    routes::Route,
};

/// The headers that make Go treat any request as idempotent.
const RESEND_HEADERS: [&str; 2] = ["idempotency-key", "x-idempotency-key"];

/// Proxies that use Go's transport, as they appear in `Server` or `Via`.
const GO_PROXIES: [&str; 3] = ["Caddy", "Traefik", "Skipper"];

/// Returns whether key headers are removed from the route's requests. Shadow and off modes never
/// change a request.
pub(crate) fn is_withheld(policy: &Policy) -> bool {
    !policy.key.forward && policy.mode == Mode::Enforce
}

/// Removes the route's key headers, and those that cause a resend.
pub(super) fn remove_key(headers: &mut HeaderMap, policy: &Policy) {
    let mut withheld: Vec<&str> = policy.key.headers().map(HeaderName::as_str).collect();
    withheld.extend(RESEND_HEADERS);

    remove_headers(headers, |name| {
        withheld.iter().any(|key| is_same_name(key, name.as_str()))
    });
}

/// Warns once per process if an upstream response names a proxy that may resend the route's
/// requests.
pub(crate) fn warn_about_resending_proxy(route: &Route, response: &HeaderMap) {
    static WARNING: Once = Once::new();

    let key = &route.policy.key;
    if !key.forward || WARNING.is_completed() {
        return;
    }
    let Some(proxy) = find_go_proxy(response) else {
        return;
    };
    let causes_resend = |name: &HeaderName| RESEND_HEADERS.contains(&name.as_str());
    if !key.headers().any(causes_resend) {
        return;
    }

    WARNING.call_once(|| {
        tracing::warn!(
            route = %route.name, proxy,
            "upstream responses come through a proxy that resends requests with an \
             Idempotency-Key header when a connection fails, which can execute an operation \
             twice; set `key.forward = false`"
        );
    });
}

fn find_go_proxy(response: &HeaderMap) -> Option<&'static str> {
    let servers = response.get_all(header::SERVER);
    let hops = response.get_all(header::VIA);
    let words = servers
        .iter()
        .chain(hops)
        .flat_map(|value| value.as_bytes().split(|byte| !byte.is_ascii_alphabetic()));

    for word in words {
        for name in GO_PROXIES {
            if word.eq_ignore_ascii_case(name.as_bytes()) {
                return Some(name);
            }
        }
    }
    None
}
