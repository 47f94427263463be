//! Handles a protected request: one with an idempotency key on an enforcing route.
//!
//! This module derives the record ID and fingerprint, calls `acquire`, and turns its result into an execution, a replay
//! or a rejection.

pub(super) mod authenticate;
pub(super) mod fingerprint;
pub(super) mod key_rotation;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Response, Version};
use http_body::Body as _;
use tokio::time::Instant;

use super::{
    access_log::AccessLog,
    acquire::{self, Acquired, Claimant, missing_record::ObservedRecord},
    body::{self, Body},
    client::{AbortOnDisconnect, Upload},
    context::RequestContext,
    error::Problem,
    execute::{self, Execution, ExecutionReply, upstream_call::BufferedRequest},
    passthrough,
    reject::{record_overload, reject},
    replay_authorization::{Authorization, authorize},
    response::{self, IdempotencyStatus, with_idempotency_status},
};
use crate::{
    failpoint::{self, Defect},
    idempotency::{Caller, ClaimRequest, IdempotencyKey, RecordId, Rejection, policy::ScopeRules, rejection::Overload},
    routes::Route,
    runtime::boxed::boxed,
    telemetry::{metrics::Outcome, timestamp},
    upstream::{HeaderFlags, headers::RequestKind},
};

/// Identifies the caller, buffers and fingerprints the body, then executes, replays or rejects the request.
pub(super) async fn protect(
    context: &RequestContext,
    route: &Arc<Route>,
    key: &IdempotencyKey,
    upload: &mut impl Upload,
    access: &mut AccessLog,
) -> Response<Body> {
    let policy = &route.policy;
    let settings = &context.config.settings;
    let shared_scope = ScopeRules { sources: Vec::new(), anonymous: policy.scope.anonymous };
    let scope = if failpoint::is_injected(Defect::CallerLeftOut) { &shared_scope } else { &policy.scope };
    let credentials = match authenticate::verify(context, policy).await {
        Ok(credentials) => credentials,
        Err(rejection) => return reject(context, route, access, upload, &rejection).await,
    };
    let caller = match Caller::identify(scope, &context.inbound.parts.headers, &credentials) {
        Ok(caller) => caller,
        Err(error) => {
            let rejection = authenticate::to_rejection(error);
            return reject(context, route, access, upload, &rejection).await;
        }
    };
    authenticate::warn_if_unverified_jwt(&caller);
    let record_id = RecordId::derive(&settings.namespace, &caller, key);
    let naming_key = context.proxy.naming_keys.keys().get(context.proxy.naming_keys.current());
    access.record_id = Some(naming_key.map_or(record_id, |key| record_id.keyed(key)));

    upload.read_on_connection_task();
    let started = Instant::now();
    let collected =
        body::buffer_request(&mut *upload, policy.max_request_body, settings.body_timeout, &context.proxy.memory).await;
    access.timings.upload = started.elapsed();
    let bytes = match collected {
        Ok(bytes) => bytes,
        Err(rejection) => return reject(context, route, access, upload, &rejection).await,
    };
    let fingerprint = fingerprint::compute(context, route, &bytes).await;
    let claim_request = ClaimRequest {
        id: record_id,
        fingerprint,
        caller: caller.tag(),
        route: route.name.clone(),
        started_at: timestamp::now(),
        lease: policy.lease,
        retention: policy.retention,
    };
    let (observed, caller) = (ObservedRecord::default(), caller.id());
    let mut claimant = Claimant { context, route, key, caller, new_key_counted: false, observed, access };
    let (status, response) = acquire_and_execute(&mut claimant, route, &claim_request, &bytes).await;
    with_idempotency_status(&context.inbound.parts, access, response, status)
}

/// How many times a request claims again after its lease became too old to send under.
const MAX_STALE_RETRIES: u32 = 3;

/// Acquires the record and acts on the result. The outbound head is built only when needed, since most retries are not
/// forwarded.
async fn acquire_and_execute(
    claimant: &mut Claimant<'_>,
    route: &Arc<Route>,
    claim_request: &ClaimRequest,
    body: &Bytes,
) -> (IdempotencyStatus, Response<Body>) {
    let context = claimant.context;
    let RequestContext { proxy, config, inbound, .. } = context;
    let parts = &inbound.parts;
    let problem = |access: &mut AccessLog, problem: Problem, outcome: Outcome| {
        access.set_problem(&problem, outcome);
        (problem.idempotency_status, problem.into_response(&config.settings.problem_base))
    };
    let rejection = |access: &mut AccessLog, rejection: &Rejection| {
        record_overload(proxy, rejection, route);
        problem(
            access,
            Problem::rejection(rejection, &route.policy, timestamp::now()),
            Outcome::from_rejection(rejection),
        )
    };
    let may_want_trailers =
        parts.version > Version::HTTP_10 && inbound.validated.header_flags.has_any(HeaderFlags::HOP_BY_HOP);
    let wants_trailers = may_want_trailers && response::wants_trailers(&parts.headers);
    for _ in 0..=MAX_STALE_RETRIES {
        let (started, external) = (Instant::now(), claimant.access.timings.external());
        let mut found = key_rotation::locate(proxy, claim_request).await;
        let acquired = match &mut found {
            Ok(located) => acquire::acquire(claimant, located).await,
            Err(failure) => claimant.on_store_failure(*failure),
        };
        let access = &mut *claimant.access;
        let parent_span = access.span.as_parent();
        parent_span.record_step("claim", started, acquired.label());
        access.timings.store += started.elapsed().saturating_sub(access.timings.external() - external);
        return match acquired {
            Acquired::KeyRotated => continue,
            Acquired::Replay(stored) => {
                let authorization = match &route.policy.replay.authorize {
                    None => Authorization::Granted,
                    Some(endpoint) => {
                        let started = Instant::now();
                        let authorization = boxed(|| authorize(context, &route.policy, endpoint)).await;
                        access.timings.upstream += started.elapsed();
                        authorization
                    }
                };
                match authorization {
                    Authorization::Granted => {
                        if let Some(origin) = response::original_trace(&stored) {
                            access.span.link_to(&origin);
                        }
                        match response::replay(stored, &route.policy.replay, wants_trailers) {
                            Some(response) => {
                                let has_waited = access.timings.waited > Duration::ZERO;
                                access.outcome = if has_waited { Outcome::Waited } else { Outcome::Replayed };
                                (IdempotencyStatus::Replayed, response)
                            }
                            None => rejection(access, &Rejection::ResponseNotStored { original_status: None }),
                        }
                    }
                    Authorization::Denied(response) => {
                        access.outcome = Outcome::Denied;
                        (IdempotencyStatus::NotExecuted, *response)
                    }
                    Authorization::Failed(error) => problem(access, error, Outcome::Denied),
                    Authorization::Rejected(reason) => rejection(access, &reason),
                }
            }
            Acquired::Reject(reason) => rejection(access, &reason),
            Acquired::ClientDisconnected => {
                let reply = rejection(access, &Rejection::InProgress { started_at: claim_request.started_at });
                access.outcome = Outcome::Abandoned;
                reply
            }
            Acquired::Bypass => match context.outbound_head(RequestKind::Protected) {
                Ok(head) => {
                    let body = body::full(body.clone());
                    let (mut response, _) =
                        boxed(|| passthrough::call_upstream(context, head, body, true, access)).await;
                    let headers = std::mem::take(response.headers_mut());
                    *response.headers_mut() = response::strip_idempotency_headers(headers);
                    access.outcome = Outcome::Bypassed;
                    (IdempotencyStatus::Unprotected, response)
                }
                Err(error) => problem(access, Problem::protocol_error(error), Outcome::Invalid),
            },
            Acquired::Claim(held, permit) => {
                let head = match context.outbound_head(RequestKind::Protected) {
                    Ok(head) => head,
                    Err(error) => {
                        boxed(|| acquire::release_claim(proxy, config, &held.claim, held.delayed_write)).await;
                        return problem(access, Problem::protocol_error(error), Outcome::Invalid);
                    }
                };
                let outgoing = BufferedRequest::new(head, inbound, body);
                let execution = Execution {
                    proxy: Arc::clone(proxy),
                    config: Arc::clone(config),
                    route_metrics: Arc::clone(config.route_metrics(route)),
                    route: Arc::clone(route),
                    held,
                    parent_span,
                    wants_trailers,
                    method: parts.method.clone(),
                    permit: Some(permit),
                };
                let result = execute::spawn(execution, outgoing).await;
                if let Ok((_, timings)) = &result {
                    access.timings.upstream += timings.upstream;
                    access.timings.store += timings.store;
                }
                match result.map(|(reply, _)| reply) {
                    Ok(ExecutionReply::Response(response, status)) => {
                        access.outcome = Outcome::Executed;
                        let disconnect =
                            context.watch_disconnect(true).filter(|_| response.body().size_hint().exact().is_none());
                        (
                            status,
                            response.map(|body| match disconnect {
                                Some(disconnect) => AbortOnDisconnect::boxed(body, disconnect),
                                None => body,
                            }),
                        )
                    }
                    Ok(ExecutionReply::Problem(error)) => {
                        let outcome = if error.idempotency_status == IdempotencyStatus::NotExecuted {
                            Outcome::Unreachable
                        } else {
                            Outcome::Executed
                        };
                        problem(access, *error, outcome)
                    }
                    Ok(ExecutionReply::Overloaded) => {
                        rejection(access, &Rejection::Overloaded(Overload::UpstreamConnections))
                    }
                    Ok(ExecutionReply::Draining) => rejection(access, &Rejection::Draining),
                    Ok(ExecutionReply::StaleLease) => continue,
                    // The execution task panicked. Its panic handler stores an unknown outcome.
                    Err(_) => problem(access, Problem::response_lost(&route.policy), Outcome::Executed),
                }
            }
        };
    }
    rejection(claimant.access, &Rejection::Overloaded(Overload::StaleClaims))
}
