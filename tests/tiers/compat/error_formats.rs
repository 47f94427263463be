//! Real SDKs signal each of oncegate's errors, in the format that their own `Accept` selects.

use std::{collections::BTreeSet, fs};

use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    support::{
        admin::{id_of, single_record},
        client::{Req, Response},
        keys::{expect_success, keys},
        problems::Problems,
        proxy::Proxy,
        upstream::{Script, Upstream},
    },
    tools,
};

/// The result of one call of an SDK.
#[derive(Debug, Deserialize)]
struct Call {
    client: String,
    error: Option<String>,
    attempts: Option<usize>,
    accept: Option<String>,
}

fn run_driver(arguments: &[&str]) -> Vec<Call> {
    let output = tools::stdout(tools::node("error_formats/driver.js").args(arguments));
    serde_json::from_str(&output).unwrap()
}

/// Returns an entry of the driver's file, which gives `client` the `response` with this `body`.
fn case(client: &str, response: &Response, body: &str) -> Value {
    let mut headers = response.headers_except_date();
    headers.retain(|(name, _)| !["Content-Length", "Connection"].contains(&name.as_str()));
    json!({ "client": client, "status": response.status, "headers": headers, "body": body })
}

/// Returns the members of RFC 9457 and `error`, whose retries no other format may change.
fn without_message(document: &Response) -> String {
    let mut members = document.json();
    members.as_object_mut().unwrap().shift_remove("message");
    members.to_string()
}

#[test]
fn each_client_signals_each_problem_and_retries_as_for_a_problem_document() {
    let clients = run_driver(&[]);
    assert_eq!(clients.len(), 15);
    for call in &clients {
        assert_eq!((&call.error, call.attempts), (&None, Some(1)), "{call:?}");
    }

    let accepts = BTreeSet::from_iter(clients.iter().map(|call| call.accept.as_deref()));
    let accepts = Vec::from_iter(accepts);
    let mut cases = Vec::new();
    for problem in Problems::collect(&accepts).all {
        let document = without_message(&problem.document);
        for Call { client, accept, .. } in &clients {
            let response = &problem.responses[accepts.binary_search(&accept.as_deref()).unwrap()];
            cases.push(case(client, response, &response.text()));
            cases.push(case(client, &problem.document, &document));
        }
    }

    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, json!(cases).to_string()).unwrap();
    let calls = run_driver(&[file.path().to_str().unwrap()]);
    assert_eq!(calls.len(), cases.len());

    let mut retrying = BTreeSet::new();
    for ([call, baseline], [case, _]) in calls.as_chunks().0.iter().zip(cases.as_chunks().0) {
        assert!(call.error.is_some(), "{case}");
        assert_eq!(call.attempts, baseline.attempts, "{case}");
        if call.attempts > Some(1) {
            retrying.insert(call.client.as_str());
        }
    }
    assert_eq!(
        Vec::from_iter(retrying),
        [
            "Apollo",
            "Gitbeaker",
            "OpenAI",
            "SQS",
            "Shopify",
            "Stripe",
            "urql"
        ]
    );
}

#[test]
fn no_client_reports_a_success_while_the_api_is_down() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    upstream.stop();

    let calls = run_driver(&[&format!("http://{}", proxy.address().tcp())]);

    assert_eq!(calls.len(), 15);
    for call in calls {
        assert!(call.error.is_some(), "{call:?}");
    }
    assert_eq!(upstream.executions_total(), 0);
}

/// Directus's SDK takes any response without a `Content-Type` for a success.
#[test]
fn directus_signals_a_verdict_that_declines_a_payment() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.close();
    }));
    let proxy = Proxy::builder(&upstream).start();

    let mut cases = Vec::new();
    for (key, body) in [("k1", ""), ("k2", "declined"), ("k3", r#"{"errors": []}"#)] {
        assert_eq!(proxy.send(&Req::pay(key)).status, 502);
        let id = id_of(&single_record(&proxy, "state=unknown"));
        let verdict = [
            "--executed",
            "--status",
            "402",
            "--reason",
            "r",
            "--body",
            body,
        ];
        let length = if body.is_empty() { 5 } else { verdict.len() };
        expect_success(keys(
            &proxy,
            &[&["resolve", &id], &verdict[..length]].concat(),
        ));

        let replay = proxy.send(&Req::pay(key));
        replay.assert_replayed(402);
        for client in ["Directus for REST", "Directus for GraphQL"] {
            cases.push(case(client, &replay, body));
        }
    }

    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, json!(cases).to_string()).unwrap();
    let calls = run_driver(&[file.path().to_str().unwrap()]);

    assert_eq!(calls.len(), cases.len());
    for (call, case) in calls.iter().zip(cases) {
        assert!(call.error.is_some(), "{case}");
    }
    assert_eq!(upstream.executions_total(), 3);
}
