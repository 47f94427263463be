//! `store.max_size`, and a disk that is really full.

use std::fs;

use super::{expect_unavailable, proxy};
use crate::support::{
    client::Req,
    disk::SmallDisk,
    keys::purge,
    metrics::Scrape,
    postgres::PostgresServer,
    proxy::Proxy,
    upstream::{Script, Upstream, incompressible_bytes},
};

fn large_responses() -> Upstream {
    let page = incompressible_bytes(200_000, 1);
    Upstream::start(Script::on_request(move |exchange| {
        exchange.execute();
        exchange.respond(201, &[], &page);
    }))
}

fn usage(proxy: &Proxy) -> f64 {
    Scrape::fetch(proxy).get("oncegate_store_usage_ratio")
}

fn is_full(proxy: &Proxy) -> bool {
    proxy.admin_get("/readyz").text().contains("store: full")
}

#[test]
fn limit_holds_through_a_crash_and_is_lifted_by_a_purge() {
    let (mut postgres, upstream) = (PostgresServer::start(), large_responses());
    let config = proxy(&upstream, &postgres.url())
        .set("store", "max_size = \"4MiB\"")
        .set("store", "timeout = \"5s\"");
    let first = config.start();
    let stored = (0..100)
        .take_while(|key| first.send(&Req::pay(&format!("k{key}"))).status == 201)
        .count();
    assert!((20..40).contains(&stored), "{stored}");
    drop(first);

    postgres.restart();
    let proxy = config.skip_ready_wait().start();
    proxy.wait_until("the store is full", || {
        is_full(&proxy) && usage(&proxy) >= 1.0
    });
    expect_unavailable(&proxy, &upstream, "new");
    proxy.send(&Req::pay("k0")).assert_replayed(201);
    purge(&proxy, "--route _defaults --all-ages --reason test");
    proxy.wait_ready();
    proxy.send(&Req::pay("new")).assert_executed(201);
}

#[test]
fn estimate_follows_a_mix_of_sizes_and_their_expiry() {
    let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    let proxy = proxy(&upstream, &postgres.url())
        .set("store", "max_size = \"38MiB\"")
        .start();

    // With their columns and index entries, the small records take 10 MB, and so do the large ones.
    postgres.sql(
        "INSERT INTO oncegate.records (namespace, id, state, written_at, expires_at, record)
         SELECT 'other', sha256(int8send(n)), 'completed', now(), 'infinity',
             repeat('x', CASE WHEN n <= 10 THEN 1000000 ELSE 650 END)::bytea
         FROM generate_series(1, 10010) n",
    );
    proxy.wait_until("both are counted", || (0.45..0.55).contains(&usage(&proxy)));

    postgres.sql("UPDATE oncegate.records SET expires_at = now() WHERE length(record) > 650");
    proxy.wait_until("the small ones remain", || {
        (0.2..0.3).contains(&usage(&proxy))
    });
}

#[test]
fn full_disk_stops_new_keys_until_a_large_record_fits() {
    let (postgres, upstream) = (PostgresServer::start(), large_responses());
    let owner = std::os::unix::fs::MetadataExt::uid(&fs::metadata(postgres.dir()).unwrap());
    let disk = SmallDisk::mount(
        &postgres.dir().join("disk"),
        &format!("size=8m,uid={owner}"),
    );
    fs::write(disk.path().join("other"), vec![1; 6 << 20]).unwrap();
    postgres.sql(&format!(
        "CREATE TABLESPACE small OWNER app LOCATION '{}'",
        disk.path().display()
    ));
    postgres.sql("ALTER ROLE app SET default_tablespace = small");
    let proxy = proxy(&upstream, &postgres.url()).buffer_responses().start();

    let send = |key: usize| proxy.send(&Req::pay(&format!("k{key}")));
    let stored = (0..20)
        .take_while(|key| send(*key).idempotency_status() == "executed")
        .count();
    // Claims are small, and would still fit.
    expect_unavailable(&proxy, &upstream, "new");
    proxy.wait_log("the cause", |event| event["cause"] == "the store is full");
    // `/readyz` may still give the answer that it cached at startup.
    proxy.wait_not_ready();
    assert!(is_full(&proxy));
    proxy.wait_log_text("PostgreSQL has run out of disk space; free some");
    proxy.wait_until("two test writes have failed", || {
        expect_unavailable(&proxy, &upstream, "new");
        postgres.log().matches("SELECT oncegate.test_write").count() >= 2
    });
    assert!(is_full(&proxy) && upstream.executions_total() <= stored + 1);
    send(0).assert_replayed(201);

    fs::remove_file(disk.path().join("other")).unwrap();
    proxy.wait_ready();
    proxy.send(&Req::pay("new")).assert_executed(201);
    assert_eq!(
        postgres.sql(
            "SELECT DISTINCT namespace FROM oncegate.records WHERE namespace <> 'oncegate/status'"
        ),
        "oncegate"
    );
}
