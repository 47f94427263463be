//! The admin API: health checks, metrics, draining and record management.
//!
//! It has its own listener and limits, so it stays reachable when the proxy is overloaded. `/livez`, `/readyz` and
//! `/metrics` are unauthenticated. All other endpoints require `admin.token` and are disabled if it is not set.

mod audit;
mod readiness;
mod records;
mod response;
mod server;
mod token;

use std::{fmt, net::SocketAddr, sync::Arc};

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use http::{HeaderMap, Method, StatusCode, header, request::Parts};
use tokio::{net::TcpListener, sync::Notify};

pub use self::response::AdminResponse;
use self::{
    audit::AuditLog,
    readiness::ReadinessCheck,
    records::{RecordsApi, RecordsRequest},
    token::Token,
};
use crate::{
    jwt::Verifier,
    routes::RouteTable,
    runtime::shutdown::{Phase, Shutdown},
    store::Store,
    telemetry::{metrics::Metrics, shadow_stats::ShadowRegistry, timestamp},
};

/// The `[admin]` section of the configuration.
#[derive(Clone, PartialEq, Eq)]
pub struct Settings {
    /// The listen address, or `None` for `"off"`.
    pub listen: Option<String>,
    /// The bearer token, or `None` if it is unset or empty.
    pub token: Option<String>,
}

impl fmt::Debug for Settings {
    /// Redacts the token.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let token = self.token.as_ref().map(|_| "***");
        f.debug_struct("Settings").field("listen", &self.listen).field("token", &token).finish()
    }
}

/// The admin API's router and shared state.
#[derive(Debug)]
pub struct Admin {
    token: ArcSwapOption<Token>,
    readiness_check: ReadinessCheck,
    records: RecordsApi,
    audit: AuditLog,
    shadow_stats: Arc<ShadowRegistry>,
    shutdown: Shutdown,
    drain: Arc<Notify>,
    metrics: Arc<Metrics>,
}

impl Admin {
    /// Creates the admin API. `drain` is notified on each `POST /drain`.
    pub fn new(
        settings: &Settings,
        store: Arc<dyn Store>,
        shadow_stats: Arc<ShadowRegistry>,
        shutdown: Shutdown,
        drain: Arc<Notify>,
        metrics: Arc<Metrics>,
    ) -> Arc<Self> {
        let readiness_check = ReadinessCheck::new(Arc::clone(&store), shutdown.clone());
        let admin = Self {
            token: ArcSwapOption::empty(),
            readiness_check,
            records: RecordsApi::new(store, Arc::clone(&metrics)),
            audit: AuditLog::default(),
            shadow_stats,
            shutdown,
            drain,
            metrics,
        };
        admin.reload(settings);
        Arc::new(admin)
    }

    /// Applies a new token. Changing the listen address requires a restart.
    pub fn reload(&self, settings: &Settings) {
        self.token.store(settings.token.as_deref().map(|token| Arc::new(Token::new(token))));
    }

    /// Sets the dependencies that `/readyz` checks. The store and the JWT signing keys are checked only if at least one
    /// route enforces idempotency.
    pub fn configure_readiness(&self, routes: &RouteTable, verifier: Option<Arc<Verifier>>) {
        self.readiness_check.configure(routes.enforcing().next().is_some(), verifier);
    }

    /// Serves until `stop` completes, then waits briefly for pending responses to be written.
    pub async fn serve(self: Arc<Self>, listener: TcpListener, stop: impl Future<Output = ()>) {
        server::serve(self, listener, stop).await;
    }

    /// Handles one request. `body` is `None` if it exceeded [`Admin::body_limit`] or was incomplete.
    pub async fn handle(&self, peer: SocketAddr, head: &Parts, body: Option<&Bytes>) -> AdminResponse {
        let (method, path) = (&head.method, head.uri.path());
        match path {
            "/livez" => get_only(method, || AdminResponse::text(StatusCode::OK, "ok\n")),
            "/readyz" => {
                let readiness = self.readiness_check.readiness().await;
                get_only(method, || readiness.to_response())
            }
            "/metrics" => get_only(method, || self.metrics_response(&head.headers)),
            _ => match self.authorize(&head.headers) {
                Ok(()) => self.handle_authorized(peer, head, body).await,
                Err(response) => {
                    self.audit.request_unauthorized(peer, method, path, response.status);
                    response
                }
            },
        }
    }

    /// Returns the maximum request body size in bytes, which is smaller for unauthorized requests.
    #[must_use]
    pub fn body_limit(&self, headers: &HeaderMap) -> usize {
        if self.authorize(headers).is_ok() { MAX_AUTHORIZED_BODY_BYTES } else { MAX_UNAUTHORIZED_BODY_BYTES }
    }

    fn metrics_response(&self, headers: &HeaderMap) -> AdminResponse {
        let accept = headers.get(header::ACCEPT).and_then(|accept| accept.to_str().ok());
        let (content_type, body) = self.metrics.encode(accept);
        AdminResponse { content_type, ..AdminResponse::text(StatusCode::OK, &body) }
    }

    async fn handle_authorized(&self, peer: SocketAddr, head: &Parts, body: Option<&Bytes>) -> AdminResponse {
        let (method, path) = (&head.method, head.uri.path());
        match path {
            "/drain" if method == Method::POST => {
                self.audit.drain_requested(peer);
                // Mark the instance as not ready before responding, so that `/readyz` already fails when the client
                // receives the 202.
                self.shutdown.advance(Phase::NotReady);
                self.drain.notify_one();
                AdminResponse::json(StatusCode::ACCEPTED, &serde_json::json!({ "draining": true }))
            }
            "/drain" => method_not_allowed("POST"),
            "/shadow" => {
                let (since, routes) = self.shadow_stats.snapshot();
                let since = timestamp::rfc3339(since);
                get_only(method, || {
                    AdminResponse::json(StatusCode::OK, &serde_json::json!({ "since": since, "routes": routes }))
                })
            }
            _ => match path.strip_prefix("/records") {
                Some(subpath) if subpath.is_empty() || subpath.starts_with('/') => {
                    let request = RecordsRequest { peer, method, subpath, query: head.uri.query(), body };
                    self.records.handle(&self.audit, &request).await
                }
                Some(_) | None => not_found(),
            },
        }
    }

    fn authorize(&self, headers: &HeaderMap) -> Result<(), AdminResponse> {
        let token = self.token.load();
        let Some(token) = token.as_deref() else {
            return Err(AdminResponse::problem(
                StatusCode::FORBIDDEN,
                "This endpoint is disabled because `admin.token` is not set. Only /livez, /readyz and /metrics work \
                 without a token.",
            ));
        };
        if !token.is_presented_in(headers) {
            let detail = "The admin token is missing or incorrect. Send the value of `admin.token` as \
                `Authorization: Bearer TOKEN`.";
            let problem = AdminResponse::problem(StatusCode::UNAUTHORIZED, detail);
            return Err(problem.with_header("WWW-Authenticate", "Bearer realm=\"oncegate\""));
        }
        // Reject requests from web pages, even with a valid token. DNS rebinding is not a threat, because browsers
        // never attach a bearer token automatically, so `Host` is not checked.
        if headers.contains_key(header::ORIGIN) {
            return Err(AdminResponse::problem(
                StatusCode::FORBIDDEN,
                "Browser requests are not allowed. Remove the `Origin` header.",
            ));
        }
        Ok(())
    }
}

/// Large enough for a resolve request that includes a response body to replay.
const MAX_AUTHORIZED_BODY_BYTES: usize = 1 << 20;
/// The body limit for requests without a valid token. Their body is unused but must still be read: closing a socket
/// with unread data resets the connection, and the client may lose the response.
const MAX_UNAUTHORIZED_BODY_BYTES: usize = 64 << 10;

fn get_only(method: &Method, respond: impl FnOnce() -> AdminResponse) -> AdminResponse {
    if matches!(*method, Method::GET | Method::HEAD) { respond() } else { method_not_allowed("GET, HEAD") }
}

fn method_not_allowed(allow: &'static str) -> AdminResponse {
    let detail = "This endpoint does not support the request method. Use one listed in the `Allow` header.";
    AdminResponse::problem(StatusCode::METHOD_NOT_ALLOWED, detail).with_header("Allow", allow)
}

fn not_found() -> AdminResponse {
    AdminResponse::problem(StatusCode::NOT_FOUND, "The admin API has no endpoint at this path.")
}

#[cfg(test)]
mod tests;
