//! `oncegate init` fills a new folder, and changes no other.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::{MetadataExt, symlink},
    path::Path,
    process::{Command, Output},
};

use crate::support::proxy::{binary, run_cli_in};

const VARIANTS: [&str; 2] = ["", "--compose"];

/// Runs `oncegate init` in `dir`, after the shell's commands in `setup`.
fn init(dir: &Path, setup: &str, arguments: &str) -> Output {
    Command::new("sh")
        .args(["-c", &format!("{setup}\nexec \"$0\" init {arguments}")])
        .arg(binary())
        .current_dir(dir)
        .output()
        .unwrap()
}

/// Returns the name and the octal mode of each entry of `dir`.
fn entries(dir: &Path) -> Vec<String> {
    let mut entries = Vec::new();
    for entry in dir.read_dir().unwrap().map(Result::unwrap) {
        let mode = entry.metadata().unwrap().mode() & 0o7777;
        entries.push(format!("{} {mode:o}", entry.file_name().display()));
    }
    entries.sort();
    entries
}

fn assert_valid(dir: &Path) {
    let check = run_cli_in(dir, &["check"]);
    assert_eq!((check.code, check.stderr.as_str()), (0, ""));
}

#[test]
fn starter_is_valid_and_its_keys_are_private() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("new/api");

    assert!(init(parent.path(), "umask 0", "new/api").status.success());

    assert_eq!(
        entries(&dir),
        [
            ".gitignore 644",
            "oncegate-hash.key 600",
            "oncegate.key 600",
            "oncegate.toml 644"
        ]
    );
    assert_valid(&dir);
}

#[test]
fn starter_is_valid_with_its_commented_redis_url() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("oncegate.toml");
    init(dir.path(), "", ".");

    let config = fs::read_to_string(&file).unwrap();
    let (before, after) = config.split_once("# url = \"redis:").unwrap();
    fs::write(file, format!("{before}url = \"redis:{after}")).unwrap();

    assert_valid(dir.path());
}

#[test]
fn container_can_read_the_compose_folder_despite_the_umask() {
    let dir = tempfile::tempdir().unwrap();
    let config_dir = dir.path().join("config");

    let output = init(dir.path(), "umask 077", "--compose .");

    assert!(String::from_utf8_lossy(&output.stdout).contains("chgrp -R 65532"));
    assert_eq!(
        entries(dir.path()),
        [
            ".env 600",
            ".gitignore 644",
            "config 2755",
            "services.yaml 644"
        ]
    );
    assert_eq!(
        entries(&config_dir),
        [
            "oncegate-hash.key 640",
            "oncegate.key 640",
            "oncegate.toml 644"
        ]
    );

    let config = fs::read_to_string(config_dir.join("oncegate.toml")).unwrap();
    assert!(config.contains("http://api:9000") && !config.contains("[server]"));
    assert_valid(&config_dir);
}

#[test]
fn compose_file_names_the_image_of_this_version() {
    let dir = tempfile::tempdir().unwrap();
    init(dir.path(), "", "--compose .");

    let services = fs::read_to_string(dir.path().join("services.yaml")).unwrap();
    let version = env!("CARGO_PKG_VERSION");
    let name = "registry.example/oncegate";
    assert!(services.contains(&format!("image: {name}:{version} ")));
}

#[test]
fn every_secret_is_new_and_none_is_printed() {
    let dir = tempfile::tempdir().unwrap();
    let printed = ["a", "--compose b", "--compose c"].map(|arguments| {
        let output = init(dir.path(), "exec 2>&1", arguments);
        String::from_utf8(output.stdout).unwrap()
    });

    let files = [
        "a/oncegate.key",
        "a/oncegate-hash.key",
        "b/config/oncegate.key",
        "b/config/oncegate-hash.key",
        "b/.env",
        "c/.env",
    ];
    let secrets = BTreeSet::from(files.map(|name| {
        let line = fs::read_to_string(dir.path().join(name)).unwrap();
        line.trim().replace("ONCEGATE_STORE_PASSWORD=", "")
    }));
    assert_eq!(secrets.len(), files.len());

    for text in printed {
        assert!(text.contains("mode = \"enforce\"") && text.contains("a copy"));
        assert!(secrets.iter().all(|secret| !text.contains(secret)));
    }
}

#[test]
fn only_a_new_or_empty_folder_is_accepted() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join(".hidden"), "mine").unwrap();
    symlink("missing", dir.path().join("link")).unwrap();
    let before = entries(dir.path());

    for variant in VARIANTS {
        for target in [".", "new/..", ".hidden", "link"] {
            let output = init(dir.path(), "", &format!("{variant} {target}"));
            assert_eq!(output.status.code(), Some(1), "{output:?}");
        }
        assert_eq!(init(dir.path(), "", variant).status.code(), Some(2));
    }

    assert_eq!(entries(dir.path()), before);
    assert_eq!(fs::read(dir.path().join(".hidden")).unwrap(), b"mine");
}

#[test]
fn failed_write_leaves_nothing_behind() {
    let dir = tempfile::tempdir().unwrap();
    // The first file fits in one block, and the second does not.
    let size_limit = "trap '' XFSZ; ulimit -f 1";

    for variant in VARIANTS {
        for target in [".", "new/api"] {
            let output = init(dir.path(), size_limit, &format!("{variant} {target}"));

            assert_eq!(output.status.code(), Some(1), "{output:?}");
            assert_eq!(entries(dir.path()), [""; 0]);
        }
    }
}
