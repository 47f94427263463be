//! A monotonic clock that includes system suspend, used for leases and store timing.

use std::time::Duration;

use rustix::time::clock_gettime;

use crate::sys;

/// Returns the time since boot. It cannot be set and, unlike `Instant`, advances while the machine
/// is suspended.
pub(crate) fn since_boot() -> Duration {
    let now = clock_gettime(sys::BOOT_CLOCK);
    let seconds = u64::try_from(now.tv_sec).unwrap_or_default();
    let nanos = u32::try_from(now.tv_nsec).unwrap_or_default();
    Duration::new(seconds, nanos)
}

/// A point in time measured from boot. Unlike `Instant`, it advances while the machine is
/// suspended, as a lease in the store does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BootTime(Duration);

impl BootTime {
    pub(crate) fn now() -> Self {
        Self(since_boot())
    }

    pub(crate) fn elapsed(self) -> Duration {
        Self::now().since(self)
    }

    /// Returns the time from `earlier` to `self`, or zero if `earlier` is later.
    pub(crate) fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    pub(crate) fn as_millis(self) -> u64 {
        u64::try_from(self.0.as_millis()).unwrap_or(u64::MAX)
    }

    pub(crate) fn from_millis(millis: u64) -> Self {
        Self(Duration::from_millis(millis))
    }
}
