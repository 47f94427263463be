//! The ID settings as the store holds them, and their comparison with those of an instance.
//!
//! A route is *custom* if it enforces and derives record IDs differently from `[defaults]`, for
//! example with its own `scope`. The ID settings have an entry for every route, but only the entry
//! of a custom route says how it derives IDs.

use bytes::Bytes;
use oncegate_core::routes::id_settings::IdSettings;
use serde::{Deserialize, Serialize};

use super::verdict::{Changes, Mismatch, Verdict};
use crate::store::checks::identity::Identity;

/// The version of [`Stored`] that this release reads and writes.
const FORMAT_VERSION: u32 = 1;

/// The only member of [`Stored`] that every later format has.
#[derive(Deserialize)]
struct Version {
    minimum_reader: u32,
}

/// The value in the store, encoded as JSON.
#[derive(Serialize, Deserialize)]
pub(super) struct Stored {
    /// A release with a lower [`FORMAT_VERSION`] must not use the store. It might misread this
    /// value, or derive other record IDs from the same settings.
    minimum_reader: u32,
    accepted: IdSettings,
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

    pub(super) fn has_previous(&self) -> bool {
        self.previous.is_some()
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
            return Err(Mismatch::NewerRelease {
                needed: minimum_reader,
                supported: FORMAT_VERSION,
            });
        }

        match serde_json::from_slice::<Self>(value) {
            Ok(stored) if stored.minimum_reader == FORMAT_VERSION => Ok(stored),
            Ok(_) | Err(_) => Err(Mismatch::StoreChanged(Changes(vec![
                "the settings in the store are damaged".to_owned(),
            ]))),
        }
    }

    fn verdict(&self, own: &IdSettings, running: &IdSettings) -> Verdict {
        let accepted = self.accepted.without_retired_routes(running, own);
        let Some(mismatch) = Mismatch::with_store(&accepted, own) else {
            return Verdict::Same;
        };

        let is_previous = self
            .previous
            .as_ref()
            .is_some_and(|previous| own.changes_from(previous).is_empty());
        // Suppose that `store.hash_key` was added months ago, and is now missing by accident. Then
        // `own` equals the previous settings, but starting with it would change every record ID.
        // Dropping that key therefore never counts as a revert.
        if is_previous && !own.drops_hash_key(&self.accepted) {
            Verdict::Revert(mismatch)
        } else {
            Verdict::Incompatible(mismatch)
        }
    }

    /// Returns the value in which `own` are the accepted settings.
    ///
    /// A revert exchanges the accepted and previous settings. Old and new instances can therefore
    /// both restart during a deploy, and every start that switches between the two logs a warning.
    fn accept(self, own: &IdSettings) -> Self {
        // `replacing` copies `own`, but keeps the old entry of a route that has stopped enforcing.
        // Its records may still exist, so it must derive the same IDs if it enforces again.
        let accepted = own.replacing(&self.accepted);

        // Suppose that one deploy changes `scope`, and the next only adds a shadow route. A return
        // to the first `scope` must still be a revert. `previous` is therefore replaced only if
        // `[store]`, `[defaults]` or a custom route has changed, which is what these copies hold.
        let old = self.accepted.with_custom_routes_only();
        let new = accepted.with_custom_routes_only();
        let previous = if new.is_equivalent(&old) {
            self.previous
        } else {
            Some(old)
        };

        let mut next = Self {
            accepted,
            previous,
            ..self
        };
        next.digest_possible_secrets(own);
        next
    }

    /// An older release may have stored a secret, also in the previous settings.
    fn digest_possible_secrets(&mut self, own: &IdSettings) {
        self.accepted.digest_possible_secrets(own);
        if let Some(previous) = &mut self.previous {
            previous.digest_possible_secrets(own);
        }
    }
}

pub(super) struct Comparison {
    pub(super) verdict: Verdict,
    /// The value to store if the instance goes on to use its settings.
    pub(super) next: Stored,
}

pub(super) fn compare(own: &IdSettings, stored: Option<&[u8]>) -> Comparison {
    compare_replacing(own, own, stored)
}

/// Like [`compare`], for an instance that would replace its `running` settings with `own`.
pub(super) fn compare_replacing(
    own: &IdSettings,
    running: &IdSettings,
    stored: Option<&[u8]>,
) -> Comparison {
    let Some(value) = stored else {
        return Comparison {
            verdict: Verdict::New,
            next: Stored::first(own),
        };
    };

    match Stored::decode(value) {
        Ok(decoded) => Comparison {
            verdict: decoded.verdict(own, running),
            next: decoded.accept(own),
        },
        // The value is damaged, or needs a newer release. `next` is stored only in the first case,
        // and only with `--accept-config-change`.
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

/// Returns the `source` value of a migration as the destination must hold it.
pub(in crate::store) fn encode_copy(own: &IdSettings, source: &Bytes) -> Bytes {
    // `check_migration` has already rejected a value that cannot be decoded.
    let Ok(mut copy) = Stored::decode(source) else {
        return source.clone();
    };

    copy.digest_possible_secrets(own);
    copy.encode()
}

/// Checks that `own`, and the values in the `source` and the `destination` of a migration, derive
/// the same record IDs.
pub(in crate::store) fn check_migration(
    own: &IdSettings,
    source: Option<&[u8]>,
    destination: Option<&[u8]>,
) -> Result<(), String> {
    check_same_ids(own, source, "the source and the configuration")?;

    // The migration copies the source's settings, so the destination is compared with those. They
    // can say more than `own`: how a route derived its IDs before it stopped enforcing.
    let decoded_source = source.and_then(|value| serde_json::from_slice::<Stored>(value).ok());
    let copied = match &decoded_source {
        Some(stored) => &stored.accepted,
        None => own,
    };
    check_same_ids(copied, destination, "the destination and the source")
}

/// Fails if `settings` derive other record IDs than the `stored` value. `sides` names the two,
/// and completes the message "the ID settings of … differ".
fn check_same_ids(settings: &IdSettings, stored: Option<&[u8]>, sides: &str) -> Result<(), String> {
    match compare(settings, stored).verdict {
        Verdict::New | Verdict::Same => Ok(()),
        Verdict::Revert(mismatch) | Verdict::Incompatible(mismatch) => Err(format!(
            "the ID settings of {sides} differ: {mismatch}. Move with the source's settings into \
             an unused namespace or one that has them, and change them afterwards"
        )),
    }
}
