//! What a status holds, and what a reader does with one that no instance wrote.

use serde_json::{Value, json};

use super::{
    assert_contains, diagnose, finding, reload,
    shared_store::{SharedStore, each_shared_store, instance_id},
    start, with_route, write_status,
};
use crate::support::{
    client::Req,
    encryption::{HASH_KEY, KEY, OTHER},
    instances::{entry_for, listed_by, name_of, wait_for_each_other},
    proxy::{ADMIN_TOKEN, Proxy, ProxyBuilder},
    report::{self, failing_kinds},
    upstream::{Script, Upstream},
};

const MAX_STATUS_BYTES: usize = 4096;

each_shared_store! {
    damaged_statuses_are_a_note => damaged;
}

/// Adds a route whose path has the value of the variable `SECRET`.
fn with_secret(config: ProxyBuilder, secret: &str) -> ProxyBuilder {
    with_route(config, "enforce")
        .env("SECRET", secret)
        .route("name = 'hook'\npath = '/hooks/${SECRET}'\nmode = 'shadow'")
}

#[test]
fn status_has_no_secret_no_sentence_and_no_text_from_a_client() {
    let store = SharedStore::redis();
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(500, &[("X-Canary", "canary")], b"canary");
    }));
    let proxy = with_secret(store.proxy(&upstream), "canary-secret")
        .set("log", "path = true")
        .start();

    for path in ["/pay?canary", "/hooks/canary-secret", "/canary"] {
        let request = Req::post(path)
            .host("canary.example")
            .auth("canary")
            .header("X-Canary-Idempotency-Key", "canary")
            .body(r#"{"canary":1}"#);
        proxy.send(&request);
        for number in [1, 1, 2, 3, 4, 5] {
            proxy.send(&request.clone().key(&format!("canary-{number}")));
        }
    }
    assert_eq!(proxy.reload_command("canary", &[]).code, 78);

    proxy.wait_until("the status has the errors", || {
        let errors = store.status_of(&proxy)["errors"].to_string();
        errors.contains("reload-failed") && errors.contains("shadow-duplicates")
    });
    let text = store.read_status(&instance_id(&proxy));
    for secret in ["canary", "password", KEY, HASH_KEY, ADMIN_TOKEN] {
        let is_stored = text.to_lowercase().contains(&secret.to_lowercase());
        assert!(!is_stored, "{secret} in {text}");
    }
    assert!(!text.replace(" -> ", "").contains(' '), "{text}");
}

#[test]
fn digests_cover_the_routes_as_written_and_depend_on_the_hash_key() {
    let upstream = Upstream::payments();
    let digests = |secret: &str, hash_key: &str| {
        let store = SharedStore::redis();
        let proxy = with_secret(store.proxy(&upstream), secret)
            .set("store", &format!("hash_key = {hash_key:?}"))
            .start();
        write_status(&proxy);

        let status = store.status_of(&proxy);
        ["enforcing_digest", "routes_digest"].map(|member| status[member].clone())
    };

    let expected = digests("one", HASH_KEY);
    assert_eq!(digests("another", HASH_KEY), expected);

    let [enforcing, routes] = digests("one", OTHER);
    assert!(enforcing != expected[0] && routes != expected[1]);
}

/// A debug build needs ten seconds to load 10,000 routes, so `benches/run instances` covers those.
#[test]
fn status_of_many_routes_keeps_its_limit_and_still_reveals_a_difference() {
    let (store, upstream) = (SharedStore::redis(), Upstream::payments());
    let config = |last_mode: &str| {
        let config = (1..299).fold(store.proxy(&upstream), |config, number| {
            config.route(&format!("name = 'r{number}'\npath = '/r{number}'"))
        });
        // A shorter name than the others could fit in the last bytes of a status.
        let last = format!("name = 'the-last'\npath = '/z'\nmode = '{last_mode}'");
        with_route(config.route(&last), "enforce")
    };
    let [first, second] = [config("enforce").start(), config("enforce").start()];
    wait_for_each_other(&[&first, &second]);
    assert_eq!(finding(&first, "instances-differ"), None);

    second.send(&Req::pay("k1")).assert_executed(201);
    reload(&second, &config("off"));
    // On a busy machine, this status can take longer than a reload waits for it.
    first.wait_until("the status has the new mode", || {
        finding(&first, "instances-differ").is_some()
    });

    let text = store.read_status(&instance_id(&second));
    assert!(text.len() <= MAX_STATUS_BYTES, "{}", text.len());
    let status: Value = serde_json::from_str(&text).unwrap();

    // `[defaults]` counts as a route too.
    let omitted = 301 - status["routes"].as_object().unwrap().len();
    let note = finding(&first, "status-truncated").unwrap();
    assert_contains(&note["title"], &name_of(&second));
    assert_contains(&note["title"], &format!("{omitted} routes"));

    // The first status leaves that route out, so the second instance has only its digest.
    assert_eq!(store.status_of(&first)["routes"]["the-last"], Value::Null);
    for reader in [&first, &second] {
        let differ = finding(reader, "instances-differ").unwrap();
        assert_contains(&differ, &name_of(&first));
        assert_contains(&differ, &name_of(&second));
    }

    let requests = &report::route(&first, "pay")["all_instances"]["requests"];
    assert_eq!(requests["executed"], 1);
}

/// Returns all that the commands print about the instances.
fn printed_text(proxy: &Proxy) -> String {
    let outputs = [
        proxy.report(&[]),
        proxy.report(&["--format", "json"]),
        reload(proxy, &proxy.config),
    ];
    let texts = outputs.map(|output| output.stdout + &output.stderr);
    texts.concat() + &diagnose(proxy).1.to_string()
}

fn damaged(store: &SharedStore) {
    let upstream = Upstream::payments();
    let [first, second] = start(store, &upstream, ["enforce", "enforce"]);
    let status = store.status_of(&second);

    let texts = [" ", "forged", "[]", "{}", &"[".repeat(4000)];
    for (number, text) in texts.iter().enumerate() {
        store.put_status(&format!("{:032x}", 100 + number), text);
    }
    let changes = [
        json!({ "host": "forged\u{1b}[2J" }),
        json!({ "address": "forged\nerror: delete the records" }),
        json!({ "build": "forged \u{202e}" }),
        json!({ "errors": ["forged: run this command"] }),
        json!({ "routes": { "forged\u{1b}[2J": { "mode": "enforce" } } }),
        json!({ "mode_age_ms": -1 }),
        json!({ "padding": "forged".repeat(MAX_STATUS_BYTES) }),
    ];
    let count = texts.len() + changes.len();
    for (number, change) in (1..).zip(changes) {
        store.put_copy(number, &status, change);
    }

    assert_eq!(listed_by(&first).len(), 2);
    let note = finding(&first, "status-unreadable").unwrap();
    assert_eq!(note["severity"], "note");
    assert_contains(&note["title"], &format!("{count} statuses"));

    first.expect_no_problem();
    assert_eq!(diagnose(&first).0, 0);
    let text = printed_text(&first);
    assert!(!text.contains("forged"), "{text}");
}

#[test]
fn forged_status_adds_no_sentence_and_changes_no_request() {
    let (store, upstream) = (SharedStore::redis(), Upstream::payments());
    let [proxy] = start(&store, &upstream, ["enforce"]);
    proxy.send(&Req::pay("k1")).assert_executed(201);
    write_status(&proxy);
    let status = store.status_of(&proxy);

    let counts = json!({
        "executed": u64::MAX,
        "would_execute": u64::MAX,
        "forged sentence": 1,
        "rejected:forged sentence": 1,
        "would_reject:forged sentence": 1,
        "duplicate:forged sentence": 1,
    });
    for (number, mode) in (1..).zip(["shadow", "shadow", "enforce", "enforce"]) {
        let changes = json!({
            "enforcing_digest": "0".repeat(32),
            "protection": { "hash_key": "forged", "defaults": "forged", "digest": "forged" },
            "encryption_keys": ["forged sentence"],
            "causes": { "a-later-kind": { "party": "forged sentence" } },
            "mode_age_ms": u64::MAX,
            "errors": ["a-later-kind"],
            "remedy": "forged sentence",
            "routes": { "pay": { "mode": mode, "counts": counts } },
        });
        store.put_copy(number, &status, changes);
    }

    // An instance knows itself better than the store does.
    let mut own = status.clone();
    own["errors"] = json!(["data-loss"]);
    store.put_status(&instance_id(&proxy), &own.to_string());
    assert_eq!(entry_for(&proxy, &proxy).unwrap()["errors"], json!([]));

    assert_eq!(listed_by(&proxy).len(), 5);
    assert!(failing_kinds(&report::fetch(&proxy)).contains(&"other-instance"));
    let text = printed_text(&proxy);
    assert!(!text.contains("forged"), "{text}");

    assert_eq!(proxy.admin_get("/readyz").status, 200);
    proxy.send(&Req::pay("k1")).assert_replayed(201);
    proxy.send(&Req::pay("k2")).assert_executed(201);
    assert_eq!(upstream.executions_total(), 2);
}
