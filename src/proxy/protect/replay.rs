//! Replays a stored response, after an optional authorization check (`replay.authorize`).
//!
//! A replay skips the upstream's own authentication, so a revoked credential could still read a
//! stored response. The check sends the caller's credentials to a configured endpoint first. Only a
//! 2xx response allows the replay.

use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode};
use oncegate_core::idempotency::{
    Overload, Rejection, StoredResponse,
    policy::{AuthorizeRequest, Written},
    protocol::acquire::UpstreamNeed,
    record::response::BODY_HASH_HEADER,
};
use tokio::time::Instant;

use super::{
    auth_request::{self, AuthError},
    operation::Operation,
};
use crate::{
    answer::IdempotencyStatus,
    fault::{Cause, Fault, LookupKind},
    proxy::{
        access_log::{AccessLog, CallLog},
        error::ProxyError,
        reply::{
            self, Reply,
            content_coding::{self, DecodedBody},
        },
    },
    telemetry::metrics::RouteEvent,
    upstream::{Destination, WaitState},
};

#[must_use]
enum Authorization {
    Granted,
    /// The status was 4xx or above. The client gets the endpoint's response.
    Denied(Reply),
}

/// Returns the stored response, or the authorization endpoint's response if that denies access.
///
/// The steps that most replays skip are boxed, so that their state does not enlarge the future of
/// every request.
pub(super) async fn replay(
    operation: &Operation<'_>,
    mut stored: StoredResponse,
    wait: WaitState,
    access: &mut AccessLog,
) -> Result<Reply, ProxyError> {
    let Operation { context, route, .. } = *operation;

    if let Some(endpoint) = &route.policy.replay.authorize {
        match Box::pin(authorize_when_up(operation, endpoint, wait, access)).await? {
            Authorization::Granted => {}
            Authorization::Denied(denial) => {
                access.cause =
                    Some(Cause::no_fault("was denied").about(LookupKind::ReplayAuthorize));
                return Ok(denial);
            }
        }
    }

    if let Some(trace) = reply::original_trace(&stored) {
        access.span.link_to(&trace);
    }

    let proxy = &context.proxy;
    if let Some(echo) = &operation.echo {
        let hash = echo.hash(&proxy.hash_key);
        Box::pin(reply::echo::apply(&mut stored, echo, &hash, &proxy.memory)).await?;
    }

    count_other_body(operation, &stored);

    // If this client does not accept the stored `Content-Encoding`, the body is taken out of
    // `stored`, decoded, and attached to the response below. A body that cannot be decoded stays in
    // `stored`, and is replayed as it is.
    let request_headers = &context.inbound.parts.headers;
    let unaccepted_coding = content_coding::to_remove(&stored.headers, request_headers);
    let decoded = match unaccepted_coding {
        Some(coding) => Box::pin(DecodedBody::take(&mut stored, coding, &proxy.memory)).await?,
        None => None,
    };

    // `reply::replay` returns `None` if the record lacks the status or the body. This is only a
    // safeguard, because `acquire` rejects a retry that finds such a record.
    let trailer_handling = operation.trailer_handling();
    let Some(mut response) = reply::replay(stored, &route.policy.replay, trailer_handling) else {
        let rejection = Rejection::ResponseNotStored {
            original_status: None,
        };
        return Err(rejection.into());
    };
    if let Some(body) = decoded {
        response = body.attach_to(response);
    }

    if response.status().is_server_error() {
        operation.metrics().record(RouteEvent::ReplayedServerError);
    }

    Ok(Reply {
        response,
        status: Some(IdempotencyStatus::Replayed),
    })
}

async fn authorize_when_up(
    operation: &Operation<'_>,
    endpoint: &Written<AuthorizeRequest>,
    mut wait: WaitState,
    access: &mut AccessLog,
) -> Result<Authorization, ProxyError> {
    let context = operation.context;
    let upstream = &context.config.upstream;
    let log = access.call_log();

    loop {
        while !wait.access(upstream).meets(UpstreamNeed::Up) {
            wait = context
                .wait_for_upstream(wait, UpstreamNeed::Up, Duration::MAX, access)
                .await?;
        }
        let _permit = context.route_permit()?;

        let started = Instant::now();
        let result = authorize(operation, &wait.destination(upstream), endpoint, &log).await;
        access.timings.upstream += started.elapsed();

        match result {
            Err(ProxyError::Rejected {
                rejection: Rejection::UpstreamUnreachable,
                ..
            }) => wait = WaitState::Blocked,
            result => return result,
        }
    }
}

async fn authorize(
    operation: &Operation<'_>,
    destination: &Destination,
    endpoint: &Written<AuthorizeRequest>,
    log: &CallLog,
) -> Result<Authorization, ProxyError> {
    let Operation { context, route, .. } = *operation;
    let head = auth_request::build(context, operation.request.headers, endpoint.expanded())
        .map_err(|error| report_failure(endpoint, &error, log))?;

    let is_denial = |status: StatusCode| status >= StatusCode::BAD_REQUEST;
    let body_limit = route.policy.max_response_body;
    let response = auth_request::send(
        context,
        LookupKind::ReplayAuthorize,
        destination,
        Request::from_parts(head, Bytes::new()),
        body_limit,
        is_denial,
    )
    .await
    .map_err(|error| report_failure(endpoint, &error, log))?;

    let status = response.head.status;
    if status.is_success() {
        Ok(Authorization::Granted)
    } else if is_denial(status) {
        Ok(Authorization::Denied(response.into_denial(context)))
    } else if auth_request::is_login_redirect(&response.head, endpoint.expanded()) {
        let cause = Fault::CallerUnknown
            .because("was redirected")
            .about(LookupKind::ReplayAuthorize);
        let logged_out = response.into_logged_out(&route.name, endpoint, cause);
        Err(logged_out.into())
    } else {
        Err(report_failure(endpoint, &AuthError::Status(status), log))
    }
}

/// Returns the error for the client. Also logs the failure, unless its cause is logged elsewhere.
fn report_failure(
    endpoint: &Written<AuthorizeRequest>,
    error: &AuthError,
    log: &CallLog,
) -> ProxyError {
    let for_client = match error {
        AuthError::Overloaded => return Overload::UpstreamConnections.into(),
        AuthError::Draining => return Rejection::Draining.into(),
        AuthError::UpstreamDown => return Rejection::UpstreamUnreachable.into(),
        AuthError::TimedOut => ProxyError::AuthorizationTimedOut,
        AuthError::Status(status) => ProxyError::AuthorizationFailed(Fault::of_lookup(*status)),
        AuthError::NotSent(_) => ProxyError::AuthorizationFailed(Fault::ApiUnreachable),
        AuthError::Failed(_) => ProxyError::AuthorizationFailed(Fault::LookupUnanswered),
    };

    log.warn(
        "replay authorization request failed; the stored response was not replayed",
        &format!("{endpoint}: {error}"),
    );
    for_client
}

/// Counts a replay to a request whose body differs from that of the executed request.
///
/// This happens with `fingerprint.body = "none"`. Such a request may be a separate operation that
/// shares the key by mistake.
fn count_other_body(operation: &Operation<'_>, stored: &StoredResponse) {
    let Some(body_hash) = &operation.body_hash else {
        return;
    };

    let has_other_body = stored
        .headers
        .iter()
        .any(|(name, stored_hash)| name == BODY_HASH_HEADER && stored_hash != body_hash);
    if has_other_body {
        operation.metrics().record(RouteEvent::ReplayedOtherBody);
    }
}
