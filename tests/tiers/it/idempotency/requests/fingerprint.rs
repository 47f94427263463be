//! The `fingerprint` setting, which determines whether a retry matches the original request.

use crate::support::{
    client::Req,
    proxy::Proxy,
    upstream::{Script, Upstream},
};

fn start_proxy(upstream: &Upstream, fingerprint: &str) -> Proxy {
    Proxy::builder(upstream)
        .defaults(&format!("fingerprint = {fingerprint}"))
        .start()
}

fn post_body(content_type: &str, key: &str, body: &str) -> Req {
    Req::new("POST", "/pay")
        .auth("a")
        .key(key)
        .header("Content-Type", content_type)
        .body(body)
}

/// Sends `first`, then reuses its key. Bodies in `same` must be replayed, and those in `different`
/// must get 422.
#[track_caller]
fn assert_fingerprints(
    fingerprint: &str,
    content_type: &str,
    first: &str,
    same: &[&str],
    different: &[&str],
) {
    let upstream = Upstream::payments();
    let proxy = start_proxy(&upstream, fingerprint);
    proxy
        .send(&post_body(content_type, "k", first))
        .assert_executed(201);
    for body in same {
        let response = proxy.send(&post_body(content_type, "k", body));
        assert_eq!(
            response.idempotency_status(),
            "replayed",
            "{body:?} should match {first:?}"
        );
    }
    for body in different {
        let response = proxy.send(&post_body(content_type, "k", body));
        assert_eq!(
            (response.status, response.idempotency_status()),
            (422, "mismatch"),
            "{body:?} should not match {first:?}"
        );
    }
    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn json_ignores_only_member_order_and_whitespace() {
    assert_fingerprints(
        r#"{ body = "json" }"#,
        "application/json",
        r#"{"amount":10.0,"to":{"iban":"DE1","name":"A"},"tags":["a","b"]}"#,
        &[
            r#"{ "to" : {"name":"A","iban":"DE1"}, "tags": [ "a", "b" ], "amount" : 10.0 }"#,
            "{\"tags\":[\"a\",\"b\"],\r\n\
             \t\"amount\":10.0,\"to\":{\"iban\":\"DE1\",\"name\":\"A\"}}\n",
        ],
        &[
            r#"{"amount":10.00,"to":{"iban":"DE1","name":"A"},"tags":["a","b"]}"#,
            r#"{"amount":10,"to":{"iban":"DE1","name":"A"},"tags":["a","b"]}"#,
            r#"{"amount":1e1,"to":{"iban":"DE1","name":"A"},"tags":["a","b"]}"#,
            r#"{"amount":"10.0","to":{"iban":"DE1","name":"A"},"tags":["a","b"]}"#,
            r#"{"amount":10.0,"to":{"iban":"DE1","name":"A"},"tags":["b","a"]}"#,
            r#"{"amount":10.0,"to":{"iban":"DE1","name":"A"}}"#,
            r#"{"amount":10.0,"to":{"iban":"DE1","name":"A"},"tags":["a","b"],"x":null}"#,
        ],
    );
}

#[test]
fn json_compares_large_numbers_byte_for_byte() {
    assert_fingerprints(
        r#"{ body = "json" }"#,
        "application/json",
        r#"{"id":12345678901234567890123}"#,
        &[r#"{ "id": 12345678901234567890123 }"#],
        &[
            r#"{"id":12345678901234567890124}"#,
            r#"{"id":1.2345678901234567890123e22}"#,
        ],
    );
}

#[test]
fn json_skips_ignored_pointers() {
    assert_fingerprints(
        r#"{ body = "json", ignore = ["/sent_at", "/meta/trace", "/items/0/nonce"] }"#,
        "application/json",
        r#"{"amount":1,"sent_at":"1","meta":{"trace":"a","k":1},"items":[{"nonce":1,"n":1}]}"#,
        &[
            r#"{"amount":1,"sent_at":"2","meta":{"trace":"b","k":1},"items":[{"nonce":2,"n":1}]}"#,
            r#"{"amount":1,"meta":{"k":1},"items":[{"n":1}]}"#,
        ],
        &[
            r#"{"amount":2,"sent_at":"1","meta":{"trace":"a","k":1},"items":[{"nonce":1,"n":1}]}"#,
            r#"{"amount":1,"sent_at":"1","meta":{"trace":"a","k":2},"items":[{"nonce":1,"n":1}]}"#,
        ],
    );
}

#[test]
fn json_skips_a_member_of_each_element() {
    assert_fingerprints(
        r#"{ body = "json", ignore = ["/*/items/*/nonce"] }"#,
        "application/json",
        r#"[{"items":[{"nonce":1,"n":1},{"nonce":1}]}]"#,
        &[r#"[{"items":[{"n":1},{"nonce":2}]}]"#],
        &[
            r#"[{"items":[{"nonce":1,"n":2},{"nonce":1}]}]"#,
            r#"[{"items":[{"nonce":1},{"nonce":1,"n":1}]}]"#,
            r#"[{"items":[{"nonce":1,"n":1}]}]"#,
        ],
    );
}

#[test]
fn invalid_json_or_duplicate_members_are_compared_raw() {
    assert_fingerprints(
        r#"{ body = "json" }"#,
        "application/json",
        "{not json",
        &[],
        &["{not  json", "{}"],
    );
    assert_fingerprints(
        r#"{ body = "json" }"#,
        "application/json",
        r#"{"a":1,"a":2}"#,
        &[],
        &[r#"{"a":2,"a":1}"#, r#"{"a":2}"#],
    );
    assert_fingerprints(
        r#"{ body = "json" }"#,
        "application/json",
        "",
        &[],
        &["{}", "null"],
    );
}

#[test]
fn form_ignores_name_order_and_encoding() {
    assert_fingerprints(
        r#"{ body = "form", ignore = ["ts"] }"#,
        "application/x-www-form-urlencoded",
        "to=a+b&amount=1&tag=x&tag=y&ts=1",
        &[
            "amount=1&to=a%20b&tag=x&tag=y&ts=2",
            "tag=x&tag=y&%74o=a+b&amount=1",
        ],
        &[
            "amount=1&to=a+b&tag=y&tag=x",
            "amount=2&to=a+b&tag=x&tag=y",
            "amount=1&to=a+b&tag=x",
        ],
    );
}

const PAYMENT: &str = r#"{"amount":5,"to":"a"}"#;
const REORDERED: &str = r#"{"to":"a","amount":5}"#;

#[test]
fn default_ignores_the_member_order_of_json() {
    let different = [r#"{"to":"a","amount":5.0}"#, r#"{"to":"b","amount":5}"#];

    assert_fingerprints("{}", "application/json", PAYMENT, &[REORDERED], &different);
}

#[test]
fn default_compares_other_bodies_raw() {
    let form = "application/x-www-form-urlencoded";

    assert_fingerprints("{}", "text/plain", PAYMENT, &[PAYMENT], &[REORDERED]);
    assert_fingerprints("{}", form, "a=1&b=2", &["a=1&b=2"], &["b=2&a=1"]);
}

#[test]
fn default_refuses_a_retry_that_crosses_the_size_limit_of_json() {
    let padded = |body: &str, length: usize| body.to_owned() + &" ".repeat(length - body.len());
    let at_limit = padded(REORDERED, 64 << 10);
    let over_limit = padded(PAYMENT, (64 << 10) + 1);
    let reordered_over_limit = padded(REORDERED, (64 << 10) + 1);

    let json = "application/json";
    assert_fingerprints("{}", json, PAYMENT, &[&at_limit], &[&over_limit]);

    let different = [PAYMENT, &reordered_over_limit];
    assert_fingerprints("{}", json, &over_limit, &[&over_limit], &different);
}

#[test]
fn default_compares_json_raw_on_a_route_with_request_hash() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).route(REQUEST_HASH_ROUTE).start();
    let call = |body: &str| Req::post("/pay").auth("a").body(body);

    proxy.send(&call(PAYMENT)).assert_executed(201);
    proxy.send(&call(REORDERED)).assert_executed(201);

    let keyed = |body| call(body).key("k");
    proxy.send(&keyed(PAYMENT)).assert_executed(201);
    proxy
        .send(&keyed(REORDERED))
        .assert_problem(422, "key-reused", "mismatch");

    assert_eq!(upstream.executions_total(), 3);
}

#[test]
fn multipart_boundary_is_ignored_except_in_raw_mode() {
    let body = |boundary: &str, value: &str| {
        format!(
            "--{boundary}\r\nContent-Disposition: form-data; name=\"a\"\r\n\r\n{value}\r\n\
             --{boundary}\r\nContent-Disposition: form-data; name=\"f\"; filename=\"x\"\r\n\
             Content-Type: text/plain\r\n\r\nfile\r\n--{boundary}--\r\n"
        )
    };

    let request = |boundary: &str, value: &str| {
        post_body(
            &format!("multipart/form-data; boundary={boundary}"),
            "k",
            &body(boundary, value),
        )
    };
    let (replay, mismatch) = ((201, "", "replayed"), (422, "key-reused", "mismatch"));

    for (fingerprint, (status, problem, label)) in [
        ("{}", replay),
        (r#"{ body = "multipart" }"#, replay),
        (r#"{ body = "raw" }"#, mismatch),
    ] {
        let upstream = Upstream::payments();
        let proxy = start_proxy(&upstream, fingerprint);

        proxy.send(&request("one", "1")).assert_executed(201);
        proxy
            .send(&request("another-boundary", "1"))
            .assert_summary(status, problem, label);
        proxy
            .send(&request("one", "2"))
            .assert_problem(422, "key-reused", "mismatch");
        assert_eq!(upstream.executions("k"), 1);
    }
}

#[test]
fn boundary_of_a_hand_written_client_is_ignored() {
    let upload = |boundary: &str| {
        let content_type = format!("multipart/form-data;boundary={boundary}");
        let part = "Content-Disposition: form-data; name=\"a\"\r\n\r\n1";
        let body = format!("--{boundary}\r\n{part}\r\n--{boundary}--\r\n");
        post_body(&content_type, "k", &body)
    };

    for source in ["header:Idempotency-Key", "request-hash"] {
        let upstream = Upstream::payments();
        let proxy = Proxy::builder(&upstream)
            .route(&format!(
                "name = 'pay'\npath = '/pay'\nkey.sources = ['{source}']"
            ))
            .start();

        proxy.send(&upload("*****1*****")).assert_executed(201);
        for boundary in ["*****2*****", &"7".repeat(77), &"8".repeat(256)] {
            proxy.send(&upload(boundary)).assert_replayed(201);
        }
        assert_eq!(upstream.executions_total(), 1);
    }
}

#[test]
fn body_none_ignores_only_the_body() {
    assert_fingerprints(
        r#"{ body = "none" }"#,
        "text/plain",
        "one",
        &["two", ""],
        &[],
    );

    let upstream = Upstream::payments();
    let proxy = start_proxy(&upstream, r#"{ body = "none" }"#);
    proxy.send(&Req::pay("k")).assert_executed(201);
    proxy
        .send(&Req::post("/pay?x").auth("a").key("k"))
        .assert_problem(422, "key-reused", "mismatch");
}

#[test]
fn all_values_of_listed_headers_are_compared() {
    let upstream = Upstream::payments();
    let proxy = start_proxy(&upstream, r#"{ headers = ["If-Match", "X-Tenant"] }"#);
    let request = || {
        Req::pay("k")
            .header("If-Match", "\"1\"")
            .header("X-Tenant", "t")
    };

    proxy.send(&request()).assert_executed(201);
    proxy.send(&request()).assert_replayed(201);
    proxy
        .send(&request().header("X-Tenant", "u"))
        .assert_problem(422, "key-reused", "mismatch");
    proxy
        .send(&Req::pay("k").header("If-Match", "\"1\""))
        .assert_problem(422, "key-reused", "mismatch");
    proxy
        .send(
            &Req::pay("k")
                .header("If-Match", "\"2\"")
                .header("X-Tenant", "t"),
        )
        .assert_problem(422, "key-reused", "mismatch");
}

#[test]
fn moving_a_byte_from_body_to_path_is_a_mismatch() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    proxy
        .send(&Req::post("/pay").auth("a").key("k").body("xbody"))
        .assert_executed(201);
    proxy
        .send(&Req::post("/payx").auth("a").key("k").body("body"))
        .assert_problem(422, "key-reused", "mismatch");
}

#[test]
fn large_json_and_forms_are_compared_byte_for_byte() {
    let padding = "x".repeat(1 << 20);
    let (first, reordered) = (
        format!(r#"{{"a":1,"b":"{padding}"}}"#),
        format!(r#"{{"b":"{padding}","a":1}}"#),
    );
    assert_fingerprints(
        r#"{ body = "json" }"#,
        "application/json",
        &first,
        &[&first],
        &[&reordered],
    );

    let (first, reordered) = ("a&b&".repeat(5001), "b&a&".repeat(5001));
    assert_fingerprints(
        r#"{ body = "form" }"#,
        "application/x-www-form-urlencoded",
        &first,
        &[&first],
        &[&reordered],
    );
}

#[test]
fn boundary_of_a_large_upload_is_ignored() {
    let upstream = Upstream::payments();
    let proxy = start_proxy(&upstream, "{}");

    for (boundary, status) in [("one", "executed"), ("two", "replayed")] {
        let body = format!(
            "--{boundary}\r\n\r\n{}\r\n--{boundary}--",
            "x".repeat(2 << 20)
        );
        proxy
            .send(&post_body(
                &format!("multipart/form-data; boundary={boundary}"),
                "k",
                &body,
            ))
            .assert_marked(201, status);
    }
    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn request_hash_refuses_a_body_that_cannot_be_normalized() {
    const FORM: &str = "application/x-www-form-urlencoded";
    const MULTIPART: &str = "multipart/form-data; boundary=b";
    let large = "x".repeat(1 << 20);
    let part = "--b\r\nContent-Disposition: form-data; name=\"a\"\r\n\r\n1\r\n";

    for (format, content_type, valid, invalid) in [
        (
            "json",
            "application/json",
            "{}",
            vec![
                "{".to_owned(),
                r#"{"a":1,"a":2}"#.into(),
                format!("\"{large}\""),
            ],
        ),
        (
            "form",
            FORM,
            "a=1",
            vec![format!("a={large}"), "a=1&".repeat(10_000)],
        ),
        (
            "multipart",
            MULTIPART,
            &format!("{part}--b--"),
            vec![part.to_owned()],
        ),
    ] {
        let upstream = Upstream::payments();
        let sources =
            "key = { sources = ['header:Idempotency-Key', 'request-hash'], window = '1h' }";
        let route =
            format!("name = 'pay'\npath = '/pay'\n{sources}\nfingerprint.body = '{format}'");
        let proxy = Proxy::builder(&upstream).route(&route).start();
        let request = |body: &str| {
            Req::new("POST", "/pay")
                .auth("a")
                .header("Content-Type", content_type)
                .body(body)
        };
        let compressed = request(valid).header("Content-Encoding", "gzip");

        for refused in invalid.iter().map(|body| request(body)).chain([compressed]) {
            proxy
                .send(&refused)
                .assert_problem(400, "key-invalid", "not-executed");
        }
        assert_eq!(upstream.executions_total(), 0, "{format}");

        // A key from the client does not depend on the body.
        for accepted in [request(valid), request(""), request(&invalid[0]).key("k")] {
            proxy.send(&accepted).assert_executed(201);
            proxy.send(&accepted).assert_replayed(201);
        }
        assert_eq!(upstream.executions_total(), 3, "{format}");
    }
}

const REQUEST_HASH_ROUTE: &str =
    "name = 'pay'\npath = '/pay'\nkey.sources = ['header:Idempotency-Key', 'request-hash']";

#[test]
fn operations_that_differ_only_in_a_selecting_header_each_execute() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).route(REQUEST_HASH_ROUTE).start();

    for name in ["Next-Action", "SOAPAction", "X-Amz-Target"] {
        let call = |operation| Req::post("/pay").auth("a").header(name, operation);

        proxy.send(&call("pay")).assert_executed(201);
        proxy.send(&call("refund")).assert_executed(201);
        proxy.send(&call("pay")).assert_replayed(201);

        let keyed = |operation| call(operation).key(name);
        proxy.send(&keyed("pay")).assert_executed(201);
        proxy
            .send(&keyed("refund"))
            .assert_problem(422, "key-reused", "mismatch");
    }

    assert_eq!(upstream.executions_total(), 9);
}

#[test]
fn probe_can_use_a_selecting_header_that_is_not_listed() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        if exchange.request.target == "/pay" {
            exchange.execute();
            return exchange.close();
        }

        let is_found = exchange.request.target == "/refund/k";
        exchange.respond(if is_found { 200 } else { 404 }, &[], b"{}");
    }));
    let proxy = Proxy::builder(&upstream)
        .defaults("unknown = 'probe'\nprobe.path = '/{header:Next-Action}/{key}'")
        .start();

    let call = Req::pay("k").header("Next-Action", "refund");
    proxy
        .send(&call)
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy.send(&call).assert_replayed(200);

    assert_eq!(upstream.executions("k"), 1);
}
