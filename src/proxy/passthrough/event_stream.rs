//! Aborts server-sent events when the listener closes.
//!
//! Such a response never ends by itself, so it would keep an instance that accepts nothing alive
//! for all of `server.shutdown_grace`. Its client reconnects (HTML Standard §9.2.3).

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures_util::{
    FutureExt,
    future::{BoxFuture, Fuse},
};
use http::{Response, header};
use http_body::{Frame, SizeHint};
use http_body_util::BodyExt;

use crate::{
    BoxError,
    proxy::body::Body,
    runtime::shutdown::{Phase, Shutdown},
};

/// Makes the body of `response` fail when the listener closes, if it is an event stream.
pub(super) fn abort_on_drain(response: &mut Response<Body>, shutdown: &Shutdown) {
    if !is_event_stream(response) {
        return;
    }

    let shutdown = shutdown.clone();
    let draining = async move { shutdown.reached(Phase::Draining).await };
    let stream = EventStream {
        body: std::mem::take(response.body_mut()),
        draining: draining.boxed().fuse(),
    };
    *response.body_mut() = stream.boxed_unsync();
}

fn is_event_stream(response: &Response<Body>) -> bool {
    let content_type = response.headers().get(header::CONTENT_TYPE);
    content_type
        .and_then(|value| value.as_bytes().split(|&byte| byte == b';').next())
        .is_some_and(|name| name.trim_ascii().eq_ignore_ascii_case(b"text/event-stream"))
}

struct EventStream {
    body: Body,
    draining: Fuse<BoxFuture<'static, ()>>,
}

impl http_body::Body for EventStream {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match self.draining.poll_unpin(cx) {
            Poll::Ready(()) => Poll::Ready(Some(Err("the proxy is shutting down".into()))),
            Poll::Pending => Pin::new(&mut self.body).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
