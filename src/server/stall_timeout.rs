//! Resets HTTP/2 streams whose client has stopped reading the response.
//!
//! A client that keeps its flow-control window closed would otherwise hold the response's memory
//! for the life of the connection.
//!
//! hyper takes a piece of the body, called a *chunk*, and asks for the next one only when that
//! chunk can be sent. The time in between is the *stall*. [`track_progress`] wraps the body to
//! record both events in a [`StreamProgress`], and [`StreamExecutor`] ends the stream's task if a
//! stall lasts too long.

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

use super::activity::Activity;
use crate::{BoxError, proxy::body::Body, runtime::atomic_instant::AtomicInstant};

/// Tracks how long a stream has been waiting for the client to accept a chunk.
#[derive(Debug, Default)]
pub(super) struct StreamProgress {
    /// Whether hyper has taken a chunk and not yet asked for the next one.
    is_waiting: AtomicBool,
    last_chunk: AtomicInstant,
    /// The stream's task. It is set as soon as the task has been spawned.
    task: OnceLock<AbortHandle>,
}

tokio::task_local! {
    /// The progress of the stream that the current task serves.
    static PROGRESS: Arc<StreamProgress>;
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

    /// Returns whether the stream's task has ended, or has not been set yet.
    pub(super) fn is_finished(&self) -> bool {
        self.task.get().is_none_or(AbortHandle::is_finished)
    }

    fn record_chunk_requested(&self) {
        self.is_waiting.store(false, Relaxed);
    }

    fn record_chunk_taken(&self) {
        self.last_chunk.touch();
        self.is_waiting.store(true, Relaxed);
    }

    /// Returns when the current stall began, or `None` if no chunk is waiting for the client.
    fn stalled_since(&self) -> Option<Instant> {
        self.is_waiting.load(Relaxed).then(|| self.last_chunk())
    }
}

/// A hyper executor that spawns each HTTP/2 stream with a stall timeout.
#[derive(Clone, Debug)]
pub(super) struct StreamExecutor {
    /// How long a client may take to accept a chunk.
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
    /// Runs `stream`, hyper's future for one HTTP/2 stream, but ends early if the client stalls.
    /// That drops the future, which resets the stream.
    fn limit_stalls(
        self,
        mut stream: Pin<Box<impl Future>>,
        progress: Arc<StreamProgress>,
    ) -> impl Future<Output = ()> {
        // The timer is created lazily, because most streams never wait.
        let mut timer: Option<Pin<Box<Sleep>>> = None;

        poll_fn(move |cx| {
            if stream.as_mut().poll(cx).is_ready() {
                return Poll::Ready(());
            }

            loop {
                // The body updates `progress` during the poll above.
                let Some(stalled_since) = progress.stalled_since() else {
                    return Poll::Pending;
                };

                let deadline = self.deadline(stalled_since);
                if deadline <= Instant::now() {
                    tracing::debug!(
                        "reset an HTTP/2 stream because the client stopped reading the response"
                    );
                    return Poll::Ready(());
                }

                let timer =
                    timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(deadline)));
                // Deadlines only move later, so a running timer can only be early. When it fires,
                // the loop checks the deadline again and restarts it.
                if timer.is_elapsed() {
                    timer.as_mut().reset(deadline);
                }
                ready!(timer.as_mut().poll(cx));
            }
        })
    }

    /// Returns the earliest time at which a stream that is stalled since `stalled_since` is reset.
    fn deadline(&self, stalled_since: Instant) -> Instant {
        let stream_deadline = stalled_since + self.timeout;
        if Instant::now() < stream_deadline {
            return stream_deadline;
        }

        // The client may be reading other streams while this one is queued behind them on a full
        // socket. A whole timeout must therefore also pass after the socket was last blocked. If
        // that was long ago, this deadline is in the past, and the stream is reset now.
        self.activity.last_blocked() + self.timeout
    }
}

/// What [`track_progress`] does with the trailers of an HTTP/2 response.
#[derive(Clone, Copy)]
pub(super) enum Trailers {
    Keep,
    Drop,
}

/// Wraps an HTTP/2 response body to record its progress. The wrapper also applies `trailers`,
/// because hyper drops unwanted trailers only on HTTP/1. Returns an HTTP/1 body unchanged.
pub(super) fn track_progress(body: Body, trailers: Trailers) -> Body {
    let Some(progress) = StreamProgress::current() else {
        return body;
    };

    let tracked = ProgressBody {
        body,
        rest: Bytes::new(),
        progress,
        trailers,
    };
    tracked.boxed_unsync()
}

/// The largest chunk. Splitting a frame lets a slow client show regular progress. This is HTTP/2's
/// default maximum frame size.
const CHUNK_BYTES: usize = 16 << 10;

/// A frame of at most this size is one chunk, because it nearly always fits the flow-control
/// window.
const MAX_UNSPLIT_BYTES: usize = 1 << 10;

/// Returns the length of the next chunk of a frame that has `remaining` bytes left.
fn next_chunk_length(remaining: usize, is_new_frame: bool) -> usize {
    let is_small_frame = is_new_frame && remaining <= MAX_UNSPLIT_BYTES;
    if is_small_frame || remaining == 1 {
        return remaining;
    }

    // The last byte is left for a chunk of its own. hyper queues a chunk as soon as part of it fits
    // the flow-control window, and after the last chunk the stream's task ends, with its timeout. A
    // large last chunk could thus wait in memory without any timeout. A single byte is queued only
    // when it fits, and by then everything before it has fitted too.
    (remaining - 1).min(CHUNK_BYTES)
}

/// A response body that passes its frames to hyper in chunks, and records when hyper takes each.
struct ProgressBody {
    body: Body,
    /// The part of the current frame that has not been passed to hyper.
    rest: Bytes,
    progress: Arc<StreamProgress>,
    trailers: Trailers,
}

impl http_body::Body for ProgressBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        self.progress.record_chunk_requested();

        let is_new_frame = self.rest.is_empty();
        if is_new_frame {
            let frame = match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => frame,
                end_or_error => return Poll::Ready(end_or_error),
            };
            // An `Err` is no failure here: it is how `into_data` returns a frame of trailers.
            match (frame.into_data(), self.trailers) {
                (Ok(data), _) => self.rest = data,
                (Err(trailers), Trailers::Keep) => return Poll::Ready(Some(Ok(trailers))),
                (Err(_), Trailers::Drop) => return Poll::Ready(None),
            }
        }

        let length = next_chunk_length(self.rest.len(), is_new_frame);
        let chunk = self.rest.split_to(length);
        self.progress.record_chunk_taken();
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

    /// Simulates hyper and a client that reads one response.
    struct Reader {
        /// Each message lets the stream read one more chunk.
        window: mpsc::UnboundedSender<()>,
        /// Yields the length of each chunk, and closes when the stream is dropped.
        chunk_lengths: mpsc::UnboundedReceiver<usize>,
    }

    impl Reader {
        /// Starts a stream that reads the first chunk of `body`, and then waits for the window.
        fn start(body: Body) -> Self {
            let (window, mut window_updates) = mpsc::unbounded_channel();
            let (length_sender, chunk_lengths) = mpsc::unbounded_channel();
            let executor = StreamExecutor {
                timeout: TIMEOUT,
                activity: Activity::start(TIMEOUT, TIMEOUT),
            };

            executor.execute(async move {
                let mut body = track_progress(body, Trailers::Keep);
                while let Some(Ok(frame)) = body.frame().await {
                    let length = frame.data_ref().map_or(0, Bytes::len);
                    length_sender.send(length).unwrap();
                    window_updates.recv().await;
                }
            });
            Self {
                window,
                chunk_lengths,
            }
        }

        fn open_window(&self) {
            self.window.send(()).unwrap();
        }

        async fn next_length(&mut self) -> Option<usize> {
            self.chunk_lengths.recv().await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_reader_continues_and_stalled_reader_is_reset() {
        let mut reader = Reader::start(body_of_length(5 * CHUNK_BYTES + 1));

        // The client accepts each chunk just before the timeout.
        for _ in 0..3 {
            assert_eq!(reader.next_length().await, Some(CHUNK_BYTES));
            tokio::time::sleep(TIMEOUT - Duration::from_millis(10)).await;
            reader.open_window();
        }
        assert_eq!(reader.next_length().await, Some(CHUNK_BYTES));

        // The client stops reading.
        let stalled_at = Instant::now();
        assert_eq!(
            reader.next_length().await,
            None,
            "the stalled stream and its body must be dropped"
        );
        let waited = stalled_at.elapsed();
        assert!(waited >= TIMEOUT && waited < TIMEOUT * 2, "{waited:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_upstream_is_not_a_client_stall() {
        const EVENT: &[u8] = b"event";
        let slow_events = stream::unfold(0, |sent| async move {
            tokio::time::sleep(TIMEOUT * 5).await;
            if sent == 3 {
                return None;
            }
            let frame = Frame::data(Bytes::from_static(EVENT));
            Some((Ok::<_, BoxError>(frame), sent + 1))
        });
        let mut reader = Reader::start(StreamBody::new(slow_events).boxed_unsync());

        for _ in 0..3 {
            reader.open_window();
            assert_eq!(reader.next_length().await, Some(EVENT.len()));
        }
        assert_eq!(reader.next_length().await, None);
    }

    #[tokio::test]
    async fn chunking_preserves_length_and_size_hint() {
        let total = 2 * CHUNK_BYTES + 5;
        let mut tracked = ProgressBody {
            body: body_of_length(total),
            rest: Bytes::new(),
            progress: Arc::<StreamProgress>::default(),
            trailers: Trailers::Keep,
        };
        assert_eq!(tracked.size_hint().exact(), Some(total as u64));

        let first = tracked.frame().await.unwrap().unwrap().into_data().unwrap();
        let remaining = total - CHUNK_BYTES;
        assert_eq!(first.len(), CHUNK_BYTES);
        assert_eq!(tracked.size_hint().exact(), Some(remaining as u64));
        assert!(!tracked.is_end_stream());

        let rest = tracked.collect().await.unwrap().to_bytes();
        assert_eq!(rest.len(), remaining);
    }
}
