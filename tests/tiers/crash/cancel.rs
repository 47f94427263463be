//! Kills the proxy at each step of a cancellation, on each durable store.
//!
//! The key is then untouched, unknown or cancelled. A client is told `cancelled` only in the last
//! case, in which no request executes.

use crate::{
    fixtures::{
        self, EXECUTED, ExpectedResponse, LOST, UNKNOWN, expect, expect_crash, next_expected, retry,
    },
    support::{
        backend::{Backend, each_durable_store},
        client::{Req, parallel},
        proxy::{Proxy, ProxyBuilder},
        upstream::Upstream,
    },
};

each_durable_store! {
    crash_during_cancellation => new_key;
    crash_during_cancellation_after_a_probe => after_a_probe;
    retry_may_execute_only_a_cancellation_that_was_not_stored => with_unknown_retry;
}

const CANCELLED: ExpectedResponse = (410, "cancelled", "cancelled");

/// The failpoint, and the response to the original request if that arrives after the crash.
type Case = (&'static str, ExpectedResponse);

fn builder(backend: &Backend, upstream: &Upstream) -> ProxyBuilder {
    fixtures::builder(backend, upstream)
        .set("server", "trusted_proxies = ['127.0.0.0/8']")
        .defaults("scope = ['trusted-header:X-User']")
}

/// Returns the original request. The cases share a Redis server, so each has its own key.
fn original(point: &str) -> Req {
    Req::post("/pay").key(point).header("X-User", "alice")
}

fn cancellation(point: &str) -> Req {
    original(point).header("Idempotency-Cancel", "true")
}

/// Sends the cancellation that crashes `proxy` at `point`, and restarts it without failpoints.
fn crash_and_restart(proxy: &mut Proxy, point: &str) {
    let mut client = cancellation(point).begin(proxy.address());
    let answer = client.try_response_to("POST");
    expect_crash(proxy, point);

    assert_eq!(answer.is_some(), point == "response-sent", "at {point}");
    if let Some(answer) = answer {
        expect(&answer, CANCELLED, point);
    }

    proxy.config.environment.clear();
    proxy.restart();
}

/// Sends the original request, and checks that a repeated cancellation agrees with its response.
fn check_late_original(proxy: &Proxy, upstream: &Upstream, (point, expected): Case) {
    expect(&retry(proxy, &original(point)), expected, point);
    expect(
        &retry(proxy, &cancellation(point)),
        next_expected(expected),
        point,
    );

    let executions = usize::from(expected == EXECUTED);
    assert_eq!(upstream.executions_total(), executions, "at {point}");
}

fn new_key(backend: &Backend) {
    let mut cases: Vec<Case> = vec![
        ("before-claim", EXECUTED),
        ("claim-sent", UNKNOWN),
        ("after-claim", UNKNOWN),
        ("before-completion", UNKNOWN),
        ("completion-sent", CANCELLED),
        ("after-completion", CANCELLED),
        ("response-sent", CANCELLED),
    ];
    if matches!(backend, Backend::Embedded) {
        cases.extend([
            ("before-commit", EXECUTED),
            ("after-commit", UNKNOWN),
            ("before-commit:2", UNKNOWN),
            ("after-commit:2", CANCELLED),
        ]);
    }

    parallel(cases.len(), |index| {
        let (point, _) = cases[index];
        let upstream = Upstream::payments();
        let mut proxy = builder(backend, &upstream)
            .env("ONCEGATE_CRASH_AT", point)
            .start();

        crash_and_restart(&mut proxy, point);
        check_late_original(&proxy, &upstream, cases[index]);
    });
}

/// The first request is lost without executing, and the cancellation's probe shows that.
fn after_a_probe(backend: &Backend) {
    let cases: [Case; 8] = [
        ("probe-request", EXECUTED),
        ("probe-response", EXECUTED),
        ("before-takeover", EXECUTED),
        ("takeover-sent", EXECUTED),
        ("after-takeover", EXECUTED),
        ("before-completion", EXECUTED),
        ("completion-sent", CANCELLED),
        ("after-completion", CANCELLED),
    ];

    parallel(cases.len(), |index| {
        let (point, _) = cases[index];
        let upstream = fixtures::upstream_with_probe_endpoint(false);
        let mut proxy = builder(backend, &upstream)
            .defaults("unknown = 'probe'")
            .defaults("probe = { path = '/payments/{key}', settle = '0s', verify = false }")
            .env("ONCEGATE_CRASH_AT", point)
            .start();
        expect(&proxy.send(&original(point)), LOST, point);

        crash_and_restart(&mut proxy, point);
        check_late_original(&proxy, &upstream, cases[index]);
    });
}

/// With `unknown = "retry"`, a retry executes an interrupted cancellation's key, so repeating that
/// cancellation must not report `cancelled`.
fn with_unknown_retry(backend: &Backend) {
    let cases = [
        ("before-completion", UNKNOWN, EXECUTED),
        ("after-completion", CANCELLED, CANCELLED),
    ];

    parallel(cases.len(), |index| {
        let (point, repeated, late_original) = cases[index];
        let upstream = Upstream::payments();
        let mut proxy = builder(backend, &upstream)
            .defaults("unknown = 'retry'")
            .env("ONCEGATE_CRASH_AT", point)
            .start();

        crash_and_restart(&mut proxy, point);
        expect(&retry(&proxy, &cancellation(point)), repeated, point);
        check_late_original(&proxy, &upstream, (point, late_original));
    });
}
