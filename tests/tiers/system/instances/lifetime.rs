//! When a status appears and ends, and how its age is measured.

use std::{
    fs,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use serde_json::json;

use super::{
    assert_contains, diagnose, finding, reload,
    shared_store::{
        Holder, REDIS_INDEX, SharedStore, each_shared_store, instance_id, on_all_at_once,
        redis_key, run,
    },
    start, with_route, write_status,
};
use crate::support::{
    client::Req,
    instances::{entry_for, listed_by, lists, name_of, wait_for_each_other},
    proxy::{Proxy, ProxyBuilder, stop},
    report::{self, failing_kinds, kinds},
    upstream::Upstream,
};

each_shared_store! {
    clean_shutdown_removes_the_status => clean_shutdown;
}

fn clean_shutdown(store: &SharedStore) {
    let upstream = Upstream::payments();
    let [first, second] = start(store, &upstream, ["enforce", "shadow"]);
    let id = instance_id(&second);
    assert_contains(store.read_status(&id), &id);

    let config = second.config.clone();
    stop(second);
    assert_eq!(store.read_status(&id), "");
    assert!(lists(&first, &[&first]));
    assert_eq!(kinds(&report::fetch(&first)), [""; 0]);

    assert_ne!(instance_id(&config.start()), id);
}

/// Polls for something that takes up to a minute.
#[track_caller]
pub(super) fn wait_long_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(90);
    while !condition() {
        assert!(
            Instant::now() < deadline,
            "timed out waiting until {description}"
        );
        thread::sleep(Duration::from_secs(1));
    }
}

/// Moves the instance's wall clock by `offset`, such as `-2h`.
fn with_clock(config: ProxyBuilder, offset: &str) -> ProxyBuilder {
    // `faketime` runs its command as a child, which the test's signals would not reach.
    let output = Command::new("faketime")
        .args(["-m", "-f", "+0", "printenv", "LD_PRELOAD"])
        .output()
        .expect("cannot run faketime; install it or use tests/run --install");

    config
        .env("LD_PRELOAD", str::from_utf8(&output.stdout).unwrap().trim())
        .env("FAKETIME", offset)
        .env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
}

/// Returns the seconds for which the store will keep a status.
fn seconds_left(store: &SharedStore, id: &str) -> u64 {
    let reply = match store.holder() {
        Holder::Redis(server) => server.command(&["TTL", &redis_key(id)]),
        Holder::Postgres(server) => server.sql(&format!(
            "SELECT extract(epoch FROM expires_at - now())::int FROM oncegate.records \
             WHERE id = '\\x{id}'"
        )),
    };
    reply.trim_prefix(':').trim().parse().unwrap()
}

#[test]
fn killed_and_frozen_instances_expire_whatever_their_clocks() {
    on_all_at_once(|store| {
        let upstream = Upstream::payments();
        let config = |mode| with_route(store.proxy(&upstream), mode);
        let reader = with_clock(config("enforce"), "-2h").start();
        let mut killed = with_clock(config("shadow"), "+2h").start();
        let frozen = config("enforce").start();
        wait_for_each_other(&[&reader, &killed, &frozen]);
        let ids = [&killed, &frozen].map(instance_id);

        killed.kill_9();
        frozen.sigstop();
        for id in &ids {
            assert!(seconds_left(store, id) <= 45);
        }
        assert!(finding(&reader, "instances-differ").is_some());

        wait_long_until("a status has missed a write", || {
            let age = entry_for(&reader, &frozen).unwrap()["age_seconds"].as_u64();
            age.unwrap() > 15
        });
        wait_long_until("both statuses have expired", || lists(&reader, &[&reader]));
        assert_eq!(kinds(&report::fetch(&reader)), [""; 0]);

        frozen.sigcont();
        wait_for_each_other(&[&reader, &frozen]);
        assert_eq!(instance_id(&frozen), ids[1]);
        frozen
            .send_until_settled(&Req::pay("k1"))
            .assert_executed(201);
        reader.send(&Req::pay("k1")).assert_replayed(201);
    });
}

#[test]
fn difference_is_an_error_after_a_minute_whatever_the_clocks() {
    on_all_at_once(|store| {
        let (upstream, started) = (Upstream::payments(), Instant::now());
        let config = |mode| with_route(store.proxy(&upstream), mode);
        let ahead = with_clock(config("enforce"), "+2h").start();
        let behind = with_clock(config("shadow"), "-2h").start();
        wait_for_each_other(&[&ahead, &behind]);

        let logged_time = |proxy: &Proxy| {
            let event = proxy.wait_event("listening");
            humantime::parse_rfc3339(event["timestamp"].as_str().unwrap()).unwrap()
        };
        let skew = logged_time(&ahead).duration_since(logged_time(&behind));
        assert!(skew.unwrap().as_secs() > 3 * 3600);

        for proxy in [&ahead, &behind] {
            let differ = finding(proxy, "instances-differ").unwrap();
            assert_eq!(differ["severity"], "warning");
        }

        // Each instance must stay listed beyond the lifetime of its first status.
        wait_long_until("the difference is an error", || {
            for reader in [&ahead, &behind] {
                let instances = listed_by(reader);
                assert_eq!(instances.len(), 2, "{instances:?}");
                for instance in instances {
                    assert!(instance["age_seconds"].as_u64().unwrap() < 45, "{instance}");
                }
            }
            finding(&ahead, "instances-differ").unwrap()["severity"] == "error"
        });
        assert!(started.elapsed().as_secs() >= 60);

        // A reload that changes no mode does not start the minute again.
        write_status(&behind);
        behind.wait_until("the check fails on the other side too", || {
            failing_kinds(&report::fetch(&behind)) == ["instances-differ"]
        });

        // The guides run `oncegate doctor && oncegate reload`, which must be able to end this.
        let corrected = config("enforce");
        fs::write(behind.config.file(), corrected.toml()).unwrap();
        let (code, row) = diagnose(&behind);
        assert_eq!((code, &row["verdict"]), (0, &json!("warn")), "{row}");
        assert_contains(row, &name_of(&behind));

        reload(&behind, &corrected);
        ahead.expect_no_problem();
    });
}

#[test]
fn ids_of_expired_statuses_are_removed_whatever_the_clocks() {
    let (store, upstream) = (SharedStore::redis(), Upstream::payments());
    let redis = &store.redis_servers()[0];
    let behind = with_clock(with_route(store.proxy(&upstream), "enforce"), "-2h").start();
    let mut killed = with_route(store.proxy(&upstream), "enforce").start();
    wait_for_each_other(&[&behind, &killed]);

    let id = instance_id(&killed);
    killed.kill_9();
    run(redis, &format!("PEXPIRE {} 1", redis_key(&id)));

    behind.wait_until("only the live instance is left", || {
        write_status(&behind);
        redis.command(&["ZCARD", REDIS_INDEX]) == ":1\r\n"
    });
}

#[test]
fn statuses_are_read_only_for_a_report() {
    let (store, upstream) = (SharedStore::redis(), Upstream::payments());
    let redis = &store.redis_servers()[0];
    let [proxy] = start(&store, &upstream, ["enforce"]);
    write_status(&proxy);
    store.put_copy(1, &store.status_of(&proxy), json!({}));

    let idle_seconds = || -> u64 {
        let reply = redis.command(&["OBJECT", "IDLETIME", &redis_key(&format!("{:032x}", 1))]);
        reply.trim_prefix(':').trim().parse().unwrap()
    };
    wait_long_until("nobody has read the copy for longer than a period", || {
        proxy.send(&Req::pay("k1"));
        proxy.admin_get("/metrics");
        proxy.admin_get("/readyz");
        idle_seconds() > 12
    });

    assert_eq!(listed_by(&proxy).len(), 2);
    assert!(idle_seconds() < 12);
    assert_eq!(upstream.executions_total(), 1);
}
