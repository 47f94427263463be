//! The check of the settings that determine record IDs, while Redis is down or after it has lost
//! its data.

use crate::support::{
    client::Req, http1::DEADLINE, proxy::Proxy, redis::RedisServer, upstream::Upstream,
};

const ACCEPT_FLAG: &str = "--accept-config-change";
const OTHER_SCOPE: &str = "scope = [\"header:X-API-Key\"]";

fn tenant_request(key: &str) -> Req {
    Req::pay(key).header("X-API-Key", "tenant")
}

fn stored_settings(redis: &RedisServer) -> String {
    redis.command(&["GET", "oncegate:settings"])
}

#[test]
fn instance_that_started_without_the_store_is_checked_before_its_first_claim() {
    let (mut redis, upstream) = (RedisServer::start(), Upstream::payments());
    let url = redis.url();
    let builder = || Proxy::builder(&upstream).store(&url);

    builder()
        .start()
        .send(&tenant_request("k1"))
        .assert_executed(201);

    redis.kill();
    let same = builder().skip_ready_wait().start();
    let mut changed = builder()
        .defaults(OTHER_SCOPE)
        .set("server", "shutdown_delay = \"3s\"")
        .skip_ready_wait()
        .start();
    changed
        .send(&tenant_request("k1"))
        .assert_problem(503, "store-unavailable", "not-executed");

    redis.restart();
    changed.wait_event("draining");
    changed
        .send(&tenant_request("k1"))
        .assert_problem(503, "store-unavailable", "not-executed");
    assert_eq!(changed.wait_exit(DEADLINE), 78);
    assert!(changed.log_count("[defaults]: `scope`") > 0 && changed.log_count(ACCEPT_FLAG) > 0);

    same.send_until_settled(&tenant_request("k1"))
        .assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn shadow_only_instance_does_not_start_to_enforce_while_the_store_is_down() {
    let (mut redis, upstream) = (RedisServer::start(), Upstream::payments());
    let builder = Proxy::builder(&upstream).store(&redis.url());
    let proxy = builder.clone().defaults("mode = \"shadow\"").start();

    assert_eq!(stored_settings(&redis), "$-1\r\n");
    redis.kill();
    assert!(
        proxy
            .reload(&builder)
            .unwrap_err()
            .contains("cannot compare")
    );

    redis.restart();
    proxy.wait_until("the reload succeeds", || proxy.reload(&builder).is_ok());
    assert!(stored_settings(&redis).contains("header:authorization"));

    // The way back needs no store.
    redis.kill();
    proxy
        .reload(&builder.defaults("mode = \"shadow\""))
        .unwrap();
}

#[test]
fn running_instance_restores_the_settings_after_a_flush() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    let builder = || Proxy::builder(&upstream).store(&redis.url());
    let running = builder().start();
    let original = stored_settings(&redis);
    assert_eq!(redis.command(&["PTTL", "oncegate:settings"]), ":-1\r\n");
    redis.command(&["FLUSHALL"]);
    running.wait_until("the settings are restored", || {
        stored_settings(&redis) == original
    });
    assert_eq!(builder().defaults(OTHER_SCOPE).start_expecting_exit().0, 78);
}

#[test]
fn restored_settings_do_not_replace_later_ones() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    let builder = || {
        Proxy::builder(&upstream)
            .store(&redis.url())
            .set("store", "quarantine = \"1s\"")
    };
    let stale = builder().defaults(OTHER_SCOPE).flag(ACCEPT_FLAG).start();
    stale.sigstop();

    // Discard any poll that Redis has not read yet.
    redis.command(&["CLIENT", "KILL", "TYPE", "normal"]);
    redis.command(&["FLUSHALL"]);
    let _current = builder().start();

    let later = stored_settings(&redis);
    stale.sigcont();
    stale.wait_log_text("data loss detected");
    stale.wait_ready();
    assert_eq!(stored_settings(&redis), later);
}

#[test]
fn unreadable_settings_are_replaced_only_with_the_flag() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    let builder = Proxy::builder(&upstream).store(&redis.url());
    redis.command(&["SET", "oncegate:settings", "{"]);
    let (code, log) = builder.start_expecting_exit();

    assert!(
        code == 78 && log.contains("the settings in the store are damaged"),
        "{log}"
    );
    assert_eq!(stored_settings(&redis), "$1\r\n{\r\n");

    drop(builder.clone().flag(ACCEPT_FLAG).start());
    builder
        .start()
        .send(&tenant_request("k"))
        .assert_executed(201);
}

#[test]
fn only_one_of_two_configurations_initialises_a_store() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    let mut proxies = [OTHER_SCOPE, "scope = []"].map(|scope| {
        let builder = Proxy::builder(&upstream)
            .store(&redis.url())
            .defaults(scope);
        builder.write();
        Proxy::spawn(builder)
    });

    let results = proxies.each_ref().map(|proxy| {
        proxy.wait_log("a result", |event| {
            ["ready", "fatal error, exiting"]
                .iter()
                .any(|text| event["message"] == *text)
        })
    });
    let refused: Vec<_> = (0..2)
        .filter(|index| results[*index]["message"] != "ready")
        .collect();
    assert_eq!(refused.len(), 1, "{results:?}");
    assert_eq!(proxies[refused[0]].wait_exit(DEADLINE), 78);
}

#[test]
fn reload_accepts_a_change_only_if_the_store_records_it() {
    let (mut redis, upstream) = (RedisServer::start(), Upstream::payments());
    let builder = || Proxy::builder(&upstream).store(&redis.url());
    let instances = [builder().start(), builder().start()];
    let changed = builder().defaults(OTHER_SCOPE);
    let request = tenant_request("k1");
    instances[0].send(&request).assert_executed(201);

    redis.kill();
    let refused = instances[0].reload_command(&changed.toml(), &[ACCEPT_FLAG]);
    assert!(
        refused.code == 78 && refused.stderr.contains("cannot record"),
        "{refused:?}"
    );
    redis.restart();

    for proxy in &instances {
        proxy.send_until_settled(&request).assert_replayed(201);
        let output = proxy.reload_command(&changed.toml(), &[ACCEPT_FLAG]);
        assert!(
            output.code == 0 && output.stderr.contains("[defaults]: `scope`"),
            "{output:?}"
        );
    }
    assert_eq!(changed.start().log_count("record IDs"), 0);
    assert_eq!(upstream.executions("k1"), 1);
}
