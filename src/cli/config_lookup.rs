//! Finds and loads the configuration file: `--config`, `$ONCEGATE_CONFIG`, `./oncegate.toml`, then the system path.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
};

use super::{Exit, error::CliError, output};
use crate::{
    app::ConfigSource,
    config::{self, LoadedConfig},
};

pub(super) const ENV_VAR: &str = "ONCEGATE_CONFIG";
pub(super) const SYSTEM_PATH: &str = "/etc/oncegate/oncegate.toml";

/// The result of searching for the configuration file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ConfigPath {
    /// Set by the flag or the environment variable. A missing file is an error.
    Explicit(PathBuf),
    /// Found in a default location.
    Default(PathBuf),
    NotFound,
}

/// Returns the path of the configuration file, given the value of `--config`.
pub(super) fn locate(flag: Option<&Path>) -> ConfigPath {
    find(flag, std::env::var_os(ENV_VAR), Path::new(SYSTEM_PATH))
}

/// Finds and loads the configuration. `purpose` completes the error message "no configuration file to …".
///
/// # Errors
/// Fails if the file is missing or invalid.
pub(super) fn load(flag: Option<&Path>, purpose: &str) -> Result<(PathBuf, LoadedConfig), CliError> {
    let (ConfigPath::Explicit(file) | ConfigPath::Default(file)) = locate(flag) else {
        let text = format!("no configuration file to {purpose}: create ./oncegate.toml or pass --config FILE");
        return Err(CliError::new(Exit::Config, &text));
    };
    let loaded = read(&file)?;
    Ok((file, loaded))
}

/// Loads and validates `file`.
///
/// # Errors
/// Returns the rendered diagnostics if the file is unreadable or invalid.
pub(super) fn read(file: &Path) -> Result<LoadedConfig, CliError> {
    let result = ConfigSource::File(file.to_owned()).load();
    result.map_err(|diagnostics| CliError {
        exit: Exit::Config,
        text: config::render(&diagnostics.0, output::stderr_has_color()),
    })
}

fn find(flag: Option<&Path>, variable: Option<OsString>, system: &Path) -> ConfigPath {
    if let Some(file) = flag {
        return ConfigPath::Explicit(file.to_owned());
    }
    // Compose files and systemd units use an empty value to mean unset.
    if let Some(file) = variable.filter(|file| !file.is_empty()) {
        return ConfigPath::Explicit(file.into());
    }
    // If the check itself fails (permission denied), select the file so that loading it reports the error.
    match system.try_exists() {
        Ok(false) => ConfigPath::NotFound,
        Ok(true) | Err(_) => ConfigPath::Default(system.to_owned()),
    }
}

#[cfg(test)]
mod tests;
