//! Decides whether an instance may use its ID settings, given how they relate to the stored ones.

use oncegate_core::routes::id_settings::IdSettings;

use crate::store::checks::identity::Mark;

const CONSEQUENCE: &str = "A retry of an earlier request whose record ID changes can execute again";

const NEEDLESS_FLAG: &str =
    "the store already has these settings; omit --accept-config-change on the next deploy";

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

/// Why this instance's settings cannot be used with those in the store.
#[derive(Debug, thiserror::Error)]
pub enum Mismatch {
    /// The routes or `[defaults]` derive different record IDs. The text lists the differences.
    #[error("the configuration changes record IDs: {0}. {CONSEQUENCE}")]
    RoutesChanged(String),
    /// `[store]` derives different record IDs, or may do so because the stored settings are
    /// damaged. The text lists all differences, or reports the damage.
    #[error("the configuration changes record IDs: {0}. {CONSEQUENCE}")]
    StoreChanged(String),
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
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::RoutesChanged(_) | Self::StoreChanged(_) => {
                "restore these settings, or start once with `oncegate run --accept-config-change`"
            }
            Self::NewerRelease { .. } => "run the release that last used this store",
            Self::Moving => {
                "finish the move and use the new store, or run `oncegate migrate --abort --from \
                 URL`"
            }
            Self::Moved => "set store.url to the new store",
        }
    }

    /// Returns how `new` can change the record IDs of `old`, if it can.
    pub(super) fn between(old: &IdSettings, new: &IdSettings) -> Option<Self> {
        let changes = new.changes_from(old).join("; ");
        if changes.is_empty() {
            None
        } else if new.has_same_store(old) {
            Some(Self::RoutesChanged(changes))
        } else {
            Some(Self::StoreChanged(changes))
        }
    }

    pub(super) fn reload_error(&self) -> String {
        let remedy = match self {
            Self::RoutesChanged(_) => "run `oncegate reload --accept-config-change`",
            Self::StoreChanged(_) => "restart with --accept-config-change",
            Self::NewerRelease { .. } | Self::Moving | Self::Moved => self.remedy(),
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
) -> Result<Option<String>, Mismatch> {
    use ChangePermission::{Allowed, Denied, RevertOnly, RoutesOnly};

    let warning = match (verdict, permission) {
        (Verdict::New, Denied | RevertOnly | RoutesOnly | Allowed) => {
            format!("{NEW_STORE}; {NEW_STORE_REMEDY}")
        }

        (Verdict::Same, Denied | RevertOnly | RoutesOnly) => return Ok(None),
        (Verdict::Same, Allowed) => NEEDLESS_FLAG.to_owned(),

        (Verdict::Revert(mismatch) | Verdict::Incompatible(mismatch), RoutesOnly) => {
            let Mismatch::RoutesChanged(_) = mismatch else {
                return Err(mismatch);
            };
            accepted(&mismatch)
        }

        (Verdict::Revert(mismatch), Denied) => return Err(mismatch),
        (Verdict::Revert(mismatch), RevertOnly | Allowed) => {
            format!("returning to the previous settings: {mismatch}")
        }

        (Verdict::Incompatible(mismatch), Denied | RevertOnly) => return Err(mismatch),
        (Verdict::Incompatible(mismatch @ Mismatch::NewerRelease { .. }), Allowed) => {
            return Err(mismatch);
        }
        (Verdict::Incompatible(mismatch), Allowed) => accepted(&mismatch),
    };
    Ok(Some(warning))
}

/// Returns the warning about a change that the operator has accepted.
pub(super) fn accepted(mismatch: &Mismatch) -> String {
    format!("accepted by --accept-config-change: {mismatch}")
}
