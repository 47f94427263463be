//! Finds and loads the configuration file: `--config`, `$ONCEGATE_CONFIG`, `./oncegate.toml`, then
//! the system path.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
};

use super::{Exit, error::CliError};
use crate::config::{ConfigSource, FILE_VARIABLE, Flags, LoadedConfig};

const LOCAL_PATH: &str = "oncegate.toml";
const SYSTEM_PATH: &str = "/etc/oncegate/oncegate.toml";

pub(super) fn locate(file: Option<&Path>, flags: Flags) -> ConfigSource {
    let mut default_paths = vec![Path::new(LOCAL_PATH)];
    // The file at the system path configures an installed service. The quick start, which passes
    // `--upstream`, must also work on a machine that has one.
    if flags.upstream.is_none() {
        default_paths.push(Path::new(SYSTEM_PATH));
    }

    let variable = std::env::var_os(FILE_VARIABLE);
    let path = find(file, variable, &default_paths);
    ConfigSource {
        flags,
        ..ConfigSource::new(path)
    }
}

/// Like [`locate`], for a command that needs a configuration. `purpose` completes "no configuration
/// file to …".
pub(super) fn require(
    file: Option<&Path>,
    flags: Flags,
    purpose: &str,
) -> Result<ConfigSource, CliError> {
    let source = locate(file, flags);
    if source.is_empty() {
        let text = format!(
            "no configuration file to {purpose} at ./{LOCAL_PATH} or {SYSTEM_PATH}\n  \
             hint: change to the folder of your file, or name the file with --config or \
             ${FILE_VARIABLE}. For a new API, `oncegate init DIR` creates such a folder. \
             Without a file, set $ONCEGATE_UPSTREAM or use \
             `oncegate run --upstream http://127.0.0.1:9000`"
        );
        return Err(CliError::new(Exit::Config, text));
    }

    Ok(source)
}

/// Finds the configuration with [`require`], and loads it. Fails if it is missing or invalid.
pub(super) fn load(file: Option<&Path>, purpose: &str) -> Result<LoadedConfig, CliError> {
    let source = require(file, Flags::default(), purpose)?;
    Ok(source.load()?)
}

fn find(flag: Option<&Path>, variable: Option<OsString>, defaults: &[&Path]) -> Option<PathBuf> {
    if let Some(file) = flag {
        return Some(file.to_owned());
    }

    // Compose files and systemd units use an empty value to mean unset.
    if let Some(file) = variable
        && !file.is_empty()
    {
        return Some(file.into());
    }

    // If `try_exists` fails (for example, permission denied), select the file so that loading it
    // reports the error.
    defaults
        .iter()
        .find(|path| path.try_exists().unwrap_or(true))
        .map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_overrides_env_var_which_overrides_default_path() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let absent = dir.path().join("absent.toml");
        let existing = dir.path().join("oncegate.toml");
        std::fs::write(&existing, "").expect("written");
        let defaults: [&Path; 3] = [&absent, &existing, dir.path()];
        let flag = Path::new("flag.toml");
        let variable = OsString::from("variable.toml");

        let with_flag = find(Some(flag), Some(variable.clone()), &defaults);
        assert_eq!(with_flag, Some(flag.to_owned()));

        let with_variable = find(None, Some(variable), &defaults);
        assert_eq!(with_variable, Some("variable.toml".into()));

        let with_neither = find(None, None, &defaults);
        assert_eq!(with_neither, Some(existing.clone()));

        let with_empty_variable = find(None, Some(OsString::new()), &defaults);
        assert_eq!(with_empty_variable, Some(existing.clone()));

        assert_eq!(find(None, None, &[&absent]), None);
    }
}
