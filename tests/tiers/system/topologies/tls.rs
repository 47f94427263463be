//! Tests the `rediss` schemes: server verification, client certificates and the related error
//! messages.

use super::*;
use crate::support::{redis_topology::wait_for, upstream::refused_port};

/// Starts Redis with a certificate for `name`. Returns the server and its TLS URL.
fn start_tls_redis(authority: &TestCa, name: &str, auth_clients: &str) -> (RedisServer, String) {
    authority.issue("server", name);
    let path = |file: &str| authority.path(file).to_str().unwrap().to_owned();
    let (port, cert, key, ca) = (
        refused_port().to_string(),
        path("server.crt"),
        path("server.key"),
        path("ca.crt"),
    );
    let redis = RedisServer::start_with(&[
        "--tls-port",
        &port,
        "--tls-cert-file",
        &cert,
        "--tls-key-file",
        &key,
        "--tls-ca-cert-file",
        &ca,
        "--tls-auth-clients",
        auth_clients,
    ]);
    (redis, format!("rediss://127.0.0.1:{port}/0"))
}

/// Sends the store the client certificate that `issuer` has issued as `proxy`.
fn with_client_cert(builder: ProxyBuilder, issuer: &TestCa) -> ProxyBuilder {
    let [cert, key] = ["proxy.crt", "proxy.key"].map(|file| issuer.path(file));
    builder
        .set("store", &format!("tls.cert = {cert:?}"))
        .set("store", &format!("tls.key = {key:?}"))
}

#[track_caller]
fn expect_startup_error(proxy: &ProxyBuilder, part: &str) {
    let (code, log) = proxy.start_expecting_exit();
    assert_eq!(code, 69, "{log}");
    assert!(log.contains(part), "{part}: {log}");
}

#[test]
fn server_certificate_must_be_trusted() {
    let authority = TestCa::new();
    let (_redis, url) = start_tls_redis(&authority, "127.0.0.1", "no");
    let upstream = Upstream::payments();
    let proxy = trusting(proxy_on(&url, &upstream), &authority).start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    proxy.send(&Req::pay("k1")).assert_replayed(201);

    let large = Req::post("/pay")
        .auth("a")
        .key("k2")
        .body(vec![b'x'; 200_000]);
    proxy.send(&large).assert_executed(201);
    assert_eq!(upstream.executions("k1"), 1);
    expect_startup_error(&proxy_on(&url, &upstream), "store.tls.ca");

    let other = TestCa::new();
    expect_startup_error(&trusting(proxy_on(&url, &upstream), &other), "store.tls.ca");

    let plain = url.replace("rediss://", "redis://");
    let proxy = proxy_on(&plain, &upstream).skip_ready_wait().start();
    proxy.wait_log_text("may require TLS: use rediss://");
}

#[test]
fn certificate_for_another_name_needs_server_name() {
    let authority = TestCa::new();
    let (redis, url) = start_tls_redis(&authority, "redis.internal", "no");
    let upstream = Upstream::payments();
    let builder = || trusting(proxy_on(&url, &upstream), &authority);

    expect_startup_error(&builder(), "store.tls.server_name");

    let named = builder()
        .set("store", "tls.server_name = \"redis.internal\"")
        .start();
    named.send(&Req::pay("k1")).assert_executed(201);

    let not_tls = redis.url().replace("redis://", "rediss://");
    let proxy = trusting(proxy_on(&not_tls, &upstream), &authority)
        .skip_ready_wait()
        .start();
    proxy.wait_log_text("TLS port");
}

#[test]
fn client_certificate_is_sent_when_required() {
    let authority = TestCa::new();
    let (_redis, url) = start_tls_redis(&authority, "127.0.0.1", "yes");
    let upstream = Upstream::payments();
    let builder = || trusting(proxy_on(&url, &upstream), &authority);

    expect_startup_error(&builder(), "store.tls.cert");

    authority.issue("proxy", "proxy.internal");
    let authenticated = with_client_cert(builder(), &authority).start();
    authenticated.send(&Req::pay("k1")).assert_executed(201);

    let untrusted = TestCa::new();
    untrusted.issue("proxy", "proxy.internal");
    expect_startup_error(&with_client_cert(builder(), &untrusted), "store.tls.cert");
}

#[test]
fn missing_ca_file_is_a_config_error() {
    let authority = TestCa::new();
    let upstream = Upstream::payments();
    let builder =
        proxy_on("rediss://127.0.0.1:1/0", &upstream).set("store", "tls.ca = \"absent.pem\"");
    let (code, log) = builder.start_expecting_exit();

    assert_eq!(code, 78, "{log}");
    assert!(
        log.contains("store.tls.ca") && log.contains("absent.pem"),
        "{log}"
    );

    // The path is relative to the configuration file.
    std::fs::copy(authority.path("ca.crt"), builder.dir().join("absent.pem")).unwrap();
    builder.skip_ready_wait().start().wait_not_ready();
}

/// Returns the configuration lines that serve TLS on `port`, with a certificate that `authority`
/// has issued.
pub(super) fn tls_lines(authority: &TestCa, port: u16) -> String {
    let [cert, key, ca] = ["server.crt", "server.key", "ca.crt"].map(|file| authority.path(file));
    format!(
        "tls-port {port}\ntls-cert-file {cert:?}\ntls-key-file {key:?}\ntls-ca-cert-file {ca:?}\n\
         tls-auth-clients no\n"
    )
}

/// Checks that the scheme alone enables TLS and verifies the server.
fn expect_tls_without_settings(url: &str, authority: &TestCa) {
    let upstream = Upstream::payments();
    expect_startup_error(&proxy_on(url, &upstream), "store.tls.ca");
    let proxy = proxy_on(url, &upstream)
        .env("SSL_CERT_FILE", authority.path("ca.crt").to_str().unwrap())
        .start();
    proxy.send(&Req::pay("k1")).assert_executed(201);
    proxy.send(&Req::pay("k1")).assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 1);
}

/// Starts a primary and one Sentinel, both with TLS. Returns them and the Sentinel's address.
pub(super) fn start_tls_sentinel(authority: &TestCa) -> ([RedisServer; 2], String) {
    let port = refused_port();
    let (redis, url) = start_tls_redis(authority, "127.0.0.1", "no");
    let primary = url
        .trim_start_matches("rediss://")
        .trim_end_matches("/0")
        .replace(':', " ");
    let monitor = format!("sentinel monitor mymaster {primary} 1");
    let sentinel = RedisServer::start_sentinel(&[
        &tls_lines(authority, port),
        "tls-replication yes",
        &monitor,
    ]);

    ([redis, sentinel], format!("127.0.0.1:{port}"))
}

#[test]
fn sentinel_scheme_uses_tls() {
    let authority = TestCa::new();
    let (_servers, sentinel) = start_tls_sentinel(&authority);

    expect_tls_without_settings(
        &format!("rediss+sentinel://{sentinel}/mymaster"),
        &authority,
    );
}

#[test]
fn cluster_scheme_uses_tls() {
    let (authority, port) = (TestCa::new(), refused_port());
    authority.issue("server", "127.0.0.1");
    let cluster = format!(
        "cluster-enabled yes\ntls-cluster yes\ncluster-port {}\n",
        refused_port()
    );
    let file = authority.path("redis.conf");
    std::fs::write(&file, tls_lines(&authority, port) + &cluster).unwrap();
    let node = RedisServer::start_with(&["--include", file.to_str().unwrap()]);

    node.command(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    wait_for("the cluster", || {
        node.command(&["CLUSTER", "INFO"])
            .contains("cluster_state:ok")
            .then_some(())
    });
    expect_tls_without_settings(&format!("rediss+cluster://127.0.0.1:{port}"), &authority);
}
