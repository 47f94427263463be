//! The entry point for requests. `server` calls [`prepare`] to validate the head, and then
//! [`respond`], which matches a route and acts on the route's [`Admission`]: the decision to
//! protect, shadow, pass through or reject the request.

mod admit;

use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Response, StatusCode, header, request::Parts};
use http_body_util::BodyExt as _;
use hyper::upgrade::OnUpgrade;
use oncegate_core::{
    idempotency::{Admission, Rejection, RequestHead, identity::caller::strip_untrusted_headers},
    routes::Routed,
};

use self::admit::{Admitted, admit, is_enforced};
use super::{
    ConfigSnapshot, Proxy,
    access_log::AccessLog,
    body::{self, Body, Resumed, Upload},
    error::problem_reply,
    passthrough,
    protect::{identify, protect},
    reply::{
        IdempotencyStatus, Reply, add_idempotency_headers, cors::CorsRequest, problem::Problem,
    },
    report,
    request::{
        RequestContext,
        client::ClientConnection,
        is_trusted,
        validate::{self, ProtocolError},
    },
    shadow,
};
use crate::{runtime::shutdown::Phase, telemetry::metrics::RequestOutcome};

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

    let is_draining = context.proxy.shutdown.phase() >= Phase::Draining;
    let Admitted {
        route,
        admission,
        buffered,
    } = admit(&context, &mut upload, is_draining, access).await;
    let config = Arc::clone(&context.config);
    let parts = &context.inbound.parts;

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

    // A method override header or a cancellation can be rejected on any route.
    let is_enforced = is_enforced(&route, &admission) || matches!(admission, Admission::Reject(_));
    let unread_key = report::count_request(&context, &route, &admission);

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
        Admission::Passthrough(_) => {
            let upload = Resumed::new(buffered, upload).boxed_unsync();
            let (response, _) = passthrough::forward(&mut context, upload, upgrade, access).await;
            let Some(header) = unread_key else {
                return response;
            };

            let unread_key = report::UnreadKey {
                evidence: Arc::clone(config.evidence(&route)),
                route,
                header,
            };
            return unread_key.observe(response);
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

    report::count_reply(&config, &route, &reply, access.problem_type());
    finish(reply, is_enforced, parts, access)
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
