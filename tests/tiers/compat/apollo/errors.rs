//! Errors before the payment, which the lookup meets, and errors after it.

use serde_json::json;

use super::{Api, Deployment, TRANSFER, persisted, plain, post};
use crate::{clients::Client, support::report};

#[test]
fn client_renews_an_expired_token_and_pays_once() {
    let client = Client::node("Apollo Client");

    // These tokens are refused by a resolver, by `context` with a 500 or 401, and by a middleware.
    for (api, tokens) in [
        (Api::apollo(), &["expired", "revoked", "forged"][..]),
        (Api::mercurius(), &["expired", "stale"]),
    ] {
        let deployment = Deployment::with(api);

        for token in tokens {
            for is_persisted in [false, true] {
                let call = json!({ "token": token, "isPersisted": is_persisted });
                deployment.expect_one_execution_of(&client, &call.to_string(), call);
            }
        }
    }
}

#[test]
fn refusal_from_a_rest_data_source_does_not_repeat_a_transfer() {
    let client = Client::node("Apollo Client");

    Deployment::start().expect_one_execution_of(&client, "k", json!({ "to": "rest" }));
}

#[test]
fn nested_error_without_a_path_does_not_repeat_a_transfer() {
    let client = Client::node("Apollo Client");
    let deployment = Deployment::with(Api::apollo_without_paths());

    deployment.expect_one_execution_of(&client, "k", json!({ "fields": "id statement" }));
}

/// Apollo Server takes the status from the error's `extensions`, and Mercurius from its `statusCode`.
#[test]
fn status_that_a_resolver_passes_on_does_not_repeat_a_transfer() {
    for api in [Api::apollo(), Api::mercurius()] {
        let deployment = Deployment::with(api);

        for status in [400, 401, 403, 404, 409, 429, 500, 503] {
            let name = format!("status-{status}");
            let mut call = plain(TRANSFER);
            call["variables"]["input"]["to"] = name.as_str().into();
            let send = |token| deployment.proxy.send(&post(token, &name, &call));

            send("alice").assert_marked(status, "unknown");
            send("alice.renewed").assert_replayed(200);
            assert_eq!(deployment.rows(&name).len(), 1, "{name}");
        }
    }
}

/// The file is not meant for these documents, but they must not pay twice either.
#[test]
fn error_in_another_document_does_not_repeat_a_transfer() {
    const PAY: &str = "createTransfer(input: $input) { id }";
    const REFUSE: &str = r#"createTransfer(input: { to: "stranger", amount: 5 }) { __typename }"#;
    const DECLINE: &str = "createTransfer(input: { amount: 5000 }) { userErrors { code } }";

    let deployment = Deployment::start();

    // An error in a non-null field removes all data, so some responses look as if nothing had been
    // paid.
    for fields in [
        "paid: createTransfer(input: $input) { account }".to_owned(),
        format!("{PAY} sendReceipt"),
        format!("first: {PAY} {REFUSE}"),
        format!("first: {PAY} {DECLINE}"),
        format!("{DECLINE} second: {PAY}"),
    ] {
        let query = format!("mutation CreateTransfer($input: Details!) {{ {fields} }}");

        for call in [plain(&query), persisted(&query)] {
            let name = call.to_string();
            for token in ["alice", "alice", "alice.renewed"] {
                deployment.proxy.send(&post(token, &name, &call));
            }
            assert_eq!(deployment.rows(&name).len(), 1, "{name}");
        }
    }
}

#[test]
fn outage_of_the_lookups_database_fails_the_check_and_blames_the_api() {
    for (api, token, status) in [
        (Api::apollo(), "outage-in-resolver", 200),
        (Api::apollo(), "outage-in-context", 500),
        // Fastify reports this in its own format, so the client gets oncegate's error.
        (Api::mercurius(), "outage-in-context", 503),
    ] {
        let deployment = Deployment::with(api);
        let proxy = &deployment.proxy;

        for _ in 0..5 {
            let error = proxy.send(&post(token, "k", &plain(TRANSFER)));
            assert_eq!(error.status, status);
            assert_eq!(error.header("Idempotency-Status"), Some("not-executed"));
        }

        proxy.wait_until("the check fails", || proxy.report(&["--check"]).code == 1);
        let report = report::fetch(proxy);
        assert_eq!(report::failing_kinds(&report), ["lookup-failed"]);
        assert_eq!(report["findings"][0]["party"], "api", "{report}");
        assert!(deployment.api.rows().is_empty());
    }
}

#[test]
fn expired_tokens_do_not_fail_the_check() {
    let deployment = Deployment::start();
    let proxy = &deployment.proxy;

    for (token, status) in [("expired", 200), ("forged", 401)] {
        for _ in 0..5 {
            let error = proxy.send(&post(token, "k", &plain(TRANSFER)));
            error.assert_marked(status, "not-executed");
        }
    }

    proxy.wait_until("the report has the refusals", || {
        report::kinds(&report::fetch(proxy)).contains(&"caller-unknown")
    });
    assert_eq!(proxy.report(&["--check"]).code, 0);
}
