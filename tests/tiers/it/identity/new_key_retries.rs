//! A client that misses a result and retries with a new key is reported, and no other client is.

use std::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use serde_json::Value;

use crate::support::{
    client::{Client, Req},
    proxy::{ADMIN_TOKEN, Proxy, ProxyBuilder},
    sync::Latch,
    upstream::{Script, Upstream},
};

const MODES: [&str; 2] = ["enforce", "shadow"];

/// How long a client waits before it gives up.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(250);

/// An API whose behaviour depends on the start of the key. It holds `slow` requests until
/// [`Api::finish`], and loses the response to `lost` ones. A token that is a number is answered
/// with that status, and executes nothing.
struct Api {
    upstream: Upstream,
    latch: Latch,
}

impl Api {
    fn start() -> Self {
        let latch = Latch::new();
        let script_latch = latch.clone();
        let upstream = Upstream::start(Script::on_request(move |exchange| {
            let key = exchange.request.operation();
            let credential = exchange.request.header("authorization").unwrap();
            let refusal = credential.trim_start_matches("Bearer ").parse::<u16>().ok();
            if refusal.is_none() {
                exchange.execute();
            }

            if key.starts_with("slow") {
                script_latch.wait();
            }
            if key.starts_with("lost") {
                return exchange.close();
            }
            exchange.respond(refusal.unwrap_or(201), &[], b"");
        }));
        Self { upstream, latch }
    }

    fn proxy(&self, mode: &str) -> ProxyBuilder {
        Proxy::builder(&self.upstream).defaults(&format!("mode = '{mode}'"))
    }

    /// Sends three identical `slow` requests, and returns their clients once they would time out.
    fn time_out(&self, proxy: &Proxy, token: &str) -> Vec<Client> {
        let mut clients = Vec::new();
        for number in 0..3 {
            let request = pay(token, &format!("slow-{token}-{number}"));
            clients.push(request.begin(proxy.address()));
        }

        self.latch.wait_for_waiters(3);
        assert!(clients[0].is_silent_for(CLIENT_TIMEOUT));
        clients
    }

    fn finish(&self) {
        self.latch.open();
    }
}

fn pay(token: &str, key: &str) -> Req {
    Req::post("/pay").auth(token).key(key)
}

/// Sends the same payment as every other one, with a key that has not been used.
fn pay_with_new_key(proxy: &Proxy, token: &str) -> u16 {
    static KEYS: AtomicUsize = AtomicUsize::new(0);
    let key = format!("new-{}", KEYS.fetch_add(1, Relaxed));
    proxy.send(&pay(token, &key)).status
}

fn lose_three_responses(proxy: &Proxy, token: &str) {
    for number in 0..3 {
        let request = pay(token, &format!("lost-{number}"));
        assert_eq!(proxy.send(&request).status, 502);
    }
}

/// What the report says about retries with a new key, and how many it counts.
#[derive(Debug, PartialEq)]
enum Reported {
    Nothing,
    Note(u64),
    Problem(u64),
}

fn route_report(proxy: &Proxy) -> Value {
    let response = Req::get("/report").auth(ADMIN_TOKEN).send(proxy.admin());
    response.json()["routes"][0].take()
}

fn reported(proxy: &Proxy) -> Reported {
    let route = route_report(proxy);
    let count_in = |list: &str| {
        let findings = route[list].as_array().unwrap();
        let finding = findings
            .iter()
            .find(|finding| finding["kind"] == "new-key-retries")?;
        let mut words = finding["message"].as_str().unwrap().split(' ');
        words.find_map(|word| word.parse::<u64>().ok())
    };

    match (count_in("problems"), count_in("notes")) {
        (None, None) => Reported::Nothing,
        (None, Some(count)) => Reported::Note(count),
        (Some(count), None) => Reported::Problem(count),
        (Some(_), Some(_)) => panic!("both a problem and a note: {route}"),
    }
}

#[track_caller]
fn wait_for(proxy: &Proxy, expected: &Reported) {
    proxy.wait_until(&format!("{expected:?}"), || reported(proxy) == *expected);
}

/// Waits until `count` requests have ended, in the background too, and checks the report.
#[track_caller]
fn assert_after(proxy: &Proxy, mode: &str, count: usize, expected: &Reported) {
    let target = if mode == "shadow" {
        "oncegate::shadow"
    } else {
        "oncegate::access"
    };
    proxy.wait_until("all requests have ended", || {
        proxy.log_count(target) >= count
    });
    assert_eq!(reported(proxy), *expected, "{mode}");
}

#[test]
fn client_that_times_out_is_a_problem_even_if_its_retry_ends_first() {
    for mode in MODES {
        let api = Api::start();
        let proxy = api.proxy(mode).start();

        let mut clients = api.time_out(&proxy, "alice");
        clients.pop().unwrap().reset();
        drop(clients);
        assert_eq!(pay_with_new_key(&proxy, "alice"), 201);
        api.finish();

        wait_for(&proxy, &Reported::Problem(3));
        assert_eq!(api.upstream.executions_total(), 4);

        let output = proxy.report(&["--check"]);
        assert_eq!(output.code, 1, "{output:?}");
        assert!(output.stdout.contains("write-a-client.md"), "{output:?}");
    }
}

#[test]
fn retries_after_a_504_are_a_problem() {
    for mode in MODES {
        let api = Api::start();
        let proxy = api.proxy(mode).defaults("response_timeout = '1s'").start();

        for mut client in api.time_out(&proxy, "alice") {
            assert_eq!(client.response().status, 504);
        }
        api.finish();
        assert_eq!(pay_with_new_key(&proxy, "alice"), 201);

        wait_for(&proxy, &Reported::Problem(3));
        assert_eq!(api.upstream.executions_total(), 4);
    }
}

#[test]
fn retries_after_a_502_are_a_problem_from_three_on_until_a_key_is_repeated() {
    for mode in MODES {
        let api = Api::start();
        let proxy = api.proxy(mode).start();

        let steps = [Reported::Note(1), Reported::Note(2), Reported::Problem(3)];
        for (number, expected) in steps.iter().enumerate() {
            let first = pay("alice", &format!("lost-{number}"));
            assert_eq!(proxy.send(&first).status, 502);
            assert_eq!(pay_with_new_key(&proxy, "alice"), 201);
            wait_for(&proxy, expected);
        }
        assert_eq!(api.upstream.executions_total(), 6);

        for _ in 0..2 {
            assert_eq!(proxy.send(&pay("bob", "honest")).status, 201);
        }
        wait_for(&proxy, &Reported::Note(3));
    }
}

#[test]
fn identical_operations_are_no_cases_once_their_keys_come_back() {
    for mode in MODES {
        let api = Api::start();
        let proxy = api.proxy(mode).start();

        lose_three_responses(&proxy, "alice");
        for number in 0..3 {
            proxy.send(&pay("alice", &format!("lost-{number}")));
        }
        assert_eq!(pay_with_new_key(&proxy, "alice"), 201);
        assert_after(&proxy, mode, 7, &Reported::Nothing);

        // The honest retry can also follow the next operation.
        assert_eq!(proxy.send(&pay("alice", "lost-late")).status, 502);
        assert_eq!(pay_with_new_key(&proxy, "alice"), 201);
        wait_for(&proxy, &Reported::Note(1));
        proxy.send(&pay("alice", "lost-late"));
        wait_for(&proxy, &Reported::Nothing);
    }
}

#[test]
fn identical_operations_whose_results_arrive_are_no_cases() {
    for mode in MODES {
        let api = Api::start();
        let proxy = api.proxy(mode).start();

        // A client that half-closes with its request still reads the response. The pause keeps a
        // busy machine from separating the two.
        let mut clients = api.time_out(&proxy, "alice");
        proxy.sigstop();
        for number in 0..3 {
            let request = pay("alice", &format!("slow-half-closed-{number}"));
            let client = request.begin(proxy.address());
            client.half_close();
            clients.push(client);
        }
        proxy.sigcont();
        api.latch.wait_for_waiters(6);
        assert!(clients[0].is_silent_for(CLIENT_TIMEOUT));

        api.finish();
        for mut client in clients {
            assert_eq!(client.response().status, 201);
        }
        assert_eq!(pay_with_new_key(&proxy, "alice"), 201);

        assert_after(&proxy, mode, 7, &Reported::Nothing);
        assert_eq!(api.upstream.executions_total(), 7);
    }
}

#[test]
fn other_callers_other_bodies_and_refused_strangers_make_no_case() {
    for mode in MODES {
        let api = Api::start();
        let proxy = api.proxy(mode).start();

        lose_three_responses(&proxy, "alice");
        assert_eq!(pay_with_new_key(&proxy, "bob"), 201);
        let other_body = pay("alice", "other").body("{}");
        assert_eq!(proxy.send(&other_body).status, 201);

        lose_three_responses(&proxy, "401");
        drop(api.time_out(&proxy, "401"));
        api.finish();
        assert_eq!(pay_with_new_key(&proxy, "401"), 401);

        assert_after(&proxy, mode, 12, &Reported::Nothing);
        assert_eq!(api.upstream.executions_total(), 5);
    }
}

#[test]
fn redirect_is_only_a_note_because_it_can_be_a_refusal() {
    for mode in MODES {
        let api = Api::start();
        let proxy = api.proxy(mode).start();

        lose_three_responses(&proxy, "302");
        assert_eq!(pay_with_new_key(&proxy, "302"), 302);

        wait_for(&proxy, &Reported::Note(3));
    }
}

#[test]
fn route_that_ignores_the_body_cannot_tell_identical_requests() {
    let api = Api::start();
    let builder = api.proxy("enforce").defaults("fingerprint.body = 'none'");
    let proxy = builder.start();

    lose_three_responses(&proxy, "alice");
    let other_event = pay("alice", "other").body("{}");
    assert_eq!(proxy.send(&other_event).status, 201);

    assert_after(&proxy, "enforce", 4, &Reported::Nothing);
}
