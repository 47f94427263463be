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
mod tests {
    use std::time::Duration;

    use axum::body::{Body, to_bytes};
    use http::{Method, Request};
    use hyper::service::Service;
    use hyper_util::service::TowerToHyperService;
    use oncegate_core::idempotency::record::codec::DecodeError;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpStream,
    };

    use super::*;
    use crate::store::{
        StoreError,
        checks::suspension::SuspendReason,
        tests::{Faults, stub},
    };

    struct Fixture {
        admin: Arc<Admin>,
        faults: Arc<parking_lot::Mutex<Faults>>,
        shutdown: Shutdown,
    }

    fn fixture(token: Option<&str>) -> Fixture {
        let (store, faults) = stub();
        let shutdown = Shutdown::default();
        let settings = Settings {
            listen: None,
            token_file: None,
            token: token.map(str::to_owned),
        };
        let (reloads, _) = mpsc::channel(1);
        let admin = Admin::new(
            store,
            shutdown.clone(),
            reloads,
            Metrics::new(),
            Box::new(Report::default),
        );
        admin.set_token(&settings);
        Fixture {
            admin,
            faults,
            shutdown,
        }
    }

    #[derive(Debug, PartialEq)]
    struct TestResponse {
        status: StatusCode,
        headers: HeaderMap,
        body: String,
    }

    impl Fixture {
        async fn request(
            &self,
            method: Method,
            path: &str,
            authorization: &[&str],
        ) -> TestResponse {
            let mut request = Request::builder()
                .method(method)
                .uri(path)
                .extension(SocketAddr::from(([127, 0, 0, 1], 1)));
            for line in authorization {
                request = request.header(header::AUTHORIZATION, *line);
            }
            let request = request.body(Body::empty()).expect("valid request");
            let Ok(response) = TowerToHyperService::new(self.admin.router())
                .call(request)
                .await;
            let (mut head, body) = response.into_parts();
            // axum sets this header on some responses, and hyper adds it to the rest.
            head.headers.remove(header::CONTENT_LENGTH);
            let body = to_bytes(body, usize::MAX).await.expect("complete body");
            TestResponse {
                status: head.status,
                headers: head.headers,
                body: String::from_utf8_lossy(&body).into_owned(),
            }
        }
    }

    #[tokio::test]
    async fn rejection_does_not_depend_on_path_or_method() {
        for token in [None, Some("t")] {
            let fixture = fixture(token);
            let expected = fixture.request(Method::GET, "/nothing", &[]).await;
            for path in [
                "*",
                "/drain",
                "/reload",
                "/report",
                "/records?limit=x",
                "/records/%ff",
                "/records/x/resolve",
            ] {
                for method in [Method::GET, Method::POST, Method::OPTIONS, Method::CONNECT] {
                    assert_eq!(
                        fixture.request(method.clone(), path, &[]).await,
                        expected,
                        "{method} {path}"
                    );
                }
            }
        }
    }

    #[tokio::test]
    async fn draining_fails_readiness_but_not_liveness() {
        let fixture = fixture(None);
        assert_eq!(
            fixture.request(Method::GET, "/livez", &[]).await.body,
            "ok\n"
        );
        let ready = fixture.request(Method::GET, "/readyz", &[]).await;
        assert_eq!(
            (ready.status, ready.body.as_str()),
            (StatusCode::OK, "{\"ready\":true,\"reasons\":[]}\n")
        );
        fixture.shutdown.advance(Phase::NotReady);
        let ready = fixture.request(Method::GET, "/readyz", &[]).await;
        assert_eq!(ready.status, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(ready.body, "{\"ready\":false,\"reasons\":[\"draining\"]}\n");
        assert_eq!(
            fixture.request(Method::GET, "/livez", &[]).await.status,
            StatusCode::OK
        );
    }

    #[tokio::test]
    async fn readiness_hides_store_error_details() {
        let cases = [
            (
                (|| StoreError::Unreachable("redis://:hunter2@db:6379".into()))
                    as fn() -> StoreError,
                "store: unreachable",
            ),
            (
                || StoreError::Refused("WRONGPASS hunter2".to_owned()),
                "store: refused",
            ),
            (
                || StoreError::Indeterminate("hunter2".into()),
                "store: no response",
            ),
            (
                || StoreError::Suspended(SuspendReason::DataLoss),
                "store: data loss detected, new keys suspended",
            ),
        ];
        for (error, reason) in cases {
            let fixture = fixture(None);
            fixture.faults.lock().ping_error = Some(error);
            let response = fixture.request(Method::GET, "/readyz", &[]).await;
            assert_eq!(response.status, StatusCode::SERVICE_UNAVAILABLE);
            assert_eq!(
                response.body,
                format!("{{\"ready\":false,\"reasons\":[\"{reason}\"]}}\n")
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn readiness_caches_store_ping() {
        let fixture = fixture(None);
        for _ in 0..20 {
            fixture.request(Method::GET, "/readyz", &[]).await;
        }
        assert_eq!(fixture.faults.lock().pings, 1);
    }

    #[tokio::test]
    async fn protected_endpoints_return_403_without_configured_token() {
        let fixture = fixture(None);
        for path in ["/drain", "/records", "/nothing"] {
            let response = fixture.request(Method::POST, path, &["Bearer "]).await;
            assert_eq!(response.status, StatusCode::FORBIDDEN, "{path}");
            assert_eq!(
                response.headers[header::CONTENT_TYPE],
                "application/problem+json"
            );
        }
        assert_eq!(fixture.shutdown.phase(), Phase::Running);
    }

    #[tokio::test]
    async fn authorization_requires_single_exact_bearer_token() {
        let fixture = fixture(Some("s3cret"));
        for lines in [
            &[][..],
            &["Bearer wrong"],
            &["Bearer s3cre"],
            &["Bearer s3crett"],
            &["Basic s3cret"],
            &["s3cret"],
            &["Bearer"],
            &["Bearer s3cret", "Bearer s3cret"],
        ] {
            let response = fixture.request(Method::POST, "/drain", lines).await;
            assert_eq!(response.status, StatusCode::UNAUTHORIZED, "{lines:?}");
            assert_eq!(
                response.headers[header::WWW_AUTHENTICATE],
                "Bearer realm=\"oncegate\""
            );
            assert_eq!(
                fixture
                    .request(Method::POST, "/nothing", lines)
                    .await
                    .status,
                StatusCode::UNAUTHORIZED
            );
        }
        assert_eq!(fixture.shutdown.phase(), Phase::Running);
        assert_eq!(
            fixture
                .request(Method::POST, "/nothing", &["bearer s3cret"])
                .await
                .status,
            StatusCode::NOT_FOUND
        );
        let response = fixture
            .request(Method::POST, "/drain", &["Bearer  s3cret"])
            .await;
        assert_eq!(
            (response.status, response.body.as_str()),
            (StatusCode::ACCEPTED, "{\"draining\":true}\n")
        );
        assert_eq!(fixture.shutdown.phase(), Phase::NotReady);
        fixture.admin.drain.notified().await;
    }

    #[tokio::test]
    async fn reload_replaces_token() {
        let fixture = fixture(Some("old"));
        fixture.admin.set_token(&Settings {
            listen: None,
            token_file: None,
            token: Some("new".to_owned()),
        });
        assert_eq!(
            fixture
                .request(Method::POST, "/x", &["Bearer old"])
                .await
                .status,
            StatusCode::UNAUTHORIZED
        );
        assert_eq!(
            fixture
                .request(Method::POST, "/x", &["Bearer new"])
                .await
                .status,
            StatusCode::NOT_FOUND
        );
        fixture.admin.set_token(&Settings {
            listen: None,
            token_file: None,
            token: None,
        });
        assert_eq!(
            fixture
                .request(Method::POST, "/x", &["Bearer new"])
                .await
                .status,
            StatusCode::FORBIDDEN
        );
    }

    #[tokio::test]
    async fn wrong_method_returns_allow_header() {
        let fixture = fixture(Some("t"));
        for (method, path, allow) in [
            (Method::POST, "/livez", "GET,HEAD"),
            (Method::PUT, "/readyz", "GET,HEAD"),
            (Method::PUT, "/metrics", "GET,HEAD"),
            (Method::GET, "/drain", "POST"),
            (Method::POST, "/records", "GET,HEAD"),
        ] {
            let response = fixture.request(method, path, &["Bearer t"]).await;
            assert_eq!(response.status, StatusCode::METHOD_NOT_ALLOWED);
            assert_eq!(response.headers[header::ALLOW], allow);
            assert_eq!(
                response.headers[header::CONTENT_TYPE],
                "application/problem+json",
                "{path}"
            );
        }
    }

    #[test]
    fn settings_debug_redacts_token() {
        let settings = Settings {
            listen: None,
            token_file: None,
            token: Some("s3cret".to_owned()),
        };
        assert!(!format!("{settings:?}").contains("s3cret"));
    }

    #[tokio::test]
    async fn pending_response_is_written_before_shutdown() {
        let fixture = fixture(Some("t"));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("an address");
        let admin = Arc::clone(&fixture.admin);
        let serving = tokio::spawn(
            Arc::clone(&fixture.admin).serve(listener, async move { admin.drain.notified().await }),
        );
        let mut client = TcpStream::connect(address).await.expect("a connection");
        client
            .write_all(
                b"POST /drain HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer t\r\n\
                 Content-Length: 2\r\n\r\n{}",
            )
            .await
            .expect("written");
        let mut response = String::new();
        client
            .read_to_string(&mut response)
            .await
            .expect("response followed by EOF");
        assert!(
            response.starts_with("HTTP/1.1 202 Accepted\r\n"),
            "{response}"
        );
        assert!(
            response.ends_with("\r\n\r\n{\"draining\":true}\n"),
            "{response}"
        );
        serving.await.expect("no panic");
        assert!(TcpStream::connect(address).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_client_is_disconnected() {
        let fixture = fixture(None);
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("an address");
        tokio::spawn(Arc::clone(&fixture.admin).serve(listener, std::future::pending()));
        let mut client = TcpStream::connect(address).await.expect("a connection");
        client
            .write_all(b"GET /livez HTTP/1.1\r\n")
            .await
            .expect("written");
        let mut response = Vec::new();
        let ended =
            tokio::time::timeout(Duration::from_secs(3), client.read_to_end(&mut response)).await;
        assert!(
            ended.is_ok(),
            "connection should close after the header timeout"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn incomplete_requests_do_not_block_health_probe() {
        // A running blocking task stops tokio from advancing the paused clock, so no timeout fires
        // for 30 real seconds.
        let (_hold_clock, released) = std::sync::mpsc::channel::<()>();
        tokio::task::spawn_blocking(move || released.recv_timeout(Duration::from_secs(30)));
        let fixture = fixture(None);
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("an address");
        tokio::spawn(Arc::clone(&fixture.admin).serve(listener, std::future::pending()));
        for partial_request in [
            "GET /livez HTTP/1.1\r\nHost:",
            "POST /drain HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n{",
            "",
        ] {
            let mut slow_clients = Vec::new();
            for _ in 0..200 {
                let mut client = TcpStream::connect(address).await.expect("a connection");
                client
                    .write_all(partial_request.as_bytes())
                    .await
                    .expect("written");
                slow_clients.push(client);
            }
            let mut probe = TcpStream::connect(address).await.expect("a connection");
            probe
                .write_all(b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n")
                .await
                .expect("written");
            let mut response = String::new();
            // Shorter than the header timeout, so only eviction can free a connection in time.
            let read = tokio::time::timeout(
                Duration::from_millis(1500),
                probe.read_to_string(&mut response),
            )
            .await;
            read.expect("probe does not time out")
                .expect("read response");
            assert!(response.starts_with("HTTP/1.1 200 OK\r\n"), "{response}");
            // The oldest connection was evicted and the newest is still open.
            let mut end = Vec::new();
            slow_clients[0].read_to_end(&mut end).await.ok();
            assert_eq!(end, b"");
            let newest = slow_clients.last_mut().expect("at least one slow client");
            assert!(
                newest
                    .try_read(&mut [0])
                    .is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
            );
        }
    }

    #[tokio::test]
    async fn all_readiness_reasons_are_documented() {
        let errors: [fn() -> StoreError; 6] = [
            || StoreError::Unreachable("".into()),
            || StoreError::Refused(String::new()),
            || StoreError::Frozen(String::new()),
            || StoreError::Indeterminate("".into()),
            || StoreError::Busy,
            || StoreError::Corrupt(DecodeError::Corrupt("")),
        ];
        let mut reasons: Vec<String> = SuspendReason::ALL
            .iter()
            .map(|reason| reason.description().to_owned())
            .collect();
        reasons.push(crate::jwt::NO_KEYS.to_owned());
        for error in errors {
            let fixture = fixture(None);
            fixture.faults.lock().ping_error = Some(error);
            let response = fixture.request(Method::GET, "/readyz", &[]).await.body;
            reasons.push(response.split('"').nth(5).expect("a reason").to_owned());
        }
        for reason in reasons {
            assert!(
                include_str!("../docs/reference/admin-api.md")
                    .contains(&format!("\n| `{reason}` | ")),
                "{reason}"
            );
        }
    }
}
