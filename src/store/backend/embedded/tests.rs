//! Tests of the embedded store's batching, recovery, sweeping and clock.
//!
//! The helpers identify a record by a number, and a claim by the number of its owner. Dropping a
//! [`Database`] simulates a crash, whereas dropping a [`Store`] closes the files cleanly.

mod damaged_files;
mod io_errors;

use std::{assert_matches, collections::BTreeMap, fs, path::PathBuf, sync::Arc};

use bytes::Bytes;
use futures_util::future::poll_immediate;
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
const DAY: Duration = Duration::from_secs(24 * 3600);
const TIMEOUT: Duration = Duration::from_secs(60);

/// A `store.max_size` that is never reached.
const UNLIMITED_SIZE: u64 = u64::MAX;

/// The wall-clock time at which each test starts.
const WALL: Duration = Duration::from_secs(1_800_000_000);

/// The state that recovery gives to a claim.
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

fn wal_len(dir: &TempDir) -> u64 {
    fs::metadata(wal_path(dir)).unwrap().len()
}

/// The contents of a store's two files. `None` is a missing file.
#[derive(Clone, PartialEq)]
struct Image {
    database: Option<Vec<u8>>,
    wal: Option<Vec<u8>>,
}

impl Image {
    const NO_FILES: Self = Self {
        database: None,
        wal: None,
    };

    fn read(dir: &TempDir) -> Self {
        Self {
            database: fs::read(path(dir)).ok(),
            wal: fs::read(wal_path(dir)).ok(),
        }
    }

    fn write_to_new_dir(&self) -> TempDir {
        let dir = tempdir().unwrap();
        if let Some(database) = &self.database {
            fs::write(path(&dir), database).unwrap();
        }
        if let Some(wal) = &self.wal {
            fs::write(wal_path(&dir), wal).unwrap();
        }
        dir
    }
}

/// Opens the database as if after a reboot, with the wall clock at `wall`.
fn try_open(dir: &TempDir, wall: Duration) -> Result<Database, FileError> {
    let startup = StartupTime {
        wall,
        boot_id: None,
    };
    Database::open(&path(dir), startup)
}

fn open_database(dir: &TempDir) -> Database {
    try_open(dir, WALL).unwrap()
}

fn start_backend(database: Database) -> EmbeddedBackend {
    let writer = Writer::new(database, UNLIMITED_SIZE);
    EmbeddedBackend::start(writer, TIMEOUT).unwrap()
}

fn start(database: Database) -> Arc<Store> {
    store_over(start_backend(database))
}

fn open_store(dir: &TempDir, wall: Duration) -> Arc<Store> {
    start(try_open(dir, wall).unwrap())
}

/// Returns an ID that sorts by `number`.
fn record_id(number: u64) -> RecordId {
    let mut id = [0x5E; 32];
    id[..8].copy_from_slice(&number.to_be_bytes());
    RecordId(id)
}

fn token(owner: u8) -> ClaimToken {
    ClaimToken([owner; 16])
}

/// Returns a record of owner 1 that is retained for a day.
fn record(state: State) -> Record {
    Record {
        token: token(1),
        fingerprint: Fingerprint([1; 32]),
        caller: CallerTag([2; 32]),
        lease: HOUR,
        retention: DAY,
        started_at: WallMillis(3),
        details: None,
        route: RouteName::from("r"),
        state,
    }
}

fn claim_with_retention(retention: Duration) -> Record {
    Record {
        retention,
        ..record(State::Claimed)
    }
}

fn paid() -> Record {
    record(completed_state(b"paid"))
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

fn claim_write(owner: u8) -> Write {
    Write::Claim(Record {
        token: token(owner),
        ..record(State::Claimed)
    })
}

/// Returns the write with which owner 1 stores a response.
fn complete_write(body: &[u8]) -> Write {
    Write::Complete(record(completed_state(body)))
}

/// Commits copies of `record` directly, without a writer thread.
fn put(database: &mut Database, numbers: impl IntoIterator<Item = u64>, record: &Record) {
    let committed = database.commit(|transaction| {
        for number in numbers {
            let id = record_id(number);
            let row = codec::encode(&id, record);
            tables::put(transaction, &id, &row, StoreTime(WALL))?;
        }
        Ok(())
    });
    committed.unwrap();
}

/// Returns the IDs of the selected rows, including expired ones.
fn list_ids(database: &Database, which: Selection) -> Vec<RecordId> {
    let now = database.clock.now();
    let entries = tables::list(&database.connection, which, None, usize::MAX, now).unwrap();
    entries.iter().map(|entry| entry.id).collect()
}

fn count_rows(database: &Database) -> usize {
    list_ids(database, Selection::All).len()
}

async fn swap(
    store: &Store,
    number: u64,
    expect: Expect,
    write: Write,
) -> Result<SwapResult, StoreError> {
    store.swap(&record_id(number), expect, &write).await
}

/// Claims a record as owner 1.
async fn claim(store: &Store, number: u64) -> Result<SwapResult, StoreError> {
    swap(store, number, Expect::Absent, claim_write(1)).await
}

/// Completes a record as owner 1.
async fn complete(store: &Store, number: u64, body: &[u8]) -> Result<SwapResult, StoreError> {
    swap(
        store,
        number,
        Expect::HeldBy(token(1)),
        complete_write(body),
    )
    .await
}

#[track_caller]
fn assert_applied(swapped: Result<SwapResult, StoreError>) {
    assert_eq!(swapped.unwrap(), SwapResult::Applied);
}

async fn state(store: &Store, number: u64) -> Option<State> {
    let stored = store.read(&record_id(number)).await.unwrap();
    stored.map(|stored| stored.record.state)
}

/// Returns the time since the record was last written.
async fn idle_time(store: &Store, number: u64) -> Duration {
    let stored = store.read(&record_id(number)).await.unwrap();
    stored.unwrap().idle
}

async fn wait_until(condition: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition().await {
        assert!(Instant::now() < deadline, "timed out");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Writes that are queued before their writer starts, so that the batches are deterministic.
struct QueuedWrites {
    commands: Vec<Command>,
    /// How long a claim may wait before it is rejected.
    max_claim_delay: Duration,
}

impl QueuedWrites {
    fn with_max_claim_delay(max_claim_delay: Duration) -> Self {
        Self {
            commands: Vec::new(),
            max_claim_delay,
        }
    }

    /// Queues a claim of an absent record, or any other write as owner 1.
    fn push(&mut self, number: u64, write: Write) -> ReplyReceiver<Written> {
        let mut expect = Expect::HeldBy(token(1));
        let mut purpose = WritePurpose::Other;
        if let Write::Claim(_) = write {
            expect = Expect::Absent;
            let deadline = Instant::now() + self.max_claim_delay;
            purpose = WritePurpose::Claim { deadline };
        }

        let id = record_id(number);
        let Transition { when, kind } = Transition::new(expect, &write);
        let row = write.record().map(|record| NewRow {
            record,
            bytes: codec::encode(&id, record).into(),
        });
        let change = Change { kind, row };

        let (reply_to, reply) = oneshot::channel();
        let request = WriteRequest::new(&id, When::Matches(&when), &change, purpose, reply_to);
        self.commands.push(Command::Write(Box::new(request)));
        reply
    }

    /// Runs a writer until it has processed the writes and closed `database`.
    fn run(self, database: Database) {
        let (queue, commands) = mpsc::channel();
        for command in self.commands {
            queue.send(command).unwrap();
        }
        drop(queue);

        Writer::new(database, UNLIMITED_SIZE).run(&commands);
    }
}

fn is_applied(mut reply: ReplyReceiver<Written>) -> Result<bool, StoreError> {
    match reply.try_recv().unwrap()? {
        Written::Created | Written::Changed => Ok(true),
        Written::Conflict(_) => Ok(false),
    }
}

#[test]
fn commits_are_synced_to_a_write_ahead_log() {
    const SYNCHRONOUS_FULL: u32 = 2;

    let dir = tempdir().unwrap();
    for case in ["created", "reopened"] {
        let database = open_database(&dir);
        let connection = &database.connection;
        let number = |pragma| -> u32 { connection.pragma_query_one(None, pragma).unwrap() };

        let journal_mode: String = connection.pragma_query_one(None, "journal_mode").unwrap();
        assert_eq!(journal_mode, "wal", "{case}");
        assert_eq!(number("synchronous"), SYNCHRONOUS_FULL, "{case}");
        // The store runs its own checkpoints, because SQLite's automatic ones ignore I/O errors.
        assert_eq!(number("wal_autocheckpoint"), 0, "{case}");

        let file_count = fs::read_dir(&dir).unwrap().count();
        assert_eq!(file_count, 2, "only the database and the WAL should exist");
    }
}

#[test]
fn queued_swaps_on_one_record_apply_in_order() {
    let dir = tempdir().unwrap();
    let mut writes = QueuedWrites::with_max_claim_delay(HOUR);
    let replies = [
        writes.push(1, claim_write(1)),
        writes.push(1, claim_write(2)),
        writes.push(1, Write::Delete),
        writes.push(1, claim_write(3)),
        writes.push(1, claim_write(4)),
    ];

    writes.run(open_database(&dir));

    // Each claim is applied only if the record is absent: at the start, and after the deletion.
    let applied = replies.map(|reply| is_applied(reply).unwrap());
    assert_eq!(applied, [true, false, true, true, false]);
}

#[tokio::test]
async fn listing_does_not_delay_the_commit_of_queued_writes() {
    let dir = tempdir().unwrap();
    let backend = start_backend(open_database(&dir));

    // The writer is held, so that the listing and the write after it arrive in one batch.
    let (resume, resumed) = mpsc::channel();
    let hold = Box::new(move |_: &mut Writer| resumed.recv().unwrap());
    backend.enqueue(Command::Immediate(hold)).unwrap();

    let mut listing = backend.scan(Selection::All, &Cursor::Start, 1);
    assert!(poll_immediate(&mut listing).await.is_none());
    let mut writes = QueuedWrites::with_max_claim_delay(HOUR);
    let _reply = writes.push(1, claim_write(1));
    backend.enqueue(writes.commands.remove(0)).unwrap();
    resume.send(()).unwrap();

    // A listing sees only committed records.
    assert_eq!(listing.await.unwrap().unwrap().records.len(), 1);
}

#[test]
fn cancelled_claim_is_not_written() {
    let dir = tempdir().unwrap();
    let mut writes = QueuedWrites::with_max_claim_delay(HOUR);
    let reply = writes.push(1, claim_write(1));
    drop(reply);

    writes.run(open_database(&dir));

    assert_eq!(count_rows(&open_database(&dir)), 0);
}

#[test]
fn backlog_rejects_only_new_claims() {
    let dir = tempdir().unwrap();
    let mut database = open_database(&dir);
    put(&mut database, [1], &record(State::Claimed));

    // Every claim is past its deadline. One that finds a record still gets its conflict, because it
    // writes nothing.
    let mut writes = QueuedWrites::with_max_claim_delay(Duration::ZERO);
    let new_claim = writes.push(2, claim_write(2));
    let completion = writes.push(1, complete_write(b"paid"));
    let retry = writes.push(1, claim_write(2));
    writes.run(database);

    let rejected = is_applied(new_claim);
    assert_matches!(rejected, Err(StoreError::Busy(_)));
    assert!(is_applied(completion).unwrap());
    assert!(!is_applied(retry).unwrap());
    assert_eq!(count_rows(&open_database(&dir)), 1);
}

/// The suspension of a full store begins only with the next health check.
#[tokio::test]
async fn full_store_rejects_only_new_claims() {
    let dir = tempdir().unwrap();
    let mut database = open_database(&dir);
    put(&mut database, [1], &record(State::Claimed));
    let max_size = 1;
    let writer = Writer::new(database, max_size);
    let store = store_over(EmbeddedBackend::start(writer, TIMEOUT).unwrap());

    let rejected = claim(&store, 2).await;

    assert_matches!(rejected, Err(StoreError::Suspended(_)));
    assert_applied(complete(&store, 1, b"paid").await);
}

#[tokio::test]
async fn outcome_that_times_out_is_indeterminate_and_still_written() {
    let dir = tempdir().unwrap();
    let mut database = open_database(&dir);
    put(&mut database, [1], &record(State::Claimed));
    let backend = start_backend(database);
    let (resume, resumed) = mpsc::channel();
    let hold = Box::new(move |_: &mut Writer| resumed.recv().unwrap());
    backend.enqueue(Command::Immediate(hold)).unwrap();
    let store = store_over(backend);

    tokio::time::pause();
    let timed_out = complete(&store, 1, b"paid").await;
    tokio::time::resume();
    resume.send(()).unwrap();

    assert_matches!(timed_out, Err(StoreError::Indeterminate(_)));
    drop(store);
    let reopened = open_store(&dir, WALL);
    assert_eq!(state(&reopened, 1).await, Some(paid().state));
}

#[tokio::test]
async fn full_queue_is_busy_until_it_drains() {
    let dir = tempdir().unwrap();
    let mut backend = start_backend(open_database(&dir));
    // A channel without capacity is full until something receives from it.
    let (full_queue, commands) = mpsc::sync_channel(0);
    let writer_queue = backend.queue.replace(full_queue).unwrap();
    let store = store_over(backend);

    let rejected = claim(&store, 1).await;
    assert_matches!(rejected, Err(StoreError::Busy(_)));

    let id = record_id(1);
    let write = claim_write(1);
    let mut retrying = Box::pin(swap_with_retry(
        &store,
        &id,
        Expect::Absent,
        &write,
        TIMEOUT,
    ));
    assert!(futures_util::poll!(&mut retrying).is_pending());

    // This thread drains the full queue into the writer's real one, so the retry can succeed.
    thread::spawn(move || {
        for command in commands {
            writer_queue.send(command).unwrap();
        }
    });
    let retried = retrying.await.unwrap();
    assert_eq!(retried.swapped, SwapResult::Applied);
    // `Busy` means that nothing was written, so no earlier attempt can still be applied.
    assert!(!retried.delayed_write);
}

#[tokio::test]
async fn kill_keeps_acknowledged_writes() {
    // These give compressed and split rows, and enough data for two checkpoints.
    const BODY_SIZES: [usize; 5] = [100, 3000, 20_000, 70_000, 1 << 20];

    let dir = tempdir().unwrap();
    let store = open_store(&dir, WALL);
    let mut bodies = BTreeMap::new();

    for number in 0..100 {
        let size = BODY_SIZES[number as usize % BODY_SIZES.len()];
        let body = vec![number as u8; size];
        assert_applied(claim(&store, number).await);
        assert_applied(complete(&store, number, &body).await);

        if number % 4 == 0 {
            // Release the record as an operator would.
            assert_applied(swap(&store, number, Expect::AnyState(token(1)), Write::Delete).await);
        } else {
            bodies.insert(number, body);
        }

        if number % 25 == 24 {
            assert_kill_would_keep(&store, &dir, &bodies, number).await;
        }
    }

    // A checkpoint is due at about 8 MiB, and the test has written more than twice as much.
    assert!(wal_len(&dir) < 10 << 20, "the WAL should be reused");
}

/// Checks that the store and a copy of its open files have exactly the responses in `bodies`, among
/// the records up to `last_number`.
async fn assert_kill_would_keep(
    store: &Store,
    dir: &TempDir,
    bodies: &BTreeMap<u64, Vec<u8>>,
    last_number: u64,
) {
    // Listing also waits for any checkpoint, so the files do not change while they are copied.
    let listed = store
        .list(Selection::All, &Cursor::Start, MAX_PAGE_SIZE)
        .await;
    let page = listed.unwrap().unwrap();
    let listed_ids: Vec<_> = page.records.iter().map(|listed| listed.id).collect();
    let expected_ids: Vec<_> = bodies.keys().copied().map(record_id).collect();
    assert_eq!(listed_ids, expected_ids);

    let copy = Image::read(dir).write_to_new_dir();
    let reopened = open_store(&copy, WALL);
    for number in 0..=last_number {
        let expected = bodies.get(&number).map(|body| completed_state(body));
        let found = state(&reopened, number).await;
        assert!(found == expected, "record {number}");
    }
}

#[tokio::test]
async fn store_time_ignores_backward_clock_jump() {
    let dir = tempdir().unwrap();
    let store = open_store(&dir, WALL);
    assert_applied(claim(&store, 1).await);
    drop(store);

    // Setting the wall clock back ten years must not change the record's age.
    let store = open_store(&dir, WALL - 3650 * DAY);
    let idle = idle_time(&store, 1).await;
    assert!(idle < HOUR, "{idle:?}");
    assert_applied(claim(&store, 2).await);
    drop(store);

    // Correcting the clock must not age the record that was written meanwhile.
    let store = open_store(&dir, WALL + Duration::from_secs(60));
    assert!(idle_time(&store, 2).await < HOUR);
}

#[tokio::test]
async fn forward_clock_jump_between_restarts_expires_nothing() {
    let dir = tempdir().unwrap();
    // Every open reports the same boot ID, so the store can measure its downtime without the wall
    // clock.
    let open_without_reboot = |wall| {
        let startup = StartupTime {
            wall,
            ..StartupTime::current()
        };
        start(Database::open(&path(&dir), startup).unwrap())
    };

    let store = open_without_reboot(WALL);
    assert_applied(claim(&store, 1).await);
    assert_applied(complete(&store, 1, b"paid").await);
    drop(store);

    let store = open_without_reboot(WALL + 1000 * HOUR);
    assert_eq!(state(&store, 1).await, Some(completed_state(b"paid")));
}

#[tokio::test]
async fn records_expire_while_store_is_closed() {
    let dir = tempdir().unwrap();
    let store = open_store(&dir, WALL);
    assert_applied(claim(&store, 1).await);
    assert_applied(claim(&store, 2).await);
    assert_applied(complete(&store, 1, b"paid").await);
    drop(store);

    let store = open_store(&dir, WALL + 23 * HOUR);
    assert_eq!(state(&store, 1).await, Some(completed_state(b"paid")));
    drop(store);

    let store = open_store(&dir, WALL + 25 * HOUR);
    assert_eq!(state(&store, 1).await, None);
    // Recovery made this claim unknown two hours ago, which restarted its retention.
    assert_eq!(state(&store, 2).await, Some(LEASE_EXPIRED));
}

#[test]
fn recovery_marks_all_open_claims_unknown() {
    let dir = tempdir().unwrap();
    let mut database = open_database(&dir);
    let short_lived = claim_with_retention(Duration::from_millis(1));
    // Later writes replace earlier ones. Even numbers end up completed, the other multiples of
    // three are claims that expire before the restart, and the rest are open claims.
    put(&mut database, 0..3000, &record(State::Claimed));
    put(&mut database, (0..3000).step_by(3), &short_lived);
    put(&mut database, (0..3000).step_by(2), &paid());
    drop(database);

    let database = try_open(&dir, WALL + HOUR).unwrap();

    for number in 0..3000 {
        let expected = if number % 2 == 0 {
            Some(paid().state)
        } else if number % 3 == 0 {
            None
        } else {
            Some(LEASE_EXPIRED)
        };

        let id = record_id(number);
        let now = database.clock.now();
        let row = tables::get(&database.connection, &id, Load::Full, now).unwrap();
        let found = row.map(|row| codec::decode(&id, &row.bytes).unwrap().state);
        assert_eq!(found, expected, "record {number}");
    }
}

#[test]
fn recovery_and_listing_use_the_unresolved_index() {
    let dir = tempdir().unwrap();
    let mut database = open_database(&dir);
    put(&mut database, 0..10, &paid());
    put(&mut database, [3], &record(State::Claimed));
    put(&mut database, [7], &record(LEASE_EXPIRED));
    drop(database);

    let database = open_database(&dir);

    let unresolved = list_ids(&database, Selection::Unresolved);
    assert_eq!(unresolved, [record_id(3), record_id(7)]);
    let open_claims = tables::open_claims(&database.connection, database.clock.now()).unwrap();
    assert!(open_claims.is_empty());

    // Recovery must not read completed records.
    let explain = format!("EXPLAIN QUERY PLAN {}", tables::OPEN_CLAIMS);
    let plan: String = database
        .connection
        .query_row(&explain, [], |columns| columns.get("detail"))
        .unwrap();
    assert!(plan.contains("INDEX unresolved"), "{plan}");
}

#[test]
fn sweep_selects_only_expired_records_up_to_limit() {
    let dir = tempdir().unwrap();
    let mut database = open_database(&dir);
    // Record 0 expires after 0.5 seconds, record 1 after 1.5 seconds, and so on.
    for number in 0..10 {
        let retention = Duration::from_millis(500 + 1000 * number);
        put(&mut database, [number], &claim_with_retention(retention));
    }

    // Complete one record and delete another. Their old expiry times must no longer apply.
    put(&mut database, [0], &paid());
    tables::delete(&database.connection, &record_id(1)).unwrap();

    let expired_after = |millis, limit| {
        let now = StoreTime(WALL + Duration::from_millis(millis));
        tables::expired(&database.connection, now, limit).unwrap()
    };
    // The arguments are the elapsed milliseconds and the limit. Record 2 is the first to expire.
    assert_eq!(expired_after(2499, 100), []);
    assert_eq!(expired_after(6000, 2), [2, 3].map(record_id));
    assert_eq!(expired_after(6000, 100), [2, 3, 4, 5].map(record_id));
}

#[tokio::test]
async fn idle_store_sweeps_expired_records() {
    let dir = tempdir().unwrap();
    let mut database = open_database(&dir);
    let short_lived = claim_with_retention(Duration::from_millis(1));
    put(&mut database, 0..300, &short_lived);
    put(&mut database, [300], &paid());
    drop(database);

    let store = open_store(&dir, WALL + HOUR);

    // Inspect copies of the files, so that the store stays idle. A copy made during a commit may be
    // rejected.
    wait_until(async || {
        let copy = Image::read(&dir).write_to_new_dir();
        try_open(&copy, WALL).is_ok_and(|database| count_rows(&database) == 1)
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

    // The claim is in the first batch, which always sweeps.
    let mut writes = QueuedWrites::with_max_claim_delay(HOUR);
    let reply = writes.push(5, claim_write(2));
    writes.run(try_open(&dir, WALL + 25 * HOUR).unwrap());
    assert!(is_applied(reply).unwrap());

    let database = open_database(&dir);
    assert_eq!(count_rows(&database), 1);
    // The claim has survived the sweep, and recovery has made it unknown.
    let store = start(database);
    assert_eq!(state(&store, 5).await, Some(LEASE_EXPIRED));
}

/// Creates a store in which the records 0, 1 and 2 are claims that cannot be decoded.
fn store_with_corrupt_claims() -> TempDir {
    let dir = tempdir().unwrap();
    let mut database = open_database(&dir);
    let claimed = record(State::Claimed);
    put(&mut database, 0..3, &claimed);

    let record_zero = codec::encode(&record_id(0), &claimed);
    let mut unknown_version = record_zero.clone();
    // The first byte of a record is its format version.
    unknown_version[0] = 9;
    let truncated = vec![1, 2, 3];

    // Record 2 gets bytes that are valid only for another ID.
    for (number, head) in [(0, unknown_version), (1, truncated), (2, record_zero)] {
        let sql = "UPDATE records SET head = ? WHERE id = ?";
        let id = record_id(number);
        database.connection.execute(sql, (head, id.0)).unwrap();
    }
    dir
}

#[tokio::test]
async fn corrupt_record_blocks_its_key_until_released() {
    let dir = store_with_corrupt_claims();
    let store = open_store(&dir, WALL + HOUR);

    for number in 0..3 {
        for (expect, write) in [
            (Expect::Absent, claim_write(2)),
            (Expect::HeldBy(token(1)), complete_write(b"late")),
            (Expect::OutcomeUnknown(token(1)), claim_write(2)),
            (Expect::AnyState(token(1)), Write::Delete),
        ] {
            let swapped = swap(&store, number, expect, write).await;
            assert_matches!(
                swapped,
                Err(StoreError::Corrupt(_)),
                "record {number}: {swapped:?}"
            );
        }

        let read = store.read(&record_id(number)).await;
        assert_matches!(read, Err(StoreError::Corrupt(_)));
    }

    // Other records are unaffected.
    assert_applied(swap(&store, 7, Expect::Absent, claim_write(2)).await);
    store.ping().await.unwrap();

    // Corrupt records can be listed.
    let listed = store.list(Selection::All, &Cursor::Start, 10).await;
    let page = listed.unwrap().unwrap();
    let is_corrupt: Vec<_> = page
        .records
        .iter()
        .map(|listed| listed.summary.is_err())
        .collect();
    assert_eq!(is_corrupt, [true, true, true, false]);

    // They can also be released, but `Expect::Unreadable` must not delete a valid record.
    for number in 0..3 {
        let release = || swap(&store, number, Expect::Unreadable, Write::Delete);
        assert_applied(release().await);

        let when_absent = release().await.unwrap();
        assert_eq!(when_absent, SwapResult::Conflict { current: None });

        assert_applied(swap(&store, number, Expect::Absent, claim_write(2)).await);
        let when_valid = release().await.unwrap();
        assert_matches!(when_valid, SwapResult::Conflict { current: Some(_) });
    }
    drop(store);

    // The expiry times of the corrupt records must not apply to the new ones.
    let database = open_database(&dir);
    // The corrupt records expire a day after `WALL`, and the new ones an hour later.
    let after_old_expiry = StoreTime(WALL + DAY + HOUR / 2);
    let expired = tables::expired(&database.connection, after_old_expiry, 10).unwrap();
    assert_eq!(expired, []);
}
