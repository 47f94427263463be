//! Serves one client connection over HTTP/1.1 or HTTP/2.

mod http1;
mod http2;

use std::{convert::Infallible, fmt::Display, sync::Arc};

use futures_util::{FutureExt, future::BoxFuture};
use http::{Request, Response};
use hyper::body::Incoming;

use super::{
    Server, activity::Activity, activity_io::ActivityIo, client::Client, request::handle,
    socket::Transport,
};
use crate::{
    proxy::{Settings, body::Body},
    telemetry::LogLimiter,
};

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
    /// Serves requests until the connection closes.
    pub(super) fn serve(&self, io: Io, is_h2: bool) -> BoxFuture<'_, ()> {
        if is_h2 {
            self.activity.set_h2();
            self.serve_http2(io).boxed()
        } else {
            self.serve_http1(io).boxed()
        }
    }

    fn start_request(
        &self,
        request: Request<Incoming>,
    ) -> impl Future<Output = Result<Response<Body>, Infallible>> + Send + use<> {
        let proxy = Arc::clone(&self.server.proxy);
        let client = Arc::clone(&self.client);
        let active = self.activity.begin_request();
        handle(proxy, client, active, request)
    }

    /// Counts and logs a request that never reaches the proxy, and therefore has no line in the
    /// access log. `cause` must quote nothing from the request.
    fn record_unparsable(&self, cause: impl Display) {
        static WARNINGS: LogLimiter<60, (), 10> = LogLimiter::new();

        self.server.proxy.metrics.unparsable_requests.inc();
        if WARNINGS.allow() {
            tracing::warn!(
                client = self.client.peer.map(tracing::field::display),
                %cause,
                "rejected a request that cannot be parsed; see \
                 docs/reference/http.md#unparsable-requests"
            );
        }
    }
}
