//! The embedded store's monotonic clock, measured from the Unix epoch.
//!
//! A forward jump of the wall clock would expire leases and records early. The wall clock is therefore used only on the
//! first start after a reboot. From then on, time advances with the boot clock, which includes system sleep, even
//! across process restarts.

use std::{
    sync::LazyLock,
    time::{Duration, SystemTime},
};

use crate::{idempotency::StoreTime, runtime::boot_time::since_boot};

/// The clock readings taken when the store is opened.
#[derive(Clone, Copy, Debug)]
pub(super) struct StartupTime {
    /// Wall-clock time since the Unix epoch.
    pub(super) wall: Duration,
    pub(super) boot_id: Option<u64>,
}

/// Simultaneous readings of the store's clock and the time since boot, saved so that a restart can resume the clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClockSample {
    pub(super) boot_id: u64,
    pub(super) since_boot: Duration,
    pub(super) time: StoreTime,
}

/// A clock that never goes backwards, even across restarts.
#[derive(Clone, Debug)]
pub(super) struct Clock {
    /// Store time at startup.
    base: Duration,
    /// Boot clock at startup.
    started: Duration,
}

impl Clock {
    /// Continues from `previous` if it is from the same boot, and otherwise from the wall clock. Never starts before
    /// `latest`, the latest time in the files.
    pub(super) fn new(now: StartupTime, previous: Option<ClockSample>, latest: StoreTime) -> Self {
        let started = since_boot();
        let same_boot = previous.filter(|sample| now.boot_id == Some(sample.boot_id) && sample.since_boot <= started);
        let base = same_boot.map_or(now.wall, |sample| sample.time.0.saturating_add(started - sample.since_boot));
        Self { base: base.max(latest.0), started }
    }

    pub(super) fn now(&self) -> StoreTime {
        StoreTime(self.base.saturating_add(since_boot().saturating_sub(self.started)))
    }
}

impl StartupTime {
    pub(super) fn current() -> Self {
        Self { wall: SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default(), boot_id: boot_id() }
    }
}

impl ClockSample {
    /// Pairs `time` with the current boot clock.
    pub(super) fn now(time: StoreTime) -> Option<Self> {
        Some(Self { boot_id: boot_id()?, since_boot: since_boot(), time })
    }
}

/// Returns the first 64 bits of the kernel's random boot ID.
fn boot_id() -> Option<u64> {
    static BOOT_ID: LazyLock<Option<u64>> = LazyLock::new(|| {
        let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        u64::from_str_radix(id.replace('-', "").get(..16)?, 16).ok()
    });
    *BOOT_ID
}
