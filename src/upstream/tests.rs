//! Connection tests, and fixtures for testing the client against scripted servers on real sockets.

mod forwarding;
mod linger;
mod reuse;
mod send_errors;

use std::{assert_matches, io, path::PathBuf, time::Duration};

use http::{HeaderMap, HeaderName, HeaderValue};
use http_body::Frame;
use http_body_util::{BodyExt, Empty, Full, StreamBody};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpSocket, TcpStream, UnixListener, UnixSocket, UnixStream},
    sync::mpsc,
};

use super::*;
use crate::BoxError;

/// Fails a hung test. Generous, so that slow machines do not reach it.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

const OK_RESPONSE: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";

const HEAD_END: &str = "\r\n\r\n";

/// Returns the defaults of `[upstream]`, except for `connect_timeout`, whose default a busy machine
/// could exceed.
pub(crate) fn settings(target: Target) -> Settings {
    Settings {
        targets: vec![target],
        http: HttpVersion::Http1,
        tls: None,
        connect_timeout: TEST_TIMEOUT,
        response_timeout: Duration::from_secs(60),
        max_execution: Duration::from_secs(15 * 60),
        idle_reuse: Duration::ZERO,
        max_connections: 256,
        host: HostPolicy::Preserve,
        forwarded: ForwardedStyle::XForwarded,
        health_uri: None,
        try_duration: Duration::from_secs(8),
        confirms_every_address: false,
    }
}

fn loopback(port: u16) -> Target {
    Target::Tcp {
        host: "127.0.0.1".to_owned(),
        port,
    }
}

/// An [`Upstream`], which is the HTTP client under test, and the TCP listener that it connects to.
/// The test acts as the server.
///
/// With reuse on, a pool reuses nothing until it has seen a connection stay open for `idle_reuse`.
/// The fixture skips that wait with `assume_evidence`.
struct TcpFixture {
    listener: TcpListener,
    upstream: Upstream,
}

impl TcpFixture {
    async fn new() -> Self {
        Self::with_settings(|_| {}).await
    }

    /// A test that expects a connection not to be pooled needs this too, because by default none
    /// is.
    async fn with_reuse() -> Self {
        Self::with_settings(|settings| settings.idle_reuse = IDLE_TIMEOUT).await
    }

    async fn with_settings(adjust: impl FnOnce(&mut Settings)) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut settings = settings(loopback(listener.local_addr().unwrap().port()));
        adjust(&mut settings);

        let upstream = Upstream::new(settings);
        pool(&upstream).assume_evidence();
        Self { listener, upstream }
    }

    async fn accept(&self) -> Peer<TcpStream> {
        let (stream, _) = with_timeout(self.listener.accept()).await.unwrap();
        Peer::new(stream)
    }

    async fn connect(&self) -> (Connection, Peer<TcpStream>) {
        let (connection, peer) = tokio::join!(
            self.upstream
                .checkout(Freshness::New, ConnectionPurpose::Unprotected),
            self.accept()
        );
        (connection.unwrap(), peer)
    }

    /// Completes one request so that its connection enters the pool. Returns the server end.
    async fn add_pooled_connection(&self) -> Peer<TcpStream> {
        let (connection, mut peer) = self.connect().await;
        let response = exchange(connection, get("/first"), &mut peer, OK_RESPONSE).await;
        assert_eq!(body_text(response).await, "ok");

        wait_for_idle(&self.upstream, 1).await;
        peer
    }
}

async fn checkout_any(upstream: &Upstream) -> Result<Connection, ConnectError> {
    upstream
        .checkout(Freshness::Any, ConnectionPurpose::Unprotected)
        .await
}

/// Sends `request`, and makes `peer` write `reply` as soon as it has read the request head.
async fn exchange(
    connection: Connection,
    request: Request<RequestBody>,
    peer: &mut Peer<TcpStream>,
    reply: &str,
) -> Response<UpstreamBody> {
    let serve = async {
        peer.read_head().await;
        peer.write(reply).await;
    };
    let both = async { tokio::join!(connection.send(request), serve) };

    let (response, ()) = with_timeout(both).await;
    response.unwrap()
}

/// Sleeps briefly so that the runtime processes pending socket events.
async fn poll_event_loop() {
    tokio::time::sleep(Duration::from_millis(1)).await;
    // An already expired timer completes without yielding, so also let the woken connection tasks
    // run.
    tokio::task::yield_now().await;
    tokio::task::yield_now().await;
}

/// Like [`TcpFixture`], but on a Unix socket, which has smaller buffers.
struct UnixFixture {
    listener: UnixListener,
    upstream: Upstream,
    _directory: tempfile::TempDir,
}

impl UnixFixture {
    fn new() -> Self {
        Self::with_settings(|_| {})
    }

    fn with_settings(adjust: impl FnOnce(&mut Settings)) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("app.sock");
        let listener = UnixListener::bind(&path).unwrap();

        let mut settings = settings(Target::Unix(path));
        adjust(&mut settings);

        let upstream = Upstream::new(settings);
        pool(&upstream).assume_evidence();
        Self {
            listener,
            upstream,
            _directory: directory,
        }
    }

    async fn connect(&self) -> (Connection, Peer<UnixStream>) {
        let (connection, accepted) = tokio::join!(
            self.upstream
                .checkout(Freshness::New, ConnectionPurpose::Unprotected),
            self.listener.accept()
        );
        let (stream, _address) = accepted.unwrap();
        (connection.unwrap(), Peer::new(stream))
    }
}

/// The end of a connection that the test reads and writes directly.
struct Peer<S> {
    stream: S,
    received: Vec<u8>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Peer<S> {
    fn new(stream: S) -> Self {
        Self {
            stream,
            received: Vec::new(),
        }
    }

    async fn read_head(&mut self) -> String {
        loop {
            if let Some(position) = memchr::memmem::find(&self.received, HEAD_END.as_bytes()) {
                let head: Vec<u8> = self.received.drain(..position + HEAD_END.len()).collect();
                return latin1(&head);
            }

            let length = self.read_more().await;
            assert!(
                length > 0,
                "the connection closed in the middle of a message head: {}",
                latin1(&self.received)
            );
        }
    }

    async fn read_until(&mut self, end: &str) -> String {
        while !self.received.ends_with(end.as_bytes()) {
            let length = self.read_more().await;
            assert!(
                length > 0,
                "the connection ended before {end:?}: {}",
                latin1(&self.received)
            );
        }

        let received = std::mem::take(&mut self.received);
        latin1(&received)
    }

    /// Reads once, and returns the number of bytes. Zero means that the other end has closed.
    async fn read_more(&mut self) -> usize {
        with_timeout(self.stream.read_buf(&mut self.received))
            .await
            .unwrap()
    }

    async fn write(&mut self, data: &str) {
        self.stream.write_all(data.as_bytes()).await.unwrap();
        self.stream.flush().await.unwrap();
    }

    async fn wait_closed(&mut self) {
        loop {
            match with_timeout(self.stream.read_buf(&mut self.received)).await {
                Ok(0) | Err(_) => return,
                Ok(_) => {}
            }
        }
    }
}

pub(super) async fn with_timeout<F: Future>(future: F) -> F::Output {
    timeout(TEST_TIMEOUT, future)
        .await
        .expect("the operation should finish within the test timeout")
}

fn latin1(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| char::from(*byte)).collect()
}

/// Parses lines of the form `name: value`. The values are encoded as Latin-1.
pub(super) fn header_map(lines: &[&str]) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for line in lines {
        let (name, value) = line.split_once(": ").unwrap();
        let bytes: Vec<u8> = value
            .chars()
            .map(|character| character.try_into().unwrap())
            .collect();
        headers.append(
            HeaderName::try_from(name).unwrap(),
            HeaderValue::from_bytes(&bytes).unwrap(),
        );
    }
    headers
}

pub(super) fn header_lines(headers: &HeaderMap) -> Vec<String> {
    headers
        .iter()
        .map(|(name, value)| format!("{name}: {}", latin1(value.as_bytes())))
        .collect()
}

pub(super) fn empty_body() -> RequestBody {
    Empty::new().map_err(|never| match never {}).boxed_unsync()
}

pub(super) fn full_body(bytes: impl Into<Bytes>) -> RequestBody {
    Full::new(bytes.into())
        .map_err(|never| match never {})
        .boxed_unsync()
}

/// Returns a body of unknown length and a sender for its frames.
pub(super) fn channel_body() -> (mpsc::Sender<Frame<Bytes>>, RequestBody) {
    let (sender, mut receiver) = mpsc::channel(4);
    let frames = futures_util::stream::poll_fn(move |cx| {
        receiver
            .poll_recv(cx)
            .map(|frame| frame.map(Ok::<_, BoxError>))
    });
    (sender, StreamBody::new(frames).boxed_unsync())
}

fn get(path: &str) -> Request<RequestBody> {
    Request::get(path)
        .header("host", "api.test")
        .body(empty_body())
        .unwrap()
}

fn get_with_header(path: &str, name: &'static str, value: &str) -> Request<RequestBody> {
    let mut request = get(path);
    request.headers_mut().insert(name, value.parse().unwrap());
    request
}

fn post(path: &str, body: impl Into<Bytes>) -> Request<RequestBody> {
    Request::post(path)
        .header("host", "api.test")
        .body(full_body(body))
        .unwrap()
}

async fn body_text(response: Response<UpstreamBody>) -> String {
    let collected = with_timeout(response.into_body().collect()).await.unwrap();
    latin1(&collected.to_bytes())
}

async fn next_data(body: &mut UpstreamBody) -> Bytes {
    let frame = body.frame().await.unwrap().unwrap();
    frame.into_data().unwrap()
}

fn pool(upstream: &Upstream) -> Arc<http1::pool::Pool> {
    Arc::clone(&upstream.balancer.resolver.all()[0].pool)
}

fn idle_count(upstream: &Upstream) -> usize {
    pool(upstream).len()
}

async fn wait_for_idle(upstream: &Upstream, count: usize) {
    with_timeout(async {
        while idle_count(upstream) < count {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

fn assert_connect_error(failure: &ConnectError, expected: io::ErrorKind) {
    let ConnectError::Connect(error) = failure else {
        panic!("unexpected error: {failure}");
    };
    assert_eq!(error.kind(), expected);
}

#[tokio::test]
async fn refused_connection_is_connect_error() {
    // A bound socket that does not listen refuses connections and keeps other tests off the port.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let port = socket.local_addr().unwrap().port();
    let upstream = Upstream::new(settings(loopback(port)));

    let failure = checkout_any(&upstream).await.unwrap_err();

    assert_connect_error(&failure, io::ErrorKind::ConnectionRefused);
    assert_eq!(
        failure.to_string(),
        "cannot connect to the upstream (upstream.url): Connection refused (os error 111)"
    );
}

#[tokio::test]
async fn unresolvable_host_is_resolve_error() {
    // An empty label fails without a DNS query.
    let target = Target::Tcp {
        host: "no..name".to_owned(),
        port: 80,
    };
    let upstream = Upstream::new(settings(target));

    let failure = checkout_any(&upstream).await.unwrap_err();

    assert_matches!(failure, ConnectError::Resolve(_));
}

#[tokio::test]
async fn missing_unix_socket_is_connect_error() {
    let target = Target::Unix(PathBuf::from("/nonexistent/app.sock"));
    let upstream = Upstream::new(settings(target));

    let failure = checkout_any(&upstream).await.unwrap_err();

    assert_connect_error(&failure, io::ErrorKind::NotFound);
}

#[tokio::test]
async fn reconnect_to_a_removed_socket_is_connect_error() {
    let fixture = UnixFixture::new();
    let (connection, _peer) = fixture.connect().await;
    let address = fixture.listener.local_addr().unwrap();
    std::fs::remove_file(address.as_pathname().unwrap()).unwrap();

    let reconnecting = fixture
        .upstream
        .reconnect(connection.endpoint(), ConnectionPurpose::Unprotected);
    let failure = reconnecting.await.unwrap_err();

    assert_connect_error(&failure, io::ErrorKind::NotFound);
}

/// Connects to a listener that does not accept, until that fails. Returns the connections in its
/// backlog, and the error.
async fn fill_backlog(upstream: &Upstream) -> (Vec<Connection>, ConnectError) {
    let mut queued = Vec::new();
    loop {
        assert!(queued.len() < 64, "the backlog never fills");
        match upstream
            .checkout(Freshness::New, ConnectionPurpose::Unprotected)
            .await
        {
            Ok(connection) => queued.push(connection),
            Err(failure) => return (queued, failure),
        }
    }
}

#[tokio::test]
async fn unaccepted_connection_times_out() {
    // The listener never accepts, so connections beyond its backlog hang.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = socket.listen(1).unwrap();
    let mut settings = settings(loopback(listener.local_addr().unwrap().port()));
    settings.connect_timeout = Duration::from_millis(100);
    let upstream = Upstream::new(settings);

    let (_queued, failure) = fill_backlog(&upstream).await;

    assert_matches!(failure, ConnectError::ConnectTimeout);
}

#[tokio::test]
async fn full_unix_socket_backlog_is_retried() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("app.sock");
    let socket = UnixSocket::new_stream().unwrap();
    socket.bind(&path).unwrap();
    let listener = socket.listen(1).unwrap();
    let mut settings = settings(Target::Unix(path));

    // While the backlog stays full, the retries end with the timeout.
    settings.connect_timeout = Duration::from_millis(100);
    let short_timeout = Upstream::new(settings.clone());
    let (_queued, failure) = fill_backlog(&short_timeout).await;
    assert_matches!(failure, ConnectError::ConnectTimeout);

    // A retry succeeds once the listener has accepted a connection.
    settings.connect_timeout = TEST_TIMEOUT;
    let long_timeout = Upstream::new(settings);
    let (connection, accepted) = tokio::join!(
        long_timeout.checkout(Freshness::New, ConnectionPurpose::Unprotected),
        listener.accept()
    );
    accepted.unwrap();
    let _connection = connection.unwrap();
}

#[tokio::test]
async fn permits_are_limited_and_released_on_drop() {
    let mut settings = settings(loopback(1));
    settings.max_connections = 1;
    settings.connect_timeout = Duration::from_millis(30);
    let upstream = Upstream::new(settings);

    // `max_connections` sets the number of permits. Acquiring one opens no connection.
    let permit = upstream.acquire_permit(None).await.unwrap();
    assert!(
        upstream.acquire_permit(None).await.is_none(),
        "the only permit is in use"
    );

    drop(permit);
    assert!(upstream.acquire_permit(None).await.is_some());
}

#[test]
fn address_for_traces_has_a_port_only_for_one_network_target() {
    let tls = Target::Tls {
        host: "api.test".to_owned(),
        port: 443,
    };
    let unix = Target::Unix("/api.sock".into());

    for (targets, host, port) in [
        (vec![loopback(81)], "127.0.0.1", Some(81)),
        (vec![tls.clone()], "api.test", Some(443)),
        (vec![unix.clone()], "/api.sock", None),
        (vec![tls, unix], "https://api.test,unix:/api.sock", None),
    ] {
        let settings = Settings {
            targets,
            ..settings(loopback(81))
        };
        assert_eq!(settings.address(), (host.to_owned(), port));
    }
}
