//! A deliberately incorrect HTTP/2 gateway in front of an HTTP/1.1 upstream.
//!
//! If the upstream closes the connection without responding, the gateway sends `REFUSED_STREAM`.
//! That code guarantees that the request was not processed (RFC 9113 §8.7), so the proxy treats it
//! as never sent.

use std::net::{Ipv4Addr, SocketAddr};

use http::{Request, Response, Version, header};
use hyper::{body::Incoming, client::conn::http1, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{
    net::{TcpListener, TcpStream},
    runtime::Runtime,
};

/// Starts a gateway to `upstream`. It listens on the returned address until the runtime is dropped.
pub(crate) fn start(upstream: SocketAddr) -> (SocketAddr, Runtime) {
    let runtime = Runtime::new().unwrap();
    let listener = runtime
        .block_on(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))
        .unwrap();
    let address = listener.local_addr().unwrap();
    runtime.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let service = service_fn(move |request| forward(upstream, request));
            tokio::spawn(
                http2::Builder::new(TokioExecutor::new())
                    .serve_connection(TokioIo::new(stream), service),
            );
        }
    });
    (address, runtime)
}

async fn forward(
    upstream: SocketAddr,
    request: Request<Incoming>,
) -> Result<Response<Incoming>, h2::Error> {
    let (mut head, body) = request.into_parts();
    head.headers.insert(
        header::HOST,
        head.uri.authority().unwrap().as_str().parse().unwrap(),
    );
    head.uri = head.uri.path().parse().unwrap();
    head.version = Version::HTTP_11;
    let stream = TcpStream::connect(upstream).await.unwrap();
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    sender
        .send_request(Request::from_parts(head, body))
        .await
        .map_err(|_| h2::Reason::REFUSED_STREAM.into())
}
