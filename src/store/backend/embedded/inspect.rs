//! The `oncegate doctor` checks for the embedded store: format, permissions, file system, free
//! space and sync latency.
//!
//! The database is read without a lock, because a lock would keep the proxy from opening it.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::MetadataExt,
    path::Path,
    time::{Duration, Instant},
};

use bytes::Bytes;
use bytesize::ByteSize;
use oncegate_core::idempotency::RecordId;
use rusqlite::Connection;

use super::{
    clock::{Clock, StartupTime},
    connection::connect_immutable,
    error::{FileError, with_hint},
    files::{
        check_file_system, check_no_orphan_wal, is_missing_or_empty, parent_directory, wal_path_for,
    },
    integrity::check_header,
    space::SpaceLimits,
    tables,
};
use crate::{
    BoxError,
    store::backend::{
        Row, Selection,
        finding::{Finding, SLOW_STORE},
    },
    sys,
};

const MAKE_ROOM: &str = "free disk space, or move the store with `oncegate migrate`";

const ACCESS_BY_OTHERS: u32 = 0o077;

const SYNC_SAMPLES: usize = 20;

/// The data that is written before each of those syncs. It has the size of a database page.
const SYNC_DATA: [u8; 4096] = [0xA5; 4096];

/// A longer median sync gets a warning, because each execution waits for two syncs: one for the
/// claim, and one for the response.
const SLOW_SYNC: Duration = Duration::from_millis(20);

/// Checks the store at `path`. `max_size` is `store.max_size` in bytes.
pub(in crate::store) fn inspect(path: &Path, max_size: u64, timeout: Duration) -> Vec<Finding> {
    let directory = match parent_directory(path) {
        Ok(directory) => directory,
        Err(error) => return vec![unusable_file(path, &error.into())],
    };

    let file = check_file(path, max_size).unwrap_or_else(|error| unusable_file(path, &error));

    let file_system = match File::open(directory) {
        Ok(opened) => inspect_file_system(&opened),
        Err(error) => {
            let message = describe_directory_error(directory, &error);
            let remedy = "check store.url and the directory's permissions";
            return vec![file, Finding::error("store directory", message, remedy)];
        }
    };

    let free_space = check_free_space(directory);
    let sync_latency = check_sync_latency(directory, timeout);
    vec![file, file_system, free_space, sync_latency]
}

/// Returns the encoded ID settings saved in the store at `path`, if it has any.
pub(in crate::store) fn read_settings(path: &Path) -> Result<Option<Bytes>, BoxError> {
    let Some(connection) = connect_to_tables(path)? else {
        return Ok(None);
    };

    Ok(tables::settings(&connection)?)
}

/// Returns the heads of up to `limit` rows. Those that are only in the write-ahead log are missing.
pub(in crate::store) fn sample_rows(
    path: &Path,
    limit: usize,
) -> Result<Vec<(RecordId, Row)>, BoxError> {
    let Some(connection) = connect_to_tables(path)? else {
        return Ok(Vec::new());
    };

    let now = Clock::new(StartupTime::current(), Some(tables::clock(&connection)?)).now();
    let entries = tables::list(&connection, Selection::All, None, limit, now)?;

    let unexpired = entries
        .into_iter()
        .filter_map(|entry| Some((entry.id, entry.row?)));
    Ok(unexpired.collect())
}

/// Returns `None` if the database file has no tables yet. Those of a new store are only in the
/// write-ahead log until the first checkpoint.
fn connect_to_tables(path: &Path) -> Result<Option<Connection>, BoxError> {
    if is_missing_or_empty(path)? {
        return Ok(None);
    }

    let connection = connect_immutable(path)?;
    Ok(tables::exist(&connection)?.then_some(connection))
}

fn unusable_file(path: &Path, error: &FileError) -> Finding {
    let message = format!("{}: {error}", path.display());
    // The other messages have their own remedy.
    let is_wrong_path = matches!(error, FileError::Location(_));
    Finding::error(
        "store file",
        message,
        if is_wrong_path { "check store.url" } else { "" },
    )
}

fn describe_directory_error(directory: &Path, error: &io::Error) -> String {
    format!("{}: {}", directory.display(), with_hint(error))
}

/// Checks the format and the permissions of the database file.
fn check_file(path: &Path, max_size: u64) -> Result<Finding, FileError> {
    let check = "store file";
    let location = path.display();

    check_no_orphan_wal(path)?;
    if !path.try_exists()? {
        let message = format!("{location} does not exist yet; an empty store will be created");
        return Ok(Finding::ok(check, message));
    }

    let metadata = fs::metadata(path)?;
    if !metadata.is_file() {
        return Err(FileError::Location("the path is not a regular file"));
    }
    let wal_path = wal_path_for(path);
    if metadata.len() > 0 {
        let file = File::open(path)?;
        check_header(&file, &wal_path)?;
    }

    let size = ByteSize(metadata.len());
    if metadata.mode() & ACCESS_BY_OTHERS != 0 {
        let message = format!(
            "{location}, {size}: contains stored responses and is accessible to other users"
        );
        let remedy = format!("chmod 600 {location}*");
        return Ok(Finding::warning(check, message, remedy));
    }

    let in_use = describe_whether_in_use(&metadata, &wal_path)?;
    let max_size = ByteSize(max_size);
    let message = format!("{location}, {size} (store.max_size is {max_size}), {in_use}");
    Ok(Finding::ok(check, message))
}

fn describe_whether_in_use(metadata: &fs::Metadata, wal_path: &Path) -> io::Result<String> {
    let Some(is_in_use) = sys::is_locked(metadata) else {
        return Ok("cannot determine whether it is in use".to_owned());
    };

    if is_in_use {
        Ok("in use by an instance".to_owned())
    } else if is_missing_or_empty(wal_path)? {
        Ok("not in use".to_owned())
    } else {
        Ok(format!(
            "not in use; not closed cleanly, so keep it together with {}",
            wal_path.display()
        ))
    }
}

fn inspect_file_system(directory: &File) -> Finding {
    let check = "store file system";
    match check_file_system(directory) {
        Ok(None) => Finding::ok(check, "local"),
        Ok(Some(risk)) => {
            let remedy = "move the store to a persistent local disk with `oncegate migrate`";
            Finding::warning(check, risk, remedy)
        }
        Err(FileError::Location(reason)) => Finding::error(check, reason, ""),
        Err(error) => Finding::warning(check, error.to_string(), ""),
    }
}

fn check_free_space(directory: &Path) -> Finding {
    let check = "store disk";

    // Only the disk is checked here, so the store is treated as empty and unlimited in size.
    let used = 0;
    let max_size = u64::MAX;
    let mut space = SpaceLimits::new(max_size);
    space.refresh(directory);
    if let Some(low_capacity) = space.low_capacity(used) {
        return Finding::error(check, low_capacity.message, MAKE_ROOM);
    }

    match space.disk_free() {
        Some(free) => Finding::ok(check, format!("{} free", ByteSize(free))),
        None => Finding::warning(check, "cannot determine the free space", ""),
    }
}

fn check_sync_latency(directory: &Path, timeout: Duration) -> Finding {
    let check = "store sync";
    let times = match measure_syncs(directory) {
        Ok(times) => times,
        Err(error) => {
            let message = describe_directory_error(directory, &error);
            return Finding::error(check, message, remedy_for_failed_write(&error));
        }
    };

    let median = times[SYNC_SAMPLES / 2];
    let max = times[SYNC_SAMPLES - 1];
    let message = format!(
        "median {}, max {} over {SYNC_SAMPLES} syncs",
        format_millis(median),
        format_millis(max)
    );

    if median > timeout {
        return Finding::error(check, message, SLOW_STORE);
    }
    if max > timeout {
        return Finding::warning(check, message, SLOW_STORE);
    }
    if median > SLOW_SYNC {
        let remedy = "each execution waits for two syncs; move the store to a faster disk with \
                      `oncegate migrate`";
        return Finding::warning(check, message, remedy);
    }
    Finding::ok(check, message)
}

fn remedy_for_failed_write(error: &io::Error) -> &'static str {
    let kind = error.kind();
    if let io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded = kind {
        MAKE_ROOM
    } else if kind == io::ErrorKind::PermissionDenied {
        "run this command as the user that runs oncegate, and give that user write access to the \
         directory"
    } else {
        "check the disk, and how it is mounted"
    }
}

/// Times writes and syncs of a temporary file in `directory`. Returns the sorted durations.
fn measure_syncs(directory: &Path) -> io::Result<[Duration; SYNC_SAMPLES]> {
    let mut file = tempfile::Builder::new()
        .prefix(".oncegate-doctor-")
        .tempfile_in(directory)?;

    let mut times = [Duration::ZERO; SYNC_SAMPLES];
    for time in &mut times {
        let started = Instant::now();
        file.write_all(&SYNC_DATA)?;
        file.as_file().sync_data()?;
        *time = started.elapsed();
    }

    times.sort_unstable();
    Ok(times)
}

fn format_millis(time: Duration) -> String {
    format!("{:.1} ms", time.as_secs_f64() * 1000.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::backend::finding::CheckStatus;

    #[test]
    fn disk_that_is_slower_than_the_timeout_fails() {
        let directory = tempfile::tempdir().unwrap();

        let finding = check_sync_latency(directory.path(), Duration::ZERO);

        assert_eq!(finding.severity, CheckStatus::Error);
        assert_eq!(finding.remedy, SLOW_STORE);
    }
}
