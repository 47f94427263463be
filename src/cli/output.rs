//! Terminal output, file I/O and formatting helpers shared by the subcommands.

use std::{
    fs::{self, OpenOptions},
    io::{self, ErrorKind, IsTerminal, Read, Write},
    os::unix::fs::{MetadataExt, fchown},
    path::Path,
};

use super::Exit;
use crate::generate::openapi;

/// The output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Format {
    /// Human-readable text
    Text,
    /// A single JSON document
    Json,
}

/// Writes to standard output and returns the exit code from [`exit_for_write`].
#[must_use]
pub(super) fn print(text: &str) -> Exit {
    let mut out = io::stdout().lock();
    exit_for_write(out.write_all(text.as_bytes()).and_then(|()| out.flush()))
}

/// Converts the result of writing to standard output into an exit code. A broken pipe (`| head`) counts as success.
#[must_use]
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

/// Replaces a file atomically, so that a full disk leaves the original intact. Falls back to writing in place for
/// devices, bind-mounted files and read-only directories.
pub(super) fn overwrite(path: &Path, text: &str) -> io::Result<()> {
    // Replace the target of a symlink, not the link.
    let file = match path.canonicalize() {
        Ok(file) if file.is_file() && !path.starts_with("/dev") => file,
        Ok(_) | Err(_) => return fs::write(path, text),
    };
    // Skip identical content to avoid triggering file watchers.
    if fs::read(&file).is_ok_and(|current| current == text.as_bytes()) {
        return Ok(());
    }
    // Open for writing first, because a rename would bypass the file's permissions.
    let metadata = OpenOptions::new().write(true).open(&file)?.metadata()?;
    let temporary = tempfile::NamedTempFile::with_prefix_in(".oncegate-", file.parent().unwrap_or(&file));
    let replaced = temporary.and_then(|temporary| {
        let mut new = temporary.as_file();
        fchown(new, Some(metadata.uid()), Some(metadata.gid()))?;
        new.set_permissions(metadata.permissions())?;
        new.write_all(text.as_bytes())?;
        new.sync_all()?;
        temporary.persist(&file)?;
        Ok(())
    });
    match replaced.as_ref().map_err(io::Error::kind) {
        Err(ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem | ErrorKind::ResourceBusy) => {
            fs::write(&file, text)
        }
        Ok(()) | Err(_) => replaced,
    }
}

/// Formats an OpenAPI diagnostic as `openapi.yaml:7:3: message`, followed by its hint.
pub(super) fn format_diagnostic(name: &str, problem: &openapi::Diagnostic) -> String {
    let openapi::Diagnostic { line, column, message, hint } = problem;
    let hint = if hint.is_empty() { String::new() } else { format!("\n  hint: {hint}") };
    format!("{name}:{line}:{column}: {message}{hint}")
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
