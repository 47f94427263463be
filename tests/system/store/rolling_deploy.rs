//! Deploying and rolling back a route with its own `scope` affects only that route, and executes nothing twice.

use crate::support::{
    backend::{Backend, on_stores},
    bystander::Bystander,
    client::Req,
    doctor::{check_status, doctor, row},
    fault_relay::FaultRelay,
    proxy::{Proxy, ProxyBuilder},
    redis::RedisServer,
    redis_topology::{RedisCluster, Sentinels},
    upstream::Upstream,
};

const ACCEPT_FLAG: &str = "--accept-config-change";
const PARTNERS: &str = "name = \"partners\"\npath = \"/partners\"\nscope = [\"header:X-Partner\"]";
const CHECK: &str = "store configuration";
const NEW_NAMESPACE: &str = "initialising a new namespace";

fn order(key: &str) -> Req {
    Req::post("/partners").auth("a").header("X-Partner", "p").key(key)
}

#[track_caller]
fn expect_refused(proxy: &Proxy, key: &str) {
    proxy.send(&order(key)).expect(503, "store-unavailable", "not-executed");
    // The conflict persists, but a single readiness check can time out on a slow machine.
    proxy.wait_ready();
}

#[track_caller]
fn execute_after_grace_period(proxy: &Proxy, key: &str) {
    proxy.send_until_not(&order(key), "store-unavailable").expect(201, "", "executed");
}

/// Checks that `doctor` reports the changed route, and returns the flag that it suggests.
fn suggested_flag(builder: &ProxyBuilder) -> String {
    builder.write();
    let (code, rows) = doctor(&builder.file());
    let text = row(&rows, CHECK);
    assert_eq!((code, check_status(&rows, CHECK)), (1, "fail"), "{text}");
    assert!(text.contains("route `partners` (/partners): `scope` changes"), "{text}");
    text[text.find(ACCEPT_FLAG).unwrap()..].split('`').next().unwrap().to_owned()
}

fn deploy_and_roll_back(url: &str) {
    let upstream = Upstream::payments();
    let old =
        Proxy::builder(&upstream).store(url).set("store", "timeout = \"5s\"").route("name = \"pay\"\npath = \"/pay\"");
    let new = old.clone().route(PARTNERS);
    let mut instances = [old.start(), old.start()];
    let bystander = Bystander::start(&instances.each_ref().map(Proxy::address));
    let replace = |instances: &mut [Proxy; 2], index: usize, builder: ProxyBuilder| {
        let _stopping = std::mem::replace(&mut instances[index], builder.start());
        bystander.set_targets(&instances.each_ref().map(Proxy::address));
        bystander.wait_payments(4);
    };
    instances[0].send(&order("before")).expect(201, "", "executed");
    assert_eq!(suggested_flag(&new), ACCEPT_FLAG);

    replace(&mut instances, 0, new.clone());
    expect_refused(&instances[0], "before");
    instances[1].send(&order("before")).expect(201, "", "replayed");

    replace(&mut instances, 0, new.clone().flag(ACCEPT_FLAG));
    expect_refused(&instances[1], "after");
    instances[1].wait_log_text("route `partners` (/partners): `scope` changes");
    instances[1].wait_log_text("expected on an old instance during a deploy");
    assert!(instances[1].send(&order("after")).text().contains("different idempotency settings"));
    // A restarted old instance does not undo the change.
    replace(&mut instances, 1, old.clone().flag(ACCEPT_FLAG));
    instances[1].wait_log_text("was not applied");
    execute_after_grace_period(&instances[0], "after");
    expect_refused(&instances[1], "after");
    replace(&mut instances, 1, new.clone().flag(ACCEPT_FLAG));
    for key in ["before", "after"] {
        instances[1].send(&order(key)).expect(201, "", "replayed");
    }
    // The unchanged route stores this key under the changed route's previous ID.
    execute_after_grace_period(&instances[1], "shared");
    instances[1].send(&Req::post("/pay").auth("a").key("shared")).expect(201, "", "executed");
    instances[1].send(&order("shared")).expect(201, "", "replayed");

    for index in [0, 1] {
        replace(&mut instances, index, old.clone());
        expect_refused(&instances[index], "after");
    }
    let rollback = suggested_flag(&old);
    instances[1].wait_log_text(&rollback);
    replace(&mut instances, 0, old.clone().flag(&rollback));
    execute_after_grace_period(&instances[1], "rolled-back");
    for key in ["before", "after", "rolled-back"] {
        instances[1].send(&order(key)).expect(201, "", "replayed");
        assert_eq!(upstream.executions(key), 1, "{key}");
    }
    bystander.finish(&upstream);
}

#[test]
fn bystander_is_unaffected_on_standalone_redis() {
    deploy_and_roll_back(&RedisServer::start().url());
}

#[test]
fn bystander_is_unaffected_on_sentinel() {
    deploy_and_roll_back(&Sentinels::start(1).url());
}

#[test]
fn bystander_is_unaffected_on_a_cluster() {
    deploy_and_roll_back(&RedisCluster::start(3, 0).url());
}

#[test]
fn claim_that_reaches_redis_after_a_change_executes_only_on_an_unchanged_route() {
    for (request, status, executions) in [(Req::pay("k"), 201, 1), (order("k"), 503, 0)] {
        let (redis, upstream) = (RedisServer::start(), Upstream::payments());
        let relay = FaultRelay::start(redis.address());
        let builder = Proxy::builder(&upstream).set("store", "timeout = \"10s\"").defaults("lease = \"60s\"");
        let old = builder.clone().store(&format!("redis://{}", relay.address())).start();
        relay.hold_at(b"\r\nNX\r\n");
        let mut client = request.begin(old.address());
        relay.wait_held();
        let _new = builder.store(&redis.url()).route(PARTNERS).flag(ACCEPT_FLAG).start();
        relay.restore();
        assert_eq!(client.response().status, status);
        assert_eq!((upstream.executions("k"), redis.record_keys().len()), (executions, executions));
    }
}

on_stores!([embedded, redis], doctor_compares_a_file_with_a_store_in_use => doctor_compares);

fn doctor_compares(backend: &Backend) {
    let upstream = Upstream::payments();
    let builder = backend.proxy(&upstream);
    builder.write();
    assert!(row(&doctor(&builder.file()).1, CHECK).contains("new namespace"));
    let proxy = builder.start();
    proxy.wait_log_text(NEW_NAMESPACE);
    assert!(row(&doctor(&builder.file()).1, CHECK).contains("same record IDs"));
    assert_eq!(suggested_flag(&builder.route(PARTNERS)), ACCEPT_FLAG);
    proxy.send(&order("k")).expect(201, "", "executed");
}

#[test]
fn only_the_first_start_in_a_namespace_logs_its_initialisation() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    for (namespace, count, status) in [("one", 1, "executed"), ("one", 0, "replayed"), ("two", 1, "executed")] {
        let builder = Proxy::builder(&upstream).store(&redis.url());
        let proxy = builder.set("store", &format!("namespace = {namespace:?}")).start();
        assert_eq!(proxy.log_count(NEW_NAMESPACE), count);
        proxy.send(&order("k")).expect(201, "", status);
    }
}

#[test]
fn embedded_store_detects_a_new_namespace() {
    let upstream = Upstream::payments();
    let builder = Backend::Embedded.proxy(&upstream);
    builder.start().send(&order("k")).expect(201, "", "executed");
    let renamed = builder.set("store", "namespace = \"two\"").skip_ready_wait();
    let refused = renamed.start();
    refused.wait_log_text("`store.namespace` changes");
    refused.send(&order("k")).expect(503, "store-unavailable", "not-executed");
    assert!(refused.admin_get("/readyz").text().contains("configuration mismatch"));
    drop(refused);
    let accepted = renamed.flag(ACCEPT_FLAG).start();
    accepted.wait_log_text(NEW_NAMESPACE);
    accepted.send(&order("k")).expect(201, "", "replayed");
}

#[test]
fn store_with_only_a_digest_refuses_everything_until_a_matching_instance_describes_it() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    let builder = Proxy::builder(&upstream).store(&redis.url());
    builder.start().send(&Req::pay("k")).expect(201, "", "executed");
    assert_eq!(redis.command(&["DEL", "oncegate:{agreement}:config"]), ":1\r\n");
    let changed = builder.clone().route(PARTNERS).skip_ready_wait().start();
    changed.wait_log_text("only a hash");
    changed.send(&Req::pay("k")).expect(503, "store-unavailable", "not-executed");
    let _matching = builder.start();
    changed.wait_ready();
    changed.send(&Req::pay("k")).expect(201, "", "replayed");
    expect_refused(&changed, "other");
}
