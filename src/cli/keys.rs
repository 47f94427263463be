//! `oncegate keys`: manages records through the admin API, which validates and audits each change.

mod batch;
mod duplicates;
mod enforcement;
mod list;
mod missing_route;
mod printer;
mod purge;
mod record_commands;
mod record_selector;
mod response;
mod shared_reference;
mod unreadable_references;
mod verdict_file;

use clap::Subcommand;

use super::{
    Exit,
    admin_client::AdminArgs,
    error::CliError,
    output::{self, Format},
};
use crate::admin::api_types::Reindexed;

/// Inspect records, and resolve unknown outcomes and stored errors
///
/// oncegate stores one record for each caller and idempotency key. These commands access the
/// records through the admin API of a running instance and require the admin token. They never show
/// credentials, and show a response only with `keys show --response`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    List(list::Args),
    Duplicates(duplicates::Args),
    Show(record_commands::Show),
    Resolve(record_commands::Resolve),
    Release(record_commands::Release),
    /// Rebuild the index of unresolved records
    ///
    /// Starts a background scan of Redis. A missing index is rebuilt automatically, so this is
    /// needed only after records were written without updating it, for example by an import. No
    /// record is changed. The other stores update their index together with each record and need no
    /// rebuild.
    Reindex(AdminArgs),
    Purge(purge::Args),
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    match &args.command {
        Command::List(args) => list::execute(args),
        Command::Duplicates(args) => duplicates::execute(args),
        Command::Show(args) => args.execute(),
        Command::Resolve(args) => args.execute(),
        Command::Release(args) => args.execute(),
        Command::Reindex(args) => reindex(args),
        Command::Purge(args) => purge::execute(args),
    }
}

fn reindex(connection: &AdminArgs) -> Result<Exit, CliError> {
    let client = connection.client()?;
    let reply: Reindexed = client.post("/records/reindex", None)?;

    let text = if reply.rebuilding {
        "the index is being rebuilt in the background; listings scan the store until it is \
         complete\n"
    } else {
        "the index of this store is always complete; nothing to rebuild\n"
    };
    Ok(output::print(text))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use crate::cli::Cli;

    /// Returns whether clap accepts these space-separated arguments of `oncegate keys`. `ID` stands
    /// for a record ID.
    fn parses(arguments: &str) -> bool {
        let record_id = "0".repeat(64);
        let command_line = format!("oncegate keys {arguments}").replace("ID", &record_id);
        Cli::try_parse_from(command_line.split(' ')).is_ok()
    }

    #[test]
    fn show_requires_either_record_id_or_key() {
        assert!(parses("show ID"));
        assert!(parses("show --key k --caller Authorization:a --route r"));

        assert!(!parses("show"));
        assert!(!parses("show ID --key k"));
    }

    #[test]
    fn resolve_requires_one_outcome_and_a_reason() {
        let resolve = |options: &str| parses(&format!("resolve ID {options}"));

        assert!(resolve("--executed --reason r"));
        assert!(resolve(
            "--executed --status 201 --body x --content-type a/b --reason r"
        ));
        assert!(resolve("--not-executed --reason r"));

        assert!(!resolve("--reason r"));
        assert!(!resolve("--executed"));
        assert!(!resolve("--executed --not-executed --reason r"));
        assert!(!resolve("--not-executed --status 201 --reason r"));
        assert!(!resolve("--executed --content-type a/b --reason r"));
    }

    #[test]
    fn resolving_a_stored_error_requires_its_attempt() {
        assert!(parses(
            "resolve ID --not-executed --stored-error --attempt a --reason r"
        ));
        assert!(!parses(
            "resolve ID --not-executed --stored-error --reason r"
        ));
    }

    #[test]
    fn replacing_a_verdict_requires_its_attempt_and_a_status() {
        let replace = |options: &str| parses(&format!("resolve --replace --reason r {options}"));

        assert!(replace("ID --executed --attempt a --status 201"));

        assert!(!replace("ID --executed --attempt a"));
        assert!(!replace("ID --executed --status 201"));
        assert!(!replace("ID --not-executed --attempt a"));
        assert!(!replace("--from f"));
    }

    #[test]
    fn resolve_from_file_excludes_the_options_for_one_record() {
        assert!(parses("resolve --from f --dry-run"));

        for other in [
            "ID",
            "--executed",
            "--key=k",
            "--status=201",
            "--body=x",
            "--route=r",
            "--attempt=a",
            "--stored-error",
        ] {
            assert!(!parses(&format!("resolve --from f {other}")), "{other}");
        }
        assert!(!parses("resolve ID --not-executed --reason r --dry-run"));
    }
}
