//! `oncegate token`: prints the admin token.

use std::path::PathBuf;

use super::{
    Exit,
    admin_client::{self, OnError},
    error::CliError,
    output,
};

/// Print the admin token, to sign in to the web console
///
/// Prints $ONCEGATE_ADMIN_TOKEN, admin.token, or the token that `oncegate run` wrote to
/// admin.token_file. By default, that is oncegate.token next to the configuration file, or in
/// /var/lib/oncegate for a file in /etc/oncegate.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Configuration file [default: $ONCEGATE_CONFIG, ./oncegate.toml, then
    /// /etc/oncegate/oncegate.toml]
    #[arg(long, short, value_name = "FILE")]
    config: Option<PathBuf>,
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let keys = ["token", "token_file"];
    let settings = admin_client::load_settings(args.config.as_deref(), &keys, OnError::Fail)?;
    let token = admin_client::configured_token(settings)?;

    Ok(output::print(&format!("{token}\n")))
}
