//! Store failures and races at one chosen write, which a real server cannot be made to produce on
//! demand.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, mpsc},
    time::Duration,
};

use futures_util::{FutureExt, future::BoxFuture};
use oncegate::internal::{
    runtime::Phase,
    store::{Backend, BusyReason, LoadError, StoreError, SuspendReason, Written},
};
use oncegate_core::idempotency::WriteKind;
use tokio::sync::Barrier;

use crate::{
    conformance::fixtures::intercepted,
    idempotency::in_process::InProcessProxy,
    support::{
        cancel::{cancel, expect_cancelled, payment},
        client::{Client, Req, Response},
        h2_upstream::FrameUpstream,
        http1::DEADLINE,
        redis_topology::wait_for,
        scripts::busy_once,
        sync::Watched,
        upstream::{Script, Upstream},
    },
};

/// What happens to one write.
struct Fault {
    kind: WriteKind,
    /// The write waits for this.
    delay: BoxFuture<'static, ()>,
    is_applied: bool,
    /// Replaces the backend's reply.
    reply: Option<Result<Written, StoreError>>,
}

impl Fault {
    fn reply(kind: WriteKind, reply: Result<Written, StoreError>) -> Self {
        Self {
            kind,
            delay: async {}.boxed(),
            is_applied: false,
            reply: Some(reply),
        }
    }

    fn delay(kind: WriteKind, delay: impl Future<Output = ()> + Send + 'static) -> Self {
        Self {
            kind,
            delay: delay.boxed(),
            is_applied: true,
            reply: None,
        }
    }

    /// Blocks a write forever. The channel gets a message when the write starts, and closes when it
    /// is cancelled.
    fn endless(kind: WriteKind) -> (Self, mpsc::Receiver<()>) {
        let (sender, receiver) = mpsc::channel();
        let delay = async move {
            sender.send(()).unwrap();
            std::future::pending::<()>().await;
        };
        (Self::delay(kind, delay), receiver)
    }

    fn applied(self) -> Self {
        Self {
            is_applied: true,
            ..self
        }
    }
}

struct Setup {
    proxy: InProcessProxy,
    /// The first one applies to the next write of its kind.
    faults: Arc<Mutex<VecDeque<Fault>>>,
    /// The writes that have ended, in order.
    writes: Arc<Watched<Vec<WriteKind>>>,
}

impl Setup {
    fn start(upstream: &Upstream, config: &str, faults: impl IntoIterator<Item = Fault>) -> Self {
        Self::with_upstream_section(&format!("url = '{}'", upstream.url()), config, faults)
    }

    fn with_upstream_section(
        upstream: &str,
        config: &str,
        faults: impl IntoIterator<Item = Fault>,
    ) -> Self {
        let faults = Arc::new(Mutex::new(VecDeque::from_iter(faults)));
        let writes = Arc::new(Watched::new(Vec::new()));
        let (pending, ended) = (Arc::clone(&faults), Arc::clone(&writes));
        let store = intercepted(Arc::default(), move |backend, id, when, change| {
            let fault = pending
                .lock()
                .unwrap()
                .pop_front_if(|fault| fault.kind == change.kind);
            let (fault, ended) = (
                fault.unwrap_or_else(|| Fault::delay(change.kind, async {})),
                Arc::clone(&ended),
            );
            Box::pin(async move {
                fault.delay.await;
                let written = if fault.is_applied {
                    Some(backend.write(id, when, change).await)
                } else {
                    None
                };
                ended.update(|writes| writes.push(change.kind));
                fault.reply.or(written).unwrap()
            })
        });
        Self {
            proxy: InProcessProxy::start(upstream, store, config),
            faults,
            writes,
        }
    }

    fn pay(&self) -> Response {
        Req::pay("k1").send(&self.proxy.address)
    }

    fn pay_until_settled(&self) -> Response {
        wait_for("the execution to end", || {
            Some(self.pay()).filter(|reply| reply.problem_type() != "in-progress")
        })
    }

    fn count(&self, kind: WriteKind) -> usize {
        self.writes
            .lock()
            .iter()
            .filter(|write| **write == kind)
            .count()
    }

    fn wait_for_writes(&self, kind: WriteKind, count: usize) {
        let has_ended = |writes: &mut Vec<WriteKind>| {
            writes.iter().filter(|write| **write == kind).count() >= count
        };
        self.writes
            .wait_for(DEADLINE, |writes| has_ended(writes).then_some(()))
            .expect("the writes should end");
    }
}

fn unreachable() -> Result<Written, StoreError> {
    Err(StoreError::Unreachable("a test".into()))
}

fn indeterminate() -> Result<Written, StoreError> {
    Err(StoreError::Indeterminate("a test".into()))
}

/// Returns faults that hold two claims until both have arrived.
fn simultaneous_claims() -> [Fault; 2] {
    let barrier = Arc::new(Barrier::new(2));
    [Arc::clone(&barrier), barrier].map(|barrier| {
        Fault::delay(WriteKind::Claim, async move {
            barrier.wait().await;
        })
    })
}

#[test]
fn endless_conflicts_reject_the_request() {
    let upstream = Upstream::payments();
    let conflicts = (0..100).map(|_| Fault::reply(WriteKind::Claim, Ok(Written::Conflict(None))));
    let setup = Setup::start(&upstream, "", conflicts);
    setup
        .pay()
        .assert_problem(503, "store-unavailable", "not-executed");
    assert_eq!(
        (setup.count(WriteKind::Claim), upstream.executions_total()),
        (32, 0)
    );
}

#[test]
fn key_is_executed_once_if_the_store_grants_two_claims() {
    let (upstream, latch) = Upstream::with_latch();
    let claims = simultaneous_claims().map(|fault| Fault {
        reply: Some(Ok(Written::Created)),
        ..fault
    });
    let setup = Setup::start(&upstream, "", claims);

    let mut clients = [(); 2].map(|()| Req::pay("k1").begin(&setup.proxy.address));
    let is_answered = |client: &mut Client| !client.is_silent_for(Duration::from_millis(1));
    let loser = wait_for("one request to be rejected", || {
        clients.iter_mut().position(is_answered)
    });
    clients[loser]
        .response()
        .assert_problem(409, "in-progress", "in-progress");

    latch.open();
    clients[1 - loser].response().assert_executed(201);
    assert_eq!(
        (setup.count(WriteKind::Release), upstream.executions_total()),
        (1, 1)
    );
}

#[test]
fn claim_is_released_if_the_quota_of_new_keys_ran_out_meanwhile() {
    let upstream = Upstream::payments();
    let setup = Setup::start(
        &upstream,
        "[limits]\nnew_keys_per_caller = 1",
        simultaneous_claims(),
    );

    let clients = ["k1", "k2"].map(|key| Req::pay(key).begin(&setup.proxy.address));
    let mut statuses = clients.map(|mut client| client.response().idempotency_status().to_owned());
    statuses.sort();
    assert_eq!(statuses, ["executed", "not-executed"]);
    assert_eq!(
        (setup.count(WriteKind::Release), upstream.executions_total()),
        (1, 1)
    );
}

#[test]
fn key_is_claimed_again_if_its_claim_took_half_the_lease() {
    let upstream = Upstream::payments();
    let slow = Fault::delay(WriteKind::Claim, async {
        tokio::time::sleep(Duration::from_millis(2100)).await
    });
    let setup = Setup::start(&upstream, "lease = \"4s\"", [slow]);
    setup.pay().assert_executed(201);
    assert_eq!(
        setup.writes.lock()[..3],
        [WriteKind::Claim, WriteKind::Release, WriteKind::Claim]
    );
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn claim_is_released_if_the_grace_period_ends_before_it_has_a_connection() {
    for has_free_permit in [true, false] {
        let upstream = Upstream::payments();
        let setup = Setup::start(&upstream, "", []);
        let InProcessProxy {
            runtime,
            pool,
            shutdown,
            address,
            ..
        } = &setup.proxy;

        let taken = if has_free_permit {
            0
        } else {
            pool.settings().max_connections
        };
        let _permits: Vec<_> = (0..taken)
            .map(|_| runtime.block_on(pool.acquire_permit(None)).unwrap())
            .collect();
        let shutdown = shutdown.clone();
        let end_grace = Fault::delay(WriteKind::Claim, async move {
            shutdown.advance(Phase::GraceExpired);
        });
        setup.faults.lock().unwrap().push_back(end_grace);
        Req::pay("k1")
            .send(address)
            .assert_problem(503, "draining", "not-executed");
        assert_eq!(
            (setup.count(WriteKind::Release), upstream.executions_total()),
            (1, 0)
        );
    }
}

#[test]
fn request_is_not_sent_on_a_pooled_connection_after_the_grace_period() {
    // An HTTP/2 connection is reused without first being watched for `idle_reuse`.
    let upstream = FrameUpstream::start(|peer, stream| peer.pay(stream));

    let section = format!(
        "url = '{}'\nhttp = '2'\nidle_reuse = '60s'\nconnect_timeout = '20s'",
        upstream.url()
    );
    let setup = Setup::with_upstream_section(&section, "", []);
    Req::pay("first")
        .send(&setup.proxy.address)
        .assert_executed(201);

    let shutdown = setup.proxy.shutdown.clone();
    let end_grace = Fault::delay(WriteKind::Claim, async move {
        shutdown.advance(Phase::GraceExpired);
    });
    setup.faults.lock().unwrap().push_back(end_grace);
    setup.pay().assert_problem(503, "draining", "not-executed");
    assert_eq!(
        (
            setup.count(WriteKind::Release),
            upstream.connections(),
            upstream.executions()
        ),
        (1, 1, 1)
    );
}

#[test]
fn shutdown_stores_the_status_of_a_response_that_is_being_buffered() {
    let (upstream, latch) = Upstream::events(b"first", b"");

    let section = format!(
        "url = '{}'\nmax_connections = 1\nconnect_timeout = '20s'",
        upstream.url()
    );
    let setup = Setup::with_upstream_section(&section, "", []);
    let InProcessProxy {
        runtime,
        pool,
        shutdown,
        address,
        ..
    } = &setup.proxy;

    // A response of unknown length is never streamed to an HTTP/1.0 client.
    let mut client = Client::connect(address);
    client.send(
        String::from_utf8(Req::pay("k1").bytes())
            .unwrap()
            .replace("HTTP/1.1", "HTTP/1.0")
            .as_bytes(),
    );
    latch.wait_for_waiters(1);

    // The execution returns the only permit once it has the head and finds the body slow.
    drop(runtime.block_on(pool.acquire_permit(None)).unwrap());
    shutdown.advance(Phase::GraceExpired);
    client
        .response()
        .assert_problem(502, "response-not-stored", "executed");
    assert_eq!(
        (
            setup.count(WriteKind::Completion),
            upstream.executions_total()
        ),
        (1, 1)
    );
    latch.open();
}

#[test]
fn shutdown_cancels_the_retry_of_an_outcome_write() {
    let upstream = Upstream::payments();
    let (endless, retry) = Fault::endless(WriteKind::Completion);
    let setup = Setup::start(
        &upstream,
        "",
        [Fault::reply(WriteKind::Completion, unreachable()), endless],
    );

    setup.pay().assert_marked(201, "unrecorded");

    retry.recv_timeout(DEADLINE).unwrap();
    setup.proxy.shutdown.advance(Phase::GraceExpired);
    assert_eq!(
        retry.recv_timeout(DEADLINE),
        Err(mpsc::RecvTimeoutError::Disconnected)
    );
    assert_eq!(
        (
            setup.count(WriteKind::Completion),
            upstream.executions_total()
        ),
        (1, 1)
    );
}

#[test]
fn failed_renewal_is_repeated_and_a_pending_one_precedes_the_outcome() {
    let (upstream, latch) = Upstream::with_latch();
    let overtaken = Fault::delay(WriteKind::Renewal, async move {
        latch.open();
        // Leaves time for the response to arrive, which has no event.
        tokio::time::sleep(Duration::from_millis(500)).await;
    });
    let setup = Setup::start(
        &upstream,
        "lease = \"6s\"",
        [Fault::reply(WriteKind::Renewal, indeterminate()), overtaken],
    );

    setup.pay().assert_executed(201);
    assert_eq!(
        setup.writes.lock()[..3],
        [WriteKind::Claim, WriteKind::Renewal, WriteKind::Renewal]
    );

    setup.pay().assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn release_whose_reply_was_lost_is_reported_as_released() {
    let upstream = busy_once();
    let setup = Setup::start(
        &upstream,
        "",
        [Fault::reply(WriteKind::Release, indeterminate()).applied()],
    );
    setup.pay().assert_released(429);
    setup.pay().assert_executed(201);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn failed_release_is_repeated() {
    let upstream = busy_once();
    let faults =
        [unreachable(), unreachable()].map(|reply| Fault::reply(WriteKind::Release, reply));
    let setup = Setup::start(&upstream, "", faults);
    setup.pay().assert_marked(429, "unrecorded");
    setup.pay_until_settled().assert_executed(201);
    assert_eq!(
        (setup.count(WriteKind::Release), upstream.executions_total()),
        (3, 2)
    );
}

#[test]
fn shutdown_cancels_the_retry_of_a_release() {
    let upstream = busy_once();
    let (endless, retry) = Fault::endless(WriteKind::Release);
    let setup = Setup::start(
        &upstream,
        "",
        [Fault::reply(WriteKind::Release, unreachable()), endless],
    );

    setup.pay().assert_marked(429, "unrecorded");
    retry.recv_timeout(DEADLINE).unwrap();
    setup.proxy.shutdown.advance(Phase::GraceExpired);
    assert_eq!(
        retry.recv_timeout(DEADLINE),
        Err(mpsc::RecvTimeoutError::Disconnected)
    );
    assert_eq!(
        (setup.count(WriteKind::Release), upstream.executions_total()),
        (1, 1)
    );
}

#[test]
fn release_is_not_retried_on_a_frozen_store() {
    let upstream = busy_once();
    let faults = (0..100).map(|_| {
        Fault::reply(
            WriteKind::Release,
            Err(StoreError::Frozen("a test".to_owned())),
        )
    });
    let setup = Setup::start(&upstream, "lease = \"2s\"", faults);

    setup.pay().assert_marked(429, "unrecorded");
    setup
        .pay_until_settled()
        .assert_problem(409, "outcome-unknown", "unknown");
    // One attempt before the response, one after it, and one a lease later.
    setup.wait_for_writes(WriteKind::Release, 3);
    assert_eq!(
        (setup.count(WriteKind::Release), upstream.executions_total()),
        (3, 1)
    );
}

#[test]
fn outcome_write_is_repeated_after_every_transient_error() {
    let upstream = Upstream::payments();
    let replies = [
        unreachable(),
        Err(StoreError::Busy(BusyReason::Overloaded)),
        Err(StoreError::Refused("a test".into())),
        Err(LoadError::MemoryLimit.into()),
        indeterminate(),
    ];
    let setup = Setup::start(
        &upstream,
        "",
        replies.map(|reply| Fault::reply(WriteKind::Completion, reply)),
    );

    setup.pay().assert_marked(201, "unrecorded");
    setup.pay_until_settled().assert_replayed(201);
    assert_eq!(
        (
            setup.count(WriteKind::Completion),
            upstream.executions_total()
        ),
        (6, 1)
    );
    assert_ne!(
        setup.count(WriteKind::Renewal),
        0,
        "a busy store should get a renewal instead"
    );
}

#[test]
fn outcome_write_ends_at_a_definite_reply() {
    // None of these replies stores the outcome, so a further attempt would show as a replay.
    for reply in [
        Ok(Written::Created),
        Ok(Written::Conflict(None)),
        Err(StoreError::Frozen("a test".to_owned())),
    ] {
        let upstream = Upstream::payments();
        let faults = [unreachable(), reply].map(|reply| Fault::reply(WriteKind::Completion, reply));
        let setup = Setup::start(&upstream, "lease = \"2s\"", faults);

        setup.pay().assert_marked(201, "unrecorded");
        setup
            .pay_until_settled()
            .assert_problem(409, "outcome-unknown", "unknown");
        assert_eq!(
            (
                setup.count(WriteKind::Completion),
                upstream.executions_total()
            ),
            (2, 1)
        );
    }
}

#[test]
fn repeated_outcome_write_accepts_its_earlier_copy() {
    let upstream = Upstream::payments();
    let setup = Setup::start(
        &upstream,
        "",
        [Fault::reply(WriteKind::Completion, unreachable()).applied()],
    );
    setup.pay().assert_marked(201, "unrecorded");
    setup.wait_for_writes(WriteKind::Completion, 2);
    setup.pay().assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn result_of_a_probe_is_replayed_only_once_it_is_stored() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        if exchange.request.target == "/payments/k1" {
            exchange.respond(200, &[], b"paid");
        } else {
            exchange.execute();
            exchange.close();
        }
    }));
    let config = "unknown = \"probe\"\nprobe = { path = \"/payments/{key}\", settle = \"100ms\", \
         verify = false }";
    let faults = [unreachable(), Ok(Written::Conflict(None))]
        .map(|reply| Fault::reply(WriteKind::Resolution, reply));
    let setup = Setup::start(&upstream, config, faults);

    setup
        .pay()
        .assert_problem(502, "outcome-unknown", "unknown");

    let retry = || {
        wait_for("a probe", || {
            Some(setup.pay()).filter(|reply| reply.problem_type() != "outcome-unknown")
        })
    };
    assert_eq!(retry().problem_type(), "store-unavailable");
    assert_eq!(retry().assert_replayed(200).text(), "paid");
    assert_eq!(
        (
            setup.count(WriteKind::Resolution),
            upstream.executions_total()
        ),
        (3, 1)
    );
}

/// The settings under which callers may cancel.
const VERIFIED_CALLERS: &str =
    "scope = ['trusted-header:X-User']\n[server]\ntrusted_proxies = ['127.0.0.0/8']";

#[test]
fn cancellation_is_reported_only_once_it_is_stored() {
    let upstream = Upstream::payments();
    let (resume, resumed) = tokio::sync::oneshot::channel::<()>();
    let faults = [
        Fault::reply(WriteKind::Claim, unreachable()),
        Fault::reply(WriteKind::Completion, unreachable()),
        Fault::delay(WriteKind::Completion, resumed.map(drop)),
    ];
    let setup = Setup::start(&upstream, VERIFIED_CALLERS, faults);
    let send = |request: Req| request.send(&setup.proxy.address);

    // First the claim fails, and then the write of the outcome.
    for _ in 0..2 {
        send(cancel(payment("k1"))).assert_problem(503, "store-unavailable", "not-executed");
    }
    for request in [cancel(payment("k1")), payment("k1")] {
        send(request).assert_problem(409, "in-progress", "in-progress");
    }

    drop(resume);
    setup.wait_for_writes(WriteKind::Completion, 2);
    expect_cancelled(&send(payment("k1")));
    assert_eq!(upstream.executions_total(), 0);
}

#[test]
fn cancellation_whose_replies_are_lost_is_confirmed_by_repeating_its_writes() {
    let upstream = Upstream::payments();
    let faults = [WriteKind::Claim, WriteKind::Completion]
        .map(|kind| Fault::reply(kind, indeterminate()).applied());
    let setup = Setup::start(&upstream, VERIFIED_CALLERS, faults);

    expect_cancelled(&cancel(payment("k1")).send(&setup.proxy.address));
    expect_cancelled(&payment("k1").send(&setup.proxy.address));
    assert_eq!(upstream.executions_total(), 0);
}

#[test]
fn cancellation_is_not_reported_if_it_is_fenced_or_the_store_has_lost_data() {
    let upstream = Upstream::payments();
    let after_data_loss = Err(StoreError::UnsafeClaim(SuspendReason::DataLoss));

    for fault in [
        Fault::reply(WriteKind::Completion, Ok(Written::Conflict(None))),
        Fault::reply(WriteKind::Claim, after_data_loss).applied(),
    ] {
        let setup = Setup::start(&upstream, VERIFIED_CALLERS, [fault]);
        let response = cancel(payment("k1")).send(&setup.proxy.address);
        response.assert_problem(503, "store-unavailable", "not-executed");
    }
    assert_eq!(upstream.executions_total(), 0);
}
