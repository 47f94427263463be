//! Takes the changelog's steps for each earlier version of the examples for GraphQL and JSON-RPC.

use std::process::Command;

use regex::Regex;
use serde_json::{Value, json};

use crate::support::{
    client::Req,
    proxy::Proxy,
    repo::{inline_code, read_repo_file, repo_root},
    upstream::{Script, Upstream},
};

/// The last commit whose examples need the steps.
const LAST_COMMIT: &str = "2caa5eae";

const HEADING: &str = "#### If you copied the example for GraphQL or JSON-RPC";
const ROUTE: &str = "[[route]]";

struct Example {
    file: &'static str,
    path: &'static str,
    /// The member of a request that names its operation.
    member: &'static str,
    transfer: &'static str,
}

#[test]
fn every_operation_is_protected_after_the_steps_for_graphql() {
    follow_steps_from_each_version(&Example {
        file: "docs/examples/graphql.toml",
        path: "/graphql",
        member: "operationName",
        transfer: "CreateTransfer",
    });
}

#[test]
fn every_operation_is_protected_after_the_steps_for_json_rpc() {
    follow_steps_from_each_version(&Example {
        file: "docs/examples/json-rpc.toml",
        path: "/rpc",
        member: "method",
        transfer: "transfer.create",
    });
}

fn follow_steps_from_each_version(example: &Example) {
    let Example {
        file, path, member, ..
    } = example;
    let commits = git(&["log", "--format=%h", LAST_COMMIT, "--", file]);
    assert!(commits.lines().count() >= 5, "{commits}");

    for commit in commits.lines() {
        let copy = git(&["show", &format!("{commit}:{file}")]);
        let own_route = format!("{ROUTE}\nname = 'own'\npath = '{path}'\n");

        // A path can have only one route without `when`, which the older files have themselves.
        let mut own_routes = vec![format!("{own_route}when = ['json:/{member}=Refund']\n")];
        if copy.contains(r#"mode = "off""#) {
            own_routes.push(own_route);
        }

        for own_route in own_routes {
            println!("{commit}, with\n{own_route}");
            expect_protection(example, &(copy.clone() + &own_route));
        }
    }
}

fn expect_protection(example: &Example, copy: &str) {
    let api = Upstream::start(Script::on_request(|exchange| {
        if exchange.request.header("Idempotency-Key").is_some() {
            exchange.execute();
        }
        let result = json!({ "id": 1, "result": 1, "data": { "me": { "id": 1 } } });
        exchange.respond(200, &[], result.to_string().as_bytes());
    }));
    let proxy = Proxy::with_printed_file(&api.url(), copy);
    let send = |operation: &str, key: &str| {
        let call: Value = json!({ "id": 1, example.member: operation });
        let request = Req::post(example.path).auth("alice").key(key);
        proxy.send(&request.body(call.to_string()))
    };

    let earlier_key = key(0);
    let earlier = send("Refund", &earlier_key);

    let changed = take_steps(copy, &read_repo_file(example.file));
    let reload = proxy.reload_command(&changed, &["--accept-config-change"]);
    assert_eq!(reload.code, 0, "{}\n{changed}", reload.stderr);

    if earlier.header("Idempotency-Status").is_some() {
        send("Refund", &earlier_key).assert_replayed(200);
    }
    for (number, operation) in (1..).zip(["Refund", "Voucher", example.transfer]) {
        send(operation, &key(number)).assert_executed(200);
        send(operation, &key(number)).assert_replayed(200);
    }
    assert_eq!(api.executions_total(), 4);
}

/// Returns the reader's `copy` after the steps 2 to 5, which say what to take from `new_file`.
fn take_steps(copy: &str, new_file: &str) -> String {
    let [hiding_routes, transfer_routes, released_errors] = [3, 4, 5].map(code_in_step);
    let has_name = |route: &str, name: &str| route.contains(&format!("name = \"{name}"));
    let is_transfer = |route: &&str| has_name(route, &transfer_routes[0]);
    let is_hiding = |route: &&str| hiding_routes.iter().any(|name| has_name(route, name));

    let mut own_sections = copy.split(ROUTE);
    let own_head = own_sections.next().unwrap();
    let kept = own_sections.filter(|route| !is_transfer(route) && !is_hiding(route));

    let mut new_sections = new_file.split(ROUTE);
    let (_, defaults) = new_sections
        .next()
        .and_then(|head| head.rsplit_once("\n[defaults]\n"))
        .unwrap();
    let defaults = defaults.replace("mode = \"off\"\n", "");
    let copied = new_sections
        .filter(is_transfer)
        .map(|route| route.to_owned() + &defaults);

    // An error is either a whole condition, or an alternative of a pattern.
    let errors = released_errors[..2].join("|");
    let released = format!(r#""[^"]*code=({errors})",?|({errors})\||\|({errors})"#);
    let released = Regex::new(&released).unwrap();
    let without_errors = |section| released.replace_all(section, "").into_owned();

    let mut sections = vec![without_errors(own_head)];
    sections.extend(copied);
    sections.extend(kept.map(without_errors));
    sections.join(ROUTE)
}

/// Returns the names that the changelog prints as code in the step with that `number`.
fn code_in_step(number: usize) -> Vec<String> {
    let changelog = read_repo_file("CHANGELOG.md");
    let (_, section) = changelog.split_once(HEADING).unwrap();
    let (_, rest) = section.split_once(&format!("\n{number}. ")).unwrap();
    let (step, _) = rest.split_once(&format!("\n{}. ", number + 1)).unwrap();

    inline_code(step).map(str::to_owned).collect()
}

fn key(number: usize) -> String {
    format!("8e03978e-40d5-43dd-bc93-6894a57f932{number}")
}

fn git(args: &[&str]) -> String {
    let mut git = Command::new("git");
    let output = git.current_dir(repo_root()).args(args).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}
