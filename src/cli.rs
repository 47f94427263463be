//! The command-line interface, with a module for each subcommand that has options of its own.
//!
//! Doc comments on the clap types become `--help` and the man page. An option's help should state
//! its default and its configuration key.

mod admin_client;
mod blocking;
mod check;
mod config_lookup;
mod control;
mod demo;
mod derive_id;
mod doctor;
mod drill;
mod error;
mod exit;
mod explain;
mod healthcheck;
mod init;
mod input;
mod keys;
mod man;
mod migrate;
mod openapi;
mod output;
mod report;
mod run;
mod token;
mod wrong_guess;

use clap::{CommandFactory, Parser, Subcommand};

pub(crate) use self::exit::Exit;
use self::{admin_client::AdminArgs, error::CliError};
use crate::{config, failpoint::VERSION};

/// A reverse proxy that adds Idempotency-Key support to any HTTP API
///
/// Run oncegate in front of your API, with no changes to the API. It forwards the first request for
/// each caller and Idempotency-Key, stores the response, and replays that response to retries.
#[derive(Parser)]
#[command(name = "oncegate", version = VERSION, max_term_width = 100, after_long_help = AFTER_HELP)]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
}

const AFTER_HELP: &str = "\
Exit codes:
  0   success
  1   the command or check failed
  2   invalid arguments
  69  the store, upstream or admin API is unreachable or refused the request
  71  cannot bind a listener
  73  the store file is in use or cannot be opened
  78  the configuration is missing or invalid

Configuration file (first match wins):
  --config FILE, $ONCEGATE_CONFIG, ./oncegate.toml, /etc/oncegate/oncegate.toml

Signals (run):
  SIGTERM, SIGINT  shut down gracefully; a second signal stops immediately
  SIGHUP           reload the configuration, like `oncegate reload`

Environment (a flag overrides a variable, which overrides the file):
  ONCEGATE_UPSTREAM          upstream.url
  ONCEGATE_HEALTH_URI        upstream.health_uri
  ONCEGATE_LISTEN            server.listen
  ONCEGATE_TRUSTED_PROXIES   server.trusted_proxies
  ONCEGATE_SHUTDOWN_DELAY    server.shutdown_delay
  ONCEGATE_STORE             store.url
  ONCEGATE_STORE_PASSWORD    store.password
  ONCEGATE_WAIT_REPLICAS     store.wait_replicas
  ONCEGATE_ENCRYPTION_KEY    store.encryption_key
  ONCEGATE_HASH_KEY          store.hash_key
  ONCEGATE_ADMIN_TOKEN       admin.token
  ONCEGATE_ADMIN_TOKEN_FILE  admin.token_file
  ONCEGATE_LOG               log.level
  ONCEGATE_DEFAULTS          `container` selects the defaults of the container image
  OTEL_*                     OpenTelemetry trace export (experimental);
                             OTEL_EXPORTER_OTLP_ENDPOINT overrides telemetry.otlp_endpoint

Experimental features may change in a minor release. The guarantee applies to them in full.

Getting started:
  oncegate demo
  oncegate run --upstream http://127.0.0.1:9000";

// `--help` lists the commands in this order, which is the order of use.
#[derive(Subcommand)]
enum Command {
    Demo(demo::Args),
    Init(init::Args),
    Check(check::Args),
    Run(run::Args),
    Doctor(doctor::Args),
    Explain(explain::Args),
    Report(report::Args),
    Drill(drill::Args),
    Token(token::Args),
    Keys(Box<keys::Args>),
    Healthcheck(healthcheck::Args),
    /// Reload the configuration of a running instance
    ///
    /// Works like SIGHUP, through the admin API, and prints what changed or the instance's errors.
    /// Secrets and certificates are read again even if the file is unchanged. Requires the admin
    /// token that the instance has now.
    ///
    /// Exits with 0 if the instance has reloaded, 78 if it keeps its previous configuration, and 69
    /// if the admin API is unreachable or rejects the token.
    Reload(control::ReloadArgs),
    /// Gracefully shut down a running instance
    ///
    /// Works like SIGTERM, through the admin API. The instance reports not ready and keeps serving
    /// for server.shutdown_delay. It then stops accepting connections and gives running requests
    /// server.shutdown_grace to finish. Requires the admin token.
    ///
    /// Exits with 0 once draining starts, and 69 if the admin API is unreachable or rejects the
    /// token. Errors in the configuration file do not stop it, so it suits a Kubernetes preStop
    /// hook.
    Drain(AdminArgs),
    Migrate(migrate::Args),
    Openapi(openapi::Args),
    /// Print the JSON Schema of the configuration file
    ///
    /// For completion and inline help in your editor, save the output as oncegate.schema.json and
    /// add `#:schema ./oncegate.schema.json` as the first line of your configuration.
    Schema,
    /// Print a shell completion script
    ///
    /// Example: oncegate completions bash > /usr/share/bash-completion/completions/oncegate
    Completions {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
    /// Print the man page
    ///
    /// Prints one roff page that covers all commands. To read it: oncegate man | man -l -
    Man,
}

impl Cli {
    /// Parses the process arguments, runs the command and returns its exit code.
    pub fn run() -> Exit {
        match Self::try_parse() {
            Ok(cli) => cli.execute().unwrap_or_else(CliError::print),
            // The arguments are invalid. If the message cannot be written to standard error, there
            // is nowhere to report that.
            Err(mut error) if error.use_stderr() => {
                wrong_guess::add_tip(&mut error, &Self::command(), std::env::args_os().skip(1));
                let _ = error.print();
                Exit::Usage
            }
            // clap also returns `--help` and `--version` as errors, but prints those to standard
            // output. They succeed unless that write fails.
            Err(error) => output::exit_for_write(error.print()),
        }
    }

    /// Runs the command. A command that has already reported its own failure returns `Ok` with the
    /// exit code.
    fn execute(self) -> Result<Exit, CliError> {
        match self.command {
            Command::Run(args) => run::execute(args),
            Command::Init(args) => init::execute(&args),
            Command::Check(args) => check::execute(&args),
            Command::Explain(args) => explain::execute(&args),
            Command::Demo(args) => demo::execute(&args),
            Command::Healthcheck(args) => healthcheck::execute(&args),
            Command::Keys(args) => keys::execute(&args),
            Command::Token(args) => token::execute(&args),
            Command::Reload(args) => control::reload(&args),
            Command::Drain(args) => control::drain(&args),
            Command::Doctor(args) => doctor::execute(&args),
            Command::Drill(args) => drill::execute(&args),
            Command::Migrate(args) => migrate::execute(&args),
            Command::Report(args) => report::execute(&args),
            Command::Openapi(args) => openapi::execute(&args),
            Command::Schema => Ok(output::print_json(&config::schema())),
            Command::Completions { shell } => Ok(print_completions(shell)),
            Command::Man => man::execute(),
        }
    }
}

fn print_completions(shell: clap_complete::Shell) -> Exit {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "oncegate", &mut script);
    output::print(&String::from_utf8_lossy(&script))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clap_definition_is_valid() {
        Cli::command().debug_assert();
    }

    fn assert_subcommands_have_help(command: &clap::Command) {
        for subcommand in command.get_subcommands() {
            let name = subcommand.get_name();
            assert!(subcommand.get_about().is_some(), "{name}");

            for argument in subcommand.get_arguments() {
                let id = argument.get_id();
                assert!(argument.get_help().is_some(), "{name} {id}");
            }

            assert_subcommands_have_help(subcommand);
        }
    }

    #[test]
    fn every_command_and_option_has_a_help_text() {
        assert_subcommands_have_help(&Cli::command());
    }

    #[test]
    fn help_lists_all_exit_codes() {
        let codes = [
            Exit::Ok,
            Exit::Failed,
            Exit::Usage,
            Exit::Unavailable,
            Exit::CannotBind,
            Exit::StoreFile,
            Exit::Config,
        ];

        // In the help, only the lines of exit codes start with a number.
        let listed: Vec<u8> = AFTER_HELP
            .lines()
            .filter_map(|line| line.split_whitespace().next()?.parse().ok())
            .collect();

        assert_eq!(listed, codes.map(|code| code as u8));
    }
}
