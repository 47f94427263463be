//! `oncegate token`: prints the admin token.

use std::path::PathBuf;

use super::{Exit, admin_client, config_lookup, error::CliError, output};

/// Print the admin token, to sign in to the web console
///
/// Prints admin.token, or the token that `oncegate run` wrote to admin.token_file. Without a configuration file, prints
/// $ONCEGATE_ADMIN_TOKEN or the content of ./oncegate.token.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Configuration file [default: $ONCEGATE_CONFIG, ./oncegate.toml, then /etc/oncegate/oncegate.toml]
    #[arg(long, short, value_name = "FILE")]
    config: Option<PathBuf>,
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let settings = config_lookup::read_if_present(args.config.as_deref())?;
    let token = admin_client::configured_token(settings.as_ref())?;
    Ok(output::print(&format!("{token}\n")))
}
