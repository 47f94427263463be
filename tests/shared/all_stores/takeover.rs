//! With `unknown = "retry"`, a retry takes over a record whose outcome is unknown. If that retry
//! does not execute, the unknown record is restored, because the first attempt may have executed.

use serde_json::{Value, json};

use crate::support::{
    backend::{Backend, each_store},
    client::Req,
    proxy::{ADMIN_TOKEN, Proxy},
    upstream::{Script, Upstream},
};

each_store! {
    rejected_takeover_restores_unknown_record => rejected_by_upstream;
    unsent_takeover_restores_record_and_its_response => never_sent;
    restored_record_is_held_after_policy_change => reload_to_hold;
}

fn execute_without_response() -> Script {
    Script::on_request(|exchange| {
        exchange.execute();
        exchange.close();
    })
}

fn respond_with(status: u16, body: &'static str) -> Script {
    Script::on_request(move |exchange| exchange.respond(status, &[], body.as_bytes()))
}

fn unknown_record(proxy: &Proxy) -> Value {
    let response = Req::get("/records?state=unknown")
        .auth(ADMIN_TOKEN)
        .send(proxy.admin())
        .json();
    let records = response["records"].as_array().unwrap().clone();
    assert_eq!(records.len(), 1, "{records:?}");
    let record_id = records[0]["id"].as_str().unwrap();
    Req::get(&format!("/records/{record_id}"))
        .auth(ADMIN_TOKEN)
        .send(proxy.admin())
        .json()
}

fn rejected_by_upstream(backend: &Backend) {
    let upstream = Upstream::start(execute_without_response());
    let proxy = backend
        .proxy(&upstream)
        .defaults("unknown = \"retry\"")
        .start();
    let request = Req::pay("k1");

    proxy
        .send(&request)
        .assert_problem(502, "outcome-unknown", "unknown");

    let since = unknown_record(&proxy)["since"].clone();
    for _ in 0..2 {
        upstream.set_script(respond_with(429, "not now"));
        proxy.send(&request).assert_released(429);

        let record = unknown_record(&proxy);
        assert_eq!(
            (&record["unknown_reason"], &record["since"]),
            (&json!("response_lost"), &since),
            "{record}"
        );

        upstream.set_script(Script::pay());
        proxy
            .send(&request.clone().body("another"))
            .assert_problem(422, "key-reused", "mismatch");
        assert_eq!(upstream.executions("k1"), 1);
    }

    proxy.send(&request).assert_executed(201);
    proxy.send(&request).assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 2);
}

fn never_sent(backend: &Backend) {
    let upstream = Upstream::start(respond_with(502, "trouble"));
    let proxy = backend
        .proxy(&upstream)
        .defaults("unknown = \"retry\"")
        .start();
    let request = Req::pay("k1");
    proxy.send(&request).assert_marked(502, "unknown");
    upstream.stop();
    proxy
        .send(&request)
        .assert_problem(502, "upstream-unreachable", "not-executed");
    let record = unknown_record(&proxy);
    assert_eq!(
        record["response"],
        json!({ "stored": true, "status": 502, "bytes": 7 }),
        "{record}"
    );
    proxy
        .send(&request.body("another"))
        .assert_problem(422, "key-reused", "mismatch");
}

fn reload_to_hold(backend: &Backend) {
    let upstream = Upstream::start(execute_without_response());
    let proxy = backend
        .proxy(&upstream)
        .defaults("unknown = \"retry\"")
        .start();
    let request = Req::pay("k1");

    proxy
        .send(&request)
        .assert_problem(502, "outcome-unknown", "unknown");

    upstream.set_script(respond_with(409, "busy"));
    proxy.send(&request).assert_released(409);

    let config = proxy
        .config
        .toml()
        .replace("unknown = \"retry\"", "unknown = \"hold\"");
    std::fs::write(proxy.config.file(), config).unwrap();
    proxy.sighup();
    proxy.wait_event("reloaded");

    upstream.set_script(Script::pay());
    proxy
        .send(&request)
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(upstream.executions("k1"), 1);
}
