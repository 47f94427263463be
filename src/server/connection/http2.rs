//! Serves a client connection over HTTP/2, and sends its GOAWAY at shutdown.

use std::{convert::Infallible, sync::Arc};

use futures_util::FutureExt;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use oncegate_core::idempotency::identity::caller::all_cookies;
use tokio::sync::Notify;

use super::{Connection, Io};
use crate::{
    proxy::body::{Body, SEND_BUFFER_BYTES},
    runtime::shutdown::Phase,
    server::{backlog::MAX_STREAMS, stall_timeout::StreamExecutor, timeouts::TimedConnection},
};

/// The limit that hyper applies to HTTP/1. Over HTTP/2, a header can take one byte to send and far
/// more memory to keep.
const MAX_HEADERS: usize = 100;

impl Connection<'_> {
    pub(super) async fn serve_http2(&self, io: Io) {
        let Connection {
            server,
            settings,
            activity,
            ..
        } = self;
        let shutdown = &server.proxy.shutdown;

        // A client that connects after shutdown has started gets the GOAWAY only with its first
        // request, or when the listener closes. Its load balancer still sends it here, so with an
        // immediate GOAWAY it could reconnect again and again without ever sending its request.
        let is_late = shutdown.phase() > Phase::Running;
        let goaway_phase = if is_late {
            Phase::Draining
        } else {
            Phase::NotReady
        };
        let request_from_late_client = Notify::new();

        let service = service_fn(|request| {
            if is_late {
                request_from_late_client.notify_one();
            }
            self.start_stream(request)
        });
        let executor = StreamExecutor {
            timeout: activity.stall_timeout(),
            activity: Arc::clone(activity),
        };
        let serving = http2::Builder::new(executor)
            .timer(TokioTimer::new())
            .max_header_list_size(u32::try_from(settings.max_header_bytes).unwrap_or(u32::MAX))
            .max_concurrent_streams(u32::from(MAX_STREAMS))
            .max_send_buf_size(SEND_BUFFER_BYTES)
            .serve_connection(TokioIo::new(io), service);
        let mut timed = TimedConnection::new(serving, Arc::clone(activity));

        // Serve until the GOAWAY is due. `timed` completes when the connection closes or times out.
        tokio::select! {
            _ = &mut timed => return,
            () = shutdown.reached(goaway_phase) => {}
            () = request_from_late_client.notified() => {}
        }

        // Send the GOAWAY, and serve the running requests. `biased` polls the connection first, so
        // that it has written what it can before `is_blocked` is tested below.
        timed.connection().graceful_shutdown();
        tokio::select! {
            biased;
            _ = &mut timed => return,
            () = server.drained.cancelled() => {}
        }

        // All requests have ended. Stay open only if a write is waiting for the client to read.
        if activity.is_blocked() {
            let _ = timed.await;
        }
    }

    fn start_stream(
        &self,
        mut request: Request<Incoming>,
    ) -> impl Future<Output = Result<Response<Body>, Infallible>> + Send + use<> {
        if request.headers().len() > MAX_HEADERS
            && let Some(joined) = with_joined_cookies(request.headers())
        {
            *request.headers_mut() = joined;
        }

        if request.headers().len() > MAX_HEADERS {
            self.record_unparsable("too many headers");
            return reject_headers().left_future();
        }
        self.start_request(request).right_future()
    }
}

async fn reject_headers() -> Result<Response<Body>, Infallible> {
    let mut response = Response::default();
    *response.status_mut() = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;

    // Directus's SDK takes a response without a media type for a success.
    let text = HeaderValue::from_static("text/plain");
    response.headers_mut().insert(header::CONTENT_TYPE, text);
    Ok(response)
}

/// Returns `headers` with one `Cookie` field, or `None` if they have none. Browsers send each
/// cookie as its own field (RFC 9113 §8.2.3). The map is new, because the old one would not shrink.
fn with_joined_cookies(headers: &HeaderMap) -> Option<HeaderMap> {
    let cookies = HeaderValue::from_bytes(&all_cookies(headers)?).ok()?;

    let mut joined = HeaderMap::new();
    joined.insert(header::COOKIE, cookies);
    for (name, value) in headers.iter().filter(|(name, _)| *name != header::COOKIE) {
        joined.try_append(name, value.clone()).ok()?;
    }
    Some(joined)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cookies_are_kept_as_one_field() {
        let mut headers = HeaderMap::new();
        for (name, value) in [("cookie", "a=1"), ("accept", "*/*"), ("cookie", "b=2")] {
            headers.append(name, HeaderValue::from_static(value));
        }

        let joined = with_joined_cookies(&headers).unwrap();

        assert_eq!(joined.len(), 2);
        assert_eq!(joined["cookie"], "a=1; b=2");
    }
}
