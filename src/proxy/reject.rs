//! Rejects a request before its body has been read, without leaving unread input on a reusable connection.

use futures_util::future::BoxFuture;
use http::{HeaderValue, Response, Version, header, request::Parts};

use super::{
    ConfigSnapshot, Proxy,
    access_log::AccessLog,
    body::{self, Body},
    client::Upload,
    context::RequestContext,
    error::Problem,
    limits,
    response::{IdempotencyStatus, with_idempotency_status},
};
use crate::{
    idempotency::Rejection,
    routes::Route,
    runtime::boxed::boxed,
    telemetry::{metrics::Outcome, timestamp},
};

/// Rejects a request on an enforcing route before any claim is made.
pub(super) fn reject<'a>(
    context: &'a RequestContext,
    route: &Route,
    access: &'a mut AccessLog,
    upload: &'a mut impl Upload,
    rejection: &Rejection,
) -> ResponseFuture<'a> {
    record_overload(&context.proxy, rejection, route);
    let problem = Problem::rejection(rejection, &route.policy, timestamp::now());
    let status = problem.idempotency_status;
    respond_early(
        &context.config,
        access,
        &context.inbound.parts,
        upload,
        problem,
        Outcome::from_rejection(rejection),
        Some(status),
    )
}

/// Responds with `problem` before the request body has been fully read. Drains the body, or closes the connection.
pub(super) fn respond_early<'a>(
    config: &'a ConfigSnapshot,
    access: &'a mut AccessLog,
    parts: &'a Parts,
    upload: &'a mut impl Upload,
    problem: Problem,
    outcome: Outcome,
    status: Option<IdempotencyStatus>,
) -> ResponseFuture<'a> {
    boxed(|| async move {
        access.set_problem(&problem, outcome);
        let expects_continue = body::expects_continue(&parts.headers);
        // Do not wait for the rest of a body that has already timed out.
        let close = problem.close || expects_continue || problem.is_timeout() || !body::drain(upload).await;
        let mut response = problem.into_response(&config.settings.problem_base);
        if close && parts.version != Version::HTTP_2 {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        match status {
            Some(status) => with_idempotency_status(parts, access, response, status),
            None => response,
        }
    })
}

/// Boxed to keep rare error paths out of the request future.
type ResponseFuture<'a> = BoxFuture<'a, Response<Body>>;

/// Counts and logs a rejection that was caused by a limit.
pub(super) fn record_overload(proxy: &Proxy, rejection: &Rejection, route: &Route) {
    if let Rejection::Overloaded(overload) = rejection {
        proxy.metrics.record_limit_reached((*overload).into());
        limits::log_overload(*overload, &route.name);
    }
}
