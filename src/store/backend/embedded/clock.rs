//! The embedded store's monotonic clock, measured from the Unix epoch.
//!
//! A forward jump of the wall clock would expire leases and records early. The wall clock is
//! therefore used only on the first start after a reboot. From then on, time advances with the boot
//! clock, which includes system sleep, even across process restarts.

use std::{
    sync::LazyLock,
    time::{Duration, SystemTime},
};

use oncegate_core::idempotency::StoreTime;

use crate::runtime::boot_time::since_boot;

/// A longer gap since the last write is logged, because it may indicate a wrong system clock.
const DOWNTIME_WARNING: Duration = Duration::from_secs(12 * 3600);

/// The clock readings taken when the store is opened.
#[derive(Clone, Copy, Debug)]
pub(super) struct StartupTime {
    /// Wall-clock time since the Unix epoch.
    pub(super) wall: Duration,
    pub(super) boot_id: Option<u64>,
}

/// Simultaneous readings of the store's clock and the time since boot, saved so that a restart can
/// resume the clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClockSample {
    pub(super) boot_id: Option<u64>,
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
    /// Continues from `previous` if it is from the same boot, and otherwise from the wall clock.
    /// Never starts before `previous`.
    pub(super) fn new(now: StartupTime, previous: Option<ClockSample>) -> Self {
        let started = since_boot();
        let Some(previous) = previous else {
            return Self {
                base: now.wall,
                started,
            };
        };
        let downtime = match started.checked_sub(previous.since_boot) {
            Some(elapsed) if now.boot_id.is_some() && now.boot_id == previous.boot_id => elapsed,
            Some(_) | None => now.wall.saturating_sub(previous.time.0),
        };
        if downtime > DOWNTIME_WARNING {
            tracing::warn!(
                hours = downtime.as_secs() / 3600,
                "the store has been unused for a long time according to the system clock; keys \
                 past their retention have expired and will execute again if retried"
            );
        }
        Self {
            base: previous.time.0.saturating_add(downtime),
            started,
        }
    }

    pub(super) fn sample(&self) -> ClockSample {
        ClockSample {
            boot_id: boot_id(),
            time: self.now(),
            since_boot: since_boot(),
        }
    }

    pub(super) fn now(&self) -> StoreTime {
        StoreTime(
            self.base
                .saturating_add(since_boot().saturating_sub(self.started)),
        )
    }
}

impl StartupTime {
    pub(super) fn current() -> Self {
        Self {
            wall: SystemTime::now()
                .duration_since(SystemTime::UNIX_EPOCH)
                .unwrap_or_default(),
            boot_id: boot_id(),
        }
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
