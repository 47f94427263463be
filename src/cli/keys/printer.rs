//! Prints a listing while it is read, so that memory does not limit its length.

use std::io;

use indicatif::ProgressBar;

use crate::cli::{Exit, error::CliError, output};

/// The last line of a listing that has failed.
pub(super) const INCOMPLETE: &str = "error: the listing is incomplete\n";

/// Why a listing has ended early.
#[derive(derive_more::From)]
pub(super) enum Interruption {
    Failed(CliError),
    /// Standard output is closed, as after `| head`, or cannot be written.
    Unwritable(io::Error),
}

/// Writes to standard output, and shows the progress on standard error until it is dropped.
pub(super) struct Printer {
    progress: ProgressBar,
    has_printed: bool,
}

impl Printer {
    pub(super) fn new() -> Self {
        Self {
            progress: output::progress("reading the store"),
            has_printed: false,
        }
    }

    pub(super) fn has_printed(&self) -> bool {
        self.has_printed
    }

    pub(super) fn show_progress(&self, message: String) {
        self.progress.set_message(message);
    }

    pub(super) fn print(&mut self, text: &str) -> Result<(), Interruption> {
        if text.is_empty() {
            return Ok(());
        }
        self.has_printed = true;

        // If the text reaches the terminal, the progress would overwrite its unfinished line.
        if !text.ends_with('\n') && !*output::IS_STDOUT_A_FILE {
            self.progress.finish_and_clear();
        }

        Ok(output::try_print(text)?)
    }

    /// Returns the result of the command. After a failure, any output ends with `ending`, because
    /// the reader of a pipe or a file sees neither the exit code nor standard error.
    pub(super) fn abort(
        mut self,
        interruption: Interruption,
        ending: &str,
    ) -> Result<Exit, CliError> {
        self.progress.finish_and_clear();

        match interruption {
            Interruption::Unwritable(error) => Ok(output::exit_for_write(Err(error))),
            Interruption::Failed(error) => {
                if self.has_printed {
                    // The first failure is the one to report.
                    let _ = self.print(ending);
                }
                Err(error)
            }
        }
    }
}
