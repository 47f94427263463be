//! Record storage: one [`Store`] over a memory, embedded, PostgreSQL or Redis [`Backend`].
//!
//! A store provides compare-and-swap on records with expiry. It contains no policy:
//! [`oncegate_core::idempotency`] decides what to write and how to respond when the store fails.
//!
//! Only a claim that fails with [`StoreError::Unreachable`] lets `store_down = "bypass"` forward a
//! request unprotected. [`Store::swap`] does not report that error during a quarantine, for a
//! store that was moved, or once it has seen a record.
//!
//! A *suspension* rejects new claims, but no other writes, while the store is full, unverified or
//! has lost data. The suspension of a moved store allows only the writes of running executions.

pub(crate) mod backend;
pub(crate) mod checks;
mod credentials;
mod error;
pub(crate) mod migrate;
pub mod open;
pub(crate) mod retry;
mod rows;
mod settings;

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Instant,
};

use bytes::Bytes;
use oncegate_core::idempotency::{
    ClaimToken, Expect, Record, RecordId, RecordPhase, StoredRecord, SwapResult, Write, WriteKind,
    protocol::swap::{Predicate, Transition},
};
use tokio::{sync::Notify, time::timeout};

pub use self::{
    backend::{
        Backend,
        listing::{Cursor, IndexProgress, ListedRecord, Page},
    },
    checks::health::Health,
    credentials::{Credentials, Rotation},
    error::{LoadError, OpenError, StoreError},
    open::{open, open_with_budget},
    settings::{ClusterAddress, Location, RedisAddress, RedisEndpoint, Settings},
};
use self::{
    backend::{Change, Part, Selection, When, Written, listing::MAX_PAGE_SIZE},
    checks::{
        health::HealthTracker,
        identity::IdentityWatch,
        suspension::{SuspendReason, Suspensions},
        usage::{MIN_ESTIMATED_BYTES, Usage, UsageEstimate},
    },
    rows::RowCodec,
};
pub(crate) use self::{
    credentials::CredentialSource,
    open::open_or_retry,
    settings::{PostgresAddress, QUARANTINE, SentinelAddress, SslMode},
};
use crate::{
    runtime::memory_budget::MemoryBudget,
    telemetry::metrics::{StoreMetrics, StoreOp},
};

/// How many times a read starts over because its large record was replaced.
const MAX_READ_ATTEMPTS: usize = 4;

/// Linearizable record storage with expiry, timed by the backend's clock.
///
/// Every operation finishes within `store.timeout`, except that a listing or a large response is
/// transferred in steps that may queue and take one timeout each. Dropping a future leaves the
/// result unknown, as with [`StoreError::Indeterminate`]. Every method fails with a [`StoreError`]
/// if the backend does.
pub struct Store {
    /// Empty while [`open_or_retry`] is still trying.
    backend: OnceLock<Box<dyn Backend>>,
    rows: RowCodec,
    suspensions: Suspensions,
    identity: IdentityWatch,
    usage: UsageEstimate,
    /// Set by [`start_health_checks`](Self::start_health_checks).
    metrics: OnceLock<StoreMetrics>,
    /// Triggers an immediate health check.
    recheck: Arc<Notify>,
    /// The latest [`Health::data_losses`].
    data_losses: AtomicU64,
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
            backend: OnceLock::new(),
            rows: RowCodec::new(settings, budget),
            suspensions: Suspensions::default(),
            identity: IdentityWatch::new(&settings.location),
            usage: UsageEstimate::default(),
            metrics: OnceLock::new(),
            recheck: Arc::default(),
            data_losses: AtomicU64::new(0),
        }
    }

    /// Atomically applies `write` if the record matches `expect`, as specified by
    /// [`Transition::new`].
    ///
    /// Makes one attempt. On success the write is as durable as the backend allows. A refused swap
    /// returns the existing record, but omits a large response unless [`Write::needs_response`] is
    /// true.
    pub async fn swap(
        &self,
        id: &RecordId,
        expect: Expect,
        write: &Write,
    ) -> Result<SwapResult, StoreError> {
        // Rare paths are boxed, because this future is part of every request's.
        if let (Expect::Unreadable, Write::Delete) = (expect, write) {
            return Box::pin(self.delete_unreadable(id)).await;
        }
        let Write::Claim(Record { token, .. }) = write else {
            return self.write(id, expect, write).await;
        };

        let written = match self.suspensions.reason() {
            Some(reason) => Err(StoreError::Suspended(reason)),
            None => self.write(id, expect, write).await,
        };
        let result = match written {
            Ok(swapped) => {
                if !self.identity.is_recently_unmarked() && is_claim_stored(*token, &swapped) {
                    Box::pin(self.confirm_unmarked()).await?;
                }
                return self.verify_claim(*token, swapped);
            }
            Err(
                refusal @ (StoreError::Suspended(_)
                | StoreError::Refused(_)
                | StoreError::ReadOnly(_)),
            ) if expect == Expect::Absent => {
                Box::pin(self.read_instead_of_claim(id, *token, refusal)).await
            }
            Err(error) => Err(error),
        };

        match result {
            // A moved store is likely to be shut down, and a bypass would leave no record anywhere.
            Err(StoreError::Unreachable(_)) if self.is_suspended_for(SuspendReason::Moved) => {
                Err(StoreError::Suspended(SuspendReason::Moved))
            }
            // The retries of lost keys are expected now, and a bypass would execute them again.
            Err(StoreError::Unreachable(_)) if self.is_suspended_for(SuspendReason::DataLoss) => {
                Err(StoreError::Suspended(SuspendReason::DataLoss))
            }
            result => result,
        }
    }

    async fn write(
        &self,
        id: &RecordId,
        expect: Expect,
        write: &Write,
    ) -> Result<SwapResult, StoreError> {
        let (started, transition) = (Instant::now(), Transition::new(expect, write));
        let result = self.write_unmetered(id, expect, write, &transition).await;
        self.record_metrics(metric_label(transition.kind), started, result)
    }

    async fn write_unmetered(
        &self,
        id: &RecordId,
        expect: Expect,
        write: &Write,
        Transition { when, kind }: &Transition,
    ) -> Result<SwapResult, StoreError> {
        // A running execution must still store its outcome, because `migrate` waits for it.
        let is_by_holder = matches!(expect, Expect::HeldBy(_));
        if !is_by_holder {
            self.check_not_moved()?;
        }

        let backend = self.backend()?;
        let size = write.response_size();
        let is_estimated = size >= MIN_ESTIMATED_BYTES;
        let pending_usage = is_estimated.then(|| self.usage.begin_write(size as u64));
        let row = match write.record() {
            Some(record) => Some(self.rows.encode(id, record, size).await?),
            None => None,
        };
        let change = Change { kind: *kind, row };
        let written = backend.write(id, When::Matches(when), &change).await;
        // A large `change` holds a permit that other large writes wait for.
        drop(change);
        drop(pending_usage);
        // A check also reports the data loss that makes a claim unsafe.
        if (is_estimated && self.usage.is_check_due())
            || matches!(written, Err(StoreError::UnsafeClaim(_)))
        {
            self.recheck.notify_one();
        }
        let current = match written? {
            Written::Created => return Ok(SwapResult::created(expect)),
            Written::Changed => return Ok(SwapResult::Applied),
            Written::Conflict(None) => None,
            Written::Conflict(Some(row)) => {
                self.rows
                    .decode(backend, id, row, |current| write.needs_response(current))
                    .await?
            }
        };
        Ok(SwapResult::refused(expect, write, current))
    }

    /// Checks the result of a claim against a suspension that began while it was being written.
    fn verify_claim(
        &self,
        token: ClaimToken,
        swapped: SwapResult,
    ) -> Result<SwapResult, StoreError> {
        // A lack of space does not affect a claim that is stored.
        let Some(reason) = self
            .suspensions
            .reason()
            .filter(|reason| reason.may_hide_records())
        else {
            return Ok(swapped);
        };

        if is_claim_stored(token, &swapped) {
            // The store may have missed an earlier record of this key, so the caller must release
            // the claim unused.
            return Err(StoreError::UnsafeClaim(reason));
        }
        if reason.allows_replay() {
            Ok(swapped)
        } else {
            Err(StoreError::Suspended(reason))
        }
    }

    /// Returns the existing record after a claim was refused with `refusal`, so that replays work
    /// while the store is suspended, full or read-only.
    async fn read_instead_of_claim(
        &self,
        id: &RecordId,
        token: ClaimToken,
        refusal: StoreError,
    ) -> Result<SwapResult, StoreError> {
        let reason = if let StoreError::Suspended(reason) = refusal {
            Some(reason)
        } else {
            None
        };
        let allows_replay = reason.is_none_or(SuspendReason::allows_replay);
        match self.read(id).await {
            // An earlier attempt wrote this claim. It was neither verified nor replicated, so it
            // must not be used.
            Ok(Some(found)) if found.record.token == token => {
                Err(reason.map_or_else(|| refusal.for_existing_record(), StoreError::UnsafeClaim))
            }
            Ok(current @ Some(_)) if allows_replay => Ok(SwapResult::Conflict { current }),
            Err(error @ (StoreError::Corrupt(_) | StoreError::NotLoaded(_))) if allows_replay => {
                Err(error)
            }
            // A suspension cannot end during an outage, and must not hide it.
            Err(error @ StoreError::Unreachable(_)) if reason.is_some() => Err(error),
            Ok(_) | Err(_) => Err(refusal),
        }
    }

    /// Deletes the record only if it cannot be decoded. It has no usable token, so its first bytes
    /// identify it.
    async fn delete_unreadable(&self, id: &RecordId) -> Result<SwapResult, StoreError> {
        let changed =
            || StoreError::Indeterminate("the record changed while it was being released".into());
        self.check_not_moved()?;

        let backend = self.backend()?;
        let Some(row) = backend.read(id, Part::Head).await? else {
            return Ok(SwapResult::Conflict { current: None });
        };
        // Decode the response too, because it can be corrupt even if the first bytes are valid.
        match self.rows.decode(backend, id, row.clone(), |_| true).await {
            Err(StoreError::Corrupt(_)) => {}
            Err(error) => return Err(error),
            Ok(None) => return Err(changed()),
            Ok(Some(readable)) => {
                return Ok(SwapResult::Conflict {
                    current: Some(readable),
                });
            }
        }
        let delete = Change {
            kind: WriteKind::Purge,
            row: None,
        };
        match backend
            .write(id, When::HasHead(&row.bytes), &delete)
            .await?
        {
            Written::Created | Written::Changed => Ok(SwapResult::Applied),
            Written::Conflict(None) => Ok(SwapResult::Conflict { current: None }),
            Written::Conflict(Some(_)) => Err(changed()),
        }
    }

    /// Deletes a completed record, provided that it still has this token. Returns whether it was
    /// deleted.
    ///
    /// Unlike an operator's release, this leaves no tombstone, so it frees space in a full store.
    pub async fn purge(&self, id: &RecordId, token: ClaimToken) -> Result<bool, StoreError> {
        self.check_not_moved()?;

        let when = Predicate {
            phases: &[RecordPhase::Completed],
            token: Some(token),
            min_unknown_for: Default::default(),
        };
        let (started, delete) = (
            Instant::now(),
            Change {
                kind: WriteKind::Purge,
                row: None,
            },
        );
        let written = self
            .backend()?
            .write(id, When::Matches(&when), &delete)
            .await;
        Ok(self.record_metrics(StoreOp::Release, started, written)? == Written::Changed)
    }

    /// Returns the record, if it exists and has not expired.
    pub async fn read(&self, id: &RecordId) -> Result<Option<StoredRecord>, StoreError> {
        let started = Instant::now();
        let read = Box::pin(async {
            let backend = self.backend()?;
            let mut head = backend.read(id, Part::Head).await?;
            for _ in 0..MAX_READ_ATTEMPTS {
                let Some(row) = head else { return Ok(None) };
                // `None` means that the record changed or expired while the rest of it was being
                // read.
                if let Some(stored) = self.rows.decode(backend, id, row, |_| true).await? {
                    return Ok(Some(stored));
                }
                head = backend
                    .read(id, Part::Head)
                    .await
                    .map_err(StoreError::for_existing_record)?;
            }
            Err(StoreError::Indeterminate(
                "the record kept changing while it was being read".into(),
            ))
        });
        self.record_metrics(StoreOp::Get, started, read.await)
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
        self.record_metrics(
            StoreOp::List,
            started,
            self.list_unmetered(which, from, limit).await,
        )
    }

    /// Like [`list`](Self::list), for background work, which must not appear in the latency and
    /// error metrics.
    async fn list_unmetered(
        &self,
        which: Selection,
        from: &Cursor,
        limit: usize,
    ) -> Result<Option<Page>, StoreError> {
        let page = self
            .backend()?
            .scan(which, from, limit.clamp(1, MAX_PAGE_SIZE))
            .await?;
        Ok(page.map(
            |Page {
                 records,
                 next,
                 is_complete,
             }| {
                let records = records.iter().map(|(id, row)| ListedRecord {
                    id: *id,
                    summary: self.rows.summary(id, row),
                });
                Page {
                    records: records.collect(),
                    next,
                    is_complete,
                }
            },
        ))
    }

    /// See [`Backend::rebuild_index`].
    pub async fn rebuild_index(&self, restart: bool) -> Result<IndexProgress, StoreError> {
        self.backend()?.rebuild_index(restart).await
    }

    /// See [`Backend::swap_settings`] and [`id_settings`].
    pub async fn swap_settings(
        &self,
        expected: Option<&[u8]>,
        new: Option<&[u8]>,
    ) -> Result<Option<Bytes>, StoreError> {
        self.backend()?.swap_settings(expected, new).await
    }

    /// Checks that the store is reachable and can accept claims. Used for readiness.
    pub async fn ping(&self) -> Result<(), StoreError> {
        let started = Instant::now();
        self.record_metrics(StoreOp::Ping, started, self.backend()?.ping().await)?;
        self.suspensions
            .reason()
            .map_or(Ok(()), |reason| Err(StoreError::Suspended(reason)))
    }

    /// Returns whether `reason` is one of the reasons for which some or all new claims are
    /// suspended.
    pub(crate) fn is_suspended_for(&self, reason: SuspendReason) -> bool {
        self.suspensions.is_suspended_for(reason)
            || self
                .backend()
                .is_ok_and(|backend| backend.is_suspended_for(reason))
    }

    /// Starts recording `metrics`, and suspending claims on low capacity.
    ///
    /// Runs one check before returning, then checks in the background until the store is dropped.
    /// Claims are suspended until a check has succeeded.
    pub async fn start_health_checks(self: &Arc<Self>, metrics: StoreMetrics) {
        self.suspensions
            .suspend_silently(SuspendReason::DataUnverified);
        self.metrics.get_or_init(|| metrics);
        let mut tracker = HealthTracker::default();
        self.check_health(&mut tracker).await;
        let (store, recheck) = (Arc::downgrade(self), Arc::clone(&self.recheck));
        tokio::spawn(async move {
            loop {
                let _ = timeout(tracker.next_check(), recheck.notified()).await;
                let Some(store) = store.upgrade() else { return };
                store.check_health(&mut tracker).await;
            }
        });
    }

    async fn check_health(&self, tracker: &mut HealthTracker) {
        let started = Instant::now();
        self.usage.begin_check();
        let result = self.record_metrics(
            StoreOp::Health,
            started,
            async { self.backend()?.health().await }.await,
        );
        if let Some(metrics) = self.metrics.get() {
            metrics.set_up(result.is_ok());
        }
        // After a failure, claims stay as they are. A backend that can lose data also checks for
        // that in each claim.
        let Ok(health) = result else { return };
        self.usage.finish_check(health.space);
        self.data_losses.store(health.data_losses, Relaxed);
        tracker.apply(&health, &self.suspensions);
    }

    /// Returns the set of active suspensions.
    pub fn suspensions(&self) -> &Suspensions {
        &self.suspensions
    }

    /// Returns how full the store is, without I/O.
    pub fn usage(&self) -> Usage {
        Usage {
            ratio: self.usage.ratio(),
            is_suspended: self.suspensions.reason().is_some(),
        }
    }

    /// Returns the fraction of the size limit that was in use at the last check, or `None` if there
    /// is no known limit.
    pub fn measured_usage(&self) -> Option<f64> {
        self.usage.measured_ratio()
    }

    /// Returns [`Health::data_losses`] as of the last check.
    pub fn data_loss_count(&self) -> u64 {
        self.data_losses.load(Relaxed)
    }

    /// Refuses a write to a store that is marked as moved, because the new store would not get it.
    fn check_not_moved(&self) -> Result<(), StoreError> {
        // No reason is more restrictive than this one, so no other can hide it.
        if self.suspensions.reason() == Some(SuspendReason::Moved) {
            return Err(StoreError::Suspended(SuspendReason::Moved));
        }
        Ok(())
    }

    fn backend(&self) -> Result<&dyn Backend, StoreError> {
        let not_open =
            || StoreError::Unreachable("it could not be opened; see the earlier error".into());
        self.backend.get().map(Box::as_ref).ok_or_else(not_open)
    }

    /// Adds an operation that began at `started` to the metrics, and returns its result.
    fn record_metrics<T>(
        &self,
        op: StoreOp,
        started: Instant,
        result: Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        if let Some(metrics) = self.metrics.get() {
            metrics.record_operation(
                op,
                started.elapsed(),
                result.as_ref().err().map(StoreError::kind),
            );
        }
        result
    }
}

/// Returns whether the store holds the claim with `token`, given its reply to that claim.
fn is_claim_stored(token: ClaimToken, swapped: &SwapResult) -> bool {
    match swapped {
        SwapResult::Applied | SwapResult::Recreated => true,
        // A conflict with the same token means that an earlier attempt stored this claim.
        SwapResult::Conflict { current } => current
            .as_ref()
            .is_some_and(|found| found.record.token == token),
    }
}

fn metric_label(kind: WriteKind) -> StoreOp {
    match kind {
        WriteKind::Claim => StoreOp::Claim,
        WriteKind::Takeover => StoreOp::Takeover,
        WriteKind::Renewal => StoreOp::Renew,
        WriteKind::Completion | WriteKind::Resolution => StoreOp::Complete,
        WriteKind::MarkUnknown | WriteKind::MarkExpired => StoreOp::MarkUnknown,
        WriteKind::Release | WriteKind::Restore | WriteKind::OperatorRelease | WriteKind::Purge => {
            StoreOp::Release
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
