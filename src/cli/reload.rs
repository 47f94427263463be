//! `oncegate reload`: asks a running instance to reload its configuration, and prints the result.

use super::{Exit, admin_client::AdminArgs, error::CliError, output};
use crate::admin::api_types::Reloaded;

/// Reload the configuration of a running instance
///
/// Works like SIGHUP, through the admin API, and prints what changed or the instance's errors. Secrets and certificates
/// are read again even if the file is unchanged. Requires the admin token that the instance has now.
///
/// Exits with 0 if the instance has reloaded, 78 if it keeps its previous configuration, and 69 if the admin API is
/// unreachable or rejects the token.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    connection: AdminArgs,
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let Reloaded { file, file_changed, changes, needs_restart, warnings } =
        args.connection.client()?.post("/reload", None)?;
    for warning in warnings {
        output::print_stderr(&format!("warning: {warning}\n"));
    }
    let mut text = match file {
        Some(file) if file_changed => format!("reloaded {file}\n"),
        Some(file) => format!(
            "{file} is unchanged; secrets and certificates were read again\n  hint: if you have edited it, the \
             instance sees another copy. In a container, mount the file's directory instead of the file\n"
        ),
        None => "the instance has no configuration file; its token file was read again\n".to_owned(),
    };
    if file_changed && changes.is_empty() {
        text += "  no setting in use has changed\n";
    }
    text.extend(changes.iter().map(|change| format!("  {change}\n")));
    text.extend(needs_restart.iter().map(|key| format!("  {key} is NOT applied until a restart\n")));
    Ok(output::print(&text))
}
