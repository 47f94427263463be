//! `upstream.health_uri` and `upstream.try_duration`: what is sent while the API is down, and what
//! becomes of the requests that wait for it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering::SeqCst},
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
    upstream::{Exchange, Request, Script, Upstream},
};

const DOWN: &str = "an upstream address is down";

/// An upstream with a health path, whose status the test sets.
struct Api {
    upstream: Upstream,
    health: Arc<AtomicU16>,
}

impl Api {
    fn start(health: u16, handler: impl Fn(&mut Exchange) + Send + Sync + 'static) -> Self {
        let api = Self {
            upstream: Upstream::payments(),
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
    client.response().expect(201, "", "executed");
}

#[track_caller]
fn expect_unreachable(response: &Response) {
    response.expect(502, "upstream-unreachable", "not-executed");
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
    proxy.send(&Req::pay("k1")).expect(201, "", "executed");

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
fn doctor_and_report_warn_unless_the_check_gets_a_2xx() {
    for (status, verdict, notes) in [
        (200, "ok", vec![]),
        (301, "warn", vec!["health-check"]),
        (503, "warn", vec!["upstream-unreachable", "health-check"]),
    ] {
        let api = Api::start(status, pay);
        let builder = api.builder();
        let proxy = builder.start();

        // The second check follows the end of the first.
        api.upstream.wait_requests(2);
        assert_eq!(report::kinds(&report::fetch(&proxy)["notes"]), notes);
        assert_eq!(proxy.admin_get("/readyz").status, 200);

        let (_, rows) = doctor(&builder.file());
        assert_eq!(check_status(&rows, "health check"), verdict);
    }
}

#[test]
fn request_whose_connection_is_refused_waits_for_the_restart() {
    let api = Api::start(200, pay);
    let proxy = api.builder().start();
    proxy.send(&Req::pay("k1")).expect(201, "", "executed");

    api.upstream.stop();
    let [mut waiter] = queue(&proxy, [Req::pay("k2")]);
    proxy.wait_event(DOWN);
    proxy.send(&Req::pay("k1")).expect(201, "", "replayed");

    api.upstream.restart();
    expect_executed(&mut waiter);
    assert_eq!(api.payments(), ["k1", "k2"]);

    proxy.wait_event("an upstream address is up");
    assert_eq!(proxy.log_count("an upstream address is"), 2);
}

#[test]
fn key_stays_free_when_time_runs_out() {
    let api = Api::start(200, pay);
    api.upstream.stop();
    let proxy = api.builder().set("upstream", "try_duration = '1s'").start();
    expect_unreachable(&proxy.send(&Req::pay("k1")));

    api.upstream.restart();
    api.set_health(200, &proxy);
    proxy.send(&Req::pay("k1")).expect(201, "", "executed");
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
        proxy.send(&attack).expect(500, "", "executed");
        proxy.send(&Req::pay(&key)).expect(201, "", "executed");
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
        proxy.send(&Req::pay(key)).expect(201, "", "executed");
    }
    assert_eq!(api.payments(), ["trial", "k1", "k2"]);
    assert_eq!(
        report::kinds(&report::fetch(&proxy)["notes"]),
        ["health-check"]
    );

    api.set_health(502, &proxy);
}

#[test]
fn hanging_health_path_is_reported_and_stops_nobody() {
    let latch = Latch::new();
    let blocker = latch.clone();
    let api = Api::start(200, move |exchange| {
        match exchange.request.target.as_str() {
            "/hang" => blocker.wait(),
            _ => exchange.pay(),
        }
    });
    let builder = api.builder().set("upstream", "health_uri = '/hang'");
    let proxy = builder.start();

    proxy.wait_until("the check has timed out", || {
        report::kinds(&report::fetch(&proxy)["notes"]) == ["health-check"]
    });
    proxy.send(&Req::pay("k1")).expect(201, "", "executed");

    assert_eq!(api.payments(), ["k1"]);
    assert_eq!(proxy.log_count(DOWN), 0);
    latch.open();
}

#[test]
fn trial_that_gets_a_client_error_leaves_the_address_down() {
    let api = Api::start(500, |exchange| exchange.respond(400, &[], b""));
    let proxy = api.builder().set("upstream", "try_duration = '0s'").start();
    proxy.wait_event(DOWN);

    proxy.send(&Req::pay("trial")).expect(400, "", "executed");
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
    send("lost", "alice").expect(502, "outcome-unknown", "unknown");
    api.set_health(500, &proxy);

    send("lost", "alice").expect(409, "outcome-unknown", "unknown");
    send("denied", "stranger").expect(401, "", "not-executed");
    send("trial", "bob").expect(201, "", "executed");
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
        proxy.send(&Req::pay(key)).expect(201, "", "executed");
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
fn four_oldest_waiters_go_first_and_new_requests_pass_the_others() {
    let latch = Latch::new();
    let blocker = latch.clone();
    let api = Api::start(503, move |exchange| {
        if exchange.request.operation() != "new" {
            blocker.wait();
        }
        exchange.pay();
    });
    let proxy = api.builder().start();
    let mut waiters = queue(&proxy, ["k1", "k2", "k3", "k4", "k5", "k6"].map(Req::pay));

    api.set_health(200, &proxy);
    latch.wait_for_waiters(4);
    proxy.send(&Req::pay("new")).expect(201, "", "executed");

    let mut sent = api.payments();
    sent.sort();
    assert_eq!(sent, ["k1", "k2", "k3", "k4", "new"]);

    latch.open();
    waiters.iter_mut().for_each(expect_executed);
    assert_eq!(api.upstream.executions_total(), 7);
}

#[test]
fn waiters_count_only_towards_their_own_limit() {
    let api = Api::start(503, pay);
    let proxy = api
        .builder()
        .defaults("max_executions = 1")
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
fn hanging_route_does_not_block_the_waiters_of_another() {
    for limit in ["max_executions = 1", "response_timeout = '100ms'"] {
        let latch = Latch::new();
        let blocker = latch.clone();
        let api = Api::start(503, move |exchange| {
            if exchange.request.target == "/export" {
                blocker.wait();
            }
            exchange.pay();
        });
        let route = format!("name = 'export'\npath = '/export'\n{limit}");
        let proxy = api.builder().route(&route).start();

        let export = |key| Req::post("/export").key(key).auth("alice");
        let _exports = queue(&proxy, ["e1", "e2", "e3", "e4"].map(export));
        let mut payment = Req::pay("k1").begin(proxy.address());
        proxy.wait_for_waiters(5);

        api.set_health(200, &proxy);
        expect_executed(&mut payment);
        assert_eq!(api.upstream.executions_total(), 1);
        latch.open();
    }
}

#[test]
fn kill_during_the_wait_leaves_no_record() {
    let api = Api::start(503, pay);
    let mut proxy = api.builder().store("file:records.db").start();
    let _waiter = queue(&proxy, [Req::pay("k1")]);

    proxy.kill_9();
    api.health.store(200, SeqCst);
    proxy.restart();

    proxy.send(&Req::pay("k1")).expect(201, "", "executed");
    assert_eq!(api.payments(), ["k1"]);
}

#[test]
fn shutdown_answers_the_waiters() {
    let api = Api::start(503, pay);
    let proxy = api.builder().start();
    let [mut waiter] = queue(&proxy, [Req::pay("k1")]);

    proxy.sigterm();

    waiter.response().expect(503, "draining", "not-executed");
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
    ] {
        let api = Api::start(200, lose_response);
        let proxy = with_probe(with_verified_callers(api.builder()), "1s").start();
        proxy
            .send(&payment("k1"))
            .expect(502, "outcome-unknown", "unknown");

        // `Retry-After` disappears once `probe.settle` has passed, when a 404 would be believed.
        api.set_handler(|exchange| exchange.respond(400, &[], b""));
        proxy.wait_until("probe.settle", || {
            !proxy.send(&payment("k1")).has_header("retry-after")
        });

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
        waiter.response().expect(200, "", "replayed");
        assert_eq!(api.requests_to("/payments/").len(), probes + 1);
        assert_eq!(api.payments(), ["k1"]);
    }
}

#[test]
fn lookups_wait_too() {
    let authorizing = |builder: ProxyBuilder| builder.defaults("replay.authorize = 'GET /me'");
    let uncached = |builder| with_forward_auth(builder).defaults("forward_auth.cache_ttl = '0s'");

    for configure in [authorizing, uncached] {
        let api = Api::start(200, identify_or_pay);
        let proxy = configure(api.builder()).start();
        proxy.send(&Req::pay("k1")).expect(201, "", "executed");

        api.upstream.stop();
        let [mut retry, mut new] = queue(&proxy, ["k1", "k2"].map(Req::pay));
        api.upstream.restart();

        retry.response().expect(201, "", "replayed");
        expect_executed(&mut new);
        assert_eq!(api.payments(), ["k1", "k2"]);
    }
}
