//! `oncegate check`: validates configuration files.

use std::path::PathBuf;

use super::{
    Exit, config_lookup,
    error::CliError,
    output::{self, Format},
};
use crate::config::{self, ConfigSource, Diagnostic, Flags, Severity};

/// Validate configuration files
///
/// Reports all errors and warnings with line numbers and hints. Applies ONCEGATE_* variables and
/// expands `${VAR}` and `${file:…}` as `run` does, but does not open the store or bind ports. Exits
/// with 0 if all files are valid, otherwise 78.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Files to validate [default: $ONCEGATE_CONFIG, ./oncegate.toml, then
    /// /etc/oncegate/oncegate.toml]
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,

    /// Configuration file to validate, the same as giving it as FILE
    #[arg(long, short, value_name = "FILE")]
    config: Option<PathBuf>,

    /// Diagnostic format: text goes to standard error; json goes to standard output as an array of
    /// {file, line, column, severity, message, hint}
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let files = args.config.iter().chain(&args.files);
    let mut sources: Vec<_> = files
        .map(|file| ConfigSource::new(Some(file.clone())))
        .collect();
    if sources.is_empty() {
        sources.push(config_lookup::require(None, Flags::default(), "check")?);
    }
    let mut json_diagnostics: Vec<Diagnostic> = Vec::new();
    let mut exit = Exit::Ok;
    for source in &sources {
        let (diagnostics, routes) = match source.load() {
            Ok(loaded) => (loaded.warnings, Some(loaded.settings.routes.routes.len())),
            Err(diagnostics) => {
                exit = Exit::Config;
                (diagnostics.0, None)
            }
        };
        match args.format {
            Format::Json => json_diagnostics.extend(diagnostics),
            Format::Text => {
                output::print_stderr(&output::diagnostics(&diagnostics));
                let printed = output::print(&format!(
                    "{}: {}\n",
                    source.name(),
                    summary(routes, &diagnostics)
                ));
                // `Exit::or` keeps the first failure.
                exit = exit.or(printed);
            }
        }
    }
    Ok(match args.format {
        Format::Json => exit.or(output::print(&format!(
            "{:#}\n",
            config::to_json(&json_diagnostics)
        ))),
        Format::Text => exit,
    })
}

/// `routes` is the number of routes, or `None` if the file is not valid.
fn summary(routes: Option<usize>, diagnostics: &[Diagnostic]) -> String {
    let count = |severity| {
        diagnostics
            .iter()
            .filter(|diagnostic| diagnostic.severity == severity)
            .count()
    };
    let (errors, warnings) = (count(Severity::Error), count(Severity::Warning));
    let warnings = if warnings == 0 {
        String::new()
    } else {
        format!(", {}", output::pluralize(warnings, "warning"))
    };
    match routes {
        Some(routes) => format!("valid, {}{warnings}", output::pluralize(routes, "route")),
        None => format!(
            "not valid, {}{warnings}",
            output::pluralize(errors, "error")
        ),
    }
}
