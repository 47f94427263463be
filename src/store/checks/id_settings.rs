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
//! The stored settings also list the routes that do not enforce keys now. If such a route has
//! enforced before, they keep its earlier settings, which are compared when it enforces again.
//!
//! The stored value holds the store's [`Identity`] too: its random ID, and the mark of a moved
//! store, if any. No route starts to enforce on a store that has a mark.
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

/// The last sentence of the message of [`Mismatch::Changed`].
const CONSEQUENCE: &str = "A retry of an earlier request whose record ID changes can execute again";

/// The warning about an `--accept-config-change` that had no effect.
const NEEDLESS_FLAG: &str =
    "the store already has these settings; omit --accept-config-change on the next deploy";

/// The warning about a store that has no settings yet. [`diagnose`] reports this text and the
/// remedy separately. [`decide`] joins them into one log line, which reads "initialising a new
/// namespace: the store is new, …; unless this is a first deployment, …".
const NEW_STORE: &str =
    "new namespace: the store is new, so retries of requests that used another one execute again";
const NEW_STORE_REMEDY: &str = "unless this is a first deployment, check `store.url` and \
     `store.namespace`, or copy the old store's records with `oncegate migrate --from URL`";

/// The permission that a check has to let an instance use settings that differ from the accepted
/// ones. It does not say whether they do differ, which is the [`Verdict`]. [`decide`] combines the
/// two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConfigChange {
    /// No difference is permitted. This applies to a reload that protects more requests.
    Refused,
    /// Only the previous settings are permitted. This applies to any other reload, and to a normal
    /// start.
    RollbackOnly,
    /// Any settings are permitted, because the operator has passed `--accept-config-change`. The
    /// variant is named after that flag, and not after the store's accepted settings.
    Accepted,
}

/// Why this instance's settings cannot be used with those in the store.
#[derive(Debug, thiserror::Error)]
pub enum Mismatch {
    /// The settings derive different record IDs, or the stored ones are damaged. The text lists the
    /// differences, or reports the damage.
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
    /// They differ from the accepted settings, but derive the same record IDs as the previous ones.
    Rollback(Mismatch),
    /// They match neither the accepted nor the previous settings, or the stored value cannot be
    /// used. The [`Mismatch`] says which.
    Incompatible(Mismatch),
}

/// Decides whether an instance may use its settings. `Ok` means that it may, and holds the warning
/// to log, if there is one.
fn decide(verdict: Verdict, permission: ConfigChange) -> Result<Option<String>, Mismatch> {
    use ConfigChange::{Accepted, Refused, RollbackOnly};

    let warning = match (verdict, permission) {
        (Verdict::New, Refused | RollbackOnly | Accepted) => {
            format!("initialising a {NEW_STORE}; {NEW_STORE_REMEDY}")
        }

        (Verdict::Same, Refused | RollbackOnly) => return Ok(None),
        (Verdict::Same, Accepted) => NEEDLESS_FLAG.to_owned(),

        (Verdict::Rollback(mismatch), Refused) => return Err(mismatch),
        (Verdict::Rollback(mismatch), RollbackOnly | Accepted) => {
            format!("returning to the previous settings: {mismatch}")
        }

        (Verdict::Incompatible(mismatch), Refused | RollbackOnly) => return Err(mismatch),
        (Verdict::Incompatible(mismatch @ Mismatch::NewerRelease(_)), Accepted) => {
            return Err(mismatch);
        }
        (Verdict::Incompatible(mismatch), Accepted) => {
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
        // `changes_from` describes each difference that can change a record ID, and ignores others.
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
            Verdict::Incompatible(mismatch)
        }
    }

    /// Returns the value in which `own` are the accepted settings.
    ///
    /// A rollback exchanges the accepted and previous settings. Old and new instances can therefore
    /// both restart during a deploy, and every start that switches between the two logs a warning.
    fn accept(self, own: &IdSettings) -> Self {
        // `replacing` returns a copy of `own`, with one exception. A route that used to enforce,
        // and is now off or in shadow mode, keeps its entry from the old accepted settings, because
        // its records still exist. One with its own rules does so only if it matches the same
        // requests as before.
        let accepted = own.replacing(&self.accepted);

        // If only routes without rules of their own differ, for example because a shadow route was
        // added, the previous settings stay, so that a rollback to them remains possible.
        let enforced_before = self.accepted.with_custom_routes_only();
        let previous = if accepted.with_custom_routes_only() == enforced_before {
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
        // `next` is used only if the value is damaged and `--accept-config-change` replaces it.
        Err(mismatch) => Comparison {
            verdict: Verdict::Incompatible(mismatch),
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
    // If the read failed, or the value is missing or damaged, the identity is empty: it has no ID
    // and no mark. The verdict reports each of those cases.
    let value = stored.as_ref().ok().and_then(Option::as_deref);
    let identity = Identity::of(value).unwrap_or_default();

    let verdict = match &identity.moved {
        Some(mark) => Ok(Verdict::Incompatible(Mismatch::of_mark(mark))),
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
        Ok(Verdict::Incompatible(mismatch)) => {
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

/// Fails if `settings` derive other record IDs than the `stored` value. `names` says what the two
/// are, and completes the message "the ID settings of … differ".
fn check_same_ids(settings: &IdSettings, stored: Option<&[u8]>, names: &str) -> Result<(), String> {
    match compare(settings, stored).verdict {
        Verdict::New | Verdict::Same => Ok(()),
        Verdict::Rollback(mismatch) | Verdict::Incompatible(mismatch) => Err(format!(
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
    /// The settings with which this instance is running.
    own: IdSettings,
    /// The permission for the check at startup, or `None` once that check has passed.
    pending: Option<ConfigChange>,
}

impl IdCheck {
    /// Runs the check, and starts the periodic read of the store's [`Identity`]. If the store is
    /// unavailable, claims stay suspended until [`watch`](Self::watch) completes the check.
    ///
    /// # Errors
    /// Fails if `own` differs from the accepted and the previous settings, unless `permission`
    /// allows that. Also fails if the stored settings need a newer release, or if the store is
    /// marked as moved.
    pub(crate) async fn start(
        store: Arc<Store>,
        own: IdSettings,
        permission: ConfigChange,
    ) -> Result<Self, Mismatch> {
        let mut check = Self {
            store,
            own,
            pending: Some(permission),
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
    /// the store first.
    ///
    /// A reload does not apply `store.namespace` or `store.hash_key`, so the file yields two sets
    /// of settings. `after_reload` applies at once, and has the running values of those two.
    /// `after_restart` is what the next start with this file would compare with the store.
    ///
    /// # Errors
    /// Returns the reason if either set changes record IDs, or if that cannot be ruled out.
    pub(crate) async fn reload(
        &mut self,
        after_reload: IdSettings,
        after_restart: &IdSettings,
    ) -> Result<(), String> {
        // The reload itself must not change any record ID of the running instance.
        let mut changes = after_reload.changes_from(&self.own);
        // The next restart must not change any either. Otherwise the reload would accept a file
        // with which oncegate may then refuse to start.
        changes.extend(after_restart.changes_from(&after_reload));
        if !changes.is_empty() {
            return Err(Mismatch::of_changes(&changes).reload_error());
        }

        // The settings may still differ in ways that change no record ID, such as a new shadow
        // route. They are saved too, provided that at least one route enforces. Once the store
        // lists the shadow route, it can start to enforce without --accept-config-change.
        if after_reload != self.own {
            self.check_reloaded(&after_reload).await?;
        }
        self.own = after_reload;
        Ok(())
    }

    /// Runs [`check`](Self::check) on the settings of a reloaded file, with the permission that a
    /// reload has.
    async fn check_reloaded(&self, after_reload: &IdSettings) -> Result<(), String> {
        // This is true if a route starts to enforce, or one that did not enforce is removed.
        let enforces_more = after_reload.enforces_more_than(&self.own);
        let permission = if enforces_more {
            // A rollback is refused here, because it could change record IDs without a restart. An
            // operator could reload a route into shadow mode, where its rules are not compared, and
            // then reload it to enforce with its previous rules.
            ConfigChange::Refused
        } else {
            // Other instances may have been deployed with new settings since this one started. Its
            // own settings are then the store's previous ones, and a reload may keep them.
            ConfigChange::RollbackOnly
        };

        match self.check(after_reload, permission).await {
            Ok(()) => Ok(()),
            Err(CheckError::Mismatch(mismatch)) => Err(mismatch.reload_error()),
            Err(CheckError::Store(error)) if enforces_more => Err(format!(
                "cannot compare the settings for record IDs with the store's: {}",
                with_sources(&error)
            )),
            // A reload that protects no additional requests is applied even while the store is
            // down. Its settings are then not saved.
            Err(CheckError::Store(_)) => Ok(()),
        }
    }

    /// Makes one attempt at the check at startup, unless it has passed. A store error suspends
    /// claims, and leaves the check pending.
    async fn check_pending(&mut self) -> Result<(), Mismatch> {
        let Some(permission) = self.pending else {
            return Ok(());
        };

        let suspensions = self.store.suspensions();
        match self.check(&self.own, permission).await {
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
    async fn check(&self, own: &IdSettings, permission: ConfigChange) -> Result<(), CheckError> {
        if !own.is_enforcing() {
            return Ok(());
        }

        // `Store` keeps in memory the last readable value that this instance has seen. Both
        // `read_or_restore_settings` and `swap_and_observe_settings` update that copy, and `mark`
        // and `id` read from it. If the store has lost its value, `read_or_restore_settings` writes
        // the copy back, so that the store is not mistaken for a new one.
        let store = &self.store;
        let mut stored = store.read_or_restore_settings().await?;
        for _ in 0..MAX_ATTEMPTS {
            // A marked store is refused before anything is written, so neither
            // --accept-config-change nor a reload can change settings that have a mark.
            //
            // A missing or damaged value gives an empty identity, without a mark. The mark in the
            // remembered copy then still applies, and `compare` reports any damage.
            let identity = Identity::of(stored.as_deref()).unwrap_or_default();
            if let Some(mark) = identity.moved.or_else(|| store.mark()) {
                return Err(Mismatch::of_mark(&mark).into());
            }

            let Comparison { verdict, mut next } = compare(own, stored.as_deref());
            let warning = decide(verdict, permission)?;

            // A new or damaged value has no store ID. It gets the remembered one, if there is one.
            if next.identity.store_id.is_none() {
                next.identity.store_id = Some(store.id().unwrap_or_else(random_id));
            }

            // The compare-and-swap returns the value that the store holds afterwards.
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
