//! Tests of the admin API's routing, authentication, health checks and HTTP server.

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
    async fn request(&self, method: Method, path: &str, authorization: &[&str]) -> TestResponse {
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
            (|| StoreError::Unreachable("redis://:hunter2@db:6379".into())) as fn() -> StoreError,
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
            include_str!("../../docs/reference/admin-api.md")
                .contains(&format!("\n| `{reason}` | ")),
            "{reason}"
        );
    }
}
