//! The results of the health poll, and the suspensions that follow from them.
//!
//! A store that is found empty is either new or has lost its records. Claims then wait for a *grace
//! period*, in which the instances that used the store earlier can report a loss.

use std::time::Duration;

use oncegate_core::data_loss::new_store::POLL_INTERVAL;
use tokio::time::Instant;

use super::{
    suspension::{SuspendReason, Suspensions},
    usage::{FILLING_RATIO, Space},
};

/// The usage must fall below this before the warning about a filling store is repeated.
const RELIEVED_RATIO: f64 = FILLING_RATIO - 0.05;

/// The result of [`Backend::health`](crate::store::Backend::health).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// Time until claims may start on a store that was found empty, or zero.
    pub grace_period: Duration,
    /// Set while the store has too little space for new claims, unless the backend refuses them
    /// itself.
    pub low_capacity: Option<LowCapacity>,
    /// Whether the store accepts no writes until the process restarts.
    pub is_frozen: bool,
    /// The usage and size limit, or `None` if the store has no limit or frees space by eviction.
    pub space: Option<Space>,
    /// How many data losses this instance has detected, or learned of from other instances.
    pub data_losses: u64,
}

/// A shortage of space in the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LowCapacity {
    /// [`SuspendReason::Full`] or [`SuspendReason::LowDisk`].
    pub reason: SuspendReason,
    /// The current usage and remedy, for the log.
    pub message: String,
}

/// Suspends and resumes claims according to each [`Health`].
#[derive(Debug, Default)]
pub(in crate::store) struct HealthTracker {
    grace_until: Option<Instant>,
    is_filling: bool,
}

impl HealthTracker {
    /// Returns the time until the next poll, which is early if the grace period ends before the
    /// regular one.
    pub(in crate::store) fn time_to_next_poll(&self) -> Duration {
        let now = Instant::now();
        match self.grace_until {
            Some(grace_until) if grace_until > now => POLL_INTERVAL.min(grace_until - now),
            Some(_) | None => POLL_INTERVAL,
        }
    }

    pub(in crate::store) fn apply(&mut self, health: &Health, suspensions: &Suspensions) {
        let now = Instant::now();

        self.warn_if_filling(health.space.map_or(0.0, Space::ratio));
        if health.is_frozen {
            suspensions.mark_frozen();
        }
        for reason in [SuspendReason::Full, SuspendReason::LowDisk] {
            match &health.low_capacity {
                Some(low) if low.reason == reason => suspensions.suspend(reason, &low.message),
                Some(_) | None => suspensions.resume(reason),
            }
        }

        // A later poll can extend the grace period, but cannot shorten it.
        let reported_end = now + health.grace_period;
        let grace_until = self.grace_until.unwrap_or(now).max(reported_end);
        self.grace_until = Some(grace_until);

        // An instance starts with claims suspended for `DataUnverified`. That is lifted only after
        // the loop above, so that no claim can start on a full store in between.
        if grace_until > now {
            let message =
                "the store is empty; waiting for other instances to report whether it had records";
            suspensions.suspend(SuspendReason::DataUnverified, message);
        } else {
            suspensions.resume(SuspendReason::DataUnverified);
        }
    }

    fn warn_if_filling(&mut self, ratio: f64) {
        if ratio < RELIEVED_RATIO {
            self.is_filling = false;
        } else if ratio >= FILLING_RATIO && !self.is_filling {
            self.is_filling = true;
            tracing::warn!(
                "the store is filling up, at {:.0}% of its limit; give it more space before it \
                 refuses new keys (docs/troubleshooting.md#the-store-is-filling)",
                ratio * 100.0
            );
        }
    }
}
