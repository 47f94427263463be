//! `oncegate migrate`: copies the records of another store into the configured one.

use std::{
    io::{self, IsTerminal},
    path::PathBuf,
};

use super::{Exit, admin_client, config_lookup, error::CliError, output};
use crate::{
    app::migrate::{self, MigrateError, Tally},
    config,
};

/// Copy the records of another store into the configured one
///
/// Copies the records and ID settings of store.namespace between embedded, PostgreSQL and Redis
/// stores. Stop every instance first, and start them only after exit code 0. Never use the old
/// store again.
///
/// No record is changed or overwritten, so the command can be interrupted and run again.
///
/// Exits with 1 if a lease is running, the source is missing or empty, the destination is full, or
/// the ID settings or two records with the same ID differ. Exits with 69 if a store is unavailable,
/// and 73 if its file is in use.
#[derive(clap::Args)]
pub(super) struct Args {
    /// The old store, written like store.url; ${VAR} and ${file:PATH} are expanded. It gets no
    /// password or TLS setting from the configuration
    #[arg(long, value_name = "URL")]
    from: String,

    /// Check both stores and count the records, but write nothing
    #[arg(long)]
    dry_run: bool,

    /// Configuration file [default: $ONCEGATE_CONFIG, ./oncegate.toml, then
    /// /etc/oncegate/oncegate.toml]
    #[arg(long, short, value_name = "FILE")]
    config: Option<PathBuf>,
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let from = config::parse_store_url(&args.from)
        .map_err(|error| CliError::usage(format!("--from: {error}")))?;
    let settings = config_lookup::load(args.config.as_deref(), "name the new store")?
        .1
        .settings;
    let show_progress = |text: &str| {
        if io::stderr().is_terminal() {
            output::print_stderr(&format!("\r{text}\x1b[K"));
        }
    };
    let (to, own) = (&settings.store, &settings.id_settings());
    let result = admin_client::block_on(Box::pin(migrate::run(
        from,
        to,
        own,
        args.dry_run,
        &show_progress,
    )))?;
    show_progress("");
    let Tally {
        copied,
        present,
        conflicts,
        first_conflicts,
    } = result.map_err(|error| match error {
        MigrateError::File(..) => CliError::new(Exit::StoreFile, error),
        MigrateError::Unavailable(..) => CliError::unavailable(error),
        MigrateError::InUse(..) | MigrateError::Full(_) | MigrateError::Refused(_) => {
            CliError::failed(error)
        }
    })?;
    let (verb, copied) = (
        if args.dry_run { "would copy" } else { "copied" },
        output::pluralize(copied, "record"),
    );
    let printed = output::print(&format!(
        "{verb} {copied} to {}, which already had {present}\n",
        to.location.address()
    ));
    if conflicts > 0 {
        let (count, ids) = (
            output::pluralize(conflicts, "ID"),
            first_conflicts.iter().map(|id| format!("\n  {id}")),
        );
        let text = format!(
            "the destination has a different record under {count}:{}",
            ids.collect::<String>()
        );
        return Err(CliError::failed(format!(
            "{text}\n  hint: see \"Conflicts\" in docs/guides/migrate.md"
        )));
    }
    Ok(printed)
}
