//! An open HTTP/1.1 connection to the upstream, and what becomes of it after a response.
//!
//! hyper does all I/O in a background task, the *connection task*. Dropping an [`Http1Connection`]
//! aborts that task, which closes the socket.
//!
//! An *upload* is the sending of a request body. It outlasts the response if the upstream responds
//! before it has read the body. Such an upload is *pending* until it is fully written. Its
//! connection then *lingers*: it stays open, because the upstream may still be processing the body.
//!
//! A *permit* is one of the `upstream.max_connections` places.

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use hyper::client::conn::http1::{Builder, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::time::{sleep, timeout};
use tokio_util::task::{AbortOnDropHandle, TaskTracker, task_tracker::TaskTrackerToken};

use super::{
    IDLE_TIMEOUT, MAX_IDLE_CONNECTIONS,
    pool::Pool,
    tracked_io::{WriteProgress, WriteTracker},
};
use crate::{
    runtime::workers,
    upstream::{ConnectError, body::TrackedBody, socket::Socket},
};

/// Maximum number of response headers. Higher than hyper's default of 100, because exceeding it
/// loses the response to a request that has already executed.
const MAX_HEADERS: usize = 500;

/// Size limit of hyper's buffer in bytes. It limits the size of the response headers.
const MAX_BUFFER: usize = 512 * 1024;

/// How long to wait after a response for the connection to become ready for another request.
const READY_TIMEOUT: Duration = Duration::from_secs(1);

/// A pending upload or a lingering connection is closed once no data has been written for this
/// long.
const UPLOAD_STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// How often to check a pending upload or a lingering connection.
const UPLOAD_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Counts the uploads that outlast their response, over all addresses of the upstream. Each holds
/// a token of one of the two counts.
#[derive(Debug, Default)]
pub(in crate::upstream) struct Uploads {
    /// The pending uploads, for which shutdown waits.
    pub(in crate::upstream) pending: TaskTracker,
    /// The lingering connections. They have the same limit as the pool, `MAX_IDLE_CONNECTIONS`.
    lingering: TaskTracker,
}

/// An open HTTP/1.1 connection and the task that drives it.
#[derive(Debug)]
pub(in crate::upstream) struct Http1Connection {
    /// `None` once the connection has been upgraded or closed.
    task: Option<AbortOnDropHandle<()>>,
    pub(super) sender: SendRequest<TrackedBody>,
    /// Shows how much of the current request has been written, and holds its permit.
    pub(super) tracker: Arc<WriteTracker>,
    /// Maximum idle time: the upstream's `Keep-Alive: timeout=` minus a safety margin, or
    /// `IDLE_TIMEOUT` if that is less or the header is missing.
    pub(super) keep_alive: Duration,
    /// Index of the worker thread that runs `task`.
    pub(super) worker: usize,
    uploads: Arc<Uploads>,
}

/// The action to take on a connection when the response ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AfterResponse {
    /// Offer it to the pool.
    Reuse,
    /// The upstream responded before the whole request body was sent. Send the rest, linger, and
    /// then close.
    FinishUpload,
    /// Close it at once.
    Close,
}

impl Http1Connection {
    /// Starts an HTTP/1.1 client on `socket` and spawns the task that drives it. Sends nothing.
    pub(in crate::upstream) async fn handshake(
        socket: Box<dyn Socket>,
        uploads: &Arc<Uploads>,
    ) -> Result<Self, ConnectError> {
        let (tracker, tracked_io) = WriteTracker::new(socket);
        let (sender, connection) = Builder::new()
            .preserve_header_case(true)
            // Use Title-Case for header names whose original case is unknown, such as those from
            // HTTP/2 clients. Some old APIs match `Content-Type` case-sensitively.
            .title_case_headers(true)
            // A gateway may replace a line fold with a space (RFC 9112 §5.2). Refusing it would
            // lose the response.
            .allow_obsolete_multiline_headers_in_responses(true)
            .max_headers(MAX_HEADERS)
            .max_buf_size(MAX_BUFFER)
            .handshake(TokioIo::new(tracked_io))
            .await
            .map_err(ConnectError::Handshake)?;

        let task = tokio::spawn(async move {
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!(%error, "upstream HTTP/1.1 connection failed");
            }
        });

        Ok(Self {
            sender,
            task: Some(AbortOnDropHandle::new(task)),
            tracker,
            keep_alive: IDLE_TIMEOUT,
            worker: workers::current_index(),
            uploads: Arc::clone(uploads),
        })
    }

    /// Returns whether the connection task has exited.
    pub(super) fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Returns whether the connection is open and has no unread data. The event loop may not have
    /// processed a close or data yet, so this checks the socket directly.
    pub(super) fn is_open_and_idle(&self) -> bool {
        !self.is_closed() && self.tracker.is_open_and_idle()
    }

    /// Carries out `action` once a response has ended. A connection that is to be reused is closed
    /// instead if it does not become ready in time, or `pool` no longer exists.
    pub(super) fn reuse_or_close(mut self, action: AfterResponse, pool: Weak<Pool>) {
        match action {
            // Dropping `self` closes the connection.
            AfterResponse::Close => {}
            AfterResponse::Reuse if self.sender.is_ready() => self.return_to_pool(&pool),
            // The response body can end slightly before hyper is ready for another request.
            AfterResponse::Reuse => {
                tokio::spawn(async move {
                    let ready_or_closed = timeout(READY_TIMEOUT, self.sender.ready()).await;
                    // The pool also gets a connection that has closed, and thereby learns that the
                    // upstream closes connections without announcing it.
                    if ready_or_closed.is_ok() {
                        self.return_to_pool(&pool);
                    }
                });
            }
            AfterResponse::FinishUpload => {
                // The response has ended, so the rest of the upload does not count against
                // `upstream.max_connections`. Shutdown waits for it as long as `token` exists.
                self.tracker.release_permit();
                let token = self.uploads.pending.token();
                tokio::spawn(self.finish_upload(token));
            }
        }
    }

    /// Sends the rest of a request body after the upstream has already responded, for as long as
    /// the upstream keeps reading. Drops `upload_token` once everything is written. The connection
    /// is never reused, because the upstream may leave part of the body unread.
    async fn finish_upload(self, upload_token: TaskTrackerToken) {
        let responded_at = tokio::time::Instant::now();
        let progress = WriteProgress(Arc::clone(&self.tracker));
        let is_worth_keeping = || {
            let last_activity = progress.last_write().max(responded_at);
            !self.is_closed() && last_activity.elapsed() < UPLOAD_STALL_TIMEOUT
        };

        // hyper does not report that a request is fully written, so this task polls.
        loop {
            if !is_worth_keeping() {
                return;
            }
            if self.tracker.is_sent() {
                break;
            }
            sleep(UPLOAD_POLL_INTERVAL).await;
        }

        // Shutdown no longer has to wait for this upload.
        drop(upload_token);

        // The upstream may still be processing the request, and could abort it on a disconnect. The
        // connection therefore stays open, unless too many others already do.
        if self.uploads.lingering.len() >= MAX_IDLE_CONNECTIONS {
            return;
        }
        let _linger_token = self.uploads.lingering.token();
        while is_worth_keeping() {
            sleep(UPLOAD_POLL_INTERVAL).await;
        }
    }

    fn return_to_pool(self, pool: &Weak<Pool>) {
        if let Some(pool) = pool.upgrade() {
            pool.put(self, Instant::now());
        }
    }

    /// Leaves the socket to an upgraded protocol. Dropping `self` then no longer closes it.
    pub(super) fn detach(&mut self) {
        if let Some(task) = self.task.take() {
            drop(task.detach());
        }
    }

    /// Waits for the connection task to exit, aborting it after `grace_period`.
    pub(super) async fn close(&mut self, grace_period: Duration) {
        let Some(mut task) = self.task.take() else {
            return;
        };

        let has_exited = timeout(grace_period, &mut task).await.is_ok();
        if !has_exited {
            task.abort();
            // Joining the aborted task guarantees that it has dropped the socket.
            let _ = task.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use http::Request;
    use tokio::net::UnixStream;

    use super::*;
    use crate::upstream::{RequestBody, headers::trailers::TrailerFilter, tests::with_timeout};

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
                while !connection.tracker.is_sent() {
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
