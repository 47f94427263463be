//! Handles a protected request: one with an idempotency key on an enforcing route.

mod acquire;
pub(crate) mod auth_request;
mod claim;
mod execute;
pub(crate) mod forward_auth;
pub(super) mod identify;
pub(super) mod inflight;
pub(super) mod operation;
pub(super) mod parsed_body;
pub(crate) mod probe;
mod replay;
mod upstream_wait;

use std::time::Duration;

use bytes::Bytes;
use http::Response;
use oncegate_core::idempotency::{
    CancelHeader, Disposition, IdempotencyKey, IdentifiedRequest, Intent, Rejection,
    StoredResponse, identity::caller::BodyCredentials, protocol::acquire::UpstreamNeed,
};
use tokio::time::Instant;

use self::{
    acquire::{Acquired, Acquirer},
    auth_request::AuthResponse,
    claim::ClaimGuard,
    execute::{Executed, execute},
    identify::{Identified, identify},
    operation::{Operation, read_body},
    parsed_body::ParsedBody,
    replay::replay,
};
use super::{
    access_log::AccessLog,
    body::{self, Body, UnreadBody, Upload, discard_upload},
    error::ProxyError,
    passthrough::{self, ForwardResult, OnDisconnect},
    reply::{
        Reply,
        problem::{Problem, detail::ClientKey},
    },
    request::{RequestContext, request_head},
};
use crate::{
    answer::IdempotencyStatus,
    store::StoreError,
    telemetry::metrics::RouteEvent,
    upstream::{TrialResult, WaitState, headers::RequestKind},
};

/// Executes the request at most once, cancels it, or replays the response of an earlier execution.
/// `upload` is the client's request body. `parsed` is its content, if that was already read to
/// find the route or the key. `access` collects the fields of the request's log line.
///
/// A future is as large as the largest one that it awaits. The rare paths, such as `deny` and
/// `cancel`, are therefore boxed, so that other requests do not reserve memory for them.
pub(super) async fn protect(
    context: &RequestContext,
    key: &IdempotencyKey,
    upload: &mut impl Upload,
    mut parsed: Option<Box<ParsedBody>>,
    access: &mut AccessLog,
) -> Reply {
    let sent = &context.inbound.parts.headers;

    let credentials = if context.route().policy.scope.reads_body() {
        let parsing = parse_early(context, key, upload, &mut parsed, access);
        Box::pin(parsing).await
    } else {
        Ok(None)
    };

    let (error, headers) = match &credentials {
        Ok(body) => {
            let body = body.as_deref().unwrap_or(BodyCredentials::NONE);
            match run(context, key, body, upload, parsed, access).await {
                Ok(reply) => return reply,
                Err(error) => (error, body.headers(sent)),
            }
        }
        Err(rejection) => (rejection.clone().into(), sent),
    };
    let key = ClientKey::new(!key.is_request_hash());
    Box::pin(error.into_reply(context, headers, key, upload, access)).await
}

/// Does the work of [`protect`], once the credentials in the `body` are known.
async fn run(
    context: &RequestContext,
    key: &IdempotencyKey,
    body: &BodyCredentials,
    upload: &mut impl Upload,
    mut parsed: Option<Box<ParsedBody>>,
    access: &mut AccessLog,
) -> Result<Reply, ProxyError> {
    let (route, upstream) = (context.route(), &context.config.upstream);
    let mut wait = WaitState::Direct;

    let caller = loop {
        match identify(context, body, &wait.destination(upstream), access).await {
            Ok(Identified::Caller(caller)) => break caller,
            Ok(Identified::Denied(response, cause)) => {
                access.cause = Some(cause);
                let denying = deny(context, key, *response, upload, parsed, access);
                return Ok(Box::pin(denying).await?);
            }
            Ok(Identified::LoggedOut(logged_out)) => return Err(logged_out.into()),
            Err(Rejection::UpstreamUnreachable) => {
                let waiting = wait_to_identify(context, key, upload, &mut parsed, wait, access);
                wait = Box::pin(waiting).await?;
            }
            Err(cause) => {
                let head = request_head(&context.inbound);
                if !route.forwards_unidentified(&head, context.cancel, key, &cause) {
                    return Err(context.cancel.on_unidentified(cause).into());
                }

                let forwarding = forward_without_caller(context, upload, parsed, access);
                return Box::pin(forwarding).await;
            }
        }
    };

    let (policy, received) = (&route.policy, &context.inbound);
    let (namespace, hash_key) = (&context.config.settings.namespace, &context.proxy.hash_key);
    let request = IdentifiedRequest::new(policy, received, body, key, &caller, namespace, hash_key);
    let operation = Operation::read(context, route, request, upload, parsed, access).await?;

    let mut acquirer = Acquirer::new(&operation);
    loop {
        let (guard, probed) = match acquirer.acquire(&mut wait, access).await? {
            Acquired::Stored(response) => return replay(&operation, response, wait, access).await,
            Acquired::Bypass => return Box::pin(bypass(&operation, access)).await,
            Acquired::Claim { guard, .. } if operation.intent == Intent::Cancel => {
                return Box::pin(cancel(context, guard, upload, access)).await;
            }
            Acquired::Claim { guard, probed } => (guard, probed),
        };

        // An address may say "not executed" only because it lacks the application, so its verdict
        // must not let another address execute.
        let destination = probed.unwrap_or_else(|| wait.destination(upstream));

        // If the request is not sent, the loop claims the key again. `acquire` limits the number of
        // these restarts.
        let trial = wait.take_trial();
        match execute(&operation, guard, destination, trial, access).await? {
            Executed::Reply(reply) => return Ok(*reply),
            Executed::StaleLease => {}
            Executed::NotAccepted => wait = WaitState::Blocked,
        }
    }
}

/// Returns the credentials in the body, which it reads first unless it is already `parsed`.
async fn parse_early(
    context: &RequestContext,
    key: &IdempotencyKey,
    upload: &mut impl Upload,
    parsed: &mut Option<Box<ParsedBody>>,
    access: &mut AccessLog,
) -> Result<Option<Box<BodyCredentials>>, Rejection> {
    let body = match parsed {
        Some(body) => body,
        None => {
            let route = context.route();
            let body = read_body(context, route.policy.max_request_body, upload, access).await?;
            let body = ParsedBody::parse(context, route, key, body).await?;
            parsed.insert(Box::new(body))
        }
    };

    let credentials = body.credentials.clone();
    credentials.map_err(|error| context.cancel.on_unidentified(error.into()))
}

/// Waits until the `forward-auth` request can be sent.
///
/// The body is read first. Otherwise it could hide a disconnect, and a slow upload could later keep
/// a trial from the other waiters.
async fn wait_to_identify(
    context: &RequestContext,
    key: &IdempotencyKey,
    upload: &mut impl Upload,
    parsed: &mut Option<Box<ParsedBody>>,
    mut wait: WaitState,
    access: &mut AccessLog,
) -> Result<WaitState, Rejection> {
    // A request that has a trial gets here only if its lookup has confirmed the outage.
    if let Some(trial) = wait.take_trial() {
        trial.finish(TrialResult::Failed);
    }

    parse_early(context, key, upload, parsed, access).await?;

    let need = match context.cancel {
        CancelHeader::Absent => UpstreamNeed::UpOrTrial,
        CancelHeader::Valid
        | CancelHeader::Invalid
        | CancelHeader::Missing
        | CancelHeader::Drill(_) => UpstreamNeed::Up,
    };
    // The record cannot be read without the caller. That of a `request-hash` key lasts only for
    // `key.window`, so it could expire unnoticed during a wait.
    let max_wait = if key.is_request_hash() {
        Duration::ZERO
    } else {
        Duration::MAX
    };

    context
        .wait_for_upstream(wait, need, max_wait, access)
        .await
}

/// Passes on the response with which the upstream has denied the `forward-auth` request.
async fn deny(
    context: &RequestContext,
    key: &IdempotencyKey,
    mut response: AuthResponse,
    upload: &mut impl Upload,
    mut parsed: Option<Box<ParsedBody>>,
    access: &mut AccessLog,
) -> Result<Reply, Rejection> {
    // The answer to a lookup by POST has the template's `id`, which a JSON-RPC client would discard.
    let policy = &context.route().policy;
    let lookup = policy.scope.forward_auth.as_ref();
    if lookup.is_some_and(|auth| auth.body.is_some()) && policy.fingerprint.echo.is_some() {
        parse_early(context, key, upload, &mut parsed, access).await?;
        if let Some(echo) = parsed.and_then(|body| body.echo) {
            response.apply_echo(&echo, &context.proxy).await?;
        }
    }

    let mut reply = response.into_denial(context);

    let request = &context.inbound.parts;
    let reply_headers = reply.response.headers_mut();
    discard_upload(request, upload, UnreadBody::Drain, reply_headers).await;

    Ok(reply)
}

/// Forwards a request whose key was its hash, and which has turned out to have no caller. It is
/// answered like any request without a key.
async fn forward_without_caller(
    context: &RequestContext,
    upload: &mut impl Upload,
    parsed: Option<Box<ParsedBody>>,
    access: &mut AccessLog,
) -> Result<Reply, ProxyError> {
    let route = context.route();
    let observations = context.config.observations(route);
    observations.record_without_key(&context.inbound.parts.headers);
    access.set_no_caller();

    let body = match parsed {
        Some(parsed) => parsed.bytes,
        None => read_body(context, route.policy.max_request_body, upload, access).await?,
    };
    let response = forward_unclaimed(context, body, access).await?;
    Ok(Reply {
        response,
        status: None,
    })
}

/// Forwards the request without a claim, because the store is down and the route has
/// `store_down = "bypass"`.
async fn bypass(operation: &Operation<'_>, access: &mut AccessLog) -> Result<Reply, ProxyError> {
    let context = operation.context;

    // The request counts towards the route's `max_executions` until this function returns.
    let _permit = context.route_permit()?;

    context.proxy.observations.record_bypass();
    operation.metrics().record(RouteEvent::Bypassed);
    access.cause = Some(StoreError::unreachable_cause());

    let response = forward_unclaimed(context, operation.body.clone(), access).await?;
    access.explain_refusal(&context.inbound, response.status());
    Ok(Reply {
        response,
        status: Some(IdempotencyStatus::Unprotected),
    })
}

/// Sends a buffered request that has no claim, and returns the response without storing it.
async fn forward_unclaimed(
    context: &RequestContext,
    body: Bytes,
    access: &mut AccessLog,
) -> Result<Response<Body>, ProxyError> {
    let head = context.outbound_head(RequestKind::Protected)?;
    let body = body::full(body);

    // As with a protected request, the call continues if an HTTP/1 client disconnects.
    let ForwardResult { response, .. } =
        passthrough::call_upstream(context, head, body, OnDisconnect::KeepWaiting, access).await;

    Ok(response)
}

/// Completes the claim as cancelled, and returns the 410 once the store has acknowledged that.
///
/// The request is never sent, so dropping this future releases the claim. The key is then as it was
/// before, unless the store has already applied the cancellation.
async fn cancel(
    context: &RequestContext,
    guard: Box<ClaimGuard>,
    upload: &mut impl Upload,
    access: &mut AccessLog,
) -> Result<Reply, ProxyError> {
    let started = Instant::now();
    let disposition = Disposition::Complete(StoredResponse::cancellation());

    let is_stored = guard.finish(disposition, None).await;
    access.timings.store += started.elapsed();

    // Until the store has the outcome, the claim can expire, and a retry can then take it over and
    // execute. The client repeats the cancellation to learn which of the two happened.
    if !is_stored {
        return Err(Rejection::StoreUnavailable.into());
    }

    let reply = context.problem_reply(Problem::cancelled(), upload, access);
    Ok(reply.await)
}
