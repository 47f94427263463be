//! `oncegate init` generates a valid configuration.

use crate::support::{
    client::Req,
    proxy::{Proxy, ProxyBuilder, run_cli, run_cli_in},
    repo::read_repo_file,
    upstream::{Script, Upstream},
};

const UUID: &str = "8e03978e-40d5-43e8-bc93-6894a57f9324";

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

/// Returns the line of the starter file that offers this setting, without its comment sign.
fn offered(setting: &str) -> String {
    let starter = run_cli(&["init"]).stdout;
    let mut comments = starter.lines().filter_map(|line| line.strip_prefix("# "));
    let line = comments.find(|line| line.starts_with(&format!("{setting} = ")));
    line.unwrap().to_owned()
}

/// Returns a proxy's configuration with the routes that the starter file offers.
fn with_offered_routes(upstream: &Upstream) -> ProxyBuilder {
    let starter = run_cli(&["init"]).stdout.replace("\n# ", "\n");
    let sections = starter.split("[[route]]").skip(1);
    sections
        .map(|section| section.split("\n\n").next().unwrap())
        .fold(Proxy::builder(upstream), ProxyBuilder::route)
}

fn payment(token: &str) -> Req {
    Req::post("/api/payments").auth(token)
}

#[test]
fn offered_lookup_replays_to_a_refreshed_token_and_lets_a_login_through() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        match exchange.request.target.as_str() {
            "/me" => exchange.respond(200, &[], br#"{"id": 1}"#),
            _ => exchange.pay(),
        }
    }));
    let proxy = with_offered_routes(&upstream)
        .defaults(&offered("scope"))
        .defaults(&offered("forward_auth"))
        .start();

    proxy
        .send(&Req::post("/login").key("login"))
        .assert_unmarked(201);
    proxy.send(&payment("a").key(UUID)).assert_executed(201);
    proxy.send(&payment("b").key(UUID)).assert_replayed(201);
    assert_eq!(upstream.executions(UUID), 1);
}

#[test]
fn offered_global_keys_refuse_a_refreshed_token() {
    let upstream = Upstream::payments();
    let proxy = with_offered_routes(&upstream)
        .defaults(&offered("key.uniqueness"))
        .start();

    proxy.send(&payment("a").key(UUID)).assert_executed(201);
    proxy
        .send(&payment("b").key(UUID))
        .assert_problem(409, "caller-changed", "mismatch");
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn offered_route_accepts_only_the_keys_of_the_documented_clients() {
    let upstream = Upstream::payments();
    let proxy = with_offered_routes(&upstream).start();

    proxy
        .send(&payment("a"))
        .assert_problem(400, "key-missing", "not-executed");
    for key in ["undefined", "invoice-123", "invoice-2026-12-000123"] {
        let response = proxy.send(&payment("a").key(key));
        response.assert_problem(400, "key-invalid", "not-executed");
        assert!(response.text().contains("[0-9a-fA-F]{8}"), "{key}");
    }

    let from_curl = UUID.replace('-', "");
    let from_stripe_node = format!("stripe-node-retry-{UUID}");
    for key in [UUID, &UUID.to_uppercase(), &from_curl, &from_stripe_node] {
        proxy.send(&payment("a").key(key)).assert_executed(201);
    }
    assert_eq!(upstream.executions_total(), 4);
}

#[test]
fn saga_example_has_the_offered_key_pattern() {
    let example = read_repo_file("docs/examples/saga/oncegate.toml");
    assert!(example.contains(&offered("key.pattern")));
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
