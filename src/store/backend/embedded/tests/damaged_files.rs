//! Foreign, damaged and mismatched files are rejected and not modified. Files left by a crash are
//! accepted.

use rusqlite::Connection;

use super::*;

const PAGE: usize = 4096;

#[track_caller]
fn assert_rejected(files: Image, reason: &str) {
    let dir = from_image(&files);
    let Err(error) = try_open(&dir, WALL) else {
        panic!("the store opened")
    };
    assert!(error.to_string().contains(reason), "{error}");
    assert!(image(&dir) == files, "the files were modified");
    assert_eq!(
        fs::read_dir(&dir).unwrap().count(),
        files.iter().flatten().count(),
        "a file was created"
    );
}

/// Returns a cleanly closed store with 100 records.
fn closed_store() -> Vec<u8> {
    let dir = tempdir().unwrap();
    let mut database = open_database(&dir);
    put(&mut database, 0..100, &paid());
    database.close().unwrap();
    fs::read(path(&dir)).unwrap()
}

/// Opens `files`, writes records 100 to 199 and stops without closing.
fn after_crash(files: &Image) -> Image {
    let dir = from_image(files);
    put(&mut open_database(&dir), 100..200, &paid());
    image(&dir)
}

#[test]
fn other_formats_are_rejected() {
    assert_rejected(
        [
            Some([b"another format".as_slice(), &[0; PAGE]].concat()),
            None,
        ],
        "not a valid oncegate store",
    );

    let mut newer = closed_store();
    newer[71] = 9;
    assert_rejected([Some(newer), None], "has format version 9");

    let dir = tempdir().unwrap();
    let foreign = Connection::open(path(&dir)).unwrap();
    foreign
        .execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE records (id)")
        .unwrap();
    assert_rejected(image(&dir), "not a valid oncegate store");
}

#[test]
fn truncated_database_is_rejected() {
    let closed = [Some(closed_store()), None];
    for [database, wal] in [after_crash(&closed), closed] {
        let database = database.unwrap();
        for length in [
            100,
            PAGE,
            database.len() / 2,
            database.len() - PAGE,
            database.len() - 1,
        ] {
            assert_rejected(
                [Some(database[..length].to_vec()), wal.clone()],
                "the store is damaged",
            );
        }
        assert_rejected(
            [Some(database[..1].to_vec()), wal],
            "not a valid oncegate store",
        );
    }
}

#[test]
fn overwritten_page_is_rejected() {
    let good = closed_store();
    for start in (0..good.len()).step_by(PAGE) {
        let mut bad = good.clone();
        bad[start.max(100)..start + PAGE].fill(0xA5);
        assert_rejected([Some(bad), None], "the store is damaged");
    }
}

#[test]
fn unclean_store_requires_both_files() {
    let [database, wal] = after_crash(&[None, None]);
    for missing in [None, Some(Vec::new())] {
        assert_rejected(
            [database.clone(), missing.clone()],
            "store.db-wal is missing or empty",
        );
        assert_rejected([missing, wal.clone()], "the store file is missing or empty");
    }
    assert_rejected(
        [database, wal.map(|wal| vec![0; wal.len()])],
        "store.db-wal is corrupt",
    );
}

#[test]
fn wal_of_another_store_or_backup_is_rejected() {
    let backup = [Some(closed_store()), None];
    let first = after_crash(&backup);
    let third = after_crash(&after_crash(&first));
    let other = after_crash(&[None, None]);
    for ([database, _], [_, wal]) in [
        (&backup, &first),
        (&first, &third),
        (&third, &first),
        (&first, &other),
    ] {
        assert_rejected(
            [database.clone(), wal.clone()],
            "another store or a different backup",
        );
    }
}

#[test]
fn torn_last_commit_is_ignored_but_earlier_corruption_is_rejected() {
    let dir = tempdir().unwrap();
    let mut database = open_database(&dir);
    let starts = [0, 1, 2].map(|number| {
        let start = fs::metadata(wal_path(&dir)).unwrap().len() as usize;
        put(&mut database, [number], &paid());
        start
    });
    for offset in [0, 8, 16, 200] {
        let [first, second, last] = starts.map(|start| {
            let mut files = image(&dir);
            files[1].as_mut().unwrap()[start + offset] ^= 1;
            files
        });
        assert_rejected(first, "store.db-wal is corrupt");
        assert_rejected(second, "store.db-wal is corrupt");
        assert_eq!(count_rows(&open_database(&from_image(&last))), 2);
    }
}

#[test]
fn interrupted_checkpoint_is_not_mistaken_for_damage() {
    let files = after_crash(&[Some(closed_store()), None]);
    let dir = from_image(&files);
    Connection::open(path(&dir))
        .unwrap()
        .execute_batch("PRAGMA wal_checkpoint")
        .unwrap();
    let ([before, wal], after) = (files, fs::read(path(&dir)).unwrap());
    let before = before.unwrap();
    assert!(after.len() > before.len());
    for copied in (0..=after.len()).step_by(PAGE) {
        let database = [&after[..copied], before.get(copied..).unwrap_or_default()].concat();
        assert_eq!(
            count_rows(&open_database(&from_image(&[Some(database), wal.clone()]))),
            200
        );
    }
}

#[test]
fn other_sqlite_connection_counts_as_in_use() {
    let dir = from_image(&[Some(closed_store()), None]);
    let other = Connection::open(path(&dir)).unwrap();
    other.execute_batch("SELECT count(*) FROM records").unwrap();
    assert!(matches!(try_open(&dir, WALL), Err(FileError::InUse)));
}

#[test]
fn damaged_wal_header_is_rejected() {
    let good = after_crash(&[None, None]);
    for offset in 0..32 {
        let mut files = good.clone();
        files[1].as_mut().unwrap()[offset] ^= 1;
        assert_rejected(files, "store.db-wal is corrupt");
    }
}

/// Returns two damaged stores. Each has one bit of a record ID changed, in the table or in the
/// index.
fn stores_with_damaged_id() -> Vec<Image> {
    let dir = tempdir().unwrap();
    let mut database = open_database(&dir);
    put(&mut database, [7], &paid());
    database.close().unwrap();
    let good = fs::read(path(&dir)).unwrap();
    let damage = |offset: usize| {
        let mut bad = good.clone();
        bad[offset + 31] ^= 1;
        [Some(bad), None]
    };
    let stores: Vec<_> = memchr::memmem::find_iter(&good, &record_id(7).0)
        .map(damage)
        .collect();
    assert_eq!(stores.len(), 2);
    stores
}

#[test]
fn damaged_record_id_is_rejected() {
    for files in stores_with_damaged_id() {
        assert_rejected(files, "the store is damaged");
    }
}

/// Large databases are not scanned at startup.
#[test]
fn sweeping_a_damaged_record_id_fails() {
    for files in stores_with_damaged_id() {
        let dir = from_image(&files);
        let connection = Connection::open(path(&dir)).unwrap();
        let expired = tables::expired(&connection, StoreTime(WALL + 25 * HOUR), 10).unwrap();
        let error = tables::delete_expired(&connection, &expired[0]).unwrap_err();
        assert_eq!(
            error.sqlite_error_code(),
            Some(rusqlite::ErrorCode::DatabaseCorrupt)
        );
    }
}

#[test]
fn missing_table_is_rejected() {
    let dir = from_image(&[Some(closed_store()), None]);
    Connection::open(path(&dir))
        .unwrap()
        .execute_batch("DROP TABLE records")
        .unwrap();
    assert_rejected(image(&dir), "the store is damaged");
}

#[test]
fn compacted_copy_is_accepted() {
    let (original, copy) = (
        from_image(&[Some(closed_store()), None]),
        tempdir().unwrap(),
    );
    Connection::open(path(&original))
        .unwrap()
        .execute("VACUUM INTO ?", [path(&copy).to_str()])
        .unwrap();
    assert_eq!(count_rows(&open_database(&copy)), 100);
}
