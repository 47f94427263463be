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

/// Returns the source of the configuration, given the value of `--config` and the other flags.
pub(super) fn locate(file: Option<&Path>, flags: Flags) -> ConfigSource {
    // The system path belongs to the service, and the quick start must work beside it.
    let paths = [LOCAL_PATH, SYSTEM_PATH].map(Path::new);
    let defaults = if flags.upstream.is_some() {
        &paths[..1]
    } else {
        &paths
    };
    ConfigSource {
        flags,
        ..ConfigSource::new(find(file, std::env::var_os(FILE_VARIABLE), defaults))
    }
}

/// Like [`locate`], for a command that needs a configuration. `purpose` completes "no configuration
/// file to …".
pub(super) fn require(
    file: Option<&Path>,
    flags: Flags,
    purpose: &str,
) -> Result<ConfigSource, CliError> {
    Some(locate(file, flags)).filter(|source| !source.is_empty()).ok_or_else(|| {
        let text = format!(
            "no configuration file to {purpose} at ./{LOCAL_PATH} or {SYSTEM_PATH}\n  hint: create \
             one with `oncegate init > {LOCAL_PATH}`, or name one with --config or \
             ${FILE_VARIABLE}. Without a file, set $ONCEGATE_UPSTREAM or use `oncegate run \
             --upstream http://127.0.0.1:9000`"
        );
        CliError::new(Exit::Config, text)
    })
}

/// Finds the configuration with [`require`], and returns its name and content. Fails if it is
/// missing or invalid.
pub(super) fn load(file: Option<&Path>, purpose: &str) -> Result<(String, LoadedConfig), CliError> {
    let source = require(file, Flags::default(), purpose)?;
    Ok((source.name(), source.load()?))
}

fn find(flag: Option<&Path>, variable: Option<OsString>, defaults: &[&Path]) -> Option<PathBuf> {
    if let Some(file) = flag {
        return Some(file.to_owned());
    }
    // Compose files and systemd units use an empty value to mean unset.
    if let Some(file) = variable.filter(|file| !file.is_empty()) {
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
        let (dir, flag) = (
            tempfile::tempdir().expect("a temporary directory"),
            Path::new("flag.toml"),
        );
        let existing = dir.path().join("oncegate.toml");
        std::fs::write(&existing, "").expect("written");
        let absent = dir.path().join("absent.toml");
        let variable = || Some(OsString::from("variable.toml"));
        assert_eq!(
            find(Some(flag), variable(), &[&absent, &existing, dir.path()]),
            Some(flag.to_owned())
        );
        assert_eq!(
            find(None, variable(), &[&absent, &existing, dir.path()]),
            Some("variable.toml".into())
        );
        assert_eq!(
            find(None, None, &[&absent, &existing, dir.path()]),
            Some(existing.clone())
        );
        assert_eq!(
            find(
                None,
                Some(OsString::new()),
                &[&absent, &existing, dir.path()]
            ),
            Some(existing)
        );
        assert_eq!(find(None, None, &[&absent]), None);
    }
}
