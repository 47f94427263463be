//! Serves a client connection over HTTP/1.1.
//!
//! hyper serves requests until the connection closes or becomes idle. An idle connection is
//! *parked*: hyper's state and buffers are dropped, and are created again when input arrives.
//!
//! A connection is *blocked* while a write waits for the client to read. At shutdown, the server
//! *drains*: it waits for the running requests, and then cancels `Server::drained`. A connection
//! stays open until then, so that a request in transit gets a 503 instead of a closed connection.
//!
//! The socket closes when it is dropped. Before that, [`close`] takes three steps:
//!
//! 1. It reports a request that hyper could not parse.
//! 2. It chooses how a *close-delimited* response ends. Such a body has neither a length nor
//!    chunks, so a normal close says that it is complete, and a TCP reset says that it is not.
//! 3. It *lingers* if the client may still be sending: it discards input for a while. Closing with
//!    unread input would cause a TCP reset, which could destroy the response.

use std::sync::Arc;

use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;

use super::{Connection, Io};
use crate::{
    proxy::Settings,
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

/// Why hyper stopped serving a connection.
enum ServeResult {
    /// The connection has closed or must be closed.
    Closed(CloseReason),
    /// The connection is idle and hyper has returned its I/O.
    Parked(Io),
}

/// Why a connection is closed.
enum CloseReason {
    /// hyper has finished the connection and sent all output.
    Finished,
    /// hyper has ended the connection with an error.
    Failed(hyper::Error),
    /// The header, idle or write-stall timeout has expired.
    TimedOut,
    /// Shutdown has drained all requests, and no output is pending.
    Drained,
    /// Another protocol, such as WebSocket, has taken over the socket.
    Upgraded,
}

/// Serves requests until the connection closes.
pub(in crate::server) async fn serve(connection: &Connection<'_>, mut io: Io) {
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
            // The socket is checked first, so that a request that has arrived is served even if the
            // timeout is also due. The next read reports any socket error.
            biased;
            _ = connection.client.socket.readable() => {}
            () = connection.activity.timed_out() => break CloseReason::TimedOut,
            // A parked connection is between requests, so dropping its socket is enough.
            () = connection.server.drained.cancelled() => return,
        }
    };

    close(connection, &reason).await;
}

/// Lets hyper serve requests until the connection closes or becomes idle.
async fn serve_until_idle(connection: &Connection<'_>, io: Io) -> ServeResult {
    let activity = &connection.activity;

    let service = service_fn(|request| connection.start_request(request));
    let serving = builder(connection.settings)
        .serve_connection(TokioIo::new(io), service)
        .with_upgrades();
    let mut timed = TimedConnection::new(serving, Arc::clone(activity));

    let stop_reason = tokio::select! {
        // hyper is polled first, so that `is_blocked` below is true only if output could not be
        // flushed.
        biased;
        stop_reason = &mut timed => stop_reason,
        () = connection.server.drained.cancelled() => {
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
                // The next read returns the bytes that hyper has read but not parsed.
                let mut io = parts.io.into_inner();
                io.put_back(&parts.read_buf);
                ServeResult::Parked(io)
            }
            None => ServeResult::Closed(CloseReason::Upgraded),
        },
    }
}

/// Returns hyper's options for a client connection.
fn builder(settings: &Settings) -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder
        .preserve_header_case(true)
        // This applies to headers whose original case is unknown. Some old clients match
        // `Content-Type` case-sensitively.
        .title_case_headers(true)
        // A half-closed client still receives its response. `Client` detects real disconnects.
        .half_close(true)
        .max_buf_size(settings.max_header_bytes.max(MIN_BUFFER_BYTES))
        .max_header_size(settings.max_header_bytes);
    builder
}

/// Prepares the end of the connection, so that the client gets a complete response or can tell that
/// it did not.
async fn close(connection: &Connection<'_>, reason: &CloseReason) {
    let client = &connection.client;
    let activity = &connection.activity;

    if let CloseReason::Failed(error) = reason
        && error.is_parse()
    {
        report_unparsable(connection.server, client, error);
    }

    // When a close-delimited response starts, its socket is set to close with a reset, so that even
    // a crash does not make it appear complete. Returning early keeps that setting, and
    // `close_normally` undoes it.
    if activity.is_close_delimited() {
        let may_be_truncated = matches!(reason, CloseReason::Failed(_)) || activity.is_blocked();
        if may_be_truncated {
            tracing::debug!("reset a client connection because its response was incomplete");
            return;
        }
        client.socket.close_normally();
    }

    match reason {
        // hyper can end the connection right after a response, such as an early 413.
        CloseReason::Finished | CloseReason::Failed(_) => {
            if may_still_be_sending(client, activity) {
                // The future is boxed to keep this rare path out of the connection's future.
                Box::pin(linger(connection.server, client)).await;
            }
        }
        CloseReason::TimedOut => tracing::debug!("closed a client connection after a timeout"),
        CloseReason::Drained | CloseReason::Upgraded => {}
    }
}

/// Returns whether more of an HTTP request may arrive from the client.
fn may_still_be_sending(client: &Client, activity: &Activity) -> bool {
    if activity.has_http_ended() {
        return false;
    }
    activity.has_partial_request() || client.socket.has_unread_input()
}

/// Discards the client's input for a limited time, so that it can read its response first. Stops
/// early if `server.shutdown_grace` expires.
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
