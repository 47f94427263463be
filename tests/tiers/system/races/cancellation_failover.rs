//! No request is answered `cancelled` while a failover could still lose the cancellation.

use crate::support::{
    backend::Backend,
    cancel::{cancel, expect_cancelled, payment, with_verified_callers},
    fault_relay::{FaultRelay, SWAP_SCRIPT},
    postgres::{self, PostgresServer},
    proxy::{Proxy, ProxyBuilder},
    redis_topology::Replicated,
    upstream::Upstream,
};

fn retrying(backend: &Backend, upstream: &Upstream) -> ProxyBuilder {
    with_verified_callers(backend.proxy(upstream))
        .set("store", "timeout = '500ms'")
        .defaults("unknown = 'retry'")
}

/// Stalls replication before `second_write` of a cancellation, whose instance then dies. Returns
/// another instance.
fn cancel_on_the_primary_only(
    config: ProxyBuilder,
    primary: &Backend,
    second_write: &[u8],
    stall: impl FnOnce(),
) -> Proxy {
    let other = config.start();
    let relay = FaultRelay::start(primary.address());
    let mut proxy = config.store(&primary.url_through(&relay)).start();

    relay.hold_at(second_write);
    let mut client = cancel(payment("k1")).begin(proxy.address());
    relay.wait_held();
    stall();
    relay.restore();

    assert_eq!(client.response().problem_type(), "store-unavailable");
    proxy.kill_9();
    other
}

fn expect_cancelled_only_after(proxy: &Proxy, resume: impl FnOnce()) {
    let repetition = cancel(payment("k1"));
    assert_eq!(proxy.send(&repetition).problem_type(), "store-unavailable");

    resume();
    expect_cancelled(&proxy.send_until_settled(&repetition));
}

fn expect_delayed_request_cancelled(promoted: &Backend, upstream: &Upstream) {
    let proxy = retrying(promoted, upstream).start();

    expect_cancelled(&proxy.send_until_settled(&payment("k1")));
    assert_eq!(upstream.executions_total(), 0);
}

#[test]
fn redis_replica_has_every_reported_cancellation() {
    let (mut redis, upstream) = (Replicated::start(1), Upstream::payments());
    let replica = redis.replicas.remove(0);
    let mut primary = Backend::Redis(redis.primary);
    let config = retrying(&primary, &upstream).set("store", "wait_replicas = 1");

    let proxy = cancel_on_the_primary_only(config, &primary, SWAP_SCRIPT, || replica.pause());
    expect_cancelled_only_after(&proxy, || replica.resume());

    primary.kill();
    replica.command(&["REPLICAOF", "NO", "ONE"]);
    expect_delayed_request_cancelled(&Backend::Redis(replica), &upstream);
}

#[test]
fn postgres_standby_has_every_reported_cancellation() {
    let server = PostgresServer::start_with(&["synchronous_standby_names = '*'"]);
    let (standby, upstream) = (server.start_standby(), Upstream::payments());
    let mut primary = Backend::Postgres(server);
    let config = retrying(&primary, &upstream);

    let proxy = cancel_on_the_primary_only(config, &primary, postgres::OUTCOME, || standby.pause());
    // A commit becomes visible when its wait for the standby is cancelled.
    if let Backend::Postgres(server) = &primary {
        server.wait_for(
            "SELECT count(pg_cancel_backend(pid)) FROM pg_stat_activity \
             WHERE wait_event = 'SyncRep'",
            "0",
        );
        server.wait_for(
            "SELECT state FROM oncegate.records WHERE namespace = 'oncegate'",
            "completed",
        );
    }
    expect_cancelled_only_after(&proxy, || standby.resume());

    primary.kill();
    standby.set("synchronous_standby_names", "");
    standby.promote();
    expect_delayed_request_cancelled(&Backend::Postgres(standby), &upstream);
}
