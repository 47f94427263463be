//! A retry without a key waits on one instance, while another operation ends the window of the
//! first request on another instance.

use crate::support::{
    backend::{Backend, on_stores},
    client::Req,
    settings::{with_wait, with_window},
    sync::Latch,
    upstream::{Script, Upstream},
};

on_stores!([postgres, redis], waiting_retry_never_executes => waiting_retry);
on_stores!([postgres, redis], waiter_notices_the_turn_of_an_identical_request => waiting_twin);

fn waiting_retry(backend: &Backend) {
    for other_status in [201, 429] {
        let latch = Latch::new();
        let script_latch = latch.clone();
        let upstream = Upstream::start(Script::on_request(move |exchange| {
            script_latch.wait();
            if exchange.request.header("x-state") == Some("on") {
                exchange.pay();
            } else {
                exchange.respond(other_status, &[], b"");
            }
        }));
        let [busy, paused] =
            [(); 2].map(|()| with_wait(with_window(backend.proxy(&upstream), "1h")).start());
        let path = format!("/light/{other_status}");
        let switch = |state| Req::post(&path).auth("a").header("X-State", state);

        let mut first = switch("on").begin(busy.address());
        upstream.wait_requests(1);
        let mut retry = switch("on").begin(paused.address());
        paused.wait_for_waiters(1);

        // The retry reads the record again only after the other operation has ended.
        paused.sigstop();
        latch.open();
        first.response().assert_executed(201);
        assert_eq!(busy.send(&switch("off")).status, other_status);
        paused.sigcont();

        let answer = retry.response();
        if other_status == 429 {
            answer.assert_replayed(201);
        } else {
            answer.assert_problem(409, "outcome-unknown", "unknown");
        }
        assert_eq!(upstream.requests().len(), 2);
    }
}

fn waiting_twin(backend: &Backend) {
    let (upstream, latch) = Upstream::with_latch();
    let [busy, paused] =
        [(); 2].map(|()| with_wait(with_window(backend.proxy(&upstream), "1h")).start());
    let order = |id| Req::post("/pay").auth("a").header("X-Order", id);

    let mut first = order("1").begin(busy.address());
    upstream.wait_requests(1);
    let [mut twin, mut fourth] = ["2", "4"].map(|id| order(id).begin(paused.address()));
    paused.wait_for_waiters(2);

    // Neither waiter sees the record of the second order.
    paused.sigstop();
    latch.open();
    first.response().assert_executed(201);
    for id in ["2", "3"] {
        busy.send(&order(id)).assert_executed(201);
    }
    paused.sigcont();

    twin.response()
        .assert_problem(409, "outcome-unknown", "unknown");
    fourth.response().assert_executed(201);
    assert_eq!(upstream.executions_total(), 4);
}
