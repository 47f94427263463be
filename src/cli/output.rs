//! Terminal output and formatting helpers shared by the subcommands.

use std::{
    fs::File,
    io::{self, ErrorKind, Write},
    os::fd::AsFd,
    sync::LazyLock,
    time::Duration,
};

use anstyle::{AnsiColor, Style};
use indicatif::{ProgressBar, WeakProgressBar};
use parking_lot::Mutex;
use serde_json::Value;

use super::Exit;
use crate::{
    app::log::has_color,
    config::{self, Diagnostic},
};

/// The latest line of [`progress`].
static PROGRESS: Mutex<Option<WeakProgressBar>> = Mutex::new(None);

/// Whether standard output is a file. A pipe may lead to the terminal.
pub(super) static IS_STDOUT_A_FILE: LazyLock<bool> = LazyLock::new(|| {
    let descriptor = io::stdout().as_fd().try_clone_to_owned();
    descriptor
        .and_then(|descriptor| File::from(descriptor).metadata())
        .is_ok_and(|metadata| metadata.is_file())
});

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
    exit_for_write(try_print(text))
}

pub(super) fn try_print(text: &str) -> io::Result<()> {
    let write = || {
        let mut stdout = io::stdout().lock();
        stdout.write_all(text.as_bytes())?;
        stdout.flush()
    };

    if *IS_STDOUT_A_FILE {
        write()
    } else {
        above_progress(write)
    }
}

pub(super) fn print_json(document: &Value) -> Exit {
    print(&format!("{document:#}\n"))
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

/// Writes to standard error. A failure is ignored, because there is nowhere to report it.
pub(super) fn print_stderr(text: &str) {
    let _ = above_progress(|| io::stderr().lock().write_all(text.as_bytes()));
}

/// Starts a line of progress on standard error, if that is a terminal. Dropping the result erases
/// the line. Until then, this module prints above it.
pub(super) fn progress(message: &'static str) -> ProgressBar {
    let progress = ProgressBar::new_spinner().with_message(message);
    progress.enable_steady_tick(Duration::from_millis(100));
    *PROGRESS.lock() = Some(progress.downgrade());
    progress
}

fn above_progress(write: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let progress = PROGRESS.lock().as_ref().and_then(WeakProgressBar::upgrade);
    match progress {
        Some(progress) => progress.suspend(write),
        None => write(),
    }
}

pub(super) const BOLD: Style = Style::new().bold();
pub(super) const RED: Style = AnsiColor::Red.on_default();
pub(super) const GREEN: Style = AnsiColor::Green.on_default();
pub(super) const YELLOW: Style = AnsiColor::Yellow.on_default();

/// Applies `style` to `text` if standard output supports it.
pub(super) fn paint(style: Style, text: &str) -> String {
    if !has_color(&io::stdout()) {
        return text.to_owned();
    }

    format!("{style}{text}{style:#}")
}

/// Formats diagnostics for standard error.
pub(super) fn diagnostics(diagnostics: &[Diagnostic]) -> String {
    config::render(diagnostics, has_color(&io::stderr()))
}
