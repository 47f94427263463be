//! Records are isolated per caller and bound to the credential that created them.

use crate::support::{
    backend::{Backend, each_store},
    client::Req,
    jwt::jwt,
    upstream::{Script, Upstream},
};

each_store! {
    same_key_from_two_callers_executes_twice => two_callers;
    changed_token_is_rejected_in_every_state => caller_changed;
}

fn two_callers(backend: &Backend) {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        let caller = exchange.request.header("authorization").unwrap().to_owned();
        exchange.respond(201, &[], caller.as_bytes());
    }));
    let proxy = backend.proxy(&upstream).start();
    for _ in 0..2 {
        for caller in ["a", "b", "A"] {
            let response = proxy.send(&Req::pay("k1").auth(caller));
            assert_eq!(
                (response.status, response.text()),
                (201, format!("Bearer {caller}"))
            );
        }
    }
    // A 422 here would reveal that another caller uses the key.
    proxy
        .send(&Req::pay("k1").auth("c").body("{}"))
        .assert_executed(201);
    assert_eq!(upstream.executions("k1"), 4);
}

fn caller_changed(backend: &Backend) {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = backend.proxy(&upstream).start();
    let old = jwt(r#"{"iss":"https://idp","sub":"alice","exp":1}"#, "c2ln");
    let new = jwt(r#"{"iss":"https://idp","sub":"alice","exp":2}"#, "c2ln");
    let mut first = Req::pay("k1").auth(&old).begin(proxy.address());
    upstream.wait_requests(1);
    let rejected = proxy.send(&Req::pay("k1").auth(&new));
    rejected.assert_problem(409, "caller-changed", "mismatch");
    latch.open();
    first.response().assert_executed(201);
    proxy
        .send(&Req::pay("k1").auth(&new))
        .assert_problem(409, "caller-changed", "mismatch");
    // Credentials are checked before the fingerprint, so the response reveals nothing about the
    // original request.
    proxy
        .send(&Req::pay("k1").auth(&new).body("{}"))
        .assert_problem(409, "caller-changed", "mismatch");
    proxy.send(&Req::pay("k1").auth(&old)).assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 1);
    // The same applies when the outcome is unknown.
    upstream.set_script(Script::on_request(|exchange| {
        exchange.execute();
        exchange.close();
    }));
    proxy
        .send(&Req::pay("k2").auth(&old))
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy
        .send(&Req::pay("k2").auth(&new))
        .assert_problem(409, "caller-changed", "mismatch");
    // The new token can use new keys.
    upstream.set_script(Script::pay());
    proxy.send(&Req::pay("k3").auth(&new)).assert_executed(201);
}
