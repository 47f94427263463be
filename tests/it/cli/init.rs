//! `oncegate init` generates a valid configuration, optionally from an OpenAPI document.

use std::path::Path;

use oncegate::internal::config;

use crate::support::{
    proxy::{run_cli, run_cli_in},
    repo::repo_root,
};

fn fixture(name: &str) -> String {
    repo_root().join("tests/fixtures/openapi").join(name).to_str().unwrap().to_owned()
}

/// Parses a config and returns each route's name, methods, path, key header and whether a key is required.
fn routes(text: &str) -> Vec<(String, String, String, String, bool)> {
    let loaded = config::parse(text, "generated.toml", Path::new(""), &|_| None)
        .unwrap_or_else(|diagnostics| panic!("{}\n{text}", diagnostics.render(false)));
    let route = |route: &std::sync::Arc<oncegate::internal::routes::Route>| {
        let methods: Vec<_> = route.policy.methods.iter().map(ToString::to_string).collect();
        let key = &route.policy.key;
        let path = route.matcher.path.to_string();
        (route.name.to_string(), methods.join(","), path, key.headers().next().unwrap().to_string(), key.required)
    };
    loaded.settings.routes.routes.iter().map(route).collect()
}

#[test]
fn starter_config_is_valid_and_never_overwrites_a_file() {
    let dir = tempfile::tempdir().unwrap();
    let printed = run_cli_in(dir.path(), &["init"]);
    assert_eq!(printed.code, 0, "{printed:?}");
    assert!(routes(&printed.stdout).is_empty());
    assert!(printed.stdout.contains("\nin_flight = \"wait\"\n"));
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "no file should be written without --out");

    let written = run_cli_in(dir.path(), &["init", "--out", "oncegate.toml"]);
    assert_eq!(written.code, 0, "{written:?}");
    assert!(written.stdout.is_empty());
    let file = dir.path().join("oncegate.toml");
    assert_eq!(std::fs::read_to_string(&file).unwrap(), printed.stdout);
    let check = run_cli_in(dir.path(), &["check", "oncegate.toml"]);
    assert_eq!(check.code, 0, "{check:?}");
    assert!(!check.stderr.contains("warning"), "{check:?}");

    std::fs::write(&file, "mine").unwrap();
    let second_run = run_cli_in(dir.path(), &["init", "--out", "oncegate.toml"]);
    assert_eq!(second_run.code, 1, "{second_run:?}");
    assert!(second_run.stderr.contains("--out"), "{second_run:?}");
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "mine");
}

#[test]
fn openapi_operations_become_routes() {
    let output = run_cli(&["init", "--from-openapi", &fixture("petstore.yaml")]);
    assert_eq!(output.code, 0, "{output:?}");
    let key = || "idempotency-key".to_owned();
    let expect = |name: &str, method: &str, path: &str, required| {
        (name.to_owned(), method.to_owned(), path.to_owned(), key(), required)
    };
    assert_eq!(
        routes(&output.stdout),
        [
            expect("create-pet", "POST", "/v1/pets", false),
            expect("order-pet", "POST", "/v1/pets/{petId}/orders", true),
            expect("change-order", "PATCH", "/v1/pets/{petId}/orders", false),
            expect("hook", "POST", "/v1/hooks", false),
        ]
    );
    assert!(output.stdout.contains("# Register a pet\n"), "{}", output.stdout);
    // An unsupported path template is reported both on stderr and in the generated file.
    assert!(output.stderr.contains("/v1/pets/{petId}.{format}"), "{output:?}");
    assert!(
        output.stdout.contains("# Skipped (unsupported path, [defaults] applies): POST /v1/pets/{petId}.{format}"),
        "{}",
        output.stdout
    );
    let second_run = run_cli(&["init", "--from-openapi", &fixture("petstore.yaml")]);
    assert_eq!(output.stdout, second_run.stdout);

    let output = run_cli(&["init", "--from-openapi", &fixture("ledger.json")]);
    assert_eq!(
        routes(&output.stdout),
        [
            expect("create-transfer", "POST", "/api/v2/transfers", false),
            expect("patch-transfers", "PATCH", "/api/v2/transfers", false),
            expect("close-account", "POST", "/api/v2/accounts/{account}/close", false),
        ]
    );
    assert!(output.stdout.contains("# Move money 💸 / once\n"), "{}", output.stdout);
    assert!(output.stderr.contains("ledger.json#/webhooks"), "{output:?}");

    let output = run_cli(&["init", "--from-openapi", &fixture("references.yaml")]);
    let names: Vec<String> = routes(&output.stdout).into_iter().map(|route| route.0 + " " + &route.2).collect();
    assert_eq!(names, ["one /base/one", "two /base/two", "three /base/three", "four /base/four"]);
    assert!(output.stderr.contains("callbacks"), "{output:?}");
}

#[test]
fn invalid_openapi_is_reported_with_its_location() {
    let dir = tempfile::tempdir().unwrap();
    for (name, text, location) in [
        ("old.yaml", "swagger: '2.0'\npaths: {}\n", "old.yaml#/swagger"),
        ("new.yaml", "openapi: 4.0.0\n", "new.yaml#/openapi"),
        ("none.yaml", "info:\n  title: x\n", "none.yaml#/openapi"),
        ("torn.yaml", "openapi: 3.0.0\npaths: [\n", "torn.yaml:"),
        ("torn.json", "{\"openapi\": \"3.0.0\",\n  \"paths\": {", "torn.json:2:"),
        ("empty.yaml", "", "empty.yaml:1:1"),
        ("split.yaml", "openapi: 3.0.0\npaths:\n  /a:\n    $ref: a.yaml\n", "split.yaml#/paths/~1a"),
    ] {
        std::fs::write(dir.path().join(name), text).unwrap();
        let output = run_cli_in(dir.path(), &["init", "--from-openapi", name, "--out", "generated.toml"]);
        assert_eq!(output.code, 1, "{name}: {output:?}");
        assert!(output.stderr.contains(location), "{name}: {output:?}");
        assert!(!dir.path().join("generated.toml").exists());
    }
    let missing = run_cli_in(dir.path(), &["init", "--from-openapi", "missing.yaml"]);
    assert_eq!(missing.code, 1, "{missing:?}");
    assert!(missing.stderr.contains("missing.yaml"));
}

#[test]
fn starter_config_stores_the_key_as_a_reference() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(run_cli_in(dir.path(), &["init", "--out", "oncegate.toml"]).code, 0);
    let request = ["explain", "POST", "/pay", "-H", "Authorization: a", "-H", "Idempotency-Key: order-1"];
    let output = run_cli_in(dir.path(), &request);
    assert!(output.stdout.contains("key = order-1"), "{output:?}");
}
