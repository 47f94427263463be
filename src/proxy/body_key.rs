//! Admits a request whose idempotency key depends on its body.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    access_log::AccessLog,
    body::Upload,
    context::RequestContext,
    operation::{
        self,
        fingerprint::{MAX_INLINE_BYTES, request_head},
    },
};
use crate::{
    idempotency::{Admission, Rejection},
    routes::Route,
    runtime::blocking,
};

/// Buffers the body within the limits of `route`, and admits the request again. Returns the final route, the admission
/// and the body, which is `None` if reading it failed.
pub(super) async fn admit(
    context: &RequestContext,
    route: Arc<Route>,
    upload: &mut impl Upload,
    access: &mut AccessLog,
) -> (Arc<Route>, Admission, Option<Bytes>) {
    let body = match operation::read_body(context, &route, upload, access).await {
        Ok(body) => body,
        Err(rejection) => return (route, Admission::Reject(rejection), None),
    };
    let (config, inbound, content) = (Arc::clone(&context.config), Arc::clone(&context.inbound), body.clone());
    let decide = move || {
        let (route, admission) = config.routes.admit(&request_head(&inbound), Some(&content[..]));
        (Arc::clone(route), admission)
    };
    // Parsing a large body would delay the worker's other requests. The blocking pool is unavailable during shutdown.
    let decided = if body.len() > MAX_INLINE_BYTES { blocking::run(decide).await.ok() } else { Some(decide()) };
    let (route, admission) = decided.unwrap_or((route, Admission::Reject(Rejection::Draining)));
    access.set_route(&route, &context.config, &context.inbound, &admission);
    (route, admission, Some(body))
}
