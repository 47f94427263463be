//! The entry point for requests. `server` calls [`prepare`] to validate the head, and then
//! [`respond`], which matches a route and acts on the [`Admission`].

mod admit;

use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Response, StatusCode, header, request::Parts};
use http_body_util::BodyExt as _;
use hyper::upgrade::OnUpgrade;
use oncegate_core::{
    idempotency::{Admission, CancelHeader, PassthroughReason, Rejection, RequestHead},
    routes::Routed,
};

use self::admit::{Admitted, admit, has_enforced_key, is_enforced, is_rejected_with_key_required};
use super::{
    ConfigSnapshot, Proxy,
    access_log::{AccessLog, Emitter},
    body::{self, Body, Resumed, Upload},
    error::{ProxyError, problem_reply},
    matching::Queue,
    passthrough::{self, ForwardResult},
    protect::{identify, protect},
    reply::{
        Reply, add_idempotency_headers,
        cors::{self, CorsRequest},
        problem::{Problem, cause, detail::ClientKey},
    },
    request::{
        RequestContext,
        client::ClientConnection,
        path_and_query,
        validate::{self, ProtocolError},
    },
    shadow::{self, AdmittedKey},
    simulated,
};
use crate::{answer::IdempotencyStatus, fault::Cause, runtime::shutdown::Phase};

pub(crate) enum Prepared<U> {
    Valid(Box<ValidRequest<U>>),
    Malformed(Box<MalformedRequest<U>>),
}

pub(crate) struct ValidRequest<U> {
    context: RequestContext,
    upload: U,
    upgrade: Option<OnUpgrade>,
}

/// A request that will be rejected. Its `upload` is kept so that it can be read and discarded.
pub(crate) struct MalformedRequest<U> {
    config: Arc<ConfigSnapshot>,
    client: Arc<dyn ClientConnection>,
    parts: Parts,
    upload: U,
    error: ProtocolError,
}

/// Takes a configuration snapshot and validates the request head. The caller must apply the
/// returned [`CorsRequest`] to the response.
///
/// This is separate from [`respond`] because an `async fn` would keep room for the large
/// `Request` argument in its future for as long as the request lasts.
pub(crate) fn prepare<U: Upload>(
    proxy: Arc<Proxy>,
    client: Arc<dyn ClientConnection>,
    mut request: Request<U>,
) -> (Prepared<U>, Option<Box<CorsRequest>>) {
    let config = proxy.config.load_full();
    let cors = CorsRequest::prepare(&config.settings.cors, &mut request);
    let upgrade = passthrough::take_upgrade(&mut request);
    let (parts, upload) = request.into_parts();

    identify::warn_if_ntlm(&parts.headers);

    let prepared = match validate::validate_head(&parts, proxy.pseudonym.as_str()) {
        Ok(validated) => Prepared::Valid(Box::new(ValidRequest {
            context: RequestContext::new(proxy, config, client, parts, validated),
            upload,
            upgrade,
        })),
        Err(error) => Prepared::Malformed(Box::new(MalformedRequest {
            config,
            client,
            parts,
            upload,
            error,
        })),
    };
    (prepared, cors)
}

/// Routes the request and returns its response. Every error becomes a problem response.
///
/// The futures of all paths except passthrough are boxed, so that a request reserves memory only
/// for the path that it takes.
pub(crate) async fn respond(
    prepared: Prepared<impl Upload>,
    access: &mut AccessLog,
) -> Response<Body> {
    let ValidRequest {
        mut context,
        mut upload,
        upgrade,
    } = match prepared {
        Prepared::Valid(request) => *request,
        Prepared::Malformed(request) => return Box::pin(reject_malformed(request, access)).await,
    };

    if context.inbound.validated.is_final_recipient {
        access.cause = Some(Cause::no_fault("`Max-Forwards` is 0"));
        let reply = final_recipient_reply();
        let (client, request) = (&*context.client, &context.inbound.parts);
        let finishing = finish_unrouted(reply, &context.config, client, request, access);
        return Box::pin(finishing).await;
    }

    let is_draining = context.proxy.shutdown.phase() >= Phase::Draining;
    let Admitted {
        route,
        mut admission,
        buffered,
        parsed,
    } = admit(&context, &mut upload, is_draining, access).await;
    context.set_route(route);
    access.upstream = Some(context.last_address.clone());

    // A request that is passed through is counted only if it appears to have a key.
    let has_key = access.recent_answers.is_some();
    let observations = &context.proxy.observations;
    observations.record_request(&context, &admission, has_key);

    // A rejected request gets an `Idempotency-Status` in every mode. Even a route that is off
    // rejects some requests, such as a cancellation.
    let is_rejected = matches!(admission, Admission::Reject(_));
    let needs_idempotency_status = is_rejected || is_enforced(context.route(), &admission);

    let has_enforced_key = has_enforced_key(&context, &admission);

    // During shutdown, a request gets a 503 unless it is already rejected. This comes after the
    // steps above, which must see the admission that the request would normally have.
    if is_draining && !is_rejected {
        admission = Admission::Reject(Rejection::Draining);
    }
    let is_retry_safe = has_enforced_key || is_rejected_with_key_required(&context, &admission);

    let mut reply = match admission {
        Admission::Reject(rejection) => {
            let (error, headers) = (ProxyError::from(rejection), &context.inbound.parts.headers);
            let key = ClientKey::new(has_enforced_key);
            Box::pin(error.into_reply(&context, headers, key, &mut upload, access)).await
        }
        Admission::Protect(_) if let CancelHeader::Drill(error) = context.cancel => {
            let key = ClientKey::new(has_enforced_key);
            let reply = simulated::reply(error, &context, key, &mut upload, access);
            Box::pin(reply).await
        }
        Admission::Protect(key) => {
            let protecting = protect(&context, &key, &mut upload, parsed, access);
            Box::pin(protecting).await
        }
        Admission::Shadow(key) => {
            let upload = Resumed::new(buffered, upload);
            let forwarding = shadow::forward(&mut context, key.into(), upload, upgrade, access);
            return Box::pin(forwarding).await;
        }
        // The key is in the body, which has not been read. This must be a shadow route, because
        // for an enforcing route `admit` reads the body and decides again.
        Admission::NeedsBody => {
            let forwarding =
                shadow::forward(&mut context, AdmittedKey::InBody, upload, upgrade, access);
            return Box::pin(forwarding).await;
        }
        Admission::Passthrough(reason) => {
            if reason == PassthroughReason::NoCaller {
                access.set_no_caller();
            } else if has_key || Emitter::is_enabled() {
                access.cause = Some(cause::unprotected(reason, &context, has_key));
            }

            let upload = Resumed::new(buffered, upload).boxed_unsync();
            let ForwardResult { response, .. } =
                passthrough::forward(&mut context, upload, upgrade, access).await;
            return response;
        }
    };

    // A request that has bypassed the store has no record, so its retry would execute again.
    if is_retry_safe && reply.status != Some(IdempotencyStatus::Unprotected) {
        let request = &context.inbound.parts.headers;
        cors::allow_any_origin(&context.config.settings.cors, request, &mut reply.response);
    }
    if needs_idempotency_status {
        add_idempotency_status(&mut reply, &context.inbound.parts, access);
    }
    reply.response
}

async fn reject_malformed(
    mut request: Box<MalformedRequest<impl Upload>>,
    access: &mut AccessLog,
) -> Response<Body> {
    let MalformedRequest {
        config,
        client,
        parts,
        upload,
        error,
    } = &mut *request;

    let problem = Problem::protocol_error(*error);
    let no_error_json = None;
    let reply = problem_reply(problem, config, no_error_json, parts, upload, access).await;
    finish_unrouted(reply, config, &**client, parts, access).await
}

fn final_recipient_reply() -> Reply {
    let mut response = Response::new(body::full(Bytes::new()));
    *response.status_mut() = StatusCode::NO_CONTENT;

    Reply {
        response,
        status: Some(IdempotencyStatus::NotExecuted),
    }
}

async fn finish_unrouted(
    mut reply: Reply,
    config: &Arc<ConfigSnapshot>,
    client: &dyn ClientConnection,
    request: &Parts,
    access: &mut AccessLog,
) -> Response<Body> {
    let estimate = {
        let (config, request) = (Arc::clone(config), request.clone());
        move || {
            let routed = estimate_route(&config, &request);
            (Arc::clone(routed.route), routed.admission)
        }
    };
    let Ok((route, admission)) = Queue::WhileConnected(client).run(estimate).await else {
        return reply.response;
    };

    access.recent_answers = admit::recent_answers(config, &route, &admission, &request.headers);
    if is_enforced(&route, &admission) {
        add_idempotency_status(&mut reply, request, access);
    }
    reply.response
}

/// Returns how a request that was never routed would have been admitted. This is only an estimate,
/// because the head may be malformed and the body is not read.
fn estimate_route<'c>(config: &'c ConfigSnapshot, request: &Parts) -> Routed<'c> {
    let authority = if let Some(authority) = request.uri.authority() {
        authority.as_str()
    } else if let Some(host) = request.headers.get(header::HOST) {
        host.to_str().unwrap_or_default()
    } else {
        ""
    };
    let head = RequestHead {
        method: &request.method,
        authority,
        target: path_and_query(&request.uri),
        headers: &request.headers,
    };

    let no_body = None;
    config.routes.admit(&head, no_body)
}

fn add_idempotency_status(reply: &mut Reply, request: &Parts, access: &mut AccessLog) {
    if let Some(status) = reply.status {
        add_idempotency_headers(reply.response.headers_mut(), status, &request.headers);
        access.idempotency_status = Some(status);
    }
}
