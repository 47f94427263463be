//! After an I/O error other than a lack of space, the store writes nothing more. It still replays,
//! and loses no acknowledged write.

use std::assert_matches;

use oncegate_core::idempotency::protocol::decide::StoreFailure;
use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};
use test_support::isolation::in_child_process;
use tokio::signal::unix::{SignalKind, signal};

use super::*;
use crate::store::checks::suspension::SuspendReason;

// The numbers of the records in a `populated` database.
const COMPLETED: u64 = 0;
const CLAIMED: u64 = 1;
const ABSENT: u64 = 2;

/// Makes every write beyond a file offset fail, until the guard is dropped. The limit would affect
/// other tests, so a test that sets it uses [`in_child_process`].
#[must_use]
struct FileSizeLimit {
    previous: Rlimit,
}

impl FileSizeLimit {
    fn set(bytes: u64) -> Self {
        // With a handler, exceeding the limit fails the write instead of ending the process. tokio
        // keeps the handler installed after its listener is dropped.
        let file_too_large = SignalKind::from_raw(Signal::XFSZ.as_raw());
        drop(signal(file_too_large).unwrap());

        let previous = getrlimit(Resource::Fsize);
        let lowered = Rlimit {
            current: Some(bytes),
            ..previous
        };
        setrlimit(Resource::Fsize, lowered).unwrap();
        Self { previous }
    }
}

impl Drop for FileSizeLimit {
    fn drop(&mut self) {
        setrlimit(Resource::Fsize, self.previous).unwrap();
    }
}

/// Creates a database with the records [`COMPLETED`] and [`CLAIMED`].
fn populated(dir: &TempDir) -> Database {
    let mut database = open_database(dir);
    put(&mut database, [COMPLETED], &paid());
    put(&mut database, [CLAIMED], &record(State::Claimed));
    database
}

#[track_caller]
fn assert_frozen<T: std::fmt::Debug>(result: Result<T, StoreError>) {
    assert_matches!(result, Err(StoreError::Frozen(_)));
}

/// Checks a [`populated`] store after a failure. Then restarts it, checks it again and returns it.
async fn assert_frozen_until_restart(store: Arc<Store>, dir: &TempDir) -> Arc<Store> {
    assert_frozen(store.ping().await);
    let files_after_failure = Image::read(dir);

    // A release, a claim and a completion are all refused. A retry of the write that failed must
    // not be reported as stored, because it may not survive a restart.
    assert_frozen(swap(&store, CLAIMED, Expect::HeldBy(token(1)), Write::Delete).await);
    assert_frozen(claim(&store, ABSENT).await);
    assert_frozen(complete(&store, CLAIMED, b"paid").await);
    assert_eq!(state(&store, CLAIMED).await, Some(State::Claimed));
    assert_eq!(state(&store, ABSENT).await, None);

    // A stored response can still be replayed.
    let retry = swap(&store, COMPLETED, Expect::Absent, claim_write(2)).await;
    let Ok(SwapResult::Conflict {
        current: Some(stored),
    }) = retry
    else {
        panic!("the retry should find the record: {retry:?}");
    };
    assert_eq!(stored.record, paid());

    drop(store);
    assert!(
        Image::read(dir) == files_after_failure,
        "the disk was written to after it had failed"
    );

    // The restart turns the claim into an unknown outcome, and writes work again.
    let store = open_store(dir, WALL);
    assert_eq!(state(&store, COMPLETED).await, Some(paid().state));
    assert_eq!(state(&store, CLAIMED).await, Some(LEASE_EXPIRED));
    assert_applied(claim(&store, ABSENT).await);
    store
}

/// Makes the commit of `write` fail in each of its pages in turn, and checks the store each time.
async fn fail_each_page_of(write: impl AsyncFn(&Store) -> Result<SwapResult, StoreError>) {
    // The step is slightly less than a page, so that no page of the commit is skipped.
    for allowed_bytes in (0..).step_by(4000) {
        let dir = tempdir().unwrap();
        let store = start(populated(&dir));

        let limit = FileSizeLimit::set(wal_len(&dir) + allowed_bytes);
        let swapped = write(&store).await;
        drop(limit);

        if swapped.is_ok() {
            assert!(allowed_bytes > 0, "the write never failed");
            return;
        }
        assert_matches!(swapped, Err(StoreError::Indeterminate(_)));
        assert_frozen_until_restart(store, &dir).await;
    }
}

#[tokio::test]
async fn write_failure_rejects_claims_but_still_replays() {
    in_child_process(async {
        fail_each_page_of(async |store| claim(store, ABSENT).await).await;
        fail_each_page_of(async |store| complete(store, CLAIMED, b"paid").await).await;
    })
    .await;
}

#[tokio::test]
async fn write_that_lacks_space_is_refused_and_later_ones_succeed() {
    let dir = tempdir().unwrap();
    let database = populated(&dir);
    // Growing the file now fails with the error that SQLite reports for a full disk.
    database
        .connection
        .pragma_update(None, "max_page_count", 1)
        .unwrap();
    let store = start(database);

    let large_body = vec![7; 100_000];
    let swapped = complete(&store, CLAIMED, &large_body).await;
    assert_matches!(swapped, Err(StoreError::Suspended(SuspendReason::LowDisk)));
    assert_eq!(state(&store, CLAIMED).await, Some(State::Claimed));

    wait_until(async || store.ping().await.is_ok()).await;
    assert_applied(complete(&store, CLAIMED, b"paid").await);

    let crashed = Image::read(&dir).write_to_new_dir();
    let store = open_store(&crashed, WALL);
    for number in [COMPLETED, CLAIMED] {
        assert_eq!(state(&store, number).await, Some(paid().state));
    }
}

#[tokio::test]
async fn checkpoint_failure_stops_writes_without_data_loss() {
    in_child_process(async {
        let dir = tempdir().unwrap();
        let store = start(populated(&dir));

        // A checkpoint is due at about 8 MiB, so each of these 9 MiB bodies triggers one. Each file
        // has room for only one body. The second body fits in the reused WAL and is acknowledged,
        // but its checkpoint fails.
        let body = vec![7; 9 << 20];
        let limit = FileSizeLimit::set(12 << 20);
        for number in [10, 11] {
            assert_applied(claim(&store, number).await);
            assert_applied(complete(&store, number, &body).await);
        }
        store.ping().await.unwrap_err();
        drop(limit);

        let store = assert_frozen_until_restart(store, &dir).await;
        for number in [10, 11] {
            assert!(state(&store, number).await == Some(completed_state(&body)));
        }
    })
    .await;
}

/// Opens the store with one more page of space each time, and returns how often that failed.
fn count_failures_to_open(dir: &TempDir) -> u64 {
    for pages in 0..50 {
        let _limit = FileSizeLimit::set(pages * integrity::PAGE_SIZE);
        if try_open(dir, WALL).is_ok() {
            return pages;
        }
    }
    panic!("the store never opened");
}

#[tokio::test]
async fn failed_creation_or_recovery_is_repeated_at_the_next_start() {
    in_child_process(async {
        let crashed = tempdir().unwrap();
        drop(populated(&crashed));

        for (files, expected_state) in [
            (Image::NO_FILES, None),
            (Image::read(&crashed), Some(LEASE_EXPIRED)),
        ] {
            let dir = files.write_to_new_dir();

            let failures = count_failures_to_open(&dir);
            assert!(failures >= 2, "{failures}");

            let store = open_store(&dir, WALL);
            assert_eq!(state(&store, CLAIMED).await, expected_state);
        }
    })
    .await;
}

#[tokio::test]
async fn read_failure_is_reported_as_such_and_is_never_bypassed() {
    let dir = tempdir().unwrap();
    let database = populated(&dir);
    // Empty the page cache, so that SQLite must read from the truncated file.
    database.connection.release_memory().unwrap();
    fs::write(wal_path(&dir), []).unwrap();
    let store = start(database);

    let claim_error = claim(&store, COMPLETED).await.unwrap_err();
    let read_error = store.read(&record_id(COMPLETED)).await.unwrap_err();

    for error in [claim_error, read_error] {
        assert_ne!(error.failure(), StoreFailure::Unreachable);
        let text = format!("{error:?}");
        assert!(text.contains("cannot read the store file"), "{text}");
    }
    assert_frozen(complete(&store, CLAIMED, b"paid").await);
    assert_frozen(store.ping().await);
}

#[tokio::test]
async fn replacing_open_file_stops_writes() {
    let dir = tempdir().unwrap();
    let store = start(populated(&dir));

    fs::rename(path(&dir), dir.path().join("moved.db")).unwrap();
    fs::write(path(&dir), b"another").unwrap();
    wait_until(async || store.ping().await.is_err()).await;

    let swapped = claim(&store, ABSENT).await;
    let Err(StoreError::Frozen(cause)) = swapped else {
        panic!("the store should be frozen: {swapped:?}");
    };
    assert!(cause.contains("removed or replaced"), "{cause}");
}

#[tokio::test]
async fn removing_open_wal_stops_writes_without_data_loss() {
    let dir = tempdir().unwrap();
    let store = start(populated(&dir));

    fs::remove_file(wal_path(&dir)).unwrap();
    wait_until(async || store.ping().await.is_err()).await;

    assert_frozen_until_restart(store, &dir).await;
}
