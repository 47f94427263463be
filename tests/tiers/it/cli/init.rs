//! `oncegate init` generates a valid configuration.

use crate::support::proxy::run_cli_in;

#[test]
fn starter_config_is_valid_and_never_overwrites_a_file() {
    let dir = tempfile::tempdir().unwrap();
    let printed = run_cli_in(dir.path(), &["init"]);
    assert_eq!(printed.code, 0, "{printed:?}");
    let sections: Vec<_> = printed
        .stdout
        .lines()
        .filter(|line| line.starts_with('['))
        .collect();
    assert_eq!(
        sections,
        ["[upstream]", "[defaults]"],
        "other sections have addresses and paths"
    );
    assert!(printed.stdout.contains("\nin_flight = \"wait\"\n"));
    assert_eq!(
        std::fs::read_dir(dir.path()).unwrap().count(),
        0,
        "no file should be written without --out"
    );

    let written = run_cli_in(dir.path(), &["init", "--out", "oncegate.toml"]);
    assert_eq!(written.code, 0, "{written:?}");
    assert!(written.stdout.is_empty());
    let file = dir.path().join("oncegate.toml");
    assert_eq!(std::fs::read_to_string(&file).unwrap(), printed.stdout);
    let check = run_cli_in(dir.path(), &["check", "oncegate.toml"]);
    assert_eq!(check.code, 0, "{check:?}");
    assert_eq!(check.stderr, "");

    std::fs::write(&file, "mine").unwrap();
    let second_run = run_cli_in(dir.path(), &["init", "--out", "oncegate.toml"]);
    assert_eq!(second_run.code, 1, "{second_run:?}");
    assert!(second_run.stderr.contains("--out"), "{second_run:?}");
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "mine");
}

#[test]
fn starter_config_stores_the_key_as_a_reference() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(
        run_cli_in(dir.path(), &["init", "--out", "oncegate.toml"]).code,
        0
    );
    let request = [
        "explain",
        "POST",
        "/pay",
        "-H",
        "Authorization: a",
        "-H",
        "Idempotency-Key: order-1",
    ];
    let output = run_cli_in(dir.path(), &request);
    assert!(output.stdout.contains("key = order-1"), "{output:?}");
}
