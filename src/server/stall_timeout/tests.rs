//! Tests for the HTTP/2 stall timeout.

use futures_util::stream;
use http_body::Body as _;
use http_body_util::{Full, StreamBody};
use tokio::sync::mpsc;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(10);

fn body_of_length(length: usize) -> Body {
    Full::new(Bytes::from(vec![7; length])).map_err(|never| match never {}).boxed_unsync()
}

/// Simulates hyper by reading one more chunk for each message on `window`. The returned receiver yields the chunk
/// lengths.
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
    StreamExecutor::new(TIMEOUT, Activity::start()).execute(reading);
    for _ in 0..3 {
        assert_eq!(chunk_lengths.recv().await, Some(CHUNK_BYTES));
        tokio::time::sleep(TIMEOUT - Duration::from_millis(10)).await;
        open.send(()).unwrap();
    }
    assert_eq!(chunk_lengths.recv().await, Some(CHUNK_BYTES));
    let before = Instant::now();
    assert_eq!(chunk_lengths.recv().await, None, "the stalled stream and its body must be dropped");
    assert!(before.elapsed() >= TIMEOUT && before.elapsed() < TIMEOUT * 2, "{:?}", before.elapsed());
}

#[tokio::test(start_paused = true)]
async fn slow_upstream_is_not_a_client_stall() {
    let slow = stream::unfold(0, |sent| async move {
        tokio::time::sleep(TIMEOUT * 5).await;
        (sent < 3).then(|| (Ok::<_, BoxError>(Frame::data(Bytes::from_static(b"event"))), sent + 1))
    });
    let (open, window) = mpsc::unbounded_channel();
    let (reading, mut chunk_lengths) = reader(StreamBody::new(slow).boxed_unsync(), window);
    StreamExecutor::new(TIMEOUT, Activity::start()).execute(reading);
    for _ in 0..3 {
        open.send(()).unwrap();
        assert_eq!(chunk_lengths.recv().await, Some(5));
    }
    assert_eq!(chunk_lengths.recv().await, None);
}

#[tokio::test]
async fn chunking_preserves_length_and_size_hint() {
    let body = body_of_length(2 * CHUNK_BYTES + 5);
    let mut tracked = TrackedBody { body, rest: Bytes::new(), progress: StreamProgress::new(), wants_trailers: true };
    assert_eq!(tracked.size_hint().exact(), Some(2 * CHUNK_BYTES as u64 + 5));
    let first = tracked.frame().await.unwrap().unwrap().into_data().unwrap();
    assert_eq!((first.len(), tracked.size_hint().exact()), (CHUNK_BYTES, Some(CHUNK_BYTES as u64 + 5)));
    assert!(!tracked.is_end_stream());
    assert_eq!(tracked.collect().await.unwrap().to_bytes().len(), CHUNK_BYTES + 5);
}
