//! Computes the fingerprint of a buffered request.
//!
//! Large bodies are hashed on the blocking thread pool. Hashing takes milliseconds per MiB, which would delay the
//! worker's other requests and lease renewals.

use std::sync::Arc;

use bytes::Bytes;

use crate::{
    idempotency::{Fingerprint, RequestHead},
    proxy::context::{InboundHead, RequestContext},
    routes::Route,
    runtime::blocking,
};

/// The largest body that is hashed on the worker thread.
pub(crate) const MAX_INLINE_BYTES: usize = 1 << 20;

/// Returns the request's fingerprint under the route's rules.
pub(crate) async fn compute(context: &RequestContext, route: &Arc<Route>, body: &Bytes) -> Fingerprint {
    if body.len() > MAX_INLINE_BYTES {
        let (inbound, route, body) = (Arc::clone(&context.inbound), Arc::clone(route), body.clone());
        let task =
            blocking::run(move || Fingerprint::compute(&route.policy.fingerprint, &request_head(&inbound), &body));
        // The blocking pool is unavailable during runtime shutdown. Fall back to hashing inline.
        if let Ok(fingerprint) = task.await {
            return fingerprint;
        }
    }
    Fingerprint::compute(&route.policy.fingerprint, &request_head(&context.inbound), body)
}

/// Returns the parts of the request head that are fingerprinted. The path and query are not normalized.
pub(crate) fn request_head(InboundHead { parts, validated, .. }: &InboundHead) -> RequestHead<'_> {
    let target = parts.uri.path_and_query().map_or("/", |target| target.as_str());
    RequestHead { method: &parts.method, authority: &validated.authority, target, headers: &parts.headers }
}
