//! Collects the request details that are stored with a claim.

use std::sync::Arc;

use bytes::Bytes;

use super::fingerprint::request_head;
use crate::{
    idempotency::{
        IdempotencyKey,
        details::{References, RequestDetails},
        reference,
    },
    proxy::{access_log::AccessLog, context::RequestContext},
    routes::Route,
    runtime::blocking,
};

/// The largest body that is parsed on the worker thread. Each source parses the body again.
const MAX_INLINE_BYTES: usize = 64 << 10;

/// Longer methods are omitted, so that the details fit in a record's summary.
const MAX_METHOD_LEN: usize = 64;

pub(super) async fn collect(
    context: &RequestContext,
    route: &Arc<Route>,
    key: &IdempotencyKey,
    body: &Bytes,
    access: &AccessLog,
) -> Arc<RequestDetails> {
    let mut references = if route.policy.reference.is_empty() {
        Vec::new()
    } else {
        let is_large = body.len() > MAX_INLINE_BYTES;
        let (inbound, route, key, body) = (Arc::clone(&context.inbound), Arc::clone(route), key.clone(), body.clone());
        let read = move || reference::collect(&route.policy.reference, &request_head(&inbound), &body, &key);
        if is_large { blocking::run(read).await.unwrap_or_default() } else { read() }
    };
    references.extend(route.policy.keep_path.then(|| reference::kept_path(context.inbound.parts.uri.path())));
    let method = &context.inbound.parts.method;
    Arc::new(RequestDetails {
        method: (method.as_str().len() <= MAX_METHOD_LEN).then(|| method.clone()),
        request_id: access.request_id().map(str::to_owned),
        trace_id: access.trace_id().map(|id| id.0),
        references: References::Plain(references),
    })
}
