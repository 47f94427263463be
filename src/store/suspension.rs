//! Claim admission: suspends new claims while the store cannot safely accept them.
//!
//! During a suspension, new keys are rejected, as are takeovers (new claims on keys whose outcome is unknown). Running
//! executions still renew and complete, and existing records are still returned unless record IDs may be wrong. A claim
//! that races with the start of a suspension is released before it is used.
//!
//! The `health` and `id_settings` modules decide when to call [`Suspensions::suspend`] and [`Suspensions::resume`].

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use tokio::{sync::Notify, task::AbortHandle, time::Instant};

use super::{
    Cursor, Health, IndexPage, IndexProgress, Page, Store, StoreError, StoreFuture,
    tombstones::Tombstones,
    usage::{Usage, UsageEstimate},
};
use crate::idempotency::{ClaimToken, Expect, RecordId, StoredRecord, SwapResult, Write};

/// Longer than the default `store.quarantine`, so that each data loss is logged only once.
pub(super) const LOG_REPEAT_INTERVAL: Duration = Duration::from_secs(90);

/// Smaller responses cannot fill a store between two checks, so the usage estimate ignores them.
const MIN_ESTIMATED_BYTES: usize = 1 << 10;

/// Why new claims are suspended, ordered from most to least restrictive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SuspendReason {
    /// The settings that determine record IDs have not been compared with the store's yet.
    ConfigUnverified,
    /// The store lost records. Claims wait until clients have stopped retrying the lost keys.
    DataLoss,
    /// Data loss is not ruled out yet: the store has not been checked, or it was found empty and the instances that
    /// used it earlier need time to notice.
    DataUnverified,
    /// The store is nearly full. The remaining space is reserved for running executions.
    Full,
    /// The embedded store's disk is nearly full.
    LowDisk,
}

impl SuspendReason {
    /// All variants.
    pub const ALL: [Self; 5] =
        [Self::ConfigUnverified, Self::DataLoss, Self::DataUnverified, Self::Full, Self::LowDisk];

    /// Returns the metric label value.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::ConfigUnverified => "config_unverified",
            Self::DataUnverified => "data_unverified",
            Self::DataLoss => "data_loss",
            Self::Full => "full",
            Self::LowDisk => "low_disk",
        }
    }

    /// Returns the fixed text used in `/readyz` and in the `reason` field of logs.
    #[must_use]
    pub fn description(self) -> &'static str {
        match self {
            Self::ConfigUnverified => "store: configuration not verified yet",
            Self::DataUnverified => "store: data not verified yet",
            Self::DataLoss => "store: data loss detected, new keys suspended",
            Self::Full => "store: full",
            Self::LowDisk => "store: low disk space",
        }
    }

    /// Returns whether existing records may be used. Returns `false` if this instance may derive the wrong record IDs.
    fn allows_replay(self) -> bool {
        match self {
            Self::ConfigUnverified => false,
            Self::DataUnverified | Self::DataLoss | Self::Full | Self::LowDisk => true,
        }
    }

    /// Returns whether a route with `store_down = "bypass"` may forward the request unprotected.
    ///
    /// Bypass is not allowed if existing records may be lost or stored under other IDs, because their retries would
    /// execute again.
    #[must_use]
    pub fn allows_bypass(self) -> bool {
        match self {
            Self::Full | Self::LowDisk => true,
            Self::ConfigUnverified | Self::DataUnverified | Self::DataLoss => false,
        }
    }

    fn is_error(self) -> bool {
        match self {
            Self::DataLoss | Self::Full | Self::LowDisk => true,
            Self::ConfigUnverified | Self::DataUnverified => false,
        }
    }
}

impl fmt::Display for SuspendReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ConfigUnverified => "configuration not verified yet",
            Self::DataUnverified => "data not verified yet",
            Self::DataLoss => "data loss detected",
            Self::Full => "the store is full",
            Self::LowDisk => "low disk space",
        })
    }
}

/// The set of active suspensions. New claims are admitted while it is empty.
#[derive(Debug, Default)]
pub struct Suspensions {
    /// Whether `reasons` is non-empty. Lets claims skip the lock.
    suspended: AtomicBool,
    reasons: Mutex<BTreeMap<SuspendReason, LastLogged>>,
    pub(crate) usage: UsageEstimate,
}

/// When a suspension was last logged, or `None` if it has not been logged.
type LastLogged = Option<Instant>;

impl Suspensions {
    /// Creates the initial state, which suspends claims until the first health check succeeds.
    pub(super) fn unverified() -> Self {
        Self {
            suspended: AtomicBool::new(true),
            usage: UsageEstimate::default(),
            reasons: Mutex::new(BTreeMap::from([(SuspendReason::DataUnverified, None)])),
        }
    }

    /// Suspends claims for `reason`. Logs `message` on the first call and periodically on repeated calls.
    pub fn suspend(&self, reason: SuspendReason, message: &str) {
        let now = Instant::now();
        let mut reasons = self.reasons();
        let last_logged = reasons.entry(reason).or_default();
        let logged_recently = last_logged.is_some_and(|when| now - when < LOG_REPEAT_INTERVAL);
        if !logged_recently {
            *last_logged = Some(now);
        }
        self.suspended.store(true, Ordering::SeqCst);
        drop(reasons);
        match (logged_recently, reason.is_error()) {
            (true, _) => {}
            (false, true) => tracing::error!(reason = reason.description(), "new claims suspended: {message}"),
            (false, false) => tracing::warn!(reason = reason.description(), "new claims suspended: {message}"),
        }
    }

    /// Suspends claims without logging. The next health check logs the details.
    fn suspend_silently(&self, reason: SuspendReason) {
        let mut reasons = self.reasons();
        reasons.entry(reason).or_default();
        self.suspended.store(true, Ordering::SeqCst);
    }

    /// Clears the suspension for `reason`. Claims resume if no other reason is active.
    pub fn resume(&self, reason: SuspendReason) {
        let mut reasons = self.reasons();
        let removed = reasons.remove(&reason);
        let accepting_claims = reasons.is_empty();
        self.suspended.store(!accepting_claims, Ordering::SeqCst);
        drop(reasons);
        if let Some(Some(_)) = removed {
            tracing::info!(reason = reason.description(), accepting_claims, "claim suspension cleared");
        }
    }

    /// Returns the most restrictive active reason, or `None` if claims are admitted.
    #[must_use]
    pub fn reason(&self) -> Option<SuspendReason> {
        if !self.suspended.load(Ordering::SeqCst) {
            return None;
        }
        self.reasons().keys().next().copied()
    }

    /// Returns whether `reason` is among the active reasons.
    #[must_use]
    pub fn is_suspended_for(&self, reason: SuspendReason) -> bool {
        self.reasons().contains_key(&reason)
    }

    fn reasons(&self) -> MutexGuard<'_, BTreeMap<SuspendReason, LastLogged>> {
        // Poisoning is harmless: no critical section leaves the map inconsistent.
        self.reasons.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A store wrapper that enforces [`Suspensions`].
pub struct AdmissionStore {
    inner: Arc<dyn Store>,
    admission: Arc<Suspensions>,
    tombstones: Tombstones,
    /// Triggers an immediate health check.
    recheck: Arc<Notify>,
    /// The health check task, aborted on drop.
    checker: Option<AbortHandle>,
}

impl AdmissionStore {
    /// Wraps `inner`. Notifies `recheck` when `inner` reports a suspension of its own.
    #[must_use]
    pub fn new(inner: Arc<dyn Store>, admission: Arc<Suspensions>, recheck: Arc<Notify>) -> Self {
        Self { inner, admission, tombstones: Tombstones::default(), recheck, checker: None }
    }

    /// Returns the set of active suspensions.
    #[must_use]
    pub fn admission(&self) -> &Arc<Suspensions> {
        &self.admission
    }

    /// Aborts `task` when the store is dropped.
    pub(super) fn with_checker(mut self, task: AbortHandle) -> Self {
        self.checker = Some(task);
        self
    }

    async fn claim(&self, id: &RecordId, expect: Expect, write: &Write) -> Result<SwapResult, StoreError> {
        let Some(token) = write.record().map(|record| record.token) else {
            return self.inner.swap(id, expect, write).await;
        };
        // Rare paths are boxed to keep this future small, since every claim creates one.
        if let Some(reason) = self.admission.reason() {
            return Box::pin(self.claim_while_suspended(id, expect, token, reason)).await;
        }
        let swapped = match self.inner.swap(id, expect, write).await {
            Ok(swapped) => swapped,
            Err(StoreError::Suspended(reason)) => {
                self.propagate_suspension(reason);
                return Box::pin(self.claim_while_suspended(id, expect, token, reason)).await;
            }
            Err(error) => return Err(error),
        };
        let holds_claim = match &swapped {
            SwapResult::Applied | SwapResult::Recreated => true,
            SwapResult::Conflict { current: stored } => {
                stored.as_ref().is_some_and(|stored| stored.record.token == token)
            }
        };
        match self.admission.reason() {
            // A suspension began during the swap, so the claim may be unsafe. This claim replaced an earlier record
            // that only the caller can restore. An indeterminate error makes the caller do so.
            Some(reason) if holds_claim && expect != Expect::Absent => {
                Err(StoreError::Indeterminate(format!("claims were suspended during the takeover ({reason})").into()))
            }
            Some(reason) if holds_claim => Err(Box::pin(self.release_unused_claim(id, token, reason)).await),
            Some(reason) if !reason.allows_replay() => Err(StoreError::Suspended(reason)),
            Some(_) | None => Ok(swapped),
        }
    }

    /// Suspends all claims after the inner store rejected one for `reason`, and triggers a health check. Does
    /// nothing if only one shard is affected.
    fn propagate_suspension(&self, reason: SuspendReason) {
        if !self.inner.is_sharded() {
            self.admission.suspend_silently(reason);
            self.recheck.notify_one();
        }
    }

    /// Returns the existing record if `reason` allows it, and rejects the claim otherwise.
    async fn claim_while_suspended(
        &self,
        id: &RecordId,
        expect: Expect,
        token: ClaimToken,
        reason: SuspendReason,
    ) -> Result<SwapResult, StoreError> {
        let read = match expect {
            // Retry once: a slow store may still confirm that there is no record.
            Expect::Absent => match self.inner.read(id).await {
                Err(StoreError::Indeterminate(_)) => self.inner.read(id).await,
                read => read,
            },
            Expect::HeldBy(_)
            | Expect::OutcomeUnknown(_)
            | Expect::UnknownFor(..)
            | Expect::AnyState(_)
            | Expect::Unreadable => {
                return Err(StoreError::Suspended(reason));
            }
        };
        match read {
            // An earlier attempt already wrote this claim, so release it.
            Ok(Some(stored)) if stored.record.token == token => Err(self.release_unused_claim(id, token, reason).await),
            Ok(stored @ Some(_)) if reason.allows_replay() => Ok(SwapResult::Conflict { current: stored }),
            Ok(_) => Err(StoreError::Suspended(reason)),
            Err(error @ (StoreError::Corrupt(_) | StoreError::MemoryLimit | StoreError::Disappeared))
                if reason.allows_replay() =>
            {
                Err(error)
            }
            // The health check is failing because the store is down. Report an outage, so that `store_down`
            // applies.
            Err(StoreError::NotSent(error) | StoreError::Indeterminate(error))
                if matches!(reason, SuspendReason::ConfigUnverified | SuspendReason::DataUnverified) =>
            {
                Err(StoreError::NotSent(error))
            }
            // A record may exist. Return the read error, so that the caller retries if it was indeterminate.
            Err(error @ (StoreError::NotSent(_) | StoreError::Indeterminate(_))) if reason.allows_bypass() => {
                Err(error)
            }
            Err(_) => Err(StoreError::Suspended(reason)),
        }
    }

    /// Swaps, and adds the size of a stored response to the usage estimate.
    fn swap_and_estimate<'a>(
        &'a self,
        id: &'a RecordId,
        expect: Expect,
        write: &'a Write,
    ) -> StoreFuture<'a, SwapResult> {
        let bytes = write.response_size();
        if bytes < MIN_ESTIMATED_BYTES {
            return self.inner.swap(id, expect, write);
        }
        let pending = self.admission.usage.begin_write(bytes as u64);
        Box::pin(async move {
            let result = self.inner.swap(id, expect, write).await;
            drop(pending);
            if self.admission.usage.is_check_due() {
                self.recheck.notify_one();
            }
            result
        })
    }

    /// Swaps only if the record exists, so that a released record is not recreated.
    async fn swap_if_present(&self, id: &RecordId, expect: Expect, write: &Write) -> Result<SwapResult, StoreError> {
        match self.inner.read(id).await? {
            None => Ok(SwapResult::Conflict { current: None }),
            Some(_) => self.inner.swap(id, expect, write).await,
        }
    }

    /// Releases a claim written during a suspension. Its request has not been sent upstream.
    async fn release_unused_claim(&self, id: &RecordId, token: ClaimToken, reason: SuspendReason) -> StoreError {
        match self.inner.swap(id, Expect::HeldBy(token), &Write::Delete).await {
            Ok(_) => StoreError::Suspended(reason),
            Err(_) => StoreError::Indeterminate(format!("failed to release an unused claim ({reason})").into()),
        }
    }
}

impl Store for AdmissionStore {
    fn swap<'a>(&'a self, id: &'a RecordId, expect: Expect, write: &'a Write) -> StoreFuture<'a, SwapResult> {
        match write {
            Write::Claim(_) => Box::pin(self.claim(id, expect, write)),
            Write::Renew(_) | Write::MarkUnknown(_) if self.tombstones.would_recreate(expect, write) => {
                Box::pin(self.swap_if_present(id, expect, write))
            }
            Write::Renew(_) | Write::Complete(_) | Write::MarkUnknown(_) | Write::Delete | Write::Restore(_) => {
                self.tombstones.record_release(expect, write);
                self.swap_and_estimate(id, expect, write)
            }
        }
    }

    fn purge<'a>(&'a self, id: &'a RecordId, token: ClaimToken) -> StoreFuture<'a, bool> {
        self.inner.purge(id, token)
    }

    fn read<'a>(&'a self, id: &'a RecordId) -> StoreFuture<'a, Option<StoredRecord>> {
        self.inner.read(id)
    }

    fn list<'a>(&'a self, from: &'a Cursor, limit: usize) -> StoreFuture<'a, Option<Page>> {
        self.inner.list(from, limit)
    }

    fn swap_settings<'a>(
        &'a self,
        expected: Option<&'a [u8]>,
        new: Option<&'a [u8]>,
    ) -> StoreFuture<'a, Option<Bytes>> {
        self.inner.swap_settings(expected, new)
    }

    fn health(&self) -> StoreFuture<'_, Health> {
        self.inner.health()
    }

    fn usage(&self) -> Usage {
        Usage { ratio: self.admission.usage.ratio(), is_suspended: self.admission.reason().is_some() }
    }

    fn is_sharded(&self) -> bool {
        self.inner.is_sharded()
    }

    fn data_loss_count(&self) -> u64 {
        self.inner.data_loss_count()
    }

    fn list_unresolved(&self, after: Option<RecordId>, limit: usize) -> StoreFuture<'_, IndexPage> {
        self.inner.list_unresolved(after, limit)
    }

    fn maintain_index(&self) -> StoreFuture<'_, IndexProgress> {
        self.inner.maintain_index()
    }

    fn invalidate_index(&self) -> StoreFuture<'_, bool> {
        self.inner.invalidate_index()
    }

    fn ping(&self) -> StoreFuture<'_, ()> {
        Box::pin(async {
            self.inner.ping().await?;
            self.admission.reason().map_or(Ok(()), |reason| Err(StoreError::Suspended(reason)))
        })
    }
}

impl Drop for AdmissionStore {
    fn drop(&mut self) {
        if let Some(checker) = &self.checker {
            checker.abort();
        }
    }
}

#[cfg(test)]
mod tests;
