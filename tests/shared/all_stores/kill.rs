//! Killing the proxy with SIGKILL never causes a second execution or loses a stored response.

use crate::support::{
    backend::{Backend, each_durable_store},
    client::{Req, parallel},
    sync::Latch,
    upstream::{Script, Upstream},
};

each_durable_store! {
    kill_during_execution_leaves_outcome_unknown => during_execution;
    kill_during_upload_leaves_key_free => during_upload;
    repeated_kills_never_execute_twice => many_kills;
}

fn during_execution(backend: &Backend) {
    let latch = Latch::new();
    let held = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        exchange.execute();
        held.wait();
        exchange.respond(201, &[], b"never delivered");
    }));
    let mut proxy = backend.proxy_to_kill(&upstream).start();
    let request = Req::pay("k1");
    let mut client = request.begin(proxy.address());
    upstream.wait_executions(1);
    proxy.kill_9();
    assert!(client.try_response_to("POST").is_none());
    proxy.restart();
    let retry = proxy.send(&request);
    // On Redis the lease may still be valid. The embedded store marks all claims as unknown at
    // startup.
    if retry.problem_type() != "outcome-unknown" {
        retry.assert_problem(409, "in-progress", "in-progress");
    }
    proxy
        .send_until_not(&request, "in-progress")
        .assert_problem(409, "outcome-unknown", "unknown");
    latch.open();
    proxy
        .send(&request)
        .assert_problem(409, "outcome-unknown", "unknown");
    // Other keys are unaffected.
    upstream.set_script(Script::pay());
    proxy.send(&Req::pay("k2")).assert_executed(201);
    proxy.kill_9();
    proxy.restart();
    proxy
        .send(&request)
        .assert_problem(409, "outcome-unknown", "unknown");
    proxy.send(&Req::pay("k2")).assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 1);
}

fn during_upload(backend: &Backend) {
    let upstream = Upstream::payments();
    let mut proxy = backend.proxy_to_kill(&upstream).start();
    let request = Req::pay("k1").body(vec![b'x'; 100_000]);
    let mut client = proxy.connect();
    client.send(&request.bytes()[..50_000]);
    // A full round trip gives the proxy time to read the partial upload.
    proxy.send(&Req::pay("other")).assert_executed(201);
    proxy.kill_9();
    proxy.restart();
    proxy.send(&request).assert_executed(201);
    assert_eq!(upstream.executions("k1"), 1);
}

/// Kills the proxy repeatedly at arbitrary points under concurrent load, then retries every key.
fn many_kills(backend: &Backend) {
    const KEYS: usize = 6;
    let upstream = Upstream::payments();
    let mut proxy = backend.proxy_to_kill(&upstream).start();
    for round in 0..4 {
        let address = proxy.address().clone();
        let executed = upstream.executions_total();
        let sending = crate::support::client::in_background(move || {
            parallel(KEYS, |index| {
                let Ok(socket) = address.connect() else {
                    return;
                };
                drop(socket);
                let mut client = Req::pay(&format!("r{round}-k{index}")).begin(&address);
                let _ = client.try_response_to("POST");
            })
        });
        // Kill after the round's first execution, while the other requests are at arbitrary stages.
        upstream.wait_executions(executed + 1);
        proxy.kill_9();
        let _ = sending.join();
        proxy.restart();
    }
    for round in 0..4 {
        for index in 0..KEYS {
            let key = format!("r{round}-k{index}");
            let response = proxy.send_until_not(&Req::pay(&key), "in-progress");
            match response.status {
                201 => assert_eq!(response.text(), "{\"paid\":1}", "{key}"),
                409 => drop(response.assert_problem(409, "outcome-unknown", "unknown")),
                other => panic!("{key}: {other}"),
            }
            assert!(
                upstream.executions(&key) <= 1,
                "{key} was executed {} times",
                upstream.executions(&key)
            );
        }
    }
}
