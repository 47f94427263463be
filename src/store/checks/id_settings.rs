//! The check that this instance derives record IDs like the instances that used the store before
//! it.
//!
//! The store holds one value with two sets of [`IdSettings`]: the *accepted* ones, and the
//! *previous* ones, to which any start may revert. Any other change of record IDs needs
//! `--accept-config-change`.
//!
//! No key is claimed or replayed until the check at startup has passed. Afterwards an instance
//! compares again only when it reloads its configuration file, so a deploy of other instances
//! cannot disturb it.
//!
//! The value holds the store's [`Identity`] too. No route starts to enforce on a store that has a
//! mark.

mod stored;
mod verdict;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use oncegate_core::routes::id_settings::IdSettings;

pub(in crate::store) use self::stored::{check_migration, encode_copy, encode_first};
pub(crate) use self::verdict::{ChangePermission, Mismatch, Peers, Warning};
use self::{
    stored::{Comparison, compare, compare_replacing},
    verdict::{NEW_STORE, NEW_STORE_REMEDY, Verdict, decide},
};
use super::{
    identity::{Identity, random_id},
    suspension::SuspendReason,
};
use crate::{
    BoxError,
    store::{BusyReason, Store, StoreError, backend::finding::Finding},
    telemetry::log::with_sources,
};

/// How often the check at startup is repeated while the store is unavailable.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How many times a check tries to save its settings, if other instances keep writing first.
const MAX_SAVE_TRIES: usize = 8;

/// The name of this check in `oncegate doctor`.
const CHECK: &str = "store configuration";

const DISPUTED: &str = "this file can start, but the running instances differ in their ID \
     settings, and the store cannot tell which are intended";
const DISPUTED_REMEDY: &str =
    "compare their files with the one that you last deployed (docs/guides/several-instances.md)";

const NOTHING_TO_ACCEPT: &str = "no route enforces, so the store records no settings. Reload \
     without --accept-config-change, and pass it to the reload that starts to enforce";

#[derive(derive_more::From)]
enum CheckError {
    Mismatch(Mismatch),
    Store(StoreError),
}

/// Why [`IdCheck::reload`] has failed.
#[derive(derive_more::From)]
pub(crate) enum Refusal {
    Mismatch(Mismatch),
    /// The settings cannot be compared or saved.
    Other(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StartupCheck {
    /// The store has not answered yet, so the check must be repeated with this permission.
    Pending(ChangePermission),
    Passed,
}

struct Approval {
    /// The value that the store must hold, in which the approved settings are the accepted ones.
    value: Bytes,
    /// The warning to log once the store holds it.
    warning: Option<Warning>,
}

/// One instance's check. The owner must keep polling [`watch`](Self::watch).
pub(crate) struct IdCheck {
    store: Arc<Store>,
    /// The settings with which this instance is running.
    own: IdSettings,
    startup: StartupCheck,
}

impl IdCheck {
    /// Runs the check, and starts the poll of the store's [`Identity`]. If the store is
    /// unavailable, claims stay suspended until [`watch`](Self::watch) completes the check. Also
    /// returns the warning to log, if there is one.
    ///
    /// # Errors
    /// Fails if `own` differs from the accepted and the previous settings, unless `permission`
    /// allows that. Also fails if the stored settings need a newer release, or if the store is
    /// marked as moved.
    pub(crate) async fn start(
        store: Arc<Store>,
        own: IdSettings,
        permission: ChangePermission,
    ) -> Result<(Self, Option<Warning>), Mismatch> {
        let mut check = Self {
            store,
            own,
            startup: StartupCheck::Pending(permission),
        };
        let warning = check.try_startup_check().await?;

        check.store.watch_identity();
        Ok((check, warning))
    }

    /// Repeats the check at startup until it passes, and then waits forever. Returns only with a
    /// warning to log, or with a mismatch. Cancel-safe.
    pub(crate) async fn watch(&mut self) -> Result<Warning, Mismatch> {
        while self.startup != StartupCheck::Passed {
            tokio::time::sleep(POLL_INTERVAL).await;
            if let Some(warning) = self.try_startup_check().await? {
                return Ok(warning);
            }
        }
        std::future::pending().await
    }

    /// Makes one attempt at the check at startup, unless it has passed. A store error suspends
    /// claims, and leaves the check pending.
    async fn try_startup_check(&mut self) -> Result<Option<Warning>, Mismatch> {
        let StartupCheck::Pending(permission) = self.startup else {
            return Ok(None);
        };

        let suspensions = self.store.suspensions();
        match self.check_and_save(&self.own, permission).await {
            Ok(warning) => {
                self.startup = StartupCheck::Passed;
                suspensions.resume(SuspendReason::ConfigUnverified);
                Ok(warning)
            }
            Err(CheckError::Mismatch(mismatch)) => Err(mismatch),
            Err(CheckError::Store(error)) => {
                let message = format!(
                    "cannot verify the configuration against the store: {}",
                    with_sources(&error)
                );
                suspensions.suspend(SuspendReason::ConfigUnverified, &message);
                Ok(None)
            }
        }
    }

    /// Checks and adopts the ID settings of a reloaded configuration file.
    ///
    /// `store.namespace` and `store.hash_key` change only at a restart, so the file yields two sets
    /// of ID settings:
    ///
    /// - `after_reload` has the namespace and hash key with which this instance is running.
    /// - `after_restart` has the namespace and hash key in the file, or is `None` if they are the
    ///   same.
    ///
    /// Logs and returns any warning, such as the change that `accept_change` has allowed.
    ///
    /// # Errors
    /// Returns the reason if either set changes record IDs, or if that cannot be ruled out. With
    /// `accept_change`, the routes may change them, but the store must record that.
    pub(crate) async fn reload(
        &mut self,
        after_reload: IdSettings,
        after_restart: Option<IdSettings>,
        accept_change: bool,
    ) -> Result<Option<String>, Refusal> {
        // The next restart must not change any record ID. Otherwise the reload would accept a file
        // with which oncegate may then refuse to start.
        if let Some(after_restart) = after_restart
            && let Some(mismatch) = Mismatch::between(&after_reload, &after_restart)
        {
            return Err(mismatch.into());
        }

        let mismatch = Mismatch::between(&self.own, &after_reload);
        let warning = if accept_change {
            // The store sees no change if another instance has already saved these settings.
            let of_store = self.save_accepted(&after_reload).await?;
            of_store.or(mismatch.map(Warning::Accepted))
        } else if let Some(mismatch) = mismatch {
            return Err(mismatch.into());
        } else if after_reload != self.own {
            // The settings can still differ, for example by a new route in shadow mode. They are
            // saved so that the store knows that this route has protected nothing. It can then
            // start to enforce with its own `scope`, without --accept-config-change.
            self.check_and_save_reloaded(&after_reload).await?
        } else {
            None
        };

        // The answer to a reload lists the other instances itself.
        if let Some(warning) = &warning {
            warning.log(&Peers::default());
        }
        self.own = after_reload;
        Ok(warning.as_ref().map(Warning::to_string))
    }

    async fn save_accepted(&self, settings: &IdSettings) -> Result<Option<Warning>, Refusal> {
        if !settings.is_enforcing() {
            return Err(NOTHING_TO_ACCEPT.to_owned().into());
        }

        let saved = self.check_and_save(settings, ChangePermission::RoutesOnly);
        saved.await.map_err(|error| match error {
            CheckError::Mismatch(mismatch) => mismatch.into(),
            CheckError::Store(error) => Refusal::Other(format!(
                "cannot record the new settings in the store: {}. Try again when it is available",
                with_sources(&error)
            )),
        })
    }

    async fn check_and_save_reloaded(
        &self,
        after_reload: &IdSettings,
    ) -> Result<Option<Warning>, Refusal> {
        // This is true if a route that did not enforce starts to, or is removed. The requests of a
        // removed route go to another one, which may enforce.
        let may_protect_more = after_reload.may_protect_more_than(&self.own);
        let permission = if may_protect_more {
            // Suppose that a route enforces with scope B, and the store's previous settings have
            // scope A. One reload puts it into shadow mode, and the next enforces it with scope A.
            // `self.own` has no scope for a shadow route, so only the store shows that the record
            // IDs change. To the store this looks like a revert, so that must be rejected too.
            ChangePermission::Denied
        } else {
            // Other instances may have been deployed with new settings since this one started. Its
            // own settings are then the store's previous ones, so keeping them is a revert.
            ChangePermission::RevertOnly
        };

        match self.check_and_save(after_reload, permission).await {
            Ok(warning) => Ok(warning),
            Err(CheckError::Mismatch(mismatch)) => Err(mismatch.into()),
            Err(CheckError::Store(error)) if may_protect_more => Err(Refusal::Other(format!(
                "cannot compare the settings for record IDs with the store's: {}",
                with_sources(&error)
            ))),
            // A reload that protects no additional requests is applied even while the store is
            // down. Its settings are then not saved.
            Err(CheckError::Store(_)) => Ok(None),
        }
    }

    /// Compares `settings` with the stored ones, and saves them if they pass. Does nothing if no
    /// route enforces, because there are then no record IDs to compare. Returns the warning to log.
    async fn check_and_save(
        &self,
        settings: &IdSettings,
        permission: ChangePermission,
    ) -> Result<Option<Warning>, CheckError> {
        if !settings.is_enforcing() {
            return Ok(None);
        }

        // If the stored value was lost, this writes back the instance's copy, so that the store is
        // not taken for a new one.
        let store = &self.store;
        let mut stored = store.read_or_restore_settings().await?;
        for _ in 0..MAX_SAVE_TRIES {
            let Approval { value, warning } =
                self.approve(settings, stored.as_deref(), permission)?;

            if stored.as_ref() != Some(&value) {
                stored = store
                    .swap_and_observe_settings(stored.as_deref(), Some(&value))
                    .await?;
            }

            // If another instance wrote first, the next attempt compares with its value.
            let is_saved = stored == Some(value);
            if is_saved {
                return Ok(warning);
            }
        }
        Err(StoreError::Busy(BusyReason::Overloaded).into())
    }

    /// Decides whether `settings` may be used with a store that holds the value `stored`.
    ///
    /// If that value is missing or damaged, the mark and the store ID come from the instance's copy
    /// of the last readable one.
    fn approve(
        &self,
        settings: &IdSettings,
        stored: Option<&[u8]>,
        permission: ChangePermission,
    ) -> Result<Approval, Mismatch> {
        // No permission overrides a mark.
        let identity = Identity::of(stored).unwrap_or_default();
        if let Some(mark) = identity.moved.or_else(|| self.store.remembered_mark()) {
            return Err(Mismatch::of_mark(&mark));
        }

        let Comparison { verdict, mut next } = compare_replacing(settings, &self.own, stored);
        let warning = decide(verdict, permission)?;

        if next.identity.store_id.is_none() {
            next.identity.store_id = Some(self.store.id().unwrap_or_else(random_id));
        }
        Ok(Approval {
            value: next.encode(),
            warning,
        })
    }
}

/// Reports whether an instance with the ID settings `own` could start, and the store's ID.
pub(crate) fn diagnose(
    own: &IdSettings,
    stored: Result<Option<Bytes>, BoxError>,
    peers: &Peers,
) -> Vec<Finding> {
    // If the read failed, or the value is missing or damaged, the identity is empty: it has no ID
    // and no mark. The verdict reports each of those cases.
    let value = stored.as_ref().ok().and_then(Option::as_deref);
    let identity = Identity::of(value).unwrap_or_default();

    let verdict = match stored {
        _ if !own.is_enforcing() => {
            Finding::ok(CHECK, "not compared, because no route enforces idempotency")
        }
        _ if let Some(mark) = &identity.moved => refusal(Mismatch::of_mark(mark), peers),
        Ok(stored) => describe(compare(own, stored.as_deref()), peers),
        Err(error) => {
            let remedy = "fix any other problems with the store, and run this command again";
            Finding::warning(CHECK, format!("cannot be read: {error}"), remedy)
        }
    };
    let mut findings = vec![verdict];

    if let Some(id) = identity.store_id {
        let message = format!("{id}; all instances of this API must show the same");
        findings.push(Finding::ok("store ID", message));
    }
    findings
}

fn describe(Comparison { verdict, next }: Comparison, peers: &Peers) -> Finding {
    // A start with the previous settings makes them the accepted ones, even on a stale host.
    let is_disputed = peers.do_disagree && next.has_previous();

    match verdict {
        Verdict::New => Finding::warning(CHECK, NEW_STORE, NEW_STORE_REMEDY),
        Verdict::Same if is_disputed => Finding::warning(CHECK, DISPUTED, DISPUTED_REMEDY),
        Verdict::Revert(mismatch) if is_disputed => {
            let message = format!("{DISPUTED}. Compared with the latest start, {mismatch}");
            Finding::warning(CHECK, message, DISPUTED_REMEDY)
        }
        Verdict::Same => Finding::ok(CHECK, "this file derives the same record IDs"),
        Verdict::Revert(mismatch) => {
            let remedy = match &peers.with_other_settings {
                Some(names) => format!(
                    "the previous settings start without a flag, but other settings are running \
                     on {names}, so change all instances at once or none"
                ),
                None => {
                    "the previous settings start without a flag, but retries of requests that ran \
                     under the current ones execute again; keep the current settings, or wait \
                     until no client is retrying"
                        .into()
                }
            };
            Finding::warning(CHECK, mismatch.to_string(), remedy)
        }
        Verdict::Incompatible(mismatch) => refusal(mismatch, peers),
    }
}

fn refusal(mut mismatch: Mismatch, peers: &Peers) -> Finding {
    mismatch.name_peer(peers);
    Finding::error(CHECK, mismatch.to_string(), mismatch.remedy())
}
