//! A scripted HTTP/1.1 upstream on a real socket.
//!
//! The upstream records every byte it receives and counts executions: a script calls
//! [`Exchange::execute`] at the point where a real application would perform its side effect.

use std::{
    collections::HashMap,
    io::Write,
    net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener},
    os::unix::net::UnixListener,
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
};

use rustls::ServerConfig;

use super::{
    disconnect,
    http1::{Address, DEADLINE, Framing, Head, Headers, MessageReader, ReadBody, Socket},
    port::ReservedPort,
    sync::{Latch, Watched},
    tls,
};

/// The upstream answers this target with `new` or `reused`, without running the script or recording
/// the request.
pub(crate) const REUSE_TARGET: &str = "/is-this-connection-reused";

/// A request handler and the point at which it runs.
#[derive(Clone)]
pub struct Script {
    trigger: Trigger,
    run: Arc<dyn Fn(&mut Exchange) + Send + Sync>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Trigger {
    Accepted,
    HeadRead,
    BodyRead,
}

impl Script {
    /// Runs after the complete request has been read.
    pub fn on_request(run: impl Fn(&mut Exchange) + Send + Sync + 'static) -> Self {
        Self {
            trigger: Trigger::BodyRead,
            run: Arc::new(run),
        }
    }

    /// Runs after the request head has been read. The script is responsible for reading the body.
    pub fn on_head(run: impl Fn(&mut Exchange) + Send + Sync + 'static) -> Self {
        Self {
            trigger: Trigger::HeadRead,
            run: Arc::new(run),
        }
    }

    /// Runs when a connection has been accepted.
    pub fn on_accept(run: impl Fn(&mut Exchange) + Send + Sync + 'static) -> Self {
        Self {
            trigger: Trigger::Accepted,
            run: Arc::new(run),
        }
    }

    /// Handles every request with [`Exchange::pay`].
    pub fn pay() -> Self {
        Self::on_request(|exchange| exchange.pay())
    }

    /// Like `on_request` on a reused connection, and like `pay` on a new one.
    pub fn on_reused(run: impl Fn(&mut Exchange) + Send + Sync + 'static) -> Self {
        Self::on_request(move |exchange| {
            if exchange.request.is_reused {
                run(exchange)
            } else {
                exchange.pay()
            }
        })
    }
}

/// A request as received by the upstream.
#[derive(Clone, Debug, Default)]
pub struct Request {
    pub method: String,
    pub target: String,
    pub head: Head,
    pub body: ReadBody,
    /// Zero-based index of the connection that carried the request.
    pub connection: usize,
    /// Whether that connection has carried an earlier request.
    pub is_reused: bool,
}

impl Request {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.head.value(name)
    }

    pub fn headers(&self, name: &str) -> Vec<&str> {
        self.head.values(name)
    }

    /// Returns the header names in their original order and case.
    pub fn header_names(&self) -> Vec<&str> {
        self.head
            .headers
            .iter()
            .map(|(name, _)| name.as_str())
            .collect()
    }

    /// Returns the name under which executions are counted: the idempotency key, or the target if
    /// there is no key.
    pub fn operation(&self) -> String {
        self.header("idempotency-key")
            .unwrap_or(&self.target)
            .trim_matches('"')
            .to_owned()
    }
}

#[derive(Default)]
struct Log {
    connections: Vec<Connection>,
    requests: Vec<Request>,
    executions: HashMap<String, usize>,
}

struct Connection {
    bytes: Arc<Mutex<Vec<u8>>>,
    handle: Socket,
    idle: bool,
    closed: bool,
}

struct Shared {
    script: Mutex<Script>,
    log: Watched<Log>,
    stopping: AtomicBool,
}

/// A running upstream. Dropping it closes the listener and all connections.
pub struct Upstream {
    shared: Arc<Shared>,
    address: Address,
    tls: Option<Arc<ServerConfig>>,
    acceptor: Mutex<Option<JoinHandle<()>>>,
    /// Keeps the port available for `restart`.
    _port: Option<ReservedPort>,
}

impl Upstream {
    fn new(address: Address, port: Option<ReservedPort>, script: Script) -> Self {
        let shared = Shared {
            script: Mutex::new(script),
            log: Watched::default(),
            stopping: AtomicBool::new(false),
        };
        Self {
            shared: Arc::new(shared),
            address,
            tls: None,
            acceptor: Mutex::default(),
            _port: port,
        }
    }

    /// Starts an upstream on a free TCP port.
    pub fn start(script: Script) -> Self {
        let port = ReservedPort::new();
        let listener = TcpListener::bind(port.address).unwrap();
        let upstream = Self::new(Address::Tcp(port.address), Some(port), script);
        upstream.accept_tcp(listener);
        upstream
    }

    /// Starts an upstream on a Unix socket.
    pub fn start_unix(path: PathBuf, script: Script) -> Self {
        let listener = UnixListener::bind(&path).unwrap();
        let upstream = Self::new(Address::Unix(path), None, script);
        let shared = Arc::clone(&upstream.shared);
        *upstream.acceptor.lock().unwrap() = Some(std::thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                if shared.stopping.load(Ordering::SeqCst) {
                    disconnect::stop_listening(listener);
                    return;
                }
                serve(&shared, Socket::Unix(stream));
            }
        }));
        upstream
    }

    /// Starts a TLS upstream on a free TCP port.
    pub fn start_tls(config: Arc<ServerConfig>, script: Script) -> Self {
        let port = ReservedPort::new();
        let listener = TcpListener::bind(port.address).unwrap();
        let mut upstream = Self::new(Address::Tcp(port.address), Some(port), script);
        upstream.tls = Some(config);
        upstream.accept_tcp(listener);
        upstream
    }

    /// Returns the value for `upstream.url` when using TLS.
    pub fn https_url(&self) -> String {
        format!("https://{}", self.address.tcp())
    }

    /// Starts a fake payments API that executes every request and responds with 201.
    pub fn payments() -> Self {
        Self::start(Script::pay())
    }

    /// Like `payments`, but each request blocks on the returned latch before it executes.
    pub fn with_latch() -> (Self, Latch) {
        let latch = Latch::new();
        let script_latch = latch.clone();
        let upstream = Self::start(Script::on_request(move |exchange| {
            script_latch.wait();
            exchange.pay();
        }));
        (upstream, latch)
    }

    /// Executes each request and responds with an event stream, which blocks on the returned latch
    /// between `first` and `rest`. `rest` may be empty.
    pub fn events(first: &'static [u8], rest: &'static [u8]) -> (Self, Latch) {
        let latch = Latch::new();
        let script_latch = latch.clone();
        let upstream = Self::start(Script::on_request(move |exchange| {
            exchange.execute();
            exchange.begin_events(first);
            script_latch.wait();
            // An empty chunk would end the body.
            if !rest.is_empty() {
                exchange.chunk(rest);
            }
            exchange.last_chunk(&[]);
        }));
        (upstream, latch)
    }

    fn accept_tcp(&self, listener: TcpListener) {
        let (shared, config) = (Arc::clone(&self.shared), self.tls.clone());
        *self.acceptor.lock().unwrap() = Some(std::thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                if shared.stopping.load(Ordering::SeqCst) {
                    disconnect::stop_listening(listener);
                    return;
                }
                stream.set_nodelay(true).unwrap();
                let Some(config) = config.clone() else {
                    serve(&shared, Socket::Tcp(stream));
                    continue;
                };

                // Tests observe handshake failures through the proxy's response.
                let shared = Arc::clone(&shared);
                std::thread::spawn(move || {
                    tls::accept(&config, stream).map(|socket| serve(&shared, socket))
                });
            }
        }));
    }

    /// Returns the value for `upstream.url`.
    pub fn url(&self) -> String {
        match &self.address {
            Address::Tcp(address) | Address::TcpFromOtherPeer(address) => {
                format!("http://{address}")
            }
            Address::Unix(path) => format!("unix:{}", path.display()),
        }
    }

    pub fn address(&self) -> SocketAddr {
        self.address.tcp()
    }

    /// Replaces the script for subsequent requests.
    pub fn set_script(&self, script: Script) {
        *self.shared.script.lock().unwrap() = script;
    }

    /// Closes the listener and all connections.
    pub fn stop(&self) {
        if let Some(acceptor) = self.acceptor.lock().unwrap().take() {
            self.shared.stopping.store(true, Ordering::SeqCst);
            let _ = self.address.connect();
            acceptor.join().unwrap();
        }
        for connection in &self.shared.log.lock().connections {
            connection.handle.shutdown(Shutdown::Both);
        }
    }

    /// Listens on the same port again after `stop`.
    pub fn restart(&self) {
        self.shared.stopping.store(false, Ordering::SeqCst);
        self.accept_tcp(TcpListener::bind(self.address()).unwrap());
    }

    /// Closes idle keep-alive connections and waits until the proxy has closed its side.
    pub fn close_idle(&self) {
        // The client can receive a response before the script that sent it has returned.
        self.wait("all scripts to return", |log| {
            log.connections
                .iter()
                .all(|c| c.idle || c.closed)
                .then_some(())
        });
        let ended: Vec<usize> = {
            let log = self.shared.log.lock();
            let idle = log
                .connections
                .iter()
                .enumerate()
                .filter(|(_, c)| c.idle && !c.closed);
            idle.map(|(index, connection)| {
                connection.handle.shutdown(Shutdown::Write);
                index
            })
            .collect()
        };
        self.wait("the proxy to close its idle connections", |log| {
            ended
                .iter()
                .all(|&index| log.connections[index].closed)
                .then_some(())
        });
    }

    /// Returns the execution count for an idempotency key, or for a request target if no key was
    /// sent.
    pub fn executions(&self, operation: &str) -> usize {
        self.shared
            .log
            .lock()
            .executions
            .get(operation)
            .copied()
            .unwrap_or(0)
    }

    /// Returns the execution count across all requests.
    pub fn executions_total(&self) -> usize {
        self.shared.log.lock().executions.values().sum()
    }

    /// Returns all requests passed to the script, in order.
    pub fn requests(&self) -> Vec<Request> {
        self.shared.log.lock().requests.clone()
    }

    pub fn last_request(&self) -> Request {
        self.requests()
            .pop()
            .expect("the upstream should have received a request")
    }

    pub fn connections(&self) -> usize {
        self.shared.log.lock().connections.len()
    }

    /// Returns all bytes received, concatenated in connection order.
    pub fn bytes(&self) -> Vec<u8> {
        let log = self.shared.log.lock();
        log.connections
            .iter()
            .flat_map(|connection| connection.bytes.lock().unwrap().clone())
            .collect()
    }

    /// Waits until `n` requests have been received in total.
    pub fn wait_requests(&self, n: usize) {
        self.wait(&format!("{n} requests"), |log| {
            (log.requests.len() >= n).then_some(())
        });
    }

    /// Waits until the connection with this index is closed.
    pub fn wait_closed(&self, connection: usize) {
        self.wait(&format!("connection {connection} to close"), |log| {
            log.connections
                .get(connection)
                .filter(|c| c.closed)
                .map(|_| ())
        });
    }

    pub fn is_closed(&self, connection: usize) -> bool {
        self.shared.log.lock().connections[connection].closed
    }

    /// Waits until the total execution count reaches `n`.
    pub fn wait_executions(&self, n: usize) {
        self.wait(&format!("{n} executions"), |log| {
            (log.executions.values().sum::<usize>() >= n).then_some(())
        });
    }

    fn wait(&self, description: &str, check: impl Fn(&Log) -> Option<()>) {
        self.shared
            .log
            .wait_for(DEADLINE, |log| check(log))
            .unwrap_or_else(|| panic!("upstream timed out waiting for {description}"));
    }
}

impl Drop for Upstream {
    fn drop(&mut self) {
        self.stop();
    }
}

fn serve(shared: &Arc<Shared>, socket: Socket) {
    let shared = Arc::clone(shared);
    let handle = socket.try_clone();
    let mut reader = MessageReader::new(socket);
    let bytes = reader.received();
    let index = shared.log.update(|log| {
        log.connections.push(Connection {
            bytes,
            handle,
            idle: true,
            closed: false,
        });
        log.connections.len() - 1
    });
    std::thread::spawn(move || {
        let mut exchange = Exchange {
            request: Request {
                connection: index,
                ..Request::default()
            },
            reader: &mut reader,
            shared: &shared,
            keep_alive: true,
        };
        exchange.run();
        let reset = !exchange.keep_alive && exchange.request.method == RESET;
        let send_close_notify = exchange.request.method == CLOSE_NOTIFY;
        shared.log.update(|log| {
            let connection = &mut log.connections[index];
            if reset {
                disconnect::reset(reader.socket());
            } else {
                if send_close_notify {
                    reader.socket_mut().close_notify();
                }
                reader.socket().shutdown(Shutdown::Both);
            }
            connection.closed = true;
            connection.handle = dead_socket();
        });
        drop(reader);
    });
}

/// Marker stored in `Request::method` to close the connection with TLS `close_notify`.
const CLOSE_NOTIFY: &str = "\0goodbye";

/// Marker stored in `Request::method` to close the connection with a TCP RST.
const RESET: &str = "\0reset";

fn dead_socket() -> Socket {
    Socket::Unix(std::os::unix::net::UnixStream::pair().unwrap().0)
}

/// A script's handle to the current request and its connection.
pub struct Exchange<'a> {
    pub request: Request,
    reader: &'a mut MessageReader,
    shared: &'a Shared,
    keep_alive: bool,
}

impl Exchange<'_> {
    fn run(&mut self) {
        while self.keep_alive {
            let script = self.shared.script.lock().unwrap().clone();
            if script.trigger == Trigger::Accepted {
                self.keep_alive = false;
                (script.run)(self);
                return;
            }
            let Some(head) = self.reader.head() else {
                return;
            };
            self.begin_request(head);
            if self.request.target == REUSE_TARGET {
                self.respond(
                    200,
                    &[],
                    if self.request.is_reused {
                        b"reused"
                    } else {
                        b"new"
                    },
                );
                continue;
            }
            // The test may have replaced the script while this connection was idle.
            let script = self.shared.script.lock().unwrap().clone();
            let index = self.request.connection;
            self.shared
                .log
                .update(|log| log.connections[index].idle = false);
            if script.trigger == Trigger::BodyRead {
                self.read_body();
                if !self.request.body.complete {
                    return;
                }
            }
            let request = self.request.clone();
            self.shared.log.update(|log| log.requests.push(request));
            (script.run)(self);
            self.shared
                .log
                .update(|log| log.connections[index].idle = true);
        }
    }

    fn begin_request(&mut self, head: Head) {
        self.request.is_reused = !self.request.target.is_empty();
        let mut parts = head.start_line.split(' ');
        self.request.method = parts.next().unwrap_or_default().to_owned();
        self.request.target = parts.next().unwrap_or_default().to_owned();
        self.request.head = head;
        self.request.body = ReadBody::default();
    }

    /// Returns the body framing declared by the request headers.
    pub fn framing(&self) -> Framing {
        let head = &self.request.head;
        if head.is_chunked() {
            Framing::Chunked
        } else {
            Framing::Length(
                head.value("content-length")
                    .map_or(0, |v| v.parse().unwrap()),
            )
        }
    }

    /// Reads the whole request body, chunked or not.
    pub fn read_body(&mut self) {
        self.request.body = self.reader.body(self.framing());
    }

    /// Reads a request head, for use with [`Script::on_accept`]. Returns false if none arrives.
    pub fn read_head(&mut self) -> bool {
        let Some(head) = self.reader.head() else {
            return false;
        };
        self.begin_request(head);
        let request = self.request.clone();
        self.shared.log.update(|log| log.requests.push(request));
        true
    }

    /// Reads exactly `n` bytes.
    pub fn read_exactly(&mut self, n: usize) -> Vec<u8> {
        self.reader.read_exactly(n)
    }

    /// Reads until the proxy closes the connection.
    pub fn read_to_end(&mut self) {
        while self.reader.fill() {}
        self.keep_alive = false;
    }

    /// Returns the next available bytes, or an empty vector at EOF.
    pub fn read_some(&mut self) -> Vec<u8> {
        let buffered = self.reader.take_buffered();
        if !buffered.is_empty() || !self.reader.fill() {
            return buffered;
        }
        self.reader.take_buffered()
    }

    /// Stops recording and returns the buffered bytes and the socket. Use this for very large
    /// bodies.
    pub fn raw_socket(&mut self) -> (Vec<u8>, &mut Socket) {
        self.reader.skip_recording = true;
        (self.reader.take_buffered(), self.reader.socket_mut())
    }

    /// Counts one execution of this operation and returns the new count.
    pub fn execute(&self) -> usize {
        let operation = self.request.operation();
        self.shared.log.update(|log| {
            let count = log.executions.entry(operation).or_default();
            *count += 1;
            *count
        })
    }

    /// Counts an execution and responds with 201 and `{"paid":N}`, where N is this operation's
    /// execution count.
    pub fn pay(&mut self) {
        let count = self.execute();
        let body = format!("{{\"paid\":{count}}}");
        self.respond(
            201,
            &[("Content-Type", "application/json")],
            body.as_bytes(),
        );
    }

    /// Writes `bytes`. Returns false if the proxy has disconnected.
    pub fn send(&mut self, bytes: &[u8]) -> bool {
        let sent = self.reader.socket_mut().write_all(bytes).is_ok();
        self.keep_alive &= sent;
        sent
    }

    /// Sends a complete response with `Content-Length`.
    pub fn respond(&mut self, status: u16, headers: &[(&str, &str)], body: &[u8]) {
        let mut message = head(status, headers);
        if !matches!(status, 100..=199 | 204 | 304) {
            message.extend_from_slice(format!("Content-Length: {}\r\n", body.len()).as_bytes());
        }
        message.extend_from_slice(b"\r\n");
        if self.request.method != "HEAD" {
            message.extend_from_slice(body);
        }
        self.send(&message);
    }

    /// Sends the head of a chunked response. Continue with `chunk` and `last_chunk`.
    pub fn chunked(&mut self, status: u16, headers: &[(&str, &str)]) {
        let mut message = head(status, headers);
        message.extend_from_slice(b"Transfer-Encoding: chunked\r\n\r\n");
        self.send(&message);
    }

    pub fn chunk(&mut self, bytes: &[u8]) -> bool {
        let mut chunk = format!("{:x}\r\n", bytes.len()).into_bytes();
        chunk.extend_from_slice(bytes);
        chunk.extend_from_slice(b"\r\n");
        self.send(&chunk)
    }

    /// Starts a server-sent event stream and sends its first event.
    pub fn begin_events(&mut self, first: &[u8]) {
        self.chunked(200, &[("content-type", "text/event-stream")]);
        self.chunk(first);
    }

    pub fn last_chunk(&mut self, trailers: &[(&str, &str)]) {
        let mut chunk = b"0\r\n".to_vec();
        for (name, value) in trailers {
            chunk.extend_from_slice(format!("{name}: {value}\r\n").as_bytes());
        }
        chunk.extend_from_slice(b"\r\n");
        self.send(&chunk);
    }

    /// Closes the connection with a TCP FIN once the script returns.
    pub fn close(&mut self) {
        self.keep_alive = false;
    }

    /// Sends TLS `close_notify` and closes the connection once the script returns.
    pub fn close_with_notify(&mut self) {
        self.keep_alive = false;
        self.request.method = CLOSE_NOTIFY.to_owned();
    }

    /// Closes the connection with a TCP RST once the script returns.
    pub fn reset(&mut self) {
        self.keep_alive = false;
        self.request.method = RESET.to_owned();
    }

    /// Shuts down the write half.
    pub fn half_close(&self) {
        self.reader.socket().shutdown(Shutdown::Write);
    }

    /// Echoes all bytes until EOF, then closes the connection.
    pub fn echo(&mut self) {
        loop {
            let bytes = self.read_some();
            if bytes.is_empty() || !self.send(&bytes) {
                break;
            }
        }
        self.close();
    }
}

fn head(status: u16, headers: &[(&str, &str)]) -> Vec<u8> {
    let mut head = format!("HTTP/1.1 {status} {}\r\n", reason(status)).into_bytes();
    for (name, value) in headers {
        head.extend_from_slice(format!("{name}: {value}\r\n").as_bytes());
    }
    head
}

fn reason(status: u16) -> &'static str {
    match status {
        200 => "OK",
        201 => "Created",
        _ => "Whatever",
    }
}

/// Returns a TCP port with no listener. The port stays reserved until the test process exits.
pub fn refused_port() -> u16 {
    Box::leak(Box::new(ReservedPort::new())).address.port()
}

/// A TCP listener with a full accept queue, so that connection attempts hang.
pub struct BlackHole {
    listener: TcpListener,
    _backlog: Vec<std::net::TcpStream>,
}

impl BlackHole {
    pub fn open() -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        rustix::net::listen(&listener, 0).unwrap();
        let address = listener.local_addr().unwrap();
        let mut backlog = Vec::new();
        let timeout = std::time::Duration::from_millis(150);
        while let Ok(stream) = std::net::TcpStream::connect_timeout(&address, timeout) {
            backlog.push(stream);
            assert!(backlog.len() < 64, "failed to fill the accept queue");
        }
        Self {
            listener,
            _backlog: backlog,
        }
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.listener.local_addr().unwrap())
    }
}

/// Borrows headers or trailers as string pairs, for use in assertions.
pub fn pairs(lines: &Headers) -> Vec<(&str, &str)> {
    lines
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .collect()
}

/// Returns deterministic pseudo-random bytes, so that compression cannot shrink a stored response.
pub fn incompressible_bytes(length: usize, seed: u64) -> Vec<u8> {
    // xorshift, which needs a non-zero state.
    let mut state = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state >> 32) as u8
    };
    (0..length).map(|_| next()).collect()
}

/// Returns bytes that compression shrinks to about half of `length`.
pub fn compressible_bytes(length: usize) -> Vec<u8> {
    let mut bytes = incompressible_bytes(length / 2, 1);
    bytes.resize(length, b' ');
    bytes
}
