//! What becomes of an HTTP/1.1 connection after a response.

use std::{
    sync::Weak,
    time::{Duration, Instant},
};

use tokio::time::timeout;

use super::{Http1Connection, pool::Pool};

/// How long to wait after a response for the connection to become ready for another request.
const READY_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AfterResponse {
    Reuse,
    /// The upstream responded before the whole request body was sent. Send the rest, and close the
    /// connection later.
    FinishUpload,
    Close,
}

impl Http1Connection {
    /// Carries out `action` once a response has ended. A connection that is to be reused is closed
    /// instead if it does not become ready in time, or `pool` no longer exists.
    pub(super) fn reuse_or_close(mut self, action: AfterResponse, pool: Weak<Pool>) {
        match action {
            AfterResponse::Close | AfterResponse::Reuse if self.linger.is_some() => self.linger(),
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
            AfterResponse::FinishUpload => self.finish_upload_in_background(),
        }
    }

    fn return_to_pool(self, pool: &Weak<Pool>) {
        if let Some(pool) = pool.upgrade() {
            pool.put(self, Instant::now());
        }
    }
}
