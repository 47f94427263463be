//! The minimal proxy's upstream client, with an unbounded connection pool and no retries.

use std::{cell::RefCell, collections::VecDeque, net::SocketAddr};

use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, header::CONNECTION};
use hyper::{
    body::Incoming,
    client::conn::http1::{SendRequest, handshake},
};
use hyper_util::rt::TokioIo;
use tokio::{net::TcpStream, task::spawn_local};

use crate::{Body, Result};

const CDN_LOOP: HeaderName = HeaderName::from_static("cdn-loop");
const FORWARDED: HeaderName = HeaderName::from_static("x-forwarded-for");
const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");

pub(crate) struct Upstream {
    address: SocketAddr,
    /// Least recently used first, because the newest connection may still be streaming a response.
    pool: RefCell<VecDeque<SendRequest<Body>>>,
}

impl Upstream {
    pub(crate) fn new(address: SocketAddr) -> Self {
        Self {
            address,
            pool: RefCell::default(),
        }
    }

    pub(crate) async fn send(&self, mut request: Request<Body>) -> Result<Response<Incoming>> {
        let headers = request.headers_mut();
        remove_hop_by_hop(headers);
        headers.insert(CDN_LOOP, HeaderValue::from_static("proxy"));
        headers.insert(FORWARDED, HeaderValue::from_static("127.0.0.1"));
        let pooled = self.take();
        let mut sender = match pooled {
            Some(sender) => sender,
            None => self.connect().await?,
        };
        let mut response = sender.send_request(request).await?;
        self.pool.borrow_mut().push_back(sender);
        remove_hop_by_hop(response.headers_mut());
        Ok(response)
    }

    fn take(&self) -> Option<SendRequest<Body>> {
        let mut pool = self.pool.borrow_mut();
        let free = pool.iter().position(SendRequest::is_ready)?;
        pool.remove(free)
    }

    async fn connect(&self) -> Result<SendRequest<Body>> {
        let stream = TcpStream::connect(self.address).await?;
        stream.set_nodelay(true)?;
        let (mut sender, connection) = handshake(TokioIo::new(stream)).await?;
        // Connection errors are reported through `send_request`.
        spawn_local(connection);
        sender.ready().await?;
        Ok(sender)
    }
}

fn remove_hop_by_hop(headers: &mut HeaderMap) {
    headers.remove(CONNECTION);
    headers.remove(KEEP_ALIVE);
}
