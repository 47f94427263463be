//! Two servers behind one address, and the setups that must not be taken for that.

use std::{
    fs,
    net::SocketAddr,
    thread,
    time::{Duration, Instant},
};

use serde_json::json;

use crate::{
    all_stores::raw_store::RawStore,
    support::{
        backend::Backend,
        client::{Req, parallel},
        doctor::{check_status, doctor},
        fault_relay::FaultRelay,
        postgres::{self, PgBouncer, PostgresServer},
        proxy::{ADMIN_TOKEN, Proxy, ProxyBuilder, as_root, binary, run_command, without_settings},
        redis::RedisServer,
        redis_topology::wait_for,
        repo::read_repo_file,
        upstream::Upstream,
    },
};

const CAUSE: &str = "two stores behind one address";

/// The time between retries, so that ten concurrent runs leave the servers some CPU.
const PACE: Duration = Duration::from_millis(100);

fn postgres() -> Backend {
    Backend::Postgres(PostgresServer::start_with(&["max_connections = 200"]))
}

fn redis() -> Backend {
    Backend::Redis(RedisServer::start_with(&[
        "--repl-diskless-sync-delay",
        "0",
    ]))
}

/// Runs `test` with two independent servers of each kind.
fn with_two_servers(test: impl Fn(Backend, Backend) + Sync) {
    parallel(2, |kind| {
        let start = [postgres, redis][kind];
        test(start(), start());
    });
}

/// Returns a relay that leads to `server`, and a configuration that uses it.
fn behind_relay(server: &Backend, upstream: &Upstream) -> (FaultRelay, ProxyBuilder) {
    let relay = FaultRelay::start(server.address());
    // If the relay closes a connection during a claim, oncegate retries the claim for four times
    // `store.timeout`. That must be less than the test client's `DEADLINE`.
    let mut config = Proxy::builder(upstream)
        .store(&server.url_through(&relay))
        .set("store", "timeout = '4s'");
    if let Backend::Redis(_) = server {
        config = config.set("store", "quarantine = '1s'");
    }
    config.write();
    (relay, config)
}

/// Makes `replica` a replica of `primary`, and waits until it has a copy of the data.
fn follow(replica: &mut Backend, primary: &Backend) {
    match (replica, primary) {
        (Backend::Postgres(replica), Backend::Postgres(primary)) => replica.follow(primary),
        (Backend::Redis(replica), Backend::Redis(primary)) => {
            replica.command(&["REPLICAOF", "127.0.0.1", &primary.port().to_string()]);
            wait_for("the copy", || {
                replica.command(&["INFO"]).find("master_link_status:up")
            });
        }
        _ => unreachable!(),
    }
}

fn promote(replica: &Backend) {
    match replica {
        Backend::Postgres(server) => server.promote(),
        Backend::Redis(server) => drop(server.command(&["REPLICAOF", "NO", "ONE"])),
        Backend::Memory | Backend::Embedded => unreachable!(),
    }
}

#[track_caller]
fn expect_service(proxy: &Proxy, upstream: &Upstream, key: &str) {
    assert_eq!(proxy.send_until_settled(&Req::pay(key)).status, 201);
    assert_eq!(upstream.executions(key), 1);
}

/// Retries `known`, an executed key, until the instance has confirmed two stores.
#[track_caller]
fn expect_refusal(proxy: &Proxy, upstream: &Upstream, known: &str) {
    wait_for("the confirmation", || {
        proxy.send(&Req::pay(known));
        thread::sleep(PACE);
        proxy.admin_get("/readyz").text().find(CAUSE)
    });
    proxy.wait_log_text("do not share them");

    for key in [known, "new"] {
        proxy
            .send(&Req::pay(key))
            .assert_problem(503, "store-unavailable", "not-executed");
    }
    assert_eq!(upstream.executions(known), 1);
    assert_eq!(upstream.executions("new"), 0);
}

fn grow_pool(proxy: &Proxy) {
    let listing = Req::get("/records").auth(ADMIN_TOKEN);
    parallel(8, |_| listing.send(proxy.admin()));
}

fn expect_exit(config: &ProxyBuilder) {
    let (code, log) = config.start_expecting_exit();
    assert!(code == 69 && log.contains(CAUSE), "{code}: {log}");
}

fn expect_failed_check(config: &ProxyBuilder) {
    let (code, rows) = doctor(&config.file());
    assert_ne!(code, 0);
    assert_eq!(check_status(&rows, "store address"), "fail");
}

fn ten_runs_behind_a_random_balancer(first: &Backend, second: &Backend) {
    let both = [first.address(), second.address()];
    let idle_upstream = Upstream::payments();
    for server in [first, second] {
        server.proxy(&idle_upstream).start();
    }

    parallel(10, |run| {
        let upstream = Upstream::payments();
        let key = format!("key-{run}");
        let (relay, config) = behind_relay(first, &upstream);
        let running = config
            .set("store", &format!("namespace = 'run-{run}'"))
            .start();
        expect_service(&running, &upstream, &key);

        thread::scope(|scope| {
            for expect in [expect_exit, expect_failed_check] {
                let (relay, config) = behind_relay(first, &upstream);
                relay.balance(&both);
                scope.spawn(move || {
                    expect(&config);
                    drop(relay);
                });
            }

            relay.switch_to(&both);
            expect_refusal(&running, &upstream, &key);
        });
    });
}

#[test]
fn random_balancer_before_postgres_is_found() {
    ten_runs_behind_a_random_balancer(&postgres(), &postgres());
}

#[test]
fn random_balancer_before_redis_is_found() {
    ten_runs_behind_a_random_balancer(&redis(), &redis());
}

#[test]
fn clone_is_found_and_not_bypassed() {
    with_two_servers(|original, mut clone| {
        let upstream = Upstream::payments();
        let (relay, config) = behind_relay(&original, &upstream);
        let proxy = config.start();
        follow(&mut clone, &original);
        promote(&clone);
        expect_service(&proxy, &upstream, "known");

        relay.switch_to(&[original.address(), clone.address()]);
        expect_refusal(&proxy, &upstream, "known");

        proxy
            .reload(&config.defaults("store_down = 'bypass'"))
            .unwrap();
        relay.cut();
        proxy.wait_until("the store is unreachable", || {
            let metrics = proxy.admin_get("/metrics").text();
            metrics
                .lines()
                .any(|line| line.starts_with("oncegate_store_up") && line.ends_with(" 0"))
        });
        expect_refusal(&proxy, &upstream, "known");
    });
}

#[test]
fn new_servers_are_found_with_the_least_privileges() {
    with_two_servers(|first, second| {
        let page = read_repo_file("docs/reference/redis.md");
        let acl = page.lines().find(|line| line.starts_with("ACL SETUSER"));
        let acl: Vec<_> = acl.unwrap().split(' ').collect();
        for server in [&first, &second] {
            match server {
                Backend::Postgres(server) => server.sql("ALTER ROLE app CONNECTION LIMIT 1"),
                Backend::Redis(server) => server.command(&acl),
                Backend::Memory | Backend::Embedded => unreachable!(),
            };
        }

        let (relay, config) = behind_relay(&first, &Upstream::payments());
        let url = first.url_through(&relay);
        relay.balance(&[first.address(), second.address()]);
        expect_exit(&config.store(&url.replace("redis://", "redis://oncegate:PASSWORD@")));
    });
}

/// Returns whether anything but this test is connected to `server`.
fn has_clients(server: &Backend) -> bool {
    match server {
        Backend::Postgres(server) => {
            server.sql("SELECT count(*) FROM pg_stat_activity WHERE usename = 'app'") != "0"
        }
        Backend::Redis(server) => !server.command(&["INFO"]).contains("connected_clients:1\r"),
        Backend::Memory | Backend::Embedded => unreachable!(),
    }
}

/// An instance that has executed the key `known` on the old server, of which the new one is a
/// promoted copy. The old server still accepts writes, and the relay still leads to it.
struct Failover {
    proxy: Proxy,
    upstream: Upstream,
    relay: FaultRelay,
    old: Backend,
    new: Backend,
}

impl Failover {
    fn start(old: Backend, mut new: Backend) -> Self {
        let upstream = Upstream::payments();
        let (relay, mut config) = behind_relay(&old, &upstream);
        if let Backend::Postgres(_) = old {
            config = config.store(&format!("{}?pool_max_conns=32", old.url_through(&relay)));
        }
        let proxy = config.start();
        expect_service(&proxy, &upstream, "known");

        follow(&mut new, &old);
        promote(&new);
        Self {
            proxy,
            upstream,
            relay,
            old,
            new,
        }
    }

    fn expect_service_on_new_server(&self) {
        let Self {
            proxy, upstream, ..
        } = self;
        proxy.wait_until("the old server has no clients", || !has_clients(&self.old));

        let second = self.new.proxy(upstream).start();
        for instance in [proxy, &second] {
            expect_service(instance, upstream, "known");
            expect_service(instance, upstream, "new");
        }
    }
}

#[test]
fn old_primary_that_new_connections_no_longer_reach_does_not_count() {
    let failover = Failover::start(postgres(), postgres());
    let Failover { proxy, new, .. } = &failover;

    failover.relay.balance(&[new.address()]);
    proxy.wait_until("a connection reaches the new server", || {
        grow_pool(proxy);
        has_clients(new)
    });

    failover.expect_service_on_new_server();
    assert_eq!(proxy.log_count(CAUSE), 0);
}

#[test]
fn refusal_ends_once_only_one_server_is_reached() {
    with_two_servers(|old, new| {
        let failover = Failover::start(old, new);
        let Failover {
            relay, old, new, ..
        } = &failover;
        relay.switch_to(&[old.address(), new.address()]);
        expect_refusal(&failover.proxy, &failover.upstream, "known");

        relay.balance(&[new.address()]);
        wait_for("the end of the refusal", || {
            thread::sleep(PACE);
            (failover.proxy.admin_get("/readyz").status == 200).then_some(())
        });
        failover.expect_service_on_new_server();
    });
}

/// Waits for the result of the connection that `proxy` opens after its first minute. The unit tests
/// check that time on a simulated clock.
fn wait_for_periodic_check(proxy: &Proxy, has_result: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(110);
    while !has_result() {
        assert!(Instant::now() < deadline, "{}", proxy.log_text());
        thread::sleep(10 * PACE);
    }
}

#[test]
fn idle_instance_follows_a_moved_address() {
    with_two_servers(|old, new| {
        let failover = Failover::start(old, new);
        failover.relay.balance(&[failover.new.address()]);

        wait_for_periodic_check(&failover.proxy, || !has_clients(&failover.old));
        failover.expect_service_on_new_server();
        assert_eq!(failover.proxy.log_count(CAUSE), 0);
    });
}

#[test]
fn each_host_of_the_url_is_compared() {
    let (primary, upstream) = (PostgresServer::start(), Upstream::payments());
    let standby = primary.start_standby();
    let unreachable = FaultRelay::start(primary.address());
    unreachable.cut();
    let ports = [primary.port(), unreachable.address().port(), standby.port()];
    let config = Proxy::builder(&upstream).store(&postgres::url(&ports));
    expect_service(&config.start(), &upstream, "known");

    standby.promote();
    expect_exit(&config);
    expect_failed_check(&config);
}

#[test]
fn idle_instances_on_different_hosts_of_the_url_find_two_stores() {
    let (primary, upstream) = (PostgresServer::start(), Upstream::payments());
    let standby = primary.start_standby();
    let relay = FaultRelay::start(primary.address());
    let start = |ports: &[u16]| {
        Proxy::builder(&upstream)
            .store(&postgres::url(ports))
            .start()
    };
    let first = start(&[primary.port(), standby.port()]);
    expect_service(&first, &upstream, "known");

    // The second instance starts while it cannot reach the old primary.
    relay.cut();
    standby.promote();
    let second = start(&[relay.address().port(), standby.port()]);
    relay.restore();

    for proxy in [&first, &second] {
        wait_for_periodic_check(proxy, || proxy.log_count(CAUSE) > 0);
        expect_refusal(proxy, &upstream, "known");
    }
}

#[test]
fn each_dns_address_is_compared() {
    with_two_servers(|first, second| {
        let upstream = Upstream::payments();
        let (relay, config) = behind_relay(&first, &upstream);
        let same_port = SocketAddr::from(([127, 0, 0, 2], relay.address().port()));
        let _second_relay = FaultRelay::start_on(same_port, second.address());

        let url = first.url_through(&relay).replace("127.0.0.1", "store.test");
        let config = config.store(&url);
        config.write();
        let hosts = "127.0.0.1 store.test\n127.0.0.2 store.test\n127.0.0.3 store.test\n";
        fs::write(config.dir().join("hosts"), hosts).unwrap();

        // Only the command sees these names, because it has its own mount namespace.
        let script = r#"mount --bind hosts /etc/hosts && RESOLV_MULTI=on exec timeout 60 "$@""#;
        for command in ["run", "doctor"] {
            let output = run_command(
                without_settings(&mut as_root("unshare"))
                    .args(["--mount", "sh", "-c", script, "sh"])
                    .arg(binary())
                    .args([command, "--config"])
                    .arg(config.file())
                    .current_dir(config.dir()),
            );

            let text = output.stdout + &output.stderr;
            assert!(output.code != 0 && text.contains(CAUSE), "{text}");
        }
    });
}

#[test]
fn failover_and_failback_keep_working() {
    with_two_servers(|mut primary, mut replica| {
        let upstream = Upstream::payments();
        let (relay, config) = behind_relay(&primary, &upstream);
        let proxy = config.start();
        expect_service(&proxy, &upstream, "known");
        follow(&mut replica, &primary);

        for key in ["failover", "failback"] {
            promote(&replica);
            follow(&mut primary, &replica);
            std::mem::swap(&mut primary, &mut replica);
            relay.switch_to(&[primary.address()]);

            expect_service(&proxy, &upstream, key);
            expect_service(&proxy, &upstream, "known");
        }
    });
}

/// Uses `doctor`, because an instance exits if its own first connection reaches `other`.
fn expect_one_store(used: &Backend, other: &Backend) {
    let upstream = Upstream::payments();
    let (relay, config) = behind_relay(used, &upstream);
    relay.balance(&[used.address(), other.address()]);
    let (_, rows) = doctor(&config.file());
    assert!(!format!("{rows:?}").contains(CAUSE), "{rows:?}");
}

#[test]
fn replica_does_not_count() {
    with_two_servers(|primary, mut replica| {
        let upstream = Upstream::payments();
        let (relay, config) = behind_relay(&primary, &upstream);
        let proxy = config.start();
        follow(&mut replica, &primary);
        expect_one_store(&primary, &replica);

        relay.switch_to(&[primary.address(), replica.address()]);
        proxy.wait_until("a connection reaches the replica", || {
            let symptoms = ["is a standby", "is a slave", "different Redis processes"];
            symptoms.iter().any(|text| proxy.log_count(text) > 0)
        });
        relay.balance(&[primary.address()]);
        expect_service(&proxy, &upstream, "new");
    });
}

fn mark_as_moved(server: &Backend, upstream: &Upstream) {
    let mut store = RawStore::new(server, &server.proxy(upstream));
    let mut settings = store.settings();
    settings["moved"] = json!({"state": "final", "destination": "new"});
    store.set_settings(&settings);
}

#[test]
fn moved_store_does_not_count_during_a_dns_cutover() {
    with_two_servers(|old, new| {
        let upstream = Upstream::payments();
        for server in [&old, &new] {
            server.proxy(&upstream).start();
        }

        mark_as_moved(&old, &upstream);
        expect_one_store(&new, &old);
    });
}

#[test]
fn reconnecting_to_a_moved_store_executes_nothing() {
    with_two_servers(|old, new| {
        let upstream = Upstream::payments();
        old.proxy(&upstream).start();
        mark_as_moved(&old, &upstream);

        // In a single run, the periodic read might find the mark before the first claim.
        for key in ["first", "second", "third"] {
            let (relay, config) = behind_relay(&new, &upstream);
            let proxy = config.start();
            expect_service(&proxy, &upstream, key);

            relay.switch_to(&[old.address()]);
            proxy.wait_until("the instance finds the mark", || {
                proxy.send(&Req::pay(key));
                proxy.log_count("has marked this store as moved") > 0
            });
            assert_eq!(upstream.executions(key), 1);
        }
    });
}

#[test]
fn pooler_may_change_its_server_but_not_use_two() {
    let (mut first, mut second) = (postgres(), postgres());
    let upstream = Upstream::payments();
    let (relay, config) = behind_relay(&first, &upstream);
    let pooler = PgBouncer::start_before(relay.address().port());
    let proxy = config.store(&pooler.url()).start();

    first.restart();
    expect_service(&proxy, &upstream, "known");
    follow(&mut second, &first);
    promote(&second);

    // The pooler has two connections, and uses them in turn. One is moved to the second server.
    let Backend::Postgres(server) = &first else {
        unreachable!()
    };
    let sessions = "FROM pg_stat_activity WHERE usename = 'app'";
    proxy.wait_until("the pooler has two connections", || {
        grow_pool(&proxy);
        server.sql(&format!("SELECT count(*) {sessions}")) == "2"
    });
    relay.balance(&[second.address()]);
    server.sql(&format!("SELECT pg_terminate_backend(min(pid)) {sessions}"));
    wait_for("the confirmation", || {
        grow_pool(&proxy);
        proxy.admin_get("/readyz").text().find(CAUSE)
    });
    expect_refusal(&proxy, &upstream, "known");
}
