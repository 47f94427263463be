//! Request parsing and framing: invalid HTTP never reaches the upstream, and requests cannot be
//! smuggled.

use std::time::Duration;

use crate::support::{
    client::{Client, Req},
    h2_client::H2Client,
    http1::find,
    proxy::Proxy,
    upstream::{Script, Upstream},
};

/// Invalid because it is not ASCII.
const BAD_KEY: &str = "\u{e9}";

/// Starts a proxy and an upstream that always responds with 200.
fn start() -> (Upstream, Proxy) {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(200, &[], b"ok")
    }));
    let proxy = Proxy::builder(&upstream).start();
    (upstream, proxy)
}

/// Asserts that each case gets one of `statuses`, closes its connection, and sends nothing to the
/// upstream.
fn assert_all_rejected(cases: &[(&str, &[u8])], statuses: &[u16]) {
    let (upstream, proxy) = start();
    for (name, bytes) in cases {
        let mut client = proxy.send_raw(bytes);
        let response = client
            .try_response_to("GET")
            .unwrap_or_else(|| panic!("{name}: no response"));
        assert!(statuses.contains(&response.status), "{name}: {response:?}");
        let (rest, closed) = client.read_to_end();
        assert!(closed, "{name}: the connection was not closed");
        assert!(
            rest.is_empty(),
            "{name}: unexpected second response {:?}",
            String::from_utf8_lossy(&rest)
        );
    }
    assert_eq!(
        String::from_utf8_lossy(&upstream.bytes()),
        "",
        "nothing should reach the upstream"
    );
}

#[test]
fn chunked_overrides_content_length_and_closes_connection() {
    let (upstream, proxy) = start();

    let mut client = proxy.send_raw(
        "POST /front HTTP/1.1\r\nHost: api.test\r\nContent-Length: 44\r\n\
         Transfer-Encoding: chunked\r\n\r\n0\r\n\r\nGET /smug HTTP/1.1\r\nHost: api.test\r\n\r\n",
    );
    assert_eq!(client.response().status, 200);
    client.expect_closed();

    let requests = upstream.requests();
    assert_eq!(requests.len(), 1);
    assert_eq!(requests[0].target, "/front");
    let framing = [
        requests[0].headers("content-length"),
        requests[0].headers("transfer-encoding"),
    ]
    .concat();
    assert!(framing.len() <= 1, "{framing:?}");
    assert!(find(&upstream.bytes(), b"smug").is_none());
}

#[test]
fn chunked_overrides_content_length_in_protected_request() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    let mut client = proxy.send_raw(
        "POST /pay HTTP/1.1\r\nHost: api.test\r\nAuthorization: Bearer a\r\nIdempotency-Key: k1\r\n\
         Content-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n\
         GET /smug HTTP/1.1\r\nHost: api.test\r\n\r\n",
    );
    client.response().assert_executed(201);
    client.expect_closed();
    assert_eq!(upstream.last_request().body.bytes, b"hello");
    assert_eq!(upstream.last_request().headers("content-length"), ["5"]);
    assert_eq!(upstream.requests().len(), 1);
}

#[test]
fn malformed_transfer_encoding_is_rejected() {
    let request = |headers: &str| {
        format!("POST / HTTP/1.1\r\nHost: api.test\r\n{headers}\r\n\r\n0\r\n\r\n").into_bytes()
    };

    let mut non_ascii = request("Transfer-Encoding: Zchunked");
    let at = find(&non_ascii, b"Zchunked").unwrap();
    non_ascii[at] = 0xa0;
    let cases = [
        ("unknown coding", request("Transfer-Encoding: xchunked")),
        (
            "space before the colon",
            request("Transfer-Encoding : chunked"),
        ),
        (
            "a space before the line",
            request(" Transfer-Encoding: chunked"),
        ),
        (
            "identity in a second line",
            request("Transfer-Encoding: chunked\r\nTransfer-Encoding: identity"),
        ),
        ("a no-break space", non_ascii),
        ("a vertical tab", request("Transfer-Encoding:\x0bchunked")),
        ("chunked first", request("Transfer-Encoding: chunked, gzip")),
        ("quoted", request("Transfer-Encoding: \"chunked\"")),
        ("empty", request("Transfer-Encoding: ")),
        (
            "with a length",
            request("Transfer-Encoding: xchunked\r\nContent-Length: 5"),
        ),
    ];
    let cases: Vec<(&str, &[u8])> = cases
        .iter()
        .map(|(name, bytes)| (*name, bytes.as_slice()))
        .collect();
    assert_all_rejected(&cases, &[400]);
}

#[test]
fn extra_codings_before_chunked_are_rejected() {
    let request = |headers: &str| {
        format!("POST / HTTP/1.1\r\nHost: api.test\r\n{headers}\r\n\r\n0\r\n\r\n").into_bytes()
    };
    let cases = [
        ("gzip before", request("Transfer-Encoding: gzip, chunked")),
        (
            "chunked twice",
            request("Transfer-Encoding: chunked, chunked"),
        ),
        (
            "in two lines",
            request("Transfer-Encoding: gzip\r\nTransfer-Encoding: chunked"),
        ),
        (
            "twice in two lines",
            request("Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked"),
        ),
    ];

    let cases: Vec<(&str, &[u8])> = cases
        .iter()
        .map(|(name, bytes)| (*name, bytes.as_slice()))
        .collect();
    assert_all_rejected(&cases, &[501, 400]);
}

#[test]
fn invalid_content_length_is_rejected_and_equal_duplicates_merge() {
    let request = |value: &str| {
        format!("POST / HTTP/1.1\r\nHost: api.test\r\nContent-Length: {value}\r\n\r\n1234567")
            .into_bytes()
    };
    let values = [
        "+7",
        "7, 7",
        "7 7",
        "",
        "0x7",
        "-1",
        "7\r\nContent-Length: 6",
        "999999999999999999999999999999",
        "7;x",
        "7,8",
    ];
    let cases: Vec<(&str, Vec<u8>)> = values
        .iter()
        .map(|value| (*value, request(value)))
        .collect();
    let cases: Vec<(&str, &[u8])> = cases
        .iter()
        .map(|(name, bytes)| (*name, bytes.as_slice()))
        .collect();
    assert_all_rejected(&cases, &[400]);

    let (upstream, proxy) = start();
    let mut client = proxy.send_raw(request("7\r\nContent-Length: 7"));
    assert_eq!(client.response().status, 200);
    assert_eq!(upstream.last_request().headers("content-length"), ["7"]);
    assert_eq!(upstream.last_request().body.bytes, b"1234567");
}

#[test]
fn malformed_headers_are_rejected() {
    let request =
        |line: &[u8]| [b"GET / HTTP/1.1\r\nHost: api.test\r\n", line, b"\r\n\r\n"].concat();
    let cases = [
        ("a NUL in a value", request(b"X: a\0b")),
        ("a bare CR", request(b"X: a\rb")),
        ("a folded line", request(b"X: a\r\n b")),
        ("a folded line by tab", request(b"X: a\r\n\tb")),
        ("no name", request(b": x")),
        ("no colon", request(b"hello")),
        ("a space in the name", request(b"X Y: 1")),
        ("a space before the colon", request(b"X : 1")),
        ("a non-ASCII byte in the name", request(b"X\xff: 1")),
        ("a parenthesis in the name", request(b"X(: 1")),
        ("a NUL in the name", request(b"X\0: 1")),
        (
            "a folded first line",
            b"GET / HTTP/1.1\r\n Host: api.test\r\n\r\n".to_vec(),
        ),
    ];

    let cases: Vec<(&str, &[u8])> = cases
        .iter()
        .map(|(name, bytes)| (*name, bytes.as_slice()))
        .collect();
    assert_all_rejected(&cases, &[400]);
}

#[test]
fn missing_duplicate_or_invalid_host_is_rejected() {
    let request = |headers: &str| format!("GET / HTTP/1.1\r\n{headers}\r\n").into_bytes();
    let cases = [
        ("missing", request("")),
        ("two lines", request("Host: api.test\r\nHost: api.test\r\n")),
        (
            "two different lines",
            request("Host: api.test\r\nHost: evil.test\r\n"),
        ),
        ("a list", request("Host: a,b\r\n")),
        ("user information", request("Host: user@api.test\r\n")),
        ("a space", request("Host: a b\r\n")),
        ("a path", request("Host: api.test/x\r\n")),
        ("a non-numeric port", request("Host: api.test:8x\r\n")),
        ("a large port", request("Host: api.test:99999\r\n")),
        ("a question mark", request("Host: api.test?x\r\n")),
        ("a scheme", request("Host: http://api.test\r\n")),
        ("an open bracket", request("Host: [::1\r\n")),
        ("no address in brackets", request("Host: [a,b]\r\n")),
        ("nothing in brackets", request("Host: []\r\n")),
    ];
    let (upstream, proxy) = start();

    for (name, bytes) in &cases {
        let mut client = proxy.send_raw(bytes);
        assert_eq!(client.response().status, 400, "{name}");
    }
    assert_eq!(upstream.requests().len(), 0);

    for host in [
        "api.test",
        "api.test:8080",
        "127.0.0.1:1",
        "[::1]:8080",
        "[::1]",
        "API.Test",
        "a_b.test",
    ] {
        let response = proxy.send(&Req::get("/").host(host));
        assert_eq!(response.status, 200, "{host}");
        assert_eq!(upstream.last_request().headers("host"), [host]);
    }
}

#[test]
fn http_1_0_needs_no_host_and_its_connection_closes() {
    let (upstream, proxy) = start();

    let mut client = proxy.send_raw("GET /old HTTP/1.0\r\n\r\n");
    let response = client.response();
    assert_eq!((response.status, response.text().as_str()), (200, "ok"));
    client.expect_closed();

    let request = upstream.last_request();
    assert!(
        request.head.start_line.ends_with(" HTTP/1.1"),
        "the upstream request should use HTTP/1.1: {}",
        request.head.start_line
    );
    assert_eq!(request.headers("host").len(), 1);

    // HTTP/1.0 does not allow `Transfer-Encoding`.
    let mut client = proxy.send_raw(
        "POST / HTTP/1.0\r\nHost: api.test\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
    );
    assert_eq!(client.response().status, 400);
    client.expect_closed();
    assert_eq!(upstream.requests().len(), 1);
}

#[test]
fn request_target_forms() {
    let (upstream, proxy) = start();
    let line = |line: &str| {
        let mut client = proxy.send_raw(format!("{line} HTTP/1.1\r\nHost: api.test\r\n\r\n"));
        client.response()
    };

    // An absolute-form target overrides `Host`.
    assert_eq!(line("GET http://other.test/p?q").status, 200);

    let request = upstream.last_request();
    assert_eq!(
        (request.target.as_str(), request.headers("host")),
        ("/p?q", vec!["other.test"])
    );

    assert_eq!(line("GET http://other.test:8080").status, 200);
    let request = upstream.last_request();
    assert_eq!(
        (request.target.as_str(), request.headers("host")),
        ("/", vec!["other.test:8080"])
    );

    assert_eq!(line("GET https://other.test/s").status, 200);
    assert_eq!(upstream.last_request().target, "/s");

    // Asterisk-form is only valid for OPTIONS.
    assert_eq!(line("OPTIONS *").status, 200);
    assert_eq!(upstream.last_request().target, "*");

    let before = upstream.requests().len();
    for rejected in [
        "GET ftp://x/",
        "GET api.test:80",
        "GET *",
        "POST *",
        "GET http://user@other.test/",
        "GET http:///p",
        "GET p",
        "GET ",
    ] {
        assert_eq!(line(rejected).status, 400, "{rejected}");
    }
    assert_eq!(upstream.requests().len(), before);
}

#[test]
fn target_is_forwarded_unchanged() {
    let (upstream, proxy) = start();

    for target in [
        "//evil.test/x",
        "/a//b",
        "/a/../b",
        "/%2f%2F",
        "/a?",
        "/?",
        "/%zz",
        "/a;b=c",
        "/~%7E",
        "/a?x=/../y",
        "/\\",
    ] {
        let mut client = proxy.send_raw(format!("GET {target} HTTP/1.1\r\nHost: api.test\r\n\r\n"));
        assert_eq!(client.response().status, 200, "{target}");
        assert_eq!(upstream.last_request().target, target);
    }
}

#[test]
fn connect_is_rejected_and_closes_connection() {
    let (upstream, proxy) = start();

    let mut client = proxy.send_raw(
        "CONNECT internal:22 HTTP/1.1\r\nHost: internal:22\r\n\r\nGET /x HTTP/1.1\r\n\
             Host: api.test\r\n\r\n",
    );
    let response = client.response();
    assert_eq!(
        (response.status, response.problem_type().as_str()),
        (405, "method-not-allowed")
    );
    assert!(response.has_header("allow"));
    assert_eq!(response.header("connection"), Some("close"));
    client.expect_closed();
    assert_eq!(upstream.requests().len(), 0);
}

#[test]
fn trace_is_rejected() {
    let (upstream, proxy) = start();
    let mut client = proxy.connect();
    let response = client.expect_usable(&Req::new("TRACE", "/").auth("canary"));
    assert_eq!(
        (response.status, response.problem_type().as_str()),
        (405, "method-not-allowed")
    );
    assert!(response.has_header("allow"));
    assert!(!response.text().contains("canary"));
    assert_eq!(upstream.requests().len(), 0);
}

#[test]
fn max_forwards_counts_down_on_options() {
    let (upstream, proxy) = start();
    let options = |value: &str| Req::new("OPTIONS", "/p").header("Max-Forwards", value);

    let response = proxy.send(&options("0"));
    assert!(
        (200..300).contains(&response.status),
        "the proxy should respond directly: {response:?}"
    );
    assert_eq!(response.idempotency_status(), "");
    assert_eq!(upstream.requests().len(), 0);

    proxy.send(&options("5"));
    assert_eq!(upstream.last_request().headers("max-forwards"), ["4"]);

    // The header is ignored for other methods.
    proxy.send(&Req::get("/p").header("Max-Forwards", "0"));
    assert_eq!(upstream.last_request().headers("max-forwards"), ["0"]);
}

#[test]
fn loop_is_detected_from_cdn_loop_header() {
    let (upstream, proxy) = start();
    let through = |hops: &str| Req::get("/").header("CDN-Loop", hops);

    proxy.send(&Req::get("/"));
    let name = upstream.last_request().headers("cdn-loop").join(", ");
    assert!(name.starts_with("oncegate-"), "{name}");
    assert_eq!(upstream.last_request().header("via"), None);

    let hops = format!("other, {name}");
    proxy.send(&through("other"));
    assert_eq!(upstream.last_request().headers("cdn-loop"), [&hops]);

    let looped = proxy.send(&through(&hops));
    assert_eq!(
        (looped.status, looped.problem_type().as_str()),
        (508, "loop-detected")
    );
    assert_eq!(upstream.requests().len(), 2);

    // The name is random per process, so chained instances are not a loop.
    let other = Proxy::builder(&upstream).start();
    assert_eq!(other.send(&through(&name)).status, 200);
    assert!(!name.contains(&proxy.port().to_string()));
}

#[test]
fn body_is_forwarded_for_any_method() {
    let (upstream, proxy) = start();

    let mut client = proxy.connect();
    client.expect_usable(&Req::get("/").body("hello").chunked());
    assert_eq!(upstream.last_request().body.bytes, b"hello");
    client.expect_usable(&Req::new("HEAD", "/").body("hello").chunked());
    assert_eq!(upstream.last_request().body.bytes, b"hello");
    client.expect_usable(&Req::new("DELETE", "/").body("hello"));
    assert_eq!(upstream.last_request().body.bytes, b"hello");
    client.expect_usable(&Req::new("POST", "/").body(""));
    assert_eq!(upstream.last_request().body.bytes, b"");
    client.expect_usable(&Req::new("QUERY", "/").body("select"));
    assert_eq!(upstream.last_request().body.bytes, b"select");
}

#[test]
fn continue_is_sent_only_when_the_body_is_needed() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    let request = Req::pay("k1").header("Expect", "100-continue");
    let mut client = proxy.send_raw(request.head_bytes());
    let head = client.next_head().unwrap();
    assert_eq!(head.start_line, "HTTP/1.1 100 Continue");
    assert_eq!(
        upstream.connections(),
        0,
        "the proxy should send 100 without contacting the upstream"
    );
    client.send(br#"{"amount":1}"#);
    client.response().assert_executed(201);
    assert!(upstream.last_request().headers("expect").is_empty());

    // Requests rejected on their headers get no 100.
    let rejected = [
        Req::pay(BAD_KEY).header("Expect", "100-continue"),
        Req::pay("k2")
            .header("Expect", "100-continue")
            .header("Content-Length", "10737418240"),
        Req::post("/pay").key("k1").header("Expect", "100-continue"),
    ];
    for request in rejected {
        let mut client = proxy.send_raw(request.head_bytes());
        let response = client.response();
        assert!([400, 413].contains(&response.status), "{response:?}");
        assert!(
            response.interim.is_empty(),
            "unexpected 100 before a rejection"
        );
    }
    // A retry must still send its body, which is part of the fingerprint.
    let mut client = proxy.send_raw(Req::pay("k1").header("Expect", "100-continue").bytes());
    client.response().assert_replayed(201);
    let received: Vec<_> = upstream
        .requests()
        .into_iter()
        .map(|sent| sent.target)
        .collect();
    assert_eq!(received, ["/pay"]);

    // HTTP/1.0 clients get no 100.
    let mut client = proxy.send_raw(
        "POST /pay HTTP/1.0\r\nHost: api.test\r\nAuthorization: Bearer a\r\nIdempotency-Key: k3\r\n\
         Expect: 100-continue\r\nContent-Length: 2\r\n\r\n{}",
    );
    let response = client.response();
    response.assert_executed(201);
    assert!(response.interim.is_empty());
}

#[test]
fn continue_is_sent_for_unprotected_upload() {
    let (upstream, proxy) = start();

    let mut client = proxy.send_raw(
        Req::new("PUT", "/up")
            .header("Expect", "100-continue")
            .header("Content-Length", "2")
            .head_bytes(),
    );
    assert_eq!(
        client.next_head().unwrap().start_line,
        "HTTP/1.1 100 Continue"
    );

    client.send(b"{}");
    assert_eq!(client.response().status, 200);
    assert_eq!(upstream.last_request().body.bytes, b"{}");
}

#[test]
fn malformed_chunks_never_execute() {
    let bad_chunks: &[(&str, &[u8])] = &[
        ("a sign", b"+5\r\nhello\r\n0\r\n\r\n"),
        ("a prefix", b"0x5\r\nhello\r\n0\r\n\r\n"),
        ("no size", b"\r\nhello\r\n0\r\n\r\n"),
        ("a huge size", b"fffffffffffffffff\r\nhello\r\n0\r\n\r\n"),
        ("no hex", b"zz\r\nhello\r\n0\r\n\r\n"),
        ("too long", b"5\r\nhello!\r\n0\r\n\r\n"),
        ("an underscore", b"5_\r\nhello\r\n0\r\n\r\n"),
        ("a bare LF", b"5\nhello\n0\n\n"),
    ];
    let upstream = Upstream::start(Script::on_head(|exchange| {
        exchange.read_body();
        if exchange.request.body.complete {
            exchange.execute();
        }
        exchange.respond(200, &[], b"");
    }));
    let proxy = Proxy::builder(&upstream).start();

    for (name, body) in bad_chunks {
        let head = Req::new("POST", "/pay")
            .auth("a")
            .key("k1")
            .header("Transfer-Encoding", "chunked")
            .head_bytes();
        let mut client = proxy.send_raw([head.as_slice(), body].concat());
        let response = client.response();
        assert_eq!(response.status, 400, "{name}");
        client.expect_closed();
        assert!(
            upstream
                .requests()
                .iter()
                .all(|request| request.method != "POST"),
            "{name}"
        );

        // Unprotected bodies are streamed, so the upstream may receive a prefix but never a
        // complete body.
        let head = Req::new("PUT", "/up")
            .header("Transfer-Encoding", "chunked")
            .head_bytes();
        let mut client = proxy.send_raw([head.as_slice(), body].concat());
        let _ = client.try_response_to("PUT");
    }
    assert_eq!(upstream.executions_total(), 0);

    let upstream_after = Upstream::payments();
    let proxy = Proxy::builder(&upstream_after).start();
    proxy.send(&Req::pay("k1")).assert_executed(201);
}

#[test]
fn malformed_streamed_upload_is_400() {
    let upstream = Upstream::start(Script::on_head(|exchange| {
        exchange.read_body();
        if exchange.request.body.complete {
            exchange.respond(200, &[], b"");
        } else {
            exchange.close();
        }
    }));
    let proxy = Proxy::builder(&upstream).start();

    let head = Req::new("PUT", "/up")
        .header("Transfer-Encoding", "chunked")
        .head_bytes();
    let mut client = proxy.send_raw([head.as_slice(), b"5\r\nhello\r\nzz\r\n"].concat());
    let response = client.response_to("PUT");
    response.assert_unmarked_problem(400, "request-invalid");
    client.expect_closed();
}

#[test]
fn unknown_length_response_to_http_1_0_has_connection_close() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.chunked(200, &[]);
        exchange.chunk(b"hello");
        exchange.last_chunk(&[]);
    }));
    let proxy = Proxy::builder(&upstream).start();

    let mut client = proxy.send_raw(b"GET /x HTTP/1.0\r\nConnection: keep-alive\r\n\r\n");
    let response = client.response_to("GET");
    assert_eq!((response.status, response.text().as_str()), (200, "hello"));
    // hyper appends the `keep-alive` that the client requested, but `close` takes precedence
    // (RFC 9112 §9.3).
    assert_eq!(response.header("connection"), Some("close, keep-alive"));
    client.expect_closed();
}

#[test]
fn pipelined_responses_are_in_order() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        let target = exchange.request.target.clone();
        exchange.respond(200, &[], target.as_bytes());
    }));
    let proxy = Proxy::builder(&upstream).start();

    let mut bytes = Vec::new();
    for index in 0..10 {
        bytes.extend(Req::get(&format!("/{index}")).bytes());
    }
    bytes.extend(Req::pay("k1").bytes());
    bytes.extend(Req::pay("k1").bytes());
    let mut client = proxy.send_raw(bytes);
    for index in 0..10 {
        assert_eq!(client.response().text(), format!("/{index}"));
    }
    client.response().assert_executed(200);
    client.response().assert_replayed(200);
}

#[test]
fn bare_line_feeds_and_leading_empty_lines_are_tolerated() {
    let (upstream, proxy) = start();

    let mut client = proxy.send_raw("\r\nGET /a HTTP/1.1\r\nHost: api.test\r\n\r\n");
    assert_eq!(client.response().status, 200);

    let mut client = proxy.send_raw("GET /b HTTP/1.1\nHost: api.test\n\n");
    let response = client.response();
    assert!([200, 400].contains(&response.status));
    if response.status == 200 {
        assert!(
            find(&upstream.bytes(), b"\n\n").is_none(),
            "forwarded requests must use CRLF"
        );
    }
}

#[test]
fn connection_closes_after_request_with_trailers() {
    // Parsers disagree on whether a bare LF ends the trailers, and so on where the next request
    // starts.
    let hidden = "POST /public HTTP/1.1\r\nHost: a\r\nContent-Length: 37\r\n\r\n\
         GET /admin HTTP/1.1\r\nHost: api.test\r\n\r\n";

    for (key, end, is_valid) in [
        ("", "\n", false),
        ("", "X: 1\n\n", false),
        ("", "X: 1\r\n\r\n", true),
        ("Idempotency-Key: k1\r\n", "\n", false),
        ("Idempotency-Key: k1\r\n", "X: 1\r\n\r\n", true),
    ] {
        let (upstream, proxy) = start();

        let head = format!(
            "POST /x HTTP/1.1\r\nHost: a\r\nAuthorization: a\r\n\
             {key}Transfer-Encoding: chunked\r\n\r\n"
        );
        let mut client = proxy.send_raw(format!("{head}0\r\n{end}{hidden}"));
        assert_eq!(client.response().status == 400, !is_valid, "{key}{end:?}");
        let (rest, closed) = client.read_to_end();
        assert!(
            rest.is_empty() && closed,
            "{key}{end:?}: {:?}",
            String::from_utf8_lossy(&rest)
        );
        assert_eq!(
            upstream.requests().len(),
            usize::from(is_valid),
            "{key}{end:?}"
        );
    }

    // A chunked request without trailers is unambiguous, so the connection stays open.
    let (_upstream, proxy) = start();
    let mut client = proxy.connect();
    client.expect_usable(&Req::post("/x").chunked().body("abc"));
    client.expect_usable(&Req::pay("k1").chunked());
}

#[test]
fn unsupported_http_versions_are_rejected() {
    let (upstream, proxy) = start();
    for version in ["HTTP/1.2", "HTTP/2.0", "HTTP/0.9", "HTTPS/1.1", "http/1.1"] {
        let mut client = proxy.send_raw(format!("GET / {version}\r\nHost: api.test\r\n\r\n"));
        let response = client.try_response_to("GET");
        assert!(
            response.is_none_or(|response| [400, 505].contains(&response.status)),
            "{version}"
        );
    }
    assert_eq!(upstream.requests().len(), 0);
}

#[test]
fn rejections_and_replays_consume_the_body_or_close() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    proxy
        .send(&Req::pay("k1").body(vec![b'x'; 200_000]))
        .assert_executed(201);

    let smuggled = b"GET /smug HTTP/1.1\r\nHost: api.test\r\n\r\n";
    let body: Vec<u8> = smuggled.iter().copied().cycle().take(200_000).collect();
    let requests = [
        Req::pay("k1").body(vec![b'x'; 200_000]),
        Req::pay("k1").body(body.clone()),
        Req::pay(BAD_KEY).body(body.clone()),
        Req::post("/pay").key("k1").body(body.clone()),
        Req::pay("k2")
            .header("Connection", "Idempotency-Key")
            .body(body),
    ];
    for request in requests {
        let mut client = proxy.send_raw(request.bytes());
        let response = client.response();
        assert_ne!(response.status, 200);

        client.send(&Req::get("/next").bytes());
        if let Some(next) = client.try_response_to("GET") {
            assert_eq!(
                next.text(),
                "{\"paid\":1}".replace('1', &upstream.executions("/next").to_string())
            );
        }
    }
    assert!(find(&upstream.bytes(), b"GET /smug").is_none());
}

#[test]
fn h2_host_differing_from_authority_is_rejected() {
    let (upstream, proxy) = start();

    let mut h2 = H2Client::connect(proxy.address());
    let response = h2.send(
        H2Client::request("GET", "/").header("host", "evil.test"),
        b"",
    );
    assert_eq!(
        (response.status.as_u16(), response.problem_type().as_str()),
        (400, "request-invalid")
    );
    assert_eq!(upstream.requests().len(), 0);

    let response = h2.send(
        H2Client::request("GET", "/p?q").header("host", "api.test"),
        b"",
    );
    assert_eq!(response.status, 200);

    let request = upstream.last_request();
    assert_eq!(
        (request.target.as_str(), request.headers("host")),
        ("/p?q", vec!["api.test"])
    );
}

#[test]
fn h2_cookies_and_bodies_are_translated_to_http_1() {
    let (upstream, proxy) = start();

    let mut h2 = H2Client::connect(proxy.address());
    h2.send(
        H2Client::request("GET", "/")
            .header("cookie", "a=1")
            .header("cookie", "b=2"),
        b"",
    );
    assert_eq!(upstream.last_request().headers("cookie"), ["a=1; b=2"]);

    h2.send(
        H2Client::request("PUT", "/").header("content-length", "5"),
        b"hello",
    );
    assert_eq!(upstream.last_request().body.bytes, b"hello");

    h2.send(H2Client::request("PUT", "/"), b"hello");
    assert_eq!(upstream.last_request().body.bytes, b"hello");

    h2.send(H2Client::pay("k1"), b"{}");
    let request = upstream.last_request();
    assert_eq!(
        (
            request.headers("content-length"),
            request.headers("transfer-encoding")
        ),
        (vec!["2"], vec![])
    );
}

#[test]
fn h2_and_http_1_share_keys() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    let mut h2 = H2Client::connect(proxy.address());
    let first = h2.send(H2Client::pay("k1"), br#"{"amount":1}"#);
    assert_eq!(first.header("idempotency-status"), Some("executed"));
    proxy.send(&Req::pay("k1")).assert_replayed(201);

    let mismatch = h2.send(H2Client::pay("k1"), b"{}");
    assert_eq!(
        (mismatch.status.as_u16(), mismatch.problem_type().as_str()),
        (422, "key-reused")
    );

    let streams: Vec<_> = (0..20)
        .map(|index| h2.start(H2Client::request("GET", &format!("/{index}")), true))
        .collect();
    for stream in streams {
        assert_eq!(h2.finish(stream).unwrap().status, 201);
    }
}

#[test]
fn proxy_survives_h2_rapid_reset() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    for _ in 0..4 {
        let mut h2 = H2Client::connect(proxy.address());
        for index in 0..250 {
            // The proxy is allowed to close the connection.
            if h2
                .rapid_reset(H2Client::pay(&format!("k{index}")), b"{}")
                .is_err()
            {
                break;
            }
        }
    }

    proxy.send(&Req::pay("after")).assert_executed(201);
    for index in 0..250 {
        assert!(upstream.executions(&format!("k{index}")) <= 1);
    }
}

#[test]
fn connection_is_reusable_after_error_response() {
    let (_upstream, proxy) = start();

    let mut client: Client = proxy.connect();
    for request in [
        Req::new("TRACE", "/"),
        Req::pay(BAD_KEY),
        Req::get("/"),
        Req::post("/").key("anonymous"),
    ] {
        client.expect_usable(&request);
    }
    assert_eq!(client.expect_usable(&Req::get("/last")).status, 200);
    assert!(client.is_silent_for(Duration::from_millis(10)));
}

#[test]
fn h2_connect_and_duplicate_key_headers_are_rejected() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    let mut h2 = H2Client::connect(proxy.address());
    let twice = h2.send(
        H2Client::pay("k1").header("idempotency-key", "\"k2\""),
        b"{}",
    );
    assert_eq!(
        (twice.status.as_u16(), twice.problem_type().as_str()),
        (400, "key-invalid")
    );
    assert_eq!(twice.header("idempotency-status"), Some("not-executed"));

    let mut other = H2Client::connect(proxy.address());
    let connect = http::Request::builder()
        .method("CONNECT")
        .uri("internal:22");
    assert!(
        other
            .try_send(connect, b"")
            .is_ok_and(|response| response.status == 405)
    );
    assert_eq!(upstream.requests().len(), 0);

    h2.send(H2Client::pay("k3"), b"{}");
    assert_eq!(upstream.executions("k3"), 1);
}

#[test]
fn http_1_0_clients_are_protected_and_their_connection_closes() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.chunked(201, &[]);
        exchange.chunk(b"paid");
        exchange.last_chunk(&[]);
    }));
    let proxy = Proxy::builder(&upstream).start();

    let request = "POST /pay HTTP/1.0\r\nHost: api.test\r\nAuthorization: Bearer a\r\n\
         Idempotency-Key: k1\r\nTE: trailers\r\nContent-Length: 2\r\n\r\n{}";
    for status in ["executed", "replayed"] {
        let mut client = proxy.send_raw(request);
        let response = client.response();
        response.assert_marked(201, status);
        assert_eq!(response.text(), "paid");
        assert!(
            !response.has_header("transfer-encoding"),
            "HTTP/1.0 responses must not be chunked"
        );
        client.expect_closed();
    }

    // Retry over HTTP/1.1, then send an unprotected HTTP/1.0 request.
    proxy
        .send(&Req::new("POST", "/pay").auth("a").key("k1").body("{}"))
        .assert_replayed(201);

    let mut client = proxy.send_raw("GET / HTTP/1.0\r\n\r\n");
    let response = client.response();
    assert_eq!(
        (
            response.text().as_str(),
            response.has_header("transfer-encoding")
        ),
        ("paid", false)
    );
    assert_eq!(upstream.executions("k1"), 1);
}

/// Sends deterministically mutated requests. The proxy must keep running and forward only valid
/// requests.
#[test]
fn proxy_survives_mutated_requests() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    let seeds = [
        Req::pay("k1").header("Connection", "keep-alive").bytes(),
        Req::pay("k2").chunked().bytes(),
        Req::get("/x?y").header("TE", "trailers").bytes(),
        Req::post("http://api.test/pay")
            .auth("a")
            .key("k3")
            .header("Expect", "100-continue")
            .bytes(),
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec(),
    ];
    let responses = crate::support::client::parallel(8, |worker| {
        let mut random = 0x9e37_79b9_7f4a_7c15_u64 ^ (worker as u64 + 1);
        let mut random_below = |below: usize| {
            // xorshift64.
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            usize::try_from(random % below as u64).unwrap()
        };
        let interesting = b"\0\r\n :;,\"\\\xff\x7f09az/?#%{";
        let mut response_count = 0;
        for round in 0..60 {
            let mut bytes = seeds[round % seeds.len()].clone();
            for _ in 0..=random_below(3) {
                let at = random_below(bytes.len());
                match random_below(4) {
                    0 => bytes[at] = interesting[random_below(interesting.len())],
                    1 => bytes.truncate(at + 1),
                    2 => bytes.insert(at, interesting[random_below(interesting.len())]),
                    _ => {
                        let chunk = bytes[at..].to_vec();
                        bytes.extend(chunk);
                    }
                }
            }
            let mut client = proxy.send_raw(&bytes);
            client.half_close();
            response_count += usize::from(!client.read_to_end().0.is_empty());
        }
        response_count
    });
    assert!(responses.iter().sum::<usize>() > 100, "{responses:?}");

    proxy.send(&Req::pay("after")).assert_executed(201);
    for request in upstream.requests() {
        assert_eq!(request.headers("host").len(), 1, "{request:?}");
        assert!(
            request.headers("content-length").len() + request.headers("transfer-encoding").len()
                <= 1,
            "{request:?}"
        );
    }
}
