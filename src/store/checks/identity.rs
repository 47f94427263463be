//! The store's random ID and its mark, and the poll that keeps an instance up to date with both.
//!
//! Together they are the store's *identity*. They are top-level members of the JSON object that
//! holds the [ID settings](super::id_settings), here just called the *settings*. They describe one
//! store, so they are neither compared with a configuration nor copied to another store.
//!
//! # Why a migration misses no claim
//!
//! A read of the settings that finds no mark is *valid* for [`READ_VALIDITY`] (9 seconds), counted
//! from when it was sent. After the store has acknowledged a claim, [`Store::swap`] lets the
//! instance use it in only two cases:
//!
//! - A read is still valid. This is the usual case, because the settings are read every second.
//! - A new read, sent after the acknowledgement, finds no mark ([`Store::confirm_unmarked`]).
//!
//! Suppose that the mark is set at time T. A read that finds no mark must have been sent before T.
//! In the first case, the claim was therefore stored before T + 9 seconds. In the second case, it
//! was stored before that read was sent, and so before T.
//!
//! [`migrate`](crate::store::migrate) waits until T + [`NOTICE_TIME`] (10 seconds) before it copies
//! a store that instances may be using. By then, every claim that will ever be used is in the
//! store. This holds even for an instance that was paused or cannot read the mark, because its last
//! read simply stops being valid.
//!
//! In Redis Cluster, a read may use a [`MarkCopy`] instead. T is then the time at which the last
//! copy was written.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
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
    store::{Location, Store, StoreError, backend::MarkCopy},
    telemetry::{LogLimiter, log::with_sources},
};

/// How often a running instance reads the stored settings.
const READ_INTERVAL: Duration = Duration::from_secs(1);

/// How long claims may rely on a read that found no mark. The time counts from when the read was
/// sent.
const READ_VALIDITY: Duration = Duration::from_secs(9);

/// The time after which every instance obeys a new mark. It exceeds [`READ_VALIDITY`] to allow for
/// clocks that run at different rates.
pub(in crate::store) const NOTICE_TIME: Duration = Duration::from_secs(10);
const _: () = assert!(READ_VALIDITY.as_millis() < NOTICE_TIME.as_millis());

/// As the expected value of a swap of the settings, this requires that the store has none.
const IF_MISSING: Option<&[u8]> = None;

/// How far `oncegate migrate` has got with moving the records away. Any mark stops all instances
/// from using the store. Stores hold its names, so they must never change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state")]
pub(in crate::store) enum Mark {
    /// A run of the command is copying the records, or has failed. `run` is its random ID, and no
    /// other run can make this mark final.
    #[serde(rename = "copying")]
    Copying { run: String },
    /// The store lost records while it was marked, so no run can succeed.
    #[serde(rename = "records_lost")]
    RecordsLost,
    /// All records are in the store that has this ID.
    #[serde(rename = "final")]
    Final { destination: String },
}

impl Mark {
    pub(in crate::store) fn is_final(&self) -> bool {
        match self {
            Self::Final { .. } => true,
            Self::Copying { .. } | Self::RecordsLost => false,
        }
    }
}

/// The members of the stored settings that describe the store itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::store) struct Identity {
    /// Equal for all instances that share the store and the namespace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::store) store_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::store) moved: Option<Mark>,
}

impl Identity {
    /// Reads the identity from the stored `settings`, and ignores their other members. Returns
    /// `None` if the settings are missing or damaged.
    pub(in crate::store) fn of(settings: Option<&[u8]>) -> Option<Self> {
        serde_json::from_slice(settings?).ok()
    }

    /// Returns `settings`, a JSON object, with its identity replaced by this one.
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

/// Until when claims may rely on the reads that have found no mark, in milliseconds since boot.
pub(in crate::store) struct Validity {
    end: AtomicU64,
    /// Reads that were sent before this time do not count. Its lock is held to change `end`.
    revoked_at: Mutex<BootTime>,
}

impl Validity {
    pub(super) fn unlimited() -> Self {
        Self {
            end: AtomicU64::new(u64::MAX),
            revoked_at: Mutex::new(BootTime::from_millis(0)),
        }
    }

    /// Discards the reads so far, including those whose replies have yet to arrive.
    pub(super) fn revoke(&self) {
        let mut revoked_at = self.revoked_at.lock();
        *revoked_at = BootTime::now();
        self.end.store(0, SeqCst);
    }

    /// Accounts for a read that was sent at `sent_at`, and found no mark.
    fn extend_for_read(&self, sent_at: BootTime) {
        let revoked_at = self.revoked_at.lock();
        if sent_at >= *revoked_at {
            let end = sent_at.as_millis() + READ_VALIDITY.as_secs() * 1000;
            self.end.fetch_max(end, SeqCst);
        }
    }

    fn end_millis(&self) -> u64 {
        self.end.load(SeqCst)
    }
}

#[derive(Clone, Default)]
struct Observation {
    identity: Identity,
    settings: Option<Bytes>,
}

impl Observation {
    /// Adopts the `settings` that a read has returned, unless they are unreadable or a final mark
    /// has been seen.
    fn update(&mut self, settings: Option<Bytes>) {
        // A final mark is permanent.
        if self.identity.moved.as_ref().is_some_and(Mark::is_final) {
            return;
        }
        // Missing or damaged settings are ignored, so that a data loss does not remove a mark.
        let Some(identity) = Identity::of(settings.as_deref()) else {
            return;
        };
        *self = Self { identity, settings };
    }

    /// Returns the settings to write back to a store that has lost them, or `None` if this instance
    /// has never seen any.
    fn after_data_loss(self) -> Option<Bytes> {
        let settings = self.settings?;
        match self.identity.moved {
            // The store has lost data during a migration. A new run of `oncegate migrate` would
            // copy only the remaining records and report success, so the mark records the loss.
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

/// What an instance has learned from its reads of the stored settings.
pub(in crate::store) struct IdentityWatch {
    /// This holds the mark that the instance obeys, and the copy from which lost settings are
    /// restored. [`Store::observe`] updates it.
    latest: Mutex<Observation>,
    /// Until when a claim may be used without a new read. There is no limit before
    /// [`Store::watch_identity`] starts the poll, or the server changes.
    pub(in crate::store) unmarked_until: Arc<Validity>,
    has_read_failed: AtomicBool,
    failure_log: LogLimiter<90>,
}

impl IdentityWatch {
    pub(in crate::store) fn new(location: &Location) -> Self {
        let mut latest = Observation::default();
        // A memory store is new at each start, so it gets its ID at once. It may never hold any
        // settings, because they are saved only if a route enforces.
        if *location == Location::Memory {
            latest.identity.store_id = Some(random_id());
        }

        Self {
            latest: Mutex::new(latest),
            unmarked_until: Arc::new(Validity::unlimited()),
            has_read_failed: AtomicBool::new(false),
            failure_log: LogLimiter::new(),
        }
    }

    /// Returns whether a read that found no mark is still valid.
    pub(in crate::store) fn is_recently_unmarked(&self) -> bool {
        BootTime::now().as_millis() < self.unmarked_until.end_millis()
    }

    /// Returns whether reads have failed for so long that claims are refused.
    pub(in crate::store) fn is_unreadable(&self) -> bool {
        self.has_read_failed.load(SeqCst) && !self.is_recently_unmarked()
    }
}

impl Store {
    /// Returns the store's random ID as of the latest read, or `None` if it has none yet.
    pub(crate) fn id(&self) -> Option<String> {
        self.identity.latest.lock().identity.store_id.clone()
    }

    /// Returns the mark that this instance obeys.
    pub(in crate::store) fn remembered_mark(&self) -> Option<Mark> {
        self.identity.latest.lock().identity.moved.clone()
    }

    /// Remembers the `settings` that a read returned. The read was sent at `sent_at`. If the store
    /// is marked, suspends claims. Otherwise extends the validity, and lifts that suspension.
    fn observe(&self, settings: Option<Bytes>, sent_at: BootTime) {
        let mut latest = self.identity.latest.lock();
        latest.update(settings);

        if latest.identity.moved.is_some() {
            let message = "`oncegate migrate` has marked this store as moved; restart with the new \
                 store.url once it has succeeded (docs/guides/migrate.md)";
            self.suspensions.suspend(SuspendReason::Moved, message);
        } else {
            self.identity.unmarked_until.extend_for_read(sent_at);
            self.suspensions.resume(SuspendReason::Moved);
        }
    }

    /// Stores `new` if the settings equal `expected`. Returns the settings that are stored
    /// afterwards, and passes them to [`observe`](Self::observe).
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

    /// Returns the stored settings. If the store has lost them, first writes back the latest ones,
    /// so that it keeps its identity, and a later change of the ID settings is still detected.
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
        self.swap_and_observe_settings(IF_MISSING, Some(&restored))
            .await
    }

    /// Reads the settings or, failing that, the copies of the mark.
    async fn read_mark(&self) -> Result<(), StoreError> {
        let Err(error) = self.read_or_restore_settings().await else {
            return Ok(());
        };

        let sent_at = BootTime::now();
        match self.backend()?.read_mark_copy().await {
            MarkCopy::Found(settings) => self.observe(Some(settings), sent_at),
            MarkCopy::Absent => self.observe(None, sent_at),
            MarkCopy::Unavailable => return Err(error),
        }
        Ok(())
    }

    /// Reads the mark, and warns if a failure to do so stops claims.
    async fn look_for_mark(&self) {
        let error = self.read_mark().await.err();
        self.identity.has_read_failed.store(error.is_some(), SeqCst);

        if let Some(error) = error
            && self.identity.is_unreadable()
            && self.identity.failure_log.allow()
        {
            tracing::warn!(
                error = with_sources(&error),
                "cannot read the ID settings, which new keys need to rule out a moved store"
            );
        }
    }

    /// Makes claims depend on a recent read of the settings, and reads them in the background until
    /// the store is dropped.
    pub(in crate::store) fn watch_identity(self: &Arc<Self>) {
        self.identity.unmarked_until.revoke();

        let weak_store = Arc::downgrade(self);
        tokio::spawn(async move {
            while let Some(store) = weak_store.upgrade() {
                store.look_for_mark().await;
                drop(store);
                tokio::time::sleep(READ_INTERVAL).await;
            }
        });
    }

    /// Reads the settings for a claim that was acknowledged while no read was valid, as after a
    /// pause of the process or an outage of the store.
    ///
    /// # Errors
    /// Returns [`StoreError::UnsafeClaim`] unless a new read finds no mark.
    pub(in crate::store) async fn confirm_unmarked(&self) -> Result<(), StoreError> {
        self.look_for_mark().await;

        if self.identity.is_recently_unmarked() {
            return Ok(());
        }
        if self.remembered_mark().is_some() {
            return Err(StoreError::UnsafeClaim(SuspendReason::Moved));
        }

        // The read failed, or took so long that it is no longer valid.
        Err(StoreError::UnsafeClaim(SuspendReason::SettingsUnreadable))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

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
        store
            .swap_settings(IF_MISSING, Some(&unmarked))
            .await
            .unwrap();

        store.identity.unmarked_until.revoke();
        // No read is valid and a new one fails, so a mark cannot be ruled out.
        faults.lock().settings_error = Some(|| StoreError::Unreachable("a test".into()));
        assert_matches!(
            try_claim(&store, 1, 1).await,
            Err(StoreError::UnsafeClaim(SuspendReason::SettingsUnreadable))
        );
        store.ping().await.unwrap_err();

        // The new read finds no mark.
        faults.lock().settings_error = None;
        assert_eq!(try_claim(&store, 2, 2).await.unwrap(), SwapResult::Applied);
        store.ping().await.unwrap();

        store.identity.unmarked_until.revoke();
        // The new read finds a mark. Each claim in this test has its own key and token.
        let marked = settings(copying());
        let swap = store.swap_settings(Some(&unmarked), Some(&marked));
        swap.await.unwrap();
        assert_matches!(
            try_claim(&store, 3, 3).await,
            Err(StoreError::UnsafeClaim(SuspendReason::Moved))
        );
    }

    #[test]
    fn validity_counts_from_the_sending_of_the_read() {
        let (store, _) = stub();
        store.identity.unmarked_until.revoke();
        let now = BootTime::now().as_millis();

        for (mark, sent_at, end) in [
            // A read from before the revocation may have reached another server.
            (None, 0, 0),
            (None, now + 500, now + 9_500),
            (copying(), now + 700, now + 9_500),
        ] {
            store.observe(Some(settings(mark)), BootTime::from_millis(sent_at));
            assert_eq!(store.identity.unmarked_until.end_millis(), end);
        }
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
