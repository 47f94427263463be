//! Serves a client connection over HTTP/2, and ends it at shutdown.
//!
//! At shutdown, the client gets a GOAWAY frame, which tells it to send further requests on a new
//! connection. Its running requests continue. The connection closes once the server has *drained*,
//! which means that all requests have ended.
//!
//! Shutdown starts with the phase `NotReady`, in which the readiness check fails but connections
//! are still accepted. In the next phase, `Draining`, the listener is closed. A client is *late* if
//! it connects after shutdown has started, because its load balancer still sends it here.
//!
//! | Client | It gets the GOAWAY |
//! |---|---|
//! | Not late | When `NotReady` starts. |
//! | Late | With its first request, or when `Draining` starts. |
//!
//! With an immediate GOAWAY, a late client could reconnect again and again without ever sending its
//! request.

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

/// Serves requests until the connection closes.
pub(in crate::server) async fn serve(connection: &Connection<'_>, io: Io) {
    let Connection {
        server,
        settings,
        activity,
        ..
    } = connection;
    let shutdown = &server.proxy.shutdown;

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
        connection.start_request(request)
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

    // Send the GOAWAY, and serve the running requests. `biased` polls the connection first, so that
    // it has written what it can before `is_blocked` is tested below.
    timed.connection().graceful_shutdown();
    tokio::select! {
        biased;
        _ = &mut timed => return,
        () = server.drained.cancelled() => {}
    }

    // All requests have ended. Stay open only if a write is waiting for the client to read.
    if activity.is_blocked() {
        // The connection is closed afterwards, whatever the result.
        let _ = timed.await;
    }
}
