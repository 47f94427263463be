//! Several entries in `upstream.url`: spreading, failover, and which requests may move to another
//! address.

use std::time::Instant;

use crate::support::{
    client::Req,
    h2_upstream::FrameUpstream,
    proxy::{Proxy, ProxyBuilder, run_cli},
    tls::TestCa,
    upstream::{BlackHole, Exchange, Script, Upstream},
};

const SKIPPED: &str = "skipping an unreachable upstream address";

fn builder(urls: &[String]) -> ProxyBuilder {
    ProxyBuilder::new("").set("upstream", &format!("url = {urls:?}"))
}

fn pay(proxy: &Proxy, prefix: &str, count: usize) {
    for number in 0..count {
        proxy
            .send(&Req::pay(&format!("{prefix}{number}")))
            .assert_executed(201);
    }
}

#[test]
fn requests_are_spread_over_pooled_connections() {
    let dir = tempfile::tempdir().unwrap();
    let upstreams = [
        Upstream::payments(),
        Upstream::start_unix(dir.path().join("api.sock"), Script::pay()),
    ];
    let proxy = builder(&upstreams.each_ref().map(Upstream::url))
        .reuse_connections()
        .start();
    proxy.wait_for_reuse();

    pay(&proxy, "k", 26);
    assert_eq!(
        upstreams.each_ref().map(Upstream::executions_total),
        [13, 13]
    );
    assert!(
        upstreams
            .iter()
            .all(|upstream| upstream.requests().iter().any(|request| request.is_reused))
    );
    proxy.send(&Req::pay("k1")).assert_replayed(201);

    for _ in 0..4 {
        proxy.send(&Req::get("/"));
    }
    assert_eq!(
        upstreams
            .each_ref()
            .map(|upstream| upstream.requests().len()),
        [15, 15]
    );
}

#[test]
fn http2_requests_are_spread_past_a_dead_address() {
    let upstreams = [(); 2].map(|()| FrameUpstream::start(|writer, stream| writer.pay(stream)));
    let dead = Upstream::payments();
    dead.stop();
    let proxy = builder(&[upstreams[0].url(), upstreams[1].url()])
        .set("upstream", "http = \"2\"")
        .start();
    pay(&proxy, "k", 10);
    assert_eq!(
        upstreams
            .each_ref()
            .map(|upstream| (upstream.executions(), upstream.connections())),
        [(5, 1); 2]
    );

    let proxy = builder(&[dead.url(), upstreams[0].url()])
        .set("upstream", "http = \"2\"")
        .start();
    pay(&proxy, "k", 4);
    assert_eq!(upstreams[0].executions(), 9);
}

#[test]
fn stopped_instance_is_skipped_and_later_retried() {
    let (first, second) = (Upstream::payments(), Upstream::payments());
    let proxy = builder(&[first.url(), second.url()]).start();
    pay(&proxy, "before", 2);
    first.stop();
    pay(&proxy, "during", 6);
    assert_eq!(
        (first.executions_total(), second.executions_total()),
        (1, 7)
    );
    assert!(
        proxy
            .wait_event(SKIPPED)
            .to_string()
            .contains(&first.address().to_string())
    );

    first.restart();
    let mut sent = 0;
    proxy.wait_until("the first instance is used again", || {
        sent += 1;
        pay(&proxy, &format!("retry{sent}-"), 1);
        first.executions_total() == 2
    });
    pay(&proxy, "after", 4);
    assert_eq!(
        (first.executions_total(), second.executions_total()),
        (4, 8 + sent)
    );
    proxy.wait_event("an upstream address is reachable again");
    assert_eq!(proxy.log_count(SKIPPED), 1);
}

/// Sends 40 keys in turn, and returns how many got an unknown outcome.
fn count_unknown(proxy: &Proxy) -> usize {
    (0..40)
        .filter(|number| {
            proxy
                .send(&Req::pay(&format!("k{number}")))
                .idempotency_status()
                == "unknown"
        })
        .count()
}

#[test]
fn instance_that_accepts_connections_but_fails_is_skipped_until_it_responds() {
    let failures: [fn(&mut Exchange); 4] = [
        |exchange| exchange.close(),
        |exchange| exchange.respond(502, &[], b""),
        |exchange| exchange.respond(503, &[("Retry-After", "1")], b""),
        |exchange| exchange.respond(504, &[], b""),
    ];
    for failure in failures {
        let (dead, working) = (
            Upstream::start(Script::on_request(failure)),
            Upstream::payments(),
        );
        let proxy = builder(&[dead.url(), working.url()]).start();
        let started = Instant::now();
        let unknown = count_unknown(&proxy);
        // Three failures, and on a slow machine one more try after 1, 2, 4, … seconds.
        let tries = started
            .elapsed()
            .as_secs()
            .checked_ilog2()
            .map_or(0, |log| log as usize + 1);
        assert!((3..=3 + tries).contains(&unknown), "{unknown}");
        assert_eq!(
            (dead.requests().len(), working.executions_total()),
            (unknown, 40 - unknown)
        );

        dead.set_script(Script::pay());
        proxy.wait_until("the instance is tried again", || {
            proxy.send(&Req::get("/"));
            dead.executions_total() == 1
        });
        pay(&proxy, "after", 4);
        assert_eq!(dead.executions_total(), 3);
    }
}

#[test]
fn application_errors_and_broken_uploads_skip_nothing_and_gateway_errors_at_most_half() {
    let respond = |status, headers: &'static [_]| {
        Upstream::start(Script::on_request(move |exchange| {
            exchange.respond(status, headers, b"")
        }))
    };

    for upstreams in [
        [respond(500, &[]), respond(201, &[])],
        [
            respond(503, &[("Idempotency-Status", "not-executed")]),
            respond(201, &[]),
        ],
    ] {
        let proxy = builder(&upstreams.each_ref().map(Upstream::url)).start();

        for _ in 0..8 {
            let head = Req::new("POST", "/upload")
                .header("Transfer-Encoding", "chunked")
                .head_bytes();
            assert_eq!(
                proxy
                    .send_raw([&head[..], b"1\r\na\r\nzz\r\n"].concat())
                    .response()
                    .status,
                400
            );
        }
        assert_eq!(count_unknown(&proxy), 0);

        let payments = |upstream: &Upstream| {
            upstream
                .requests()
                .iter()
                .filter(|sent| sent.target == "/pay")
                .count()
        };
        assert_eq!(
            (
                upstreams.each_ref().map(payments),
                proxy.log_count("skipping")
            ),
            ([20, 20], 0)
        );
    }

    let upstreams = [(); 3].map(|()| respond(502, &[]));
    let proxy = builder(&upstreams.each_ref().map(Upstream::url)).start();
    assert_eq!(count_unknown(&proxy), 40);
    assert_eq!(
        upstreams
            .iter()
            .map(|upstream| upstream.requests().len())
            .sum::<usize>(),
        40
    );
    assert_eq!(proxy.log_count("skipping"), 1);
}

#[test]
fn key_is_released_if_all_instances_are_down() {
    let (first, second) = (Upstream::payments(), Upstream::payments());
    let proxy = builder(&[first.url(), second.url()]).start();
    first.stop();
    second.stop();
    proxy
        .send(&Req::pay("k"))
        .assert_problem(502, "upstream-unreachable", "not-executed");
    // No delay applies, because there is no reachable address to prefer.
    second.restart();
    proxy.send(&Req::pay("k")).assert_executed(201);
    assert_eq!(
        (first.executions_total(), second.executions_total()),
        (0, 1)
    );

    let doctor = run_cli(&["doctor", "--config", proxy.config.file().to_str().unwrap()]);
    assert!(
        doctor
            .stdout
            .contains(&format!("{}: cannot connect", first.url())),
        "{doctor:?}"
    );
}

#[test]
fn connect_timeout_and_failed_handshake_move_the_request() {
    let (ca, silent, working) = (TestCa::new(), BlackHole::open(), Upstream::payments());
    ca.issue("other", "other.test");
    let untrusted = Upstream::start_tls(ca.server_config("other", &[], false), Script::pay());
    let tls = format!("tls = {{ ca = {:?} }}", ca.path("ca.crt"));
    let proxy =
        builder(&[silent.url(), untrusted.https_url(), working.url()]).set("upstream", &tls);

    pay(
        &proxy.set("upstream", "connect_timeout = \"4s\"").start(),
        "k",
        1,
    );
    assert_eq!(
        (untrusted.requests().len(), working.executions_total()),
        (0, 1)
    );
}

#[test]
fn sent_request_never_moves() {
    // A safe request that fails on a reused connection is sent once more, but to the same address.
    for (method, has_key, attempts) in [("POST", true, 1), ("POST", false, 1), ("GET", false, 2)] {
        let upstreams =
            [(); 2].map(|()| Upstream::start(Script::on_request(|exchange| exchange.close())));
        let proxy = builder(&upstreams.each_ref().map(Upstream::url))
            .reuse_connections()
            .start();

        let mut sent = 0;
        proxy.wait_until("a request fails on a reused connection", || {
            proxy.wait_for_reuse();
            sent += 1;
            let target = format!("/drop/{sent}");
            let request = Req::new(method, &target).auth("a");
            assert_eq!(
                proxy
                    .send(&if has_key {
                        request.key(&target)
                    } else {
                        request
                    })
                    .status,
                502
            );
            let mut received = upstreams.each_ref().map(Upstream::requests);
            received
                .iter_mut()
                .for_each(|requests| requests.retain(|request| request.target == target));
            received.sort_by_key(Vec::len);
            let is_reused = received[1][0].is_reused;
            assert_eq!(
                received.each_ref().map(Vec::len),
                [0, if is_reused { attempts } else { 1 }]
            );
            is_reused
        });
    }
}

#[test]
fn upstream_host_is_that_of_the_chosen_url() {
    let upstreams = [Upstream::payments(), Upstream::payments()];

    pay(
        &builder(&upstreams.each_ref().map(Upstream::url))
            .set("upstream", "host = \"upstream\"")
            .start(),
        "k",
        2,
    );
    for upstream in &upstreams {
        assert_eq!(
            upstream.last_request().headers("host"),
            [upstream.address().to_string()]
        );
    }
}
