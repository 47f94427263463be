//! `oncegate policy` generates client documentation that matches the proxy's behaviour.

use std::collections::BTreeSet;

use crate::support::{
    client::{Req, Response},
    proxy::{Proxy, run_cli, run_cli_in},
    upstream::Upstream,
};

/// Returns the status and problem type from each row of the Errors table.
fn error_table(policy: &str) -> BTreeSet<(u16, String)> {
    let table = policy.split("\n## Errors\n").nth(1).expect("the policy should have an Errors section");
    let rows = table.lines().skip_while(|line| !line.starts_with('|')).take_while(|line| line.starts_with('|')).skip(2);
    rows.map(|row| {
        let columns: Vec<&str> = row.split('|').map(str::trim).collect();
        (columns[1].parse().unwrap(), columns[2].trim_matches('`').to_owned())
    })
    .collect()
}

#[test]
fn policy_lists_route_rules_and_actual_errors() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .set("server", "problem_base = \"https://api.test/problems/\"")
        .route(
            "name = \"create\"\npath = \"/pay/{id}\"\nmethods = [\"POST\"]\nretention = \"7d\"\nmismatch_status = 409\n\
             key = { header = \"X-Once\", required = true, max_length = 12, pattern = \"[a-z0-9]+\" }",
        )
        .route("name = \"hooks\"\npath = \"/hooks\"\nmode = \"off\"")
        .start();
    let file = proxy.config.file();
    let output = run_cli(&["policy", "--config", file.to_str().unwrap()]);
    assert_eq!(output.code, 0, "{output:?}");
    let policy = output.stdout;
    for expected in
        ["`POST /pay/{id}`", "`X-Once`, required", "7 days", "at most 12 characters", "`[a-z0-9]+`", "X-API-Key"]
    {
        assert!(policy.contains(expected), "{expected} in {policy}");
    }
    assert!(!policy.contains("hooks"), "{policy}");

    // Trigger each rejection and check that the table lists it.
    let listed = error_table(&policy);
    let assert_listed = |response: &Response| {
        let problem: serde_json::Value = serde_json::from_slice(&response.body).unwrap();
        let kind = problem["type"].as_str().unwrap().to_owned();
        assert!(listed.contains(&(response.status, kind.clone())), "{} {kind} in {listed:?}", response.status);
    };
    let post = || Req::post("/pay/1").header("Authorization", "Bearer alice");
    assert_listed(&proxy.send(&post()));
    assert_listed(&proxy.send(&post().header("X-Once", "NOT-A-KEY")));
    assert_listed(&proxy.send(&Req::post("/pay/1").header("X-Once", "k1")));
    proxy.send(&post().header("X-Once", "k1").body("a")).expect(201, "", "executed");
    assert_listed(&proxy.send(&post().header("X-Once", "k1").body("b")));
    assert_listed(&proxy.send(&post().header("X-Once", "k2").header("X-API-Key", "1").header("X-API-Key", "2")));
    assert!(listed.contains(&(409, "https://api.test/problems/key-reused".to_owned())));
    // Requests covered by `[defaults]` still get 422.
    assert!(listed.contains(&(422, "https://api.test/problems/key-reused".to_owned())));
}

#[test]
fn route_flag_limits_policy_to_one_route() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(
        dir.path().join("c.toml"),
        "[upstream]\nurl = \"http://127.0.0.1:9000\"\n[[route]]\nname = \"one\"\npath = \"/one\"\nin_flight = \"wait\"\n\
         [[route]]\nname = \"two\"\npath = \"/two\"\nunknown = \"retry\"\n[[route]]\nname = \"off\"\npath = \"/off\"\nmode = \"off\"\n",
    )
    .unwrap();
    let policy_for = |route: &str| run_cli_in(dir.path(), &["policy", "--config", "c.toml", "--route", route]);
    let one = policy_for("one");
    assert_eq!(one.code, 0, "{one:?}");
    assert!(one.stdout.contains("/one`") && !one.stdout.contains("/two`"), "{}", one.stdout);
    assert!(one.stdout.contains("waits up to 10 seconds for the original response"), "{}", one.stdout);
    assert!(policy_for("two").stdout.contains("A retry is executed again"), "the policy should explain `retry`");
    let unknown = policy_for("three");
    assert_eq!(unknown.code, 2, "{unknown:?}");
    assert!(unknown.stderr.contains("one, two"), "{unknown:?}");
    let off = policy_for("off");
    assert_eq!(off.code, 1, "{off:?}");
    assert!(off.stderr.contains("mode"), "{off:?}");
}
