//! Large protected uploads to an upstream that responds early or reads late.

use std::time::Duration;

use crate::support::{
    client::Req,
    proxy::Proxy,
    sync::Latch,
    upstream::{Script, Upstream},
};

#[test]
fn upstream_that_does_not_read_is_504() {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(Script::on_head(move |exchange| {
        script_latch.wait();
        exchange.read_body();
        exchange.pay();
    }));

    // The body must exceed the socket buffers.
    let proxy = Proxy::builder(&upstream)
        .set("upstream", "response_timeout = \"300ms\"")
        .defaults("max_request_body = \"32MiB\"")
        .start();
    let request = Req::pay("unread").body(vec![b'x'; 24 << 20]);

    proxy
        .send(&request)
        .assert_problem(504, "outcome-unknown", "in-progress");
    proxy
        .send(&request)
        .assert_problem(409, "in-progress", "in-progress");

    latch.open();
    proxy
        .send_until_not(&request, "in-progress")
        .assert_replayed(201);
    assert_eq!(upstream.executions("unread"), 1);
}

#[test]
fn early_response_is_stored() {
    let upstream = Upstream::start(Script::on_head(|exchange| {
        exchange.execute();
        exchange.respond(422, &[("Connection", "close")], b"early");
        exchange.read_to_end();
    }));
    let proxy = Proxy::builder(&upstream)
        .defaults("max_request_body = \"32MiB\"")
        .reuse_connections()
        .start();
    proxy.wait_for_reuse();

    let request = Req::pay("early").body(vec![b'x'; 8 << 20]);
    for status in ["executed", "replayed"] {
        let response = proxy.send(&request);
        response.assert_marked(422, status);
        assert_eq!(response.text(), "early");
    }
    assert_eq!(upstream.executions("early"), 1);

    // The connection must not be reused, because its request body may be unfinished.
    upstream.set_script(Script::pay());
    proxy.send(&Req::pay("after")).assert_executed(201);
    assert_eq!(upstream.executions("after"), 1);
}

/// Starts an upstream that responds immediately and reads the body only once the latch opens.
fn late_reading_upstream(status: u16, size: usize) -> (Upstream, Latch) {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(Script::on_head(move |exchange| {
        exchange.respond(status, &[], b"accepted");
        script_latch.wait();
        exchange.read_body();
        if exchange.request.body.bytes.len() == size {
            exchange.execute();
        }
        exchange.read_to_end();
    }));
    (upstream, latch)
}

/// Larger than the socket buffers.
const LARGE: usize = 16 << 20;

#[test]
fn upload_continues_after_early_response() {
    for (status, has_reuse) in [(202, false), (303, false), (202, true), (303, true)] {
        let (upstream, latch) = late_reading_upstream(status, LARGE);
        let builder = Proxy::builder(&upstream).defaults("max_request_body = \"32MiB\"");
        let request = Req::pay("k1").body(vec![b'x'; LARGE]);
        let proxy = if has_reuse {
            let proxy = builder.reuse_connections().start();
            proxy.wait_for_reuse();
            proxy
        } else {
            builder.start()
        };

        proxy.send(&request).assert_executed(status);
        let first = upstream.last_request().connection;
        proxy.send(&request).assert_replayed(status);

        latch.open();
        upstream.wait_executions(1);
        // The upstream may still be processing, so the connection stays open but is not reused.
        proxy.send(&Req::pay("k2")).assert_executed(status);
        assert!(upstream.last_request().connection != first && !upstream.is_closed(first));
    }
}

#[test]
fn shutdown_waits_for_upload_after_early_response() {
    let (upstream, latch) = late_reading_upstream(202, LARGE);
    let mut proxy = Proxy::builder(&upstream)
        .defaults("max_request_body = \"32MiB\"")
        .start();

    proxy
        .send(&Req::pay("k1").body(vec![b'x'; LARGE]))
        .assert_executed(202);

    proxy.sigterm();
    proxy.wait_until("the listener is closed", || {
        proxy.address().connect().is_err()
    });
    latch.open();
    upstream.wait_executions(1);
    assert_eq!(proxy.wait_exit(Duration::from_secs(5)), 0);
}
