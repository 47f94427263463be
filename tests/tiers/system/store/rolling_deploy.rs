//! No deploy disturbs a client of an unchanged route: a refused one, a canary, a rollback or a key
//! rotation.

use crate::support::{
    backend::{Backend, each_store, on_stores},
    bystander::Bystander,
    client::Req,
    doctor::{check_status, doctor, row},
    encryption::{KEY, OTHER, with_keys},
    proxy::{ADMIN_TOKEN, Proxy, ProxyBuilder},
    redis::RedisServer,
    redis_topology::{RedisCluster, Sentinels},
    upstream::{Script, Upstream},
};

const ACCEPT_FLAG: &str = "--accept-config-change";
const PARTNERS: &str = "name = \"partners\"\npath = \"/partners\"\nscope = [\"header:X-Partner\"]";
const ROLLBACK: &str = "returning to the previous settings";
const CHECK: &str = "store configuration";
const NEW_STORE: &str = "the store is new";

fn order(key: &str) -> Req {
    Req::post("/partners")
        .auth("a")
        .header("X-Partner", "p")
        .key(key)
}

/// Asserts that `doctor` reports the changed route with this verdict.
#[track_caller]
fn expect_diagnosis(builder: &ProxyBuilder, verdict: &str) {
    builder.write();
    let (code, rows) = doctor(&builder.file());
    let text = row(&rows, CHECK);
    assert_eq!(check_status(&rows, CHECK), verdict, "{text}");
    assert!(
        text.contains("route `partners`: `scope` changes") && text.contains("can execute again"),
        "{text}"
    );
    assert!(
        verdict != "fail" || code == 1 && text.contains(ACCEPT_FLAG),
        "{code} {text}"
    );
}

fn proxy_on(url: &str, upstream: &Upstream) -> ProxyBuilder {
    Proxy::builder(upstream)
        .store(url)
        .set("store", "timeout = \"5s\"")
        .route("name = \"pay\"\npath = \"/pay\"")
}

/// Replaces one instance while the bystander keeps paying.
fn replace(
    instances: &mut [Proxy; 2],
    index: usize,
    builder: &ProxyBuilder,
    bystander: &Bystander,
) {
    let _stopping = std::mem::replace(&mut instances[index], builder.start());
    bystander.set_targets(&instances.each_ref().map(Proxy::address));
    bystander.wait_payments(4);
}

fn deploy_and_roll_back(url: &str) {
    let upstream = Upstream::payments();
    let old = proxy_on(url, &upstream);
    let new = old.clone().route(PARTNERS);
    let mut instances = [old.start(), old.start()];
    let bystander = Bystander::start(&instances.each_ref().map(Proxy::address));
    instances[0].send(&order("before")).assert_executed(201);

    expect_diagnosis(&new, "fail");
    let (code, log) = new.start_expecting_exit();
    assert!(
        code == 78 && log.contains("route `partners`: `scope` changes"),
        "{log}"
    );

    // A canary leaves the old instance alone, even on the changed route.
    replace(
        &mut instances,
        0,
        &new.clone().flag(ACCEPT_FLAG),
        &bystander,
    );
    instances[0].send(&order("canary")).assert_executed(201);
    instances[1].send(&order("before")).assert_replayed(201);
    instances[1].send(&order("during")).assert_executed(201);
    assert_eq!(
        (
            instances[1].admin_get("/readyz").status,
            instances[1].log_count("record IDs")
        ),
        (200, 0)
    );

    // An old instance restarts during the canary, and then the deploy completes without the flag.
    replace(&mut instances, 1, &old, &bystander);
    instances[1].wait_log_text(ROLLBACK);
    replace(&mut instances, 1, &new, &bystander);
    instances[1].send(&order("canary")).assert_replayed(201);

    expect_diagnosis(&old, "warn");
    for index in [0, 1] {
        replace(&mut instances, index, &old, &bystander);
    }
    instances[0].wait_log("a warning", |event| {
        event["level"] == "WARN" && event.to_string().contains(ROLLBACK)
    });
    for key in ["before", "during"] {
        instances[1].send(&order(key)).assert_replayed(201);
    }
    assert_eq!(
        ["before", "during", "canary"].map(|key| upstream.executions(key)),
        [1, 1, 1]
    );
    bystander.finish(&upstream);
}

each_store!(bystander_is_unaffected_by_a_rotation_of_the_encryption_key => rotate_encryption_key;);

fn rotate_encryption_key(backend: &Backend) {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        if exchange.request.target == "/lost" {
            exchange.execute();
            exchange.close();
        } else {
            exchange.pay();
        }
    }));
    let builder = proxy_on(&backend.url(), &upstream).defaults("reference = [\"key\"]");
    let step = |keys: &[&str]| with_keys(builder.clone(), &format!("{keys:?}"));
    let mut instances = [step(&[KEY]).start(), step(&[KEY]).start()];
    let bystander = Bystander::start(&instances.each_ref().map(Proxy::address));
    let lost = Req::post("/lost").auth("a").key("order-1001");
    instances[0]
        .send(&lost)
        .assert_problem(502, "outcome-unknown", "unknown");
    instances[0].send(&order("old")).assert_executed(201);
    for keys in [[KEY, OTHER], [OTHER, KEY]] {
        for index in [0, 1] {
            replace(&mut instances, index, &step(&keys), &bystander);
            instances[index].send(&order("old")).assert_replayed(201);
            instances[index]
                .send(&lost)
                .assert_problem(409, "outcome-unknown", "unknown");
            let listed = Req::get("/records?state=unknown")
                .auth(ADMIN_TOKEN)
                .send(instances[index].admin());
            assert!(listed.text().contains("order-1001"), "{listed:?}");
        }
    }
    for index in [0, 1] {
        replace(&mut instances, index, &step(&[OTHER]), &bystander);
    }
    // The old key was removed before these records expired. They are still found, so nothing
    // executes again.
    for request in [order("old"), lost] {
        instances[0]
            .send(&request)
            .assert_problem(409, "outcome-unknown", "unknown");
    }
    assert_eq!(
        (
            upstream.executions("old"),
            upstream.executions("order-1001")
        ),
        (1, 1)
    );
    bystander.finish(&upstream);
}

#[test]
fn bystander_is_unaffected_on_postgres() {
    deploy_and_roll_back(&Backend::postgres().url());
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

on_stores!(
    [embedded, postgres, redis],
    doctor_compares_a_file_with_a_store_in_use => doctor_compares
);

fn doctor_compares(backend: &Backend) {
    let upstream = Upstream::payments();
    let builder = backend.proxy(&upstream);
    builder.write();
    let finding = row(&doctor(&builder.file()).1, CHECK);
    assert!(
        ["warn", NEW_STORE, "oncegate migrate"]
            .iter()
            .all(|part| finding.contains(part)),
        "{finding}"
    );
    let proxy = builder.start();
    proxy.wait_log("a warning", |event| {
        event["level"] == "WARN" && event.to_string().contains(NEW_STORE)
    });
    assert!(row(&doctor(&builder.file()).1, CHECK).contains("same record IDs"));
    expect_diagnosis(&builder.route(PARTNERS), "fail");
    proxy.send(&order("k")).assert_executed(201);
}

#[test]
fn only_the_first_start_in_a_namespace_logs_its_initialisation() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());

    for (namespace, count, status) in [
        ("one", 1, "executed"),
        ("one", 0, "replayed"),
        ("two", 1, "executed"),
    ] {
        let builder = Proxy::builder(&upstream).store(&redis.url());
        let proxy = builder
            .set("store", &format!("namespace = {namespace:?}"))
            .start();
        assert_eq!(proxy.log_count(NEW_STORE), count);
        proxy.send(&order("k")).assert_marked(201, status);
    }
}
