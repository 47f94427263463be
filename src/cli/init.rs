//! `oncegate init`: generates a starter configuration.

mod starter_config;

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

use super::{Exit, error::CliError, openapi::document::Document, output};

/// Generate a starter configuration
///
/// Writes a commented configuration with safe defaults. With --from-openapi, adds a route for each POST and PATCH
/// operation and warns about any that cannot be converted. Never overwrites a file.
///
/// Example: oncegate init --from-openapi openapi.yaml --out oncegate.toml
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// OpenAPI document (3.0 or later, YAML or JSON) to generate routes from, or - for standard input
    #[arg(long, value_name = "FILE")]
    from_openapi: Option<PathBuf>,

    /// File to create, or - for standard output
    #[arg(long, short, value_name = "FILE|-", default_value = "-")]
    out: PathBuf,
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let text = match &args.from_openapi {
        None => starter_config::without_routes(),
        Some(file) => config_from_openapi(file).map_err(CliError::failed)?,
    };
    if args.out == Path::new("-") {
        return Ok(output::print(&text));
    }
    let file = args.out.display();
    write_new(&args.out, &text).map_err(|error| {
        CliError::failed(if error.kind() == io::ErrorKind::AlreadyExists {
            format!("{file} already exists\n  hint: remove it, or choose another file with --out")
        } else {
            format!("cannot write {file}: {error}")
        })
    })?;
    output::print_stderr(&format!("created {file}; validate it with: oncegate check {file}\n"));
    Ok(Exit::Ok)
}

fn config_from_openapi(file: &Path) -> Result<String, String> {
    let (operations, skipped_notes) = Document::read(file)?.operations()?;
    let (text, warnings) = starter_config::from_operations(&operations, &file.display().to_string());
    for warning in skipped_notes.iter().chain(&warnings) {
        output::print_stderr(&format!("warning: {warning}\n"));
    }
    Ok(text)
}

/// Creates a file, removing it again if the write fails. Fails if `path` exists, even as a dangling symlink.
fn write_new(path: &Path, text: &str) -> io::Result<()> {
    File::create_new(path)?.write_all(text.as_bytes()).inspect_err(|_| drop(fs::remove_file(path)))
}
