//! Tests `redis+sentinel://`: primary discovery and failover.

use super::{program::Program, tls::start_tls_sentinel, *};
use crate::support::{
    example_api::KillOnDrop, page::Page, port::ReservedPort, redis_topology::Sentinels,
    upstream::refused_port,
};

fn proxy_with_wait(redis: &Sentinels, upstream: &Upstream) -> ProxyBuilder {
    proxy_on(&redis.url(), upstream).set("store", "wait_replicas = 1")
}

#[test]
fn forced_failovers_under_load_cause_no_loss_or_duplicates() {
    let redis = Sentinels::start(1);
    let upstream = Upstream::payments();
    let proxy = proxy_with_wait(&redis, &upstream).start();

    let load = under_load(&proxy, &upstream, || {
        for _ in 0..2 {
            redis.failover();
            let switched = Instant::now();
            proxy.wait_ready();
            let ready_after = switched.elapsed();
            eprintln!("ready {ready_after:?} after all Sentinels switched");
            assert!(ready_after < Duration::from_secs(15), "{ready_after:?}");
            redis.wait_healthy();
        }
    });
    expect_replays(&proxy, &upstream, &load);
}

#[test]
fn printed_example_loses_nothing_in_a_planned_failover() {
    let example = Page::read("docs/reference/redis.md").section("Sentinel");
    let file = example.configurations().remove(0);
    let setting = file.lines().find(|line| line.starts_with("wait_replicas"));

    let redis = Sentinels::start(2);
    let upstream = Upstream::payments();
    let proxy = proxy_on(&redis.url(), &upstream)
        .set("store", setting.unwrap())
        .start();

    let load = under_load(&proxy, &upstream, || {
        redis.failover();
        redis.wait_healthy();
        proxy.wait_ready();
    });
    expect_replays(&proxy, &upstream, &load);
}

#[test]
fn killed_primary_fails_over_without_duplicates() {
    let mut redis = Sentinels::start(2);
    let upstream = Upstream::payments();
    let proxy = proxy_with_wait(&redis, &upstream).start();

    let load = under_load(&proxy, &upstream, || {
        let before = redis.primary();
        redis.servers[before].kill();
        redis.wait_switched_from(before);
        let switched = Instant::now();
        proxy.wait_ready();
        let ready_after = switched.elapsed();
        eprintln!("ready {ready_after:?} after all Sentinels switched");
        assert!(ready_after < Duration::from_secs(15), "{ready_after:?}");
    });
    expect_replays(&proxy, &upstream, &load);
}

#[test]
fn proxy_leaves_old_primary_that_was_not_demoted() {
    // Simulate a partition in which the old primary keeps its role and stays reachable from the
    // proxy.
    let redis = Sentinels::start_with_primary_args(
        1,
        &[
            "--rename-command",
            "SLAVEOF",
            "",
            "--rename-command",
            "REPLICAOF",
            "",
        ],
        &[],
    );
    let upstream = Upstream::payments();
    let proxy = proxy_on(&redis.url(), &upstream).start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    let old = redis.primary();
    redis.failover();
    let new = redis.primary();
    proxy.wait_log_text("report a new primary");
    let old = &redis.servers[old];
    assert!(
        old.command(&["INFO", "replication"])
            .contains("role:master")
    );

    // After the flush, only the new primary has the record. New keys may get 503: without
    // `wait_replicas`, the failover can lose recent writes and start a quarantine.
    old.command(&["FLUSHALL"]);
    proxy
        .send_until_settled(&Req::pay("k1"))
        .assert_replayed(201);

    for key in ["k2", "k3", "k4"] {
        let response = proxy.send(&Req::pay(key));
        assert_eq!(
            upstream.executions(key),
            usize::from(response.status == 201),
            "{response:?}"
        );
    }
    assert_eq!(old.record_keys(), [""; 0]);
    assert_eq!(
        redis.servers[new].record_keys().len(),
        upstream.executions_total()
    );
}

#[test]
fn demoted_primary_is_not_bypassed() {
    // Without a replica, the Sentinels keep naming the demoted server.
    let redis = Sentinels::start(0);
    let upstream = Upstream::payments();
    let proxy = proxy_on(&redis.url(), &upstream)
        .defaults("store_down = \"bypass\"")
        .start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    redis.servers[0].command(&["REPLICAOF", "127.0.0.1", "1"]);
    redis.servers[0].command(&["CLIENT", "KILL", "TYPE", "normal"]);
    proxy.wait_log_text("not the primary");
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(503, "store-unavailable", "not-executed");
    assert_eq!(upstream.executions("k1"), 1);
}

/// A HAProxy without health checks, in front of a Sentinel that is down. It accepts a connection,
/// tries the Sentinel for three seconds, and then closes the connection. With TLS, a poll connects
/// three times, and so takes nine times `store.timeout`.
struct DeadSentinel {
    _haproxy: KillOnDrop,
    port: ReservedPort,
}

impl DeadSentinel {
    fn start() -> Self {
        let (dir, port) = (tempfile::tempdir().unwrap(), ReservedPort::new());
        let config = format!(
            "global\nmaxconn 100\n\
             listen sentinel\ntimeout connect 5s\nbind {}\nserver dead 127.0.0.1:{}\n",
            port.address,
            refused_port()
        );

        Self {
            _haproxy: Program::HaProxy.start(dir.path(), &config, port.address),
            port,
        }
    }
}

fn start_with_bypass(sentinels: &str, authority: &TestCa, upstream: &Upstream) -> Proxy {
    let url = format!("rediss+sentinel://{sentinels}/mymaster");
    trusting(long_lease_proxy_on(&url, upstream), authority)
        .defaults("store_down = 'bypass'")
        .skip_ready_wait()
        .start()
}

#[test]
fn primary_is_not_bypassed_because_of_one_slow_sentinel() {
    let (authority, upstream) = (TestCa::new(), Upstream::payments());
    let (_servers, healthy) = start_tls_sentinel(&authority);
    let dead = DeadSentinel::start();

    let sentinels = format!("{healthy},{}", dead.port.address);
    let proxy = start_with_bypass(&sentinels, &authority, &upstream);

    proxy
        .send_until_not(&Req::pay("k1"), "store-unavailable")
        .assert_executed(201);
    proxy.send(&Req::pay("k1")).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);
    assert_eq!(proxy.log_count("cannot be reached"), 0);
}

#[test]
fn store_is_bypassed_if_every_sentinel_is_down() {
    let (authority, upstream) = (TestCa::new(), Upstream::payments());
    let dead = DeadSentinel::start();

    let sentinels = format!("127.0.0.1:{},{}", refused_port(), dead.port.address);
    let proxy = start_with_bypass(&sentinels, &authority, &upstream);

    proxy
        .send_until_not(&Req::pay("k1"), "store-unavailable")
        .assert_marked(201, "unprotected");
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn proxy_waits_for_sentinels_at_startup() {
    let mut redis = Sentinels::start(1);
    let upstream = Upstream::payments();
    redis.sentinels.iter_mut().for_each(RedisServer::kill);
    let proxy = proxy_on(&redis.url(), &upstream).skip_ready_wait().start();
    proxy.wait_not_ready();

    proxy
        .send(&Req::pay("k1"))
        .assert_problem(503, "store-unavailable", "not-executed");

    redis.sentinels[0].restart();
    proxy.wait_ready();
    proxy.send(&Req::pay("k1")).assert_executed(201);

    // Once connected, the proxy needs Sentinels only for a failover.
    redis.sentinels[0].kill();
    proxy.send(&Req::pay("k2")).assert_executed(201);
    proxy.send(&Req::pay("k1")).assert_replayed(201);
}

#[test]
fn misconfiguration_is_rejected_at_startup() {
    let redis = Sentinels::start_with(1, &["requirepass secret", "sentinel sentinel-pass secret"]);
    let upstream = Upstream::payments();
    let expect_startup_error = |builder: ProxyBuilder, part: &str| {
        let (code, log) = builder.start_expecting_exit();
        assert_eq!(code, 69, "{log}");
        assert!(
            log.contains(part) && !log.contains("wrong-canary"),
            "{part}: {log}"
        );
    };
    let builder = || proxy_on(&redis.url(), &upstream);
    let authenticated = || builder().set("store", "sentinel_auth = \":secret\"");

    expect_startup_error(builder(), "store.sentinel_auth");
    expect_startup_error(
        builder().set("store", "sentinel_auth = \":wrong-canary\""),
        "store.sentinel_auth",
    );
    expect_startup_error(
        authenticated().store(&redis.url().replace("mymaster", "yourmaster")),
        "no primary called `yourmaster`",
    );
    expect_startup_error(
        authenticated().store(&redis.url().replace("://", "://:wrong-canary@")),
        "password",
    );

    let proxy = authenticated().start();
    proxy.send(&Req::pay("k1")).assert_executed(201);

    let server = format!(
        "redis+sentinel://127.0.0.1:{}/mymaster",
        redis.servers[0].port()
    );
    expect_startup_error(builder().store(&server), "not a Sentinel");
}
