//! The HTTP server that clients connect to.

mod activity;
mod activity_io;
mod backlog;
mod client;
mod connection;
mod keep_alive;
mod lingering_close;
pub(crate) mod listener;
mod negotiate;
mod request;
mod socket;
mod stall_timeout;
mod timeouts;

use std::{sync::Arc, time::Duration};

use tokio::{sync::Notify, time::timeout};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use self::listener::Listener;
use crate::{
    proxy::{ConfigSnapshot, Proxy},
    runtime::{shutdown::Phase, workers::Workers},
    telemetry::metrics::Sample,
};

/// Time allowed for storing unknown outcomes once the shutdown grace period has expired. It is
/// short because the process must then exit within one second.
const FINAL_WRITES_TIMEOUT: Duration = Duration::from_millis(300);
/// Time allowed at the end of shutdown for sending error responses to the requests that were
/// aborted.
const FINAL_RESPONSES_TIMEOUT: Duration = Duration::from_millis(100);

/// Serves a [`Proxy`] to clients and tracks their connections.
pub struct Server {
    proxy: Arc<Proxy>,
    /// Open client connections, for `server.max_connections`. Shutdown waits for them to flush
    /// their last responses.
    connections: TaskTracker,
    /// Wakes the accept loop after a connection closes or the limit changes.
    capacity_changed: Notify,
    /// Cancelled once no request is running at shutdown. Connections then flush and close.
    drained: CancellationToken,
}

impl Server {
    /// Creates a server for `proxy`. Call [`serve`](Self::serve) to start accepting connections.
    pub fn new(proxy: Arc<Proxy>) -> Arc<Self> {
        Arc::new(Self {
            proxy,
            connections: TaskTracker::new(),
            capacity_changed: Notify::new(),
            drained: CancellationToken::new(),
        })
    }

    /// Replaces the configuration for new connections and requests.
    pub fn reload(&self, config: ConfigSnapshot) {
        self.proxy.reload(config);
        self.capacity_changed.notify_one();
    }

    /// Returns the server's and the proxy's metrics that are sampled at scrape time.
    pub fn samples(&self) -> Vec<Sample> {
        let open = self.connections.len();
        let limit = self.proxy.config.load().settings.max_connections;

        let mut samples = vec![
            Sample::gauge(
                "oncegate_connections",
                "Open client connections",
                open as f64,
            ),
            Sample::gauge(
                "oncegate_connections_limit",
                "Maximum number of client connections (server.max_connections)",
                limit as f64,
            ),
        ];
        samples.extend(self.proxy.samples());
        samples
    }

    /// Serves connections on `workers` until shutdown has drained all requests or its grace period
    /// has expired.
    pub async fn serve(self: Arc<Self>, listener: Listener, workers: Arc<Workers>) {
        self.accept_loop(&listener, &workers).await;
        drop(listener);

        // `TaskTracker::wait` completes only on a closed tracker. Closing does not prevent new
        // tasks.
        self.proxy.requests.close();
        self.proxy.outcome_tasks.close();
        self.connections.close();

        tokio::select! {
            () = self.drain() => return,
            () = self.proxy.shutdown.reached(Phase::GraceExpired) => {}
        }
        self.finish_after_grace().await;
    }

    /// Waits until all requests have ended, their outcomes are stored, and all connections have
    /// closed.
    async fn drain(&self) {
        let proxy = &self.proxy;
        proxy.requests.wait().await;
        proxy.outcome_tasks.wait().await;

        // If a client has left during a response, a task reads the rest from the upstream. It
        // counts as a request, and an execution may have started one since the first wait.
        proxy.requests.wait().await;

        // An upstream that responded early may still be receiving a request body.
        proxy.config.load_full().upstream.wait_for_uploads().await;

        self.close_connections().await;
    }

    /// Waits briefly for the executions that the end of the grace period has interrupted. Each of
    /// them notices [`Phase::GraceExpired`] itself, in `proxy::protect::execute`, stores an unknown
    /// outcome and replies to its client.
    ///
    /// This function aborts nothing, and only stops waiting. Whatever still runs afterwards is
    /// dropped when `cli::run` stops the worker threads and the main runtime.
    async fn finish_after_grace(&self) {
        let proxy = &self.proxy;
        let stored = timeout(FINAL_WRITES_TIMEOUT, proxy.outcome_tasks.wait()).await;
        if stored.is_err() {
            tracing::error!(
                claims = proxy.outcome_tasks.len(),
                "shutting down before all outcomes were stored; they become unknown when their \
                 leases expire"
            );
        }

        let final_responses = async {
            proxy.requests.wait().await;
            self.close_connections().await;
        };
        let sent = timeout(FINAL_RESPONSES_TIMEOUT, final_responses).await;
        if sent.is_err() {
            tracing::warn!(
                requests = proxy.requests.len(),
                "aborted requests that were still running after server.shutdown_grace"
            );
        }
    }

    async fn close_connections(&self) {
        self.drained.cancel();
        self.connections.wait().await;
    }
}
