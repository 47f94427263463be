//! Streamed responses whose client has disconnected are drained and eventually closed.

use std::{thread, time::Duration};

use crate::support::{
    client::{Client, Req, parallel},
    proxy::Proxy,
    sync::Latch,
    upstream::{Script, Upstream},
};

#[test]
fn abandoned_event_stream_is_closed_and_does_not_block_the_pool() {
    let disconnects = ["end", "reset", "a byte, and the end", "a byte, and a reset"];

    parallel(disconnects.len(), |index| {
        let disconnect = disconnects[index];
        let upstream = Upstream::start(Script::on_request(|exchange| {
            if exchange.request.target == "/events" {
                exchange.begin_events(b"hello");
                // Stay idle until the proxy disconnects.
                exchange.read_to_end();
            } else {
                exchange.pay();
            }
        }));
        let proxy = Proxy::builder(&upstream)
            .set("upstream", "max_connections = 1")
            .set("upstream", "response_timeout = \"3s\"")
            .set("upstream", "max_execution = \"3s\"")
            .start();

        let mut client = Req::post("/events")
            .key("k1")
            .auth("alice")
            .body("{}")
            .begin(proxy.address());
        client.read_until(b"hello");
        proxy.send(&Req::pay("k2")).assert_executed(201);
        assert!(
            !upstream.is_closed(0),
            "{disconnect}: closed while the client was still connected"
        );

        // The proxy leaves this pipelined byte unread during the response, but must still detect
        // the disconnect.
        assert!(!disconnect.contains("byte") || client.send(b"G"));

        if disconnect.contains("reset") {
            client.reset()
        } else {
            drop(client)
        }
        upstream.wait_closed(0);
        proxy.send(&Req::pay("k3")).assert_executed(201);

        let mut client = proxy.send_raw([&Req::get("/events").bytes(), &b"G"[..]].concat());
        client.read_until(b"hello");
        drop(client);
        upstream.wait_closed(upstream.last_request().connection);
    });
}

#[test]
fn abandoned_large_response_is_drained() {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        exchange.chunked(200, &[]);
        exchange.chunk(&[b'x'; 2000]);
        script_latch.wait();
        if (0..16).all(|_| exchange.chunk(&vec![b'x'; 1 << 20])) {
            exchange.execute();
        }
    }));
    let proxy = Proxy::builder(&upstream)
        .set("upstream", "response_timeout = \"1s\"")
        .set("upstream", "max_execution = \"1s\"")
        .defaults("max_response_body = \"1KiB\"")
        .start();

    let mut clients: Vec<_> = ["k1", "k2", "k3"]
        .map(|key| Req::pay(key).begin(proxy.address()))
        .into();
    clients
        .iter_mut()
        .for_each(|client| drop(client.read_until(b"xxx")));
    // The outcomes are already recorded, so `max_execution` no longer applies.
    thread::sleep(Duration::from_millis(1100));
    clients.into_iter().for_each(Client::reset);
    latch.open();
    upstream.wait_executions(3);
}
