//! Tests of the embedded store's batching, recovery, sweeping and clock.

mod damaged_files;
mod io_errors;

use std::{collections::BTreeMap, fs, path::PathBuf, sync::Arc};

use bytes::Bytes;
use http::StatusCode;
use oncegate_core::idempotency::{
    CallerTag, ClaimToken, Expect, Fingerprint, Record, RouteName, State, StoreTime, StoredBody,
    StoredResponse, SwapResult, UnknownReason, WallMillis, Write, protocol::swap::Transition,
    record::codec,
};
use tempfile::{TempDir, tempdir};

use super::*;
use crate::store::{
    Store,
    backend::{NewRow, listing::MAX_PAGE_SIZE},
    retry::swap_with_retry,
    tests::store_over,
};

const HOUR: Duration = Duration::from_secs(3600);
const WALL: Duration = Duration::from_secs(1_800_000_000);
const TIMEOUT: Duration = Duration::from_secs(60);
const LEASE_EXPIRED: State = State::Unknown {
    reason: UnknownReason::LeaseExpired,
    response: None,
};

fn path(dir: &TempDir) -> PathBuf {
    dir.path().join("store.db")
}

fn wal_path(dir: &TempDir) -> PathBuf {
    dir.path().join("store.db-wal")
}

/// The contents of the database and the WAL. `None` is a missing file.
type Image = [Option<Vec<u8>>; 2];

fn image(dir: &TempDir) -> Image {
    [path(dir), wal_path(dir)].map(|path| fs::read(path).ok())
}

fn from_image(image: &Image) -> TempDir {
    let dir = tempdir().unwrap();
    for (path, contents) in [path(&dir), wal_path(&dir)].iter().zip(image) {
        if let Some(contents) = contents {
            fs::write(path, contents).unwrap();
        }
    }
    dir
}

/// Opens the database as if after a reboot.
fn try_open(dir: &TempDir, wall: Duration) -> Result<Database, FileError> {
    Database::open(
        &path(dir),
        StartupTime {
            wall,
            boot_id: None,
        },
    )
}

fn open_database(dir: &TempDir) -> Database {
    try_open(dir, WALL).unwrap()
}

fn start(database: Database) -> Arc<Store> {
    store_over(EmbeddedBackend::start(Writer::new(database, u64::MAX), TIMEOUT).unwrap())
}

fn open_store(dir: &TempDir, wall: Duration) -> Arc<Store> {
    start(try_open(dir, wall).unwrap())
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
        details: None,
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
        body: StoredBody::Full {
            bytes: Bytes::copy_from_slice(body),
            trailers: Vec::new(),
        },
    })
}

fn complete_write(owner: u8, body: &[u8]) -> Write {
    Write::Complete(record(owner, 24 * HOUR, completed_state(body)))
}

/// Commits copies of `record` directly, without a writer thread.
fn put(database: &mut Database, numbers: impl IntoIterator<Item = u64>, record: &Record) {
    let put = |transaction: &_, id| {
        tables::put(
            transaction,
            &id,
            Some(&codec::encode(&id, record)),
            StoreTime(WALL),
        )
    };
    let mut ids = numbers.into_iter().map(record_id);
    database
        .commit(|transaction| ids.try_for_each(|id| put(transaction, id)))
        .unwrap();
}

fn paid() -> Record {
    record(1, 24 * HOUR, completed_state(b"paid"))
}

fn count_rows(database: &Database) -> usize {
    tables::list(
        &database.connection,
        Selection::All,
        None,
        usize::MAX,
        database.clock.now(),
    )
    .unwrap()
    .len()
}

async fn claim(store: &Store, number: u64) -> Result<SwapResult, StoreError> {
    store
        .swap(&record_id(number), Expect::Absent, &claim_write(1))
        .await
}

async fn complete(store: &Store, number: u64, body: &[u8]) -> Result<SwapResult, StoreError> {
    store
        .swap(
            &record_id(number),
            Expect::HeldBy(token(1)),
            &complete_write(1, body),
        )
        .await
}

async fn state(store: &Store, number: u64) -> Option<State> {
    store
        .read(&record_id(number))
        .await
        .unwrap()
        .map(|stored| stored.record.state)
}

async fn wait_until(condition: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition().await {
        assert!(Instant::now() < deadline, "timed out");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

type SwapReceiver = oneshot::Receiver<Result<Written, StoreError>>;

/// Queues a swap for a writer that has not started, so that the batches are deterministic.
fn enqueue(
    queue: &mpsc::Sender<Command>,
    number: u64,
    write: Write,
    max_delay: Duration,
) -> SwapReceiver {
    let expect = if matches!(write, Write::Claim(_)) {
        Expect::Absent
    } else {
        Expect::HeldBy(token(1))
    };
    let (reply_to, reply) = oneshot::channel();
    let (id, Transition { when, kind }) = (record_id(number), Transition::new(expect, &write));
    let deadline = (expect == Expect::Absent).then(|| Instant::now() + max_delay);
    let row = write.record().map(|record| NewRow {
        record,
        bytes: codec::encode(&id, record).into(),
    });
    let request = WriteRequest::new(
        &id,
        When::Matches(&when),
        &Change { kind, row },
        deadline,
        reply_to,
    );
    queue.send(Command::Write(Box::new(request))).unwrap();
    reply
}

/// Runs a writer on the commands that `fill` queues.
fn run_writer<T>(database: Database, fill: impl FnOnce(&mpsc::Sender<Command>) -> T) -> T {
    let (queue, commands) = mpsc::channel();
    let replies = fill(&queue);
    drop(queue);
    Writer::new(database, u64::MAX).run(&commands);
    replies
}

/// Returns whether the write was applied.
fn is_applied(mut reply: SwapReceiver) -> Result<bool, StoreError> {
    Ok(!matches!(reply.try_recv().unwrap()?, Written::Conflict(_)))
}

#[test]
fn commits_are_synced_to_a_write_ahead_log() {
    let dir = tempdir().unwrap();
    for _ in ["created", "reopened"] {
        let database = open_database(&dir);
        assert_eq!(
            database
                .connection
                .pragma_query_one::<String>(None, "journal_mode")
                .unwrap(),
            "wal"
        );
        assert_eq!(
            database
                .connection
                .pragma_query_one::<u8>(None, "synchronous")
                .unwrap(),
            2,
            "FULL"
        );
        assert_eq!(
            database
                .connection
                .pragma_query_one::<u32>(None, "wal_autocheckpoint")
                .unwrap(),
            0
        );
        assert_eq!(
            fs::read_dir(&dir).unwrap().count(),
            2,
            "only the database and the WAL should exist"
        );
    }
}

#[test]
fn queued_swaps_on_one_record_apply_in_order() {
    let dir = tempdir().unwrap();
    let writes = [
        claim_write(1),
        claim_write(2),
        Write::Delete,
        claim_write(3),
        claim_write(4),
    ];
    let replies = run_writer(open_database(&dir), |queue| {
        writes.map(|write| enqueue(queue, 1, write, HOUR))
    });
    assert_eq!(
        replies.map(|reply| is_applied(reply).unwrap()),
        [true, false, true, true, false]
    );
}

#[test]
fn cancelled_claim_is_not_written() {
    let dir = tempdir().unwrap();
    run_writer(open_database(&dir), |queue| {
        drop(enqueue(queue, 1, claim_write(1), HOUR))
    });
    assert_eq!(count_rows(&open_database(&dir)), 0);
}

#[test]
fn backlog_rejects_only_new_claims() {
    let dir = tempdir().unwrap();
    let mut database = open_database(&dir);
    put(&mut database, [1], &record(1, 24 * HOUR, State::Claimed));
    let swaps = [
        (2, claim_write(2)),
        (1, complete_write(1, b"paid")),
        (1, claim_write(2)),
    ];
    let replies = run_writer(database, |queue| {
        swaps.map(|(number, write)| enqueue(queue, number, write, Duration::ZERO))
    });
    let [new, completion, retry] = replies.map(is_applied);
    assert!(matches!(new, Err(StoreError::Busy)), "{new:?}");
    assert_eq!((completion.unwrap(), retry.unwrap()), (true, false));
    assert_eq!(count_rows(&open_database(&dir)), 1);
}

#[tokio::test]
async fn full_queue_is_busy_until_it_drains() {
    let dir = tempdir().unwrap();
    let mut backend =
        EmbeddedBackend::start(Writer::new(open_database(&dir), u64::MAX), TIMEOUT).unwrap();
    // A channel without capacity is full until something receives from it.
    let (full, commands) = mpsc::sync_channel(0);
    let writer = backend.queue.replace(full).unwrap();
    let store = store_over(backend);
    assert!(matches!(claim(&store, 1).await, Err(StoreError::Busy)));
    let (id, write) = (record_id(1), claim_write(1));
    let mut retrying = Box::pin(swap_with_retry(
        &store,
        &id,
        Expect::Absent,
        &write,
        TIMEOUT,
    ));
    assert!(futures_util::poll!(&mut retrying).is_pending());
    thread::spawn(move || {
        commands
            .iter()
            .for_each(|command| writer.send(command).unwrap())
    });
    let outcome = retrying.await.unwrap();
    assert_eq!(
        (outcome.swapped, outcome.delayed_write),
        (SwapResult::Applied, false)
    );
}

#[tokio::test]
async fn kill_keeps_acknowledged_writes() {
    let dir = tempdir().unwrap();
    let store = open_store(&dir, WALL);
    let mut bodies = BTreeMap::new();
    for number in 0..100 {
        // Include compressed and large records, and enough data for two checkpoints.
        let body = vec![number as u8; [100, 3000, 20_000, 70_000, 1 << 20][number as usize % 5]];
        assert_eq!(claim(&store, number).await.unwrap(), SwapResult::Applied);
        assert_eq!(
            complete(&store, number, &body).await.unwrap(),
            SwapResult::Applied
        );
        if number % 4 == 0 {
            // Release the record as an operator would.
            let released = store
                .swap(
                    &record_id(number),
                    Expect::AnyState(token(1)),
                    &Write::Delete,
                )
                .await;
            assert_eq!(released.unwrap(), SwapResult::Applied);
        } else {
            bodies.insert(number, body);
        }
        if number % 25 == 24 {
            // This also waits for any checkpoint, so that the files do not change while they are
            // copied.
            let page = store
                .list(Selection::All, &Cursor::Start, MAX_PAGE_SIZE)
                .await
                .unwrap()
                .unwrap();
            assert!(
                page.records
                    .iter()
                    .map(|listed| listed.id)
                    .eq(bodies.keys().copied().map(record_id))
            );
            let copy = from_image(&image(&dir));
            let reopened = open_store(&copy, WALL);
            for number in 0..=number {
                let expected = bodies.get(&number).map(|body| completed_state(body));
                assert!(
                    state(&reopened, number).await == expected,
                    "record {number}"
                );
            }
        }
    }
    assert!(
        fs::metadata(wal_path(&dir)).unwrap().len() < 10 << 20,
        "the WAL should be reused"
    );
}

#[tokio::test]
async fn store_time_ignores_backward_clock_jump() {
    let dir = tempdir().unwrap();
    let store = open_store(&dir, WALL);
    let day = record(1, 24 * HOUR, State::Claimed);
    assert_eq!(
        store
            .swap(&record_id(1), Expect::Absent, &Write::Claim(day))
            .await
            .unwrap(),
        SwapResult::Applied
    );
    drop(store);
    // Set the wall clock back ten years. The record's age must not change.
    let store = open_store(&dir, WALL - 87_600 * HOUR);
    let stored = store.read(&record_id(1)).await.unwrap().unwrap();
    assert!(stored.idle < HOUR, "{:?}", stored.idle);
    assert_eq!(
        store
            .swap(&record_id(2), Expect::Absent, &claim_write(1))
            .await
            .unwrap(),
        SwapResult::Applied
    );
    drop(store);
    // Correcting the clock must not age the record that was written meanwhile.
    let store = open_store(&dir, WALL + Duration::from_secs(60));
    assert!(store.read(&record_id(2)).await.unwrap().unwrap().idle < HOUR);
}

#[tokio::test]
async fn forward_clock_jump_between_restarts_expires_nothing() {
    let dir = tempdir().unwrap();
    let restart = |wall| {
        start(
            Database::open(
                &path(&dir),
                StartupTime {
                    wall,
                    ..StartupTime::current()
                },
            )
            .unwrap(),
        )
    };
    let store = restart(WALL);
    assert_eq!(
        store
            .swap(&record_id(1), Expect::Absent, &claim_write(1))
            .await
            .unwrap(),
        SwapResult::Applied
    );
    assert_eq!(
        store
            .swap(
                &record_id(1),
                Expect::HeldBy(token(1)),
                &complete_write(1, b"paid")
            )
            .await
            .unwrap(),
        SwapResult::Applied
    );
    drop(store);
    let store = restart(WALL + 1000 * HOUR);
    assert_eq!(state(&store, 1).await, Some(completed_state(b"paid")));
}

#[tokio::test]
async fn records_expire_while_store_is_closed() {
    let dir = tempdir().unwrap();
    let store = open_store(&dir, WALL);
    for number in 1..=2 {
        assert_eq!(
            store
                .swap(&record_id(number), Expect::Absent, &claim_write(1))
                .await
                .unwrap(),
            SwapResult::Applied
        );
    }
    assert_eq!(
        store
            .swap(
                &record_id(1),
                Expect::HeldBy(token(1)),
                &complete_write(1, b"paid")
            )
            .await
            .unwrap(),
        SwapResult::Applied
    );
    drop(store);
    let store = open_store(&dir, WALL + 23 * HOUR);
    assert_eq!(state(&store, 1).await, Some(completed_state(b"paid")));
    drop(store);
    let store = open_store(&dir, WALL + 25 * HOUR);
    assert_eq!(state(&store, 1).await, None);
    // Recovery made this claim unknown two hours ago, which restarted its retention.
    assert_eq!(
        state(&store, 2).await,
        Some(State::Unknown {
            reason: UnknownReason::LeaseExpired,
            response: None
        })
    );
}

#[test]
fn recovery_marks_all_open_claims_unknown() {
    let dir = tempdir().unwrap();
    let mut database = open_database(&dir);
    put(
        &mut database,
        0..3000,
        &record(1, 24 * HOUR, State::Claimed),
    );
    put(
        &mut database,
        (0..3000).step_by(3),
        &record(1, Duration::from_millis(1), State::Claimed),
    );
    put(&mut database, (0..3000).step_by(2), &paid());
    drop(database);
    let database = try_open(&dir, WALL + HOUR).unwrap();
    for number in 0..3000 {
        let row = tables::get(
            &database.connection,
            &record_id(number),
            Load::Full,
            database.clock.now(),
        )
        .unwrap();
        let expected = match (number % 2, number % 3) {
            (0, _) => Some(paid().state),
            (_, 0) => None,
            (_, _) => Some(LEASE_EXPIRED),
        };
        assert_eq!(
            row.map(|row| codec::decode(&record_id(number), &row.bytes).unwrap().state),
            expected,
            "record {number}"
        );
    }
}

#[test]
fn recovery_and_listing_use_the_unresolved_index() {
    let dir = tempdir().unwrap();
    let mut database = open_database(&dir);
    put(&mut database, 0..10, &paid());
    put(&mut database, [3], &record(1, 24 * HOUR, State::Claimed));
    put(&mut database, [7], &record(1, 24 * HOUR, LEASE_EXPIRED));
    drop(database);
    let database = open_database(&dir);
    let rows = tables::list(
        &database.connection,
        Selection::Unresolved,
        None,
        usize::MAX,
        database.clock.now(),
    )
    .unwrap();
    assert_eq!(
        rows.iter().map(|(id, _)| *id).collect::<Vec<_>>(),
        [record_id(3), record_id(7)]
    );
    assert!(
        tables::open_claims(&database.connection, database.clock.now())
            .unwrap()
            .is_empty()
    );
    // Recovery must not read completed records.
    let explain = format!("EXPLAIN QUERY PLAN {}", tables::OPEN_CLAIMS);
    let plan: String = database
        .connection
        .query_row(&explain, [], |row| row.get(3))
        .unwrap();
    assert!(plan.contains("INDEX unresolved"), "{plan}");
}

#[test]
fn sweep_selects_only_expired_records_up_to_limit() {
    let dir = tempdir().unwrap();
    let mut database = open_database(&dir);
    for number in 0..10 {
        put(
            &mut database,
            [number],
            &record(
                1,
                Duration::from_millis(500 + 1000 * number),
                State::Claimed,
            ),
        );
    }
    // Complete one record and delete another. Their old expiry times must no longer apply.
    put(&mut database, [0], &paid());
    tables::put(&database.connection, &record_id(1), None, StoreTime(WALL)).unwrap();
    let expired = |millis, limit| {
        tables::expired(
            &database.connection,
            StoreTime(WALL + Duration::from_millis(millis)),
            limit,
        )
        .unwrap()
    };
    assert_eq!(expired(2499, 100), []);
    assert_eq!(expired(6000, 2), [2, 3].map(record_id));
    assert_eq!(expired(6000, 100), [2, 3, 4, 5].map(record_id));
}

#[tokio::test]
async fn idle_store_sweeps_expired_records() {
    let dir = tempdir().unwrap();
    let mut database = open_database(&dir);
    put(
        &mut database,
        0..300,
        &record(1, Duration::from_millis(1), State::Claimed),
    );
    put(&mut database, [300], &paid());
    drop(database);
    let store = open_store(&dir, WALL + HOUR);
    // Inspect copies of the files, so that the store stays idle. A copy made during a commit may be
    // rejected.
    wait_until(async || {
        try_open(&from_image(&image(&dir)), WALL).is_ok_and(|copy| count_rows(&copy) == 1)
    })
    .await;
    assert_eq!(state(&store, 300).await, Some(paid().state));
}

#[tokio::test]
async fn sweep_keeps_a_claim_that_replaces_an_expired_record() {
    let dir = tempdir().unwrap();
    let mut database = open_database(&dir);
    put(&mut database, 0..10, &paid());
    drop(database);
    // The first batch always sweeps.
    let reply = run_writer(try_open(&dir, WALL + 25 * HOUR).unwrap(), |queue| {
        enqueue(queue, 5, claim_write(2), HOUR)
    });
    assert!(is_applied(reply).unwrap());
    let database = open_database(&dir);
    assert_eq!(count_rows(&database), 1);
    assert_eq!(state(&start(database), 5).await, Some(LEASE_EXPIRED));
}

#[tokio::test]
async fn corrupt_record_blocks_its_key_until_released() {
    let dir = tempdir().unwrap();
    let database = open_database(&dir);
    let claimed = record(1, 24 * HOUR, State::Claimed);
    let valid = codec::encode(&record_id(0), &claimed);
    // Three corruptions: an unknown version, a truncated record and another record's bytes.
    for (number, bytes) in (0..).zip([[&[9], &valid[1..]].concat(), vec![1, 2, 3], valid]) {
        let id = record_id(number);
        tables::put(
            &database.connection,
            &id,
            Some(&codec::encode(&id, &claimed)),
            StoreTime(WALL),
        )
        .unwrap();
        database
            .connection
            .execute("UPDATE records SET head = ? WHERE id = ?", (bytes, id.0))
            .unwrap();
    }
    drop(database);
    let store = open_store(&dir, WALL + HOUR);
    for number in 0..3 {
        for (expect, write) in [
            (Expect::Absent, claim_write(2)),
            (Expect::HeldBy(token(1)), complete_write(1, b"late")),
            (Expect::OutcomeUnknown(token(1)), claim_write(2)),
            (Expect::AnyState(token(1)), Write::Delete),
        ] {
            let swapped = store.swap(&record_id(number), expect, &write).await;
            assert!(
                matches!(swapped, Err(StoreError::Corrupt(_))),
                "record {number}: {swapped:?}"
            );
        }
        assert!(matches!(
            store.read(&record_id(number)).await,
            Err(StoreError::Corrupt(_))
        ));
    }
    // Other records are unaffected.
    assert_eq!(
        store
            .swap(&record_id(7), Expect::Absent, &claim_write(2))
            .await
            .unwrap(),
        SwapResult::Applied
    );
    store.ping().await.unwrap();

    // Corrupt records can be listed and released. `Expect::Unreadable` must not delete a valid
    // record.
    let page = store
        .list(Selection::All, &Cursor::Start, 10)
        .await
        .unwrap()
        .unwrap();
    assert_eq!(
        page.records
            .iter()
            .map(|entry| entry.summary.is_err())
            .collect::<Vec<_>>(),
        [true, true, true, false]
    );
    for number in 0..3 {
        let id = record_id(number);
        let clear = || store.swap(&id, Expect::Unreadable, &Write::Delete);
        assert_eq!(clear().await.unwrap(), SwapResult::Applied);
        assert_eq!(
            clear().await.unwrap(),
            SwapResult::Conflict { current: None }
        );
        assert_eq!(
            store
                .swap(&record_id(number), Expect::Absent, &claim_write(2))
                .await
                .unwrap(),
            SwapResult::Applied
        );
        assert!(matches!(
            clear().await.unwrap(),
            SwapResult::Conflict { current: Some(_) }
        ));
    }
    drop(store);
    // The expiry times of the corrupt records must not apply to the new ones.
    assert_eq!(
        tables::expired(
            &open_database(&dir).connection,
            StoreTime(WALL + 24 * HOUR + HOUR / 2),
            10
        )
        .unwrap(),
        []
    );
}
