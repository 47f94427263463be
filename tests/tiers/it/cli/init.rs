//! `oncegate init` generates a valid configuration.

use crate::support::{
    client::Req,
    proxy::{Proxy, run_cli, run_cli_in},
    upstream::Upstream,
};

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
    assert!(!printed.stdout.contains("\nkey.uniqueness"));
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
fn starter_route_rejects_missing_and_predictable_keys_and_a_refreshed_token() {
    let starter = run_cli(&["init"]).stdout.replace("\n# ", "\n");
    let (_, routes) = starter.split_once("[[route]]").unwrap();
    let (route, _) = routes.split_once("\n\n").unwrap();
    let global_keys = starter
        .lines()
        .find(|line| line.starts_with("key.uniqueness"));
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults(global_keys.unwrap())
        .route(route)
        .start();
    let payment = |token| Req::post("/api/payments").auth(token);

    proxy
        .send(&payment("a"))
        .expect(400, "key-missing", "not-executed");

    let invoice = proxy.send(&payment("a").key("invoice-2026-12-000123"));
    invoice.expect(400, "key-invalid", "not-executed");
    assert!(
        invoice.text().contains("`[0-9a-fA-F]{8}"),
        "{}",
        invoice.text()
    );

    let key = "8e03978e-40d5-43e8-bc93-6894a57f9324";
    proxy
        .send(&payment("a").key(key))
        .expect(201, "", "executed");
    let refreshed = proxy.send(&payment("b").key(key));
    assert_eq!(refreshed.problem_type(), "caller-changed");
    assert_eq!(upstream.executions_total(), 1);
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
