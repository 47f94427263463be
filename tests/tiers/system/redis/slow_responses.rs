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
    let proxy = Proxy::builder(&upstream)
        .store(&redis.url())
        .set("store", "timeout = \"5s\"")
        .start();

    let mut client = Req::pay("k").begin(proxy.address());
    client.read_until(b"first");
    redis.pause();
    latch.open();
    assert!(client.is_silent_for(Duration::from_millis(500)));

    redis.resume();
    assert_eq!(client.read_exactly(1), b"!");

    assert_eq!(
        proxy.send(&Req::pay("k")).assert_replayed(201).text(),
        "first!"
    );
    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn http_1_0_client_is_told_that_a_body_of_unknown_length_was_not_stored() {
    let redis = RedisServer::start();
    let (upstream, latch) = Upstream::events(b"first", b"");
    let proxy = Proxy::builder(&upstream)
        .store(&redis.url())
        .set("server", "listen = 'unix:proxy.sock'")
        .start();

    let mut client = proxy.send_raw(
        String::from_utf8(Req::pay("k").bytes())
            .unwrap()
            .replace("HTTP/1.1", "HTTP/1.0"),
    );
    latch.wait_for_waiters(1);
    assert!(client.is_silent_for(Duration::from_millis(400)));

    redis.pause();
    latch.open();
    assert_eq!(
        client.response().assert_marked(200, "unrecorded").text(),
        "first"
    );

    redis.resume();
    assert_eq!(
        proxy
            .send_until_settled(&Req::pay("k"))
            .assert_replayed(200)
            .text(),
        "first"
    );
    assert_eq!(upstream.executions("k"), 1);
}
