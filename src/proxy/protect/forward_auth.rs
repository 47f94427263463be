//! Asks the upstream who the caller is (`scope = ["forward-auth"]`), on behalf of `identify`. The
//! lookup sends the client's credentials to `forward_auth.request`, reads the caller's ID from the
//! response, and caches it briefly.

use std::{collections::HashMap, time::Duration};

use http::{HeaderValue, StatusCode, header, request::Parts};
use oncegate_core::{
    idempotency::{
        FieldSource, Message, Rejection,
        identity::{
            caller::{self, UpstreamIdentity},
            digest::Digest,
        },
        policy::ForwardAuth,
    },
    routes::Route,
};
use parking_lot::Mutex;

use super::auth_request::{self, AuthError, AuthResponse};
use crate::{proxy::request::RequestContext, runtime::boot_time::BootTime};

/// The largest response body that is searched for an ID or passed on as a refusal.
const MAX_BODY_BYTES: u64 = 1 << 20;

/// The upstream's answer.
pub(super) enum Lookup {
    /// The caller's ID, or `None` for a request without credentials.
    Accepted(Option<UpstreamIdentity>),
    /// A 401 or 403 response.
    Denied(Box<AuthResponse>),
}

/// Returns the cached ID, or sends `forward_auth.request`. Logs the cause of a failure.
pub(super) async fn look_up(
    context: &RequestContext,
    route: &Route,
    settings: &ForwardAuth,
) -> Result<Lookup, Rejection> {
    let unavailable = |error: AuthError| {
        tracing::warn!(endpoint = %settings.request, %error, "forward_auth.request did not identify the caller");
        Rejection::IdentityUnavailable
    };
    let policy = &route.policy;
    let mut head = auth_request::build(context, policy, &settings.request).map_err(unavailable)?;
    let reads_body = settings.identity.reads_body();
    if reads_body {
        let is_xml = matches!(settings.identity, FieldSource::Xml(_));
        let accept = if is_xml {
            "application/xml, text/xml, */*;q=0.1"
        } else {
            "application/json, */*;q=0.1"
        };
        for (name, value) in [
            (header::ACCEPT, accept),
            (header::ACCEPT_ENCODING, "identity"),
        ] {
            head.headers
                .try_insert(name, HeaderValue::from_static(value))
                .map_err(|error| unavailable(AuthError::failed(error)))?;
        }
    }
    let (cache, cache_key) = (&context.config.identities, cache_key(&head, settings));
    if let Some(identity) = cache.get(&cache_key, settings.cache_ttl) {
        return Ok(Lookup::Accepted(Some(identity)));
    }

    // The lookup counts towards the route's `max_executions`.
    let _permit = context.route_permit(route).map_err(Rejection::Overloaded)?;
    let sent_at = BootTime::now();
    let needs_body =
        move |status: StatusCode| is_denial(status) || (status.is_success() && reads_body);
    let response = auth_request::send(context, &route.name, head, MAX_BODY_BYTES, needs_body)
        .await
        .map_err(unavailable)?;
    if is_denial(response.head.status) {
        return Ok(Lookup::Denied(Box::new(response)));
    }
    let identity = read_identity(&response, settings).map_err(unavailable)?;
    // An ID that was obtained without credentials, such as "guest", does not distinguish callers.
    if caller::credential_headers(policy, &context.inbound.parts.headers).is_empty() {
        return Ok(Lookup::Accepted(None));
    }
    cache.insert(cache_key, identity, sent_at);
    Ok(Lookup::Accepted(Some(identity)))
}

fn is_denial(status: StatusCode) -> bool {
    status == StatusCode::UNAUTHORIZED || status == StatusCode::FORBIDDEN
}

fn read_identity(
    response: &AuthResponse,
    settings: &ForwardAuth,
) -> Result<UpstreamIdentity, AuthError> {
    let (status, source) = (response.head.status, &settings.identity);
    if !status.is_success() {
        return Err(AuthError::failed(format!(
            "expected status 2xx, 401 or 403, but got {}",
            status.as_u16()
        )));
    }
    match source.extract(&Message {
        headers: &response.head.headers,
        query: "",
        body: &response.body,
    }) {
        Ok(Some(id)) if !id.trim().is_empty() => Ok(UpstreamIdentity::new(&id)),
        Ok(_) => Err(AuthError::failed(format!(
            "{source} is missing, null or empty in the response"
        ))),
        Err(error) => Err(AuthError::failed(format!(
            "cannot read {source} from the response: {error}"
        ))),
    }
}

/// Hashes everything that is sent to the upstream, since any part of it may affect the answer.
fn cache_key(head: &Parts, settings: &ForwardAuth) -> [u8; 32] {
    let mut digest = Digest::new("oncegate/forward-auth-cache/v1");
    digest.part(settings.identity.to_string().as_bytes());
    digest
        .part(head.method.as_str().as_bytes())
        .part(head.uri.to_string().as_bytes());
    for (name, value) in &head.headers {
        digest.part(name.as_str().as_bytes()).part(value.as_bytes());
    }
    digest.finish()
}

const MAX_ENTRIES: usize = 10_000;

/// Maps the hash of a lookup request to the caller's ID and the time at which the request was sent.
/// The ID is a hash too, so the cache holds no credentials.
#[derive(Debug, Default)]
pub(crate) struct IdentityCache(Mutex<HashMap<[u8; 32], (UpstreamIdentity, BootTime)>>);

impl IdentityCache {
    fn get(&self, request: &[u8; 32], ttl: Duration) -> Option<UpstreamIdentity> {
        let entries = self.0.lock();
        entries
            .get(request)
            .filter(|(_, sent_at)| sent_at.elapsed() < ttl)
            .map(|(identity, _)| *identity)
    }

    fn insert(&self, request: [u8; 32], identity: UpstreamIdentity, sent_at: BootTime) {
        let mut entries = self.0.lock();
        // Entries are valid for seconds, so clearing costs at most one early lookup per active
        // caller.
        if entries.len() >= MAX_ENTRIES {
            entries.clear();
        }
        entries.insert(request, (identity, sent_at));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_is_bounded() {
        let (cache, identity) = (IdentityCache::default(), UpstreamIdentity::new("alice"));
        for number in 0..=2 * MAX_ENTRIES as u64 {
            let mut request = [0; 32];
            request[..8].copy_from_slice(&number.to_be_bytes());
            cache.insert(request, identity, BootTime::now());
            assert_eq!(cache.get(&request, Duration::MAX), Some(identity));
            assert!(cache.0.lock().len() <= MAX_ENTRIES);
        }
    }
}
