//! HTTP/2 test upstreams. [`FrameUpstream`] writes scripted frames, including invalid ones.
//! [`H2Upstream`] is a conforming server.

use std::{
    io::{Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpListener},
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response};
use rustls::ServerConfig;

use super::{
    http1::{DEADLINE, Socket},
    sync::Watched,
};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Frame types and flags (RFC 9113 §6).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

/// Error codes (RFC 9113 §7).
pub const NO_ERROR: u32 = 0;
pub const INTERNAL_ERROR: u32 = 2;
pub const REFUSED_STREAM: u32 = 7;
pub const CANCEL: u32 = 8;
pub const ENHANCE_YOUR_CALM: u32 = 11;
pub const HTTP_1_1_REQUIRED: u32 = 13;

/// Handles a request, given its connection and stream ID.
type Script = dyn Fn(&mut FrameWriter<'_>, u32) + Send + Sync;

#[derive(Default)]
struct Counters {
    connections: usize,
    requests: usize,
    executions: usize,
}

struct Shared {
    script: Mutex<Arc<Script>>,
    counters: Watched<Counters>,
    max_streams: u32,
    /// Whether the script runs for every HEADERS and DATA frame, instead of once per complete
    /// request.
    per_frame: bool,
    /// `SETTINGS_INITIAL_WINDOW_SIZE`, or `None` for the protocol default.
    window: Option<u32>,
}

/// An upstream whose script writes raw HTTP/2 frames.
pub struct FrameUpstream {
    shared: Arc<Shared>,
    address: SocketAddr,
}

impl FrameUpstream {
    /// Starts a cleartext server on a free port. `script` runs once per complete request.
    pub fn start(script: impl Fn(&mut FrameWriter<'_>, u32) + Send + Sync + 'static) -> Self {
        Self::with_max_streams(1000, script)
    }

    /// Starts a server that advertises `max_streams` concurrent streams per connection.
    pub fn with_max_streams(
        max_streams: u32,
        script: impl Fn(&mut FrameWriter<'_>, u32) + Send + Sync + 'static,
    ) -> Self {
        Self::listen(max_streams, false, None, script)
    }

    /// Starts a server whose flow-control window blocks request bodies. `script` runs when the
    /// headers arrive.
    pub fn with_zero_window(
        script: impl Fn(&mut FrameWriter<'_>, u32) + Send + Sync + 'static,
    ) -> Self {
        Self::listen(1000, true, Some(0), script)
    }

    /// Starts a server that runs `script` for every HEADERS and DATA frame.
    pub fn per_frame(script: impl Fn(&mut FrameWriter<'_>, u32) + Send + Sync + 'static) -> Self {
        Self::listen(1000, true, None, script)
    }

    fn listen(
        max_streams: u32,
        per_frame: bool,
        window: Option<u32>,
        script: impl Fn(&mut FrameWriter<'_>, u32) + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        let shared = Arc::new(Shared {
            script: Mutex::new(Arc::new(script)),
            counters: Watched::default(),
            max_streams,
            per_frame,
            window,
        });
        let serving = Arc::clone(&shared);
        std::thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                stream.set_nodelay(true).unwrap();
                let shared = Arc::clone(&serving);
                std::thread::spawn(move || serve(&shared, Socket::Tcp(stream)));
            }
        });
        Self { shared, address }
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub fn set(&self, script: impl Fn(&mut FrameWriter<'_>, u32) + Send + Sync + 'static) {
        *self.shared.script.lock().unwrap() = Arc::new(script);
    }

    pub fn connections(&self) -> usize {
        self.shared.counters.lock().connections
    }

    /// Returns the number of complete requests received, or the number of frames in per-frame mode.
    pub fn requests(&self) -> usize {
        self.shared.counters.lock().requests
    }

    pub fn executions(&self) -> usize {
        self.shared.counters.lock().executions
    }

    pub fn wait_requests(&self, n: usize) {
        let waited = self
            .shared
            .counters
            .wait_for(DEADLINE, |counters| (counters.requests >= n).then_some(()));
        waited.unwrap_or_else(|| panic!("timed out waiting for {n} requests"));
    }
}

/// Writes frames to the proxy on one connection.
pub struct FrameWriter<'a> {
    socket: &'a mut Socket,
    shared: &'a Shared,
    open: bool,
    /// The connection's sequence number, starting at 1.
    pub connection: usize,
}

fn serve(shared: &Shared, mut socket: Socket) {
    socket.set_read_timeout(Some(DEADLINE * 3));
    let mut preface = [0; PREFACE.len()];
    if socket.read_exact(&mut preface).is_err() || preface != *PREFACE {
        return;
    }
    let connection = shared.counters.update(|counters| {
        counters.connections += 1;
        counters.connections
    });
    let mut peer = FrameWriter {
        socket: &mut socket,
        shared,
        open: true,
        connection,
    };
    let mut settings = vec![0, 3];
    settings.extend(shared.max_streams.to_be_bytes());
    if let Some(window) = shared.window {
        settings.extend([0, 4]);
        settings.extend(window.to_be_bytes());
    }
    peer.frame(SETTINGS, 0, 0, &settings);
    while peer.open {
        let mut head = [0; 9];
        if peer.socket.read_exact(&mut head).is_err() {
            return;
        }
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        let (kind, flags) = (head[3], head[4]);
        let stream = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
        let mut payload = vec![0; usize::try_from(length).unwrap()];
        if peer.socket.read_exact(&mut payload).is_err() {
            return;
        }
        match kind {
            SETTINGS if flags & ACK == 0 => peer.frame(SETTINGS, ACK, 0, &[]),
            PING if flags & ACK == 0 => peer.frame(PING, ACK, 0, &payload),
            HEADERS | DATA if flags & END_STREAM != 0 || shared.per_frame => {
                shared.counters.update(|counters| counters.requests += 1);
                let script = Arc::clone(&shared.script.lock().unwrap());
                script(&mut peer, stream);
            }
            _ => {}
        }
    }
}

impl FrameWriter<'_> {
    fn frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let mut frame = u32::try_from(payload.len()).unwrap().to_be_bytes()[1..].to_vec();
        frame.extend([kind, flags]);
        frame.extend(stream.to_be_bytes());
        frame.extend(payload);
        // The proxy may already have disconnected.
        self.open &= self.socket.write_all(&frame).is_ok();
    }

    pub fn execute(&self) {
        self.shared
            .counters
            .update(|counters| counters.executions += 1);
    }

    /// Sends the headers of a 201 response.
    pub fn head(&mut self, stream: u32, end_stream: bool) {
        self.head_with(stream, "201", &[], end_stream);
    }

    /// Sends response headers. `status` need not be valid. Names and values must be shorter than
    /// 127 bytes.
    pub fn head_with(
        &mut self,
        stream: u32,
        status: &str,
        headers: &[(&str, &str)],
        end_stream: bool,
    ) {
        let mut block = Vec::new();
        let text = |block: &mut Vec<u8>, text: &str| {
            block.push(u8::try_from(text.len()).unwrap());
            block.extend(text.as_bytes());
        };
        // A literal whose name is static table entry 8, `:status` (RFC 7541 §6.2.1).
        block.push(0x48);
        text(&mut block, status);
        for (name, value) in headers {
            // A literal with a new name, without indexing (RFC 7541 §6.2.2).
            block.push(0);
            text(&mut block, name);
            text(&mut block, value);
        }
        self.header_block(stream, &block, end_stream);
    }

    /// Sends `block` verbatim in a HEADERS frame.
    pub fn header_block(&mut self, stream: u32, header_block: &[u8], end_stream: bool) {
        let flags = END_HEADERS | if end_stream { END_STREAM } else { 0 };
        self.frame(HEADERS, flags, stream, header_block);
    }

    pub fn data(&mut self, stream: u32, bytes: &[u8], end_stream: bool) {
        self.frame(DATA, if end_stream { END_STREAM } else { 0 }, stream, bytes);
    }

    /// Counts an execution and responds with 201.
    pub fn pay(&mut self, stream: u32) {
        self.execute();
        self.head(stream, false);
        self.data(stream, b"paid", true);
    }

    pub fn reset(&mut self, stream: u32, reason: u32) {
        self.frame(RST_STREAM, 0, stream, &reason.to_be_bytes());
    }

    pub fn go_away(&mut self, last_stream_id: u32, reason: u32) {
        let mut payload = last_stream_id.to_be_bytes().to_vec();
        payload.extend(reason.to_be_bytes());
        self.frame(GOAWAY, 0, 0, &payload);
    }

    /// Closes the connection once the script returns.
    pub fn close(&mut self) {
        self.open = false;
    }
}

/// A response for [`H2Upstream`] to send.
#[derive(Default)]
pub struct Reply {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Vec<u8>,
    pub trailers: Option<HeaderMap>,
}

/// A complete request received by [`H2Upstream`].
#[derive(Clone, Debug)]
pub struct H2Request {
    pub head: Request<()>,
    pub body: Vec<u8>,
    pub trailers: HeaderMap,
}

/// A conforming HTTP/2 upstream.
///
/// `/echo` streams the request body back, followed by a `grpc-status: 0` trailer. `/hangs` never
/// responds. Other paths go to the test's handler.
pub struct H2Upstream {
    runtime: Option<tokio::runtime::Runtime>,
    address: SocketAddr,
    received: Arc<Watched<Vec<H2Request>>>,
    resets: Arc<Watched<Vec<h2::Reason>>>,
}

type Handler = dyn Fn(&H2Request) -> Reply + Send + Sync;

impl H2Upstream {
    pub fn start(
        tls: Option<Arc<ServerConfig>>,
        handler: impl Fn(&H2Request) -> Reply + Send + Sync + 'static,
    ) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let listener = runtime
            .block_on(tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))
            .unwrap();
        let address = listener.local_addr().unwrap();
        let (received, resets) = (
            Arc::<Watched<Vec<H2Request>>>::default(),
            Arc::<Watched<Vec<h2::Reason>>>::default(),
        );
        let server = Server {
            handler: Arc::new(handler),
            received: Arc::clone(&received),
            resets: Arc::clone(&resets),
        };
        runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (server, tls) = (server.clone(), tls.clone());
                tokio::spawn(async move {
                    match tls {
                        None => server.serve(stream).await,
                        Some(config) => {
                            if let Ok(stream) =
                                tokio_rustls::TlsAcceptor::from(config).accept(stream).await
                            {
                                server.serve(stream).await;
                            }
                        }
                    }
                });
            }
        });
        Self {
            runtime: Some(runtime),
            address,
            received,
            resets,
        }
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns all complete requests in arrival order.
    pub fn requests(&self) -> Vec<H2Request> {
        self.received.lock().clone()
    }

    /// Waits until the proxy resets a `/hangs` stream, and returns the reason.
    pub fn wait_reset(&self) -> h2::Reason {
        self.resets
            .wait_for(DEADLINE, |resets| resets.first().copied())
            .expect("no stream was reset")
    }
}

impl Drop for H2Upstream {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[derive(Clone)]
struct Server {
    handler: Arc<Handler>,
    received: Arc<Watched<Vec<H2Request>>>,
    resets: Arc<Watched<Vec<h2::Reason>>>,
}

impl Server {
    async fn serve(self, io: impl tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin) {
        let Ok(mut connection) = h2::server::handshake(io).await else {
            return;
        };
        while let Some(Ok((request, respond))) = connection.accept().await {
            let server = self.clone();
            tokio::spawn(async move {
                // Some tests reset streams on purpose.
                let _ = server.handle(request, respond).await;
            });
        }
    }

    async fn handle(
        &self,
        request: Request<h2::RecvStream>,
        mut respond: h2::server::SendResponse<Bytes>,
    ) -> Result<(), h2::Error> {
        let (head, mut upload) = request.into_parts();
        let head = Request::from_parts(head, ());
        if head.uri().path() == "/hangs" {
            self.record_request(head, Vec::new(), HeaderMap::new());
            let reason = std::future::poll_fn(|cx| respond.poll_reset(cx)).await?;
            self.resets.update(|resets| resets.push(reason));
            return Ok(());
        }
        if head.uri().path() == "/echo" {
            let mut response = Response::new(());
            response
                .headers_mut()
                .insert("content-type", HeaderValue::from_static("application/grpc"));
            let mut download = respond.send_response(response, false)?;
            while let Some(chunk) = upload.data().await {
                let chunk = chunk?;
                upload.flow_control().release_capacity(chunk.len())?;
                download.send_data(chunk, false)?;
            }
            self.record_request(
                head,
                Vec::new(),
                upload.trailers().await?.unwrap_or_default(),
            );
            return download.send_trailers(HeaderMap::from_iter([(
                "grpc-status".parse().unwrap(),
                HeaderValue::from_static("0"),
            )]));
        }
        let mut body = Vec::new();
        while let Some(chunk) = upload.data().await {
            let chunk = chunk?;
            upload.flow_control().release_capacity(chunk.len())?;
            body.extend_from_slice(&chunk);
        }
        let trailers = upload.trailers().await?.unwrap_or_default();
        let received = self.record_request(head, body, trailers);
        let reply = (self.handler)(&received);
        let mut response = Response::new(());
        *response.status_mut() = reply.status.try_into().unwrap();
        *response.headers_mut() = reply.headers;
        let mut download = respond.send_response(response, false)?;
        download.send_data(reply.body.into(), reply.trailers.is_none())?;
        if let Some(trailers) = reply.trailers {
            download.send_trailers(trailers)?;
        }
        Ok(())
    }

    fn record_request(&self, head: Request<()>, body: Vec<u8>, trailers: HeaderMap) -> H2Request {
        let received = H2Request {
            head,
            body,
            trailers,
        };
        self.received.update(|all| all.push(received.clone()));
        received
    }
}
