//! The admin API's HTTP server. A connection serves one request, unless that has a valid token and
//! a `Keep-Alive` header, as those of the CLI do.
//!
//! At the connection limit it closes the oldest incomplete request, so slow clients cannot block
//! health probes. `axum::serve` is not used because it has no timeouts or connection limit.

use std::{
    convert::Infallible,
    mem::DropGuard,
    net::SocketAddr,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use axum::{
    Router,
    body::Body,
    response::{IntoResponse, Response},
};
use futures_util::stream;
use http::{HeaderValue, Request, header};
use http_body_util::{BodyExt, Limited};
use hyper::{
    body::Incoming,
    server::conn::http1,
    service::{Service, service_fn},
};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    service::TowerToHyperService,
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{Notify, Semaphore},
    time::{sleep, timeout},
};
use tokio_util::task::TaskTracker;

use super::{auth::Auth, error::ApiError};
use crate::{
    BoxError,
    runtime::descriptors,
    telemetry::{LogLimiter, log::with_sources},
};

const MAX_CONNECTIONS: usize = 64;

/// With more open connections than this, none is kept alive. The others stay available to health
/// probes, because a connection that is kept alive is never evicted.
const MAX_KEPT_CONNECTIONS: usize = MAX_CONNECTIONS / 2;

const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// This is also how long a connection that is kept alive may be idle.
const HEADER_TIMEOUT: Duration = Duration::from_secs(2);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

const SHUTDOWN_GRACE: Duration = Duration::from_millis(150);

const MAX_HEAD_BYTES: usize = 16 * 1024;

/// The body limit for requests with a valid token. A resolve request can include a response body.
const MAX_AUTHORIZED_BODY_BYTES: usize = 1024 * 1024;

/// The body limit for requests without a valid token. Their body is unused but must still be read:
/// closing a socket with unread data resets the connection, and the client may lose the response.
const MAX_UNAUTHORIZED_BODY_BYTES: usize = 64 * 1024;

/// An oversized body is read and discarded up to this multiple of its limit, so that the client
/// receives the error response instead of a connection reset.
const BODY_DISCARD_FACTOR: usize = 4;

/// Serves `router` until `stop` completes. Here `auth` only selects the body limit. It is the
/// router that rejects invalid tokens.
pub(super) async fn serve(
    listener: TcpListener,
    router: Router,
    auth: Arc<Auth>,
    stop: impl Future<Output = ()>,
) {
    let tracker = TaskTracker::new();
    tokio::select! {
        () = accept(listener, router, auth, &tracker) => {}
        () = stop => {}
    }

    tracker.close();
    // A timeout is no error: shutdown just stops waiting for the remaining connections.
    let _ = timeout(SHUTDOWN_GRACE, tracker.wait()).await;
}

async fn accept(listener: TcpListener, router: Router, auth: Arc<Auth>, tracker: &TaskTracker) {
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    // This lists the open connections, oldest first.
    let mut open: Vec<Weak<Connection>> = Vec::new();
    let error_log = LogLimiter::<60>::new();

    loop {
        let (stream, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                // Usually the process is temporarily out of file descriptors, so retrying at once
                // would be a busy loop.
                descriptors::observe(&error);
                if error_log.allow() {
                    tracing::warn!(
                        error = with_sources(&error),
                        "failed to accept an admin connection (logged once per minute)"
                    );
                }
                sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };

        open.retain(|connection| connection.strong_count() > 0);
        if permits.available_permits() == 0 {
            evict_oldest_incomplete(&open);
        }
        // This fails only if the semaphore is closed, which never happens.
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else {
            return;
        };

        let connection = Arc::new(Connection {
            peer,
            router: router.clone(),
            auth: Arc::clone(&auth),
            tracker: tracker.clone(),
            timeout_restarted: Notify::new(),
            evictable: AtomicBool::new(true),
            evicted: Notify::new(),
        });
        open.push(Arc::downgrade(&connection));

        tracker.spawn(async move {
            tokio::select! {
                () = connection.serve(stream) => {}
                () = connection.timed_out() => {}
                () = connection.evicted.notified() => {}
            }

            // The order matters. Dropping the connection makes its entry in `open` dead. If the
            // permit were freed first, a new connection could take it while that entry is still
            // alive. `accept` could then evict the finished connection, which frees no permit.
            drop(connection);
            drop(permit);
        });
    }
}

/// Closes the oldest connection that is still receiving its request. If there is none, all are
/// already being served, so one will close soon anyway.
fn evict_oldest_incomplete(open: &[Weak<Connection>]) {
    for connection in open.iter().filter_map(Weak::upgrade) {
        // Clearing the flag ensures that a connection is chosen only once.
        let was_evictable = connection.evictable.swap(false, Relaxed);
        if was_evictable {
            tracing::debug!(
                peer = %connection.peer,
                "admin connection limit reached, closed oldest incomplete request"
            );
            connection.evicted.notify_one();
            return;
        }
    }
}

struct Connection {
    peer: SocketAddr,
    router: Router,
    auth: Arc<Auth>,
    /// The tasks of all connections. It is closed when the server stops.
    tracker: TaskTracker,
    timeout_restarted: Notify,
    /// True until the first request has been fully received or the connection has been evicted.
    evictable: AtomicBool,
    /// Notifying this closes the connection.
    evicted: Notify,
}

impl Connection {
    async fn serve(&self, stream: TcpStream) {
        // Without this option, the end of a response may only be delayed.
        let _ = stream.set_nodelay(true);

        let result = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_TIMEOUT)
            .max_buf_size(MAX_HEAD_BYTES)
            .serve_connection(
                TokioIo::new(stream),
                service_fn(|request| self.respond(request)),
            )
            .await;

        if let Err(error) = result {
            tracing::debug!(
                peer = %self.peer,
                error = with_sources(&error),
                "admin connection failed"
            );
        }
    }

    async fn timed_out(&self) {
        loop {
            let restarted = timeout(REQUEST_TIMEOUT, self.timeout_restarted.notified()).await;
            if restarted.is_err() {
                return;
            }
        }
    }

    async fn respond(&self, request: Request<Incoming>) -> Result<Response, Infallible> {
        let (mut head, body) = request.into_parts();
        // The router logs the client's address with rejected tokens and operators' changes.
        head.extensions.insert(self.peer);

        let is_authorized = self.auth.check(&head.method, &head.headers).is_ok();

        // `Connection: keep-alive` is not enough, because browsers send it. They repeat even a POST
        // if a reused connection closes, so a release could delete the record of a later attempt.
        let wants_keep_alive = is_authorized && head.headers.contains_key("keep-alive");
        if wants_keep_alive {
            self.timeout_restarted.notify_one();
        }

        let limit = if is_authorized {
            MAX_AUTHORIZED_BODY_BYTES
        } else {
            MAX_UNAUTHORIZED_BODY_BYTES
        };
        let read_result = read_body(body, limit).await;
        self.evictable.store(false, Relaxed);

        // A read error is passed on in the body, so that authentication and routing errors take
        // precedence over it.
        let buffered_body = Body::from_stream(stream::iter([read_result]));
        let request = Request::from_parts(head, buffered_body);

        // The handler runs in its own task, so that an operator's change is completed and audited
        // even if the client disconnects. A scrape ends with its connection instead, because scrapes
        // wait for each other, and abandoned ones would pile up.
        let is_scrape = request.uri().path() == "/metrics";
        let service = TowerToHyperService::new(self.router.clone());
        let handler = tokio::spawn(service.call(request));
        let _abort = is_scrape.then(|| DropGuard::new(handler.abort_handle(), |task| task.abort()));
        let result = handler
            .await
            .map_err(|_| ApiError::internal("The request handler panicked. See the oncegate log."));

        let headers = [
            (header::CACHE_CONTROL, "no-store"),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        ];
        let mut response = (headers, result).into_response();

        let has_room = self.tracker.len() <= MAX_KEPT_CONNECTIONS && !self.tracker.is_closed();
        if !(wants_keep_alive && has_room) {
            let close = HeaderValue::from_static("close");
            response.headers_mut().insert(header::CONNECTION, close);
        }
        Ok(response)
    }
}

/// Reads the whole body. Fails if it is incomplete or exceeds `limit` bytes, after discarding some
/// of the excess.
async fn read_body(body: Incoming, limit: usize) -> Result<Vec<u8>, BoxError> {
    let mut body = Limited::new(body, limit * BODY_DISCARD_FACTOR);
    let mut collected = Vec::new();
    let mut length = 0;

    while let Some(frame) = body.frame().await {
        let data = frame?.into_data().unwrap_or_default();
        length += data.len();
        if length <= limit {
            collected.extend_from_slice(&data);
        }
    }

    if length > limit {
        return Err("the request body is too large".into());
    }
    Ok(collected)
}
