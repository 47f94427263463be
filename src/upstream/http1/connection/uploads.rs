//! Finishes sending a request body after the upstream has already responded.
//!
//! Such an *upload* has two stages, and its connection is closed when they end:
//!
//! 1. It is *pending* until it is fully written. Shutdown waits for this stage.
//! 2. Its connection then *lingers*: it stays open, because the upstream may still be processing
//!    the request and could abort it on a disconnect.
//!
//! Either stage ends when the upstream closes the connection, or nothing has been written for
//! `STALL_TIMEOUT`. That timeout thus also limits how long a connection lingers. The connection is
//! never reused, because the upstream may leave part of the body unread.
//!
//! A connection to gunicorn's ASGI worker lingers for as long as its [`Linger`](super::Linger)
//! allows.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};
use tokio_util::task::{TaskTracker, task_tracker::TaskTrackerToken};

use super::Http1Connection;
use crate::upstream::http1::{MAX_IDLE_CONNECTIONS, tracked_io::WriteProgress};

/// An upload has stalled once this long has passed since both the response and the last write.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// How often to check an upload. hyper does not report that a request is fully written.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Counts the uploads in each stage, over all addresses of the upstream.
#[derive(Debug, Default)]
pub(in crate::upstream) struct Uploads {
    pending: TaskTracker,
    /// The number of lingering connections is limited to [`MAX_IDLE_CONNECTIONS`].
    lingering: TaskTracker,
}

impl Uploads {
    pub(in crate::upstream) fn wait_for_pending(&self) -> impl Future<Output = ()> {
        // `TaskTracker::wait` returns only once the tracker is closed. Closing stops no upload.
        self.pending.close();
        self.pending.wait()
    }
}

impl Http1Connection {
    pub(in crate::upstream::http1) fn finish_upload_in_background(self) {
        // The rest of the upload does not count against `upstream.max_connections`.
        self.tracker.release_permit();

        // The token is taken before the task starts, so that shutdown cannot miss the upload.
        let pending_token = self.uploads.pending.token();
        tokio::spawn(self.finish_upload(pending_token));
    }

    /// Keeps the connection open during both stages, while hyper's own task writes the body.
    /// Returning drops `self`, which closes the connection.
    async fn finish_upload(self, pending_token: TaskTrackerToken) {
        let responded_at = Instant::now();
        let progress = WriteProgress(Arc::clone(&self.tracker));
        let is_closed_or_stalled = || {
            let last_activity = progress.last_write().max(responded_at);
            self.is_closed() || last_activity.elapsed() >= STALL_TIMEOUT
        };

        while !is_closed_or_stalled() && !self.tracker.is_fully_sent() {
            sleep(POLL_INTERVAL).await;
        }
        drop(pending_token);

        if self.linger.is_some() {
            return self.linger();
        }
        if self.uploads.lingering.len() >= MAX_IDLE_CONNECTIONS {
            return;
        }
        let _lingering_token = self.uploads.lingering.token();

        while !is_closed_or_stalled() {
            sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use http::Request;
    use tokio::net::UnixStream;

    use super::*;
    use crate::upstream::{
        RequestBody, body::TrackedBody, headers::trailers::TrailerFilter, tests::with_timeout,
    };

    #[tokio::test]
    async fn finished_upload_lingers_only_below_the_limit() {
        for (other_count, lingers) in [
            (MAX_IDLE_CONNECTIONS - 1, true),
            (MAX_IDLE_CONNECTIONS, false),
        ] {
            let uploads = Arc::<Uploads>::default();
            let _others: Vec<_> = (0..other_count)
                .map(|_| uploads.lingering.token())
                .collect();
            let (socket, peer) = UnixStream::pair().unwrap();
            let mut connection = Http1Connection::handshake(Box::new(socket), &uploads)
                .await
                .unwrap();

            // The connection sends a whole request. Its empty body has no tracker to report to, so
            // the test marks the end of the body itself.
            connection.tracker.mark_body_ended();
            let body = TrackedBody::new(RequestBody::default(), None, TrailerFilter::default());
            let _response = connection.sender.try_send_request(Request::new(body));
            with_timeout(async {
                while !connection.tracker.is_fully_sent() {
                    sleep(Duration::from_millis(1)).await;
                }
            })
            .await;

            // The upload is complete, so after one poll the future is pending only if the
            // connection lingers.
            let mut finishing = Box::pin(connection.finish_upload(uploads.pending.token()));
            let is_running = finishing.as_mut().now_or_never().is_none();
            assert_eq!(is_running, lingers);
            assert_eq!(uploads.pending.len(), 0);
            // Either this connection took the last place, or the others already held all places.
            assert_eq!(uploads.lingering.len(), MAX_IDLE_CONNECTIONS);

            if lingers {
                drop(peer);
                with_timeout(finishing).await;
                assert_eq!(uploads.lingering.len(), other_count);
            }
        }
    }
}
