//! A claim that timed out can still reach the store later, and must not block its key. These tests
//! run the proxy in-process on a store that delays writes.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use oncegate::internal::store::{Backend, MemoryBackend, Store, StoreError};
use oncegate_core::idempotency::{ClaimToken, Expect, Record, RecordId, SwapResult, Write};

use crate::{
    conformance::fixtures::intercepted,
    idempotency::in_process::InProcessProxy,
    support::{client::Req, http1::DEADLINE, scripts::busy_once, sync::Latch, upstream::Upstream},
};

/// A memory backend that reports its first claims as indeterminate and applies them only on
/// [`Delays::deliver`].
struct Delays {
    backend: Arc<MemoryBackend>,
    claims_to_delay: Mutex<usize>,
    delayed: Mutex<Vec<(RecordId, Record)>>,
    /// Opens when the first release has been applied.
    released: Latch,
}

impl Delays {
    /// Applies the delayed claims and returns their results.
    async fn deliver(&self) -> Vec<SwapResult> {
        let late = std::mem::take(&mut *self.delayed.lock().unwrap());
        let store = intercepted(Arc::clone(&self.backend), |backend, id, when, change| {
            backend.write(id, when, change)
        });
        let mut results = Vec::new();
        for (id, record) in late {
            results.push(
                store
                    .swap(&id, Expect::Absent, &Write::Claim(record))
                    .await
                    .unwrap(),
            );
        }
        results
    }

    fn into_store(self: Arc<Self>) -> Arc<Store> {
        intercepted(
            Arc::clone(&self.backend),
            move |backend, id, when, change| {
                let mut claims_to_delay = self.claims_to_delay.lock().unwrap();
                if let Some(row) = change
                    .row
                    .as_ref()
                    .filter(|_| change.kind.starts_execution() && *claims_to_delay > 0)
                {
                    *claims_to_delay -= 1;
                    self.delayed.lock().unwrap().push((*id, row.record.clone()));
                    return Box::pin(async {
                        Err(StoreError::Indeterminate(
                            "write delayed by the test".into(),
                        ))
                    });
                }
                let released = self.released.clone();
                Box::pin(async move {
                    let written = backend.write(id, when, change).await;
                    if change.row.is_none() {
                        released.open();
                    }
                    written
                })
            },
        )
    }
}

fn start(upstream: &Upstream, claims_to_delay: usize) -> (InProcessProxy, Arc<Delays>) {
    let delays = Arc::new(Delays {
        backend: Arc::default(),
        claims_to_delay: Mutex::new(claims_to_delay),
        delayed: Mutex::default(),
        released: Latch::new(),
    });
    let section = format!("url = '{}'", upstream.url());
    (
        InProcessProxy::start(&section, Arc::clone(&delays).into_store(), "lease = \"2s\""),
        delays,
    )
}

#[test]
fn claim_applied_after_its_release_is_released_again() {
    let upstream = busy_once();
    let (proxy, delays) = start(&upstream, 1);
    let request = Req::pay("k1");

    // The first write is delayed and the second succeeds. The upstream's 429 then releases the key.
    request.send(&proxy.address).assert_released(429);
    assert_eq!(
        proxy.runtime.block_on(delays.deliver()),
        [SwapResult::Applied],
        "the delayed claim is applied"
    );

    let started = Instant::now();
    loop {
        let response = request.send(&proxy.address);
        if response.status == 201 {
            response.assert_executed(201);
            break;
        }
        // The delayed claim blocks the key until the release is repeated, one lease later.
        assert_eq!(response.status, 409, "{response:?}");
        assert!(
            started.elapsed() < DEADLINE,
            "an orphaned claim still blocks the key"
        );
        std::thread::sleep(Duration::from_millis(20));
    }
    assert_eq!(upstream.executions("k1"), 2);
}

#[test]
fn abandoned_claim_is_released_even_if_applied_late() {
    let upstream = busy_once();
    let (proxy, delays) = start(&upstream, usize::MAX);
    let request = Req::pay("k1");

    request
        .send(&proxy.address)
        .assert_problem(503, "store-unavailable", "not-executed");
    assert_eq!(upstream.executions("k1"), 0);

    *delays.claims_to_delay.lock().unwrap() = 0;
    // The release runs in the background, and must not fall between two of the delayed writes.
    delays.released.wait();

    // The writes share a token. The first one applies, and the others conflict with it.
    let results = proxy.runtime.block_on(delays.deliver());
    assert_eq!(results[0], SwapResult::Applied);
    assert!(
        results[1..]
            .iter()
            .all(|swapped| matches!(swapped, SwapResult::Conflict { current: Some(_) }))
    );

    let started = Instant::now();
    while request.send(&proxy.address).status == 409 {
        assert!(
            started.elapsed() < DEADLINE,
            "an orphaned claim still blocks the key"
        );
        std::thread::sleep(Duration::from_millis(20));
    }
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn retried_claim_writes_share_one_token() {
    let upstream = busy_once();
    let (proxy, delays) = start(&upstream, 3);
    Req::pay("k1").send(&proxy.address).assert_released(429);
    let attempts = delays.delayed.lock().unwrap();
    let tokens: Vec<ClaimToken> = attempts.iter().map(|(_, record)| record.token).collect();
    assert_eq!(tokens.len(), 3);
    assert!(tokens.iter().all(|token| *token == tokens[0]));
}
