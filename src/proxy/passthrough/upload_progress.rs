//! Tracks the upload of an unprotected request, which is its body on the way from the client to the
//! upstream.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    BoxError,
    runtime::atomic_instant::AtomicInstant,
    upstream::{Connection, RequestBody, WriteProgress},
};

/// Tracks when an upload last made progress, so that a long upload does not trigger
/// `response_timeout`.
pub(super) struct UploadProgress {
    last_read: AtomicInstant,
    failed: AtomicBool,
    awaits_client: AtomicBool,
    /// Writes to the upstream socket, which can continue after the client's body has been read.
    write_progress: Mutex<Option<WriteProgress>>,
}

impl UploadProgress {
    pub(super) fn start() -> Self {
        Self {
            last_read: AtomicInstant::default(),
            failed: AtomicBool::new(false),
            awaits_client: AtomicBool::new(false),
            write_progress: Mutex::new(None),
        }
    }

    pub(super) fn has_upload_failed(&self) -> bool {
        self.failed.load(Relaxed)
    }

    /// Returns whether the upstream could take more of the body, but the client has not sent it.
    pub(super) fn awaits_client(&self) -> bool {
        self.awaits_client.load(Relaxed)
    }

    /// Makes the writes on `connection` count as progress.
    pub(super) fn track_connection(&self, connection: &Connection) {
        *self.write_progress.lock() = connection.progress();
    }

    /// Waits until nothing has been read or written for `timeout`.
    pub(super) async fn idle_for(&self, timeout: Duration) {
        loop {
            let deadline = self.last_activity() + timeout;
            if deadline <= Instant::now() {
                return;
            }
            tokio::time::sleep_until(deadline).await;
        }
    }

    fn last_activity(&self) -> Instant {
        let last_read = self.last_read.last();
        match &*self.write_progress.lock() {
            Some(writes) => last_read.max(writes.last_write()),
            None => last_read,
        }
    }
}

pub(super) struct TrackedUpload {
    pub(super) body: RequestBody,
    pub(super) progress: Arc<UploadProgress>,
}

impl http_body::Body for TrackedUpload {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        self.progress
            .awaits_client
            .store(polled.is_pending(), Relaxed);
        if polled.is_ready() {
            self.progress.last_read.touch();
        }
        if let Poll::Ready(Some(Err(_))) = &polled {
            self.progress.failed.store(true, Relaxed);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
