//! `oncegate check`: validates configuration files.

use std::path::PathBuf;

use clap::ValueEnum;

use super::{Exit, config_lookup, output};
use crate::{
    app::ConfigSource,
    config::{self, Diagnostic, Severity},
};

/// Validate configuration files
///
/// Reports all errors and warnings with line numbers and hints. Expands `${VAR}` and `${file:…}` as `run` does, but
/// does not open the store or bind ports. Exits with 0 if all files are valid, otherwise 78.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Files to validate [default: $ONCEGATE_CONFIG, ./oncegate.toml, then /etc/oncegate/oncegate.toml]
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,

    /// Diagnostic format: text goes to standard error; json goes to standard output as an array of {file, line, column,
    /// severity, message, hint}
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    Text,
    Json,
}

pub(super) fn execute(args: &Args) -> Exit {
    let mut files = args.files.clone();
    if files.is_empty() {
        match config_lookup::require(None, "check") {
            Ok(file) => files.push(file),
            Err(error) => return error.report(),
        }
    }
    let mut all: Vec<Diagnostic> = Vec::new();
    let mut exit = Exit::Ok;
    for file in &files {
        let (diagnostics, routes) = match ConfigSource::File(file.clone()).load() {
            Ok(loaded) => (loaded.warnings, Some(loaded.settings.routes.routes.len())),
            Err(diagnostics) => (diagnostics.0, None),
        };
        if routes.is_none() {
            exit = Exit::Config;
        }
        match args.format {
            Format::Json => all.extend(diagnostics),
            Format::Text => {
                output::print_stderr(&config::render(&diagnostics, output::stderr_has_color()));
                let printed = output::print(&format!("{}: {}\n", file.display(), summary(routes, &diagnostics)));
                exit = exit.or(printed);
            }
        }
    }
    match args.format {
        Format::Json => exit.or(output::print(&format!("{:#}\n", config::to_json(&all)))),
        Format::Text => exit,
    }
}

fn summary(routes: Option<usize>, diagnostics: &[Diagnostic]) -> String {
    let count = |severity| diagnostics.iter().filter(|diagnostic| diagnostic.severity == severity).count();
    let (errors, warnings) = (count(Severity::Error), count(Severity::Warning));
    let warnings = match warnings {
        0 => String::new(),
        _ => format!(", {}", output::pluralize(warnings, "warning")),
    };
    match routes {
        Some(routes) => format!("valid, {}{warnings}", output::pluralize(routes, "route")),
        None => format!("not valid, {}{warnings}", output::pluralize(errors, "error")),
    }
}
