//! The check that this instance derives record IDs like the instances that used the store before
//! it.
//!
//! The store remembers two sets of [`IdSettings`]: the *accepted* ones, with which any instance may
//! start, and the *previous* ones, which were accepted before those. A start with the previous
//! settings is a *rollback*.
//!
//! No key is claimed or replayed until the check at startup has passed. Afterwards an instance
//! compares again only when it reloads its own file, so a deploy of other instances cannot disturb
//! it.
//!
//! The stored settings also cover routes that do not enforce keys now, so that such a route is
//! checked when it does. They hold the store's [`Identity`] too, and no route starts to enforce on
//! a store that is marked as moved.
//!
//! [`IdCheck`] reads the stored value, [`compare`] gives a [`Verdict`] on it, and [`decide`] says
//! whether the instance may go on.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use oncegate_core::routes::id_settings::IdSettings;
use serde::{Deserialize, Serialize};

use super::{
    identity::{Identity, Mark, random_id},
    suspension::SuspendReason,
};
use crate::{
    BoxError,
    store::{Store, StoreError, backend::finding::Finding},
    telemetry::log::with_sources,
};

/// How often a check that failed is repeated.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How many times one check starts over because another instance wrote first.
const MAX_ATTEMPTS: usize = 8;

/// The version of [`Stored`] that this release reads and writes.
const FORMAT_VERSION: u32 = 1;

const CONSEQUENCE: &str = "A retry of an earlier request whose record ID changes can execute again";
const NEEDLESS_FLAG: &str =
    "the store already has these settings; omit --accept-config-change on the next deploy";
const NEW_STORE: &str =
    "new namespace: the store is new, so retries of requests that used another one execute again";
const NEW_STORE_REMEDY: &str = "unless this is a first deployment, check `store.url` and \
     `store.namespace`, or copy the old store's records with `oncegate migrate --from URL`";

/// Whether an instance may use settings that differ from the accepted ones. [`decide`] has all
/// cases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConfigChange {
    /// It may not use them.
    Refused,
    /// It may use them only if they are the previous settings.
    RollbackOnly,
    /// It may use them, and they become the accepted settings (`--accept-config-change`).
    Accepted,
}

/// Why this instance's settings cannot be used with those in the store.
#[derive(Debug, thiserror::Error)]
pub enum Mismatch {
    /// They differ as the text describes.
    #[error("the configuration changes record IDs: {0}. {CONSEQUENCE}")]
    Changed(String),
    /// Only a release that supports this format version can use the stored settings.
    /// `--accept-config-change` does not replace them, because this release may derive other record
    /// IDs from the same configuration.
    #[error(
        "the store's settings need a newer release of oncegate: minimum reader {0}, but this is \
         {FORMAT_VERSION}"
    )]
    NewerRelease(u32),
    /// The store has a mark that is not final.
    #[error("the store is marked as moved by an `oncegate migrate` that has not succeeded yet")]
    Moving,
    /// The store has a final mark.
    #[error(
        "the store was moved by `oncegate migrate`, and lacks the records written since, so their \
         retries would execute again"
    )]
    Moved,
}

impl Mismatch {
    /// Returns what an operator can do about the mismatch.
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Changed(_) => {
                "restore these settings, or start once with `oncegate run --accept-config-change`"
            }
            Self::NewerRelease(_) => "run the release that last used this store",
            Self::Moving => {
                "finish the move and use the new store, or run `oncegate migrate --abort --from \
                 URL`"
            }
            Self::Moved => "set store.url to the new store",
        }
    }

    /// Describes `changes`, each of which is a phrase about one setting.
    fn of_changes(changes: &[String]) -> Self {
        Self::Changed(changes.join("; "))
    }

    /// Returns the message with which a reload is refused.
    fn reload_error(&self) -> String {
        let remedy = match self {
            Self::Changed(_) => "restart with --accept-config-change",
            Self::NewerRelease(_) | Self::Moving | Self::Moved => self.remedy(),
        };
        format!("{self}. To apply the change, {remedy}")
    }

    fn of_mark(mark: &Mark) -> Self {
        if mark.is_final() {
            Self::Moved
        } else {
            Self::Moving
        }
    }
}

/// The only member of [`Stored`] that every later format has.
#[derive(Deserialize)]
struct Version {
    minimum_reader: u32,
}

/// The value in the store, encoded as JSON.
#[derive(Serialize, Deserialize)]
struct Stored {
    /// The oldest [`FORMAT_VERSION`] that can read the value, and that derives the same record IDs
    /// from it.
    minimum_reader: u32,
    /// The settings with which any instance may start.
    accepted: IdSettings,
    /// The settings that were accepted before those, to which a rollback may return.
    previous: Option<IdSettings>,
    #[serde(flatten)]
    identity: Identity,
    /// The members that a later release added. They are written back unchanged.
    #[serde(flatten)]
    later_fields: serde_json::Map<String, serde_json::Value>,
}

/// How an instance's settings relate to the stored ones.
#[must_use]
enum Verdict {
    /// The store has no settings yet.
    New,
    /// They derive the same record IDs as the accepted settings.
    Same,
    /// They are the previous settings.
    Rollback(Mismatch),
    /// They are neither of the two, or the stored value cannot be used.
    Changed(Mismatch),
}

/// Returns whether an instance may use its settings, with the warning to log if it does.
fn decide(verdict: Verdict, change: ConfigChange) -> Result<Option<String>, Mismatch> {
    use ConfigChange::{Accepted, Refused, RollbackOnly};

    let warning = match (verdict, change) {
        (Verdict::New, Refused | RollbackOnly | Accepted) => {
            format!("initialising a {NEW_STORE}; {NEW_STORE_REMEDY}")
        }

        (Verdict::Same, Refused | RollbackOnly) => return Ok(None),
        (Verdict::Same, Accepted) => NEEDLESS_FLAG.to_owned(),

        (Verdict::Rollback(mismatch), Refused) => return Err(mismatch),
        (Verdict::Rollback(mismatch), RollbackOnly | Accepted) => {
            format!("returning to the previous settings: {mismatch}")
        }

        (Verdict::Changed(mismatch), Refused | RollbackOnly) => return Err(mismatch),
        (Verdict::Changed(mismatch @ Mismatch::NewerRelease(_)), Accepted) => return Err(mismatch),
        (Verdict::Changed(mismatch), Accepted) => {
            format!("accepted by --accept-config-change: {mismatch}")
        }
    };
    Ok(Some(warning))
}

impl Stored {
    /// Returns the value for a store that has no usable one.
    fn first(own: &IdSettings) -> Self {
        Self {
            minimum_reader: FORMAT_VERSION,
            accepted: own.clone(),
            previous: None,
            identity: Identity::default(),
            later_fields: Default::default(),
        }
    }

    fn encode(&self) -> Bytes {
        let encoded = serde_json::to_vec(self).expect("invariant: all map keys are strings");
        encoded.into()
    }

    fn decode(value: &[u8]) -> Result<Self, Mismatch> {
        // The version is read on its own, because a later format may not parse as `Self`.
        if let Ok(Version { minimum_reader }) = serde_json::from_slice(value)
            && minimum_reader > FORMAT_VERSION
        {
            return Err(Mismatch::NewerRelease(minimum_reader));
        }

        match serde_json::from_slice::<Self>(value) {
            Ok(stored) if stored.minimum_reader == FORMAT_VERSION => Ok(stored),
            Ok(_) | Err(_) => Err(Mismatch::Changed(
                "the settings in the store are damaged".to_owned(),
            )),
        }
    }

    fn verdict(&self, own: &IdSettings) -> Verdict {
        let changes = own.changes_from(&self.accepted);
        if changes.is_empty() {
            return Verdict::Same;
        }

        let mismatch = Mismatch::of_changes(&changes);
        let is_previous = self
            .previous
            .as_ref()
            .is_some_and(|previous| own.changes_from(previous).is_empty());
        // Suppose that `store.hash_key` was added months ago, and is now missing by accident. These
        // settings then equal the previous ones, but starting with them would change every record
        // ID. Dropping that key therefore never counts as a rollback.
        if is_previous && !own.drops_hash_key(&self.accepted) {
            Verdict::Rollback(mismatch)
        } else {
            Verdict::Changed(mismatch)
        }
    }

    /// Returns the value in which `own` are the accepted settings.
    ///
    /// A rollback exchanges the accepted and previous settings. Old and new instances can therefore
    /// both restart during a deploy, and every start that switches between the two logs a warning.
    fn accept(self, own: &IdSettings) -> Self {
        // This keeps the accepted settings of routes that `own` no longer enforces, whose records
        // still exist.
        let accepted = own.replacing(&self.accepted);

        // The target of a rollback stays the same unless the settings of enforced routes change.
        let enforced_before = self.accepted.enforced();
        let previous = if accepted.enforced() == enforced_before {
            self.previous
        } else {
            Some(enforced_before)
        };

        Self {
            accepted,
            previous,
            ..self
        }
    }
}

/// The result of [`compare`].
struct Comparison {
    verdict: Verdict,
    /// The value to store if the instance goes on to use its settings.
    next: Stored,
}

/// Compares an instance's `own` settings with the `stored` value.
fn compare(own: &IdSettings, stored: Option<&[u8]>) -> Comparison {
    let Some(value) = stored else {
        return Comparison {
            verdict: Verdict::New,
            next: Stored::first(own),
        };
    };

    match Stored::decode(value) {
        Ok(decoded) => Comparison {
            verdict: decoded.verdict(own),
            next: decoded.accept(own),
        },
        Err(mismatch) => Comparison {
            verdict: Verdict::Changed(mismatch),
            next: Stored::first(own),
        },
    }
}

/// Returns the value for a store that has none, without an [`Identity`].
pub(in crate::store) fn encode_first(own: &IdSettings) -> Bytes {
    Stored::first(own).encode()
}

/// Reports what a start with `own` would do, and the store's ID if it has one, given the result of
/// reading the `stored` value.
pub(crate) fn diagnose(own: &IdSettings, stored: Result<Option<Bytes>, BoxError>) -> Vec<Finding> {
    let value = stored.as_ref().ok().and_then(Option::as_deref);
    let identity = Identity::of(value).unwrap_or_default();

    let verdict = match &identity.moved {
        Some(mark) => Ok(Verdict::Changed(Mismatch::of_mark(mark))),
        None => stored.map(|stored| compare(own, stored.as_deref()).verdict),
    };
    let mut findings = vec![describe_verdict(own, verdict)];

    if let Some(id) = identity.store_id {
        let message = format!("{id}; all instances of this API must show the same");
        findings.push(Finding::ok("store ID", message));
    }
    findings
}

fn describe_verdict(own: &IdSettings, verdict: Result<Verdict, BoxError>) -> Finding {
    let check = "store configuration";
    if !own.is_enforcing() {
        return Finding::ok(check, "not compared, because no route enforces idempotency");
    }

    match verdict {
        Ok(Verdict::New) => Finding::warning(check, NEW_STORE, NEW_STORE_REMEDY),
        Ok(Verdict::Same) => Finding::ok(check, "this file derives the same record IDs"),
        Ok(Verdict::Rollback(mismatch)) => {
            let remedy =
                "none is needed for a rollback: the previous settings start without a flag";
            Finding::warning(check, mismatch.to_string(), remedy)
        }
        Ok(Verdict::Changed(mismatch)) => {
            Finding::error(check, mismatch.to_string(), mismatch.remedy())
        }
        Err(error) => {
            let remedy = "fix any other problems with the store, and run this command again";
            Finding::warning(check, format!("cannot be read: {error}"), remedy)
        }
    }
}

/// Checks that `own`, and the values in the `source` and the `destination` of a migration, derive
/// the same record IDs.
pub(in crate::store) fn check_migration(
    own: &IdSettings,
    source: Option<&[u8]>,
    destination: Option<&[u8]>,
) -> Result<(), String> {
    check_same_ids(own, source, "the source and the configuration")?;

    // The destination gets the source's settings, which can cover routes that `own` does not
    // enforce.
    let decoded_source = source.and_then(|value| serde_json::from_slice::<Stored>(value).ok());
    let copied = match &decoded_source {
        Some(stored) => &stored.accepted,
        None => own,
    };
    check_same_ids(copied, destination, "the destination and the source")
}

/// Fails if `settings` derive other record IDs than the `stored` value. The message calls the two
/// by their `names`.
fn check_same_ids(settings: &IdSettings, stored: Option<&[u8]>, names: &str) -> Result<(), String> {
    match compare(settings, stored).verdict {
        Verdict::New | Verdict::Same => Ok(()),
        Verdict::Rollback(mismatch) | Verdict::Changed(mismatch) => Err(format!(
            "the ID settings of {names} differ: {mismatch}. Move with the source's settings into \
             an unused namespace or one that has them, and change them afterwards"
        )),
    }
}

/// Why a check did not pass.
#[derive(derive_more::From)]
enum CheckError {
    Mismatch(Mismatch),
    Store(StoreError),
}

/// One instance's check. The owner must keep polling [`watch`](Self::watch).
pub(crate) struct IdCheck {
    store: Arc<Store>,
    own: IdSettings,
    /// The changes that the check at startup allows, or `None` once it has passed.
    pending: Option<ConfigChange>,
}

impl IdCheck {
    /// Runs the check, and starts the periodic read of the store's [`Identity`]. If the store is
    /// unavailable, claims stay suspended until [`watch`](Self::watch) completes the check.
    ///
    /// # Errors
    /// Fails if `own` differs from the accepted and the previous settings, unless `change` accepts
    /// that, if the stored settings need a newer release, or if the store is marked as moved.
    pub(crate) async fn start(
        store: Arc<Store>,
        own: IdSettings,
        change: ConfigChange,
    ) -> Result<Self, Mismatch> {
        let mut check = Self {
            store,
            own,
            pending: Some(change),
        };
        check.check_pending().await?;

        check.store.watch_identity();
        Ok(check)
    }

    /// Repeats the check at startup until it passes, and then waits forever. Returns only if the
    /// check finds a mismatch. Cancel-safe.
    pub(crate) async fn watch(&mut self) -> Mismatch {
        while self.pending.is_some() {
            tokio::time::sleep(POLL_INTERVAL).await;
            if let Err(mismatch) = self.check_pending().await {
                return mismatch;
            }
        }
        std::future::pending().await
    }

    /// Adopts the settings of a reloaded file. A route that starts to enforce is checked against
    /// the store first. `after_restart` is `new` plus the changes in the file that only a restart
    /// applies.
    ///
    /// # Errors
    /// Returns the reason if either changes record IDs, or if that cannot be ruled out.
    pub(crate) async fn reload(
        &mut self,
        new: IdSettings,
        after_restart: &IdSettings,
    ) -> Result<(), String> {
        let mut changes = new.changes_from(&self.own);
        changes.extend(after_restart.changes_from(&new));
        if !changes.is_empty() {
            return Err(Mismatch::of_changes(&changes).reload_error());
        }

        // Even a change that affects no record ID, such as a new shadow route, is saved. That route
        // can then start to enforce later without --accept-config-change.
        if new != self.own {
            self.check_reloaded(&new).await?;
        }
        self.own = new;
        Ok(())
    }

    /// Compares the settings of a reloaded file with the store, and saves them there if they pass.
    async fn check_reloaded(&self, new: &IdSettings) -> Result<(), String> {
        // This instance may still run with the previous settings, because other instances were
        // deployed since it started. A reload may keep those. But if it makes another route
        // enforce, the settings must equal the accepted ones. Otherwise a route could return to the
        // previous settings without a restart, by switching to shadow mode and back.
        let enforces_more = new.enforces_more_than(&self.own);
        let change = if enforces_more {
            ConfigChange::Refused
        } else {
            ConfigChange::RollbackOnly
        };

        match self.check(new, change).await {
            Ok(()) => Ok(()),
            Err(CheckError::Mismatch(mismatch)) => Err(mismatch.reload_error()),
            Err(CheckError::Store(error)) if enforces_more => Err(format!(
                "cannot compare the settings for record IDs with the store's: {}",
                with_sources(&error)
            )),
            // Protection can be reduced while the store is down.
            Err(CheckError::Store(_)) => Ok(()),
        }
    }

    /// Makes one attempt at the check at startup, unless it has passed. A store error suspends
    /// claims, and leaves the check pending.
    async fn check_pending(&mut self) -> Result<(), Mismatch> {
        let Some(change) = self.pending else {
            return Ok(());
        };

        let suspensions = self.store.suspensions();
        match self.check(&self.own, change).await {
            Ok(()) => {
                self.pending = None;
                suspensions.resume(SuspendReason::ConfigUnverified);
            }
            Err(CheckError::Mismatch(mismatch)) => return Err(mismatch),
            Err(CheckError::Store(error)) => {
                let message = format!(
                    "cannot verify the configuration against the store: {}",
                    with_sources(&error)
                );
                suspensions.suspend(SuspendReason::ConfigUnverified, &message);
            }
        }
        Ok(())
    }

    /// Compares `own` with the store, and saves it there if it passes. Does nothing if no route
    /// enforces, because there are then no record IDs to compare.
    async fn check(&self, own: &IdSettings, change: ConfigChange) -> Result<(), CheckError> {
        if !own.is_enforcing() {
            return Ok(());
        }

        let store = &self.store;
        let mut stored = store.read_or_restore_settings().await?;
        for _ in 0..MAX_ATTEMPTS {
            // A marked store is refused before anything is written, so neither
            // --accept-config-change nor a reload can change settings that have a mark.
            let identity = Identity::of(stored.as_deref()).unwrap_or_default();
            if let Some(mark) = identity.moved.or_else(|| store.mark()) {
                return Err(Mismatch::of_mark(&mark).into());
            }

            let Comparison { verdict, mut next } = compare(own, stored.as_deref());
            let warning = decide(verdict, change)?;
            if next.identity.store_id.is_none() {
                next.identity.store_id = Some(store.id().unwrap_or_else(random_id));
            }

            let encoded = next.encode();
            if stored.as_ref() != Some(&encoded) {
                stored = store
                    .swap_and_observe_settings(stored.as_deref(), Some(&encoded))
                    .await?;
            }

            // Any other value was written by another instance, and the next attempt compares it.
            if stored == Some(encoded) {
                if let Some(warning) = warning {
                    tracing::warn!("{warning}");
                }
                return Ok(());
            }
        }
        Err(StoreError::Busy.into())
    }
}
