//! Serves one client connection over HTTP/1.1 or HTTP/2.
//!
//! An idle HTTP/1.1 connection is *parked*: its hyper state and buffers are dropped, and recreated
//! when more input arrives.

use std::sync::Arc;

use hyper::{
    server::conn::{http1, http2},
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::sync::Notify;

use super::{
    Server,
    backlog::MAX_STREAMS,
    client::{Client, SocketIo, Transport},
    lingering_close,
    request::handle,
    stall_timeout::StreamExecutor,
    timeouts::{Activity, ActivityIo, StopReason, TimedConnection},
};
use crate::{
    proxy::{Settings, body::SEND_BUFFER_BYTES},
    runtime::shutdown::Phase,
    telemetry::LogLimiter,
};

type Io = ActivityIo<Transport>;

/// A client connection whose transport and HTTP version are known.
pub(super) struct Connection<'a> {
    pub(super) server: &'a Server,
    /// The settings when the connection was accepted.
    pub(super) settings: &'a Settings,
    pub(super) client: Arc<Client>,
    pub(super) activity: Arc<Activity>,
}

enum ServeResult {
    /// The connection has closed or must be closed. Here, `StopReason::Idle` means that shutdown is
    /// closing it with no output pending. From `TimedConnection`, it means that the connection can
    /// be parked.
    Closed(StopReason),
    /// The connection is idle and hyper has returned its I/O.
    Parked(Io),
}

/// Serves HTTP/1.1 requests until the connection closes.
pub(super) async fn serve_http1(connection: &Connection<'_>, mut io: Io) {
    let Connection {
        server,
        client,
        activity,
        ..
    } = connection;
    let reason = loop {
        // Boxed so that hyper's state is freed while the connection is idle. Buffers are three
        // quarters of a connection's memory.
        match Box::pin(serve_until_idle(connection, io)).await {
            ServeResult::Parked(parked) => io = parked,
            ServeResult::Closed(reason) => break reason,
        }
        // Resume at once if part of a pipelined request has already been read.
        if io.has_buffered_bytes() {
            continue;
        }
        tokio::select! {
            // Check the socket first, so that a request that has arrived is served even if the
            // timeout is also due. Socket errors surface on the next read.
            biased;
            _ = client.socket.readable() => {}
            () = activity.timed_out() => break StopReason::TimedOut,
            () = server.drained.cancelled() => return,
        }
    };
    if let StopReason::Closed(Err(error)) = &reason
        && error.is_parse()
    {
        report_unparsable(server, client, error);
    }
    if activity.is_close_delimited() {
        // `request::handle` has set the socket to close with a TCP reset, so that a truncated body
        // does not appear complete. Keep that setting after an error, or if a write is still
        // waiting for the client to read.
        if matches!(reason, StopReason::Closed(Err(_))) || activity.is_blocked() {
            tracing::debug!("reset a client connection because its response was incomplete");
            return;
        }
        client.socket.close_normally();
    }
    match reason {
        StopReason::TimedOut => tracing::debug!("closed a client connection after a timeout"),
        // Unless HTTP has ended (by EOF from the client or an upgrade), the client may still be
        // sending. Closing now would cause a TCP reset, which could destroy the response.
        StopReason::Closed(_)
            if !activity.has_http_ended()
                && (activity.has_partial_request() || client.socket.has_unread_input()) =>
        {
            // Boxed to keep this rare path out of the connection future.
            let lingering = Box::pin(lingering_close::close_with_shutdown(
                SocketIo(Arc::clone(&client.socket)),
                &server.drained,
            ));
            tokio::select! {
                () = lingering => {}
                () = server.proxy.shutdown.reached(Phase::GraceExpired) => {}
            }
        }
        StopReason::Closed(_) | StopReason::Idle => {}
    }
}

/// Counts and logs a request that hyper has rejected, and that therefore has no line in the access
/// log.
fn report_unparsable(server: &Server, client: &Client, error: &hyper::Error) {
    static WARNINGS: LogLimiter<60, (), 10> = LogLimiter::new();
    server.proxy.metrics.unparsable_requests.inc();
    if WARNINGS.allow() {
        // hyper's message is fixed text, which quotes nothing from the request.
        tracing::warn!(
            client = client.peer.map(tracing::field::display), cause = %error,
            "rejected a request that cannot be parsed; see \
             docs/reference/http.md#unparsable-requests"
        );
    }
}

/// Serves requests until the connection closes or becomes idle.
async fn serve_until_idle(connection: &Connection<'_>, io: Io) -> ServeResult {
    let Connection {
        server,
        settings,
        client,
        activity,
    } = connection;
    let service = service_fn(|request| {
        handle(
            Arc::clone(&server.proxy),
            client.clone(),
            activity.begin_request(),
            request,
        )
    });
    let serving = http1::Builder::new()
        .preserve_header_case(true)
        // Applies to headers whose original case is unknown. Some old clients match `Content-Type`
        // case-sensitively.
        .title_case_headers(true)
        // A half-closed client still receives its response. `Client` detects real disconnects.
        .half_close(true)
        // hyper requires at least 8 KiB.
        .max_buf_size(settings.max_header_bytes.max(8 * 1024))
        .max_header_size(settings.max_header_bytes)
        .serve_connection(TokioIo::new(io), service)
        .with_upgrades();
    let mut timed = TimedConnection::new(serving, Arc::clone(activity));
    let reason = tokio::select! {
        // Poll the connection first, so that `is_blocked` below is true only if output could not be
        // flushed.
        biased;
        reason = &mut timed => reason,
        // Keep-alive connections stay open until draining has finished. A request in transit then
        // gets 503 `draining` instead of a closed connection.
        () = server.drained.cancelled() => {
            if !activity.is_blocked() {
                return ServeResult::Closed(StopReason::Idle);
            }
            timed.connection().graceful_shutdown();
            (&mut timed).await
        }
    };
    // Park the connection only if `timed` reported it as open and idle.
    if !matches!(reason, StopReason::Idle) {
        return ServeResult::Closed(reason);
    }
    // `into_parts` returns `None` only after an upgrade, and an upgraded connection is never
    // reported as idle.
    let Some(parts) = timed.into_inner().into_parts() else {
        return ServeResult::Closed(StopReason::Idle);
    };
    let mut io = parts.io.into_inner();
    io.put_back(&parts.read_buf);
    ServeResult::Parked(io)
}

/// Serves an HTTP/2 connection until it closes. Sends GOAWAY when shutdown starts.
pub(super) async fn serve_http2(connection: &Connection<'_>, io: Io) {
    let Connection {
        server,
        settings,
        client,
        activity,
    } = connection;
    let shutdown = &server.proxy.shutdown;
    let (is_late, late_request) = (shutdown.phase() > Phase::Running, Notify::new());
    let service = service_fn(|request| {
        if is_late {
            late_request.notify_one();
        }
        handle(
            Arc::clone(&server.proxy),
            client.clone(),
            activity.begin_request(),
            request,
        )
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
        () = shutdown.reached(if is_late { Phase::Draining } else { Phase::NotReady }) => {}
        // A client that connects during `server.shutdown_delay` is still being sent here. With an
        // immediate GOAWAY, it could reconnect again and again without sending its request.
        () = late_request.notified() => {}
    }
    timed.connection().graceful_shutdown();
    tokio::select! {
        biased;
        _ = &mut timed => return,
        () = server.drained.cancelled() => {}
    }
    // All requests have ended. Stay open only to flush output that the client has not read yet.
    if activity.is_blocked() {
        let _ = timed.await;
    }
}
