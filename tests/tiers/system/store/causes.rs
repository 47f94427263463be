//! The access log names the kind of each store error, and the advice of `doctor` fits it.

use std::fs;

use crate::support::{
    client::Req,
    disk::SmallDisk,
    doctor::{doctor, row},
    postgres::PostgresServer,
    proxy::Proxy,
    redis::RedisServer,
    upstream::Upstream,
};

/// Sends new payments until one is refused for `cause`. Others may first fail for another one,
/// while the proxy notices the change.
#[track_caller]
fn expect_cause(proxy: &Proxy, upstream: &Upstream, cause: &str) {
    expect_cause_after(|| (), proxy, upstream, cause);
}

/// Like [`expect_cause`], for a change that affects only new connections. `disconnect` is repeated
/// whenever a payment succeeds, because a login that was under way can survive it.
#[track_caller]
fn expect_cause_after<T>(
    disconnect: impl Fn() -> T,
    proxy: &Proxy,
    upstream: &Upstream,
    cause: &str,
) {
    let mut attempt = 0;
    disconnect();

    proxy.wait_until(&format!("the cause is {cause:?}"), || {
        attempt += 1;
        let id = format!("{}-{attempt}", cause.replace(' ', "-"));
        let key = format!("key-of-{}", id.len() * 1000 + attempt);
        let response = proxy.send(&Req::pay(&key).header("X-Request-Id", &id));

        let line = proxy.wait_log("the payment", |event| event["request_id"] == id);
        println!("{line}");
        if response.status == 201 {
            disconnect();
        }
        if line["cause"] != cause {
            return false;
        }

        response.assert_problem(503, "store-unavailable", "not-executed");
        assert_eq!(upstream.executions(&key), 0);
        true
    });
}

#[track_caller]
fn expect_password_advice(proxy: &Proxy) {
    let (code, rows) = doctor(&proxy.config.file());

    let advice = row(&rows, "store");
    assert_ne!(code, 0);
    assert!(advice.contains("store.password"), "{advice}");
    assert!(!advice.contains("check store.url"), "{advice}");
}

#[test]
fn stale_postgres_password() {
    let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    postgres.sql("CREATE ROLE secured LOGIN IN ROLE app PASSWORD 'old'");
    let proxy = Proxy::builder(&upstream)
        .store(&(postgres.url().replace("app@", "secured@") + "?connect_timeout=30"))
        .set("store", "password = 'old'")
        .start();

    postgres.sql("ALTER ROLE secured PASSWORD 'new'");

    expect_cause_after(
        || postgres.terminate_sessions(),
        &proxy,
        &upstream,
        "the login to the store failed",
    );
    expect_password_advice(&proxy);
}

#[test]
fn stale_redis_password() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    redis.command(&["ACL", "SETUSER", "proxy", "on", ">old", "~*", "+@all"]);
    let proxy = Proxy::builder(&upstream)
        .store(&redis.url().replace("://", "://proxy@"))
        .set("store", "password = 'old'")
        .start();

    redis.command(&["ACL", "SETUSER", "proxy", "resetpass", ">new"]);
    let disconnect = || redis.command(&["CLIENT", "KILL", "USER", "proxy"]);

    expect_cause_after(
        disconnect,
        &proxy,
        &upstream,
        "the login to the store failed",
    );
    expect_password_advice(&proxy);
}

#[test]
fn postgres_that_refuses_claims() {
    let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    let proxy = Proxy::builder(&upstream)
        .store(&postgres.url())
        .set("store", "timeout = '1s'")
        .start();

    let lock = postgres.begin("LOCK TABLE oncegate.records");
    expect_cause(&proxy, &upstream, "a table or row of the store is locked");
    drop(lock);

    postgres.sql("ALTER DATABASE app SET default_transaction_read_only = on");
    expect_cause_after(
        || postgres.terminate_sessions(),
        &proxy,
        &upstream,
        "the store is read-only",
    );

    postgres.sql("ALTER ROLE app CONNECTION LIMIT 0");
    expect_cause_after(
        || postgres.terminate_sessions(),
        &proxy,
        &upstream,
        "the store has too many connections",
    );
    assert!(row(&doctor(&proxy.config.file()).1, "store").contains("max_connections"));
}

#[test]
fn redis_that_refuses_claims() {
    let (mut redis, upstream) = (RedisServer::start(), Upstream::payments());
    let proxy = Proxy::builder(&upstream).store(&redis.url()).start();

    for (setting, cause) in [
        ("min-replicas-to-write", "the store has too few replicas"),
        ("maxmemory", "the store is full"),
    ] {
        redis.command(&["CONFIG", "SET", setting, "1"]);
        expect_cause(&proxy, &upstream, cause);
        redis.command(&["CONFIG", "SET", setting, "0"]);
    }

    redis.kill();
    expect_cause(&proxy, &upstream, "the store is unreachable");
}

#[test]
fn embedded_store_on_a_full_disk() {
    let upstream = Upstream::payments();
    let config = Proxy::builder(&upstream).store("file:disk/records.db");
    let disk = SmallDisk::mount(&config.dir().join("disk"), "size=24m,mode=777");
    let proxy = config.start();

    fs::write(disk.path().join("first"), vec![1; 12 << 20]).unwrap();
    proxy.wait_not_ready();
    expect_cause(&proxy, &upstream, "the store's disk is nearly full");

    fs::write(disk.path().join("second"), vec![1; 24 << 20]).unwrap_err();
    let (code, rows) = doctor(&config.file());
    let advice = row(&rows, "store sync");
    assert_eq!(code, 1, "{rows:?}");
    assert!(
        advice.contains("free disk space") && !advice.contains("access"),
        "{advice}"
    );
}
