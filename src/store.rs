//! Record storage: one [`Store`] over a memory, embedded, PostgreSQL or Redis [`Backend`].
//!
//! A store provides compare-and-swap on records with expiry. It contains no policy:
//! [`oncegate_core::idempotency`] decides what to write and how to respond when the store fails.

pub(crate) mod backend;
pub(crate) mod checks;
mod credentials;
mod error;
mod listed;
pub(crate) mod migrate;
pub mod open;
pub(crate) mod retry;
mod rows;
mod settings;
mod swap;

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use oncegate_core::idempotency::{RecordId, StoredRecord, WallMillis};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::timeout};

pub use self::{
    backend::{
        Backend,
        listing::{Cursor, IndexProgress, ListedRecord, Page},
    },
    checks::health::Health,
    credentials::{Credentials, Rotation},
    error::{BusyReason, LoadError, OpenError, StoreError},
    open::{open, open_with_budget},
    settings::{ClusterAddress, Location, RedisAddress, RedisEndpoint, Settings},
};
use self::{
    backend::{
        Part, Row, Selection,
        listing::MAX_PAGE_SIZE,
        status::{InstanceId, StatusRead},
    },
    checks::{
        health::HealthTracker,
        identity::IdentityWatch,
        suspension::{SuspendReason, Suspensions},
        usage::{Usage, UsageEstimate},
    },
    rows::RowConverter,
};
pub(crate) use self::{
    credentials::CredentialSource,
    open::open_or_retry,
    settings::{ChannelBinding, PostgresAddress, QUARANTINE, SentinelAddress, SslMode},
};
use crate::{
    runtime::memory_budget::MemoryBudget,
    telemetry::{
        metrics::{StoreMetrics, StoreOp},
        timestamp,
    },
};

/// How many times a read starts on a record that keeps changing while it is being read.
const MAX_READ_ATTEMPTS: usize = 4;

/// The longest that a status may take to write, or may delay a report, whatever `store.timeout` is.
pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Linearizable record storage with expiry, timed by the backend's clock.
///
/// Every round trip finishes within `store.timeout`. The steps of a listing or of a large response
/// may also queue. Dropping a future leaves the result unknown, as with
/// [`StoreError::Indeterminate`]. Every method fails with a [`StoreError`] if the backend does.
pub struct Store {
    /// See [`Location::name`].
    pub(crate) name: &'static str,
    /// Empty while [`open_or_retry`] is still trying.
    backend: OnceLock<Box<dyn Backend>>,
    rows: RowConverter,
    suspensions: Arc<Suspensions>,
    identity: IdentityWatch,
    usage: UsageEstimate,
    /// Set by [`start_health_checks`](Self::start_health_checks).
    metrics: OnceLock<StoreMetrics>,
    /// Triggers an immediate health poll.
    recheck: Arc<Notify>,
    data_losses: AtomicU64,
    last_data_loss: Mutex<Option<WallMillis>>,
}

impl Store {
    /// Creates a store over `backend` that counts the responses it reads against `budget`.
    pub fn new(backend: Box<dyn Backend>, settings: &Settings, budget: &MemoryBudget) -> Self {
        Self {
            backend: OnceLock::from(backend),
            ..Self::without_backend(settings, budget)
        }
    }

    fn without_backend(settings: &Settings, budget: &MemoryBudget) -> Self {
        Self {
            name: settings.location.name(),
            backend: OnceLock::new(),
            rows: RowConverter::new(settings, budget),
            suspensions: Arc::default(),
            identity: IdentityWatch::new(&settings.location),
            usage: UsageEstimate::default(),
            metrics: OnceLock::new(),
            recheck: Arc::default(),
            data_losses: AtomicU64::new(0),
            last_data_loss: Mutex::default(),
        }
    }

    fn backend(&self) -> Result<&dyn Backend, StoreError> {
        match self.backend.get() {
            Some(backend) => Ok(backend.as_ref()),
            None => Err(StoreError::Unreachable(
                "it could not be opened; see the earlier error".into(),
            )),
        }
    }

    fn record_metrics<T>(&self, op: StoreOp, started: Instant, result: &Result<T, StoreError>) {
        if let Some(metrics) = self.metrics.get() {
            let error_kind = result.as_ref().err().map(StoreError::kind);
            metrics.record_operation(op, started.elapsed(), error_kind);
        }
    }

    /// Returns the record, if it exists and has not expired.
    pub async fn read(&self, id: &RecordId) -> Result<Option<StoredRecord>, StoreError> {
        let started = Instant::now();
        let result = Box::pin(self.read_unmetered(id)).await;
        self.record_metrics(StoreOp::Get, started, &result);
        result
    }

    async fn read_unmetered(&self, id: &RecordId) -> Result<Option<StoredRecord>, StoreError> {
        let head = self.backend()?.read(id, Part::Head).await?;
        self.read_from_head(id, head).await
    }

    async fn read_from_head(
        &self,
        id: &RecordId,
        mut head: Option<Row>,
    ) -> Result<Option<StoredRecord>, StoreError> {
        let backend = self.backend()?;

        for _ in 0..MAX_READ_ATTEMPTS {
            let Some(row) = head else {
                return Ok(None);
            };
            if let Some(stored) = self.rows.decode_whole(backend, id, row).await? {
                return Ok(Some(stored));
            }

            // The row changed or expired before its rest was read.
            head = backend
                .read(id, Part::Head)
                .await
                .map_err(StoreError::for_existing_record)?;
        }

        Err(StoreError::Indeterminate(
            "the record kept changing while it was being read".into(),
        ))
    }

    /// Returns a page of up to `limit` records, capped at [`MAX_PAGE_SIZE`], or `None` if the
    /// cursor is not from this store. The work per call is bounded regardless of the store's size.
    pub async fn list(
        &self,
        which: Selection,
        from: &Cursor,
        limit: usize,
    ) -> Result<Option<Page>, StoreError> {
        let started = Instant::now();
        let result = self.list_unmetered(which, from, limit).await;
        self.record_metrics(StoreOp::List, started, &result);
        result
    }

    /// Background tasks call this directly, to stay out of the latency and error metrics.
    async fn list_unmetered(
        &self,
        which: Selection,
        from: &Cursor,
        limit: usize,
    ) -> Result<Option<Page>, StoreError> {
        let page_size = limit.clamp(1, MAX_PAGE_SIZE);
        let Some(page) = self.backend()?.scan(which, from, page_size).await? else {
            return Ok(None);
        };

        let records = page.records.iter().map(|(id, row)| ListedRecord {
            id: *id,
            summary: self.rows.summary(id, row),
            whole_row: row.is_whole_in_scan().then(|| row.bytes.clone()),
        });
        Ok(Some(Page {
            records: records.collect(),
            next: page.next,
            is_complete: page.is_complete,
        }))
    }

    /// Continues to rebuild the index of unresolved records. See [`Backend::rebuild_index`].
    pub async fn rebuild_index(&self) -> Result<IndexProgress, StoreError> {
        self.backend()?.rebuild_index().await
    }

    /// Makes the rebuild of the index start over. See [`Backend::invalidate_index`].
    pub async fn invalidate_index(&self) -> Result<IndexProgress, StoreError> {
        self.backend()?.invalidate_index().await
    }

    /// Reads or conditionally replaces the stored ID settings.
    ///
    /// See [`Backend::swap_settings`] and [`checks::id_settings`].
    pub async fn swap_settings(
        &self,
        expected: Option<&[u8]>,
        new: Option<&[u8]>,
    ) -> Result<Option<Bytes>, StoreError> {
        self.backend()?.swap_settings(expected, new).await
    }

    /// See [`Backend::write_status`].
    pub(crate) async fn write_status(
        &self,
        id: &InstanceId,
        status: &[u8],
    ) -> Result<(), StoreError> {
        within(STATUS_TIMEOUT, self.backend()?.write_status(id, status)).await
    }

    /// See [`Backend::remove_status`].
    pub(crate) async fn remove_status(&self, id: &InstanceId) -> Result<(), StoreError> {
        self.backend()?.remove_status(id).await
    }

    /// See [`Backend::read_statuses`].
    pub(crate) async fn read_statuses(&self, max_wait: Duration) -> StatusRead {
        within(max_wait, self.backend()?.read_statuses()).await
    }

    /// Checks that the store is reachable and can accept claims. Used for readiness.
    pub async fn ping(&self) -> Result<(), StoreError> {
        // Two stores cause other errors, such as an apparent data loss, which would hide them.
        if self.suspensions.reason() == Some(SuspendReason::TwoStores) {
            return Err(StoreError::Suspended(SuspendReason::TwoStores));
        }

        let started = Instant::now();
        let result = self.backend()?.ping().await;
        self.record_metrics(StoreOp::Ping, started, &result);
        result?;

        match self.suspensions.reason() {
            Some(reason) => Err(StoreError::Suspended(reason)),
            None if self.identity.is_unreadable() => {
                Err(StoreError::Suspended(SuspendReason::SettingsUnreadable))
            }
            None => Ok(()),
        }
    }

    /// Returns whether `reason` is one of the reasons for which some or all new claims are
    /// suspended. A backend can have suspensions of its own, such as the quarantine of some Redis
    /// partitions.
    pub(crate) fn is_suspended_for(&self, reason: SuspendReason) -> bool {
        if self.suspensions.is_suspended_for(reason)
            || (reason == SuspendReason::SettingsUnreadable && self.identity.is_unreadable())
        {
            return true;
        }
        self.backend()
            .is_ok_and(|backend| backend.is_suspended_for(reason))
    }

    /// See [`Backend::durability_risks`].
    pub(crate) fn durability_risks(&self) -> Vec<String> {
        self.backend().map_or_default(Backend::durability_risks)
    }

    /// Starts recording `metrics`, and polling the backend's health, which can suspend claims.
    ///
    /// Polls once before returning, and then in the background until the store is dropped.
    pub async fn start_health_checks(self: &Arc<Self>, metrics: StoreMetrics) {
        // The store may have lost data, so new claims are refused until a poll has ruled that out.
        self.suspensions
            .suspend_silently(SuspendReason::DataUnverified);
        self.metrics.get_or_init(|| metrics);

        let mut tracker = HealthTracker::default();
        self.poll_health(&mut tracker).await;

        let weak_store = Arc::downgrade(self);
        let recheck = Arc::clone(&self.recheck);
        tokio::spawn(async move {
            loop {
                let _ = timeout(tracker.time_to_next_poll(), recheck.notified()).await;

                let Some(store) = weak_store.upgrade() else {
                    return;
                };
                store.poll_health(&mut tracker).await;
            }
        });
    }

    async fn poll_health(&self, tracker: &mut HealthTracker) {
        let started = Instant::now();
        self.usage.begin_poll();
        let result = match self.backend() {
            Ok(backend) => backend.health().await,
            Err(error) => Err(error),
        };

        self.record_metrics(StoreOp::Health, started, &result);
        if let Some(metrics) = self.metrics.get() {
            metrics.set_up(result.is_ok());
        }

        // A failed poll leaves the suspensions as they are. That is safe, because a backend that
        // can lose data also checks for a loss in each claim.
        let Ok(health) = result else {
            return;
        };
        self.usage.finish_poll(health.space);
        if health.data_losses > self.data_loss_count() {
            *self.last_data_loss.lock() = Some(timestamp::now());
        }
        self.data_losses.store(health.data_losses, Relaxed);
        tracker.apply(&health, &self.suspensions);
    }

    /// Returns the set of active suspensions.
    pub fn suspensions(&self) -> &Suspensions {
        &self.suspensions
    }

    /// Estimates how full the store is now, between two health polls. Performs no I/O.
    pub fn usage(&self) -> Usage {
        Usage {
            ratio: self.usage.ratio(),
            is_suspended: self.suspensions.reason().is_some(),
        }
    }

    /// Returns the fraction of the size limit that was in use at the last poll, or `None` if there
    /// is no known limit.
    pub fn measured_usage(&self) -> Option<f64> {
        self.usage.measured_ratio()
    }

    /// Returns [`Health::data_losses`] as of the last poll.
    pub fn data_loss_count(&self) -> u64 {
        self.data_losses.load(Relaxed)
    }

    /// Returns when this instance last learned of a data loss.
    pub(crate) fn last_data_loss(&self) -> Option<WallMillis> {
        *self.last_data_loss.lock()
    }
}

async fn within<T>(
    max_wait: Duration,
    operation: impl Future<Output = Result<T, StoreError>>,
) -> Result<T, StoreError> {
    let timed_out = |_| StoreError::no_reply(format!("no reply within {max_wait:?}"));
    timeout(max_wait, operation).await.map_err(timed_out)?
}

#[cfg(test)]
pub(crate) mod tests;
