//! Tests for the suspension of claims and the health checks, and helpers for other modules' tests.

use std::{sync::Mutex, time::Duration};

use super::{
    backend::{BackendFuture, Row, RowPage},
    health::{DataLoss, LowCapacity},
    memory::MemoryBackend,
    *,
};
use crate::{
    idempotency::{HashKey, Keyring, Settlement, StoreFailure, UnknownReason, samples},
    telemetry::metrics::Metrics,
};

pub(crate) fn settings() -> Settings {
    Settings {
        location: Location::Memory,
        namespace: "test".to_owned(),
        timeout: Duration::from_secs(60),
        allow_eviction: false,
        assume_noeviction: false,
        keys: Keyring::none(),
        hash_key: HashKey::PLAIN,
        quarantine: QUARANTINE,
        tls: None,
        wait_replicas: 0,
        sentinel_auth: None,
        rotation: Rotation::default(),
        max_size: 1 << 30,
    }
}

pub(crate) fn store_over(backend: impl Backend) -> Arc<Store> {
    Arc::new(Store::new(Box::new(backend), &settings(), &MemoryBudget::new(u64::MAX)))
}

/// The behaviour of a [`Stub`], which a test can change at any time.
#[derive(Default)]
pub(crate) struct Faults {
    pub(crate) ping_error: Option<fn() -> StoreError>,
    pub(crate) pings: usize,
    write_error: Option<fn() -> StoreError>,
    is_unreadable: bool,
    after_next_write: Option<Box<dyn FnOnce() + Send>>,
    /// `None` makes the check fail.
    health: Option<Health>,
}

/// A memory backend with [`Faults`].
struct Stub(MemoryBackend, Arc<Mutex<Faults>>);

pub(crate) fn stub() -> (Arc<Store>, Arc<Mutex<Faults>>) {
    let faults = Arc::default();
    (store_over(Stub(MemoryBackend::new(), Arc::clone(&faults))), faults)
}

impl Backend for Stub {
    fn write<'a>(&'a self, id: &'a RecordId, when: When<'a>, change: &'a Change<'a>) -> BackendFuture<'a, Written> {
        Box::pin(async move {
            if let Some(error) = self.1.lock().unwrap().write_error {
                return Err(error());
            }
            let written = self.0.write(id, when, change).await;
            self.1.lock().unwrap().after_next_write.take().into_iter().for_each(|hook| hook());
            written
        })
    }

    fn read<'a>(&'a self, id: &'a RecordId, part: Part<'a>) -> BackendFuture<'a, Option<Row>> {
        if self.1.lock().unwrap().is_unreadable {
            return Box::pin(async { Err(StoreError::Indeterminate("no reply".into())) });
        }
        self.0.read(id, part)
    }

    fn scan<'a>(&'a self, which: Selection, from: &'a Cursor, limit: usize) -> BackendFuture<'a, Option<RowPage>> {
        self.0.scan(which, from, limit)
    }

    fn swap_settings<'a>(&'a self, old: Option<&'a [u8]>, new: Option<&'a [u8]>) -> BackendFuture<'a, Option<Bytes>> {
        self.0.swap_settings(old, new)
    }

    fn health(&self) -> BackendFuture<'_, Health> {
        let health = self.1.lock().unwrap().health.clone();
        Box::pin(async move { health.ok_or_else(|| StoreError::NotSent("unreachable".into())) })
    }

    fn ping(&self) -> BackendFuture<'_, ()> {
        let mut faults = self.1.lock().unwrap();
        faults.pings += 1;
        let error = faults.ping_error;
        Box::pin(async move { error.map_or(Ok(()), |error| Err(error())) })
    }
}

fn claim(id: u8, token: u8) -> crate::idempotency::Claim {
    crate::idempotency::Claim { id: RecordId([id; 32]), ..samples::claim(token, &samples::policy()) }
}

async fn try_claim(store: &Store, id: u8, token: u8) -> Result<SwapResult, StoreError> {
    store.swap(&claim(id, token).id, Expect::Absent, &claim(id, token).acquire()).await
}

fn is_suspended<T>(result: &Result<T, StoreError>, expected: SuspendReason) -> bool {
    matches!(result, Err(StoreError::Suspended(reason)) if *reason == expected)
}

#[tokio::test]
async fn suspension_rejects_claims_and_takeovers_but_no_other_write() {
    for reason in SuspendReason::ALL {
        let ((store, _), running) = (stub(), claim(1, 1));
        assert_eq!(try_claim(&store, 1, 1).await.unwrap(), SwapResult::Applied);
        store.suspensions.suspend(reason, "a test");
        assert!(is_suspended(&try_claim(&store, 2, 2).await, reason), "{reason:?}");
        assert_eq!(store.read(&claim(2, 2).id).await.unwrap(), None);
        assert!(is_suspended(&store.ping().await, reason));

        let holder = Expect::HeldBy(running.token);
        let unknown = running.settle(Settlement::Unknown { reason: UnknownReason::ResponseLost, response: None });
        for write in [running.renew(), unknown] {
            assert_eq!(store.swap(&running.id, holder, &write).await.unwrap(), SwapResult::Applied);
        }
        let takeover = store.swap(&running.id, Expect::OutcomeUnknown(running.token), &claim(1, 3).acquire()).await;
        assert!(is_suspended(&takeover, reason), "{reason:?}");
        assert_eq!(store.swap(&running.id, holder, &Write::Delete).await.unwrap(), SwapResult::Applied);

        store.suspensions.resume(reason);
        assert_eq!(try_claim(&store, 2, 2).await.unwrap(), SwapResult::Applied);
        store.ping().await.unwrap();
    }
}

#[tokio::test]
async fn existing_record_is_returned_unless_ids_may_be_wrong() {
    for reason in SuspendReason::ALL {
        let (store, _) = stub();
        try_claim(&store, 1, 1).await.unwrap();
        store.suspensions.suspend(reason, "a test");
        match try_claim(&store, 1, 2).await {
            swapped if reason == SuspendReason::ConfigUnverified => assert!(is_suspended(&swapped, reason)),
            Ok(SwapResult::Conflict { current: Some(found) }) => assert_eq!(found.record.token, claim(1, 1).token),
            swapped => panic!("{reason:?}: {swapped:?}"),
        }
    }
}

#[tokio::test]
async fn claim_that_races_with_a_suspension_is_unsafe_unless_space_is_low() {
    for reason in SuspendReason::ALL {
        let (store, faults) = stub();
        let shared = Arc::clone(&store);
        faults.lock().unwrap().after_next_write = Some(Box::new(move || shared.suspensions.suspend(reason, "a test")));
        let is_capacity = matches!(reason, SuspendReason::Full | SuspendReason::LowDisk);
        let expected = if is_capacity { Ok(SwapResult::Applied) } else { Err(StoreFailure::UnsafeClaim) };
        assert_eq!(try_claim(&store, 1, 1).await.map_err(|error| error.failure()), expected, "{reason:?}");
    }
}

#[tokio::test]
async fn earlier_copy_of_a_refused_claim_is_never_used() {
    let (store, faults) = stub();
    try_claim(&store, 1, 1).await.unwrap();
    faults.lock().unwrap().write_error = Some(|| StoreError::Refused("replicas are missing".to_owned()));
    assert_eq!(try_claim(&store, 1, 1).await.unwrap_err().failure(), StoreFailure::Indeterminate);
    assert!(matches!(try_claim(&store, 1, 2).await, Ok(SwapResult::Conflict { current: Some(_) })));
    store.suspensions.suspend(SuspendReason::DataLoss, "a test");
    assert_eq!(try_claim(&store, 1, 1).await.unwrap_err().failure(), StoreFailure::UnsafeClaim);
}

#[tokio::test]
async fn only_low_capacity_and_outages_allow_bypass() {
    for reason in SuspendReason::ALL {
        let (store, faults) = stub();
        store.suspensions.suspend(reason, "a test");
        let is_capacity = matches!(reason, SuspendReason::Full | SuspendReason::LowDisk);
        let expected = if is_capacity { StoreFailure::NotApplied } else { StoreFailure::ClaimsSuspended };
        assert_eq!(try_claim(&store, 1, 1).await.unwrap_err().failure(), expected, "{reason:?}");
        faults.lock().unwrap().is_unreadable = true;
        let expected = match reason {
            SuspendReason::ConfigUnverified | SuspendReason::DataUnverified => StoreFailure::NotApplied,
            // The store may hold a record for the key.
            SuspendReason::Full | SuspendReason::LowDisk => StoreFailure::Indeterminate,
            SuspendReason::DataLoss => expected,
        };
        assert_eq!(try_claim(&store, 1, 1).await.unwrap_err().failure(), expected, "{reason:?}, store unreachable");
    }
}

#[test]
fn most_restrictive_reason_is_reported() {
    let suspensions = Suspensions::default();
    for reason in [SuspendReason::Full, SuspendReason::ConfigUnverified] {
        suspensions.suspend(reason, "a test");
    }
    for reason in [SuspendReason::ConfigUnverified, SuspendReason::Full] {
        assert_eq!(suspensions.reason(), Some(reason));
        suspensions.resume(reason);
    }
    assert_eq!(suspensions.reason(), None);
}

/// Starts the health checks with the result `first`, which then changes to `later`.
async fn checked(first: Option<Health>, later: Health) -> (Arc<Store>, Arc<Mutex<Faults>>) {
    let (store, faults) = stub();
    faults.lock().unwrap().health = first;
    store.start_health_checks(Metrics::new().register_store("memory")).await;
    faults.lock().unwrap().health = Some(later);
    (store, faults)
}

async fn reason_after(seconds: u64, store: &Store) -> Option<SuspendReason> {
    tokio::time::sleep(Duration::from_millis(seconds * 1000 + 100)).await;
    store.suspensions.reason()
}

#[tokio::test]
async fn suspension_by_the_backend_applies_to_all_claims_unless_it_is_sharded() {
    for is_sharded in [false, true] {
        let health = Health { is_sharded, ..Health::default() };
        let (store, faults) = checked(Some(health.clone()), health).await;
        faults.lock().unwrap().write_error = Some(|| StoreError::Suspended(SuspendReason::DataLoss));
        assert!(is_suspended(&try_claim(&store, 1, 1).await, SuspendReason::DataLoss));
        assert_eq!(store.suspensions.reason(), (!is_sharded).then_some(SuspendReason::DataLoss));
    }
}

#[tokio::test(start_paused = true)]
async fn claims_resume_after_the_first_successful_check() {
    assert_eq!(checked(Some(Health::default()), Health::default()).await.0.suspensions.reason(), None);
    let (store, _) = checked(None, Health::default()).await;
    assert_eq!(store.suspensions.reason(), Some(SuspendReason::DataUnverified));
    assert_eq!(reason_after(1, &store).await, None);
}

#[tokio::test(start_paused = true)]
async fn claims_wait_on_a_store_that_was_found_empty() {
    let empty = Health { grace_period: Duration::from_secs(4), ..Health::default() };
    let (store, _) = checked(Some(empty), Health::default()).await;
    assert_eq!(reason_after(3, &store).await, Some(SuspendReason::DataUnverified));
    assert_eq!(reason_after(1, &store).await, None);
}

#[tokio::test(start_paused = true)]
async fn quarantine_expires_but_low_capacity_lasts_until_cleared() {
    let data_loss = Some(DataLoss { message: "a test".to_owned(), quarantine_left: Duration::from_secs(60) });
    let low_capacity = Some(LowCapacity { reason: SuspendReason::LowDisk, message: "a test".to_owned() });
    let (lost, low) = (Health { data_loss, ..Health::default() }, Health { low_capacity, ..Health::default() });
    let (store, faults) = checked(Some(lost), low).await;
    assert_eq!(reason_after(58, &store).await, Some(SuspendReason::DataLoss));
    assert_eq!(reason_after(2, &store).await, Some(SuspendReason::LowDisk));
    faults.lock().unwrap().health = Some(Health::default());
    assert_eq!(reason_after(1, &store).await, None);
}
