//! TLS on the client listener: protocol negotiation, client certificates and certificate expiry.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{ExtendedKeyUsagePurpose, date_time_ymd};
use rustls::HandshakeKind::{Full, Resumed};

use crate::support::{
    client::{Client, HOST, Req},
    h2_client::H2Client,
    http1::DEADLINE,
    proxy::{Proxy, run_cli},
    sync::Latch,
    tls::{TestCa, TlsClient, install_cert, tls_proxy},
    upstream::{Script, Upstream},
};

#[test]
fn http_1_and_h2_are_served_and_forwarded_as_https() {
    let ca = TestCa::new();
    let upstream = Upstream::payments();
    let proxy = tls_proxy(&ca, &upstream, "")
        .set("upstream", "forwarded = \"both\"")
        .start();
    let client = TlsClient::trusting(&ca);

    for (index, alpn) in [&[][..], &["http/1.1"][..], &["unheard-of", "http/1.1"][..]]
        .iter()
        .enumerate()
    {
        let mut connection = client.clone().alpn(alpn).connect(proxy.address());
        let key = format!("k{index}");
        connection
            .expect_usable(&Req::pay(&key))
            .assert_executed(201);
        connection
            .expect_usable(&Req::pay(&key))
            .assert_replayed(201);

        let received = upstream.last_request();
        assert_eq!(received.header("x-forwarded-proto"), Some("https"));
        assert_eq!(received.header("forwarded"), Some("proto=https"));
    }

    let mut h2 = H2Client::connect_tls(proxy.address(), &client);
    let replay = h2.send(H2Client::pay("k0"), br#"{"amount":1}"#);
    assert_eq!(
        (replay.status.as_u16(), replay.header("idempotency-status")),
        (201, Some("replayed"))
    );

    let first = h2.send(H2Client::pay("k9"), b"{}");
    assert_eq!(
        (first.status.as_u16(), first.header("idempotency-status")),
        (201, Some("executed"))
    );

    let received = upstream.last_request();
    assert_eq!(
        (
            received.header("x-forwarded-proto"),
            received.header("host")
        ),
        (Some("https"), Some(HOST))
    );

    // The default port does not affect the fingerprint.
    let with_port = Req::pay("k1").host(&format!("{HOST}:443"));
    client
        .send(proxy.address(), &with_port)
        .assert_replayed(201);
    assert_eq!(upstream.executions_total(), 4);
}

#[test]
fn tls_1_2_and_1_3_work_and_unknown_alpn_is_rejected() {
    let ca = TestCa::new();
    let upstream = Upstream::payments();
    let proxy = tls_proxy(&ca, &upstream, "").start();

    for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
        let client = TlsClient::with_version(&ca, version);
        client
            .send(proxy.address(), &Req::get("/"))
            .assert_unmarked(201);
        // This connection may resume the session.
        client
            .send(proxy.address(), &Req::get("/"))
            .assert_unmarked(201);
    }

    assert!(
        !TlsClient::trusting(&ca)
            .alpn(&["smtp"])
            .is_served(proxy.address())
    );
    assert!(
        !TlsClient::trusting(&TestCa::new()).is_served(proxy.address()),
        "the test client should verify certificates"
    );
}

#[test]
fn stalled_handshakes_and_plaintext_do_not_block_other_clients() {
    let ca = TestCa::new();
    let upstream = Upstream::payments();
    let proxy = tls_proxy(&ca, &upstream, "")
        .set("server", "header_timeout = \"60s\"")
        .start();

    let mut silent: Vec<Client> = (0..50).map(|_| proxy.connect()).collect();
    for peer in silent.iter_mut().skip(25) {
        peer.send(b"\x16\x03\x01");
    }
    TlsClient::trusting(&ca)
        .send(proxy.address(), &Req::pay("k1"))
        .assert_executed(201);

    let mut plain = proxy.send_raw(Req::pay("k2").bytes());
    let response = plain.response();
    assert_eq!(response.status, 400);
    assert!(
        response.complete && response.text().contains("HTTPS"),
        "{response:?}"
    );
    plain.expect_closed();

    proxy.send_raw(b"\x16\x03\x01\x00\x05hello").read_to_end();
    TlsClient::trusting(&ca)
        .send(proxy.address(), &Req::pay("k1"))
        .assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn stalled_handshake_times_out() {
    let (ca, upstream) = (TestCa::new(), Upstream::payments());
    let proxy = tls_proxy(&ca, &upstream, "")
        .set("server", "header_timeout = \"1s\"")
        .start();
    for mut peer in [proxy.connect(), proxy.send_raw(b"\x16\x03\x01")] {
        let (_, closed) = peer.read_to_end();
        assert!(closed);
    }
}

#[test]
fn disconnect_is_detected_and_half_close_gets_a_response() {
    let ca = TestCa::new();
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        if exchange.request.target == "/hangs" {
            return exchange.read_to_end();
        }
        script_latch.wait();
        exchange.pay();
    }));
    let proxy = tls_proxy(&ca, &upstream, "").start();
    let client = TlsClient::trusting(&ca);

    let mut disconnecting = client.connect(proxy.address());
    disconnecting.send(&Req::get("/hangs").bytes());
    upstream.wait_requests(1);
    disconnecting.close_notify();
    drop(disconnecting);
    // The disconnect cancels the unprotected request.
    upstream.wait_closed(0);

    let mut with_notify = client.connect(proxy.address());
    with_notify.send(&Req::get("/").bytes());
    with_notify.close_notify();
    let mut without_notify = client.connect(proxy.address());
    without_notify.send(&Req::get("/").bytes());
    without_notify.half_close();
    upstream.wait_requests(3);
    latch.open();
    with_notify.response().assert_unmarked(201);
    without_notify.response().assert_unmarked(201);
}

#[test]
fn reload_enables_tls_for_new_connections() {
    let ca = TestCa::new();
    let upstream = Upstream::payments();
    let tls = tls_proxy(&ca, &upstream, "");
    let proxy = tls.clone().set("server", "tls = {}").start();

    let mut connection = proxy.connect();
    connection
        .expect_usable(&Req::pay("k1"))
        .assert_executed(201);

    let client = TlsClient::trusting(&ca);
    std::fs::write(proxy.config.file(), tls.toml()).unwrap();
    proxy.sighup();
    proxy.wait_event("reloaded");
    client
        .send(proxy.address(), &Req::pay("k1"))
        .assert_replayed(201);
    connection
        .expect_usable(&Req::pay("k1"))
        .assert_replayed(201);
}

#[test]
fn client_auth_modes() {
    let ca = TestCa::new();
    let other_ca = TestCa::new();
    let client_use = |params: &mut rcgen::CertificateParams| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    };
    ca.issue_with("client", "client.test", client_use);
    other_ca.issue_with("client", "client.test", client_use);
    ca.issue_with("expired", "client.test", |params| {
        client_use(params);
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(2021, 1, 1);
    });
    let upstream = Upstream::payments();
    let without = TlsClient::trusting(&ca);
    let known = TlsClient::with_client_cert(&ca, &ca, "client");
    let unknown = TlsClient::with_client_cert(&ca, &other_ca, "client");
    let expired = TlsClient::with_client_cert(&ca, &ca, "expired");
    let served = |extra_settings: &str| {
        let proxy = tls_proxy(&ca, &upstream, extra_settings).start();
        let served = |client: &TlsClient| client.is_served(proxy.address());
        // `known` appears twice to cover a reconnect.
        [&without, &known, &known, &unknown, &expired].map(served)
    };

    assert_eq!(served(""), [true, true, true, true, true]);
    assert_eq!(
        served(", client_ca = \"ca.crt\", client_auth = \"optional\""),
        [true, true, true, false, false],
        "`optional` should accept a missing certificate but not an invalid one"
    );
    assert_eq!(
        served(", client_ca = \"ca.crt\", client_auth = \"required\""),
        [false, true, true, false, false]
    );
}

#[test]
fn sessions_are_resumed_only_without_client_auth() {
    let ca = TestCa::new();
    ca.issue_with("client", "client.test", |params| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    });
    let upstream = Upstream::payments();

    // The first case shows that this client resumes a session if the server lets it.
    for (extra_settings, second_handshake) in [
        ("", Resumed),
        (", client_ca = 'ca.crt', client_auth = 'optional'", Full),
        (", client_ca = 'ca.crt', client_auth = 'required'", Full),
    ] {
        let proxy = tls_proxy(&ca, &upstream, extra_settings).start();

        let handshakes = [&rustls::version::TLS12, &rustls::version::TLS13].map(|version| {
            let client = TlsClient::with_client_cert_and_version(&ca, "client", version);
            client.session_after_request(proxy.address());
            let second = client.session_after_request(proxy.address());
            second.handshake_kind().unwrap()
        });
        assert_eq!(handshakes, [second_handshake; 2], "{extra_settings}");
    }
}

#[test]
fn resumed_session_cannot_carry_early_data() {
    let (ca, upstream) = (TestCa::new(), Upstream::payments());
    let proxy = tls_proxy(&ca, &upstream, "").start();
    let client = TlsClient::with_version(&ca, &rustls::version::TLS13).offer_early_data();

    client.session_after_request(proxy.address());
    let second = client.session_after_request(proxy.address());
    assert_eq!(second.handshake_kind(), Some(Resumed));
    assert!(!second.is_early_data_accepted());
}

#[test]
fn client_certificate_identifies_caller_across_renewals() {
    let ca = TestCa::new();
    let issue = |file: &str, uri: Option<&str>, name: &str| {
        ca.issue_with(file, "client.test", |params| {
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
            params.distinguished_name = rcgen::DistinguishedName::new();
            params
                .distinguished_name
                .push(rcgen::DnType::CommonName, name);
            if let Some(uri) = uri {
                params
                    .subject_alt_names
                    .push(rcgen::SanType::URI(uri.try_into().unwrap()));
            }
        });
        TlsClient::with_client_cert(&ca, &ca, file)
    };

    let upstream = Upstream::payments();
    let tls = ", client_ca = \"ca.crt\", client_auth = \"optional\"";
    let proxy = tls_proxy(&ca, &upstream, tls)
        .defaults("scope = [\"client-cert\"]")
        .start();
    let request = Req::post("/pay").key("k1");
    let summary = |client: &TlsClient| client.send(proxy.address(), &request).summary();

    let expected = |status: u16, problem_type: &str, idempotency_status: &str| {
        (
            status,
            problem_type.to_owned(),
            idempotency_status.to_owned(),
        )
    };
    let (executed, replayed) = (expected(201, "", "executed"), expected(201, "", "replayed"));

    // A URI SAN selects the record, whatever the subject is.
    assert_eq!(
        summary(&issue("a", Some("spiffe://test/a"), "old")),
        executed
    );
    assert_eq!(
        summary(&issue("a2", Some("spiffe://test/a"), "new")),
        expected(409, "caller-changed", "mismatch")
    );
    assert_eq!(
        summary(&issue("b", Some("spiffe://test/b"), "old")),
        executed
    );

    // Without a URI SAN, the subject is used. A subject that resembles a URI is still a different
    // caller.
    assert_eq!(summary(&issue("c", None, "spiffe://test/a")), executed);
    assert_eq!(summary(&issue("c2", None, "spiffe://test/a")), replayed);
    assert_eq!(summary(&issue("d", None, "d")), executed);

    // Also over HTTP/2.
    let mut h2 = H2Client::connect_tls(proxy.address(), &issue("d2", None, "d"));
    let same = H2Client::request("POST", "/pay")
        .header("content-type", "application/json")
        .header("idempotency-key", "\"k1\"");
    let replay = h2.send(same, br#"{"amount":1}"#);
    assert_eq!(replay.header("idempotency-status"), Some("replayed"));

    // The CLI derives the same record IDs from a certificate file.
    let record_id_for = |file: &str| {
        let (config, cert) = (proxy.config.file(), ca.path(&format!("{file}.crt")));
        let (config, cert) = (config.to_str().unwrap(), cert.to_str().unwrap());
        let args = [
            "explain",
            "--config",
            config,
            "POST",
            "/pay",
            "-H",
            "Idempotency-Key: k1",
            "--client-cert",
            cert,
        ];
        let output = run_cli(&args);
        assert!(
            output.code == 0
                && output
                    .stdout
                    .contains("by client-cert, certificate not verified"),
            "{output:?}"
        );
        let record_id = output
            .stdout
            .lines()
            .find_map(|line| line.strip_prefix("record ID "))
            .unwrap()
            .trim()
            .to_owned();
        let admin = proxy.admin_address();
        let args = [
            "keys",
            "show",
            "--config",
            config,
            "--admin",
            &admin,
            "--key",
            "k1",
            "--client-cert",
            cert,
        ];
        let show_output = run_cli(&args);
        assert!(
            show_output.code == 0 && show_output.stdout.contains(&record_id),
            "{record_id} in {show_output:?}"
        );
        record_id
    };
    assert_eq!(record_id_for("a"), record_id_for("a2"));
    assert_eq!(record_id_for("c"), record_id_for("c2"));

    let distinct: std::collections::BTreeSet<_> = ["a", "b", "c", "d"].map(record_id_for).into();
    assert_eq!(distinct.len(), 4);

    // A private key is rejected as `--client-cert`.
    let (config, key) = (proxy.config.file(), ca.path("a.key"));
    let explain = [
        "explain",
        "--config",
        config.to_str().unwrap(),
        "POST",
        "/pay",
        "-H",
        "Idempotency-Key: k1",
    ];
    let output = run_cli(&[&explain[..], &["--client-cert", key.to_str().unwrap()]].concat());
    assert!(
        output.code == 1 && output.stderr.contains("no PEM certificate found"),
        "{output:?}"
    );

    // So is a PEM block with invalid contents.
    let junk = ca.path("junk.crt");
    std::fs::write(
        &junk,
        "-----BEGIN CERTIFICATE-----\naGVsbG8=\n-----END CERTIFICATE-----\n",
    )
    .unwrap();
    let output = run_cli(&[&explain[..], &["--client-cert", junk.to_str().unwrap()]].concat());
    assert!(
        output.code == 1
            && output
                .stderr
                .contains("junk.crt: the PEM data is not a valid X.509 certificate"),
        "{output:?}"
    );

    assert!(
        run_cli(&explain)
            .stdout
            .contains("rejected: 400 caller-unknown")
    );

    // A `Client-Cert` header cannot replace a certificate.
    let without = TlsClient::trusting(&ca);
    let spoofed = Req::pay("k1").header("Client-Cert", "spiffe://test/a");
    without
        .send(proxy.address(), &spoofed)
        .assert_problem(400, "caller-unknown", "not-executed");
    assert_eq!(upstream.executions("k1"), 4);
}

#[test]
fn client_cert_scope_requires_client_auth() {
    let upstream = Upstream::payments();
    let without_client_auth = Proxy::builder(&upstream).defaults("scope = [\"client-cert\"]");
    let (code, log) = without_client_auth.start_expecting_exit();
    assert!(
        code == 78 && log.contains("`client-cert` requires `server.tls.client_auth`"),
        "{log}"
    );
}

#[test]
fn pending_handshakes_count_toward_connection_limit() {
    let ca = TestCa::new();
    let upstream = Upstream::payments();
    let proxy = tls_proxy(&ca, &upstream, "")
        .set("server", "max_connections = 2")
        .start();
    let silent = [proxy.connect(), proxy.connect()];

    let mut third = proxy.send_raw(Req::get("/").bytes());
    assert!(
        third.is_silent_for(Duration::from_millis(200)),
        "the third connection should not be accepted yet"
    );

    drop(silent);
    assert_eq!(third.response().status, 400);
}

#[test]
fn shutdown_does_not_wait_for_handshakes() {
    let ca = TestCa::new();
    let upstream = Upstream::payments();
    let mut proxy = tls_proxy(&ca, &upstream, "")
        .set("server", "header_timeout = \"60s\"")
        .start();

    let _silent = proxy.connect();
    let _begun = proxy.send_raw(b"\x16\x03\x01");
    let mut connection = TlsClient::trusting(&ca).connect(proxy.address());
    connection
        .expect_usable(&Req::pay("k1"))
        .assert_executed(201);

    proxy.sigterm();
    assert_eq!(proxy.wait_exit(DEADLINE), 0);
    connection.expect_closed();
}

#[test]
fn check_reports_mismatched_key_and_expired_certificate() {
    let ca = TestCa::new();
    let upstream = Upstream::payments();
    let builder = tls_proxy(&ca, &upstream, "");
    let check = || {
        builder.write();
        run_cli(&["check", builder.file().to_str().unwrap()])
    };

    assert_eq!(check().code, 0);
    ca.issue("other", HOST);
    std::fs::copy(ca.path("other.key"), builder.dir().join("tls.key")).unwrap();
    let output = check();
    assert_eq!(output.code, 78);
    assert!(
        output
            .stderr
            .contains("the private key does not match the certificate")
            && output.stderr.contains("tls.key"),
        "{output:?}"
    );

    ca.issue_with("expired", HOST, |params| {
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(2021, 1, 1);
    });
    install_cert(&ca, "expired", &builder);
    let output = check();
    assert_eq!(output.code, 0);
    assert!(
        output.stderr.contains(
            "the certificate in `server.tls.cert` has expired (valid until 2021-01-01T00:00:00Z)"
        ),
        "{output:?}"
    );
}

/// Issues a certificate valid from `before` hours ago until `after` hours from now. Returns its
/// expiry in Unix seconds.
fn issue_with_validity(ca: &TestCa, file: &str, before: u64, after: u64) -> u64 {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_secs();
    let (begin, end) = (now - before * 3600, now + after * 3600);
    let at = |seconds| date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds);
    ca.issue_with(file, HOST, |params| {
        params.not_before = at(begin);
        params.not_after = at(end);
    });
    end
}

#[test]
fn check_and_doctor_warn_about_expiring_certificate() {
    let ca = TestCa::new();
    let upstream = Upstream::payments();
    let builder = tls_proxy(&ca, &upstream, "");

    builder.write();
    let file = builder.file();
    let file = file.to_str().unwrap();
    // (age in hours, hours remaining, expected warning, doctor's exit code)
    for (before, after, message, code) in [
        (80 * 24, 10 * 24, None, 0),
        (80 * 24, 6 * 24, Some("expires soon"), 0),
        // The warning threshold is lower for short-lived certificates.
        (24, 48, None, 0),
        (60, 12, Some("expires soon"), 0),
    ] {
        issue_with_validity(&ca, "next", before, after);
        install_cert(&ca, "next", &builder);
        let output = run_cli(&["check", file]);
        assert_eq!(output.code, 0, "{output:?}");
        assert_eq!(
            output
                .stderr
                .contains("the certificate in `server.tls.cert` "),
            message.is_some(),
            "{output:?}"
        );

        let doctor = run_cli(&["doctor", "--config", file]);
        assert_eq!(doctor.code, code, "{doctor:?}");
        let line = doctor
            .stdout
            .lines()
            .find(|line| line.contains("certificate server.tls"))
            .unwrap();
        assert!(line.contains(message.unwrap_or("valid until")), "{line}");
        assert!(
            message.is_none_or(|message| output.stderr.contains(message)),
            "{output:?}"
        );
        assert_eq!(line.starts_with("warn"), message.is_some(), "{line}");
    }

    for (from, to, check_message, message) in [
        (
            2020,
            2021,
            "has expired (valid until 2021-01-01",
            "expired at 2021-01-01",
        ),
        (
            2990,
            2991,
            "is not valid until 2990-01-01",
            "not valid before 2990-01-01",
        ),
    ] {
        ca.issue_with("next", HOST, |params| {
            params.not_before = date_time_ymd(from, 1, 1);
            params.not_after = date_time_ymd(to, 1, 1);
        });
        install_cert(&ca, "next", &builder);
        assert!(run_cli(&["check", file]).stderr.contains(check_message));

        let doctor = run_cli(&["doctor", "--config", file]);
        assert_eq!(doctor.code, 1, "{doctor:?}");

        assert!(
            doctor
                .stdout
                .lines()
                .any(|line| line.starts_with("fail") && line.contains(message)),
            "{doctor:?}"
        );
    }
}

/// Returns the certificate expiry metrics as (config table, Unix seconds).
fn expiry_times(proxy: &Proxy) -> Vec<(String, u64)> {
    let text = proxy.admin_get("/metrics").text();
    let parse_line = |line: &str| {
        let rest =
            line.strip_prefix("oncegate_tls_certificate_expiry_timestamp_seconds{certificate=\"")?;
        let (table, end) = rest.split_once("\"} ")?;
        Some((table.to_owned(), end.parse().unwrap()))
    };
    let mut expiry_times: Vec<_> = text.lines().filter_map(parse_line).collect();
    expiry_times.sort();
    expiry_times
}

#[test]
fn expiry_metric_tracks_renewals_and_reloads() {
    let ca = TestCa::new();
    let upstream = Upstream::payments();
    let listener = issue_with_validity(&ca, "first", 1, 100);
    let client = issue_with_validity(&ca, "client", 1, 200);
    let builder = tls_proxy(&ca, &upstream, "");
    install_cert(&ca, "first", &builder);
    for extension in ["crt", "key"] {
        std::fs::copy(
            ca.path(&format!("client.{extension}")),
            builder.dir().join(format!("client.{extension}")),
        )
        .unwrap();
    }
    let plain = builder.toml();
    let proxy = builder.start();

    assert_eq!(expiry_times(&proxy), [("server.tls".to_owned(), listener)]);

    // Renew the certificate.
    let renewed = issue_with_validity(&ca, "second", 1, 300);
    install_cert(&ca, "second", &proxy.config);
    proxy.wait_event("listener certificate reloaded");
    assert_eq!(expiry_times(&proxy), [("server.tls".to_owned(), renewed)]);

    // Add a client certificate for the upstream.
    let url = format!("url = \"{}\"", upstream.url());
    assert!(plain.contains(&url), "{plain}");

    let https = url.replace("http://", "https://");
    let tls = "tls = { ca = \"ca.crt\", cert = \"client.crt\", key = \"client.key\" }";
    std::fs::write(
        proxy.config.file(),
        plain.replace(&url, &format!("{https}\n{tls}")),
    )
    .unwrap();
    proxy.sighup();
    proxy.wait_event("reloaded");
    assert_eq!(
        expiry_times(&proxy),
        [
            ("server.tls".to_owned(), renewed),
            ("upstream.tls".to_owned(), client)
        ]
    );

    std::fs::write(
        proxy.config.file(),
        plain
            .replace("cert = \"tls.crt\"", "")
            .replace(", key = \"tls.key\"", ""),
    )
    .unwrap();
    proxy.sighup();
    proxy.wait_until("no certificate is left", || expiry_times(&proxy).is_empty());
}
