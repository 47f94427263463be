//! Tests of the embedded store under disk errors, power loss, slow syncs and clock changes.

use std::{
    collections::BTreeMap,
    io,
    ops::Range,
    sync::{
        Arc, Condvar, Mutex,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{
    FutureExt as _,
    future::{BoxFuture, join_all},
    poll,
};
use http::StatusCode;
use redb::StorageBackend;
use tokio::task::unconstrained;

use super::{
    clock::StartupTime,
    open::{RecoveredStore, StartError, spawn_writer, start},
    tables::{Snapshot, Tables},
    *,
};
use crate::{
    idempotency::{
        CallerTag, ClaimToken, Fingerprint, Keyring, Record, RecordSlot, RouteName, State, StoreTime, StoredBody,
        StoredResponse, UnknownReason, WallMillis,
    },
    store::{RecordEncoder, retry::swap_with_retry},
};

fn plaintext_encoder() -> RecordEncoder {
    RecordEncoder::new(&Keyring::none())
}

/// A simulated disk with both store files. It tracks unsynced writes and can inject errors. Clones share state.
#[derive(Clone, Debug)]
struct TestDisk {
    database: TestFile,
    journal: TestFile,
}

#[derive(Clone, Debug)]
struct TestFile {
    contents: Arc<Mutex<FileContents>>,
    /// Remaining successful writes and syncs, shared by both files. Negative means unlimited.
    budget: Arc<AtomicI64>,
    /// Remaining syncs of this file before further ones block.
    allowed: Arc<(Mutex<u64>, Condvar)>,
}

#[derive(Debug, Default)]
struct FileContents {
    synced: Vec<u8>,
    /// Changes since the last sync, in order.
    pending: Vec<Pending>,
    /// `synced` with `pending` applied.
    current: Vec<u8>,
}

#[derive(Debug, Clone)]
enum Pending {
    Write(u64, Vec<u8>),
    Resize(u64),
}

const SECTOR: usize = 512;

/// The contents of the database and the journal.
type Image = [Vec<u8>; 2];

impl TestDisk {
    fn new() -> Self {
        Self::from_image(Image::default())
    }

    fn from_image(image: Image) -> Self {
        let budget = Arc::new(AtomicI64::new(-1));
        let [database, journal] = image.map(|content| {
            let contents = FileContents { synced: content.clone(), pending: Vec::new(), current: content };
            let contents = Arc::new(Mutex::new(contents));
            TestFile {
                contents,
                budget: Arc::clone(&budget),
                allowed: Arc::new((Mutex::new(u64::MAX), Condvar::new())),
            }
        });
        Self { database, journal }
    }

    /// Lets `changes` more writes and syncs succeed, and none after them.
    fn fail_after(&self, changes: i64) {
        self.database.budget.store(changes, Ordering::SeqCst);
    }

    /// Returns all synced data, plus the unsynced sectors that `survives_loss` selects.
    fn after_power_loss(&self, mut survives_loss: impl FnMut() -> bool) -> Image {
        [&self.database, &self.journal].map(|file| file.after_power_loss(&mut survives_loss))
    }

    fn image(&self) -> Image {
        [&self.database, &self.journal].map(|file| file.contents.lock().unwrap().current.clone())
    }
}

impl TestFile {
    /// Lets `syncs` more syncs complete before blocking.
    fn allow(&self, syncs: u64) {
        *self.allowed.0.lock().unwrap() = syncs;
        self.allowed.1.notify_all();
    }

    fn is_synced(&self) -> bool {
        self.contents.lock().unwrap().pending.is_empty()
    }

    fn consume_budget(&self) -> io::Result<()> {
        let remaining = self.budget.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |remaining| match remaining {
            0 => None,
            remaining if remaining < 0 => Some(remaining),
            remaining => Some(remaining - 1),
        });
        remaining.map(drop).map_err(|_| io::ErrorKind::StorageFull.into())
    }

    fn after_power_loss(&self, survives_loss: &mut impl FnMut() -> bool) -> Vec<u8> {
        let contents = self.contents.lock().unwrap();
        let mut image = contents.synced.clone();
        for pending in &contents.pending {
            match pending {
                Pending::Resize(len) => {
                    if survives_loss() {
                        image.resize(*len as usize, 0);
                    }
                }
                Pending::Write(at, bytes) => {
                    for (number, sector) in bytes.chunks(SECTOR).enumerate() {
                        let from = *at as usize + number * SECTOR;
                        if survives_loss() {
                            let end = (from + sector.len()).max(image.len());
                            image.resize(end, 0);
                            image[from..from + sector.len()].copy_from_slice(sector);
                        }
                    }
                }
            }
        }
        image
    }
}

impl StorageBackend for TestFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.contents.lock().unwrap().current.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let contents = self.contents.lock().unwrap();
        let from = offset as usize;
        out.copy_from_slice(contents.current.get(from..from + out.len()).ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.consume_budget()?;
        let mut contents = self.contents.lock().unwrap();
        contents.current.resize(len as usize, 0);
        contents.pending.push(Pending::Resize(len));
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        *self.allowed.1.wait_while(self.allowed.0.lock().unwrap(), |allowed| *allowed == 0).unwrap() -= 1;
        self.consume_budget()?;
        let mut contents = self.contents.lock().unwrap();
        contents.synced = contents.current.clone();
        contents.pending.clear();
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.consume_budget()?;
        let mut contents = self.contents.lock().unwrap();
        let from = offset as usize;
        contents.current[from..from + data.len()].copy_from_slice(data);
        contents.pending.push(Pending::Write(offset, data.to_vec()));
        Ok(())
    }
}

/// Large enough that no test triggers a merge by filling it.
const LARGE_JOURNAL: u64 = 16 << 20;
/// Small enough to wrap around and merge constantly.
const SMALL_JOURNAL: u64 = 32 << 10;

const HOUR: Duration = Duration::from_secs(3600);
const WALL: Duration = Duration::from_secs(1_800_000_000);

fn after_reboot(wall: Duration) -> StartupTime {
    StartupTime { wall, boot_id: None }
}

fn try_start(disk: &TestDisk, wall: Duration) -> Result<RecoveredStore<TestFile>, StartError> {
    start(disk.database.clone(), |_| Ok(disk.journal.clone()), after_reboot(wall), plaintext_encoder(), LARGE_JOURNAL)
}

fn recover_store(disk: &TestDisk, wall: Duration) -> RecoveredStore<TestFile> {
    try_start(disk, wall).unwrap()
}

fn open_store(disk: &TestDisk, wall: Duration) -> EmbeddedStore {
    spawn_writer(recover_store(disk, wall), Duration::from_secs(20)).unwrap()
}

fn open_with_small_journal(disk: &TestDisk) -> EmbeddedStore {
    with_journal(disk, SMALL_JOURNAL, Duration::from_secs(20))
}

fn with_journal(disk: &TestDisk, capacity: u64, timeout: Duration) -> EmbeddedStore {
    let store =
        start(disk.database.clone(), |_| Ok(disk.journal.clone()), after_reboot(WALL), plaintext_encoder(), capacity)
            .unwrap();
    spawn_writer(store, timeout).unwrap()
}

fn record_id(number: u64) -> RecordId {
    let mut id = [0x5E; 32];
    id[..8].copy_from_slice(&number.to_be_bytes());
    RecordId(id)
}

fn token(owner: u8) -> ClaimToken {
    ClaimToken([owner; 16])
}

fn record(owner: u8, retention: Duration, state: State) -> Record {
    Record {
        token: token(owner),
        fingerprint: Fingerprint([1; 32]),
        caller: CallerTag([2; 32]),
        lease: HOUR,
        retention,
        started_at: WallMillis(3),
        route: RouteName::from("r"),
        state,
    }
}

fn claim_write(owner: u8) -> Write {
    Write::Claim(record(owner, 24 * HOUR, State::Claimed))
}

fn completed_state(body: &[u8]) -> State {
    State::Completed(StoredResponse {
        status: Some(StatusCode::OK),
        headers: Vec::new(),
        body: StoredBody::Full { bytes: Bytes::copy_from_slice(body), trailers: Vec::new() },
    })
}

fn complete_write(owner: u8, body: &[u8]) -> Write {
    Write::Complete(record(owner, 24 * HOUR, completed_state(body)))
}

/// Modifies the tables directly, before the writer is started.
fn update_tables(store: &RecoveredStore<TestFile>, update: impl FnOnce(&mut Tables)) {
    let transaction = store.merger.database.begin_write().unwrap();
    let mut tables = Tables::open(&transaction).unwrap();
    update(&mut tables);
    tables.finish().unwrap();
    transaction.commit().unwrap();
}

fn put(tables: &mut Tables, number: u64, record: Record, now: StoreTime) {
    let row = row::encode(&record_id(number), &RecordSlot::new(record, now), &plaintext_encoder());
    tables.put(&record_id(number), row.as_deref()).unwrap();
}

fn database_slot(store: &RecoveredStore<TestFile>, number: u64) -> RecordSlot {
    let row = Arc::new(Snapshot::new(&store.merger.database).unwrap()).row(&record_id(number)).unwrap();
    row.map_or_else(RecordSlot::default, |row| row.to_slot(&record_id(number), &plaintext_encoder()).unwrap())
}

/// Lists all records, using small pages to exercise pagination.
async fn list_ids(store: &EmbeddedStore) -> Vec<RecordId> {
    let (mut records, mut next) = (Vec::new(), Some(Cursor::Start));
    while let Some(from) = next {
        let page = store.list(&from, 7).await.unwrap().unwrap();
        records.extend(page.records.iter().map(|entry| entry.id));
        next = page.next;
    }
    records
}

async fn state(store: &EmbeddedStore, number: u64) -> Option<State> {
    store.read(&record_id(number)).await.unwrap().map(|stored| stored.record.state)
}

/// A xorshift64* generator.
fn random(mut seed: u64) -> impl FnMut() -> u64 {
    move || {
        seed ^= seed >> 12;
        seed ^= seed << 25;
        seed ^= seed >> 27;
        seed.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 33
    }
}

#[tokio::test]
async fn power_loss_keeps_acknowledged_writes() {
    let seed = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_nanos() as u64 | 1;
    println!("seed: {seed}");
    let mut next = random(seed);
    for round in 0..24 {
        let disk = TestDisk::new();
        let store = if round % 2 == 0 { open_store(&disk, WALL) } else { open_with_small_journal(&disk) };
        let mut acknowledged: BTreeMap<u64, State> = BTreeMap::new();
        let lease_expired = State::Unknown { reason: UnknownReason::LeaseExpired, response: None };
        for number in 0..next() % 20 {
            assert_eq!(
                store.swap(&record_id(number), Expect::Absent, &claim_write(1)).await.unwrap(),
                SwapResult::Applied
            );
            acknowledged.insert(number, lease_expired.clone());
            if next().is_multiple_of(2) {
                let body = vec![number as u8; (next() % 6000) as usize];
                let write = complete_write(1, &body);
                assert_eq!(
                    store.swap(&record_id(number), Expect::HeldBy(token(1)), &write).await.unwrap(),
                    SwapResult::Applied
                );
                acknowledged.insert(number, completed_state(&body));
            }
        }
        // Lose power at a random point in the next commit or merge.
        disk.fail_after((next() % 30) as i64);
        let last = store.swap(&record_id(900), Expect::Absent, &claim_write(1)).await;
        for _ in 0..6 {
            let mut survives_loss = random(next() | 1);
            let image = disk.after_power_loss(|| survives_loss().is_multiple_of(2));
            let reopened = open_store(&TestDisk::from_image(image), WALL);
            for (number, expected) in &acknowledged {
                assert_eq!(state(&reopened, *number).await.as_ref(), Some(expected), "record {number} of seed {seed}");
            }
            match (&last, state(&reopened, 900).await) {
                (Ok(SwapResult::Applied), Some(found)) => assert_eq!(found, lease_expired),
                (Err(StoreError::Indeterminate(_)), found) => assert!(found.is_none_or(|found| found == lease_expired)),
                (Err(StoreError::Frozen(_)), None) => {}
                (last, found) => panic!("returned {last:?}, found {found:?}; seed {seed}"),
            }
        }
    }
}

#[tokio::test]
async fn write_failure_rejects_claims_but_still_replays() {
    // Fail each write and sync of a commit in turn.
    for allowed in 0..12 {
        let disk = TestDisk::new();
        let store = open_store(&disk, WALL);
        for number in 0..40 {
            assert_eq!(
                store.swap(&record_id(number), Expect::Absent, &claim_write(1)).await.unwrap(),
                SwapResult::Applied
            );
            let write = complete_write(1, &[number as u8; 3000]);
            assert_eq!(
                store.swap(&record_id(number), Expect::HeldBy(token(1)), &write).await.unwrap(),
                SwapResult::Applied
            );
        }
        assert_eq!(store.swap(&record_id(100), Expect::Absent, &claim_write(1)).await.unwrap(), SwapResult::Applied);
        disk.fail_after(allowed);
        let mut failed = 0;
        for number in 200..240 {
            match store.swap(&record_id(number), Expect::Absent, &claim_write(2)).await {
                Ok(SwapResult::Applied) => assert_eq!(failed, 0, "a claim succeeded after the failure"),
                Err(StoreError::Indeterminate(_)) => {
                    assert_eq!(failed, 0, "only the failed commit should be indeterminate");
                    failed = 1;
                }
                Err(StoreError::Frozen(text)) => {
                    assert_eq!(failed, 1, "{text}");
                    assert!(text.contains("cannot be written"), "{text}");
                }
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(failed, 1);
        assert!(matches!(store.ping().await, Err(StoreError::Frozen(_))));
        let synced = disk.image();
        for number in 0..40 {
            let swapped = store.swap(&record_id(number), Expect::Absent, &claim_write(3)).await.unwrap();
            let SwapResult::Conflict { current: Some(stored) } = swapped else { panic!("{swapped:?}") };
            assert_eq!(stored.record.state, completed_state(&[number as u8; 3000]));
        }
        for write in [Write::Delete, complete_write(1, b"late")] {
            let swapped = store.swap(&record_id(100), Expect::HeldBy(token(1)), &write).await;
            assert!(matches!(swapped, Err(StoreError::Frozen(_))), "{swapped:?}");
        }
        drop(store);
        // Closing the store must not retry the write either.
        assert!(disk.image() == synced, "the disk was written to after it had failed");
        disk.fail_after(-1);
        let reopened = open_store(&TestDisk::from_image(disk.image()), WALL);
        for number in 0..40 {
            assert_eq!(state(&reopened, number).await, Some(completed_state(&[number as u8; 3000])));
        }
        assert_eq!(
            state(&reopened, 100).await,
            Some(State::Unknown { reason: UnknownReason::LeaseExpired, response: None })
        );
    }
}

#[tokio::test]
async fn failed_commit_is_not_confirmed_on_retry() {
    // A retry must not report the failed claim or response as stored, because it may not survive a restart.
    for allowed in 0..12 {
        let disk = TestDisk::new();
        let store = open_store(&disk, WALL);
        assert_eq!(store.swap(&record_id(1), Expect::Absent, &claim_write(1)).await.unwrap(), SwapResult::Applied);
        disk.fail_after(allowed);
        let claim = store.swap(&record_id(2), Expect::Absent, &claim_write(2)).await;
        if claim.is_ok() {
            continue;
        }
        let retry = store.swap(&record_id(2), Expect::Absent, &claim_write(2)).await;
        assert!(matches!(retry, Err(StoreError::Frozen(_))), "{allowed}: {retry:?}");
        assert_eq!(state(&store, 2).await, None, "{allowed}");
        let late = store.swap(&record_id(1), Expect::HeldBy(token(1)), &complete_write(1, b"paid")).await;
        assert!(matches!(late, Err(StoreError::Frozen(_))), "{allowed}: {late:?}");
        assert_eq!(state(&store, 1).await, Some(State::Claimed), "{allowed}");
    }
    for allowed in 0..12 {
        let disk = TestDisk::new();
        let store = open_store(&disk, WALL);
        store.swap(&record_id(1), Expect::Absent, &claim_write(1)).await.unwrap();
        disk.fail_after(allowed);
        if store.swap(&record_id(1), Expect::HeldBy(token(1)), &complete_write(1, b"paid")).await.is_ok() {
            continue;
        }
        let retry = store.swap(&record_id(1), Expect::HeldBy(token(1)), &complete_write(1, b"paid")).await;
        assert!(matches!(retry, Err(StoreError::Frozen(_))), "{allowed}: {retry:?}");
        assert_eq!(state(&store, 1).await, Some(State::Claimed), "{allowed}");
    }
}

#[tokio::test]
async fn reopening_after_kill_needs_no_full_repair() {
    let disk = TestDisk::new();
    let store = open_store(&disk, WALL);
    assert_eq!(store.swap(&record_id(1), Expect::Absent, &claim_write(1)).await.unwrap(), SwapResult::Applied);
    let mut builder = redb::Builder::new();
    builder.set_repair_callback(|_| panic!("unexpected full repair"));
    // Copying the open store's files simulates a kill.
    drop(builder.create_with_backend(TestDisk::from_image(disk.image()).database).unwrap());
    assert_eq!(
        store.swap(&record_id(1), Expect::HeldBy(token(1)), &complete_write(1, b"paid")).await.unwrap(),
        SwapResult::Applied
    );
    drop(builder.create_with_backend(TestDisk::from_image(disk.image()).database).unwrap());
}

#[tokio::test]
async fn open_fails_on_unwritable_disk() {
    let disk = TestDisk::new();
    drop(open_store(&disk, WALL));
    let content = disk.image();
    let mut refused = 0;
    for allowed in 0..200 {
        let disk = TestDisk::from_image(content.clone());
        disk.fail_after(allowed);
        match try_start(&disk, WALL) {
            Err(StartError::Failed(_)) => refused += 1,
            Err(StartError::InUse) => panic!("the store should not be locked"),
            Ok(_) => break,
        }
    }
    assert!(refused > 0 && refused < 200, "{refused}");
}

#[test]
fn power_loss_during_creation_leaves_store_or_clear_error() {
    let mut next = random(0x0DD_5EED);
    let mut created = 0;
    for allowed in 0..40 {
        let disk = TestDisk::new();
        disk.fail_after(allowed);
        let ready = try_start(&disk, WALL).is_ok();
        created += u32::from(ready);
        for _ in 0..5 {
            let mut survives_loss = random(next() | 1);
            match try_start(&TestDisk::from_image(disk.after_power_loss(|| survives_loss().is_multiple_of(2))), WALL) {
                Ok(_) => {}
                Err(StartError::Failed(reason)) if !ready => {
                    assert!(reason.to_string().contains("delete it"), "{reason}");
                }
                Err(error) => panic!("after {allowed} changes: {error:?}"),
            }
        }
    }
    assert!((1..40).contains(&created), "{created}");
}

#[tokio::test]
async fn store_time_ignores_backward_clock_jump() {
    let disk = TestDisk::new();
    let store = open_store(&disk, WALL);
    let day = record(1, 24 * HOUR, State::Claimed);
    assert_eq!(store.swap(&record_id(1), Expect::Absent, &Write::Claim(day)).await.unwrap(), SwapResult::Applied);
    drop(store);
    // Set the wall clock back ten years. The record's age must not change.
    let store = open_store(&disk, WALL - 87_600 * HOUR);
    let stored = store.read(&record_id(1)).await.unwrap().unwrap();
    assert!(stored.idle < HOUR, "{:?}", stored.idle);
    assert_eq!(store.swap(&record_id(2), Expect::Absent, &claim_write(1)).await.unwrap(), SwapResult::Applied);
    drop(store);
    let store = open_store(&disk, WALL + Duration::from_secs(60));
    assert!(store.read(&record_id(2)).await.unwrap().unwrap().idle < HOUR);
}

#[tokio::test]
async fn forward_clock_jump_between_restarts_expires_nothing() {
    let disk = TestDisk::new();
    let start = |wall| {
        let now = StartupTime { wall, ..StartupTime::current() };
        let recovered =
            start(disk.database.clone(), |_| Ok(disk.journal.clone()), now, plaintext_encoder(), LARGE_JOURNAL)
                .unwrap();
        spawn_writer(recovered, Duration::from_secs(20)).unwrap()
    };
    let store = start(WALL);
    assert_eq!(store.swap(&record_id(1), Expect::Absent, &claim_write(1)).await.unwrap(), SwapResult::Applied);
    assert_eq!(
        store.swap(&record_id(1), Expect::HeldBy(token(1)), &complete_write(1, b"paid")).await.unwrap(),
        SwapResult::Applied
    );
    drop(store);
    let store = start(WALL + 1000 * HOUR);
    assert_eq!(state(&store, 1).await, Some(completed_state(b"paid")));
}

#[tokio::test]
async fn records_expire_while_store_is_closed() {
    let disk = TestDisk::new();
    let store = open_store(&disk, WALL);
    for number in 1..=2 {
        assert_eq!(store.swap(&record_id(number), Expect::Absent, &claim_write(1)).await.unwrap(), SwapResult::Applied);
    }
    assert_eq!(
        store.swap(&record_id(1), Expect::HeldBy(token(1)), &complete_write(1, b"paid")).await.unwrap(),
        SwapResult::Applied
    );
    drop(store);
    let store = open_store(&disk, WALL + 23 * HOUR);
    assert_eq!(state(&store, 1).await, Some(completed_state(b"paid")));
    drop(store);
    let store = open_store(&disk, WALL + 25 * HOUR);
    assert_eq!(state(&store, 1).await, None);
    // Recovery made this claim unknown two hours ago, which restarted its retention.
    assert_eq!(state(&store, 2).await, Some(State::Unknown { reason: UnknownReason::LeaseExpired, response: None }));
}

#[test]
fn recovery_marks_all_open_claims_unknown() {
    let disk = TestDisk::new();
    let store = recover_store(&disk, WALL);
    let now = store.merger.clock.now();
    update_tables(&store, |tables| {
        for number in 0..3000 {
            let short_lived = if number % 3 == 0 { Duration::from_millis(1) } else { 24 * HOUR };
            put(tables, number, record(1, short_lived, State::Claimed), now);
            if number % 2 == 0 {
                put(tables, number, record(1, 24 * HOUR, completed_state(b"paid")), now);
            }
        }
    });
    drop(store);
    let store = recover_store(&disk, WALL + HOUR);
    for number in 0..3000 {
        let stored = database_slot(&store, number).get(store.merger.clock.now());
        let expected = match (number % 2, number % 3) {
            (0, _) => Some(completed_state(b"paid")),
            (_, 0) => None,
            (_, _) => Some(State::Unknown { reason: UnknownReason::LeaseExpired, response: None }),
        };
        assert_eq!(stored.map(|stored| stored.record.state), expected, "record {number}");
    }
}

#[test]
fn sweep_deletes_only_expired_records_up_to_limit() {
    let disk = TestDisk::new();
    let store = recover_store(&disk, WALL);
    let at = |seconds: u64| StoreTime(WALL + Duration::from_secs(seconds));
    update_tables(&store, |tables| {
        for number in 0..100 {
            put(tables, number, record(1, Duration::from_secs(10 + number), State::Claimed), at(0));
        }
        // Renew one record and delete another. Their old expiry times must no longer apply.
        put(tables, 0, record(1, HOUR, State::Claimed), at(1));
        tables.put(&record_id(1), None).unwrap();
        assert_eq!(tables.sweep(at(10), 1000).unwrap(), 0);
        assert_eq!(tables.sweep(at(50), 15).unwrap(), 15);
        assert_eq!(tables.sweep(at(50), 1000).unwrap(), 24);
        assert_eq!(tables.sweep(at(50), 1000).unwrap(), 0);
    });
    for number in 0..100 {
        assert_eq!(
            database_slot(&store, number) != RecordSlot::default(),
            number == 0 || number > 40,
            "record {number}"
        );
    }
    assert_eq!(Snapshot::new(&store.merger.database).unwrap().next_expiry().unwrap(), Some(at(51)));
}

#[tokio::test]
async fn idle_store_sweeps_expired_records() {
    let disk = TestDisk::new();
    let store = open_store(&disk, WALL);
    for number in 0..300 {
        let short_lived = record(1, Duration::from_millis(1), State::Claimed);
        assert_eq!(
            store.swap(&record_id(number), Expect::Absent, &Write::Claim(short_lived)).await.unwrap(),
            SwapResult::Applied
        );
    }
    drop(store);
    let store = open_store(&disk, WALL + HOUR);
    // Inspect copies of the files, so that the store stays idle.
    let swept = async {
        loop {
            tokio::time::sleep(Duration::from_millis(100)).await;
            let copy = recover_store(&TestDisk::from_image(disk.image()), WALL + HOUR);
            if copy.initial.snapshot.next_expiry().unwrap().is_none() {
                assert!((0..300).all(|number| database_slot(&copy, number) == RecordSlot::default()));
                return;
            }
        }
    };
    timeout(Duration::from_secs(30), swept).await.expect("expired records should be swept");
    store.ping().await.unwrap();
}

#[tokio::test]
async fn corrupt_record_blocks_its_key_until_released() {
    use redb::{ReadableTable as _, TableDefinition};
    const RECORDS: TableDefinition<'static, &[u8; 32], &[u8]> = TableDefinition::new("cells");
    let disk = TestDisk::new();
    let store = open_store(&disk, WALL);
    for number in 0..3 {
        assert_eq!(store.swap(&record_id(number), Expect::Absent, &claim_write(1)).await.unwrap(), SwapResult::Applied);
    }
    drop(store);
    let database = redb::Builder::new().create_with_backend(disk.database.clone()).unwrap();
    let transaction = database.begin_write().unwrap();
    {
        let mut records = transaction.open_table(RECORDS).unwrap();
        // Three corruptions: an unknown version, another record's bytes and a truncated row.
        let mut future = records.get(&record_id(0).0).unwrap().unwrap().value().to_vec();
        future[8] = 9;
        let foreign = records.get(&record_id(1).0).unwrap().unwrap().value().to_vec();
        records.insert(&record_id(0).0, future.as_slice()).unwrap();
        records.insert(&record_id(2).0, foreign.as_slice()).unwrap();
        records.insert(&record_id(1).0, [1u8, 2, 3].as_slice()).unwrap();
    }
    transaction.commit().unwrap();
    drop(database);
    let store = open_store(&disk, WALL + HOUR);
    for number in 0..3 {
        for (expect, write) in [
            (Expect::Absent, claim_write(2)),
            (Expect::HeldBy(token(1)), complete_write(1, b"late")),
            (Expect::OutcomeUnknown(token(1)), claim_write(2)),
            (Expect::AnyState(token(1)), Write::Delete),
        ] {
            let swapped = store.swap(&record_id(number), expect, &write).await;
            assert!(matches!(swapped, Err(StoreError::Corrupt(_))), "record {number}: {swapped:?}");
        }
        assert!(matches!(store.read(&record_id(number)).await, Err(StoreError::Corrupt(_))));
    }
    // Other records are unaffected.
    assert_eq!(store.swap(&record_id(7), Expect::Absent, &claim_write(2)).await.unwrap(), SwapResult::Applied);
    store.ping().await.unwrap();

    // Corrupt records can be listed and released. `Expect::Unreadable` must not delete a valid record.
    let page = store.list(&Cursor::Start, 10).await.unwrap().unwrap();
    assert_eq!(page.records.iter().map(|entry| entry.summary.is_err()).collect::<Vec<_>>(), [true, true, true, false]);
    for number in 0..3 {
        let id = record_id(number);
        let clear = || store.swap(&id, Expect::Unreadable, &Write::Delete);
        assert_eq!(clear().await.unwrap(), SwapResult::Applied);
        assert_eq!(clear().await.unwrap(), SwapResult::Conflict { current: None });
        assert_eq!(store.swap(&record_id(number), Expect::Absent, &claim_write(2)).await.unwrap(), SwapResult::Applied);
        assert!(matches!(clear().await.unwrap(), SwapResult::Conflict { current: Some(_) }));
    }
    drop(store);
    // Stale expiry index entries must not delete the new records.
    let store = recover_store(&disk, WALL + 2 * HOUR);
    update_tables(&store, |tables| {
        assert_eq!(tables.sweep(StoreTime(WALL + 24 * HOUR + HOUR / 2), 1000).unwrap(), 3);
    });
    assert!((0..3).all(|number| database_slot(&store, number) != RecordSlot::default()));
}

#[tokio::test]
async fn cancelled_claim_is_not_written() {
    let disk = TestDisk::new();
    let store = recover_store(&disk, WALL);
    let (reply_to, reply) = oneshot::channel();
    drop(reply);
    let permits = Arc::new(Semaphore::new(1));
    let permit = Arc::clone(&permits).acquire_owned().await.unwrap();
    let request = SwapRequest { id: record_id(1), expect: Expect::Absent, write: claim_write(1), reply_to };
    let (jobs, queue) = mpsc::channel();
    jobs.send(Job { command: Command::Swap(Box::new(request)), permit: Some(permit) }).unwrap();
    drop(jobs);
    spawn_blocking(move || writer::run(store, &queue, HOUR)).await.unwrap();
    assert_eq!(permits.available_permits(), 1);
    let store = open_store(&disk, WALL);
    assert_eq!(state(&store, 1).await, None);
}

#[tokio::test]
async fn replacing_open_file_stops_writes() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store.redb");
    let store = open(&path, Duration::from_secs(20), u64::MAX, plaintext_encoder()).unwrap();
    assert_eq!(store.swap(&record_id(1), Expect::Absent, &claim_write(1)).await.unwrap(), SwapResult::Applied);
    std::fs::rename(&path, directory.path().join("moved.redb")).unwrap();
    std::fs::write(&path, b"another").unwrap();
    let detected = async {
        loop {
            if let Err(StoreError::Frozen(text)) = store.ping().await {
                return text;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let text = timeout(Duration::from_secs(30), detected).await.expect("the replaced file should be detected");
    assert!(text.contains("removed or replaced"), "{text}");
    let swapped = store.swap(&record_id(2), Expect::Absent, &claim_write(1)).await;
    assert!(matches!(swapped, Err(StoreError::Frozen(_))), "{swapped:?}");
}

#[tokio::test]
async fn kill_keeps_acknowledged_writes() {
    let mut next = random(0xCAFE_F00D);
    let disk = TestDisk::new();
    let store = open_with_small_journal(&disk);
    let mut bodies: BTreeMap<u64, Vec<u8>> = BTreeMap::new();
    for number in 0..400 {
        assert_eq!(store.swap(&record_id(number), Expect::Absent, &claim_write(1)).await.unwrap(), SwapResult::Applied);
        // Include large rows and rows that exceed the journal's capacity.
        let length = [100, 100, 100, 3000, 20_000, 50_000][next() as usize % 6];
        let body: Vec<u8> = (0..length).map(|_| next() as u8).collect();
        let write = complete_write(1, &body);
        assert_eq!(
            store.swap(&record_id(number), Expect::HeldBy(token(1)), &write).await.unwrap(),
            SwapResult::Applied
        );
        if next().is_multiple_of(4) {
            // Release the record as an operator would.
            assert_eq!(
                store.swap(&record_id(number), Expect::AnyState(token(1)), &Write::Delete).await.unwrap(),
                SwapResult::Applied
            );
        } else {
            bodies.insert(number, body);
        }
        if number % 20 == 19 {
            let reopened = open_with_small_journal(&TestDisk::from_image(disk.image()));
            for number in 0..=number {
                let expected = bodies.get(&number).map(|body| completed_state(body));
                assert!(state(&reopened, number).await == expected, "record {number}");
                assert!(state(&store, number).await == expected, "record {number}");
            }
            // The listing must combine merged and unmerged rows.
            assert_eq!(list_ids(&store).await, bodies.keys().map(|number| record_id(*number)).collect::<Vec<_>>());
        }
    }
    drop(store);
    let closed = recover_store(&disk, WALL);
    assert!(
        (0..400)
            .all(|number| (database_slot(&closed, number) != RecordSlot::default()) == bodies.contains_key(&number))
    );
}

#[tokio::test]
async fn merge_failure_stops_writes_without_data_loss() {
    let mut frozen = 0;
    for allowed in 0..40 {
        let disk = TestDisk::new();
        let store = open_with_small_journal(&disk);
        let mut known = Vec::new();
        for number in 0..60 {
            if number == 10 {
                disk.fail_after(20 + allowed);
            }
            match store.swap(&record_id(number), Expect::Absent, &claim_write(1)).await {
                Ok(SwapResult::Applied) => known.push(number),
                Err(StoreError::Indeterminate(_) | StoreError::Frozen(_)) => break,
                other => panic!("{other:?}"),
            }
        }
        frozen += usize::from(known.len() < 60);
        for number in &known {
            assert_eq!(state(&store, *number).await, Some(State::Claimed), "record {number} after {allowed}");
        }
        drop(store);
        let reopened = open_store(&TestDisk::from_image(disk.image()), WALL);
        for number in &known {
            let lease_expired = State::Unknown { reason: UnknownReason::LeaseExpired, response: None };
            assert_eq!(state(&reopened, *number).await, Some(lease_expired), "record {number} after {allowed}");
        }
    }
    assert_eq!(frozen, 40);
}

/// The number of one-page claims that fill three quarters of the journal in [`store_with_merge_backlog`].
const FULL: u64 = 192;

/// Blocks database syncs, then fills the journal until new claims are delayed.
async fn store_with_merge_backlog(disk: &TestDisk, timeout: Duration) -> EmbeddedStore {
    let mut store = with_journal(disk, FULL / 3 * 4 * 4096, timeout);
    // The writer's limit is already derived from `timeout`. Extend only the caller's, so that the two cannot race.
    assert!(open::max_claim_delay(timeout) < timeout);
    store.timeout = Duration::from_secs(60);
    disk.database.allow(0);
    // The initial empty batch takes usage just past the threshold.
    for number in 0..FULL {
        assert_eq!(store.swap(&record_id(number), Expect::Absent, &claim_write(1)).await.unwrap(), SwapResult::Applied);
    }
    store
}

/// Queues the swaps and returns their pending futures.
async fn submit_swaps(
    store: &EmbeddedStore,
    changes: Vec<(RecordId, Expect, Write)>,
) -> Vec<BoxFuture<'_, Result<SwapResult, StoreError>>> {
    // Without `unconstrained`, Tokio's cooperative budget would stop after about a hundred swaps.
    let swap = |(id, expect, write)| unconstrained(async move { store.swap(&id, expect, &write).await }).boxed();
    let mut swaps: Vec<_> = changes.into_iter().map(swap).collect();
    for swap in &mut swaps {
        assert!(poll!(swap).is_pending());
    }
    swaps
}

fn claims(numbers: Range<u64>) -> Vec<(RecordId, Expect, Write)> {
    numbers.map(|number| (record_id(number), Expect::Absent, claim_write(1))).collect()
}

fn completions(numbers: Range<u64>) -> Vec<(RecordId, Expect, Write)> {
    numbers.map(|number| (record_id(number), Expect::HeldBy(token(1)), complete_write(1, b"paid"))).collect()
}

#[tokio::test]
async fn merge_backlog_delays_only_new_claims() {
    let disk = TestDisk::new();
    let store = store_with_merge_backlog(&disk, Duration::from_secs(20)).await;
    let [mut delayed, cancelled] = submit_swaps(&store, claims(FULL..FULL + 2)).await.try_into().ok().unwrap();
    drop(cancelled);
    for number in 0..10 {
        let retry = store.swap(&record_id(number), Expect::Absent, &claim_write(2)).await.unwrap();
        assert!(matches!(retry, SwapResult::Conflict { current: Some(_) }), "{retry:?}");
    }
    // Block the journal while submitting, so that no completion can finish during its first poll.
    disk.journal.allow(0);
    let submitted = submit_swaps(&store, completions(0..10)).await;
    disk.journal.allow(u64::MAX);
    for completion in join_all(submitted).await {
        assert_eq!(completion.unwrap(), SwapResult::Applied);
    }
    assert!(poll!(&mut delayed).is_pending());
    assert_eq!(state(&store, FULL).await, None);
    disk.database.allow(u64::MAX);
    assert_eq!(delayed.await.unwrap(), SwapResult::Applied);
    assert_eq!(state(&store, FULL + 1).await, None);
}

#[tokio::test]
async fn delayed_claim_times_out_as_busy() {
    let disk = TestDisk::new();
    let store = store_with_merge_backlog(&disk, Duration::from_secs(2)).await;
    let waiting = submit_swaps(&store, claims(FULL..FULL + 3000)).await;
    // Delayed claims have released their queue permits by the time this returns.
    store.ping().await.unwrap();
    let more = submit_swaps(&store, claims(FULL + 3000..FULL + 6000)).await;
    for refused in join_all(waiting.into_iter().chain(more)).await {
        assert!(matches!(refused, Err(StoreError::Busy)), "{refused:?}");
    }
    // A retrying caller succeeds once the backlog clears.
    let (id, write) = (record_id(FULL), claim_write(1));
    let mut retrying = swap_with_retry(&store, &id, Expect::Absent, &write, Duration::from_secs(20)).boxed();
    assert!(poll!(&mut retrying).is_pending());
    let once = store.swap(&id, Expect::Absent, &write).await;
    assert!(matches!(once, Err(StoreError::Busy)), "{once:?}");
    disk.database.allow(u64::MAX);
    let outcome = retrying.await.unwrap();
    assert_eq!((outcome.swapped, outcome.delayed_write), (SwapResult::Applied, false));
}

#[tokio::test]
async fn delayed_claims_do_not_starve_completions() {
    let disk = TestDisk::new();
    let store = store_with_merge_backlog(&disk, Duration::from_secs(20)).await;
    let delayed = submit_swaps(&store, claims(FULL..FULL + 3000)).await;
    store.ping().await.unwrap();
    disk.journal.allow(0);
    disk.database.allow(u64::MAX);
    while disk.journal.is_synced() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    // Allow two syncs: the batch of claims in progress, and one more that must include all completions.
    let completions = submit_swaps(&store, completions(0..10)).await;
    disk.journal.allow(2);
    for completion in join_all(completions).await {
        assert_eq!(completion.unwrap(), SwapResult::Applied);
    }
    disk.journal.allow(u64::MAX);
    for claim in join_all(delayed).await {
        assert_eq!(claim.unwrap(), SwapResult::Applied);
    }
}

#[tokio::test]
async fn unclean_database_requires_its_journal() {
    let disk = TestDisk::new();
    let store = open_store(&disk, WALL);
    assert_eq!(store.swap(&record_id(1), Expect::Absent, &claim_write(1)).await.unwrap(), SwapResult::Applied);
    let [database, journal] = disk.image();
    let other = TestDisk::new();
    let _other = open_store(&other, WALL);
    let [_, foreign] = other.image();
    for journal in [Vec::new(), vec![0; journal.len()], foreign] {
        let Err(StartError::Failed(reason)) = try_start(&TestDisk::from_image([database.clone(), journal]), WALL)
        else {
            panic!("the store opened with the wrong journal")
        };
        assert!(reason.to_string().contains("the journal belongs to another store"), "{reason}");
    }
    // After a clean close, the journal is not needed.
    drop(store);
    let [database, _] = disk.image();
    let reopened = open_store(&TestDisk::from_image([database, Vec::new()]), WALL);
    assert_eq!(state(&reopened, 1).await, Some(State::Unknown { reason: UnknownReason::LeaseExpired, response: None }));
}

#[tokio::test]
async fn journal_from_different_backup_is_rejected() {
    let disk = TestDisk::new();
    let store = open_with_small_journal(&disk);
    assert_eq!(store.swap(&record_id(0), Expect::Absent, &claim_write(1)).await.unwrap(), SwapResult::Applied);
    let [old_database, old_journal] = disk.image();
    // Write enough to wrap around the journal.
    for number in 1..100 {
        assert_eq!(store.swap(&record_id(number), Expect::Absent, &claim_write(1)).await.unwrap(), SwapResult::Applied);
    }
    let [database, journal] = disk.image();
    for mixed in [[old_database, journal], [database, old_journal]] {
        let Err(StartError::Failed(reason)) = try_start(&TestDisk::from_image(mixed), WALL) else {
            panic!("the store opened with the wrong journal")
        };
        assert!(reason.to_string().contains("a different backup of this one"), "{reason}");
    }
}

#[tokio::test]
async fn restored_backup_does_not_overwrite_unmerged_journal() {
    let disk = TestDisk::new();
    drop(open_store(&disk, WALL));
    let [backup, _] = disk.image();
    let store = open_store(&disk, WALL);
    assert_eq!(store.swap(&record_id(1), Expect::Absent, &claim_write(1)).await.unwrap(), SwapResult::Applied);
    let [database, journal] = disk.image();
    let mixed = TestDisk::from_image([backup, journal]);
    let Err(StartError::Failed(reason)) = try_start(&mixed, WALL) else {
        panic!("the store opened with the wrong journal")
    };
    assert!(reason.to_string().contains("unmerged changes from another store"), "{reason}");
    let [_, journal] = mixed.image();
    let reopened = recover_store(&TestDisk::from_image([database, journal]), WALL);
    assert_ne!(database_slot(&reopened, 1), RecordSlot::default());
}

#[tokio::test]
async fn torn_last_batch_is_ignored_but_earlier_corruption_is_rejected() {
    const PAGE: usize = 4096;
    let disk = TestDisk::new();
    let store = open_store(&disk, WALL);
    for number in 0..5 {
        assert_eq!(store.swap(&record_id(number), Expect::Absent, &claim_write(1)).await.unwrap(), SwapResult::Applied);
    }
    let [database, journal] = disk.image();
    // The file has a header page, the empty batch, then one page per claim.
    for batch in 0..5 {
        for byte in [0, 16, 24, 32, 40, 200] {
            let mut damaged = journal.clone();
            damaged[PAGE * (2 + batch) + byte] ^= 1;
            let disk = TestDisk::from_image([database.clone(), damaged]);
            match try_start(&disk, WALL) {
                Ok(store) if batch == 4 => {
                    assert!(
                        (0..5).all(|number| (database_slot(&store, number) != RecordSlot::default()) == (number < 4))
                    );
                }
                Err(StartError::Failed(reason)) if batch < 4 => {
                    assert!(reason.to_string().contains("the journal is corrupt"), "{reason}");
                }
                other => panic!("batch {batch}, byte {byte}: {:?}", other.map(drop)),
            }
        }
    }
}

#[tokio::test]
async fn legacy_format_is_readable() {
    use redb::TableDefinition;
    const RECORDS: TableDefinition<'static, &[u8; 32], &[u8]> = TableDefinition::new("cells");
    const EXPIRY: TableDefinition<'static, (u64, &[u8; 32]), ()> = TableDefinition::new("ends");
    const META: TableDefinition<'static, &str, u64> = TableDefinition::new("meta");
    let disk = TestDisk::new();
    let database = redb::Builder::new().create_with_backend(disk.database.clone()).unwrap();
    let transaction = database.begin_write().unwrap();
    let bodies = [vec![1; 100], vec![2; 100_000]];
    for (number, body) in (0..).zip(&bodies) {
        let slot = RecordSlot::new(record(1, 24 * HOUR, completed_state(body)), StoreTime(WALL));
        let row = row::encode(&record_id(number), &slot, &plaintext_encoder()).unwrap();
        transaction.open_table(RECORDS).unwrap().insert(&record_id(number).0, &*row).unwrap();
        let end = (WALL + 24 * HOUR).as_secs();
        transaction.open_table(EXPIRY).unwrap().insert((end, &record_id(number).0), ()).unwrap();
    }
    transaction.open_table(META).unwrap().insert("format", 1).unwrap();
    transaction.commit().unwrap();
    drop(database);
    let store = open_store(&disk, WALL + HOUR);
    for (number, body) in (0..).zip(&bodies) {
        assert!(state(&store, number).await == Some(completed_state(body)));
        let swapped = store.swap(&record_id(number), Expect::Absent, &claim_write(2)).await.unwrap();
        let SwapResult::Conflict { current: Some(stored) } = swapped else { panic!("{swapped:?}") };
        assert!(stored.record.state == completed_state(body));
        assert_eq!(
            store.swap(&record_id(number), Expect::AnyState(token(1)), &Write::Delete).await.unwrap(),
            SwapResult::Applied
        );
    }
    drop(store);
    let store = recover_store(&disk, WALL + HOUR);
    assert_eq!(store.initial.used, 0);
}
