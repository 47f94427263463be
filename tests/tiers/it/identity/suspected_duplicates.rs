//! A retry that executes again under another credential is counted and reported, and no other
//! request is.

use super::{api_with_users, forward_auth_proxy, jwt_proxy};
use crate::support::{
    client::{Req, parallel},
    jwt::{Signer, claims, jwks},
    metrics::Scrape,
    proxy::Proxy,
    shadow::send_and_count,
    sync::Latch,
    upstream::{Script, Upstream},
};

const WARNING: &str = "suspected duplicate:";

fn pay(token: &str, key: &str) -> Req {
    Req::post("/pay").auth(token).key(key)
}

fn suspected(proxy: &Proxy) -> f64 {
    Scrape::fetch(proxy).get("oncegate_suspected_duplicates_total{route=\"_defaults\"}")
}

/// Responds with the status in a token such as `401`, loses the response for `lost`, and otherwise
/// pays.
fn api() -> Upstream {
    Upstream::start(Script::on_request(|exchange| {
        let token = exchange
            .request
            .header("authorization")
            .unwrap()
            .trim_start_matches("Bearer ")
            .to_owned();
        match token.parse() {
            Ok(status) => exchange.respond(status, &[], b""),
            Err(_) if token == "lost" => {
                exchange.execute();
                exchange.close();
            }
            Err(_) => exchange.pay(),
        }
    }))
}

#[test]
fn refreshed_tokens_are_reported_in_both_modes() {
    for (mode, status) in [("enforce", "executed"), ("shadow", "")] {
        let upstream = api();
        let proxy = Proxy::builder(&upstream)
            .defaults(&format!("mode = '{mode}'"))
            .start();
        for key in ["secret-1", "secret-2", "secret-3", "secret-4", "secret-5"] {
            for token in ["secret-old", "secret-new"] {
                proxy.send(&pay(token, key)).assert_marked(201, status);
            }
        }
        proxy.wait_until("all are counted", || suspected(&proxy) == 5.0);
        assert_eq!(upstream.executions_total(), 10);

        let output = proxy.report(&["--check"]);
        assert_eq!(output.code, 0, "{output:?}");
        for text in [
            "note: 5 requests may have executed again",
            "forward-auth",
            "key.uniqueness",
        ] {
            assert!(output.stdout.contains(text), "{}", output.stdout);
        }

        proxy.wait_log_text(WARNING);
        assert!(
            proxy.log_count(WARNING) < 5 && proxy.log_count("secret") == 0,
            "{}",
            proxy.log_text()
        );
    }
}

#[test]
fn only_a_success_after_a_success_or_an_unknown_outcome_counts() {
    let upstream = api();
    let proxy = Proxy::builder(&upstream).start();

    let mut total = 0.0;
    for (tokens, counted, executions) in [
        (&["lost", "new"][..], 1.0, 2),
        (&["303", "new"], 1.0, 1),
        (&["502", "new"], 1.0, 1),
        (&["old", "new", "new", "old", "third"], 2.0, 3),
        (&["old", "old"], 0.0, 1),
        (&["401", "new"], 0.0, 1),
        (&["400", "new"], 0.0, 1),
        (&["500", "new"], 0.0, 1),
        (&["old", "409"], 0.0, 1),
        (&["lost", "502"], 0.0, 1),
    ] {
        let key = tokens.join("-");
        tokens
            .iter()
            .for_each(|token| drop(proxy.send(&pay(token, &key))));
        total += counted;
        assert_eq!(
            (suspected(&proxy), upstream.executions(&key)),
            (total, executions),
            "{key}"
        );
    }

    for request in [
        pay("old", "k1"),
        pay("new", "k1").body("{}"),
        pay("new", "k2"),
    ] {
        proxy.send(&request).assert_executed(201);
    }
    assert_eq!(suspected(&proxy), total);
}

#[test]
fn overlapping_executions_count_once_when_both_have_ended() {
    for (is_lost, status) in [(false, 201), (true, 502)] {
        let latch = Latch::new();
        let script_latch = latch.clone();
        let upstream = Upstream::start(Script::on_request(move |exchange| {
            if exchange.execute() == 1 {
                script_latch.wait();
                if is_lost {
                    return exchange.close();
                }
            }
            exchange.respond(201, &[], b"");
        }));
        let proxy = Proxy::builder(&upstream).start();

        let mut first = pay("old", "k").begin(proxy.address());
        latch.wait_for_waiters(1);
        assert_eq!(suspected(&proxy), 0.0);

        proxy.send(&pay("new", "k")).assert_executed(201);
        assert_eq!(suspected(&proxy), 0.0);

        latch.open();
        assert_eq!(first.response().status, status);
        assert_eq!((suspected(&proxy), upstream.executions("k")), (1.0, 2));
    }
}

/// Reports the token `expired` inside a 200, loses the response for `lost`, and otherwise pays.
fn api_with_errors_in_a_200() -> Upstream {
    Upstream::start(Script::on_request(|exchange| {
        match exchange.request.header("authorization") {
            Some("Bearer expired") => {
                let headers = [("X-Error", "expired")];
                exchange.respond(200, &headers, br#"{"errors": ["expired"]}"#);
            }
            Some("Bearer lost") => {
                exchange.execute();
                exchange.close();
            }
            _ => exchange.pay(),
        }
    }))
}

#[test]
fn error_that_matches_unknown_if_never_counts() {
    for mode in ["enforce", "shadow"] {
        for condition in ["json:/errors", "header:X-Error"] {
            let upstream = api_with_errors_in_a_200();
            let proxy = Proxy::builder(&upstream)
                .route(&format!(
                    "name = 'pay'\npath = '/pay'\nmode = '{mode}'\n\
                     outcome.unknown_if = ['{condition}']"
                ))
                .start();

            // Returns the number of suspected duplicates after a retry with a new token.
            let retry_after = |first_token: &str| {
                for token in [first_token, "new"] {
                    let request = pay(token, first_token);
                    if mode == "shadow" {
                        send_and_count(&proxy, &request);
                    } else {
                        proxy.send(&request);
                    }
                }
                Scrape::fetch(&proxy).sum("oncegate_suspected_duplicates_total")
            };

            assert_eq!(retry_after("expired"), 0.0, "{mode}, {condition}");
            assert_eq!(upstream.executions("expired"), 1);
            proxy.expect_no_problem();

            assert_eq!(retry_after("lost"), 1.0, "{mode}, {condition}");
            assert_eq!(upstream.executions("lost"), 2);
        }
    }
}

#[test]
fn webhook_success_with_an_unreadable_body_counts() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(200, &[], b"{broken");
    }));
    let proxy = Proxy::builder(&upstream)
        .route(
            "name = 'pay'\npath = '/pay'\n\
             outcome = ['webhook', { release_if = ['json:/ok=false'] }]",
        )
        .start();

    for token in ["old", "new"] {
        proxy.send(&pay(token, "k")).assert_marked(200, "unknown");
    }

    assert_eq!(upstream.executions("k"), 2);
    assert_eq!(
        Scrape::fetch(&proxy).sum("oncegate_suspected_duplicates_total"),
        1.0
    );
}

#[test]
fn verified_callers_and_request_hashes_never_count() {
    let upstream = Upstream::start(api_with_users());
    let signer = Signer::es256("k");
    let (names, keys) = (["alice", "bob"], jwks(&[&signer]));

    for (builder, requests) in [
        (
            jwt_proxy(&upstream, &keys),
            names.map(|name| pay(&signer.token(&claims(name)), "k")),
        ),
        (
            forward_auth_proxy(&upstream, "identity = 'json:/id'"),
            names.map(|name| pay(name, "k")),
        ),
        (
            Proxy::builder(&upstream)
                .route("name = 'pay'\npath = '/pay'\nkey.sources = ['request-hash']"),
            names.map(|name| Req::post("/pay").auth(name)),
        ),
    ] {
        let proxy = builder.start();
        for request in &requests {
            proxy.send(request).assert_executed(201);
        }
        proxy.expect_no_problem();
    }
    assert_eq!(upstream.executions_total(), 6);
}

#[test]
fn steady_traffic_with_expiring_tokens_has_no_problem() {
    const OPERATIONS: usize = 500;
    let upstream = api();
    let proxy = Proxy::builder(&upstream).start();

    parallel(4, |client| {
        let mut token = format!("client-{client}");
        for (turn, number) in (client..OPERATIONS).step_by(4).enumerate() {
            let key = format!("order-{number}");
            if turn % 10 == 0 {
                proxy.send(&pay("401", &key)).assert_released(401);
                token = format!("refreshed-{number}");
            }
            proxy.send(&pay(&token, &key)).assert_executed(201);
            proxy.send(&pay(&token, &key)).assert_replayed(201);
        }
    });
    assert_eq!(upstream.executions_total(), OPERATIONS);
    proxy.expect_no_problem();
}
