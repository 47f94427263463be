//! The ways to reach PostgreSQL: sockets, TLS, passwords and PgBouncer.

use super::{expect_refusal, expect_service, proxy};
use crate::support::{
    client::{Req, parallel},
    postgres::{PgBouncer, PostgresServer},
    proxy::{Proxy, ProxyBuilder},
    tls::TestCa,
    upstream::Upstream,
};

#[test]
fn unix_socket() {
    let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    let url = format!("postgresql:///app?user=app&host={}&port={}", postgres.dir().display(), postgres.port());
    expect_service(&proxy(&upstream, &url).start(), &upstream, "k1");
}

#[test]
fn tls_follows_sslmode_and_store_tls() {
    let (mut postgres, upstream, ca) = (PostgresServer::start(), Upstream::payments(), TestCa::new());
    let url = postgres.url();
    let with_tls = |query: &str, lines: &[(&str, &str)]| {
        let set = |config: ProxyBuilder, (key, value): &(&str, &str)| {
            let value = if *key == "server_name" { value.into() } else { ca.path(value) };
            config.set("store.tls", &format!("{key} = {value:?}"))
        };
        lines.iter().fold(proxy(&upstream, &format!("{url}{query}")), set)
    };
    expect_refusal(&with_tls("", &[("ca", "ca.crt")]), "does not support TLS");

    ca.issue("server", "db.test");
    ca.issue("client", "client.test");
    for file in ["server.crt", "server.key", "ca.crt"] {
        postgres.install(&ca.path(file), file);
    }
    postgres.sql("ALTER SYSTEM SET ssl = on; ALTER SYSTEM SET ssl_ca_file = 'ca.crt'");
    postgres.restart();
    let sessions = "SELECT DISTINCT ssl, client_dn IS NOT NULL FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) \
        WHERE usename = 'app'";
    let mutual = [("ca", "ca.crt"), ("server_name", "db.test"), ("cert", "client.crt"), ("key", "client.key")];
    for (key, config, expected) in [
        ("k1", with_tls("?sslmode=disable", &[]), "f|f"),
        ("k2", with_tls("", &[]), "t|f"),
        ("k3", with_tls("?sslmode=verify-full", &mutual), "t|t"),
    ] {
        let proxy = config.start();
        expect_service(&proxy, &upstream, key);
        postgres.wait_for(sessions, expected);
    }
    expect_refusal(&with_tls("?sslmode=require", &[("ca", "ca.crt")]), "store.tls.server_name");
    let other = TestCa::new();
    expect_refusal(&with_tls("", &mutual).set("store.tls", &format!("ca = {:?}", other.path("ca.crt"))), "not trusted");

    postgres.sql("CREATE ROLE secured LOGIN IN ROLE app PASSWORD 'canary'");
    let bound = url.replace("app@", "secured:canary@") + "?channel_binding=require&connect_timeout=30";
    expect_service(&with_tls("", &mutual).store(&bound).start(), &upstream, "k4");
}

#[test]
fn raw_password_is_read_again_for_each_connection() {
    let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    postgres.sql("CREATE ROLE secured LOGIN IN ROLE app");
    let url = postgres.url().replace("app@", "secured@") + "?connect_timeout=30";
    let config = proxy(&upstream, &url).set("store", "password = \"${file:secret}\"").set("log", "level = \"debug\"");
    let rotate = |password: &str| {
        postgres.sql(&format!("ALTER ROLE secured PASSWORD '{password}'"));
        std::fs::write(config.dir().join("secret"), format!("{password}\n")).unwrap();
    };
    rotate("canary/+@:%zz#? ${x}=");
    let proxy = config.start();
    expect_service(&proxy, &upstream, "k1");
    rotate("canary%2F&é");
    assert_ne!(postgres.terminate_sessions(), 0);
    expect_service(&proxy, &upstream, "k2");
    assert_eq!(proxy.log_count("canary"), 0);
}

#[test]
fn password_is_rotated_without_a_restart_and_never_logged() {
    let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    postgres.sql("CREATE ROLE secured LOGIN IN ROLE app PASSWORD 'canary-old'");
    let url = postgres.url().replace("app@", "secured:${file:secret}@") + "?connect_timeout=30&pool_max_conns=2";
    let config = proxy(&upstream, &url).set("log", "level = \"debug\"");
    let write_secret = |text: &str| std::fs::write(config.dir().join("secret"), text).unwrap();
    write_secret("canary-wrong");
    expect_refusal(&config, "password authentication failed");

    write_secret("canary-old");
    let proxy = config.start();
    let reconnect = |proxy: &Proxy, key: &str| {
        assert_ne!(postgres.terminate_sessions(), 0);
        expect_service(proxy, &upstream, key);
    };
    // The file changes before the server does.
    write_secret("canary-new");
    reconnect(&proxy, "k1");
    proxy.wait_log_text("rejected the current credentials");
    proxy.sighup();
    proxy.wait_log_text("password authentication failed");

    postgres.sql("ALTER ROLE secured PASSWORD 'canary-new'");
    reconnect(&proxy, "k2");
    write_secret("canary%2");
    reconnect(&proxy, "k3");
    assert_eq!(proxy.log_count("canary"), 0);
}

#[test]
fn duplicates_execute_once_through_pgbouncer_at_any_default_isolation_level() {
    for level in ["read committed", "serializable"] {
        let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
        postgres.sql(&format!("ALTER ROLE app SET default_transaction_isolation = '{level}'"));
        let pooler = PgBouncer::start(&postgres);
        let config = || proxy(&upstream, &pooler.url()).set("store", "timeout = \"2s\"");
        let proxies = parallel(2, |_| config().defaults("in_flight = \"wait\"").start());
        let responses = parallel(32, |client| proxies[client % 2].send(&Req::pay(&format!("k{}", client / 8))));
        assert!(responses.iter().all(|response| response.status == 201));
        assert_eq!(responses.iter().filter(|response| response.is_replay()).count(), 28);
        assert_eq!(upstream.executions_total(), 4);
        assert_ne!(postgres.terminate_sessions(), 0);
        expect_service(&proxies[0], &upstream, "after");
    }
}
