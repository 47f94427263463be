//! `upstream.health_uri` and `upstream.try_duration`: what is sent while the API is down, and what
//! becomes of the requests that wait for it.

use std::{
    fs,
    os::unix::fs::symlink,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU16, Ordering::SeqCst},
    },
    time::Instant,
};

use crate::support::{
    cancel::{cancel, expect_cancelled, payment, with_verified_callers},
    client::{Client, Req, Response},
    doctor::{check_status, doctor},
    metrics::Scrape,
    probe::{lose_response, not_found, pay, with_probe},
    proxy::{Proxy, ProxyBuilder},
    report,
    sync::Latch,
    upstream::{BlackHole, Exchange, Request, Script, Upstream},
};

const DOWN: &str = "an upstream address is down";

/// An upstream with a health path, whose status the test sets.
struct Api {
    upstream: Upstream,
    health: Arc<AtomicU16>,
}

impl Api {
    fn start(health: u16, handler: impl Fn(&mut Exchange) + Send + Sync + 'static) -> Self {
        Self::on(Upstream::payments(), health, handler)
    }

    fn on(
        upstream: Upstream,
        health: u16,
        handler: impl Fn(&mut Exchange) + Send + Sync + 'static,
    ) -> Self {
        let api = Self {
            upstream,
            health: Arc::new(health.into()),
        };
        api.set_handler(handler);
        api
    }

    fn set_handler(&self, handler: impl Fn(&mut Exchange) + Send + Sync + 'static) {
        let health = Arc::clone(&self.health);
        self.upstream
            .set_script(Script::on_request(move |exchange| {
                if exchange.request.target == "/health" {
                    exchange.respond(health.load(SeqCst), &[], b"");
                } else {
                    handler(exchange);
                }
            }));
    }

    /// Returns a configuration in which no wait ends by itself.
    fn builder(&self) -> ProxyBuilder {
        Proxy::builder(&self.upstream)
            .set("upstream", "health_uri = '/health'")
            .set("upstream", "try_duration = '5m'")
    }

    /// Changes the health status, and waits until `proxy` has marked the API up or down.
    fn set_health(&self, status: u16, proxy: &Proxy) {
        self.health.store(status, SeqCst);
        proxy.wait_until("the health check", || is_down(proxy) == (status >= 500));
    }

    fn requests_to(&self, prefix: &str) -> Vec<Request> {
        let mut requests = self.upstream.requests();
        requests.retain(|request| request.target.starts_with(prefix));
        requests
    }

    /// Returns the key of each payment that has arrived.
    fn payments(&self) -> Vec<String> {
        let mut requests = self.upstream.requests();
        requests.retain(|request| request.method == "POST");
        requests.iter().map(Request::operation).collect()
    }
}

/// Returns the setting that lists all of `apis`.
fn urls(apis: &[Api]) -> String {
    let urls: Vec<_> = apis.iter().map(|api| api.upstream.url()).collect();
    format!("url = {urls:?}")
}

/// Waits until a probe for the unknown outcome of `retry` would be believed. `Retry-After`
/// disappears once `probe.settle` has passed.
fn wait_until_settled(apis: &[Api], proxy: &Proxy, retry: &Req) {
    for api in apis {
        api.set_handler(|exchange| exchange.respond(400, &[], b""));
    }
    proxy.wait_until("probe.settle", || {
        !proxy.send(retry).has_header("retry-after")
    });
}

/// Returns a payment whose key has no quotes, so that its probe ends after the first 404.
fn unquoted_payment(key: &str) -> Req {
    payment(key)
        .without("idempotency-key")
        .header("Idempotency-Key", key)
}

/// Starts an upstream that is reached through the symbolic `link`. Removing that refuses new
/// connections, and leaves the open ones alone.
fn upstream_behind(link: &Path) -> Upstream {
    let socket = link.with_extension("sock");
    symlink(&socket, link).unwrap();
    Upstream::start_unix(socket, Script::pay())
}

fn is_down(proxy: &Proxy) -> bool {
    Scrape::fetch(proxy).get("oncegate_upstream_down") == 1.0
}

/// Sends each request once the previous one is waiting.
fn queue<const N: usize>(proxy: &Proxy, requests: [Req; N]) -> [Client; N] {
    let mut waiters = 0;
    requests.map(|request| {
        let client = request.begin(proxy.address());
        waiters += 1;
        proxy.wait_for_waiters(waiters);
        client
    })
}

#[track_caller]
fn expect_executed(client: &mut Client) {
    client.response().assert_executed(201);
}

#[track_caller]
fn expect_unreachable(response: &Response) {
    response.assert_problem(502, "upstream-unreachable", "not-executed");
    assert_eq!(response.header("retry-after"), Some("1"));
}

/// Answers `GET /me` for everyone but `stranger`, and executes other requests.
fn identify_or_pay(exchange: &mut Exchange) {
    let credential = exchange.request.header("authorization").unwrap_or_default();
    match exchange.request.target.as_str() {
        "/me" if credential.ends_with("stranger") => exchange.respond(401, &[], b""),
        "/me" => exchange.respond(200, &[], br#"{"id": 1}"#),
        _ => exchange.pay(),
    }
}

/// Returns a handler that holds `GET /hang` until `latch` opens, and executes other requests.
fn hang_checks(latch: &Latch) -> impl Fn(&mut Exchange) + use<> {
    let latch = latch.clone();
    move |exchange| match exchange.request.target.as_str() {
        "/hang" => latch.wait(),
        _ => exchange.pay(),
    }
}

fn with_forward_auth(builder: ProxyBuilder) -> ProxyBuilder {
    builder
        .defaults("scope = ['forward-auth']")
        .defaults("forward_auth.request = 'GET /me'")
        .defaults("forward_auth.identity = 'json:/id'")
}

#[test]
fn without_health_uri_nothing_is_checked_and_nothing_waits() {
    let api = Api::start(503, pay);
    let proxy = Proxy::builder(&api.upstream).start();
    proxy.send(&Req::pay("k1")).assert_executed(201);

    api.upstream.stop();
    expect_unreachable(&proxy.send(&Req::pay("k2")));
    assert_eq!(api.upstream.requests().len(), 1);
}

#[test]
fn wrong_settings_name_their_remedy() {
    for (line, message) in [
        ("try_duration = '8s'", "requires `upstream.health_uri`"),
        (
            "health_uri = '/'\ntry_duration = '24h'",
            "must be longer than `upstream.try_duration`",
        ),
        ("health_uri = 'health'", "starting with `/`"),
        ("health_uri = 'ftp://api/health'", "starting with `/`"),
        ("health_uri = 'https://a:b@api/'", "cannot send credentials"),
        ("health_uri = 'http://api:90001/'", "up to 65535"),
        (
            "health_uri = 'http://127.0.0.1:9001/ready'",
            "checks go to the API's own port",
        ),
    ] {
        let builder = ProxyBuilder::new("http://127.0.0.1:9").set("upstream", line);

        let (code, log) = builder.start_expecting_exit();
        assert_eq!(code, 78);
        assert!(log.contains(message), "{log}");
    }
}

#[test]
fn url_sets_only_the_host_and_scheme() {
    for (path, target) in [
        ("/health?deep=1", "/health?deep=1"),
        ("", "/"),
        ("?up", "/?up"),
    ] {
        let upstream = Upstream::payments();
        let _proxy = Proxy::builder(&upstream)
            .set("upstream", "host = 'upstream'")
            .env("ONCEGATE_HEALTH_URI", &format!("https://shop.test{path}"))
            .start();

        upstream.wait_requests(1);
        let check = upstream.last_request();
        assert_eq!((&*check.method, &*check.target), ("GET", target));
        assert_eq!(check.header("host"), Some("shop.test"));
        assert_eq!(check.header("x-forwarded-proto"), Some("https"));
    }
}

#[test]
fn url_may_have_the_port_of_any_address() {
    let apis = [200, 200].map(|health| Api::start(health, pay));
    let uri = format!("health_uri = '{}/health'", apis[1].upstream.url());
    let builder = apis[0].builder().set("upstream", &urls(&apis));

    let proxy = builder.set("upstream", &uri).start();
    proxy.send(&Req::pay("k1")).assert_executed(201);
}

#[test]
fn doctor_and_report_warn_unless_the_check_gets_a_2xx() {
    for (status, verdict, notes) in [
        (200, "ok", vec![]),
        (301, "warn", vec!["health-check"]),
        (503, "warn", vec!["api-unreachable"]),
    ] {
        let api = Api::start(status, pay);
        let builder = api.builder();
        let proxy = builder.start();

        // The second check follows the end of the first.
        api.upstream.wait_requests(2);
        assert_eq!(report::kinds(&report::fetch(&proxy)), notes);
        assert_eq!(proxy.admin_get("/readyz").status, 200);

        let (_, rows) = doctor(&builder.file());
        assert_eq!(check_status(&rows, "health check"), verdict);
    }
}

#[test]
fn request_whose_connection_is_refused_waits_for_the_restart() {
    let api = Api::start(200, pay);
    let proxy = api.builder().start();
    proxy.send(&Req::pay("k1")).assert_executed(201);

    api.upstream.stop();
    let [mut waiter] = queue(&proxy, [Req::pay("k2")]);
    proxy.wait_event(DOWN);
    proxy.send(&Req::pay("k1")).assert_replayed(201);

    api.upstream.restart();
    expect_executed(&mut waiter);
    assert_eq!(api.payments(), ["k1", "k2"]);

    proxy.wait_event("an upstream address is up");
    assert_eq!(proxy.log_count("an upstream address is"), 2);
}

#[test]
fn refused_request_tries_again_while_the_address_is_up() {
    let directory = tempfile::tempdir().unwrap();
    let (link, moved) = (directory.path().join("api"), directory.path().join("moved"));

    // The first check never ends, so no other can mark the address down.
    let latch = Latch::new();
    let api = Api::on(upstream_behind(&link), 200, hang_checks(&latch));
    let proxy = api
        .builder()
        .set("upstream", &format!("url = 'unix:{}'", link.display()))
        .set("upstream", "health_uri = '/hang'")
        .start();
    proxy.wait_until("the slow check", || !is_down(&proxy));

    fs::rename(&link, &moved).unwrap();
    let [mut waiter] = queue(&proxy, [Req::pay("k1")]);
    fs::rename(&moved, &link).unwrap();

    expect_executed(&mut waiter);
    assert_eq!(api.payments(), ["k1"]);
    assert_eq!(proxy.log_count(DOWN), 0);
    latch.open();
}

#[test]
fn key_stays_free_when_time_runs_out() {
    let api = Api::start(200, pay);
    api.upstream.stop();
    let proxy = api.builder().set("upstream", "try_duration = '1s'").start();
    expect_unreachable(&proxy.send(&Req::pay("k1")));

    api.upstream.restart();
    api.set_health(200, &proxy);
    proxy.send(&Req::pay("k1")).assert_executed(201);
    assert_eq!(api.payments(), ["k1"]);
}

#[test]
fn stranger_who_provokes_500s_stops_nobody() {
    let api = Api::start(200, |exchange| match exchange.request.target.as_str() {
        "/bug" => exchange.respond(500, &[], b""),
        _ => exchange.pay(),
    });
    let started = Instant::now();
    let proxy = api.builder().start();

    for number in 0..50 {
        let key = format!("k{number}");
        let attack = Req::post("/bug").key(&key).auth("stranger");
        proxy.send(&attack).assert_executed(500);
        proxy.send(&Req::pay(&key)).assert_executed(201);
    }

    assert_eq!(api.upstream.executions_total(), 50);
    assert_eq!(proxy.log_count(DOWN), 0);
    let checks = api.requests_to("/health").len() as u128;
    assert!(checks <= 1 + started.elapsed().as_millis() / 100);
}

#[test]
fn broken_health_path_does_not_stop_a_working_api() {
    let api = Api::start(500, pay);
    let proxy = api.builder().set("upstream", "try_duration = '1s'").start();
    proxy.wait_event(DOWN);

    for key in ["trial", "k1", "k2"] {
        proxy.send(&Req::pay(key)).assert_executed(201);
    }
    assert_eq!(api.payments(), ["trial", "k1", "k2"]);
    assert_eq!(report::kinds(&report::fetch(&proxy)), ["health-check"]);

    api.set_health(502, &proxy);
}

#[test]
fn slow_check_runs_alone_and_its_late_answer_counts() {
    let latch = Latch::new();
    let blocker = latch.clone();
    let api = Api::start(200, move |exchange| {
        if exchange.request.target != "/slow" {
            return exchange.pay();
        }
        blocker.wait();
        exchange.respond(503, &[], b"");
    });
    let builder = api.builder().set("upstream", "health_uri = '/slow'");
    let proxy = builder.start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    let report = report::fetch(&proxy);
    assert_eq!(report::kinds(&report), ["health-check"]);
    assert!(report.to_string().contains("takes over 2s"), "{report}");

    // `doctor` sends a check of its own, which takes longer than the interval of the proxy's.
    let (_, rows) = doctor(&builder.file());
    assert_eq!(check_status(&rows, "health check"), "warn");
    assert_eq!(api.requests_to("/slow").len(), 2);
    assert_eq!(proxy.log_count(DOWN), 0);

    latch.open();
    proxy.wait_event(DOWN);
    assert_eq!(api.payments(), ["k1"]);
}

#[test]
fn check_that_hangs_after_a_restart_does_not_prevent_a_trial() {
    let latch = Latch::new();
    let api = Api::start(200, hang_checks(&latch));
    api.upstream.stop();
    let proxy = api
        .builder()
        .set("upstream", "health_uri = '/hang'")
        .set("upstream", "try_duration = '0s'")
        .start();
    proxy.wait_event(DOWN);

    api.upstream.restart();
    proxy.wait_until("a trial", || proxy.send(&Req::pay("trial")).status == 201);
    proxy.send(&Req::pay("k1")).assert_executed(201);

    assert_eq!(api.payments(), ["trial", "k1"]);
    assert_eq!(api.requests_to("/hang").len(), 1);
    latch.open();
}

#[test]
fn trial_overrules_every_address_whose_check_gets_the_same_status() {
    let apis = [503; 4].map(|health| Api::start(health, pay));
    let builder = apis[0].builder().set("upstream", &urls(&apis));
    let proxy = builder.set("upstream", "try_duration = '0s'").start();
    proxy.wait_until("all checks", || proxy.log_count(DOWN) == 4);

    for number in 0..9 {
        let key = format!("k{number}");
        proxy.send(&Req::pay(&key)).assert_executed(201);
    }

    let mut executions = apis.each_ref().map(|api| api.upstream.executions_total());
    executions.sort_unstable();
    assert_eq!(executions, [2, 2, 2, 3]);
}

#[test]
fn broken_address_goes_down_again_once_the_check_of_another_passes() {
    let apis = [
        Api::start(503, pay),
        Api::start(503, |exchange| exchange.respond(500, &[], b"")),
    ];
    let [working, broken] = &apis;
    let builder = working.builder().set("upstream", &urls(&apis));
    let proxy = builder.set("upstream", "try_duration = '0s'").start();
    proxy.wait_until("both checks", || proxy.log_count(DOWN) == 2);
    proxy.send(&Req::pay("trial")).assert_executed(201);

    working.health.store(200, SeqCst);
    proxy.wait_until("the end of the overruling", || proxy.log_count(DOWN) == 3);

    for key in ["k1", "k2", "k3", "k4"] {
        proxy.send(&Req::pay(key)).assert_executed(201);
    }
    assert_eq!((working.payments().len(), broken.payments().len()), (5, 0));
}

#[test]
fn stored_redirect_is_a_successful_trial() {
    let api = Api::start(500, |exchange| {
        exchange.respond(303, &[("location", "/orders/1")], b"");
    });
    let proxy = api.builder().set("upstream", "try_duration = '0s'").start();
    proxy.wait_event(DOWN);

    for key in ["trial", "k1", "k2"] {
        proxy.send(&Req::pay(key)).assert_executed(303);
    }
    assert_eq!(api.payments(), ["trial", "k1", "k2"]);
}

#[test]
fn stranger_whose_keys_are_released_uses_up_no_trial() {
    let api = Api::start(500, |exchange| match exchange.request.target.as_str() {
        "/admin" => exchange.respond(401, &[], b""),
        _ => exchange.pay(),
    });
    let proxy = api.builder().set("upstream", "try_duration = '0s'").start();
    proxy.wait_event(DOWN);

    for key in ["s1", "s2", "s3"] {
        let attack = Req::post("/admin").key(key).auth("stranger");
        proxy.send(&attack).assert_released(401);
    }
    assert!(is_down(&proxy));

    proxy.send(&Req::pay("trial")).assert_executed(201);
    assert_eq!(api.payments(), ["s1", "s2", "s3", "trial"]);
}

#[test]
fn trial_whose_lookup_agrees_with_the_check_is_answered_like_any_request_in_an_outage() {
    for status in [503, 404] {
        let api = Api::start(200, move |exchange| exchange.respond(status, &[], b""));
        let builder = api.builder().set("upstream", "try_duration = '0s'");
        let proxy = with_forward_auth(builder).start();
        api.set_health(200, &proxy);

        api.health.store(status, SeqCst);
        proxy.wait_event(DOWN);

        expect_unreachable(&proxy.send(&Req::pay("k1")));
        assert_eq!(api.requests_to("/me").len(), 1);
        assert!(api.payments().is_empty());
    }
}

#[test]
fn stalled_upload_does_not_keep_the_trial_from_another_request() {
    let api = Api::start(500, identify_or_pay);
    let builder = api.builder().set("upstream", "try_duration = '0s'");
    let proxy = with_forward_auth(builder).start();
    proxy.wait_event(DOWN);

    let upload = Req::pay("stalled").header("Expect", "100-continue");
    let mut stalled = proxy.send_raw(upload.head_bytes());
    stalled.read_until(b"100 Continue");

    proxy.send(&Req::pay("trial")).assert_executed(201);
    assert_eq!(api.payments(), ["trial"]);
}

#[test]
fn address_that_drops_packets_is_down_and_prevents_no_trial() {
    let (api, black_hole) = (Api::start(500, pay), BlackHole::open());
    let urls = [api.upstream.url(), black_hole.url()];
    let proxy = api
        .builder()
        .set("upstream", &format!("url = {urls:?}"))
        .set("upstream", "try_duration = '0s'")
        .start();
    proxy.wait_until("both checks", || proxy.log_count(DOWN) == 2);

    for key in ["trial", "k1", "k2"] {
        proxy.send(&Req::pay(key)).assert_executed(201);
    }
    assert_eq!(api.payments(), ["trial", "k1", "k2"]);
}

#[test]
fn slow_tls_handshake_does_not_mark_an_address_down() {
    // The kernel accepts the connection, and nothing answers the handshake.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let proxy = ProxyBuilder::new(&format!("https://{}", listener.local_addr().unwrap()))
        .set("upstream", "health_uri = '/health'")
        .set("upstream", "connect_timeout = '500ms'")
        .start();

    proxy.wait_until("the slow check", || !is_down(&proxy));
    assert_eq!(proxy.log_count(DOWN), 0);
}

#[test]
fn unprotected_requests_do_not_bring_a_check_forward() {
    let api = Api::start(200, |exchange| exchange.respond(503, &[], b""));
    let started = Instant::now();
    let proxy = api.builder().start();

    proxy.wait_until("three checks", || {
        assert_eq!(proxy.send(&Req::get("/page")).status, 503);
        api.requests_to("/health").len() >= 3
    });

    let checks = api.requests_to("/health").len() as u64;
    assert!(checks <= 1 + started.elapsed().as_secs());
}

#[test]
fn check_that_has_passed_and_then_gets_404_marks_the_address_down() {
    let api = Api::start(200, not_found);
    let builder = api.builder();
    let proxy = builder.start();
    api.set_health(200, &proxy);

    api.health.store(404, SeqCst);
    proxy.wait_event(DOWN);
    let [mut waiter] = queue(&proxy, [Req::pay("k1")]);
    assert!(api.payments().is_empty());

    // Another path has never passed, so its 404 only shows that the API lacks it.
    api.set_handler(|exchange| match exchange.request.method.as_str() {
        "GET" => not_found(exchange),
        _ => exchange.pay(),
    });
    let other_path = builder.set("upstream", "health_uri = '/'");
    proxy.reload(&other_path).unwrap();

    expect_executed(&mut waiter);
    assert_eq!(api.payments(), ["k1"]);
}

#[test]
fn trial_that_gets_a_client_error_leaves_the_address_down() {
    let api = Api::start(500, |exchange| exchange.respond(400, &[], b""));
    let proxy = api.builder().set("upstream", "try_duration = '0s'").start();
    proxy.wait_event(DOWN);

    proxy.send(&Req::pay("trial")).assert_executed(400);
    assert!(is_down(&proxy));
    assert_eq!(api.payments(), ["trial"]);
}

/// Otherwise all waiting requests would be sent, and get unknown outcomes too.
#[test]
fn trial_whose_response_is_lost_leaves_the_address_down() {
    let api = Api::start(500, lose_response);
    let proxy = api.builder().set("upstream", "try_duration = '0s'").start();
    proxy.wait_event(DOWN);

    let response = proxy.send(&Req::pay("trial"));
    response.assert_problem(502, "outcome-unknown", "unknown");
    assert!(is_down(&proxy));
    assert_eq!(api.payments(), ["trial"]);
}

#[test]
fn trial_is_neither_a_takeover_nor_used_up_by_a_denied_lookup() {
    let api = Api::start(200, |exchange| {
        match exchange.request.operation().as_str() {
            "lost" => lose_response(exchange),
            _ => identify_or_pay(exchange),
        }
    });
    let proxy = with_forward_auth(api.builder())
        .set("upstream", "try_duration = '0s'")
        .defaults("unknown = 'retry'")
        .start();
    let send = |key, user| proxy.send(&Req::post("/pay").key(key).auth(user));

    api.set_health(200, &proxy);
    send("lost", "alice").assert_problem(502, "outcome-unknown", "unknown");
    api.set_health(500, &proxy);

    send("lost", "alice").assert_problem(409, "outcome-unknown", "unknown");
    send("denied", "stranger").assert_marked(401, "not-executed");
    send("trial", "bob").assert_executed(201);
    assert_eq!(api.payments(), ["lost", "trial"]);
}

#[test]
fn address_that_is_down_gets_only_unprotected_requests_and_only_if_all_are_down() {
    let (up, down) = (Api::start(200, pay), Api::start(503, pay));
    let urls = [up.upstream.url(), down.upstream.url()];
    let proxy = up
        .builder()
        .set("upstream", &format!("url = {urls:?}"))
        .start();

    for key in ["k1", "k2", "k3", "k4"] {
        proxy.send(&Req::pay(key)).assert_executed(201);
        proxy.send(&Req::get("/page"));
    }
    assert_eq!(up.upstream.executions_total(), 8);
    assert_eq!(down.upstream.executions_total(), 0);

    up.upstream.stop();
    let _waiter = queue(&proxy, [Req::pay("k5")]);
    proxy.send(&Req::get("/page"));
    assert_eq!(down.requests_to("/page").len(), 1);
    assert!(down.payments().is_empty());
}

#[test]
fn waiters_do_not_wait_for_each_other() {
    let latch = Latch::new();
    let blocker = latch.clone();
    let api = Api::start(503, move |exchange| {
        blocker.wait();
        exchange.pay();
    });
    let proxy = api.builder().start();
    let mut waiters = queue(&proxy, ["k1", "k2", "k3", "k4", "k5", "k6"].map(Req::pay));

    api.set_health(200, &proxy);
    latch.wait_for_waiters(6);
    latch.open();

    waiters.iter_mut().for_each(expect_executed);
    assert_eq!(api.upstream.executions_total(), 6);
}

#[test]
fn waiters_count_towards_their_own_limit_and_not_as_new_keys() {
    let api = Api::start(503, pay);
    let proxy = api
        .builder()
        .set("limits", "new_keys_per_caller = 1")
        .set("limits", "waiters = 6")
        .start();

    let mut waiters = queue(&proxy, ["k1", "k2", "k3", "k4", "k5", "k6"].map(Req::pay));
    expect_unreachable(&proxy.send(&Req::pay("k7")));

    api.set_health(200, &proxy);
    waiters.iter_mut().for_each(expect_executed);
    assert_eq!(api.upstream.executions_total(), 6);
}

#[test]
fn max_executions_applies_after_the_wait_and_only_to_its_route() {
    let latch = Latch::new();
    let blocker = latch.clone();
    let api = Api::start(200, move |exchange| {
        if exchange.request.target == "/export" {
            blocker.wait();
        }
        exchange.pay();
    });
    let route = "name = 'export'\npath = '/export'\nmax_executions = 1";
    let proxy = api.builder().route(route).start();

    let export = |key| Req::post("/export").key(key).auth("alice");
    let mut running = export("e1").begin(proxy.address());
    latch.wait_for_waiters(1);

    api.set_health(503, &proxy);
    let [mut excess, mut payment] = queue(&proxy, [export("e2"), Req::pay("k1")]);
    api.set_health(200, &proxy);

    excess
        .response()
        .assert_problem(503, "overloaded", "not-executed");
    expect_executed(&mut payment);

    latch.open();
    expect_executed(&mut running);
    assert_eq!(api.payments(), ["e1", "k1"]);
}

#[test]
fn kill_during_the_wait_leaves_no_record() {
    let api = Api::start(503, pay);
    let mut proxy = api.builder().store("file:records.db").start();
    let _waiter = queue(&proxy, [Req::pay("k1")]);

    proxy.kill_9();
    api.health.store(200, SeqCst);
    proxy.restart();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    assert_eq!(api.payments(), ["k1"]);
}

#[test]
fn shutdown_answers_the_waiters() {
    let api = Api::start(503, pay);
    let proxy = api.builder().start();
    let [mut waiter] = queue(&proxy, [Req::pay("k1")]);

    proxy.sigterm();

    waiter
        .response()
        .assert_problem(503, "draining", "not-executed");
    assert!(api.payments().is_empty());
}

#[test]
fn request_of_a_client_that_has_just_left_is_not_sent() {
    let api = Api::start(503, pay);
    let proxy = api.builder().start();
    let [mut closed, reset, mut patient] = queue(&proxy, ["k1", "k2", "k3"].map(Req::pay));

    closed.half_close();
    reset.reset();
    api.set_health(200, &proxy);

    expect_executed(&mut patient);
    expect_unreachable(&closed.response());
    assert_eq!(api.payments(), ["k3"]);
}

#[test]
fn reload_keeps_the_waiters_and_the_state_of_the_address() {
    let api = Api::start(503, pay);
    let url = format!("url = 'http://localhost:{}'", api.upstream.address().port());
    let builder = api.builder().set("upstream", &url);
    let proxy = builder.start();
    let [mut waiter] = queue(&proxy, [Req::pay("k1")]);
    proxy.wait_log_text("got status 503");

    proxy
        .reload(&builder.set("upstream", "connect_timeout = '3s'"))
        .unwrap();
    let checks = api.upstream.requests().len();
    api.upstream.wait_requests(checks + 2);
    assert!(api.payments().is_empty());
    assert_eq!(proxy.log_count("got status 503"), 1);

    api.set_health(200, &proxy);
    expect_executed(&mut waiter);
    assert_eq!(api.payments(), ["k1"]);
}

#[test]
fn reload_can_move_the_waiters_or_remove_the_check() {
    let (old, new) = (Api::start(503, pay), Api::start(200, pay));
    let unchecked = Proxy::builder(&old.upstream);
    let checked = unchecked
        .clone()
        .set("upstream", "health_uri = '/health'")
        .set("upstream", "try_duration = '5m'");
    let moved = checked
        .clone()
        .set("upstream", &format!("url = '{}'", new.upstream.url()));

    for (key, reloaded) in [("moved", moved), ("unchecked", unchecked)] {
        let proxy = checked.start();
        let [mut waiter] = queue(&proxy, [Req::pay(key)]);

        proxy.reload(&reloaded).unwrap();
        expect_executed(&mut waiter);
    }
    assert_eq!(new.payments(), ["moved"]);
    assert_eq!(old.payments(), ["unchecked"]);
}

#[test]
fn retries_during_the_wait_execute_once() {
    let api = Api::start(503, pay);
    let proxy = api.builder().defaults("in_flight = 'wait'").start();
    let waiters = queue(&proxy, ["k1"; 3].map(Req::pay));

    api.set_health(200, &proxy);

    let mut statuses = waiters.map(|mut waiter| waiter.response().idempotency_status().to_owned());
    statuses.sort();
    assert_eq!(statuses, ["executed", "replayed", "replayed"]);
    assert_eq!(api.payments(), ["k1"]);
}

#[test]
fn cancellation_during_the_wait_stops_the_waiter() {
    let api = Api::start(503, pay);
    let proxy = with_verified_callers(api.builder()).start();
    let [mut waiter] = queue(&proxy, [payment("k1")]);

    expect_cancelled(&proxy.send(&cancel(payment("k1"))));
    api.set_health(200, &proxy);

    expect_cancelled(&waiter.response());
    assert!(api.payments().is_empty());
}

#[test]
fn probe_that_got_404_just_before_the_wait_is_repeated() {
    for (retry, recovers_first) in [
        (payment("k1"), false),
        (payment("k1"), true),
        (cancel(payment("k1")), false),
        (cancel(payment("k1")), true),
        (cancel(unquoted_payment("k1")), true),
    ] {
        let api = Api::start(200, lose_response);
        let proxy = with_probe(with_verified_callers(api.builder()), "1s").start();
        proxy
            .send(&payment("k1"))
            .assert_problem(502, "outcome-unknown", "unknown");

        wait_until_settled(std::slice::from_ref(&api), &proxy, &payment("k1"));

        let latch = Latch::new();
        let blocker = latch.clone();
        api.set_handler(move |exchange| {
            blocker.wait();
            not_found(exchange);
        });
        let mut waiter = retry.begin(proxy.address());
        latch.wait_for_waiters(1);
        let probes = api.requests_to("/payments/").len();

        api.set_health(503, &proxy);
        if !recovers_first {
            latch.open();
            proxy.wait_for_waiters(1);
        }

        api.set_handler(|exchange| exchange.respond(200, &[], b"paid"));
        api.set_health(200, &proxy);
        latch.open();
        waiter.response().assert_replayed(200);
        assert_eq!(api.requests_to("/payments/").len(), probes + 1);
        assert_eq!(api.payments(), ["k1"]);
    }
}

/// Starts a proxy for two `apis` that share a database, where `keys` have run and lost their
/// responses.
fn with_settled_outcomes(apis: &[Api; 2], urls: &str, has_check: bool, keys: &[&str]) -> Proxy {
    let builder = if has_check {
        apis[0].builder()
    } else {
        Proxy::builder(&apis[0].upstream)
    };
    let proxy = with_probe(builder.set("upstream", urls), "1s").start();

    for key in keys {
        let response = proxy.send(&Req::pay(key));
        response.assert_problem(502, "outcome-unknown", "unknown");
    }
    for key in keys {
        wait_until_settled(apis, &proxy, &Req::pay(key));
    }
    proxy
}

#[test]
fn retry_goes_to_the_address_that_its_probe_has_asked() {
    for has_check in [false, true] {
        let apis = [200, 200].map(|health| Api::start(health, lose_response));
        let proxy = with_settled_outcomes(&apis, &urls(&apis), has_check, &["k1", "k2"]);

        let [working, empty] = &apis;
        working.set_handler(|exchange| match exchange.request.target.as_str() {
            "/payments/k1" | "/payments/k2" => exchange.respond(200, &[], b"paid"),
            _ if exchange.request.method == "GET" => not_found(exchange),
            _ => exchange.pay(),
        });
        empty.set_handler(not_found);

        let mut statuses = ["k1", "k2"].map(|key| proxy.send(&Req::pay(key)).status);
        statuses.sort_unstable();
        assert_eq!(statuses, [200, 404]);

        let executions = apis.iter().map(|api| api.upstream.executions_total());
        assert_eq!(executions.sum::<usize>(), 2);
    }
}

#[test]
fn probe_is_repeated_if_its_address_accepts_nothing_more() {
    // After a 404, a key in quotes gets a second query. Without them, the retry comes next.
    for (has_check, key) in [
        (false, "k1"),
        (true, "k1"),
        (false, "\"k1\""),
        (true, "\"k1\""),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let links = ["a", "b"].map(|name| directory.path().join(name));
        let apis = links
            .each_ref()
            .map(|link| Api::on(upstream_behind(link), 200, lose_response));
        let urls = links
            .each_ref()
            .map(|link| format!("unix:{}", link.display()));
        let proxy = with_settled_outcomes(&apis, &format!("url = {urls:?}"), has_check, &["k1"]);

        // The address that gets the first probe answers 404, and accepts nothing more.
        let is_first = Arc::new(AtomicBool::new(true));
        for (api, link) in apis.iter().zip(links) {
            let is_first = Arc::clone(&is_first);
            api.set_handler(move |exchange| {
                if is_first.swap(false, SeqCst) {
                    fs::remove_file(&link).unwrap();
                    exchange.respond(404, &[("connection", "close")], b"");
                } else {
                    exchange.respond(200, &[], b"paid");
                }
            });
        }

        let retry = Req::pay("k1")
            .without("idempotency-key")
            .header("Idempotency-Key", key);
        proxy.send(&retry).assert_replayed(200);
        assert_eq!(apis.iter().flat_map(Api::payments).count(), 1);
    }
}

#[test]
fn address_that_is_down_gets_no_probe_although_the_other_refuses_it() {
    let directory = tempfile::tempdir().unwrap();
    let links = ["working", "empty", "moved"].map(|name| directory.path().join(name));
    let [link, empty_link, moved] = &links;

    // The first check of the working address never ends, so no other can mark it down.
    let latch = Latch::new();
    let working = Api::on(upstream_behind(link), 200, hang_checks(&latch));
    let fail_checks = |exchange: &mut Exchange| match exchange.request.target.as_str() {
        "/hang" => exchange.respond(503, &[], b""),
        _ => not_found(exchange),
    };
    let _empty = Api::on(upstream_behind(empty_link), 200, fail_checks);
    let urls = [link, empty_link].map(|link| format!("unix:{}", link.display()));
    let proxy = with_probe(with_verified_callers(working.builder()), "1s")
        .set("upstream", &format!("url = {urls:?}"))
        .set("upstream", "health_uri = '/hang'")
        .set("upstream", "try_duration = '0s'")
        .start();
    latch.wait_for_waiters(1);
    proxy.wait_event(DOWN);
    proxy.wait_until("the slow check", || !is_down(&proxy));

    working.set_handler(lose_response);
    proxy
        .send(&payment("k1"))
        .assert_problem(502, "outcome-unknown", "unknown");
    wait_until_settled(std::slice::from_ref(&working), &proxy, &payment("k1"));

    fs::rename(link, moved).unwrap();
    proxy
        .send(&cancel(unquoted_payment("k1")))
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(working.payments(), ["k1"]);
    latch.open();
}

#[test]
fn verdict_does_not_outlast_an_outage_before_the_retry_is_sent() {
    let api = Api::start(200, lose_response);
    let builder = api
        .builder()
        .set("upstream", "max_connections = 1")
        .set("upstream", "connect_timeout = '1m'")
        .set("upstream", "response_timeout = '1m'");
    let proxy = with_probe(builder, "1s").start();
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(502, "outcome-unknown", "unknown");
    wait_until_settled(std::slice::from_ref(&api), &proxy, &Req::pay("k1"));

    let (probe_latch, other_latch) = (Latch::new(), Latch::new());
    let (probe_blocker, other_blocker) = (probe_latch.clone(), other_latch.clone());
    api.set_handler(move |exchange| {
        match exchange.request.method.as_str() {
            "GET" => probe_blocker.wait(),
            _ => other_blocker.wait(),
        }
        not_found(exchange);
    });
    let wait_for_executing = |count| {
        let series = r#"oncegate_executions_in_flight{route="_defaults"}"#;
        proxy.wait_until(series, || Scrape::fetch(&proxy).get(series) == count);
    };

    // Another request gets the only connection after the probe, so the retry has to wait for it.
    let mut retry = Req::pay("k1").begin(proxy.address());
    probe_latch.wait_for_waiters(1);
    let _other = Req::pay("other").begin(proxy.address());
    wait_for_executing(1.0);
    probe_latch.open();
    wait_for_executing(2.0);
    other_latch.wait_for_waiters(1);

    api.set_health(503, &proxy);
    api.set_handler(|exchange| exchange.respond(200, &[], b"paid"));
    api.set_health(200, &proxy);
    other_latch.open();

    retry.response().assert_replayed(200);
    assert_eq!(api.payments(), ["k1", "other"]);
}

#[test]
fn lookups_wait_too() {
    let authorizing = |builder: ProxyBuilder| builder.defaults("replay.authorize = 'GET /me'");

    for configure in [authorizing, with_forward_auth] {
        let api = Api::start(200, identify_or_pay);
        let proxy = configure(api.builder()).start();
        proxy.send(&Req::pay("k1")).assert_executed(201);

        api.upstream.stop();
        let [mut retry, mut new] = queue(&proxy, ["k1", "k2"].map(Req::pay));
        api.upstream.restart();

        retry.response().assert_replayed(201);
        expect_executed(&mut new);
        assert_eq!(api.payments(), ["k1", "k2"]);
    }
}

/// During a wait, the record could expire, and the repeated request would then execute again.
#[test]
fn request_hash_does_not_wait_for_its_lookup() {
    let api = Api::start(200, identify_or_pay);
    let proxy = with_forward_auth(api.builder())
        .route("name = 'pay'\npath = '/pay'\nkey.sources = ['request-hash']")
        .start();
    api.set_health(200, &proxy);

    let order = Req::post("/pay").auth("alice");
    proxy.send(&order).assert_executed(201);

    api.upstream.stop();
    expect_unreachable(&proxy.send(&order));
    assert_eq!(api.upstream.executions_total(), 1);
}
