//! This build shares a store with a simulated later release: it works with additions and keeps
//! them, and it fails closed on anything that needs a newer reader. See `docs/upgrading.md`.

use serde_json::json;

use super::raw_store::{RawStore, sqlite};
use crate::support::{
    admin::{expect_problem, expect_transition, get, id_of, list_all, resolve, single_record},
    backend::{Backend, each_durable_store},
    client::Req,
    postgres::POSTGRES_ADDITIONS,
    probe::{by_method, lose_response, not_found, pay, with_probe},
    proxy::{ProxyBuilder, run_cli_in, stop},
    scripts::execute_and_disconnect,
    upstream::{Script, Upstream},
};

each_durable_store! {
    record_with_additions_is_replayed => replay;
    additions_survive_a_takeover_and_its_rollback => takeover;
    additions_survive_lease_expiry_and_a_verdict => verdict;
    record_for_a_newer_reader_blocks_only_its_key => newer_record;
    additions_to_the_schema_and_settings_are_kept => newer_schema;
    settings_for_a_newer_reader_prevent_a_start => newer_settings;
    secret_that_an_older_release_stored_is_replaced_by_its_digest => stored_secret;
    texts_that_an_older_release_stored_are_not_printed => unmarked_texts;
    record_without_a_sender_hash_is_not_released_by_another_tenant => no_sender_hash;
}

const LATER_FIELD: &[u8] = b"\x0ba new field";

/// Returns the offset of the details' length, and of the first byte after them.
fn details_span(record: &[u8]) -> (usize, usize) {
    let length_at = 124 + usize::from(record[123]);
    assert!(record[length_at] < 100, "the length must remain one byte");
    (length_at, length_at + 1 + usize::from(record[length_at]))
}

/// Appends a field to the request details.
fn add_field(record: &mut Vec<u8>) {
    let (length_at, end) = details_span(record);
    let absent_fields: &[u8] = if record[length_at] == 0 { &[0; 7] } else { &[] };
    let added = [absent_fields, LATER_FIELD].concat();
    record[length_at] += u8::try_from(added.len()).unwrap();
    record.splice(end..end, added);
}

/// Asserts that the only record is in `state`, and still has the added field.
#[track_caller]
fn expect_field(store: &mut RawStore<'_>, state: char) {
    let [(_, record)] = &store.records()[..] else {
        panic!("expected one record")
    };
    assert_eq!(char::from(record[1]), state);
    assert!(
        record[..details_span(record).1].ends_with(LATER_FIELD),
        "{}",
        record.escape_ascii()
    );
}

fn replay(backend: &Backend) {
    let upstream = Upstream::payments();
    let config = backend.proxy(&upstream);
    let proxy = config.start();
    let first = proxy.send(&Req::pay("k1"));
    stop(proxy);
    RawStore::new(backend, &config).edit_records(|record| {
        // After the status, add metadata as the first header of the response.
        let count_at = details_span(record).1 + 2;
        record[count_at] += 1;
        record.splice(count_at + 1..count_at + 1, *b"\x0concegate.new\x01x");
        add_field(record);
    });

    let proxy = config.start();
    let retry = proxy.send(&Req::pay("k1"));
    assert_eq!(retry.assert_replayed(201).text(), first.text());
    assert!(!retry.has_header("oncegate.new"), "{retry:?}");
    single_record(&proxy, "state=completed");
    assert_eq!(upstream.executions("k1"), 1);
}

fn takeover(backend: &Backend) {
    let upstream = Upstream::start(execute_and_disconnect());
    let config = backend.proxy(&upstream).defaults("unknown = 'retry'");
    let send = |status, idempotency_status: &str| {
        let proxy = config.start();
        let response = proxy.send(&Req::pay("k1"));
        assert_eq!(
            (response.status, response.idempotency_status()),
            (status, idempotency_status)
        );
        stop(proxy);
    };
    send(502, "unknown");
    let mut store = RawStore::new(backend, &config);
    store.edit_records(add_field);

    upstream.set_script(Script::on_request(|exchange| {
        exchange.respond(429, &[], b"")
    }));
    send(429, "released");
    expect_field(&mut store, 'U');
    upstream.set_script(execute_and_disconnect());
    send(502, "unknown");
    expect_field(&mut store, 'U');
    upstream.set_script(Script::pay());
    send(201, "executed");
    expect_field(&mut store, 'C');
    assert_eq!(upstream.executions("k1"), 3);
}

fn verdict(backend: &Backend) {
    let (upstream, _latch) = Upstream::with_latch();
    let config = backend.proxy_to_kill(&upstream);
    let mut proxy = config.start();
    let _client = Req::pay("k1").begin(proxy.address());
    upstream.wait_requests(1);
    proxy.kill_9();
    let mut store = RawStore::new(backend, &config);
    // Editing the file applies and deletes its write-ahead log, so the next start must not expect
    // one.
    if let RawStore::Embedded(path) = &store {
        sqlite(path, "PRAGMA user_version = 0");
    }
    store.edit_records(add_field);

    let proxy = config.start();
    proxy
        .send_until_not(&Req::pay("k1"), "in-progress")
        .assert_problem(409, "outcome-unknown", "unknown");
    let id = id_of(&single_record(&proxy, "state=unknown"));
    let executed = json!({ "executed": true, "reason": "r", "status": 201, "body": "paid" });
    expect_transition(resolve(&proxy, &id, executed), "unknown", "completed");
    assert_eq!(
        proxy.send(&Req::pay("k1")).assert_replayed(201).text(),
        "paid"
    );
    stop(proxy);
    expect_field(&mut store, 'C');
    assert_eq!(upstream.requests().len(), 1);
}

/// An older release stores no empty sender hash, and may have dropped the request's host.
fn no_sender_hash(backend: &Backend) {
    const FIELD_LEN: u8 = 34;

    let upstream = Upstream::start(by_method(lose_response, not_found));
    let config = with_probe(backend.proxy(&upstream), "0s");
    let proxy = config.start();
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(502, "outcome-unknown", "unknown");
    stop(proxy);

    RawStore::new(backend, &config).edit_records(|record| {
        let (length_at, end) = details_span(record);
        let field = Vec::from_iter(record.drain(end - usize::from(FIELD_LEN)..end));
        assert_eq!(field[0], b'S');
        record[length_at] -= FIELD_LEN;
    });
    upstream.set_script(by_method(pay, not_found));

    let proxy = config.start();
    for (name, value) in [("X-Forwarded-Host", "b.test"), ("X-Forwarded-Prefix", "/b")] {
        proxy
            .send(&Req::pay("k1").header(name, value))
            .assert_problem(409, "outcome-unknown", "unknown");
    }
    assert_eq!(upstream.executions("k1"), 1);

    proxy.send(&Req::pay("k1")).assert_executed(201);
}

fn newer_record(backend: &Backend) {
    let upstream = Upstream::payments();
    let config = backend.proxy(&upstream).defaults("unknown = 'retry'");
    let proxy = config.start();
    proxy.send(&Req::pay("completed")).assert_executed(201);
    upstream.set_script(execute_and_disconnect());
    proxy
        .send(&Req::pay("unknown"))
        .assert_problem(502, "outcome-unknown", "unknown");
    stop(proxy);
    let mut store = RawStore::new(backend, &config);
    store.edit_records(|record| record[0] = 2);
    let before = store.records();

    upstream.set_script(Script::pay());
    let proxy = config.start();
    for key in ["completed", "unknown"] {
        proxy
            .send(&Req::pay(key))
            .assert_problem(409, "outcome-unknown", "unknown");
        assert_eq!(upstream.executions(key), 1);
    }
    for (id, _) in &before {
        let shown = get(&proxy, &format!("/records/{id}")).text();
        assert!(shown.contains("only a newer release"), "{shown}");
        expect_problem(
            resolve(&proxy, id, json!({ "executed": false, "reason": "r" })),
            409,
            "newer release",
        );
    }
    proxy.send(&Req::pay("other")).assert_executed(201);
    stop(proxy);
    let after = store.records();
    assert!(before.iter().all(|record| after.contains(record)));
}

fn newer_schema(backend: &Backend) {
    let upstream = Upstream::payments();
    let config = backend.proxy(&upstream);
    let proxy = config.start();
    proxy.send(&Req::pay("k1")).assert_executed(201);
    stop(proxy);
    let mut store = RawStore::new(backend, &config);
    let mut settings = store.settings();
    settings["added"] = json!({ "by": "a later release" });
    store.set_settings(&settings);
    match &mut store {
        RawStore::Embedded(path) => {
            for table in ["records", "clock", "settings"] {
                sqlite(path, &format!("ALTER TABLE {table} ADD added TEXT"));
                sqlite(path, &format!("UPDATE {table} SET added = 'kept'"));
            }
            sqlite(path, "CREATE TABLE added (value TEXT)");
        }
        RawStore::Postgres(server) => drop(server.sql(POSTGRES_ADDITIONS)),
        RawStore::Redis(redis) => redis::Cmd::lpush("oncegate:{mm}:added", "kept")
            .exec(redis)
            .unwrap(),
    }

    // A new route makes the instance rewrite the settings.
    let proxy = config.clone().route("name = 'new'\npath = '/new'").start();
    proxy.send(&Req::pay("k1")).assert_replayed(201);
    proxy.send(&Req::pay("k2")).assert_executed(201);
    assert_eq!(list_all(&proxy, "state=completed").len(), 2);
    stop(proxy);
    let rewritten = store.settings();
    assert!(
        rewritten != settings && rewritten["added"] == settings["added"],
        "{rewritten}"
    );
    if let RawStore::Embedded(path) = &store {
        assert_eq!(
            sqlite(
                path,
                "SELECT added FROM clock UNION ALL SELECT added FROM settings"
            ),
            ["kept", "kept"]
        );
    }
    assert_eq!(
        (upstream.executions("k1"), upstream.executions("k2")),
        (1, 1)
    );
}

fn newer_settings(backend: &Backend) {
    let upstream = Upstream::payments();
    let config = backend.proxy(&upstream);
    stop(config.start());
    let mut store = RawStore::new(backend, &config);
    let mut settings = store.settings();
    settings["minimum_reader"] = json!(2);
    store.set_settings(&settings);
    for config in [config.clone(), config.flag("--accept-config-change")] {
        let (code, log) = config.start_expecting_exit();
        assert!(
            code == 78 && log.contains("need a newer release") && !log.contains("--accept"),
            "{log}"
        );
        assert_eq!(store.settings(), settings);
    }
}

fn stored_secret(backend: &Backend) {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        if exchange.request.target.starts_with("/me") {
            exchange.respond(200, &[("X-User", "7")], b"");
        } else {
            exchange.pay();
        }
    }));
    let base = backend
        .proxy(&upstream)
        .defaults("scope = ['forward-auth']");
    let with_app = |app: &str| {
        let lookup = format!("request = 'GET /me?app={app}', identity = 'header:X-User'");
        base.clone()
            .defaults(&format!("forward_auth = {{ {lookup} }}"))
    };

    // An older release has stored an expanded value as this one stores a literal one.
    let proxy = with_app("canary-1").start();
    proxy.send(&Req::pay("k1")).assert_executed(201);
    stop(proxy);
    let mut store = RawStore::new(backend, &base);
    let mut settings = store.settings();
    settings["previous"] = settings["accepted"].clone();
    settings["previous"]["defaults"]["forward_auth.request"] = json!(["GET /me?app=canary-0"]);
    store.set_settings(&settings);
    assert_eq!(settings.to_string().matches("canary").count(), 2);

    let from_variable = |value| with_app("${APP}").env("APP", value);
    let expect_refused = |config: ProxyBuilder| {
        let (code, log) = config.start_expecting_exit();
        assert_eq!(code, 78, "{log}");
        assert!(log.contains("`forward_auth.request` changes"), "{log}");
        assert!(!log.contains("canary"), "{log}");
    };
    expect_refused(from_variable("canary-2"));
    expect_refused(with_app("public"));

    let proxy = from_variable("canary-1").start();
    proxy.send(&Req::pay("k1")).assert_replayed(201);
    stop(proxy);
    let settings = store.settings();
    assert!(!settings.to_string().contains("canary"), "{settings}");
    assert_eq!(
        settings["accepted"]["defaults"]["forward_auth.request"],
        json!(["digest 8e56a19c76f3bd0192d35ab2fe98909c67d3d37d4c3fb5925840e710745f85dd"])
    );
    expect_refused(from_variable("canary-2"));

    // Moving the value back into the file is no change, so the previous settings remain.
    let proxy = with_app("canary-1").start();
    proxy.send(&Req::pay("k1")).assert_replayed(201);
    stop(proxy);
    let proxy = from_variable("canary-0").start();
    proxy.wait_log_text("returning to the previous settings");
    assert_eq!(proxy.log_count("canary"), 0);
    assert_eq!(upstream.executions("k1"), 1);
}

fn unmarked_texts(backend: &Backend) {
    let upstream = Upstream::payments();
    let base = backend.proxy(&upstream);
    let route = |text: &str, method: &str| {
        format!(
            "name = 'pay'\npath = '/pay/{text}'\nhost = '{text}.test'\nmethods = ['{method}']\n\
             when = ['query:token={text}']\nscope = ['forward-auth', 'cookie:{text}']\n\
             forward_auth = {{ request = 'GET /me/{text}', identity = 'header:{text}' }}"
        )
    };
    let base = base.route("name = 'rest'\npath = '/pay/{*rest}'\nscope = ['header:a']");

    // An older release has stored an expanded value like a literal one, and without `expanded`.
    stop(base.clone().route(&route("canary", "POST")).start());
    let mut store = RawStore::new(backend, &base);
    let mut settings = store.settings();
    let accepted = settings["accepted"].as_object_mut().unwrap();
    accepted.remove("expanded");
    store.set_settings(&settings);

    let with_literals = base.clone().route(&route("public", "PUT"));
    for (config, expected) in [
        (&with_literals, "/pay/public"),
        (&with_literals, "`methods` changes to"),
        (&base, "`overlapping routes` changes to []"),
    ] {
        let (code, log) = config.start_expecting_exit();
        assert_eq!(code, 78, "{log}");

        let doctor = run_cli_in(config.dir(), &["doctor"]);
        for output in [log, doctor.stdout + &doctor.stderr] {
            assert!(output.contains(expected), "{output}");
            assert!(!output.contains("canary"), "{output}");
        }
    }

    // After one start, the store says that these values are literals.
    stop(base.clone().route(&route("canary", "POST")).start());
    let (_, log) = with_literals.start_expecting_exit();
    assert!(log.contains("/pay/canary"), "{log}");
}
