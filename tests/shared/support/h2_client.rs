//! A blocking HTTP/2 client (prior knowledge or TLS) with control over stream resets and flow
//! control.

use std::{convert::identity, os::fd::AsFd};

use bytes::Bytes;
use h2::{
    Reason, RecvStream, SendStream,
    client::{ResponseFuture, SendRequest},
};
use http::{HeaderMap, Request, StatusCode};
use tokio::{
    io::{AsyncRead, AsyncWrite, SimplexStream},
    net::TcpStream,
    runtime::Runtime,
    time::timeout,
};

use super::{
    http1::{Address, DEADLINE},
    tls::TlsClient,
};

/// An HTTP/2 connection to the proxy.
pub struct H2Client {
    runtime: Runtime,
    sender: SendRequest<Bytes>,
    tls: bool,
}

/// A fully read response.
#[derive(Clone, Debug)]
pub struct H2Response {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Vec<u8>,
    pub trailers: HeaderMap,
}

impl H2Response {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }

    pub fn problem_type(&self) -> String {
        let document: serde_json::Value = serde_json::from_slice(&self.body).unwrap_or_default();
        document["type"]
            .as_str()
            .unwrap_or_default()
            .trim_start_matches("urn:oncegate:problem:")
            .to_owned()
    }
}

/// An open stream whose response has not been read yet.
pub struct H2Stream {
    response: ResponseFuture,
    pub body: SendStream<Bytes>,
}

impl H2Client {
    pub fn connect(to: &Address) -> Self {
        Self::connect_with(to, h2::client::Builder::new(), identity)
    }

    /// Connects with an initial per-stream receive window of `bytes`.
    pub fn connect_with_window(to: &Address, bytes: u32) -> Self {
        let mut builder = h2::client::Builder::new();
        builder
            .initial_window_size(bytes)
            .initial_connection_window_size(1 << 30);
        Self::connect_with(to, builder, identity)
    }

    /// Connects with a per-stream receive window of `bytes`, and never reads from the socket.
    pub fn connect_without_reading(to: &Address, bytes: u32) -> Self {
        let mut builder = h2::client::Builder::new();
        builder
            .initial_window_size(bytes)
            .initial_connection_window_size(1 << 30);
        Self::connect_with(to, builder, |socket| {
            tokio::io::join(SimplexStream::new_unsplit(1), socket)
        })
    }

    fn connect_with<I>(
        to: &Address,
        builder: h2::client::Builder,
        wrap: impl FnOnce(TcpStream) -> I,
    ) -> Self
    where
        I: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let descriptor = to.connect().unwrap().as_fd().try_clone_to_owned();
        let stream = std::net::TcpStream::from(descriptor.unwrap());
        stream.set_nonblocking(true).unwrap();
        let sender = runtime.block_on(async {
            let stream = TcpStream::from_std(stream).unwrap();
            let (sender, connection) = builder.handshake(wrap(stream)).await.unwrap();
            tokio::spawn(async {
                // Connection errors surface on the individual streams.
                let _ = connection.await;
            });
            sender
        });
        Self {
            runtime,
            sender,
            tls: false,
        }
    }

    /// Connects over TLS, negotiating HTTP/2 with ALPN.
    pub fn connect_tls(to: &Address, client: &TlsClient) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let address = to.tcp();
        let (config, name) = client.clone().alpn(&["h2"]).into_parts();
        let sender = runtime.block_on(async {
            let stream = TcpStream::connect(address).await.unwrap();
            let stream = tokio_rustls::TlsConnector::from(config)
                .connect(name, stream)
                .await
                .unwrap();
            assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
            let (sender, connection) = h2::client::handshake(stream).await.unwrap();
            tokio::spawn(async {
                // Connection errors surface on the individual streams.
                let _ = connection.await;
            });
            sender
        });
        Self {
            runtime,
            sender,
            tls: true,
        }
    }

    /// Returns a request builder for `http://api.test{path}`.
    pub fn request(method: &str, path: &str) -> http::request::Builder {
        Request::builder()
            .method(method)
            .uri(format!("http://{}{path}", super::client::HOST))
    }

    /// Builds the standard protected request: `POST /pay` from caller `a` with this idempotency
    /// key.
    pub fn pay(key: &str) -> http::request::Builder {
        Self::request("POST", "/pay")
            .header("content-type", "application/json")
            .header("authorization", "Bearer a")
            .header("idempotency-key", format!("\"{key}\""))
    }

    /// Opens a stream. If `end_of_stream` is set, the request has no body.
    pub fn start(&mut self, request: http::request::Builder, end_of_stream: bool) -> H2Stream {
        self.try_start(request, end_of_stream).unwrap()
    }

    fn try_start(
        &mut self,
        request: http::request::Builder,
        end_of_stream: bool,
    ) -> Result<H2Stream, h2::Error> {
        let mut sender = self.runtime.block_on(self.sender.clone().ready())?;
        let mut request = request.body(()).unwrap();
        if self.tls {
            *request.uri_mut() = request
                .uri()
                .to_string()
                .replacen("http:", "https:", 1)
                .parse()
                .unwrap();
        }
        let (response, body) = sender.send_request(request, end_of_stream)?;
        Ok(H2Stream { response, body })
    }

    /// Returns whether the connection accepts no new streams, as after a GOAWAY.
    pub fn is_going_away(&self) -> bool {
        self.runtime.block_on(self.sender.clone().ready()).is_err()
    }

    /// Sends a complete request and reads the response.
    pub fn send(&mut self, request: http::request::Builder, body: &'static [u8]) -> H2Response {
        self.try_send(request, body).unwrap()
    }

    pub fn try_send(
        &mut self,
        request: http::request::Builder,
        body: &'static [u8],
    ) -> Result<H2Response, h2::Error> {
        let mut stream = self.try_start(request, body.is_empty())?;
        if !body.is_empty() {
            stream.body.send_data(Bytes::from_static(body), true)?;
        }
        self.finish(stream)
    }

    /// Reads the complete response.
    pub fn finish(&self, stream: H2Stream) -> Result<H2Response, h2::Error> {
        self.runtime.block_on(async {
            timeout(DEADLINE, async {
                let response = stream.response.await?;
                let (parts, mut body) = response.into_parts();
                let mut bytes = Vec::new();
                while let Some(chunk) = body.data().await {
                    let chunk = chunk?;
                    release_capacity(&mut body, chunk.len());
                    bytes.extend_from_slice(&chunk);
                }
                let trailers = body.trailers().await?.unwrap_or_default();
                Ok(H2Response {
                    status: parts.status,
                    headers: parts.headers,
                    body: bytes,
                    trailers,
                })
            })
            .await
            .expect("timed out waiting for the HTTP/2 response")
        })
    }

    /// Waits for the head of a successful response, and returns the unread body.
    pub fn skip_head(&self, stream: H2Stream) -> RecvStream {
        let response = self
            .runtime
            .block_on(async { timeout(DEADLINE, stream.response).await });
        let response = response
            .expect("timed out waiting for response headers")
            .unwrap();
        assert!(response.status().is_success(), "{response:?}");
        response.into_body()
    }

    /// Reads the response without releasing flow-control capacity. Returns the number of bytes read
    /// and the reset reason, if any.
    pub fn read_without_window_updates(&self, stream: H2Stream) -> (usize, Option<Reason>) {
        let mut body = self.skip_head(stream);
        self.runtime.block_on(async {
            let mut bytes_read = 0;
            loop {
                match timeout(DEADLINE, body.data())
                    .await
                    .expect("timed out waiting for the end of the stream")
                {
                    Some(Ok(chunk)) => bytes_read += chunk.len(),
                    Some(Err(error)) => return (bytes_read, error.reason()),
                    None => return (bytes_read, None),
                }
            }
        })
    }

    /// Sends `RST_STREAM`.
    pub fn reset(stream: &mut H2Stream, reason: Reason) {
        stream.body.send_reset(reason);
    }

    /// Sends a complete request and immediately resets the stream.
    pub fn rapid_reset(
        &mut self,
        request: http::request::Builder,
        body: &'static [u8],
    ) -> Result<(), h2::Error> {
        let mut stream = self.try_start(request, false)?;
        stream.body.send_data(Bytes::from_static(body), true)?;
        Self::reset(&mut stream, Reason::CANCEL);
        Ok(())
    }

    /// Waits until the proxy has read all frames sent so far.
    pub fn round_trip(&mut self) {
        // Frames are read in order, and the proxy rejects TRACE without contacting the upstream.
        let response = self.send(Self::request("TRACE", "/"), b"");
        assert_eq!(response.status, StatusCode::METHOD_NOT_ALLOWED);
    }
}

fn release_capacity(body: &mut RecvStream, n: usize) {
    // Releasing capacity may fail on a closed stream, which is harmless.
    let _ = body.flow_control().release_capacity(n);
}
