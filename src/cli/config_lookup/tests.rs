//! Tests for the configuration file search order.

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
