//! Replays a stored response, after an optional authorization check (`replay.authorize`).
//!
//! A replay skips the upstream's own authentication, so a revoked credential could still read a
//! stored response. The check sends the caller's credentials to a configured endpoint first. Only a
//! 2xx response allows the replay.

use http::StatusCode;
use oncegate_core::{
    idempotency::{
        Overload, Rejection, StoredResponse,
        policy::AuthorizeRequest,
        record::response::{BODY_HASH_HEADER, is_success},
    },
    routes::Route,
};
use tokio::time::Instant;

use super::{
    auth_request::{self, AuthError},
    operation::Operation,
};
use crate::{
    proxy::{
        access_log::AccessLog,
        error::ProxyError,
        reply::{
            self, IdempotencyStatus, Reply,
            content_coding::{self, DecodedBody},
        },
        report,
        request::RequestContext,
    },
    telemetry::metrics::{RequestOutcome, RouteEvent},
};

/// Returns the stored response, or the authorization endpoint's response if that denies access.
pub(super) async fn replay(
    operation: &Operation<'_>,
    mut stored: StoredResponse,
    access: &mut AccessLog,
) -> Result<Reply, ProxyError> {
    let policy = &operation.route.policy;
    if let Some(endpoint) = &policy.replay.authorize {
        // The check counts towards the route's `max_executions` while it runs.
        let _permit = operation.context.route_permit(operation.route)?;
        let started = Instant::now();
        let authorization = Box::pin(authorize(operation.context, operation.route, endpoint)).await;
        access.timings.upstream += started.elapsed();
        if let Some(denial) = authorization? {
            return Ok(denial);
        }
    }

    if let Some(trace) = reply::original_trace(&stored) {
        access.span.link_to(&trace);
    }

    if let Some(echo) = &operation.echo {
        let proxy = &operation.context.proxy;
        let hash = echo.hash(&proxy.hash_key);
        Box::pin(reply::echo::apply(&mut stored, echo, &hash, &proxy.memory)).await?;
    }

    // With `fingerprint.body = "none"`, a request with a different body is replayed too. Count it,
    // because it may be a separate operation that shares the key by mistake.
    if let Some(body_hash) = &operation.body_hash
        && stored
            .headers
            .iter()
            .any(|(name, stored_hash)| name == BODY_HASH_HEADER && stored_hash != body_hash)
    {
        operation
            .context
            .config
            .route_metrics(operation.route)
            .record(RouteEvent::ReplayedOtherBody);
    }

    // Decompress the body if this client does not accept the stored `Content-Encoding`. The body is
    // then taken out of `stored`, and attached to the response in decoded form. A body that cannot
    // be decoded is replayed as stored.
    let decoded = match content_coding::to_remove(
        &stored.headers,
        &operation.context.inbound.parts.headers,
    ) {
        Some(coding) => {
            Box::pin(DecodedBody::take(
                &mut stored,
                coding,
                &operation.context.proxy.memory,
            ))
            .await?
        }
        None => None,
    };
    let mut response = reply::replay(stored, &policy.replay, operation.wants_trailers()).ok_or(
        Rejection::ResponseNotStored {
            original_status: None,
        },
    )?;
    if let Some(body) = decoded {
        response = body.attach_to(response);
    }

    if response.status().is_server_error() {
        operation
            .context
            .config
            .route_metrics(operation.route)
            .record(RouteEvent::ReplayedServerError);
    }
    if is_success(response.status()) {
        report::count_success(&operation.context.config, operation.route);
        operation.count_fields();
    }

    let outcome = if access.timings.waited.is_zero() {
        RequestOutcome::Replayed
    } else {
        RequestOutcome::Waited
    };
    Ok(Reply {
        response,
        status: IdempotencyStatus::Replayed,
        outcome,
    })
}

/// Calls the authorization endpoint. Returns its response if that is not 2xx. Logs the cause of a
/// failure.
async fn authorize(
    context: &RequestContext,
    route: &Route,
    endpoint: &AuthorizeRequest,
) -> Result<Option<Reply>, ProxyError> {
    let report = |error: AuthError| {
        let reported = match error {
            AuthError::Overloaded => return ProxyError::from(Overload::UpstreamConnections),
            AuthError::Draining => return ProxyError::from(Rejection::Draining),
            AuthError::TimedOut => ProxyError::AuthorizationTimedOut,
            AuthError::Failed(_) => ProxyError::AuthorizationFailed,
        };
        tracing::warn!(%endpoint, %error, "replay authorization request failed; the stored response was not replayed");
        reported
    };
    let policy = &route.policy;
    let head = auth_request::build(context, policy, endpoint).map_err(report)?;
    let is_denial = |status: StatusCode| !status.is_success();
    let response = auth_request::send(
        context,
        &route.name,
        head,
        policy.max_response_body,
        is_denial,
    )
    .await
    .map_err(report)?;
    Ok(is_denial(response.head.status).then(|| response.into_denial(context)))
}
