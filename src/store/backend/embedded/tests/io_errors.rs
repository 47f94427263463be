//! After an I/O error the store writes nothing more, still replays, and loses no acknowledged
//! write.

use std::{env, process};

use oncegate_core::idempotency::protocol::decide::StoreFailure;
use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};
use tokio::signal::unix::{SignalKind, signal};

use super::*;

/// Runs the calling test in a child process, because the file size limit would affect other tests.
/// Returns `true` in the child, and `false` in the parent once the child has passed.
fn in_child_process() -> bool {
    const VARIABLE: &str = "ONCEGATE_TEST_CHILD";
    if env::var_os(VARIABLE).is_some() {
        // With a handler, exceeding the limit fails the write instead of ending the process.
        drop(signal(SignalKind::from_raw(Signal::XFSZ.as_raw())).unwrap());
        return true;
    }
    let mut child = process::Command::new(env::current_exe().unwrap());
    let output = child
        .args(["--exact", thread::current().name().unwrap()])
        .env(VARIABLE, "1")
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && stdout.contains("1 passed"),
        "{stdout}"
    );
    false
}

/// Makes every write beyond this file offset fail, until the guard is dropped.
struct FileSizeLimit(Rlimit);

impl FileSizeLimit {
    fn set(bytes: u64) -> Self {
        let previous = getrlimit(Resource::Fsize);
        setrlimit(
            Resource::Fsize,
            Rlimit {
                current: Some(bytes),
                ..previous
            },
        )
        .unwrap();
        Self(previous)
    }
}

impl Drop for FileSizeLimit {
    fn drop(&mut self) {
        setrlimit(Resource::Fsize, self.0).unwrap();
    }
}

/// Creates a database in which record 0 is completed and record 1 is claimed.
fn populated(dir: &TempDir) -> Database {
    let mut database = open_database(dir);
    put(&mut database, [0], &paid());
    put(&mut database, [1], &record(1, 24 * HOUR, State::Claimed));
    database
}

/// Checks a [`populated`] store after a failure, then restarts it.
async fn assert_frozen_until_restart(store: Arc<Store>, dir: &TempDir) -> Arc<Store> {
    assert!(matches!(store.ping().await, Err(StoreError::Frozen(_))));
    let files = image(dir);
    // A retry must not report a failed claim or response as stored, because it may not survive a
    // restart.
    let release = store
        .swap(&record_id(1), Expect::HeldBy(token(1)), &Write::Delete)
        .await;
    for swapped in [
        claim(&store, 2).await,
        complete(&store, 1, b"paid").await,
        release,
    ] {
        assert!(matches!(swapped, Err(StoreError::Frozen(_))), "{swapped:?}");
    }
    assert_eq!(
        (state(&store, 1).await, state(&store, 2).await),
        (Some(State::Claimed), None)
    );
    let replay = store
        .swap(&record_id(0), Expect::Absent, &claim_write(2))
        .await
        .unwrap();
    assert!(
        matches!(replay, SwapResult::Conflict { current: Some(stored) } if stored.record == paid())
    );
    drop(store);
    assert!(
        image(dir) == files,
        "the disk was written to after it had failed"
    );

    let store = open_store(dir, WALL);
    assert_eq!(
        (state(&store, 0).await, state(&store, 1).await),
        (Some(paid().state), Some(LEASE_EXPIRED))
    );
    assert_eq!(claim(&store, 2).await.unwrap(), SwapResult::Applied);
    store
}

#[tokio::test]
async fn write_failure_rejects_claims_but_still_replays() {
    if !in_child_process() {
        return;
    }
    for is_claim in [true, false] {
        // Fail in each page of the commit in turn.
        for allowed in (0..).step_by(4000) {
            let dir = tempdir().unwrap();
            let store = start(populated(&dir));
            let limit = FileSizeLimit::set(fs::metadata(wal_path(&dir)).unwrap().len() + allowed);
            let swapped = if is_claim {
                claim(&store, 2).await
            } else {
                complete(&store, 1, b"paid").await
            };
            drop(limit);
            if swapped.is_ok() {
                assert!(allowed > 0);
                break;
            }
            assert!(
                matches!(swapped, Err(StoreError::Indeterminate(_))),
                "{swapped:?}"
            );
            assert_frozen_until_restart(store, &dir).await;
        }
    }
}

#[tokio::test]
async fn full_disk_rejects_claims_but_still_replays() {
    let dir = tempdir().unwrap();
    let database = populated(&dir);
    // Growing the file now fails with the error that SQLite reports for a full disk.
    database
        .connection
        .pragma_update(None, "max_page_count", 1)
        .unwrap();
    let store = start(database);
    assert!(matches!(
        complete(&store, 1, &vec![7; 100_000]).await,
        Err(StoreError::Indeterminate(_))
    ));
    assert!(
        store
            .ping()
            .await
            .unwrap_err()
            .to_string()
            .contains("disk is full")
    );
    assert_frozen_until_restart(store, &dir).await;
}

#[tokio::test]
async fn checkpoint_failure_stops_writes_without_data_loss() {
    if !in_child_process() {
        return;
    }
    let dir = tempdir().unwrap();
    let store = start(populated(&dir));
    // Each response triggers a checkpoint. The second fits in the WAL, but not in the database
    // file.
    let (body, limit) = (vec![7; 9 << 20], FileSizeLimit::set(12 << 20));
    for number in [10, 11] {
        assert_eq!(claim(&store, number).await.unwrap(), SwapResult::Applied);
        assert_eq!(
            complete(&store, number, &body).await.unwrap(),
            SwapResult::Applied
        );
    }
    store.ping().await.unwrap_err();
    drop(limit);
    let store = assert_frozen_until_restart(store, &dir).await;
    for number in [10, 11] {
        assert!(state(&store, number).await == Some(completed_state(&body)));
    }
}

#[tokio::test]
async fn failed_creation_or_recovery_is_repeated_at_the_next_start() {
    if !in_child_process() {
        return;
    }
    let crashed = tempdir().unwrap();
    drop(populated(&crashed));
    for (files, expected) in [([None, None], None), (image(&crashed), Some(LEASE_EXPIRED))] {
        let dir = from_image(&files);
        let fails = |pages: &u64| {
            let _limit = FileSizeLimit::set(pages * 4096);
            try_open(&dir, WALL).is_err()
        };
        let failures = (0..50).take_while(fails).count();
        assert!((2..50).contains(&failures), "{failures}");
        assert_eq!(state(&open_store(&dir, WALL), 1).await, expected);
    }
}

#[tokio::test]
async fn read_failure_is_reported_as_such_and_is_never_bypassed() {
    let dir = tempdir().unwrap();
    let database = populated(&dir);
    // Empty the page cache, so that SQLite must read from the truncated file.
    database.connection.release_memory().unwrap();
    fs::write(wal_path(&dir), []).unwrap();
    let store = start(database);
    for error in [
        claim(&store, 0).await.unwrap_err(),
        store.read(&record_id(0)).await.unwrap_err(),
    ] {
        assert_ne!(error.failure(), StoreFailure::Unreachable);
        assert!(
            format!("{error:?}").contains("cannot read the store file"),
            "{error:?}"
        );
    }
    assert!(matches!(
        complete(&store, 1, b"paid").await,
        Err(StoreError::Frozen(_))
    ));
    assert!(matches!(store.ping().await, Err(StoreError::Frozen(_))));
}

#[tokio::test]
async fn replacing_open_file_stops_writes() {
    let dir = tempdir().unwrap();
    let store = start(populated(&dir));
    fs::rename(path(&dir), dir.path().join("moved.db")).unwrap();
    fs::write(path(&dir), b"another").unwrap();
    wait_until(async || store.ping().await.is_err()).await;
    let swapped = claim(&store, 2).await;
    assert!(
        matches!(&swapped, Err(StoreError::Frozen(text)) if text.contains("removed or replaced")),
        "{swapped:?}"
    );
}

#[tokio::test]
async fn removing_open_wal_stops_writes_without_data_loss() {
    let dir = tempdir().unwrap();
    let store = start(populated(&dir));
    fs::remove_file(wal_path(&dir)).unwrap();
    wait_until(async || store.ping().await.is_err()).await;
    assert_frozen_until_restart(store, &dir).await;
}
