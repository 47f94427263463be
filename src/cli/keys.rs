//! `oncegate keys`: manages records through the admin API, which validates and audits each change.

mod batch;
mod export;
mod list;
mod purge;
mod record_commands;
mod record_selector;
mod reindex;
mod shared_reference;
mod verdict_file;

use clap::Subcommand;

use super::{Exit, admin_client::AdminArgs, error::CliError, output::Format};

/// Inspect records and resolve unknown outcomes
///
/// oncegate stores one record for each caller and idempotency key. These commands access the records through the admin
/// API of a running instance and require the admin token. They never show credentials or response bodies.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    List(list::Args),
    Show(record_commands::Show),
    Resolve(record_commands::Resolve),
    Release(record_commands::Release),
    Reindex(reindex::Args),
    Purge(purge::Args),
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    match &args.command {
        Command::List(args) => list::execute(args),
        Command::Show(args) => args.execute(),
        Command::Resolve(args) => args.execute(),
        Command::Release(args) => args.execute(),
        Command::Reindex(args) => reindex::execute(args),
        Command::Purge(args) => purge::execute(args),
    }
}

#[cfg(test)]
mod tests;
