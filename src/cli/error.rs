//! The error type shared by the subcommands.

use std::fmt::Display;

use super::{Exit, output};
use crate::config::Diagnostics;

/// A formatted error message and the exit code that goes with it.
#[derive(Debug, PartialEq)]
pub(super) struct CliError {
    pub(super) exit: Exit,
    /// The complete output for standard error, with its final newline.
    pub(super) text: String,
}

impl CliError {
    pub(super) fn new(exit: Exit, text: impl Display) -> Self {
        Self {
            exit,
            text: format!("error: {text}\n"),
        }
    }

    pub(super) fn failed(text: impl Display) -> Self {
        Self::new(Exit::Failed, text)
    }

    pub(super) fn usage(text: impl Display) -> Self {
        Self::new(Exit::Usage, text)
    }

    pub(super) fn unavailable(text: impl Display) -> Self {
        Self::new(Exit::Unavailable, text)
    }

    pub(super) fn print(self) -> Exit {
        output::print_stderr(&self.text);
        self.exit
    }
}

impl From<Diagnostics> for CliError {
    fn from(diagnostics: Diagnostics) -> Self {
        Self {
            exit: Exit::Config,
            text: output::diagnostics(&diagnostics.0),
        }
    }
}
