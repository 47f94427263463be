//! Reads a protected request and identifies its operation: the record ID and the fingerprint.

mod details;
pub(super) mod fingerprint;

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderValue, Version};
use tokio::time::Instant;

use super::{
    access_log::AccessLog,
    body::{self, Upload},
    context::{InboundHead, RequestContext},
    response,
};
use crate::{
    idempotency::{Caller, ClaimRequest, IdempotencyKey, RecordId, Rejection, policy::BodyFormat},
    routes::Route,
    telemetry::timestamp,
    upstream::HeaderFlags,
};

/// A protected request whose body has been read completely.
pub(super) struct Operation<'a> {
    pub(super) context: &'a RequestContext,
    pub(super) route: &'a Arc<Route>,
    pub(super) key: &'a IdempotencyKey,
    pub(super) claim_request: ClaimRequest,
    pub(super) body: Bytes,
    /// Set if the fingerprint ignores the body. Only a metric uses it.
    pub(super) body_hash: Option<HeaderValue>,
}

impl<'a> Operation<'a> {
    /// Buffers and fingerprints the body. Does not access the store.
    ///
    /// `buffered` is the body, if it was already read to find the key.
    pub(super) async fn read(
        context: &'a RequestContext,
        route: &'a Arc<Route>,
        key: &'a IdempotencyKey,
        caller: &Caller,
        upload: &mut impl Upload,
        buffered: Option<Bytes>,
        access: &mut AccessLog,
    ) -> Result<Self, Rejection> {
        let (policy, settings, proxy) = (&route.policy, &context.config.settings, &context.proxy);
        let id = RecordId::derive(&settings.namespace, caller, key).keyed(&proxy.hash_key);
        access.record_id = Some(id);

        let body = match buffered {
            Some(body) => body,
            None => read_body(context, route, upload, access).await?,
        };

        let claim_request = ClaimRequest {
            id,
            fingerprint: fingerprint::compute(context, &policy.fingerprint, &body).await.keyed(&proxy.hash_key),
            caller: caller.tag_for(key, &policy.scope, &context.inbound.parts.headers).keyed(&proxy.hash_key),
            route: route.name.clone(),
            started_at: timestamp::now(),
            details: Some(details::collect(context, route, key, &body, access).await),
            lease: policy.lease,
            retention: policy.retention,
            window: policy.key.window_for(key),
        };
        let ignores_body = policy.fingerprint.body == BodyFormat::None;
        let body_hash =
            if ignores_body { Box::pin(fingerprint::ignored_body_hash(context, &body)).await } else { None };
        Ok(Self { context, route, key, claim_request, body, body_hash })
    }

    /// Returns whether the client accepts response trailers.
    pub(super) fn wants_trailers(&self) -> bool {
        let InboundHead { parts, validated, .. } = &*self.context.inbound;
        parts.version > Version::HTTP_10
            && validated.header_flags.has_any(HeaderFlags::HOP_BY_HOP)
            && response::wants_trailers(&parts.headers)
    }
}

/// Buffers the request body within the limits of `route`.
pub(super) async fn read_body(
    context: &RequestContext,
    route: &Route,
    upload: &mut impl Upload,
    access: &mut AccessLog,
) -> Result<Bytes, Rejection> {
    let (policy, settings, proxy) = (&route.policy, &context.config.settings, &context.proxy);
    let started = Instant::now();
    let body = body::buffer_request(upload, policy.max_request_body, settings.body_timeout, &proxy.memory).await;
    access.timings.upload = started.elapsed();
    body
}
