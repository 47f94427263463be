//! `oncegate migrate`: after a move between any two stores, every retry gets what it got before.

mod failures;
mod live_source;
mod refusals;

use std::{
    fs,
    process::Command,
    thread::{self, JoinHandle},
};

use serde_json::Value;

use crate::{
    all_stores::raw_store::{RawStore, sqlite},
    support::{
        admin::{id_of, list_all, single_record},
        backend::Backend,
        cancel::{cancel, expect_cancelled, payment, with_verified_callers},
        client::{Req, Response, in_background, parallel},
        encryption::{HASH_KEY, KEY, with_keys},
        fault_relay::FaultRelay,
        http1::{DEADLINE, find},
        keys::{expect_failure, expect_success, purge},
        metrics::Scrape,
        panics::CheckedStderr,
        postgres::PostgresServer,
        proxy::{CliOutput, Proxy, ProxyBuilder, binary, run_cli_with_env},
        redis::RedisServer,
        redis_topology::RedisCluster,
        sync::Latch,
        upstream::{Script, Upstream, compressible_bytes, incompressible_bytes, refused_port},
    },
};

/// Starts an upstream on which a key's first word selects the outcome. Keys that start with `held`
/// wait for the latch.
fn upstream() -> (Upstream, Latch) {
    let latch = Latch::new();
    let held = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        exchange.execute();
        let key = exchange.request.operation();
        match key.split('-').next().unwrap() {
            "lost" => exchange.close(),
            "held" => {
                held.wait();
                exchange.respond(201, &[], b"paid held");
            }
            "gateway" => exchange.respond(502, &[], b"bad gateway"),
            "medium" => exchange.respond(201, &[], &incompressible_bytes(6_000, 1)),
            "compressible" => {
                let length = key.rsplit('-').next().unwrap().parse().unwrap();
                exchange.respond(201, &[], &compressible_bytes(length));
            }
            "large" => exchange.respond(201, &[], &incompressible_bytes(300_000, 2)),
            _ => exchange.respond(201, &[], format!("paid {key}").as_bytes()),
        }
    }));
    (upstream, latch)
}

fn order(key: &str) -> Req {
    Req::pay(key).body(format!(r#"{{"order":"{key}"}}"#))
}

fn stop(mut proxy: Proxy) {
    proxy.sigterm();
    assert_eq!(proxy.wait_exit(DEADLINE), 0);
}

/// Executes each key on a new instance, and stops it.
fn seed(config: &ProxyBuilder, keys: &[impl AsRef<str> + Sync]) {
    const CLIENTS: usize = 8;
    let proxy = config.start();
    let address = proxy.address();
    parallel(CLIENTS, |client| {
        for key in keys.iter().skip(client).step_by(CLIENTS) {
            order(key.as_ref()).send(address).assert_executed(201);
        }
    });
    stop(proxy);
}

fn numbered(word: &str, count: usize) -> Vec<String> {
    (0..count)
        .map(|number| format!("{word}-{number}"))
        .collect()
}

fn url_of(backend: &Backend, config: &ProxyBuilder) -> String {
    backend
        .url()
        .replace("file:", &format!("file:{}/", config.dir().display()))
}

fn migrate(from: &str, to: &ProxyBuilder, options: &[&str]) -> CliOutput {
    to.write();
    let variables: Vec<_> = to
        .environment
        .iter()
        .map(|(name, value)| (&**name, &**value))
        .collect();
    run_cli_with_env(
        to.dir(),
        &[&["migrate", "--from", from], options].concat(),
        &variables,
    )
}

fn start_migration(from: &str, to: &ProxyBuilder) -> JoinHandle<CliOutput> {
    let from = from.to_owned();
    let to = to.clone();
    in_background(move || migrate(&from, &to, &[]))
}

fn wait_for_mark(proxy: &Proxy) {
    proxy.wait_until("the instance notices the mark", || {
        Scrape::fetch(proxy).get("oncegate_store_claims_suspended{reason=\"moved\"}") == 1.0
    });
}

/// Holds a migration that has set its mark. Returns once it has listed the source's first page,
/// and before it has copied that. `relay` leads to the source.
fn hold_after_listing(source: &Backend, relay: &FaultRelay) {
    // Its next read of the ID settings follows the listing.
    if let Backend::Postgres(_) = source {
        relay.hold_at(b"swap_settings($1");
    } else {
        relay.hold_at(b"oncegate:settings");
    }
    relay.wait_held();
}

#[track_caller]
fn expect_unavailable(proxy: &Proxy, key: &str) {
    let response = proxy.send(&order(key));
    response.assert_problem(503, "store-unavailable", "not-executed");
}

/// Runs the scenarios at the same time, because a move from a shared store spends ten seconds
/// waiting.
fn concurrently(scenarios: &[fn()]) {
    thread::scope(|scope| {
        for scenario in scenarios {
            scope.spawn(scenario);
        }
    });
}

/// Returns the state of the store's mark, or `None` if it has none.
fn mark_of(backend: &Backend, config: &ProxyBuilder) -> Option<String> {
    let settings = RawStore::new(backend, config).settings();
    settings["moved"]["state"].as_str().map(str::to_owned)
}

#[track_caller]
fn expect_copied(output: CliOutput, copied: usize, present: usize) {
    assert_eq!(output.stderr, "", "progress is only for a terminal");
    let text = expect_success(output);
    assert!(
        text.starts_with(&format!("copied {copied} record"))
            && text.ends_with(&format!(" {present}\n")),
        "{text}"
    );
}

/// Returns all that a store holds. The files of a killed instance must not be opened with SQLite.
fn contents(backend: &Backend, config: &ProxyBuilder) -> Vec<Vec<u8>> {
    match backend {
        Backend::Postgres(server)
            if server.sql("SELECT to_regnamespace('oncegate')").is_empty() =>
        {
            Vec::new()
        }
        Backend::Postgres(_) | Backend::Redis(_) => Some(RawStore::new(backend, config).dump())
            .into_iter()
            .filter(|dump| !dump.is_empty())
            .collect(),
        Backend::Embedded | Backend::Memory => ["records.db", "records.db-wal"]
            .iter()
            .filter_map(|name| fs::read(config.dir().join(name)).ok())
            .collect(),
    }
}

/// Lists the records without the times that a move restarts, and with a claim as the unknown
/// outcome that it becomes.
fn describe(proxy: &Proxy) -> Vec<Value> {
    let mut records = list_all(proxy, "");
    for record in &mut records {
        if record["state"] == "claimed" {
            (record["state"], record["unknown_reason"]) =
                ("unknown".into(), "lease_expired".into());
        }
        record
            .as_object_mut()
            .unwrap()
            .retain(|name, value| !name.ends_with("_at") && !value.is_null());
    }
    records.sort_by_key(id_of);
    records
}

fn answer(response: &Response) -> ((u16, String, String), Option<Vec<u8>>) {
    (
        response.summary(),
        response.is_replay().then(|| response.body.clone()),
    )
}

fn every_retry_gets_what_it_got_before(from: &Backend, to: &Backend) {
    let (upstream, latch) = upstream();
    let [plain, new] = [from, to].map(|backend| {
        let config = backend
            .proxy_to_kill(&upstream)
            .defaults("reference = ['json:/order']")
            .buffer_responses();
        config
            .defaults("stamp = 'json:/stamp'")
            .set("store", &format!("hash_key = {HASH_KEY:?}"))
    });
    let [old, new] =
        [plain.clone(), new].map(|config| with_keys(config, &format!("[{KEY:?}, '']")));
    let damaged = ["damaged-header", "damaged-route"];
    seed(&plain, &damaged);
    RawStore::new(from, &plain).edit_records(|bytes| match find(bytes, b"paid damaged-header") {
        Some(_) => bytes[0] = 9,
        None => bytes[124] = 0xFF,
    });
    let unencrypted = ["small-plain", "medium-plain", "large-plain"];
    seed(&plain, &unencrypted);
    let mut proxy = old.start();
    let encrypted = ["small", "medium", "large", "lost", "gateway"];
    encrypted
        .iter()
        .for_each(|key| drop(proxy.send(&order(key))));
    let keys = [&damaged[..], &unencrypted, &encrypted].concat();
    let retry_all = |proxy: &Proxy| {
        keys.iter()
            .map(|key| answer(&proxy.send(&order(key))))
            .collect::<Vec<_>>()
    };
    let answers = retry_all(&proxy);
    assert_eq!(
        answers
            .iter()
            .filter(|(_, replayed)| replayed.is_some())
            .count(),
        6
    );
    let _client = order("held").begin(proxy.address());
    latch.wait_for_waiters(1);
    let records = describe(&proxy);
    let is_stamped = |record: &&Value| {
        record["stamp"].is_string() && record["references"]["json:/order"].is_string()
    };
    assert_eq!(
        records
            .iter()
            .filter(|record| record["state"] == "unknown")
            .filter(is_stamped)
            .count(),
        3
    );
    proxy.kill_9();

    let (url, before) = (url_of(from, &old), contents(from, &old));
    let dry_run = migrate(&url, &new, &["--dry-run"]);
    assert!(expect_success(dry_run).starts_with("would copy 11 records"));
    assert!(
        contents(to, &new).is_empty(),
        "the dry run wrote to the destination"
    );
    assert!(
        contents(from, &old) == before,
        "the dry run wrote to the source"
    );

    expect_copied(migrate(&url, &new, &[]), 11, 0);
    expect_copied(migrate(&url, &new, &[]), 0, 11);
    assert_eq!(mark_of(from, &old).as_deref(), Some("final"));
    assert_eq!(RawStore::new(from, &old).records().len(), 11);

    let stored = RawStore::new(to, &new).records();
    let has = |text: &[u8]| {
        stored
            .iter()
            .filter(|(_, bytes)| find(bytes, text).is_some())
            .count()
    };
    assert_eq!(
        (
            has(b"paid small"),
            has(b"paid small-plain"),
            has(b"bad gateway")
        ),
        (1, 1, 0)
    );

    let proxy = new.start();
    assert_eq!(describe(&proxy), records);
    assert!(retry_all(&proxy) == answers);
    proxy
        .send(&order("held"))
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(upstream.executions_total(), 11);
    assert_eq!(
        list_all(&proxy, "state=unknown")
            .iter()
            .filter(|record| record["state"] == "unknown")
            .count(),
        3
    );
    proxy.send(&order("fresh")).assert_executed(201);
    assert_eq!(proxy.log_count("the store is new"), 0);
    latch.open();
}

#[test]
fn compressed_and_encrypted_records_need_only_their_key() {
    let (upstream, _) = upstream();
    let source = Backend::embedded();
    let destination = Backend::redis();
    let old = with_keys(source.proxy(&upstream), &format!("{KEY:?}"))
        .set("store", "compress_encrypted = true")
        .buffer_responses();
    let lengths = [3_000, 24_000, 60_000];
    let keys = lengths.map(|length| format!("compressible-{length}"));
    seed(&old, &keys);

    let url = url_of(&source, &old);
    let without_key = with_keys(destination.proxy(&upstream), "''");
    expect_failure(&migrate(&url, &without_key, &[]), 1, "decrypts none");

    let new = with_keys(destination.proxy(&upstream), &format!("{KEY:?}"));
    expect_copied(migrate(&url, &new, &[]), 3, 0);

    let proxy = new.start();
    for (key, length) in keys.iter().zip(lengths) {
        let replay = proxy.send(&order(key));
        assert!(replay.assert_replayed(201).body == compressible_bytes(length));
    }
    assert_eq!(upstream.executions_total(), 3);
}

#[test]
fn cancelled_key_stays_cancelled() {
    let upstream = Upstream::payments();
    let source = Backend::embedded();
    let destination = Backend::redis();
    let old = with_verified_callers(source.proxy(&upstream));
    let new = with_verified_callers(destination.proxy(&upstream));

    let proxy = old.start();
    expect_cancelled(&proxy.send(&cancel(payment("k1"))));
    stop(proxy);

    expect_copied(migrate(&url_of(&source, &old), &new, &[]), 1, 0);
    expect_cancelled(&new.start().send(&payment("k1")));
    assert_eq!(upstream.executions_total(), 0);
}

#[test]
fn from_embedded() {
    every_retry_gets_what_it_got_before(&Backend::embedded(), &Backend::postgres());
    every_retry_gets_what_it_got_before(&Backend::embedded(), &Backend::redis());
}

#[test]
fn from_postgres() {
    concurrently(&[
        || every_retry_gets_what_it_got_before(&Backend::postgres(), &Backend::embedded()),
        || every_retry_gets_what_it_got_before(&Backend::postgres(), &Backend::redis()),
    ]);
}

#[test]
fn from_redis() {
    concurrently(&[
        || every_retry_gets_what_it_got_before(&Backend::redis(), &Backend::embedded()),
        || every_retry_gets_what_it_got_before(&Backend::redis(), &Backend::postgres()),
    ]);
}

#[test]
fn killed_copy_is_completed_by_the_next_and_a_cluster_works_on_either_side() {
    let ((upstream, _), from, to) = (upstream(), Backend::embedded(), Backend::postgres());
    // A page has 500 records.
    let (old, keys) = (from.proxy(&upstream), numbered("small", 520));
    seed(&old, &keys);
    let (url, relay) = (url_of(&from, &old), FaultRelay::start(to.address()));
    let (last_id, _) = RawStore::new(&from, &old).records().pop().unwrap();
    relay.hold_at(&hex::decode(last_id).unwrap());
    let new = to.proxy(&upstream).store(&to.url_through(&relay));
    new.write();
    let stderr = CheckedStderr::new();
    let mut copy = Command::new(binary())
        .args(["migrate", "--from", &url])
        .current_dir(new.dir())
        .stderr(stderr.stdio())
        .spawn()
        .unwrap();
    relay.wait_held();
    copy.kill().unwrap();
    copy.wait().unwrap();
    let Backend::Postgres(server) = &to else {
        unreachable!()
    };
    let state = "SELECT count(*) BETWEEN 500 AND 519, (SELECT count(*) FROM oncegate.settings) \
         FROM oncegate.records";
    assert_eq!(server.sql(state), "t|0");

    let new = new.store(&to.url());
    expect_success(migrate(&url, &new, &[]));
    assert_eq!(server.sql(state), "f|1");
    let replay_all = |config: &ProxyBuilder| {
        let proxy = config.start();
        for key in &keys {
            let retry = proxy.send(&order(key));
            assert_eq!(retry.assert_replayed(201).text(), format!("paid {key}"));
        }
    };
    replay_all(&new);

    let cluster = RedisCluster::start(3, 0);
    let on_cluster = Proxy::builder(&upstream).store(&cluster.url());
    expect_copied(migrate(&to.url(), &on_cluster, &[]), 520, 0);

    let last = from.proxy(&upstream);
    expect_copied(migrate(&cluster.url(), &last, &[]), 520, 0);
    replay_all(&last);
    assert_eq!(upstream.executions_total(), keys.len());
}

#[test]
fn destination_that_loses_data_during_the_copy_is_not_a_success() {
    let ((upstream, _), from, to) = (upstream(), Backend::embedded(), Backend::redis());
    let old = from.proxy(&upstream);
    seed(&old, &["small"]);
    let (url, relay) = (url_of(&from, &old), FaultRelay::start(to.address()));
    let new = to.proxy(&upstream).store(&to.url_through(&relay));

    relay.hold_at(b"paid small");
    let copy = in_background(move || migrate(&url, &new, &[]));
    relay.wait_held();
    let Backend::Redis(server) = &to else {
        unreachable!()
    };
    server.command(&["FLUSHALL"]);
    relay.restore();
    expect_failure(&copy.join().unwrap(), 69, "data loss detected");
    assert_eq!(server.command(&["EXISTS", "oncegate:settings"]), ":0\r\n");
}

#[test]
fn locked_file_and_destination_in_use_are_refused() {
    for shared in [Backend::postgres(), Backend::redis()] {
        let ((upstream, latch), embedded) = (upstream(), Backend::embedded());
        let (file, server) = (
            embedded.proxy(&upstream),
            shared.proxy(&upstream).defaults("lease = '10m'"),
        );
        let (local, remote) = (file.start(), server.start());

        local.send(&order("small")).assert_executed(201);
        let both = || {
            [
                migrate(&url_of(&embedded, &file), &server, &[]),
                migrate(&shared.url(), &file, &[]),
            ]
        };
        both()
            .iter()
            .for_each(|output| expect_failure(output, 73, "records.db is in use"));

        stop(local);
        let _client = order("held").begin(remote.address());
        latch.wait_for_waiters(1);

        let output = migrate(&url_of(&embedded, &file), &server, &[]);
        expect_failure(
            &output,
            1,
            "the destination is in use: the lease of the claim",
        );
        assert_eq!(mark_of(&embedded, &file), None);
        assert_eq!(
            [(&embedded, &file), (&shared, &server)]
                .map(|(b, c)| RawStore::new(b, c).records().len()),
            [1, 1]
        );
        latch.open();
    }
}

#[test]
fn missing_source_is_an_error_and_nothing_is_created() {
    let (upstream, _) = upstream();

    for from in [Backend::embedded(), Backend::postgres(), Backend::redis()] {
        let (old, new) = (from.proxy(&upstream), Backend::Embedded.proxy(&upstream));

        expect_failure(
            &migrate(&url_of(&from, &old), &new, &[]),
            1,
            "does not exist, or has neither",
        );
        assert!(contents(&from, &old).is_empty());

        seed(&old.clone().set("store", "namespace = 'other'"), &["small"]);
        expect_failure(&migrate(&url_of(&from, &old), &new, &[]), 1, "namespace");
        assert!(contents(&Backend::Embedded, &new).is_empty());
    }

    let new = Backend::Embedded.proxy(&upstream);
    for scheme in ["postgres", "redis"] {
        let output = migrate(
            &format!("{scheme}://u:hunter2@127.0.0.1:{}/0", refused_port()),
            &new,
            &[],
        );
        expect_failure(&output, 69, "cannot use the source");
        assert!(!output.stderr.contains("hunter2"), "{output:?}");
    }

    let output = migrate("redis://u:hunter2@@", &new, &[]);
    expect_failure(&output, 2, "--from");
    assert!(!output.stderr.contains("hunter2"), "{output:?}");

    expect_failure(
        &migrate("file:records.db", &new, &[]),
        1,
        "differs from --from",
    );
}

#[test]
fn different_settings_and_records_are_reported_and_kept() {
    let ((upstream, _), from, to) = (upstream(), Backend::embedded(), Backend::redis());
    let (old, new) = (from.proxy(&upstream), to.proxy(&upstream));
    seed(&old, &["small-1", "small-2"]);
    let (url, changed) = (
        url_of(&from, &old),
        new.clone().defaults("scope = ['header:X-Tenant']"),
    );
    expect_failure(
        &migrate(&url, &changed, &[]),
        1,
        "the source and the configuration differ",
    );
    assert!(contents(&to, &new).is_empty());
    stop(changed.start());
    expect_failure(
        &migrate(&url, &new, &[]),
        1,
        "the destination and the source differ",
    );
    assert_eq!(RawStore::new(&to, &new).records(), []);

    let Backend::Redis(server) = &to else {
        unreachable!()
    };
    server.command(&["FLUSHALL"]);
    seed(&new, &["small-1"]);
    server.command(&["DEL", "oncegate:settings"]);
    let existing = RawStore::new(&to, &new).records().pop().unwrap();
    for options in [&["--dry-run"][..], &[]] {
        expect_failure(
            &migrate(&url, &new, options),
            1,
            &format!("a different record under 1 ID:\n  {}", existing.0),
        );
    }
    let records = RawStore::new(&to, &new).records();
    assert!(records.len() == 2 && records.contains(&existing));
    assert_eq!(server.command(&["EXISTS", "oncegate:settings"]), ":0\r\n");
}

#[test]
fn full_destination_stops_the_copy_until_there_is_room() {
    let ((upstream, _), from) = (upstream(), Backend::embedded());
    let old = from.proxy(&upstream).buffer_responses();
    seed(&old, &numbered("large", 30));

    // A store can be moved only once, so each destination gets its own copy.
    let new_source = || {
        let copy = old.dir().join("copy.db");
        fs::copy(old.dir().join("records.db"), &copy).unwrap();
        format!("file:{}", copy.display())
    };

    for to in [Backend::embedded(), Backend::postgres()] {
        let url = new_source();
        let new = to.proxy(&upstream);
        expect_failure(
            &migrate(&url, &new.clone().set("store", "max_size = '1MiB'"), &[]),
            1,
            "destination is full",
        );
        expect_success(migrate(&url, &new, &[]));
        assert_eq!(list_all(&new.start(), "").len(), 30);
    }
    for (policy, line) in [
        ("noeviction", "allow_eviction = false"),
        ("volatile-lru", "allow_eviction = true"),
    ] {
        let url = new_source();
        let redis = RedisServer::start_with(&["--maxmemory", "5mb", "--maxmemory-policy", policy]);
        let new = Proxy::builder(&upstream)
            .store(&redis.url())
            .set("store", line);
        expect_failure(&migrate(&url, &new, &[]), 1, "destination is full");
        assert_eq!(redis.command(&["EXISTS", "oncegate:settings"]), ":0\r\n");
        redis.command(&["CONFIG", "SET", "maxmemory", "100mb"]);
        expect_success(migrate(&url, &new, &[]));
        assert_eq!(redis.record_keys().len(), 30);
    }
}

#[test]
fn source_gets_only_the_password_in_its_url() {
    let ((upstream, _), mut redis, postgres) =
        (upstream(), RedisServer::start(), PostgresServer::start());
    seed(&Proxy::builder(&upstream).store(&redis.url()), &["small"]);
    redis.command(&["CONFIG", "SET", "requirepass", "hunter2"]);
    redis.set_password(Some("hunter2"));
    // The source would accept the destination's password.
    let new = Proxy::builder(&upstream)
        .store(&postgres.url())
        .env("ONCEGATE_STORE_PASSWORD", "hunter2");
    let address = format!("127.0.0.1:{}", redis.port());
    expect_failure(
        &migrate(&format!("redis://{address}"), &new, &[]),
        69,
        "cannot use the source",
    );

    let url = format!("redis://:${{OLD}}@{address}");
    let output = migrate(&url, &new.env("OLD", "hunter2"), &["--dry-run"]);
    assert!(expect_success(output).starts_with("would copy 1 record"));
}

#[test]
fn copied_record_keeps_its_retention_and_is_not_purged_as_new() {
    let ((upstream, _), from, to) = (upstream(), Backend::embedded(), Backend::postgres());
    let (old, new) = (
        from.proxy(&upstream),
        to.proxy(&upstream).defaults("retention = '1h'"),
    );

    seed(&old, &["small"]);
    // The request arrived in 1970, and its record was written two hours ago.
    RawStore::new(&from, &old).edit_records(|bytes| bytes[114..122].fill(0));
    sqlite(
        &old.dir().join("records.db"),
        "UPDATE records SET updated_at = updated_at - 7200000000000",
    );
    expect_copied(migrate(&url_of(&from, &old), &new, &[]), 1, 0);

    let proxy = new.start();
    let record = single_record(&proxy, "");
    let [changed, expires] = ["changed_at", "expires_at"]
        .map(|name| humantime::parse_rfc3339(record[name].as_str().unwrap()).unwrap());
    assert_eq!(
        expires.duration_since(changed).unwrap().as_secs(),
        24 * 3600
    );
    assert!(purge(&proxy, "--newer-than 1h --dry-run").starts_with("would purge 0 of 1"));
}
