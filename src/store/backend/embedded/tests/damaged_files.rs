//! Foreign, damaged and mismatched files are rejected and not modified. Files left by a crash are
//! accepted.

use rusqlite::Connection;

use super::*;

const PAGE_SIZE: usize = 4096;
const DATABASE_HEADER_LEN: usize = 100;
const WAL_HEADER_LEN: usize = 32;

/// The position of the last byte of SQLite's `application_id` in the database file. The store keeps
/// its format version there.
const FORMAT_VERSION_OFFSET: usize = 71;

const NOT_A_STORE: &str = "not a valid oncegate store";
const DAMAGED: &str = "the store is damaged";
const CORRUPT_WAL: &str = "store.db-wal is corrupt";

impl Image {
    fn without_wal(database: Vec<u8>) -> Self {
        Self {
            database: Some(database),
            wal: None,
        }
    }

    fn with_database(&self, database: Option<Vec<u8>>) -> Self {
        Self {
            database,
            wal: self.wal.clone(),
        }
    }

    fn with_wal(&self, wal: Option<Vec<u8>>) -> Self {
        Self {
            database: self.database.clone(),
            wal,
        }
    }

    fn with_wal_bit_flipped(&self, offset: usize) -> Self {
        let mut wal = self.wal.clone().unwrap();
        wal[offset] ^= 1;
        self.with_wal(Some(wal))
    }
}

/// Checks that opening `files` fails with an error that contains `reason`, and changes nothing.
#[track_caller]
fn assert_rejected(files: Image, reason: &str) {
    let dir = files.write_to_new_dir();

    let Err(error) = try_open(&dir, WALL) else {
        panic!("the store opened")
    };

    assert!(error.to_string().contains(reason), "{error}");
    assert!(Image::read(&dir) == files, "the files were modified");

    let count_before = files.database.iter().count() + files.wal.iter().count();
    let count_after = fs::read_dir(&dir).unwrap().count();
    assert_eq!(count_after, count_before, "a file was created");
}

/// Opens `files`, which must succeed, and returns the number of rows.
fn count_rows_in(files: &Image) -> usize {
    let dir = files.write_to_new_dir();
    count_rows(&open_database(&dir))
}

/// Returns the database file of a cleanly closed store that has these records.
fn closed_database(numbers: impl IntoIterator<Item = u64>) -> Vec<u8> {
    let dir = tempdir().unwrap();
    let mut database = open_database(&dir);
    put(&mut database, numbers, &paid());
    database.close().unwrap();
    fs::read(path(&dir)).unwrap()
}

/// Returns a cleanly closed store with the records 0 to 99.
fn closed_store() -> Image {
    Image::without_wal(closed_database(0..100))
}

/// Opens `files`, writes the records 100 to 199 and stops without closing.
fn after_crash(files: &Image) -> Image {
    let dir = files.write_to_new_dir();
    let mut database = open_database(&dir);
    put(&mut database, 100..200, &paid());
    drop(database);
    Image::read(&dir)
}

/// Runs `sql` on the store as another SQLite program would, and closes that connection.
fn run_foreign_sql(dir: &TempDir, sql: &str) {
    let connection = Connection::open(path(dir)).unwrap();
    connection.execute_batch(sql).unwrap();
}

#[test]
fn other_formats_are_rejected() {
    let not_sqlite = [b"another format".as_slice(), &[0; PAGE_SIZE]].concat();
    assert_rejected(Image::without_wal(not_sqlite), NOT_A_STORE);

    let mut newer = closed_database(0..100);
    newer[FORMAT_VERSION_OFFSET] = 9;
    assert_rejected(Image::without_wal(newer), "has format version 9");

    let dir = tempdir().unwrap();
    let foreign = Connection::open(path(&dir)).unwrap();
    foreign
        .execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE records (id)")
        .unwrap();
    assert_rejected(Image::read(&dir), NOT_A_STORE);
}

#[test]
fn truncated_database_is_rejected() {
    let closed = closed_store();
    let crashed = after_crash(&closed);

    for files in [crashed, closed] {
        let database = files.database.as_ref().unwrap();
        let truncated_to = |length: usize| files.with_database(Some(database[..length].to_vec()));

        for length in [
            DATABASE_HEADER_LEN,
            PAGE_SIZE,
            database.len() / 2,
            database.len() - PAGE_SIZE,
            database.len() - 1,
        ] {
            assert_rejected(truncated_to(length), DAMAGED);
        }
        assert_rejected(truncated_to(1), NOT_A_STORE);
    }
}

#[test]
fn overwritten_page_is_rejected() {
    let good = closed_database(0..100);

    for page_start in (0..good.len()).step_by(PAGE_SIZE) {
        // The first page keeps its header, so that the file is still recognized as a store.
        let start = page_start.max(DATABASE_HEADER_LEN);
        let end = page_start + PAGE_SIZE;
        let mut bad = good.clone();
        bad[start..end].fill(0xA5);

        assert_rejected(Image::without_wal(bad), DAMAGED);
    }
}

#[test]
fn unclean_store_requires_both_files() {
    let files = after_crash(&Image::NO_FILES);

    for missing_or_empty in [None, Some(Vec::new())] {
        let no_wal = files.with_wal(missing_or_empty.clone());
        assert_rejected(no_wal, "store.db-wal is missing or empty");

        let no_database = files.with_database(missing_or_empty);
        assert_rejected(no_database, "the store file is missing or empty");
    }

    let zeros = vec![0; files.wal.as_ref().unwrap().len()];
    assert_rejected(files.with_wal(Some(zeros)), CORRUPT_WAL);
}

#[test]
fn wal_of_another_store_or_backup_is_rejected() {
    let backup = closed_store();
    let first_run = after_crash(&backup);
    let second_run = after_crash(&first_run);
    let third_run = after_crash(&second_run);
    let other_store = after_crash(&Image::NO_FILES);

    // Each pair combines the database of one image with the WAL of another.
    for (database_from, wal_from) in [
        (&backup, &first_run),
        (&first_run, &third_run),
        (&third_run, &first_run),
        (&first_run, &other_store),
    ] {
        let mixed = database_from.with_wal(wal_from.wal.clone());
        assert_rejected(mixed, "another store or a different backup");
    }
}

#[test]
fn torn_last_commit_is_ignored_but_earlier_corruption_is_rejected() {
    let dir = tempdir().unwrap();
    let mut database = open_database(&dir);
    // This commits a record, and returns the position in the WAL at which the commit starts.
    let mut commit = |number: u64| {
        let start = wal_len(&dir) as usize;
        put(&mut database, [number], &paid());
        start
    };
    let first = commit(0);
    let second = commit(1);
    let last = commit(2);
    let files = Image::read(&dir);

    // These offsets are in a frame's page number, salt, checksum and page.
    for offset in [0, 8, 16, 200] {
        assert_rejected(files.with_wal_bit_flipped(first + offset), CORRUPT_WAL);
        assert_rejected(files.with_wal_bit_flipped(second + offset), CORRUPT_WAL);

        // Damage in the last commit looks like a power loss, so the first two records remain.
        let torn = files.with_wal_bit_flipped(last + offset);
        assert_eq!(count_rows_in(&torn), 2);
    }
}

#[test]
fn interrupted_checkpoint_is_not_mistaken_for_damage() {
    let files = after_crash(&closed_store());
    let before = files.database.as_ref().unwrap();

    let dir = files.write_to_new_dir();
    run_foreign_sql(&dir, "PRAGMA wal_checkpoint");
    let after = fs::read(path(&dir)).unwrap();
    assert!(after.len() > before.len());

    // A checkpoint writes the pages in order, and can stop after any of them.
    for copied in (0..=after.len()).step_by(PAGE_SIZE) {
        let new_pages = &after[..copied];
        let old_pages = before.get(copied..).unwrap_or_default();
        let interrupted = files.with_database(Some([new_pages, old_pages].concat()));

        // The 100 records of the closed store and the 100 in the WAL are all there.
        assert_eq!(count_rows_in(&interrupted), 200);
    }
}

#[test]
fn other_sqlite_connection_counts_as_in_use() {
    let dir = closed_store().write_to_new_dir();
    let other = Connection::open(path(&dir)).unwrap();
    other.execute_batch("SELECT count(*) FROM records").unwrap();

    assert!(matches!(try_open(&dir, WALL), Err(FileError::InUse)));
}

#[test]
fn damaged_wal_header_is_rejected() {
    let files = after_crash(&Image::NO_FILES);

    for offset in 0..WAL_HEADER_LEN {
        assert_rejected(files.with_wal_bit_flipped(offset), CORRUPT_WAL);
    }
}

/// Returns two damaged stores. Each has one bit of a record ID changed, in the table or in the
/// index.
fn stores_with_damaged_id() -> Vec<Image> {
    let good = closed_database([7]);
    let RecordId(id) = record_id(7);

    let mut stores = Vec::new();
    for id_start in memchr::memmem::find_iter(&good, &id) {
        let last_byte = id_start + id.len() - 1;
        let mut bad = good.clone();
        bad[last_byte] ^= 1;
        stores.push(Image::without_wal(bad));
    }

    assert_eq!(stores.len(), 2);
    stores
}

#[test]
fn damaged_record_id_is_rejected() {
    for files in stores_with_damaged_id() {
        assert_rejected(files, DAMAGED);
    }
}

/// A database over `MAX_SCANNED_BYTES` is not scanned at startup, so the sweep must detect this
/// damage too.
#[test]
fn sweeping_a_damaged_record_id_fails() {
    for files in stores_with_damaged_id() {
        let dir = files.write_to_new_dir();
        let connection = Connection::open(path(&dir)).unwrap();
        let expired = tables::expired(&connection, StoreTime(WALL + 25 * HOUR), 10).unwrap();

        let error = tables::delete_expired(&connection, &expired[0]).unwrap_err();

        let code = error.sqlite_error_code();
        assert_eq!(code, Some(rusqlite::ErrorCode::DatabaseCorrupt));
    }
}

#[test]
fn missing_table_is_rejected() {
    let dir = closed_store().write_to_new_dir();
    run_foreign_sql(&dir, "DROP TABLE records");

    assert_rejected(Image::read(&dir), DAMAGED);
}

#[test]
fn compacted_copy_is_accepted() {
    let original = closed_store().write_to_new_dir();
    let copy = tempdir().unwrap();

    Connection::open(path(&original))
        .unwrap()
        .execute("VACUUM INTO ?", [path(&copy).to_str()])
        .unwrap();

    assert_eq!(count_rows(&open_database(&copy)), 100);
}
