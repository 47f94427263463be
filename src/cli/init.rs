//! `oncegate init`: generates a starter configuration.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

use super::{Exit, error::CliError, output};

const STARTER_CONFIG: &str = include_str!("init.toml");

/// Generate a starter configuration
///
/// Writes a commented configuration with safe defaults, which works in a terminal, under systemd
/// and, with a store, in the container image. Never overwrites a file.
///
/// Example: oncegate init --out oncegate.toml
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// File to create, or - for standard output
    #[arg(long, short, value_name = "FILE|-", default_value = "-")]
    out: PathBuf,
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    if args.out == Path::new("-") {
        return Ok(output::print(STARTER_CONFIG));
    }

    let file = args.out.display();
    if let Err(error) = write_new(&args.out, STARTER_CONFIG) {
        let message = if error.kind() == io::ErrorKind::AlreadyExists {
            format!("{file} already exists\n  hint: remove it, or choose another file with --out")
        } else {
            format!("cannot write {file}: {error}")
        };
        return Err(CliError::failed(message));
    }

    output::print_stderr(&format!(
        "created {file}; validate it with: oncegate check {file}\n"
    ));
    Ok(Exit::Ok)
}

/// Creates a file, removing it again if the write fails. Fails if `path` exists, even as a dangling
/// symlink.
fn write_new(path: &Path, text: &str) -> io::Result<()> {
    let written = File::create_new(path)?.write_all(text.as_bytes());
    if written.is_err() {
        // A failure to remove the file is ignored, so that the error of the write is reported.
        let _ = fs::remove_file(path);
    }
    written
}
