//! The functions in `docs/reference/clients.md` for Go, Java, .NET, Ruby and PHP, as printed. The
//! tests in this file put them in front of oncegate, and cause a fault.

mod answers;
mod program;
mod resends;

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use self::program::Language;
use crate::support::{
    fault_relay::FaultRelay,
    metrics::Scrape,
    proxy::{Proxy, ProxyBuilder},
    redis::RedisServer,
    sync::Watched,
    upstream::{Script, Upstream},
};

/// The number that the page recommends.
const ATTEMPTS: u32 = 8;
const KEY: &str = "order-1";
const REPLAYED: &str = r#"201 [replayed] {"paid":1}"#;
const UNKNOWN: &str = "outcome unknown";

/// This covers a program's build, and the functions' timeout of 30 seconds.
const PATIENCE: Duration = Duration::from_secs(180);

/// Runs `test` for all languages at once, because it mostly waits. A failure names its language.
fn in_each_language(test: impl Fn(Language) + Sync) {
    thread::scope(|scope| {
        for language in Language::ALL {
            let test = &test;
            thread::Builder::new()
                .name(format!("{language:?}"))
                .spawn_scoped(scope, move || test(language))
                .unwrap();
        }
    });
}

/// An API behind oncegate, and the unreliable network between oncegate and the client.
struct Gateway {
    network: Arc<FaultRelay>,
    proxy: Proxy,
    api: Upstream,
}

impl Gateway {
    fn start(script: Script) -> Self {
        Self::start_with(script, Proxy::builder)
    }

    fn start_with(script: Script, config: impl FnOnce(&Upstream) -> ProxyBuilder) -> Self {
        let api = Upstream::start(script);
        let proxy = config(&api).start();
        let network = Arc::new(FaultRelay::start(proxy.address().clone()));
        Self {
            network,
            proxy,
            api,
        }
    }

    fn url(&self) -> String {
        format!("http://{}/payments", self.network.address())
    }

    /// Returns the number of requests that oncegate has answered with `problem`.
    fn answers(&self, problem: &str) -> f64 {
        let counts = Scrape::fetch(&self.proxy).sum_by("oncegate_problems_total", "problem");
        counts.get(problem).copied().unwrap_or_default()
    }

    /// Pays, and calls `recover` once oncegate has answered an attempt with `problem`.
    fn pay_and_recover(&self, language: Language, problem: &str, recover: impl FnOnce()) -> String {
        let url = self.url();
        thread::scope(|scope| {
            let client = scope.spawn(|| language.post_once(&url, KEY, ATTEMPTS));

            let started = Instant::now();
            while self.answers(problem) == 0.0 {
                assert!(!client.is_finished(), "{:?}", client.join());
                assert!(started.elapsed() < PATIENCE, "no attempt got {problem}");
                thread::sleep(Duration::from_millis(100));
            }

            recover();
            client.join().unwrap()
        })
    }
}

#[test]
fn lost_response_is_replayed() {
    in_each_language(|language| {
        let gateway = Gateway::start(Script::pay());
        gateway.network.lose_reply_to(b"POST /");

        assert_eq!(language.post_once(&gateway.url(), KEY, ATTEMPTS), REPLAYED);
        assert_eq!(gateway.network.lost_replies(), 1);
        assert_eq!(gateway.api.executions_total(), 1);
    });
}

/// The API sends `start` at once, and `rest` only after the client has timed out and tried again.
fn expect_replay_of_slow_response(start: &'static str, rest: &'static str) {
    in_each_language(|language| {
        let may_finish = Arc::new(Watched::new(false));
        let gateway = Gateway::start(Script::on_request({
            let may_finish = Arc::clone(&may_finish);
            move |exchange| {
                exchange.execute();
                exchange.send(start.as_bytes());
                may_finish.wait_for(PATIENCE, |may_finish| may_finish.then_some(()));
                exchange.send(rest.as_bytes());
            }
        }));

        let result = gateway.pay_and_recover(language, "in-progress", || {
            may_finish.update(|may_finish| *may_finish = true);
        });

        assert_eq!(result, "201 [replayed] paid");
        assert_eq!(gateway.api.executions_total(), 1);
    });
}

#[test]
fn slow_payment_is_replayed() {
    expect_replay_of_slow_response("", "HTTP/1.1 201 Created\r\nContent-Length: 4\r\n\r\npaid");
}

#[test]
fn payment_with_a_slow_body_is_replayed() {
    expect_replay_of_slow_response("HTTP/1.1 201 Created\r\nContent-Length: 4\r\n\r\npa", "id");
}

#[test]
fn payment_is_made_after_a_store_outage() {
    in_each_language(|language| {
        let mut redis = RedisServer::start();
        let gateway =
            Gateway::start_with(Script::pay(), |api| Proxy::builder(api).store(&redis.url()));
        redis.kill();

        let result = gateway.pay_and_recover(language, "store-unavailable", || {
            assert_eq!(gateway.api.executions_total(), 0);
            redis.restart();
        });

        assert_eq!(result, r#"201 [executed] {"paid":1}"#);
        assert_eq!(gateway.api.executions_total(), 1);
    });
}

#[test]
fn refusal_after_a_charge_is_not_repeated() {
    in_each_language(|language| {
        for status in [404, 409, 429] {
            let gateway = Gateway::start(Script::on_request(move |exchange| {
                exchange.execute();
                exchange.respond(status, &[("Retry-After", "1")], b"refused");
            }));

            let result = language.post_once(&gateway.url(), KEY, ATTEMPTS);

            assert_eq!(result, format!("{status} [released] refused"));
            assert_eq!(gateway.api.executions_total(), 1);
        }
    });
}

/// The first attempt leaves a connection to reuse. If the library resent the second attempt by
/// itself, the function would miss the lost response, and report the 401 as a failure.
#[test]
fn refusal_after_a_lost_response_is_an_unknown_outcome() {
    in_each_language(|language| {
        let gateway = Gateway::start(Script::pay());
        let (network, requests) = (Arc::downgrade(&gateway.network), AtomicUsize::new(0));
        gateway.api.set_script(Script::on_request(move |exchange| {
            match requests.fetch_add(1, SeqCst) {
                0 => {
                    network.upgrade().unwrap().lose_reply_to(b"POST /");
                    exchange.respond(503, &[("Idempotency-Status", "not-executed")], b"");
                }
                1 => {
                    exchange.execute();
                    exchange.respond(429, &[], b"");
                }
                _ => exchange.respond(401, &[], b""),
            }
        }));

        assert_eq!(language.post_once(&gateway.url(), KEY, ATTEMPTS), UNKNOWN);
        assert_eq!(gateway.api.requests().len(), 3);
        assert_eq!(gateway.api.executions_total(), 1);
    });
}

#[test]
fn crash_of_the_api_is_an_unknown_outcome() {
    in_each_language(|language| {
        let gateway = Gateway::start(Script::on_request(|exchange| {
            exchange.execute();
            exchange.close();
        }));

        assert_eq!(language.post_once(&gateway.url(), KEY, 3), UNKNOWN);
        assert_eq!(gateway.api.executions_total(), 1);
        gateway.proxy.wait_until("three attempts are counted", || {
            Scrape::fetch(&gateway.proxy).sum("oncegate_requests_total") == 3.0
        });
    });
}

#[test]
fn single_attempt_pays_once_in_shadow_mode() {
    in_each_language(|language| {
        let gateway = Gateway::start_with(Script::pay(), |api| {
            Proxy::builder(api).defaults("mode = 'shadow'")
        });
        gateway.network.lose_reply_to(b"POST /");

        assert_eq!(language.post_once(&gateway.url(), KEY, 1), UNKNOWN);
        assert_eq!(gateway.api.executions_total(), 1);

        let result = language.post_once(&gateway.url(), "order-2", 1);
        assert_eq!(result, r#"201 [] {"paid":1}"#);
    });
}
