//! Counts each request for the report, when it has been routed and when oncegate has answered it.
//!
//! A route's `tally` counts its requests with and without a key. Its `evidence` says whether it has
//! had a *success*, which is a stored or replayed 2xx or 3xx. Until it has, the evidence collects
//! `arrivals`, the counts from which the report explains why not. Two of them are:
//!
//! - *Candidates*: requests that the route protected, observed or rejected, or that a shadow route
//!   might have observed.
//! - *Near misses*: requests that had the route's path but did not get the route, for example
//!   because of their method.
//!
//! A *key header* suggests that the client expects protection. It is one or both of these:
//!
//! - *Configured*: some route reads its key from this header.
//! - *Key-like*: its name contains `idempoten`.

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

/// Counts a request that has been routed and admitted.
///
/// If the request is forwarded because its route found no key, returns any key-like header that it
/// has. Pass that to an [`UnreadKey`](super::UnreadKey), which counts it if the upstream accepts
/// the request.
pub(in crate::proxy) fn count_request(
    context: &RequestContext,
    route: &Route,
    admission: &Admission,
) -> Option<HeaderName> {
    let tally = &context.config.route_metrics(route).tally;
    let evidence = context.config.evidence(route);

    match admission {
        Admission::Passthrough(reason) => return count_unprotected(context, route, *reason),
        Admission::Reject(Rejection::KeyMissing) => {
            tally.without_key.inc();
            let key_like_header = find_key_like_header(&context.inbound.parts.headers);
            evidence.record_without_key(key_like_header);
        }
        Admission::Protect(_) | Admission::Reject(Rejection::KeyInvalid(_)) => {
            tally.with_key.inc();
        }
        // The tally omits these. Shadow mode keeps its own counts of the requests that it observes.
        Admission::Reject(_) | Admission::Shadow(_) | Admission::NeedsBody => {}
    }

    evidence.record_arrival(|arrivals| arrivals.candidates += 1);
    count_near_misses(context, route);
    None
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

    // A slow response starts before it is stored, so `count_success` may not have run for it yet.
    let is_executed_success = is_success(status) && reply.status == IdempotencyStatus::Executed;
    if evidence.has_success() || is_executed_success {
        return;
    }

    let was_forwarded = matches!(
        reply.outcome,
        RequestOutcome::Executed | RequestOutcome::Bypassed
    );
    match problem_type {
        Some(problem_type) if !was_forwarded => evidence.record_rejection(problem_type),
        Some(_) | None => evidence.record_failure(Some(status), reply.status.as_str()),
    }
}

/// Returns the name of the first header that seems, by its name, to carry an idempotency key.
pub(in crate::proxy) fn find_key_like_header(headers: &HeaderMap) -> Option<&HeaderName> {
    headers.keys().find(|name| is_key_like(name))
}

fn is_key_like(name: &HeaderName) -> bool {
    const STEM: &[u8] = b"idempoten";

    // A `HeaderName` is always in lowercase.
    let mut parts = name.as_str().as_bytes().windows(STEM.len());
    parts.any(|part| part == STEM)
}

/// Like [`count_request`], for a request that is forwarded unprotected.
fn count_unprotected(
    context: &RequestContext,
    route: &Route,
    reason: PassthroughReason,
) -> Option<HeaderName> {
    let config = &context.config;
    let parts = &context.inbound.parts;
    let evidence = config.evidence(route);

    // Most unprotected requests have no key header. One pass over the names finds that out, and
    // spares them the separate searches for a configured and for a key-like header.
    let is_key_header = |name| is_key_like(name) || config.settings.key_headers.contains(name);
    let has_key_header = parts.headers.keys().any(is_key_header);
    if has_key_header {
        count_configured_key_header(context, route, reason);
    }

    // An unsafe method is one that may change data, such as POST (RFC 9110 §9.2.1). A GET without a
    // key header needs no protection, so it is not a near miss.
    let is_unsafe = !parts.method.is_safe();
    let may_need_protection = is_unsafe || has_key_header;
    if may_need_protection {
        count_near_misses(context, route);
    }

    match reason {
        // `Undecided` is a request without a key in which a field of `when` cannot be read.
        PassthroughReason::NoKey | PassthroughReason::Undecided => {
            count_without_key(context, route, reason);

            let mut key_like_header = None;
            if has_key_header {
                key_like_header = find_key_like_header(&parts.headers);
            }
            evidence.record_without_key(key_like_header);
            return key_like_header.cloned();
        }
        PassthroughReason::Method => {
            if may_need_protection {
                let miss = NearMiss::Method(parts.method.as_str());
                evidence.record_arrival(|arrivals| arrivals.add_near_miss(miss));
            }
            if is_unsafe && has_key_header {
                evidence.record_unprotected_method(&parts.method);
            }
        }
        PassthroughReason::Grpc => evidence.record_arrival(|arrivals| arrivals.grpc += 1),
        // A shadow route might apply, but the request was forwarded before that could be decided.
        PassthroughReason::NotObserved => {
            evidence.record_arrival(|arrivals| arrivals.candidates += 1);

            let cause = "the body that `when` needs was not read to its end";
            let shadow_counts = &context.proxy.shadow.report;
            shadow_counts.record_not_observed(&route.name, cause);
        }
        PassthroughReason::Off | PassthroughReason::Preflight => {}
    }
    None
}

fn count_without_key(context: &RequestContext, route: &Route, reason: PassthroughReason) {
    let metrics = context.config.route_metrics(route);
    if reason == PassthroughReason::Undecided {
        metrics.record(RouteEvent::Undecided);
    }

    if route.policy.mode == Mode::Shadow {
        context.proxy.shadow.report.record_without_key(&route.name);
    } else {
        metrics.tally.without_key.inc();
    }
}

/// Counts the request, which got the route `selected`, for each route of which it is a near miss.
/// Routes that are off or have had a success are skipped.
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
            evidence.record_arrival(|arrivals| arrivals.add_near_miss(miss));
        }
    }
}

/// If an unprotected request has a configured key header, the configuration probably lacks a method
/// or route. Counts such a request in the metrics, and warns about the first of each method.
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
