//! Reads the files and bodies that arguments name, where `-` means standard input.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

use super::error::CliError;

/// Returns the contents of the file for `@FILE`, standard input for `@-`, and otherwise the
/// argument itself.
pub(super) fn read_body(argument: &str) -> Result<Vec<u8>, CliError> {
    let Some(file) = argument.strip_prefix('@') else {
        return Ok(argument.into());
    };

    read(Path::new(file))
        .map_err(|error| CliError::failed(format!("cannot read the body: {error}")))
}

/// Reads a file, or standard input if the path is `-`.
pub(super) fn read(file: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    open(file)?.read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Opens a file, or standard input if the path is `-`.
pub(super) fn open(file: &Path) -> io::Result<Box<dyn Read>> {
    if file.as_os_str() == "-" {
        Ok(Box::new(io::stdin().lock()))
    } else {
        Ok(Box::new(File::open(file)?))
    }
}
