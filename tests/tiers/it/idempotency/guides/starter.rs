//! The file from `oncegate init`, with and without the two lines that a reader with API keys deletes.

use std::fs;

use crate::support::{
    client::Req,
    encryption::write_key_files,
    page::{enforcing, starter},
    proxy::{Proxy, run_cli_in},
    repo::read_repo_file,
    report::wait_for_recent,
    sync::Latch,
    upstream::{Script, Upstream},
};

fn without_lines(file: &str, starts: &[&str]) -> String {
    file.split_inclusive('\n')
        .filter(|line| !starts.iter().any(|start| line.starts_with(start)))
        .collect()
}

fn file_for_api_keys() -> String {
    without_lines(&starter(), &["scope", "forward_auth"])
}

/// Enforces the rules of `file` in front of an API whose `/me` takes every credential for one user.
fn start(file: &str) -> (Upstream, Proxy) {
    let api = Upstream::start(Script::on_request(|exchange| {
        match exchange.request.target.as_str() {
            "/me" => exchange.respond(200, &[], br#"{"id": 1}"#),
            "/api/payments?card=declined" => exchange.respond(402, &[], b""),
            _ => exchange.pay(),
        }
    }));

    let file = enforcing(file);
    let (_, rules) = file.split_once("[defaults]\n").unwrap();
    let (rules, _) = rules.split_once("[store]").unwrap();
    let (defaults, routes) = rules.split_once("[[route]]").unwrap();
    let builder = Proxy::builder(&api).route(routes);
    let proxy = defaults
        .lines()
        .filter(|line| line.starts_with(char::is_alphabetic))
        .fold(builder, |builder, line| builder.defaults(line))
        .start();

    (api, proxy)
}

#[test]
fn check_has_no_warning_for_either_file_in_either_mode() {
    let dir = tempfile::tempdir().unwrap();
    write_key_files(dir.path());

    for shadow in [starter(), file_for_api_keys()] {
        for file in [enforcing(&shadow), shadow] {
            fs::write(dir.path().join("oncegate.toml"), &file).unwrap();
            let check = run_cli_in(dir.path(), &["check"]);
            assert_eq!((check.code, check.stderr.as_str()), (0, ""), "{file}");
        }
    }
}

#[test]
fn healthy_report_has_at_most_eight_lines() {
    let (api, proxy) = start(&starter());
    let pay = |path, key| proxy.send(&Req::post(path).auth("a").key(key));

    pay("/api/payments", "paid").assert_executed(201);
    pay("/api/payments?card=declined", "declined").assert_executed(402);
    pay("/api/payments?card=declined", "declined").assert_replayed(402);
    proxy.send(&Req::post("/login")).assert_unmarked(201);
    let answers = ["1 201 executed", "1 402 executed", "1 402 replayed"];
    wait_for_recent(&proxy, "create-payment", &answers);

    // Only this test's store is in memory, and not the starter's.
    let note = "  note: the `memory:` store loses all records when oncegate exits\n    \
                correct this before you go live\n";
    let text = proxy.report(&[]).stdout.replace(note, "");
    assert!(text.lines().count() <= 8, "{text}");
    assert!(text.contains("refused by the API (2 with 402)"), "{text}");
    assert_eq!(api.executions_total(), 2);
}

#[test]
fn login_with_a_key_is_forwarded_without_a_lookup() {
    for file in [starter(), file_for_api_keys()] {
        let (api, proxy) = start(&file);

        for path in ["/login", "/"] {
            proxy.send(&Req::post(path).key("k")).assert_unmarked(201);
        }
        assert_eq!(api.requests().len(), 2);
    }
}

#[test]
fn only_payments_have_the_timeout_of_the_upstream() {
    for (file, payments) in [
        (starter(), "/api/payments"),
        (enforcing(&starter()), "/api/payments"),
        (read_repo_file("config/forms.toml"), "/checkout/preview/"),
    ] {
        let latch = Latch::new();
        let script_latch = latch.clone();
        let api = Upstream::start(Script::on_request(move |exchange| {
            if !["/health", "/me"].contains(&exchange.request.target.as_str()) {
                exchange.execute();
                script_latch.wait();
            }
            exchange.respond(200, &[], br#"{"id": 1}"#);
        }));
        let file = file.replace("[upstream]\n", "[upstream]\nresponse_timeout = '2s'\n");
        let proxy = Proxy::with_printed_file(&api.url(), &file);

        let exports = ["GET", "POST", "PUT", "PATCH", "DELETE"]
            .map(|method| Req::new(method, "/export").begin(proxy.address()));
        latch.wait_for_waiters(5);

        // The exports started first, so they have also exceeded the payment's timeout.
        let payment = proxy.send(&Req::post(payments).auth("a").key("k"));
        assert_eq!(payment.status, 504);
        latch.open();

        assert_eq!(exports.map(|mut export| export.response().status), [200; 5]);
        assert_eq!(api.executions_total(), 6);
    }
}

#[test]
fn renewed_session_gets_the_replay_on_a_path_in_any_case() {
    let (api, proxy) = start(&starter());
    let pay = |cookie| proxy.send(&Req::post("/API/Payments").key("k").header("Cookie", cookie));

    pay("session=first").assert_executed(201);
    pay("session=renewed").assert_replayed(201);
    assert_eq!(api.executions_total(), 1);
}

#[test]
fn live_key_does_not_get_the_replay_of_its_owners_test_key() {
    for header in ["X-API-Key", "Authorization"] {
        let (api, proxy) = start(&file_for_api_keys());
        let payment = || Req::post("/api/payments").key("k");
        let pay = |api_key| proxy.send(&payment().header(header, api_key));

        pay("sk_test").assert_executed(201);
        pay("sk_live").assert_executed(201);
        assert_eq!(pay("sk_test").assert_replayed(201).json()["paid"], 1);
        assert_eq!(pay("sk_live").assert_replayed(201).json()["paid"], 2);

        proxy
            .send(&payment())
            .assert_problem(400, "caller-unknown", "not-executed");
        assert_eq!(api.requests().len(), 2);
    }
}
