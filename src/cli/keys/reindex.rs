//! `oncegate keys reindex`: requests a rebuild of the index of unresolved records.

use serde_json::Value;

use super::{AdminArgs, CliError, Exit};
use crate::cli::output;

/// Rebuild the index of unresolved records
///
/// Starts a background scan of Redis. A missing index is rebuilt automatically, so this is needed only after records
/// were written without updating it, for example by an import. No record is changed. The other stores update their
/// index together with each record and need no rebuild.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    connection: AdminArgs,
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let reply: Value = args.connection.client()?.post("/records/reindex", None)?;
    Ok(output::print(if reply["rebuilding"] == true {
        "the index is being rebuilt in the background; listings scan the store until it is complete\n"
    } else {
        "the index of this store is always complete; nothing to rebuild\n"
    }))
}
