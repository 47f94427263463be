//! What `report`, `reload` and `doctor` say about the other instances.

use serde_json::{Value, json};

use super::{
    assert_contains, diagnose, finding, reload,
    shared_store::{SharedStore, each_shared_store},
    start, with_route, write_status,
};
use crate::support::{
    backend::Backend,
    client::Req,
    instances::{entry_for, listed_by, lists, name_of, wait_for_each_other},
    proxy::Proxy,
    report::{self, failing_kinds, kinds},
    upstream::Upstream,
};

each_shared_store! {
    reload_of_one_of_two_instances_is_reported => partial_reload;
    error_of_another_instance_fails_the_check => other_error;
}

fn partial_reload(store: &SharedStore) {
    let upstream = Upstream::payments();
    let [first, second] = start(store, &upstream, ["shadow", "shadow"]);
    let enforcing = with_route(store.proxy(&upstream), "enforce");

    let output = reload(&first, &enforcing);
    let still_runs = format!("{} still runs other routes", name_of(&second));
    assert_contains(output.stdout, &still_runs);

    first.send(&Req::pay("k1")).assert_executed(201);
    second.send(&Req::pay("k1")).assert_unmarked(201);
    assert_eq!(upstream.executions("k1"), 2);

    let difference = format!(
        "`pay` enforces on {}, but not on {}",
        name_of(&first),
        name_of(&second)
    );
    for proxy in [&first, &second] {
        let differ = finding(proxy, "instances-differ").unwrap();
        assert_eq!(differ["severity"], "warning", "{differ}");
        assert_eq!(differ["routes"], json!(["pay"]));

        let text = proxy.report(&[]).stdout;
        for part in [&difference, "retries can execute again", "namespace"] {
            assert_contains(&text, part);
        }
    }

    let (code, row) = diagnose(&first);
    assert_eq!((code, &row["verdict"]), (0, &json!("warn")), "{row}");
    assert_contains(row, &name_of(&second));

    let output = reload(&second, &enforcing);
    assert!(!output.stdout.contains("still runs"), "{output:?}");
    for proxy in [&first, &second] {
        assert_eq!(finding(proxy, "instances-differ"), None);
        assert_eq!(finding(proxy, "other-routes"), None);
    }
    assert_eq!(diagnose(&first).1["verdict"], "ok");

    second.send(&Req::pay("k1")).assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 2);
}

fn other_error(store: &SharedStore) {
    let upstream = Upstream::payments();
    let [first, second] = start(store, &upstream, ["enforce", "enforce"]);
    let break_file = |proxy: &Proxy| assert_eq!(proxy.reload_command("typo", &[]).code, 78);
    first.expect_no_problem();

    break_file(&second);
    first.wait_until("the check fails", || {
        failing_kinds(&report::fetch(&first)) == ["other-instance"]
    });
    let title = &finding(&first, "other-instance").unwrap()["title"];
    assert_contains(title, &name_of(&second));
    assert_contains(title, "reload-failed");
    assert_eq!(failing_kinds(&report::fetch(&second)), ["reload-failed"]);

    // An error that this instance has too is not repeated.
    break_file(&first);
    assert_eq!(failing_kinds(&report::fetch(&first)), ["reload-failed"]);

    write_status(&first);
    write_status(&second);
    first.expect_no_problem();
    second.expect_no_problem();
}

#[test]
fn counts_cover_all_instances_and_older_members_only_this_one() {
    let (store, upstream) = (SharedStore::redis(), Upstream::payments());
    let [first, second] = start(&store, &upstream, ["shadow", "shadow"]);
    let without_key = Req::post("/pay").auth("a");

    for request in [&Req::pay("k1"), &Req::pay("k2"), &without_key] {
        first.send(request).assert_unmarked(201);
    }
    for request in [&Req::pay("k3"), &without_key] {
        second.send(request).assert_unmarked(201);
    }

    // Nothing but the passing of time makes the instances write these counts.
    for (proxy, own) in [(&first, 2), (&second, 1)] {
        proxy.wait_until("the report has all five", || {
            let text = proxy.report(&[]).stdout;
            text.contains("would have refused 2 of 5")
        });
        let route = report::route(proxy, "pay");
        assert_eq!(route["shadow"]["would_execute"], own);
        assert_eq!(route["all_instances"]["shadow"]["would_execute"], 3);
    }

    let text = first.report(&[]).stdout;
    for proxy in [&first, &second] {
        assert_contains(&text, &name_of(proxy));
    }
    assert_eq!(upstream.executions_total(), 5);
}

#[test]
fn executions_and_replays_of_all_instances_are_added_up() {
    let (store, upstream) = (SharedStore::postgres(), Upstream::payments());
    let [first, second] = start(&store, &upstream, ["enforce", "enforce"]);

    first.send(&Req::pay("k1")).assert_executed(201);
    second.send(&Req::pay("k1")).assert_replayed(201);
    second.send(&Req::pay("k2")).assert_executed(201);
    write_status(&second);

    report::wait_for_totals(&first, "pay", "2 executed, 1 replayed");
    let route = report::route(&first, "pay");
    assert_eq!(route["requests"]["executed"], 1);
    assert_eq!(route["requests"]["replayed"], 0);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn rows_of_another_mode_say_where_they_come_from() {
    let (store, upstream) = (SharedStore::redis(), Upstream::payments());
    let [enforcing, shadowing] = start(&store, &upstream, ["enforce", "shadow"]);

    enforcing.send(&Req::pay("k1")).assert_executed(201);
    shadowing.send(&Req::pay("k2")).assert_unmarked(201);

    for (proxy, executed, predicted) in [
        (
            &enforcing,
            "pay (enforce): 1 executed\n",
            "would have been executed on instances in shadow mode (first",
        ),
        (
            &shadowing,
            "pay (shadow): 1 executed on enforcing instances\n",
            "would have been executed (first",
        ),
    ] {
        proxy.wait_until("the card has the rows of both", || {
            let text = proxy.report(&[]).stdout;
            text.contains(executed) && text.contains(predicted)
        });
    }
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn missing_route_has_the_mode_of_that_instances_defaults() {
    let (store, upstream) = (SharedStore::redis(), Upstream::payments());
    let defaults = |mode: &str| store.proxy(&upstream).defaults(&format!("mode = '{mode}'"));
    let first = with_route(defaults("enforce"), "enforce").start();
    let second = defaults("enforce").start();
    wait_for_each_other(&[&first, &second]);

    for proxy in [&first, &second] {
        assert_eq!(finding(proxy, "instances-differ"), None);
    }

    reload(&first, &with_route(defaults("enforce"), "shadow"));
    for proxy in [&first, &second] {
        let differ = finding(proxy, "instances-differ").unwrap();
        assert_eq!(differ["routes"], json!(["pay"]));
    }

    reload(&first, &with_route(defaults("off"), "enforce"));
    reload(&second, &defaults("off"));
    for proxy in [&first, &second] {
        let differ = finding(proxy, "instances-differ").unwrap();
        assert_eq!(differ["routes"], json!(["pay"]));
    }

    // Neither shadow mode nor a route that is off stops a retry.
    reload(&first, &with_route(defaults("off"), "shadow"));
    for proxy in [&first, &second] {
        assert_eq!(finding(proxy, "instances-differ"), None);
    }
}

#[test]
fn draining_instance_is_listed_but_does_not_differ() {
    let (store, upstream) = (SharedStore::redis(), Upstream::payments());
    let [new] = start(&store, &upstream, ["enforce"]);
    let old = with_route(store.proxy(&upstream), "shadow")
        .set("server", "shutdown_delay = '1m'")
        .start();
    wait_for_each_other(&[&new, &old]);
    assert!(finding(&new, "instances-differ").is_some());

    old.sigterm();
    new.wait_until("the old instance is draining", || {
        entry_for(&new, &old).unwrap()["draining"] == true
    });

    assert_eq!(kinds(&report::fetch(&new)), [""; 0]);
    let output = reload(&new, &new.config);
    assert!(!output.stdout.contains("still runs"), "{output:?}");
    assert_ne!(diagnose(&new).1["verdict"], "warn");
}

#[test]
fn other_routes_and_builds_are_notes() {
    let (store, upstream) = (SharedStore::redis(), Upstream::payments());
    let [first, second] = start(&store, &upstream, ["enforce", "enforce"]);
    store.put_copy(1, &store.status_of(&first), json!({ "build": "9.9.9" }));

    let output = reload(
        &second,
        &second.config.clone().defaults("retention = '48h'"),
    );
    assert_contains(output.stdout, &name_of(&first));

    assert_eq!(finding(&first, "instances-differ"), None);
    for (kind, name) in [
        ("other-routes", &*name_of(&second)),
        ("other-builds", "copy-1"),
    ] {
        let note = finding(&first, kind).unwrap();
        assert_eq!(note["severity"], "note");
        assert_contains(&note["title"], name);
    }
    first.expect_no_problem();

    let (code, row) = diagnose(&first);
    assert_eq!(code, 0, "{row}");
    assert_contains(&row, &name_of(&second));
    assert!(!row.to_string().contains(&name_of(&first)), "{row}");
}

#[test]
fn instances_in_two_namespaces_do_not_see_each_other() {
    for store in [SharedStore::redis(), SharedStore::postgres()] {
        let upstream = Upstream::payments();
        for server in store.redis_servers() {
            server.command(&["ACL", "SETUSER", "oncegate", "~other:*"]);
        }

        let [first] = start(&store, &upstream, ["enforce"]);
        let second = with_route(store.proxy(&upstream), "shadow")
            .set("store", "namespace = 'other'")
            .start();

        write_status(&second);
        for proxy in [&first, &second] {
            assert!(lists(proxy, &[proxy]), "{:?}", listed_by(proxy));
            assert_eq!(kinds(&report::fetch(proxy)), [""; 0]);
        }
    }
}

#[test]
fn output_of_a_single_instance_mentions_no_others() {
    let (redis, postgres) = (SharedStore::redis(), SharedStore::postgres());
    let upstream = Upstream::payments();

    for config in [
        Backend::Embedded.proxy(&upstream),
        redis.proxy(&upstream),
        postgres.proxy(&upstream),
    ] {
        let proxy = with_route(config, "enforce").start();
        proxy.send(&Req::pay("k1")).assert_executed(201);

        let changed = proxy.config.clone().defaults("retention = '48h'");
        changed.write();
        assert_eq!(diagnose(&proxy), (0, Value::Null));

        let text = reload(&proxy, &changed).stdout + &proxy.report(&[]).stdout;
        for part in [&name_of(&proxy), "instances", "each instance"] {
            assert!(!text.contains(part), "{part:?} in {text}");
        }
    }
}
