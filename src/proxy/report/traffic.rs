//! Counts each request for the report, when it has been routed and when oncegate has answered it.
//!
//! One request can appear in two of its route's counts, which answer different questions:
//!
//! - How many requests have a key? An enforcing route counts that in its `tally`, and a shadow
//!   route in `proxy.shadow.report`.
//! - Does the route work? Its `evidence` says whether it has had a *success*, which is a stored or
//!   replayed 2xx or 3xx. Until it has, the evidence counts what happens instead.
//!
//! Two kinds of header suggest that the client of an unprotected request meant to send a key:
//!
//! - A *key-like header* has `idempoten` in its name, as `X-Idempotency-Key` does.
//! - A *configured key header* is one from which any route reads its key, whatever its name.

use std::cell::LazyCell;

use http::{HeaderMap, HeaderName};
use oncegate_core::{
    idempotency::{
        Admission, PassthroughReason, Rejection, policy::Mode, record::response::is_success,
    },
    routes::{Route, canonical, near_miss::NearMiss},
};

use crate::{
    proxy::{
        ConfigSnapshot,
        reply::{IdempotencyStatus, Reply},
        request::{RequestContext, request_head},
    },
    telemetry::metrics::{RequestOutcome, RouteEvent},
};

/// Returns the first header whose name contains `idempoten`.
pub(in crate::proxy) fn find_key_like_header(headers: &HeaderMap) -> Option<&HeaderName> {
    headers.keys().find(|name| is_key_like(name))
}

fn is_key_like(name: &HeaderName) -> bool {
    const STEM: &[u8] = b"idempoten";

    // A `HeaderName` is always in lowercase.
    let mut parts = name.as_str().as_bytes().windows(STEM.len());
    parts.any(|part| part == STEM)
}

/// Counts a request that has been routed and admitted.
///
/// If the request is forwarded because its route found no key, returns its key-like header, if any.
/// The client may have put its key in the wrong header. That is a problem only if the upstream
/// accepts the request, so the caller lets an [`UnreadKey`](super::UnreadKey) watch the response.
pub(in crate::proxy) fn count_request(
    context: &RequestContext,
    route: &Route,
    admission: &Admission,
) -> Option<HeaderName> {
    let tally = &context.config.route_metrics(route).tally;
    let evidence = context.config.evidence(route);

    match admission {
        Admission::Passthrough(reason) => return count_passthrough(context, route, *reason),
        Admission::Reject(Rejection::KeyMissing) => {
            tally.without_key.inc();
            let key_like_header = find_key_like_header(&context.inbound.parts.headers);
            evidence.record_without_key(key_like_header);
        }
        Admission::Protect(_) | Admission::Reject(Rejection::KeyInvalid(_)) => {
            tally.with_key.inc();
        }
        // Another rejection does not say whether the request had a key.
        Admission::Reject(_) => {}
        // Shadow mode keeps its own counts of the requests that it observes.
        Admission::Shadow(_) | Admission::NeedsBody => {}
    }

    // If the request never gets a result, this still shows that it has arrived.
    evidence.record_candidate();
    count_near_misses(context, route);
    None
}

/// Counts the request as a *near miss* in the evidence of each route that matches its path but is
/// not the `selected` one. For example, `PUT /orders` is a near miss of a route for `POST /orders`.
/// That may explain why such a route has had no success.
fn count_near_misses(context: &RequestContext, selected: &Route) {
    let config = &context.config;

    // These are not computed once every route is off or has had a success.
    let head = LazyCell::new(|| request_head(&context.inbound));
    let path = LazyCell::new(|| canonical(head.target));

    for route in &config.routes.routes {
        let evidence = config.evidence(route);
        if route.policy.mode == Mode::Off || evidence.has_success() {
            continue;
        }

        if let Some(miss) = config.routes.near_miss(route, selected, &head, &path) {
            evidence.record_near_miss(miss);
        }
    }
}

/// Like [`count_request`], for a request that is forwarded unprotected.
fn count_passthrough(
    context: &RequestContext,
    route: &Route,
    reason: PassthroughReason,
) -> Option<HeaderName> {
    let config = &context.config;
    let parts = &context.inbound.parts;
    let evidence = config.evidence(route);

    let expects_protection = has_any_key_header(config, &parts.headers);
    if expects_protection {
        count_configured_key_header(context, route, reason);
    }

    // An unsafe method is one that may change data, such as POST (RFC 9110 §9.2.1).
    let is_unsafe = !parts.method.is_safe();
    let may_need_protection = is_unsafe || expects_protection;
    if may_need_protection {
        count_near_misses(context, route);
    }

    match reason {
        PassthroughReason::NoKey => count_without_key(context, route, expects_protection),
        // The request has no key. Its route is also uncertain, because a `when` condition names a
        // field that cannot be read.
        PassthroughReason::Undecided => {
            config.route_metrics(route).record(RouteEvent::Undecided);
            count_without_key(context, route, expects_protection)
        }
        // `route` does not protect the method. It is the selected route, which `count_near_misses`
        // has skipped, so its near miss is recorded here.
        PassthroughReason::Method => {
            if may_need_protection {
                let miss = NearMiss::Method(parts.method.as_str());
                evidence.record_near_miss(miss);
            }
            if is_unsafe && expects_protection {
                evidence.record_unprotected_method(&parts.method);
            }
            None
        }
        PassthroughReason::Grpc => {
            evidence.record_grpc();
            None
        }
        // `route` is a shadow route that might apply. That depends on a `when` condition on the
        // body, which the proxy has stopped waiting for.
        PassthroughReason::NotObserved => {
            evidence.record_candidate();

            let cause = "the body that `when` needs was not read to its end";
            let shadow_counts = &context.proxy.shadow.report;
            shadow_counts.record_not_observed(&route.name, cause);
            None
        }
        PassthroughReason::Off | PassthroughReason::Preflight => None,
    }
}

/// Returns whether the request has a key-like header or a configured key header. Most unprotected
/// requests have neither, and can then skip the separate searches for the two kinds.
fn has_any_key_header(config: &ConfigSnapshot, headers: &HeaderMap) -> bool {
    let configured = &config.settings.key_headers;
    let mut names = headers.keys();
    names.any(|name| is_key_like(name) || configured.contains(name))
}

/// Counts an unprotected request in the metrics if it has a configured key header, which suggests a
/// mistake in the configuration. Logs a warning for the first such request with each method.
fn count_configured_key_header(context: &RequestContext, route: &Route, reason: PassthroughReason) {
    let parts = &context.inbound.parts;
    let mut configured = context.config.settings.key_headers.iter();
    if !configured.any(|name| parts.headers.contains_key(name)) {
        return;
    }

    let cause = match reason {
        PassthroughReason::Method => "no route for its path lists its method; add it to `methods`",
        // Only `[defaults]`, which gets the requests that match no route, has no path template.
        PassthroughReason::Off if route.template().is_none() => {
            "it matches no route; set `log.path = true` to see its path"
        }
        PassthroughReason::NoKey | PassthroughReason::Undecided => {
            "its route does not read that header; check `key.sources`"
        }
        PassthroughReason::Grpc => "gRPC is not supported",
        PassthroughReason::Off | PassthroughReason::Preflight | PassthroughReason::NotObserved => {
            return;
        }
    };

    let method_if_first = context.proxy.metrics.record_ignored_key(&parts.method);
    if let Some(method) = method_if_first {
        tracing::warn!(
            method, route = %route.name,
            "a request with an idempotency key was forwarded unprotected, because {cause} (logged \
             once per method)"
        );
    }
}

/// Counts a request that is forwarded because `route` found no key. Returns its key-like header.
/// If `expects_protection` is false, it is already known to have none.
fn count_without_key(
    context: &RequestContext,
    route: &Route,
    expects_protection: bool,
) -> Option<HeaderName> {
    let config = &context.config;
    if route.policy.mode == Mode::Shadow {
        context.proxy.shadow.report.record_without_key(&route.name);
    } else {
        config.route_metrics(route).tally.without_key.inc();
    }

    let key_like_header = if expects_protection {
        find_key_like_header(&context.inbound.parts.headers)
    } else {
        None
    };
    config.evidence(route).record_without_key(key_like_header);
    key_like_header.cloned()
}

/// Counts a success on an enforcing route: a 2xx or 3xx that has been stored or is being replayed.
pub(in crate::proxy) fn count_success(config: &ConfigSnapshot, route: &Route) {
    config.evidence(route).record_success();
    config
        .route_metrics(route)
        .record(RouteEvent::ProtectedSuccess);
}

/// Counts the reply to a protected or rejected request as a rejection or a failure, unless the
/// route has had a success. `problem_type` is set if the reply is an error from oncegate.
pub(in crate::proxy) fn count_reply(
    config: &ConfigSnapshot,
    route: &Route,
    reply: &Reply,
    problem_type: Option<&'static str>,
) {
    let evidence = config.evidence(route);
    let status = reply.response.status();

    // A slow response gets here before it is stored, and so before `count_success` has run for it.
    // Its 2xx or 3xx must not be counted as a failure.
    let is_executed_success = is_success(status) && reply.status == IdempotencyStatus::Executed;
    if evidence.has_success() || is_executed_success {
        return;
    }

    // An error from oncegate is a rejection only if the request was not forwarded. A 504 for a
    // forwarded request, for example, is a failure.
    let was_forwarded = matches!(
        reply.outcome,
        RequestOutcome::Executed | RequestOutcome::Bypassed
    );
    match problem_type {
        Some(problem_type) if !was_forwarded => evidence.record_rejection(problem_type),
        Some(_) | None => evidence.record_failure(Some(status), reply.status.as_str()),
    }
}
