//! Terminal output, file I/O and formatting helpers shared by the subcommands.

use std::{
    fs,
    io::{self, ErrorKind, IsTerminal, Read, Write},
    path::Path,
};

use super::Exit;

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

/// Converts the result of writing to standard output into an exit code. A broken pipe (`| head`) counts as success.
pub(super) fn exit_for_write(result: io::Result<()>) -> Exit {
    match result {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            print_stderr(&format!("error: cannot write to standard output: {error}\n"));
            Exit::Failed
        }
        Ok(()) | Err(_) => Exit::Ok,
    }
}

pub(super) fn print_stderr(text: &str) {
    let _ = io::stderr().lock().write_all(text.as_bytes());
}

/// Returns the contents of the file for `@FILE`, standard input for `@-`, and otherwise the argument itself.
pub(super) fn text_or_file(argument: &str) -> io::Result<Vec<u8>> {
    match argument.strip_prefix('@') {
        Some("-") => {
            let mut bytes = Vec::new();
            io::stdin().lock().read_to_end(&mut bytes)?;
            Ok(bytes)
        }
        Some(file) => fs::read(file),
        None => Ok(argument.as_bytes().to_vec()),
    }
}

/// Reads a UTF-8 file, or standard input if the path is `-`.
pub(super) fn read_document(file: &Path) -> io::Result<String> {
    let bytes = if file == Path::new("-") { text_or_file("@-")? } else { fs::read(file)? };
    String::from_utf8(bytes).map_err(|_| io::Error::new(ErrorKind::InvalidData, "the content is not UTF-8"))
}

pub(super) fn stdout_has_color() -> bool {
    io::stdout().is_terminal() && color_allowed()
}

pub(super) fn stderr_has_color() -> bool {
    io::stderr().is_terminal() && color_allowed()
}

/// Returns false if `NO_COLOR` is set and not empty (no-color.org).
fn color_allowed() -> bool {
    std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// Formats a count with its noun: `1 route`, `2 routes`.
pub(super) fn pluralize(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}
