//! Terminal output and formatting helpers shared by the subcommands.

use std::io::{self, ErrorKind, Write};

use super::Exit;
use crate::{
    app::log::has_color,
    config::{self, Diagnostic},
};

/// The output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Format {
    /// Human-readable text
    Text,
    /// A single JSON document
    Json,
}

/// Writes to standard output and returns the exit code from [`exit_for_write`].
pub(super) fn print(text: &str) -> Exit {
    let mut out = io::stdout().lock();
    exit_for_write(out.write_all(text.as_bytes()).and_then(|()| out.flush()))
}

/// Converts the result of writing to standard output into an exit code. A broken pipe (`| head`)
/// counts as success.
pub(super) fn exit_for_write(result: io::Result<()>) -> Exit {
    match result {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            print_stderr(&format!(
                "error: cannot write to standard output: {error}\n"
            ));
            Exit::Failed
        }
        Ok(()) | Err(_) => Exit::Ok,
    }
}

pub(super) fn print_stderr(text: &str) {
    let _ = io::stderr().lock().write_all(text.as_bytes());
}

// ANSI styles (SGR parameters) for `paint`.
pub(super) const BOLD: u8 = 1;
pub(super) const RED: u8 = 31;
pub(super) const GREEN: u8 = 32;
pub(super) const YELLOW: u8 = 33;

/// Applies `style` to `text` if standard output supports it.
pub(super) fn paint(style: u8, text: &str) -> String {
    if has_color(&io::stdout()) {
        format!("\x1b[{style}m{text}\x1b[0m")
    } else {
        text.to_owned()
    }
}

/// Formats diagnostics for standard error.
pub(super) fn diagnostics(diagnostics: &[Diagnostic]) -> String {
    config::render(diagnostics, has_color(&io::stderr()))
}

/// Formats a count with its noun: `1 route`, `2 routes`.
pub(super) fn pluralize(number: impl ToString, noun: &str) -> String {
    let number = number.to_string();
    format!("{number} {noun}{}", if number == "1" { "" } else { "s" })
}
