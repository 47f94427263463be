//! Kills the proxy at each failpoint, on each durable store, then checks the response to a retry
//! and the number of executions.
//!
//! After a crash before the claim is stored, the retry executes. After a crash once the response is
//! stored, the retry is replayed. In between, the outcome is unknown. A crash never causes a second
//! execution.
//!
//! On Redis, the retry goes first to a second instance. On the embedded store, it goes to the
//! restarted process.

use crate::{
    fixtures::{
        self, EXECUTED, ExpectedResponse, LOST, REPLAYED, UNKNOWN, UpstreamBehavior, builder,
        expect, expect_crash, next_expected, retry,
    },
    support::{
        backend::{Backend, each_durable_store},
        client::{Req, Response, parallel},
        fault_relay::FaultRelay,
        proxy::{ADMIN_TOKEN, Proxy},
        redis::RedisServer,
        upstream::Upstream,
    },
};

each_durable_store! {
    crash_during_execution => execution;
    crash_during_release => release;
    crash_while_recording_unknown_outcome => unknown_outcome;
    crash_during_renewal => renewal;
    crash_during_takeover => takeover;
    crash_while_undoing_takeover => undone_takeover;
    crash_during_probe => probe;
    crash_during_manual_resolution => manual_resolution;
    crash_during_forced_release => forced_release;
}

/// The failpoint, the expected response to the retry, and the expected total number of executions.
type Case<'a> = (&'a str, ExpectedResponse, usize);

fn execution(backend: &Backend) {
    let common: &[Case] = &[
        ("before-claim", EXECUTED, 1),
        // The request was not sent, but the record cannot show that.
        ("claim-sent", UNKNOWN, 0),
        ("after-claim", UNKNOWN, 0),
        ("dispatch", UNKNOWN, 0),
        ("dispatched", UNKNOWN, 1),
        ("response-head", UNKNOWN, 1),
        ("response-read", UNKNOWN, 1),
        ("before-completion", UNKNOWN, 1),
        ("completion-sent", REPLAYED, 1),
        ("after-completion", REPLAYED, 1),
        ("response-sent", REPLAYED, 1),
    ];
    let embedded_only: &[Case] = &[
        ("before-commit", EXECUTED, 1),
        ("after-commit", UNKNOWN, 0),
        ("before-commit:2", UNKNOWN, 1),
        ("after-commit:2", REPLAYED, 1),
    ];
    run_cases(backend, UpstreamBehavior::Succeeds, common);
    if matches!(backend, Backend::Embedded) {
        run_cases(backend, UpstreamBehavior::Succeeds, embedded_only);
    }
}

fn release(backend: &Backend) {
    // The upstream rejects the first request without executing it, so the retry executes once the
    // key is released.
    let cases = [
        ("before-release", UNKNOWN, 0),
        ("release-sent", EXECUTED, 1),
        ("after-release", EXECUTED, 1),
    ];
    run_cases(backend, UpstreamBehavior::Rejects, &cases);
}

fn unknown_outcome(backend: &Backend) {
    let cases = [
        ("before-mark-unknown", UNKNOWN, 1),
        ("mark-unknown-sent", UNKNOWN, 1),
        ("after-mark-unknown", UNKNOWN, 1),
    ];
    run_cases(backend, UpstreamBehavior::Disconnects, &cases);
}

fn renewal(backend: &Backend) {
    let cases = [
        ("before-renewal", UNKNOWN, 1),
        ("renewal-sent", UNKNOWN, 1),
        ("after-renewal", UNKNOWN, 1),
        ("before-renewal:2", UNKNOWN, 1),
    ];
    run_cases(backend, UpstreamBehavior::Hangs, &cases);
}

fn run_cases(backend: &Backend, behavior: UpstreamBehavior, cases: &[Case]) {
    parallel(cases.len(), |index| {
        run_case(backend, behavior, cases[index])
    });
}

fn run_case(backend: &Backend, behavior: UpstreamBehavior, (point, expected, executions): Case) {
    let upstream = fixtures::upstream(behavior);
    let key = point.replace(':', "-");
    let request = Req::pay(&key);
    let other = start_second_instance(backend, &upstream);
    let mut proxy = builder(backend, &upstream)
        .env("ONCEGATE_CRASH_AT", point)
        .start();
    let first_response = request.begin(proxy.address()).try_response_to("POST");
    expect_crash(&mut proxy, point);
    match first_response {
        // The client receives a response only after it has been stored.
        Some(response) => {
            assert_eq!(point, "response-sent");
            expect(&response, EXECUTED, point);
        }
        None => assert_ne!(point, "response-sent"),
    }
    check_retries(
        proxy,
        other.as_ref(),
        &upstream,
        &request,
        (point, expected, executions),
    );
}

/// Starts a second instance if the store can be shared.
fn start_second_instance(backend: &Backend, upstream: &Upstream) -> Option<Proxy> {
    matches!(backend, Backend::Redis(_)).then(|| builder(backend, upstream).start())
}

/// Checks retries on the surviving instance, if there is one, and then on the restarted instance.
fn check_retries(
    mut proxy: Proxy,
    other: Option<&Proxy>,
    upstream: &Upstream,
    request: &Req,
    case: Case,
) {
    let (point, mut expected, executions) = case;
    if let Some(other) = other {
        expect(
            &retry(other, request),
            expected,
            &format!("second instance, after a crash at {point}"),
        );
        expected = next_expected(expected);
    }
    proxy.config.environment.clear();
    proxy.restart();
    for _ in 0..2 {
        expect(
            &retry(&proxy, request),
            expected,
            &format!("restarted instance, after a crash at {point}"),
        );
        expected = next_expected(expected);
    }
    // The upstream may execute the request after the crash.
    upstream.wait_executions(executions);
    assert_eq!(
        upstream.executions_total(),
        executions,
        "executions after a crash at {point}"
    );
    let unrelated = proxy.send(&Req::pay(&format!("unrelated-{point}").replace(':', "-")));
    expect(&unrelated, EXECUTED, "another key");
}

/// With `unknown = "retry"`, a takeover adds one execution. A crash during the takeover does not
/// add another.
fn takeover(backend: &Backend) {
    let cases = ["before-takeover", "takeover-sent", "after-takeover"];
    parallel(cases.len(), |index| {
        let point = cases[index];
        let upstream = fixtures::upstream(UpstreamBehavior::Disconnects);
        let request = Req::pay(point);
        let retrying = || builder(backend, &upstream).defaults("unknown = \"retry\"");
        let other = matches!(backend, Backend::Redis(_)).then(|| retrying().start());
        let mut proxy = retrying().env("ONCEGATE_CRASH_AT", point).start();
        expect(&proxy.send(&request), LOST, "first attempt");
        assert!(
            request
                .begin(proxy.address())
                .try_response_to("POST")
                .is_none()
        );
        expect_crash(&mut proxy, point);
        check_retries(
            proxy,
            other.as_ref(),
            &upstream,
            &request,
            (point, EXECUTED, 2),
        );
    });
}

/// The upstream rejects the takeover, and the proxy crashes while restoring the previous record.
/// The key stays bound to its request throughout.
fn undone_takeover(backend: &Backend) {
    let cases = ["before-restore", "restore-sent", "after-restore"];
    parallel(cases.len(), |index| {
        let point = cases[index];
        let upstream = fixtures::upstream_with_sequence(&[
            UpstreamBehavior::Disconnects,
            UpstreamBehavior::Rejects,
        ]);
        let request = Req::pay(point);
        let retrying = || builder(backend, &upstream).defaults("unknown = \"retry\"");
        let other = matches!(backend, Backend::Redis(_)).then(|| retrying().start());
        let mut proxy = retrying().env("ONCEGATE_CRASH_AT", point).start();
        expect(&proxy.send(&request), LOST, "first attempt");
        assert!(
            request
                .begin(proxy.address())
                .try_response_to("POST")
                .is_none()
        );
        expect_crash(&mut proxy, point);
        proxy.config.environment.clear();
        proxy.restart();
        for proxy in other.iter().chain([&proxy]) {
            expect(
                &proxy.send(&request.clone().body("another")),
                (422, "key-reused", "mismatch"),
                point,
            );
        }
        assert_eq!(upstream.executions_total(), 1);
        proxy.kill_9();
        check_retries(
            proxy,
            other.as_ref(),
            &upstream,
            &request,
            (point, EXECUTED, 2),
        );
    });
}

/// With `unknown = "probe"`, the proxy crashes while probing or applying the result. The next
/// instance repeats the probe and gets the same result.
fn probe(backend: &Backend) {
    parallel(fixtures::PROBE_CASES.len(), |index| {
        let (point, executed, expected) = fixtures::PROBE_CASES[index];
        let upstream = fixtures::upstream_with_probe_endpoint(executed);
        let key = format!("{point}-{executed}");
        let request = Req::pay(&key);
        let probing = || {
            let proxy = builder(backend, &upstream).defaults("unknown = \"probe\"");
            proxy.defaults(
                "probe = { path = \"/payments/{key}\", settle = \"100ms\", verify = false }",
            )
        };
        let other = matches!(backend, Backend::Redis(_)).then(|| probing().start());
        let mut proxy = probing().env("ONCEGATE_CRASH_AT", point).start();
        expect(&proxy.send(&request), LOST, "first attempt");
        // The outcome stays unknown until `settle` elapses. Then the proxy probes and crashes.
        fixtures::retry_until_unanswered(&proxy, &request, UNKNOWN, point);
        expect_crash(&mut proxy, point);
        let mut expected = expected;
        if let Some(other) = &other {
            expect(&retry_until_resolved(other, &request), expected, point);
            expected = next_expected(expected);
        }
        proxy.config.environment.clear();
        proxy.restart();
        for _ in 0..2 {
            expect(&retry_until_resolved(&proxy, &request), expected, point);
            expected = next_expected(expected);
        }
        assert_eq!(
            upstream.executions(&key),
            1,
            "executions after a crash at {point}"
        );
    });
}

/// The proxy crashes while storing an operator's resolution.
fn manual_resolution(backend: &Backend) {
    parallel(fixtures::RESOLUTION_CASES.len(), |index| {
        let (point, executed, expected, executions) = fixtures::RESOLUTION_CASES[index];
        let upstream = fixtures::upstream(UpstreamBehavior::Disconnects);
        let request = Req::pay(&format!("{point}-{executed}"));
        let other = start_second_instance(backend, &upstream);
        let mut proxy = builder(backend, &upstream)
            .env("ONCEGATE_CRASH_AT", point)
            .start();
        expect(&proxy.send(&request), LOST, "first attempt");
        let access_log = proxy.wait_log("the request", |event| event["outcome"] == "unknown");
        let record_id = access_log["record_id"].as_str().unwrap();
        let resolution =
            format!("{{\"executed\": {executed}, \"reason\": \"checked the ledger\"}}");
        let admin_request = Req::post(&format!("/records/{record_id}/resolve"))
            .auth(ADMIN_TOKEN)
            .body(resolution);
        assert!(
            admin_request
                .begin(proxy.admin())
                .try_response_to("POST")
                .is_none()
        );
        expect_crash(&mut proxy, point);
        check_retries(
            proxy,
            other.as_ref(),
            &upstream,
            &request,
            (&format!("{point}-{executed}"), expected, executions),
        );
    });
}

/// The proxy crashes while an operator force-releases a request that it is executing.
fn forced_release(backend: &Backend) {
    let cases: [Case; 6] = [
        ("before-mark-unknown", UNKNOWN, 1),
        ("mark-unknown-sent", UNKNOWN, 1),
        ("after-mark-unknown", UNKNOWN, 1),
        ("before-resolution", UNKNOWN, 1),
        ("resolution-sent", EXECUTED, 2),
        ("after-resolution", EXECUTED, 2),
    ];
    parallel(cases.len(), |index| {
        let case = cases[index];
        let upstream = fixtures::upstream(UpstreamBehavior::Hangs);
        let request = Req::post(&format!("/{}", case.0))
            .auth("a")
            .key(&format!("forced-{}", case.0));
        let other = start_second_instance(backend, &upstream);
        // The cases share a store, so each uses its own route name to find its record.
        let route = format!("name = \"{0}\"\npath = \"/{0}\"", case.0);
        let mut proxy = builder(backend, &upstream)
            .route(&route)
            .env("ONCEGATE_CRASH_AT", case.0)
            .start();
        let _first = request.begin(proxy.address());
        upstream.wait_executions(1);
        let admin_request =
            fixtures::force_release_request(&fixtures::claimed_record_id(&proxy, case.0));
        assert!(
            admin_request
                .begin(proxy.admin())
                .try_response_to("POST")
                .is_none()
        );
        expect_crash(&mut proxy, case.0);
        check_retries(proxy, other.as_ref(), &upstream, &request, case);
    });
}

/// Retries until the crashed instance's lease and the `settle` delay have elapsed.
fn retry_until_resolved(proxy: &Proxy, request: &Req) -> Response {
    let mut response = retry(proxy, request);
    proxy.wait_until("the probe resolves the outcome", || {
        let unknown = response.problem_type() == "outcome-unknown";
        if unknown {
            response = retry(proxy, request);
        }
        !unknown
    });
    response
}

/// Redis only. The embedded store marks all claims as unknown at startup.
#[test]
fn crash_while_recording_lease_expiry() {
    let backend = Backend::redis();
    let cases = [
        "before-mark-expired",
        "mark-expired-sent",
        "after-mark-expired",
    ];

    parallel(cases.len(), |index| {
        let point = cases[index];
        let upstream = fixtures::upstream(UpstreamBehavior::Succeeds);
        let request = Req::pay(point);
        let mut second = builder(&backend, &upstream)
            .env("ONCEGATE_CRASH_AT", point)
            .start();
        let mut first = builder(&backend, &upstream)
            .env("ONCEGATE_CRASH_AT", "response-read")
            .start();

        assert!(
            request
                .begin(first.address())
                .try_response_to("POST")
                .is_none()
        );
        expect_crash(&mut first, "response-read");

        // The second instance returns `in-progress` until the lease expires, then crashes while
        // recording the expiry.
        fixtures::retry_until_unanswered(
            &second,
            &request,
            (409, "in-progress", "in-progress"),
            point,
        );
        expect_crash(&mut second, point);
        check_retries(first, None, &upstream, &request, (point, UNKNOWN, 1));
    });
}

/// If the reply to a claim is lost, the client gets 503 and the claim is released in the
/// background. The proxy crashes during that release.
#[test]
fn crash_while_releasing_unacknowledged_claim() {
    let redis = RedisServer::start();
    let address = redis.address();
    let backend = Backend::Redis(redis);

    let cases: [Case; 3] = [
        ("before-release", UNKNOWN, 0),
        ("release-sent", EXECUTED, 1),
        ("after-release", EXECUTED, 1),
    ];
    parallel(cases.len(), |index| {
        let (point, expected, executions) = cases[index];
        let relay = FaultRelay::start(address.clone());
        let upstream = fixtures::upstream(UpstreamBehavior::Succeeds);
        let other = builder(&backend, &upstream).start();
        let url = format!("redis://{}/0", relay.address());
        let mut proxy = builder(&backend, &upstream)
            .store(&url)
            .env("ONCEGATE_CRASH_AT", point)
            .start();
        let request = Req::pay(point);

        // Redis applies the claim, but its reply does not reach the proxy.
        relay.stall_replies();
        let mut client = request.begin(proxy.address());
        if let Some(response) = client.try_response_to("POST") {
            expect(&response, (503, "store-unavailable", "not-executed"), point);
        }

        relay.restore();
        expect_crash(&mut proxy, point);

        proxy.config.environment.clear();
        check_retries(
            proxy,
            Some(&other),
            &upstream,
            &request,
            (point, expected, executions),
        );
    });
}

/// A response that could not be stored is sent as `unrecorded` and written in the background. The
/// proxy crashes during that write.
#[test]
fn crash_during_background_outcome_write() {
    let redis = RedisServer::start();
    let address = redis.address();
    let backend = Backend::Redis(redis);

    // The first failpoint in each sequence skips the write attempts made before the response is
    // sent.
    let cases: [(&str, &str, ExpectedResponse, usize); 2] = [
        (
            "response-sent,before-completion",
            "before-completion",
            UNKNOWN,
            1,
        ),
        (
            "response-sent,after-completion",
            "after-completion",
            REPLAYED,
            1,
        ),
    ];
    parallel(cases.len(), |index| {
        let (point, last, expected, executions) = cases[index];
        let relay = FaultRelay::start(address.clone());
        let (upstream, latch) = Upstream::with_latch();
        let other = builder(&backend, &upstream).start();
        let url = format!("redis://{}/0", relay.address());
        let mut proxy = builder(&backend, &upstream)
            .store(&url)
            .env("ONCEGATE_CRASH_AT", point)
            .start();
        let request = Req::pay(last);

        let mut client = request.begin(proxy.address());
        upstream.wait_requests(1);
        relay.cut();
        latch.open();
        expect(&client.response(), (201, "", "unrecorded"), point);

        relay.restore();
        expect_crash(&mut proxy, point);

        proxy.config.environment.clear();
        check_retries(
            proxy,
            Some(&other),
            &upstream,
            &request,
            (last, expected, executions),
        );
    });
}

/// The proxy crashes while its claim is in transit, and Redis receives the claim afterwards.
#[test]
fn delayed_claim_from_crashed_instance_is_at_worst_unknown() {
    let redis = RedisServer::start();
    let relay = FaultRelay::start(redis.address());
    let upstream = fixtures::upstream(UpstreamBehavior::Succeeds);
    let backend = Backend::Redis(redis);
    let other = builder(&backend, &upstream).start();

    let url = format!("redis://{}/0", relay.address());
    for (key, retried_first) in [("late", true), ("orphan", false)] {
        relay.restore();
        let mut proxy = builder(&backend, &upstream)
            .store(&url)
            .env("ONCEGATE_CRASH_AT", "claim-sent")
            .start();

        relay.stall_requests();
        let request = Req::pay(key);
        assert!(
            request
                .begin(proxy.address())
                .try_response_to("POST")
                .is_none()
        );
        expect_crash(&mut proxy, "claim-sent");
        if retried_first {
            // The retry arrives first, so the delayed claim has no effect.
            expect(&retry(&other, &request), EXECUTED, "before the late claim");
            relay.restore();
            expect(&retry(&other, &request), REPLAYED, "after the late claim");
            assert_eq!(upstream.executions(key), 1);
        } else {
            relay.restore();
            let Backend::Redis(redis) = &backend else {
                unreachable!("the backend is Redis")
            };
            other.wait_until("Redis has applied the delayed claim", || {
                redis.record_keys().len() == 2
            });
            expect(&retry(&other, &request), UNKNOWN, "after the late claim");
            assert_eq!(upstream.executions(key), 0);
        }
    }
}
