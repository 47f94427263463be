//! Limits that keep one route or caller from using up the proxy or the store.

mod concurrency;
mod new_keys;
mod store_space;

use oncegate_core::idempotency::{Overload, RouteName};

pub(super) use self::{
    concurrency::{AbandonedLimiter, RouteLimiter, RoutePermit, UNLIMITED},
    new_keys::NewKeyLimiter,
    store_space::{omit_response, rejects_new_keys},
};
use crate::telemetry::LogLimiter;

/// Logs which limit was reached, at most once per minute for each limit.
pub(super) fn log_overload(overload: Overload, route: &RouteName) {
    type OncePerMinute = LogLimiter<60>;
    static BODY_MEMORY: OncePerMinute = LogLimiter::new();
    static CONNECTIONS: OncePerMinute = LogLimiter::new();
    static STALE_CLAIMS: OncePerMinute = LogLimiter::new();
    static EXECUTIONS: OncePerMinute = LogLimiter::new();
    static NEW_KEYS: OncePerMinute = LogLimiter::new();
    static LONG_MATCHES: OncePerMinute = LogLimiter::new();
    static STORE_SPACE: OncePerMinute = LogLimiter::new();

    let (limiter, setting) = match overload {
        Overload::BodyMemory => (&BODY_MEMORY, "limits.body_memory"),
        Overload::UpstreamConnections => (&CONNECTIONS, "upstream.max_connections"),
        Overload::StaleClaims => (
            &STALE_CLAIMS,
            "none: the proxy or store is too slow to use a claim within half its lease",
        ),
        Overload::LongMatches => (
            &LONG_MATCHES,
            "none: clients leave while their requests wait for long matches of patterns",
        ),
        Overload::Executions => (&EXECUTIONS, "max_executions"),
        Overload::NewKeys => (&NEW_KEYS, "limits.new_keys_per_caller"),
        Overload::StoreSpace => (
            &STORE_SPACE,
            "maxmemory or store.max_size: no room for cancellations or unmatched requests",
        ),
    };

    if limiter.allow() {
        tracing::warn!(
            %route, setting,
            "limit reached; rejecting requests with 503 overloaded (logged once per minute)"
        );
    }
}
