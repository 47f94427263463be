//! Concurrent duplicates: one executes and the others get 409.

use crate::support::{
    backend::{Backend, each_store},
    client::{Req, parallel},
    http1::DEADLINE,
    sync::{Latch, Watched},
    upstream::{Script, Upstream},
};

each_store! {
    one_of_fifty_duplicates_executes => fifty_duplicates;
    different_keys_do_not_wait_for_each_other => different_keys;
}

fn fifty_duplicates(backend: &Backend) {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = backend.proxy(&upstream).start();
    let rejected = Watched::new(0);
    let responses = parallel(51, |index| {
        if index == 50 {
            // Release the upstream once all duplicates have been rejected.
            let all = rejected.wait_for(DEADLINE, |count| (*count == 49).then_some(()));
            latch.open();
            all.expect("49 requests should be rejected while one executes");
            return None;
        }
        let response = proxy.send(&Req::pay("k1"));
        rejected.update(|count| *count += usize::from(response.status == 409));
        Some(response)
    });
    let responses: Vec<_> = responses.into_iter().flatten().collect();
    let winners: Vec<_> = responses
        .iter()
        .filter(|response| response.status == 201)
        .collect();
    assert_eq!(winners.len(), 1);
    winners[0].assert_executed(201);
    for response in responses.iter().filter(|response| response.status != 201) {
        response.assert_problem(409, "in-progress", "in-progress");
        let seconds: u32 = response.header("retry-after").unwrap().parse().unwrap();
        assert!((1..=30).contains(&seconds));
    }
    assert_eq!(upstream.executions("k1"), 1);
    proxy.send(&Req::pay("k1")).assert_replayed(201);
}

fn different_keys(backend: &Backend) {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        if exchange.request.header("idempotency-key") == Some("\"slow\"") {
            script_latch.wait();
        }
        exchange.pay();
    }));
    let proxy = backend.proxy(&upstream).start();
    let mut slow = Req::pay("slow").begin(proxy.address());
    upstream.wait_requests(1);
    let responses = parallel(20, |index| {
        proxy.send(&Req::pay(&format!("k{index}"))).summary()
    });
    assert!(
        responses
            .iter()
            .all(|summary| summary == &(201, String::new(), "executed".to_owned())),
        "{responses:?}"
    );
    latch.open();
    slow.response().assert_executed(201);
    assert_eq!(upstream.executions_total(), 21);
}
