//! Credentials outside the default scope: the error that names a header, and
//! `scope = ["query:NAME"]`.

use crate::support::{
    backend::Backend,
    client::Req,
    keys::{expect_success, records},
    probe::{by_method, lose_response, with_probe},
    proxy::{Proxy, run_cli},
    upstream::Upstream,
};

const SCOPE: &str = "scope = ['query:t']";

#[test]
fn error_names_the_credential_header_that_the_scope_lacks() {
    let upstream = Upstream::payments();
    let request = |key: &str| {
        Req::post("/issues")
            .key("k")
            .header("X-Redmine-API-Key", key)
            .header("X-Tenant", "t")
    };
    let proxy = Proxy::builder(&upstream).start();
    let text = proxy
        .send(&request("s3cret"))
        .assert_problem(400, "caller-unknown", "not-executed")
        .text();
    assert!(text.contains("(it has x-redmine-api-key)"), "{text}");
    assert!(
        !text.contains("share") && !text.contains("s3cret"),
        "{text}"
    );

    let proxy = Proxy::builder(&upstream)
        .defaults("scope = ['header:x-redmine-api-key']")
        .start();
    for (key, status) in [
        ("alice", "executed"),
        ("alice", "replayed"),
        ("bob", "executed"),
    ] {
        proxy.send(&request(key)).assert_marked(201, status);
    }
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn query_parameter_identifies_the_caller() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).defaults(SCOPE).start();
    let send = |query: &str| proxy.send(&Req::post(&format!("/pay?{query}")).key("k"));

    for (query, status) in [
        ("t=alice", "executed"),
        ("t=alice", "replayed"),
        ("t=bob", "executed"),
    ] {
        send(query).assert_marked(201, status);
    }

    send("%74=%61lice").assert_problem(422, "key-reused", "mismatch");
    for query in ["", "t=", "T=alice"] {
        send(query).assert_problem(400, "caller-unknown", "not-executed");
    }
    for query in ["t=alice&t=bob", "t=%ff"] {
        send(query).assert_problem(400, "request-invalid", "not-executed");
    }
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn credential_is_sent_with_a_probe_but_never_logged_or_stored() {
    let upstream = Upstream::start(by_method(lose_response, |exchange| {
        exchange.respond(500, &[], b"")
    }));
    let builder = with_probe(Backend::Embedded.proxy(&upstream), "0s").defaults(SCOPE);
    let mut proxy = builder
        .defaults("replay.authorize = 'GET /me?v=1'")
        .set("log", "level = 'debug'")
        .start();
    let request = Req::post("/pay?other=1&t=s3cret%2B").key("k");
    proxy
        .send(&request)
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy
        .send(&request)
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(upstream.last_request().target, "/payments/k?t=s3cret%2B");

    let id = records(&proxy, &[])[0]["id"].as_str().unwrap().to_owned();
    let (file, admin) = (proxy.config.file(), proxy.admin_address());
    let show = [
        "keys",
        "show",
        "--key",
        "k",
        "--query",
        "t=s3cret%2B",
        "--admin",
        &admin,
    ];
    for args in [
        &show[..],
        &[
            "explain",
            "POST",
            "/pay?t=s3cret%2B",
            "-H",
            "Idempotency-Key: k",
        ],
    ] {
        let text = expect_success(run_cli(
            &[args, &["--config", file.to_str().unwrap()]].concat(),
        ));
        assert!(text.contains(&id) && !text.contains("s3cret"), "{text}");
    }

    upstream.set_script(by_method(lose_response, |exchange| {
        exchange.respond(200, &[], b"paid")
    }));
    proxy
        .send_until_not(&request, "outcome-unknown")
        .assert_replayed(200);
    assert_eq!(
        (
            upstream.last_request().target.as_str(),
            upstream.executions("k")
        ),
        ("/me?v=1&t=s3cret%2B", 1)
    );
    proxy.kill_9();
    assert_eq!(proxy.log_count("s3cret"), 0);
    for name in ["records.db", "records.db-wal"] {
        let bytes = std::fs::read(proxy.config.dir().join(name)).unwrap();
        assert!(
            !String::from_utf8_lossy(&bytes).contains("s3cret"),
            "{name}"
        );
    }
}

#[test]
fn credential_cannot_be_a_reference_or_the_key() {
    let upstream = Upstream::payments();
    for (line, error) in [
        ("reference = ['query:t']", "`scope` lists it"),
        ("key.sources = ['query:t']", "cannot be both"),
    ] {
        let (code, log) = Proxy::builder(&upstream)
            .defaults(SCOPE)
            .defaults(line)
            .start_expecting_exit();
        assert!(code == 78 && log.contains(error), "{log}");
    }
}
