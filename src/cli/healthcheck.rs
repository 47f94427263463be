//! `oncegate healthcheck`: queries `/livez` or `/readyz`, for container images without a shell or
//! curl.

use std::{path::PathBuf, time::Duration};

use http::StatusCode;

use super::{
    Exit,
    admin_client::{self, OnError, configured_address, load_settings},
    blocking::block_on,
    error::CliError,
    output,
};
use crate::http_client::{Limits, RequestError};

/// The timeout is short, so that a failure is reported before the container runtime's own timeout.
const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(2),
    max_body_bytes: 64 * 1024,
};

/// Check whether a running instance is healthy
///
/// For Docker HEALTHCHECK and Kubernetes exec probes. Exits with 0 if healthy, 1 if not, and 69 if
/// the admin API is unreachable. Without --config or --admin, finds the configuration as `run`
/// does, and uses 127.0.0.1:9180 if admin.listen cannot be read.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Configuration file to read admin.listen from [default: $ONCEGATE_CONFIG, ./oncegate.toml,
    /// then /etc/oncegate/oncegate.toml]
    #[arg(long, short, value_name = "FILE", conflicts_with = "admin")]
    config: Option<PathBuf>,

    /// Admin API address as HOST:PORT [default: admin.listen, or 127.0.0.1:9180]
    #[arg(long, value_name = "ADDR", value_parser = admin_client::parse_address)]
    admin: Option<String>,

    /// Check readiness (/readyz) instead of liveness (/livez)
    #[arg(long)]
    ready: bool,

    /// Ignore this dependency when checking readiness
    #[arg(long, value_name = "CHECK", value_parser = ["store"], requires = "ready")]
    exclude: Option<String>,
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let address = match &args.admin {
        Some(address) => admin_client::connect_address(address),
        None => {
            let settings = load_settings(args.config.as_deref(), &["listen"], OnError::UseDefault)?;
            configured_address(&settings)?
        }
    };
    let path = if !args.ready {
        "/livez"
    } else if args.exclude.is_some() {
        "/readyz?exclude=store"
    } else {
        "/readyz"
    };

    let body = block_on(query(&address, path))??;

    // Ignore write errors: a full disk behind stdout must not get a healthy instance restarted.
    let _ = output::print(&body);
    Ok(Exit::Ok)
}

/// Returns the response body if the instance is healthy.
async fn query(address: &str, path: &str) -> Result<String, CliError> {
    let reason = match admin_client::get(address, path, LIMITS).await {
        Ok((StatusCode::OK, body)) => return Ok(body),
        Ok((status, body)) => format!("{status} {}", body.trim_end()),
        Err(error @ RequestError::Connect(_)) => {
            let message = admin_client::describe_error(address, &error);
            return Err(CliError::unavailable(message));
        }
        Err(error) => error.to_string(),
    };

    Err(CliError {
        exit: Exit::Failed,
        text: format!("not healthy: {reason}\n"),
    })
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::{TcpListener, TcpSocket},
    };

    use super::*;

    fn unhealthy(reason: &str) -> Result<String, CliError> {
        Err(CliError {
            exit: Exit::Failed,
            text: format!("not healthy: {reason}\n"),
        })
    }

    /// Starts a server that writes `bytes` to its first connection and closes it. Returns the
    /// address.
    async fn serve_once(bytes: &'static [u8]) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("an address").to_string();

        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.expect("a connection");
            let mut head = [0; 1024];
            let _ = stream.read(&mut head).await;
            let _ = stream.write_all(bytes).await;
        });
        address
    }

    #[tokio::test]
    async fn only_200_is_healthy() {
        let address = serve_once(b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nok\n").await;
        assert_eq!(query(&address, "/livez").await, Ok("ok\n".to_owned()));

        let not_ready =
            b"HTTP/1.1 503 Service Unavailable\r\nConnection: close\r\n\r\n{\"ready\":false}\n";
        let address = serve_once(not_ready).await;
        assert_eq!(
            query(&address, "/readyz").await,
            unhealthy("503 Service Unavailable {\"ready\":false}")
        );
    }

    #[tokio::test]
    async fn invalid_response_is_unhealthy_and_closed_port_is_unreachable() {
        for response in ["SSH-2.0-hello\r\n", ""] {
            let address = serve_once(response.as_bytes()).await;
            let error = query(&address, "/livez").await.unwrap_err();
            assert_eq!(error.exit, Exit::Failed);
        }

        // A socket that is bound but does not listen refuses connections, and no other test can
        // take its port.
        let socket = TcpSocket::new_v4().expect("a socket");
        socket
            .bind(([127, 0, 0, 1], 0).into())
            .expect("a free port");
        let address = socket.local_addr().expect("an address").to_string();

        let error = query(&address, "/livez").await.unwrap_err();
        assert_eq!(error.exit, Exit::Unavailable);
    }

    #[tokio::test]
    async fn response_timeout_is_unhealthy() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("an address").to_string();
        let silent_server = async {
            let (mut stream, _) = listener.accept().await.expect("a connection");
            stream.read_u8().await.expect("a request");
            // A paused clock advances to the timeout at once.
            tokio::time::pause();
            stream
        };

        let (health, _stream) = tokio::join!(query(&address, "/livez"), silent_server);

        assert_eq!(health, unhealthy("no complete response within 2 s"));
    }
}
