//! Resets HTTP/2 streams whose client has stopped reading the response.
//!
//! A client that keeps its flow-control window closed would otherwise hold the response's memory
//! for the life of the connection. hyper polls a body only when the previous chunk can be sent, so
//! the time between polls measures the stall. A stall of the whole socket is handled in `timeouts`.
//!
//! [`StreamExecutor`] runs each stream's task under the timeout, and [`track_progress`] wraps the
//! response body to time its polls. They share a task-local [`StreamProgress`]. The wrapper also
//! drops trailers that the client did not ask for, because hyper does that only on HTTP/1.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use http_body_util::BodyExt;
use hyper::rt::Executor;
use tokio::{
    task::AbortHandle,
    time::{Instant, Sleep},
};

use super::timeouts::Activity;
use crate::{BoxError, proxy::body::Body, runtime::atomic_instant::AtomicInstant};

/// Bodies are split into chunks of one HTTP/2 frame, so that a slow reader still shows regular
/// progress.
const CHUNK_BYTES: usize = 16 << 10;

/// A frame of at most this size nearly always fits the flow-control window, so it is passed on
/// whole.
const MAX_UNSPLIT_BYTES: usize = 1 << 10;

tokio::task_local! {
    /// The progress of the stream that the current task serves.
    static PROGRESS: Arc<StreamProgress>;
}

/// Tracks how long a stream has been waiting for the client to accept a chunk.
///
/// The `backlog` module also uses it, to choose and reset a stream when the memory budget must free
/// an unread response.
#[derive(Debug, Default)]
pub(super) struct StreamProgress {
    /// Whether hyper has taken a chunk and not yet asked for the next one.
    is_waiting: AtomicBool,
    last_chunk: AtomicInstant,
    task: OnceLock<AbortHandle>,
}

impl StreamProgress {
    /// Returns the stream that the current task serves, or `None` on HTTP/1.
    pub(super) fn current() -> Option<Arc<Self>> {
        PROGRESS.try_with(Arc::clone).ok()
    }

    /// Returns when hyper took the latest chunk.
    pub(super) fn last_chunk(&self) -> Instant {
        self.last_chunk.last()
    }

    /// Aborts the stream's task, which resets the stream unless its last chunk is already queued.
    pub(super) fn reset(&self) {
        if let Some(task) = self.task.get() {
            task.abort();
        }
    }

    /// Returns whether the stream's task has ended.
    pub(super) fn is_finished(&self) -> bool {
        self.task.get().is_none_or(AbortHandle::is_finished)
    }

    fn chunk_consumed(&self) {
        self.is_waiting.store(false, Relaxed);
    }

    fn chunk_offered(&self) {
        self.last_chunk.touch();
        self.is_waiting.store(true, Relaxed);
    }

    fn deadline(&self, timeout: Duration) -> Option<Instant> {
        self.is_waiting
            .load(Relaxed)
            .then(|| self.last_chunk.last() + timeout)
    }
}

/// A hyper executor that spawns each HTTP/2 stream with a stall timeout.
#[derive(Clone, Debug)]
pub(super) struct StreamExecutor {
    pub(super) timeout: Duration,
    pub(super) activity: Arc<Activity>,
}

impl<F> Executor<F> for StreamExecutor
where
    F: Future<Output = ()> + Send + 'static,
{
    fn execute(&self, stream: F) {
        let progress = Arc::<StreamProgress>::default();
        let timed = self
            .clone()
            .limit_stalls(Box::pin(stream), Arc::clone(&progress));
        let task = tokio::spawn(PROGRESS.scope(Arc::clone(&progress), timed));
        progress.task.get_or_init(|| task.abort_handle());
    }
}

impl StreamExecutor {
    /// Runs `stream`, but ends early if the client stalls. Dropping hyper's future resets the
    /// stream.
    fn limit_stalls(
        self,
        mut stream: Pin<Box<impl Future>>,
        progress: Arc<StreamProgress>,
    ) -> impl Future<Output = ()> {
        // Created lazily, because most streams never wait.
        let mut timer: Option<Pin<Box<Sleep>>> = None;
        poll_fn(move |cx| {
            if stream.as_mut().poll(cx).is_ready() {
                return Poll::Ready(());
            }
            loop {
                // The body updates `progress` during the poll above.
                let Some(mut deadline) = progress.deadline(self.timeout) else {
                    return Poll::Pending;
                };
                if deadline <= Instant::now() {
                    // If the whole socket is or was blocked, this stream may only be queued behind
                    // others. Measure the timeout from the socket's last blocked write instead.
                    deadline = self.activity.last_blocked() + self.timeout;
                }
                if deadline <= Instant::now() {
                    tracing::debug!(
                        "reset an HTTP/2 stream because the client stopped reading the response"
                    );
                    return Poll::Ready(());
                }
                let timer =
                    timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(deadline)));
                // Deadlines only move later, so a running timer is left alone and is reset when it
                // fires.
                if timer.is_elapsed() {
                    timer.as_mut().reset(deadline);
                }
                ready!(timer.as_mut().poll(cx));
            }
        })
    }
}

/// Wraps an HTTP/2 response body to report progress, and to drop trailers that the client does not
/// want. Returns an HTTP/1 body unchanged, since hyper filters those trailers itself.
pub(super) fn track_progress(body: Body, wants_trailers: bool) -> Body {
    match StreamProgress::current() {
        Some(progress) => ProgressBody {
            body,
            rest: Bytes::new(),
            progress,
            wants_trailers,
        }
        .boxed_unsync(),
        None => body,
    }
}

struct ProgressBody {
    body: Body,
    /// The part of the current frame that has not been passed to hyper.
    rest: Bytes,
    progress: Arc<StreamProgress>,
    wants_trailers: bool,
}

impl http_body::Body for ProgressBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        self.progress.chunk_consumed();
        let is_new_frame = self.rest.is_empty();
        if is_new_frame {
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.rest = data,
                    Err(trailers) => {
                        return Poll::Ready(self.wants_trailers.then_some(Ok(trailers)));
                    }
                },
                end => return Poll::Ready(end),
            }
        }
        // hyper accepts a chunk as soon as part of it fits the window, and the stream task ends
        // after the last chunk. Sending a frame's last byte separately keeps the task and its stall
        // timeout running until the rest fits.
        let remaining = self.rest.len();
        let send_all = remaining == 1 || (is_new_frame && remaining <= MAX_UNSPLIT_BYTES);
        let length = if send_all {
            remaining
        } else {
            (remaining - 1).min(CHUNK_BYTES)
        };
        let chunk = self.rest.split_to(length);
        self.progress.chunk_offered();
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint() + SizeHint::with_exact(self.rest.len() as u64)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use http_body::Body as _;
    use http_body_util::{Full, StreamBody};
    use tokio::sync::mpsc;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    fn body_of_length(length: usize) -> Body {
        Full::new(Bytes::from(vec![7; length]))
            .map_err(|never| match never {})
            .boxed_unsync()
    }

    /// Simulates hyper by reading one more chunk for each message on `window`. The returned
    /// receiver yields the chunk lengths.
    fn reader(
        body: Body,
        mut window: mpsc::UnboundedReceiver<()>,
    ) -> (impl Future<Output = ()>, mpsc::UnboundedReceiver<usize>) {
        let (sender, chunk_lengths) = mpsc::unbounded_channel();
        let reading = async move {
            let mut body = track_progress(body, true);
            while let Some(Ok(frame)) = body.frame().await {
                sender.send(frame.data_ref().map_or(0, Bytes::len)).unwrap();
                if window.recv().await.is_none() {
                    std::future::pending::<()>().await;
                }
            }
        };
        (reading, chunk_lengths)
    }

    #[tokio::test(start_paused = true)]
    async fn slow_reader_continues_and_stalled_reader_is_reset() {
        let (open, window) = mpsc::unbounded_channel();
        let (reading, mut chunk_lengths) = reader(body_of_length(5 * CHUNK_BYTES + 1), window);
        StreamExecutor {
            timeout: TIMEOUT,
            activity: Activity::start(TIMEOUT, TIMEOUT),
        }
        .execute(reading);
        for _ in 0..3 {
            assert_eq!(chunk_lengths.recv().await, Some(CHUNK_BYTES));
            tokio::time::sleep(TIMEOUT - Duration::from_millis(10)).await;
            open.send(()).unwrap();
        }
        assert_eq!(chunk_lengths.recv().await, Some(CHUNK_BYTES));
        let before = Instant::now();
        assert_eq!(
            chunk_lengths.recv().await,
            None,
            "the stalled stream and its body must be dropped"
        );
        assert!(
            before.elapsed() >= TIMEOUT && before.elapsed() < TIMEOUT * 2,
            "{:?}",
            before.elapsed()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn slow_upstream_is_not_a_client_stall() {
        let slow = stream::unfold(0, |sent| async move {
            tokio::time::sleep(TIMEOUT * 5).await;
            (sent < 3).then(|| {
                (
                    Ok::<_, BoxError>(Frame::data(Bytes::from_static(b"event"))),
                    sent + 1,
                )
            })
        });
        let (open, window) = mpsc::unbounded_channel();
        let (reading, mut chunk_lengths) = reader(StreamBody::new(slow).boxed_unsync(), window);
        StreamExecutor {
            timeout: TIMEOUT,
            activity: Activity::start(TIMEOUT, TIMEOUT),
        }
        .execute(reading);
        for _ in 0..3 {
            open.send(()).unwrap();
            assert_eq!(chunk_lengths.recv().await, Some(5));
        }
        assert_eq!(chunk_lengths.recv().await, None);
    }

    #[tokio::test]
    async fn chunking_preserves_length_and_size_hint() {
        let body = body_of_length(2 * CHUNK_BYTES + 5);
        let mut tracked = ProgressBody {
            body,
            rest: Bytes::new(),
            progress: Arc::<StreamProgress>::default(),
            wants_trailers: true,
        };
        assert_eq!(
            tracked.size_hint().exact(),
            Some(2 * CHUNK_BYTES as u64 + 5)
        );
        let first = tracked.frame().await.unwrap().unwrap().into_data().unwrap();
        assert_eq!(
            (first.len(), tracked.size_hint().exact()),
            (CHUNK_BYTES, Some(CHUNK_BYTES as u64 + 5))
        );
        assert!(!tracked.is_end_stream());
        assert_eq!(
            tracked.collect().await.unwrap().to_bytes().len(),
            CHUNK_BYTES + 5
        );
    }
}
