//! The admin API: health checks, metrics, draining, record management and the web console.
//!
//! It has its own listener and limits, so it stays reachable when the proxy is overloaded. `/livez`, `/readyz`,
//! `/metrics` and static files are unauthenticated. All other endpoints require the admin token and are disabled
//! without one.

pub(crate) mod api;
mod audit;
mod auth;
mod console;
mod error;
mod extract;
mod readiness;
mod records;
mod server;
pub mod token_file;

use std::{fmt, net::SocketAddr, path::PathBuf, sync::Arc};

use axum::{
    Extension, Router,
    extract::State,
    middleware,
    response::IntoResponse,
    routing::{get, post},
};
use http::{HeaderMap, StatusCode, header};
use serde_json::json;
use tokio::{net::TcpListener, sync::Notify};

use self::{api::ShadowCounts, auth::Auth, error::ApiError, extract::Json, readiness::ReadinessCheck};
use crate::{
    jwt::Verifier,
    routes::RouteTable,
    runtime::shutdown::{Phase, Shutdown},
    store::Store,
    telemetry::{log::with_sources, metrics::Metrics, shadow_stats::ShadowRegistry, timestamp},
};

/// The `[admin]` section of the configuration.
#[derive(Clone, PartialEq, Eq)]
pub struct Settings {
    /// The listen address, or `None` for `"off"`.
    pub listen: Option<String>,
    /// The bearer token, or `None` if it is unset or empty.
    pub token: Option<String>,
    /// The file that supplies the token if `token` is `None`.
    pub token_file: Option<PathBuf>,
}

impl Settings {
    /// Sets a missing `token` from `token_file`, creating the file if necessary. Blocks on file I/O.
    ///
    /// A failure is only logged, because the proxy can serve requests without the admin API.
    pub fn load_token_file(&mut self) {
        let (Some(_), None, Some(path)) = (&self.listen, &self.token, &self.token_file) else { return };
        match token_file::read_or_create(path) {
            Ok(token) => self.token = Some(token),
            Err(error) => tracing::warn!(
                ?path,
                error = with_sources(&error),
                "cannot use admin.token_file; fix the file or its directory, or set admin.token"
            ),
        }
    }
}

impl fmt::Debug for Settings {
    /// Redacts the token.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let token = self.token.as_ref().map(|_| "***");
        f.debug_struct("Settings")
            .field("listen", &self.listen)
            .field("token", &token)
            .field("token_file", &self.token_file)
            .finish()
    }
}

/// The admin API and the state that its handlers share.
pub struct Admin {
    auth: Arc<Auth>,
    readiness_check: ReadinessCheck,
    store: Arc<Store>,
    shadow_stats: Arc<ShadowRegistry>,
    shutdown: Shutdown,
    drain: Arc<Notify>,
    metrics: Arc<Metrics>,
}

impl Admin {
    /// Creates the admin API. `drain` is notified on each `POST /drain`.
    pub fn new(
        settings: &Settings,
        store: Arc<Store>,
        shadow_stats: Arc<ShadowRegistry>,
        shutdown: Shutdown,
        drain: Arc<Notify>,
        metrics: Arc<Metrics>,
    ) -> Arc<Self> {
        let readiness_check = ReadinessCheck::new(Arc::clone(&store), shutdown.clone());
        let admin = Self { auth: Arc::default(), readiness_check, store, shadow_stats, shutdown, drain, metrics };
        admin.reload(settings);
        Arc::new(admin)
    }

    /// Applies a new token. Changing the listen address requires a restart.
    pub fn reload(&self, settings: &Settings) {
        self.auth.set_token(settings.token.as_deref());
    }

    /// Sets the dependencies that `/readyz` checks. The store and the JWT signing keys are checked only if at least one
    /// route enforces idempotency.
    pub fn configure_readiness(&self, routes: &RouteTable, verifier: Option<Arc<Verifier>>) {
        self.readiness_check.configure(routes.enforcing().next().is_some(), verifier);
    }

    /// Serves until `stop` completes, then waits briefly for pending responses to be written.
    pub async fn serve(self: Arc<Self>, listener: TcpListener, stop: impl Future<Output = ()>) {
        server::serve(listener, self.router(), Arc::clone(&self.auth), stop).await;
    }

    /// Returns all routes. Each request must have the client's [`SocketAddr`] as an extension.
    fn router(self: &Arc<Self>) -> Router {
        let protected: Router = Router::new()
            .merge(records::router(Arc::clone(&self.store), Arc::clone(&self.metrics)))
            .route("/drain", post(drain))
            .route("/overview", get(overview))
            .route("/shadow", get(shadow))
            .method_not_allowed_fallback(method_not_allowed)
            .fallback(async || ApiError::new(StatusCode::NOT_FOUND, "The admin API has no endpoint at this path."))
            .with_state(Arc::clone(self));
        // A layer on `protected` itself would run after routing, and axum would add an `Allow` header to a 401.
        let authenticated: Router = Router::new()
            .fallback_service(protected)
            .layer(middleware::map_request_with_state(Arc::clone(&self.auth), auth::require_token));
        Router::new()
            .merge(console::router())
            .route("/livez", get(async || "ok\n"))
            .route("/readyz", get(readyz))
            .route("/metrics", get(metrics))
            .route("/openapi.json", get(openapi))
            .method_not_allowed_fallback(method_not_allowed)
            .fallback_service(authenticated)
            .with_state(Arc::clone(self))
    }
}

async fn readyz(State(admin): State<Arc<Admin>>, uri: http::Uri) -> Result<impl IntoResponse, ApiError> {
    let reasons = admin.readiness_check.reasons(readiness::excludes_store(uri.query())?).await;
    let status = if reasons.is_empty() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    Ok((status, Json(json!({ "ready": reasons.is_empty(), "reasons": reasons }))))
}

async fn metrics(State(admin): State<Arc<Admin>>, headers: HeaderMap) -> impl IntoResponse {
    let accept = headers.get(header::ACCEPT).and_then(|accept| accept.to_str().ok());
    let (content_type, body) = admin.metrics.encode(accept);
    ([(header::CONTENT_TYPE, content_type)], body)
}

async fn openapi() -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "application/json")], include_str!("admin/openapi.json"))
}

async fn drain(State(admin): State<Arc<Admin>>, Extension(peer): Extension<SocketAddr>) -> impl IntoResponse {
    audit::drain_requested(peer);
    // Change the phase before responding, so that `/readyz` already fails when the client receives the 202.
    admin.shutdown.advance(Phase::NotReady);
    admin.drain.notify_one();
    (StatusCode::ACCEPTED, Json(json!({ "draining": true })))
}

async fn overview(State(admin): State<Arc<Admin>>) -> impl IntoResponse {
    let reasons = admin.readiness_check.reasons(false).await;
    Json(json!({
        "version": env!("CARGO_PKG_VERSION"),
        "since": timestamp::rfc3339(admin.metrics.started_at()),
        "ready": reasons.is_empty(),
        "reasons": reasons,
        "routes": admin.metrics.route_totals(),
    }))
}

async fn shadow(State(admin): State<Arc<Admin>>) -> Json<ShadowCounts> {
    let (since, routes) = admin.shadow_stats.snapshot();
    Json(ShadowCounts { since: timestamp::rfc3339(since), routes, unmatched: admin.shadow_stats.unmatched().busiest() })
}

/// axum adds the `Allow` header.
async fn method_not_allowed() -> ApiError {
    let detail = "This endpoint does not support the request method. Use one listed in the `Allow` header.";
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, detail)
}

#[cfg(test)]
mod tests;
