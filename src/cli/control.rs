//! `oncegate drain` and `oncegate reload`, which control a running instance through its admin API.

use http::{Method, StatusCode};
use serde::de::IgnoredAny;

use super::{
    Exit,
    admin_client::{AdminArgs, OnError},
    error::CliError,
    output,
};
use crate::admin::api_types::Reloaded;

pub(super) fn drain(connection: &AdminArgs) -> Result<Exit, CliError> {
    let client = connection.client_or(OnError::UseDefault)?;
    client.post::<IgnoredAny>("/drain", None)?;

    let text = format!("oncegate at {} is draining\n", client.address);
    Ok(output::print(&text))
}

#[derive(clap::Args)]
pub(super) struct ReloadArgs {
    /// Let this reload change record IDs
    ///
    /// A retry of a request whose record ID changes can execute again. The store records the new
    /// settings, so a restart needs no flag. A change of `store.hash_key` or `store.namespace` is
    /// never accepted.
    #[arg(long)]
    accept_config_change: bool,
    #[command(flatten)]
    connection: AdminArgs,
}

pub(super) fn reload(args: &ReloadArgs) -> Result<Exit, CliError> {
    let client = args.connection.client()?;
    let path = format!("/reload?accept_config_change={}", args.accept_config_change);
    let (status, json) = client.exchange(Method::POST, &path, None)?;

    let reloaded: Reloaded = match client.decode(status, json) {
        // The instance has rejected the new configuration.
        Err(error) if status == StatusCode::UNPROCESSABLE_ENTITY => {
            let exit = Exit::Config;
            return Err(CliError { exit, ..error });
        }
        result => result?,
    };

    Ok(output::print(&describe_reload(&reloaded)))
}

fn describe_reload(reloaded: &Reloaded) -> String {
    let mut text = match &reloaded.file {
        Some(file) if reloaded.file_changed => format!("reloaded {file}\n"),
        Some(file) if reloaded.changes.is_empty() => format!(
            "{file} is unchanged; secrets and certificates were read again\n  \
             hint: if you have edited it, the instance sees another copy. In a container, mount \
             the file's directory instead of the file\n"
        ),
        Some(file) => format!("{file} is unchanged; the files that it names were read again\n"),
        None => {
            "the instance has no configuration file; its token file was read again\n".to_owned()
        }
    };

    if reloaded.file_changed && reloaded.changes.is_empty() {
        text += "  no setting in use has changed\n";
    }
    for change in &reloaded.changes {
        text += &format!("  {change}\n");
    }
    for key in &reloaded.needs_restart {
        text += &format!("  {key} is NOT applied until a restart\n");
    }
    for name in &reloaded.other_instances {
        text += &format!("  {name} still runs other routes\n");
    }
    text
}
