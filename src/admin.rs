//! The admin API: health checks, metrics, reloading, draining, record management and the web
//! console.
//!
//! It has its own listener and limits, so it stays reachable when the proxy is overloaded. Health
//! checks, `/metrics` and static files are unauthenticated. All other endpoints require a token
//! and are disabled without one.

pub(crate) mod age;
pub(crate) mod api_types;
mod audit;
pub(crate) mod auth;
mod console;
mod error;
mod extract;
mod openapi;
mod operator;
mod readiness;
mod records;
mod server;
pub(crate) mod token_file;

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use arc_swap::ArcSwap;
use axum::{
    Extension, Router,
    extract::{Query, State, rejection::QueryRejection},
    middleware,
    response::IntoResponse,
    routing::{get, post},
};
use http::{HeaderMap, StatusCode, header};
use oncegate_core::{
    idempotency::{
        protocol::operator::ResponseRule,
        record::{Record, RouteName},
    },
    routes::{Route, RouteTable},
};
use serde_json::{Value, json};
use tokio::{
    net::TcpListener,
    sync::{Notify, Semaphore, mpsc, oneshot},
    time::Instant,
};

use self::{
    api_types::{Draining, ReloadQuery, Reloaded, UnknownSummary},
    auth::Auth,
    error::ApiError,
    extract::Json,
    operator::Operator,
    readiness::{NotReady, ReadinessCheck, StoreCheck},
    token_file::{TokenFile, TokenFileError},
};
use crate::{
    file_error,
    jwt::Verifier,
    report::{Checks, FailedCheck, Report},
    runtime::{
        blocking,
        shutdown::{Phase, Shutdown},
    },
    store::{self, Store, backend::status::StatusRead, checks::unresolved::LatestCount},
    telemetry::{log::with_sources, metrics::Metrics, timestamp},
};

/// The `[admin]` section of the configuration. `Debug` redacts the tokens.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
pub struct Settings {
    /// The listen address, or `None` for `"off"`.
    pub listen: Option<String>,
    /// The bearer token, or `None` if it is unset or empty.
    #[debug("{:?}", token.as_ref().map(|_| "***"))]
    pub token: Option<String>,
    /// The file that supplies the token if `token` is `None`.
    pub token_file: Option<TokenFile>,
    /// The bearer token that allows only GET requests, or `None` if it is unset or empty.
    #[debug("{:?}", read_token.as_ref().map(|_| "***"))]
    pub read_token: Option<String>,
    /// Whether `GET /records/{id}/response` is allowed.
    pub show_responses: bool,
}

impl Settings {
    /// Returns `token_file`, unless the API is disabled or has a `token` already.
    pub(crate) fn needed_token_file(&self) -> Option<&TokenFile> {
        let is_needed = self.listen.is_some() && self.token.is_none();
        self.token_file.as_ref().filter(|_| is_needed)
    }

    /// If the API is enabled, sets a missing `token` from `token_file`, creating that if necessary.
    /// Blocks on file I/O.
    ///
    /// A failure is only logged, because the proxy can serve requests without the admin API.
    pub fn load_token_file(&mut self) {
        let Some(file) = self.needed_token_file() else {
            return;
        };

        match file.read_or_create() {
            // Validation rejects this, unless the file is a pipe or has changed since.
            Ok(token) if self.read_token.as_ref() == Some(&token) => tracing::warn!(
                path = ?file.path,
                "admin.read_token must differ from the token in admin.token_file, so that token \
                 can only read"
            ),
            Ok(token) => self.token = Some(token),
            Err(error) => tracing::warn!(
                path = ?file.path,
                error = if let TokenFileError::Io(error) = &error {
                    file_error::describe(error)
                } else {
                    with_sources(&error)
                },
                "cannot use admin.token_file, so the web console and `oncegate keys` are off; fix \
                 the file, set admin.token_file to a writable path, or set admin.token or \
                 ONCEGATE_ADMIN_TOKEN"
            ),
        }
    }
}

/// A `POST /reload` that waits for its answer.
pub(crate) struct ReloadRequest {
    /// Whether this reload may change record IDs.
    pub(crate) accept_config_change: bool,
    /// Takes what has changed, or the reason why the previous configuration stays in use.
    pub(crate) reply: oneshot::Sender<Result<Reloaded, String>>,
}

/// Builds the report from the results that need a reply from the store, and the time before it was
/// asked.
pub(crate) type MakeReport = Box<dyn Fn(Checks, StatusRead, Instant) -> Report + Send + Sync>;

pub(crate) struct Admin {
    auth: Arc<Auth>,
    show_responses: AtomicBool,
    readiness_check: ReadinessCheck,
    store: Arc<Store>,
    shutdown: Shutdown,
    /// Each `POST /drain`, which asks for a graceful shutdown, notifies this.
    pub(crate) drain: Notify,
    reloads: mpsc::Sender<ReloadRequest>,
    metrics: Arc<Metrics>,
    report: MakeReport,
    unknown: LatestCount,
    /// The store and routes in use, as `/overview` shows them.
    configuration: ArcSwap<Value>,
    response_rules: ArcSwap<HashMap<RouteName, ResponseRule>>,
    concealer: ArcSwap<records::Concealer>,
}

impl Admin {
    /// Creates the admin API. It has no token until [`Self::apply_settings`]. `reloads` gets each
    /// `POST /reload`, and `report` answers `GET /report`.
    pub(crate) fn new(
        store: Arc<Store>,
        shutdown: Shutdown,
        reloads: mpsc::Sender<ReloadRequest>,
        metrics: Arc<Metrics>,
        report: MakeReport,
        unknown: LatestCount,
    ) -> Arc<Self> {
        let readiness_check = ReadinessCheck::new(Arc::clone(&store), shutdown.clone());
        Arc::new(Self {
            auth: Arc::default(),
            show_responses: AtomicBool::new(false),
            readiness_check,
            store,
            shutdown,
            drain: Notify::new(),
            reloads,
            metrics,
            report,
            unknown,
            configuration: ArcSwap::default(),
            response_rules: ArcSwap::default(),
            concealer: ArcSwap::from_pointee(records::Concealer::new(&Default::default())),
        })
    }

    /// Applies `settings`, except for the listen address, which requires a restart.
    pub(crate) fn apply_settings(&self, settings: &Settings) {
        self.show_responses.store(settings.show_responses, Relaxed);
        self.auth.set_tokens(settings);
    }

    /// Sets what `/overview` shows, which verdicts have a response, and the dependencies that
    /// `/readyz` checks. The store and the JWT signing keys are checked only if at least one route
    /// enforces idempotency.
    pub(crate) fn configure(
        &self,
        store: &store::Settings,
        routes: &RouteTable,
        verifier: Option<Arc<Verifier>>,
    ) {
        let has_protected_routes = routes.enforcing().next().is_some();
        self.readiness_check
            .configure(has_protected_routes, verifier);

        let route_descriptions: Vec<_> = routes.all().map(describe_route).collect();
        let configuration = json!({
            "store": {
                "kind": store.location.kind(),
                "address": store.location.address(),
                "namespace": store.namespace,
            },
            "routes": route_descriptions,
        });
        self.configuration.store(Arc::new(configuration));

        let response_rules = routes
            .all()
            .map(|route| (route.name.clone(), ResponseRule::of(&route.policy)))
            .collect();
        self.response_rules.store(Arc::new(response_rules));

        let concealer = records::Concealer::new(&routes.expansions);
        self.concealer.store(Arc::new(concealer));
    }

    /// Checks the store and the JWT keys for a status. This has no effect on `/readyz`.
    pub(crate) async fn failed_checks(&self) -> Vec<FailedCheck> {
        self.readiness_check.failed_checks_uncached().await
    }

    /// Returns the `failed` checks with the latest periodic count of unknown outcomes.
    pub(crate) fn checks(&self, failed: Vec<FailedCheck>) -> Checks {
        let unknown = self.unknown.get();
        Checks { failed, unknown }
    }

    /// Returns the current rule of the route that `record` names, or the default if it is gone.
    fn response_rule(&self, record: &Record) -> ResponseRule {
        let rules = self.response_rules.load();
        rules.get(&record.route).copied().unwrap_or_default()
    }

    /// Serves until `stop` completes, then waits briefly for pending responses to be written.
    pub(crate) async fn serve(
        self: Arc<Self>,
        listener: TcpListener,
        stop: impl Future<Output = ()>,
    ) {
        server::serve(listener, self.router(), Arc::clone(&self.auth), stop).await;
    }

    /// Returns all endpoints. Each request must have the client's `SocketAddr` as an extension.
    fn router(self: &Arc<Self>) -> Router {
        let token_endpoints: Router = Router::new()
            .merge(records::router())
            .route("/drain", post(drain))
            .route("/reload", post(reload))
            .route("/overview", get(overview))
            .route("/report", get(report))
            .method_not_allowed_fallback(method_not_allowed)
            .fallback(not_found)
            .with_state(Arc::clone(self));

        // The token must be checked before routing. A layer on `token_endpoints` itself would run
        // after routing, and axum would add an `Allow` header to a 401, which reveals that the path
        // exists. An empty outer router therefore gets the layer, and passes every request on.
        let require_token =
            middleware::map_request_with_state(Arc::clone(&self.auth), auth::require_token);
        let authenticated: Router = Router::new()
            .fallback_service(token_endpoints)
            .layer(require_token);

        // These endpoints need no token. Every other path does, even one that does not exist. The
        // console's router has the path `/`, which it redirects to the console. It needs
        // `authenticated` for the methods on `/` other than GET and HEAD.
        Router::new()
            .merge(console::router(authenticated.clone()))
            .route("/livez", get(async || "ok\n"))
            .route("/readyz", get(readyz))
            .route("/startupz", get(startupz))
            .route("/metrics", get(metrics))
            .route("/unknown-count", get(unknown_count))
            .route("/openapi.json", get(async || Json(&*openapi::DOCUMENT)))
            .method_not_allowed_fallback(method_not_allowed)
            .fallback_service(authenticated)
            .with_state(Arc::clone(self))
    }
}

fn describe_route(route: &Route) -> Value {
    let methods: Vec<_> = route
        .policy
        .methods
        .iter()
        .map(http::Method::as_str)
        .collect();

    json!({
        "name": route.name.to_string(),
        "mode": route.policy.mode.as_str(),
        "methods": methods,
        "host": route.matcher.host.as_ref().map(ToString::to_string),
        "path": route.template(),
    })
}

async fn readyz(
    State(admin): State<Arc<Admin>>,
    uri: http::Uri,
) -> Result<impl IntoResponse, ApiError> {
    let store_check = StoreCheck::from_query(uri.query())?;
    let reasons = admin.readiness_check.reasons(store_check).await;
    Ok(health_response(reasons))
}

async fn startupz(State(admin): State<Arc<Admin>>) -> impl IntoResponse {
    let reason = admin.readiness_check.startup_reason().await;
    health_response(Vec::from_iter(reason))
}

fn health_response(reasons: Vec<NotReady>) -> impl IntoResponse {
    let is_ready = reasons.is_empty();
    let status = if is_ready {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };

    let descriptions: Vec<_> = reasons.into_iter().map(NotReady::description).collect();
    let body = json!({ "ready": is_ready, "reasons": descriptions });
    (status, Json(body))
}

async fn metrics(
    State(admin): State<Arc<Admin>>,
    headers: HeaderMap,
) -> Result<impl IntoResponse, ApiError> {
    static ONE_AT_A_TIME: Semaphore = Semaphore::const_new(1);

    // Each route has dozens of series, and this thread may also serve payments.
    let encoded = blocking::run_limited(&ONE_AT_A_TIME, move || {
        let accept = headers
            .get(header::ACCEPT)
            .and_then(|accept| accept.to_str().ok());
        admin.metrics.encode(accept)
    });

    let (content_type, body) = encoded
        .await
        .map_err(|_| ApiError::internal("The metrics cannot be encoded. See the oncegate log."))?;
    Ok(([(header::CONTENT_TYPE, content_type)], body))
}

/// Returns the periodic count, because a request without a token must cause no read of the store.
async fn unknown_count(State(admin): State<Arc<Admin>>) -> Json<UnknownSummary> {
    Json(admin.unknown.get().into())
}

async fn drain(
    State(admin): State<Arc<Admin>>,
    Extension(operator): Extension<Operator>,
) -> impl IntoResponse {
    // The wait comes first, because an idle instance exits as soon as it drains.
    let line = audit::requested(operator, "drain", "drain requested");
    let warnings = line.warnings().await;

    // The phase changes before the response is sent, so that `/readyz` already fails when the
    // client receives the 202.
    admin.shutdown.advance(Phase::NotReady);
    admin.drain.notify_one();

    let response = Draining {
        draining: true,
        warnings,
    };
    (StatusCode::ACCEPTED, Json(response))
}

async fn reload(
    State(admin): State<Arc<Admin>>,
    Extension(operator): Extension<Operator>,
    query: Result<Query<ReloadQuery>, QueryRejection>,
) -> Result<Json<Reloaded>, ApiError> {
    let Query(query) = query?;
    let line = audit::requested(operator, "reload", "reload requested");

    // `request` is dropped unanswered if the reload is skipped or interrupted, or if the send fails
    // because this instance never reloads. `reply` then yields an error.
    let (sender, reply) = oneshot::channel();
    let request = ReloadRequest {
        accept_config_change: query.accept_config_change,
        reply: sender,
    };
    let _ = admin.reloads.send(request).await;

    let Ok(result) = reply.await else {
        let detail = "not reloaded: the instance is shutting down, was interrupted by a signal, \
                      or is a demo";
        return Err(line.annotate(ApiError::conflict(detail)).await);
    };

    match result {
        Ok(mut reloaded) => {
            reloaded.warnings.extend(line.warnings().await);
            Ok(Json(reloaded))
        }
        Err(reason) => {
            let detail = format!("not reloaded: {reason}");
            let error = ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, detail);
            Err(line.annotate(error).await)
        }
    }
}

async fn overview(
    State(admin): State<Arc<Admin>>,
    Extension(operator): Extension<Operator>,
) -> impl IntoResponse {
    let reasons = admin.readiness_check.reasons(StoreCheck::Include).await;
    let descriptions: Vec<_> = reasons.into_iter().map(NotReady::description).collect();

    Json(json!({
        "version": env!("CARGO_PKG_VERSION"),
        "since": timestamp::rfc3339(admin.metrics.started_at),
        "now": timestamp::rfc3339(timestamp::now()),
        "role": operator.role.as_ref(),
        "show_responses": admin.show_responses.load(Relaxed),
        "ready": descriptions.is_empty(),
        "reasons": descriptions,
        "configuration": **admin.configuration.load(),
    }))
}

async fn report(State(admin): State<Arc<Admin>>) -> Json<Report> {
    let checks = async {
        let failed = admin.readiness_check.failed_checks().await;
        let unknown = admin.unknown.current(&admin.store).await;
        Checks { failed, unknown }
    };

    let read_at = Instant::now();
    let (checks, statuses) = tokio::join!(checks, admin.store.read_statuses(store::STATUS_TIMEOUT));
    Json((admin.report)(checks, statuses, read_at))
}

async fn not_found() -> ApiError {
    let detail = "The admin API has no endpoint at this path.";
    ApiError::new(StatusCode::NOT_FOUND, detail)
}

/// Responds with 405. axum adds the `Allow` header.
async fn method_not_allowed() -> ApiError {
    let detail =
        "This endpoint does not support the request method. Use one listed in the `Allow` header.";
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, detail)
}

#[cfg(test)]
mod tests;
