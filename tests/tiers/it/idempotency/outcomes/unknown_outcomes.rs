//! Retries of a request whose outcome is unknown.

use crate::support::{
    client::Req,
    proxy::Proxy,
    scripts::execute_and_disconnect,
    upstream::{Script, Upstream},
};

#[test]
fn unknown_outcome_is_reexecuted_only_with_retry_policy() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.close();
    }));
    let proxy = Proxy::builder(&upstream)
        .route("name = \"retry\"\npath = \"/retry\"\nunknown = \"retry\"")
        .start();

    proxy
        .send(&Req::pay("hold"))
        .assert_problem(502, "outcome-unknown", "unknown");

    let retry = Req::post("/retry").auth("a").key("retry");
    proxy
        .send(&retry)
        .assert_problem(502, "outcome-unknown", "unknown");

    upstream.set_script(Script::pay());
    proxy
        .send(&Req::pay("hold"))
        .assert_problem(409, "outcome-unknown", "unknown");
    proxy.send(&retry).assert_executed(201);
    proxy.send(&retry).assert_replayed(201);
    assert_eq!(
        (upstream.executions("hold"), upstream.executions("retry")),
        (1, 2)
    );
}

#[test]
fn unknown_outcome_response_has_a_timestamp() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.close();
    }));
    let proxy = Proxy::builder(&upstream).start();

    proxy.send(&Req::pay("k1"));
    let held = proxy.send(&Req::pay("k1"));
    held.assert_problem(409, "outcome-unknown", "unknown");
    let since = held.json()["since"]
        .as_str()
        .expect("the problem has a `since` member")
        .to_owned();
    assert!(
        since.len() >= 20 && since.contains('T') && since.ends_with('Z'),
        "{since} is RFC 3339 in UTC"
    );
    assert!(
        !held.has_header("retry-after"),
        "retrying later does not resolve an unknown outcome"
    );
}

#[test]
fn problems_speak_of_a_key_unless_the_route_reads_none() {
    for (sources, subject, other_subject) in [
        ("'request-hash'", "identical request", "key"),
        ("'header:Idempotency-Key'", "key", "identical"),
        (
            "'header:Idempotency-Key', 'request-hash'",
            "key",
            "identical",
        ),
    ] {
        for (unknown, statuses) in [("hold", [502, 409]), ("retry", [502, 502])] {
            let upstream = Upstream::start(execute_and_disconnect());
            let settings = format!("key.sources = [{sources}]\nunknown = '{unknown}'");
            let proxy = Proxy::builder(&upstream)
                .route(&format!("name = 'pay'\npath = '/pay'\n{settings}"))
                .start();

            for status in statuses {
                let response = proxy.send(&Req::pay("k1"));
                response.assert_problem(status, "outcome-unknown", "unknown");

                let detail = response.json()["detail"].to_string();
                assert!(detail.contains(subject), "{detail}");
                assert!(!detail.contains(other_subject), "{detail}");

                let is_held_hash = subject != "key" && unknown == "hold";
                assert_eq!(detail.contains("only for a time"), is_held_hash, "{detail}");
            }
        }
    }
}
