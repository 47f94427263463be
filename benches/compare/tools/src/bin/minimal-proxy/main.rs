//! A minimal idempotency proxy that `benches/run` uses to measure the cost of oncegate's libraries
//! alone.
//!
//! It claims a key, forwards the request and stores the response. It is not safe for real use: it
//! has no leases, data-loss detection, limits or metrics, and a client disconnect cancels the
//! request and leaves its key claimed.
//!
//! Usage: `minimal-proxy LISTEN UPSTREAM STORE`, where `STORE` is `memory:` or a Redis URL.

mod store;
mod upstream;

use std::{convert::Infallible, env, error::Error, process, rc::Rc};

use bytes::Bytes;
use http::{Request, Response, StatusCode, header::AUTHORIZATION, request};
use http_body_util::{BodyExt, Either, Full};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use mimalloc::MiMalloc;
use sha2::{Digest, Sha256};
use tokio::{
    net::TcpListener,
    task::{LocalSet, spawn_local},
};

use crate::{
    store::{Hash, Store},
    upstream::Upstream,
};

/// The same allocator as the oncegate binary.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// A streamed or buffered body.
type Body = Either<Incoming, Full<Bytes>>;

fn main() {
    let Err(error) = run(env::args().skip(1).collect());
    exit_with_error(&*error);
}

/// Every error is fatal, because it would invalidate the measurement.
fn exit_with_error(error: &(dyn Error + Send + Sync)) -> ! {
    eprintln!("minimal-proxy: {error}");
    process::exit(1)
}

fn run(arguments: Vec<String>) -> Result<Infallible> {
    let [listen, upstream, store] = arguments.as_slice() else {
        return Err("usage: minimal-proxy LISTEN UPSTREAM STORE".into());
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    LocalSet::new().block_on(&runtime, async {
        let proxy = Rc::new(Proxy {
            upstream: Upstream::new(upstream.parse()?),
            store: Store::open(store).await?,
        });
        let listener = TcpListener::bind(listen).await?;
        loop {
            let (stream, _) = listener.accept().await?;
            stream.set_nodelay(true)?;
            let proxy = Rc::clone(&proxy);
            let service = service_fn(move |request| {
                let proxy = Rc::clone(&proxy);
                async move {
                    Ok::<_, Infallible>(
                        proxy
                            .handle(request)
                            .await
                            .unwrap_or_else(|error| exit_with_error(&*error)),
                    )
                }
            });
            // The result is ignored, because the load generator disconnects abruptly.
            spawn_local(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
        }
    })
}

struct Proxy {
    upstream: Upstream,
    store: Store,
}

impl Proxy {
    async fn handle(&self, request: Request<Incoming>) -> Result<Response<Body>> {
        if !request.headers().contains_key("idempotency-key") {
            return Ok(self
                .upstream
                .send(request.map(Either::Left))
                .await?
                .map(Either::Left));
        }
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let (id, fingerprint) = hashes(&head, &body);
        let Some(record) = self.store.claim(&id, &fingerprint).await? else {
            let response = self
                .upstream
                .send(Request::from_parts(head, Either::Right(Full::new(body))))
                .await?;
            let (head, body) = response.into_parts();
            let body = body.collect().await?.to_bytes();
            self.store
                .complete(&id, store::encode(&fingerprint, &head, &body))
                .await?;
            return Ok(Response::from_parts(head, Either::Right(Full::new(body))));
        };
        let response = match record.strip_prefix(&fingerprint) {
            None => empty_response(StatusCode::UNPROCESSABLE_ENTITY),
            Some([]) => empty_response(StatusCode::CONFLICT),
            Some(_) => store::decode(record.slice(fingerprint.len()..))?,
        };
        Ok(response.map(Either::Right))
    }
}

/// Returns the record ID and the request fingerprint.
fn hashes(head: &request::Parts, body: &Bytes) -> (Hash, Hash) {
    let mut id = Sha256::new();
    for header in ["idempotency-key", AUTHORIZATION.as_str()] {
        id.update(
            head.headers
                .get(header)
                .map_or(&[][..], |value| value.as_bytes()),
        );
    }
    let mut fingerprint = Sha256::new();
    fingerprint.update(head.method.as_str());
    fingerprint.update(head.uri.path());
    fingerprint.update(body);
    (id.finalize().into(), fingerprint.finalize().into())
}

fn empty_response(status: StatusCode) -> Response<Full<Bytes>> {
    let mut response = Response::default();
    *response.status_mut() = status;
    response
}
