use std::{collections::VecDeque, time::Duration};

use async_trait::async_trait;
use oncegate_core::idempotency::{
    Disposition, HashKey, Keyring, StoreFailure, StoredBody, StoredResponse, UnknownReason, samples,
};
use parking_lot::Mutex;

use super::{
    backend::{Row, RowPage, memory::MemoryBackend},
    checks::health::LowCapacity,
    *,
};
use crate::telemetry::metrics::Metrics;

pub(crate) fn settings() -> Settings {
    Settings {
        location: Location::Memory,
        namespace: "test".to_owned(),
        timeout: Duration::from_secs(60),
        allow_eviction: false,
        assume_noeviction: false,
        assume_durable: false,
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
    Arc::new(Store::new(
        Box::new(backend),
        &settings(),
        &MemoryBudget::new(u64::MAX),
    ))
}

/// The behaviour of a [`Stub`], which a test can change at any time.
#[derive(Default)]
pub(crate) struct Faults {
    pub(crate) ping_error: Option<fn() -> StoreError>,
    pub(crate) pings: usize,
    pub(crate) settings_error: Option<fn() -> StoreError>,
    write_error: Option<fn() -> StoreError>,
    read_error: Option<fn() -> StoreError>,
    /// Replies to the next reads and to the next write, which then do not reach the records.
    next_reads: VecDeque<Result<Option<Row>, StoreError>>,
    next_write: Option<Written>,
    has_quarantined_shard: bool,
    after_next_write: Option<Box<dyn FnOnce() + Send>>,
    /// `None` makes the check fail.
    health: Option<Health>,
}

/// A memory backend with [`Faults`].
struct Stub(MemoryBackend, Arc<Mutex<Faults>>);

pub(crate) fn stub() -> (Arc<Store>, Arc<Mutex<Faults>>) {
    let faults = Arc::default();
    (
        store_over(Stub(MemoryBackend::default(), Arc::clone(&faults))),
        faults,
    )
}

#[async_trait]
impl Backend for Stub {
    async fn write(
        &self,
        id: &RecordId,
        when: When<'_>,
        change: &Change<'_>,
    ) -> Result<Written, StoreError> {
        if let Some(error) = self.1.lock().write_error {
            return Err(error());
        }
        if let Some(written) = self.1.lock().next_write.take() {
            return Ok(written);
        }
        let written = self.0.write(id, when, change).await;
        self.1
            .lock()
            .after_next_write
            .take()
            .into_iter()
            .for_each(|hook| hook());
        written
    }

    async fn read(&self, id: &RecordId, part: Part<'_>) -> Result<Option<Row>, StoreError> {
        if let Some(error) = self.1.lock().read_error {
            return Err(error());
        }
        if let Some(reply) = self.1.lock().next_reads.pop_front() {
            return reply;
        }
        self.0.read(id, part).await
    }

    async fn scan(
        &self,
        which: Selection,
        from: &Cursor,
        limit: usize,
    ) -> Result<Option<RowPage>, StoreError> {
        self.0.scan(which, from, limit).await
    }

    async fn swap_settings(
        &self,
        old: Option<&[u8]>,
        new: Option<&[u8]>,
    ) -> Result<Option<Bytes>, StoreError> {
        if let Some(error) = self.1.lock().settings_error {
            return Err(error());
        }
        self.0.swap_settings(old, new).await
    }

    async fn health(&self) -> Result<Health, StoreError> {
        self.1.lock().health.clone().ok_or_else(unreachable)
    }

    async fn ping(&self) -> Result<(), StoreError> {
        let mut faults = self.1.lock();
        faults.pings += 1;
        faults.ping_error.map_or(Ok(()), |error| Err(error()))
    }

    fn is_suspended_for(&self, reason: SuspendReason) -> bool {
        reason == SuspendReason::DataLoss && self.1.lock().has_quarantined_shard
    }
}

fn unreachable() -> StoreError {
    StoreError::Unreachable("connection refused".into())
}

fn claim(id: u8, token: u8) -> oncegate_core::idempotency::Claim {
    let mut claim = samples::claim(token, &samples::policy());
    claim.request.id = RecordId([id; 32]);
    claim
}

pub(super) async fn try_claim(store: &Store, id: u8, token: u8) -> Result<SwapResult, StoreError> {
    store
        .swap(
            &claim(id, token).id,
            Expect::Absent,
            &claim(id, token).acquire(),
        )
        .await
}

/// The reasons for which the existing records may be the wrong ones.
const HIDE_RECORDS: [SuspendReason; 2] = [SuspendReason::Moved, SuspendReason::ConfigUnverified];

fn is_suspended<T>(result: &Result<T, StoreError>, expected: SuspendReason) -> bool {
    matches!(result, Err(StoreError::Suspended(reason)) if *reason == expected)
}

#[tokio::test]
async fn suspension_rejects_claims_and_takeovers_but_no_other_write() {
    for reason in SuspendReason::ALL {
        let ((store, _), running) = (stub(), claim(1, 1));
        assert_eq!(try_claim(&store, 1, 1).await.unwrap(), SwapResult::Applied);
        store.suspensions.suspend(reason, "a test");
        assert!(
            is_suspended(&try_claim(&store, 2, 2).await, reason),
            "{reason:?}"
        );
        assert_eq!(store.read(&claim(2, 2).id).await.unwrap(), None);
        assert!(is_suspended(&store.ping().await, reason));

        let holder = Expect::HeldBy(running.token);
        let unknown = running.finish(Disposition::Unknown {
            reason: UnknownReason::ResponseLost,
            response: None,
        });
        for write in [running.renew(), unknown] {
            assert_eq!(
                store.swap(&running.id, holder, &write).await.unwrap(),
                SwapResult::Applied
            );
        }
        let takeover = store
            .swap(
                &running.id,
                Expect::OutcomeUnknown(running.token),
                &claim(1, 3).acquire(),
            )
            .await;
        assert!(is_suspended(&takeover, reason), "{reason:?}");
        assert_eq!(
            store
                .swap(&running.id, holder, &Write::Delete)
                .await
                .unwrap(),
            SwapResult::Applied
        );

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
            swapped if HIDE_RECORDS.contains(&reason) => {
                assert!(is_suspended(&swapped, reason))
            }
            Ok(SwapResult::Conflict {
                current: Some(found),
            }) => assert_eq!(found.record.token, claim(1, 1).token),
            swapped => panic!("{reason:?}: {swapped:?}"),
        }
    }
}

#[tokio::test]
async fn claim_that_races_with_a_suspension_is_unsafe_unless_space_is_low() {
    for reason in SuspendReason::ALL {
        let (store, faults) = stub();
        let shared = Arc::clone(&store);
        faults.lock().after_next_write = Some(Box::new(move || {
            shared.suspensions.suspend(reason, "a test")
        }));
        let is_capacity = matches!(reason, SuspendReason::Full | SuspendReason::LowDisk);
        let expected = if is_capacity {
            Ok(SwapResult::Applied)
        } else {
            Err(StoreFailure::UnsafeClaim)
        };
        assert_eq!(
            try_claim(&store, 1, 1)
                .await
                .map_err(|error| error.failure()),
            expected,
            "{reason:?}"
        );
    }
}

#[tokio::test]
async fn earlier_copy_of_a_refused_claim_is_never_used() {
    let (store, faults) = stub();
    try_claim(&store, 1, 1).await.unwrap();
    faults.lock().write_error = Some(|| StoreError::Refused("replicas are missing".to_owned()));
    assert_eq!(
        try_claim(&store, 1, 1).await.unwrap_err().failure(),
        StoreFailure::Indeterminate
    );
    assert!(matches!(
        try_claim(&store, 1, 2).await,
        Ok(SwapResult::Conflict { current: Some(_) })
    ));
    store.suspensions.suspend(SuspendReason::DataLoss, "a test");
    assert_eq!(
        try_claim(&store, 1, 1).await.unwrap_err().failure(),
        StoreFailure::UnsafeClaim
    );
}

#[tokio::test]
async fn suspended_store_is_unreachable_only_in_an_outage_without_a_quarantine_or_a_mark() {
    for reason in SuspendReason::ALL {
        let (store, faults) = stub();
        let failure = async || try_claim(&store, 1, 1).await.unwrap_err().failure();
        store.suspensions.suspend(reason, "a test");
        assert_eq!(failure().await, StoreFailure::Refused, "{reason:?}");
        faults.lock().read_error = Some(|| StoreError::Indeterminate("no reply".into()));
        assert_eq!(failure().await, StoreFailure::Refused, "{reason:?}");
        faults.lock().read_error = Some(unreachable);
        assert_eq!(
            failure().await == StoreFailure::Unreachable,
            ![SuspendReason::DataLoss, SuspendReason::Moved].contains(&reason),
            "{reason:?}"
        );
        store.suspensions.suspend(SuspendReason::DataLoss, "a test");
        assert_eq!(failure().await, StoreFailure::Refused, "{reason:?}");
    }
}

#[tokio::test]
async fn store_is_not_unreachable_if_it_refused_the_claim_or_has_a_quarantined_shard() {
    let (store, faults) = stub();
    let failure = async || try_claim(&store, 1, 1).await.unwrap_err().failure();
    faults.lock().read_error = Some(unreachable);
    faults.lock().write_error = Some(|| StoreError::Refused("read-only".to_owned()));
    assert_eq!(failure().await, StoreFailure::Refused);
    faults.lock().write_error = Some(unreachable);
    assert_eq!(failure().await, StoreFailure::Unreachable);
    faults.lock().has_quarantined_shard = true;
    assert_eq!(failure().await, StoreFailure::Refused);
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
    faults.lock().health = first;
    store
        .start_health_checks(Metrics::new().register_store("memory"))
        .await;
    faults.lock().health = Some(later);
    (store, faults)
}

#[tokio::test]
async fn health_check_works_without_metrics() {
    let (store, faults) = stub();
    faults.lock().health = Some(Health {
        data_losses: 2,
        ..Health::default()
    });
    store.check_health(&mut HealthTracker::default()).await;
    assert_eq!(store.data_loss_count(), 2);
}

async fn reason_after(seconds: u64, store: &Store) -> Option<SuspendReason> {
    tokio::time::sleep(Duration::from_millis(seconds * 1000 + 100)).await;
    store.suspensions.reason()
}

#[tokio::test]
async fn suspension_by_the_backend_does_not_apply_to_other_claims() {
    let (store, faults) = checked(Some(Health::default()), Health::default()).await;
    faults.lock().write_error = Some(|| StoreError::Suspended(SuspendReason::DataLoss));
    assert!(is_suspended(
        &try_claim(&store, 1, 1).await,
        SuspendReason::DataLoss
    ));
    assert_eq!(store.suspensions.reason(), None);
}

#[tokio::test(start_paused = true)]
async fn claims_resume_after_the_first_successful_check() {
    assert_eq!(
        checked(Some(Health::default()), Health::default())
            .await
            .0
            .suspensions
            .reason(),
        None
    );
    let (store, _) = checked(None, Health::default()).await;
    assert_eq!(
        store.suspensions.reason(),
        Some(SuspendReason::DataUnverified)
    );
    assert_eq!(reason_after(1, &store).await, None);
}

#[tokio::test(start_paused = true)]
async fn claims_wait_on_a_store_that_was_found_empty() {
    let empty = Health {
        grace_period: Duration::from_secs(4),
        ..Health::default()
    };
    let (store, _) = checked(Some(empty), Health::default()).await;
    assert_eq!(
        reason_after(3, &store).await,
        Some(SuspendReason::DataUnverified)
    );
    assert_eq!(reason_after(1, &store).await, None);
}

#[tokio::test(start_paused = true)]
async fn low_capacity_lasts_until_cleared() {
    let low_capacity = Some(LowCapacity {
        reason: SuspendReason::LowDisk,
        message: "a test".to_owned(),
    });
    let (store, faults) = checked(
        Some(Health::default()),
        Health {
            low_capacity,
            ..Health::default()
        },
    )
    .await;
    assert_eq!(reason_after(60, &store).await, Some(SuspendReason::LowDisk));
    faults.lock().health = Some(Health::default());
    assert_eq!(reason_after(1, &store).await, None);
}

#[tokio::test]
async fn conflict_that_races_with_a_suspension_is_checked_too() {
    for reason in SuspendReason::ALL
        .into_iter()
        .filter(|reason| reason.may_hide_records())
    {
        for token in [1, 2] {
            let (store, faults) = stub();
            try_claim(&store, 1, 1).await.unwrap();
            let shared = Arc::clone(&store);
            faults.lock().after_next_write = Some(Box::new(move || {
                shared.suspensions.suspend(reason, "a test")
            }));
            let swapped = try_claim(&store, 1, token).await;
            match (token, HIDE_RECORDS.contains(&reason)) {
                (1, _) => assert_eq!(swapped.unwrap_err().failure(), StoreFailure::UnsafeClaim),
                (_, true) => assert!(is_suspended(&swapped, reason)),
                (_, false) => assert!(matches!(
                    swapped,
                    Ok(SwapResult::Conflict { current: Some(_) })
                )),
            }
        }
    }
}

fn corrupt_row() -> Row {
    Row {
        bytes: Bytes::from_static(b"junk"),
        length: 4,
        idle: Ok(Duration::ZERO),
    }
}

/// Stores a completed record, and returns its row as if that were the head of a longer one that
/// is expiring.
async fn partial_row(store: &Store) -> Row {
    let (running, body) = (
        claim(1, 1),
        StoredBody::Full {
            bytes: "paid".into(),
            trailers: Vec::new(),
        },
    );
    let response = StoredResponse {
        status: Some(http::StatusCode::OK),
        headers: Vec::new(),
        body,
    };
    let completion = running.finish(Disposition::Complete(response));
    store
        .swap(&running.id, Expect::HeldBy(running.token), &completion)
        .await
        .unwrap();
    let row = store
        .backend()
        .unwrap()
        .read(&running.id, Part::Head)
        .await
        .unwrap()
        .unwrap();
    Row {
        length: row.length + 1,
        idle: Ok(running.retention),
        ..row
    }
}

#[tokio::test]
async fn suspension_hides_an_unreadable_record_only_if_ids_may_be_wrong() {
    for reason in SuspendReason::ALL {
        let (store, faults) = stub();
        store.suspensions.suspend(reason, "a test");
        faults.lock().next_reads.push_back(Ok(Some(corrupt_row())));
        let is_hidden = HIDE_RECORDS.contains(&reason);
        let expected = if is_hidden {
            StoreFailure::Refused
        } else {
            StoreFailure::Unreadable
        };
        assert_eq!(
            try_claim(&store, 1, 1).await.unwrap_err().failure(),
            expected,
            "{reason:?}"
        );
        faults
            .lock()
            .next_reads
            .push_back(Err(StoreError::NotLoaded(LoadError::MemoryLimit)));
        assert_eq!(
            is_suspended(&try_claim(&store, 1, 1).await, reason),
            is_hidden,
            "{reason:?}"
        );
    }
}

#[tokio::test]
async fn read_starts_over_a_limited_number_of_times() {
    let ((store, faults), id) = (stub(), claim(1, 1).id);
    let head = partial_row(&store).await;
    let changes = |count| {
        (0..count)
            .flat_map(|_| [Ok(Some(head.clone())), Ok(None)])
            .collect()
    };
    faults.lock().next_reads = changes(MAX_READ_ATTEMPTS - 1);
    assert_eq!(
        store.read(&id).await.unwrap().unwrap().record.token,
        claim(1, 1).token
    );
    faults.lock().next_reads = changes(MAX_READ_ATTEMPTS);
    assert_eq!(
        store.read(&id).await.unwrap_err().failure(),
        StoreFailure::Indeterminate
    );
    // `Unreachable` would allow a bypass although a record was seen.
    faults.lock().next_reads = changes(1);
    faults.lock().next_reads.push_back(Err(unreachable()));
    assert_eq!(
        store.read(&id).await.unwrap_err().failure(),
        StoreFailure::Indeterminate
    );
}

#[tokio::test]
async fn record_is_not_deleted_as_unreadable_if_it_changes_or_cannot_be_checked() {
    let ((store, faults), id) = (stub(), claim(1, 1).id);
    let (head, corrupt) = (partial_row(&store).await, || Ok(Some(corrupt_row())));
    let gone = || Ok(SwapResult::Conflict { current: None });
    for (reads, written, expected) in [
        (vec![Ok(None)], None, gone()),
        (vec![corrupt()], Some(Written::Conflict(None)), gone()),
        (vec![corrupt()], None, Err(StoreFailure::Indeterminate)),
        (
            vec![Ok(Some(head.clone())), Ok(None)],
            None,
            Err(StoreFailure::Indeterminate),
        ),
        (
            vec![Ok(Some(head)), Err(unreachable())],
            None,
            Err(StoreFailure::Indeterminate),
        ),
        (
            vec![Err(unreachable())],
            None,
            Err(StoreFailure::Unreachable),
        ),
    ] {
        *faults.lock() = Faults {
            next_reads: reads.into(),
            next_write: written,
            ..Faults::default()
        };
        let swapped = store.swap(&id, Expect::Unreadable, &Write::Delete).await;
        assert_eq!(swapped.map_err(|error| error.failure()), expected);
        assert!(store.read(&id).await.unwrap().is_some());
    }
}

#[tokio::test]
async fn deletions_report_a_failed_write() {
    let ((store, faults), running) = (stub(), claim(1, 1));
    faults.lock().write_error = Some(|| StoreError::Busy);
    faults.lock().next_reads.push_back(Ok(Some(corrupt_row())));
    assert!(matches!(
        store
            .swap(&running.id, Expect::Unreadable, &Write::Delete)
            .await,
        Err(StoreError::Busy)
    ));
    assert!(matches!(
        store.purge(&running.id, running.token).await,
        Err(StoreError::Busy)
    ));
}

#[tokio::test]
async fn store_is_unreachable_until_it_is_open() {
    let (store, running) = (
        Store::without_backend(&settings(), &MemoryBudget::new(u64::MAX)),
        claim(1, 1),
    );
    for error in [
        try_claim(&store, 1, 1).await.err(),
        store
            .swap(&running.id, Expect::Unreadable, &Write::Delete)
            .await
            .err(),
        store.purge(&running.id, running.token).await.err(),
        store.read(&running.id).await.err(),
        store.ping().await.err(),
    ] {
        assert!(
            matches!(error, Some(StoreError::Unreachable(_))),
            "{error:?}"
        );
    }
}
