//! `scope = ["forward-auth"]`: the upstream reports who the caller is.

use std::{thread, time::Duration};

use super::{api_with_users, assert_compared, forward_auth_proxy, show_record};
use crate::support::{
    client::Req,
    doctor::{check_status, doctor, row},
    probe::{by_method, pay},
    proxy::run_cli,
    report::wait_for_findings,
    upstream::{Script, Upstream},
};

const JSON_ID: &str = "identity = \"json:/id\"";

fn respond(status: u16, body: &'static str) -> Script {
    Script::on_request(move |exchange| exchange.respond(status, &[], body.as_bytes()))
}

fn lookups(upstream: &Upstream) -> usize {
    upstream
        .requests()
        .iter()
        .filter(|request| request.target == "/me")
        .count()
}

#[test]
fn new_credential_of_the_same_user_gets_the_replay() {
    for identity in [JSON_ID, "identity = \"header:X-User\""] {
        let upstream = Upstream::start(api_with_users());
        let proxy =
            forward_auth_proxy(&upstream, &format!("{identity}, headers = [\"X-Pass\"]")).start();
        for name in [
            "Authorization",
            "Cookie",
            "Private-Token",
            "X-API-Key",
            "X-Pass",
        ] {
            let send = |value: &str| proxy.send(&Req::post("/pay").key(name).header(name, value));
            send("s=alice1").assert_executed(201);
            send("s=alice2").assert_replayed(201);
            send("s=bob").assert_executed(201);
            assert_eq!(upstream.executions(name), 2);
        }
    }
}

#[test]
fn untrusted_peer_cannot_name_the_host_of_a_tenant() {
    for (name, value) in [("X-Forwarded-Host", "a.test"), ("Forwarded", "host=a.test")] {
        let upstream = Upstream::start(api_with_users());
        let untrusting = forward_auth_proxy(&upstream, JSON_ID);
        let proxy = untrusting
            .clone()
            .set("server", "trusted_proxies = ['127.0.0.0/8']")
            .start();
        let request = Req::pay("k1").auth("alice").header(name, value);
        proxy.send(&request).assert_executed(201);

        proxy.reload(&untrusting).unwrap();
        proxy
            .send(&request)
            .assert_problem(409, "caller-changed", "mismatch");
        assert_eq!(upstream.executions_total(), 1);
    }
}

#[test]
fn tenant_and_second_credential_are_compared() {
    let upstream = Upstream::start(api_with_users());
    let proxy = forward_auth_proxy(&upstream, JSON_ID)
        .set("server", "trusted_proxies = ['127.0.0.0/8']")
        .start();

    assert_compared(&proxy, &Req::pay("k1").auth("alice"), "Stripe-Account");
    assert_compared(&proxy, &Req::pay("k2").auth("alice"), "Private-Token");
    assert_compared(&proxy, &Req::pay("k3").auth("alice"), "X-Forwarded-Host");

    let repeated = Req::pay("k4")
        .auth("alice")
        .header("Authorization", "Bearer bob");
    proxy
        .send(&repeated)
        .assert_problem(400, "request-invalid", "not-executed");
    assert_eq!(upstream.executions_total(), 3);
}

#[test]
fn cache_is_used_only_for_an_identical_lookup() {
    let upstream = Upstream::start(api_with_users());
    let proxy = forward_auth_proxy(&upstream, &format!("{JSON_ID}, cache_ttl = \"5m\"")).start();
    let base = || Req::post("/pay").auth("alice");

    let requests = [
        base(),
        base().auth("alice2"),
        base().header("Cookie", "a=b"),
        base().header("X-Org", "o"),
        base().host("b"),
        base().header("Origin", "https://a.test"),
        base().header("User-Agent", "a"),
        base().header("User-Agent", "b"),
    ];
    for (index, request) in requests.iter().enumerate() {
        for key in [format!("a{index}"), format!("b{index}")] {
            proxy
                .send(&request.clone().key(&key).header("X-Request-Id", &key))
                .assert_executed(201);
            assert_eq!(lookups(&upstream), index + 1);
        }
    }
}

#[test]
fn colleagues_are_not_identified_by_the_cached_lookup_of_another_route() {
    for lookup_of_organization in ["identity = 'json:/org'", "request = 'GET /org'"] {
        let upstream = Upstream::start(Script::on_request(|exchange| {
            let user = exchange.request.header("authorization").unwrap();
            let body = match exchange.request.target.as_str() {
                "/me" => format!(r#"{{"id": "{user}", "org": "acme"}}"#),
                "/org" => r#"{"id": "acme"}"#.to_owned(),
                _ => return exchange.pay(),
            };
            exchange.respond(200, &[], body.as_bytes());
        }));
        let proxy = forward_auth_proxy(&upstream, &format!("{JSON_ID}, cache_ttl = '5m'"))
            .route(&format!(
                "name = 'invite'\npath = '/invite'\nforward_auth.{lookup_of_organization}"
            ))
            .start();

        for user in ["alice", "bob"] {
            let invitation = Req::post("/invite").key(user).auth(user);
            proxy.send(&invitation).assert_executed(201);
            proxy.send(&Req::pay("k1").auth(user)).assert_executed(201);
        }
        assert_eq!(upstream.executions("k1"), 2);
    }
}

#[test]
fn cached_id_from_one_tenant_is_not_used_in_another() {
    let post = Req::post;
    let forwarded = || post("/pay").header("X-Forwarded-Host", "shop.test");
    let with_header = |name| post("/pay").header(name, "7");

    for (in_one, in_other) in [
        (post("/pay?tenant=a"), post("/pay?tenant=b")),
        (forwarded().host("a.test"), forwarded().host("b.test")),
        (with_header("X-Org"), with_header("X-Tenant")),
    ] {
        let upstream = Upstream::payments();
        let proxy = forward_auth_proxy(&upstream, &format!("{JSON_ID}, cache_ttl = '5m'"))
            .defaults("scope = ['forward-auth', 'query:tenant']")
            .set("server", "trusted_proxies = ['127.0.0.0/8']")
            .start();

        // In the other tenant, Bob has the ID that Alice has in the first.
        for (request, user, id) in [
            (in_one.key("k0"), "alice", 1),
            (in_other.clone().key("k1"), "bob", 1),
            (in_other.key("k1"), "alice", 2),
        ] {
            upstream.set_script(by_method(pay, move |exchange| {
                exchange.respond(200, &[], format!(r#"{{"id":{id}}}"#).as_bytes());
            }));
            proxy.send(&request.auth(user)).assert_executed(201);
        }
        assert_eq!(upstream.executions("k1"), 2);
    }
}

#[test]
fn guests_do_not_become_one_caller_through_the_cache() {
    let upstream = Upstream::start(api_with_user(JSON, br#"{"id":"guest"}"#));
    let proxy = forward_auth_proxy(&upstream, &format!("{JSON_ID}, cache_ttl = '5m'")).start();

    for _ in 0..2 {
        let response = proxy.send(&Req::post("/pay").key("k1"));
        response.assert_problem(400, "caller-unknown", "not-executed");
    }
    assert_eq!(upstream.executions_total(), 0);
}

#[test]
fn session_that_switches_its_account_is_a_new_caller_at_once() {
    let upstream = Upstream::payments();
    let proxy = forward_auth_proxy(&upstream, JSON_ID).start();
    let request = Req::post("/pay").header("Cookie", "s=1").key("k1");

    for (account, status) in [(1, "executed"), (2, "executed"), (1, "replayed")] {
        upstream.set_script(Script::on_request(move |exchange| {
            if exchange.request.target != "/me" {
                return exchange.pay();
            }
            exchange.respond(200, &[], format!(r#"{{"id":{account}}}"#).as_bytes());
        }));
        proxy.send(&request).assert_marked(201, status);
    }
    assert_eq!(upstream.executions("k1"), 2);
}

#[test]
fn revoked_credential_is_refused_once_the_cache_expires() {
    let upstream = Upstream::start(api_with_users());
    let proxy = forward_auth_proxy(&upstream, &format!("{JSON_ID}, cache_ttl = \"100ms\"")).start();
    let request = Req::pay("k1").auth("alice");
    proxy.send(&request).assert_executed(201);
    upstream.set_script(respond(403, "revoked"));
    proxy.wait_until("the cache to expire", || proxy.send(&request).status == 403);
}

#[test]
fn answer_that_took_longer_than_cache_ttl_is_not_reused() {
    const TTL: Duration = Duration::from_millis(300);

    let upstream = Upstream::start(by_method(pay, |exchange| {
        thread::sleep(TTL);
        exchange.respond(200, &[], br#"{"id":1}"#);
    }));
    let proxy = forward_auth_proxy(&upstream, &format!("{JSON_ID}, cache_ttl = '{TTL:?}'")).start();
    proxy.send(&Req::pay("k1")).assert_executed(201);

    upstream.set_script(respond(403, "revoked"));
    let retry = proxy.send(&Req::pay("k1"));

    retry.assert_marked(403, "not-executed");
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn refusals_and_failures_do_not_claim_the_key() {
    let upstream = Upstream::start(api_with_users());
    let proxy = forward_auth_proxy(&upstream, JSON_ID).start();
    let request = Req::pay("k1").auth("alice");
    let mut client = proxy.connect();
    for refused in [Req::pay("k1"), Req::post("/pay").key("k1")] {
        let response = client.expect_usable(&refused);
        response.assert_marked(401, "not-executed");
        assert_eq!(
            (
                response.header("www-authenticate"),
                response.text().as_str()
            ),
            (Some("Token"), "log in")
        );
    }
    for status in [400, 403, 422, 429, 431] {
        upstream.set_script(Script::on_request(move |exchange| {
            let headers = [("Retry-After", "7"), ("Idempotency-Status", "executed")];
            exchange.respond(status, &headers, b"no");
        }));

        let response = proxy.send(&request);

        response.assert_marked(status, "not-executed");
        assert_eq!(response.headers("idempotency-status"), ["not-executed"]);
        assert_eq!(response.header("retry-after"), Some("7"));
        assert_eq!(response.text(), "no");
    }

    let bodies = [
        "<html>",
        "[]",
        r#"{"renamed":1}"#,
        r#"{"id":""}"#,
        r#"{"id":" "}"#,
        r#"{"id":false}"#,
        r#"{"id":1,"id":2}"#,
    ];
    let mut scripts = bodies.map(|body| respond(200, body)).to_vec();
    scripts.extend([301, 307, 404, 500].map(|status| respond(status, r#"{"id":1}"#)));
    scripts.push(respond(500, "null"));
    scripts.push(Script::on_request(|exchange| exchange.close()));
    for script in scripts {
        upstream.set_script(script);
        assert!(
            proxy
                .send(&request)
                .assert_problem(503, "identity-unavailable", "not-executed")
                .has_header("retry-after")
        );
    }
    upstream.set_script(respond(200, r#"{"id":"guest"}"#));
    proxy
        .send(&Req::post("/pay").key("k1"))
        .assert_problem(400, "caller-unknown", "not-executed");
    assert_eq!(lookups(&upstream), upstream.requests().len());

    upstream.set_script(api_with_users());
    proxy.send(&request).assert_executed(201);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn header_of_a_failed_lookup_identifies_nobody() {
    let upstream = Upstream::payments();
    let proxy = forward_auth_proxy(&upstream, "identity = 'header:X-User'").start();

    for (lookup_status, status, problem) in [
        (301, 503, "identity-unavailable"),
        (302, 401, "caller-unknown"),
        (404, 503, "identity-unavailable"),
        (500, 503, "identity-unavailable"),
    ] {
        upstream.set_script(Script::on_request(move |exchange| {
            match exchange.request.target.as_str() {
                "/me" => exchange.respond(lookup_status, &[("X-User", "guest")], b""),
                _ => exchange.pay(),
            }
        }));

        let response = proxy.send(&Req::pay("k1"));

        response.assert_problem(status, problem, "not-executed");
    }
    assert_eq!(upstream.executions_total(), 0);
}

#[test]
fn logged_out_user_gets_401_with_the_cors_headers_of_the_lookup() {
    const REDIRECTED: &str = "the forward-auth request was redirected";
    const BLANK: &str = "the forward-auth request got an empty or null response";
    const CORS: [(&str, &str); 3] = [
        ("access-control-allow-origin", "https://shop.test"),
        ("access-control-allow-credentials", "true"),
        ("vary", "Origin"),
    ];

    let upstream = Upstream::start(api_with_users());
    let proxy = forward_auth_proxy(&upstream, JSON_ID).start();
    let request = Req::pay("k1")
        .auth("alice")
        .header("Origin", "https://shop.test");
    let cancellation = request.clone().header("Idempotency-Cancel", "true");
    let mut client = proxy.connect();

    for (status, body) in [
        (302, r#"{"id":1}"#),
        (303, ""),
        (204, ""),
        (200, "{}"),
        (200, "null"),
        (200, r#"{"id":null}"#),
    ] {
        upstream.set_script(Script::on_request(move |exchange| {
            let others = [("Location", "/login"), ("Set-Cookie", "s=guest")];
            exchange.respond(status, &[&CORS[..], &others].concat(), body.as_bytes());
        }));

        for request in [&request, &cancellation] {
            let response = client.expect_usable(request);

            response.assert_problem(401, "caller-unknown", "not-executed");
            assert!(response.has_header("www-authenticate"));
            for (name, value) in CORS {
                assert_eq!(response.headers(name), [value]);
            }
            for name in ["location", "set-cookie", "retry-after"] {
                assert_eq!(response.header(name), None, "{name}");
            }
        }
    }
    assert_eq!(
        upstream.last_request().header("accept"),
        Some("application/json, application/*;q=0.1")
    );
    assert_eq!(upstream.executions_total(), 0);

    // The warning repeats the cause of the first request.
    proxy.wait_until("all causes are logged", || {
        (proxy.log_count(REDIRECTED), proxy.log_count(BLANK)) == (4 + 1, 8)
    });
    assert_eq!(proxy.log_count("treating a caller as logged out"), 1);

    upstream.set_script(api_with_users());
    proxy.send(&request).assert_executed(201);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn temporary_redirect_means_logged_out_unless_it_keeps_the_path() {
    let upstream = Upstream::payments();
    let proxy = forward_auth_proxy(&upstream, JSON_ID).start();
    let redirected_to = |location: &'static str| {
        upstream.set_script(Script::on_request(move |exchange| {
            exchange.respond(307, &[("Location", location)], b"");
        }));
        proxy.send(&Req::pay("k1"))
    };
    let doctors_verdict =
        || check_status(&doctor(&proxy.config.file()).1, "forward-auth").to_owned();

    for login in [
        "/api/auth/signin?callbackUrl=/me",
        "/me/login",
        "login",
        "https://xn--bcher-kva.test",
        "https://login.test?next=/me",
    ] {
        redirected_to(login).assert_problem(401, "caller-unknown", "not-executed");
    }
    assert_eq!(doctors_verdict(), "ok");
    proxy.expect_no_problem();

    for same_path in [
        "/me/",
        "me/",
        "?lang=en",
        "HTTPS://www.test:8443/me#a",
        "//www.test/me/?a",
    ] {
        redirected_to(same_path).assert_problem(503, "identity-unavailable", "not-executed");
    }
    assert_eq!(doctors_verdict(), "warn");
    assert_eq!(lookups(&upstream), upstream.requests().len());
}

#[test]
fn only_a_redirect_means_logged_out_unless_the_id_is_in_json() {
    let xml_types = "application/xml, text/xml, application/*;q=0.1";

    for (identity, accept) in [("header:X-User", None), ("xml:/user/id", Some(xml_types))] {
        let upstream = Upstream::start(respond(302, ""));
        let proxy = forward_auth_proxy(&upstream, &format!("identity = '{identity}'")).start();
        let send = || proxy.send(&Req::pay("k1"));

        send().assert_problem(401, "caller-unknown", "not-executed");
        upstream.set_script(respond(200, ""));
        send().assert_problem(503, "identity-unavailable", "not-executed");

        assert_eq!(upstream.last_request().header("accept"), accept);
        assert_eq!((lookups(&upstream), upstream.requests().len()), (2, 2));
    }
}

/// Answers the lookup with `user`, and executes any other request.
fn api_with_user(content_type: &'static str, user: &'static [u8]) -> Script {
    Script::on_request(move |exchange| match exchange.request.target.as_str() {
        "/me" => exchange.respond(200, &[("Content-Type", content_type)], user),
        _ => exchange.pay(),
    })
}

const JSON: &str = "application/json";
const LATIN1_JSON: &str = "application/json;charset=ISO-8859-1";

#[test]
fn ascii_id_is_the_same_caller_in_latin1_and_in_utf8() {
    let upstream = Upstream::payments();
    let proxy = forward_auth_proxy(&upstream, JSON_ID).start();

    for content_type in [LATIN1_JSON, JSON, "application/json;charset=UTF-8"] {
        let pay_as = |user| {
            upstream.set_script(api_with_user(content_type, user));
            proxy.send(&Req::pay(content_type))
        };

        pay_as(b"{\"id\":7,\"name\":\"Jos\xE9\"}").assert_executed(201);
        pay_as(r#"{"id":7,"name":"José"}"#.as_bytes()).assert_replayed(201);
        pay_as(b"{\"name\":\"Jos\xE9\",\"id\":\"8\"}").assert_executed(201);
    }
    assert_eq!(upstream.executions_total(), 3 * 2);
}

#[test]
fn ids_that_differ_in_an_accent_are_never_one_caller() {
    let upstream = Upstream::payments();
    let proxy = forward_auth_proxy(&upstream, JSON_ID).start();
    let pay_as = |content_type, user| {
        upstream.set_script(api_with_user(content_type, user));
        proxy.send(&Req::pay("k1"))
    };

    for user in [
        r#"{"id":"José"}"#,
        r#"{"id":"Josè"}"#,
        r#"{"id":"Jos\ufffd"}"#,
    ] {
        pay_as(JSON, user.as_bytes()).assert_executed(201);
    }
    for user in [b"{\"id\":\"Jos\xE9\"}", b"{\"id\":\"Jos\xE8\"}"] {
        pay_as(LATIN1_JSON, user).assert_problem(503, "identity-unavailable", "not-executed");
    }

    proxy.wait_log_text("send JSON in UTF-8");
    assert_eq!(upstream.executions_total(), 3);
}

#[test]
fn latin1_answer_without_one_id_is_refused_as_in_utf8() {
    let upstream = Upstream::payments();
    let proxy = forward_auth_proxy(&upstream, JSON_ID).start();

    let answers: [(&[u8], _, _); 3] = [
        (
            b"{\"id\":null,\"name\":\"Invit\xE9\"}",
            401,
            "caller-unknown",
        ),
        (
            b"{\"id\":7,\"a\":\"\xE9\",\"id\":8}",
            503,
            "identity-unavailable",
        ),
        (b"{\"id\":7,\"name\":\"Jos\xE9", 503, "identity-unavailable"),
    ];
    for (body, status, problem) in answers {
        upstream.set_script(api_with_user(LATIN1_JSON, body));

        let response = proxy.send(&Req::pay("k1"));

        response.assert_problem(status, problem, "not-executed");
    }
    assert_eq!(upstream.executions_total(), 0);
}

#[test]
fn slow_lookup_times_out() {
    let (upstream, _latch) = Upstream::with_latch();
    let proxy = forward_auth_proxy(&upstream, JSON_ID)
        .set("upstream", "response_timeout = \"100ms\"")
        .start();
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(503, "identity-unavailable", "not-executed");
}

#[test]
fn commands_take_the_identity_as_an_argument() {
    let upstream = Upstream::start(api_with_users());
    let proxy = forward_auth_proxy(&upstream, JSON_ID).start();
    proxy.send(&Req::pay("k1").auth("bob")).assert_executed(201);
    let record_id = upstream
        .last_request()
        .header("idempotency-record-id")
        .unwrap()
        .to_owned();
    assert!(show_record(&proxy, &[]).stderr.contains("--identity"));
    assert!(
        show_record(&proxy, &["--identity", "2"])
            .stdout
            .contains(&record_id)
    );

    let file = proxy.config.file();
    let file = file.to_str().unwrap();
    let mut args = vec![
        "explain",
        "-c",
        file,
        "POST",
        "/pay",
        "-H",
        "Idempotency-Key: k1",
        "-H",
        "X-Org: o",
    ];
    assert!(run_cli(&args).stdout.contains("--identity"));
    args.extend(["--identity", "2"]);
    let report = run_cli(&args).stdout;
    assert!(
        report.contains(&record_id) && report.contains("differs in x-org"),
        "{report}"
    );
}

#[test]
fn conflicting_settings_are_reported() {
    let upstream = Upstream::payments();

    for (lines, message) in [
        (
            "forward_auth = { request = \"\" }",
            "requires `forward_auth.request`",
        ),
        ("forward_auth = { request = \"HEAD /me\" }", "has no body"),
        (
            "forward_auth = { identity = \"query:id\" }",
            "expected `json:/POINTER`, `xml:/PATH` or `header:NAME`",
        ),
        (
            "forward_auth = { headers = [\"Content-Length\"] }",
            "headers = [\"Content-Length\"]",
        ),
        (
            "scope = []\nforward_auth = { request = \"GET /a\" }",
            "`forward_auth` has no effect",
        ),
        (
            "scope = [\"forward-auth\", \"header:Authorization\"]",
            "cannot be combined with `forward-auth`",
        ),
        (
            "caller_headers = { include = [\"A\"], exclude = [\"a\"] }",
            "is in both",
        ),
        (
            "caller_headers = { exclude = [\"X-*\"] }",
            "wildcards are not supported",
        ),
    ] {
        let builder = forward_auth_proxy(&upstream, JSON_ID)
            .route(&format!("name = \"a\"\npath = \"/a\"\n{lines}"));
        builder.write();
        let output = run_cli(&["check", "--config", builder.file().to_str().unwrap()]);
        assert!(
            format!("{}{}", output.stdout, output.stderr).contains(message),
            "{output:?}"
        );
    }
}

#[test]
fn doctor_fails_if_an_invented_credential_gets_an_id() {
    let upstream = Upstream::start(api_with_users());
    let proxy = forward_auth_proxy(&upstream, JSON_ID)
        .route("name = 'pay'\npath = '/pay'\nforward_auth = { identity = 'json:/user' }")
        .start();
    assert_eq!(lookups(&upstream), 0);

    for (status, body, expected) in [
        (200, r#"{"id":0}"#, (1, "fail")),
        (200, r#"{"user":"guest"}"#, (1, "fail")),
        (200, r#"{"id":null}"#, (0, "ok")),
        (401, r#"{"id":0}"#, (0, "ok")),
        (200, "<h1>Welcome</h1>", (0, "warn")),
        (404, "", (0, "warn")),
        (500, "", (0, "warn")),
    ] {
        upstream.set_script(respond(status, body));
        let (code, rows) = doctor(&proxy.config.file());
        assert_eq!(
            (code, check_status(&rows, "forward-auth")),
            expected,
            "{rows:?}"
        );

        let lookup = upstream.last_request();
        assert!(
            lookup
                .header("authorization")
                .unwrap()
                .starts_with("Bearer ")
        );
    }
    assert_eq!((lookups(&upstream), upstream.requests().len()), (7, 7));
}

#[test]
fn doctor_says_that_only_a_real_request_shows_a_wrong_identity() {
    for mode in ["shadow", "enforce"] {
        let upstream = Upstream::start(respond(401, ""));
        let proxy = forward_auth_proxy(&upstream, "identity = 'json:/misspelt'")
            .defaults(&format!("mode = '{mode}'"))
            .start();

        let row = row(&doctor(&proxy.config.file()).1, "forward-auth");
        assert!(row.contains("forward_auth.identity is not tested"), "{row}");

        upstream.set_script(respond(200, r#"{"id":1}"#));
        proxy.send(&Req::pay("k1").auth("alice"));
        wait_for_findings(&proxy, &["warning oncegate lookup-misconfigured"]);
    }
}

#[test]
fn doctor_warns_about_an_answer_that_any_path_may_get() {
    for (status, header, verdict) in [
        (302, ("Location", "/login"), "ok"),
        (302, ("Location", "https://www.shop.test/me"), "warn"),
        (302, ("Location", "/me/"), "warn"),
        (200, ("Content-Type", "text/html"), "warn"),
    ] {
        let upstream = Upstream::start(Script::on_request(move |exchange| {
            exchange.respond(status, &[header], b"");
        }));
        let config = forward_auth_proxy(&upstream, JSON_ID);
        config.write();

        let (_, rows) = doctor(&config.file());

        assert_eq!(check_status(&rows, "forward-auth"), verdict, "{header:?}");
    }
}

#[test]
fn doctor_sends_the_host_of_health_uri() {
    // Django refuses an unknown host with 400, and Rails with 403.
    for (unknown_host, lookup, verdict) in [(400, 404, "warn"), (400, 401, "ok"), (403, 403, "ok")]
    {
        let upstream = Upstream::start(Script::on_request(move |exchange| {
            let request = &exchange.request;
            let status = match (request.header("host"), request.target.as_str()) {
                (Some("shop.test"), "/me") => lookup,
                (Some("shop.test"), _) => 200,
                _ => unknown_host,
            };
            exchange.respond(status, &[("Content-Type", "text/html")], b"");
        }));
        let verdict_with = |health_uri: &str| {
            let config = forward_auth_proxy(&upstream, JSON_ID)
                .set("upstream", &format!("health_uri = '{health_uri}'"));
            config.write();
            check_status(&doctor(&config.file()).1, "forward-auth").to_owned()
        };

        assert_eq!(verdict_with("/health"), "warn");
        assert_eq!(verdict_with("https://shop.test/health"), verdict);
        assert_eq!(upstream.last_request().header("host"), Some("shop.test"));
        assert_eq!(lookups(&upstream), 2);
    }
}
