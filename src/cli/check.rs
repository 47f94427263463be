//! `oncegate check`: validates configuration files.

use std::path::PathBuf;

use super::{
    Exit, config_lookup,
    error::CliError,
    output::{self, Format},
};
use crate::{
    config::{self, ConfigSource, Diagnostic, Flags, Severity},
    plural::pluralize,
};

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
    let sources = sources_to_check(args)?;

    let mut exit = Exit::Ok;
    let mut json_diagnostics = Vec::new();
    for source in &sources {
        let checked = CheckedFile::new(source);
        if checked.validity == Validity::Invalid {
            exit = Exit::Config;
        }

        match args.format {
            Format::Json => json_diagnostics.extend(checked.diagnostics),
            Format::Text => {
                output::print_stderr(&output::diagnostics(&checked.diagnostics));
                let line = format!("{}: {}\n", source.name(), checked.summary());
                exit = exit.or(output::print(&line));
            }
        }
    }

    if args.format == Format::Json {
        let printed = output::print_json(&config::to_json(&json_diagnostics));
        exit = exit.or(printed);
    }
    Ok(exit)
}

/// Returns the files that the arguments name, or else the configuration that `run` would use.
fn sources_to_check(args: &Args) -> Result<Vec<ConfigSource>, CliError> {
    let files = args.config.iter().chain(&args.files);
    let mut sources: Vec<_> = files
        .map(|file| ConfigSource::new(Some(file.clone())))
        .collect();

    if sources.is_empty() {
        sources.push(config_lookup::require(None, Flags::default(), "check")?);
    }
    Ok(sources)
}

struct CheckedFile {
    validity: Validity,
    diagnostics: Vec<Diagnostic>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Validity {
    Valid { route_count: usize },
    Invalid,
}

impl CheckedFile {
    fn new(source: &ConfigSource) -> Self {
        match source.load() {
            Ok(loaded) => Self {
                validity: Validity::Valid {
                    route_count: loaded.settings.routes.routes.len(),
                },
                diagnostics: loaded.warnings,
            },
            Err(diagnostics) => Self {
                validity: Validity::Invalid,
                diagnostics: diagnostics.0,
            },
        }
    }

    /// Returns a text such as `valid, 2 routes, 1 warning`.
    fn summary(&self) -> String {
        let errors = self.count(Severity::Error);
        let warnings = self.count(Severity::Warning);

        let mut text = match self.validity {
            Validity::Valid { route_count } => {
                format!("valid, {}", pluralize(route_count, "route"))
            }
            Validity::Invalid => format!("not valid, {}", pluralize(errors, "error")),
        };
        if warnings > 0 {
            text += &format!(", {}", pluralize(warnings, "warning"));
        }
        text
    }

    fn count(&self, severity: Severity) -> usize {
        self.diagnostics
            .iter()
            .filter(|diagnostic| diagnostic.severity == severity)
            .count()
    }
}
