//! When a lease expires, the outcome becomes unknown and the key stays reserved. The owner can
//! still store a late response.

use crate::support::{
    admin::list_all,
    backend::{Backend, each_store},
    client::{Client, Req, parallel},
    fault_relay::FaultRelay,
    proxy::{Proxy, ProxyBuilder},
    settings::short_lease,
    sync::Latch,
    upstream::{Script, Upstream},
};

each_store! {
    expired_lease_is_unknown_until_late_response_is_stored => late_response;
    late_renewal_does_not_revive_an_expired_lease => late_renewal;
    owner_can_complete_after_a_released_takeover => released_takeover;
    retry_policy_takes_over_exactly_once => racing_takeovers;
    lease_is_renewed_during_execution => long_execution;
    request_is_not_sent_if_lease_expired_after_claim => expiry_after_claim;
    kill_before_response_is_stored_leaves_outcome_unknown => kill_before_storing;
}

/// Two instances sharing one store. The owner is suspended with SIGSTOP while the upstream holds
/// back the response to an executed request.
struct SuspendedOwner {
    upstream: Upstream,
    latch: Latch,
    owner: Proxy,
    other: Proxy,
    client: Client,
}

fn suspend_owner(backend: &Backend, policy: &str) -> SuspendedOwner {
    let latch = Latch::new();
    let held = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        exchange.execute();
        held.wait();
        exchange.respond(201, &[], b"late response");
    }));
    let proxy = || {
        short_lease(backend.proxy(&upstream))
            .defaults(policy)
            .start()
    };
    let (owner, other) = (proxy(), proxy());
    let client = Req::pay("k1").begin(owner.address());
    upstream.wait_executions(1);
    owner.sigstop();
    SuspendedOwner {
        upstream,
        latch,
        owner,
        other,
        client,
    }
}

fn late_response(backend: &Backend) {
    let mut setup = suspend_owner(backend, "unknown = \"hold\"");
    let request = Req::pay("k1");
    setup
        .other
        .send_until_not(&request, "in-progress")
        .assert_problem(409, "outcome-unknown", "unknown");
    setup
        .other
        .send(&request)
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(setup.upstream.executions("k1"), 1);
    setup.latch.open();
    setup.owner.sigcont();
    let first = setup.client.response();
    first.assert_executed(201);
    assert_eq!(first.text(), "late response");
    for proxy in [&setup.owner, &setup.other] {
        let replay = proxy.send(&request);
        replay.assert_replayed(201);
        assert_eq!(replay.text(), "late response");
    }
    assert_eq!(setup.upstream.executions("k1"), 1);
}

fn late_renewal(backend: &Backend) {
    let mut setup = suspend_owner(backend, "unknown = \"hold\"");
    let request = Req::pay("k1");
    setup
        .other
        .send_until_not(&request, "in-progress")
        .assert_problem(409, "outcome-unknown", "unknown");
    // The owner's next renewal must not turn the unknown record back into a claim.
    setup.owner.sigcont();
    setup
        .owner
        .send(&request)
        .assert_problem(409, "outcome-unknown", "unknown");
    setup
        .other
        .send(&request)
        .assert_problem(409, "outcome-unknown", "unknown");
    setup.latch.open();
    setup.client.response().assert_executed(201);
    setup.other.send(&request).assert_replayed(201);
    assert_eq!(setup.upstream.executions("k1"), 1);
}

fn released_takeover(backend: &Backend) {
    let mut setup = suspend_owner(backend, "unknown = \"retry\"");
    let request = Req::pay("k1");
    setup.upstream.set_script(Script::on_request(|exchange| {
        exchange.respond(429, &[], b"not now")
    }));
    setup
        .other
        .send_until_not(&request, "in-progress")
        .assert_released(429);
    setup.latch.open();
    setup.owner.sigcont();
    let first = setup.client.response();
    first.assert_executed(201);
    assert_eq!(first.text(), "late response");
    let replay = setup.other.send(&request);
    replay.assert_replayed(201);
    assert_eq!(replay.text(), "late response");
    assert_eq!(setup.upstream.executions("k1"), 1);
}

fn racing_takeovers(backend: &Backend) {
    let mut setup = suspend_owner(backend, "unknown = \"retry\"");
    let request = Req::pay("k1");
    let held = Latch::new();
    let second = held.clone();
    setup
        .upstream
        .set_script(Script::on_request(move |exchange| {
            exchange.execute();
            second.wait();
            exchange.respond(201, &[], b"second");
        }));
    // One retry takes over. The others find its claim.
    let address = setup.other.address().clone();
    let racing = crate::support::client::in_background(move || {
        parallel(10, |_| {
            loop {
                let response = Req::pay("k1").send(&address);
                if response.status != 409 {
                    return response;
                }
                std::thread::sleep(std::time::Duration::from_millis(20));
            }
        })
    });
    setup.upstream.wait_executions(2);
    held.open();
    let responses = racing.join().unwrap();
    assert_eq!(
        responses
            .iter()
            .filter(|response| response.idempotency_status() == "executed")
            .count(),
        1
    );
    assert!(responses.iter().all(|response| response.text() == "second"));
    setup.latch.open();
    setup.owner.sigcont();
    setup.client.response().assert_marked(201, "unrecorded");
    setup.owner.send(&request).assert_replayed(201);
    assert_eq!(setup.upstream.executions("k1"), 2);
}

fn long_execution(backend: &Backend) {
    let urls = ["memory:", "file:records.db", &backend.url()];
    parallel(urls.len(), |index| {
        let url = urls[index];
        let latch = Latch::new();
        let held = latch.clone();
        let upstream = Upstream::start(Script::on_request(move |exchange| {
            exchange.execute();
            held.wait();
            exchange.respond(201, &[], b"slow");
        }));
        let proxy = Proxy::builder(&upstream)
            .store(url)
            .defaults("lease = \"4s\"")
            .start();
        let mut client = Req::pay("k1").begin(proxy.address());
        upstream.wait_executions(1);
        // Wait for two and a half leases. Renewals have no event to wait for.
        assert!(client.is_silent_for(std::time::Duration::from_secs(10)));
        proxy
            .send(&Req::pay("k1"))
            .assert_problem(409, "in-progress", "in-progress");
        latch.open();
        client.response().assert_executed(201);
        proxy.send(&Req::pay("k1")).assert_replayed(201);
        assert_eq!(upstream.executions("k1"), 1, "{url}");
    });
}

fn expiry_after_claim(backend: &Backend) {
    let relay = FaultRelay::start(backend.address());
    let upstream = Upstream::payments();
    let retrying =
        |builder: ProxyBuilder| short_lease(builder).defaults("unknown = \"retry\"").start();
    let owner = retrying(Proxy::builder(&upstream).store(&backend.url_through(&relay)));
    let other = retrying(backend.proxy(&upstream));
    // The store applies the claim. Its reply arrives while the proxy is suspended.
    relay.hold_at(backend.claim_pattern());
    let mut client = Req::pay("k1").begin(owner.address());
    relay.wait_held();
    owner.sigstop();
    relay.restore();
    other.wait_until("the store has applied the claim", || {
        !list_all(&other, "").is_empty()
    });
    other
        .send_until_not(&Req::pay("k1"), "in-progress")
        .assert_executed(201);
    owner.sigcont();
    let first = client.response();
    assert_eq!(upstream.executions("k1"), 1, "{first:?}");
    if first.status != 503 {
        first.assert_replayed(201);
    }
}

fn kill_before_storing(backend: &Backend) {
    let relay = FaultRelay::start(backend.address());
    let latch = Latch::new();
    let held = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        exchange.execute();
        held.wait();
        exchange.respond(201, &[], b"paid");
    }));
    let mut proxy =
        short_lease(Proxy::builder(&upstream).store(&backend.url_through(&relay))).start();
    let request = Req::pay("k1");
    let mut client = request.begin(proxy.address());
    upstream.wait_executions(1);
    // Kill the proxy while the write that stores the response is in transit.
    relay.hold_at(b"paid");
    latch.open();
    relay.wait_held();
    proxy.kill_9();
    assert!(
        client.try_response_to("POST").is_none(),
        "the client received a response before it was stored"
    );
    relay.cut();
    relay.restore();
    proxy.restart();
    proxy
        .send_until_not(&request, "in-progress")
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(upstream.executions("k1"), 1);
}
