//! A flood of large duplicates that wait on a slow route does not affect another route.

use std::{collections::BTreeMap, time::Duration};

use crate::support::{
    bystander::Bystander,
    client::{Req, parallel},
    proxy::Proxy,
    upstream::{Script, Upstream},
};

const KEYS: usize = 32;
const REQUESTS: usize = 930;
/// Every fourth key has a large body, which makes about 230 requests.
const LARGE_EVERY: usize = 4;
const EXECUTION_TIME: Duration = Duration::from_secs(9);

fn report(index: usize) -> Req {
    let key = index % KEYS;
    let length = if key.is_multiple_of(LARGE_EVERY) {
        1 << 20
    } else {
        2
    };
    Req::post("/reports")
        .auth("a")
        .key(&format!("report-{key}"))
        .body(vec![b'x'; length])
}

#[test]
fn bystander_is_unaffected_by_waiting_duplicates() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        if exchange.request.target == "/reports" {
            std::thread::sleep(EXECUTION_TIME);
        }
        exchange.pay();
    }));
    let proxy = Proxy::builder(&upstream)
        .route("name = 'reports'\npath = '/reports'\nin_flight = 'wait'\nmax_executions = 32")
        .route("name = 'pay'\npath = '/pay'")
        .start();
    let bystander = Bystander::start(&[proxy.address()]);
    let mut clients: Vec<_> = (0..KEYS)
        .map(|index| report(index).begin(proxy.address()))
        .collect();
    let is_running = || {
        upstream
            .requests()
            .iter()
            .filter(|request| request.target == "/reports")
            .count()
            == KEYS
    };
    proxy.wait_until("every key is executing", is_running);
    let send_share = |thread| {
        (KEYS + thread..REQUESTS)
            .step_by(8)
            .map(|index| report(index).begin(proxy.address()))
            .collect::<Vec<_>>()
    };
    clients.extend(parallel(8, send_share).into_iter().flatten());

    let mut statuses = BTreeMap::<_, usize>::new();
    for client in &mut clients {
        let response = client.response();
        // Large bodies that arrive faster than they are fingerprinted fill the budget before they
        // can wait.
        if response.status == 503 {
            response.assert_problem(503, "overloaded", "not-executed");
        } else {
            *statuses.entry(response.status).or_default() += 1;
        }
    }
    eprintln!(
        "{statuses:?}, peak memory {} MiB",
        proxy.peak_memory() >> 20
    );
    bystander.finish(&upstream);
    assert_eq!(
        statuses.keys().copied().collect::<Vec<_>>(),
        [201, 409],
        "{statuses:?}"
    );
    for key in 0..KEYS {
        assert_eq!(upstream.executions(&format!("report-{key}")), 1);
    }
}
