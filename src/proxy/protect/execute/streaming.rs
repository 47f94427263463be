//! Forwards a response body that is not stored, because it was too large or too slow to buffer.
//!
//! The execution has already tried to store its outcome without the body, so nothing here affects
//! the record. The client first gets what had been buffered. The rest is read from the upstream
//! only as fast as the client reads.
//!
//! If the client disconnects, the response is abandoned. A background task then *drains* it: it
//! reads and discards the rest, so that an upstream that is still working is not interrupted.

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
        access_log::CallLog,
        body::{Body, ResponseBuffer, SEND_BUFFER_BYTES, StreamingMemory},
        limits::RoutePermit,
        reply,
    },
    runtime::shutdown::Phase,
    telemetry::{log::with_sources, metrics},
    upstream::UpstreamBody,
};

/// An estimate of how much is read from the upstream after the client has stopped reading: three of
/// hyper's read buffers, which `upstream` keeps from growing beyond 64 KiB.
const READ_AHEAD_BYTES: usize = 3 * 64 * 1024;

/// The buffers towards the client and from the upstream, which the memory budget does not count.
const BUFFER_BYTES: usize = SEND_BUFFER_BYTES + READ_AHEAD_BYTES;

type PolledFrame = Poll<Option<Result<Frame<Bytes>, BoxError>>>;

pub(super) struct StreamingBody {
    /// The start of the body, which was read but not sent. The first poll takes it.
    buffered: Bytes,
    /// The rest of the body, until the upstream has ended it or it has failed.
    unread: Option<UpstreamBody>,
    running: Option<RunningGuard>,
    /// `TooLarge`, or `Streamed` for a body that was too slow. It selects the limit on draining.
    why_not_stored: NotStored,
    record_id: RecordId,
    route: RouteName,
    log: CallLog,
    proxy: Arc<Proxy>,
    config: Arc<ConfigSnapshot>,
    grace_expired: Pin<Box<dyn Future<Output = ()> + Send>>,
}

impl StreamingBody {
    /// Continues the response that was being read into `buffer`.
    ///
    /// If the recording of a slow response was given up, the client already has the first
    /// `sent_bytes` of `buffer`, so they are skipped.
    pub(super) fn boxed(
        execution: &Execution,
        mut buffer: ResponseBuffer<UpstreamBody>,
        sent_bytes: usize,
        why_not_stored: NotStored,
        running: RunningGuard,
    ) -> Body {
        let shutdown = execution.proxy.shutdown.clone();

        let unsent = buffer.take_bytes().slice(sent_bytes..);
        let buffered = buffer.reservation.attach_to(unsent);

        let body = Self {
            buffered,
            unread: Some(buffer.body),
            running: Some(running),
            why_not_stored,
            record_id: execution.record_id,
            route: execution.route.name.clone(),
            log: execution.telemetry.log.clone(),
            proxy: Arc::clone(&execution.proxy),
            config: Arc::clone(&execution.config),
            grace_expired: Box::pin(async move { shutdown.reached(Phase::GraceExpired).await }),
        };
        body.boxed_unsync()
    }

    fn poll_buffered_or_unread(&mut self, cx: &mut Context<'_>) -> PolledFrame {
        // The bytes are taken even if they are empty, so that their reservation is dropped.
        let buffered = std::mem::take(&mut self.buffered);
        if buffered.is_empty() {
            self.poll_unread(cx)
        } else {
            Poll::Ready(Some(Ok(Frame::data(buffered))))
        }
    }

    /// Yields the upstream's next frame. Fails if there is none yet and the shutdown grace period
    /// has expired.
    fn poll_unread(&mut self, cx: &mut Context<'_>) -> PolledFrame {
        let Some(unread) = &mut self.unread else {
            return Poll::Ready(None);
        };

        match Pin::new(unread).poll_frame(cx) {
            Poll::Ready(Some(Ok(mut frame))) => {
                // Only oncegate may set its idempotency headers, even as trailers.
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

        self.log.warn(
            "upstream response body was truncated while streaming",
            &with_sources(&**error),
        );
    }

    /// Leaves nothing to drain, and frees the `max_executions` permit.
    fn end_execution(&mut self) {
        self.unread = None;
        self.running = None;
    }
}

impl http_body::Body for StreamingBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> PolledFrame {
        let polled = self.poll_buffered_or_unread(cx);

        // hyper does not poll a body of known length again after its last byte, so the end must be
        // noticed together with that byte.
        let is_all_read = self.unread.as_ref().is_none_or(UpstreamBody::is_end_stream);
        let is_end_or_error = matches!(polled, Poll::Ready(None | Some(Err(_))));
        if is_all_read || is_end_or_error {
            self.end_execution();
        }

        polled
    }
}

impl Drop for StreamingBody {
    /// Starts draining if the client has disconnected before the end of the body.
    fn drop(&mut self) {
        let Some(unread) = self.unread.take() else {
            return;
        };

        // Without a runtime, nothing can read the rest, so it is dropped.
        let Ok(runtime) = Handle::try_current() else {
            return;
        };

        // The body may be endless, so draining must not keep the `max_executions` permit in
        // `self.running`. It takes a permit for abandoned responses instead. Each route has
        // `max_connections` of those for large responses, and as many for slow ones.
        let settings = self.config.upstream.settings();
        let limit = settings.max_connections;
        let limiter = &self.proxy.abandoned;
        let Some(drain_permit) = limiter.try_acquire(&self.route, self.why_not_stored, limit)
        else {
            tracing::info!(
                record_id = %self.record_id, route = %self.route,
                "aborted an upstream response after its client disconnected; too many responses \
                 are being drained"
            );
            return;
        };

        let task = drain(
            unread,
            settings.max_execution,
            Arc::clone(&self.proxy),
            drain_permit,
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

/// Estimates the memory that a streamed response holds while its client is not reading.
/// `reserved` is the size to which its recording can grow.
pub(super) fn stream_memory(reserved: usize) -> StreamingMemory {
    StreamingMemory {
        reserved,
        buffers: BUFFER_BYTES,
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
            buffered: Bytes::from_static(b"last"),
            unread: None,
            why_not_stored: NotStored::Streamed,
            running: None,
            record_id: RecordId([1; 32]),
            route: fixture.route().name.clone(),
            log: CallLog::default(),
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
