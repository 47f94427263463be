//! The end of a streamed response waits for the store.

use std::time::Duration;

use crate::support::{
    client::Req,
    proxy::Proxy,
    redis::RedisServer,
    sync::Latch,
    upstream::{Script, Upstream},
};

#[test]
fn last_byte_is_sent_after_the_response_is_stored() {
    let redis = RedisServer::start();
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        exchange.execute();
        exchange.send(b"HTTP/1.1 201 Created\r\nContent-Length: 6\r\n\r\nfirst");
        script_latch.wait();
        exchange.send(b"!");
    }));
    let proxy = Proxy::builder(&upstream).store(&redis.url()).set("store", "timeout = \"5s\"").start();
    let mut client = Req::pay("k").begin(proxy.address());
    client.read_until(b"first");
    redis.pause();
    latch.open();
    assert!(client.is_silent_for(Duration::from_millis(500)));
    redis.resume();
    assert_eq!(client.read_exactly(1), b"!");
    assert_eq!(proxy.send(&Req::pay("k")).expect(201, "", "replayed").text(), "first!");
    assert_eq!(upstream.executions("k"), 1);
}
