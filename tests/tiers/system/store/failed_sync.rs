//! The embedded store forwards a request only after its claim is synced, and accepts no claim after
//! a sync has failed.

use std::{fs, process::Command};

use crate::support::{backend::Backend, client::Req, repo::repo_root, upstream::Upstream};

#[test]
fn failed_sync_stops_new_claims_until_restart() {
    let upstream = Upstream::payments();
    // The failed claim is retried for four timeouts, which must end before the client gives up.
    let builder = Backend::Embedded
        .proxy(&upstream)
        .set("store", "timeout = \"3s\"");
    let (library, trigger) = (
        builder.dir().join("fail_sync.so"),
        builder.dir().join("fail"),
    );
    let source = repo_root().join("tests/fixtures/fail_sync.c");
    assert!(
        Command::new("cc")
            .args(["-shared", "-fPIC", "-o"])
            .args([&library, &source])
            .status()
            .unwrap()
            .success()
    );
    let builder = builder
        .env("LD_PRELOAD", library.to_str().unwrap())
        .env("FAIL_SYNC", trigger.to_str().unwrap());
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
