//! Only one process at a time can use an embedded store file. A shadow-only instance can start
//! without it.

use crate::support::{client::Req, proxy::Proxy, upstream::Upstream};

#[test]
fn second_process_on_the_same_file_is_rejected() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).store("file:records.db").start();
    let second = proxy.config.clone();
    let (code, log) = second.start_expecting_exit();
    assert_eq!(code, 73, "{log}");
    assert!(
        log.contains("records.db"),
        "the message names the file: {log}"
    );
    proxy.send(&Req::pay("k1")).assert_executed(201);
}

#[test]
fn shadow_instance_starts_on_a_locked_file_and_enforces_only_once_it_is_open() {
    let upstream = Upstream::payments();
    let enforcing = Proxy::builder(&upstream)
        .store("file:records.db")
        .defaults("store_down = \"bypass\"");
    let mut owner = enforcing.start();
    owner.send(&Req::pay("k1")).assert_executed(201);
    let proxy = enforcing.clone().defaults("mode = \"shadow\"").start();
    proxy.wait_log_text("in use by another process");
    proxy.send(&Req::pay("k2")).assert_unmarked(201);

    assert!(
        proxy
            .reload(&enforcing)
            .unwrap_err()
            .contains("cannot compare")
    );
    owner.kill_9();
    proxy.wait_until("the reload succeeds", || proxy.reload(&enforcing).is_ok());
    proxy
        .send_until_settled(&Req::pay("k1"))
        .assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn shadow_instance_starts_on_a_damaged_file_and_does_not_change_it() {
    let upstream = Upstream::payments();
    let config = Proxy::builder(&upstream)
        .store("file:records.db")
        .defaults("mode = \"shadow\"");
    let (path, content) = (config.dir().join("records.db"), vec![b'x'; 8192]);
    std::fs::write(&path, &content).unwrap();
    let proxy = config.start();
    proxy.wait_log_text("starting without the store");
    proxy.send(&Req::pay("k1")).assert_unmarked(201);
    assert_eq!(std::fs::read(&path).unwrap(), content);
}
