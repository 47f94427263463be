//! A route is healthy only once traffic has shown that it protects something, and `oncegate report`
//! names the cause if it has not.

use std::{collections::HashMap, sync::Mutex, time::Duration};

use serde_json::{Value, json};

use crate::support::{
    client::Req,
    metrics::Scrape,
    proxy::{ADMIN_TOKEN, Proxy, ProxyBuilder, run_cli},
    sync::Latch,
    upstream::{Script, Upstream},
};

const PAYMENTS: usize = 20;

/// The route `pay`, to which a test adds its own lines.
const PAY: &str = "name = 'pay'\npath = '/pay'";

/// One way to set oncegate up, and what its report must say after the payments.
struct Setup {
    name: &'static str,
    /// The lines of the route `pay` after its name, or none for a file without routes.
    route: Option<&'static str>,
    /// Sends the payment with this ID, and then sends it again.
    client: fn(&Proxy, &str),
    executions: usize,
    /// The `protection` of `pay`, or of `_defaults` in a file without routes.
    protection: &'static str,
    /// A part of the report's text.
    says: &'static str,
}

fn setups() -> Vec<Setup> {
    vec![
        Setup {
            name: "correct setup",
            route: Some("path = '/pay'\nkey.required = true"),
            client: |proxy, id| send_twice(proxy, &Req::pay(id)),
            executions: 20,
            protection: "protected",
            says: "[protected] pay (enforce): 40 requests with a key, 0 without",
        },
        Setup {
            name: "wrong header name",
            route: Some("path = '/pay'"),
            client: |proxy, id| send_twice(proxy, &with_wrong_header(id)),
            executions: 40,
            protection: "problem",
            says: "problem: at least 40 requests succeeded without a key, although they had the \
                   header `x-idempotency-key`",
        },
        Setup {
            name: "wrong header name, with key.required",
            route: Some("path = '/pay'\nkey.required = true"),
            client: |proxy, id| send_twice(proxy, &with_wrong_header(id)),
            executions: 0,
            protection: "unverified",
            says: "40 requests had no key in `header:idempotency-key`; 40 had the header \
                   `x-idempotency-key`",
        },
        Setup {
            name: "mistyped JSON pointer",
            route: Some("path = '/pay'\nkey.sources = ['json:/requestId']"),
            client: |proxy, id| send_twice(proxy, &with_body_key(id)),
            executions: 40,
            protection: "unverified",
            says: "40 requests had no key in `json:/requestId`",
        },
        Setup {
            name: "prefix that never matches",
            route: Some("path = '/api/pay'\nkey.sources = ['json:/request_id']"),
            client: |proxy, id| send_twice(proxy, &with_body_key(id)),
            executions: 40,
            protection: "unverified",
            says: "no request has arrived for the path `/api/pay`",
        },
        Setup {
            name: "host that never matches",
            route: Some("path = '/pay'\nhost = 'pay.example'\nkey.sources = ['json:/request_id']"),
            client: |proxy, id| send_twice(proxy, &with_body_key(id).host("localhost:8080")),
            executions: 40,
            protection: "unverified",
            says: "40 requests for its path had another host: `localhost`",
        },
        Setup {
            name: "`when` that never matches",
            route: Some(
                "path = '/pay'\nwhen = ['json:/op=Pay']\nkey.sources = ['json:/request_id']",
            ),
            client: |proxy, id| send_twice(proxy, &with_body_key(id)),
            executions: 40,
            protection: "unverified",
            says: "40 requests for its path had another `when` value than `json:/op=Pay`",
        },
        Setup {
            name: "keys on PUT only",
            route: Some("path = '/pay'"),
            client: |proxy, id| send_twice(proxy, &put(id)),
            executions: 40,
            protection: "unverified",
            says: "40 requests for its path had another method: `PUT`",
        },
        Setup {
            name: "keys on PUT only, without routes",
            route: None,
            client: |proxy, id| send_twice(proxy, &put(id)),
            executions: 40,
            protection: "unverified",
            says: "40 requests had a key header, but a method that is not protected: `PUT`",
        },
        Setup {
            name: "shadow route that would reject everything",
            route: Some("path = '/pay'\nmode = 'shadow'\nscope = ['header:X-API-Key']"),
            client: |proxy, id| send_twice(proxy, &Req::pay(id)),
            executions: 40,
            protection: "unverified",
            says: "40 requests would have got the error `caller-unknown`",
        },
        Setup {
            name: "client that times out and retries with a new key",
            route: Some("path = '/pay'"),
            client: time_out_and_retry_with_new_key,
            executions: 40,
            protection: "problem",
            says: "whose result did not reach the client seemed to execute again with a new key",
        },
    ]
}

fn time_out_and_retry_with_new_key(proxy: &Proxy, id: &str) {
    let mut first = Req::pay(&format!("slow-{id}")).begin(proxy.address());
    assert!(first.is_silent_for(Duration::from_millis(100)));
    drop(first);

    proxy.send(&Req::pay(&format!("retry-{id}")));
}

/// Starts an API that executes every request. It answers the key `slow-ID` only after `retry-ID`.
fn api_with_slow_keys() -> Upstream {
    let latches = Mutex::new(HashMap::<String, Latch>::new());
    let latch_of = move |id: &str| {
        let mut latches = latches.lock().unwrap();
        latches.entry(id.to_owned()).or_default().clone()
    };

    Upstream::start(Script::on_request(move |exchange| {
        exchange.execute();

        let key = exchange.request.operation();
        if let Some(id) = key.strip_prefix("slow-") {
            latch_of(id).wait();
        } else if let Some(id) = key.strip_prefix("retry-") {
            latch_of(id).open();
        }
        exchange.respond(201, &[], b"");
    }))
}

fn send_twice(proxy: &Proxy, request: &Req) {
    proxy.send(request);
    proxy.send(request);
}

fn with_wrong_header(id: &str) -> Req {
    Req::post("/pay").auth("a").header("X-Idempotency-Key", id)
}

fn with_body_key(id: &str) -> Req {
    let body = json!({ "op": "pay", "request_id": id });
    Req::post("/pay").auth("a").body(body.to_string())
}

fn put(id: &str) -> Req {
    Req::new("PUT", "/pay").auth("a").key(id)
}

#[test]
fn check_fails_and_names_the_cause_of_each_wrong_setup() {
    for setup in setups() {
        let name = setup.name;
        let upstream = api_with_slow_keys();
        let mut builder = Proxy::builder(&upstream);
        if let Some(lines) = setup.route {
            builder = builder.route(&format!("name = 'pay'\n{lines}"));
        }
        let proxy = builder.start();

        for number in 0..PAYMENTS {
            (setup.client)(&proxy, &format!("secret-{number}"));
        }

        // Shadow mode counts in the background.
        proxy.wait_until(name, || proxy.report(&[]).stdout.contains(setup.says));
        assert_eq!(upstream.executions_total(), setup.executions, "{name}");

        let route = first_route(&proxy);
        let is_protected = setup.protection == "protected";
        assert_eq!(route["protection"], setup.protection, "{name}");

        let output = proxy.report(&["--check"]);
        assert_eq!(output.code, i32::from(!is_protected), "{name}: {output:?}");
        assert!(!output.stdout.contains("secret"), "{name}: {output:?}");
        if setup.protection == "unverified" {
            assert_eq!(route["lost_response"], Value::Null, "{name}");
            assert!(!output.stdout.contains("lost response"), "{name}");
        }
    }
}

fn first_route(proxy: &Proxy) -> Value {
    let response = Req::get("/report").auth(ADMIN_TOKEN).send(proxy.admin());
    response.json()["routes"][0].take()
}

fn protection(proxy: &Proxy) -> Value {
    first_route(proxy)["protection"].take()
}

fn note_kinds(proxy: &Proxy) -> Vec<Value> {
    let route = first_route(proxy);
    let notes = route["notes"].as_array().unwrap();
    notes.iter().map(|note| note["kind"].clone()).collect()
}

/// Starts an API that pays for the caller `a`, and answers any other with the status that is its
/// token.
fn api_that_refuses_strangers() -> Upstream {
    Upstream::start(Script::on_request(|exchange| {
        let credential = exchange.request.header("authorization").unwrap_or("401");
        match credential.trim_start_matches("Bearer ").parse() {
            Ok(status) => exchange.respond(status, &[], b""),
            Err(_) => exchange.pay(),
        }
    }))
}

fn pay_route(upstream: &Upstream, lines: &str) -> ProxyBuilder {
    Proxy::builder(upstream).route(&format!("{PAY}\n{lines}"))
}

#[test]
fn route_option_limits_the_check_to_the_routes_that_it_names() {
    let upstream = Upstream::payments();
    let proxy = pay_route(&upstream, "")
        .route("name = 'refund'\npath = '/refund'")
        .route("name = 'idle'\npath = '/idle'")
        .route("name = 'off'\npath = '/off'\nmode = 'off'")
        .start();
    proxy.send(&Req::pay("k")).expect(201, "", "executed");
    let refund = Req::post("/refund").auth("a").key("r");
    proxy.send(&refund).expect(201, "", "executed");

    for (routes, error) in [
        (&["pay", "refund"][..], ""),
        (&["pay", "off"], ""),
        (&[], "route `idle` is unverified"),
        (&["pay", "idle"], "route `idle` is unverified"),
        (&["pay", "_defaults"], "route `_defaults` is unverified"),
        (&["off"], "no route is protected or observed"),
        (&["pay", "mistyped"], "the report has no route `mistyped`"),
    ] {
        let mut args = vec!["--check"];
        for route in routes {
            args.extend(["--route", *route]);
        }

        let output = proxy.report(&args);
        assert_eq!(output.code, i32::from(!error.is_empty()), "{output:?}");
        assert!(output.stderr.contains(error), "{output:?}");
    }
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn third_ignored_key_is_a_problem_despite_a_protected_request() {
    for (lines, healthy) in [
        ("", "protected"),
        ("key.sources = ['json:/request_id']", "protected"),
        ("mode = 'shadow'", "observed"),
        ("mode = 'shadow'\nkey.required = true", "observed"),
        (
            "mode = 'shadow'\nkey.sources = ['json:/request_id']",
            "observed",
        ),
    ] {
        let upstream = Upstream::payments();
        let proxy = pay_route(&upstream, lines).start();

        proxy.send(&with_body_key("good").key("good"));
        send_twice(&proxy, &with_wrong_header("secret"));
        proxy.wait_until(lines, || {
            let route = first_route(&proxy);
            route["requests"]["without_key"] == 2 && route["protection"] == healthy
        });

        proxy.send(&with_wrong_header("secret"));
        proxy.wait_until(lines, || protection(&proxy) == "problem");
        assert_eq!(first_route(&proxy)["problems"][0]["kind"], "key-ignored");
        assert_eq!(upstream.executions_total(), 4);

        proxy.wait_log_text("oncegate::key_ignored");
        assert_eq!(proxy.log_count("secret"), 0);
        let log = proxy.config.dir().join("copy.log");
        std::fs::write(&log, proxy.log_lines().join("\n")).unwrap();

        let output = run_cli(&["report", "--check", "--log", log.to_str().unwrap()]);
        assert_eq!(output.code, 1, "{output:?}");
        assert!(output.stdout.contains("`x-idempotency-key`"), "{output:?}");
    }
}

#[test]
fn refused_strangers_cause_no_problem() {
    for (mode, healthy) in [("enforce", "protected"), ("shadow", "observed")] {
        let upstream = api_that_refuses_strangers();
        let lines = format!("mode = '{mode}'\nreference = ['json:/absent']\nstamp = 'form:stamp'");
        let proxy = pay_route(&upstream, &lines).start();
        proxy.send(&Req::pay("good"));

        for number in 0..PAYMENTS {
            let id = number.to_string();
            for token in ["400", "401", "403"] {
                let stranger = Req::post("/pay").auth(token);
                send_twice(&proxy, &stranger.clone().key(&id));
                proxy.send(&stranger.header("X-Idempotency-Key", &id));
            }
            proxy.send(&Req::post("/pay").key(&id));
        }

        let with_key = 1 + PAYMENTS * 7;
        proxy.wait_until("all are counted", || {
            first_route(&proxy)["requests"]["with_key"] == with_key
        });
        assert_eq!(protection(&proxy), healthy, "{}", first_route(&proxy));
        assert_eq!(upstream.executions_total(), 1);
    }
}

#[test]
fn stranger_who_is_redirected_causes_a_note_and_no_problem() {
    let upstream = api_that_refuses_strangers();
    let proxy = pay_route(&upstream, "").start();
    proxy.send(&Req::pay("good")).expect(201, "", "executed");

    for token in ["302", "303"] {
        let stranger = Req::post("/pay").auth(token).key("k");
        proxy.send(&stranger);
    }
    proxy.wait_log_text("oncegate::suspected_duplicates");

    let route = first_route(&proxy);
    assert_eq!(route["protection"], "protected", "{route}");
    assert_eq!(route["notes"][0]["kind"], "suspected-duplicates", "{route}");

    let log = proxy.config.dir().join("copy.log");
    std::fs::write(&log, proxy.log_lines().join("\n")).unwrap();
    let from_log = run_cli(&["report", "--log", log.to_str().unwrap()]);
    assert!(!from_log.stdout.contains("executed again"), "{from_log:?}");

    // The redirects under the same key do not hide a real duplicate.
    for token in ["old", "new"] {
        let client = Req::post("/pay").auth(token).key("k");
        proxy.send(&client).expect(201, "", "executed");
    }
    proxy.wait_until("a problem", || protection(&proxy) == "problem");
    assert_eq!(upstream.executions_total(), 3);
}

/// Starts an API that always answers with 200, and reports an error unless the caller is `a`. The
/// header `X-Framing` selects the framing of the response.
fn api_that_refuses_inside_a_200() -> Upstream {
    Upstream::start(Script::on_request(|exchange| {
        let mut body = br#"{"errors":["denied"]}"#.to_vec();
        if exchange.request.header("authorization") == Some("Bearer a") {
            exchange.execute();
            body = br#"{"data":1}"#.to_vec();
        }

        let headers = [("Content-Type", "application/json")];
        match exchange.request.header("x-framing") {
            Some("chunked") => {
                exchange.chunked(200, &headers);
                exchange.chunk(&body[..5]);
                exchange.chunk(&body[5..]);
                exchange.last_chunk(&[]);
            }
            Some("long") => {
                body.resize(100_000, b' ');
                exchange.respond(200, &headers, &body);
            }
            _ => exchange.respond(200, &headers, &body),
        }
    }))
}

#[test]
fn ignored_key_counts_only_if_no_condition_reports_a_failure() {
    for condition in [
        "unknown_if = ['json:/errors']",
        "release_if = ['json:/errors/0=denied']",
    ] {
        let upstream = api_that_refuses_inside_a_200();
        let proxy = pay_route(&upstream, &format!("outcome.{condition}")).start();
        proxy.send(&Req::pay("good")).expect(200, "", "executed");

        let send = |token: &str, framing: &str| {
            let request = Req::post("/pay")
                .auth(token)
                .header("X-Idempotency-Key", "k")
                .header("X-Framing", framing);
            assert_eq!(proxy.send(&request).status, 200);
        };

        for framing in ["length", "chunked", "long"].repeat(3) {
            send("stranger", framing);
        }
        send("a", "length");
        send("a", "chunked");
        assert_eq!(protection(&proxy), "protected", "{condition}");
        assert_eq!(note_kinds(&proxy), ["key-ignored"], "the long responses");

        send("a", "length");
        assert_eq!(first_route(&proxy)["problems"][0]["kind"], "key-ignored");
        assert_eq!(upstream.executions_total(), 4);
    }
}

#[test]
fn refusals_that_are_too_large_to_read_cause_only_notes() {
    let upstream = api_that_refuses_inside_a_200();
    let lines = "outcome.unknown_if = ['json:/errors']\nmax_response_body = '64KiB'\n\
                 reference = ['json:/absent']";
    let proxy = pay_route(&upstream, lines).start();
    proxy.send(&Req::pay("good")).expect(200, "", "executed");

    for number in 0..10 {
        let stranger = Req::post("/pay")
            .auth(&format!("invented-{number}"))
            .key("k");
        assert_eq!(
            proxy.send(&stranger.header("X-Framing", "long")).status,
            200
        );
    }

    assert_eq!(protection(&proxy), "protected", "{}", first_route(&proxy));
    assert_eq!(
        note_kinds(&proxy),
        ["suspected-duplicates", "reference-missing"]
    );
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn redirected_requests_without_a_reference_cause_only_a_note() {
    let upstream = api_that_refuses_strangers();
    let proxy = pay_route(&upstream, "reference = ['json:/absent']").start();
    proxy.send(&Req::pay("good")).expect(201, "", "executed");

    for number in 0..10 {
        let stranger = Req::post("/pay").auth("302").key(&number.to_string());
        proxy.send(&stranger).expect(302, "", "executed");
    }

    assert_eq!(protection(&proxy), "protected", "{}", first_route(&proxy));
    assert_eq!(note_kinds(&proxy), ["reference-missing"]);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn refusal_in_a_header_does_not_fail_the_control() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(200, &[("X-Error", "denied")], b"{}");
    }));
    let lines = "outcome.unknown_if = ['header:X-Error']\nunknown = 'probe'\n\
                 probe.path = '/pay/{key}'";
    let proxy = pay_route(&upstream, lines).start();

    let stranger = Req::post("/pay").auth("invented").key("k");
    assert_eq!(proxy.send(&stranger).status, 200);
    proxy
        .send(&stranger)
        .expect(409, "outcome-unknown", "unknown");

    proxy.wait_log_text("control: a header matches");
    assert_eq!(first_route(&proxy)["problems"], json!([]));
}

#[test]
fn invented_names_do_not_make_the_report_grow() {
    let upstream = Upstream::payments();
    let proxy = pay_route(&upstream, "host = 'pay.example'").start();
    let padding = "x".repeat(200);

    for number in 0..100 {
        let name = format!("idempoten{number}{padding}");
        let request = Req::post("/pay").host("pay.example");
        proxy.send(&request.clone().header(&name, "1"));
        proxy.send(&request.host(&name));
        proxy.send(&Req::new(&name, "/pay").key("k"));
    }

    let text = proxy.report(&[]).stdout;
    assert!(text.contains("`idempoten99x"), "{text}");
    assert!(!text.contains("`idempoten96x"), "{text}");
    assert!(text.len() < 4096, "{text}");
}

#[test]
fn only_a_stored_success_is_evidence() {
    for (lines, status, cause) in [
        ("", 400, "`400 (executed)`"),
        ("", 401, "`401 (released)`"),
        ("", 502, "`502 (unknown)`"),
        (
            "outcome.unknown_if = ['header:Content-Length']",
            200,
            "`200 (unknown)`",
        ),
        (
            "outcome.release_if = ['header:Content-Length=0']",
            200,
            "`200 (released)`",
        ),
    ] {
        for mode in ["enforce", "shadow"] {
            let upstream = api_that_refuses_strangers();
            let proxy = pay_route(&upstream, &format!("mode = '{mode}'\n{lines}")).start();

            let request = Req::post("/pay").auth(&status.to_string()).key("k");
            assert_eq!(proxy.send(&request).status, status);

            proxy.wait_until(cause, || {
                first_route(&proxy)["causes"].to_string().contains(cause)
            });
            assert_eq!(protection(&proxy), "unverified", "{mode}: {cause}");
        }
    }
}

#[test]
fn replay_of_a_redirect_is_evidence_after_a_restart() {
    let upstream = api_that_refuses_strangers();
    let mut proxy = pay_route(&upstream, "").store("file:oncegate.db").start();
    let request = Req::post("/pay").auth("303").key("k");

    proxy.send(&request).expect(303, "", "executed");
    assert_eq!(protection(&proxy), "protected");

    proxy.kill_9();
    proxy.restart();
    assert_eq!(protection(&proxy), "unverified");

    proxy.send(&request).expect(303, "", "replayed");
    assert_eq!(protection(&proxy), "protected");
    let successes = Scrape::fetch(&proxy).sum("oncegate_protected_successes_total");
    assert_eq!((successes, upstream.requests().len()), (1.0, 1));
}

#[test]
fn reload_keeps_the_evidence_only_if_it_still_holds() {
    let upstream = Upstream::payments();
    let proxy = pay_route(&upstream, "").start();
    let reload = |lines| proxy.reload(&pay_route(&upstream, lines)).unwrap();

    proxy.send(&Req::pay("first")).expect(201, "", "executed");
    reload("retention = '48h'");
    assert_eq!(protection(&proxy), "protected");

    for _ in 0..3 {
        proxy.send(&with_wrong_header("k")).expect(201, "", "");
    }
    assert_eq!(protection(&proxy), "problem");

    // The remedy ends the problem, but only traffic can show that the new settings work.
    reload("key.required = true");
    assert_eq!(protection(&proxy), "unverified");
    proxy.send(&Req::pay("second")).expect(201, "", "executed");
    assert_eq!(protection(&proxy), "protected");

    reload("key.required = true\nmode = 'off'");
    assert_eq!(protection(&proxy), "off");
    reload("key.required = true");
    assert_eq!(protection(&proxy), "unverified");
    assert_eq!(upstream.executions_total(), 5);
}
