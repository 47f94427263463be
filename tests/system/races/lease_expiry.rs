//! When a lease expires, the outcome becomes unknown and the key stays reserved. The owner can still store a late
//! response.

use crate::support::{
    client::{Client, Req, parallel},
    fault_relay::FaultRelay,
    proxy::{Proxy, ProxyBuilder},
    redis::RedisServer,
    sync::Latch,
    upstream::{Script, Upstream},
};

pub(crate) fn short_lease(builder: ProxyBuilder) -> ProxyBuilder {
    builder.defaults("lease = \"2s\"").set("store", "timeout = \"500ms\"")
}

/// Two instances sharing one Redis. The owner is suspended with SIGSTOP while the upstream holds back the response to
/// an executed request.
struct SuspendedOwner {
    _redis: RedisServer,
    upstream: Upstream,
    latch: Latch,
    owner: Proxy,
    other: Proxy,
    client: Client,
}

fn suspend_owner(policy: &str) -> SuspendedOwner {
    let redis = RedisServer::start();
    let latch = Latch::new();
    let held = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        exchange.execute();
        held.wait();
        exchange.respond(201, &[], b"late response");
    }));
    let proxy = || short_lease(Proxy::builder(&upstream).store(&redis.url())).defaults(policy).start();
    let (owner, other) = (proxy(), proxy());
    let client = Req::pay("k1").begin(owner.address());
    upstream.wait_executions(1);
    owner.sigstop();
    SuspendedOwner { _redis: redis, upstream, latch, owner, other, client }
}

#[test]
fn expired_lease_is_unknown_until_late_response_is_stored() {
    let mut setup = suspend_owner("unknown = \"hold\"");
    let request = Req::pay("k1");
    setup.other.send_until_not(&request, "in-progress").expect(409, "outcome-unknown", "unknown");
    setup.other.send(&request).expect(409, "outcome-unknown", "unknown");
    assert_eq!(setup.upstream.executions("k1"), 1);
    setup.latch.open();
    setup.owner.sigcont();
    let first = setup.client.response();
    first.expect(201, "", "executed");
    assert_eq!(first.text(), "late response");
    for proxy in [&setup.owner, &setup.other] {
        let replay = proxy.send(&request);
        replay.expect(201, "", "replayed");
        assert_eq!(replay.text(), "late response");
    }
    assert_eq!(setup.upstream.executions("k1"), 1);
}

#[test]
fn late_renewal_does_not_revive_an_expired_lease() {
    let mut setup = suspend_owner("unknown = \"hold\"");
    let request = Req::pay("k1");
    setup.other.send_until_not(&request, "in-progress").expect(409, "outcome-unknown", "unknown");
    // The owner's next renewal must not turn the unknown record back into a claim.
    setup.owner.sigcont();
    setup.owner.send(&request).expect(409, "outcome-unknown", "unknown");
    setup.other.send(&request).expect(409, "outcome-unknown", "unknown");
    setup.latch.open();
    setup.client.response().expect(201, "", "executed");
    setup.other.send(&request).expect(201, "", "replayed");
    assert_eq!(setup.upstream.executions("k1"), 1);
}

#[test]
fn owner_can_complete_after_a_released_takeover() {
    let mut setup = suspend_owner("unknown = \"retry\"");
    let request = Req::pay("k1");
    setup.upstream.set_script(Script::on_request(|exchange| exchange.respond(429, &[], b"not now")));
    setup.other.send_until_not(&request, "in-progress").expect(429, "", "released");
    setup.latch.open();
    setup.owner.sigcont();
    let first = setup.client.response();
    first.expect(201, "", "executed");
    assert_eq!(first.text(), "late response");
    let replay = setup.other.send(&request);
    replay.expect(201, "", "replayed");
    assert_eq!(replay.text(), "late response");
    assert_eq!(setup.upstream.executions("k1"), 1);
}

#[test]
fn retry_policy_takes_over_exactly_once() {
    let mut setup = suspend_owner("unknown = \"retry\"");
    let request = Req::pay("k1");
    let held = Latch::new();
    let second = held.clone();
    setup.upstream.set_script(Script::on_request(move |exchange| {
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
    assert_eq!(responses.iter().filter(|response| response.idempotency_status() == "executed").count(), 1);
    assert!(responses.iter().all(|response| response.text() == "second"));
    setup.latch.open();
    setup.owner.sigcont();
    setup.client.response().expect(201, "", "unrecorded");
    setup.owner.send(&request).expect(201, "", "replayed");
    assert_eq!(setup.upstream.executions("k1"), 2);
}

#[test]
fn lease_is_renewed_during_execution() {
    let redis = RedisServer::start();
    let urls = ["memory:", "file:records.db", &redis.url()];
    parallel(urls.len(), |index| {
        let url = urls[index];
        let latch = Latch::new();
        let held = latch.clone();
        let upstream = Upstream::start(Script::on_request(move |exchange| {
            exchange.execute();
            held.wait();
            exchange.respond(201, &[], b"slow");
        }));
        let proxy = Proxy::builder(&upstream).store(url).defaults("lease = \"4s\"").start();
        let mut client = Req::pay("k1").begin(proxy.address());
        upstream.wait_executions(1);
        // Wait for two and a half leases. Renewals have no event to wait for.
        assert!(client.is_silent_for(std::time::Duration::from_secs(10)));
        proxy.send(&Req::pay("k1")).expect(409, "in-progress", "in-progress");
        latch.open();
        client.response().expect(201, "", "executed");
        proxy.send(&Req::pay("k1")).expect(201, "", "replayed");
        assert_eq!(upstream.executions("k1"), 1, "{url}");
    });
}

#[test]
fn request_is_not_sent_if_lease_expired_after_claim() {
    let redis = RedisServer::start();
    let relay = FaultRelay::start(redis.address());
    let upstream = Upstream::payments();
    let retrying = |builder: ProxyBuilder| short_lease(builder).defaults("unknown = \"retry\"").start();
    let owner = retrying(Proxy::builder(&upstream).store(&format!("redis://{}/0", relay.address())));
    let other = retrying(Proxy::builder(&upstream).store(&redis.url()));
    // Redis applies the claim. Its reply arrives while the proxy is suspended.
    relay.stall_replies();
    let mut client = Req::pay("k1").begin(owner.address());
    owner.wait_until("Redis has applied the claim", || !redis.record_keys().is_empty());
    owner.sigstop();
    relay.restore();
    other.send_until_not(&Req::pay("k1"), "in-progress").expect(201, "", "executed");
    owner.sigcont();
    let first = client.response();
    assert_eq!(upstream.executions("k1"), 1, "{first:?}");
    if first.status != 503 {
        first.expect(201, "", "replayed");
    }
}

#[test]
fn kill_before_response_is_stored_leaves_outcome_unknown() {
    let redis = RedisServer::start();
    let relay = FaultRelay::start(redis.address());
    let latch = Latch::new();
    let held = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        exchange.execute();
        held.wait();
        exchange.respond(201, &[], b"paid");
    }));
    let mut proxy = short_lease(Proxy::builder(&upstream).store(&format!("redis://{}/0", relay.address()))).start();
    let request = Req::pay("k1");
    let mut client = request.begin(proxy.address());
    upstream.wait_executions(1);
    // Kill the proxy while the write that stores the response is in transit.
    relay.stall_requests();
    let before = relay.requests();
    latch.open();
    proxy.wait_until("a Redis command is in transit", || relay.requests() > before);
    proxy.kill_9();
    assert!(client.try_response_to("POST").is_none(), "the client received a response before it was stored");
    relay.cut();
    relay.restore();
    proxy.restart();
    proxy.send_until_not(&request, "in-progress").expect(409, "outcome-unknown", "unknown");
    assert_eq!(upstream.executions("k1"), 1);
}
