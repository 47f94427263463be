//! Tests the embedded store's files: durability across restarts, locking, and errors for missing or
//! damaged files.

use std::{assert_matches, fs, os::unix::fs::PermissionsExt};

use oncegate_core::idempotency::State;

use crate::conformance::fixtures::*;

fn wal_path(dir: &TempDir) -> PathBuf {
    dir.path().join("store.db-wal")
}

#[tokio::test]
async fn records_survive_clean_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let (paid, running, unknown) = (claim(1, 1), claim(2, 1), claim(3, 1));
    let store = open(Location::File(store_path(&dir))).await.unwrap();
    for mine in [&paid, &running, &unknown] {
        expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
    }
    expect_applied(
        store
            .swap(
                &paid.id,
                Expect::HeldBy(paid.token),
                &complete(&paid, "paid"),
            )
            .await,
    );
    expect_applied(
        store
            .swap(
                &unknown.id,
                Expect::HeldBy(unknown.token),
                &mark_unknown(&unknown),
            )
            .await,
    );
    drop(store);

    let store = open(Location::File(store_path(&dir))).await.unwrap();
    let state = async |claim: &Claim| store.read(&claim.id).await.unwrap().unwrap().record;
    assert_eq!(
        state(&paid).await,
        paid.record(State::Completed(stored_response("paid")))
    );
    // The claim's process has exited, so its outcome is unknown.
    assert_eq!(
        state(&running).await,
        running.record(State::Claimed).with_lease_expired()
    );
    assert_eq!(
        state(&unknown).await,
        unknown.record(State::Unknown {
            reason: UnknownReason::ResponseLost,
            response: None
        })
    );
}

#[tokio::test]
async fn copy_of_open_store_contains_all_acknowledged_writes() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot = tempfile::tempdir().unwrap();
    let store = open(Location::File(store_path(&dir))).await.unwrap();

    for number in 0..30 {
        let mine = claim(number, 1);
        expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
        if number % 2 == 0 {
            expect_applied(
                store
                    .swap(
                        &mine.id,
                        Expect::HeldBy(mine.token),
                        &complete(&mine, number.to_string()),
                    )
                    .await,
            );
        }

        if number % 10 != 9 {
            continue;
        }
        // Copying the open files simulates a killed process.
        fs::copy(store_path(&dir), store_path(&snapshot)).unwrap();
        fs::copy(wal_path(&dir), wal_path(&snapshot)).unwrap();
        let copy = open(Location::File(store_path(&snapshot))).await.unwrap();
        for number in 0..=number {
            let mine = claim(number, 1);
            let expected = if number % 2 == 0 {
                mine.record(State::Completed(stored_response(number.to_string())))
            } else {
                mine.record(State::Claimed).with_lease_expired()
            };
            assert_eq!(
                copy.read(&mine.id).await.unwrap().unwrap().record,
                expected,
                "record {number}"
            );
        }
    }
}

#[tokio::test]
async fn both_files_are_required_unless_closed_cleanly() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot = tempfile::tempdir().unwrap();
    let mine = claim(1, 1);
    let store = open(Location::File(store_path(&dir))).await.unwrap();
    expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
    let open_error = async || {
        let Err(error @ OpenError::File { .. }) = open(Location::File(store_path(&snapshot))).await
        else {
            panic!("opened")
        };
        error.to_string()
    };

    fs::copy(store_path(&dir), store_path(&snapshot)).unwrap();
    let message = open_error().await;
    assert!(message.contains("store.db-wal is missing"), "{message}");
    assert!(message.contains("restore the log"), "{message}");
    assert!(!wal_path(&snapshot).exists(), "an empty WAL was created");

    fs::remove_file(store_path(&snapshot)).unwrap();
    fs::copy(wal_path(&dir), wal_path(&snapshot)).unwrap();
    let message = open_error().await;
    assert!(message.contains("restore the store file"), "{message}");

    drop(store);
    assert!(!wal_path(&dir).exists(), "a WAL is left behind");
    fs::remove_file(wal_path(&snapshot)).unwrap();
    fs::copy(store_path(&dir), store_path(&snapshot)).unwrap();
    let copy = open(Location::File(store_path(&snapshot))).await.unwrap();
    let stored = copy.read(&mine.id).await.unwrap().unwrap().record;
    assert_eq!(stored, mine.record(State::Claimed).with_lease_expired());
}

#[tokio::test]
async fn wal_is_created_next_to_the_symlink_target() {
    let dir = tempfile::tempdir().unwrap();
    let links = tempfile::tempdir().unwrap();
    drop(open(Location::File(store_path(&dir))).await.unwrap());
    std::os::unix::fs::symlink(store_path(&dir), store_path(&links)).unwrap();
    let _store = open(Location::File(store_path(&links))).await.unwrap();
    assert!(wal_path(&dir).exists());
    assert!(!wal_path(&links).exists());
}

#[tokio::test]
async fn second_open_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let first = open(Location::File(store_path(&dir))).await.unwrap();
    let Err(error @ OpenError::InUse(_)) = open(Location::File(store_path(&dir))).await else {
        panic!("opened twice")
    };

    let message = error.to_string();
    assert!(
        message.contains(&*store_path(&dir).to_string_lossy()),
        "{message}"
    );
    assert!(message.contains("stop the other process"), "{message}");

    // The failed attempt closed a descriptor of the file, which must not release the lock.
    assert_matches!(
        fs::File::open(store_path(&dir)).unwrap().try_lock(),
        Err(fs::TryLockError::WouldBlock)
    );
    first.ping().await.unwrap();
    drop(first);
    open(Location::File(store_path(&dir)))
        .await
        .unwrap()
        .ping()
        .await
        .unwrap();
}

#[tokio::test]
async fn unrelated_file_is_rejected_and_not_modified() {
    let dir = tempfile::tempdir().unwrap();

    for content in [
        b"#!/bin/sh\necho hello\n".to_vec(),
        vec![0; 5],
        vec![0; 1 << 20],
        vec![0xFF; 100_000],
    ] {
        fs::write(store_path(&dir), &content).unwrap();
        let opened = open(Location::File(store_path(&dir))).await;

        let Err(error @ OpenError::File { .. }) = opened else {
            panic!("opened an unrelated file of {} bytes", content.len())
        };
        assert!(error.to_string().contains("store.db"), "{error}");
        assert!(
            fs::read(store_path(&dir)).unwrap() == content,
            "the file was modified"
        );
    }
}

#[tokio::test]
async fn damaged_store_does_not_panic() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(Location::File(store_path(&dir))).await.unwrap();

    for number in 0..50 {
        let mine = claim(number, 1);
        expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
        expect_applied(
            store
                .swap(
                    &mine.id,
                    Expect::HeldBy(mine.token),
                    &complete(&mine, vec![7; 3000]),
                )
                .await,
        );
    }

    drop(store);
    let good = fs::read(store_path(&dir)).unwrap();
    for (from, length) in [
        (0, 64),
        (64, 200),
        (320, 64),
        (4096, 4096),
        (8192, 512),
        (good.len() - 4096, 4096),
    ] {
        let mut bad = good.clone();
        bad[from..from + length].fill(0xA5);
        fs::write(store_path(&dir), &bad).unwrap();
        if let Ok(store) = open(Location::File(store_path(&dir))).await {
            for number in 0..50 {
                let mine = claim(number, 1);
                // Damage may cause errors or lose records, but must not cause a panic or a hang.
                match store
                    .swap(&mine.id, Expect::Absent, &claim(number, 2).acquire())
                    .await
                {
                    Ok(SwapResult::Conflict { .. }) | Err(_) => {}
                    Ok(won) => println!(
                        "{from}+{length}: record {number} was on the damaged page: {won:?}"
                    ),
                }
            }
        }
    }

    // Truncate the file.
    fs::write(store_path(&dir), &good[..good.len() / 2]).unwrap();
    drop(open(Location::File(store_path(&dir))).await);
}

#[tokio::test]
async fn unusable_path_is_rejected_with_the_cause() {
    let dir = tempfile::tempdir().unwrap();

    for (path, reason) in [
        (
            dir.path().join("missing/store.db"),
            "the directory does not exist",
        ),
        (dir.path().to_owned(), "the path is a directory"),
        (PathBuf::from("/dev/null"), "the path is not a regular file"),
    ] {
        let Err(error @ OpenError::File { .. }) = open(Location::File(path.clone())).await else {
            panic!("opened {}", path.display())
        };
        assert!(error.to_string().contains(reason), "{error}");
    }
}

#[tokio::test]
async fn files_are_readable_only_by_their_owner() {
    let dir = tempfile::tempdir().unwrap();
    let _store = open(Location::File(store_path(&dir))).await.unwrap();
    for path in [store_path(&dir), wal_path(&dir)] {
        assert_eq!(
            fs::metadata(path).unwrap().permissions().mode() & 0o777,
            0o600
        );
    }
}
