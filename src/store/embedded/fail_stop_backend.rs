//! A redb storage backend that stops writing to its file after the first I/O error.
//!
//! After a failed write or sync the file's contents are unknown, and a retry may falsely succeed because the kernel has
//! dropped the dirty pages. Later writes are buffered in memory so that redb can still read consistent data. They
//! appear to succeed, so callers must check the [`FailureLatch`] after each commit.

use std::{
    fmt, io,
    ops::Bound,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use redb::{BackendError, StorageBackend};

use crate::failpoint::{self, Point};

/// A backend that stays readable after a write error. Clones share state.
pub(super) struct FailStopBackend<B> {
    shared: Arc<Shared<B>>,
}

struct Shared<B> {
    file: B,
    failure: FailureLatch,
    buffered: Mutex<BufferedWrites>,
    incremental_sync: AtomicBool,
    unsynced_bytes: AtomicU64,
    next_sync_at: Mutex<Instant>,
}

/// Bytes per incremental sync. Syncing several MiB of scattered pages at once would delay journal syncs on the same
/// disk by 10 to 30 ms.
const INCREMENTAL_SYNC_BYTES: u64 = 64 << 10;
/// After an incremental sync that took time `t`, the next waits at least `t / SYNC_GAP_DIVISOR`, so slow disks sync
/// less often. A much longer wait would let enough pages accumulate to make the next sync slow too.
const SYNC_GAP_DIVISOR: u32 = 16;

/// The first fatal error of a store. Once it is set, neither the database nor the journal is written again. Clones
/// share state.
#[derive(Clone, Debug, Default)]
pub(super) struct FailureLatch(Arc<OnceLock<String>>);

impl FailureLatch {
    pub(super) fn reason(&self) -> Option<&str> {
        self.0.get().map(String::as_str)
    }

    /// Records `reason` unless a failure is already recorded.
    pub(super) fn set(&self, reason: String) {
        let _ = self.0.set(reason);
    }
}

/// Changes made after the failure, held only in memory.
#[derive(Default)]
struct BufferedWrites {
    /// The length redb last set.
    len: Option<u64>,
    /// The smallest length redb has set. File contents beyond it read as zeros, even if the length grows again.
    min_len: Option<u64>,
    /// Offsets and data, oldest first. Bounded by one transaction, because no new one starts after a failure.
    writes: Vec<(u64, Vec<u8>)>,
}

impl BufferedWrites {
    fn resize(&mut self, len: u64) {
        self.len = Some(len);
        self.min_len = Some(self.min_len.map_or(len, |min_len| min_len.min(len)));
        for (at, bytes) in &mut self.writes {
            bytes.truncate(usize::try_from(len.saturating_sub(*at)).unwrap_or(usize::MAX));
        }
    }
}

impl<B> Clone for FailStopBackend<B> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared) }
    }
}

impl<B> fmt::Debug for FailStopBackend<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FailStopBackend").field("failure", &self.shared.failure).finish_non_exhaustive()
    }
}

impl<B: StorageBackend> FailStopBackend<B> {
    pub(super) fn new(file: B, failure: FailureLatch) -> Self {
        let (incremental_sync, unsynced_bytes) = (AtomicBool::new(false), AtomicU64::new(0));
        let (buffered, next_sync_at) = (Mutex::default(), Mutex::new(Instant::now()));
        Self { shared: Arc::new(Shared { file, failure, buffered, incremental_sync, unsynced_bytes, next_sync_at }) }
    }

    /// Sets whether large transactions are synced in small steps, letting journal syncs run in between.
    pub(super) fn set_incremental_sync(&self, incremental_sync: bool) {
        self.shared.incremental_sync.store(incremental_sync, Relaxed);
    }

    fn failure(&self) -> Option<&str> {
        self.shared.failure.reason()
    }

    /// Applies `operation` to the file. Returns `None` if this or an earlier operation failed.
    fn modify(&self, context: &str, operation: impl FnOnce(&B) -> io::Result<()>) -> Option<()> {
        if self.failure().is_some() {
            return None;
        }
        match operation(&self.shared.file) {
            Ok(()) => Some(()),
            Err(error) => {
                self.shared.failure.set(format!("{context}: {error}"));
                None
            }
        }
    }

    fn buffered(&self) -> MutexGuard<'_, BufferedWrites> {
        self.shared.buffered.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<B: StorageBackend> StorageBackend for FailStopBackend<B> {
    fn len(&self) -> io::Result<u64> {
        if self.failure().is_some()
            && let Some(len) = self.buffered().len
        {
            return Ok(len);
        }
        self.shared.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        if self.failure().is_none() {
            return read_with_retry(|| self.shared.file.read(offset, out));
        }
        let buffered = self.buffered();
        // Buffered writes may extend past the end of the real file.
        let end = self.shared.file.len()?.min(buffered.min_len.unwrap_or(u64::MAX));
        let available = end.saturating_sub(offset).min(out.len() as u64) as usize;
        let (from_file, beyond) = out.split_at_mut(available);
        if !from_file.is_empty() {
            self.shared.file.read(offset, from_file)?;
        }
        beyond.fill(0);
        for (at, bytes) in &buffered.writes {
            copy_overlap(offset, out, *at, bytes);
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        failpoint::hit(Point::DiskWrite);
        if self.modify("cannot resize the file", |file| file.set_len(len)).is_none() {
            self.buffered().resize(len);
        }
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        failpoint::hit(Point::DiskSync);
        self.shared.unsynced_bytes.store(0, Relaxed);
        self.modify("cannot sync the file", B::sync_data);
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        failpoint::hit(Point::DiskWrite);
        if self.modify("cannot write to the file", |file| file.write(offset, data)).is_none() {
            self.buffered().writes.push((offset, data.to_vec()));
        }
        let length = data.len() as u64;
        let unsynced_bytes = self.shared.unsynced_bytes.fetch_add(length, Relaxed) + length;
        if unsynced_bytes >= INCREMENTAL_SYNC_BYTES && self.shared.incremental_sync.load(Relaxed) {
            let mut next_sync_at = self.shared.next_sync_at.lock().unwrap_or_else(PoisonError::into_inner);
            let started = Instant::now();
            if started >= *next_sync_at {
                self.sync_data()?;
                let end = Instant::now();
                *next_sync_at = end + (end - started) / SYNC_GAP_DIVISOR;
            }
        }
        Ok(())
    }

    fn close(&self) -> io::Result<()> {
        self.shared.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.shared.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.shared.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.shared.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.shared.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.shared.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.shared.file.query_lock_range(start, end)
    }
}

/// Retries a failed read, because redb treats any I/O error as fatal. Unlike writes, reads are safe to retry.
fn read_with_retry(mut read: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    for delay_ms in [1, 10, 100] {
        match read() {
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => {
                thread::sleep(Duration::from_millis(delay_ms))
            }
            done => return done,
        }
    }
    read()
}

/// Copies the overlapping range of `bytes` (at file offset `at`) into `out` (at file offset `offset`).
fn copy_overlap(offset: u64, out: &mut [u8], at: u64, bytes: &[u8]) {
    let begin = at.max(offset);
    let end = at.saturating_add(bytes.len() as u64).min(offset.saturating_add(out.len() as u64));
    if begin >= end {
        return;
    }
    let length = (end - begin) as usize;
    let (from, to) = ((begin - at) as usize, (begin - offset) as usize);
    out[to..to + length].copy_from_slice(&bytes[from..from + length]);
}

#[cfg(test)]
mod tests;
