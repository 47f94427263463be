//! Streams the rest of a protected response whose body is not stored.
//!
//! The outcome has already been written, and the upstream is read only as fast as the client reads.
//! If the client disconnects, the rest is read and discarded for up to `max_execution`, so that an
//! upstream that is still working is not interrupted. At most `upstream.max_connections` large
//! responses, and as many slow ones, are drained at once on each route. Further ones are aborted.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use http_body::{Body as _, Frame};
use http_body_util::BodyExt;
use oncegate_core::idempotency::{NotStored, RecordId, RouteName};
use tokio::runtime::Handle;

use super::Execution;
use crate::{
    BoxError,
    proxy::{
        ConfigSnapshot, Proxy,
        body::{Body, ResponseBuffer, SEND_BUFFER_BYTES, StreamingMemory},
        limits::ExecutionPermit,
        reply,
    },
    runtime::shutdown::Phase,
    telemetry::metrics,
    upstream::{self, UpstreamBody},
};

/// Counts an execution towards `max_executions` and the running-executions gauge until dropped.
pub(super) type RunningGuard = (Option<ExecutionPermit>, metrics::GaugeGuard);

/// A response body that is forwarded as it arrives, and drained in the background if dropped early.
pub(super) struct StreamingBody {
    /// Bytes that were buffered and have not been sent.
    prefix: Bytes,
    /// `None` once the body has ended or failed.
    rest: Option<UpstreamBody>,
    /// Why the body is not stored. Selects the drain limit.
    reason: NotStored,
    /// Released when the body ends or the client disconnects, so that an abandoned endless stream
    /// does not hold a permit.
    running: Option<RunningGuard>,
    record_id: RecordId,
    route: RouteName,
    proxy: Arc<Proxy>,
    config: Arc<ConfigSnapshot>,
    /// Completes when the shutdown grace period expires.
    grace_expired: Pin<Box<dyn Future<Output = ()> + Send>>,
}

impl StreamingBody {
    /// Estimates the memory that a streaming response holds while its client is not reading.
    /// `reserved` is what it already holds in the memory budget, apart from the frames that it
    /// yields.
    pub(super) fn memory(reserved: usize) -> StreamingMemory {
        /// The data that is read ahead of a stalled client: three upstream read buffers of 64 KiB.
        const READ_AHEAD_BYTES: usize = 192 << 10;
        StreamingMemory {
            reserved,
            buffers: SEND_BUFFER_BYTES + READ_AHEAD_BYTES,
        }
    }

    /// Returns a body that yields what `buffer` has after `offset` bytes, and then the unread part.
    pub(super) fn boxed(
        execution: &Execution,
        mut buffer: ResponseBuffer<UpstreamBody>,
        offset: usize,
        reason: NotStored,
        running: RunningGuard,
    ) -> Body {
        let Execution {
            proxy,
            config,
            route,
            record_id,
            ..
        } = execution;
        let (shutdown, prefix) = (proxy.shutdown.clone(), buffer.take_bytes().slice(offset..));
        let body = Self {
            prefix: buffer.reservation.attach_to(prefix),
            rest: Some(buffer.body),
            reason,
            running: Some(running),
            record_id: *record_id,
            route: route.name.clone(),
            proxy: Arc::clone(proxy),
            config: Arc::clone(config),
            grace_expired: Box::pin(async move { shutdown.reached(Phase::GraceExpired).await }),
        };
        body.boxed_unsync()
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        // Even an empty prefix is taken, because it holds a reservation.
        let prefix = std::mem::take(&mut self.prefix);
        if !prefix.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(prefix))));
        }
        let Some(rest) = &mut self.rest else {
            return Poll::Ready(None);
        };
        match Pin::new(rest).poll_frame(cx) {
            Poll::Pending => self
                .grace_expired
                .as_mut()
                .poll(cx)
                .map(|()| Some(Err("the proxy is shutting down".into()))),
            Poll::Ready(Some(Err(error))) => {
                self.proxy
                    .metrics
                    .upstream_failures
                    .inc(metrics::UpstreamPhase::Body);
                tracing::warn!(
                    record_id = %self.record_id, route = %self.route, %error,
                    "upstream response body was truncated while streaming"
                );
                Poll::Ready(Some(Err(error)))
            }
            Poll::Ready(Some(Ok(mut frame))) => {
                if let Some(trailers) = frame.trailers_mut() {
                    reply::strip_idempotency_headers(trailers);
                }
                Poll::Ready(Some(Ok(frame)))
            }
            Poll::Ready(None) => Poll::Ready(None),
        }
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
        // hyper does not poll a body of known length again after its last byte.
        let has_ended = self
            .rest
            .as_ref()
            .is_none_or(http_body::Body::is_end_stream);
        if has_ended || matches!(polled, Poll::Ready(None | Some(Err(_)))) {
            self.rest = None;
            self.running = None;
        }
        polled
    }
}

impl Drop for StreamingBody {
    fn drop(&mut self) {
        let (Some(mut rest), Ok(runtime)) = (self.rest.take(), Handle::try_current()) else {
            return;
        };
        let upstream::Settings {
            max_connections,
            max_execution,
            ..
        } = *self.config.upstream.settings();
        let Some(permit) =
            self.proxy
                .abandoned
                .try_acquire(&self.route, self.reason, max_connections)
        else {
            return tracing::info!(
                record_id = %self.record_id, route = %self.route,
                "aborted an upstream response after its client disconnected; too many responses \
                 are being drained"
            );
        };
        let proxy = Arc::clone(&self.proxy);
        let tracker = self.proxy.requests.clone();
        runtime.spawn(tracker.track_future(async move {
            let reading = async { while let Some(Ok(_)) = rest.frame().await {} };
            tokio::select! {
                _ = tokio::time::timeout(max_execution, reading) => {}
                () = proxy.shutdown.reached(Phase::GraceExpired) => {}
            }
            drop(permit);
        }));
    }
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
        assert_eq!(
            body.frame().await.unwrap().unwrap().into_data().unwrap(),
            "last"
        );
        assert!(body.frame().await.is_none());
        drop(body);
        assert!(fixture.context.proxy.requests.is_empty());
    }
}
