//! Aborts server-sent events when the listener closes.
//!
//! Such a response never ends by itself, so it would keep an instance that accepts nothing alive
//! for all of `server.shutdown_grace`. Its client reconnects (HTML Standard §9.2.3).

use http::{Response, header};
use http_body_util::BodyExt;
use oncegate_core::idempotency::message::request::without_parameters;
use tokio_util::task::AbortOnDropHandle;

use crate::{
    proxy::{body::Body, request::RequestContext},
    runtime::shutdown::Phase,
};

/// Aborts `response` when the listener closes, if it is an event stream that has not ended by then.
pub(super) fn abort_on_drain(response: &mut Response<Body>, context: &RequestContext) {
    if !is_event_stream(response) {
        return;
    }

    // This needs a task, because hyper does not poll the body while the client reads nothing.
    let shutdown = context.proxy.shutdown.clone();
    let abort = context.client.response_aborter();
    let task = AbortOnDropHandle::new(tokio::spawn(async move {
        shutdown.reached(Phase::Draining).await;
        abort();
    }));

    // The body owns the task, so that no later response on the connection is aborted.
    let body = std::mem::take(response.body_mut()).map_err(move |error| {
        let _owned = &task;
        error
    });
    *response.body_mut() = body.boxed_unsync();
}

fn is_event_stream(response: &Response<Body>) -> bool {
    let content_type = response.headers().get(header::CONTENT_TYPE);
    content_type
        .map(|value| without_parameters(value.as_bytes()))
        .is_some_and(|name| name.eq_ignore_ascii_case(b"text/event-stream"))
}
