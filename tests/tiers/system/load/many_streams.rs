//! With the default limits, one route's streams do not affect another route, and a burst of short
//! requests is admitted.

use crate::support::{
    bystander::Bystander,
    client::{Client, Req},
    proxy::Proxy,
    sync::Latch,
    upstream::{Script, Upstream},
};

/// Starts an API with endless streams under `/events`. Its response to a payment with `X-Slow`
/// pauses at the latch.
fn start() -> (Upstream, Latch, Proxy) {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        if exchange.request.target.starts_with("/events") {
            exchange.execute();
            exchange.begin_events(b"hello");
            exchange.read_to_end();
        } else if exchange.request.header("x-slow").is_some() {
            exchange.execute();
            exchange.begin_events(b"hello");
            script_latch.wait();
            exchange.last_chunk(&[]);
        } else {
            exchange.pay();
        }
    }));
    let builder = Proxy::builder(&upstream).route("name = 'events'\npath = '/events'");
    let proxy = builder.route("name = 'pay'\npath = '/pay'").start();
    (upstream, latch, proxy)
}

/// Requests `count` streams, a hundred at a time. Returns those that were admitted; the others must
/// get 503.
fn open_streams(proxy: &Proxy, path: &str, count: usize) -> Vec<Client> {
    let request = |number: &usize| {
        Req::post(path)
            .auth("stranger")
            .key(&format!("{path}{number}"))
    };
    let mut open = Vec::new();
    for batch in Vec::from_iter(0..count).chunks(100) {
        let clients: Vec<_> = batch
            .iter()
            .map(|number| request(number).begin(proxy.address()))
            .collect();
        for mut client in clients {
            let head = client.next_head().unwrap();
            if head.value("idempotency-status") == Some("executed") {
                client.read_until(b"hello");
                open.push(client);
            } else {
                client.read_until(b"problem:overloaded");
            }
        }
    }
    open
}

#[test]
fn streams_of_one_route_do_not_affect_another() {
    let (upstream, latch, proxy) = start();
    let bystander = Bystander::start(&[proxy.address()]);
    let mut streams = open_streams(&proxy, "/events", 4100);
    assert_eq!(streams.len(), 512);
    bystander.wait_payments(5);

    // One more than the route keeps recording, so that its limit is known to be reached.
    streams.drain(..257).for_each(Client::reset);
    proxy.wait_log_text("too many are being recorded");
    let payment = Req::pay("slow").header("X-Slow", "1");
    let mut client = payment.begin(proxy.address());
    client.read_until(b"hello");
    client.reset();
    proxy.wait_until("the disconnect is logged", || {
        proxy.log_count("\"bytes\":5,") == 258
    });
    latch.open();
    assert_eq!(
        proxy
            .send_until_not(&payment, "in-progress")
            .assert_replayed(200)
            .text(),
        "hello"
    );
    bystander.finish(&upstream);
    let streams_executed: usize = (0..4100)
        .map(|number| upstream.executions(&format!("/events{number}")))
        .sum();
    assert_eq!((streams_executed, upstream.executions("slow")), (512, 1));
}

#[test]
fn unrouted_requests_have_no_default_limit() {
    let (upstream, _, proxy) = start();
    assert_eq!(open_streams(&proxy, "/events/unrouted", 600).len(), 600);
    assert_eq!(upstream.executions_total(), 600);
}

#[test]
fn burst_of_500_requests_is_admitted() {
    let (upstream, latch) = Upstream::with_latch();
    // One route can use three quarters of the limit.
    let builder = Proxy::builder(&upstream).set("upstream", "max_connections = 667");
    let proxy = builder.route("name = 'pay'\npath = '/pay'").start();

    let clients: Vec<_> = (0..500)
        .map(|number| Req::pay(&format!("k{number}")).begin(proxy.address()))
        .collect();
    latch.wait_for_waiters(500);

    latch.open();
    for mut client in clients {
        client.response().assert_executed(201);
    }
    assert_eq!(upstream.executions_total(), 500);
}
