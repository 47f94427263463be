//! `caller_headers.from_body`: a field of the body that stands for a header.

use serde_json::json;

use super::show_record;
use crate::support::{
    client::Req,
    doctor::{check_status, doctor, row},
    jwt::{claims, claims_with, hmac_token},
    page::Page,
    probe::{lose_response, pay, with_probe},
    proxy::{CliOutput, Proxy, ProxyBuilder, run_cli},
    shadow::{PAY, admin_json, send_and_count},
    upstream::{Exchange, Script, Upstream},
};

const TOKEN: &str = "X-Session-Token";
const APP: &str = "X-Application-Id";

const LOOKUP: &str = "forward_auth = { request = 'GET /me', identity = 'json:/id' }";
const FROM_BODY: &str = "caller_headers.from_body = \
    { X-Session-Token = 'json:/token', X-Application-Id = 'json:/app' }";

/// Starts an API whose `/me` names the user in front of the `-` of the session token. Its other
/// GET requests find a payment of that user.
fn api(post: impl Fn(&mut Exchange) + Send + Sync + 'static) -> Upstream {
    Upstream::start(Script::on_request(move |exchange| {
        if exchange.request.method == "POST" {
            return post(exchange);
        }

        let token = exchange.request.header(TOKEN).unwrap_or_default();
        let link = &exchange.request.target;
        match token
            .split_once('-')
            .map(|(user, _)| json!({"id": user, "key": "k1", "self": link}))
        {
            Some(user) => exchange.respond(200, &[], user.to_string().as_bytes()),
            None => exchange.respond(401, &[], b"log in"),
        }
    }))
}

fn payments() -> Upstream {
    api(pay)
}

fn with_lookup(upstream: &Upstream, from_body: &str) -> ProxyBuilder {
    Proxy::builder(upstream)
        .defaults("scope = ['forward-auth']")
        .defaults(LOOKUP)
        .defaults(from_body)
}

fn post(content_type: &str, body: impl Into<Vec<u8>>) -> Req {
    let request = Req::new("POST", "/pay").header("Content-Type", content_type);
    request.body(body)
}

fn body(token: &str, app: &str) -> String {
    json!({"amount": 1, "token": token, "app": app}).to_string()
}

/// Like Parse's SDK, this labels its JSON as text, so the fingerprint takes the raw body.
fn payment(token: &str) -> Req {
    post("text/plain", body(token, "shop")).key("k1")
}

fn explain(config: &ProxyBuilder, more: &[&str]) -> CliOutput {
    let file = config.file();
    let args = [
        "explain",
        "--config",
        file.to_str().unwrap(),
        "POST",
        "/pay",
    ];
    run_cli(&[&args, &["-H", "Idempotency-Key: k1"][..], more].concat())
}

#[test]
fn each_user_gets_their_own_replay_after_a_new_login() {
    let upstream = payments();
    let proxy = with_lookup(&upstream, FROM_BODY).start();

    proxy.send(&payment("alice-1")).assert_executed(201);
    proxy.send(&payment("bob-1")).assert_executed(201);

    for (token, paid) in [("alice-1", 1), ("alice-renewed", 1), ("bob-renewed", 2)] {
        let replay = proxy.send(&payment(token));
        assert_eq!(replay.assert_replayed(201).json()["paid"], paid);
    }
    assert_eq!(proxy.send(&payment("expired")).status, 401);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn lookup_in_the_reference_gives_a_replay_after_a_new_login() {
    let section = Page::read("docs/reference/body-credentials.md").section("stands for a header");
    let printed = section.blocks().next().unwrap().text;
    let upstream = payments();
    let proxy = Proxy::builder(&upstream).defaults(printed).start();

    proxy.send(&payment("alice-1")).assert_executed(201);
    proxy.send(&payment("alice-2")).assert_replayed(201);
    proxy.send(&payment("bob-1")).assert_executed(201);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn only_the_lookup_gets_the_headers() {
    let upstream = payments();
    let proxy = with_lookup(&upstream, FROM_BODY).start();

    proxy.send(&payment("alice-1")).assert_executed(201);

    let [lookup, forwarded] = upstream.requests().try_into().unwrap();
    assert_eq!(lookup.header(TOKEN), Some("alice-1"));
    assert_eq!(lookup.header(APP), Some("shop"));
    assert_eq!(
        (forwarded.header(TOKEN), forwarded.header(APP)),
        (None, None)
    );
    assert_eq!(forwarded.body.bytes, body("alice-1", "shop").as_bytes());
}

/// In each template, `TOKEN` is the credential, and `AMOUNT` is something that must not change.
#[test]
fn fingerprint_omits_the_token_and_nothing_else_in_every_format() {
    const FORM: &str = "application/x-www-form-urlencoded";
    const MULTIPART: &str = "multipart/form-data; boundary=B";
    const PARTS: &str = "--B\r\nContent-Disposition: form-data; name=token\r\n\r\nTOKEN\r\n\
                         --B\r\nContent-Disposition: form-data; name=amount\r\n\r\nAMOUNT\r\n--B--";
    const LATIN1: &str = "text/xml; charset=iso-8859-1";
    const JSON: &str = r#"{"token":"TOKEN","amount":AMOUNT}"#;
    const ELEMENT: &str = "<a><b>éééééé</b><c>AMOUNT</c><token>TOKEN</token></a>";

    let cases = [
        (
            "json:/token",
            "application/json",
            JSON,
            &["auto", "raw", "json"][..],
        ),
        ("json:/token", "text/plain", JSON, &["auto", "json", "form"]),
        (
            "form:token",
            FORM,
            "token=TOKEN&amount=AMOUNT",
            &["auto", "form"],
        ),
        (
            "form:token",
            MULTIPART,
            PARTS,
            &["auto", "raw", "multipart"],
        ),
        ("xml:/a/token", LATIN1, ELEMENT, &["auto", "xml"]),
        (
            "xml:/a/token",
            "text/xml",
            "<a><token for='AMOUNT'>TOKEN</token></a>",
            &["auto", "xml"],
        ),
        (
            "xml:/a/@token",
            "text/xml",
            "<a token='TOKEN' amount='AMOUNT'/>",
            &["auto", "xml"],
        ),
    ];

    for (field, content_type, template, formats) in cases {
        for format in formats {
            let upstream = payments();
            let from_body = format!("caller_headers.from_body.{TOKEN} = '{field}'");
            let proxy = with_lookup(&upstream, &from_body)
                .defaults(&format!("fingerprint.body = '{format}'"))
                .start();
            let send = |token: &str, amount: &str| {
                let text = template.replace("TOKEN", token).replace("AMOUNT", amount);
                let latin1: Vec<_> = text.chars().map(|c| u8::try_from(c).unwrap()).collect();
                proxy.send(&post(content_type, latin1).key("k1"))
            };

            let statuses = [
                send("alice-1", "1"),
                send("alice-renewed", "1"),
                send("alice-1", "2"),
            ]
            .map(|response| response.idempotency_status().to_owned());
            assert_eq!(
                statuses,
                ["executed", "replayed", "mismatch"],
                "{template} as {format}"
            );
            assert_eq!(upstream.executions_total(), 1);
        }
    }
}

#[test]
fn token_combines_with_ignored_and_echoed_fields() {
    let upstream = payments();
    let proxy = with_lookup(&upstream, FROM_BODY)
        .defaults("fingerprint = { body = 'json', ignore = ['/device'] }")
        .defaults("replay.echo = 'json:/id'")
        .start();
    let send = |body: &str| proxy.send(&post("text/plain", body).key("k1"));

    send(r#"{"id":1,"token":"alice-1","device":"a","amount":1}"#).assert_executed(201);
    send(r#"{"amount":1,"device":"b","token":"alice-22","id":22}"#).assert_replayed(201);
    send(r#"{"id":1,"token":"alice-1","device":"a","amount":2}"#).assert_problem(
        422,
        "key-reused",
        "mismatch",
    );
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn other_application_is_another_caller() {
    let upstream = payments();
    let proxy = with_lookup(&upstream, FROM_BODY).start();
    proxy.send(&payment("alice-1")).assert_executed(201);

    let other = post("text/plain", body("alice-1", "other")).key("k1");
    let refusal = proxy.send(&other);

    refusal.assert_problem(409, "caller-changed", "mismatch");
    assert!(refusal.text().contains("json:/app"), "{refusal:?}");
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn token_is_compared_if_another_credential_may_have_identified_the_user() {
    let upstream = payments();
    let proxy = with_lookup(&upstream, FROM_BODY)
        .defaults("key.sources = ['header:Idempotency-Key']")
        .route(
            "name = 'hash'\npath = '/hash'\nmethods = ['POST']\n\
             key = { sources = ['request-hash'], window = '1m' }",
        )
        .route("name = 'listed'\npath = '/listed'\nforward_auth.headers = ['X-Sid']")
        .start();
    let send = |path: &str, token: &str, (name, value): (&str, &str)| {
        let request = Req::post(path)
            .body(body(token, "shop"))
            .header(name, value);
        proxy.send(&request.key(path))
    };

    for (path, other) in [("/pay", ("Cookie", "a=b")), ("/listed", ("X-Sid", "s"))] {
        send(path, "alice-1", other).assert_executed(201);
        send(path, "alice-2", other).assert_problem(409, "caller-changed", "mismatch");
    }

    // A new cookie must not give the retry another hash.
    send("/hash", "alice-1", ("Accept", "*/*")).assert_executed(201);
    send("/hash", "alice-2", ("Accept", "*/*")).assert_replayed(201);
    send("/hash", "alice-1", ("Cookie", "a=b")).assert_problem(409, "caller-changed", "mismatch");
    assert_eq!(upstream.executions_total(), 3);
}

#[test]
fn header_is_compared_whatever_its_name_and_the_other_settings_are() {
    for name in [TOKEN, APP, "X-Unrecognized"] {
        let upstream = payments();
        let proxy = Proxy::builder(&upstream)
            .defaults("scope = []")
            .defaults("fingerprint.body = 'none'")
            .defaults(&format!("caller_headers.exclude = ['{name}']"))
            .defaults(&format!("caller_headers.from_body.{name} = 'json:/token'"))
            .start();

        proxy.send(&payment("alice")).assert_executed(201);
        proxy.send(&payment("alice")).assert_replayed(201);
        for other in [payment("bob"), payment("")] {
            proxy
                .send(&other)
                .assert_problem(409, "caller-changed", "mismatch");
        }
        assert_eq!(upstream.executions_total(), 1);
    }
}

#[test]
fn renewed_token_is_refused_without_a_key_as_it_is_in_a_header() {
    let upstream = payments();
    let proxy = Proxy::builder(&upstream)
        .route(&format!(
            "name = 'pay'\npath = '/pay'\nmethods = ['POST']\n{FROM_BODY}\n\
             key = {{ sources = ['request-hash'], window = '1m' }}"
        ))
        .start();

    proxy
        .send(&payment("alice-1").auth("a"))
        .assert_executed(201);
    proxy
        .send(&payment("alice-2").auth("a"))
        .assert_problem(409, "caller-changed", "mismatch");
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn guests_are_kept_apart_by_their_tokens_even_if_those_are_excluded() {
    let upstream = payments();
    let proxy = with_lookup(&upstream, FROM_BODY)
        .defaults(&format!("caller_headers.exclude = ['{TOKEN}']"))
        .start();

    proxy.send(&payment("guest-1")).assert_executed(201);
    proxy
        .send(&payment("guest-2"))
        .assert_problem(409, "caller-changed", "mismatch");
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn header_in_scope_gives_the_field_and_the_real_header_one_caller() {
    let upstream = payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("key.uniqueness = 'caller'")
        .defaults("caller_headers.from_body.X-API-Key = 'json:/token'")
        .start();

    proxy.send(&payment("alice")).assert_executed(201);
    proxy.send(&payment("bob")).assert_executed(201);
    proxy.send(&payment("alice")).assert_replayed(201);
    proxy
        .send(&payment("").header("X-API-Key", "alice"))
        .assert_problem(422, "key-reused", "mismatch");

    let refusal = proxy.send(&payment(""));
    refusal.assert_problem(400, "caller-unknown", "not-executed");
    assert!(refusal.text().contains("json:/token"), "{refusal:?}");
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn jwt_in_the_body_is_verified() {
    const SECRET: &str = "a-secret-that-is-long-enough-for-hs256";

    let upstream = payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("scope = ['jwt:sub']")
        .defaults("caller_headers.from_body.Authorization = 'json:/token'")
        .set("jwt", &format!("secret = '{SECRET}'"))
        .start();
    let send = |claims, secret: &str| {
        let token = hmac_token(&json!({"alg": "HS256"}), &claims, secret.as_bytes());
        proxy.send(&payment(&format!("Bearer {token}")))
    };

    send(claims("alice"), SECRET).assert_executed(201);
    send(claims_with("alice", "jti", json!("2")), SECRET).assert_replayed(201);
    send(claims("alice"), "forged").assert_problem(401, "caller-unknown", "not-executed");
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn record_of_real_headers_is_found_after_the_setting_is_added() {
    let upstream = payments();
    let before = with_lookup(&upstream, "");
    let proxy = before.start();
    let request = |token| {
        Req::post("/pay")
            .key("k1")
            .header(TOKEN, token)
            .header(APP, "shop")
    };
    proxy.send(&request("alice-1")).assert_executed(201);

    let after = before.defaults(FROM_BODY);
    let refusal = proxy.reload_command(&after.toml(), &[]);
    assert!(
        refusal.stderr.contains("caller_headers.from_body"),
        "{refusal:?}"
    );
    let reload = proxy.reload_command(&after.toml(), &["--accept-config-change"]);
    assert_eq!(reload.code, 0, "{reload:?}");

    proxy.send(&request("alice-2")).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn unusable_field_is_refused_before_anything_is_sent() {
    let upstream = payments();
    let proxy = with_lookup(&upstream, FROM_BODY).start();
    let with_token = |token: &str| post("text/plain", format!(r#"{{"token":{token}}}"#)).key("k1");

    for request in [
        payment("alice-1").header(TOKEN, "bob-1"),
        payment("alice-1").header(TOKEN, ""),
        payment("alice-1")
            .header(TOKEN, "alice-1")
            .header(TOKEN, "alice-1"),
        with_token(r#""alice-1","token":"alice-1""#),
        with_token(r#""alice-1","\u0074oken":"bob-1""#).header(TOKEN, "alice-1"),
        with_token(r#"["alice-1"]"#).header(TOKEN, "alice-1"),
        with_token("true"),
        with_token("1.5"),
        payment("alice-1\r\nX-Admin: 1"),
        payment(" alice-1"),
        payment(&"alice-1".repeat(3000)),
    ] {
        let response = proxy.send(&request);
        response.assert_problem(400, "request-invalid", "not-executed");
        assert!(!response.text().contains("alice"), "{response:?}");
    }
    assert_eq!(upstream.requests().len(), 0);

    proxy
        .send(&with_token(r#""alice-1","app":7"#).header(TOKEN, "alice-1"))
        .assert_executed(201);
    assert_eq!(upstream.requests()[0].header(APP), Some("7"));
}

#[test]
fn unreadable_body_needs_the_real_headers() {
    let upstream = payments();
    let proxy = with_lookup(&upstream, FROM_BODY)
        .defaults("anonymous = 'share'")
        .defaults("max_request_body = '1KiB'")
        .route(&format!(
            "name = 'listed'\npath = '/listed'\nforward_auth.headers = ['{TOKEN}']"
        ))
        .start();
    let malformed = post("text/plain", r#"{"token":"alice-1""#).key("k2");
    let compressed = payment("alice-1").header("Content-Encoding", "gzip");

    for request in [&malformed, &compressed] {
        for incomplete in [request.clone(), request.clone().header(APP, "shop")] {
            proxy
                .send(&incomplete)
                .assert_problem(400, "request-invalid", "not-executed");
        }
    }
    proxy.send(&payment(&"a".repeat(2000))).assert_problem(
        413,
        "request-too-large",
        "not-executed",
    );
    assert_eq!(upstream.requests().len(), 0);

    for request in [malformed, compressed] {
        let complete = request.header(APP, "shop").header(TOKEN, "alice-1");
        proxy.send(&complete).assert_executed(201);
        proxy.send(&complete).assert_replayed(201);
    }

    // Only the header that identifies the caller is needed here, and none for another format.
    let listed = Req::post("/listed").body("{").key("k3");
    let file = post("image/png", *b"\x89PNG").key("k4");
    for request in [listed, file] {
        proxy
            .send(&request.header(TOKEN, "alice-1"))
            .assert_executed(201);
    }
    assert_eq!(upstream.executions_total(), 4);
}

#[test]
fn unreadable_body_without_a_key_is_protected_if_its_head_has_a_caller() {
    let upstream = payments();
    let proxy = Proxy::builder(&upstream)
        .route(&format!(
            "name = 'pay'\npath = '/pay'\nmethods = ['POST']\n{FROM_BODY}\n\
             key = {{ sources = ['request-hash'], window = '1m' }}"
        ))
        .start();
    let request = post("text/plain", "{").auth("alice");

    proxy.send(&request).assert_executed(201);
    proxy.send(&request).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn probe_and_authorization_carry_the_token_of_the_retry() {
    let upstream = api(lose_response);
    let proxy = with_probe(with_lookup(&upstream, FROM_BODY), "0s")
        .defaults("replay.authorize = 'GET /allowed'")
        .start();

    proxy
        .send(&payment("alice-1"))
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy.send(&payment("alice-2")).assert_replayed(200);

    let requests = upstream.requests();
    for target in ["/payments/k1", "/allowed"] {
        let request = requests.iter().find(|sent| sent.target == target).unwrap();
        let headers = (request.header(TOKEN), request.header(APP));
        assert_eq!(headers, (Some("alice-2"), Some("shop")), "{target}");
    }
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn user_whom_the_lookup_has_verified_can_cancel() {
    let upstream = payments();
    let proxy = with_lookup(&upstream, FROM_BODY).start();

    let cancellation = payment("alice-1").header("Idempotency-Cancel", "true");
    assert_eq!(proxy.send(&cancellation).status, 410);
    assert_eq!(proxy.send(&payment("alice-2")).status, 410);

    proxy.send(&payment("bob-1")).assert_executed(201);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn shadow_mode_recognizes_a_renewed_token() {
    let upstream = payments();
    let proxy = with_lookup(&upstream, FROM_BODY).route(PAY).start();

    send_and_count(&proxy, &payment("alice-1"));
    send_and_count(&proxy, &payment("bob-1"));
    send_and_count(&proxy, &payment("alice-renewed"));
    let (_, stats) = send_and_count(&proxy, &payment("alice-1").header(TOKEN, "bob-1"));

    assert_eq!(stats["would_execute"], 2);
    assert_eq!(stats["would_replay"], 1);
    assert_eq!(stats["would_reject"]["request-invalid"], 1);
    assert_eq!(upstream.executions("k1"), 4);
}

#[test]
fn commands_find_the_record_and_nothing_shows_a_value() {
    const SECRET: &str = "s3cr3t";

    let upstream = api(lose_response);
    let config = with_lookup(&upstream, FROM_BODY)
        .defaults("unknown = 'probe'")
        .defaults("probe.path = '/payments/{key}?app={json:/app}'")
        .defaults("probe.match = { '/key' = '{key}' }")
        .defaults("probe.verify = false")
        .set("log", "level = 'trace'");
    let proxy = config.start();
    let body = body(&format!("alice-{SECRET}"), SECRET);

    let lost = proxy.send(&post("text/plain", body.clone()).key("k1"));
    let id = lost.json()["record_id"].as_str().unwrap().to_owned();
    let explained = explain(
        &config,
        &["--identity", "alice", "--data", &body, "--probe"],
    );
    let shown = show_record(&proxy, &["--identity", "alice"]);

    for expected in [&id, "x-session-token is taken from json:/token", "executed"] {
        assert!(explained.stdout.contains(expected), "{explained:?}");
    }
    assert_eq!(upstream.last_request().header(APP), Some(SECRET));
    assert!(shown.stdout.contains(&id), "{shown:?}");

    proxy.wait_log_text("identified the request");
    let outputs = [
        lost.text(),
        format!("{explained:?}{shown:?}"),
        admin_json(&proxy, "/report").to_string(),
        proxy.log_text(),
    ];
    for output in outputs {
        assert!(!output.contains(SECRET), "{output}");
    }
}

#[test]
fn explain_rejects_what_the_proxy_rejects() {
    let config = with_lookup(&payments(), FROM_BODY);
    config.write();

    let header = format!("{TOKEN}: bob-1");
    let output = explain(
        &config,
        &["-H", &header, "--data", &body("alice-1", "shop")],
    );

    assert!(
        output.stdout.contains("rejected: 400 request-invalid"),
        "{output:?}"
    );
}

#[test]
fn doctor_invents_the_credential_and_does_not_guess_a_tenant() {
    let verdict = |upstream: &Upstream, from_body: &str| {
        let config = with_lookup(upstream, from_body);
        config.write();
        let (_, rows) = doctor(&config.file());
        (
            check_status(&rows, "forward-auth").to_owned(),
            row(&rows, "forward-auth"),
        )
    };
    let only_token = format!("caller_headers.from_body.{TOKEN} = 'json:/token'");

    let credulous = Upstream::start(Script::on_request(|exchange| {
        match exchange.request.header(TOKEN) {
            Some(_) => exchange.respond(200, &[], br#"{"id":7}"#),
            None => exchange.respond(401, &[], b""),
        }
    }));
    assert!(verdict(&credulous, &only_token).1.contains("gives an ID"));
    assert_eq!(verdict(&payments(), &only_token).0, "ok");

    let (_, untested) = verdict(&payments(), FROM_BODY);
    assert!(
        untested.contains("may need a real x-application-id"),
        "{untested}"
    );
}
