//! A status is no record: it is not listed, purged, migrated or counted as lost.

use serde_json::json;

use super::{
    assert_contains, finding,
    shared_store::{
        Holder, REDIS_INDEX, SharedStore, each_shared_store, instance_id, on_all_at_once,
        redis_key, run,
    },
    start, with_route, write_status,
};
use crate::{
    redis::mentions_data_loss,
    support::{
        client::Req,
        instances::{lists, wait_for_each_other},
        keys::{expect_success, purge, records},
        metrics::Scrape,
        proxy::{ProxyBuilder, run_cli_in},
        report::{self, kinds},
        upstream::Upstream,
    },
};

each_shared_store! {
    statuses_are_neither_listed_nor_purged => not_listed;
    lost_statuses_are_no_data_loss => lost;
}

fn not_listed(store: &SharedStore) {
    let upstream = Upstream::payments();
    let [first, second] = start(store, &upstream, ["enforce", "enforce"]);
    first.send(&Req::pay("k1")).assert_executed(201);

    assert_eq!(records(&first, &[]).len(), 1);
    for state in ["unreadable", "unknown", "claimed"] {
        assert_eq!(records(&first, &["--state", state]).len(), 0, "{state}");
    }
    assert_eq!(Scrape::fetch(&first).sum("oncegate_unknown_records"), 0.0);

    let output = purge(&first, "--route pay --all-ages --reason test");
    assert_contains(output, "1 record");
    assert_eq!(records(&first, &[]).len(), 0);
    assert!(lists(&first, &[&first, &second]));
}

fn lost(store: &SharedStore) {
    let upstream = Upstream::payments();
    let [first, second] = start(store, &upstream, ["enforce", "enforce"]);
    first.send(&Req::pay("k1")).assert_executed(201);

    match store.holder() {
        Holder::Redis(server) => {
            let keys = [&first, &second].map(|proxy| redis_key(&instance_id(proxy)));
            run(server, &format!("DEL {REDIS_INDEX} {}", keys.join(" ")));
        }
        Holder::Postgres(server) => {
            server.sql("DELETE FROM oncegate.records WHERE namespace <> 'oncegate'");
        }
    }

    // The next writes come after several checks for data loss.
    wait_for_each_other(&[&first, &second]);
    second.send(&Req::pay("k1")).assert_replayed(201);
    second.send(&Req::pay("k2")).assert_executed(201);
    for proxy in [&first, &second] {
        assert_eq!(kinds(&report::fetch(proxy)), [""; 0]);
        assert!(!mentions_data_loss(&proxy.log_text()));
    }
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn new_statuses_do_not_hide_a_flush() {
    let (store, upstream) = (SharedStore::redis(), Upstream::payments());
    let [first, second] = start(&store, &upstream, ["enforce", "enforce"]);
    first.send(&Req::pay("k1")).assert_executed(201);

    first.sigstop();
    run(&store.redis_servers()[0], "FLUSHALL");
    store.put_status(&instance_id(&second), "{}");
    first.sigcont();

    first
        .send(&Req::pay("k1"))
        .assert_problem(503, "store-unavailable", "not-executed");
    first.wait_until("the loss is reported", || {
        finding(&first, "data-loss").is_some()
    });
    assert_eq!(upstream.executions("k1"), 1);
}

fn migrate(from: &str, to: &ProxyBuilder) -> String {
    to.write();
    expect_success(run_cli_in(to.dir(), &["migrate", "--from", from]))
}

#[test]
fn migration_copies_no_status() {
    on_all_at_once(|source| {
        let (destination, upstream) = (SharedStore::redis(), Upstream::payments());
        let [first, _second] = start(source, &upstream, ["enforce", "enforce"]);
        first.send(&Req::pay("k1")).assert_executed(201);

        let config = with_route(destination.proxy(&upstream), "enforce");
        assert_contains(migrate(&source.url(), &config), "copied 1 record");
        let copied = destination.redis_servers()[0].command(&["KEYS", "*status*"]);
        assert_eq!(copied, "*0\r\n");

        let moved = config.start();
        moved.send(&Req::pay("k1")).assert_replayed(201);
        assert!(lists(&moved, &[&moved]));
        assert_eq!(upstream.executions_total(), 1);
    });
}

#[test]
fn statuses_in_the_destination_do_not_stop_a_migration() {
    on_all_at_once(|destination| {
        let (source, upstream) = (SharedStore::redis(), Upstream::payments());
        let [old] = start(&source, &upstream, ["enforce"]);
        old.send(&Req::pay("k1")).assert_executed(201);
        write_status(&old);
        destination.put_copy(1, &source.status_of(&old), json!({}));

        let config = with_route(destination.proxy(&upstream), "enforce");
        assert_contains(migrate(&source.url(), &config), "copied 1 record");

        config.start().send(&Req::pay("k1")).assert_replayed(201);
        assert_eq!(upstream.executions_total(), 1);
    });
}
