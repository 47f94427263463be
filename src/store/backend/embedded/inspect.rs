//! The `oncegate doctor` checks for the embedded store: format, permissions, file system, free
//! space and sync latency.
//!
//! The database is read without a lock, which would lock out the proxy.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::MetadataExt,
    path::Path,
    time::{Duration, Instant},
};

use bytes::Bytes;

use super::{
    database::connect_immutable,
    files::{
        FileError, check_file_system, check_no_orphan_wal, is_missing_or_empty, parent_directory,
        wal_path_for, with_hint,
    },
    integrity::check_header,
    space::SpaceLimits,
    tables,
};
use crate::{
    BoxError,
    store::{backend::finding::Finding, checks::usage::format_mib},
};

const SYNC_SAMPLES: usize = 20;
const PAGE: usize = 4096;
/// The warning threshold. Each execution waits for two syncs: the claim and the response.
const SLOW_SYNC: Duration = Duration::from_millis(20);

/// Checks the store at `path`. `max_size` is `store.max_size` in bytes.
pub(in crate::store) fn inspect(path: &Path, max_size: u64) -> Vec<Finding> {
    let unusable = |error: String| {
        Finding::error(
            "store file",
            format!("{}: {error}", path.display()),
            "check store.url",
        )
    };
    let directory = match parent_directory(path) {
        Ok(directory) => directory,
        Err(error) => return vec![unusable(error.to_string())],
    };
    let mut findings =
        vec![check_file(path, max_size).unwrap_or_else(|error| unusable(error.to_string()))];
    let describe = |error| format!("{}: {}", directory.display(), with_hint(&error));
    match File::open(directory) {
        Ok(opened) => findings.push(inspect_file_system(&opened)),
        Err(error) => {
            let remedy = "check store.url and the directory's permissions";
            findings.push(Finding::error("store directory", describe(error), remedy));
            return findings;
        }
    }
    findings.push(check_free_space(directory));
    findings.push(match measure_syncs(directory) {
        Ok(times) => check_sync_latency(times),
        Err(error) => Finding::error(
            "store sync",
            describe(error),
            "run this command as the user that runs oncegate, and give that user write access to \
             the directory",
        ),
    });
    findings
}

/// Returns the encoded ID settings saved in the store at `path`, if it has any.
pub(in crate::store) fn read_settings(path: &Path) -> Result<Option<Bytes>, BoxError> {
    if is_missing_or_empty(path)? {
        return Ok(None);
    }
    let connection = connect_immutable(path)?;
    Ok(tables::settings(&connection)?)
}

fn check_file(path: &Path, max_size: u64) -> Result<Finding, FileError> {
    let location = path.display();
    check_no_orphan_wal(path)?;
    if !path.try_exists()? {
        return Ok(Finding::ok(
            "store file",
            format!("{location} does not exist yet; an empty store will be created"),
        ));
    }
    let metadata = fs::metadata(path)?;
    if !metadata.is_file() {
        return Err(FileError::Location("the path is not a regular file"));
    }
    let wal = wal_path_for(path);
    if metadata.len() > 0 {
        check_header(&File::open(path)?, &wal)?;
    }
    let size = format_mib(metadata.len());
    if metadata.mode() & 0o077 != 0 {
        let message = format!(
            "{location}, {size}: contains stored responses and is accessible to other users"
        );
        return Ok(Finding::warning(
            "store file",
            message,
            format!("chmod 600 {location}*"),
        ));
    }
    let usage = match is_locked(&metadata) {
        Some(true) => "in use by an instance".to_owned(),
        Some(false) if is_missing_or_empty(&wal)? => "not in use".to_owned(),
        Some(false) => format!(
            "not in use; not closed cleanly, so keep it together with {}",
            wal.display()
        ),
        None => "cannot determine whether it is in use".to_owned(),
    };
    let max_mib = max_size / (1 << 20);
    Ok(Finding::ok(
        "store file",
        format!("{location}, {size} (store.max_size is {max_mib} MiB), {usage}"),
    ))
}

/// Returns whether `/proc/locks` lists a lock on the file, or `None` if that list is unavailable.
fn is_locked(metadata: &fs::Metadata) -> Option<bool> {
    let (major, minor) = (
        rustix::fs::major(metadata.dev()),
        rustix::fs::minor(metadata.dev()),
    );
    let name = format!("{major:02x}:{minor:02x}:{}", metadata.ino());
    let locks = fs::read_to_string("/proc/locks").ok()?;
    Some(
        locks
            .lines()
            .any(|line| line.split_whitespace().any(|column| column == name)),
    )
}

fn inspect_file_system(directory: &File) -> Finding {
    let check = "store file system";
    match check_file_system(directory) {
        Ok(None) => Finding::ok(check, "local"),
        Ok(Some(risk)) => Finding::warning(
            check,
            risk,
            "set store.url to a path on a persistent local disk",
        ),
        Err(FileError::Location(reason)) => Finding::error(check, reason, "change store.url"),
        Err(error) => Finding::warning(check, error.to_string(), ""),
    }
}

fn check_free_space(directory: &Path) -> Finding {
    // Check only the disk, by treating the store as empty and unlimited in size.
    let mut space = SpaceLimits::new(u64::MAX);
    space.refresh(directory);
    match (space.low_capacity(0), space.disk_free()) {
        (Some(low_capacity), _) => Finding::error(
            "store disk",
            low_capacity.message,
            "free disk space or change store.url",
        ),
        (None, Some(free)) => Finding::ok("store disk", format!("{} MiB free", free / (1 << 20))),
        (None, None) => Finding::warning("store disk", "cannot determine the free space", ""),
    }
}

/// Times writes and syncs of a temporary file in `directory`. Returns the sorted durations.
fn measure_syncs(directory: &Path) -> io::Result<Vec<Duration>> {
    let mut file = tempfile::Builder::new()
        .prefix(".oncegate-doctor-")
        .tempfile_in(directory)?;
    let mut times = Vec::with_capacity(SYNC_SAMPLES);
    for _ in 0..SYNC_SAMPLES {
        let started = Instant::now();
        file.write_all(&[0xA5; PAGE])?;
        file.as_file().sync_data()?;
        times.push(started.elapsed());
    }
    times.sort_unstable();
    Ok(times)
}

fn check_sync_latency(times: Vec<Duration>) -> Finding {
    let median = times.get(times.len() / 2).copied().unwrap_or_default();
    let max = times.last().copied().unwrap_or_default();
    let millis = |time: Duration| format!("{:.1} ms", time.as_secs_f64() * 1000.0);
    let message = format!(
        "median {}, max {} over {} syncs",
        millis(median),
        millis(max),
        times.len()
    );
    if median > SLOW_SYNC {
        let remedy =
            "each execution waits for two syncs; move the store to a faster disk (store.url)";
        return Finding::warning("store sync", message, remedy);
    }
    Finding::ok("store sync", message)
}
