//! Decides whether an instance may use its ID settings, given how they relate to the stored ones.

use std::{collections::BTreeMap, fmt};

use oncegate_core::routes::id_settings::IdSettings;

use crate::store::checks::identity::Mark;

const CONSEQUENCE: &str = "A retry of an earlier request whose record ID changes can execute again";

const NEEDLESS_FLAG: &str =
    "the store already has these settings; omit --accept-config-change on the next deploy";

/// The log drops lines if too many are queued, and the last one says what to do.
const MAX_LOGGED_CHANGES: usize = 100;

/// The warning about a store that has no settings yet. One that has lost them looks the same.
pub(super) const NEW_STORE: &str = "the store is new, which is normal when you first enforce";
pub(super) const NEW_STORE_REMEDY: &str = "if it should have records, their retries will execute \
     again: check `store.url` and `store.namespace`, or copy the old store with `oncegate migrate`";

/// Whether an instance may use settings that derive other record IDs than the accepted ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChangePermission {
    /// It may not. This applies to a reload that may protect more requests, for example because a
    /// route starts to enforce. Even a revert could then change record IDs without a restart.
    Denied,
    /// It may use the previous settings. This applies to a normal start, and to any other reload.
    RevertOnly,
    /// It may use any routes and `[defaults]`. This applies to `reload --accept-config-change`.
    RoutesOnly,
    /// It may use any settings. This applies to `run --accept-config-change`.
    Allowed,
}

/// What the statuses of the live instances add to a message. They never change a verdict, because
/// a stale instance that started first would then keep the correct ones out.
#[derive(Default)]
pub(crate) struct Peers {
    /// The name of one instance for the public ID of each hash key.
    pub(crate) by_hash_key: BTreeMap<String, String>,
    /// The list of the instances that run other settings than those being checked.
    pub(crate) with_other_settings: Option<String>,
    /// Whether the instances differ from each other in their ID settings.
    pub(crate) do_disagree: bool,
}

/// The differences between two sets of settings.
#[derive(Clone, Debug)]
pub struct Changes(pub(super) Vec<String>);

impl fmt::Display for Changes {
    /// Continues a sentence after its colon, and ends it. Several changes get one line each.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.as_slice() {
            [change] => write!(f, " {change}. "),
            changes => write!(f, "\n  {}\n", changes.join("\n  ")),
        }
    }
}

impl Changes {
    fn log_each(&self, log: fn(&str)) -> Self {
        let count = self.0.len();
        if count == 1 {
            return self.clone();
        }

        for change in self.0.iter().take(MAX_LOGGED_CHANGES) {
            log(change);
        }
        let summary = if count <= MAX_LOGGED_CHANGES {
            format!("{count} changes, logged above")
        } else {
            format!("{count} changes, of which the first {MAX_LOGGED_CHANGES} are logged above")
        };
        Self(vec![summary])
    }
}

/// Why this instance's settings cannot be used with those in the store.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Mismatch {
    /// The routes or `[defaults]` derive different record IDs.
    #[error("the configuration changes record IDs:{0}{CONSEQUENCE}")]
    RoutesChanged(Changes),
    /// `[store]` derives different record IDs, or may do so because the stored settings are
    /// damaged. The list has all differences, or reports the damage.
    #[error("the configuration changes record IDs:{0}{CONSEQUENCE}")]
    StoreChanged(Changes),
    /// The store has accepted another `store.hash_key`, as after `oncegate init` on each host.
    #[error("the configuration changes record IDs:{changes}{CONSEQUENCE}")]
    OtherHashKey {
        /// All differences.
        changes: Changes,
        /// The public ID of the accepted key.
        accepted: String,
        /// The name of a live instance with that key, if one is known.
        holder: Option<String>,
    },
    /// The stored settings need a newer release of oncegate. `--accept-config-change` does not
    /// override this, because the running release may derive other record IDs from the same
    /// configuration.
    #[error(
        "the store's settings need a newer release of oncegate: minimum reader {needed}, but this \
         is {supported}"
    )]
    NewerRelease {
        /// The format version that a release must support.
        needed: u32,
        /// The format version of this release.
        supported: u32,
    },
    /// `oncegate migrate` has marked the store, but has not finished copying its records.
    #[error("the store is marked as moved by an `oncegate migrate` that has not succeeded yet")]
    Moving,
    /// `oncegate migrate` has copied the records to another store, and made its mark final.
    #[error(
        "the store was moved by `oncegate migrate`, and lacks the records written since, so their \
         retries would execute again"
    )]
    Moved,
}

impl Mismatch {
    /// Returns what an operator can do about the mismatch.
    pub fn remedy(&self) -> String {
        match self {
            Self::RoutesChanged(_) | Self::StoreChanged(_) => {
                "restore these settings, or start once with `oncegate run --accept-config-change`"
                    .into()
            }
            Self::OtherHashKey { holder, .. } => {
                let example = holder.as_ref();
                let example = example.map_or_default(|name| format!(", such as {name}"));
                format!(
                    "back up this instance's two keys, copy both from an instance with the \
                     accepted hash key{example}, and restart. Only to replace the hash key on \
                     every instance, start once with `oncegate run --accept-config-change`"
                )
            }
            Self::NewerRelease { .. } => "run the release that last used this store".into(),
            Self::Moving => "finish the move and use the new store, or run `oncegate migrate \
                             --abort --from URL`"
                .into(),
            Self::Moved => "set store.url to the new store".into(),
        }
    }

    /// Lets the remedy name one of `peers`, if it refers to another instance.
    pub(crate) fn name_peer(&mut self, peers: &Peers) {
        if let Self::OtherHashKey {
            accepted, holder, ..
        } = self
        {
            *holder = peers.by_hash_key.get(accepted).cloned();
        }
    }

    /// Like [`Self::between`], for the settings that the store has `accepted`.
    pub(super) fn with_store(accepted: &IdSettings, new: &IdSettings) -> Option<Self> {
        let mismatch = Self::between(accepted, new)?;

        if let Some(id) = accepted.hash_key_id()
            && new.hash_key_id() != Some(id)
            && let Self::StoreChanged(changes) = mismatch
        {
            return Some(Self::OtherHashKey {
                changes,
                accepted: id.to_owned(),
                holder: None,
            });
        }
        Some(mismatch)
    }

    /// Returns how `new` can change the record IDs of `old`, if it can.
    pub(super) fn between(old: &IdSettings, new: &IdSettings) -> Option<Self> {
        let changes = new.changes_from(old);
        if changes.is_empty() {
            None
        } else if new.has_same_store(old) {
            Some(Self::RoutesChanged(Changes(changes)))
        } else {
            Some(Self::StoreChanged(Changes(changes)))
        }
    }

    /// Prepares the mismatch for the log, where an event is one short line. Passes each of several
    /// changes to `log`, and returns a copy that only counts them.
    pub(crate) fn log_changes(&self, log: fn(&str)) -> Self {
        let mut copy = self.clone();
        match &mut copy {
            Self::RoutesChanged(changes)
            | Self::StoreChanged(changes)
            | Self::OtherHashKey { changes, .. } => *changes = changes.log_each(log),
            Self::NewerRelease { .. } | Self::Moving | Self::Moved => {}
        }
        copy
    }

    pub(crate) fn reload_error(&self) -> String {
        let remedy = match self {
            Self::RoutesChanged(_) => "run `oncegate reload --accept-config-change`".into(),
            // The file may have been corrected to the accepted hash key, or may have a wrong one.
            Self::StoreChanged(_) => "run `oncegate doctor` first, and restart with \
                                      --accept-config-change only if that asks for it"
                .into(),
            Self::OtherHashKey { .. } | Self::NewerRelease { .. } | Self::Moving | Self::Moved => {
                self.remedy()
            }
        };
        format!("{self}. To apply the change, {remedy}")
    }

    pub(super) fn of_mark(mark: &Mark) -> Self {
        if mark.is_final() {
            Self::Moved
        } else {
            Self::Moving
        }
    }
}

/// How an instance's settings relate to the stored ones.
#[must_use]
pub(super) enum Verdict {
    /// The store has no settings yet.
    New,
    /// The instance's settings derive the same record IDs as the accepted ones.
    Same,
    /// They differ from the accepted settings, but derive the same record IDs as the previous ones.
    Revert(Mismatch),
    /// They match neither the accepted nor the previous settings, or the stored value cannot be
    /// used. The [`Mismatch`] says which.
    Incompatible(Mismatch),
}

/// Decides whether an instance may use its settings. `Ok` means that it may, and holds the warning
/// to log, if there is one.
///
/// The caller has already rejected a store that has a mark, so `verdict` never holds
/// [`Mismatch::Moving`] or [`Mismatch::Moved`].
pub(super) fn decide(
    verdict: Verdict,
    permission: ChangePermission,
) -> Result<Option<Warning>, Mismatch> {
    use ChangePermission::{Allowed, Denied, RevertOnly, RoutesOnly};

    let warning = match (verdict, permission) {
        (Verdict::New, Denied | RevertOnly | RoutesOnly | Allowed) => Warning::NewStore,

        (Verdict::Same, Denied | RevertOnly | RoutesOnly) => return Ok(None),
        (Verdict::Same, Allowed) => Warning::NeedlessFlag,

        (Verdict::Revert(mismatch) | Verdict::Incompatible(mismatch), RoutesOnly) => {
            let Mismatch::RoutesChanged(_) = mismatch else {
                return Err(mismatch);
            };
            Warning::Accepted(mismatch)
        }

        (Verdict::Revert(mismatch), Denied) => return Err(mismatch),
        (Verdict::Revert(mismatch), RevertOnly | Allowed) => Warning::Reverted(mismatch),

        (Verdict::Incompatible(mismatch), Denied | RevertOnly) => return Err(mismatch),
        (Verdict::Incompatible(mismatch @ Mismatch::NewerRelease { .. }), Allowed) => {
            return Err(mismatch);
        }
        (Verdict::Incompatible(mismatch), Allowed) => Warning::Accepted(mismatch),
    };
    Ok(Some(warning))
}

/// What an operator should know about settings that an instance may use.
#[derive(derive_more::Display)]
pub(crate) enum Warning {
    #[display("{}; {}", NEW_STORE, NEW_STORE_REMEDY)]
    NewStore,
    #[display("{}", NEEDLESS_FLAG)]
    NeedlessFlag,
    #[display("returning to the previous settings: {_0}")]
    Reverted(Mismatch),
    #[display("accepted by --accept-config-change: {_0}")]
    Accepted(Mismatch),
}

impl Warning {
    /// Logs the warning, with those of `peers` that run other settings.
    pub(crate) fn log(&self, peers: &Peers) {
        let log_change = |change: &str| tracing::warn!("{change}");
        let summary = match self {
            Self::NewStore => Self::NewStore,
            Self::NeedlessFlag => Self::NeedlessFlag,
            Self::Reverted(mismatch) => Self::Reverted(mismatch.log_changes(log_change)),
            Self::Accepted(mismatch) => Self::Accepted(mismatch.log_changes(log_change)),
        };

        match &peers.with_other_settings {
            Some(names) => tracing::warn!("{summary}. Other settings are running on {names}"),
            None => tracing::warn!("{summary}"),
        }
    }
}
