//! `oncegate migrate`: moves the records of another store into the configured one.

use std::path::PathBuf;

use indicatif::ProgressBar;

use super::{Exit, blocking::block_on, config_lookup, error::CliError, output};
use crate::{
    app::migrate::{Messages, MigrateError, Migration, Tally},
    config,
    plural::pluralize,
};

/// Copy the records of another store into the configured one (experimental)
///
/// Copies the records and ID settings of store.namespace between embedded, PostgreSQL and Redis
/// stores. First marks the old store as moved: its instances then answer protected requests with
/// 503, and none starts on it. Start instances on the new store only after exit code 0.
///
/// After a failure or an interruption the mark stays. Run the command again, or use --abort unless
/// the mark is final.
///
/// Exits with 1 if a check refuses the move, a store changes during the copy, the destination is
/// full, or two records with the same ID differ. Exits with 69 if a store is unavailable, and 73 if
/// its file is in use.
#[derive(clap::Args)]
pub(super) struct Args {
    /// The old store, written like store.url; ${VAR} and ${file:PATH} are expanded. It gets no
    /// password or TLS setting from the configuration
    #[arg(long, value_name = "URL")]
    from: String,

    /// Check both stores and count the records, but write nothing
    #[arg(long)]
    dry_run: bool,

    /// Remove the mark of an unfinished move from the old store, so that its instances resume
    #[arg(long, conflicts_with = "dry_run")]
    abort: bool,

    /// Configuration file [default: $ONCEGATE_CONFIG, ./oncegate.toml, then
    /// /etc/oncegate/oncegate.toml]
    #[arg(long, short, value_name = "FILE")]
    config: Option<PathBuf>,
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let from = config::parse_store_url(&args.from)
        .map_err(|error| CliError::usage(format!("--from: {error}")))?;
    let settings = config_lookup::load(args.config.as_deref(), "name the new store")?.settings;

    let source = format!(
        "`{}` in {}",
        settings.store.namespace,
        from.location.address()
    );
    let destination = settings.store.location.address();
    let id_settings = settings.id_settings();

    let progress = output::progress("opening the stores");
    let show_progress = |text: &str| progress.set_message(text.to_owned());
    let show_warning = |text: &str| output::print_stderr(&format!("warning: {text}\n"));
    let messages = Messages {
        progress: &show_progress,
        warning: &show_warning,
    };
    let migration = Migration::new(from, settings.store, &id_settings, messages);

    // The futures are boxed because they are large, which Clippy's `large_futures` lint reports.
    if args.abort {
        let was_marked = wait_for(&progress, Box::pin(migration.abort()))?;
        return Ok(print_abort(&source, was_marked));
    }
    if args.dry_run {
        let tally = wait_for(&progress, Box::pin(migration.dry_run()))?;
        return print_tally("would copy", &tally, &destination);
    }

    let tally = wait_for(&progress, Box::pin(migration.run()))?;
    print_tally("copied", &tally, &destination)
}

fn wait_for<T>(
    progress: &ProgressBar,
    work: impl Future<Output = Result<T, MigrateError>>,
) -> Result<T, CliError> {
    let result = block_on(work)?;
    progress.finish_and_clear();

    result.map_err(|error| match error {
        MigrateError::File(..) => CliError::new(Exit::StoreFile, error),
        MigrateError::Unavailable(..) => CliError::unavailable(error),
        MigrateError::InUse(..)
        | MigrateError::Changed(..)
        | MigrateError::Full(_)
        | MigrateError::AlreadyMoved(_)
        | MigrateError::MarkLost(_)
        | MigrateError::Rejected(_) => CliError::failed(error),
    })
}

fn print_abort(source: &str, was_marked: bool) -> Exit {
    if !was_marked {
        return output::print(&format!("{source} is not marked as moved\n"));
    }
    output::print(&format!(
        "removed the mark from {source}, so its instances resume\n\
         empty the destination before another try, because its copies will be out of date\n"
    ))
}

fn print_tally(verb: &str, tally: &Tally, destination: &str) -> Result<Exit, CliError> {
    let copied = pluralize(tally.copied, "record");
    let present = tally.present;
    let printed = output::print(&format!(
        "{verb} {copied} to {destination}, which already had {present}\n"
    ));
    if tally.conflicts == 0 {
        return Ok(printed);
    }

    let count = pluralize(tally.conflicts, "ID");
    let mut text = format!("the destination has a different record under {count}:\n");
    for id in &tally.first_conflicts {
        text.push_str(&format!("  {id}\n"));
    }
    text.push_str("  hint: see docs/reference/cli.md#conflicts");
    Err(CliError::failed(text))
}
