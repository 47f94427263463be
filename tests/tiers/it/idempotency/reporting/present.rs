//! The report leads with what is wrong now, and is short if nothing is.

use regex::Regex;

use crate::support::{
    client::{Req, parallel},
    h2_client::H2Client,
    proxy::Proxy,
    report::{self, report, wait_for_findings, wait_for_recent},
    upstream::Upstream,
};

/// Waits until running executions are reported, and returns the line after the headline.
fn wait_for_running(proxy: &Proxy) -> String {
    wait_for_findings(proxy, &["warning api api-slow"]);

    let text = report(proxy, &["--check"]);
    text.lines().nth(1).unwrap().to_owned()
}

#[test]
fn hanging_executions_are_counted_after_five_seconds_with_or_without_their_clients() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = Proxy::builder(&upstream)
        .route("name = 'form'\npath = '/form'\nkey.sources = ['request-hash']")
        .route("name = 'watched'\npath = '/watched'\nmode = 'shadow'")
        .route(
            "name = 'lookup'\npath = '/lookup'\nscope = ['forward-auth']\n\
             forward_auth = { request = 'GET /me', identity = 'json:/absent' }",
        )
        .start();

    let mut h2 = H2Client::connect(proxy.address());
    let mut reset = h2.start(H2Client::pay("reset"), true);
    let closed = Req::pay("closed").begin(proxy.address());
    let shadowed = Req::post("/watched").auth("a").key("twice");
    let form = Req::post("/form").auth("a");
    let lookup = Req::post("/lookup").auth("a").key("k");
    let _waiting = [&Req::pay("waiting"), &form, &lookup, &shadowed, &shadowed]
        .map(|request| request.begin(proxy.address()));
    latch.wait_for_waiters(7);
    H2Client::reset(&mut reset, h2::Reason::CANCEL);
    drop(closed);

    // An age below five seconds would show that the line came too early.
    let line = wait_for_running(&proxy);
    let pattern = r"^  ! API: .*\(7 requests are running at the API, the oldest for ([5-9]|\d\d) s";
    assert!(Regex::new(pattern).unwrap().is_match(&line), "{line}");

    latch.open();
    proxy.wait_until("nothing is running", || {
        !report::fetch(&proxy)["findings"]
            .to_string()
            .contains("running at the API")
    });
    assert_eq!(upstream.requests().len(), 7);
}

#[test]
fn retries_that_wait_for_a_hanging_execution_are_counted() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = Proxy::builder(&upstream)
        .defaults("in_flight = 'wait'")
        .defaults("wait_timeout = '60s'")
        .start();

    let mut clients = [(); 3].map(|()| Req::pay("k").begin(proxy.address()));
    proxy.wait_for_waiters(2);

    let line = wait_for_running(&proxy);
    assert!(line.ends_with("; 2 more waiting)"), "{line}");

    latch.open();
    for client in &mut clients {
        assert_eq!(client.response().status, 201);
    }
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn double_clicks_are_not_executed_again_and_are_no_failures() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = Proxy::builder(&upstream).start();
    let mut first = Req::pay("k").begin(proxy.address());
    latch.wait_for_waiters(1);

    for _ in 0..3 {
        assert_eq!(proxy.send(&Req::pay("k")).problem_type(), "in-progress");
    }
    let text = report(&proxy, &[]);
    assert!(text.contains("no request with a key has fin"), "{text}");

    latch.open();
    first.response().assert_executed(201);
    for _ in 0..2 {
        proxy.send(&Req::pay("k")).assert_replayed(201);
    }
    let answers = [
        "3 409 in-progress in-progress",
        "2 201 replayed",
        "1 201 executed",
    ];
    wait_for_recent(&proxy, "_defaults", &answers);

    let text = report(&proxy, &["--check"]);
    let repeats = " ago.\n5 repeated requests were not executed again: 2 got a replay, 3 came \
                   while the first was running.\n\n";
    assert!(text.contains(": 3 of 3 protected requests got"), "{text}");
    assert!(text.contains(repeats), "{text}");
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn outage_is_said_once_after_the_headline_with_its_waiting_requests() {
    let upstream = Upstream::payments();
    upstream.stop();
    let builder = |wait: &str| {
        Proxy::builder(&upstream)
            .set("upstream", "health_uri = '/health'")
            .set("upstream", &format!("try_duration = '{wait}'"))
    };
    let proxy = builder("1s").start();
    parallel(5, |number| proxy.send(&Req::pay(&number.to_string())));
    wait_for_findings(&proxy, &["error api api-unreachable"]);

    proxy.reload(&builder("5m")).unwrap();
    let _waiting = ["a", "b"].map(|key| Req::pay(key).begin(proxy.address()));
    proxy.wait_for_waiters(2);

    let output = proxy.report(&["--check"]);
    let lines: Vec<_> = output.stdout.lines().collect();
    assert!(lines[1].starts_with("  ✗ API: unreachable ("), "{output:?}");
    assert!(lines[1].contains("; 2 requests waiting"), "{output:?}");
    assert_eq!((lines[3], output.code), ("", 1));
    assert_eq!(output.stdout.matches("the health check of").count(), 1);
    assert_eq!(upstream.executions_total(), 0);
}

#[test]
fn healthy_report_with_three_routes_has_at_most_nine_lines() {
    let upstream = Upstream::payments();
    let names = ["pay", "refund", "payout"];
    let mut builder = Proxy::builder(&upstream);
    for name in names {
        builder = builder.route(&format!("name = '{name}'\npath = '/{name}'"));
    }
    let proxy = builder.start();

    for name in names {
        let request = Req::post(&format!("/{name}")).auth("a").key(name);
        proxy.send(&request).assert_executed(201);
        proxy.send(&request).assert_replayed(201);
        wait_for_recent(&proxy, name, &["1 201 executed", "1 201 replayed"]);
    }

    // Two of these lines are the note about this test's store.
    let text = report(&proxy, &["--check"]);
    assert!(text.lines().count() <= 9, "{text}");
    assert!(text.ends_with("\npayout (enforce): 1 executed, 1 replayed\n"));
    assert!(!text.contains("_defaults") && !text.contains("does not answer"));
    assert_eq!(upstream.executions_total(), 3);
}
