//! The embedded store forwards a request only after its claim is synced. It recovers from a write
//! that lacked space, but accepts no claim after a sync has failed.

use std::{fs, path::PathBuf, process::Command};

use crate::support::{
    backend::Backend,
    client::Req,
    disk::SmallDisk,
    metrics::Scrape,
    proxy::{Proxy, ProxyBuilder, stop},
    repo::repo_root,
    sync::Latch,
    upstream::{Script, Upstream},
};

const DISK_BYTES: usize = 24 << 20;

/// The files that make `tests/fixtures/disk_faults.c` inject its faults.
const FAIL_SYNC: &str = "FAIL_SYNC";
const EXCEED_QUOTA: &str = "EXCEED_QUOTA";

fn with_faults(mut builder: ProxyBuilder) -> ProxyBuilder {
    let library = builder.dir().join("disk_faults.so");
    let source = repo_root().join("tests/fixtures/disk_faults.c");
    let compiled = Command::new("cc")
        .args(["-shared", "-fPIC", "-o"])
        .args([&library, &source])
        .status();
    assert!(compiled.unwrap().success());

    for name in [FAIL_SYNC, EXCEED_QUOTA] {
        let trigger = builder.dir().join(name);
        builder = builder.env(name, trigger.to_str().unwrap());
    }
    builder.env("LD_PRELOAD", library.to_str().unwrap())
}

fn on_small_disk(upstream: &Upstream) -> (ProxyBuilder, SmallDisk) {
    let builder = Proxy::builder(upstream).store("file:disk/records.db");
    let options = format!("size={DISK_BYTES},mode=777");
    let disk = SmallDisk::mount(&builder.dir().join("disk"), &options);
    (builder, disk)
}

/// Makes payments until the write-ahead log grows, so that each further write needs space.
fn use_up_the_log(proxy: &Proxy, disk: &SmallDisk) {
    let wal_len = || {
        fs::metadata(disk.path().join("records.db-wal"))
            .unwrap()
            .len()
    };
    let initial_len = wal_len();

    for number in (0..).take_while(|_| wal_len() == initial_len) {
        let payment = Req::pay(&format!("earlier-{number}"));
        proxy.send(&payment).assert_executed(201);
    }
}

/// Uses up all space, and returns the file that has it.
fn fill(disk: &SmallDisk) -> PathBuf {
    let filler = disk.path().join("filler");
    fs::write(&filler, vec![1; DISK_BYTES]).unwrap_err();
    filler
}

#[track_caller]
fn expect_refused(proxy: &Proxy, key: &str) {
    proxy
        .send(&Req::pay(key))
        .assert_problem(503, "store-unavailable", "not-executed");
}

#[test]
fn outcome_that_met_a_full_disk_is_stored_once_there_is_space() {
    let upstream = Upstream::payments();
    let (builder, disk) = on_small_disk(&upstream);
    let mut proxy = builder.start();
    use_up_the_log(&proxy, &disk);

    let latch = Latch::new();
    let held = latch.clone();
    upstream.set_script(Script::on_request(move |exchange| {
        held.wait();
        exchange.pay();
    }));
    let mut running = Req::pay("during").begin(proxy.address());
    latch.wait_for_waiters(1);

    let filler = fill(&disk);
    latch.open();
    running.response().assert_marked(201, "unrecorded");
    expect_refused(&proxy, "after");
    proxy.wait_until("/readyz has the reason", || {
        let reasons = proxy.admin_get("/readyz").text();
        reasons.contains("store: low disk space")
    });

    fs::remove_file(filler).unwrap();
    proxy.wait_ready();
    proxy
        .send_until_settled(&Req::pay("after"))
        .assert_executed(201);
    proxy
        .send_until_settled(&Req::pay("during"))
        .assert_replayed(201);

    proxy.kill_9();
    proxy.restart();
    for key in ["during", "after"] {
        proxy.send(&Req::pay(key)).assert_replayed(201);
        assert_eq!(upstream.executions(key), 1, "{key}");
    }
}

#[test]
fn crash_on_a_full_disk_loses_no_record() {
    let upstream = Upstream::payments();
    let (builder, disk) = on_small_disk(&upstream);
    let mut proxy = builder.start();
    proxy.send(&Req::pay("before")).assert_executed(201);
    use_up_the_log(&proxy, &disk);

    let filler = fill(&disk);
    expect_refused(&proxy, "during");
    proxy.wait_log_text("new claims suspended");
    proxy.send(&Req::pay("before")).assert_replayed(201);

    proxy.kill_9();
    fs::remove_file(filler).unwrap();
    proxy.restart();
    proxy.send(&Req::pay("before")).assert_replayed(201);
    proxy.send(&Req::pay("during")).assert_executed(201);
    assert_eq!(
        ["before", "during"].map(|key| upstream.executions(key)),
        [1, 1]
    );
}

#[test]
fn exceeded_quota_stops_new_claims_only_while_it_lasts() {
    let upstream = Upstream::payments();
    let builder = with_faults(Backend::Embedded.proxy(&upstream));
    let trigger = builder.dir().join(EXCEED_QUOTA);
    let proxy = builder.start();
    proxy.send(&Req::pay("before")).assert_executed(201);

    fs::write(&trigger, "").unwrap();
    expect_refused(&proxy, "during");
    proxy.wait_log_text("new claims suspended");
    proxy.send(&Req::pay("before")).assert_replayed(201);

    fs::remove_file(&trigger).unwrap();
    proxy
        .send_until_settled(&Req::pay("during"))
        .assert_executed(201);
    assert_eq!(upstream.executions_total(), 2);
    stop(proxy);
}

#[test]
fn free_space_after_a_failed_sync_is_not_reported_as_a_recovery() {
    let (upstream, latch) = Upstream::with_latch();
    let (builder, disk) = on_small_disk(&upstream);
    let proxy = with_faults(builder).start();
    let mut running = Req::pay("running").begin(proxy.address());
    latch.wait_for_waiters(1);

    let filler = disk.path().join("filler");
    fs::write(&filler, vec![1; DISK_BYTES / 2]).unwrap();
    proxy.wait_log_text("reserved for requests in flight");
    fs::write(proxy.config.dir().join(FAIL_SYNC), "").unwrap();
    latch.open();
    running.response().assert_marked(201, "unrecorded");

    let count_recoveries = || proxy.log_count("claim suspension cleared");
    let recoveries = count_recoveries();
    fs::remove_file(filler).unwrap();
    proxy.wait_until("the free space is noticed", || {
        Scrape::fetch(&proxy).sum("oncegate_store_claims_suspended") == 0.0
    });

    expect_refused(&proxy, "after");
    proxy.wait_log_text("needs a restart");
    assert_eq!(count_recoveries(), recoveries);
}

#[test]
fn failed_sync_stops_new_claims_until_restart() {
    let upstream = Upstream::payments();
    // The failed claim is retried for four timeouts, which must end before the client gives up.
    let builder = with_faults(Backend::Embedded.proxy(&upstream)).set("store", "timeout = \"3s\"");
    let trigger = builder.dir().join(FAIL_SYNC);
    let mut proxy = builder.start();
    proxy.send(&Req::pay("before")).assert_executed(201);

    fs::write(&trigger, "").unwrap();
    proxy
        .send(&Req::pay("during"))
        .assert_problem(503, "store-unavailable", "not-executed");
    proxy.wait_log_text("the store cannot be written");

    // A later sync could succeed although the kernel has dropped the unwritten pages.
    fs::remove_file(&trigger).unwrap();
    proxy
        .send(&Req::pay("after"))
        .assert_problem(503, "store-unavailable", "not-executed");
    proxy.send(&Req::pay("before")).assert_replayed(201);
    proxy.wait_not_ready();

    proxy.kill_9();
    proxy.restart();
    proxy.send(&Req::pay("after")).assert_executed(201);
    proxy.send(&Req::pay("before")).assert_replayed(201);
    assert_eq!(
        ["before", "during", "after"].map(|key| upstream.executions(key)),
        [1, 0, 1]
    );
}
