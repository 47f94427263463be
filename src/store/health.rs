//! The reports of the periodic store check, and the suspensions that follow from them.

use std::time::Duration;

use tokio::time::Instant;

use super::{
    suspension::{SuspendReason, Suspensions},
    usage::Space,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The result of [`Backend::health`](super::Backend::health).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// Time until claims may start on a store that was found empty, or zero.
    pub grace_period: Duration,
    /// Set while new claims are suspended because the store lost records.
    pub data_loss: Option<DataLoss>,
    /// Set while the store has too little space for new claims.
    pub low_capacity: Option<LowCapacity>,
    /// The usage and size limit, or `None` if the store has no limit or frees space by eviction.
    pub space: Option<Space>,
    /// How many data losses this instance has detected, or learned of from other instances.
    pub data_losses: u64,
    /// Whether records are spread over shards that fail independently. If so, a claim that the backend refuses with
    /// [`StoreError::Suspended`](super::StoreError::Suspended) says nothing about other claims.
    pub is_sharded: bool,
}

/// A report that the store lost records before they expired.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataLoss {
    /// The cause and remedy, for the log.
    pub message: String,
    /// Time until new claims may resume.
    pub quarantine_left: Duration,
}

/// A report that the store is nearly out of space.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LowCapacity {
    /// [`SuspendReason::Full`] or [`SuspendReason::LowDisk`].
    pub reason: SuspendReason,
    /// The current usage and remedy, for the log.
    pub message: String,
}

/// Suspends and resumes claims according to a series of [`Health`] reports.
#[derive(Debug, Default)]
pub(super) struct HealthTracker {
    /// When claims may start on a store that was found empty.
    grace_until: Option<Instant>,
    /// When claims may resume after a data loss.
    quarantine_until: Option<Instant>,
}

impl HealthTracker {
    /// Returns the time until the next check, which is early if a timed suspension ends before the regular one.
    pub(super) fn next_check(&self) -> Duration {
        let now = Instant::now();
        let ends = [self.grace_until, self.quarantine_until].into_iter().flatten().filter(|end| *end > now);
        ends.fold(CHECK_INTERVAL, |delay, end| delay.min(end - now))
    }

    pub(super) fn apply(&mut self, health: &Health, suspensions: &Suspensions) {
        let now = Instant::now();
        let data_loss = health.data_loss.as_ref();
        // A report can extend a timed suspension, but not shorten it. `max` prefers any time to `None`.
        self.quarantine_until = self.quarantine_until.max(data_loss.map(|loss| now + loss.quarantine_left));
        if self.quarantine_until.is_some_and(|end| end > now) {
            suspensions.suspend(SuspendReason::DataLoss, data_loss.map_or("the store lost data", |loss| &loss.message));
        } else {
            suspensions.resume(SuspendReason::DataLoss);
        }

        for reason in [SuspendReason::Full, SuspendReason::LowDisk] {
            match &health.low_capacity {
                Some(low) if low.reason == reason => suspensions.suspend(reason, &low.message),
                Some(_) | None => suspensions.resume(reason),
            }
        }

        // `DataUnverified` is set at startup. Lift it last, so that no claim starts before the other reasons are set.
        self.grace_until = self.grace_until.max(Some(now + health.grace_period));
        if self.grace_until.is_some_and(|end| end > now) {
            let message = "the store is empty; waiting for other instances to report whether it had records";
            suspensions.suspend(SuspendReason::DataUnverified, message);
        } else {
            suspensions.resume(SuspendReason::DataUnverified);
        }
    }
}
