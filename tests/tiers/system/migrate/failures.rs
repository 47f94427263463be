//! A source that changes or loses records during a move: the run fails, and the mark stays.

use std::thread::JoinHandle;

use super::{
    concurrently, expect_copied, expect_unavailable, hold_after_listing, mark_of, migrate, order,
    seed, start_migration, upstream, wait_for_mark,
};
use crate::{
    all_stores::raw_store::RawStore,
    support::{
        backend::Backend,
        fault_relay::FaultRelay,
        http1::find,
        keys::{expect_failure, expect_success},
        proxy::{CliOutput, ProxyBuilder},
        redis_topology::wait_for,
        upstream::Upstream,
    },
};

#[test]
fn move_fails_if_the_source_changes() {
    concurrently(&[
        || late_outcome_is_copied_by_a_second_run(&Backend::postgres(), &Backend::redis()),
        || late_outcome_is_copied_by_a_second_run(&Backend::redis(), &Backend::postgres()),
        new_record_fails_the_run,
        record_that_is_gone_after_its_copy_fails_the_run,
        record_that_is_gone_before_its_copy_fails_every_run,
        flush_fails_every_run,
        instance_restores_the_mark_after_a_flush,
        only_the_later_of_two_runs_succeeds,
    ]);
}

/// A Redis with two records and no instance, and an embedded destination.
struct Move {
    upstream: Upstream,
    source: Backend,
    relay: FaultRelay,
    old: ProxyBuilder,
    new: ProxyBuilder,
}

impl Move {
    fn prepare() -> Self {
        let (upstream, _) = upstream();
        let source = Backend::redis();
        let old = source.proxy(&upstream);
        seed(&old, &["small-1", "small-2"]);

        Self {
            relay: FaultRelay::start(source.address()),
            new: Backend::Embedded.proxy(&upstream),
            upstream,
            source,
            old,
        }
    }

    /// Starts a run, and returns once it has set its mark.
    fn start(&self) -> JoinHandle<CliOutput> {
        let migration = start_migration(&self.source.url_through(&self.relay), &self.new);
        wait_for("the mark", || self.mark());
        migration
    }

    /// Runs a migration, and sends `command` to the source after the copy has listed it.
    fn run_with(&self, command: &[&str]) -> CliOutput {
        let migration = self.start();
        hold_after_listing(&self.source, &self.relay);
        self.command(command);
        self.relay.restore();
        migration.join().unwrap()
    }

    fn run(&self, options: &[&str]) -> CliOutput {
        migrate(&self.source.url(), &self.new, options)
    }

    fn command(&self, command: &[&str]) {
        let Backend::Redis(server) = &self.source else {
            unreachable!()
        };
        server.command(command);
    }

    fn record_key(&self) -> String {
        let Backend::Redis(server) = &self.source else {
            unreachable!()
        };
        server.record_keys().remove(0)
    }

    fn mark(&self) -> Option<String> {
        mark_of(&self.source, &self.old)
    }
}

fn late_outcome_is_copied_by_a_second_run(source: &Backend, destination: &Backend) {
    let (upstream, latch) = upstream();
    let old = source.proxy_to_kill(&upstream);
    let proxy = old.start();
    let _client = order("held").begin(proxy.address());
    latch.wait_for_waiters(1);
    proxy.sigstop();

    // The lease expires while the migration waits, so the claim is copied as an unknown outcome.
    let new = destination.proxy(&upstream).defaults("unknown = 'retry'");
    let relay = FaultRelay::start(source.address());
    let migration = start_migration(&source.url_through(&relay), &new);
    wait_for("the mark", || mark_of(source, &old));
    hold_after_listing(source, &relay);

    latch.open();
    proxy.sigcont();
    wait_for("the late outcome", || {
        let records = RawStore::new(source, &old).records();
        find(&records[0].1, b"paid held")
    });
    relay.restore();
    let output = migration.join().unwrap();
    expect_failure(&output, 1, "has changed");
    expect_failure(&output, 1, "the source stays marked");
    assert_eq!(mark_of(source, &old).as_deref(), Some("copying"));

    expect_copied(migrate(&source.url(), &new, &[]), 1, 0);
    new.start().send(&order("held")).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);
}

fn new_record_fails_the_run() {
    let scenario = Move::prepare();
    let key = scenario.record_key();
    scenario.command(&["RENAME", &key, "hidden"]);

    let output = scenario.run_with(&["RENAME", "hidden", &key]);
    expect_failure(&output, 1, "is new");
    expect_copied(scenario.run(&[]), 1, 1);
}

fn record_that_is_gone_after_its_copy_fails_the_run() {
    let scenario = Move::prepare();
    let output = scenario.run_with(&["DEL", &scenario.record_key()]);
    expect_failure(&output, 1, "is gone before its expiry");

    // The destination has the record, so nothing is lost.
    expect_copied(scenario.run(&[]), 0, 1);
    let proxy = scenario.new.start();
    for key in ["small-1", "small-2"] {
        proxy.send(&order(key)).assert_replayed(201);
    }
}

fn record_that_is_gone_before_its_copy_fails_every_run() {
    let scenario = Move::prepare();
    let migration = scenario.start();
    scenario.command(&["DEL", &scenario.record_key()]);

    expect_failure(&migration.join().unwrap(), 1, "the source has lost records");
    expect_failure(&scenario.run(&[]), 1, "the source has lost records");

    expect_success(scenario.run(&["--abort"]));
    assert_eq!(scenario.mark(), None);
}

fn flush_fails_every_run() {
    let scenario = Move::prepare();
    let output = scenario.run_with(&["FLUSHALL"]);
    expect_failure(&output, 1, "the source has lost records");

    expect_failure(&scenario.run(&[]), 1, "the source has lost records");
    assert_eq!(scenario.old.start_expecting_exit().0, 78);
}

fn instance_restores_the_mark_after_a_flush() {
    let scenario = Move::prepare();
    let config = scenario.old.clone().set("store", "quarantine = '1s'");
    let proxy = config.start();
    let migration = scenario.start();
    wait_for_mark(&proxy);
    scenario.command(&["FLUSHALL"]);

    expect_failure(&migration.join().unwrap(), 1, "the source has lost records");
    expect_unavailable(&proxy, "small-1");

    // No migration is running now, so only the instance can restore the mark.
    scenario.command(&["FLUSHALL"]);
    let Backend::Redis(server) = &scenario.source else {
        unreachable!()
    };
    proxy.wait_until("the mark is restored", || {
        let settings = server.command(&["GET", "oncegate:settings"]);
        settings.contains("records_lost")
    });
    assert_eq!(scenario.upstream.executions_total(), 2);
}

fn only_the_later_of_two_runs_succeeds() {
    let scenario = Move::prepare();
    let earlier = scenario.start();
    hold_after_listing(&scenario.source, &scenario.relay);

    let mut source = RawStore::new(&scenario.source, &scenario.old);
    let earlier_settings = source.settings();
    let elsewhere = Backend::Embedded.proxy(&scenario.upstream);
    let later = start_migration(&scenario.source.url(), &elsewhere);
    wait_for("the second mark", || {
        (source.settings() != earlier_settings).then_some(())
    });
    scenario.relay.restore();

    expect_failure(&earlier.join().unwrap(), 1, "has taken over the source");
    expect_copied(later.join().unwrap(), 2, 0);
}

#[test]
fn abort_is_not_suggested_after_a_final_mark() {
    let (source, upstream) = (Backend::redis(), Upstream::payments());
    let old = source.proxy(&upstream);
    seed(&old, &["paid"]);
    let new = Backend::Embedded.proxy(&upstream);
    let relay = FaultRelay::start(source.address());
    relay.lose_reply_to(br#""state":"final""#);

    let output = migrate(&source.url_through(&relay), &new, &[]);

    expect_failure(&output, 69, "may already be final");
    assert!(!output.stderr.contains("--abort"), "{output:?}");
    assert_eq!(mark_of(&source, &old).as_deref(), Some("final"));
    expect_copied(migrate(&source.url(), &new, &[]), 0, 1);
}
