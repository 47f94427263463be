//! Serves a client connection over HTTP/2.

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

/// Serves an HTTP/2 connection until it closes. Sends GOAWAY when shutdown starts.
pub(in crate::server) async fn serve(connection: &Connection<'_>, io: Io) {
    let Connection {
        server,
        settings,
        activity,
        ..
    } = connection;
    let shutdown = &server.proxy.shutdown;

    // GOAWAY tells a client to send further requests on a new connection. Normally it is sent as
    // soon as shutdown starts.
    //
    // A client is *late* if it connects after that, during `server.shutdown_delay`, because its
    // load balancer still sends it here. With an immediate GOAWAY, it could reconnect again and
    // again without sending its request. It therefore gets the GOAWAY with its first request, or
    // when draining starts.
    let is_late = shutdown.phase() > Phase::Running;
    let goaway_phase = if is_late {
        Phase::Draining
    } else {
        Phase::NotReady
    };
    let late_request = Notify::new();

    let service = service_fn(|request| {
        if is_late {
            late_request.notify_one();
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

    tokio::select! {
        _ = &mut timed => return,
        () = shutdown.reached(goaway_phase) => {}
        () = late_request.notified() => {}
    }

    // The client gets a GOAWAY, and its running requests continue.
    timed.connection().graceful_shutdown();
    tokio::select! {
        biased;
        _ = &mut timed => return,
        () = server.drained.cancelled() => {}
    }

    // All requests have ended. Stay open only to flush output that the client has not read yet.
    if activity.is_blocked() {
        // The connection is closed afterwards, whatever the result.
        let _ = timed.await;
    }
}
