//! Sets, checks and removes the source's [`Mark`].
//!
//! The mark is a member of the source's ID settings that stops its instances from using it. A *run*
//! is one execution of `oncegate migrate`. It sets the mark, waits for the instances to notice,
//! copies the records, and makes the mark final.
//!
//! `source.settings` holds the encoded ID settings as this run first read or last wrote them. Their
//! [`Identity`] is the store's ID and the mark, and `apply_to` replaces those two members.
//! `replace_settings` writes only if the source still has `source.settings`.
//!
//! Each run puts its own random ID into the mark, and every change is a compare-and-swap of the ID
//! settings. If anyone removes or replaces the mark in between, the run's last swap therefore
//! fails.

use bytes::Bytes;
use oncegate_core::idempotency::RecordId;

use super::{MigrateError, side::Side};
use crate::store::checks::identity::{Identity, Mark, random_id};

/// As the new value of a swap of the settings, this makes it a plain read.
const ONLY_READ: Option<&[u8]> = None;

/// Marks the source for this run, which replaces the mark of an earlier run. A source that has no
/// ID settings gets `first_settings` to hold the mark.
pub(super) async fn set(source: &mut Side, first_settings: &[u8]) -> Result<(), MigrateError> {
    let identity = Identity {
        store_id: Some(source.identity().store_id.unwrap_or_else(random_id)),
        moved: Some(Mark::Copying { run: random_id() }),
    };
    let marked = identity.apply_to(source.settings.as_deref().unwrap_or(first_settings));

    let is_stored = source.replace_settings(marked).await?;
    if !is_stored {
        return Err(changed_meanwhile());
    }
    source.has_own_mark = true;
    Ok(())
}

/// Removes the source's mark, which must not be final.
pub(super) async fn remove(source: &mut Side) -> Result<(), MigrateError> {
    let unmarked = settings_with(source, None);
    let is_stored = source.replace_settings(unmarked).await?;
    if !is_stored {
        return Err(changed_meanwhile());
    }
    Ok(())
}

/// Makes the mark of this run final. `destination` is the ID of the store that has the records.
pub(super) async fn make_final(source: &mut Side, destination: String) -> Result<(), MigrateError> {
    let finished = settings_with(source, Some(Mark::Final { destination }));
    let is_stored = source.replace_settings(finished).await?;
    if !is_stored {
        // This gives a more specific error if it can tell what has changed.
        confirm_or_record_loss(source).await?;
        return Err(changed_meanwhile());
    }
    Ok(())
}

/// Checks that the source's ID settings, including any mark, are as this run last saw them. If they
/// have disappeared, the source has lost data, and this also tries to record that in the mark.
pub(super) async fn confirm_or_record_loss(source: &Side) -> Result<(), MigrateError> {
    let current = source.swap_settings(None, ONLY_READ).await?;
    if current == source.settings {
        return Ok(());
    }

    if current.is_none() {
        let if_still_missing = None;
        mark_records_lost(source, if_still_missing).await;
        return Err(records_lost("its ID settings disappeared during the copy"));
    }
    if !source.has_own_mark {
        return Err(source.changed("its ID settings are different"));
    }

    // Damaged settings give an empty identity, so they are reported like a removed mark.
    let identity = Identity::of(current.as_deref()).unwrap_or_default();
    let text = match identity.moved {
        Some(Mark::RecordsLost) => {
            return Err(records_lost("its ID settings disappeared during the copy"));
        }
        Some(Mark::Copying { .. } | Mark::Final { .. }) => {
            "another `oncegate migrate` has taken over the source; use the result of that run"
        }
        None => {
            "the source's mark was removed during the copy, by --abort or by a data loss, so \
             instances may be using it. Empty the destination before another try"
        }
    };
    Err(MigrateError::MarkLost(text.to_owned()))
}

/// Notes in the mark that the record `id` is in neither store, and returns the error for that.
pub(super) async fn report_lost_record(source: &Side, id: &RecordId) -> MigrateError {
    mark_records_lost(source, source.settings.as_deref()).await;
    records_lost(&format!("the record {id} is gone before its expiry"))
}

/// Returns the error for a source whose mark is [`Mark::RecordsLost`].
pub(super) fn records_lost(evidence: &str) -> MigrateError {
    MigrateError::MarkLost(format!(
        "the source has lost records: {evidence}. Their retries would execute again on either \
         store; see \"Lost records\" in docs/guides/migrate.md"
    ))
}

/// Changes the mark to [`Mark::RecordsLost`], so that another run cannot copy the remaining records
/// and report success. Writes only if this run has marked the source, and the source still has the
/// `expected` settings.
async fn mark_records_lost(source: &Side, expected: Option<&[u8]>) {
    if source.has_own_mark {
        let lost = settings_with(source, Some(Mark::RecordsLost));
        // The caller reports the loss, which matters more than a failure of this write.
        let _ = source.swap_settings(expected, Some(&lost)).await;
    }
}

/// Returns the source's settings with `moved` as their mark.
fn settings_with(source: &Side, moved: Option<Mark>) -> Bytes {
    let identity = Identity {
        moved,
        ..source.identity()
    };
    identity.apply_to(source.settings.as_deref().unwrap_or_default())
}

fn changed_meanwhile() -> MigrateError {
    MigrateError::MarkLost(
        "an instance or another `oncegate migrate` has just changed the source's ID settings; run \
         this again"
            .to_owned(),
    )
}
