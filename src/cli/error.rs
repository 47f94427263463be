//! The error type shared by the subcommands.

use super::{Exit, output};

/// A formatted error message and the exit code that goes with it.
#[derive(Debug)]
pub(super) struct CliError {
    pub(super) exit: Exit,
    pub(super) text: String,
}

impl CliError {
    pub(super) fn new(exit: Exit, text: &str) -> Self {
        Self { exit, text: format!("error: {text}\n") }
    }

    /// Prints the message to standard error and returns the exit code.
    pub(super) fn report(self) -> Exit {
        output::print_stderr(&self.text);
        self.exit
    }
}
