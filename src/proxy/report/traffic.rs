//! Counts each request for the report, when it has been routed and when oncegate has answered it.
//!
//! Each route has two sets of counts:
//!
//! - Its `tally` counts its requests with and without a key.
//! - Its `evidence` says whether it has had a *success*, which is a stored or replayed 2xx or 3xx.
//!   Until it has, the evidence counts what arrives, so that the report can explain why not.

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

/// Returns the first *key-like* header: one whose name contains `idempoten`, and which therefore
/// seems to carry an idempotency key.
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
/// Returns the header of an *unread key*: a key-like header of a request that is forwarded because
/// its route found no key. That is counted later, by an [`UnreadKey`](super::UnreadKey), because it
/// depends on the response.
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

    evidence.record_candidate();
    count_near_misses(context, route);
    None
}

/// Counts the request, which got the route `selected`, as a *near miss* of each route that has its
/// path but was not selected, for example because of the method. Routes that are off or have had a
/// success are skipped.
fn count_near_misses(context: &RequestContext, selected: &Route) {
    let config = &context.config;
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

    let expects_protection = seems_to_expect_protection(config, &parts.headers);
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
        // The request has no key either, and a field of `when` cannot be read.
        PassthroughReason::Undecided => {
            config.route_metrics(route).record(RouteEvent::Undecided);
            count_without_key(context, route, expects_protection)
        }
        // The request got this route, but the route does not protect its method.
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
        // A shadow route might apply, but the request was forwarded before that could be decided.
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

/// Returns whether the request has a key-like header, or one from which some route reads its key.
/// Most unprotected requests have neither, and this one pass spares them a search for each kind.
fn seems_to_expect_protection(config: &ConfigSnapshot, headers: &HeaderMap) -> bool {
    let configured = &config.settings.key_headers;
    let mut names = headers.keys();
    names.any(|name| is_key_like(name) || configured.contains(name))
}

/// Counts an unprotected request in the metrics if it has a header from which some route reads its
/// key, and warns about the first of each method. The configuration probably lacks a method or
/// route.
fn count_configured_key_header(context: &RequestContext, route: &Route, reason: PassthroughReason) {
    let parts = &context.inbound.parts;
    let mut configured = context.config.settings.key_headers.iter();
    if !configured.any(|name| parts.headers.contains_key(name)) {
        return;
    }

    let cause = match reason {
        PassthroughReason::Method => "no route for its path lists its method; add it to `methods`",
        // Only `[defaults]`, which gets the requests that match no route, has no template.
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

    if let Some(method) = context.proxy.metrics.record_ignored_key(&parts.method) {
        tracing::warn!(
            method, route = %route.name,
            "a request with an idempotency key was forwarded unprotected, because {cause} (logged \
             once per method)"
        );
    }
}

/// Counts a request that is forwarded because `route` found no key. Returns its key-like header,
/// which it can have only if it `expects_protection`.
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

/// Counts a request on an enforcing route whose 2xx or 3xx the store has acknowledged or returned.
pub(in crate::proxy) fn count_success(config: &ConfigSnapshot, route: &Route) {
    config.evidence(route).record_success();
    config
        .route_metrics(route)
        .record(RouteEvent::ProtectedSuccess);
}

/// Counts the reply to a request that an enforcing route has handled, if it explains why the route
/// has had no success. `problem_type` is set if the reply is an error from oncegate.
pub(in crate::proxy) fn count_reply(
    config: &ConfigSnapshot,
    route: &Route,
    reply: &Reply,
    problem_type: Option<&'static str>,
) {
    let evidence = config.evidence(route);
    let status = reply.response.status();

    // A success is not a failure even if `count_success` has not run for it yet, as happens for a
    // slow response, which starts before it is stored.
    let is_executed_success = is_success(status) && reply.status == IdempotencyStatus::Executed;
    if evidence.has_success() || is_executed_success {
        return;
    }

    // An error from oncegate is a rejection only if the request was not forwarded. A 504 is not.
    let was_forwarded = matches!(
        reply.outcome,
        RequestOutcome::Executed | RequestOutcome::Bypassed
    );
    match problem_type {
        Some(problem_type) if !was_forwarded => evidence.record_rejection(problem_type),
        Some(_) | None => evidence.record_failure(Some(status), reply.status.as_str()),
    }
}
