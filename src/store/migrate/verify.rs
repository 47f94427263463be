//! Verifies that the source of a migration has not lost or changed a record during the copy.
//!
//! An [`Inventory`] is the result of one listing of the source. Three of them are compared:
//!
//! 1. The *survey* listed the completed records, before the source was marked as moved.
//! 2. `copied` lists the records as the copy saw them.
//! 3. `current` is made here, after the copy.

use oncegate_core::idempotency::{
    RecordPhase,
    record::codec::{self, DecodeError, Encoding},
};

use super::{
    Checked, MigrateError,
    inventory::{Entry, Inventory},
    mark,
    side::Side,
};
use crate::store::rows::encoder::RecordEncoder;

/// Lists the source again, and compares the three inventories. This consumes that of the survey.
///
/// # Errors
/// Fails if the source's ID settings, including the mark, have changed; if a record has disappeared
/// before its expiry; or if a record is new, or differs from the one that was `copied`.
pub(super) async fn source_is_unchanged(
    checked: &mut Checked,
    copied: &Inventory,
    progress: &dyn Fn(&str),
) -> Result<(), MigrateError> {
    // The survey's inventory is dropped before `current` is made, so that at most two are in
    // memory.
    let surveyed = std::mem::take(&mut checked.survey.completed);
    let mut gone = surveyed.gone_from(copied);
    drop(surveyed);

    let source = &checked.source;
    progress("listing the source again");
    let current = source.inventory().await?;

    mark::confirm_settings_or_mark_loss(source).await?;

    gone.extend(copied.gone_from(&current));

    // A record that is in neither store is lost. One that was copied and then deleted from the
    // source only shows that something still writes to the source.
    for id in &gone {
        let copy = checked.destination.read_head(id).await?;
        if copy.is_none() {
            return Err(mark::report_lost_record(source, id).await);
        }
    }
    if let Some(id) = gone.first() {
        return Err(source.changed(&format!("the record {id} is gone before its expiry")));
    }

    match copied.first_difference_in(&current) {
        Some(difference) => Err(source.changed(&difference.to_string())),
        None => Ok(()),
    }
}

pub(super) struct Survey {
    pub(super) count: usize,
    /// The completed records, for checking later that none has vanished from the source. Other
    /// records are left out, because running requests may release them.
    pub(super) completed: Inventory,
}

impl Survey {
    /// Lists the source. Fails if it has encrypted records, and `encoder`, which has the
    /// configured encryption keys, has the key for none of them.
    pub(super) async fn take(
        source: &Side,
        encoder: &RecordEncoder,
        progress: &dyn Fn(&str),
    ) -> Result<Self, MigrateError> {
        let mut has_decryptable_row = false;
        let mut missing_key = None;
        let mut count = 0;
        let mut completed = Vec::new();

        let mut listing = source.list();
        while let Some(page) = listing.next_page().await? {
            for (id, row) in &page.rows {
                let header = codec::decode_header(id, &row.bytes);
                if header.is_ok_and(|header| header.phase == RecordPhase::Completed) {
                    completed.push(Entry::new(id, row, page.requested_at));
                }

                let is_encrypted = Encoding::of(&row.bytes).is_some_and(Encoding::is_encrypted);
                if !has_decryptable_row && is_encrypted {
                    match encoder.decode_prefix(id, &row.bytes) {
                        Ok(_) => has_decryptable_row = true,
                        Err(DecodeError::MissingKey(key)) => missing_key = Some(key),
                        // A damaged record says nothing about the key.
                        Err(_) => {}
                    }
                }
            }

            count += page.rows.len();
            progress(&format!("checked {count} records of the source"));
        }

        if !has_decryptable_row && let Some(key) = missing_key {
            return Err(MigrateError::Rejected(format!(
                "store.encryption_key decrypts none of the source's encrypted records, so they \
                 could not be replayed; add the key {key} from the source's configuration"
            )));
        }
        Ok(Self {
            count,
            completed: Inventory::new(completed),
        })
    }
}
