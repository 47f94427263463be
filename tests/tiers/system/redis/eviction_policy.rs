//! A Redis that evicts keys, or whose `INFO` omits the memory fields so that its eviction policy
//! cannot be determined.

use crate::support::{
    client::Req,
    doctor::{check_status, doctor, row},
    fault_relay::FaultRelay,
    metrics::Scrape,
    proxy::{Proxy, ProxyBuilder},
    redis::{RedisServer, partition_keys},
    redis_topology::{RedisCluster, wait_for},
    upstream::Upstream,
};

const UNDETERMINED: &str = "confirm it with store.assume_noeviction = true";

fn hide_memory_fields(relay: &FaultRelay) {
    relay.rewrite_requests(
        b"*1\r\n$4\r\nINFO\r\n",
        b"INFO server clients persistence stats replication cluster\r\n",
    );
}

fn proxy_behind(relay: &FaultRelay, upstream: &Upstream) -> ProxyBuilder {
    Proxy::builder(upstream)
        .store(&format!("redis://{}", relay.address()))
        .set("store", "timeout = \"5s\"")
}

#[track_caller]
fn expect_rejected(config: &ProxyBuilder, check: &str, message: &str) {
    let (code, log) = config.start_expecting_exit();
    assert!(code == 69 && log.contains(message), "{code}: {log}");
    let (code, rows) = doctor(&config.file());
    assert_eq!((code, check_status(&rows, check)), (1, "fail"), "{rows:?}");
    assert!(row(&rows, check).contains(message), "{rows:?}");
}

#[test]
fn unreported_policy_must_be_confirmed_and_a_reported_one_takes_precedence() {
    let (redis, upstream) = (
        RedisServer::start_with(&["--maxmemory-policy", "volatile-lru"]),
        Upstream::payments(),
    );
    let relay = FaultRelay::start(redis.address());
    let confirmed = proxy_behind(&relay, &upstream).set("store", "assume_noeviction = true");
    expect_rejected(
        &confirmed,
        "store server",
        "maxmemory-policy is volatile-lru",
    );
    hide_memory_fields(&relay);
    expect_rejected(
        &proxy_behind(&relay, &upstream),
        "store server",
        UNDETERMINED,
    );

    let allowed = proxy_behind(&relay, &upstream).set("store", "allow_eviction = true");
    allowed.start().send(&Req::pay("k1")).assert_executed(201);
    assert_eq!(
        check_status(&doctor(&allowed.file()).1, "store eviction"),
        "warn"
    );
    let proxy = confirmed.start();
    proxy.send(&Req::pay("k2")).assert_executed(201);
    assert!(
        row(&doctor(&confirmed.file()).1, "store eviction").contains("assumed to be noeviction")
    );

    // Unlike `allow_eviction`, the confirmation leaves the detection of evictions on.
    redis.command(&["CONFIG", "SET", "maxmemory", "1"]);
    wait_for("the records to be evicted", || {
        redis.record_keys().is_empty().then_some(())
    });
    redis.command(&["CONFIG", "SET", "maxmemory", "0"]);
    proxy.wait_log_text("data loss detected");
    assert_eq!(
        proxy.send(&Req::pay("k2")).problem_type(),
        "store-unavailable"
    );
    assert_eq!(upstream.executions("k2"), 1);
}

/// No request is sent until the instance is unready, so only its own polls can find that Redis is
/// full.
fn expect_full_until_memory_is_freed(
    redis: &RedisServer,
    config: &ProxyBuilder,
    upstream: &Upstream,
) {
    let proxy = config.start();
    redis.command(&["CONFIG", "SET", "maxmemory", "1"]);
    proxy.wait_log_text("out of memory: raise maxmemory");
    proxy.wait_not_ready();

    let polls = || {
        Scrape::fetch(&proxy)
            .get("oncegate_store_operation_seconds_count{op=\"health\",backend=\"redis\"}")
    };
    for _ in 0..3 {
        let before = polls();
        proxy.wait_until("the store is polled", || polls() > before);
        assert!(proxy.admin_get("/readyz").text().contains("store: full"));
        proxy
            .send(&Req::pay("k"))
            .assert_problem(503, "store-unavailable", "not-executed");
    }
    redis.command(&["CONFIG", "SET", "maxmemory", "64mb"]);
    proxy.wait_ready();
    proxy.send(&Req::pay("k")).assert_executed(201);
    assert_eq!(upstream.executions("k"), 1);
    assert_eq!(redis.command(&["KEYS", "*:test"]), "*0\r\n");
}

#[test]
fn full_redis_that_hides_its_usage_is_reported() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    let relay = FaultRelay::start(redis.address());
    hide_memory_fields(&relay);
    let config = proxy_behind(&relay, &upstream).set("store", "assume_noeviction = true");
    expect_full_until_memory_is_freed(&redis, &config, &upstream);
}

#[test]
fn full_cache_with_nothing_to_evict_is_reported() {
    let (redis, upstream) = (
        RedisServer::start_with(&["--maxmemory-policy", "volatile-lru"]),
        Upstream::payments(),
    );
    let config = Proxy::builder(&upstream)
        .store(&redis.url())
        .set("store", "allow_eviction = true");
    expect_full_until_memory_is_freed(&redis, &config, &upstream);
}

#[test]
fn policy_that_can_evict_the_metadata_is_named_before_and_after_the_loss() {
    let (redis, upstream) = (
        RedisServer::start_with(&["--maxmemory-policy", "allkeys-random"]),
        Upstream::payments(),
    );
    let proxy = Proxy::builder(&upstream)
        .store(&redis.url())
        .set("store", "allow_eviction = true")
        .start();
    proxy.wait_log_text("use a volatile-* policy");

    let (_, rows) = doctor(&proxy.config.file());
    assert!(
        rows.iter()
            .any(|row| row.to_string().contains("use a volatile-* policy")),
        "{rows:?}"
    );

    redis.command(&["DEL", &partition_keys("oncegate", "epoch")[7]]);
    proxy.wait_log_text("an allkeys-* policy evicted");
}

#[test]
fn policy_is_checked_again_on_reconnect() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    let relay = FaultRelay::start(redis.address());
    let proxy = proxy_behind(&relay, &upstream).start();
    hide_memory_fields(&relay);
    redis.command(&["CLIENT", "KILL", "TYPE", "normal"]);
    proxy.wait_log_text(UNDETERMINED);
    assert_eq!(
        proxy.send(&Req::pay("k1")).problem_type(),
        "store-unavailable"
    );
    assert_eq!(upstream.executions_total(), 0);
}

#[test]
fn policy_is_checked_on_each_cluster_node() {
    let (cluster, upstream) = (RedisCluster::start(2, 0), Upstream::payments());
    let relay = FaultRelay::start(cluster.nodes[1].address());

    hide_memory_fields(&relay);
    let port = relay.address().port().to_string();
    assert_eq!(
        cluster.nodes[1].command(&["CONFIG", "SET", "cluster-announce-port", &port]),
        "+OK\r\n"
    );

    let knows_port = |node: &RedisServer| {
        node.command(&["CLUSTER", "SLOTS"])
            .contains(&format!(":{port}\r\n"))
    };
    wait_for("the nodes to announce the relay", || {
        cluster.nodes.iter().all(knows_port).then_some(())
    });

    let config = Proxy::builder(&upstream)
        .store(&cluster.url())
        .set("store", "timeout = \"5s\"");
    expect_rejected(
        &config,
        &format!("store {} server", relay.address()),
        UNDETERMINED,
    );
}
