//! Serves a client connection over HTTP/2, and sends its GOAWAY at shutdown.

use std::sync::Arc;

use hyper::{server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::sync::Notify;

use super::{Connection, Io};
use crate::{
    proxy::body::SEND_BUFFER_BYTES,
    runtime::shutdown::Phase,
    server::{backlog::MAX_STREAMS, stall_timeout::StreamExecutor, timeouts::TimedConnection},
};

impl Connection<'_> {
    pub(super) async fn serve_http2(&self, io: Io) {
        let Connection {
            server,
            settings,
            activity,
            ..
        } = self;
        let shutdown = &server.proxy.shutdown;

        // A client that connects after shutdown has started gets the GOAWAY only with its first
        // request, or when the listener closes. Its load balancer still sends it here, so with an
        // immediate GOAWAY it could reconnect again and again without ever sending its request.
        let is_late = shutdown.phase() > Phase::Running;
        let goaway_phase = if is_late {
            Phase::Draining
        } else {
            Phase::NotReady
        };
        let request_from_late_client = Notify::new();

        let service = service_fn(|request| {
            if is_late {
                request_from_late_client.notify_one();
            }
            self.start_request(request)
        });
        let executor = StreamExecutor {
            timeout: activity.stall_timeout(),
            activity: Arc::clone(activity),
        };
        let serving = http2::Builder::new(executor)
            .timer(TokioTimer::new())
            .max_header_list_size(u32::try_from(settings.max_header_bytes).unwrap_or(u32::MAX))
            .max_concurrent_streams(u32::from(MAX_STREAMS))
            .max_send_buf_size(SEND_BUFFER_BYTES)
            .serve_connection(TokioIo::new(io), service);
        let mut timed = TimedConnection::new(serving, Arc::clone(activity));

        // Serve until the GOAWAY is due. `timed` completes when the connection closes or times out.
        tokio::select! {
            _ = &mut timed => return,
            () = shutdown.reached(goaway_phase) => {}
            () = request_from_late_client.notified() => {}
        }

        // Send the GOAWAY, and serve the running requests. `biased` polls the connection first, so
        // that it has written what it can before `is_blocked` is tested below.
        timed.connection().graceful_shutdown();
        tokio::select! {
            biased;
            _ = &mut timed => return,
            () = server.drained.cancelled() => {}
        }

        // All requests have ended. Stay open only if a write is waiting for the client to read.
        if activity.is_blocked() {
            let _ = timed.await;
        }
    }
}
