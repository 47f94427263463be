//! The store's random ID and the mark of a moved store, and the periodic read that keeps a running
//! instance up to date with both.
//!
//! Both are top-level members of the stored [ID settings](super::id_settings). They describe one
//! store, so they are neither compared with a configuration nor copied to another store.
//!
//! [`migrate`](crate::store::migrate) relies on one rule: an instance uses a claim only if the
//! store acknowledged it within [`READ_VALIDITY`] of sending a read that found no mark. Every claim
//! that is ever used is therefore in the store [`NOTICE_TIME`] after the mark was set, even if its
//! instance was paused or could not read the mark.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::suspension::SuspendReason;
use crate::{
    runtime::boot_time::BootTime,
    store::{Location, Store, StoreError},
    telemetry::{LogLimiter, log::with_sources},
};

/// How often a running instance reads the stored settings.
const READ_INTERVAL: Duration = Duration::from_secs(1);

/// For how long after it was sent a read that found no mark allows claims.
const READ_VALIDITY: Duration = Duration::from_secs(9);

/// The time after which every instance obeys a new mark. It exceeds [`READ_VALIDITY`] to allow for
/// clocks that run at different rates.
pub(in crate::store) const NOTICE_TIME: Duration = Duration::from_secs(10);

/// The members of the stored settings that describe the store itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::store) struct Identity {
    /// Equal for all instances that share the store and the namespace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::store) store_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::store) moved: Option<Mark>,
}

/// How far `oncegate migrate` has got with moving the records away. Any mark stops all instances
/// from using the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub(in crate::store) enum Mark {
    /// A run is copying the records, or has failed. Only the run with this random ID can succeed.
    Copying { run: String },
    /// The store lost records while it was marked, so no run can succeed.
    RecordsLost,
    /// All records are in the store that has this ID.
    Final { destination: String },
}

impl Mark {
    /// Returns whether the mark can no longer be removed.
    pub(in crate::store) fn is_final(&self) -> bool {
        match self {
            Self::Final { .. } => true,
            Self::Copying { .. } | Self::RecordsLost => false,
        }
    }
}

impl Identity {
    /// Reads these members from the stored `settings`, whatever the format of the others. Returns
    /// `None` if the settings are missing or damaged.
    pub(in crate::store) fn of(settings: Option<&[u8]>) -> Option<Self> {
        serde_json::from_slice(settings?).ok()
    }

    /// Returns `settings`, a JSON object, with these members instead of the ones that it has.
    pub(in crate::store) fn apply_to(&self, settings: &[u8]) -> Bytes {
        let mut members: Map<String, Value> = serde_json::from_slice(settings).unwrap_or_default();
        members.remove("store_id");
        members.remove("moved");

        if let Value::Object(own_members) = json!(self) {
            members.extend(own_members);
        }
        Value::Object(members).to_string().into()
    }
}

/// Returns 16 random hexadecimal digits.
///
/// # Panics
/// Panics if the OS random number generator fails.
pub(in crate::store) fn random_id() -> String {
    let number = getrandom::u64().expect("the OS provides random bytes");
    format!("{number:016x}")
}

/// What an instance has learned from its reads of the stored settings.
pub(in crate::store) struct IdentityWatch {
    latest: Mutex<Observation>,
    /// Until when claims need no other read, in milliseconds since boot. There is no limit unless
    /// [`Store::watch_identity`] was called.
    valid_until: AtomicU64,
    failure_log: LogLimiter<90>,
}

/// The latest readable settings, and their identity.
#[derive(Clone, Default)]
struct Observation {
    identity: Identity,
    settings: Option<Bytes>,
}

impl Observation {
    /// Returns the settings to write back to a store that has lost them.
    fn after_data_loss(self) -> Option<Bytes> {
        let settings = self.settings?;
        match self.identity.moved {
            // Another run would find only the remaining records, and must not call that a success.
            Some(Mark::Copying { .. }) => {
                let identity = Identity {
                    moved: Some(Mark::RecordsLost),
                    ..self.identity
                };
                Some(identity.apply_to(&settings))
            }
            Some(Mark::RecordsLost | Mark::Final { .. }) | None => Some(settings),
        }
    }
}

impl IdentityWatch {
    pub(in crate::store) fn new(location: &Location) -> Self {
        let mut latest = Observation::default();
        // A memory store is new at each start, even if no route enforces and saves settings in it.
        if *location == Location::Memory {
            latest.identity.store_id = Some(random_id());
        }

        Self {
            latest: Mutex::new(latest),
            valid_until: AtomicU64::new(u64::MAX),
            failure_log: LogLimiter::new(),
        }
    }

    /// Returns whether a recent read has found no mark.
    pub(in crate::store) fn is_recently_unmarked(&self) -> bool {
        BootTime::now().as_millis() < self.valid_until.load(SeqCst)
    }
}

impl Store {
    /// Returns the store's random ID as of the latest read, or `None` if it has none yet.
    pub(crate) fn id(&self) -> Option<String> {
        self.identity.latest.lock().identity.store_id.clone()
    }

    /// Returns the mark that this instance obeys.
    pub(in crate::store) fn mark(&self) -> Option<Mark> {
        self.identity.latest.lock().identity.moved.clone()
    }

    /// Makes claims depend on a recent read of the settings, and reads them in the background until
    /// the store is dropped.
    pub(in crate::store) fn watch_identity(self: &Arc<Self>) {
        self.identity.valid_until.store(0, SeqCst);

        let weak_store = Arc::downgrade(self);
        tokio::spawn(async move {
            while let Some(store) = weak_store.upgrade() {
                // An error needs no log line here. The health check reports an outage, and
                // `confirm_unmarked` reports the claims that are refused because of it.
                let _ = store.read_or_restore_settings().await;
                drop(store);
                tokio::time::sleep(READ_INTERVAL).await;
            }
        });
    }

    /// Returns the stored settings. If the store has lost them, first writes back the latest ones,
    /// so that it keeps its ID and its mark, and the next deploy is still checked.
    pub(in crate::store) async fn read_or_restore_settings(
        &self,
    ) -> Result<Option<Bytes>, StoreError> {
        let stored = self.swap_and_observe_settings(None, None).await?;
        if stored.is_some() {
            return Ok(stored);
        }

        let latest = self.identity.latest.lock().clone();
        let Some(restored) = latest.after_data_loss() else {
            return Ok(None);
        };
        self.swap_and_observe_settings(None, Some(&restored)).await
    }

    /// Checks a claim that was acknowledged without a recent read of the settings, as after a pause
    /// or an outage.
    ///
    /// # Errors
    /// Returns [`StoreError::UnsafeClaim`] unless a new read finds no mark.
    pub(in crate::store) async fn confirm_unmarked(&self) -> Result<(), StoreError> {
        let read = self.swap_and_observe_settings(None, None).await;
        if self.identity.is_recently_unmarked() {
            return Ok(());
        }
        if self.mark().is_some() {
            return Err(StoreError::UnsafeClaim(SuspendReason::Moved));
        }

        if let Err(error) = read
            && self.identity.failure_log.allow()
        {
            tracing::warn!(
                error = with_sources(&error),
                "new keys are rejected: cannot read the ID settings to rule out that the store has \
                 been moved"
            );
        }
        Err(StoreError::UnsafeClaim(SuspendReason::ConfigUnverified))
    }

    /// Like [`swap_settings`](Self::swap_settings), and adopts the ID and the mark in the result.
    pub(in crate::store) async fn swap_and_observe_settings(
        &self,
        expected: Option<&[u8]>,
        new: Option<&[u8]>,
    ) -> Result<Option<Bytes>, StoreError> {
        let sent_at = BootTime::now();
        let stored = self.swap_settings(expected, new).await?;
        self.observe(stored.clone(), sent_at);
        Ok(stored)
    }

    /// Suspends or resumes claims according to the result of a read that was sent at `sent_at`.
    fn observe(&self, settings: Option<Bytes>, sent_at: BootTime) {
        let mut latest = self.identity.latest.lock();

        // Missing settings do not remove a mark, and nothing removes a final one.
        let has_final_mark = latest.identity.moved.as_ref().is_some_and(Mark::is_final);
        if !has_final_mark && let Some(identity) = Identity::of(settings.as_deref()) {
            *latest = Observation { identity, settings };
        }

        if latest.identity.moved.is_some() {
            let message = "`oncegate migrate` has marked this store as moved; restart with the new \
                 store.url once it has succeeded (docs/guides/migrate.md)";
            self.suspensions.suspend(SuspendReason::Moved, message);
        } else {
            let valid_until = sent_at.as_millis() + READ_VALIDITY.as_secs() * 1000;
            self.identity.valid_until.fetch_max(valid_until, SeqCst);
            self.suspensions.resume(SuspendReason::Moved);
        }
    }
}

#[cfg(test)]
mod tests {
    use oncegate_core::idempotency::SwapResult;

    use super::*;
    use crate::store::tests::{stub, try_claim};

    fn settings(moved: Option<Mark>) -> Bytes {
        let identity = Identity {
            store_id: Some("source".to_owned()),
            moved,
        };
        identity.apply_to(br#"{"other": 1}"#)
    }

    fn copying() -> Option<Mark> {
        Some(Mark::Copying {
            run: "run".to_owned(),
        })
    }

    fn finished() -> Option<Mark> {
        Some(Mark::Final {
            destination: "destination".to_owned(),
        })
    }

    #[test]
    fn members_have_the_documented_names_and_leave_the_others() {
        let marked = settings(finished());
        let expected = json!({
            "other": 1,
            "store_id": "source",
            "moved": {"state": "final", "destination": "destination"},
        });
        assert_eq!(serde_json::from_slice::<Value>(&marked).unwrap(), expected);
        assert_eq!(Identity::default().apply_to(&marked), r#"{"other":1}"#);
    }

    #[tokio::test]
    async fn claim_without_a_recent_read_needs_one_that_finds_no_mark() {
        let (store, faults) = stub();
        let unmarked = settings(None);
        store.swap_settings(None, Some(&unmarked)).await.unwrap();

        store.identity.valid_until.store(0, SeqCst);
        faults.lock().settings_error = Some(|| StoreError::Unreachable("a test".into()));
        assert!(matches!(
            try_claim(&store, 1, 1).await,
            Err(StoreError::UnsafeClaim(SuspendReason::ConfigUnverified))
        ));

        faults.lock().settings_error = None;
        assert_eq!(try_claim(&store, 2, 2).await.unwrap(), SwapResult::Applied);

        store.identity.valid_until.store(0, SeqCst);
        let marked = settings(copying());
        let swap = store.swap_settings(Some(&unmarked), Some(&marked));
        swap.await.unwrap();
        assert!(matches!(
            try_claim(&store, 3, 3).await,
            Err(StoreError::UnsafeClaim(SuspendReason::Moved))
        ));
    }

    #[test]
    fn validity_counts_from_the_sending_of_the_read() {
        let (store, _) = stub();
        store.identity.valid_until.store(0, SeqCst);

        store.observe(Some(settings(None)), BootTime::from_millis(500));
        assert_eq!(store.identity.valid_until.load(SeqCst), 9_500);

        store.observe(Some(settings(copying())), BootTime::from_millis(700));
        assert_eq!(store.identity.valid_until.load(SeqCst), 9_500);
    }

    #[test]
    fn only_readable_settings_remove_a_mark_and_only_one_that_is_not_final() {
        // The columns are the first mark, the settings that the next read finds, and whether claims
        // are still suspended afterwards.
        for (mark, later, is_suspended) in [
            (copying(), Some(settings(None)), false),
            (copying(), Some(Bytes::from_static(b"{")), true),
            (copying(), None, true),
            (finished(), Some(settings(None)), true),
        ] {
            let (store, _) = stub();
            store.observe(Some(settings(mark)), BootTime::now());
            store.observe(later, BootTime::now());
            assert_eq!(store.is_suspended_for(SuspendReason::Moved), is_suspended);
        }
    }

    #[tokio::test]
    async fn restored_settings_keep_the_id_and_the_mark() {
        // The columns are the mark before the settings were lost, and the mark that is restored.
        for (before, after) in [
            (None, None),
            (copying(), Some(Mark::RecordsLost)),
            (finished(), finished()),
        ] {
            let (store, _) = stub();
            store.observe(Some(settings(before)), BootTime::now());

            let restored = store.read_or_restore_settings().await.unwrap();
            assert_eq!(restored, Some(settings(after)));
        }
    }
}
