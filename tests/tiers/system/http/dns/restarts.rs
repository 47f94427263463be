//! An API that restarts while a neighbour takes its address, or while DNS is slow or down.

use std::thread;

use super::network::{Host, Network};
use crate::support::{
    client::{Req, parallel},
    h2_upstream::FrameUpstream,
    probe::{lose_response, not_found},
    proxy::{Proxy, ProxyBuilder},
    tls::TestCa,
    upstream::{Script, Upstream},
};

const OLD: &str = "127.0.0.2";
const NEW: &str = "127.0.0.3";

/// DNS lists the API at [`OLD`], where nothing listens yet.
struct Site {
    network: Network,
    api: Upstream,
    neighbour: Upstream,
}

impl Site {
    fn new() -> Self {
        let api = Upstream::start(Script::on_request(|exchange| {
            match &*exchange.request.method {
                "GET" => exchange.respond(200, &[], br#"{"id": 1}"#),
                _ => exchange.pay(),
            }
        }));

        Self {
            network: Network::new(OLD),
            api,
            neighbour: Upstream::payments(),
        }
    }

    /// Returns a configuration in which each request connects, and so notices a stopped API.
    fn builder(&self) -> ProxyBuilder {
        self.network.proxy(&self.network.url("http"))
    }

    fn start_api(&self, address: &str) -> Host {
        self.network.host(address, &self.api.url())
    }

    fn swap(&self) -> [Host; 2] {
        swap(&self.network, &self.api.url(), &self.neighbour.url())
    }

    #[track_caller]
    fn assert_only_api_executed(&self, payments: usize) {
        assert_eq!(self.neighbour.requests().len(), 0);
        assert_eq!(self.api.executions_total(), payments);
    }
}

/// Starts the API at [`NEW`], and the neighbour at [`OLD`].
fn swap(network: &Network, api_url: &str, neighbour_url: &str) -> [Host; 2] {
    let api = network.host(NEW, api_url);
    network.list(NEW);
    [api, network.host(OLD, neighbour_url)]
}

fn with_health_check(builder: ProxyBuilder) -> ProxyBuilder {
    builder
        .set("upstream", "health_uri = '/health'")
        .set("upstream", "try_duration = '5m'")
}

fn pay_twenty(proxy: &Proxy) {
    parallel(20, |index| {
        proxy
            .send(&Req::pay(&format!("k{index}")))
            .assert_executed(201);
    });
}

/// Sends twenty payments, which wait until `recover` has run.
fn pay_twenty_after<T>(proxy: &Proxy, recover: impl FnOnce() -> T) {
    let begin = |index| Req::pay(&format!("k{index}")).begin(proxy.address());
    let clients: Vec<_> = (0..20).map(begin).collect();
    proxy.wait_for_waiters(20);

    let _hosts = recover();
    for mut client in clients {
        client.response().assert_executed(201);
    }
}

#[track_caller]
fn fail_to_connect(proxy: &Proxy) {
    proxy
        .send(&Req::pay("k0"))
        .assert_problem(502, "upstream-unreachable", "not-executed");
}

#[test]
fn neighbour_gets_no_payment_after_a_failed_connect() {
    let site = Site::new();
    let proxy = site.builder().start();
    fail_to_connect(&proxy);

    let _hosts = site.swap();
    pay_twenty(&proxy);

    site.assert_only_api_executed(20);
}

#[test]
fn neighbour_gets_no_check_and_no_waiting_payment() {
    let site = Site::new();
    let proxy = with_health_check(site.builder()).start();
    proxy.wait_log_text("an upstream address is down");

    pay_twenty_after(&proxy, || site.swap());

    site.assert_only_api_executed(20);
}

#[test]
fn neighbour_gets_no_other_kind_of_request() {
    let upgrade = Req::get("/")
        .header("Connection", "upgrade")
        .header("Upgrade", "websocket");
    for (request, status, requests) in [
        (Req::get("/"), 200, 1),
        (upgrade, 200, 1),
        (Req::pay("k1"), 201, 2),
    ] {
        let site = Site::new();
        let proxy = site
            .builder()
            .defaults("scope = ['forward-auth']")
            .defaults("forward_auth = { request = 'GET /me', identity = 'json:/id' }")
            .start();
        assert!(proxy.send(&request).status >= 502);

        let _hosts = site.swap();
        assert_eq!(proxy.send(&request).status, status);

        assert_eq!(site.neighbour.requests().len(), 0);
        assert_eq!(site.api.requests().len(), requests);
    }
}

#[test]
fn neighbour_with_the_same_certificate_gets_no_payment() {
    let ca = TestCa::new();
    ca.issue("api", "api.test");
    let start = || Upstream::start_tls(ca.server_config("api", &[], false), Script::pay());
    let site = Site {
        network: Network::new(OLD),
        api: start(),
        neighbour: start(),
    };
    let proxy = site
        .network
        .proxy(&site.network.url("https"))
        .set("upstream", "http = 'auto'")
        .set("upstream.tls", &format!("ca = {:?}", ca.path("ca.crt")))
        .start();
    fail_to_connect(&proxy);

    let _hosts = site.swap();
    pay_twenty(&proxy);

    site.assert_only_api_executed(20);
}

#[test]
fn http2_payments_avoid_the_neighbour_and_the_pooled_connection() {
    let [old_api, new_api] =
        [(); 2].map(|()| FrameUpstream::start(|writer, stream| writer.pay(stream)));
    let neighbour = Upstream::payments();
    let network = Network::new(OLD);
    let old_host = network.host(OLD, &old_api.url());
    let proxy = network
        .proxy(&network.url("http"))
        .set("upstream", "http = '2'")
        .set("upstream", "idle_reuse = '60s'")
        .set("upstream", "connect_timeout = '20s'")
        .start();
    proxy.send(&Req::pay("first")).assert_executed(201);

    // An unprotected request does not share the payments' connection.
    old_host.stop_listening();
    assert_eq!(proxy.send(&Req::get("/")).status, 502);

    network.hold_answers();
    let _hosts = swap(&network, &new_api.url(), &neighbour.url());
    thread::scope(|scope| {
        scope.spawn(|| pay_twenty(&proxy));
        proxy.wait_until("all wait for one lookup", || neighbour.connections() == 20);
        network.release_answers();
    });

    assert_eq!((old_api.executions(), new_api.executions()), (1, 20));
    assert_eq!(neighbour.bytes(), b"");
}

#[test]
fn reload_remembers_a_failed_connect() {
    let site = Site::new();
    let proxy = site.builder().start();
    fail_to_connect(&proxy);

    let changed = site.builder().set("upstream", "connect_timeout = '3s'");
    proxy.reload(&changed).unwrap();
    let _hosts = site.swap();
    pay_twenty(&proxy);

    site.assert_only_api_executed(20);
}

#[test]
fn neighbour_of_a_lookup_service_gets_no_probe_although_no_connect_has_failed() {
    let service = Site::new();
    service.neighbour.set_script(Script::on_request(not_found));
    service.api.set_script(Script::on_request(|exchange| {
        match &*exchange.request.target {
            "/payments/k1" => exchange.respond(200, &[], b"paid"),
            _ => not_found(exchange),
        }
    }));
    let api = Upstream::start(Script::on_request(lose_response));
    let proxy = service
        .network
        .proxy(&api.url())
        .defaults("unknown = 'probe'\nprobe.path = '/payments/{key}'")
        .defaults("probe.settle = '0s'\nprobe.verify = false")
        .defaults(&format!(
            "probe.upstream = '{}'",
            service.network.url("http")
        ))
        .start();
    assert_eq!(proxy.send(&Req::pay("k1")).status, 502);

    let _hosts = service.swap();
    proxy
        .send_until_not(&Req::pay("k1"), "outcome-unknown")
        .assert_replayed(200);

    assert_eq!(api.executions_total(), 1);
    assert_eq!(service.neighbour.requests().len(), 0);
}

#[test]
fn unnoticed_swap_misdelivers_until_the_next_lookup() {
    let site = Site::new();
    let api = site.start_api(OLD);
    let proxy = site.builder().start();
    proxy.send(&Req::pay("first")).assert_executed(201);

    site.network.hold_answers();
    drop(api);
    let _hosts = site.swap();
    pay_twenty(&proxy);
    assert_eq!(site.neighbour.executions_total(), 20);

    site.network.release_answers();
    proxy.wait_until("the API answers", || {
        proxy.send(&Req::get("/")).status == 200
    });
}

#[test]
fn slow_lookup_outlives_connect_timeout() {
    let site = Site::new();
    let proxy = site.builder().start();
    fail_to_connect(&proxy);

    site.network.hold_answers();
    let _api = site.start_api(OLD);
    fail_to_connect(&proxy);

    // Only the lookup that the failed request has begun can still list the address.
    site.network.stop_dns();
    site.network.release_answers();
    pay_twenty(&proxy);

    site.assert_only_api_executed(20);
}

#[test]
fn restart_fails_no_payment_if_dns_lists_another_subset() {
    let site = Site::new();
    let proxy = site.builder().start();
    fail_to_connect(&proxy);

    let _hosts = [OLD, NEW].map(|address| site.start_api(address));
    site.network.list(NEW);
    pay_twenty(&proxy);

    site.assert_only_api_executed(20);
}

#[test]
fn running_api_outlasts_a_dns_outage() {
    let site = Site::new();
    let _api = site.start_api(OLD);
    let proxy = with_health_check(site.builder()).start();
    proxy.send(&Req::pay("first")).assert_executed(201);

    site.network.stop_dns();
    proxy.wait_log_text("cannot resolve a host");
    pay_twenty(&proxy);

    site.assert_only_api_executed(21);
}

#[test]
fn restart_during_a_dns_outage_waits_for_dns() {
    let site = Site::new();
    let proxy = with_health_check(site.builder()).start();
    proxy.wait_log_text("an upstream address is down");

    site.network.stop_dns();
    let _api = site.start_api(OLD);
    assert_eq!(proxy.send(&Req::get("/")).status, 502);
    assert_eq!(site.api.requests().len(), 0);

    pay_twenty_after(&proxy, || site.network.list(OLD));
    site.assert_only_api_executed(20);
}
