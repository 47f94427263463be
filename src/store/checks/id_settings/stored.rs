//! The ID settings as the store holds them, and their comparison with those of an instance.
//!
//! The store remembers two sets of [`IdSettings`]: the *accepted* ones, with which any instance may
//! start, and the *previous* ones, which were accepted before those. A start with the previous
//! settings is a *rollback*.
//!
//! The stored settings also list the routes that do not enforce keys now. If such a route has
//! enforced before, they keep its earlier settings, which are compared when it enforces again.
//!
//! The stored value holds the store's [`Identity`] too: its random ID, and the mark of a moved
//! store, if any.

use bytes::Bytes;
use oncegate_core::routes::id_settings::IdSettings;
use serde::{Deserialize, Serialize};

use super::verdict::{Mismatch, Verdict};
use crate::store::checks::identity::Identity;

/// The version of [`Stored`] that this release reads and writes.
pub(super) const FORMAT_VERSION: u32 = 1;

/// The only member of [`Stored`] that every later format has.
#[derive(Deserialize)]
struct Version {
    minimum_reader: u32,
}

/// The value in the store, encoded as JSON.
#[derive(Serialize, Deserialize)]
pub(super) struct Stored {
    /// The oldest [`FORMAT_VERSION`] that can read the value, and that derives the same record IDs
    /// from it.
    minimum_reader: u32,
    /// The settings with which any instance may start.
    accepted: IdSettings,
    /// The settings that were accepted before those, to which a rollback may return.
    previous: Option<IdSettings>,
    #[serde(flatten)]
    pub(super) identity: Identity,
    /// The members that a later release added. They are written back unchanged.
    #[serde(flatten)]
    later_fields: serde_json::Map<String, serde_json::Value>,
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

    pub(super) fn encode(&self) -> Bytes {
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
pub(super) struct Comparison {
    pub(super) verdict: Verdict,
    /// The value to store if the instance goes on to use its settings.
    pub(super) next: Stored,
}

/// Compares an instance's `own` settings with the `stored` value.
pub(super) fn compare(own: &IdSettings, stored: Option<&[u8]>) -> Comparison {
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
