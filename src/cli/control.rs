//! `oncegate drain` and `oncegate reload`, which control a running instance through its admin API.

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
    Ok(output::print(&format!(
        "oncegate at {} is draining\n",
        client.address
    )))
}

pub(super) fn reload(connection: &AdminArgs) -> Result<Exit, CliError> {
    let Reloaded {
        file,
        file_changed,
        changes,
        needs_restart,
        warnings,
    } = connection.client()?.post("/reload", None)?;
    for warning in warnings {
        output::print_stderr(&format!("warning: {warning}\n"));
    }
    let mut text = match file {
        Some(file) if file_changed => format!("reloaded {file}\n"),
        Some(file) => format!(
            "{file} is unchanged; secrets and certificates were read again\n  hint: if you have \
             edited it, the instance sees another copy. In a container, mount the file's directory \
             instead of the file\n"
        ),
        None => {
            "the instance has no configuration file; its token file was read again\n".to_owned()
        }
    };
    if file_changed && changes.is_empty() {
        text += "  no setting in use has changed\n";
    }
    text.extend(changes.iter().map(|change| format!("  {change}\n")));
    text.extend(
        needs_restart
            .iter()
            .map(|key| format!("  {key} is NOT applied until a restart\n")),
    );
    Ok(output::print(&text))
}
