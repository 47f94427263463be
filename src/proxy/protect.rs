//! Handles a protected request: one with an idempotency key on an enforcing route.
//!
//! `identify` determines the caller, and `operation` reads the request. `acquire` then looks at the
//! store, and its result decides whether the request is executed, cancelled or replayed.

mod acquire;
pub(super) mod auth_request;
mod cancel;
pub(super) mod claim;
mod execute;
pub(super) mod forward_auth;
pub(super) mod identify;
pub(super) mod inflight;
pub(super) mod operation;
pub(crate) mod probe;
mod replay;

use std::sync::Arc;

use bytes::Bytes;
use oncegate_core::{
    idempotency::{IdempotencyKey, Intent},
    routes::Route,
};

use self::{
    acquire::{Acquired, Acquirer},
    auth_request::AuthResponse,
    cancel::cancel,
    execute::{Executed, execute},
    identify::{Identified, identify},
    operation::Operation,
    replay::replay,
};
use super::{
    access_log::AccessLog,
    body::{self, UnreadBody, Upload, discard_upload},
    error::ProxyError,
    passthrough::{self, OnDisconnect},
    reply::{self, IdempotencyStatus, Reply},
    request::RequestContext,
};
use crate::{telemetry::metrics::RequestOutcome, upstream::headers::RequestKind};

/// Executes the request at most once, cancels it, or replays the response of an earlier execution.
/// `buffered` is the body, if it was already read from `upload` to find the key.
pub(super) async fn protect(
    context: &RequestContext,
    route: &Arc<Route>,
    key: &IdempotencyKey,
    upload: &mut impl Upload,
    buffered: Option<Bytes>,
    access: &mut AccessLog,
) -> Result<Reply, ProxyError> {
    let identified = identify(context, route, access).await;
    let caller = match identified.map_err(|cause| context.cancel.on_unidentified(cause))? {
        Identified::Caller(caller) => caller,
        Identified::Denied(response) => {
            let denial = Box::pin(deny(context, *response, upload)).await;
            return Ok(denial);
        }
    };

    let operation = Operation::read(context, route, key, &caller, upload, buffered, access).await?;

    let mut acquirer = Acquirer::new(&operation);
    loop {
        match acquirer.acquire(access).await? {
            Acquired::Stored(response) => return replay(&operation, response, access).await,
            Acquired::Bypass => return Box::pin(bypass(&operation, access)).await,
            Acquired::Claim(guard) if operation.intent == Intent::Cancel => {
                let answer = Box::pin(cancel(guard, access)).await;
                return Err(answer.into());
            }
            Acquired::Claim(guard) => match execute(&operation, guard, access).await? {
                Executed::Reply(reply) => return Ok(*reply),
                // The lease was too old to send the request, so the loop claims the key again.
                // `acquire` limits the number of these restarts.
                Executed::StaleLease => {}
            },
        }
    }
}

/// Passes on the upstream's refusal to identify the caller.
async fn deny(context: &RequestContext, response: AuthResponse, upload: &mut impl Upload) -> Reply {
    let mut reply = response.into_denial(context);

    let request = &context.inbound.parts;
    let reply_headers = reply.response.headers_mut();
    discard_upload(request, upload, UnreadBody::Drain, reply_headers).await;

    reply
}

/// Forwards the request without a claim, because the store is down and the route has
/// `store_down = "bypass"`.
async fn bypass(operation: &Operation<'_>, access: &mut AccessLog) -> Result<Reply, ProxyError> {
    let context = operation.context;
    let _permit = context.route_permit(operation.route)?;

    let head = context.outbound_head(RequestKind::Protected)?;
    let body = body::full(operation.body.clone());
    let (mut response, _) =
        passthrough::call_upstream(context, head, body, OnDisconnect::KeepWaiting, access).await;

    reply::strip_idempotency_headers(response.headers_mut());
    Ok(Reply {
        response,
        status: IdempotencyStatus::Unprotected,
        outcome: RequestOutcome::Bypassed,
    })
}
