//! Decides whether `store.max_size` and the free disk space allow new claims.

use std::path::Path;

use bytesize::ByteSize;
use rustix::fs::statvfs;

use crate::store::checks::{health::LowCapacity, suspension::SuspendReason, usage::Space};

/// A twentieth of the disk is reserved for the responses of requests in flight, but at least
/// [`MIN_RESERVE`] and at most [`MAX_RESERVE`] bytes.
const RESERVE_DIVISOR: u64 = 20;
const MIN_RESERVE: u64 = 16 << 20;
const MAX_RESERVE: u64 = 256 << 20;

/// The two limits on the store's usage: `store.max_size`, and the free disk space.
///
/// Usage is the size of the pages in use, not the file length, because the file reuses freed pages
/// without shrinking.
#[derive(Clone, Debug)]
pub(super) struct SpaceLimits {
    /// `store.max_size` in bytes.
    max_size: u64,
    /// This is `None` until [`Self::refresh`] succeeds.
    disk: Option<DiskStats>,
}

/// File system space in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct DiskStats {
    free: u64,
    size: u64,
}

impl DiskStats {
    /// Returns the free space below which new claims are rejected.
    fn reserve(self) -> u64 {
        (self.size / RESERVE_DIVISOR).clamp(MIN_RESERVE, MAX_RESERVE)
    }
}

impl SpaceLimits {
    pub(super) fn new(max_size: u64) -> Self {
        Self {
            max_size,
            disk: None,
        }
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

    /// Returns the free disk space in bytes, if it is known.
    pub(super) fn disk_free(&self) -> Option<u64> {
        self.disk.map(|disk| disk.free)
    }

    /// Returns `used` with the lower of two limits: `store.max_size`, and the size that the disk
    /// allows.
    pub(super) fn measure(&self, used: u64) -> Space {
        let available = match self.disk {
            Some(disk) => disk.free.saturating_sub(disk.reserve()),
            None => u64::MAX,
        };
        let disk_limit = used.saturating_add(available);

        Space {
            used,
            limit: self.max_size.min(disk_limit),
        }
    }

    /// Returns the reason to reject new claims, if space is low. `used` is the store's usage in
    /// bytes.
    pub(super) fn low_capacity(&self, used: u64) -> Option<LowCapacity> {
        if let Some(disk) = self.disk
            && disk.free < disk.reserve()
        {
            let free = ByteSize(disk.free);
            let reserve = ByteSize(disk.reserve());
            let message = format!(
                "the store's disk has {free} free, less than the {reserve} reserved for requests \
                 in flight; free disk space or move the store with `oncegate migrate`"
            );
            return Some(LowCapacity {
                reason: SuspendReason::LowDisk,
                message,
            });
        }

        if used >= self.max_size {
            let used = ByteSize(used);
            let limit = ByteSize(self.max_size);
            let message = format!(
                "the store uses {used} and its limit is {limit}; raise store.max_size or shorten \
                 `retention`"
            );
            return Some(LowCapacity {
                reason: SuspendReason::Full,
                message,
            });
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn limits(max_size: u64, disk: DiskStats) -> SpaceLimits {
        SpaceLimits {
            max_size,
            disk: Some(disk),
        }
    }

    #[test]
    fn claims_stop_at_max_size_and_resume_below_it() {
        let space = SpaceLimits::new(10 * MIB);
        assert_eq!(space.low_capacity(0), None);

        let full = space
            .low_capacity(10 * MIB)
            .expect("the store should be full");
        assert_eq!(full.reason, SuspendReason::Full);
        assert!(full.message.contains("store.max_size"), "{}", full.message);
        assert!(full.message.contains("10.0 MiB"), "{}", full.message);

        assert_eq!(space.low_capacity(10 * MIB - 1), None);
    }

    #[test]
    fn disk_reserve_scales_with_disk_size() {
        // The reserve is the minimum, a twentieth of the disk, and the maximum.
        for (size, reserve) in [
            (100 * MIB, 16 * MIB),
            (1000 * MIB, 50 * MIB),
            (1 << 40, 256 * MIB),
        ] {
            let reason_with = |free| {
                let space = limits(MIB, DiskStats { free, size });
                space.low_capacity(0).map(|low| low.reason)
            };

            assert_eq!(reason_with(reserve), None, "{size}");
            assert_eq!(
                reason_with(reserve - 1),
                Some(SuspendReason::LowDisk),
                "{size}"
            );
        }
    }

    #[test]
    fn refresh_reads_disk_stats_and_ignores_errors() {
        let mut space = SpaceLimits::new(MIB);

        space.refresh(Path::new("/"));
        let disk = space.disk.expect("statvfs should succeed on /");
        assert!(disk.free <= disk.size && disk.size > 0, "{disk:?}");

        space.refresh(Path::new("/nowhere/at/all"));
        assert_eq!(space.disk, Some(disk));
    }

    #[test]
    fn limit_is_the_lower_of_max_size_and_the_disk() {
        // This disk has a reserve of 16 MiB, so the store can grow by 4 MiB.
        let disk = DiskStats {
            free: 20 * MIB,
            size: 100 * MIB,
        };
        let used = MIB;

        assert_eq!(limits(2 * MIB, disk).measure(used).limit, 2 * MIB);
        assert_eq!(limits(50 * MIB, disk).measure(used).limit, 5 * MIB);
    }
}
