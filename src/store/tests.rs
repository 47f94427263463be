//! Tests of [`Store`] over a stub backend, which the tests of other modules use too.
//!
//! Many tests run once for each `SuspendReason`. Every reason stops new claims, and they differ as
//! follows. A *bypass* forwards a request unprotected while the store is unreachable.
//!
//! | Reason | Existing records are returned | No record means a new key | A bypass is allowed |
//! |---|---|---|---|
//! | `Moved`: the store has a mark | No | No | No |
//! | `TwoStores` | No | No | No |
//! | `ConfigUnverified`: the ID settings are unchecked | No | No | Yes |
//! | `DataLoss`: a quarantine | Yes | No | No |
//! | `AddressUnverified`: two stores are not ruled out yet | Yes | No | No |
//! | `DataUnverified`: a loss is not ruled out yet | Yes | No | Yes |
//! | `SettingsUnreadable`: a mark is not ruled out | Yes | No | Yes |
//! | `Full`, `LowDisk` | Yes | Yes | Yes |

use std::{assert_matches, collections::VecDeque, time::Duration};

use async_trait::async_trait;
use futures_util::poll;
use oncegate_core::idempotency::{
    Claim, Disposition, Expect, HashKey, Keyring, State, StateKind, StoreFailure, StoredBody,
    StoredResponse, SwapResult, UnknownReason, Write, record::codec::DecodeError, samples,
};
use parking_lot::Mutex;
use test_support::upstream::incompressible_bytes;

use super::{
    backend::{Change, HEAD_LEN, Row, RowPage, When, Written, memory::MemoryBackend},
    checks::health::LowCapacity,
    retry::swap_with_retry,
    *,
};
use crate::telemetry::metrics::Metrics;

/// Returns the settings of a memory store.
pub(crate) fn settings() -> Settings {
    Settings {
        location: Location::Memory,
        namespace: "test".to_owned(),
        timeout: Duration::from_secs(60),
        allow_eviction: false,
        assume_noeviction: false,
        assume_durable: false,
        compress_encrypted: false,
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

/// Returns a store over `backend`, without a memory limit.
pub(crate) fn store_over(backend: impl Backend) -> Arc<Store> {
    let unlimited = MemoryBudget::new(u64::MAX);
    Arc::new(Store::new(Box::new(backend), &settings(), &unlimited))
}

/// The behaviour of a [`Stub`], which a test can change at any time.
#[derive(Default)]
pub(crate) struct Faults {
    pub(crate) ping_error: Option<fn() -> StoreError>,
    /// The number of pings so far.
    pub(crate) pings: usize,
    pub(crate) settings_error: Option<fn() -> StoreError>,
    /// The errors of the next writes, which come before `write_error`.
    next_write_errors: VecDeque<StoreError>,
    pub(crate) write_error: Option<fn() -> StoreError>,
    pub(crate) read_error: Option<fn() -> StoreError>,
    /// The replies to the next reads, which then do not reach the records.
    next_reads: VecDeque<Result<Option<Row>, StoreError>>,
    /// The reply to the next write, which then does not reach the records.
    next_write: Option<Written>,
    /// Whether the backend itself has quarantined a part (a *shard*) of the store, as Redis does
    /// with a partition.
    has_quarantined_shard: bool,
    /// Runs after the next write has been applied, and before it is acknowledged.
    pub(crate) after_next_write: Option<Box<dyn FnOnce() + Send>>,
    /// The result of the health check. `None` makes the check fail.
    health: Option<Health>,
}

/// A memory backend with [`Faults`].
struct Stub {
    memory: MemoryBackend,
    faults: Arc<Mutex<Faults>>,
}

/// Returns an empty store, and the faults of its backend.
pub(crate) fn stub() -> (Arc<Store>, Arc<Mutex<Faults>>) {
    let faults = Arc::default();
    let backend = Stub {
        memory: MemoryBackend::default(),
        faults: Arc::clone(&faults),
    };
    (store_over(backend), faults)
}

#[async_trait]
impl Backend for Stub {
    async fn write(
        &self,
        id: &RecordId,
        when: When<'_>,
        change: &Change<'_>,
    ) -> Result<Written, StoreError> {
        if let Some(error) = self.faults.lock().next_write_errors.pop_front() {
            return Err(error);
        }
        if let Some(error) = self.faults.lock().write_error {
            return Err(error());
        }
        let scripted_reply = self.faults.lock().next_write.take();
        if let Some(written) = scripted_reply {
            return Ok(written);
        }

        let written = self.memory.write(id, when, change).await;
        let hook = self.faults.lock().after_next_write.take();
        if let Some(hook) = hook {
            hook();
        }
        written
    }

    async fn read(&self, id: &RecordId, part: Part<'_>) -> Result<Option<Row>, StoreError> {
        if let Some(error) = self.faults.lock().read_error {
            return Err(error());
        }
        let scripted_reply = self.faults.lock().next_reads.pop_front();
        if let Some(reply) = scripted_reply {
            return reply;
        }

        let row = self.memory.read(id, part).await;
        if let Part::Full(_) = part {
            // A test can change the record while this reply is on its way.
            tokio::task::yield_now().await;
        }
        row
    }

    async fn scan(
        &self,
        which: Selection,
        from: &Cursor,
        limit: usize,
    ) -> Result<Option<RowPage>, StoreError> {
        self.memory.scan(which, from, limit).await
    }

    async fn swap_settings(
        &self,
        expected: Option<&[u8]>,
        new: Option<&[u8]>,
    ) -> Result<Option<Bytes>, StoreError> {
        if let Some(error) = self.faults.lock().settings_error {
            return Err(error());
        }
        self.memory.swap_settings(expected, new).await
    }

    async fn health(&self) -> Result<Health, StoreError> {
        self.faults.lock().health.clone().ok_or_else(unreachable)
    }

    async fn ping(&self) -> Result<(), StoreError> {
        let mut faults = self.faults.lock();
        faults.pings += 1;

        match faults.ping_error {
            Some(error) => Err(error()),
            None => Ok(()),
        }
    }

    fn is_suspended_for(&self, reason: SuspendReason) -> bool {
        reason == SuspendReason::DataLoss && self.faults.lock().has_quarantined_shard
    }
}

fn unreachable() -> StoreError {
    StoreError::Unreachable("connection refused".into())
}

fn no_reply() -> StoreError {
    StoreError::no_reply("a test")
}

fn busy() -> StoreError {
    StoreError::Busy(BusyReason::Overloaded)
}

// These numbers stand for the record IDs and the claim tokens of the tests.
pub(crate) const KEY: u8 = 1;
const OTHER_KEY: u8 = 2;
pub(crate) const TOKEN: u8 = 1;
pub(crate) const OTHER_TOKEN: u8 = 2;

fn claim(key: u8, token: u8) -> Claim {
    let mut claim = samples::claim(token, &samples::policy());
    claim.request.id = RecordId([key; 32]);
    claim
}

/// Claims `key` with `token`, on the condition that it has no record.
pub(super) async fn try_claim(store: &Store, key: u8, token: u8) -> Result<SwapResult, StoreError> {
    let claim = claim(key, token);
    store
        .swap(&claim.id, Expect::Absent, &claim.acquire())
        .await
}

/// Claims [`KEY`] with [`TOKEN`], which must fail, and returns the kind of failure.
async fn failure_of_claim(store: &Store) -> StoreFailure {
    let error = try_claim(store, KEY, TOKEN).await.unwrap_err();
    error.failure()
}

/// The reasons for which the existing records may be the wrong ones, and are not returned.
const REASONS_WITHOUT_REPLAY: [SuspendReason; 3] = [
    SuspendReason::Moved,
    SuspendReason::TwoStores,
    SuspendReason::ConfigUnverified,
];

fn is_suspended<T>(result: &Result<T, StoreError>, expected: SuspendReason) -> bool {
    matches!(result, Err(StoreError::Suspended(reason)) if *reason == expected)
}

fn is_conflict_with_a_record(result: &Result<SwapResult, StoreError>) -> bool {
    matches!(result, Ok(SwapResult::Conflict { current: Some(_) }))
}

/// Makes a suspension begin while the next write is waiting for its acknowledgement.
fn suspend_during_next_write(store: &Arc<Store>, faults: &Mutex<Faults>, reason: SuspendReason) {
    let store = Arc::clone(store);
    let suspend = move || store.suspensions.suspend(reason, "a test");
    faults.lock().after_next_write = Some(Box::new(suspend));
}

#[tokio::test]
async fn suspension_rejects_claims_and_takeovers_but_no_other_write() {
    for reason in SuspendReason::ALL {
        let (store, _) = stub();
        let running = claim(KEY, TOKEN);
        let claimed = try_claim(&store, KEY, TOKEN).await;
        assert_eq!(claimed.unwrap(), SwapResult::Applied);

        // A new claim is rejected and leaves no record.
        store.suspensions.suspend(reason, "a test");
        let rejected = try_claim(&store, OTHER_KEY, OTHER_TOKEN).await;
        assert!(is_suspended(&rejected, reason), "{reason:?}");
        let other_id = claim(OTHER_KEY, OTHER_TOKEN).id;
        assert_eq!(store.read(&other_id).await.unwrap(), None);
        assert!(is_suspended(&store.ping().await, reason));

        // The running execution can renew its lease and store an outcome.
        let holder = Expect::HeldBy(running.token);
        let mark_unknown = running.finish(Disposition::Unknown {
            reason: UnknownReason::ResponseLost,
            response: None,
        });
        for write in [running.renew(), mark_unknown] {
            let swapped = store.swap(&running.id, holder, &write).await;
            assert_eq!(swapped.unwrap(), SwapResult::Applied);
        }

        // Another request cannot take over that outcome, but its holder can release it.
        let if_unknown = Expect::OutcomeUnknown(running.token);
        let new_claim = claim(KEY, OTHER_TOKEN).acquire();
        let takeover = store.swap(&running.id, if_unknown, &new_claim).await;
        assert!(is_suspended(&takeover, reason), "{reason:?}");
        let released = store.swap(&running.id, holder, &Write::Delete).await;
        assert_eq!(released.unwrap(), SwapResult::Applied);

        store.suspensions.resume(reason);
        let accepted = try_claim(&store, OTHER_KEY, OTHER_TOKEN).await;
        assert_eq!(accepted.unwrap(), SwapResult::Applied);
        store.ping().await.unwrap();
    }
}

#[tokio::test]
async fn existing_record_is_returned_unless_ids_may_be_wrong() {
    for reason in SuspendReason::ALL {
        let (store, _) = stub();
        try_claim(&store, KEY, TOKEN).await.unwrap();
        store.suspensions.suspend(reason, "a test");

        let swapped = try_claim(&store, KEY, OTHER_TOKEN).await;

        if REASONS_WITHOUT_REPLAY.contains(&reason) {
            assert!(is_suspended(&swapped, reason));
        } else if let Ok(SwapResult::Conflict {
            current: Some(found),
        }) = swapped
        {
            assert_eq!(found.record.token, claim(KEY, TOKEN).token);
        } else {
            panic!("{reason:?}: {swapped:?}");
        }
    }
}

#[tokio::test]
async fn claim_that_races_with_a_suspension_is_unsafe_unless_space_is_low() {
    for reason in SuspendReason::ALL {
        let (store, faults) = stub();
        suspend_during_next_write(&store, &faults, reason);

        let swapped = try_claim(&store, KEY, TOKEN).await;

        // `UnsafeClaim` says that the claim was written but must not be used, because the key may
        // not be new. Low space is no reason to doubt that it is.
        let expected = if [SuspendReason::Full, SuspendReason::LowDisk].contains(&reason) {
            Ok(SwapResult::Applied)
        } else {
            Err(StoreFailure::UnsafeClaim)
        };
        assert_eq!(
            swapped.map_err(|error| error.failure()),
            expected,
            "{reason:?}"
        );
    }
}

#[tokio::test]
async fn conflict_that_races_with_a_suspension_is_checked_too() {
    let reasons = SuspendReason::ALL
        .into_iter()
        .filter(|reason| reason.may_hide_records());

    for reason in reasons {
        for token in [TOKEN, OTHER_TOKEN] {
            let (store, faults) = stub();
            try_claim(&store, KEY, TOKEN).await.unwrap();
            suspend_during_next_write(&store, &faults, reason);

            let swapped = try_claim(&store, KEY, token).await;

            if token == TOKEN {
                // The conflict is with an earlier attempt of the same claim.
                assert_eq!(swapped.unwrap_err().failure(), StoreFailure::UnsafeClaim);
            } else if REASONS_WITHOUT_REPLAY.contains(&reason) {
                assert!(is_suspended(&swapped, reason));
            } else {
                assert!(is_conflict_with_a_record(&swapped));
            }
        }
    }
}

#[tokio::test]
async fn earlier_copy_of_a_refused_claim_is_never_used() {
    let (store, faults) = stub();
    try_claim(&store, KEY, TOKEN).await.unwrap();

    // The claim is repeated with the same token, as after a lost reply. The backend refuses it, so
    // the store reads the record instead, and finds the first attempt. That must not count as a
    // success, because a read does not wait for replication or check for data loss.
    faults.lock().write_error = Some(|| StoreError::Refused("replicas are missing".into()));
    assert_eq!(failure_of_claim(&store).await, StoreFailure::Indeterminate);

    // For another request, the same record is an ordinary conflict.
    let other_request = try_claim(&store, KEY, OTHER_TOKEN).await;
    assert!(is_conflict_with_a_record(&other_request));

    store.suspensions.suspend(SuspendReason::DataLoss, "a test");
    assert_eq!(failure_of_claim(&store).await, StoreFailure::UnsafeClaim);
}

#[tokio::test]
async fn suspended_store_is_unreachable_only_in_an_outage_without_a_quarantine_or_a_mark() {
    for reason in SuspendReason::ALL {
        let (store, faults) = stub();
        // Only `Unreachable` allows a bypass. A suspended store reads the record instead of
        // claiming it, so the error of that read shows whether the store is also down.
        let failure = async || failure_of_claim(&store).await;

        store.suspensions.suspend(reason, "a test");
        assert_eq!(failure().await, StoreFailure::Refused, "{reason:?}");

        faults.lock().read_error = Some(|| StoreError::Indeterminate("no reply".into()));
        assert_eq!(failure().await, StoreFailure::Refused, "{reason:?}");

        faults.lock().read_error = Some(unreachable);
        let forbid_bypass = [
            SuspendReason::Moved,
            SuspendReason::TwoStores,
            SuspendReason::DataLoss,
            SuspendReason::AddressUnverified,
        ];
        let expected = if forbid_bypass.contains(&reason) {
            StoreFailure::Refused
        } else {
            StoreFailure::Unreachable
        };
        assert_eq!(failure().await, expected, "{reason:?}");

        // An additional quarantine prevents the bypass, whatever the first reason is.
        store.suspensions.suspend(SuspendReason::DataLoss, "a test");
        assert_eq!(failure().await, StoreFailure::Refused, "{reason:?}");
    }
}

#[tokio::test]
async fn store_is_not_unreachable_if_it_refused_the_claim_or_has_a_quarantined_shard() {
    let (store, faults) = stub();
    faults.lock().read_error = Some(unreachable);

    faults.lock().write_error = Some(|| StoreError::Refused("read-only".into()));
    assert_eq!(failure_of_claim(&store).await, StoreFailure::Refused);

    faults.lock().write_error = Some(unreachable);
    assert_eq!(failure_of_claim(&store).await, StoreFailure::Unreachable);

    faults.lock().has_quarantined_shard = true;
    assert_eq!(failure_of_claim(&store).await, StoreFailure::Refused);
}

/// Claims [`KEY`] with retries, and returns whether an earlier attempt may still be applied.
async fn has_delayed_write(store: &Store) -> Result<bool, StoreFailure> {
    let claim = claim(KEY, TOKEN);
    let (write, timeout) = (claim.acquire(), Duration::from_secs(1));

    match swap_with_retry(store, &claim.id, Expect::Absent, &write, timeout).await {
        Ok(retried) => Ok(retried.delayed_write),
        Err(error) => Err(error.failure()),
    }
}

#[tokio::test(start_paused = true)]
async fn result_of_a_retry_says_whether_an_earlier_attempt_may_still_be_applied() {
    for is_key_taken in [false, true] {
        for (errors, expected) in [
            (vec![busy()], false),
            (vec![no_reply()], true),
            (vec![no_reply(), busy()], true),
            (vec![no_reply(), unreachable()], true),
        ] {
            let (store, faults) = stub();
            if is_key_taken {
                try_claim(&store, KEY, OTHER_TOKEN).await.unwrap();
            }
            let case = format!("{errors:?}, {is_key_taken}");
            faults.lock().next_write_errors = errors.into();

            assert_eq!(has_delayed_write(&store).await, Ok(expected), "{case}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn failed_retries_allow_a_bypass_only_if_the_store_was_never_reached() {
    type MakeError = fn() -> StoreError;
    let corrupt = || StoreError::Corrupt(DecodeError::Corrupt("a test"));

    // Each row has the error of the first attempt, and that of all later ones.
    let cases: [(StoreError, MakeError, StoreFailure); 5] = [
        (unreachable(), unreachable, StoreFailure::Unreachable),
        (busy(), busy, StoreFailure::Refused),
        (no_reply(), unreachable, StoreFailure::Indeterminate),
        (no_reply(), busy, StoreFailure::Indeterminate),
        (no_reply(), corrupt, StoreFailure::Unreadable),
    ];
    for (first, later, expected) in cases {
        let (store, faults) = stub();
        let case = format!("{first:?}, {:?}", later());
        faults.lock().next_write_errors.push_back(first);
        faults.lock().write_error = Some(later);

        assert_eq!(has_delayed_write(&store).await, Err(expected), "{case}");
    }
}

#[test]
fn most_restrictive_reason_is_reported() {
    let suspensions = Suspensions::default();
    suspensions.suspend(SuspendReason::Full, "a test");
    suspensions.suspend(SuspendReason::ConfigUnverified, "a test");
    assert_eq!(suspensions.reason(), Some(SuspendReason::ConfigUnverified));

    suspensions.resume(SuspendReason::ConfigUnverified);
    assert_eq!(suspensions.reason(), Some(SuspendReason::Full));

    suspensions.resume(SuspendReason::Full);
    assert_eq!(suspensions.reason(), None);
}

/// Returns a stub whose health checks have started. The first check reports `first`, or fails if
/// that is `None`. The later ones find no problem.
async fn stub_with_health_checks(first: Option<Health>) -> (Arc<Store>, Arc<Mutex<Faults>>) {
    let (store, faults) = stub();
    let metrics = Metrics::new().register_store("memory");

    faults.lock().health = first;
    store.start_health_checks(metrics).await;
    faults.lock().health = Some(Health::default());
    (store, faults)
}

/// Waits slightly longer than `seconds`, so that the check at that time has run, and returns why
/// claims are suspended.
async fn reason_after(seconds: u64, store: &Store) -> Option<SuspendReason> {
    tokio::time::sleep(Duration::from_secs(seconds) + Duration::from_millis(100)).await;
    store.suspensions.reason()
}

#[tokio::test]
async fn health_check_works_without_metrics() {
    let (store, faults) = stub();
    faults.lock().health = Some(Health {
        data_losses: 2,
        ..Health::default()
    });

    store.poll_health(&mut HealthTracker::default()).await;

    assert_eq!(store.data_loss_count(), 2);
}

#[tokio::test]
async fn suspension_by_the_backend_does_not_apply_to_other_claims() {
    let (store, faults) = stub_with_health_checks(Some(Health::default())).await;
    faults.lock().write_error = Some(|| StoreError::Suspended(SuspendReason::DataLoss));

    let swapped = try_claim(&store, KEY, TOKEN).await;

    assert!(is_suspended(&swapped, SuspendReason::DataLoss));
    assert_eq!(store.suspensions.reason(), None);
}

/// Other instances learn of the loss from that check, and take new keys until then.
#[tokio::test(start_paused = true)]
async fn unsafe_claim_starts_a_health_check_at_once() {
    let (store, faults) = stub_with_health_checks(Some(Health::default())).await;
    faults.lock().write_error = Some(|| StoreError::UnsafeClaim(SuspendReason::DataLoss));
    faults.lock().health = Some(Health {
        data_losses: 1,
        ..Health::default()
    });

    assert_eq!(failure_of_claim(&store).await, StoreFailure::UnsafeClaim);

    tokio::time::sleep(Duration::from_millis(1)).await;
    assert_eq!(store.data_loss_count(), 1);
}

#[tokio::test(start_paused = true)]
async fn claims_resume_after_the_first_successful_check() {
    let (healthy, _) = stub_with_health_checks(Some(Health::default())).await;
    assert_eq!(healthy.suspensions.reason(), None);

    let (recovering, _) = stub_with_health_checks(None).await;
    assert_eq!(
        recovering.suspensions.reason(),
        Some(SuspendReason::DataUnverified)
    );
    assert_eq!(reason_after(1, &recovering).await, None);
}

#[tokio::test(start_paused = true)]
async fn claims_wait_on_a_store_that_was_found_empty() {
    // An empty store may have lost its records. The grace period gives the instances that used it
    // earlier time to notice that.
    let found_empty = Health {
        grace_period: Duration::from_secs(4),
        ..Health::default()
    };

    let (store, _) = stub_with_health_checks(Some(found_empty)).await;

    assert_eq!(
        reason_after(3, &store).await,
        Some(SuspendReason::DataUnverified)
    );
    assert_eq!(reason_after(1, &store).await, None);
}

#[tokio::test(start_paused = true)]
async fn low_capacity_lasts_until_cleared() {
    let (store, faults) = stub_with_health_checks(Some(Health::default())).await;

    faults.lock().health = Some(Health {
        low_capacity: Some(LowCapacity {
            reason: SuspendReason::LowDisk,
            message: "a test".to_owned(),
        }),
        ..Health::default()
    });
    assert_eq!(reason_after(60, &store).await, Some(SuspendReason::LowDisk));

    faults.lock().health = Some(Health::default());
    assert_eq!(reason_after(1, &store).await, None);
}

/// Returns a row (an encoded record) that cannot be decoded.
fn corrupt_row() -> Row {
    Row {
        bytes: Bytes::from_static(b"junk"),
        length: 4,
        idle: Ok(Duration::ZERO),
    }
}

/// Stores a completed record under [`KEY`], and returns a *head* for [`Faults::next_reads`]. A head
/// is the first bytes of a row. A store that gets one must read again for the whole row.
async fn store_completed_record(store: &Store) -> Row {
    let running = claim(KEY, TOKEN);
    let completion = running.finish(Disposition::Complete(StoredResponse {
        status: Some(http::StatusCode::OK),
        headers: Vec::new(),
        body: StoredBody::Full {
            bytes: "paid".into(),
            trailers: Vec::new(),
        },
    }));
    // No claim is needed first, because a holder's completion recreates a missing record.
    let holder = Expect::HeldBy(running.token);
    store.swap(&running.id, holder, &completion).await.unwrap();

    let backend = store.backend().unwrap();
    let read = backend.read(&running.id, Part::Head).await;
    let row = read.unwrap().unwrap();
    Row {
        // The row seems to be longer than its bytes, which makes them a head.
        length: row.length + 1,
        // The record seems to be as old as its retention. If the second read does not find it, the
        // store therefore assumes that it has expired, and does not report a deletion.
        idle: Ok(running.retention),
        ..row
    }
}

#[tokio::test]
async fn suspension_hides_an_unreadable_record_only_if_ids_may_be_wrong() {
    for reason in SuspendReason::ALL {
        let (store, faults) = stub();
        store.suspensions.suspend(reason, "a test");
        let is_hidden = REASONS_WITHOUT_REPLAY.contains(&reason);

        faults.lock().next_reads.push_back(Ok(Some(corrupt_row())));
        let expected = if is_hidden {
            StoreFailure::Refused
        } else {
            StoreFailure::Unreadable
        };
        assert_eq!(failure_of_claim(&store).await, expected, "{reason:?}");

        let too_large = StoreError::NotLoaded(LoadError::MemoryLimit);
        faults.lock().next_reads.push_back(Err(too_large));
        let swapped = try_claim(&store, KEY, TOKEN).await;
        assert_eq!(is_suspended(&swapped, reason), is_hidden, "{reason:?}");
    }
}

#[tokio::test]
async fn read_starts_over_a_limited_number_of_times() {
    let (store, faults) = stub();
    let id = claim(KEY, TOKEN).id;
    let token = claim(KEY, TOKEN).token;
    let head = store_completed_record(&store).await;

    // Each interrupted attempt reads the head, and then finds that the row is gone.
    let interrupt_attempts = |count| {
        let mut replies = VecDeque::new();
        for _ in 0..count {
            replies.push_back(Ok(Some(head.clone())));
            replies.push_back(Ok(None));
        }
        faults.lock().next_reads = replies;
    };

    interrupt_attempts(MAX_READ_ATTEMPTS - 1);
    let found = store.read(&id).await.unwrap().unwrap();
    assert_eq!(found.record.token, token);

    interrupt_attempts(MAX_READ_ATTEMPTS);
    let error = store.read(&id).await.unwrap_err();
    assert_eq!(error.failure(), StoreFailure::Indeterminate);

    // `Unreachable` would allow a bypass although a record was seen.
    interrupt_attempts(1);
    faults.lock().next_reads.push_back(Err(unreachable()));
    let error = store.read(&id).await.unwrap_err();
    assert_eq!(error.failure(), StoreFailure::Indeterminate);
}

const UNKNOWN: StateKind = StateKind::Unknown(UnknownReason::ResponseLost);

/// Claims `key`, and stores an outcome whose response is so large that it needs a second read.
/// Returns the state of the record.
pub(crate) async fn store_large_outcome(
    store: &Store,
    key: u8,
    token: u8,
    kind: StateKind,
) -> State {
    let response = StoredResponse {
        status: Some(http::StatusCode::OK),
        headers: Vec::new(),
        body: StoredBody::Full {
            bytes: incompressible_bytes(2 * HEAD_LEN, u64::from(key * 10 + token)).into(),
            trailers: Vec::new(),
        },
    };
    let running = claim(key, token);
    let write = running.finish(if kind == StateKind::Completed {
        Disposition::Complete(response)
    } else {
        Disposition::Unknown {
            reason: UnknownReason::ResponseLost,
            response: Some(response),
        }
    });

    try_claim(store, key, token).await.unwrap();
    let holder = Expect::HeldBy(running.token);
    let stored = store.swap(&running.id, holder, &write).await;
    assert_eq!(stored.unwrap(), SwapResult::Applied);
    write.record().unwrap().state.clone()
}

/// Deletes the record that [`TOKEN`] has written for [`KEY`], as an operator does.
pub(crate) async fn release(store: &Store) {
    let old = claim(KEY, TOKEN);
    let any_state = Expect::AnyState(old.token);
    let released = store.swap(&old.id, any_state, &Write::Delete).await;
    assert_eq!(released.unwrap(), SwapResult::Applied);
}

#[tokio::test]
async fn outcome_that_is_deleted_between_its_two_reads_does_not_free_its_key() {
    for kind in [StateKind::Completed, UNKNOWN] {
        let (store, faults) = stub();
        store_large_outcome(&store, KEY, TOKEN, kind).await;
        faults.lock().next_reads.push_back(Ok(None));

        let retry = try_claim(&store, KEY, OTHER_TOKEN).await;

        assert_matches!(
            retry,
            Err(StoreError::NotLoaded(LoadError::Disappeared)),
            "{kind:?}: {retry:?}"
        );
    }
}

#[tokio::test]
async fn record_that_replaces_another_between_its_two_reads_is_not_taken_for_it() {
    let (store, faults) = stub();
    let id = claim(KEY, TOKEN).id;
    store_large_outcome(&store, KEY, TOKEN, StateKind::Completed).await;
    let old_head = store.backend().unwrap().read(&id, Part::Head).await;

    release(&store).await;
    store_large_outcome(&store, KEY, OTHER_TOKEN, StateKind::Completed).await;
    faults.lock().next_reads.push_back(old_head);

    assert_matches!(
        store.read(&id).await,
        Err(StoreError::NotLoaded(LoadError::Disappeared))
    );
}

#[tokio::test]
async fn concurrent_reader_never_gets_the_response_of_another_record() {
    for (old_kind, key, token) in [
        (StateKind::Completed, OTHER_KEY, TOKEN),
        (StateKind::Completed, KEY, OTHER_TOKEN),
        (UNKNOWN, KEY, TOKEN),
    ] {
        let (store, _) = stub();
        let (old_id, new_id) = (claim(KEY, TOKEN).id, claim(key, token).id);
        store_large_outcome(&store, KEY, TOKEN, old_kind).await;
        let mut old_read = Box::pin(store.read(&old_id));
        assert!(poll!(&mut old_read).is_pending());

        release(&store).await;
        let expected = store_large_outcome(&store, key, token, StateKind::Completed).await;
        let mut new_read = Box::pin(store.read(&new_id));
        assert!(poll!(&mut new_read).is_pending());
        old_read.await.unwrap();

        let found = new_read.await.unwrap().unwrap().record.state;
        assert!(found == expected, "{old_kind:?}, {key}, {token}");
    }
}

/// Such a deletion might not be copied to the new store, where the record would still exist.
#[tokio::test]
async fn moved_store_deletes_nothing() {
    let (store, faults) = stub();
    let completed = claim(KEY, TOKEN);
    store_completed_record(&store).await;
    store.suspensions.suspend(SuspendReason::Moved, "a test");

    let purged = store.purge(&completed.id, completed.token).await;
    assert!(is_suspended(&purged, SuspendReason::Moved), "{purged:?}");

    faults.lock().next_reads.push_back(Ok(Some(corrupt_row())));
    faults.lock().next_write = Some(Written::Changed);
    let deleted = store
        .swap(&completed.id, Expect::Unreadable, &Write::Delete)
        .await;
    assert!(is_suspended(&deleted, SuspendReason::Moved), "{deleted:?}");
}

#[tokio::test]
async fn record_is_not_deleted_as_unreadable_if_it_changes_or_cannot_be_checked() {
    struct Case {
        name: &'static str,
        /// The replies to the reads with which the store checks that the record is unreadable.
        reads: Vec<Result<Option<Row>, StoreError>>,
        /// The reply to the deletion, if one is sent. With `None`, the memory backend answers it.
        /// That backend has a readable record in every case.
        write: Option<Written>,
        expected: Result<SwapResult, StoreFailure>,
    }

    let (store, faults) = stub();
    let id = claim(KEY, TOKEN).id;
    let head = store_completed_record(&store).await;

    let cases = [
        Case {
            name: "absent",
            reads: vec![Ok(None)],
            write: None,
            expected: Ok(SwapResult::Conflict { current: None }),
        },
        Case {
            name: "deleted before the write",
            reads: vec![Ok(Some(corrupt_row()))],
            write: Some(Written::Conflict(None)),
            expected: Ok(SwapResult::Conflict { current: None }),
        },
        Case {
            name: "replaced before the write",
            reads: vec![Ok(Some(corrupt_row()))],
            write: None,
            expected: Err(StoreFailure::Indeterminate),
        },
        Case {
            name: "gone after the head was read",
            reads: vec![Ok(Some(head.clone())), Ok(None)],
            write: None,
            expected: Err(StoreFailure::Indeterminate),
        },
        Case {
            name: "outage after the head was read",
            reads: vec![Ok(Some(head)), Err(unreachable())],
            write: None,
            expected: Err(StoreFailure::Indeterminate),
        },
        Case {
            name: "outage from the start",
            reads: vec![Err(unreachable())],
            write: None,
            expected: Err(StoreFailure::Unreachable),
        },
    ];
    for case in cases {
        *faults.lock() = Faults {
            next_reads: case.reads.into(),
            next_write: case.write,
            ..Faults::default()
        };

        let swapped = store.swap(&id, Expect::Unreadable, &Write::Delete).await;

        let result = swapped.map_err(|error| error.failure());
        assert_eq!(result, case.expected, "{}", case.name);
        assert!(store.read(&id).await.unwrap().is_some(), "{}", case.name);
    }
}

#[tokio::test]
async fn deletions_report_a_failed_write() {
    let (store, faults) = stub();
    let id = claim(KEY, TOKEN).id;
    let token = claim(KEY, TOKEN).token;
    faults.lock().write_error = Some(|| StoreError::Busy(BusyReason::Overloaded));
    faults.lock().next_reads.push_back(Ok(Some(corrupt_row())));

    let deleted = store.swap(&id, Expect::Unreadable, &Write::Delete).await;
    assert_matches!(deleted, Err(StoreError::Busy(_)));

    let purged = store.purge(&id, token).await;
    assert_matches!(purged, Err(StoreError::Busy(_)));
}

#[tokio::test]
async fn store_is_unreachable_until_it_is_open() {
    let store = Store::without_backend(&settings(), &MemoryBudget::new(u64::MAX));
    let id = claim(KEY, TOKEN).id;
    let token = claim(KEY, TOKEN).token;

    let errors = [
        try_claim(&store, KEY, TOKEN).await.err(),
        store
            .swap(&id, Expect::Unreadable, &Write::Delete)
            .await
            .err(),
        store.purge(&id, token).await.err(),
        store.read(&id).await.err(),
        store.ping().await.err(),
    ];

    for error in errors {
        assert_matches!(error, Some(StoreError::Unreachable(_)));
    }
}
