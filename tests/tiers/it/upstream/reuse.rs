//! When an HTTP/1.1 connection to the upstream is reused.

use std::{thread, time::Duration};

use crate::support::{
    client::{Req, parallel},
    proxy::Proxy,
    upstream::{Script, Upstream},
};

const PAUSED: &str = "pausing connection reuse";
const LOST: &str = "a request was lost on a reused connection";

/// Sends a request with a key and one without, and asserts that each executes once, on a new
/// connection.
#[track_caller]
fn pay_on_new_connections(proxy: &Proxy, upstream: &Upstream, name: &str) {
    let target = format!("/{name}");
    proxy.send(&Req::pay(name)).assert_executed(201);
    proxy.send(&Req::post(&target)).assert_unmarked(201);
    for operation in [name, &target] {
        let received = upstream
            .requests()
            .into_iter()
            .filter(|request| request.operation() == operation);
        assert_eq!(
            received
                .map(|request| request.is_reused)
                .collect::<Vec<_>>(),
            [false],
            "{operation}"
        );
        assert_eq!(upstream.executions(operation), 1, "{operation}");
    }
}

/// uWSGI does this.
#[test]
fn upstream_that_closes_after_each_response_without_notice_loses_nothing() {
    for delay in [0, 200] {
        let upstream = Upstream::start(Script::on_request(move |exchange| {
            exchange.pay();
            thread::sleep(Duration::from_millis(delay));
            exchange.close();
        }));
        let proxy = Proxy::builder(&upstream)
            .set("upstream", "idle_reuse = '3s'")
            .start();

        parallel(8, |client| {
            pay_on_new_connections(&proxy, &upstream, &format!("before-{client}"))
        });
        proxy.wait_log_text(PAUSED);

        parallel(8, |client| {
            pay_on_new_connections(&proxy, &upstream, &format!("after-{client}"))
        });
        assert_eq!(
            (
                upstream.connections(),
                proxy.log_count(PAUSED),
                proxy.log_count(LOST)
            ),
            (32, 1, 0)
        );
    }
}

#[test]
fn only_one_connection_stays_open_until_there_is_evidence() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .set("upstream", "idle_reuse = '60s'")
        .start();
    (0..3).for_each(|number| pay_on_new_connections(&proxy, &upstream, &format!("k{number}")));
    proxy.wait_until("one connection is open", || {
        (0..6).filter(|index| !upstream.is_closed(*index)).count() == 1
    });
}

#[test]
fn by_default_every_request_and_lookup_has_its_own_connection() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        if exchange.request.target == "/me" {
            exchange.respond(200, &[], br#"{"id": 1}"#);
        } else {
            exchange.pay();
        }
    }));
    let proxy = Proxy::builder(&upstream)
        .defaults("scope = ['forward-auth']")
        .defaults("forward_auth = { request = 'GET /me', identity = 'json:/id' }")
        .start();

    // A pool would start to reuse connections when it closes its first one.
    proxy.send(&Req::get("/")).assert_unmarked(201);
    upstream.wait_closed(0);

    // Each round has four requests, including the lookup.
    for number in 0..20 {
        pay_on_new_connections(&proxy, &upstream, &format!("k{number}"));
        proxy.send(&Req::get("/")).assert_unmarked(201);
    }

    assert_eq!(
        (upstream.requests().len(), upstream.connections()),
        (81, 81)
    );
    for request in upstream.requests() {
        // `Connection: close` would change how some servers read and frame a message.
        assert_eq!(request.header("connection"), None);
        upstream.wait_closed(request.connection);
    }
}

#[test]
fn connection_is_reused_only_within_half_of_idle_reuse_or_of_the_announced_time() {
    for (header, idle_reuse, idle) in [
        (None, "1s", 550),
        (Some(("Keep-Alive", "timeout=1")), "30s", 300),
    ] {
        let upstream = Upstream::start(Script::on_request(move |exchange| {
            exchange.execute();
            exchange.respond(201, header.as_slice(), b"{}");
        }));
        let proxy = Proxy::builder(&upstream)
            .set("upstream", &format!("idle_reuse = {idle_reuse:?}"))
            .start();

        proxy.send_until_reused(&upstream, Req::pay);
        assert!(proxy.connect().is_silent_for(Duration::from_millis(idle)));
        proxy.send(&Req::pay("late")).assert_executed(201);
        assert!(!upstream.last_request().is_reused);

        // An expired connection must not occupy one of the upstream's workers.
        (0..upstream.connections()).for_each(|index| upstream.wait_closed(index));
    }
}

#[test]
fn request_lost_on_a_reused_connection_is_logged_and_pauses_reuse() {
    for (has_key, problem, status) in [
        (true, "outcome-unknown", "unknown"),
        (false, "upstream-unreachable", ""),
    ] {
        let upstream = Upstream::start(Script::on_reused(|exchange| exchange.close()));
        let proxy = Proxy::builder(&upstream).reuse_connections().start();
        let request = |key: &str| {
            if has_key {
                Req::pay(key)
            } else {
                Req::post("/pay")
            }
        };

        proxy
            .send_until_reused(&upstream, request)
            .1
            .assert_summary(502, problem, status);
        proxy.wait_log_text(r#"upstream.idle_reuse = \"0s\""#);

        for number in 0..3 {
            pay_on_new_connections(&proxy, &upstream, &format!("after-{number}"));
            // Not even one connection is kept, to gather new evidence.
            (0..upstream.connections()).for_each(|index| upstream.wait_closed(index));
        }
        assert!(proxy.connect().is_silent_for(Duration::from_millis(1200)));

        pay_on_new_connections(&proxy, &upstream, "later");
        assert_eq!((proxy.log_count(PAUSED), proxy.log_count(LOST)), (1, 1));
    }
}

#[test]
fn body_that_may_be_unread_closes_its_connection_and_does_not_pause_reuse() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(exchange.request.target[1..].parse().unwrap(), &[], b"");
    }));
    let proxy = Proxy::builder(&upstream).reuse_connections().start();

    for request in [
        Req::post("/402").auth("a").key("k"),
        Req::post("/402"),
        Req::post("/200").chunked(),
        // Even without content, the upstream has a last chunk to read.
        Req::new("POST", "/200").chunked(),
        Req::get("/200").body("{}"),
    ] {
        proxy.wait_for_reuse();
        proxy.send(&request);
        let connection = upstream.last_request().connection;

        proxy.send(&Req::get("/200")).assert_unmarked(200);
        assert_ne!(upstream.last_request().connection, connection);
        upstream.wait_closed(connection);
    }
    assert_eq!(proxy.log_count(PAUSED), 0);
}

#[test]
fn announced_closes_and_failures_of_other_kinds_do_not_pause_reuse() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).reuse_connections().start();

    let responses = [
        (
            "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n",
            200,
        ),
        (
            "HTTP/1.1 200 OK\r\nKeep-Alive: timeout=0\r\nContent-Length: 0\r\n\r\n",
            200,
        ),
        ("HTTP/1.1 200 OK\r\n\r\nends with the connection", 200),
        ("HTTP/1.1 200 OK\r\nnot a header\r\n\r\n", 502),
    ];
    for (response, status) in responses {
        upstream.set_script(Script::on_reused(move |exchange| {
            exchange.send(response.as_bytes());
            exchange.close();
        }));
        assert_eq!(
            proxy
                .send_until_reused(&upstream, |_| Req::post("/pay"))
                .1
                .status,
            status
        );
    }

    upstream.set_script(Script::on_head(|exchange| exchange.read_to_end()));
    proxy.wait_until("an upload breaks on a reused connection", || {
        proxy.wait_for_reuse();
        let before = upstream.requests().len();
        let mut client = proxy
            .send_raw("PUT / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n");
        upstream.wait_requests(before + 1);
        client.send(b"nonsense\r\n");
        assert_eq!(client.response().status, 400);
        upstream.last_request().is_reused
    });
    proxy.wait_for_reuse();
    assert_eq!((proxy.log_count(PAUSED), proxy.log_count(LOST)), (0, 0));
}
