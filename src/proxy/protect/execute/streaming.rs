//! Streams the rest of a protected response whose body is not stored.
//!
//! A body is not stored if it is *large* (`NotStored::TooLarge`: over `max_response_body` or the
//! memory budget), or *slow* (`NotStored::Streamed`: still arriving when its outcome was stored).
//! The outcome has already been written, and the upstream is read only as fast as the client reads.
//!
//! If the client disconnects, the response is *abandoned*. [`drain`] then reads and discards the
//! rest for up to `max_execution`, so that an upstream that is still working is not interrupted.
//! Each route reads at most `upstream.max_connections` abandoned large responses at once, and as
//! many slow ones. Further ones are aborted.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http_body::{Body as _, Frame};
use http_body_util::BodyExt;
use oncegate_core::idempotency::{NotStored, RecordId, RouteName};
use tokio::runtime::Handle;

use super::{Execution, RunningGuard};
use crate::{
    BoxError,
    proxy::{
        ConfigSnapshot, Proxy,
        body::{Body, ResponseBuffer, SEND_BUFFER_BYTES, StreamingMemory},
        limits::RoutePermit,
        reply,
    },
    runtime::shutdown::Phase,
    telemetry::metrics,
    upstream::UpstreamBody,
};

/// An estimate of how much is read from the upstream after the client has stopped reading: three
/// read buffers.
const READ_AHEAD_BYTES: usize = 3 * 64 * 1024;

/// A response body that is forwarded as it arrives, and drained in the background if dropped early.
pub(super) struct StreamingBody {
    /// The bytes that were read before streaming began, and that the client has not received. They
    /// hold their buffer's share of the memory budget until they are dropped.
    prefix: Bytes,
    /// The part that has not been read. It is `None` once the body has ended or failed.
    rest: Option<UpstreamBody>,
    /// Why the body is not stored. It selects the limit on abandoned responses.
    reason: NotStored,
    /// Counts the execution towards `max_executions`. It is dropped when the body ends or the
    /// client disconnects, so that draining an endless stream does not count.
    running: Option<RunningGuard>,
    record_id: RecordId,
    route: RouteName,
    proxy: Arc<Proxy>,
    config: Arc<ConfigSnapshot>,
    /// Completes when the shutdown grace period expires.
    grace_expired: Pin<Box<dyn Future<Output = ()> + Send>>,
}

impl StreamingBody {
    /// Returns the response extension that tells `server` how much memory a streaming response
    /// holds while its client is not reading.
    ///
    /// `reserved` is the number of bytes that the response has reserved in the memory budget. It
    /// excludes bytes that carry their own reservation, so it is 0 for a `StreamingBody`.
    pub(super) fn memory(reserved: usize) -> StreamingMemory {
        StreamingMemory {
            reserved,
            buffers: SEND_BUFFER_BYTES + READ_AHEAD_BYTES,
        }
    }

    /// Returns a body that yields the bytes in `buffer`, and then the rest from the upstream. It
    /// skips the first `sent_bytes`, which have already been passed to the client.
    pub(super) fn boxed(
        execution: &Execution,
        mut buffer: ResponseBuffer<UpstreamBody>,
        sent_bytes: usize,
        reason: NotStored,
        running: RunningGuard,
    ) -> Body {
        let shutdown = execution.proxy.shutdown.clone();
        let unsent = buffer.take_bytes().slice(sent_bytes..);

        let body = Self {
            prefix: buffer.reservation.attach_to(unsent),
            rest: Some(buffer.body),
            reason,
            running: Some(running),
            record_id: execution.record_id,
            route: execution.route.name.clone(),
            proxy: Arc::clone(&execution.proxy),
            config: Arc::clone(&execution.config),
            grace_expired: Box::pin(async move { shutdown.reached(Phase::GraceExpired).await }),
        };
        body.boxed_unsync()
    }

    /// Yields `prefix`, and then the frames of `rest`. Fails if it is waiting for the upstream when
    /// the shutdown grace period expires.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        // Even an empty prefix is taken, because dropping it returns the buffer's share of the
        // memory budget.
        let prefix = std::mem::take(&mut self.prefix);
        if !prefix.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(prefix))));
        }

        let Some(rest) = &mut self.rest else {
            return Poll::Ready(None);
        };

        match Pin::new(rest).poll_frame(cx) {
            Poll::Ready(Some(Ok(mut frame))) => {
                if let Some(trailers) = frame.trailers_mut() {
                    reply::strip_idempotency_headers(trailers);
                }
                Poll::Ready(Some(Ok(frame)))
            }
            Poll::Ready(Some(Err(error))) => {
                self.report_truncation(&error);
                Poll::Ready(Some(Err(error)))
            }
            Poll::Ready(None) => Poll::Ready(None),
            Poll::Pending => match self.grace_expired.as_mut().poll(cx) {
                Poll::Ready(()) => Poll::Ready(Some(Err("the proxy is shutting down".into()))),
                Poll::Pending => Poll::Pending,
            },
        }
    }

    fn report_truncation(&self, error: &BoxError) {
        let phase = metrics::UpstreamPhase::Body;
        self.proxy.metrics.upstream_failures.inc(phase);

        tracing::warn!(
            record_id = %self.record_id, route = %self.route, %error,
            "upstream response body was truncated while streaming"
        );
    }
}

impl http_body::Body for StreamingBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let polled = self.poll_next(cx);

        let is_end_or_error = matches!(polled, Poll::Ready(None | Some(Err(_))));
        // hyper does not poll a body of known length again after its last byte. Without this check,
        // `drop` would treat such a body as abandoned.
        let has_no_more_data = self.rest.as_ref().is_none_or(UpstreamBody::is_end_stream);
        if is_end_or_error || has_no_more_data {
            self.rest = None;
            self.running = None;
        }

        polled
    }
}

impl Drop for StreamingBody {
    fn drop(&mut self) {
        let Some(rest) = self.rest.take() else {
            return;
        };

        // Without a runtime, nothing can read the rest, so it is dropped.
        let Ok(runtime) = Handle::try_current() else {
            return;
        };

        let settings = self.config.upstream.settings();
        let abandoned = &self.proxy.abandoned;
        let permit = abandoned.try_acquire(&self.route, self.reason, settings.max_connections);
        let Some(permit) = permit else {
            tracing::info!(
                record_id = %self.record_id, route = %self.route,
                "aborted an upstream response after its client disconnected; too many responses \
                 are being drained"
            );
            return;
        };

        let task = drain(
            rest,
            settings.max_execution,
            Arc::clone(&self.proxy),
            permit,
        );
        runtime.spawn(self.proxy.requests.track_future(task));
    }
}

/// Reads and discards `body` for up to `max_time`, or until the shutdown grace period expires.
async fn drain(mut body: UpstreamBody, max_time: Duration, proxy: Arc<Proxy>, permit: RoutePermit) {
    let reading = async { while let Some(Ok(_)) = body.frame().await {} };

    tokio::select! {
        _ = tokio::time::timeout(max_time, reading) => {}
        () = proxy.shutdown.reached(Phase::GraceExpired) => {}
    }
    drop(permit);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proxy::samples::{Fixture, head};

    #[tokio::test]
    async fn ended_body_yields_no_more_frames_and_is_not_drained() {
        let fixture = Fixture::new(head()).await;
        let mut body = StreamingBody {
            prefix: Bytes::from_static(b"last"),
            rest: None,
            reason: NotStored::Streamed,
            running: None,
            record_id: RecordId([1; 32]),
            route: fixture.route().name.clone(),
            proxy: Arc::clone(&fixture.context.proxy),
            config: Arc::clone(&fixture.context.config),
            grace_expired: Box::pin(std::future::pending()),
        };

        let frame = body.frame().await.unwrap().unwrap();
        assert_eq!(frame.into_data().unwrap(), "last");
        assert!(body.frame().await.is_none());

        drop(body);
        assert!(fixture.context.proxy.requests.is_empty());
    }
}
