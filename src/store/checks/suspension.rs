//! The reasons for which new claims are suspended.
//!
//! Running executions still renew and complete, and existing records are still returned if the
//! reason [allows it](SuspendReason::allows_replay).

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
};

use parking_lot::Mutex;
use strum::IntoStaticStr;

use crate::{
    fault::{Cause, Fault},
    telemetry::LogLimiter,
};

/// Why new claims are suspended, ordered from most to least restrictive.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, IntoStaticStr, thiserror::Error,
)]
#[strum(serialize_all = "snake_case")]
pub enum SuspendReason {
    /// `oncegate migrate` is moving the records to another store, or has done so.
    #[error("the store has been moved")]
    Moved,
    /// `store.url` has reached two servers that do not share their writes.
    #[error("two stores behind one address")]
    TwoStores,
    /// The settings that determine record IDs have not been compared with the store's yet.
    #[error("configuration not verified yet")]
    ConfigUnverified,
    /// The store lost records. Claims wait until clients have stopped retrying the lost keys.
    #[error("data loss detected")]
    DataLoss,
    /// A connection has reached another server, and [`Self::TwoStores`] is not ruled out yet.
    #[error("address not verified yet")]
    AddressUnverified,
    /// Data loss is not ruled out yet: the store has not been checked, or it was found empty and
    /// the instances that used it earlier need time to notice.
    #[error("data not verified yet")]
    DataUnverified,
    /// The settings cannot be read, so the store may have been marked as moved.
    #[error("cannot read the ID settings")]
    SettingsUnreadable,
    /// The store is nearly full. The remaining space is reserved for running executions.
    #[error("the store is full")]
    Full,
    /// The embedded store's disk is nearly full.
    #[error("low disk space")]
    LowDisk,
}

impl SuspendReason {
    /// All variants.
    pub const ALL: [Self; 9] = [
        Self::Moved,
        Self::TwoStores,
        Self::ConfigUnverified,
        Self::DataLoss,
        Self::AddressUnverified,
        Self::DataUnverified,
        Self::SettingsUnreadable,
        Self::Full,
        Self::LowDisk,
    ];

    /// Returns the metric label value.
    pub fn label(self) -> &'static str {
        self.into()
    }

    /// Returns the fixed text used in `/readyz` and in the `reason` field of logs.
    pub fn description(self) -> &'static str {
        match self {
            Self::Moved => "store: moved",
            Self::TwoStores => "store: two stores behind one address",
            Self::AddressUnverified => "store: address not verified yet",
            Self::ConfigUnverified => "store: configuration not verified yet",
            Self::DataUnverified => "store: data not verified yet",
            Self::DataLoss => "store: data loss detected, new keys suspended",
            Self::SettingsUnreadable => "store: cannot read the ID settings",
            Self::Full => "store: full",
            Self::LowDisk => "store: low disk space",
        }
    }

    pub(crate) fn fault(self) -> Fault {
        if self.may_hide_records() {
            Fault::StoreSuspended
        } else {
            Fault::StoreFull
        }
    }

    pub(crate) fn logged_cause(self) -> Cause {
        self.fault().because(match self {
            Self::Moved => "the store has been moved",
            Self::TwoStores => "two stores are behind one address",
            Self::ConfigUnverified => "the ID settings are not compared with the store's yet",
            Self::DataLoss => "the store may have lost records",
            Self::AddressUnverified => "the store's address is not verified yet",
            Self::DataUnverified => "the store's data is not verified yet",
            Self::SettingsUnreadable => "the store's ID settings cannot be read",
            Self::Full => "the store is full",
            Self::LowDisk => "the store's disk is nearly full",
        })
    }

    /// Returns whether existing records may be used. Returns `false` if this instance may derive
    /// the wrong record IDs, or the records may be out of date.
    pub(in crate::store) fn allows_replay(self) -> bool {
        match self {
            Self::Moved | Self::TwoStores | Self::ConfigUnverified => false,
            Self::AddressUnverified
            | Self::DataUnverified
            | Self::SettingsUnreadable
            | Self::DataLoss
            | Self::Full
            | Self::LowDisk => true,
        }
    }

    /// Returns whether the absence of a record proves nothing, because the record may have been
    /// lost, moved to another store, or stored under another ID.
    pub(in crate::store) fn may_hide_records(self) -> bool {
        match self {
            Self::Moved
            | Self::TwoStores
            | Self::ConfigUnverified
            | Self::AddressUnverified
            | Self::DataUnverified
            | Self::SettingsUnreadable
            | Self::DataLoss => true,
            Self::Full | Self::LowDisk => false,
        }
    }

    /// Returns whether the suspension is logged as an error rather than a warning.
    fn is_error(self) -> bool {
        match self {
            Self::Moved | Self::TwoStores | Self::DataLoss | Self::Full | Self::LowDisk => true,
            Self::ConfigUnverified
            | Self::AddressUnverified
            | Self::DataUnverified
            | Self::SettingsUnreadable => false,
        }
    }
}

/// The set of active suspensions. New claims are admitted while it is empty.
#[derive(Debug, Default)]
pub struct Suspensions {
    /// Whether `reasons` is non-empty. Claims read this to avoid the lock.
    suspended: AtomicBool,
    /// See [`Self::mark_frozen`].
    frozen: AtomicBool,
    /// The active reasons, each with a limiter that allows one log line every 90 seconds. That is
    /// longer than the suspension after a data loss lasts by default (`store.quarantine`), so that
    /// each loss is logged only once.
    reasons: Mutex<BTreeMap<SuspendReason, LogLimiter<90>>>,
}

impl Suspensions {
    /// Suspends claims for `reason`. Logs `message` on the first call and periodically on repeated
    /// calls.
    pub fn suspend(&self, reason: SuspendReason, message: &str) {
        let mut reasons = self.reasons.lock();
        let log_limiter = reasons.entry(reason).or_default();
        let should_log = log_limiter.allow();
        self.suspended.store(true, Ordering::SeqCst);
        drop(reasons);

        if !should_log {
            return;
        }
        if reason.is_error() {
            tracing::error!(
                reason = reason.description(),
                "new claims suspended: {message}"
            );
        } else {
            tracing::warn!(
                reason = reason.description(),
                "new claims suspended: {message}"
            );
        }
    }

    /// Suspends claims without logging. The check that follows logs what it finds.
    pub(in crate::store) fn suspend_silently(&self, reason: SuspendReason) {
        let mut reasons = self.reasons.lock();
        reasons.entry(reason).or_default();
        self.suspended.store(true, Ordering::SeqCst);
    }

    /// Stops logging the end of a suspension, because the store will refuse claims all the same.
    pub(in crate::store) fn mark_frozen(&self) {
        self.frozen.store(true, Ordering::SeqCst);
    }

    /// Clears the suspension for `reason`. Claims resume if no other reason is active.
    pub fn resume(&self, reason: SuspendReason) {
        let mut reasons = self.reasons.lock();
        // The end of a suspension is logged only if its start was.
        let was_logged = match reasons.remove(&reason) {
            Some(log_limiter) => log_limiter.reset().is_some(),
            None => false,
        };
        let accepting_claims = reasons.is_empty();
        self.suspended.store(!accepting_claims, Ordering::SeqCst);
        drop(reasons);

        if was_logged && !self.frozen.load(Ordering::SeqCst) {
            tracing::info!(
                reason = reason.description(),
                accepting_claims,
                "claim suspension cleared"
            );
        }
    }

    /// Returns the most restrictive active reason, or `None` if claims are admitted.
    pub fn reason(&self) -> Option<SuspendReason> {
        if !self.suspended.load(Ordering::SeqCst) {
            return None;
        }

        // The map is sorted, and the most restrictive reason is the smallest.
        self.reasons.lock().keys().next().copied()
    }

    /// Returns whether `reason` is among the active reasons.
    pub fn is_suspended_for(&self, reason: SuspendReason) -> bool {
        self.reasons.lock().contains_key(&reason)
    }
}

/// Logs the start, continuation and end of suspensions that a backend enforces itself. It writes
/// the same lines as [`Suspensions`], but no claim depends on it.
#[derive(Debug, Default)]
pub(in crate::store) struct SuspensionLog(Suspensions);

impl SuspensionLog {
    /// Logs `message` on the first call for `reason`, and periodically on repeated calls.
    pub(in crate::store) fn log_active(&self, reason: SuspendReason, message: &str) {
        self.0.suspend(reason, message);
    }

    /// Logs that the suspension for `reason` has ended, if its start was logged.
    pub(in crate::store) fn log_inactive(&self, reason: SuspendReason) {
        self.0.resume(reason);
    }
}
