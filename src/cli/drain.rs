//! `oncegate drain`: starts a graceful shutdown through the admin API, for example from a Kubernetes preStop hook.

use std::{
    thread,
    time::{Duration, Instant},
};

use serde::de::IgnoredAny;

use super::{
    Exit,
    admin_client::{self, AdminArgs},
    error::CliError,
    output,
};
use crate::{
    config,
    http_client::{Limits, RequestError},
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const LIMITS: Limits = Limits { timeout: Duration::from_secs(2), max_body_bytes: 64 * 1024 };

/// Gracefully shut down a running instance
///
/// Works like SIGTERM, through the admin API. The instance reports not ready and keeps serving for
/// server.shutdown_delay. It then stops accepting connections and gives running requests server.shutdown_grace to
/// finish. Requires the admin token.
///
/// Exits with 0 once draining starts (with --wait, once the instance has stopped), 1 if --wait=TIME expires, and 69 if
/// the admin API is unreachable or rejects the token.
///
/// Example preStop hook: oncegate drain --wait
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    connection: AdminArgs,

    /// Wait until the instance has stopped, optionally with a timeout such as --wait=30s
    #[arg(long, value_name = "TIME", num_args = 0..=1, require_equals = true, value_parser = config::parse_duration)]
    wait: Option<Option<Duration>>,
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let client = args.connection.client()?;
    client.post::<IgnoredAny>("/drain", None)?;
    let address = client.address();
    // `timeout` is `None` for a bare `--wait`, which waits indefinitely.
    let Some(timeout) = args.wait else { return Ok(output::print(&format!("oncegate at {address} is draining\n"))) };
    let started = Instant::now();
    loop {
        // Only a failed connection means that the instance has stopped. A broken response means it is still stopping.
        if let Err(RequestError::Connect(_)) = admin_client::block_on(admin_client::get(address, "/livez", LIMITS))? {
            return Ok(output::print(&format!(
                "oncegate at {address} stopped after {:.1} s\n",
                started.elapsed().as_secs_f64()
            )));
        }
        if timeout.is_some_and(|timeout| started.elapsed() >= timeout) {
            let hint =
                "it will exit within server.shutdown_delay + server.shutdown_grace; send SIGTERM twice to stop it now";
            return Err(CliError::failed(format!("oncegate at {address} is still running\n  hint: {hint}")));
        }
        thread::sleep(POLL_INTERVAL);
    }
}
