//! TLS to the upstream: certificate verification, client certificates and handshake failures.

use std::sync::Arc;

use rcgen::{ExtendedKeyUsagePurpose, date_time_ymd};

use crate::support::{
    client::{HOST, Req},
    proxy::{ProxyBuilder, run_cli},
    tls::TestCa,
    upstream::{Script, Upstream},
};

/// Starts a TLS upstream with a certificate for 127.0.0.1 from a new CA.
fn tls_upstream(require_client_cert: bool) -> (TestCa, Upstream) {
    let authority = TestCa::new();
    authority.issue("server", "127.0.0.1");
    let upstream = Upstream::start_tls(
        authority.server_config("server", &["http/1.1"], require_client_cert),
        Script::pay(),
    );
    (authority, upstream)
}

fn proxy_builder(upstream: &Upstream, tls: &str) -> ProxyBuilder {
    ProxyBuilder::new(&upstream.https_url()).set("upstream", &format!("tls = {{ {tls} }}"))
}

fn ca_setting(authority: &TestCa) -> String {
    format!("ca = {:?}", authority.path("ca.crt"))
}

/// Asserts that requests fail without executing or keeping their key, and that `message` is logged.
#[track_caller]
fn assert_unreachable(builder: &ProxyBuilder, upstream: &Upstream, message: &str) {
    let before = upstream.executions_total();
    let proxy = builder.start();
    for _ in 0..3 {
        proxy
            .send(&Req::pay("k1"))
            .assert_problem(502, "upstream-unreachable", "not-executed");
    }
    proxy.wait_log_text(message);
    assert_eq!(upstream.executions_total(), before);
}

#[test]
fn upstream_certificate_must_be_trusted() {
    let (authority, upstream) = tls_upstream(false);
    let trusted = proxy_builder(&upstream, &ca_setting(&authority))
        .set("upstream", "http = 'auto'")
        .reuse_connections()
        .start();

    for index in 0..3 {
        let request = Req::pay(&format!("k{index}"));
        trusted.send(&request).assert_executed(201);
        trusted.send(&request).assert_replayed(201);
    }
    assert_eq!(upstream.executions_total(), 3);

    trusted
        .send_until_reused(&upstream, Req::pay)
        .1
        .assert_executed(201);

    let large = Req::pay("large").body(vec![b'x'; 900_000]);
    trusted.send(&large).assert_executed(201);
    assert_eq!(upstream.last_request().body.bytes.len(), 900_000);
    assert_eq!(upstream.last_request().header("host"), Some(HOST));
    assert_unreachable(
        &proxy_builder(&upstream, ""),
        &upstream,
        "set upstream.tls.ca",
    );
    assert_unreachable(
        &proxy_builder(&upstream, &ca_setting(&TestCa::new())),
        &upstream,
        "set upstream.tls.ca",
    );

    let upstream_host = proxy_builder(&upstream, &ca_setting(&authority))
        .set("upstream", "host = \"upstream\"")
        .start();
    upstream_host.send(&Req::pay("own")).assert_executed(201);

    let address = upstream.address().to_string();
    assert_eq!(
        upstream.last_request().header("host"),
        Some(address.as_str())
    );
}

#[test]
fn wrong_name_or_expired_certificate_is_rejected() {
    let authority = TestCa::new();

    authority.issue("named", "api.internal");
    authority.issue_with("expired", "127.0.0.1", |params| {
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(2021, 1, 1);
    });
    let upstream =
        |file: &str| Upstream::start_tls(authority.server_config(file, &[], false), Script::pay());
    let (named, expired) = (upstream("named"), upstream("expired"));
    let ca = ca_setting(&authority);
    assert_unreachable(
        &proxy_builder(&named, &ca),
        &named,
        "set upstream.tls.server_name",
    );

    let with_server_name =
        proxy_builder(&named, &format!("{ca}, server_name = \"api.internal\"")).start();
    with_server_name.send(&Req::pay("k1")).assert_executed(201);
    assert_unreachable(
        &proxy_builder(&expired, &ca),
        &expired,
        "check its validity period",
    );

    // `verify = false` is allowed, with a warning.
    let unverified = proxy_builder(&expired, "verify = false");
    let output = {
        unverified.write();
        run_cli(&["check", unverified.file().to_str().unwrap()])
    };
    assert!(
        output.code == 0 && output.stderr.contains("impersonate the upstream"),
        "{output:?}"
    );

    unverified
        .start()
        .send(&Req::pay("k1"))
        .assert_executed(201);

    let both = proxy_builder(&expired, &format!("{ca}, verify = false"));
    assert_eq!(both.start_expecting_exit().0, 78);
}

#[test]
fn missing_or_untrusted_client_certificate_is_not_executed() {
    let (authority, upstream) = tls_upstream(true);
    let client = |params: &mut rcgen::CertificateParams| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    };

    authority.issue_with("proxy", "proxy.internal", client);
    let other_ca = TestCa::new();
    other_ca.issue_with("proxy", "proxy.internal", client);
    let ca = ca_setting(&authority);
    let client_cert_settings = |authority: &TestCa| {
        format!(
            "{ca}, cert = {:?}, key = {:?}",
            authority.path("proxy.crt"),
            authority.path("proxy.key")
        )
    };
    assert_unreachable(
        &proxy_builder(&upstream, &ca),
        &upstream,
        "upstream.tls.cert",
    );
    assert_unreachable(
        &proxy_builder(&upstream, &client_cert_settings(&other_ca)),
        &upstream,
        "upstream.tls.cert",
    );

    let trusted = proxy_builder(&upstream, &client_cert_settings(&authority)).start();
    trusted.send(&Req::pay("k1")).assert_executed(201);
    trusted.send(&Req::pay("k1")).assert_replayed(201);
}

#[test]
fn non_tls_upstream_receives_no_request() {
    let plain = Upstream::start(Script::on_accept(|exchange| {
        exchange.read_some();
        exchange.send(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n");
        exchange.close();
    }));

    let url = plain.url().replace("http:", "https:");
    assert_unreachable(
        &ProxyBuilder::new(&url).set("upstream", "tls = { verify = false }"),
        &plain,
        "did not respond with TLS",
    );

    let silent = Upstream::start(Script::on_accept(|exchange| exchange.read_to_end()));
    let url = silent.url().replace("http:", "https:");
    let proxy = ProxyBuilder::new(&url).set(
        "upstream",
        "tls = { verify = false }\nconnect_timeout = \"300ms\"",
    );
    assert_unreachable(&proxy, &silent, "timed out connecting to the upstream");
}

/// Executes each request, sends `response` and closes the connection without `close_notify`.
fn close_after(response: &'static str) -> Script {
    Script::on_request(move |exchange| {
        exchange.execute();
        exchange.send(response.as_bytes());
        exchange.close();
    })
}

#[test]
fn body_without_a_length_ends_with_or_without_close_notify() {
    const RESPONSE: &str = "HTTP/1.0 201 Created\r\n\r\nall of it";
    let (authority, upstream) = tls_upstream(false);
    let proxy = proxy_builder(&upstream, &ca_setting(&authority)).start();
    let with_notify = Script::on_request(|exchange| {
        exchange.execute();
        exchange.send(RESPONSE.as_bytes());
        exchange.close_with_notify();
    });

    for (key, script) in [("with", with_notify), ("without", close_after(RESPONSE))] {
        upstream.set_script(script);
        for status in ["executed", "replayed"] {
            let response = proxy.send(&Req::pay(key));
            assert_eq!(response.assert_marked(201, status).text(), "all of it");
        }
        assert_eq!(upstream.executions(key), 1);

        let unprotected = proxy.send(&Req::get("/"));
        assert!(unprotected.complete);
        assert_eq!(unprotected.text(), "all of it");
    }
}

#[test]
fn body_that_ends_early_or_with_a_reset_is_truncated() {
    let (authority, upstream) = tls_upstream(false);
    let builder = proxy_builder(&upstream, &ca_setting(&authority));
    let proxy = builder.buffer_responses().start();
    let length = close_after("HTTP/1.1 201 Created\r\nContent-Length: 9\r\n\r\nall");
    let chunks =
        close_after("HTTP/1.1 201 Created\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nall\r\n");
    let reset = Script::on_request(|exchange| {
        exchange.execute();
        exchange.send(b"HTTP/1.0 201 Created\r\n\r\nall");
        exchange.reset();
    });

    for (key, script) in [("length", length), ("chunks", chunks), ("reset", reset)] {
        upstream.set_script(script);
        for status in [502, 409] {
            let response = proxy.send(&Req::pay(key));
            response.assert_problem(status, "response-not-stored", "executed");
        }
        assert_eq!(upstream.executions(key), 1);
    }
}

#[test]
fn close_without_a_response_is_unknown_unless_the_connection_was_idle() {
    let (authority, upstream) = tls_upstream(false);
    let proxy = proxy_builder(&upstream, &ca_setting(&authority))
        .reuse_connections()
        .start();

    for (key, response) in [("nothing", ""), ("head", "HTTP/1.0 201 Created\r\n")] {
        upstream.set_script(close_after(response));
        for status in [502, 409] {
            let response = proxy.send(&Req::pay(key));
            response.assert_problem(status, "outcome-unknown", "unknown");
        }
        assert_eq!(upstream.executions(key), 1);
    }

    // Without a response, the outcome is unknown however the connection closes.
    for (key, close_notify) in [("end", true), ("reset", false)] {
        upstream.set_script(Script::on_request(move |exchange| {
            exchange.execute();
            if close_notify {
                exchange.close_with_notify()
            } else {
                exchange.reset()
            }
        }));
        proxy
            .send(&Req::pay(key))
            .assert_problem(502, "outcome-unknown", "unknown");
        proxy
            .send(&Req::pay(key))
            .assert_problem(409, "outcome-unknown", "unknown");
        assert_eq!(upstream.executions(key), 1);
    }

    // A pooled connection that closed while idle is replaced.
    upstream.set_script(Script::pay());
    proxy.wait_for_reuse();
    upstream.close_idle();
    proxy.send(&Req::pay("stale")).assert_executed(201);
    assert_eq!(upstream.executions("stale"), 1);
}

#[test]
fn websocket_uses_http_1_even_if_upstream_prefers_h2() {
    let authority = TestCa::new();
    authority.issue("server", "127.0.0.1");
    let upstream = Upstream::start_tls(
        authority.server_config("server", &["h2", "http/1.1"], false),
        Script::on_request(|exchange| {
            assert_eq!(exchange.request.header("upgrade"), Some("websocket"));
            exchange.send(
                b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\n\
                 Upgrade: websocket\r\n\r\n",
            );
            exchange.echo();
        }),
    );
    let proxy = proxy_builder(&upstream, &ca_setting(&authority))
        .set("upstream", "http = 'auto'")
        .start();

    let upgrade = Req::get("/chat")
        .header("Connection", "Upgrade")
        .header("Upgrade", "websocket");
    let mut client = upgrade.begin(proxy.address());
    assert!(client.next_head().unwrap().start_line.contains(" 101 "));

    client.send(b"hello");
    assert_eq!(client.read_exactly(5), b"hello");
}

#[test]
fn upstream_with_only_http2_gets_a_hint_about_the_setting() {
    let authority = TestCa::new();
    authority.issue("server", "127.0.0.1");
    let config = authority.server_config("server", &["h2"], false);
    let upstream = Upstream::start_tls(config, Script::pay());

    let builder = proxy_builder(&upstream, &ca_setting(&authority));

    assert_unreachable(&builder, &upstream, "set upstream.http");
}

#[test]
fn reload_rereads_upstream_ca() {
    let (authority, upstream) = tls_upstream(false);
    let builder = proxy_builder(&upstream, "ca = \"ca.crt\"");
    std::fs::copy(TestCa::new().path("ca.crt"), builder.dir().join("ca.crt")).unwrap();
    let proxy = builder.start();

    proxy
        .send(&Req::pay("k1"))
        .assert_problem(502, "upstream-unreachable", "not-executed");

    std::fs::copy(authority.path("ca.crt"), proxy.config.dir().join("ca.crt")).unwrap();
    proxy.sighup();
    proxy.wait_event("reloaded");
    proxy.send(&Req::pay("k1")).assert_executed(201);
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn upstream_without_a_common_cipher_suite_gets_a_hint_about_cipher_suites() {
    let authority = TestCa::new();
    authority.issue("server", "127.0.0.1");

    // rustls has no old suites. A server whose only suite does not fit its ECDSA key refuses the
    // handshake with the same alert.
    let provider = rustls::crypto::CryptoProvider {
        cipher_suites: vec![
            rustls::crypto::aws_lc_rs::cipher_suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
        ],
        ..rustls::crypto::aws_lc_rs::default_provider()
    };
    let certificate = Arc::clone(&authority.server_config("server", &[], false).cert_resolver);
    let config = rustls::ServerConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&rustls::version::TLS12])
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(certificate);
    let upstream = Upstream::start_tls(Arc::new(config), Script::pay());

    let builder = proxy_builder(&upstream, &ca_setting(&authority));
    assert_unreachable(&builder, &upstream, "may have only old cipher suites");
}
