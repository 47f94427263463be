//! Record storage: one [`Store`] over a memory, embedded, PostgreSQL or Redis [`Backend`].
//!
//! A store provides compare-and-swap on records with expiry. It contains no policy:
//! [`oncegate_core::idempotency`] decides what to write and how to respond when the store fails.
//!
//! With `store_down = "bypass"`, the proxy forwards a request unprotected if its claim fails with
//! [`StoreError::Unreachable`], and after no other error. [`Store::swap`] therefore reports another
//! error where a bypass could execute a duplicate: during a quarantine, for a store that was moved,
//! or once it has seen a record.
//!
//! A *suspension* rejects new claims, but no other writes, while the store is full, unverified or
//! has lost data. The suspension of a moved store allows only the writes of running executions.
//!
//! A *row* is an encoded record. A row is *large* above 16 KiB, and its *head* is its first bytes,
//! which hold everything but a large response. A store is *moved* once `oncegate migrate` has
//! marked it; see `checks::identity`.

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
    time::{Duration, Instant},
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

/// Deletes a row without leaving a tombstone.
const PURGE: Change<'static> = Change {
    kind: WriteKind::Purge,
    row: None,
};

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
    /// The store's random ID, and whether it has been marked as moved.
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
    ///
    /// A claim takes three more steps than other writes:
    ///
    /// 1. It is not sent during a suspension.
    /// 2. If a suspension or the backend refuses the claim of a new key, the record is read
    ///    instead, so that replays still work.
    /// 3. After the reply, it fails with [`StoreError::UnsafeClaim`] if it was stored, but the
    ///    store may have been moved or have missed an earlier record of the key.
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
                // A claim may be used only if a recent read found that the store was not moved. If
                // there is no such read, `confirm_unmarked` makes one, and fails with `UnsafeClaim`
                // unless it shows that.
                if !self.identity.is_recently_unmarked() && is_claim_stored(*token, &swapped) {
                    Box::pin(self.confirm_unmarked()).await?;
                }
                return self.verify_claim(*token, swapped);
            }
            // The store refuses writes, but is expected to answer reads: it is suspended or
            // read-only, or has replied with an error.
            Err(refusal) if expect == Expect::Absent && refusal.allows_read_instead() => {
                Box::pin(self.read_instead_of_claim(id, *token, refusal)).await
            }
            Err(error) => Err(error),
        };
        result.map_err(|error| self.prevent_unsafe_bypass(error))
    }

    /// Sends one write to the backend, and adds it to the metrics.
    async fn write(
        &self,
        id: &RecordId,
        expect: Expect,
        write: &Write,
    ) -> Result<SwapResult, StoreError> {
        let started = Instant::now();
        let transition = Transition::new(expect, write);

        let result = self.write_unmetered(id, expect, write, &transition).await;
        self.record_metrics(metric_label(transition.kind), started, &result);
        result
    }

    async fn write_unmetered(
        &self,
        id: &RecordId,
        expect: Expect,
        write: &Write,
        transition: &Transition,
    ) -> Result<SwapResult, StoreError> {
        // A running execution must still store its outcome, because `migrate` waits for it.
        let is_by_holder = matches!(expect, Expect::HeldBy(_));
        if !is_by_holder {
            self.check_not_moved()?;
        }
        let backend = self.backend()?;

        let response_size = write.response_size();
        let counts_toward_usage = response_size >= MIN_ESTIMATED_BYTES;
        let pending_usage = if counts_toward_usage {
            Some(self.usage.begin_write(response_size as u64))
        } else {
            None
        };

        let row = match write.record() {
            Some(record) => Some(self.rows.encode(id, record, response_size).await?),
            None => None,
        };
        let change = Change {
            kind: transition.kind,
            row,
        };
        let written = backend
            .write(id, When::Matches(&transition.when), &change)
            .await;

        // Only a limited amount of large rows is written at once (see `rows`). Dropping `change`
        // lets the next one start.
        drop(change);
        drop(pending_usage);

        // Two cases need a health check at once: so much has been written that the usage must be
        // measured again, or the backend has found a data loss, which the check reports.
        let is_measurement_due = counts_toward_usage && self.usage.is_check_due();
        let is_unsafe_claim = matches!(written, Err(StoreError::UnsafeClaim(_)));
        if is_measurement_due || is_unsafe_claim {
            self.recheck.notify_one();
        }

        let current = match written? {
            // This gives `Applied` if no record was expected, and otherwise `Recreated`.
            Written::Created => return Ok(SwapResult::created(expect)),
            Written::Changed => return Ok(SwapResult::Applied),
            Written::Conflict(None) => None,
            // The result is `None` if the record changed or expired while its response was read.
            Written::Conflict(Some(row)) => {
                self.rows
                    .decode(backend, id, row, |current| write.needs_response(current))
                    .await?
            }
        };
        // This gives a `Conflict`, except that a holder's repeated completion counts as `Applied`.
        Ok(SwapResult::refused(expect, write, current))
    }

    /// Checks the result of a claim against a suspension that began while it was being written.
    fn verify_claim(
        &self,
        token: ClaimToken,
        swapped: SwapResult,
    ) -> Result<SwapResult, StoreError> {
        let Some(reason) = self.suspensions.reason() else {
            return Ok(swapped);
        };
        // Only the suspensions for a lack of space hide no records, and they do not affect a claim
        // that is stored.
        if !reason.may_hide_records() {
            return Ok(swapped);
        }

        if is_claim_stored(token, &swapped) {
            // The store may have missed an earlier record of this key, so the caller must release
            // the claim unused.
            return Err(StoreError::UnsafeClaim(reason));
        }

        // The claim found another record. That may be used unless the store was moved or its ID
        // settings are unverified.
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
        let suspension = if let StoreError::Suspended(reason) = refusal {
            Some(reason)
        } else {
            None
        };
        let allows_replay = suspension.is_none_or(SuspendReason::allows_replay);

        match self.read(id).await {
            // An earlier attempt wrote this claim. A read does not check it for data loss or wait
            // for its replication, as a successful write does, so it must not be used. The error
            // is `UnsafeClaim` or, through `for_existing_record`, `Indeterminate`. Both tell the
            // caller that the claim may be in the store.
            Ok(Some(found)) if found.record.token == token => match suspension {
                Some(reason) => Err(StoreError::UnsafeClaim(reason)),
                None => Err(refusal.for_existing_record()),
            },
            Ok(current @ Some(_)) if allows_replay => Ok(SwapResult::Conflict { current }),
            // A record exists, but cannot be replayed.
            Err(error @ (StoreError::Corrupt(_) | StoreError::NotLoaded(_))) if allows_replay => {
                Err(error)
            }
            // The store is down as well as suspended. The suspension cannot end until the store is
            // back, so reporting it would hide the outage for as long as that lasts.
            Err(error @ StoreError::Unreachable(_)) if suspension.is_some() => Err(error),
            Ok(_) | Err(_) => Err(refusal),
        }
    }

    /// Reports a suspension instead of [`StoreError::Unreachable`] whenever it would be unsafe for
    /// `store_down = "bypass"` to forward the request.
    fn prevent_unsafe_bypass(&self, error: StoreError) -> StoreError {
        let StoreError::Unreachable(_) = error else {
            return error;
        };

        // A moved store is likely to be shut down, and a bypass would leave no record anywhere.
        if self.is_suspended_for(SuspendReason::Moved) {
            return StoreError::Suspended(SuspendReason::Moved);
        }
        // The retries of lost keys are expected now, and a bypass would execute them again.
        if self.is_suspended_for(SuspendReason::DataLoss) {
            return StoreError::Suspended(SuspendReason::DataLoss);
        }
        error
    }

    /// Deletes the record only if it cannot be decoded. Such a record has no usable token, so the
    /// write is conditional on its first bytes.
    async fn delete_unreadable(&self, id: &RecordId) -> Result<SwapResult, StoreError> {
        let changed =
            || StoreError::Indeterminate("the record changed while it was being released".into());

        self.check_not_moved()?;
        let backend = self.backend()?;
        let Some(head) = backend.read(id, Part::Head).await? else {
            return Ok(SwapResult::Conflict { current: None });
        };

        // The response is decoded too, because it can be corrupt even if the first bytes are valid.
        match self.rows.decode_whole(backend, id, head.clone()).await {
            Err(StoreError::Corrupt(_)) => {}
            Err(error) => return Err(error),
            Ok(None) => return Err(changed()),
            Ok(current @ Some(_)) => return Ok(SwapResult::Conflict { current }),
        }

        let if_unchanged = When::HasHead(&head.bytes);
        match backend.write(id, if_unchanged, &PURGE).await? {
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
        let backend = self.backend()?;

        let if_completed = Predicate {
            phases: &[RecordPhase::Completed],
            token: Some(token),
            min_unknown_for: Duration::ZERO,
        };
        let started = Instant::now();
        let written = backend
            .write(id, When::Matches(&if_completed), &PURGE)
            .await;
        self.record_metrics(StoreOp::Release, started, &written);

        Ok(written? == Written::Changed)
    }

    /// Returns the record, if it exists and has not expired.
    pub async fn read(&self, id: &RecordId) -> Result<Option<StoredRecord>, StoreError> {
        let started = Instant::now();
        let result = Box::pin(self.read_unmetered(id)).await;
        self.record_metrics(StoreOp::Get, started, &result);
        result
    }

    async fn read_unmetered(&self, id: &RecordId) -> Result<Option<StoredRecord>, StoreError> {
        let backend = self.backend()?;
        let mut head = backend.read(id, Part::Head).await?;

        for _ in 0..MAX_READ_ATTEMPTS {
            let Some(row) = head else {
                return Ok(None);
            };
            if let Some(stored) = self.rows.decode_whole(backend, id, row).await? {
                return Ok(Some(stored));
            }

            // The record changed or expired while the rest of it was being read. Because a record
            // was seen, `for_existing_record` turns an error such as `Unreachable`, which could
            // allow a bypass, into `Indeterminate`.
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

    /// Does the work of [`list`](Self::list). Background tasks call this directly, because they
    /// must not appear in the latency and error metrics.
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
        });
        Ok(Some(Page {
            records: records.collect(),
            next: page.next,
            is_complete: page.is_complete,
        }))
    }

    /// See [`Backend::rebuild_index`].
    pub async fn rebuild_index(&self) -> Result<IndexProgress, StoreError> {
        self.backend()?.rebuild_index().await
    }

    /// See [`Backend::invalidate_index`].
    pub async fn invalidate_index(&self) -> Result<IndexProgress, StoreError> {
        self.backend()?.invalidate_index().await
    }

    /// See [`Backend::swap_settings`] and [`checks::id_settings`].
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
        let result = self.backend()?.ping().await;
        self.record_metrics(StoreOp::Ping, started, &result);
        result?;

        match self.suspensions.reason() {
            Some(reason) => Err(StoreError::Suspended(reason)),
            None => Ok(()),
        }
    }

    /// Returns whether `reason` is one of the reasons for which some or all new claims are
    /// suspended.
    pub(crate) fn is_suspended_for(&self, reason: SuspendReason) -> bool {
        if self.suspensions.is_suspended_for(reason) {
            return true;
        }
        self.backend()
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

        let weak_store = Arc::downgrade(self);
        let recheck = Arc::clone(&self.recheck);
        tokio::spawn(async move {
            loop {
                // The wait ends when the next check is due, or when a write asks for one.
                let _ = timeout(tracker.time_to_next_check(), recheck.notified()).await;

                let Some(store) = weak_store.upgrade() else {
                    return;
                };
                store.check_health(&mut tracker).await;
            }
        });
    }

    /// Asks the backend for its health, and updates the metrics, the usage and the suspensions.
    async fn check_health(&self, tracker: &mut HealthTracker) {
        let started = Instant::now();
        self.usage.begin_check();
        let result = match self.backend() {
            Ok(backend) => backend.health().await,
            Err(error) => Err(error),
        };

        self.record_metrics(StoreOp::Health, started, &result);
        if let Some(metrics) = self.metrics.get() {
            metrics.set_up(result.is_ok());
        }

        // A failed check leaves the suspensions as they are. That is safe, because a backend that
        // can lose data also checks for a loss in each claim.
        let Ok(health) = result else {
            return;
        };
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
        // `reason` returns only the most restrictive of the active reasons. `Moved` is the most
        // restrictive of all, so it is returned whenever it is active.
        if self.suspensions.reason() == Some(SuspendReason::Moved) {
            return Err(StoreError::Suspended(SuspendReason::Moved));
        }
        Ok(())
    }

    fn backend(&self) -> Result<&dyn Backend, StoreError> {
        match self.backend.get() {
            Some(backend) => Ok(backend.as_ref()),
            None => Err(StoreError::Unreachable(
                "it could not be opened; see the earlier error".into(),
            )),
        }
    }

    /// Adds an operation that began at `started` to the metrics.
    fn record_metrics<T>(&self, op: StoreOp, started: Instant, result: &Result<T, StoreError>) {
        if let Some(metrics) = self.metrics.get() {
            let error_kind = result.as_ref().err().map(StoreError::kind);
            metrics.record_operation(op, started.elapsed(), error_kind);
        }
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
