//! The entry point for requests. `server` calls [`prepare`] to validate the head, and then
//! [`respond`], which matches a route and acts on the route's [`Admission`]: the decision to
//! protect, shadow, pass through or reject the request.

use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Response, StatusCode, header, request::Parts};
use http_body_util::BodyExt as _;
use hyper::upgrade::OnUpgrade;

use super::{
    ConfigSnapshot, Proxy,
    access_log::AccessLog,
    body::{self, Body, Resumed, Upload},
    error::problem_reply,
    passthrough,
    protect::{identify, operation, protect},
    reply::{
        IdempotencyStatus, Reply, add_idempotency_headers, cors::CorsRequest, problem::Problem,
    },
    report,
    request::{
        RequestContext,
        client::ClientConnection,
        is_trusted, request_head,
        validate::{self, ProtocolError},
    },
    shadow,
};
use crate::{
    idempotency::{
        Admission, PassthroughReason, Rejection, RequestHead,
        identity::caller::strip_untrusted_headers, policy::Mode, protocol::decide::is_grpc,
    },
    routes::{Route, Routed},
    runtime::{blocking, shutdown::Phase},
    telemetry::metrics::{RequestOutcome, RouteEvent},
};

/// A request after HTTP validation. `U` is its unread body, the upload.
pub(crate) enum Prepared<U> {
    Valid(Box<(RequestContext, U, Option<OnUpgrade>)>),
    Invalid(Arc<ConfigSnapshot>, Box<(Parts, U, ProtocolError)>),
}

/// Takes a configuration snapshot and validates the request head. This is separate from [`respond`]
/// to keep the large `Request` value out of the request future. The caller must apply the
/// [`CorsRequest`] to the response.
pub(crate) fn prepare<U: Upload>(
    proxy: Arc<Proxy>,
    client: Arc<dyn ClientConnection>,
    mut request: Request<U>,
) -> (Prepared<U>, Option<Box<CorsRequest>>) {
    let config = proxy.config.load_full();
    let cors = CorsRequest::prepare(&config.settings.cors, &mut request);
    let upgrade = passthrough::take_upgrade(&mut request);
    let (mut parts, upload) = request.into_parts();
    // Remove spoofed `trusted-header:` values first, on every route, because the upstream may trust
    // them too.
    strip_untrusted_headers(
        &mut parts.headers,
        &config.settings.trusted_headers,
        is_trusted(&config, client.peer()),
    );
    identify::warn_if_ntlm(&parts.headers);
    let prepared = match validate::validate_head(&parts, &proxy.pseudonym) {
        Ok(validated) => Prepared::Valid(Box::new((
            RequestContext::new(proxy, config, client, parts, validated),
            upload,
            upgrade,
        ))),
        Err(error) => Prepared::Invalid(config, Box::new((parts, upload, error))),
    };
    (prepared, cors)
}

/// Routes the request and returns its response. Every error becomes a problem response.
pub(crate) async fn respond(
    prepared: Prepared<impl Upload>,
    access: &mut AccessLog,
) -> Response<Body> {
    let (mut context, mut upload, upgrade) = match prepared {
        Prepared::Valid(valid) => *valid,
        Prepared::Invalid(config, invalid) => {
            let (parts, mut upload, error) = *invalid;
            let problem = (Problem::protocol_error(error), RequestOutcome::Invalid);
            let reply =
                Box::pin(problem_reply(problem, &config, &parts, &mut upload, access)).await;
            return finish(reply, seems_enforced(&config, &parts), &parts, access);
        }
    };
    // `OPTIONS` with `Max-Forwards: 0` must not be forwarded.
    if context.inbound.validated.is_final_recipient {
        let parts = &context.inbound.parts;
        return finish(
            final_recipient_reply(),
            seems_enforced(&context.config, parts),
            parts,
            access,
        );
    }

    let config = Arc::clone(&context.config);
    let parts = &context.inbound.parts;
    // Route by the head alone. If `when` or the key of an enforcing route needs the body, read it
    // and route again.
    let Routed {
        route,
        mut admission,
        body_limit,
        ..
    } = config.routes.admit(&request_head(&context.inbound), None);
    let (mut route, mut buffered) = (Arc::clone(route), None);
    access.set_route(&route, &config, &context.inbound, &admission);
    let is_draining = context.proxy.shutdown.phase() >= Phase::Draining;
    let key_needs_body =
        matches!(admission, Admission::NeedsBody) && route.policy.mode == Mode::Enforce;
    if body_limit.is_some() || (key_needs_body && !is_draining) {
        let reading = admit_with_body(&context, route, admission, body_limit, &mut upload, access);
        (route, admission, buffered) = Box::pin(reading).await;
    }

    // The shadow report lists the paths that match no route. Paths may contain secrets, so this
    // requires `log.path`.
    let is_unmatched = route.template().is_none();
    if config.settings.log_path && is_unmatched {
        context
            .proxy
            .shadow
            .report
            .unmatched()
            .add(parts.method.as_str(), parts.uri.path());
    }
    context.inbound.apply_key_forwarding(&route);
    context.response_timeout = route.policy.response_timeout;

    let is_enforced = is_enforced(&route, &admission);
    if is_enforced {
        access.start_span(&route, &context);
    }
    // Reject a request whose method override header would bypass `key.required`.
    let admission = config
        .routes
        .check_method_override(&request_head(&context.inbound), admission);
    let is_enforced = is_enforced || matches!(admission, Admission::Reject(_));
    report::count_key(&context, &route, &admission);

    // The protected and shadow futures are boxed, so that passthrough requests do not reserve
    // memory for them.
    let result = match admission {
        Admission::Reject(rejection) => Err(rejection.into()),
        _ if is_draining => Err(Rejection::Draining.into()),
        Admission::Protect(key) => {
            Box::pin(protect(
                &context,
                &route,
                &key,
                &mut upload,
                buffered,
                access,
            ))
            .await
        }
        Admission::Shadow(key) => {
            let upload = Resumed::new(buffered, upload);
            return Box::pin(shadow::forward(
                &mut context,
                route,
                Some(key),
                upload,
                upgrade,
                access,
            ))
            .await;
        }
        // This is a shadow route, because an enforcing route has read the body by now.
        Admission::NeedsBody => {
            return Box::pin(shadow::forward(
                &mut context,
                route,
                None,
                upload,
                upgrade,
                access,
            ))
            .await;
        }
        Admission::Passthrough(reason) => {
            count_ignored_key(&context, &route, reason);
            if reason == PassthroughReason::Undecided {
                config.route_metrics(&route).record(RouteEvent::Undecided);
            }
            let upload = Resumed::new(buffered, upload).boxed_unsync();
            let (response, _) = passthrough::forward(&mut context, upload, upgrade, access).await;
            return response;
        }
    };
    let reply = match result {
        Ok(reply) => reply,
        Err(error) => {
            Box::pin(problem_reply(
                error.report(&context, &route),
                &config,
                parts,
                &mut upload,
                access,
            ))
            .await
        }
    };
    finish(reply, is_enforced, parts, access)
}

/// Counts an unprotected request that has a key header, and warns about the first of each method.
/// Its client expects protection, so the configuration probably lacks a method or route.
fn count_ignored_key(context: &RequestContext, route: &Route, reason: PassthroughReason) {
    let parts = &context.inbound.parts;
    if !context
        .config
        .settings
        .key_headers
        .iter()
        .any(|name| parts.headers.contains_key(name))
    {
        return;
    }
    let cause = match reason {
        PassthroughReason::Method => "no route for its path lists its method; add it to `methods`",
        PassthroughReason::Off if route.template().is_none() => {
            "it matches no route; set `log.path = true` to see its path"
        }
        PassthroughReason::NoKey | PassthroughReason::Undecided => {
            "its route does not read that header; check `key.sources`"
        }
        PassthroughReason::Grpc => "gRPC is not supported",
        PassthroughReason::Off | PassthroughReason::Preflight => return,
    };
    if let Some(method) = context.proxy.metrics.record_ignored_key(&parts.method) {
        tracing::warn!(
            method, route = %route.name,
            "a request with an idempotency key was forwarded unprotected, because {cause} (logged \
             once per method)"
        );
    }
}

/// Records the reply in the access log and returns its response, with `Idempotency-Status` if the
/// rules apply.
fn finish(
    reply: Reply,
    is_enforced: bool,
    parts: &Parts,
    access: &mut AccessLog,
) -> Response<Body> {
    let Reply {
        mut response,
        status,
        outcome,
    } = reply;
    access.outcome = outcome;
    if is_enforced {
        add_idempotency_headers(response.headers_mut(), status, &parts.headers);
        access.set_idempotency_status(status);
    }
    response
}

/// Returns whether the idempotency rules would protect or reject this request. This is called
/// before routing, so the request may be malformed and the result is only an estimate.
fn seems_enforced(config: &ConfigSnapshot, parts: &Parts) -> bool {
    let host_header = parts
        .headers
        .get(header::HOST)
        .and_then(|host| host.to_str().ok());
    let authority = parts
        .uri
        .authority()
        .map(|authority| authority.as_str())
        .or(host_header)
        .unwrap_or_default();
    let target = parts
        .uri
        .path_and_query()
        .map_or("/", |target| target.as_str());
    let head = RequestHead {
        method: &parts.method,
        authority,
        target,
        headers: &parts.headers,
    };
    let Routed {
        route, admission, ..
    } = config.routes.admit(&head, None);
    is_enforced(route, &admission)
}

/// Returns whether the idempotency rules protect or reject a request.
fn is_enforced(route: &Route, admission: &Admission) -> bool {
    route.policy.mode == Mode::Enforce && !matches!(admission, Admission::Passthrough(_))
}

/// Returns the response to `OPTIONS` with `Max-Forwards: 0` (RFC 9110 §7.6.2).
fn final_recipient_reply() -> Reply {
    let mut response = Response::new(body::full(Bytes::new()));
    *response.status_mut() = StatusCode::NO_CONTENT;
    Reply {
        response,
        status: IdempotencyStatus::NotExecuted,
        outcome: RequestOutcome::Passthrough,
    }
}

/// Reads the body, and admits the request again. `route`, `admission` and `body_limit` were derived
/// from the head. Returns the final route and admission, and what has been read. For a protected
/// request, that is the whole body.
async fn admit_with_body(
    context: &RequestContext,
    route: Arc<Route>,
    admission: Admission,
    body_limit: Option<u64>,
    upload: &mut impl Upload,
    access: &mut AccessLog,
) -> (Arc<Route>, Admission, Option<Bytes>) {
    let limit = body_limit.unwrap_or(route.policy.max_request_body);
    let body = if is_enforced(&route, &admission) {
        match operation::read_body(context, limit, upload, access).await {
            Ok(body) => body,
            Err(Rejection::RequestTooLarge { .. }) if body_limit.is_some() => {
                return (route, admission, None);
            }
            Err(rejection) => return (route, Admission::Reject(rejection), None),
        }
    } else if is_grpc(&context.inbound.parts.headers) {
        // A gRPC client may wait for a response before it ends its request.
        return (route, admission, None);
    } else {
        // No route would protect this request, so no limit may reject it.
        match body::peek(
            upload,
            limit,
            context.config.settings.body_timeout,
            &context.proxy.shadow.memory,
        )
        .await
        {
            Ok(body) if upload.is_fully_read() => body,
            Ok(start) => return (route, admission, Some(start)),
            Err(rejection) => return (route, Admission::Reject(rejection), None),
        }
    };
    let (config, inbound, content) = (
        Arc::clone(&context.config),
        Arc::clone(&context.inbound),
        body.clone(),
    );
    let decide = move || {
        let Routed {
            route, admission, ..
        } = config
            .routes
            .admit(&request_head(&inbound), Some(&content[..]));
        (Arc::clone(route), admission)
    };
    // The blocking pool is unavailable during shutdown.
    let decided = blocking::run_for_body(body.len(), decide).await;
    let (route, admission) = decided.unwrap_or((route, Admission::Reject(Rejection::Draining)));
    access.set_route(&route, &context.config, &context.inbound, &admission);
    (route, admission, Some(body))
}
