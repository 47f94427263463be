//! Checks whether `store.max_size` and the free disk space allow new claims.
//!
//! Usage is the size of the pages in use, not the file length, because the file reuses freed pages without shrinking.

use std::path::Path;

use rustix::fs::statvfs;

use crate::store::{health::LowCapacity, suspension::SuspendReason, usage::Space};

/// A fraction of the disk, within these bounds, is reserved for storing the responses of requests in flight.
const RESERVE_DIVISOR: u64 = 20;
const MIN_RESERVE: u64 = 16 << 20;
const MAX_RESERVE: u64 = 256 << 20;

#[derive(Clone, Debug)]
pub(super) struct SpaceLimits {
    /// `store.max_size`
    max_size: u64,
    /// `None` until [`Self::refresh`] succeeds.
    disk: Option<DiskStats>,
}

/// File system space in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct DiskStats {
    free: u64,
    size: u64,
}

impl DiskStats {
    fn reserve(self) -> u64 {
        (self.size / RESERVE_DIVISOR).clamp(MIN_RESERVE, MAX_RESERVE)
    }
}

impl SpaceLimits {
    pub(super) fn new(max_size: u64) -> Self {
        Self { max_size, disk: None }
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

    pub(super) fn disk_free(&self) -> Option<u64> {
        self.disk.map(|disk| disk.free)
    }

    /// Returns `used` with the lower of two limits: `store.max_size`, and the size that the disk allows.
    pub(super) fn measure(&self, used: u64) -> Space {
        let available = self.disk.map_or(u64::MAX, |disk| disk.free.saturating_sub(disk.reserve()));
        Space { used, limit: self.max_size.min(used.saturating_add(available)) }
    }

    /// Returns the reason to reject new claims, if space is low. `used` is the store's usage in bytes.
    pub(super) fn low_capacity(&self, used: u64) -> Option<LowCapacity> {
        if let Some(disk) = self.disk {
            let (free, reserve) = (disk.free, disk.reserve());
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
        (used >= self.max_size).then(|| LowCapacity {
            reason: SuspendReason::Full,
            message: format!(
                "the store uses {} and its limit is {}; raise store.max_size or shorten `retention`",
                mebibytes(used),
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
