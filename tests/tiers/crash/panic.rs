//! Injects a panic at each failpoint, on each store. The process must survive, execute nothing
//! twice, release the claim or record its outcome, and keep serving other requests.

use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::{
    fixtures::{
        self, EXECUTED, ExpectedResponse, LOST, REPLAYED, UNKNOWN, UpstreamBehavior, builder,
        expect, next_expected, retry,
    },
    support::{
        backend::{Backend, each_store},
        client::{Req, parallel},
        proxy::{ADMIN_TOKEN, Proxy, ProxyBuilder},
        sync::Latch,
        upstream::{Script, Upstream},
    },
};

each_store! {
    panic_during_execution => execution;
    panic_during_release => release;
    panic_while_recording_unknown_outcome => unknown_outcome;
    panic_during_renewal => renewal;
    panic_during_takeover => takeover;
    panic_while_undoing_takeover => undone_takeover;
    panic_during_probe => probe;
    panic_during_manual_resolution => manual_resolution;
    panic_during_forced_release => forced_release;
}

/// The failpoint, the expected first response (if any), the expected response to the retry, and the
/// expected total number of executions.
type Case = (
    &'static str,
    Option<ExpectedResponse>,
    ExpectedResponse,
    usize,
);

fn execution(backend: &Backend) {
    let cases: [Case; 11] = [
        // The connection task still owns the claim, so unwinding releases it.
        ("before-claim", None, EXECUTED, 1),
        ("claim-sent", None, EXECUTED, 1),
        ("after-claim", None, EXECUTED, 1),
        // From here on, the detached execution task owns the claim.
        ("dispatch", Some(LOST), UNKNOWN, 0),
        ("dispatched", Some(LOST), UNKNOWN, 1),
        ("response-head", Some(LOST), UNKNOWN, 1),
        ("response-read", Some(LOST), UNKNOWN, 1),
        ("before-completion", Some(LOST), UNKNOWN, 1),
        // The panic handler must not overwrite a stored response with an unknown outcome.
        ("completion-sent", Some(LOST), REPLAYED, 1),
        ("after-completion", Some(LOST), REPLAYED, 1),
        ("response-sent", Some(EXECUTED), REPLAYED, 1),
    ];
    run_cases(backend, UpstreamBehavior::Succeeds, &cases);
}

fn release(backend: &Backend) {
    run_cases(
        backend,
        UpstreamBehavior::Rejects,
        &[("before-release", Some(LOST), UNKNOWN, 0)],
    );
    // The key is already free, so the retry races with the panic handler, which records an unknown
    // outcome.
    let cases = ["release-sent", "after-release"];
    parallel(cases.len(), |index| {
        let point = cases[index];
        let upstream = fixtures::upstream(UpstreamBehavior::Rejects);
        let request = Req::pay(point);
        let proxy = panic_at(builder(backend, &upstream), point).start();
        expect(&proxy.send(&request), LOST, point);
        let response = retry(&proxy, &request);
        if response.status == 201 {
            expect(&response, EXECUTED, point);
            expect(&retry(&proxy, &request), REPLAYED, point);
            assert_eq!(
                upstream.executions_total(),
                1,
                "executions after a panic at {point}"
            );
        } else {
            expect(&response, UNKNOWN, point);
            assert_eq!(
                upstream.executions_total(),
                0,
                "executions after a panic at {point}"
            );
        }
    });
}

fn unknown_outcome(backend: &Backend) {
    let cases: [Case; 3] = [
        ("before-mark-unknown", Some(LOST), UNKNOWN, 1),
        ("mark-unknown-sent", Some(LOST), UNKNOWN, 1),
        ("after-mark-unknown", Some(LOST), UNKNOWN, 1),
    ];
    run_cases(backend, UpstreamBehavior::Disconnects, &cases);
}

fn renewal(backend: &Backend) {
    let cases: [Case; 3] = [
        ("before-renewal", Some(LOST), UNKNOWN, 1),
        ("renewal-sent", Some(LOST), UNKNOWN, 1),
        ("after-renewal:2", Some(LOST), UNKNOWN, 1),
    ];
    run_cases(backend, UpstreamBehavior::Hangs, &cases);
}

fn panic_at(mut builder: ProxyBuilder, point: &str) -> ProxyBuilder {
    builder.expected_panic = Some("failpoint");
    // On a busy machine, symbolizing a backtrace takes longer than the lease used here.
    builder
        .env("ONCEGATE_PANIC_AT", point)
        .env("RUST_BACKTRACE", "0")
}

/// A failed assertion must fail its test, even if it is in a detached task, the process is killed
/// right afterwards, and the test expects another panic.
#[test]
fn unexpected_panic_fails_the_test() {
    for expected_panic in [None, Some("another message")] {
        let upstream = Upstream::payments();
        let mut builder = panic_at(Proxy::builder(&upstream), "response-read");
        builder.expected_panic = expected_panic;

        let mut proxy = builder.start();
        expect(&proxy.send(&Req::pay("k")), LOST, "response-read");
        proxy.kill_9();

        // Only a binary with debug assertions writes this line, which does not wait in a queue.
        proxy.wait_log_text("a task panicked at");
        assert!(catch_unwind(AssertUnwindSafe(|| drop(proxy))).is_err());
    }
}

fn run_cases(backend: &Backend, behavior: UpstreamBehavior, cases: &[Case]) {
    parallel(cases.len(), |index| {
        let (point, expected_first, expected_retry, executions) = cases[index];
        let upstream = fixtures::upstream(behavior);
        let request = Req::pay(&point.replace(':', "-"));
        let proxy = panic_at(builder(backend, &upstream), point).start();
        let mut other_client = proxy.connect();
        match (
            request.begin(proxy.address()).try_response_to("POST"),
            expected_first,
        ) {
            (Some(response), Some(expected_first)) => expect(&response, expected_first, point),
            (None, None) => {}
            (received, expected_first) => {
                panic!("panic at {point}: expected {expected_first:?}, got {received:?}")
            }
        }
        proxy.wait_event("a task panicked");
        assert_eq!(
            proxy.log_count("failpoint: panicking at"),
            1,
            "{}",
            proxy.log_text()
        );
        expect(&retry(&proxy, &request), expected_retry, point);
        expect(
            &retry(&proxy, &request),
            next_expected(expected_retry),
            point,
        );
        // The upstream may execute the request after the panic.
        upstream.wait_executions(executions);
        assert_eq!(
            upstream.executions_total(),
            executions,
            "executions after a panic at {point}"
        );
        // A connection opened before the panic still works.
        expect(
            &other_client.expect_usable(&Req::pay(&format!("unrelated-{point}"))),
            EXECUTED,
            "another key",
        );
        assert_eq!(
            proxy.log_count("may have run twice"),
            0,
            "a false alarm: {}",
            proxy.log_text()
        );
    });
}

/// With `unknown = "retry"`, a takeover that panics has no effect.
fn takeover(backend: &Backend) {
    let cases = ["before-takeover", "takeover-sent", "after-takeover"];
    parallel(cases.len(), |index| {
        let point = cases[index];
        let upstream = fixtures::upstream(UpstreamBehavior::Disconnects);
        let request = Req::pay(point);
        let retrying = builder(backend, &upstream).defaults("unknown = \"retry\"");
        let proxy = panic_at(retrying, point).start();
        expect(&proxy.send(&request), LOST, "first attempt");
        assert!(
            request
                .begin(proxy.address())
                .try_response_to("POST")
                .is_none()
        );
        expect(&retry(&proxy, &request), EXECUTED, point);
        expect(&retry(&proxy, &request), REPLAYED, point);
        assert_eq!(
            upstream.executions_total(),
            2,
            "executions after a panic at {point}"
        );
    });
}

/// The upstream rejects the takeover, and the task restoring the previous record panics. The
/// outcome stays unknown.
fn undone_takeover(backend: &Backend) {
    let cases = ["before-restore", "restore-sent", "after-restore"];
    parallel(cases.len(), |index| {
        let point = cases[index];
        let upstream = fixtures::upstream_with_sequence(&[
            UpstreamBehavior::Disconnects,
            UpstreamBehavior::Rejects,
        ]);
        let request = Req::pay(point);
        let proxy = panic_at(
            builder(backend, &upstream).defaults("unknown = \"retry\""),
            point,
        )
        .start();
        expect(&proxy.send(&request), LOST, "first attempt");
        expect(&proxy.send(&request), LOST, point);
        proxy.wait_event("a task panicked");
        expect(
            &proxy.send(&request.clone().body("another")),
            (422, "key-reused", "mismatch"),
            point,
        );
        assert_eq!(upstream.executions_total(), 1, "{point}");
        expect(&retry(&proxy, &request), EXECUTED, point);
        expect(&retry(&proxy, &request), REPLAYED, point);
        assert_eq!(
            upstream.executions_total(),
            2,
            "executions after a panic at {point}"
        );
    });
}

/// The probing request panics. The next request repeats the probe or finds its stored result.
fn probe(backend: &Backend) {
    parallel(fixtures::PROBE_CASES.len(), |index| {
        let (point, executed, expected_retry) = fixtures::PROBE_CASES[index];
        let upstream = fixtures::upstream_with_probe_endpoint(executed);
        let key = format!("{point}-{executed}");
        let request = Req::pay(&key);
        let probing = builder(backend, &upstream).defaults("unknown = \"probe\"");
        let probing = probing
            .defaults("probe = { path = \"/payments/{key}\", settle = \"0s\", verify = false }");
        let proxy = panic_at(probing, point).start();
        expect(&proxy.send(&request), LOST, "first attempt");
        assert!(
            request
                .begin(proxy.address())
                .try_response_to("POST")
                .is_none()
        );
        proxy.wait_event("a task panicked");
        expect(&retry(&proxy, &request), expected_retry, point);
        expect(
            &retry(&proxy, &request),
            next_expected(expected_retry),
            point,
        );
        assert_eq!(
            upstream.executions(&key),
            1,
            "executions after a panic at {point}"
        );
        assert_eq!(
            proxy.log_count("may have run twice"),
            0,
            "a false alarm: {}",
            proxy.log_text()
        );
    });
}

/// The operator gets 500, and the record is either unchanged or fully resolved.
fn manual_resolution(backend: &Backend) {
    parallel(fixtures::RESOLUTION_CASES.len(), |index| {
        let (point, executed, expected_retry, executions) = fixtures::RESOLUTION_CASES[index];
        let upstream = fixtures::upstream(UpstreamBehavior::Disconnects);
        let request = Req::pay(&format!("{point}-{executed}"));
        let proxy = panic_at(builder(backend, &upstream), point).start();
        expect(&proxy.send(&request), LOST, "first attempt");
        let access_log = proxy.wait_log("the request", |event| event["outcome"] == "unknown");
        let resolution =
            format!("{{\"executed\": {executed}, \"reason\": \"checked the ledger\"}}");
        let admin_request = Req::post(&format!(
            "/records/{}/resolve",
            access_log["record_id"].as_str().unwrap()
        ));
        assert_eq!(
            admin_request
                .auth(ADMIN_TOKEN)
                .body(resolution)
                .send(proxy.admin())
                .status,
            500
        );
        proxy.wait_event("a task panicked");
        expect(&retry(&proxy, &request), expected_retry, point);
        expect(
            &retry(&proxy, &request),
            next_expected(expected_retry),
            point,
        );
        assert_eq!(
            upstream.executions_total(),
            executions,
            "executions after a panic at {point}"
        );
        // The admin listener survives.
        assert_eq!(proxy.admin_get("/livez").status, 200);
    });
}

/// The original request keeps executing. Depending on the failpoint, its key is in progress,
/// unknown or free.
fn forced_release(backend: &Backend) {
    const RUNNING: ExpectedResponse = (409, "in-progress", "in-progress");
    let cases: [(&str, ExpectedResponse, ExpectedResponse); 6] = [
        ("before-mark-unknown", RUNNING, EXECUTED),
        ("mark-unknown-sent", UNKNOWN, EXECUTED),
        ("after-mark-unknown", UNKNOWN, EXECUTED),
        ("before-resolution", UNKNOWN, EXECUTED),
        ("resolution-sent", EXECUTED, (201, "", "unrecorded")),
        ("after-resolution", EXECUTED, (201, "", "unrecorded")),
    ];
    parallel(cases.len(), |index| {
        let (point, expected_retry, expected_first) = cases[index];
        let latch = Latch::new();
        let held = latch.clone();
        let upstream = Upstream::start(Script::on_request(move |exchange| {
            if exchange.execute() == 1 {
                held.wait();
            }
            exchange.respond(201, &[], b"paid");
        }));
        let request = Req::post(&format!("/{point}"))
            .auth("a")
            .key(&format!("forced-{point}"));
        let route = format!("name = \"{point}\"\npath = \"/{point}\"");
        let proxy = panic_at(builder(backend, &upstream).route(&route), point).start();
        let mut first = request.begin(proxy.address());
        upstream.wait_executions(1);
        let admin_request =
            fixtures::force_release_request(&fixtures::claimed_record_id(&proxy, point));
        assert_eq!(admin_request.send(proxy.admin()).status, 500);
        proxy.wait_event("a task panicked");
        expect(&proxy.send(&request), expected_retry, point);
        latch.open();
        expect(&first.response(), expected_first, point);
        expect(&retry(&proxy, &request), REPLAYED, point);
        let executions = if expected_retry == EXECUTED { 2 } else { 1 };
        assert_eq!(
            upstream.executions_total(),
            executions,
            "executions after a panic at {point}"
        );
    });
}

/// Redis only: a lease expires only when another instance has crashed. The instance that records
/// the expiry panics.
#[test]
fn panic_while_recording_lease_expiry() {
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
        let proxy = panic_at(builder(&backend, &upstream), point).start();
        let mut crashed = builder(&backend, &upstream)
            .env("ONCEGATE_CRASH_AT", "response-read")
            .start();

        assert!(
            request
                .begin(crashed.address())
                .try_response_to("POST")
                .is_none()
        );
        fixtures::expect_crash(&mut crashed, "response-read");

        fixtures::retry_until_unanswered(
            &proxy,
            &request,
            (409, "in-progress", "in-progress"),
            point,
        );
        proxy.wait_event("a task panicked");
        for _ in 0..2 {
            expect(&retry(&proxy, &request), UNKNOWN, point);
        }
        assert_eq!(
            upstream.executions_total(),
            1,
            "executions after a panic at {point}"
        );
    });
}

/// The embedded store has a single writer. If it panics, writes fail and the proxy reports not
/// ready. A restart recovers from the data on disk.
#[test]
fn embedded_writer_panic_stops_writes_until_restart() {
    const REFUSED: ExpectedResponse = (503, "store-unavailable", "not-executed");
    const UNRECORDED: ExpectedResponse = (201, "", "unrecorded");
    let cases = [
        ("before-commit", REFUSED, EXECUTED, 1),
        // After the commit only the reply is lost. The proxy repeats the write and finds that it is
        // durable.
        ("after-commit", UNRECORDED, UNKNOWN, 1),
        ("before-commit:2", UNRECORDED, UNKNOWN, 1),
        ("after-commit:2", EXECUTED, REPLAYED, 1),
    ];

    parallel(cases.len(), |index| {
        let (point, expected_first, expected_retry, executions) = cases[index];
        let upstream = fixtures::upstream(UpstreamBehavior::Succeeds);
        let request = Req::pay("k1");
        let mut proxy = panic_at(builder(&Backend::Embedded, &upstream), point).start();

        expect(&proxy.send(&request), expected_first, point);
        expect(
            &proxy.send(&Req::pay("other")),
            REFUSED,
            "new key after the panic",
        );
        proxy.wait_not_ready();

        proxy.kill_9();
        proxy.config.environment.clear();
        proxy.restart();
        expect(&retry(&proxy, &request), expected_retry, point);
        expect(
            &retry(&proxy, &request),
            next_expected(expected_retry),
            point,
        );

        expect(
            &proxy.send(&Req::pay("other")),
            EXECUTED,
            "after the restart",
        );
        assert_eq!(
            upstream.executions("k1"),
            executions,
            "executions after a panic at {point}"
        );
    });
}
