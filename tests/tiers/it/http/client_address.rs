//! The client's address that the upstream gets through a trusted or an untrusted proxy.

use crate::support::{
    client::Req,
    h2_client::H2Client,
    http1::Address,
    probe::{by_method, lose_response, with_probe},
    proxy::Proxy,
    upstream::{Request, Upstream},
};

const PLACEHOLDER: &str = "192.88.99.0";
const TRUST_LOOPBACK: &str = "trusted_proxies = ['127.0.0.0/8']";

/// Adds the headers of a proxy that gives its client's address in every way.
fn proxied(request: Req) -> Req {
    request
        .header("X-Forwarded-For", "203.0.113.7, 10.0.0.2")
        .header("X-Real-IP", "203.0.113.7")
        .header("Forwarded", "for=203.0.113.7;host=shop.test;proto=https")
}

/// Checks what the upstream has received for a [`proxied`] request from an untrusted peer.
#[track_caller]
fn assert_placeholder(received: &Request, forwarded: &str) {
    assert_eq!(
        received.headers("x-forwarded-for"),
        ["192.88.99.0, 192.88.99.0"]
    );
    assert_eq!(received.headers("x-real-ip"), [PLACEHOLDER]);
    assert_eq!(received.headers("forwarded"), [forwarded]);
}

const FORWARDED: &str = "for=192.88.99.0;host=api.test;proto=https";

#[test]
fn any_forwarding_header_from_an_untrusted_private_peer_causes_the_placeholder() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start().with_other_peer();

    for (name, value) in [
        ("X-Forwarded-For", "203.0.113.7"),
        ("X-Forwarded-For", ""),
        ("X-Forwarded-Proto", "https"),
        ("X-Forwarded-Host", "shop.test"),
        ("X-Real-IP", "203.0.113.7"),
        ("Forwarded", "for=203.0.113.7;proto=https"),
    ] {
        let request = Req::get("/").header(name, value);

        for request in [request.clone(), request.header("Connection", name)] {
            proxy.send(&request);

            let received = upstream.last_request();
            assert_eq!(received.headers("x-forwarded-for"), [PLACEHOLDER], "{name}");
            assert_eq!(
                received.header("x-real-ip"),
                (name == "X-Real-IP").then_some(PLACEHOLDER)
            );
            assert_eq!(
                received.header("forwarded"),
                (name == "Forwarded").then_some(FORWARDED)
            );
        }
    }
}

#[test]
fn direct_client_keeps_its_address() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start().with_other_peer();

    // Each request is judged by itself, even on one connection.
    let mut client = proxy.connect();
    client.expect_usable(&proxied(Req::get("/")));
    client.expect_usable(&Req::get("/"));

    let received = upstream.last_request();
    assert_eq!(received.headers("x-forwarded-for"), ["127.0.0.6"]);
}

#[test]
fn placeholder_is_repeated_for_each_entry_up_to_a_limit() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start().with_other_peer();

    let long_line = "a,".repeat(10_000);
    for (second_line, entries) in [(" , ", 1), ("10.0.0.2,unknown", 3), (&long_line, 16)] {
        let request = Req::get("/")
            .header("X-Forwarded-For", "203.0.113.7")
            .header("X-Forwarded-For", second_line);
        proxy.send(&request);

        let expected = vec![PLACEHOLDER; entries].join(", ");
        let received = upstream.last_request();
        assert_eq!(received.headers("x-forwarded-for"), [expected]);
    }
}

#[test]
fn placeholder_is_written_in_every_style() {
    let upstream = Upstream::payments();

    for (style, forwarded, adds_forwarded) in [
        ("x-forwarded", FORWARDED, false),
        ("forwarded", FORWARDED, true),
        ("both", FORWARDED, true),
        ("none", "for=192.88.99.0;proto=https", false),
    ] {
        let proxy = Proxy::builder(&upstream)
            .set("upstream", &format!("forwarded = '{style}'"))
            .start()
            .with_other_peer();

        proxy.send(&proxied(Req::get("/")));
        assert_placeholder(&upstream.last_request(), forwarded);

        proxy.send(&Req::get("/").header("X-Forwarded-Proto", "https"));
        let received = upstream.last_request();
        assert_eq!(received.headers("x-forwarded-for"), [PLACEHOLDER]);
        assert_eq!(
            received.header("forwarded"),
            adds_forwarded.then_some(forwarded)
        );
    }
}

#[test]
fn placeholder_is_written_in_every_mode_and_for_http2() {
    let upstream = Upstream::payments();

    for mode in ["enforce", "shadow", "off"] {
        let proxy = Proxy::builder(&upstream)
            .defaults(&format!("mode = '{mode}'"))
            .start()
            .with_other_peer();

        proxy.send(&proxied(Req::pay(mode)));
        assert_placeholder(&upstream.last_request(), FORWARDED);
        assert_eq!(upstream.executions(mode), 1);

        let request = H2Client::request("GET", "/").header("x-real-ip", "203.0.113.7");
        H2Client::connect(proxy.address()).send(request, b"");
        let received = upstream.last_request();
        assert_eq!(received.headers("x-forwarded-for"), [PLACEHOLDER]);
    }
}

#[test]
fn lookups_and_probes_carry_the_placeholder() {
    let upstream = Upstream::start(by_method(lose_response, |exchange| {
        exchange.respond(200, &[], br#"{"id":1}"#)
    }));
    let proxy = with_probe(Proxy::builder(&upstream), "0s")
        .defaults("scope = ['forward-auth']")
        .defaults("forward_auth = { request = 'GET /me', identity = 'json:/id' }")
        .defaults("replay.authorize = 'GET /allowed'")
        .start()
        .with_other_peer();

    let request = proxied(Req::pay("k1"));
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
        assert_placeholder(received, FORWARDED);
    }
}

#[test]
fn placeholder_is_not_part_of_the_caller() {
    let upstream = Upstream::payments();
    let builder = Proxy::builder(&upstream);

    // The upstream gets a `Forwarded` with a host, which the caller tag must not cover.
    let proxy = builder.start().with_other_peer();
    proxy.send(&Req::pay("k1")).assert_executed(201);
    proxy.send(&proxied(Req::pay("k1"))).assert_replayed(201);

    // An included header counts with the value that was received, whatever the upstream gets.
    let including = builder.defaults("caller_headers.include = ['X-Real-IP']");
    proxy.reload(&including).unwrap();
    let from = |address| Req::pay("k2").header("X-Real-IP", address);
    proxy.send(&from("203.0.113.7")).assert_executed(201);
    proxy
        .send(&from("203.0.113.8"))
        .assert_problem(409, "caller-changed", "mismatch");

    proxy
        .reload(&including.set("server", TRUST_LOOPBACK))
        .unwrap();
    proxy.send(&from("203.0.113.7")).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn excluding_the_forwarded_host_keeps_older_retries_when_the_proxy_is_listed() {
    let upstream = Upstream::payments();
    let builder = Proxy::builder(&upstream);
    let proxy = builder.start().with_other_peer();
    let payment = proxied(Req::pay("k1")).header("X-Forwarded-Host", "shop.test");
    proxy.send(&payment).assert_executed(201);

    let listed = builder.set("server", TRUST_LOOPBACK);
    proxy.reload(&listed).unwrap();
    proxy
        .send(&payment)
        .assert_problem(409, "caller-changed", "mismatch");

    let excluding = listed.defaults("caller_headers.exclude = ['X-Forwarded-Host', 'Forwarded']");
    proxy.reload(&excluding).unwrap();
    proxy.send(&payment).assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn log_and_report_name_the_untrusted_proxy() {
    const FINDING: &str = "127.0.0.6 sent forwarding headers but is not trusted";
    let upstream = Upstream::payments();
    let builder = Proxy::builder(&upstream);
    let proxy = builder.start().with_other_peer();

    proxy.send(&Req::get("/"));
    assert!(!proxy.report(&[]).stdout.contains(FINDING));

    proxy.send(&proxied(Req::pay("k1"))).assert_executed(201);
    let line = proxy.wait_log("the payment", |event| {
        event.to_string().contains("executed")
    });
    assert!(
        line.to_string().contains(r#""client":"127.0.0.6""#),
        "{line}"
    );

    let report = proxy.report(&[]).stdout;
    for text in [FINDING, PLACEHOLDER, "trusted_proxies = ['127.0.0.6/32']"] {
        assert!(report.contains(text), "{report}");
    }
    proxy.expect_no_problem();

    proxy
        .reload(&builder.set("server", TRUST_LOOPBACK))
        .unwrap();
    assert!(!proxy.report(&[]).stdout.contains(FINDING));
}

#[test]
fn check_fails_while_most_requests_come_through_an_untrusted_proxy() {
    let upstream = Upstream::payments();
    let builder = Proxy::builder(&upstream).defaults("mode = 'shadow'");
    let proxy = builder
        .clone()
        .set("server", "trusted_proxies = ['10.0.0.0/8']")
        .start();
    let balancer = Address::TcpFromOtherPeer(proxy.address().tcp());
    let send = |count, address| {
        for _ in 0..count {
            proxied(Req::get("/")).send(address);
        }
    };

    send(1, &balancer);
    proxy.expect_no_problem();
    send(10, proxy.address());
    send(9, &balancer);
    proxy.expect_no_problem();

    send(1, &balancer);
    let output = proxy.report(&["--check"]);
    assert_eq!(output.code, 1, "{}", output.stdout);

    let text = Vec::from_iter(output.stdout.split_whitespace()).join(" ");
    let line = text.split('`').find(|part| part.starts_with("trusted_"));
    assert_eq!(
        line,
        Some("trusted_proxies = ['10.0.0.0/8', '127.0.0.6/32']")
    );

    proxy.reload(&builder.set("server", line.unwrap())).unwrap();
    proxy.expect_no_problem();
}

#[test]
fn untrusted_proxy_keeps_only_its_claim_of_https() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .set("upstream", "forwarded = 'both'")
        .start()
        .with_other_peer();

    for (name, value, scheme) in [
        ("X-Forwarded-Proto", "https", "https"),
        ("X-Forwarded-Proto", "HTTPS, http", "https"),
        ("X-Forwarded-Proto", "http", "http"),
        ("X-Forwarded-Proto", "https://evil.test/#", "http"),
        ("Forwarded", "for=203.0.113.7; Proto=\"https\"", "https"),
        ("Forwarded", "proto=http, proto=https", "http"),
        ("Forwarded", "host=https", "http"),
        ("X-Forwarded-For", "203.0.113.7", "http"),
    ] {
        proxy.send(&Req::get("/").header(name, value));

        let received = upstream.last_request();
        assert_eq!(received.headers("x-forwarded-proto"), [scheme], "{value}");
        assert_eq!(
            received.headers("forwarded"),
            [format!("for={PLACEHOLDER};host=api.test;proto={scheme}")]
        );
    }
}

#[test]
fn connection_does_not_remove_a_trusted_or_local_peers_forwarding_headers() {
    let kept = [
        ("X-Forwarded-For", "203.0.113.7"),
        ("X-Forwarded-Proto", "https"),
        ("X-Forwarded-Host", "shop.test"),
        ("X-Forwarded-Port", "443"),
        ("Forwarded", "for=203.0.113.7"),
        ("X-Real-IP", "203.0.113.7"),
        ("X-Client-IP", "203.0.113.7"),
        ("True-Client-IP", "203.0.113.7"),
        ("CF-Connecting-IP", "203.0.113.7"),
    ];
    let removed = [("X-Hop", "1"), ("X_Forwarded_For", "127.0.0.1")];
    let request = kept
        .iter()
        .chain(&removed)
        .fold(Req::get("/"), |request, (name, value)| {
            request.header(name, value).header("Connection", name)
        });

    let upstream = Upstream::payments();
    let sockets = tempfile::tempdir().unwrap();
    let on_socket = format!("listen = 'unix:{}/proxy.sock'", sockets.path().display());

    for setting in [TRUST_LOOPBACK, "trusted_proxies = []", &on_socket] {
        let proxy = Proxy::builder(&upstream).set("server", setting).start();
        proxy.send(&request);

        let received = upstream.last_request();
        for (name, value) in kept {
            assert_eq!(received.headers(name), [value], "{name}");
        }
        for (name, _) in removed {
            assert_eq!(received.header(name), None, "{name}");
        }
    }
}

#[test]
fn listing_a_forwarding_header_in_connection_does_not_change_the_record() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .set("server", TRUST_LOOPBACK)
        .start()
        .with_other_peer();

    let payment = proxied(Req::pay("k1"));
    let listing = |name| payment.clone().header("Connection", name);
    proxy.send(&listing("X-Forwarded-For")).assert_executed(201);
    assert_eq!(
        upstream.last_request().headers("x-forwarded-for"),
        ["203.0.113.7, 10.0.0.2"]
    );

    proxy.send(&payment).assert_replayed(201);
    proxy.send(&listing("X-Real-IP")).assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn last_entry_from_a_trusted_peer_is_an_address_or_the_placeholder() {
    let upstream = Upstream::payments();
    let on_socket = Proxy::builder(&upstream);
    let socket = on_socket.dir().join("proxy.sock");
    let on_socket = on_socket.set("server", &format!("listen = 'unix:{}'", socket.display()));
    let on_tcp = Proxy::builder(&upstream)
        .set("server", TRUST_LOOPBACK)
        .set("upstream", "forwarded = 'none'");

    let usable = ["203.0.113.7", "203.0.113.7:80", "2001:db8::1", "[::1]:80"];
    let unusable = [
        "unknown",
        "unix:",
        "_hidden",
        "203.0.113",
        "203.0.113.7:0",
        "[::1]",
        "fe80::1%eth0",
        "[fe80::1%0]:80",
        "255.255.255.255",
        "::ffff:255.255.255.255",
    ];

    for proxy in [on_socket.start(), on_tcp.start()] {
        let forward = |lines: &[&str]| {
            let with_line = |request: Req, line: &&str| request.header("X-Forwarded-For", line);
            proxy.send(&lines.iter().fold(Req::get("/"), with_line));
            upstream.last_request().headers("x-forwarded-for").join("|")
        };

        for entry in usable {
            let list = format!("unknown,{entry}");
            assert_eq!(forward(&[&list]), list);
        }
        for entry in unusable {
            assert_eq!(forward(&[entry]), PLACEHOLDER, "{entry}");
        }
        for entry in unusable.into_iter().chain([""]) {
            let forwarded = forward(&["a", &format!("10.0.0.1, {entry}")]);
            assert_eq!(forwarded, format!("a|10.0.0.1, {PLACEHOLDER}"), "{entry}");
        }
    }
}
