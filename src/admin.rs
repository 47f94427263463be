//! The admin API: health checks, metrics, reloading, draining, record management and the web
//! console.
//!
//! It has its own listener and limits, so it stays reachable when the proxy is overloaded. Health
//! checks, `/metrics` and static files are unauthenticated. All other endpoints require the admin
//! token and are disabled without one.

pub(crate) mod api_types;
mod audit;
pub(crate) mod auth;
mod console;
mod error;
mod extract;
mod readiness;
mod records;
mod server;
pub(crate) mod token_file;

use std::{net::SocketAddr, sync::Arc};

use arc_swap::ArcSwap;
use axum::{
    Extension, Router,
    extract::State,
    middleware,
    response::IntoResponse,
    routing::{get, post},
};
use http::{HeaderMap, StatusCode, header};
use oncegate_core::routes::RouteTable;
use serde_json::{Value, json};
use tokio::{
    net::TcpListener,
    sync::{Notify, mpsc, oneshot},
};

use self::{
    api_types::Reloaded,
    auth::Auth,
    error::ApiError,
    extract::Json,
    readiness::{NotReady, ReadinessCheck},
    token_file::TokenFile,
};
use crate::{
    jwt::Verifier,
    report::Report,
    runtime::shutdown::{Phase, Shutdown},
    store::{self, Store},
    telemetry::{log::with_sources, metrics::Metrics, timestamp},
};

/// The `[admin]` section of the configuration. `Debug` redacts the token.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
pub struct Settings {
    /// The listen address, or `None` for `"off"`.
    pub listen: Option<String>,
    /// The bearer token, or `None` if it is unset or empty.
    #[debug("{:?}", token.as_ref().map(|_| "***"))]
    pub token: Option<String>,
    /// The file that supplies the token if `token` is `None`.
    pub token_file: Option<TokenFile>,
}

impl Settings {
    /// If the API is enabled, sets a missing `token` from `token_file`, creating that if necessary.
    /// Blocks on file I/O.
    ///
    /// A failure is only logged, because the proxy can serve requests without the admin API.
    pub fn load_token_file(&mut self) {
        let (Some(_), None, Some(file)) = (&self.listen, &self.token, &self.token_file) else {
            return;
        };

        match file.read_or_create() {
            Ok(token) => self.token = Some(token),
            Err(error) => tracing::warn!(
                path = ?file.path,
                error = with_sources(&error),
                "cannot use admin.token_file, so the web console and `oncegate keys` are off; fix \
                 the file, set admin.token_file to a writable path, or set admin.token or \
                 ONCEGATE_ADMIN_TOKEN"
            ),
        }
    }
}

/// A `POST /reload`, which waits for the result or for the reason why the previous configuration
/// stays in use.
pub(crate) type ReloadRequest = oneshot::Sender<Result<Reloaded, String>>;

/// The admin API and the state that its handlers share.
pub(crate) struct Admin {
    auth: Arc<Auth>,
    readiness_check: ReadinessCheck,
    store: Arc<Store>,
    shutdown: Shutdown,
    /// Notified on each `POST /drain`.
    pub(crate) drain: Notify,
    reloads: mpsc::Sender<ReloadRequest>,
    metrics: Arc<Metrics>,
    report: Box<dyn Fn() -> Report + Send + Sync>,
    /// The store and routes in use, as `/overview` shows them.
    configuration: ArcSwap<Value>,
}

impl Admin {
    /// Creates the admin API. It has no token until [`Self::set_token`]. `reloads` gets each
    /// `POST /reload`, and `report` answers `GET /report`.
    pub(crate) fn new(
        store: Arc<Store>,
        shutdown: Shutdown,
        reloads: mpsc::Sender<ReloadRequest>,
        metrics: Arc<Metrics>,
        report: Box<dyn Fn() -> Report + Send + Sync>,
    ) -> Arc<Self> {
        let readiness_check = ReadinessCheck::new(Arc::clone(&store), shutdown.clone());
        let (auth, drain, configuration) = Default::default();
        Arc::new(Self {
            auth,
            readiness_check,
            store,
            shutdown,
            drain,
            reloads,
            metrics,
            report,
            configuration,
        })
    }

    /// Applies a new token. Changing the listen address requires a restart.
    pub(crate) fn set_token(&self, settings: &Settings) {
        self.auth.set_token(settings.token.as_deref());
    }

    /// Sets what `/overview` shows, and the dependencies that `/readyz` checks. The store and the
    /// JWT signing keys are checked only if at least one route enforces idempotency.
    pub(crate) fn configure(
        &self,
        store: &store::Settings,
        routes: &RouteTable,
        verifier: Option<Arc<Verifier>>,
    ) {
        self.readiness_check
            .configure(routes.enforcing().next().is_some(), verifier);
        let routes = routes.all().map(|route| {
            json!({
                "name": route.name.to_string(),
                "mode": route.policy.mode.as_str(),
                "methods": route.policy.methods.iter().map(http::Method::as_str).collect::<Vec<_>>(),
                "host": route.matcher.host.as_ref().map(ToString::to_string),
                "path": route.template(),
            })
        });
        let store::Settings {
            location,
            namespace,
            ..
        } = store;
        self.configuration.store(Arc::new(json!({
            "store": { "kind": location.kind(), "address": location.address(), "namespace": namespace },
            "routes": routes.collect::<Vec<_>>(),
        })));
    }

    /// Serves until `stop` completes, then waits briefly for pending responses to be written.
    pub(crate) async fn serve(
        self: Arc<Self>,
        listener: TcpListener,
        stop: impl Future<Output = ()>,
    ) {
        server::serve(listener, self.router(), Arc::clone(&self.auth), stop).await;
    }

    /// Returns all routes. Each request must have the client's [`SocketAddr`] as an extension.
    fn router(self: &Arc<Self>) -> Router {
        let token_routes: Router = Router::new()
            .merge(records::router())
            .route("/drain", post(drain))
            .route("/reload", post(reload))
            .route("/overview", get(overview))
            .route(
                "/report",
                get(async |State(admin): State<Arc<Self>>| Json((admin.report)())),
            )
            .method_not_allowed_fallback(method_not_allowed)
            .fallback(async || {
                ApiError::new(
                    StatusCode::NOT_FOUND,
                    "The admin API has no endpoint at this path.",
                )
            })
            .with_state(Arc::clone(self));
        // A layer on `token_routes` itself would run after routing, and axum would add an `Allow`
        // header to a 401.
        let authenticated: Router =
            Router::new()
                .fallback_service(token_routes)
                .layer(middleware::map_request_with_state(
                    Arc::clone(&self.auth),
                    auth::require_token,
                ));
        Router::new()
            .merge(console::router(authenticated.clone()))
            .route("/livez", get(async || "ok\n"))
            .route("/readyz", get(readyz))
            .route("/startupz", get(startupz))
            .route("/metrics", get(metrics))
            .route("/openapi.json", get(openapi))
            .method_not_allowed_fallback(method_not_allowed)
            .fallback_service(authenticated)
            .with_state(Arc::clone(self))
    }
}

async fn readyz(
    State(admin): State<Arc<Admin>>,
    uri: http::Uri,
) -> Result<impl IntoResponse, ApiError> {
    Ok(health_response(
        admin
            .readiness_check
            .reasons(readiness::excludes_store(uri.query())?)
            .await,
    ))
}

async fn startupz(State(admin): State<Arc<Admin>>) -> impl IntoResponse {
    health_response(
        admin
            .readiness_check
            .startup_reason()
            .await
            .into_iter()
            .collect(),
    )
}

fn health_response(reasons: Vec<NotReady>) -> impl IntoResponse {
    let reasons: Vec<_> = reasons.into_iter().map(NotReady::description).collect();
    let status = if reasons.is_empty() {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    (
        status,
        Json(json!({ "ready": reasons.is_empty(), "reasons": reasons })),
    )
}

async fn metrics(State(admin): State<Arc<Admin>>, headers: HeaderMap) -> impl IntoResponse {
    let accept = headers
        .get(header::ACCEPT)
        .and_then(|accept| accept.to_str().ok());
    let (content_type, body) = admin.metrics.encode(accept);
    ([(header::CONTENT_TYPE, content_type)], body)
}

async fn openapi() -> impl IntoResponse {
    (
        [(header::CONTENT_TYPE, "application/json")],
        include_str!("admin/openapi.json"),
    )
}

async fn drain(
    State(admin): State<Arc<Admin>>,
    Extension(peer): Extension<SocketAddr>,
) -> impl IntoResponse {
    audit::requested(peer, "drain", "drain requested");
    // Change the phase before responding, so that `/readyz` already fails when the client receives
    // the 202.
    admin.shutdown.advance(Phase::NotReady);
    admin.drain.notify_one();
    (StatusCode::ACCEPTED, Json(json!({ "draining": true })))
}

async fn reload(
    State(admin): State<Arc<Admin>>,
    Extension(peer): Extension<SocketAddr>,
) -> Result<Json<Reloaded>, ApiError> {
    audit::requested(peer, "reload", "reload requested");
    let (request, result) = oneshot::channel();
    // If nothing receives requests, this drops `request`, which ends the wait.
    let _ = admin.reloads.send(request).await;
    match result.await {
        Ok(Ok(reloaded)) => Ok(Json(reloaded)),
        Ok(Err(reason)) => Err(ApiError::new(
            StatusCode::UNPROCESSABLE_ENTITY,
            format!("not reloaded: {reason}"),
        )),
        Err(_) => Err(ApiError::conflict(
            "not reloaded: the instance is shutting down, was interrupted by a signal, or is a \
             demo",
        )),
    }
}

async fn overview(State(admin): State<Arc<Admin>>) -> impl IntoResponse {
    let exclude_store = false;
    let reasons = admin.readiness_check.reasons(exclude_store).await;
    Json(json!({
        "version": env!("CARGO_PKG_VERSION"),
        "since": timestamp::rfc3339(admin.metrics.started_at),
        "ready": reasons.is_empty(),
        "reasons": reasons.into_iter().map(NotReady::description).collect::<Vec<_>>(),
        "routes": admin.metrics.route_totals(),
        "configuration": **admin.configuration.load(),
    }))
}

/// Responds with 405. axum adds the `Allow` header.
async fn method_not_allowed() -> ApiError {
    let detail =
        "This endpoint does not support the request method. Use one listed in the `Allow` header.";
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, detail)
}

#[cfg(test)]
mod tests;
