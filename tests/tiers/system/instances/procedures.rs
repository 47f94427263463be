//! The procedures of the manual raise no error, on instances that have run for over a minute. The
//! tier `upgrade` covers a rolling upgrade.

use std::thread;

use super::{
    finding,
    lifetime::wait_long_until,
    like_starter,
    shared_store::{SharedStore, on_redis_and_postgres},
    start_all,
};
use crate::support::{
    client::Req,
    encryption::{KEY, OTHER, with_keys},
    instances::wait_for_each_other,
    keys::expect_success,
    proxy::{Proxy, ProxyBuilder, run_cli_in, stop},
    upstream::Upstream,
};

on_redis_and_postgres! {
    scaling_out_and_rotating_a_key_is_no_difference => scale_out_and_rotate;
    migration_is_no_difference => migrate;
}

const PAY: &str = "path = '/pay'";

const WITHOUT_KEY: &str = "name = 'without-key'
    path = '/pay'
    when = ['!header:Idempotency-Key']
    key.sources = ['request-hash']";

/// Asserts that each instance passes its check, and whether it warns of a difference.
#[track_caller]
fn expect_no_error(instances: &[Proxy], is_warned: bool) {
    wait_for_each_other(&Vec::from_iter(instances));

    for proxy in instances {
        let output = proxy.report(&["--check", "--instances", &instances.len().to_string()]);
        assert_eq!(output.code, 0, "{output:?}");

        let differ = finding(proxy, "instances-differ");
        assert_eq!(differ.is_some(), is_warned, "{differ:?}");
    }
}

/// Reloads one instance after another. `is_warned` says whether they differ in between.
#[track_caller]
fn roll_out(instances: &[Proxy], config: &ProxyBuilder, flags: &[&str], is_warned: bool) {
    for (index, proxy) in instances.iter().enumerate() {
        expect_success(proxy.reload_command(&config.toml(), flags));
        expect_no_error(instances, is_warned && index + 1 < instances.len());
    }
}

fn new_route(instances: &[Proxy], config: &dyn Fn(&str) -> ProxyBuilder) {
    let refund = |mode| format!("name = 'refund'\npath = '/refund'\nmode = '{mode}'");

    roll_out(instances, &config(PAY).route(&refund("shadow")), &[], false);
    roll_out(instances, &config(PAY).route(&refund("enforce")), &[], true);
}

fn route_without_keys(instances: &[Proxy], config: &dyn Fn(&str) -> ProxyBuilder) {
    let with_route = |mode| config(PAY).route(&format!("{WITHOUT_KEY}\nmode = '{mode}'"));

    roll_out(instances, &with_route("shadow"), &[], false);
    roll_out(instances, &with_route("enforce"), &[], true);

    // These two steps undo it.
    roll_out(instances, &with_route("shadow"), &[], true);
    roll_out(instances, &config(PAY), &[], false);
}

fn further_key_source(instances: &[Proxy], config: &dyn Fn(&str) -> ProxyBuilder) {
    let pay = format!("{PAY}\nkey.sources = ['header:Idempotency-Key', 'json:/request_id']");

    roll_out(instances, &config(&pay), &["--accept-config-change"], true);
}

/// Each procedure has its own instances, so that all wait for the same minute.
#[test]
fn changes_of_routes_are_at_most_a_warning() {
    let procedures = [new_route, route_without_keys, further_key_source];

    thread::scope(|scope| {
        for new_store in [SharedStore::redis, SharedStore::postgres] {
            for procedure in procedures {
                scope.spawn(move || after_a_minute(&new_store(), procedure));
            }
        }
    });
}

/// Gets the running instances, and a function that configures one from its `pay` route.
type Procedure = fn(&[Proxy], &dyn Fn(&str) -> ProxyBuilder);

fn after_a_minute(store: &SharedStore, procedure: Procedure) {
    let upstream = Upstream::payments();
    let config = |pay: &str| like_starter(store.proxy(&upstream), "enforce", pay);
    let instances = start_all([config(PAY), config(PAY)]);
    instances[0].send(&Req::pay("k1")).assert_executed(201);

    wait_long_until("the instances have run for a minute", || {
        store.status_of(&instances[1])["mode_age_ms"].as_u64() >= Some(60_000)
    });
    procedure(&instances, &config);

    instances[1].send(&Req::pay("k1")).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);
}

fn scale_out_and_rotate(store: &SharedStore) {
    let upstream = Upstream::payments();
    let config = |keys: &[&str]| {
        let config = like_starter(store.proxy(&upstream), "enforce", PAY);
        with_keys(config, &format!("{keys:?}"))
    };

    let mut instances = Vec::new();
    for _ in 0..3 {
        instances.push(config(&[KEY]).start());
        expect_no_error(&instances, false);
    }

    let mut payments = 0;
    for keys in [&[KEY, OTHER][..], &[OTHER, KEY], &[OTHER]] {
        for _ in 0..3 {
            stop(instances.remove(0));
            instances.push(config(keys).start());
            expect_no_error(&instances, false);

            payments += 1;
            let payment = Req::pay(&format!("k{payments}"));
            instances[2].send(&payment).assert_executed(201);
            instances[0].send(&payment).assert_replayed(201);
        }
    }
    assert_eq!(upstream.executions_total(), payments);
}

fn migrate(source: &SharedStore) {
    let upstream = Upstream::payments();
    let destination = match source.redis_servers() {
        [] => SharedStore::redis(),
        _ => SharedStore::postgres(),
    };
    for store in [source, &destination] {
        for server in store.redis_servers() {
            server.command(&["ACL", "SETUSER", "oncegate", "+scan"]);
        }
    }
    let config = |store: &SharedStore| like_starter(store.proxy(&upstream), "enforce", PAY);

    let instances = start_all([config(source), config(source)]);
    instances[0].send(&Req::pay("k1")).assert_executed(201);
    for proxy in instances {
        stop(proxy);
    }

    let new = config(&destination);
    new.write();
    expect_success(run_cli_in(new.dir(), &["migrate", "--from", &source.url()]));

    let instances = start_all([new, config(&destination)]);
    expect_no_error(&instances, false);
    instances[1].send(&Req::pay("k1")).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);
}
