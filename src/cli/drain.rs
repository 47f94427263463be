//! `oncegate drain`: starts a graceful shutdown through the admin API, for example from a Kubernetes preStop hook.

use serde::de::IgnoredAny;

use super::{
    Exit,
    admin_client::{AdminArgs, OnError},
    error::CliError,
    output,
};

/// Gracefully shut down a running instance
///
/// Works like SIGTERM, through the admin API. The instance reports not ready and keeps serving for
/// server.shutdown_delay. It then stops accepting connections and gives running requests server.shutdown_grace to
/// finish. Requires the admin token.
///
/// Exits with 0 once draining starts, and 69 if the admin API is unreachable or rejects the token. Errors in the
/// configuration file do not stop it, so it suits a Kubernetes preStop hook.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    connection: AdminArgs,
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let client = args.connection.client_or(OnError::UseDefault)?;
    client.post::<IgnoredAny>("/drain", None)?;
    Ok(output::print(&format!("oncegate at {} is draining\n", client.address())))
}
