//! Computes the fingerprint of a buffered request.
//!
//! Large bodies are hashed on the blocking thread pool. Hashing takes milliseconds per MiB, which would delay the
//! worker's other requests and lease renewals.

use std::sync::Arc;

use bytes::Bytes;
use http::HeaderValue;

use crate::{
    idempotency::{
        Fingerprint, RequestHead,
        policy::{BodyFormat, FingerprintRules},
    },
    proxy::context::{InboundHead, RequestContext},
    runtime::blocking,
};

/// The largest body that is hashed on the worker thread.
pub(crate) const MAX_INLINE_BYTES: usize = 1 << 20;

/// Returns a short hash of the request that includes its body, for a route whose fingerprint does not.
pub(super) async fn ignored_body_hash(context: &RequestContext, body: &Bytes) -> Option<HeaderValue> {
    let rules = FingerprintRules { body: BodyFormat::Auto, ignore: Vec::new(), headers: Vec::new() };
    let hash = compute(context, &rules, body).await.keyed(&context.proxy.hash_key);
    hex::encode(&hash.0[..4]).parse().ok()
}

/// Returns the request's fingerprint under `rules`.
pub(super) async fn compute(context: &RequestContext, rules: &FingerprintRules, body: &Bytes) -> Fingerprint {
    if body.len() > MAX_INLINE_BYTES {
        let (inbound, rules, body) = (Arc::clone(&context.inbound), rules.clone(), body.clone());
        let task = blocking::run(move || Fingerprint::compute(&rules, &request_head(&inbound), &body));
        // The blocking pool is unavailable during runtime shutdown. Fall back to hashing inline.
        if let Ok(fingerprint) = task.await {
            return fingerprint;
        }
    }
    Fingerprint::compute(rules, &request_head(&context.inbound), body)
}

/// Returns the parts of the request head that are fingerprinted. The path and query are not normalized.
pub(crate) fn request_head(InboundHead { parts, validated, .. }: &InboundHead) -> RequestHead<'_> {
    let target = parts.uri.path_and_query().map_or("/", |target| target.as_str());
    RequestHead { method: &parts.method, authority: &validated.authority, target, headers: &parts.headers }
}
