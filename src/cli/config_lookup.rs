//! Finds and loads the configuration file: `--config`, `$ONCEGATE_CONFIG`, `./oncegate.toml`, then the system path.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
};

use super::{Exit, error::CliError};
use crate::{
    app::ConfigSource,
    config::{LoadedConfig, Settings},
};

pub(super) const ENV_VAR: &str = "ONCEGATE_CONFIG";
const LOCAL_PATH: &str = "oncegate.toml";
pub(super) const SYSTEM_PATH: &str = "/etc/oncegate/oncegate.toml";

/// Returns the path of the configuration file, given the value of `--config`.
pub(super) fn locate(flag: Option<&Path>) -> Option<PathBuf> {
    find(flag, std::env::var_os(ENV_VAR), &[LOCAL_PATH, SYSTEM_PATH].map(Path::new))
}

/// Like [`locate`], for a command that needs a file. `purpose` completes the error "no configuration file to …".
pub(super) fn require(flag: Option<&Path>, purpose: &str) -> Result<PathBuf, CliError> {
    locate(flag).ok_or_else(|| {
        let text = format!(
            "no configuration file to {purpose}: create one with `oncegate init > {LOCAL_PATH}`, or name one on the \
             command line or in ${ENV_VAR}"
        );
        CliError::new(Exit::Config, text)
    })
}

/// Finds the configuration file with [`require`] and loads it. Fails if it is missing or invalid.
pub(super) fn load(flag: Option<&Path>, purpose: &str) -> Result<(PathBuf, LoadedConfig), CliError> {
    let file = require(flag, purpose)?;
    let loaded = ConfigSource::File(file.clone()).load()?;
    Ok((file, loaded))
}

/// Finds the configuration file with [`locate`] and returns its settings, or `None` if there is no file.
pub(super) fn read_if_present(flag: Option<&Path>) -> Result<Option<Settings>, CliError> {
    let Some(file) = locate(flag) else { return Ok(None) };
    Ok(Some(ConfigSource::File(file).load()?.settings))
}

fn find(flag: Option<&Path>, variable: Option<OsString>, defaults: &[&Path]) -> Option<PathBuf> {
    if let Some(file) = flag {
        return Some(file.to_owned());
    }
    // Compose files and systemd units use an empty value to mean unset.
    if let Some(file) = variable.filter(|file| !file.is_empty()) {
        return Some(file.into());
    }
    // If `try_exists` fails (for example, permission denied), select the file so that loading it reports the error.
    defaults.iter().find(|path| path.try_exists().unwrap_or(true)).map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_overrides_env_var_which_overrides_default_path() {
        let (dir, flag) = (tempfile::tempdir().expect("a temporary directory"), Path::new("flag.toml"));
        let existing = dir.path().join("oncegate.toml");
        std::fs::write(&existing, "").expect("written");
        let absent = dir.path().join("absent.toml");
        let variable = || Some(OsString::from("variable.toml"));
        assert_eq!(find(Some(flag), variable(), &[&absent, &existing, dir.path()]), Some(flag.to_owned()));
        assert_eq!(find(None, variable(), &[&absent, &existing, dir.path()]), Some("variable.toml".into()));
        assert_eq!(find(None, None, &[&absent, &existing, dir.path()]), Some(existing.clone()));
        assert_eq!(find(None, Some(OsString::new()), &[&absent, &existing, dir.path()]), Some(existing));
        assert_eq!(find(None, None, &[&absent]), None);
    }
}
