//! The entry point for requests: validates the head, matches a route, and selects the protected, shadow or passthrough
//! path.

use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Response, StatusCode, header, request::Parts};
use http_body_util::BodyExt as _;

use super::{
    ConfigSnapshot, Proxy,
    access_log::AccessLog,
    body::{self, Body},
    client::{ClientConnection, Upload},
    context::{InboundHead, RequestContext, is_trusted},
    error::Problem,
    passthrough,
    protect::protect,
    reject::{reject, respond_early},
    response::{IdempotencyStatus, with_idempotency_status},
    shadow,
    validate::{self, ProtocolError},
};
use crate::{
    idempotency::{
        Admission, Rejection, fingerprint::overriding_methods, rejection::InvalidRequest,
        scope::strip_untrusted_headers,
    },
    runtime::{boxed::boxed, shutdown::Phase},
    telemetry::{metrics::Outcome, timestamp},
    upstream::HeaderFlags,
};

/// A request after HTTP validation.
pub(crate) enum Prepared<U> {
    Valid(Box<(RequestContext, U, Option<passthrough::Upgrade>)>),
    Invalid(Arc<ConfigSnapshot>, Box<(Parts, U, ProtocolError)>),
}

/// Takes a configuration snapshot and validates the request head. This is separate from [`respond`] to keep the large
/// `Request` value out of the request future.
pub(crate) fn prepare<U: Upload>(
    proxy: Arc<Proxy>,
    client: Arc<dyn ClientConnection>,
    mut request: Request<U>,
) -> Prepared<U> {
    let config = proxy.config.load_full();
    let header_flags = HeaderFlags::scan(request.headers());
    let upgrade = if header_flags.has_any(HeaderFlags::UPGRADE) {
        passthrough::Upgrade::from_request(&mut request)
    } else {
        None
    };
    let (mut parts, upload) = request.into_parts();
    // Remove spoofed `trusted-header:` values first, on every route, because the upstream may trust them too.
    if let Some(filtered) =
        strip_untrusted_headers(&parts.headers, &config.settings.trusted_headers, is_trusted(&config, client.peer()))
    {
        parts.headers = filtered;
    }
    match validate::validate_head(&parts, header_flags, proxy.pseudonym.as_str()) {
        Ok(validated) => {
            Prepared::Valid(Box::new((RequestContext::new(proxy, config, client, parts, validated), upload, upgrade)))
        }
        Err(error) => Prepared::Invalid(config, Box::new((parts, upload, error))),
    }
}

/// Routes the request and returns its response. Every error becomes a problem response.
pub(crate) async fn respond(prepared: Prepared<impl Upload>, access: &mut AccessLog) -> Response<Body> {
    let (mut context, mut upload, upgrade) = match prepared {
        Prepared::Valid(valid) => *valid,
        Prepared::Invalid(config, invalid) => {
            let (parts, mut upload, error) = *invalid;
            let status = is_keyed(&config, &parts).then_some(IdempotencyStatus::NotExecuted);
            return respond_early(
                &config,
                access,
                &parts,
                &mut upload,
                Problem::protocol_error(error),
                Outcome::Invalid,
                status,
            )
            .await;
        }
    };
    if context.inbound.validated.is_final_recipient {
        access.outcome = Outcome::Passthrough;
        let (parts, response) = (&context.inbound.parts, final_recipient_response());
        let is_keyed = is_keyed(&context.config, parts);
        return if is_keyed {
            with_idempotency_status(parts, access, response, IdempotencyStatus::NotExecuted)
        } else {
            response
        };
    }

    let config = Arc::clone(&context.config);
    let InboundHead { parts, validated, .. } = &*context.inbound;
    let (route, admission) = config.routes.admit(&parts.method, &validated.authority, parts.uri.path(), &parts.headers);
    let route = Arc::clone(route);
    access.set_route(&route, &config, &context.inbound);
    let policy = &route.policy;
    if matches!(admission, Admission::Protect(_) | Admission::Reject(_)) {
        access.start_span(&route, &config, parts, context.client.is_encrypted());
    }
    match admission {
        Admission::Reject(rejection) => reject(&context, &route, access, &mut upload, &rejection).await,
        _ if overrides_to_required_route(&context) => {
            let rejection = Rejection::RequestInvalid(InvalidRequest::MethodOverride);
            reject(&context, &route, access, &mut upload, &rejection).await
        }
        Admission::Bypass(_) | Admission::Shadow(_) if context.proxy.shutdown.phase() >= Phase::Draining => {
            let problem = Problem::rejection(&Rejection::Draining, policy, timestamp::now());
            respond_early(&config, access, parts, &mut upload, problem, Outcome::Draining, None).await
        }
        Admission::Bypass(reason) => {
            shadow::count_unkeyed(&context, &route, reason);
            passthrough::forward(&mut context, upload.boxed_unsync(), upgrade, access).await.0
        }
        Admission::Shadow(key) => boxed(|| shadow::forward(&mut context, route, key, upload, upgrade, access)).await,
        Admission::Protect(_) if context.proxy.shutdown.phase() >= Phase::Draining => {
            reject(&context, &route, access, &mut upload, &Rejection::Draining).await
        }
        // Boxed to keep the passthrough future small.
        Admission::Protect(key) => boxed(|| protect(&context, &route, &key, &mut upload, access)).await,
    }
}

/// Returns whether the request would have been protected, for responses sent before routing. The head may be invalid,
/// so this is a best effort.
fn is_keyed(config: &ConfigSnapshot, parts: &Parts) -> bool {
    let host_header = parts.headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let authority = parts.uri.authority().map(|authority| authority.as_str()).or(host_header).unwrap_or_default();
    let (_, admission) = config.routes.admit(&parts.method, authority, parts.uri.path(), &parts.headers);
    matches!(admission, Admission::Protect(_) | Admission::Reject(_))
}

/// Returns the response to `OPTIONS` with `Max-Forwards: 0` (RFC 9110 §7.6.2).
fn final_recipient_response() -> Response<Body> {
    let mut response = Response::new(body::full(Bytes::new()));
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

/// Returns whether a method override header selects another route that requires a key, which would evade that
/// requirement.
fn overrides_to_required_route(context: &RequestContext) -> bool {
    let (InboundHead { parts, validated, .. }, routes) = (&*context.inbound, &context.config.routes);
    validated.header_flags.has_any(HeaderFlags::METHOD_OVERRIDE)
        && overriding_methods(&parts.headers).any(|overridden| {
            routes.override_bypasses_key(&parts.method, &validated.authority, parts.uri.path(), &overridden)
        })
}
