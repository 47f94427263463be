//! Serves a client connection over HTTP/1.1.

use std::sync::Arc;

use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;

use super::{Connection, Io};
use crate::{
    runtime::shutdown::Phase,
    server::{
        Server,
        activity::Activity,
        client::Client,
        lingering_close,
        socket::SocketIo,
        timeouts::{StopReason, TimedConnection},
    },
    telemetry::LogLimiter,
};

/// hyper panics if its HTTP/1 buffer is limited to less than this.
const MIN_BUFFER_BYTES: usize = 8 << 10;

/// Why hyper stopped serving an HTTP/1.1 connection.
enum ServeResult {
    /// The connection has closed or must be closed.
    Closed(CloseReason),
    /// The connection is idle and hyper has returned its I/O.
    Parked(Io),
}

/// Why an HTTP/1.1 connection is closed.
enum CloseReason {
    /// hyper has finished the connection and sent all output.
    Finished,
    /// hyper has ended the connection with an error.
    Failed(hyper::Error),
    /// The header, idle or write-stall timeout has expired.
    TimedOut,
    /// Shutdown has drained all requests, and no output is pending.
    Drained,
}

/// Serves HTTP/1.1 requests until the connection closes.
pub(in crate::server) async fn serve(connection: &Connection<'_>, mut io: Io) {
    let Connection {
        server,
        client,
        activity,
        ..
    } = connection;

    let reason = loop {
        // The future is boxed so that hyper's state is freed while the connection is parked.
        // Buffers are three quarters of a connection's memory.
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
            // timeout is also due. The next read reports any socket error.
            biased;
            _ = client.socket.readable() => {}
            () = activity.timed_out() => break CloseReason::TimedOut,
            () = server.drained.cancelled() => return,
        }
    };

    close_http1(connection, &reason).await;
}

/// Ends an HTTP/1.1 connection so that the client gets a complete response, or can tell that it
/// did not. The socket itself closes when it is dropped.
async fn close_http1(connection: &Connection<'_>, reason: &CloseReason) {
    let Connection {
        server,
        client,
        activity,
        ..
    } = connection;

    if let CloseReason::Failed(error) = reason
        && error.is_parse()
    {
        report_unparsable(server, client, error);
    }

    if activity.is_close_delimited() {
        // `request::handle` has set the socket to close with a TCP reset, so that a truncated body
        // does not appear complete. After an error, or if a write is still waiting for the client
        // to read, the body may be truncated, so the setting stays. Otherwise the body is complete,
        // and a normal close marks its end.
        if matches!(reason, CloseReason::Failed(_)) || activity.is_blocked() {
            tracing::debug!("reset a client connection because its response was incomplete");
            return;
        }
        client.socket.close_normally();
    }

    match reason {
        CloseReason::Finished | CloseReason::Failed(_) => {
            // Closing while the client sends would cause a TCP reset, which could destroy the
            // response.
            if may_still_be_sending(client, activity) {
                // The future is boxed to keep this rare path out of the connection's future.
                Box::pin(linger(server, client)).await;
            }
        }
        CloseReason::TimedOut => tracing::debug!("closed a client connection after a timeout"),
        CloseReason::Drained => {}
    }
}

/// Returns whether more of an HTTP request may arrive from the client.
fn may_still_be_sending(client: &Client, activity: &Activity) -> bool {
    if activity.has_http_ended() {
        return false;
    }
    activity.has_partial_request() || client.socket.has_unread_input()
}

/// Discards the client's input for a limited time, so that it can read its response first.
async fn linger(server: &Server, client: &Client) {
    let io = SocketIo(Arc::clone(&client.socket));
    tokio::select! {
        () = lingering_close::close_with_shutdown(io, &server.drained) => {}
        () = server.proxy.shutdown.reached(Phase::GraceExpired) => {}
    }
}

/// Counts and logs a request that hyper has rejected, and that therefore has no line in the access
/// log.
fn report_unparsable(server: &Server, client: &Client, error: &hyper::Error) {
    // At most 10 lines are logged in 60 seconds.
    static WARNINGS: LogLimiter<60, (), 10> = LogLimiter::new();

    server.proxy.metrics.unparsable_requests.inc();
    if WARNINGS.allow() {
        // hyper's message is fixed text, which quotes nothing from the request.
        tracing::warn!(
            client = client.peer.map(tracing::field::display),
            cause = %error,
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
        activity,
        ..
    } = connection;

    let service = service_fn(|request| connection.start_request(request));
    let serving = http1::Builder::new()
        .preserve_header_case(true)
        // This applies to headers whose original case is unknown. Some old clients match
        // `Content-Type` case-sensitively.
        .title_case_headers(true)
        // A half-closed client still receives its response. `Client` detects real disconnects.
        .half_close(true)
        .max_buf_size(settings.max_header_bytes.max(MIN_BUFFER_BYTES))
        .max_header_size(settings.max_header_bytes)
        .serve_connection(TokioIo::new(io), service)
        .with_upgrades();
    // `timed` drives hyper until the connection closes, times out, or is idle long enough to park.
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
                return ServeResult::Closed(CloseReason::Drained);
            }
            timed.connection().graceful_shutdown();
            (&mut timed).await
        }
    };
    match reason {
        StopReason::Closed(Ok(())) => return ServeResult::Closed(CloseReason::Finished),
        StopReason::Closed(Err(error)) => return ServeResult::Closed(CloseReason::Failed(error)),
        StopReason::TimedOut => return ServeResult::Closed(CloseReason::TimedOut),
        StopReason::Idle => {}
    }

    // `into_parts` returns `None` only after an upgrade, and an upgraded connection is never
    // reported as idle.
    let Some(parts) = timed.into_inner().into_parts() else {
        return ServeResult::Closed(CloseReason::Drained);
    };
    let mut io = parts.io.into_inner();
    // hyper may have read bytes that it has not parsed. The next read from `io` returns them first.
    io.put_back(&parts.read_buf);
    ServeResult::Parked(io)
}
