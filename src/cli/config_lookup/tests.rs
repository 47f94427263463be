//! Tests for the configuration file search order.

use super::*;

#[test]
fn flag_overrides_env_var_which_overrides_default_path() {
    let (dir, flag) = (tempfile::tempdir().expect("a folder"), Path::new("flag.toml"));
    let existing = dir.path().join("oncegate.toml");
    std::fs::write(&existing, "").expect("written");
    let absent = dir.path().join("absent.toml");
    let variable = || Some(OsString::from("variable.toml"));
    assert_eq!(find(Some(flag), variable(), &existing), ConfigPath::Explicit(flag.to_owned()));
    assert_eq!(find(None, variable(), &existing), ConfigPath::Explicit("variable.toml".into()));
    assert_eq!(find(None, None, &existing), ConfigPath::Default(existing.clone()));
    assert_eq!(find(None, Some(OsString::new()), &existing), ConfigPath::Default(existing));
    assert_eq!(find(None, None, &absent), ConfigPath::NotFound);
}
