//! Serves a client connection over HTTP/1.1.
//!
//! At shutdown, a connection stays open until the server has drained, so that a request in transit
//! gets a 503 instead of a closed connection.

use std::sync::Arc;

use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;

use super::{Connection, Io};
use crate::{
    runtime::shutdown::Phase,
    server::{
        lingering_close,
        socket::SocketIo,
        timeouts::{StopReason, TimedConnection},
    },
};

/// hyper panics if its HTTP/1 buffer is limited to less than this.
const MIN_BUFFER_BYTES: usize = 8 << 10;

/// Why hyper stopped serving a connection.
enum ServeResult {
    /// The connection has closed or must be closed.
    Closed(CloseReason),
    /// The connection is idle and hyper has returned its I/O.
    Parked(Io),
}

enum CloseReason {
    /// hyper has finished the connection and sent all output.
    Finished,
    Failed(hyper::Error),
    TimedOut,
    /// Shutdown has drained all requests, and no output is pending.
    Drained,
    /// Another protocol, such as WebSocket, has taken over the socket.
    Upgraded,
}

impl Connection<'_> {
    pub(super) async fn serve_http1(&self, mut io: Io) {
        let reason = loop {
            // The future is boxed so that hyper's state is freed while the connection is parked.
            // Buffers are three quarters of a connection's memory.
            match Box::pin(self.serve_until_idle(io)).await {
                ServeResult::Parked(parked) => io = parked,
                ServeResult::Closed(reason) => break reason,
            }

            // Resume at once if part of a pipelined request has already been read.
            if io.has_buffered_bytes() {
                continue;
            }
            tokio::select! {
                // The socket is checked first, so that a request that has arrived is served even if
                // the timeout is also due. The next read reports any socket error.
                biased;
                _ = self.client.socket.readable() => {}
                () = self.activity.timed_out() => break CloseReason::TimedOut,
                // A parked connection is between requests, so dropping its socket is enough.
                () = self.server.drained.cancelled() => return,
            }
        };

        self.close(&reason).await;
    }

    async fn serve_until_idle(&self, io: Io) -> ServeResult {
        let activity = &self.activity;

        let service = service_fn(|request| self.start_request(request));
        let serving = self
            .http1_builder()
            .serve_connection(TokioIo::new(io), service)
            .with_upgrades();
        let mut timed = TimedConnection::new(serving, Arc::clone(activity));

        let stop_reason = tokio::select! {
            // hyper is polled first, so that `is_blocked` below is true only if output could not be
            // flushed.
            biased;
            stop_reason = &mut timed => stop_reason,
            () = self.server.drained.cancelled() => {
                if !activity.is_blocked() {
                    return ServeResult::Closed(CloseReason::Drained);
                }
                // hyper closes the connection once the client has read the remaining output.
                timed.connection().graceful_shutdown();
                (&mut timed).await
            }
        };

        match stop_reason {
            StopReason::Closed(Ok(())) => ServeResult::Closed(CloseReason::Finished),
            StopReason::Closed(Err(error)) => ServeResult::Closed(CloseReason::Failed(error)),
            StopReason::TimedOut => ServeResult::Closed(CloseReason::TimedOut),
            StopReason::Idle => match timed.into_inner().into_parts() {
                Some(parts) => {
                    let mut io = parts.io.into_inner();
                    io.put_back(&parts.read_buf);
                    ServeResult::Parked(io)
                }
                None => ServeResult::Closed(CloseReason::Upgraded),
            },
        }
    }

    fn http1_builder(&self) -> http1::Builder {
        let mut builder = http1::Builder::new();
        builder
            .preserve_header_case(true)
            // This applies to headers whose original case is unknown. Some old clients match
            // `Content-Type` case-sensitively.
            .title_case_headers(true)
            // A half-closed client still receives its response. `Client` detects real disconnects.
            .half_close(true)
            .max_buf_size(self.settings.max_header_bytes.max(MIN_BUFFER_BYTES))
            .max_header_size(self.settings.max_header_bytes);
        builder
    }

    /// Prepares the end of the connection, so that the client gets a complete response or can tell
    /// that it did not.
    async fn close(&self, reason: &CloseReason) {
        if let CloseReason::Failed(error) = reason
            && error.is_parse()
        {
            // hyper's message is fixed text.
            self.record_unparsable(error);
        }

        // When a close-delimited response starts, its socket is set to close with a reset, so that
        // even a crash does not make it appear complete. Returning early keeps that setting, and
        // `close_normally` undoes it.
        if self.activity.is_close_delimited() {
            let may_be_truncated =
                matches!(reason, CloseReason::Failed(_)) || self.activity.is_blocked();
            if may_be_truncated {
                tracing::debug!("reset a client connection because its response was incomplete");
                return;
            }
            self.client.socket.close_normally();
        }

        match reason {
            // hyper can end the connection right after a response, such as an early 413.
            CloseReason::Finished | CloseReason::Failed(_) => {
                if self.client_may_be_sending() {
                    // The future is boxed to keep this rare path out of the connection's future.
                    Box::pin(self.linger()).await;
                }
            }
            CloseReason::TimedOut => tracing::debug!("closed a client connection after a timeout"),
            CloseReason::Drained | CloseReason::Upgraded => {}
        }
    }

    fn client_may_be_sending(&self) -> bool {
        if self.activity.has_http_ended() {
            return false;
        }
        self.activity.has_partial_request() || self.client.socket.has_unread_input()
    }

    /// Discards the client's input for a limited time, so that it can read its response first.
    /// Stops early if `server.shutdown_grace` expires.
    async fn linger(&self) {
        let io = SocketIo(Arc::clone(&self.client.socket));
        tokio::select! {
            () = lingering_close::close_with_shutdown(io, &self.server.drained) => {}
            () = self.server.proxy.shutdown.reached(Phase::GraceExpired) => {}
        }
    }
}
