//! `in_flight = "wait"` across instances that share one store.

use crate::support::{
    backend::{Backend, each_store},
    client::Req,
    settings::with_wait,
    upstream::Upstream,
};

each_store! {
    waiter_on_another_instance_receives_the_response => waiter_on_another_instance;
}

fn waiter_on_another_instance(backend: &Backend) {
    let (upstream, latch) = Upstream::with_latch();
    let proxies = [0, 1].map(|_| with_wait(backend.proxy(&upstream)).start());
    let mut first = Req::pay("k1").begin(proxies[0].address());
    upstream.wait_requests(1);
    let mut waiter = Req::pay("k1").begin(proxies[1].address());
    proxies[1].wait_for_waiters(1);
    latch.open();
    first.response().assert_executed(201);
    waiter.response().assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 1);
}
