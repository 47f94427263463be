//! Checks the output of `oncegate openapi` with an independent OpenAPI validator.

use std::{path::Path, process::Command};

use crate::support::{proxy::run_cli_in, repo::read_repo_file};

fn fixture(name: &str) -> String {
    read_repo_file(&format!("tests/fixtures/openapi/{name}"))
}

/// Creates a temporary directory with a configuration and an OpenAPI document.
fn create_workspace(name: &str, document: &str) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("c.toml"), fixture("oncegate.toml")).unwrap();
    std::fs::write(dir.path().join(name), document).unwrap();
    dir
}

/// Runs the Python OpenAPI validator, which `tests/run` installs in the target directory. Returns whether all files are
/// valid, and its output.
fn run_validator(dir: &Path, names: &[&str]) -> (bool, String) {
    let python = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().unwrap().join("openapi-validator/bin/python");
    assert!(python.exists(), "{} is missing; tests/run installs the validator", python.display());
    let output = Command::new(python)
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/openapi/validate.py"))
        .args(names)
        .current_dir(dir)
        .output()
        .unwrap();
    let messages = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    (output.status.success(), messages)
}

#[test]
fn annotated_documents_are_valid_openapi() {
    for (name, version) in [("petstore.yaml", "3.0.3"), ("ledger.json", "3.1.0"), ("references.yaml", "3.1.0")] {
        let workspace = create_workspace(name, &fixture(name));
        std::fs::write(workspace.path().join("shared.yaml"), fixture("shared.yaml")).unwrap();
        let (once, twice) = (format!("once-{name}"), format!("twice-{name}"));
        for (from, to) in [(name, &once), (&once, &twice)] {
            let output = run_cli_in(workspace.path(), &["openapi", "--config", "c.toml", from, "--out", to]);
            assert_eq!(output.code, 0, "{output:?}");
        }
        let (valid, messages) = run_validator(workspace.path(), &[name, &once, &twice]);
        assert!(valid, "{messages}");
        let expected = [name, &once, &twice].map(|name| format!("{name}: valid OpenAPI {version}\n")).concat();
        assert_eq!(messages, expected);
        let read = |name: &str| std::fs::read(workspace.path().join(name)).unwrap();
        assert_ne!(read(name), read(&once), "{name}");
        assert_eq!(read(&once), read(&twice), "{name}");
    }
}

#[test]
fn validator_rejects_invalid_documents() {
    let document = fixture("petstore.yaml");
    for (from, to) in [
        // A parameter without `in`, a response without `description`, and a dangling reference.
        ("name: Idempotency-Key\n        in: header\n", "name: Idempotency-Key\n"),
        ("          description: Registered\n", "          x-nothing: 1\n"),
        ("'#/components/schemas/Pet'", "'#/components/schemas/IdempotencyProblem'"),
    ] {
        let broken = document.replacen(from, to, 1);
        assert_ne!(broken, document, "{from}");
        let workspace = create_workspace("api.yaml", &broken);
        let (valid, messages) = run_validator(workspace.path(), &["api.yaml"]);
        assert!(!valid, "{to}: {messages}");
    }
}
