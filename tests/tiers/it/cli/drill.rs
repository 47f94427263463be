//! `oncegate drill` between scripted clients and real deployments.

use std::{
    io::Write,
    sync::atomic::{AtomicUsize, Ordering},
};

use flate2::{Compression, write::GzEncoder};
use regex::Regex;

use crate::support::{
    client::{HOST, Req, Response, parallel},
    drill::Drill,
    http1::Address,
    proxy::{Proxy, run_cli},
    tls::TestCa,
    upstream::{Exchange, Script, Upstream, refused_port},
};

const NO_RECORD: &[&str] = &["no-record", "wrong-count"];
const DUPLICATE: &[&str] = &["not-replayed", "wrong-count"];

struct Case {
    name: &'static str,
    /// Settings of the route for `/pay`, which is the only protected path.
    route: &'static str,
    /// The number of instances behind a [`balancer`], or 0 for one instance without it.
    balanced_instances: usize,
    api: fn(&mut Exchange),
    client: fn(&Drill),
    operations: usize,
    executions: usize,
    failures: &'static [&'static str],
    prints: &'static str,
}

const CORRECT: Case = Case {
    name: "a correct setup",
    route: "",
    balanced_instances: 0,
    api: |exchange| exchange.pay(),
    client: |drill| retry(drill, |_| Req::pay("secret")),
    operations: 1,
    executions: 1,
    failures: &[],
    prints: "lost     POST /pay\nreplayed POST /pay\n",
};

const CASES: &[Case] = &[
    CORRECT,
    Case {
        name: "a wrong header name",
        client: |drill| retry(drill, |_| keyless().header("Idempotence-Key", "secret")),
        failures: NO_RECORD,
        prints: "POST /pay got 201 without Idempotency-Status",
        ..CORRECT
    },
    Case {
        name: "a key only on the retry",
        client: |drill| {
            attempt(drill, &keyless());
            retry(drill, |_| Req::pay("secret"));
        },
        executions: 2,
        failures: &["no-record"],
        ..CORRECT
    },
    Case {
        name: "a new key for each retry",
        client: |drill| retry(drill, |n| Req::pay(&format!("secret-{n}"))),
        operations: 3,
        executions: 6,
        failures: DUPLICATE,
        prints: "got 201 executed, and differs in header:idempotency-key\n",
        ..CORRECT
    },
    Case {
        name: "a timestamp in the body",
        client: |drill| {
            retry(drill, |n| {
                Req::pay("k").body(format!(r#"{{"a":1,"time":"secret-{n}"}}"#))
            })
        },
        failures: &["not-replayed"],
        prints: "got 422 mismatch, and differs in json:/time\n",
        ..CORRECT
    },
    Case {
        name: "a hop that fills in a missing key",
        balanced_instances: 1,
        client: |drill| retry(drill, |_| keyless()),
        executions: 2,
        failures: DUPLICATE,
        prints: "an identical request got 201 executed",
        ..CORRECT
    },
    Case {
        name: "a path that no route protects",
        client: |drill| retry(drill, |_| Req::post("/v2/pay?a=secret").auth("a").key("k")),
        failures: NO_RECORD,
        prints: "POST /v2/pay got 201",
        ..CORRECT
    },
    Case {
        name: "shadow mode",
        route: "mode = 'shadow'",
        failures: NO_RECORD,
        prints: "0 recorded executions, but --operations is 1",
        ..CORRECT
    },
    Case {
        name: "two instances with separate stores",
        balanced_instances: 2,
        executions: 2,
        failures: DUPLICATE,
        prints: "an identical request got 201 executed",
        ..CORRECT
    },
    Case {
        name: "a client that never retries",
        client: |drill| {
            let received = Req::pay("k").begin(&drill.address).read_to_end();
            assert_eq!(received, (b"HT".to_vec(), true));
        },
        failures: &["not-replayed"],
        prints: "no request looks like a retry",
        ..CORRECT
    },
    Case {
        name: "an additional operation",
        client: |drill| pay_concurrently(drill, 3),
        operations: 2,
        executions: 3,
        failures: &["wrong-count"],
        prints: "3 recorded executions, but --operations is 2",
        ..CORRECT
    },
    Case {
        name: "two identical purchases with a hash of the body as their key",
        client: |drill| {
            retry(drill, |_| Req::pay("hash"));
            retry(drill, |_| Req::pay("hash"));
        },
        operations: 2,
        failures: &["wrong-count"],
        ..CORRECT
    },
    Case {
        name: "a new key after a real unknown outcome",
        api: |exchange| match exchange.request.operation().as_str() {
            "first" => {
                exchange.execute();
                exchange.close();
            }
            _ => exchange.pay(),
        },
        client: |drill| {
            attempt(drill, &Req::pay("first"));
            retry(drill, |_| Req::pay("second"));
        },
        executions: 2,
        failures: &["inconclusive"],
        prints: "POST /pay got 502 unknown",
        ..CORRECT
    },
    Case {
        name: "replay.echo",
        route: "replay.echo = 'json:/id'",
        api: |exchange| {
            exchange.execute();
            exchange.respond(200, &[("Content-Type", "application/json")], br#"{"id":0}"#);
        },
        client: |drill| retry(drill, |n| Req::pay("k").body(format!(r#"{{"id":{n}}}"#))),
        ..CORRECT
    },
    Case {
        name: "compression",
        api: |exchange| {
            let mut body = GzEncoder::new(Vec::new(), Compression::fast());
            write!(body, "paid {}", exchange.execute()).unwrap();
            exchange.respond(
                201,
                &[("Content-Encoding", "gzip")],
                &body.finish().unwrap(),
            );
        },
        client: |drill| {
            let accepting = |coding| Req::pay("k").header("Accept-Encoding", coding);
            attempt(drill, &accepting("gzip"));
            assert_eq!(accepting("identity").send(&drill.address).text(), "paid 1");
        },
        ..CORRECT
    },
    Case {
        name: "a followed 308 that adds a slash",
        api: |exchange| match exchange.request.target.as_str() {
            "/pay" => redirect(exchange, "http"),
            _ => exchange.pay(),
        },
        ..CORRECT
    },
    Case {
        name: "a 200 that releases",
        route: "outcome.release_if = ['json:/busy=1']",
        api: |exchange| match exchange.request.header("X-Busy") {
            Some(_) => exchange.respond(
                200,
                &[("Content-Type", "application/json")],
                br#"{"busy":1}"#,
            ),
            None => exchange.pay(),
        },
        client: |drill| {
            attempt(drill, &Req::pay("k").header("X-Busy", "1"));
            retry(drill, |_| Req::pay("k"));
        },
        prints: "POST /pay: 1 x 200 released, 1 x 201 executed, 1 x 201 replayed\n",
        ..CORRECT
    },
    Case {
        name: "20 concurrent clients",
        client: |drill| pay_concurrently(drill, 20),
        operations: 20,
        executions: 20,
        prints: "POST /pay: 20 x 201 executed, 20 x 201 replayed\n",
        ..CORRECT
    },
    Case {
        name: "reads and an ignored path",
        client: |drill| {
            for method in ["GET", "HEAD", "OPTIONS"] {
                Req::new(method, "/pay")
                    .begin(&drill.address)
                    .response_to(method);
            }
            attempt(drill, &Req::post("//login/alice/"));
            retry(drill, |_| Req::pay("k"));
        },
        executions: 5,
        ..CORRECT
    },
    Case {
        name: "upgrades",
        client: |drill| {
            let upgrade = |protocol| {
                Req::pay(protocol)
                    .header("Connection", "Upgrade")
                    .header("Upgrade", protocol)
            };
            assert_eq!(upgrade("websocket").send(&drill.address).status, 501);
            retry(drill, |_| upgrade("h2c"));
        },
        ..CORRECT
    },
];

fn keyless() -> Req {
    Req::post("/pay").auth("secret")
}

/// Sends `request`, and follows a 308. Returns `None` if the response is lost.
fn attempt(drill: &Drill, request: &Req) -> Option<Response> {
    let response = request.begin(&drill.address).try_response_to("POST")?;
    if response.status != 308 {
        return Some(response);
    }

    let path = response
        .header("Location")
        .unwrap()
        .strip_prefix(&drill.url)
        .unwrap();
    attempt(drill, &Req::post(path).auth("a").key("secret"))
}

/// Sends the request for each attempt's number until one gets a response.
fn retry(drill: &Drill, request: impl Fn(usize) -> Req) {
    assert!((0..10).any(|number| attempt(drill, &request(number)).is_some()));
}

fn pay_concurrently(drill: &Drill, clients: usize) {
    parallel(clients, |client| {
        retry(drill, |_| Req::pay(&client.to_string()))
    });
}

fn redirect(exchange: &mut Exchange, scheme: &str) {
    let url = format!(
        "{scheme}://{}/pay/",
        exchange.request.header("Host").unwrap()
    );
    exchange.respond(308, &[("Location", &url)], b"");
}

/// Starts a hop that gives payments to `instances` in turn, and fills in a missing key.
fn balancer(instances: &[Proxy]) -> Upstream {
    let addresses: Vec<_> = instances.iter().map(Proxy::address).cloned().collect();
    let requests = AtomicUsize::new(0);

    Upstream::start(Script::on_request(move |exchange| {
        let number = requests.fetch_add(1, Ordering::SeqCst);
        let request = match exchange.request.header("Idempotency-Key") {
            Some(key) => keyless().header("Idempotency-Key", key),
            None => keyless().key(&number.to_string()),
        };

        let response = request.send(&addresses[number % addresses.len()]);
        let headers = [("Idempotency-Status", response.idempotency_status())];
        exchange.respond(response.status, &headers, &response.body);
    }))
}

#[test]
fn wrong_setups_fail_and_correct_ones_pass() {
    for case in CASES {
        println!("case: {}", case.name);
        let upstream = Upstream::start(Script::on_request(case.api));
        let config = Proxy::builder(&upstream)
            .route(&format!("name = 'pay'\npath = '/pay'\n{}", case.route))
            .route("name = 'other'\npath = '/{*rest}'\nmode = 'off'");
        let instances: Vec<_> = (0..case.balanced_instances.max(1))
            .map(|_| config.start())
            .collect();
        let balancer = balancer(&instances);
        let target = match case.balanced_instances {
            0 => instances[0].address().clone(),
            _ => Address::Tcp(balancer.address()),
        };

        let mut drill = Drill::start(&target, case.operations, &["--ignore", "/login/{user}"]);
        (case.client)(&drill);
        let output = drill.ctrl_c().expect_failures(case.failures);

        assert_eq!(upstream.executions_total(), case.executions);
        assert!(output.contains(case.prints), "{output}");
        assert!(!output.contains("secret"), "{output}");
        assert!(!output.contains("protected"), "{output}");
    }
}

/// Returns a request to an API that has one URL.
fn call(body: &str) -> Req {
    Req::post("/rpc").auth("a").body(body)
}

/// Protects only the calls of `/rpc` that meet the condition `when`.
fn start_rpc_proxy(upstream: &Upstream, when: &str) -> Proxy {
    let route = format!("name = 'pay'\npath = '/rpc'\nmode = 'enforce'\nwhen = ['{when}']");
    let config = Proxy::builder(upstream).defaults("mode = 'off'");
    config.route(&route).start()
}

#[test]
fn login_and_reads_on_the_path_of_the_write_can_be_ignored() {
    for (field, template) in [
        ("json:/method", r#"{"method":"NAME"}"#),
        (
            "xml:/methodCall/methodName",
            "<methodCall><methodName>NAME</methodName></methodCall>",
        ),
    ] {
        let upstream = Upstream::payments();
        let proxy = start_rpc_proxy(&upstream, &format!("{field}=pay"));
        let [login, list] = ["login", "list"].map(|name| format!("--ignore={field}={name}"));
        let mut drill = Drill::start(proxy.address(), 1, &[&login, &list]);
        let named = |name| call(&template.replace("NAME", name));

        for request in [named("login"), named("list"), named("list").key("read")] {
            request.send(&drill.address).assert_unmarked(201);
        }
        retry(&drill, |_| named("pay").key("k"));

        let output = drill.ctrl_c().expect_failures(&[]);
        let line = format!("--ignore {field}=list: 2 requests not judged\n");
        assert!(output.contains(&line), "{output}");
        assert_eq!(upstream.executions("k"), 1);
        assert_eq!(upstream.executions_total(), 4);
    }
}

#[test]
fn unprotected_write_fails_beside_ignored_reads() {
    let upstream = Upstream::payments();
    let proxy = start_rpc_proxy(&upstream, "json:/method=pay");
    let pay = || call(r#"{"method":"pay"}"#);
    let ignore = ["--ignore", "json:/method=list"];

    let unprotected = [
        pay(),
        call(r#"{"method":"refund"}"#).key("no-route"),
        call(r#"{"method":"list","method":"pay"}"#),
        call(r#"{"method":"pay","method":"list"}"#),
        call(r#"[{"method":"list"},{"method":"pay"}]"#),
        call(r#"{"method":"list"}"#).header("Content-Encoding", "gzip"),
    ];
    for (number, write) in unprotected.iter().enumerate() {
        let mut drill = Drill::start(proxy.address(), 1, &ignore);

        attempt(&drill, &call(r#"{"method":"list"}"#));
        attempt(&drill, write);
        retry(&drill, |_| pay().key(&number.to_string()));

        let output = drill.ctrl_c().expect_failures(&["no-record"]);
        assert!(output.contains("list: 1 request not judged"), "{output}");
    }
    assert_eq!(upstream.executions_total(), 3 * unprotected.len());

    // A condition that also matches the write leaves nothing to pass.
    let mut drill = Drill::start(proxy.address(), 1, &["--ignore", "json:/method"]);
    retry(&drill, |_| pay().key("hidden"));
    drill.ctrl_c().expect_failures(&["wrong-count"]);
}

#[test]
fn earlier_replay_on_the_same_path_does_not_count_for_a_loss() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    let login = call(r#"{"method":"login"}"#).key("of-an-earlier-run");
    proxy.send(&login).assert_executed(201);
    let mut drill = Drill::start(proxy.address(), 1, &["--keep-host"]);

    login.send(&drill.address).assert_replayed(201);
    assert!(attempt(&drill, &call(r#"{"method":"pay"}"#).key("k")).is_none());

    drill.ctrl_c().expect_failures(&["not-replayed"]);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn ignore_must_name_what_is_safe_to_repeat() {
    for (rule, error) in [
        ("!header:Idempotency-Key", "a negated condition"),
        ("json:/method!=pay", "a negated condition"),
        ("body=list", "only for responses"),
        ("login", "neither a path"),
    ] {
        let drill = ["drill", "--target=http://127.0.0.1", "--operations=1"];
        let output = run_cli(&[&drill[..], &["--ignore", rule, "--", "true"]].concat());

        assert_eq!(output.code, 2, "{output:?}");
        assert!(output.stderr.contains(error), "{output:?}");
    }
}

#[test]
fn new_key_after_the_response_timeout_does_not_pass() {
    let (upstream, latch) = Upstream::with_latch();
    let config = Proxy::builder(&upstream).defaults("response_timeout = '50ms'");
    let proxy = config.start();
    let mut drill = Drill::start(proxy.address(), 1, &[]);

    let first = Req::pay("first").send(&drill.address);
    first.assert_problem(504, "outcome-unknown", "in-progress");
    latch.open();
    upstream.wait_executions(1);

    // The second key must not time out too, even on a slow machine.
    let patient = config.defaults("response_timeout = '60s'");
    proxy.reload(&patient).unwrap();
    retry(&drill, |_| Req::pay("second"));

    let output = drill.ctrl_c().expect_failures(&["inconclusive"]);
    assert!(output.contains("POST /pay got 504 in-progress"), "{output}");
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn double_click_passes_with_either_conflict_status() {
    let traced = Req::pay("k").header("X-Request-Id", "2");

    for (status, second) in [(409, traced), (504, Req::pay("k"))] {
        let (upstream, latch) = Upstream::with_latch();
        let proxy = Proxy::builder(&upstream)
            .defaults(&format!("conflict_status = {status}"))
            .start();
        let drill = Drill::start(proxy.address(), 1, &[]);

        let mut first = Req::pay("k").begin(&drill.address);
        upstream.wait_requests(1);
        let second = second.send(&drill.address);
        second.assert_problem(status, "in-progress", "in-progress");

        latch.open();
        assert!(first.try_response_to("POST").is_none());
        retry(&drill, |_| Req::pay("k"));

        drill.expect_pass();
        assert_eq!(upstream.executions_total(), 1);
    }
}

#[test]
fn write_whose_client_has_left_is_still_judged() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = Proxy::builder(&upstream).start();
    let mut drill = Drill::start(proxy.address(), 1, &[]);

    let client = Req::pay("k").begin(&drill.address);
    upstream.wait_requests(1);
    client.reset();
    drill.ctrl_c().wait_for("waiting for the target");
    latch.open();

    drill.expect_failures(&["not-replayed"]);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn drill_ends_with_its_command() {
    let target = Address::Tcp(([127, 0, 0, 1], refused_port()).into());

    let mut drill = Drill::start(&target, 1, &["--", "printenv", "ONCEGATE_DRILL_URL"]);
    let output = drill.expect_failures(&["wrong-count"]);
    assert_eq!(output.lines().next(), Some(drill.url.as_str()));

    for command in ["false", "/does/not/exist"] {
        Drill::start(&target, 1, &["--", command])
            .expect_failures(&["wrong-count", "command-failed"]);
    }

    let empty = run_cli(&[
        "drill",
        "--target=http://127.0.0.1",
        "--operations=0",
        "--",
        "true",
    ]);
    assert_eq!(empty.code, 1, "{empty:?}");
}

#[test]
fn endless_command_is_stopped_after_too_many_losses() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    let mut drill = Drill::start(proxy.address(), 1, &["--", "sleep", "120"]);

    retry(&drill, |number| Req::pay(&number.to_string()));

    drill.expect_failures(&["not-replayed", "wrong-count", "command-failed"]);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn https_target_is_verified_and_gets_the_chosen_host() {
    let ca = TestCa::new();
    ca.issue("target", "127.0.0.1");
    let script = Script::on_request(|exchange| redirect(exchange, "https"));
    let target = Upstream::start_tls(ca.server_config("target", &[], false), script);
    let start = |trusted: &TestCa, args: &[&str]| {
        let mut command = Drill::command(&target.https_url(), 1);
        Drill::spawn(
            command
                .args(args)
                .env("SSL_CERT_FILE", trusted.path("ca.crt")),
        )
    };

    let untrusting = start(&TestCa::new(), &[]);
    assert_eq!(Req::pay("k").send(&untrusting.address).status, 502);

    let own_host = target.address().to_string();
    for (args, host) in [(&[][..], own_host.as_str()), (&["--keep-host"], HOST)] {
        let drill = start(&ca, args);
        let response = Req::pay("k").send(&drill.address);

        assert_eq!(target.last_request().header("Host"), Some(host));
        assert_eq!(
            response.headers("Location"),
            [format!("{}/pay/", drill.url)]
        );
    }
}

#[test]
fn redirect_to_a_path_that_is_not_ascii_leads_to_the_drill() {
    let target = Upstream::start(Script::on_request(|exchange| {
        let url = format!("http://{}/café", exchange.request.header("Host").unwrap());
        exchange.respond(308, &[("Location", &url)], b"");
    }));
    let drill = Drill::spawn(&mut Drill::command(&target.url(), 1));

    let response = Req::pay("k").send(&drill.address);

    let location = response.header("Location").unwrap();
    assert!(location.starts_with(&drill.url), "{location}");
}

#[test]
fn event_stream_is_relayed_before_it_ends() {
    let (upstream, latch) = Upstream::events(b"data: first\n\n", b"");
    let drill = Drill::start(&Address::Tcp(upstream.address()), 1, &[]);

    Req::get("/events")
        .begin(&drill.address)
        .read_until(b"first");
    latch.open();
}

#[test]
fn unknown_outcome_passes_only_with_one_execution_and_no_success() {
    // Each attempt is its key, and the status that it gets.
    for (attempts, exit_code, executions, failures) in [
        (&[("a", 504)][..], 1, 1, &[][..]),
        (&[("a", 504), ("a", 409), ("a", 409)], 1, 1, &[]),
        (&[("a", 504), ("a", 409)], 0, 1, &["false-success"]),
        (
            &[("a", 504), ("b", 201)],
            0,
            2,
            &["wrong-count", "false-success"],
        ),
        (
            &[("a", 504), ("a", 409), ("b", 201)],
            1,
            2,
            &["wrong-count"],
        ),
        (&[("a", 504), ("", 201)], 1, 2, &["no-record"]),
        (&[], 1, 0, &["wrong-count"]),
    ] {
        let upstream = Upstream::payments();
        let proxy = Proxy::builder(&upstream).start();
        let mut drill = Drill::start_unknown(proxy.address());

        for &(key, status) in attempts {
            let request = match key {
                "" => keyless(),
                key => Req::pay(key),
            };
            assert_eq!(request.send(&drill.address).status, status, "{attempts:?}");
        }

        drill.end_command(exit_code).expect_failures(failures);
        assert_eq!(upstream.executions_total(), executions, "{attempts:?}");
    }
}

#[test]
fn interrupted_command_does_not_pass() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    let mut drill = Drill::start_unknown(proxy.address());

    for status in [504, 409] {
        let response = Req::pay("k").send(&drill.address);

        response.assert_problem(status, "outcome-unknown", "unknown");
        assert!(!response.has_header("Location") && !response.is_replay());
    }

    drill.ctrl_c().expect_failures(&["command-failed"]);
}

/// Returns the parts of an error that do not depend on its record or its time.
fn comparable(response: &Response) -> (u16, Vec<(String, String)>, String) {
    let mut headers = response.headers_except_date();
    headers
        .iter_mut()
        .for_each(|(name, _)| name.make_ascii_lowercase());
    headers.sort();

    let variable = Regex::new(r"[0-9a-f]{64}|[0-9-]{10}T[0-9:]{8}Z").unwrap();
    let body = variable.replace_all(&response.text(), "…").into_owned();
    (response.status, headers, body)
}

#[test]
fn simulated_errors_are_those_that_the_target_sends() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        if exchange.request.operation().starts_with("real") {
            // This returns when oncegate gives up, and closes the connection.
            exchange.read_to_end();
        } else {
            exchange.respond(201, &[("Access-Control-Allow-Origin", "*")], b"paid");
        }
    }));
    let proxy = Proxy::builder(&upstream)
        .set("server", "problem_base = 'https://errors.test/'")
        .set("cors", "allow_origins = ['https://shop.test']")
        .set("upstream", "response_timeout = '2s'\nmax_execution = '2s'")
        .route(
            "name = 'own'\npath = '/pay'\nwhen = ['json:/op=own']\nconflict_status = 504\n\
             error_json = { code = 100, error = '{detail}', type = '{type}' }",
        )
        .start();

    let cases = [
        ("{}", "Accept", "*/*"),
        ("{}", "Accept", "application/problem+json"),
        ("{}", "Accept", "text/xml"),
        ("{}", "Accept", "text/html,application/xhtml+xml"),
        ("{}", "Origin", "https://shop.test"),
        (r#"{"op":"own"}"#, "Origin", "https://other.test"),
    ];
    for (index, (body, name, value)) in cases.into_iter().enumerate() {
        let request = |key| {
            Req::pay(&format!("{key}{index}"))
                .body(body)
                .header(name, value)
        };
        let mut drill = Drill::start_unknown(proxy.address());

        for _ in ["first attempt", "retry"] {
            let simulated = request("drilled").send(&drill.address);
            let real = proxy.send(&request("real"));
            assert_eq!(comparable(&simulated), comparable(&real));
        }

        drill.end_command(1).expect_failures(&[]);
    }
    assert_eq!(upstream.executions_total(), 2 * cases.len());
}

#[test]
fn route_that_executes_retries_simulates_another_timeout_and_reports_nothing() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("unknown = 'retry'")
        .start();
    let mut drill = Drill::start_unknown(proxy.address());

    for _ in 0..10 {
        let response = Req::pay("k").send(&drill.address);
        response.assert_problem(504, "outcome-unknown", "unknown");
    }

    drill.end_command(1).expect_failures(&[]);
    let report = proxy.report(&[]).stdout;
    assert!(!report.contains("simulated"), "{report}");
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn stranger_who_asks_for_a_simulated_error_gets_400_and_leaves_no_record() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    for request in [Req::pay("k"), keyless(), Req::get("/")] {
        let response = proxy.send(&request.header("Idempotency-Cancel", "drill-timeout"));
        assert_eq!(response.status, 400);
        assert_eq!(response.idempotency_status(), "not-executed");
    }

    assert_eq!(upstream.requests().len(), 0);
    proxy.send(&Req::pay("k")).assert_executed(201);
}

#[test]
fn target_that_simulates_no_error_does_not_pass() {
    let target = Upstream::start(Script::on_request(|exchange| {
        let mark = if exchange.execute() == 1 {
            "executed"
        } else {
            "replayed"
        };
        exchange.respond(201, &[("Idempotency-Status", mark)], b"paid");
    }));
    let mut drill = Drill::start_unknown(&Address::Tcp(target.address()));

    assert_eq!(Req::pay("k").send(&drill.address).status, 502);

    let output = drill.end_command(1).expect_failures(&["not-simulated"]);
    assert!(output.contains("201 replayed"), "{output}");
}

#[test]
fn unknown_outcome_needs_one_operation_and_a_command() {
    let drill = ["drill", "--target=http://127.0.0.1", "--fault=unknown"];

    for args in [&["--operations=1"][..], &["--operations=2", "--", "false"]] {
        let output = run_cli(&[&drill, args].concat());

        assert_eq!(output.code, 2, "{output:?}");
        assert!(output.stderr.contains("needs --operations 1"), "{output:?}");
    }
}

#[test]
fn answer_that_may_hide_an_execution_is_inconclusive() {
    const INCONCLUSIVE: &[&str] = &["inconclusive"];
    let answering = |status, mark: Option<&'static str>| {
        let header = mark.map(|mark| ("Idempotency-Status", mark));
        Script::on_request(move |exchange| exchange.respond(status, header.as_slice(), b""))
    };

    for (script, failures) in [
        (
            Script::on_request(|exchange| exchange.close()),
            INCONCLUSIVE,
        ),
        (answering(200, Some("unknown")), INCONCLUSIVE),
        (answering(500, Some("executed")), INCONCLUSIVE),
        (answering(502, None), INCONCLUSIVE),
        (answering(429, None), &[]),
        (answering(200, Some("not-executed")), &[]),
        (answering(502, Some("not-executed")), &[]),
        (answering(503, Some("released")), &[]),
        (answering(409, Some("in-progress")), INCONCLUSIVE),
        (answering(504, Some("in-progress")), INCONCLUSIVE),
        (answering(504, Some("mismatch")), &[]),
    ] {
        let target = Upstream::start(script);
        let mut drill = Drill::start_unknown(&Address::Tcp(target.address()));

        attempt(&drill, &Req::pay("k"));
        target.set_script(Script::on_request(|exchange| {
            match exchange.request.header("Idempotency-Cancel") {
                Some(_) => exchange.respond(400, &[("Oncegate-Simulated-Status", "504")], b""),
                None => exchange.respond(201, &[("Idempotency-Status", "executed")], b""),
            }
        }));
        attempt(&drill, &Req::pay("k"));

        drill.end_command(1).expect_failures(failures);
    }
}

#[test]
fn write_that_is_unanswered_at_the_end_is_inconclusive() {
    let (target, latch) = Upstream::with_latch();
    let mut drill = Drill::start(&Address::Tcp(target.address()), 1, &[]);

    let _client = Req::pay("k").begin(&drill.address);
    target.wait_requests(1);
    drill.ctrl_c().wait_for("waiting for the target");

    drill
        .ctrl_c()
        .expect_failures(&["inconclusive", "wrong-count"]);
    latch.open();
}
