//! Checks whether `store.max_size` and the free disk space allow new claims.
//!
//! Usage is the total size of the records, not the file length, because the file reuses freed pages without shrinking.

use std::path::Path;

use rustix::fs::statvfs;

use crate::store::{admission::SuspendReason, config_check::LowCapacity};

/// redb's page size. Larger values occupy a power-of-two number of pages.
const PAGE: u64 = 4096;
/// Bytes for a record's ID and index entries.
const RECORD_OVERHEAD: u64 = 192;

/// A fraction of the disk, within these bounds, is reserved for storing the responses of requests in flight.
const RESERVE_DIVISOR: u64 = 20;
const MIN_RESERVE: u64 = 16 << 20;
const MAX_RESERVE: u64 = 256 << 20;

/// Returns the estimated database bytes for a row of `len` bytes, or zero for `None`.
pub(super) fn stored_size(len: Option<usize>) -> u64 {
    let Some(len) = len else { return 0 };
    let bytes = len as u64 + RECORD_OVERHEAD;
    if bytes <= PAGE / 2 { bytes } else { bytes.div_ceil(PAGE).next_power_of_two() * PAGE }
}

#[derive(Clone, Debug)]
pub(super) struct SpaceUsage {
    /// `store.max_size`
    max_size: u64,
    /// Bytes used by all records.
    used: u64,
    /// `None` until [`Self::refresh`] succeeds.
    disk: Option<DiskStats>,
}

/// File system space in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct DiskStats {
    free: u64,
    size: u64,
}

impl SpaceUsage {
    pub(super) fn new(max_size: u64, used: u64) -> Self {
        Self { max_size, used, disk: None }
    }

    pub(super) fn set_used(&mut self, used: u64) {
        self.used = used;
    }

    /// Updates the statistics of the file system at `path`, keeping the old values on error.
    pub(super) fn refresh(&mut self, path: &Path) {
        if let Ok(stats) = statvfs(path) {
            self.disk = Some(DiskStats {
                free: stats.f_bavail.saturating_mul(stats.f_frsize),
                size: stats.f_blocks.saturating_mul(stats.f_frsize),
            });
        }
    }

    pub(super) fn disk_size(&self) -> Option<u64> {
        self.disk.map(|disk| disk.size)
    }

    pub(super) fn disk_free(&self) -> Option<u64> {
        self.disk.map(|disk| disk.free)
    }

    /// Returns the reason to reject new claims, if space is low.
    pub(super) fn low_capacity(&self) -> Option<LowCapacity> {
        if let Some(DiskStats { free, size }) = self.disk {
            let reserve = (size / RESERVE_DIVISOR).clamp(MIN_RESERVE, MAX_RESERVE);
            if free < reserve {
                let message = format!(
                    "the store's disk has {} free, less than the {} reserved for requests in flight; free disk space \
                     or move the store (store.url)",
                    mebibytes(free),
                    mebibytes(reserve)
                );
                return Some(LowCapacity { reason: SuspendReason::LowDisk, message });
            }
        }
        (self.used >= self.max_size).then(|| LowCapacity {
            reason: SuspendReason::Full,
            message: format!(
                "the store uses {} and its limit is {}; raise store.max_size or shorten `retention`",
                mebibytes(self.used),
                mebibytes(self.max_size)
            ),
        })
    }
}

fn mebibytes(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}

#[cfg(test)]
mod tests;
