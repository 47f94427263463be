//! The embedded store's monotonic clock, measured from the Unix epoch.
//!
//! A forward jump of the wall clock would expire leases and records early. The wall clock is
//! therefore used only on the first start after a reboot. From then on, time advances with the boot
//! clock, which includes system sleep, even across process restarts.

use std::time::{Duration, SystemTime};

use oncegate_core::idempotency::StoreTime;

use crate::{runtime::boot_time::since_boot, sys::boot_id};

const SECONDS_PER_HOUR: u64 = 3600;

/// A longer gap since the last write is logged, because it may indicate a wrong system clock.
const DOWNTIME_WARNING: Duration = Duration::from_secs(12 * SECONDS_PER_HOUR);

/// The clock readings taken when the store is opened.
#[derive(Clone, Copy, Debug)]
pub(super) struct StartupTime {
    /// The wall-clock time since the Unix epoch.
    pub(super) wall: Duration,
    /// Identifies the current boot of the machine, if the kernel reports that.
    pub(super) boot_id: Option<u64>,
}

impl StartupTime {
    pub(super) fn current() -> Self {
        let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        Self {
            wall: since_epoch.unwrap_or_default(),
            boot_id: boot_id(),
        }
    }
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
    time_at_start: Duration,
    since_boot_at_start: Duration,
}

impl Clock {
    /// Continues from `previous` if it is from the same boot, and otherwise from the wall clock.
    /// Never starts before `previous`.
    pub(super) fn new(startup: StartupTime, previous: Option<ClockSample>) -> Self {
        let since_boot_at_start = since_boot();
        let Some(previous) = previous else {
            return Self {
                time_at_start: startup.wall,
                since_boot_at_start,
            };
        };

        let is_same_boot = startup.boot_id.is_some() && startup.boot_id == previous.boot_id;
        // Within one boot, the boot clock gives the time since the last write. After a reboot only
        // the wall clock can, and if it is behind the store's clock, no time has passed.
        let downtime = match since_boot_at_start.checked_sub(previous.since_boot) {
            Some(elapsed) if is_same_boot => elapsed,
            Some(_) | None => startup.wall.saturating_sub(previous.time.0),
        };
        if downtime > DOWNTIME_WARNING {
            tracing::warn!(
                hours = downtime.as_secs() / SECONDS_PER_HOUR,
                "the store has been unused for a long time according to the system clock; keys \
                 past their retention have expired and will execute again if retried"
            );
        }

        Self {
            time_at_start: previous.time.0.saturating_add(downtime),
            since_boot_at_start,
        }
    }

    pub(super) fn now(&self) -> StoreTime {
        let elapsed = since_boot().saturating_sub(self.since_boot_at_start);
        StoreTime(self.time_at_start.saturating_add(elapsed))
    }

    /// Returns the readings from which the next process can resume this clock.
    pub(super) fn sample(&self) -> ClockSample {
        ClockSample {
            boot_id: boot_id(),
            time: self.now(),
            since_boot: since_boot(),
        }
    }
}
