//! Only one process at a time can use an embedded store file.

use crate::support::{client::Req, proxy::Proxy, upstream::Upstream};

#[test]
fn second_process_on_the_same_file_is_rejected() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).store("file:records.db").start();
    let second = proxy.config.clone();
    let (code, log) = second.start_expecting_exit();
    assert_eq!(code, 73, "{log}");
    assert!(log.contains("records.db"), "the message names the file: {log}");
    proxy.send(&Req::pay("k1")).expect(201, "", "executed");
}
