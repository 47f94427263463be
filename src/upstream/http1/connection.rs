//! An open HTTP/1.1 connection to the upstream.
//!
//! hyper does all I/O in a background task, the *connection task*. Dropping an [`Http1Connection`]
//! aborts that task, which closes the socket.

pub(super) mod uploads;

use std::{sync::Arc, time::Duration};

use hyper::client::conn::http1::{Builder, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use self::uploads::Uploads;
use super::{IDLE_TIMEOUT, linger::Linger, tracked_io::WriteTracker};
use crate::{
    runtime::workers,
    upstream::{ConnectError, body::TrackedBody, socket::Socket},
};

/// Maximum number of response headers. Higher than hyper's default of 100, because exceeding it
/// loses the response to a request that has already executed.
const MAX_HEADERS: usize = 500;

/// Size limit of hyper's buffer in bytes. It limits the size of the response headers.
const MAX_BUFFER: usize = 512 * 1024;

/// An open HTTP/1.1 connection and the task that drives it.
#[derive(Debug)]
pub(in crate::upstream) struct Http1Connection {
    /// `None` once the connection has been upgraded or closed.
    task: Option<AbortOnDropHandle<()>>,
    pub(super) sender: SendRequest<TrackedBody>,
    pub(super) tracker: Arc<WriteTracker>,
    /// Maximum idle time: the upstream's `Keep-Alive: timeout=` minus a safety margin, or
    /// `IDLE_TIMEOUT` if that is less or the header is missing.
    pub(super) keep_alive: Duration,
    /// Index of the worker thread that runs `task`.
    pub(super) worker: usize,
    pub(super) uploads: Arc<Uploads>,
    /// `None` with reuse, and once another server than gunicorn's ASGI worker has responded.
    pub(super) linger: Option<Linger>,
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
            // A gateway may replace a line fold with a space (RFC 9112 §5.2). Rejecting it would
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
            linger: None,
        })
    }

    pub(super) fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Returns whether the connection is open and has no unread data. The event loop may not have
    /// processed a close or data yet, so this checks the socket directly.
    pub(super) fn is_open_and_idle(&self) -> bool {
        !self.is_closed() && self.tracker.is_open_and_idle()
    }

    /// Leaves the socket open for the upstream to close, if it is a server that needs this.
    /// Otherwise closes it.
    pub(super) fn linger(mut self) {
        if let Some(linger) = self.linger.take() {
            self.tracker.release_permit();
            linger.start();
        }
    }

    /// Leaves the socket to an upgraded protocol. Dropping `self` then no longer closes it.
    pub(super) fn detach(&mut self) {
        self.linger = None;
        if let Some(task) = self.task.take() {
            drop(task.detach());
        }
    }

    /// Waits for the connection task to exit, aborting it after `grace_period`. The socket is then
    /// closed, so nothing more can be written.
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
