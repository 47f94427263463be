//! Decides whether `store.max_size` and the free disk space allow new claims.

use std::path::Path;

use rustix::fs::statvfs;

use crate::store::checks::{
    health::LowCapacity,
    suspension::SuspendReason,
    usage::{Space, format_mib},
};

/// The disk's size divided by this, within the bounds below, is reserved for the responses of
/// requests in flight.
const RESERVE_DIVISOR: u64 = 20;
const MIN_RESERVE: u64 = 16 << 20;
const MAX_RESERVE: u64 = 256 << 20;

/// Checks whether `store.max_size` and the free disk space allow new claims.
///
/// Usage is the size of the pages in use, not the file length, because the file reuses freed pages
/// without shrinking.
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

    pub(super) fn disk_free(&self) -> Option<u64> {
        self.disk.map(|disk| disk.free)
    }

    /// Returns `used` with the lower of two limits: `store.max_size`, and the size that the disk
    /// allows.
    pub(super) fn measure(&self, used: u64) -> Space {
        let available = self
            .disk
            .map_or(u64::MAX, |disk| disk.free.saturating_sub(disk.reserve()));
        Space {
            used,
            limit: self.max_size.min(used.saturating_add(available)),
        }
    }

    /// Returns the reason to reject new claims, if space is low. `used` is the store's usage in
    /// bytes.
    pub(super) fn low_capacity(&self, used: u64) -> Option<LowCapacity> {
        if let Some(disk) = self.disk.filter(|disk| disk.free < disk.reserve()) {
            let (free, reserve) = (format_mib(disk.free), format_mib(disk.reserve()));
            let message = format!(
                "the store's disk has {free} free, less than the {reserve} reserved for requests \
                 in flight; free disk space or move the store (store.url)"
            );
            return Some(LowCapacity {
                reason: SuspendReason::LowDisk,
                message,
            });
        }
        (used >= self.max_size).then(|| LowCapacity {
            reason: SuspendReason::Full,
            message: format!(
                "the store uses {} and its limit is {}; raise store.max_size or shorten \
                 `retention`",
                format_mib(used),
                format_mib(self.max_size)
            ),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn claims_stop_at_max_size_and_resume_below_it() {
        let space = SpaceLimits::new(10 * MIB);
        assert_eq!(space.low_capacity(0), None);
        let low_capacity = space
            .low_capacity(10 * MIB)
            .expect("the store should be full");
        assert_eq!(low_capacity.reason, SuspendReason::Full);
        assert!(
            low_capacity.message.contains("store.max_size")
                && low_capacity.message.contains("10.0 MiB"),
            "{}",
            low_capacity.message
        );
        assert_eq!(space.low_capacity(10 * MIB - 1), None);
    }

    #[test]
    fn disk_reserve_scales_with_disk_size() {
        let low_capacity_for = |free, size| {
            SpaceLimits {
                disk: Some(DiskStats { free, size }),
                ..SpaceLimits::new(MIB)
            }
            .low_capacity(0)
        };
        for (size, reserve) in [
            (100 * MIB, 16 * MIB),
            (1000 * MIB, 50 * MIB),
            (1 << 40, 256 * MIB),
        ] {
            assert_eq!(low_capacity_for(reserve, size), None, "{size}");
            assert_eq!(
                low_capacity_for(reserve - 1, size).map(|low_capacity| low_capacity.reason),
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
        let disk = Some(DiskStats {
            free: 20 * MIB,
            size: 100 * MIB,
        });
        let limit = |max_size| SpaceLimits { disk, max_size }.measure(MIB).limit;
        assert_eq!((limit(2 * MIB), limit(50 * MIB)), (2 * MIB, 5 * MIB));
    }
}
