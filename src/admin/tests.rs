//! Tests of the admin API's routing, authentication, health checks and HTTP server.

use std::{net::SocketAddr, time::Duration};

use axum::body::{Body, to_bytes};
use http::{Method, Request};
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use oncegate_core::idempotency::record::codec::DecodeError;
use test_support::isolation::in_child_process;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{advance, timeout},
};

use super::*;
use crate::store::{
    BusyReason, StoreError,
    checks::suspension::SuspendReason,
    tests::{Faults, stub},
};

/// An admin API over a stub store.
struct Fixture {
    admin: Arc<Admin>,
    faults: Arc<parking_lot::Mutex<Faults>>,
    shutdown: Shutdown,
}

#[derive(Debug, PartialEq)]
struct TestResponse {
    status: StatusCode,
    headers: HeaderMap,
    body: String,
}

type PingError = fn() -> StoreError;

impl Fixture {
    fn new(token: Option<&str>) -> Self {
        let (store, faults) = stub();
        let shutdown = Shutdown::default();
        // Without a receiver, the admin API rejects every reload.
        let (reloads, _) = mpsc::channel(1);

        let admin = Admin::new(
            store,
            shutdown.clone(),
            reloads,
            Metrics::new(),
            Box::new(|_, _, _| Report::default()),
            LatestCount::default(),
        );
        admin.apply_settings(&settings_with_token(token));

        Self {
            admin,
            faults,
            shutdown,
        }
    }

    async fn get(&self, path: &str) -> TestResponse {
        self.request(Method::GET, path, &[]).await
    }

    async fn post(&self, path: &str, authorization: &[&str]) -> TestResponse {
        self.request(Method::POST, path, authorization).await
    }

    /// Calls the router directly, with one `Authorization` header per element of `authorization`.
    async fn request(&self, method: Method, path: &str, authorization: &[&str]) -> TestResponse {
        let peer = SocketAddr::from(([127, 0, 0, 1], 1));
        let mut builder = Request::builder().method(method).uri(path).extension(peer);
        for line in authorization {
            builder = builder.header(header::AUTHORIZATION, *line);
        }
        let request = builder.body(Body::empty()).expect("valid request");

        let service = TowerToHyperService::new(self.admin.router());
        let Ok(response) = service.call(request).await;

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

    /// Serves on a free port until the test ends, and returns the address.
    async fn listen(&self) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("an address");

        tokio::spawn(Arc::clone(&self.admin).serve(listener, std::future::pending()));
        address
    }
}

fn settings_with_token(token: Option<&str>) -> Settings {
    Settings {
        listen: None,
        token: token.map(str::to_owned),
        token_file: None,
        read_token: None,
        show_responses: false,
    }
}

async fn connect_and_send(address: SocketAddr, text: &str) -> TcpStream {
    let mut client = TcpStream::connect(address).await.expect("a connection");
    client.write_all(text.as_bytes()).await.expect("written");
    client
}

/// A running blocking task stops tokio from advancing the paused clock, so no timeout fires while a
/// test waits for real sockets. The task ends when the result is dropped, or after 30 real seconds.
fn hold_clock() -> impl Sized {
    let (hold, released) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || released.recv_timeout(Duration::from_secs(30)));
    hold
}

async fn readiness_with(error: PingError) -> TestResponse {
    let fixture = Fixture::new(None);
    fixture.faults.lock().ping_error = Some(error);
    fixture.get("/readyz").await
}

#[tokio::test]
async fn rejection_does_not_depend_on_path_or_method() {
    let paths = [
        "*",
        "/drain",
        "/reload",
        "/report",
        "/records?limit=x",
        "/records/%ff",
        "/records/x/resolve",
    ];

    for token in [None, Some("t")] {
        let fixture = Fixture::new(token);
        let expected = fixture.get("/nothing").await;

        for path in paths {
            for method in [Method::GET, Method::POST, Method::OPTIONS, Method::CONNECT] {
                let response = fixture.request(method.clone(), path, &[]).await;
                assert_eq!(response, expected, "{method} {path}");
            }
        }
    }
}

#[tokio::test]
async fn draining_fails_readiness_but_not_liveness() {
    let fixture = Fixture::new(None);
    assert_eq!(fixture.get("/livez").await.body, "ok\n");
    let running = fixture.get("/readyz").await;
    assert_eq!(running.status, StatusCode::OK);
    assert_eq!(running.body, "{\"ready\":true,\"reasons\":[]}\n");

    fixture.shutdown.advance(Phase::NotReady);

    let draining = fixture.get("/readyz").await;
    assert_eq!(draining.status, StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(
        draining.body,
        "{\"ready\":false,\"reasons\":[\"draining\"]}\n"
    );
    assert_eq!(fixture.get("/livez").await.status, StatusCode::OK);
}

#[tokio::test]
async fn readiness_hides_store_error_details() {
    let cases: [(PingError, &str); _] = [
        (
            || StoreError::Unreachable("redis://:hunter2@db:6379".into()),
            "store: unreachable",
        ),
        (
            || StoreError::Refused("WRONGPASS hunter2".into()),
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
        let response = readiness_with(error).await;

        let expected_body = format!("{{\"ready\":false,\"reasons\":[\"{reason}\"]}}\n");
        assert_eq!(response.status, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(response.body, expected_body);
    }
}

#[tokio::test(start_paused = true)]
async fn readiness_caches_store_ping() {
    let fixture = Fixture::new(None);

    for _ in 0..20 {
        fixture.get("/readyz").await;
    }

    assert_eq!(fixture.faults.lock().pings, 1);
}

#[tokio::test]
async fn protected_endpoints_return_403_without_configured_token() {
    let fixture = Fixture::new(None);

    for path in ["/drain", "/records", "/nothing"] {
        let response = fixture.post(path, &["Bearer "]).await;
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
    let fixture = Fixture::new(Some("s3cret"));

    let rejected: [&[&str]; _] = [
        &[],
        &["Bearer wrong"],
        &["Bearer s3cre"],
        &["Bearer s3crett"],
        &["Basic s3cret"],
        &["s3cret"],
        &["Bearer"],
        &["Bearer s3cret", "Bearer s3cret"],
    ];
    for lines in rejected {
        let drain = fixture.post("/drain", lines).await;
        assert_eq!(drain.status, StatusCode::UNAUTHORIZED, "{lines:?}");
        assert_eq!(
            drain.headers[header::WWW_AUTHENTICATE],
            "Bearer realm=\"oncegate\""
        );

        let unknown_path = fixture.post("/nothing", lines).await;
        assert_eq!(unknown_path.status, StatusCode::UNAUTHORIZED);
    }
    assert_eq!(fixture.shutdown.phase(), Phase::Running);

    // The case of the scheme does not matter.
    let unknown_path = fixture.post("/nothing", &["bearer s3cret"]).await;
    assert_eq!(unknown_path.status, StatusCode::NOT_FOUND);

    // The number of spaces after the scheme does not matter either.
    let drain = fixture.post("/drain", &["Bearer  s3cret"]).await;
    assert_eq!(drain.status, StatusCode::ACCEPTED);
    assert_eq!(drain.body, "{\"draining\":true}\n");
    assert_eq!(fixture.shutdown.phase(), Phase::NotReady);
    // This would wait forever if the handler had not announced the drain.
    fixture.admin.drain.notified().await;
}

#[tokio::test]
async fn reload_replaces_token() {
    let fixture = Fixture::new(Some("old"));

    fixture
        .admin
        .apply_settings(&settings_with_token(Some("new")));
    let with_old = fixture.post("/x", &["Bearer old"]).await;
    assert_eq!(with_old.status, StatusCode::UNAUTHORIZED);
    let with_new = fixture.post("/x", &["Bearer new"]).await;
    assert_eq!(with_new.status, StatusCode::NOT_FOUND);

    fixture.admin.apply_settings(&settings_with_token(None));
    let with_removed = fixture.post("/x", &["Bearer new"]).await;
    assert_eq!(with_removed.status, StatusCode::FORBIDDEN);
}

#[tokio::test]
async fn wrong_method_returns_allow_header() {
    let fixture = Fixture::new(Some("t"));
    let cases = [
        (Method::POST, "/livez", "GET,HEAD"),
        (Method::PUT, "/readyz", "GET,HEAD"),
        (Method::PUT, "/metrics", "GET,HEAD"),
        (Method::GET, "/drain", "POST"),
        (Method::POST, "/records", "GET,HEAD"),
    ];

    for (wrong_method, path, allowed) in cases {
        let response = fixture.request(wrong_method, path, &["Bearer t"]).await;

        assert_eq!(response.status, StatusCode::METHOD_NOT_ALLOWED);
        assert_eq!(response.headers[header::ALLOW], allowed);
        let content_type = &response.headers[header::CONTENT_TYPE];
        assert_eq!(content_type, "application/problem+json", "{path}");
    }
}

#[test]
fn settings_debug_redacts_token() {
    let settings = settings_with_token(Some("s3cret"));
    assert!(!format!("{settings:?}").contains("s3cret"));
}

#[tokio::test]
async fn pending_response_is_written_before_shutdown() {
    // A child that another test is starting would keep the server's listener open.
    in_child_process(async {
        let fixture = Fixture::new(Some("t"));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("an address");

        // The server stops as soon as the handler runs, which is before the response is written.
        let admin = Arc::clone(&fixture.admin);
        let stop = async move { admin.drain.notified().await };
        let serving = tokio::spawn(Arc::clone(&fixture.admin).serve(listener, stop));

        let request = "POST /drain HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer t\r\n\
                       Content-Length: 2\r\n\r\n{}";
        let mut client = connect_and_send(address, request).await;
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
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn stalled_client_is_disconnected() {
    // A child that another test is starting would delay the close, and a paused clock does not
    // wait for it.
    in_child_process(async {
        let fixture = Fixture::new(None);
        let address = fixture.listen().await;

        let mut client = connect_and_send(address, "GET /livez HTTP/1.1\r\n").await;
        let mut response = Vec::new();
        let ended = timeout(Duration::from_secs(3), client.read_to_end(&mut response)).await;

        assert!(
            ended.is_ok(),
            "connection should close after the header timeout"
        );
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn incomplete_requests_do_not_block_health_probe() {
    // This is shorter than the header timeout, so the health check is answered in time only if the
    // server closes another connection to make room for it.
    const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);

    let _clock = hold_clock();
    let fixture = Fixture::new(None);
    let address = fixture.listen().await;
    // These clients stall in the headers, in the body, and before the first byte.
    let partial_requests = [
        "GET /livez HTTP/1.1\r\nHost:",
        "POST /drain HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n{",
        "",
    ];

    for partial_request in partial_requests {
        let mut slow_clients = Vec::new();
        // This is well above the server's limit of 64 connections.
        for _ in 0..200 {
            slow_clients.push(connect_and_send(address, partial_request).await);
        }

        let mut probe = connect_and_send(address, "GET /livez HTTP/1.1\r\nHost: x\r\n\r\n").await;
        let mut response = String::new();
        let read = timeout(PROBE_TIMEOUT, probe.read_to_string(&mut response)).await;
        read.expect("probe does not time out")
            .expect("read response");
        assert!(response.starts_with("HTTP/1.1 200 OK\r\n"), "{response}");

        // The oldest connection was closed without a response. The result of the read is ignored,
        // because the close may arrive as a reset.
        let oldest = &mut slow_clients[0];
        let mut received = Vec::new();
        oldest.read_to_end(&mut received).await.ok();
        assert_eq!(received, b"");

        // The newest connection is still open.
        let newest = slow_clients.last().expect("at least one slow client");
        let error = newest.try_read(&mut [0]).expect_err("nothing to read");
        assert_eq!(error.kind(), std::io::ErrorKind::WouldBlock);
    }
}

/// Sends `GET /livez` with more `headers`, and returns whether the response keeps the connection.
async fn is_kept_alive(client: &mut TcpStream, headers: &str) -> bool {
    let request = format!("GET /livez HTTP/1.1\r\nHost: x\r\n{headers}\r\n");
    client.write_all(request.as_bytes()).await.expect("written");

    let mut response = String::new();
    while !response.ends_with("\r\n\r\nok\n") {
        response.push(client.read_u8().await.expect("a response").into());
    }

    let is_closed = response.contains("\r\nconnection: close\r\n");
    if is_closed {
        assert_eq!(client.read(&mut [0]).await.expect("a clean end"), 0);
    }
    !is_closed
}

const KEEP_ALIVE: &str = "Authorization: Bearer t\r\nKeep-Alive: timeout=1\r\n";

#[tokio::test]
async fn connection_is_kept_only_with_a_token_and_a_keep_alive_header() {
    let address = Fixture::new(Some("t")).listen().await;

    for (headers, expected) in [
        (KEEP_ALIVE, true),
        (
            "Authorization: Bearer x\r\nKeep-Alive: timeout=1\r\n",
            false,
        ),
        (
            "Authorization: Bearer t\r\nConnection: keep-alive\r\n",
            false,
        ),
        ("", false),
    ] {
        let mut client = connect_and_send(address, "").await;
        let is_kept = is_kept_alive(&mut client, headers).await;
        assert_eq!(is_kept, expected, "{headers}");
    }
}

#[tokio::test(start_paused = true)]
async fn kept_connections_leave_room_for_health_probes() {
    let _clock = hold_clock();
    let address = Fixture::new(Some("t")).listen().await;

    let mut kept = Vec::new();
    for _ in 0..100 {
        let mut client = connect_and_send(address, "").await;
        if is_kept_alive(&mut client, KEEP_ALIVE).await {
            kept.push(client);
        }
    }

    assert_eq!(kept.len(), 32);
}

#[tokio::test(start_paused = true)]
async fn kept_connection_lasts_until_it_is_idle() {
    let _clock = hold_clock();
    let address = Fixture::new(Some("t")).listen().await;
    let mut client = connect_and_send(address, "").await;

    // Together, these requests take longer than one may.
    for _ in 0..30 {
        assert!(is_kept_alive(&mut client, KEEP_ALIVE).await);
        advance(Duration::from_secs(1)).await;
    }

    advance(Duration::from_secs(2)).await;
    let read = timeout(Duration::from_secs(1), client.read(&mut [0])).await;
    assert_eq!(read.expect("closed in time").expect("a clean end"), 0);
}

#[tokio::test]
async fn scrape_leaves_the_thread_free_and_is_dropped_with_its_connection() {
    const SCRAPE: &str = "GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n";

    let fixture = Fixture::new(None);
    let address = fixture.listen().await;
    let (started, mut scrapes) = mpsc::unbounded_channel();
    let (resume, resumed) = std::sync::mpsc::channel::<()>();
    let resumed = parking_lot::Mutex::new(resumed);
    fixture.admin.metrics.register_sampler(move || {
        started.send(()).expect("a receiver");
        let _ = resumed.lock().recv_timeout(Duration::from_secs(30));
        Vec::new()
    });

    let _running = connect_and_send(address, SCRAPE).await;
    scrapes.recv().await;
    assert_eq!(fixture.get("/livez").await.status, StatusCode::OK);

    let mut abandoned = connect_and_send(address, SCRAPE).await;
    abandoned.shutdown().await.expect("closed");
    assert_eq!(abandoned.read(&mut [0]).await.expect("a clean end"), 0);

    drop(resume);
    assert_eq!(fixture.get("/metrics").await.status, StatusCode::OK);
    assert_eq!(scrapes.len(), 1);
}

#[tokio::test]
async fn all_readiness_reasons_are_documented() {
    let errors: [PingError; _] = [
        || StoreError::Unreachable("".into()),
        || StoreError::Refused("".into()),
        || StoreError::Frozen(String::new()),
        || StoreError::Indeterminate("".into()),
        || StoreError::Busy(BusyReason::Overloaded),
        || StoreError::Corrupt(DecodeError::Corrupt("")),
    ];

    let mut reasons = vec![crate::jwt::NO_KEYS.to_owned()];
    for suspension in SuspendReason::ALL {
        reasons.push(suspension.description().to_owned());
    }
    for error in errors {
        let response = readiness_with(error).await;
        let body: Value = serde_json::from_str(&response.body).expect("a JSON body");
        let reason = body["reasons"][0].as_str().expect("a reason");
        reasons.push(reason.to_owned());
    }

    let reference = include_str!("../../docs/reference/admin-api.md");
    for reason in reasons {
        let table_row = format!("\n| `{reason}` | ");
        assert!(reference.contains(&table_row), "{reason}");
    }
}
