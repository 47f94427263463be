//! Request smuggling through ambiguous framing, unread bodies and the `Connection` header.

use crate::support::{
    client::{Req, Response},
    http1::find,
    proxy::Proxy,
    upstream::{Script, Upstream},
};

/// The request that the attacker hides in a body.
const SMUGGLED: &str = "POST /evil HTTP/1.1\r\nHost: api.test\r\nAuthorization: Bearer a\r\n\
     Idempotency-Key: evil\r\nContent-Length: 0\r\n\r\n";

/// Headers that some parsers treat as `Transfer-Encoding: chunked`.
const CODINGS: [&str; 24] = [
    "Transfer-Encoding: chunked",
    "Transfer-Encoding : chunked",
    " Transfer-Encoding: chunked",
    "Transfer-Encoding:\tchunked",
    "Transfer-Encoding: chunked\t",
    "Transfer-Encoding:\x0bchunked",
    "Transfer-Encoding:\x0cchunked",
    "Transfer-Encoding: xchunked",
    "Transfer-Encoding: chunkedx",
    "Transfer-Encoding: chunked, identity",
    "Transfer-Encoding: identity, chunked",
    "Transfer-Encoding: chunked, chunked",
    "Transfer-Encoding: gzip, chunked",
    "Transfer-Encoding: \"chunked\"",
    "Transfer-Encoding: chunked;q=1",
    "Transfer-Encoding: ,chunked",
    "Transfer-Encoding: CHUNKED",
    "Transfer-Encoding: identity\r\nTransfer-Encoding: chunked",
    "Transfer-Encoding: chunked\r\nTransfer-Encoding: identity",
    "Transfer-Encoding: chunked\r\nTransfer-Encoding: x",
    "Transfer-Encoding:\r\n chunked",
    "Transfer_Encoding: chunked",
    "X: y\rTransfer-Encoding: chunked",
    "X: y\nTransfer-Encoding: chunked",
];

/// `Content-Length` headers to combine with [`CODINGS`]. `ALL` is replaced by the full body length.
const LENGTHS: [&str; 6] = [
    "",
    "Content-Length: 3",
    "Content-Length: ALL",
    "Content-Length: 3\r\nContent-Length: ALL",
    "Content-Length: +3",
    "Content-Length: 3, 3",
];

/// Malformed chunked bodies.
const CHUNKINGS: [&str; 12] = [
    "3 3\r\nabc\r\n0\r\n\r\n",
    "3;a\nb\r\nabc\r\n0\r\n\r\n",
    "3\nabc\n0\n\n",
    "0x3\r\nabc\r\n0\r\n\r\n",
    "+3\r\nabc\r\n0\r\n\r\n",
    "3\r\nabcd\r\n0\r\n\r\n",
    "FFFFFFFFFFFFFFFFF\r\nabc\r\n0\r\n\r\n",
    "10000000000000003\r\nabc\r\n0\r\n\r\n",
    "\r\nabc\r\n0\r\n\r\n",
    "3\r\r\nabc\r\n0\r\n\r\n",
    "-1\r\nabc\r\n0\r\n\r\n",
    "3\r\nabc0\r\n\r\n",
];

#[test]
fn ambiguous_framing_never_yields_a_second_request() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(200, &[], b"ok")
    }));
    let proxy = Proxy::builder(&upstream).start();

    let mut corpus = Vec::new();
    for (index, coding) in CODINGS.iter().enumerate() {
        for length in LENGTHS {
            let body = format!("0\r\n\r\n{SMUGGLED}");
            let length = length.replace("ALL", &body.len().to_string());
            let length = if length.is_empty() {
                length
            } else {
                format!("{length}\r\n")
            };
            let headers = if index % 2 == 0 {
                format!("{length}{coding}\r\n")
            } else {
                format!("{coding}\r\n{length}")
            };
            // `Transfer_Encoding` is an ordinary header, so `Content-Length` applies.
            let unambiguous = length.is_empty() || coding.contains('_');
            corpus.push((headers, body, !unambiguous));
        }
    }

    for chunking in CHUNKINGS {
        corpus.push((
            "Transfer-Encoding: chunked\r\n".to_owned(),
            format!("{chunking}{SMUGGLED}"),
            true,
        ));
    }
    assert!(corpus.len() > 150, "{}", corpus.len());

    for (key, head) in [
        ("", ""),
        ("Authorization: Bearer a\r\n", "Idempotency-Key: front\r\n"),
    ] {
        for (headers, body, contradictory) in &corpus {
            let before = upstream.requests().len();
            let request =
                format!("POST /front HTTP/1.1\r\nHost: api.test\r\n{key}{head}{headers}\r\n{body}");
            let mut client = proxy.send_raw(&request);
            client.half_close();
            let first = client.try_response_to("POST");
            let (rest, closed) = client.read_to_end();
            assert!(closed, "the connection was not closed: {request:?}");
            let forwarded = upstream.requests().split_off(before);
            // With unambiguous framing, the second request is legitimate pipelining.
            if *contradictory {
                assert!(
                    rest.is_empty(),
                    "unexpected second response to {request:?}: {:?}",
                    String::from_utf8_lossy(&rest)
                );
                assert!(
                    forwarded.iter().all(|request| request.target == "/front"),
                    "{request:?} became {forwarded:#?}"
                );
                assert!(forwarded.len() <= 1, "{request:?} became {forwarded:#?}");
            }
            let accepted = first.is_some_and(|response| response.status == 200);
            assert!(
                forwarded.len() >= usize::from(accepted && key.is_empty()),
                "{request:?}"
            );
            for request in forwarded {
                let framing = [
                    request.headers("content-length"),
                    request.headers("transfer-encoding"),
                ]
                .concat();
                assert!(framing.len() == 1, "{request:#?}");
                assert!(
                    framing[0] == "chunked" || framing[0].bytes().all(|byte| byte.is_ascii_digit()),
                    "{framing:?}"
                );
                assert_eq!(request.header("transfer_encoding"), None);
            }
        }
    }
    assert_eq!(proxy.send(&Req::get("/after")).status, 200);
}

#[test]
fn headers_that_a_server_could_take_for_the_length_are_removed() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(200, &[], br#"{"id": 1}"#)
    }));
    let proxy = Proxy::builder(&upstream)
        .defaults("scope = ['forward-auth']")
        .defaults("forward_auth = { request = 'GET /me', identity = 'json:/id' }")
        .start();

    for name in [
        "Content_Length",
        "Transfer_Encoding",
        "Sec-WebSocket-Key1",
        "sec_websocket_key1",
    ] {
        for request in [Req::get("/"), Req::post("/"), Req::pay(name)] {
            assert_eq!(proxy.send(&request.header(name, "canary")).status, 200);
        }
    }

    // Each payment also has a lookup.
    assert_eq!(upstream.requests().len(), 16);
    assert!(!String::from_utf8_lossy(&upstream.bytes()).contains("canary"));
}

#[test]
fn only_a_request_without_a_body_offers_an_upgrade() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    for (rest, body, is_offered) in [
        ("\r\n", "", true),
        ("Content-Length: 0\r\n\r\n", "", true),
        ("Content-Length: 1\r\n\r\na", "a", false),
        (
            "Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n",
            "a",
            false,
        ),
        ("Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n", "", false),
    ] {
        for method in ["GET", "POST"] {
            let request = format!(
                "{method} / HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: x\r\n{rest}"
            );
            proxy.send_raw(&request).response().assert_unmarked(201);

            let received = upstream.last_request();
            assert_eq!(received.body.bytes, body.as_bytes(), "{request}");
            for name in ["connection", "upgrade"] {
                assert_eq!(received.header(name).is_some(), is_offered, "{request}");
            }
        }
    }
}

#[test]
fn body_left_by_early_response_is_never_parsed_as_a_request() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .set("server", "idle_timeout = \"2s\"")
        .route(
            "name = \"pay\"\npath = \"/pay\"\nkey = { required = true, pattern = \"[a-z0-9]+\" }\n\
             max_request_body = \"2MiB\"",
        )
        .route("name = \"small\"\npath = \"/small\"\nmax_request_body = \"1KiB\"")
        .start();

    proxy.send(&Req::pay("first")).assert_executed(201);
    let body: Vec<u8> = format!("\r\n\r\n{SMUGGLED}")
        .bytes()
        .cycle()
        .take(1 << 20)
        .collect();
    let stored_body: Vec<u8> = body.clone();
    proxy
        .send(&Req::pay("stored").body(stored_body.clone()))
        .assert_executed(201);

    let anonymous = Req::post("/pay").key("k");
    let cases: [(&str, Req, u16); 10] = [
        ("a replay", Req::pay("stored").body(stored_body), 201),
        ("a reused key", Req::pay("first").body(body.clone()), 422),
        (
            "no key",
            Req::post("/pay").auth("a").body(body.clone()),
            400,
        ),
        ("an invalid key", Req::pay("NO").body(body.clone()), 400),
        ("an anonymous caller", anonymous.body(body.clone()), 400),
        (
            "too large",
            Req::post("/small").auth("a").key("k").body(body.clone()),
            413,
        ),
        (
            "the key listed in Connection",
            Req::pay("k")
                .header("Connection", "idempotency-key")
                .body(body.clone()),
            400,
        ),
        (
            "two callers",
            Req::pay("k")
                .header("Authorization", "Bearer b")
                .body(body.clone()),
            400,
        ),
        (
            "an override",
            Req::get("/pay")
                .header("X-HTTP-Method-Override", "POST")
                .header("Content-Length", &body.len().to_string())
                .body(body.clone()),
            400,
        ),
        (
            "no such method",
            Req::new("TRACE", "/pay")
                .header("Content-Length", &body.len().to_string())
                .body(body.clone()),
            405,
        ),
    ];

    for (name, request, status) in cases {
        let mut client = proxy.send_raw(request.bytes());
        let response = client.try_response_to("POST");
        assert_eq!(
            response.map(|response| response.status),
            Some(status),
            "{name}"
        );

        client.send(&Req::get("/next").bytes());
        // The connection must either serve `/next` or be closed.
        if let Some(Response { status, body, .. }) = client.try_response_to("GET") {
            let body = String::from_utf8_lossy(&body).into_owned();
            assert!(
                status == 201 && body.starts_with("{\"paid\":"),
                "{name}: {status} {body}"
            );
        }
        assert_eq!(upstream.executions("evil"), 0, "{name}");
        assert!(
            upstream
                .requests()
                .iter()
                .all(|request| request.target != "/evil"),
            "{name}"
        );
    }
    assert_eq!(
        upstream.executions("first") + upstream.executions("stored"),
        2
    );
}

#[test]
fn connection_header_cannot_strip_significant_headers() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("fingerprint = { headers = [\"X-Api-Version\"] }")
        .start();

    let significant = [
        "Idempotency-Key",
        "idempotency-key",
        "Authorization",
        "close, Authorization",
        "X-API-Key",
        "Host",
        "Content-Length",
        "Transfer-Encoding",
        "Content-Type",
        "X-HTTP-Method-Override",
        "Next-Action",
        "X-Api-Version",
        "keep-alive, \u{e9}, idempotency-key",
    ];
    for name in significant {
        let response = proxy.send(&Req::pay("k1").header("Connection", name));
        response.assert_problem(400, "request-invalid", "not-executed");
    }
    assert_eq!(upstream.requests().len(), 0);

    proxy
        .send(
            &Req::pay("k1")
                .header("Connection", "X-Other")
                .header("X-Other", "1"),
        )
        .assert_executed(201);
    assert_eq!(upstream.last_request().headers("x-other").len(), 0);
}

#[test]
fn url_override_headers_do_not_affect_routing() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .route("name = \"pay\"\npath = \"/pay\"\nmethods = [\"POST\"]\nkey = { required = true }")
        .start();

    for name in ["X-Original-URL", "X-Rewrite-URL", "X-Original-Method"] {
        assert_eq!(
            proxy
                .send(&Req::post("/health").header(name, "/pay"))
                .status,
            201
        );
        assert_eq!(
            upstream.last_request().headers(name),
            ["/pay"],
            "{name} should be forwarded unchanged"
        );
        // The header cannot exempt a request from its route.
        proxy
            .send(&Req::post("/pay").header(name, "/health"))
            .assert_problem(400, "key-missing", "not-executed");
    }

    // `X-Forwarded-*` headers from an untrusted peer are removed.
    let proxy = proxy.with_other_peer();
    for name in [
        "X-Forwarded-Path",
        "X-Forwarded-Prefix",
        "X-Forwarded-URI",
        "X_Forwarded_Path",
    ] {
        assert_eq!(
            proxy
                .send(&Req::post("/health").header(name, "/pay"))
                .status,
            201
        );
        assert!(upstream.last_request().headers(name).is_empty(), "{name}");
    }
    assert!(find(&upstream.bytes(), b"POST /pay ").is_none());
}
