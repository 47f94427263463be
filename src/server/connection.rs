//! Serves one client connection over HTTP/1.1 ([`http1`]) or HTTP/2 ([`http2`]).
//!
//! This file holds what both versions share: the connection's state, and the start of a request.

pub(super) mod http1;
pub(super) mod http2;

use std::{convert::Infallible, sync::Arc};

use http::{Request, Response};
use hyper::body::Incoming;

use super::{
    Server, activity::Activity, activity_io::ActivityIo, client::Client, request::handle,
    socket::Transport,
};
use crate::proxy::{Settings, body::Body};

type Io = ActivityIo<Transport>;

/// A client connection whose transport and HTTP version are known.
pub(super) struct Connection<'a> {
    pub(super) server: &'a Server,
    /// The settings when the connection was accepted.
    pub(super) settings: &'a Settings,
    pub(super) client: Arc<Client>,
    pub(super) activity: Arc<Activity>,
}

impl Connection<'_> {
    /// Counts `request` among the connection's requests in progress, and returns the future of its
    /// response.
    fn start_request(
        &self,
        request: Request<Incoming>,
    ) -> impl Future<Output = Result<Response<Body>, Infallible>> + Send + use<> {
        let proxy = Arc::clone(&self.server.proxy);
        let client = Arc::clone(&self.client);
        let active = self.activity.begin_request();
        handle(proxy, client, active, request)
    }
}
