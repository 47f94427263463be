//! Terminal output, file I/O and formatting helpers shared by the subcommands.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, ErrorKind, IsTerminal, Read, Write},
    os::unix::fs::{MetadataExt, fchown},
    path::Path,
    time::Duration,
};

use super::Exit;
use crate::generate::openapi;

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
    let temp_path = file.with_file_name(format!(".oncegate-{}", std::process::id()));
    let replaced = File::create_new(&temp_path).and_then(|mut new| {
        let replaced = fchown(&new, Some(metadata.uid()), Some(metadata.gid()))
            .and_then(|()| new.set_permissions(metadata.permissions()))
            .and_then(|()| new.write_all(text.as_bytes()))
            .and_then(|()| new.sync_all())
            .and_then(|()| fs::rename(&temp_path, &file));
        replaced.inspect_err(|_| drop(fs::remove_file(&temp_path)))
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
    let hint = if hint.is_empty() { String::new() } else { format!("  hint: {hint}\n") };
    format!("{name}:{line}:{column}: {message}\n{hint}")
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

/// Formats a duration in configuration syntax, using the largest exact unit: `250ms`, `30s`, `7d`.
pub(super) fn duration(duration: Duration) -> String {
    let millis = duration.as_millis();
    let units = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000)];
    match units.iter().find(|(_, unit)| millis > 0 && millis.is_multiple_of(*unit)) {
        Some((name, unit)) => format!("{}{name}", millis / unit),
        None => format!("{millis}ms"),
    }
}

/// Formats a size in configuration syntax, using the largest exact unit: `1MiB`, `1500B`.
pub(super) fn format_size(bytes: u64) -> String {
    let units = [("GiB", 1_u64 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    match units.iter().find(|(_, unit)| bytes > 0 && bytes.is_multiple_of(*unit)) {
        Some((name, unit)) => format!("{}{name}", bytes / unit),
        None => format!("{bytes}B"),
    }
}

#[cfg(test)]
mod tests;
