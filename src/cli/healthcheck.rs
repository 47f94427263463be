//! `oncegate healthcheck`: queries `/livez` or `/readyz`, for container images without a shell or curl.

use std::{path::PathBuf, time::Duration};

use http::{Request, StatusCode};
use http_body_util::Full;

use super::{
    Exit, admin_client,
    admin_http::{self, Limits, RequestError},
    output,
};

/// Short enough to report a failure before the container runtime's own probe timeout.
const LIMITS: Limits = Limits { timeout: Duration::from_millis(1400), max_body_bytes: 64 * 1024 };

/// Check whether a running instance is healthy
///
/// For Docker HEALTHCHECK and Kubernetes exec probes. Exits with 0 if healthy, 1 if not, and 69 if the admin API is
/// unreachable. Without --config or --admin, finds the configuration as `run` does, and uses 127.0.0.1:9180 if there is
/// none or it is invalid.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Configuration file to read admin.listen from
    #[arg(long, short, value_name = "FILE", conflicts_with = "admin")]
    config: Option<PathBuf>,

    /// Admin API address as HOST:PORT
    #[arg(long, value_name = "ADDR", value_parser = admin_http::parse_address)]
    admin: Option<String>,

    /// Check readiness (/readyz) instead of liveness (/livez)
    #[arg(long)]
    ready: bool,
}

pub(super) fn execute(args: &Args) -> Exit {
    let address = match admin_client::resolve_address(args.config.as_deref(), args.admin.as_deref()) {
        Ok(address) => address,
        Err(exit) => return exit,
    };
    let path = if args.ready { "/readyz" } else { "/livez" };
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            output::print_stderr(&format!("error: cannot start the async runtime: {error}\n"));
            return Exit::Failed;
        }
    };
    let health = runtime.block_on(probe(&address, path));
    // Do not wait for a pending DNS lookup.
    runtime.shutdown_background();
    match health {
        Health::Healthy(body) => {
            // Ignore write errors: a full disk behind stdout must not get a healthy instance restarted.
            let _ = output::print(&body);
            Exit::Ok
        }
        Health::Unhealthy(reason) => {
            output::print_stderr(&format!("not healthy: {reason}\n"));
            Exit::Failed
        }
        Health::Unreachable(reason) => {
            output::print_stderr(&format!("{}\n", admin_http::connect_error(&address, &reason)));
            Exit::Unavailable
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Health {
    Healthy(String),
    Unhealthy(String),
    Unreachable(String),
}

async fn probe(address: &str, path: &str) -> Health {
    let mut request = Request::new(Full::default());
    match path.parse() {
        Ok(target) => *request.uri_mut() = target,
        Err(_) => return Health::Unhealthy("invalid admin API request path".to_owned()),
    }
    match admin_http::send(address, request, LIMITS).await {
        Ok((StatusCode::OK, body)) => Health::Healthy(body),
        Ok((status, body)) => Health::Unhealthy(format!("{status} {}", body.trim_end())),
        Err(RequestError::Connect(reason)) => Health::Unreachable(reason),
        Err(RequestError::Response(reason)) => Health::Unhealthy(reason),
    }
}

#[cfg(test)]
mod tests;
