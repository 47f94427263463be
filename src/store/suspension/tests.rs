//! Tests for claim admission.

use std::sync::Mutex as StdMutex;

use super::*;
use crate::{
    idempotency::{
        CallerTag, Claim, Fingerprint, Record, RouteName, Settlement, State, StoreFailure, UnknownReason, WallMillis,
    },
    store::memory::MemoryStore,
};

const HOUR: Duration = Duration::from_secs(3600);

fn claim(id: u8, token: u8) -> Claim {
    Claim {
        id: RecordId([id; 32]),
        token: ClaimToken([token; 16]),
        fingerprint: Fingerprint([1; 32]),
        caller: CallerTag([2; 32]),
        route: RouteName::from("pay"),
        started_at: WallMillis(1),
        details: None,
        lease: HOUR,
        retention: 24 * HOUR,
        window: None,
        previous: None,
    }
}

/// A callback that runs after the next swap.
type Hook = Box<dyn FnOnce() + Send>;

/// A memory store that can fail reads, report a suspension, or run a hook after a swap.
#[derive(Default)]
struct StubStore {
    inner: MemoryStore,
    unreachable: AtomicBool,
    hook: StdMutex<Option<Hook>>,
    suspended: StdMutex<Option<SuspendReason>>,
}

impl StubStore {
    fn after_next_swap(&self, hook: impl FnOnce() + Send + 'static) {
        *self.hook.lock().expect("lock is not poisoned") = Some(Box::new(hook));
    }
}

impl Store for StubStore {
    fn swap<'a>(&'a self, id: &'a RecordId, expect: Expect, write: &'a Write) -> StoreFuture<'a, SwapResult> {
        Box::pin(async move {
            if let Some(reason) = *self.suspended.lock().expect("lock is not poisoned") {
                return Err(StoreError::Suspended(reason));
            }
            let swapped = self.inner.swap(id, expect, write).await;
            let hook = self.hook.lock().expect("lock is not poisoned").take();
            hook.into_iter().for_each(|hook| hook());
            swapped
        })
    }

    fn read<'a>(&'a self, id: &'a RecordId) -> StoreFuture<'a, Option<StoredRecord>> {
        if self.unreachable.load(Ordering::SeqCst) {
            return Box::pin(async { Err(StoreError::Indeterminate("unreachable".into())) });
        }
        self.inner.read(id)
    }

    fn list<'a>(&'a self, from: &'a Cursor, limit: usize) -> StoreFuture<'a, Option<Page>> {
        self.inner.list(from, limit)
    }

    fn is_sharded(&self) -> bool {
        self.inner.is_sharded()
    }

    fn swap_settings<'a>(
        &'a self,
        expected: Option<&'a [u8]>,
        new: Option<&'a [u8]>,
    ) -> StoreFuture<'a, Option<Bytes>> {
        self.inner.swap_settings(expected, new)
    }

    fn health(&self) -> StoreFuture<'_, Health> {
        self.inner.health()
    }

    fn ping(&self) -> StoreFuture<'_, ()> {
        self.inner.ping()
    }
}

fn fixture() -> (Arc<StubStore>, Arc<Suspensions>, AdmissionStore) {
    let (stub, admission) = (Arc::new(StubStore::default()), Arc::new(Suspensions::default()));
    let store =
        AdmissionStore::new(Arc::clone(&stub) as Arc<dyn Store>, Arc::clone(&admission), Arc::new(Notify::new()));
    (stub, admission, store)
}

const ALL: [SuspendReason; 5] = [
    SuspendReason::ConfigUnverified,
    SuspendReason::DataUnverified,
    SuspendReason::DataLoss,
    SuspendReason::Full,
    SuspendReason::LowDisk,
];

async fn try_claim(store: &AdmissionStore, claim: &Claim) -> Result<SwapResult, StoreError> {
    store.swap(&claim.id, Expect::Absent, &claim.acquire()).await
}

fn is_suspended(swapped: &Result<SwapResult, StoreError>, expected: SuspendReason) -> bool {
    matches!(swapped, Err(StoreError::Suspended(reason)) if *reason == expected)
}

#[tokio::test]
async fn suspension_rejects_claims_and_takeovers() {
    for reason in ALL {
        let (_, admission, store) = fixture();
        let expired = Claim { lease: Duration::ZERO, ..claim(1, 1) };
        assert!(matches!(try_claim(&store, &expired).await, Ok(SwapResult::Applied)));
        tokio::time::sleep(Duration::from_millis(2)).await;
        admission.suspend(reason, "a test");
        let new = claim(2, 2);
        assert!(is_suspended(&try_claim(&store, &new).await, reason), "{reason:?}");
        assert!(store.read(&new.id).await.expect("read succeeds").is_none());
        let takeover = claim(1, 3);
        let swapped = store.swap(&takeover.id, Expect::OutcomeUnknown(expired.token), &takeover.acquire()).await;
        assert!(is_suspended(&swapped, reason), "{reason:?}");
        assert!(matches!(store.ping().await, Err(StoreError::Suspended(reported)) if reported == reason));
        admission.resume(reason);
        assert!(matches!(try_claim(&store, &new).await, Ok(SwapResult::Applied)));
        assert!(store.ping().await.is_ok());
    }
}

#[tokio::test]
async fn running_execution_can_write_while_suspended() {
    for reason in ALL {
        let (_, admission, store) = fixture();
        let running = claim(1, 1);
        assert!(matches!(try_claim(&store, &running).await, Ok(SwapResult::Applied)));
        admission.suspend(reason, "a test");
        let holder = Expect::HeldBy(running.token);
        assert!(matches!(store.swap(&running.id, holder, &running.renew()).await, Ok(SwapResult::Applied)));
        let unknown = running.settle(Settlement::Unknown { reason: UnknownReason::ResponseLost, response: None });
        assert!(matches!(store.swap(&running.id, holder, &unknown).await, Ok(SwapResult::Applied)));
        assert!(matches!(store.swap(&running.id, holder, &Write::Delete).await, Ok(SwapResult::Applied)));
    }
}

#[tokio::test]
async fn existing_record_is_returned_unless_ids_may_be_wrong() {
    for reason in ALL {
        let (_, admission, store) = fixture();
        assert!(matches!(try_claim(&store, &claim(1, 1)).await, Ok(SwapResult::Applied)));
        admission.suspend(reason, "a test");
        let swapped = try_claim(&store, &claim(1, 2)).await;
        if reason == SuspendReason::ConfigUnverified {
            assert!(is_suspended(&swapped, reason), "{reason:?}: {swapped:?}");
        } else {
            let Ok(SwapResult::Conflict { current: Some(StoredRecord { record, .. }) }) = swapped else {
                panic!("{reason:?}: {swapped:?}")
            };
            let Record { token, state, .. } = record;
            assert_eq!((token, state), (claim(1, 1).token, State::Claimed));
        }
    }
}

#[tokio::test]
async fn claim_racing_with_suspension_is_released() {
    for reason in ALL {
        let (stub, admission, store) = fixture();
        let shared = Arc::clone(&admission);
        stub.after_next_swap(move || shared.suspend(reason, "a test"));
        let attempt = claim(1, 1);
        assert!(is_suspended(&try_claim(&store, &attempt).await, reason), "{reason:?}");
        assert!(stub.read(&attempt.id).await.expect("read succeeds").is_none(), "{reason:?}");
    }
}

#[tokio::test]
async fn unacknowledged_claim_is_unused_while_suspended() {
    let (stub, admission, store) = fixture();
    let attempt = claim(1, 1);
    assert!(matches!(stub.swap(&attempt.id, Expect::Absent, &attempt.acquire()).await, Ok(SwapResult::Applied)));
    admission.suspend(SuspendReason::DataLoss, "a test");
    assert!(is_suspended(&try_claim(&store, &attempt).await, SuspendReason::DataLoss));
    assert!(stub.read(&attempt.id).await.expect("read succeeds").is_none());
}

#[tokio::test]
async fn suspension_by_inner_store_applies_to_all_claims() {
    let (stub, admission, store) = fixture();
    *stub.suspended.lock().expect("lock is not poisoned") = Some(SuspendReason::DataLoss);
    assert!(is_suspended(&try_claim(&store, &claim(1, 1)).await, SuspendReason::DataLoss));
    assert_eq!(admission.reason(), Some(SuspendReason::DataLoss));
}

#[tokio::test]
async fn only_low_capacity_and_outages_allow_bypass() {
    for reason in ALL {
        let (stub, admission, store) = fixture();
        admission.suspend(reason, "a test");
        let failure = |swapped: Result<SwapResult, StoreError>| match swapped {
            Err(error) => error.failure(),
            Ok(swapped) => panic!("{swapped:?}"),
        };
        let is_capacity = matches!(reason, SuspendReason::Full | SuspendReason::LowDisk);
        let expected = if is_capacity { StoreFailure::NotApplied } else { StoreFailure::ClaimsSuspended };
        assert_eq!(failure(try_claim(&store, &claim(1, 1)).await), expected, "{reason:?}");
        stub.unreachable.store(true, Ordering::SeqCst);
        let expected = match reason {
            SuspendReason::ConfigUnverified | SuspendReason::DataUnverified => StoreFailure::NotApplied,
            // The store may hold a record for the key.
            SuspendReason::Full | SuspendReason::LowDisk => StoreFailure::Indeterminate,
            SuspendReason::DataLoss => expected,
        };
        assert_eq!(failure(try_claim(&store, &claim(1, 1)).await), expected, "{reason:?}, store unreachable");
    }
}

#[test]
fn most_restrictive_reason_is_reported() {
    let admission = Suspensions::unverified();
    assert_eq!(admission.reason(), Some(SuspendReason::DataUnverified));
    admission.suspend(SuspendReason::Full, "a test");
    admission.suspend(SuspendReason::ConfigUnverified, "a test");
    assert_eq!(admission.reason(), Some(SuspendReason::ConfigUnverified));
    admission.resume(SuspendReason::ConfigUnverified);
    admission.resume(SuspendReason::DataUnverified);
    assert_eq!(admission.reason(), Some(SuspendReason::Full));
    admission.resume(SuspendReason::Full);
    assert_eq!(admission.reason(), None);
}
