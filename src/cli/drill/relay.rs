//! The HTTP relay between a drill's client and its target.

use std::{
    error::Error as _,
    io,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::{
    HeaderMap, HeaderValue, Method, Request, StatusCode, Uri, Version, header,
    uri::{Authority, PathAndQuery, Scheme},
};
use http_body_util::{BodyExt, Full, Limited};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_rustls::HttpsConnector;
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::{TokioExecutor, TokioIo},
};
use oncegate_core::{
    idempotency::{
        policy::STATUS_HEADER,
        protocol::cancel::{CANCEL_HEADER, SimulatedError},
    },
    routes::canonical,
};
use parking_lot::Mutex;
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    Args,
    fields::Fields,
    history::{Fault, History, ObservedResponse, Success, Write},
    ignore::Ignored,
};
use crate::{
    app::SIMULATED_STATUS,
    cli::{error::CliError, output},
    http_client::{self, RequestError},
    tls,
};

const MAX_REQUEST_BYTES: usize = 256 * 1024 * 1024;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(20);

pub(super) struct Relay {
    target: Target,
    keep_host: bool,
    pub(super) ignored: Ignored,
    fault: Fault,
    max_executions: usize,
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    /// The writes that the target has not answered yet.
    pub(super) running: TaskTracker,
    /// Once this is cancelled, the relay refuses writes.
    pub(super) stopped: CancellationToken,
    /// This is cancelled when the relay first answers with an unknown outcome.
    pub(super) sent_unknown: CancellationToken,
    pub(super) history: Mutex<History>,
}

impl Relay {
    pub(super) fn new(args: &Args) -> Result<Self, CliError> {
        let tls = (args.target.scheme == Scheme::HTTPS)
            .then(|| tls::Client::new(tls::ClientSettings::default()))
            .transpose()
            .map_err(|_| {
                CliError::failed("no CA certificates found; install them, or set SSL_CERT_FILE")
            })?;

        // A real retry arrives on a new connection, which a balancer may give to another instance.
        let client = Client::builder(TokioExecutor::new())
            .pool_max_idle_per_host(0)
            .http1_preserve_header_case(true)
            .build(http_client::connector(tls.as_ref()));

        Ok(Self {
            target: args.target.clone(),
            keep_host: args.keep_host,
            ignored: Ignored::new(&args.ignore),
            fault: args.fault,
            max_executions: args.operations.saturating_mul(2),
            client,
            running: TaskTracker::new(),
            stopped: CancellationToken::new(),
            sent_unknown: CancellationToken::new(),
            history: Mutex::default(),
        })
    }

    pub(super) async fn listen(self: Arc<Self>, listener: TcpListener) {
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };
            tokio::spawn(Arc::clone(&self).serve(stream));
        }
    }

    /// Refuses further writes, and waits for the running ones, any of which may be a duplicate.
    pub(super) async fn finish(&self) {
        self.stopped.cancel();
        self.running.close();

        if !self.running.is_empty() {
            output::print("waiting for the target to answer the remaining writes\n");
        }
        self.running.wait().await;
    }

    async fn serve(self: Arc<Self>, stream: TcpStream) -> io::Result<()> {
        let address = stream.local_addr()?;
        let service = service_fn(move |request| Arc::clone(&self).handle(request, address));

        // Without `half_close`, hyper would drop a write whose client has left, and its execution
        // would not be counted.
        let mut connection = http1::Builder::new()
            .half_close(true)
            .preserve_header_case(true)
            .serve_connection(TokioIo::new(stream), service);
        let result = (&mut connection).await;

        // After a close without any byte, Go and Chromium resend the request by themselves, which
        // hides the application's own retry.
        if result.is_err_and(|error| error.source().is_some_and(|cause| cause.is::<Loss>())) {
            let mut stream = connection.into_parts().io.into_inner();
            stream.write_all(b"HT").await?;
        }
        Ok(())
    }

    /// Answers a request that has arrived at the relay's `address`.
    async fn handle(
        self: Arc<Self>,
        request: Request<Incoming>,
        address: SocketAddr,
    ) -> Result<Response, Loss> {
        // Java offers h2c with ordinary requests, and continues in HTTP/1.1 if that is ignored.
        let upgrade = request.headers().get(header::UPGRADE);
        if request.method() == Method::CONNECT || upgrade.is_some_and(|protocol| protocol != "h2c")
        {
            return Ok(refuse(
                StatusCode::NOT_IMPLEMENTED,
                "upgrades are not supported",
            ));
        }

        let (head, body) = request.into_parts();
        let request = match Limited::new(body, MAX_REQUEST_BYTES).collect().await {
            Ok(body) => Request::from_parts(head, body.to_bytes()),
            Err(error) => {
                let reason = format!("cannot read the request: {error}");
                return Ok(refuse(StatusCode::BAD_REQUEST, &reason));
            }
        };

        let is_judged = match *request.method() {
            Method::GET | Method::HEAD | Method::OPTIONS => false,
            _ => !self.ignored.take(&request),
        };
        if !is_judged {
            return Ok(self
                .forward(request, address)
                .await
                .unwrap_or_else(bad_gateway));
        }
        self.handle_write(request, address).await
    }

    async fn handle_write(
        &self,
        request: Request<Bytes>,
        address: SocketAddr,
    ) -> Result<Response, Loss> {
        // Few clients retry after a 403.
        if self.stopped.is_cancelled() {
            let reason = "oncegate drill: no more writes are forwarded\n";
            return Ok((StatusCode::FORBIDDEN, reason).into_response());
        }

        let endpoint = format!("{} {}", request.method(), canonical(request.uri().path()));
        let fields = Fields::of(&request);

        let running = self.running.token();
        let started = Instant::now();
        let (answer, mut response) = match self.forward(request.clone(), address).await {
            Ok(response) => (ObservedResponse::of(&response), response),
            Err(error) => (ObservedResponse::missing(), bad_gateway(error)),
        };
        let substitute = self.record(Write {
            endpoint,
            fields,
            answer,
            period: started..Instant::now(),
        });
        drop(running);

        let Some(substitute) = substitute else {
            return Ok(response);
        };

        // A slow response is stored only at its end, and an earlier retry would get a 409.
        while let Some(Ok(_)) = response.frame().await {}

        let error = match substitute {
            Substitute::BrokenConnection => return Err(Loss),
            Substitute::Error(error) => error,
        };

        let simulated = self.simulate(error, request, address).await;
        self.sent_unknown.cancel();

        match simulated {
            Ok(response) => Ok(response),
            Err(answer) => {
                let reason = format!("the target has not simulated an error: {answer}");
                self.history.lock().add_failed_simulation(answer);
                Ok(refuse(StatusCode::BAD_GATEWAY, &reason))
            }
        }
    }

    /// Asks the target for the `error` that it would send in answer to `request`.
    ///
    /// The target has a record of `request`, so a hop that drops the added header causes a replay.
    ///
    /// # Errors
    /// Returns a description of any other answer.
    async fn simulate(
        &self,
        error: SimulatedError,
        mut request: Request<Bytes>,
        address: SocketAddr,
    ) -> Result<Response, String> {
        let value = HeaderValue::from_static(error.into());
        request.headers_mut().insert(CANCEL_HEADER, value);

        let Ok(mut response) = self.forward(request, address).await else {
            return Err(ObservedResponse::missing().text);
        };

        let header = response.headers_mut().remove(SIMULATED_STATUS);
        let status = header.and_then(|value| StatusCode::from_bytes(value.as_bytes()).ok());
        let Some(status) = status else {
            return Err(ObservedResponse::of(&response).text);
        };

        *response.status_mut() = status;
        let unknown = HeaderValue::from_static("unknown");
        response.headers_mut().insert(STATUS_HEADER, unknown);
        Ok(response)
    }

    /// Adds `write` to the history. Returns `None` if the client gets the target's response.
    fn record(&self, write: Write) -> Option<Substitute> {
        let mut history = self.history.lock();

        let (event, substitute) = match (write.answer.success, self.fault) {
            (Some(Success::Executed), Fault::LostResponse) => {
                ("lost", Some(Substitute::BrokenConnection))
            }
            (Some(Success::Replayed), Fault::LostResponse) => ("replayed", None),
            (Some(Success::Executed), Fault::Unknown) if history.executions() == 0 => {
                ("unknown", Some(Substitute::Error(SimulatedError::Timeout)))
            }
            (Some(Success::Executed), Fault::Unknown) => ("executed", None),
            (Some(Success::Replayed), Fault::Unknown) => {
                ("held", Some(Substitute::Error(SimulatedError::Retry)))
            }
            (Some(Success::NoRecord) | None, _) => {
                history.push(write);
                return None;
            }
        };
        output::print(&format!("{event:<8} {}\n", write.endpoint));

        history.push(write);
        if history.executions() >= self.max_executions && !self.stopped.is_cancelled() {
            self.stopped.cancel();
            output::print("twice as many executions as --operations: refusing further writes\n");
        }
        substitute
    }

    /// Sends a request to the target once, and returns the response as soon as its head arrives.
    async fn forward(
        &self,
        request: Request<Bytes>,
        address: SocketAddr,
    ) -> Result<Response, RequestError> {
        let (mut head, body) = request.into_parts();
        let path = head.uri.path_and_query().map_or("/", PathAndQuery::as_str);
        head.uri = Uri::builder()
            .scheme(self.target.scheme.clone())
            .authority(self.target.authority.clone())
            .path_and_query(path)
            .build()?;
        head.version = Version::HTTP_11;

        remove_hop_by_hop(&mut head.headers);
        if !self.keep_host {
            head.headers.remove(header::HOST);
        }
        let kept_host = head
            .headers
            .get(header::HOST)
            .and_then(|host| Authority::try_from(host.as_bytes()).ok());

        let result = self
            .client
            .request(Request::from_parts(head, Full::new(body)))
            .await;
        let mut response = result.map_err(RequestError::from_client_error)?;
        *response.version_mut() = Version::HTTP_11;
        remove_hop_by_hop(response.headers_mut());

        if let Some(location) = response.headers_mut().get_mut(header::LOCATION)
            && let Ok(url) = str::from_utf8(location.as_bytes())
            && let Some(path) = self.target.strip_origin(url, kept_host.as_ref())
            && let Ok(rewritten) =
                HeaderValue::from_bytes(format!("http://{address}{path}").as_bytes())
        {
            *location = rewritten;
        }
        Ok(response.into_response())
    }
}

/// What the client gets in place of the target's response.
#[derive(Clone, Copy)]
enum Substitute {
    BrokenConnection,
    Error(SimulatedError),
}

/// Makes hyper give up a connection without writing a response.
#[derive(Debug, thiserror::Error)]
#[error("the response is lost on purpose")]
struct Loss;

fn remove_hop_by_hop(headers: &mut HeaderMap) {
    for name in [
        "connection",
        "keep-alive",
        "te",
        "transfer-encoding",
        "upgrade",
        "http2-settings",
    ] {
        headers.remove(name);
    }
}

fn bad_gateway(error: RequestError) -> Response {
    let reason = format!("no response from the target: {error}");
    refuse(StatusCode::BAD_GATEWAY, &reason)
}

/// Prints `reason`, and returns it as the drill's own response.
fn refuse(status: StatusCode, reason: &str) -> Response {
    let text = format!("oncegate drill: {reason}\n");
    output::print_stderr(&text);
    (status, text).into_response()
}

/// The origin of the deployment under test.
#[derive(Clone, Debug, derive_more::Display)]
#[display("{scheme}://{authority}")]
pub(super) struct Target {
    scheme: Scheme,
    authority: Authority,
}

impl Target {
    pub(super) fn parse(url: &str) -> Result<Self, &'static str> {
        if let Ok(parts) = url.parse().map(Uri::into_parts)
            && let (Some(scheme), Some(authority)) = (parts.scheme, parts.authority)
            && (scheme == Scheme::HTTP || scheme == Scheme::HTTPS)
            && (authority.port().is_some() || authority == authority.host())
            && !authority.as_str().contains('@')
            && parts.path_and_query.is_none_or(|path| path == "/")
        {
            return Ok(Self { scheme, authority });
        }
        Err("use http://HOST[:PORT] or https://HOST[:PORT], without credentials or a path")
    }

    /// Returns what follows the authority in `url`, if that is on the target. A target that was
    /// sent the client's `Host` may call itself by that name.
    fn strip_origin<'a>(&self, url: &'a str, kept_host: Option<&Authority>) -> Option<&'a str> {
        let (scheme, rest) = url.split_once("//")?;
        if !scheme.is_empty() && self.scheme != *scheme.strip_suffix(':')? {
            return None;
        }

        let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let authority: Authority = authority.parse().ok()?;

        let default_port = if self.scheme == Scheme::HTTPS {
            443
        } else {
            80
        };
        let port = |authority: &Authority| authority.port_u16().unwrap_or(default_port);
        let is_named = |own: &Authority| {
            own.host().eq_ignore_ascii_case(authority.host()) && port(own) == port(&authority)
        };
        (is_named(&self.authority) || kept_host.is_some_and(is_named)).then_some(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_is_only_an_origin() {
        for url in ["http://a", "https://a:8443/", "http://[::1]"] {
            assert!(Target::parse(url).is_ok(), "{url}");
        }
        for url in [
            "a:80",
            "ftp://a",
            "http://a/api",
            "http://a?b",
            "http://b@a:80",
            "http://a:99999",
        ] {
            assert!(Target::parse(url).is_err(), "{url}");
        }
    }

    #[test]
    fn only_the_origin_of_the_target_is_stripped() {
        let target = Target::parse("https://api.test").unwrap();

        for (url, expected) in [
            ("https://api.test/a?b#c", Some("/a?b#c")),
            ("HTTPS://API.test:443", Some("")),
            ("//api.test?a", Some("?a")),
            ("https://api.test:8443/a", None),
            ("https://api.test.example/a", None),
            ("http://api.test/a", None),
            ("/login?next=https://api.test/a", None),
        ] {
            assert_eq!(target.strip_origin(url, None), expected, "{url}");
        }
    }
}
