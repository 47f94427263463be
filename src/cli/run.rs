//! `oncegate run`: validates the configuration, sets up logging and worker threads, and runs the
//! proxy.

use std::{
    path::PathBuf,
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

use tokio::runtime::Runtime;

use super::{Exit, config_lookup, error::CliError, output};
use crate::{
    app::{self, ChangePermission, Workers, log, workers},
    config::Flags,
};

/// Run the proxy
///
/// A flag overrides an ONCEGATE_* variable, which overrides the configuration file. No file is
/// needed: `oncegate run --upstream http://127.0.0.1:9000` protects every POST and PATCH that has
/// an Idempotency-Key, and stores responses in a file in the working directory. Such a request
/// must identify its caller with Authorization or X-API-Key.
///
/// Set ONCEGATE_LOG=debug to log each step of a request. The levels are error, warn, info (the
/// default), debug and trace.
#[derive(clap::Args)]
pub(super) struct Args {
    /// Configuration file [default: $ONCEGATE_CONFIG, ./oncegate.toml, then without --upstream
    /// /etc/oncegate/oncegate.toml]
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,

    /// Configuration file, the same as giving it as FILE
    #[arg(long, short, value_name = "FILE", conflicts_with = "file")]
    config: Option<PathBuf>,

    #[command(flatten)]
    flags: Flags,

    /// Accept a configuration change that alters record IDs
    ///
    /// Record IDs depend on `scope`, `forward_auth`, `caller_headers.from_body`, `key.sources`,
    /// `key.uniqueness`, `key.per_path`, the matchers of routes that override them, and
    /// `store.hash_key`.
    ///
    /// Without this flag, oncegate exits with 78 if they differ from the settings that the store
    /// last accepted. The settings accepted before those also start without it.
    ///
    /// A retry of a request whose record ID changes can execute again. Running instances keep their
    /// settings.
    ///
    /// On PostgreSQL and Redis, a change of `store.namespace` is not detected: the new namespace is
    /// empty, so retries execute again.
    #[arg(long)]
    accept_config_change: bool,
}

/// How long to wait for tasks to stop and the store file to close.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(250);

pub(super) fn execute(args: Args) -> Result<Exit, CliError> {
    let file = args.file.or(args.config);
    let source = config_lookup::require(file.as_deref(), args.flags, "run with")?;
    let loaded = source.load()?;
    if let Err(message) = source.check_store_is_set(loaded.has_store_url) {
        // The warnings are printed too, because one may name a misspelled variable.
        output::print_stderr(&output::diagnostics(&loaded.warnings));
        return Err(CliError::new(Exit::Config, message));
    }

    // The guard also flushes the log if this thread panics.
    let (log_handle, _flush_guard) = log::install(loaded.settings.log)
        .map_err(|error| CliError::failed(format!("cannot set up logging: {error}")))?;

    let thread_error = |error| CliError::failed(format!("cannot start worker threads: {error}"));
    let runtime = workers::build_runtime().map_err(thread_error)?;
    let workers = Workers::start(workers::default_count()).map_err(thread_error)?;
    let workers = Arc::new(workers);

    // With `RevertOnly`, the ID settings must be those that the store accepted last, or those
    // that it accepted before them.
    let change = if args.accept_config_change {
        ChangePermission::Allowed
    } else {
        ChangePermission::RevertOnly
    };
    let result = runtime.block_on(app::run(source, loaded, change, &workers, log_handle));
    close(runtime, workers);

    // The failure goes to the log. Returning it as `Err` would print it a second time, so this
    // returns `Ok` with its exit code.
    if let Err(failure) = &result {
        let error = failure.log_details();
        tracing::error!(error, "fatal error, exiting");
        return Ok(Exit::from(failure));
    }
    Ok(Exit::Ok)
}

/// Drops the runtimes, which drops the last store handle and closes the store file. Giving up after
/// [`CLOSE_TIMEOUT`] is safe because shutdown has already persisted all the outcomes it could.
fn close(runtime: Runtime, workers: Arc<Workers>) {
    let (closing, closed) = mpsc::channel::<()>();

    // Use a thread that can be abandoned on timeout. If spawning fails, the runtime is dropped here
    // with no timeout.
    let _ = thread::Builder::new()
        .name("oncegate-close".to_owned())
        .spawn(move || {
            workers.stop();
            drop(runtime);
            drop(closing);
        });

    // Nothing is ever sent. The call returns when the thread drops the sender.
    let _ = closed.recv_timeout(CLOSE_TIMEOUT);
}
