//! The admin API's HTTP server, which serves one request per connection.
//!
//! At the connection limit it closes the oldest incomplete request, so slow clients cannot block health probes.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::{Request, StatusCode, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{Notify, Semaphore},
    time::{sleep, timeout},
};
use tokio_util::task::TaskTracker;

use super::{Admin, response::AdminResponse};
use crate::telemetry::log::with_sources;

const MAX_CONNECTIONS: usize = 64;
const HEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum lifetime of a connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long pending responses may take after the listener stops.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(150);
/// The maximum size of the request line and headers.
const MAX_HEAD_BYTES: usize = 16 * 1024;
/// An oversized body is read and discarded up to this multiple of its limit, so that the client receives the error
/// response instead of a connection reset.
const BODY_DISCARD_FACTOR: usize = 4;

/// See [`Admin::serve`].
pub(super) async fn serve(admin: Arc<Admin>, listener: TcpListener, stop: impl Future<Output = ()>) {
    let tracker = TaskTracker::new();
    tokio::select! {
        () = accept(admin, listener, &tracker) => {}
        () = stop => {}
    }
    tracker.close();
    let _ = timeout(SHUTDOWN_GRACE, tracker.wait()).await;
}

async fn accept(admin: Arc<Admin>, listener: TcpListener, tracker: &TaskTracker) {
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let incomplete = Arc::new(IncompleteRequests::default());
    loop {
        match listener.accept().await {
            Ok((stream, peer)) => {
                if permits.available_permits() == 0 {
                    incomplete.evict_oldest();
                }
                let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
                let admin = Arc::clone(&admin);
                let guard = IncompleteRequests::register(&incomplete);
                tracker.spawn(async move {
                    let evicted = Arc::clone(&guard.evicted);
                    tokio::select! {
                        _ = timeout(CONNECTION_TIMEOUT, serve_connection(admin, stream, peer, &guard)) => {}
                        () = evicted.notified() => tracing::debug!(%peer, "admin connection limit reached, closed the oldest incomplete request"),
                    }
                    drop(permit);
                });
            }
            Err(error) => {
                // Usually the process is temporarily out of file descriptors. Back off to avoid a busy loop.
                tracing::warn!(error = with_sources(&error), "failed to accept an admin connection");
                sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// The connections that have not yet sent a complete request.
#[derive(Debug, Default)]
struct IncompleteRequests(Mutex<Queue>);

/// The connections still sending a request, keyed by ID. IDs increase, so the first entry is the oldest.
#[derive(Debug, Default)]
struct Queue {
    next_id: u64,
    waiting: BTreeMap<u64, Arc<Notify>>,
}

impl IncompleteRequests {
    fn register(incomplete: &Arc<Self>) -> IncompleteRequestGuard {
        let evicted = Arc::new(Notify::new());
        let mut queue = incomplete.queue();
        let id = queue.next_id;
        queue.next_id += 1;
        queue.waiting.insert(id, Arc::clone(&evicted));
        drop(queue);
        IncompleteRequestGuard { incomplete: Arc::clone(incomplete), id, evicted }
    }

    /// Closes the oldest connection that is still sending its request. If there is none, every connection is already
    /// being served, so one will close soon anyway.
    fn evict_oldest(&self) {
        if let Some((_, evicted)) = self.queue().waiting.pop_first() {
            evicted.notify_one();
        }
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        // Poisoning is harmless: no critical section can leave the queue inconsistent.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Keeps a connection in [`IncompleteRequests`] until its request is complete or the guard is dropped.
struct IncompleteRequestGuard {
    incomplete: Arc<IncompleteRequests>,
    id: u64,
    evicted: Arc<Notify>,
}

impl IncompleteRequestGuard {
    /// Marks the request as fully received, so that its connection is not closed to make room for a new one.
    fn mark_complete(&self) {
        self.incomplete.queue().waiting.remove(&self.id);
    }
}

impl Drop for IncompleteRequestGuard {
    fn drop(&mut self) {
        self.mark_complete();
    }
}

/// Returns the body, or `None` if it is incomplete or exceeds `limit` bytes.
async fn read_body(mut body: Incoming, limit: usize) -> Option<Bytes> {
    let mut collected = BytesMut::new();
    let mut length = 0_usize;
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame.ok()?.into_data() else { continue };
        length = length.saturating_add(data.len());
        if length > limit.saturating_mul(BODY_DISCARD_FACTOR) {
            return None;
        }
        if length <= limit {
            collected.extend_from_slice(&data);
        }
    }
    (length <= limit).then(|| collected.freeze())
}

async fn serve_connection(admin: Arc<Admin>, stream: TcpStream, peer: SocketAddr, guard: &IncompleteRequestGuard) {
    let service = service_fn(move |request: Request<Incoming>| {
        let admin = Arc::clone(&admin);
        async move {
            let (head, body) = request.into_parts();
            let body = read_body(body, admin.body_limit(&head.headers)).await;
            guard.mark_complete();
            // Spawned so that an operator's change is completed and audited even if the client disconnects.
            let handler = tokio::spawn(async move { admin.handle(peer, &head, body.as_ref()).await });
            let response = handler.await.unwrap_or_else(|_panicked| {
                AdminResponse::problem(
                    StatusCode::INTERNAL_SERVER_ERROR,
                    "The request handler panicked. See the oncegate log.",
                )
            });
            Ok::<_, Infallible>(response.into_response())
        }
    });
    let result = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(MAX_HEAD_BYTES)
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service)
        .await;
    if let Err(error) = result {
        tracing::debug!(%peer, error = with_sources(&error), "admin connection failed");
    }
}
