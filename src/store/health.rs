//! The periodic store check, which suspends claims on data loss or low capacity.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

use super::{
    Store,
    suspension::{AdmissionStore, SuspendReason, Suspensions},
    usage::Space,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The result of [`Store::health`].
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

/// Wraps `store` so that claims are suspended on data loss or low capacity.
///
/// Runs one check before returning, then checks in the background until the returned store is dropped.
pub async fn with_admission(store: Arc<dyn Store>) -> Arc<AdmissionStore> {
    let (admission, recheck) = (Arc::new(Suspensions::unverified()), Arc::new(Notify::new()));
    let mut checker = HealthChecker {
        store: Arc::clone(&store),
        admission: Arc::clone(&admission),
        recheck: Arc::clone(&recheck),
        grace_until: Instant::now(),
        quarantine_until: Instant::now(),
    };
    checker.check().await;
    let task = tokio::spawn(checker.run()).abort_handle();
    Arc::new(AdmissionStore::new(store, admission, recheck).with_checker(task))
}

/// The background task that polls the store and suspends or resumes claims.
struct HealthChecker {
    store: Arc<dyn Store>,
    admission: Arc<Suspensions>,
    recheck: Arc<Notify>,
    /// When claims may start on a store that was found empty.
    grace_until: Instant,
    quarantine_until: Instant,
}

impl HealthChecker {
    async fn run(mut self) {
        loop {
            // Wake up early if a timed suspension ends before the next regular check.
            let next = [self.grace_until, self.quarantine_until].into_iter().filter(|end| *end > Instant::now()).min();
            let delay = next.map_or(CHECK_INTERVAL, |end| CHECK_INTERVAL.min(end - Instant::now()));
            let _ = timeout(delay, self.recheck.notified()).await;
            self.check().await;
        }
    }

    async fn check(&mut self) {
        self.admission.usage.begin_check();
        // After a failure, claims stay as they are. Each claim checks for data loss itself.
        if let Ok(status) = self.store.health().await {
            self.apply(status);
        }
    }

    fn apply(&mut self, status: Health) {
        let Health { grace_period, data_loss, low_capacity, space } = status;
        self.admission.usage.finish_check(space);
        let now = Instant::now();
        self.grace_until = self.grace_until.max(now + grace_period);

        if let Some(data_loss) = &data_loss {
            self.quarantine_until = self.quarantine_until.max(now + data_loss.quarantine_left);
        }
        if self.quarantine_until > now {
            let message = data_loss.map_or_else(|| "the store lost data".to_owned(), |data_loss| data_loss.message);
            self.admission.suspend(SuspendReason::DataLoss, &message);
        } else {
            self.admission.resume(SuspendReason::DataLoss);
        }

        for reason in [SuspendReason::Full, SuspendReason::LowDisk] {
            match &low_capacity {
                Some(low_capacity) if low_capacity.reason == reason => {
                    self.admission.suspend(reason, &low_capacity.message)
                }
                Some(_) | None => self.admission.resume(reason),
            }
        }

        // Last, so that claims are not admitted before the other reasons are set.
        if self.grace_until > now {
            let message = "the store is empty; waiting for other instances to report whether it had records";
            self.admission.suspend(SuspendReason::DataUnverified, message);
        } else {
            self.admission.resume(SuspendReason::DataUnverified);
        }
    }
}

#[cfg(test)]
mod tests;
