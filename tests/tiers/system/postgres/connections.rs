//! The ways to reach PostgreSQL: sockets, TLS, passwords and PgBouncer.

use std::{fs, process::Command};

use super::{expect_refusal, expect_service, proxy};
use crate::support::{
    client::{Req, parallel},
    doctor::{check_status, doctor},
    postgres::{PgBouncer, PostgresServer, psql_uses_tls},
    proxy::{Proxy, ProxyBuilder},
    tls::TestCa,
    upstream::Upstream,
};

/// Checks that oncegate and `psql` both connect with TLS (`Some(true)`) or without it, or both fail
/// (`None`).
#[track_caller]
fn expect_like_psql(
    postgres: &PostgresServer,
    url: &str,
    variables: &[(&str, &str)],
    expected: Option<bool>,
) {
    assert_eq!(
        psql_uses_tls(url, variables),
        expected,
        "psql {url} {variables:?}"
    );
    let upstream = Upstream::payments();
    let config = variables
        .iter()
        .fold(proxy(&upstream, url), |config, (name, value)| {
            config.env(name, value)
        });
    let config = config.set("store", "timeout = \"5s\"");
    let Some(uses_tls) = expected else {
        let (code, log) = config.start_expecting_exit();
        return assert!(
            [69, 78].contains(&code),
            "{url} {variables:?}: {code} {log}"
        );
    };
    let _proxy = config.start();
    let sessions = "SELECT DISTINCT ssl FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) WHERE \
         usename <> 'postgres'";
    postgres.wait_for(sessions, if uses_tls { "t" } else { "f" });
}

#[test]
fn urls_are_read_like_psql() {
    let postgres = PostgresServer::start();

    postgres.sql("CREATE ROLE secured LOGIN IN ROLE app PASSWORD 'a?b#c:d'");
    let (port, dir) = (postgres.port(), postgres.dir().display().to_string());
    let cloud_sql = format!("{dir}/shop:europe-west1:5");
    std::os::unix::fs::symlink(&dir, &cloud_sql).unwrap();

    for url in [
        format!("postgresql:///app?user=app&host={dir}&port={port}"),
        format!("postgres://app@/app?host={cloud_sql}&port={port}&sslmode=verify-full"),
        format!("postgres://app@localhost:1/app?host={cloud_sql}&port={port}"),
        format!(
            "postgres://app@{}:{port}/app",
            cloud_sql.replace('/', "%2F").replace(':', "%3A")
        ),
        format!("postgres://app@/app?host=127.0.0.1,127.0.0.1&port=1,{port}&connect_timeout=0"),
        format!(
            "postgres://secured:a?b#c:d@127.0.0.1:{port}/app?channel_binding=disable&sslmode=allow"
        ),
    ] {
        expect_like_psql(&postgres, &url, &[], Some(false));
    }
    for mode in ["require", "verify-full", "nonsense"] {
        expect_like_psql(&postgres, &postgres.url(), &[("PGSSLMODE", mode)], None);
    }
}

/// Creates certificates for `localhost` as PostgreSQL's manual does. OpenSSL 3.0 makes `signed.crt`
/// an X.509 v1 one.
const MAKE_CERTIFICATES: &str = "
    new() { openssl req -new -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -keyout $1.key -subj /CN=$2 $3 $4 $5; }
    new ca root -x509 -out ca.crt
    new other root -x509 -out other.crt
    new self localhost -x509 -out self.crt
    openssl req -new -nodes -newkey rsa:2048 -keyout signed.key -subj /CN=localhost -out signed.csr
    openssl x509 -req -in signed.csr -CA ca.crt -CAkey ca.key -CAcreateserial -out signed.crt";

/// Runs the cases of `sslmode` against a server with the certificate `name`, which `ca` verifies.
fn sslmode_is_like_psql(name: &str, ca: &str, protocol: &str) {
    let (mut postgres, dir) = (PostgresServer::start(), tempfile::tempdir().unwrap());
    let made = Command::new("sh")
        .args(["-ec", MAKE_CERTIFICATES])
        .current_dir(dir.path())
        .output()
        .unwrap();
    assert!(made.status.success(), "{made:?}");
    for extension in ["crt", "key"] {
        postgres.install(
            &dir.path().join(format!("{name}.{extension}")),
            &format!("server.{extension}"),
        );
    }
    postgres.sql(&format!(
        "ALTER SYSTEM SET ssl = on; ALTER SYSTEM SET ssl_max_protocol_version = '{protocol}'"
    ));
    postgres.restart();
    let [ca, other] = [ca, "other"].map(|name| format!("{}/{name}.crt", dir.path().display()));
    let (by_address, by_name) = (
        postgres.url(),
        postgres.url().replace("127.0.0.1", "localhost"),
    );
    for (url, expected) in [
        (by_address.clone(), Some(true)),
        (format!("{by_address}?sslmode=allow"), Some(false)),
        (format!("{by_address}?sslmode=require"), Some(true)),
        (
            format!("{by_address}?sslmode=prefer&sslrootcert={other}"),
            Some(false),
        ),
        (
            format!("{by_address}?sslmode=require&sslrootcert={other}"),
            None,
        ),
        (format!("{by_address}?sslmode=verify-ca"), None),
        (
            format!("{by_address}?sslmode=verify-ca&sslrootcert={ca}"),
            Some(true),
        ),
        (
            format!("{by_address}?sslmode=verify-full&sslrootcert={ca}"),
            None,
        ),
        (
            format!("{by_name}?sslmode=verify-full&sslrootcert={ca}"),
            Some(true),
        ),
        (format!("{by_name}?sslmode=verify-full"), None),
    ] {
        expect_like_psql(&postgres, &url, &[], expected);
    }
    let variables = [("PGSSLMODE", "verify-full"), ("PGSSLROOTCERT", &ca)];
    expect_like_psql(&postgres, &by_name, &variables, Some(true));
    expect_like_psql(&postgres, &by_address, &variables, None);
    expect_like_psql(
        &postgres,
        &format!("{by_address}?sslmode=disable"),
        &variables,
        Some(false),
    );

    // A server that accepts only one transport.
    for (rule, mode, uses_tls) in [("hostssl", "allow", true), ("hostnossl", "prefer", false)] {
        let rules = format!("local all all trust\n{rule} all all all trust\n");
        fs::write(postgres.dir().join("data/pg_hba.conf"), rules).unwrap();
        postgres.restart();
        expect_like_psql(
            &postgres,
            &format!("{by_address}?sslmode={mode}"),
            &[],
            Some(uses_tls),
        );
    }
}

#[test]
fn sslmode_is_like_psql_with_a_self_signed_certificate() {
    sslmode_is_like_psql("self", "self", "TLSv1.3");
}

#[test]
fn sslmode_is_like_psql_with_a_version_1_certificate() {
    sslmode_is_like_psql("signed", "ca", "TLSv1.3");
}

#[test]
fn sslmode_is_like_psql_with_tls_1_2() {
    sslmode_is_like_psql("signed", "ca", "TLSv1.2");
}

#[test]
fn doctor_warns_about_an_unverified_remote_server() {
    let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    let diagnose = |host: &str| {
        let config = proxy(&upstream, &postgres.url().replace("127.0.0.1", host));
        config.write();
        doctor(&config.file()).1
    };

    assert!(
        diagnose("127.0.0.1")
            .iter()
            .all(|row| row["check"] != "store tls")
    );

    // This is not a loopback address, but Linux connects it to one.
    assert_eq!(check_status(&diagnose("0.0.0.0"), "store tls"), "warn");
}

#[test]
fn tls_follows_sslmode_and_store_tls() {
    let (mut postgres, upstream, ca) =
        (PostgresServer::start(), Upstream::payments(), TestCa::new());
    let url = postgres.url();
    let with_tls = |query: &str, lines: &[(&str, &str)]| {
        let set = |config: ProxyBuilder, (key, value): &(&str, &str)| {
            let value = if *key == "server_name" {
                value.into()
            } else {
                ca.path(value)
            };
            config.set("store.tls", &format!("{key} = {value:?}"))
        };
        lines
            .iter()
            .fold(proxy(&upstream, &format!("{url}{query}")), set)
    };
    expect_refusal(&with_tls("", &[("ca", "ca.crt")]), "does not support TLS");

    ca.issue("server", "db.test");
    ca.issue("client", "client.test");
    for file in ["server.crt", "server.key", "ca.crt"] {
        postgres.install(&ca.path(file), file);
    }
    postgres.sql("ALTER SYSTEM SET ssl = on; ALTER SYSTEM SET ssl_ca_file = 'ca.crt'");
    postgres.restart();
    let sessions = "SELECT DISTINCT ssl, client_dn IS NOT NULL FROM pg_stat_ssl JOIN \
         pg_stat_activity USING (pid) WHERE usename = 'app'";
    let mutual = [
        ("ca", "ca.crt"),
        ("server_name", "db.test"),
        ("cert", "client.crt"),
        ("key", "client.key"),
    ];
    for (key, config, expected) in [
        ("k1", with_tls("?sslmode=disable", &[]), "f|f"),
        ("k2", with_tls("", &[]), "t|f"),
        ("k3", with_tls("?sslmode=verify-full", &mutual), "t|t"),
    ] {
        let proxy = config.start();
        expect_service(&proxy, &upstream, key);
        postgres.wait_for(sessions, expected);
    }
    expect_service(
        &with_tls("?sslmode=require", &[("ca", "ca.crt")]).start(),
        &upstream,
        "k5",
    );
    expect_refusal(
        &with_tls("", &[("ca", "ca.crt")]).env("PGSSLMODE", "disable"),
        "store.tls.server_name",
    );
    let other = TestCa::new();
    expect_refusal(
        &with_tls("", &mutual).set("store.tls", &format!("ca = {:?}", other.path("ca.crt"))),
        "not trusted",
    );

    postgres.sql("CREATE ROLE secured LOGIN IN ROLE app PASSWORD 'canary'");
    let bound =
        url.replace("app@", "secured:canary@") + "?channel_binding=require&connect_timeout=30";
    expect_service(
        &with_tls("", &mutual).store(&bound).start(),
        &upstream,
        "k4",
    );
}

#[test]
fn raw_password_is_read_again_for_each_connection() {
    let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    postgres.sql("CREATE ROLE secured LOGIN IN ROLE app");
    let url = postgres.url().replace("app@", "secured@") + "?connect_timeout=30";
    let config = proxy(&upstream, &url)
        .set("store", "password = \"${file:secret}\"")
        .set("log", "level = \"debug\"");
    let rotate = |password: &str| {
        postgres.sql(&format!("ALTER ROLE secured PASSWORD '{password}'"));
        fs::write(config.dir().join("secret"), format!("{password}\n")).unwrap();
    };
    rotate("canary/+@:%zz#? ${x}=");
    let proxy = config.start();
    expect_service(&proxy, &upstream, "k1");
    rotate("canary%2F&é");
    assert_ne!(postgres.terminate_sessions(), 0);
    expect_service(&proxy, &upstream, "k2");

    fs::write(config.dir().join("secret"), "").unwrap();
    assert_ne!(postgres.terminate_sessions(), 0);
    expect_service(&proxy, &upstream, "k3");
    proxy.wait_log_text("secret is empty or blank");
    assert_eq!(proxy.log_count("canary"), 0);
}

#[test]
fn password_is_rotated_without_a_restart_and_never_logged() {
    let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    postgres.sql("CREATE ROLE secured LOGIN IN ROLE app PASSWORD 'canary-old'");
    let url = postgres.url().replace("app@", "secured:${file:secret}@")
        + "?connect_timeout=30&pool_max_conns=2";
    let config = proxy(&upstream, &url).set("log", "level = \"debug\"");
    let write_secret = |text: &str| fs::write(config.dir().join("secret"), text).unwrap();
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
        postgres.sql(&format!(
            "ALTER ROLE app SET default_transaction_isolation = '{level}'"
        ));
        let pooler = PgBouncer::start(&postgres);
        let config = || proxy(&upstream, &pooler.url()).set("store", "timeout = \"2s\"");
        let proxies = parallel(2, |_| config().defaults("in_flight = \"wait\"").start());

        let responses = parallel(32, |client| {
            proxies[client % 2].send(&Req::pay(&format!("k{}", client / 8)))
        });
        assert!(responses.iter().all(|response| response.status == 201));
        assert_eq!(
            responses
                .iter()
                .filter(|response| response.is_replay())
                .count(),
            28
        );
        assert_eq!(upstream.executions_total(), 4);
        assert_ne!(postgres.terminate_sessions(), 0);
        expect_service(&proxies[0], &upstream, "after");
    }
}
