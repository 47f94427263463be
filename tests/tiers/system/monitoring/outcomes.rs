//! A request has the same outcome and problem in its response, in the log and in the metrics.

use std::collections::{BTreeMap, BTreeSet};

use oncegate::internal::proxy::IdempotencyStatus;
use strum::VariantNames;

use crate::support::{
    cancel::{cancel, payment, with_verified_callers},
    client::{Req, Response},
    h2_client::H2Client,
    metrics::Scrape,
    proxy::Proxy,
    redis::RedisServer,
    sync::Latch,
    upstream::{Script, Upstream},
};

/// A proxy, and the answers that it must have logged and counted so far.
struct Answers {
    proxy: Proxy,
    outcomes: BTreeMap<String, f64>,
    problems: BTreeMap<String, f64>,
    count: usize,
}

impl Answers {
    fn start(upstream: &Upstream, redis: &RedisServer) -> Self {
        let route = |name, settings| format!("name = '{name}'\npath = '/{name}'\n{settings}");
        let lookup = "scope = ['forward-auth']\n\
                      forward_auth = { request = 'GET /me', identity = 'json:/id' }";

        let proxy = with_verified_callers(Proxy::builder(upstream))
            .store(&redis.url())
            .buffer_responses()
            .route(&route("pay", "key.required = true"))
            .route(&route("hurry", "response_timeout = '1s'"))
            .route(&route("wait", "in_flight = 'wait'"))
            .route(&route("shadow", "mode = 'shadow'"))
            .route(&route("bypass", "store_down = 'bypass'"))
            .route(&route("lookup", lookup))
            .start();

        Self {
            proxy,
            outcomes: BTreeMap::new(),
            problems: BTreeMap::new(),
            count: 0,
        }
    }

    #[track_caller]
    fn send(&mut self, request: Req, outcome: &str, problem: &str) {
        self.expect_response(&self.proxy.send(&request), outcome, problem);
    }

    /// Sends a request whose response has no `Idempotency-Status`.
    #[track_caller]
    fn send_unmarked(&mut self, request: Req, outcome: &str, problem: &str) {
        let response = self.proxy.send(&request);

        assert_eq!(response.idempotency_status(), "");
        assert_eq!(response.problem_type(), problem);
        self.expect(outcome, problem);
    }

    #[track_caller]
    fn expect_response(&mut self, response: &Response, outcome: &str, problem: &str) {
        assert_eq!(response.idempotency_status(), outcome);
        assert_eq!(response.problem_type(), problem);
        self.expect(outcome, problem);
    }

    /// Asserts that the log and the metrics gain exactly this answer. `problem` may be empty.
    #[track_caller]
    fn expect(&mut self, outcome: &str, problem: &str) {
        const ACCESS: &str = "oncegate::access";

        self.count += 1;
        *self.outcomes.entry(outcome.to_owned()).or_default() += 1.0;
        if !problem.is_empty() {
            *self.problems.entry(problem.to_owned()).or_default() += 1.0;
        }

        let proxy = &self.proxy;
        proxy.wait_until("the access line", || proxy.log_count(ACCESS) == self.count);
        let lines = proxy.log_lines();
        let line = lines.iter().rfind(|line| line.contains(ACCESS)).unwrap();
        let line: serde_json::Value = serde_json::from_str(line).unwrap();
        assert_eq!(line["outcome"], outcome);
        assert_eq!(line["problem"].as_str().unwrap_or_default(), problem);

        let scrape = Scrape::fetch(proxy);
        for name in [
            "oncegate_requests_total",
            "oncegate_request_duration_seconds_count",
            "oncegate_overhead_seconds_count",
        ] {
            assert_eq!(scrape.sum_by(name, "outcome"), self.outcomes, "{name}");
        }
        let problems = scrape.sum_by("oncegate_problems_total", "problem");
        assert_eq!(problems, self.problems);
    }

    fn total(&self, metric: &str) -> f64 {
        Scrape::fetch(&self.proxy).sum(metric)
    }
}

/// Starts an API whose behaviour depends on the key or, for a lookup, on the token.
fn api(latch: Latch) -> Upstream {
    Upstream::start(Script::on_request(move |exchange| {
        let request = &exchange.request;
        let key = request.operation();
        let token = request
            .header("authorization")
            .filter(|_| request.target == "/me");

        match token.unwrap_or(&key) {
            "Bearer expired" => exchange.respond(401, &[], b""),
            "limited" => exchange.respond(429, &[], b""),
            "broken" | "Bearer broken" => exchange.respond(500, &[], b""),
            "gateway" => exchange.respond(502, &[], b""),
            "lost" => exchange.reset(),
            "truncated" => {
                exchange.send(b"HTTP/1.1 201 Created\r\nContent-Length: 9\r\n\r\n");
                exchange.close();
            }
            key if key.starts_with("held") => {
                latch.wait();
                exchange.pay();
            }
            _ => exchange.pay(),
        }
    }))
}

#[test]
fn every_kind_of_answer_is_classified_once() {
    let (mut redis, latch) = (RedisServer::start(), Latch::new());
    let upstream = api(latch.clone());
    let mut answers = Answers::start(&upstream, &redis);
    let post = |path, key| Req::post(path).key(key).header("X-User", "alice");

    answers.send(payment("paid"), "executed", "");
    answers.send(payment("paid"), "replayed", "");
    answers.send(payment("paid").body("other"), "mismatch", "key-reused");
    answers.send(payment("broken"), "executed", "");
    answers.send(payment("limited"), "released", "");
    answers.send(cancel(payment("unsent")), "cancelled", "cancelled");
    for _ in 0..2 {
        answers.send(payment("truncated"), "executed", "response-not-stored");
    }

    answers.send(payment("gateway"), "unknown", "");
    answers.send(payment("lost"), "unknown", "outcome-unknown");
    assert_eq!(answers.total("oncegate_blocked_retries_total"), 0.0);
    answers.send(payment("lost"), "unknown", "outcome-unknown");

    let with_token = |token| post("/lookup", "k").auth(token);
    answers.send(with_token("expired"), "not-executed", "");
    answers.send(with_token("broken"), "not-executed", "identity-unavailable");
    answers.send(Req::post("/pay"), "not-executed", "key-missing");

    let malformed = |request: Req| request.header("Host", "second.test");
    answers.send(malformed(payment("k")), "not-executed", "request-invalid");
    answers.send_unmarked(malformed(Req::get("/")), "not-executed", "request-invalid");
    answers.send_unmarked(Req::post("/bypass"), "unprotected", "");
    answers.send_unmarked(post("/shadow", "k"), "unprotected", "");
    answers.send_unmarked(
        post("/shadow", "lost"),
        "unprotected",
        "upstream-unreachable",
    );

    answers.send(post("/hurry", "held-1"), "in-progress", "outcome-unknown");
    answers.send(post("/hurry", "held-1"), "in-progress", "in-progress");

    let mut h2 = H2Client::connect(answers.proxy.address());
    let mut stream = h2.start(H2Client::pay("held-2").header("X-User", "alice"), true);
    latch.wait_for_waiters(2);
    H2Client::reset(&mut stream, h2::Reason::CANCEL);
    answers.expect("abandoned", "");

    let mut original = post("/wait", "held-3").begin(answers.proxy.address());
    latch.wait_for_waiters(3);
    let retry = post("/wait", "held-3").begin(answers.proxy.address());
    answers.proxy.wait_for_waiters(1);
    drop(retry);
    answers.expect("abandoned", "");

    redis.kill();
    latch.open();
    answers.expect_response(&original.response(), "unrecorded", "");
    answers.proxy.wait_not_ready();
    answers.send(payment("new"), "not-executed", "store-unavailable");
    assert_eq!(answers.total("oncegate_bypassed_requests_total"), 0.0);
    answers.send(post("/bypass", "new"), "unprotected", "");

    assert_eq!(answers.total("oncegate_bypassed_requests_total"), 1.0);
    assert_eq!(answers.total("oncegate_blocked_retries_total"), 1.0);
    upstream.wait_executions(7);
    assert_eq!(upstream.executions_total(), 7);

    let all = IdempotencyStatus::VARIANTS.iter().copied();
    let seen = BTreeSet::from_iter(answers.outcomes.keys().map(String::as_str));
    assert_eq!(seen, all.chain(["abandoned"]).collect());
}
