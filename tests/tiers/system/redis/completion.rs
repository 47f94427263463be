//! Storing an outcome after Redis lost the record, became unreachable, or gave the claim to another
//! instance.

use crate::support::{
    backend::Backend,
    client::Req,
    fault_relay::FaultRelay,
    proxy::Proxy,
    redis::RedisServer,
    settings::short_lease,
    sync::Latch,
    upstream::{Script, Upstream},
};

fn redis_of(backend: &Backend) -> &RedisServer {
    match backend {
        Backend::Redis(server) => server,
        Backend::Memory | Backend::Embedded | Backend::Postgres(_) => {
            panic!("this test requires Redis")
        }
    }
}

#[test]
fn record_lost_during_execution_is_recreated() {
    let backend = Backend::redis();
    let redis = redis_of(&backend);
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        exchange.execute();
        script_latch.wait();
        exchange.respond(201, &[], b"paid");
    }));
    let proxy = backend.proxy(&upstream).start();
    let request = Req::pay("vanished");
    let mut client = request.begin(proxy.address());
    upstream.wait_executions(1);
    redis.command(&["FLUSHALL"]);
    latch.open();
    client.response().assert_executed(201);
    let retry = proxy.send(&request);
    retry.assert_replayed(201);
    assert_eq!(retry.text(), "paid");
    assert_eq!(upstream.executions("vanished"), 1);

    // A lease renewal also recreates the record. Use a new server, because the first is quarantined
    // after its data loss.
    let backend = Backend::redis();
    let redis = redis_of(&backend);
    let latch = Latch::new();
    let script_latch = latch.clone();
    upstream.set_script(Script::on_request(move |exchange| {
        exchange.execute();
        script_latch.wait();
        exchange.respond(201, &[], b"paid");
    }));
    let proxy = short_lease(backend.proxy(&upstream)).start();
    let request = Req::pay("renewed");
    let mut client = request.begin(proxy.address());
    upstream.wait_executions(2);
    redis.command(&["FLUSHALL"]);
    proxy.wait_until("the claim is recreated", || !redis.record_keys().is_empty());
    proxy
        .send(&request)
        .assert_problem(409, "in-progress", "in-progress");
    latch.open();
    client.response().assert_executed(201);
    assert_eq!(upstream.executions("renewed"), 1);
}

#[test]
fn failed_completion_write_is_reported_as_unrecorded() {
    let backend = Backend::redis();
    let redis = redis_of(&backend);
    let latch = Latch::new();
    let script_latch = latch.clone();
    let script = move || {
        let script_latch = script_latch.clone();
        Script::on_request(move |exchange| {
            exchange.execute();
            script_latch.wait();
            exchange.respond(201, &[], b"paid");
        })
    };
    // The store becomes unreachable during the execution.
    let upstream = Upstream::start(script());
    let relay = FaultRelay::start(redis.address());
    let proxy = Proxy::builder(&upstream)
        .store(&format!("redis://{}/0", relay.address()))
        .start();
    let request = Req::pay("away");
    let mut client = request.begin(proxy.address());
    upstream.wait_executions(1);
    relay.cut();
    latch.release_one();
    let first = client.response();
    first.assert_marked(201, "unrecorded");
    assert_eq!(first.text(), "paid");
    proxy
        .send(&request)
        .assert_problem(503, "store-unavailable", "not-executed");
    relay.restore();
    let retry = proxy.send_until_settled(&request);
    retry.assert_replayed(201);
    assert_eq!(retry.text(), "paid");
    assert_eq!(upstream.executions("away"), 1);

    // After a takeover, the original owner must not overwrite the new owner's response.
    let slow = short_lease(backend.proxy(&upstream).defaults("unknown = \"retry\"")).start();
    let other = short_lease(backend.proxy(&upstream).defaults("unknown = \"retry\"")).start();
    let request = Req::pay("taken");
    let mut client = request.begin(slow.address());
    upstream.wait_executions(2);
    slow.sigstop();
    upstream.set_script(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(201, &[], b"the new owner's");
    }));
    other
        .send_until_not(&request, "in-progress")
        .assert_executed(201);
    slow.sigcont();
    latch.release_one();
    let first = client.response();
    first.assert_marked(201, "unrecorded");
    assert_eq!(first.text(), "paid");
    for proxy in [&slow, &other] {
        let retry = proxy.send(&request);
        retry.assert_replayed(201);
        assert_eq!(retry.text(), "the new owner's");
    }
    assert_eq!(
        upstream.executions("taken"),
        2,
        "the `retry` policy should execute again"
    );
}
