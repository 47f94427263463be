//! A peer at `127.0.0.1` or `::1` that `server.trusted_proxies` does not list, such as an nginx on
//! the same host.

use crate::support::{
    client::Req,
    h2_client::H2Client,
    probe::{by_method, lose_response, not_found, pay, with_probe},
    proxy::Proxy,
    tls::{TestCa, TlsClient, tls_proxy},
    upstream::{Request, Upstream},
};

/// The lines of a proxy that sends every kind of forwarding header, sorted by name.
const LINES: [&str; 8] = [
    "Forwarded: for=203.0.113.7;host=shop.test;proto=https",
    "Forwarded: for=10.0.0.2",
    "X-Forwarded-For: 203.0.113.7,10.0.0.2",
    "X-Forwarded-Host: shop.test",
    "X-Forwarded-Port: 443",
    "X-Forwarded-Prefix: /shop",
    "X-Forwarded-Proto: https",
    "X-Real-IP: 203.0.113.7",
];

const NONE: [&str; 0] = [];

fn with_lines(request: Req, lines: &[&str]) -> Req {
    let fields = lines.iter().map(|line| line.split_once(": ").unwrap());
    fields.fold(request, |request, (name, value)| {
        request.header(name, value)
    })
}

/// Returns the lines of the forwarding headers as they were sent, sorted by name.
fn forwarding_lines(received: &Request) -> Vec<String> {
    let name = |line: &str| line.split(':').next().unwrap().to_lowercase();
    let is_forwarding = |name: String| name.contains("forwarded") || name.contains("real");

    let head = String::from_utf8_lossy(&received.head.raw);
    let lines = head.lines().filter(|line| is_forwarding(name(line)));
    let mut lines = Vec::from_iter(lines.map(str::to_owned));
    lines.sort_by_key(|line| name(line));
    lines
}

#[test]
fn headers_pass_unchanged_in_every_style_and_mode() {
    let upstream = Upstream::payments();

    for (style, mode, listen) in [
        ("x-forwarded", "enforce", "127.0.0.1:0"),
        ("forwarded", "shadow", "127.0.0.1:0"),
        ("both", "off", "127.0.0.1:0"),
        ("none", "enforce", "[::1]:0"),
        ("both", "enforce", "[::ffff:127.0.0.1]:0"),
    ] {
        let proxy = Proxy::builder(&upstream)
            .set("server", &format!("listen = '{listen}'"))
            .set("upstream", &format!("forwarded = '{style}'"))
            .defaults(&format!("mode = '{mode}'"))
            .start();

        for (key, lines) in [("all", &LINES[..]), ("one", &LINES[7..]), ("none", &[])] {
            let listing = "Forwarded, X-Forwarded-Host, X-Forwarded-For, X-Real-IP";
            let get = Req::get("/").header("Connection", listing);

            for request in [Req::pay(key).header("Connection", listing), get] {
                proxy.send(&with_lines(request, lines));
                let received = forwarding_lines(&upstream.last_request());
                assert_eq!(received, lines, "{style} {mode} {listen}");
            }
        }

        let request = H2Client::request("GET", "/").header("x-forwarded-host", "shop.test");
        H2Client::connect(proxy.address()).send(request, b"");
        assert_eq!(forwarding_lines(&upstream.last_request()), [LINES[3]]);
    }
}

#[test]
fn lookups_and_probes_carry_the_same_headers() {
    for lines in [&LINES[..], &[]] {
        let upstream = Upstream::start(by_method(lose_response, |exchange| {
            exchange.respond(200, &[], br#"{"id":1}"#)
        }));
        let proxy = with_probe(Proxy::builder(&upstream), "0s")
            .defaults("scope = ['forward-auth']")
            .defaults("forward_auth = { request = 'GET /me', identity = 'json:/id' }")
            .defaults("replay.authorize = 'GET /allowed'")
            .start();

        let request = with_lines(Req::pay("k1"), lines);
        proxy
            .send(&request)
            .assert_problem(502, "outcome-unknown", "unknown");
        proxy.send(&request).assert_replayed(200);
        proxy.send(&request).assert_replayed(200);
        assert_eq!(upstream.executions("k1"), 1);

        let requests = upstream.requests();
        for target in ["/me", "/allowed", "/payments/k1"] {
            assert!(requests.iter().any(|one| one.target == target), "{target}");
        }
        for received in &requests {
            assert_eq!(forwarding_lines(received), lines, "{}", received.target);
        }
    }
}

#[test]
fn scheme_and_host_are_added_only_if_the_upstream_would_lose_them() {
    const HOST: &str = "X-Forwarded-Host: api.test";
    const SCHEME: &str = "X-Forwarded-Proto: https";
    let (ca, upstream) = (TestCa::new(), Upstream::payments());

    for (style, host, sent, expected) in [
        ("x-forwarded", "preserve", &[][..], &[SCHEME][..]),
        ("x-forwarded", "upstream", &[], &[HOST, SCHEME]),
        ("x-forwarded", "upstream", &[LINES[3]], &[LINES[3], SCHEME]),
        (
            "x-forwarded",
            "upstream",
            &[LINES[0]],
            &[LINES[0], HOST, SCHEME],
        ),
        ("forwarded", "upstream", &[LINES[0]], &[LINES[0]]),
        ("both", "upstream", &LINES, &LINES),
        ("none", "upstream", &[], &[]),
        (
            "both",
            "preserve",
            &["X-Forwarded-Proto: http"],
            &["X-Forwarded-Proto: http"],
        ),
        (
            "both",
            "upstream",
            &[],
            &["Forwarded: host=api.test;proto=https", HOST, SCHEME],
        ),
        (
            "forwarded",
            "preserve",
            &[LINES[1]],
            &["Forwarded: for=10.0.0.2;proto=https"],
        ),
    ] {
        let proxy = tls_proxy(&ca, &upstream, "")
            .set("upstream", &format!("forwarded = '{style}'"))
            .set("upstream", &format!("host = '{host}'"))
            .start();

        TlsClient::trusting(&ca).send(proxy.address(), &with_lines(Req::get("/"), sent));
        let received = forwarding_lines(&upstream.last_request());
        assert_eq!(received, expected, "{style} {host} {sent:?}");
    }

    let without_tls = Proxy::builder(&upstream)
        .set("upstream", "host = 'upstream'")
        .start();
    without_tls.send(&Req::get("/"));
    assert_eq!(forwarding_lines(&upstream.last_request()), [HOST]);
}

#[test]
fn request_for_another_host_or_user_gets_no_replay() {
    for settings in [
        "",
        "scope = []",
        "key.sources = ['request-hash']",
        "outcome = 'webhook'\nscope = []",
    ] {
        let upstream = Upstream::payments();
        let proxy = Proxy::builder(&upstream)
            .route(&format!("name = 'pay'\npath = '/pay'\n{settings}"))
            .start();

        for [first, retry, other] in [
            ["a.test", "a.test", "b.test"].map(|host| format!("X-Forwarded-Host: {host}")),
            ["alice", "alice", "bob"].map(|user| format!("X-Forwarded-User: {user}")),
            ["for=_1;host=a", "for=_2;host=a", "for=_1;host=b"]
                .map(|element| format!("Forwarded: {element}")),
        ] {
            let key = format!(
                "3f2b8c1e-7d4a-4e9b-a6c5-0d8e1f2a3b4{}",
                upstream.executions_total()
            );
            let payment = Req::pay(&key).body(key.clone());
            let send = |line: &str| proxy.send(&with_lines(payment.clone(), &[line]));

            send(&first).assert_executed(201);
            send(&other).assert_problem(409, "caller-changed", "mismatch");
            send(&retry).assert_replayed(201);
        }
        assert_eq!(upstream.executions_total(), 3, "{settings}");
    }
}

#[test]
fn prefix_that_connection_lists_still_tells_shops_apart() {
    for trusted_proxies in ["[]", "['127.0.0.1/32']"] {
        let upstream = Upstream::payments();
        let proxy = Proxy::builder(&upstream)
            .set("server", &format!("trusted_proxies = {trusted_proxies}"))
            .start();
        let payment = Req::pay("k1").header("Connection", "X-Forwarded-Prefix");
        let send = |shop| proxy.send(&payment.clone().header("X-Forwarded-Prefix", shop));

        send("/a").assert_executed(201);
        let received = forwarding_lines(&upstream.last_request());
        assert!(received.contains(&"X-Forwarded-Prefix: /a".to_owned()));

        send("/b").assert_problem(409, "caller-changed", "mismatch");
        send("/a").assert_replayed(201);
        assert_eq!(upstream.executions("k1"), 1);
    }
}

#[test]
fn connection_removes_nothing_from_a_probe() {
    let upstream = Upstream::start(by_method(lose_response, not_found));
    let proxy = with_probe(Proxy::builder(&upstream), "1h").start();
    let payment = Req::pay("k1").header("Connection", "User-Agent");
    let payment = payment.header("User-Agent", "shop");

    proxy.send(&payment);
    assert_eq!(upstream.last_request().header("user-agent"), None);

    proxy.send(&payment);
    let probe = upstream.last_request();
    assert_eq!(probe.method, "GET");
    assert_eq!(probe.header("user-agent"), Some("shop"));
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn request_for_another_host_cannot_probe_an_unknown_outcome() {
    let upstream = Upstream::start(by_method(lose_response, not_found));
    let proxy = with_probe(Proxy::builder(&upstream), "0s").start();
    let send = |host| proxy.send(&Req::pay("k1").header("X-Forwarded-Host", host));

    send("a.test").assert_problem(502, "outcome-unknown", "unknown");
    send("b.test").assert_problem(409, "caller-changed", "mismatch");
    assert_eq!(upstream.requests().len(), 1);
}

#[test]
fn request_that_gains_a_host_or_prefix_cannot_probe_an_unknown_outcome() {
    for line in ["X-Forwarded-Host: b.test", "X-Forwarded-Prefix: /b"] {
        let upstream = Upstream::start(by_method(lose_response, not_found));
        let proxy = with_probe(Proxy::builder(&upstream), "0s").start();
        let in_tenant = |key| with_lines(Req::pay(key), &[line]);

        proxy
            .send(&Req::pay("k1"))
            .assert_problem(502, "outcome-unknown", "unknown");
        proxy
            .send(&in_tenant("k2"))
            .assert_problem(502, "outcome-unknown", "unknown");
        upstream.set_script(by_method(pay, not_found));

        proxy
            .send(&in_tenant("k1"))
            .assert_problem(409, "caller-changed", "mismatch");
        assert_eq!(upstream.executions("k1"), 1, "{line}");

        // The probe's verdict counts if it has asked the tenant of the first attempt.
        proxy.send(&in_tenant("k2")).assert_executed(201);
    }
}

#[test]
fn excluded_host_may_change() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("caller_headers.exclude = ['X-Forwarded-Host']")
        .start();
    let send = |host| proxy.send(&Req::pay("k1").header("X-Forwarded-Host", host));

    send("a.test").assert_executed(201);
    send("b.test").assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn oncegate_itself_trusts_nothing() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .set("server", "trusted_proxies = ['10.0.0.0/8']")
        .route("name = 'a'\npath = '/a'\nscope = ['trusted-header:X-Forwarded-User']")
        .start();

    let removed = [
        "X-Forwarded-User: admin",
        "X_Forwarded_For: 203.0.113.7",
        "X-Forwarded_Host: shop.test",
        "X_Real_IP: 203.0.113.7",
    ];
    proxy.send(&with_lines(Req::get("/"), &removed));
    assert_eq!(forwarding_lines(&upstream.last_request()), NONE);

    proxy.send(&with_lines(Req::pay("k1"), &LINES));
    let line = proxy.wait_log("the payment", |event| {
        event.to_string().contains("executed")
    });
    assert!(
        line.to_string().contains(r#""client":"127.0.0.1""#),
        "{line}"
    );
}

#[test]
fn nothing_asks_to_list_the_peer() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    for _ in 0..10 {
        proxy.send(&with_lines(Req::get("/"), &LINES));
    }

    proxy.expect_no_problem();
    assert!(!proxy.report(&[]).stdout.contains("trusted"));
    assert_eq!(proxy.log_count("trusted_proxies"), 0);
}
