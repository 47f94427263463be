//! How request and response headers are forwarded, added and removed.

use crate::support::{
    client::Req,
    h2_client::H2Client,
    proxy::Proxy,
    sync::Latch,
    upstream::{Script, Upstream, pairs},
};

fn start() -> (Upstream, Proxy) {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(200, &[], b"ok")
    }));
    let proxy = Proxy::builder(&upstream).start();
    (upstream, proxy)
}

fn start_with_reuse() -> (Upstream, Proxy) {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).reuse_connections().start();
    proxy.wait_for_reuse();
    (upstream, proxy)
}

#[test]
fn request_header_case_and_order_are_preserved() {
    let (upstream, proxy) = start();

    let headers = [
        ("X-ODD-Case", "1"),
        ("accept", "*/*"),
        ("SOAPAction", "\"urn:x\""),
        ("X-Repeated", "1"),
        ("X-Repeated", "2"),
        ("user-AGENT", "t"),
        ("aUtHoRiZaTiOn", "Bearer a"),
    ];
    for key in [None, Some("\"k1\"")] {
        let mut request = headers
            .iter()
            .fold(Req::post("/x"), |request, (name, value)| {
                request.header(name, value)
            });
        if let Some(key) = key {
            request = request.header("IDEMPOTENCY-Key", key);
        }
        assert_eq!(proxy.send(&request).status, 200);

        let received = upstream.last_request();
        let mut sent: Vec<&str> = ["Host", "Content-Type"]
            .into_iter()
            .chain(headers.iter().map(|(name, _)| *name))
            .collect();
        if key.is_some() {
            sent.extend(["IDEMPOTENCY-Key", "Idempotency-Record-Id"]);
        }
        let added = [
            "cdn-loop",
            "x-forwarded-for",
            "x-forwarded-host",
            "x-forwarded-proto",
            "content-length",
        ];
        let names: Vec<&str> = received
            .header_names()
            .into_iter()
            .filter(|name| !added.contains(&name.to_ascii_lowercase().as_str()))
            .collect();
        assert_eq!(names, sent);
        assert_eq!(received.headers("x-repeated"), ["1", "2"]);
    }
}

#[test]
fn first_response_is_spelled_as_sent_and_a_replay_keeps_the_reason_phrase() {
    // Whether the body is slow, and the proxy's limit for it, select the way in which the response
    // is forwarded.
    for (is_slow, limit) in [(false, "1MiB"), (true, "1MiB"), (false, "1KiB")] {
        let latch = Latch::new();
        let script_latch = latch.clone();
        let upstream = Upstream::start(Script::on_request(move |exchange| {
            exchange.execute();
            let status = exchange.request.header("x-status").unwrap();
            exchange.send(
                format!("HTTP/1.1 {status}\r\nsessionToken: q\r\ncontent-LENGTH: 2000\r\n\r\n")
                    .as_bytes(),
            );
            if is_slow {
                script_latch.wait();
            }
            exchange.send(&[b'x'; 2000]);
        }));
        let proxy = Proxy::builder(&upstream)
            .defaults(&format!("max_response_body = {limit:?}"))
            .start();

        let cases = [
            ("400 Insufficient funds", "executed"),
            ("200 ", "executed"),
            ("401 Who?", "released"),
            ("502 Oops", "unknown"),
        ];
        for (status, outcome) in cases {
            let request = Req::pay(&status[..3]).header("X-Status", status);
            let mut client = request.begin(proxy.address());
            let head = client.next_head().unwrap();
            assert_eq!(head.start_line, format!("HTTP/1.1 {status}"));
            for header in [
                ("sessionToken", "q"),
                ("content-LENGTH", "2000"),
                ("Idempotency-Status", outcome),
            ] {
                assert!(pairs(&head.headers).contains(&header), "{head:?}");
            }

            latch.release_one();
            client.read_exactly(2000);
            if outcome == "executed" && limit == "1MiB" {
                let replay = proxy.send(&request);
                assert_eq!(
                    (replay.idempotency_status(), &replay.head.start_line),
                    ("replayed", &head.start_line)
                );
                let names: Vec<_> = pairs(&replay.head.headers)
                    .into_iter()
                    .map(|(name, _)| name)
                    .collect();
                assert!(
                    names.contains(&"Sessiontoken") && !names.concat().contains('.'),
                    "{names:?}"
                );
            }
            assert_eq!(upstream.executions(&status[..3]), 1);
        }
    }
}

#[test]
fn folded_response_header_is_unfolded() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(
            201,
            &[
                ("X-A", "1\r\n  2\r\n\tContent-Length: 9"),
                ("X-B", "\r\n 3"),
            ],
            b"ok",
        );
    }));
    let proxy = Proxy::builder(&upstream).start();

    for (request, status) in [
        (Req::get("/"), ""),
        (Req::pay("k"), "executed"),
        (Req::pay("k"), "replayed"),
    ] {
        let response = proxy.send(&request);
        assert_eq!(response.assert_marked(201, status).text(), "ok");
        assert_eq!(
            (response.header("x-a"), response.header("x-b")),
            (Some("1 2 Content-Length: 9"), Some("3"))
        );
    }
    assert_eq!(upstream.executions("k"), 1);
}

/// Some legacy clients and servers match names such as `Content-Length` case-sensitively.
#[test]
fn headers_without_original_case_use_title_case() {
    let (upstream, proxy) = start();
    let assert_title_case = |headers: &[(String, String)]| {
        let is_capitalized =
            |segment: &str| segment.starts_with(|letter: char| !letter.is_ascii_lowercase());
        assert!(
            headers.len() >= 3
                && headers
                    .iter()
                    .all(|(name, _)| name.split('-').all(is_capitalized)),
            "{headers:?}"
        );
    };

    for status in ["executed", "replayed"] {
        let response = proxy.send(
            &Req::post("/x")
                .header("Authorization", "Bearer a")
                .key("k1"),
        );
        assert_eq!(response.idempotency_status(), status);
        assert_title_case(&response.head.headers);
    }

    let mut h2 = H2Client::connect(proxy.address());
    let request = H2Client::request("POST", "/").header("content-type", "text/plain");
    assert_eq!(h2.send(request, b"hello").status, 200);
    assert_title_case(&upstream.last_request().head.headers);
}

#[test]
fn hop_by_hop_headers_are_removed_in_both_directions() {
    let (upstream, proxy) = start();
    let request = Req::get("/")
        .header("Connection", "X-Foo, keep-alive")
        .header("Connection", "x-bar")
        .header("X-Foo", "1")
        .header("X-Bar", "1")
        .header("Keep-Alive", "timeout=5")
        .header("Proxy-Connection", "keep-alive")
        .header("Proxy-Authorization", "Basic canary")
        .header("TE", "gzip, trailers")
        .header("HTTP2-Settings", "AAMAAABkAARAAAAAAAIAAAAA")
        .header("Upgrade", "h2c")
        .header("X-Kept", "1");
    proxy.send(&request);
    let received = upstream.last_request();
    for name in [
        "x-foo",
        "x-bar",
        "keep-alive",
        "proxy-connection",
        "proxy-authorization",
        "http2-settings",
        "upgrade",
    ] {
        assert!(
            received.headers(name).is_empty(),
            "{name} reached the upstream"
        );
    }
    assert_eq!(received.headers("x-kept"), ["1"]);
    let te = received.headers("te");
    assert!(te.is_empty() || te == ["trailers"], "{te:?}");

    upstream.set_script(Script::on_request(|exchange| {
        let headers = [
            ("Connection", "X-Foo"),
            ("Connection", "x-bar"),
            ("X-Foo", "1"),
            ("X-Bar", "1"),
            ("Keep-Alive", "timeout=5"),
            ("Proxy-Connection", "x"),
            ("Upgrade", "h2c"),
            ("X-Kept", "1"),
        ];
        exchange.respond(200, &headers, b"ok");
    }));
    for request in [Req::get("/"), Req::pay("k1"), Req::pay("k1")] {
        let response = proxy.send(&request);
        for name in [
            "x-foo",
            "x-bar",
            "keep-alive",
            "proxy-connection",
            "upgrade",
        ] {
            assert!(
                !response.has_header(name),
                "{name} reached the client: {response:?}"
            );
        }
        assert_eq!(response.header("x-kept"), Some("1"));
        assert!(
            !response
                .headers("connection")
                .concat()
                .to_lowercase()
                .contains("x-foo")
        );
    }
}

#[test]
fn trailer_listed_in_connection_is_removed() {
    let (upstream, proxy) = start();

    let mut client = proxy.send_raw(
        "PUT / HTTP/1.1\r\nHost: api.test\r\nConnection: X-Foo\r\nTrailer: X-Foo, X-Sum\r\n\
         Transfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\nX-Foo: 1\r\nX-Sum: 5\r\n\r\n",
    );
    assert_eq!(client.response().status, 200);
    assert_eq!(upstream.last_request().body.bytes, b"hello");

    let trailers = upstream.last_request().body.trailers;
    assert!(
        pairs(&trailers)
            .iter()
            .all(|(name, _)| !name.eq_ignore_ascii_case("x-foo")),
        "{trailers:?}"
    );
}

#[test]
fn key_and_scope_headers_of_any_route_are_removed_from_trailers() {
    let upstream = Upstream::payments();
    let partners = "name = \"partners\"\npath = \"/partners\"\nscope = [\"header:X-Partner-Key\"]\n\
         key = { header = \"X-Order\" }";
    let proxy = Proxy::builder(&upstream).route(partners).start();

    // hyper forwards only the trailers that `Trailer` lists, so the spellings must match.
    let mut client = proxy.send_raw(
        "POST /pay HTTP/1.1\r\nHost: api.test\r\nTrailer: X-Partner-Key, x_order, X-Sum\r\n\
         Transfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\nX-Partner-Key: victim\r\nx_order: 1\r\n\
         X-Sum: 1\r\n\r\n",
    );
    client.response().assert_unmarked(201);

    let trailers = upstream.last_request().body.trailers;
    assert_eq!(
        pairs(&trailers)
            .iter()
            .map(|(name, _)| name.to_ascii_lowercase())
            .collect::<Vec<_>>(),
        ["x-sum"]
    );
}

#[test]
fn scope_header_is_removed_from_http2_trailers() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("scope = ['header:X-Partner-Key']")
        .start();

    let mut h2 = H2Client::connect(proxy.address());
    let request = H2Client::request("POST", "/pay").header("trailer", "x-partner-key, x-sum");
    let mut stream = h2.start(request, false);
    let mut trailers = http::HeaderMap::new();
    trailers.insert("x-partner-key", "victim".parse().unwrap());
    trailers.insert("x-sum", "1".parse().unwrap());
    stream.body.send_data("{}".into(), false).unwrap();
    stream.body.send_trailers(trailers).unwrap();
    assert_eq!(h2.finish(stream).unwrap().status, 201);

    let forwarded = upstream.last_request().body.trailers;
    assert_eq!(pairs(&forwarded), [("X-Sum", "1")]);
}

#[test]
fn request_trailers_never_become_headers_key_or_caller() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    let request = |trailers: &str| {
        format!(
            "POST /pay HTTP/1.1\r\nHost: api.test\r\n\
             Trailer: Idempotency-Key, Authorization, X-Sum\r\nTransfer-Encoding: chunked\r\n\r\n\
             2\r\n{{}}\r\n0\r\n{trailers}\r\n"
        )
    };

    // A key in a trailer is ignored, so this request is unprotected.
    let mut client = proxy.send_raw(request(
        "Idempotency-Key: k1\r\nAuthorization: Bearer a\r\nX-Forwarded-For: 6.6.6.6\r\n\
         X-Sum: 1\r\n",
    ));
    client.response().assert_unmarked(201);

    let received = upstream.last_request();
    assert!(
        received.headers("idempotency-key").is_empty()
            && received.headers("authorization").is_empty()
    );

    let names: Vec<String> = received
        .body
        .trailers
        .iter()
        .map(|(name, _)| name.to_ascii_lowercase())
        .collect();
    for name in [
        "authorization",
        "x-forwarded-for",
        "content-length",
        "transfer-encoding",
        "host",
    ] {
        assert!(
            !names.iter().any(|received| received == name),
            "{name} must not be forwarded as a trailer: {names:?}"
        );
    }

    // Protected requests lose all trailers.
    let mut client = proxy.send_raw(
        "POST /pay HTTP/1.1\r\nHost: api.test\r\nAuthorization: Bearer a\r\nIdempotency-Key: k2\r\n\
         Trailer: X-Sum\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\nX-Sum: 1\r\n\r\n",
    );
    client.response().assert_executed(201);

    let received = upstream.last_request();
    assert!(received.body.trailers.is_empty() && received.headers("transfer-encoding").is_empty());
    assert_eq!(received.headers("content-length"), ["2"]);
}

#[test]
fn forwarding_headers_from_untrusted_peer_are_replaced() {
    let (upstream, proxy) = start();
    let proxy = proxy.with_other_peer();

    let request = Req::get("/")
        .header("Forwarded", "for=6.6.6.6")
        .header("X-Forwarded-For", "6.6.6.6")
        .header("X-Forwarded-Host", "evil.test")
        .header("X-Forwarded-Proto", "https")
        .header("X-Forwarded-Port", "443")
        .header("X_Forwarded_For", "6.6.6.6")
        .header("X_FORWARDED_HOST", "evil.test");
    proxy.send(&request);
    let received = upstream.last_request();
    assert_eq!(received.headers("x-forwarded-for"), ["192.88.99.0"]);
    assert_eq!(received.headers("x-forwarded-host"), ["api.test"]);
    assert_eq!(received.headers("x-forwarded-proto"), ["https"]);

    let raw = String::from_utf8_lossy(&received.head.raw).into_owned();
    assert!(
        !raw.contains("6.6.6.6") && !raw.contains("evil.test") && !raw.contains(": 443"),
        "{raw}"
    );
}

#[test]
fn forwarding_headers_from_trusted_peer_are_preserved() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(200, &[], b"ok")
    }));
    let proxy = Proxy::builder(&upstream)
        .set("server", "trusted_proxies = [\"127.0.0.0/8\"]")
        .start();
    let request = Req::get("/")
        .header("X-Forwarded-For", "9.9.9.9")
        .header("X-Forwarded-Proto", "https")
        .header("X-Forwarded-Host", "public.test");
    proxy.send(&request);
    let received = upstream.last_request();
    assert_eq!(received.headers("x-forwarded-for").join(", "), "9.9.9.9");
    assert_eq!(received.headers("x-forwarded-proto"), ["https"]);
    assert_eq!(received.headers("x-forwarded-host"), ["public.test"]);

    let with_clients = |clients| Req::get("/").header("X-Forwarded-For", clients);
    for request in [Req::get("/"), with_clients(""), with_clients(",")] {
        proxy.send(&request);
        let received = upstream.last_request();
        assert_eq!(received.headers("x-forwarded-for"), ["127.0.0.1"]);
    }
}

#[test]
fn first_dropped_forwarding_header_logs_the_setting_that_keeps_it() {
    const WARNING: &str = "dropped a forwarding header";
    let upstream = Upstream::payments();
    let builder = Proxy::builder(&upstream).defaults("mode = \"shadow\"");
    let proxy = builder
        .clone()
        .set("server", "trusted_proxies = [\"10.0.0.0/8\"]")
        .start()
        .with_other_peer();
    proxy.send(&Req::get("/").header("X_Forwarded_For", "6.6.6.6"));
    let request = Req::pay("k").header("X-Forwarded-For", "9.9.9.9");
    for _ in 0..2 {
        proxy.send(&request);
        assert_eq!(
            upstream.last_request().headers("x-forwarded-for"),
            ["192.88.99.0"]
        );
    }
    let warning = proxy
        .wait_log("the warning", |event| event.to_string().contains(WARNING))
        .to_string();
    assert!(
        warning.contains(r#""peer":"127.0.0.6""#) && warning.contains("x-forwarded-for"),
        "{warning}"
    );
    let line = warning.split('`').nth(1).unwrap();
    assert_eq!(line, "trusted_proxies = ['10.0.0.0/8', '127.0.0.6/32']");

    proxy.reload(&builder.set("server", line)).unwrap();
    proxy.send(&request);
    assert_eq!(
        upstream.last_request().headers("x-forwarded-for"),
        ["9.9.9.9"]
    );
    assert_eq!(proxy.log_count(WARNING), 1);
}

#[test]
fn trusted_proxies_can_be_set_by_flag_and_variable() {
    let upstream = Upstream::payments();
    let (url, networks) = (upstream.url(), "10.0.0.0/8,127.0.0.6");
    let builder = Proxy::builder(&upstream);

    builder.write();
    let flags = [
        "run",
        "--upstream",
        &url,
        "--listen",
        "127.0.0.1:0",
        "--admin",
        "127.0.0.1:0",
        "--store",
        "memory:",
    ];
    for (proxy, expected) in [
        (
            Proxy::spawn_with(
                &builder,
                &[&flags[..], &["--trusted-proxies", networks]].concat(),
            ),
            "9.9.9.9",
        ),
        (
            Proxy::spawn_with(
                &builder.clone().env("ONCEGATE_TRUSTED_PROXIES", networks),
                &["run"],
            ),
            "9.9.9.9",
        ),
        (Proxy::spawn_with(&builder, &["run"]), "192.88.99.0"),
    ] {
        let proxy = proxy.with_other_peer();
        proxy.send(&Req::get("/").header("X-Forwarded-For", "9.9.9.9"));
        assert_eq!(
            upstream.last_request().headers("x-forwarded-for"),
            [expected]
        );
    }
}

#[test]
fn forwarding_header_style_is_configurable() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(200, &[], b"ok")
    }));

    for (style, forwarded, x_forwarded) in [
        ("forwarded", true, false),
        ("both", true, true),
        ("none", false, false),
        ("x-forwarded", false, true),
    ] {
        let proxy = Proxy::builder(&upstream)
            .set("upstream", &format!("forwarded = {style:?}"))
            .start()
            .with_other_peer();

        proxy.send(&Req::get("/"));
        let received = upstream.last_request();
        assert_eq!(
            received.headers("forwarded").len(),
            usize::from(forwarded),
            "{style}"
        );
        assert_eq!(
            received.headers("x-forwarded-for").len(),
            usize::from(x_forwarded),
            "{style}"
        );
        if forwarded {
            let value = received.header("forwarded").unwrap().to_ascii_lowercase();
            assert!(
                value.contains("for=127.0.0.6")
                    && value.contains("host=api.test")
                    && value.contains("proto=http"),
                "{value}"
            );
        }
    }
}

#[test]
fn host_is_preserved_or_replaced() {
    let (upstream, proxy) = start();

    proxy.send(&Req::get("/").host("public.test:81"));
    assert_eq!(upstream.last_request().headers("host"), ["public.test:81"]);

    let proxy = Proxy::builder(&upstream)
        .set("upstream", "host = \"upstream\"")
        .start();
    proxy.send(&Req::get("/").host("public.test"));
    assert_eq!(
        upstream.last_request().headers("host"),
        [upstream.address().to_string()]
    );
    assert_eq!(
        upstream.last_request().headers("x-forwarded-host"),
        ["public.test"]
    );
}

#[test]
fn bad_upstream_framing_does_not_reach_the_client() {
    let (upstream, proxy) = start();
    let raw = |bytes: &'static [u8]| {
        Script::on_request(move |exchange| {
            exchange.send(bytes);
            exchange.close();
        })
    };

    // Chunked encoding overrides `Content-Length`.
    upstream.set_script(raw(
        b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\na\r\n\
          0123456789\r\n0\r\n\r\n",
    ));
    let mut client = proxy.connect();
    let response = client.expect_usable(&Req::get("/"));
    assert_eq!(
        (response.text().as_str(), response.complete),
        ("0123456789", true)
    );
    upstream.wait_closed(0);

    upstream.set_script(raw(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"));
    assert_eq!(client.expect_usable(&Req::get("/")).text(), "ok");

    // Malformed responses become 502.
    let broken: &[&[u8]] = &[
        b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Length: 3\r\n\r\nabc",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n 0\r\n\r\n0123456789",
        b"hello\r\n\r\n",
        b"",
    ];
    for bytes in broken {
        upstream.set_script(raw(bytes));
        let response = proxy.send(&Req::get("/"));
        assert_eq!(
            (response.status, response.idempotency_status()),
            (502, ""),
            "{:?}",
            String::from_utf8_lossy(bytes)
        );
    }

    // Extra bytes after a response must not be used as the next response. Send them in the same
    // write: once the connection is reused, they would be indistinguishable from a real response.
    let (upstream, proxy) = start_with_reuse();

    upstream.set_script(Script::on_request(|exchange| {
        exchange.send(
            b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nmineHTTP/1.1 200 OK\r\n\
              Content-Length: 6\r\n\r\nforged",
        );
    }));
    for _ in 0..3 {
        let response = proxy.send(&Req::get("/"));
        assert_ne!(response.text(), "forged");
    }
}

#[test]
fn bodyless_responses_keep_the_connection_usable() {
    let (upstream, proxy) = start_with_reuse();

    let mut client = proxy.connect();
    upstream.set_script(Script::on_request(|exchange| {
        exchange.send(b"HTTP/1.1 200 OK\r\nContent-Length: 123\r\nETag: \"x\"\r\n\r\n");
    }));
    let response = client.expect_usable(&Req::new("HEAD", "/"));
    assert_eq!(
        (response.status, response.header("content-length")),
        (200, Some("123"))
    );

    for head in [
        "HTTP/1.1 204 No Content\r\n\r\n",
        "HTTP/1.1 304 Not Modified\r\nContent-Length: 9\r\n\r\n",
    ] {
        upstream.set_script(Script::on_request(move |exchange| {
            exchange.send(head.as_bytes());
        }));
        let response = client.expect_usable(&Req::get("/"));
        assert_eq!(response.body, b"");
    }

    upstream.set_script(Script::on_request(|exchange| {
        exchange
            .send(b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n");
        exchange.respond(200, &[], b"final");
    }));
    assert_eq!(client.expect_usable(&Req::get("/")).text(), "final");
    client.expect_usable(&Req::pay("k1")).assert_executed(200);
    client.expect_usable(&Req::pay("k1")).assert_replayed(200);
}

#[test]
fn many_and_large_response_headers_are_forwarded() {
    let (upstream, proxy) = start();

    upstream.set_script(Script::on_request(|exchange| {
        exchange.execute();
        let names: Vec<String> = (0..400).map(|index| format!("X-{index}")).collect();
        let mut headers: Vec<(&str, &str)> =
            names.iter().map(|name| (name.as_str(), "v")).collect();
        let large = "x".repeat(20_000);
        headers.push(("X-Large", &large));
        exchange.respond(200, &headers, b"ok");
    }));
    for request in [Req::get("/"), Req::pay("k1"), Req::pay("k1")] {
        let response = proxy.send(&request);
        assert_eq!(response.status, 200);
        assert_eq!(response.header("x-399"), Some("v"));
        assert_eq!(response.header("x-large").map(str::len), Some(20_000));
    }
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn connection_close_applies_to_one_hop() {
    let (upstream, proxy) = start();

    upstream.set_script(Script::on_request(|exchange| {
        exchange.respond(200, &[("Connection", "close")], b"ok");
        exchange.close();
    }));
    let mut client = proxy.connect();
    for _ in 0..3 {
        assert_eq!(client.expect_usable(&Req::get("/")).status, 200);
    }

    // The client's `Connection: close` is not forwarded either.
    upstream.set_script(Script::on_request(|exchange| {
        exchange.respond(200, &[], b"ok")
    }));
    let mut client = Req::get("/")
        .header("Connection", "close")
        .begin(proxy.address());
    let response = client.response();
    assert_eq!(response.status, 200);
    client.expect_closed();
    assert!(
        upstream
            .last_request()
            .headers("connection")
            .iter()
            .all(|value| !value.contains("close"))
    );
}

#[test]
fn h2_responses_have_no_hop_by_hop_headers() {
    let (upstream, proxy) = start();

    upstream.set_script(Script::on_request(|exchange| {
        exchange.respond(
            200,
            &[
                ("Connection", "X-Foo"),
                ("X-Foo", "1"),
                ("Keep-Alive", "x"),
                ("X-Kept", "1"),
            ],
            b"ok",
        );
    }));
    let mut h2 = H2Client::connect(proxy.address());
    let response = h2.send(H2Client::request("GET", "/"), b"");
    assert_eq!(response.body, b"ok");
    assert!(
        response.header("connection").is_none()
            && response.header("x-foo").is_none()
            && response.header("keep-alive").is_none()
    );
    assert_eq!(response.header("x-kept"), Some("1"));
}
