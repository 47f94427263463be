//! The simulated upstream: an HTTP server that logs every request and execution before responding,
//! and misbehaves according to a [`BehaviorMix`].
//!
//! The log holds the caller, key and body variant as received. A header that is not fingerprinted
//! identifies the client attempt.

use std::{
    collections::HashMap,
    io::Write,
    net::{Shutdown, TcpListener},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use super::{
    history::{Operation, UpstreamRequest, UpstreamResponse, digest},
    plan::Plan,
    upstream_behavior::{Behavior, BehaviorMix, MAX_RESPONSE_BODY, Reaction},
};
use crate::support::{
    disconnect,
    http1::{Address, Framing, Head, MessageReader, Socket},
    port::ReservedPort,
    sync::Watched,
};

/// The value for `upstream.health_uri`.
pub(crate) const HEALTH_PATH: &str = "/health";
/// The path of `forward_auth.request`.
pub(crate) const LOOKUP_PATH: &str = "/me";

/// The upstream server. Dropping it closes the listeners and all connections.
pub(crate) struct RecordingUpstream {
    shared: Arc<Shared>,
    listeners: Vec<Listener>,
}

struct Listener {
    /// Keeps the port available for `restart`.
    port: ReservedPort,
    acceptor: Mutex<Option<JoinHandle<()>>>,
    closing: Arc<AtomicBool>,
}

struct Shared {
    seed: u64,
    clock: Instant,
    behaviors: Mutex<BehaviorMix>,
    log: Mutex<RequestLog>,
    /// The number of requests in progress from each instance.
    in_flight: Watched<Vec<usize>>,
    connections: Mutex<HashMap<usize, Socket>>,
    accepted: AtomicUsize,
    is_healthy: AtomicBool,
}

#[derive(Default)]
struct RequestLog {
    requests: Vec<UpstreamRequest>,
    request_counts: HashMap<(Operation, u8), u64>,
    behavior_counts: HashMap<Behavior, usize>,
    unexpected_requests: Vec<String>,
    reuses: usize,
}

impl RecordingUpstream {
    pub(crate) fn start(plan: &Plan, clock: Instant) -> Self {
        let shared = Arc::new(Shared {
            seed: plan.seed,
            clock,
            behaviors: Mutex::new(plan.behaviors.clone()),
            log: Mutex::default(),
            in_flight: Watched::new(vec![0; plan.proxies]),
            connections: Mutex::default(),
            accepted: AtomicUsize::new(0),
            is_healthy: AtomicBool::new(true),
        });
        let listener = |_| Listener {
            port: ReservedPort::new(),
            acceptor: Mutex::default(),
            closing: Arc::default(),
        };

        let upstream = Self {
            shared,
            listeners: (0..plan.addresses).map(listener).collect(),
        };
        upstream.restart();
        upstream
    }

    /// Returns the value for `upstream.url`.
    pub(crate) fn urls(&self) -> Vec<String> {
        let url = |listener: &Listener| format!("http://{}", listener.port.address);
        self.listeners.iter().map(url).collect()
    }

    pub(crate) fn set_behaviors(&self, set_behaviors: BehaviorMix) {
        *self.shared.behaviors.lock().unwrap() = set_behaviors;
    }

    /// Sets whether the health check passes. Other requests are not affected.
    pub(crate) fn set_healthy(&self, is_healthy: bool) {
        self.shared.is_healthy.store(is_healthy, Ordering::SeqCst);
    }

    /// Returns all requests received, in order.
    pub(crate) fn requests(&self) -> Vec<UpstreamRequest> {
        self.shared.log.lock().unwrap().requests.clone()
    }

    /// Describes the received requests that do not match anything a client sent.
    pub(crate) fn unexpected_requests(&self) -> Vec<String> {
        self.shared.log.lock().unwrap().unexpected_requests.clone()
    }

    /// Returns the number of requests that were not the first on their connection.
    pub(crate) fn reuses(&self) -> usize {
        self.shared.log.lock().unwrap().reuses
    }

    pub(crate) fn behavior_counts(&self) -> HashMap<Behavior, usize> {
        self.shared.log.lock().unwrap().behavior_counts.clone()
    }

    /// Waits until a request from each of `proxies` is in progress (`None` matches any instance),
    /// or until `timeout`. Returns the count for each entry.
    pub(crate) fn wait_in_flight(
        &self,
        proxies: &[Option<usize>],
        timeout: Duration,
    ) -> Vec<usize> {
        let count_all = |in_flight: &[usize]| -> Vec<usize> {
            let count = |proxy: &Option<usize>| {
                proxy.map_or_else(|| in_flight.iter().sum(), |proxy| in_flight[proxy])
            };
            proxies.iter().map(count).collect()
        };
        let counts = self.shared.in_flight.wait_for(timeout, |in_flight| {
            let counts = count_all(in_flight);
            counts.iter().all(|&n| n > 0).then_some(counts)
        });
        counts.unwrap_or_else(|| count_all(&self.shared.in_flight.lock()))
    }

    /// Closes the listeners and all connections.
    pub(crate) fn stop(&self) {
        for address in 0..self.listeners.len() {
            self.stop_listening(address);
        }
        self.close_connections();
    }

    /// Closes the listener with the index `address`. Its connections stay open.
    pub(crate) fn stop_listening(&self, address: usize) {
        let listener = &self.listeners[address];

        if let Some(acceptor) = listener.acceptor.lock().unwrap().take() {
            listener.closing.store(true, Ordering::SeqCst);
            let _ = Address::Tcp(listener.port.address).connect();
            acceptor.join().unwrap();
        }
    }

    /// Listens on each port whose listener is closed.
    pub(crate) fn restart(&self) {
        for listener in &self.listeners {
            let mut acceptor = listener.acceptor.lock().unwrap();
            acceptor.get_or_insert_with(|| self.accept(listener));
        }
    }

    /// Closes all connections, including those with a response pending.
    pub(crate) fn close_connections(&self) {
        for (_, socket) in self.shared.connections.lock().unwrap().drain() {
            socket.shutdown(Shutdown::Both);
        }
    }

    fn accept(&self, listener: &Listener) -> JoinHandle<()> {
        let shared = Arc::clone(&self.shared);
        let closing = Arc::clone(&listener.closing);
        closing.store(false, Ordering::SeqCst);

        let listener = TcpListener::bind(listener.port.address).unwrap();
        thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                if closing.load(Ordering::SeqCst) {
                    return;
                }
                stream.set_nodelay(true).unwrap();
                let socket = Socket::Tcp(stream);
                let number = shared.accepted.fetch_add(1, Ordering::SeqCst);
                shared
                    .connections
                    .lock()
                    .unwrap()
                    .insert(number, socket.try_clone());
                let shared = Arc::clone(&shared);
                thread::spawn(move || {
                    Connection {
                        shared: &shared,
                        reader: MessageReader::new(socket),
                    }
                    .run();
                    shared.connections.lock().unwrap().remove(&number);
                });
            }
        })
    }
}

impl Drop for RecordingUpstream {
    fn drop(&mut self) {
        self.stop();
    }
}

struct Connection<'a> {
    shared: &'a Shared,
    reader: MessageReader,
}

/// The identifiers parsed from a request's headers.
#[derive(Clone, Copy)]
struct RequestInfo {
    attempt_id: u64,
    proxy: usize,
    operation: Operation,
    variant: u8,
}

/// Decrements an instance's in-flight count on drop.
struct InFlightGuard<'a>(&'a Shared, usize);

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.in_flight.update(|in_flight| in_flight[self.1] -= 1);
    }
}

impl Connection<'_> {
    fn run(mut self) {
        self.reader.skip_recording = true;
        // Pooled connections can stay idle for a long time.
        self.reader.socket().set_read_timeout(None);

        let mut is_reused = false;
        while let Some(head) = self.reader.head() {
            self.shared.log.lock().unwrap().reuses += usize::from(is_reused);
            is_reused = true;

            match self.serve(&head) {
                Next::KeepAlive(None) => {}
                Next::KeepAlive(Some(idle)) => {
                    self.reader
                        .socket()
                        .set_read_timeout(Some(idle.max(Duration::from_micros(1))));
                    if !self.reader.fill() {
                        break;
                    }
                    self.reader.socket().set_read_timeout(None);
                }
                Next::Close => break,
                Next::Reset => {
                    disconnect::reset(self.reader.socket());
                    return;
                }
            }
        }
        self.reader.socket().shutdown(Shutdown::Both);
    }

    fn serve(&mut self, head: &Head) -> Next {
        match head.start_line.split(' ').nth(1) {
            Some(HEALTH_PATH) => self.serve_health_check(),
            Some(LOOKUP_PATH) => self.serve_lookup(head),
            _ => self.serve_operation(head),
        }
    }

    fn serve_health_check(&mut self) -> Next {
        let is_healthy = self.shared.is_healthy.load(Ordering::SeqCst);
        let status = if is_healthy { 200 } else { 503 };
        self.write(format!("HTTP/1.1 {status} \r\nContent-Length: 0\r\n\r\n").as_bytes());
        Next::Close
    }

    fn serve_lookup(&mut self, head: &Head) -> Next {
        let Some(caller) = parse_caller(head) else {
            return self
                .shared
                .report_unexpected(format!("lookup has no token: {head:?}"));
        };

        // The ID 0 would be a guest's, whose token must not change.
        let body = format!(r#"{{"id":"user-{caller}"}}"#);
        let length = body.len();
        self.write(format!("HTTP/1.1 200 \r\nContent-Length: {length}\r\n\r\n{body}").as_bytes());
        Next::KeepAlive(None)
    }

    fn serve_operation(&mut self, head: &Head) -> Next {
        let info = match parse_request_info(head) {
            Ok(info) if info.proxy < self.shared.in_flight.lock().len() => info,
            _ => {
                return self
                    .shared
                    .report_unexpected(format!("request was not sent by any client: {head:?}"));
            }
        };
        let proxy = info.proxy;
        self.shared
            .in_flight
            .update(|in_flight| in_flight[proxy] += 1);
        let _guard = InFlightGuard(self.shared, proxy);
        let reaction = self.choose_reaction(info);
        if reaction.behavior == Behavior::Busy {
            let (_, message) = self.shared.record(info, &reaction);
            self.write(&message);
            return Next::Close;
        }
        let Some(length) = head
            .value("content-length")
            .and_then(|length| length.parse().ok())
        else {
            return self
                .shared
                .report_unexpected(format!("request has no Content-Length: {head:?}"));
        };
        let body = self.reader.body(Framing::Length(length));
        if !body.complete {
            return Next::Close;
        }
        if body.bytes != request_body(info.operation, info.variant).as_bytes() {
            return self.shared.report_unexpected(format!(
                "request was modified in transit: {head:?}, {body:?}"
            ));
        }
        thread::sleep(reaction.delays[0]);
        let (response, message) = self.shared.record(info, &reaction);
        thread::sleep(reaction.delays[1]);
        self.respond(&reaction, response, &message)
    }

    fn choose_reaction(&self, info: RequestInfo) -> Reaction {
        let mut log = self.shared.log.lock().unwrap();
        let nth = log
            .request_counts
            .entry((info.operation, info.variant))
            .or_default();
        *nth += 1;
        let nth = *nth;
        let reaction = self.shared.behaviors.lock().unwrap().reaction(
            self.shared.seed,
            info.operation,
            info.variant,
            nth,
        );
        *log.behavior_counts.entry(reaction.behavior).or_default() += 1;
        reaction
    }

    fn respond(
        &mut self,
        reaction: &Reaction,
        response: Option<UpstreamResponse>,
        message: &[u8],
    ) -> Next {
        match reaction.behavior {
            Behavior::Succeed
            | Behavior::Slow
            | Behavior::Late
            | Behavior::Fail
            | Behavior::Large
            | Behavior::GatewayError
            | Behavior::Reject => {
                assert!(response.is_some());
                if self.write(message) {
                    Next::KeepAlive(None)
                } else {
                    Next::Close
                }
            }
            Behavior::CloseIdle => {
                if self.write(message) {
                    Next::KeepAlive(Some(reaction.idle))
                } else {
                    Next::Close
                }
            }
            Behavior::TruncateBody | Behavior::TruncateHead => {
                let cutoff = if reaction.behavior == Behavior::TruncateBody {
                    message.len() - 7
                } else {
                    14
                };
                self.write(&message[..cutoff]);
                Next::Close
            }
            Behavior::Garbage => {
                self.write(b"\x15\x03\x01 this is not HTTP\r\n\r\n");
                Next::Close
            }
            Behavior::Hang | Behavior::Close | Behavior::Busy => Next::Close,
            Behavior::Reset => Next::Reset,
        }
    }

    fn write(&mut self, bytes: &[u8]) -> bool {
        self.reader.socket_mut().write_all(bytes).is_ok()
    }
}

/// What to do with the connection after a request.
enum Next {
    /// Wait for another request, with an optional idle timeout.
    KeepAlive(Option<Duration>),
    Close,
    Reset,
}

impl Shared {
    fn report_unexpected(&self, detail: String) -> Next {
        self.log.lock().unwrap().unexpected_requests.push(detail);
        Next::Close
    }

    /// Logs the request and builds its response.
    fn record(
        &self,
        info: RequestInfo,
        reaction: &Reaction,
    ) -> (Option<UpstreamResponse>, Vec<u8>) {
        let mut log = self.log.lock().unwrap();
        let serial = log.requests.len() as u64;
        let (digest, message) = build_response(serial, info, reaction);
        let response = match reaction.behavior {
            Behavior::Hang
            | Behavior::Close
            | Behavior::Reset
            | Behavior::TruncateHead
            | Behavior::Garbage => None,
            Behavior::TruncateBody | Behavior::Large => Some(UpstreamResponse {
                status: reaction.status,
                class: reaction.class,
                storable: false,
                digest,
            }),
            Behavior::Succeed
            | Behavior::Slow
            | Behavior::Late
            | Behavior::Fail
            | Behavior::CloseIdle
            | Behavior::GatewayError
            | Behavior::Reject
            | Behavior::Busy => Some(UpstreamResponse {
                status: reaction.status,
                class: reaction.class,
                storable: true,
                digest,
            }),
        };
        let at = self.clock.elapsed();
        let RequestInfo {
            attempt_id,
            operation,
            variant,
            ..
        } = info;
        log.requests.push(UpstreamRequest {
            serial,
            attempt_id,
            operation,
            variant,
            at,
            executed: reaction.executes,
            response,
        });
        (response, message)
    }
}

/// Builds a unique response. Returns its digest and its bytes.
fn build_response(serial: u64, info: RequestInfo, reaction: &Reaction) -> (u64, Vec<u8>) {
    let RequestInfo {
        operation, variant, ..
    } = info;
    let status = if reaction.status == 0 {
        201
    } else {
        reaction.status
    };
    let mut body = format!(
        "receipt {serial} {} {} {variant} ",
        operation.caller, operation.key
    );
    if reaction.behavior == Behavior::Large {
        body += &"x".repeat(MAX_RESPONSE_BODY);
    }
    let serial = serial.to_string();
    let mut headers = vec![
        ("Content-Type", "text/plain"),
        ("X-Serial", &serial),
        ("X-Twice", "first"),
        ("X-Request-Id", &serial),
        ("Set-Cookie", &serial),
        ("X-Twice", &serial),
    ];
    if status == 302 {
        headers.push(("Location", "/elsewhere"));
    }
    // The proxy groups headers that have the same name.
    let mut ordered = headers.clone();
    ordered.sort_by_key(|(name, _)| headers.iter().position(|(first, _)| first == name));
    let digest = digest(status, ordered.into_iter(), body.as_bytes());
    if matches!(status, 429 | 503) {
        headers.push(("Retry-After", "1"));
    }
    if reaction.behavior == Behavior::Busy {
        headers.push(("Idempotency-Status", "not-executed"));
        headers.push(("Connection", "close"));
    }
    let mut message = format!("HTTP/1.1 {status} Whatever\r\n");
    for (name, value) in headers {
        message += &format!("{name}: {value}\r\n");
    }
    message += &format!("Content-Length: {}\r\n\r\n{body}", body.len());
    (digest, message.into_bytes())
}

/// Returns the request body, which is the same for every attempt with this variant.
pub(crate) fn request_body(operation: Operation, variant: u8) -> String {
    format!("order {} {} {variant}", operation.caller, operation.key)
}

/// The header that carries the attempt ID, instance index and body variant to the upstream.
pub(crate) const ATTEMPT_HEADER: &str = "X-Attempt";

/// Reads the caller from a token of the form `caller-CALLER-RENEWALS`.
fn parse_caller(head: &Head) -> Option<u32> {
    let token = head.value("authorization")?;
    let (caller, _renewals) = token.strip_prefix("Bearer caller-")?.split_once('-')?;
    caller.parse().ok()
}

fn parse_key(head: &Head) -> Option<u64> {
    let key = head.value("idempotency-key")?.trim_matches('"');
    key.strip_prefix("soak-")?.parse().ok()
}

fn parse_request_info(head: &Head) -> Result<RequestInfo, &'static str> {
    let numbers: Vec<u64> = head
        .value(ATTEMPT_HEADER)
        .unwrap_or_default()
        .split(' ')
        .filter_map(|number| number.parse().ok())
        .collect();
    let [attempt_id, proxy, variant] = numbers[..] else {
        return Err("invalid attempt header");
    };
    Ok(RequestInfo {
        attempt_id,
        proxy: usize::try_from(proxy).map_err(|_| "invalid instance index")?,
        operation: Operation {
            caller: parse_caller(head).ok_or("no caller")?,
            key: parse_key(head).ok_or("no key")?,
        },
        variant: u8::try_from(variant).map_err(|_| "no variant")?,
    })
}
