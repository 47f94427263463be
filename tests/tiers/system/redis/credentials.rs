//! Failed logins, and the rotation of Redis and Sentinel credentials while a bystander makes
//! payments.

use crate::support::{
    bystander::Bystander,
    client::{Client, Req},
    proxy::{Proxy, ProxyBuilder},
    redis::RedisServer,
    redis_topology::{RedisCluster, Sentinels},
    upstream::Upstream,
};

const OLD: &str = "canary-old";
const NEW: &str = "canary-new";

/// Makes `password` the only one of the user `proxy`. The tests keep using the default user.
fn set_password(server: &RedisServer, password: &str) {
    let rule = [
        "ACL",
        "SETUSER",
        "proxy",
        "on",
        "resetpass",
        &format!(">{password}"),
        "~*",
        "+@all",
    ];
    assert_eq!(server.command(&rule), "+OK\r\n");
}

fn write_secret(config: &ProxyBuilder, text: &str) {
    std::fs::write(config.dir().join("secret"), format!("{text}\n")).unwrap();
}

fn with_login(url: &str, login: &str) -> String {
    url.replace("://", &format!("://{login}@"))
}

/// Configures two workers, which have their own connections, and the password [`OLD`] in a file.
fn config(url: &str, upstream: &Upstream) -> ProxyBuilder {
    let config = Proxy::builder(upstream)
        .store(&with_login(url, "${REDIS_USER}:${file:secret}"))
        .set("store", "timeout = \"5s\"")
        .env("REDIS_USER", "proxy")
        .env("TOKIO_WORKER_THREADS", "2")
        .route("name = \"pay\"\npath = \"/pay\"");
    write_secret(&config, OLD);
    config
}

/// Closes the proxy's connections to `server`, and waits until it has logged in again.
fn reconnect(server: &RedisServer, proxy: &Proxy, bystander: &Bystander) {
    assert_ne!(
        server.command(&["CLIENT", "KILL", "USER", "proxy"]),
        ":0\r\n"
    );
    proxy.wait_until("the proxy has logged in", || {
        server.command(&["CLIENT", "LIST"]).contains("user=proxy")
    });
    bystander.wait_payments(5);
}

fn finish(proxy: &Proxy, bystander: Bystander, upstream: &Upstream) {
    bystander.finish(upstream);
    assert_eq!(proxy.log_count("canary"), 0);
    assert_eq!(proxy.log_count("no dedicated Redis connection"), 0);
}

#[test]
fn raw_password_is_read_on_reconnect() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    let config = config(&redis.url(), &upstream).store(&with_login(&redis.url(), "proxy"));
    let rotate = |password: &str| {
        set_password(&redis, password);
        write_secret(&config, password);
    };
    rotate("canary/+@:%zz#?=");
    let proxy = config
        .clone()
        .set("store", "password = \"${file:secret}\"")
        .start();
    let bystander = Bystander::start(&[proxy.address()]);
    rotate("canary%2F");
    reconnect(&redis, &proxy, &bystander);

    write_secret(&config, "");
    reconnect(&redis, &proxy, &bystander);
    proxy.wait_log_text("secret is empty or blank");
    finish(&proxy, bystander, &upstream);
}

#[test]
fn password_file_is_read_on_reconnect_and_a_bad_file_is_ignored() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    set_password(&redis, OLD);
    let proxy = config(&redis.url(), &upstream).start();
    let bystander = Bystander::start(&[proxy.address()]);

    // The file changes before Redis does.
    write_secret(&proxy.config, NEW);
    reconnect(&redis, &proxy, &bystander);
    proxy.wait_log_text("rejected the current credentials");

    set_password(&redis, NEW);
    reconnect(&redis, &proxy, &bystander);
    for damaged in ["", "canary-n", "canary%2", "canary@:/"] {
        write_secret(&proxy.config, damaged);
        reconnect(&redis, &proxy, &bystander);
    }
    std::fs::remove_file(proxy.config.dir().join("secret")).unwrap();
    reconnect(&redis, &proxy, &bystander);
    proxy.wait_log_text("store.url: cannot read the file");
    finish(&proxy, bystander, &upstream);
}

#[test]
fn reload_succeeds_only_with_credentials_that_work() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    set_password(&redis, OLD);
    let proxy = config(&redis.url(), &upstream).start();
    let bystander = Bystander::start(&[proxy.address()]);
    write_secret(&proxy.config, "canary-typo");
    proxy.sighup();
    proxy.wait_log_text("not reloaded: cannot log in to the store with the new credentials");
    let is_reloaded = || {
        proxy
            .admin_get("/metrics")
            .text()
            .contains("\noncegate_config_last_reload_successful 1")
    };
    assert!(!is_reloaded());
    reconnect(&redis, &proxy, &bystander);

    set_password(&redis, NEW);
    proxy
        .config
        .clone()
        .store(&with_login(&redis.url(), &format!("proxy:{NEW}")))
        .write();
    proxy.sighup();
    proxy.wait_log_text("the store accepts the new credentials");
    proxy.wait_until("the reload is counted", is_reloaded);
    reconnect(&redis, &proxy, &bystander);
    assert_eq!(proxy.log_count("require a restart"), 0);
    finish(&proxy, bystander, &upstream);
}

#[test]
fn credentials_for_another_address_are_not_used() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    set_password(&redis, OLD);
    let config = config(&redis.url(), &upstream).store("${file:secret}");
    write_secret(&config, &with_login(&redis.url(), &format!("proxy:{OLD}")));
    let proxy = config.start();
    let bystander = Bystander::start(&[proxy.address()]);

    write_secret(&config, &format!("redis://proxy:{NEW}@127.0.0.1:1"));
    proxy.sighup();
    proxy.wait_log_text("require a restart");
    reconnect(&redis, &proxy, &bystander);
    proxy.wait_log_text("the address in store.url has changed");
    assert_eq!(redis.command(&["ACL", "LOG"]), "*0\r\n", "a login failed");
    finish(&proxy, bystander, &upstream);
}

#[test]
fn sentinel_and_primary_passwords_rotate() {
    let (redis, upstream) = (Sentinels::start(1), Upstream::payments());
    let nodes = || redis.sentinels.iter().chain(&redis.servers[..1]);
    for sentinel in &redis.sentinels {
        // A busy machine must not cause a failover.
        sentinel.command(&[
            "SENTINEL",
            "SET",
            "mymaster",
            "down-after-milliseconds",
            "60000",
        ]);
    }
    nodes().for_each(|node| set_password(node, OLD));
    let config = config(&redis.url(), &upstream).set("store", "wait_replicas = 1");
    let proxy = config
        .set("store", "sentinel_auth = \"proxy:${file:secret}\"")
        .start();
    let bystander = Bystander::start(&[proxy.address()]);

    write_secret(&proxy.config, NEW);
    for node in nodes() {
        set_password(node, NEW);
        reconnect(node, &proxy, &bystander);
    }
    finish(&proxy, bystander, &upstream);
}

#[test]
fn cluster_password_rotates_one_node_at_a_time() {
    let (cluster, upstream) = (RedisCluster::start(2, 0), Upstream::payments());
    cluster
        .nodes
        .iter()
        .for_each(|node| set_password(node, OLD));
    let proxy = config(&cluster.url(), &upstream).start();
    let bystander = Bystander::start(&[proxy.address()]);

    for password in [NEW, "canary-newest"] {
        write_secret(&proxy.config, password);
        for changed in &cluster.nodes {
            set_password(changed, password);
            cluster
                .nodes
                .iter()
                .for_each(|node| reconnect(node, &proxy, &bystander));
        }
    }
    finish(&proxy, bystander, &upstream);
}

#[test]
fn start_waits_for_a_redis_at_maxclients() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    set_password(&redis, OLD);
    let mut only_client = Client::connect(&redis.address());
    only_client.send(b"CONFIG SET maxclients 1\r\n");
    only_client.read_until(b"+OK\r\n");

    let url = with_login(&redis.url(), &format!("proxy:{OLD}"));
    let proxy = Proxy::builder(&upstream)
        .store(&url)
        .skip_ready_wait()
        .start();
    proxy.wait_log_text("raise maxclients in Redis");

    only_client.send(b"CONFIG SET maxclients 100\r\n");
    proxy.wait_ready();
    proxy.send(&Req::pay("k1")).assert_executed(201);
    assert_eq!(upstream.executions_total(), 1);
    assert_eq!(proxy.log_count("WRONGPASS"), 0);
}

#[test]
fn rejected_login_exits_without_printing_the_reply() {
    let upstream = Upstream::payments();

    for (arguments, user, cause) in [
        (&["--rename-command", "AUTH", ""][..], "", "no AUTH command"),
        (&[], "", "expects no password"),
        (&[], "nobody", "rejected the login"),
    ] {
        let redis = RedisServer::start_with(arguments);
        let url = with_login(&redis.url(), &format!("{user}:{OLD}"));

        let (code, log) = Proxy::builder(&upstream).store(&url).start_expecting_exit();

        assert_eq!(code, 69, "{log}");
        assert!(log.contains(cause) && !log.contains(OLD), "{log}");
    }
}
